# Connects the cloud-neutral cluster module to the Google Cloud resources in the other files.

module "cluster" {
  source = "../cluster"

  name           = var.name
  package        = var.package
  regions        = var.regions
  settings       = var.settings
  backups        = var.backups
  rollout        = var.rollout
  startup_script = var.startup_script
  delete_data    = var.delete_data

  cloud           = { adapter = "gcp", packages = ["python3-google-auth", "python3-requests"], account = local.project }
  available_zones = local.available_zones
  stores          = local.stores
  reports         = local.reports
  public_hosts    = { for name, address in google_compute_address.public_balancer : name => address.address }

  machines = { for name, machine in google_compute_instance.node : name => {
    # Unlike `id`, this changes when the machine is replaced.
    id     = machine.instance_id
    device = "/dev/disk/by-id/google-${local.device_name}"
    public = contains(keys(local.public_nodes), name) ? {
      host = google_compute_address.public_node[name].address, grpc_port = 7402, kafka_port = 9094
    } : null
  } }
  machine_plans = { for name, machine in google_compute_instance.node : name => {
    is_new           = machine.description == local.new_machine_description
    is_disk_attached = try(length(google_compute_disk.data[name].users), 0) > 0
  } }

  data_resources = [
    values(terraform_data.disk)[*].id,
    values(google_compute_disk.data)[*].id,
    values(google_storage_bucket.this)[*].id,
    values(google_secret_manager_secret.this)[*].id,
  ]
  prerequisites = [
    values(google_compute_network_peering.this)[*].id,
    values(google_compute_firewall.allow)[*].id,
    values(google_compute_forwarding_rule.this)[*].id,
    values(google_dns_record_set.node)[*].id,
    values(google_dns_record_set.balancer)[*].id,
  ]
}

locals {
  regions      = module.cluster.regions
  nodes        = module.cluster.nodes
  data_regions = { for name, region in local.regions : name => region if !region.witness }
  data_nodes   = { for name, node in local.nodes : name => node if !node.witness }
  public_nodes = { for name, node in local.data_nodes : name => node if var.public }

  # google_client_config also has the project, but would store an access token in the state.
  project = try(values(data.google_compute_zones.all)[0].project, "")
  # Resource names are limited to 63 characters. This prefix takes up to 29, a region's name 16, and a node's name 23.
  prefix = "${var.name}-${module.cluster.suffix}"
  labels = merge(var.tags, { meridian-cluster = var.name })
}
