# Nine nodes in three regions, reachable from the cluster's own networks.

provider "aws" {
  region = "us-east-1"
}

variable "package" {
  description = "The Meridian package and its checksum."
  type        = object({ file = string, sha256 = string })
}

module "bus" {
  source  = "../.."
  name    = "prod"
  package = var.package
  regions = {
    us = { id = 1, location = "us-east-1", cidr = "10.1.0.0/20" }
    eu = { id = 2, location = "eu-west-1", cidr = "10.2.0.0/20" }
    ap = { id = 3, location = "ap-southeast-1", cidr = "10.3.0.0/20" }
  }
}

output "bus" {
  description = "The cluster's endpoints, CA certificate and other outputs."
  value       = module.bus
}
