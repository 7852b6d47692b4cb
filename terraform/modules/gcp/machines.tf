# Zones, images and instances. No input replaces or stops an existing instance.

locals {
  defaults = var.package.architecture == "arm64" ? {
    node = "c4a-standard-4", witness = "c4a-standard-1", family = "debian-13-arm64"
    } : {
    node = "n2-standard-4", witness = "e2-medium", family = "debian-13"
  }
  machine_types = { for name, region in var.regions :
    name => coalesce(region.machine_type, region.witness ? local.defaults.witness : local.defaults.node)
  }
  image_paths = { for name, region in var.regions :
    name => coalesce(region.image, "projects/debian-cloud/global/images/family/${local.defaults.family}")
  }
  images = merge(local.image_paths, { for name, image in data.google_compute_image.latest : name => image.self_link })

  # The list also has AI zones, such as us-central1-ai1a, which depend on another zone.
  standard_zones = { for name, zones in data.google_compute_zones.all : name => [for zone in zones.names : zone if can(regex("-[a-z]$", zone))] }
  available_zones = { for name, zones in local.standard_zones :
    name => [for zone in zones : zone if length(data.google_compute_machine_types.offered["${name}/${zone}"].machine_types) > 0]
  }

  # Existing machines ignore it, so it identifies those that this plan creates or replaces.
  new_machine_description = "Meridian node, planned at ${plantimestamp()}"

  outdated_machines = { for name, node in local.nodes : name => "google_compute_instance.node[\"${name}\"]" if(
    google_compute_instance.node[name].machine_type != local.machine_types[node.region] ||
    basename(google_compute_instance.node[name].boot_disk[0].initialize_params[0].image) != basename(local.images[node.region])
  ) }
}

data "google_compute_zones" "all" {
  for_each = var.regions

  region = each.value.location
}

data "google_compute_machine_types" "offered" {
  for_each = merge([for name, zones in local.standard_zones : { for zone in zones : "${name}/${zone}" => { region = name, zone = zone } }]...)

  zone   = each.value.zone
  filter = "name = ${jsonencode(local.machine_types[each.value.region])}"
}

data "google_compute_image" "latest" {
  for_each = { for name, path in local.image_paths : name => path if strcontains(path, "/images/family/") }

  project = regex("projects/([^/]+)/", each.value)[0]
  family  = basename(each.value)
}

resource "google_compute_instance" "node" {
  for_each = local.nodes

  name           = "${local.prefix}-${each.key}"
  description    = local.new_machine_description
  zone           = each.value.zone
  machine_type   = local.machine_types[each.value.region]
  desired_status = "RUNNING"
  labels         = local.labels
  # The provider then fails any update that needs a restart.
  allow_stopping_for_update = false

  # Google's Debian images have no cloud-init. Their guest agent runs this script at every boot.
  metadata = {
    startup-script = module.cluster.bootstrap[each.key]
    enable-oslogin = "TRUE"
  }

  boot_disk {
    initialize_params {
      image = local.images[each.value.region]
      size  = 20
      type  = local.uses_hyperdisk[each.value.region] ? "hyperdisk-balanced" : "pd-balanced"
    }
  }

  attached_disk {
    source      = google_compute_disk.data[each.key].self_link
    device_name = local.device_name
  }

  network_interface {
    subnetwork = local.networks[each.value.region].subnet
    network_ip = google_compute_address.node[each.key].address

    dynamic "access_config" {
      for_each = contains(keys(local.public_nodes), each.key) ? [google_compute_address.public_node[each.key]] : []
      content {
        nat_ip       = access_config.value.address
        network_tier = "PREMIUM"
      }
    }
  }

  service_account {
    email  = google_service_account.node[each.value.region].email
    scopes = ["cloud-platform"]
  }

  shielded_instance_config {
    enable_secure_boot = true
  }

  depends_on = [
    google_compute_firewall.deny,
    google_compute_router_nat.this,
    google_secret_manager_secret_iam_member.node,
    google_storage_bucket_iam_member.node,
    google_storage_bucket_iam_member.status,
  ]

  lifecycle {
    # Editing an instance in the console can set key_revocation_action_type, and resetting that would replace it.
    ignore_changes = [boot_disk, description, machine_type, metadata, key_revocation_action_type]
  }
}

check "machines" {
  assert {
    condition     = length(local.outdated_machines) == 0
    error_message = "These machines have an outdated image or type: ${join(", ", values(local.outdated_machines))}. Replace one per apply, while `meridian check` passes: terraform apply -replace='module.NAME.ADDRESS'."
  }
}
