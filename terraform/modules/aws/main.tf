# Connects the AWS resources to the cloud-neutral cluster module.

data "aws_caller_identity" "current" {}

# Excludes Local Zones and Wavelength Zones.
data "aws_availability_zones" "all" {
  for_each = var.regions
  region   = each.value.location

  filter {
    name   = "zone-type"
    values = ["availability-zone"]
  }
}

data "aws_ec2_instance_type_offerings" "node" {
  for_each      = var.regions
  region        = each.value.location
  location_type = "availability-zone"

  filter {
    name   = "instance-type"
    values = [local.machine_types[each.key]]
  }
}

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

  cloud = { adapter = "aws", packages = ["python3-boto3"], account = data.aws_caller_identity.current.account_id }
  available_zones = { for name, region in var.regions : name => [
    for zone in(region.network == null ? sort(data.aws_availability_zones.all[name].names) : local.existing_zones[name]) : zone
    if contains(data.aws_availability_zones.all[name].names, zone) && contains(data.aws_ec2_instance_type_offerings.node[name].locations, zone)
  ] }

  stores       = local.stores
  reports      = { for name, object in data.aws_s3_object.report : name => object.body }
  public_hosts = local.public_hosts
  machines = { for name, node in local.nodes : name => {
    id = aws_instance.node[name].id
    # NVMe devices are numbered in any order, but their serial number is the volume ID.
    device = "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_${replace(aws_ebs_volume.data[name].id, "-", "")}"
    public = var.public && !node.witness ? {
      host       = local.public_hosts[node.region]
      grpc_port  = local.node_port_bases.grpc + node.number
      kafka_port = local.node_port_bases.kafka + node.number
    } : null
  } }
  machine_plans = { for name, node in local.nodes : name => {
    is_new           = lookup(aws_instance.node[name].tags, "meridian-planned-at", "") == plantimestamp()
    is_disk_attached = contains(data.aws_ebs_volumes.attached[node.region].ids, aws_ebs_volume.data[name].id)
  } }

  data_resources = [for resources in [
    aws_ebs_volume.data, aws_s3_bucket.this, aws_s3_bucket_public_access_block.this, aws_s3_object.report,
    aws_secretsmanager_secret.cluster, aws_secretsmanager_secret.tiering,
  ] : values(resources)[*].id]
  prerequisites = [for resources in [
    aws_volume_attachment.data, aws_lb_listener.this, aws_lb_target_group_attachment.node, aws_route53_record.balancer,
    aws_vpc_security_group_ingress_rule.balancer, aws_vpc_security_group_egress_rule.balancer, aws_vpc_security_group_ingress_rule.from_balancer,
  ] : values(resources)[*].id]
}

locals {
  regions      = module.cluster.regions
  nodes        = module.cluster.nodes
  data_regions = { for name, region in local.regions : name => region if !region.witness }
  prefix       = "${var.name}-${module.cluster.suffix}"
  tags         = merge(var.tags, { "meridian-cluster" = var.name })
}
