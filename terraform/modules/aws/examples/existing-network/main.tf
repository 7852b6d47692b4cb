# Two regions and a witness. The first region runs in the private subnets of an existing VPC.

provider "aws" {
  region = "eu-west-1"
}

variable "package" {
  description = "The Meridian package and its checksum."
  type        = object({ file = string, sha256 = string })
}

variable "network" {
  description = "A VPC in eu-west-1 with the range 10.0.0.0/16, three of its subnets with outbound access, and their route tables."
  type        = object({ id = string, subnets = list(string), route_tables = list(string) })
}

module "bus" {
  source  = "../.."
  name    = "prod"
  package = var.package
  regions = {
    ie       = { id = 1, location = "eu-west-1", cidr = "10.0.0.0/16", network = var.network }
    de       = { id = 2, location = "eu-central-1", cidr = "10.2.0.0/20" }
    tiebreak = { id = 3, location = "eu-west-3", cidr = "10.3.0.0/24", witness = true }
  }
}

output "bus" {
  description = "The cluster's endpoints, CA certificate and other outputs."
  value       = module.bus
}
