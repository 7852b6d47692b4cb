# The nodes. A node's disk, address and name outlive its instance.

locals {
  is_arm        = var.package.architecture == "arm64"
  default_types = local.is_arm ? { node = "m6g.xlarge", witness = "t4g.medium" } : { node = "m6i.xlarge", witness = "t3.medium" }
  machine_types = { for name, region in var.regions : name => coalesce(region.machine_type, local.default_types[region.witness ? "witness" : "node"]) }
  images        = { for name, region in var.regions : name => region.image != null ? region.image : data.aws_ami.debian[name].id }

  outdated_machines = { for name, node in local.nodes : name => "aws_instance.node[\"${name}\"]"
    if aws_instance.node[name].ami != local.images[node.region] || aws_instance.node[name].instance_type != local.machine_types[node.region]
  }
}

# Debian 13 also runs packages that were built on Debian 12 or Ubuntu 24.04.
data "aws_ami" "debian" {
  for_each    = { for name, region in var.regions : name => region if region.image == null }
  region      = each.value.location
  owners      = ["136693071363"]
  most_recent = true

  filter {
    name   = "name"
    values = ["debian-13-${var.package.architecture}-*"]
  }
}

data "aws_ec2_instance_type" "node" {
  for_each      = var.regions
  region        = each.value.location
  instance_type = local.machine_types[each.key]

  lifecycle {
    postcondition {
      condition     = self.hypervisor != "xen" && contains(self.supported_architectures, local.is_arm ? "arm64" : "x86_64")
      error_message = "The machine type ${self.instance_type} of region ${each.key} is not a Nitro type for ${var.package.architecture}. Choose one such as ${local.default_types.node}, or correct package.architecture."
    }
  }
}

# The defaults of gp3 are explicit, because a volume keeps its speed when an argument is removed.
resource "aws_ebs_volume" "data" {
  for_each          = local.nodes
  region            = each.value.location
  availability_zone = each.value.zone
  type              = "gp3"
  size              = each.value.disk_gb
  iops              = coalesce(var.regions[each.value.region].disk_iops, 3000)
  throughput        = coalesce(var.regions[each.value.region].disk_throughput, 125)
  encrypted         = true
  final_snapshot    = !var.delete_data
  tags              = merge(local.tags, { Name = "${var.name}-${each.key}" })

  # The final snapshot of a large volume takes much longer than the default.
  timeouts {
    delete = "6h"
  }
}

data "aws_ebs_volumes" "attached" {
  for_each = var.regions
  region   = each.value.location
  tags     = { "meridian-cluster" = var.name }

  filter {
    name   = "status"
    values = ["in-use"]
  }
}

resource "aws_network_interface" "node" {
  for_each        = local.nodes
  region          = each.value.location
  subnet_id       = local.networks[each.value.region].subnets[each.value.zone_index]
  security_groups = [aws_security_group.node[each.value.region].id]
  tags            = merge(local.tags, { Name = "${var.name}-${each.key}" })
}

resource "aws_route53_record" "node" {
  for_each = local.nodes
  zone_id  = aws_route53_zone.this.zone_id
  name     = each.value.host
  type     = "A"
  ttl      = 60
  records  = [aws_network_interface.node[each.key].private_ip]
}

resource "aws_instance" "node" {
  for_each             = local.nodes
  region               = each.value.location
  ami                  = local.images[each.value.region]
  instance_type        = data.aws_ec2_instance_type.node[each.value.region].instance_type
  iam_instance_profile = aws_iam_instance_profile.node[each.value.region].name
  user_data_base64     = base64gzip(module.cluster.bootstrap[each.key])
  tags                 = merge(local.tags, { Name = "${var.name}-${each.key}", "meridian-planned-at" = plantimestamp() })

  primary_network_interface {
    network_interface_id = aws_network_interface.node[each.key].id
  }

  root_block_device {
    volume_type = "gp3"
    volume_size = var.regions[each.value.region].image == null ? 20 : null
    encrypted   = true
    tags        = local.tags
  }

  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  # The DNS records come first because resolvers cache a missing name for 15 minutes.
  depends_on = [
    aws_route53_record.node, aws_iam_role_policy.node, aws_route.internet, aws_route.peer, aws_route_table_association.this,
    aws_vpc_security_group_ingress_rule.node, aws_vpc_security_group_egress_rule.node,
  ]

  lifecycle {
    ignore_changes = [
      # Each of these could stop or replace all machines at once.
      ami, instance_type, user_data, user_data_base64, root_block_device,
      # Only a new machine gets this plan's time.
      tags["meridian-planned-at"],
    ]

    precondition {
      condition     = length(base64gzip(module.cluster.bootstrap[each.key])) * 3 / 4 <= 16384
      error_message = "`startup_script` does not fit into EC2's 16 KB of user data. Let it download a longer script instead."
    }
  }
}

resource "aws_volume_attachment" "data" {
  for_each    = local.nodes
  region      = each.value.location
  instance_id = aws_instance.node[each.key].id
  volume_id   = aws_ebs_volume.data[each.key].id
  device_name = "/dev/sdf"
  # A mounted volume must not be detached. Terminating the instance stops the node gracefully, and then releases the volume.
  skip_destroy = true
}

check "machines" {
  assert {
    condition     = length(local.outdated_machines) == 0
    error_message = "These nodes' machines have an earlier image or type: ${join(", ", keys(local.outdated_machines))}. While `meridian check` passes, replace one per apply; it keeps its disk: terraform apply -replace='module.NAME.${try(values(local.outdated_machines)[0], "")}'"
  }
}
