# A cluster, and in the same apply a team whose tenant survives the loss of a region.
# `terraform destroy` starts with the team, and stops at its streams' deletion protection.

terraform {
  required_version = ">= 1.11.4"
  required_providers {
    aws      = { source = "hashicorp/aws" }
    meridian = { source = "meridian.internal/meridian/meridian" }
  }
}

provider "aws" {
  region = "us-east-1"
}

variable "package" {
  description = "The Meridian package and its checksum."
  type        = object({ file = string, sha256 = string })
}

variable "client_cidrs" {
  description = "Public address ranges of the clients and of the machine that runs Terraform."
  type        = set(string)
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
  public       = true
  client_cidrs = var.client_cidrs
}

ephemeral "aws_secretsmanager_secret_version" "owner" {
  region    = module.bus.owner_key_secret.location
  secret_id = module.bus.owner_key_secret.id
}

provider "meridian" {
  endpoints  = [module.bus.endpoint]
  tls_ca_pem = module.bus.tls_ca_pem
  api_key    = ephemeral.aws_secretsmanager_secret_version.owner.secret_string
  # A new load balancer takes a few minutes to register its targets.
  timeout = "5m"
}

module "shop" {
  source     = "../../../team"
  name       = "shop"
  tls_ca     = "ca.crt"
  depends_on = [module.bus]

  team = {
    survive     = "region"
    home_region = "us"
    streams     = { orders = { partitions = 8, publishers = ["checkout"], readers = ["billing"] } }
    services    = { checkout = {}, billing = {} }
  }
}

output "environment" {
  description = "Each service's environment variables. To survive a region, a service needs endpoints in the others too."
  value = { for name, variables in module.shop.environment : name => merge(variables, {
    MERIDIAN_ENDPOINT = join(",", [for region in ["us", "eu", "ap"] : module.bus.public_endpoints[region].grpc])
  }) }
}

output "tls_ca_pem" {
  description = "The contents of ca.crt for the services."
  value       = module.bus.tls_ca_pem
}

output "bus" {
  description = "The cluster's endpoints, CA certificate and other outputs."
  value       = module.bus
}
