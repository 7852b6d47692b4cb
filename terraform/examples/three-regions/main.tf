# A cluster of three regions with three nodes each, configured by terraform.tfvars. This example creates no machines.
# Pass each machine its entry of the output `user_data`, with your cloud's provider or manually. See docs/operate/regions.md.
# Once the cluster runs, the configuration in `topology` manages its added regions, its links and its data residency.
terraform {
  required_version = ">= 1.11"
}

variable "uuid" {
  description = "Permanent ID of the cluster. Generate it with `uuidgen`."
  type        = string
}

variable "package" {
  description = "URL of Meridian's .deb file, or the package name in a repository that the images are configured to use."
  type        = string
}

variable "certificates" {
  description = "Directory that contains the `node-ID` directories created by `meridian pki issue node`. Leave it null to deliver certificates another way."
  type        = string
  default     = null
}

variable "regions" {
  description = "Regions by name, each with its nodes. A region that bootstraps the cluster has a numeric `id`. A region that you add later sets `joins_as` instead."
  type = map(object({
    id       = optional(number)
    joins_as = optional(string)
    nodes = map(object({
      id      = number
      address = string
      zone    = string
      disk    = string
    }))
  }))
}

variable "operator_key" {
  description = "API key with the operator role, with which the nodes of an added region join the cluster."
  type        = string
  default     = null
  sensitive   = true
}

locals {
  founding = { for name, region in var.regions : name => region if region.joins_as == null }
  cluster = {
    uuid    = var.uuid
    regions = { for name, region in local.founding : name => { id = region.id } }
    founders = merge([for name, region in local.founding : {
      for node, its in region.nodes : node => { id = its.id, region = name, address = its.address }
    }]...)
  }
}

module "region" {
  source   = "../../modules/region"
  for_each = var.regions

  cluster  = local.cluster
  region   = each.key
  joins_as = each.value.joins_as
  # A founder's ID and address come from `cluster`.
  nodes        = { for name, node in each.value.nodes : name => merge(node, each.value.joins_as == null ? { id = null, address = null } : {}) }
  set_zones    = true
  package      = var.package
  operator_key = var.operator_key
  certificates = var.certificates == null ? {} : { for name, node in each.value.nodes : name => {
    for file in fileset("${var.certificates}/node-${node.id}", "*") : file => file("${var.certificates}/node-${node.id}/${file}")
  } }
}

output "user_data" {
  description = "The cloud-init document for each machine, by node name."
  value       = merge(values(module.region)[*].user_data...)
  sensitive   = true
}

output "configurations" {
  description = "Contents of each node's node.toml, by node name."
  value       = merge(values(module.region)[*].configurations...)
}

output "endpoints" {
  description = "Client endpoints, by region."
  value       = { for name, region in module.region : name => region.endpoints }
}
