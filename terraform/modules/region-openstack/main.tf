# A region of Meridian on OpenStack. Each node is a volume, a port with the node's address, and a server in the node's zone.
# The servers' cloud-init documents come from modules/region.
terraform {
  required_version = ">= 1.11"
  required_providers {
    openstack = {
      source  = "terraform-provider-openstack/openstack"
      version = "~> 3.4"
    }
  }
}

locals {
  name = "meridian-${var.region}"
}

module "region" {
  source  = "../region"
  cluster = var.cluster
  region  = var.region
  nodes = { for name, node in var.nodes : name => merge(node, {
    disk = format(var.disk_device, openstack_blockstorage_volume_v3.node[name].id)
  }) }
  joins_as             = var.joins_as
  gone                 = var.gone
  allow_founding       = var.allow_founding
  set_zones            = true
  shared_zones         = var.shared_zones
  package              = var.package
  package_sha256       = var.package_sha256
  settings             = var.settings
  tiering_secrets      = var.tiering_secrets
  certificates         = var.certificates
  certificates_command = var.certificates_command
  operator_key         = var.operator_key
  cloud_config         = var.cloud_config
}

data "openstack_images_image_v2" "node" {
  name        = var.image
  most_recent = true
}

resource "openstack_blockstorage_volume_v3" "node" {
  for_each             = var.nodes
  name                 = each.key
  size                 = var.volume_size
  volume_type          = var.volume_type
  availability_zone    = coalesce(each.value.volume_zone, each.value.zone)
  enable_online_resize = true

  lifecycle {
    # Changing the zone would replace the volume with an empty one.
    ignore_changes = [availability_zone]
  }
}

# Spreads the nodes of a zone over different hosts where possible.
resource "openstack_compute_servergroup_v2" "node" {
  name     = local.name
  policies = ["soft-anti-affinity"]
}

resource "openstack_compute_instance_v2" "node" {
  for_each            = var.nodes
  name                = each.key
  availability_zone   = each.value.zone
  image_id            = var.boot_volume_size == null ? data.openstack_images_image_v2.node.id : null
  flavor_name         = var.flavor
  key_pair            = var.key_pair
  user_data           = module.region.user_data[each.key]
  stop_before_destroy = true

  network {
    port = openstack_networking_port_v2.node[each.key].id
  }
  scheduler_hints {
    group = openstack_compute_servergroup_v2.node.id
  }
  block_device {
    source_type           = "image"
    uuid                  = data.openstack_images_image_v2.node.id
    destination_type      = var.boot_volume_size == null ? "local" : "volume"
    volume_size           = var.boot_volume_size
    boot_index            = 0
    delete_on_termination = true
  }
  # Attach the volume for the server's whole lifetime. A separate attachment would be detached while the node still runs.
  block_device {
    source_type           = "volume"
    uuid                  = openstack_blockstorage_volume_v3.node[each.key].id
    destination_type      = "volume"
    boot_index            = -1
    delete_on_termination = false
  }

  lifecycle {
    # Changing any of these would restart or replace all servers at once, so changes apply only to new servers.
    ignore_changes = [image_id, flavor_name, key_pair, user_data, block_device[0]]
  }
  # Servers fetch the package as soon as they start.
  depends_on = [openstack_networking_router_interface_v2.region]
}

module "ready" {
  source   = "../region/ready"
  nodes    = module.region.nodes
  machines = { for name, server in openstack_compute_instance_v2.node : name => server.id if var.wait_minutes > 0 }
  tls_ca   = var.tls_ca
  minutes  = var.wait_minutes
}
