# Warns about nodes that are not ready in every plan and apply. Requires the `meridian` provider, but no working cluster or API key.
terraform {
  required_version = ">= 1.11"
  required_providers {
    meridian = {
      source = "meridian.internal/meridian/meridian"
    }
  }
}

variable "nodes" {
  description = "The `nodes` output of the region module."
  type        = map(object({ ready = string }))
}

variable "tls_ca" {
  description = "Path of the CA certificate that signed the nodes' certificates."
  type        = string
  default     = null
}

# Declared outside the check block. Inside it, every plan would include a read, and no plan would be empty.
data "meridian_readiness" "nodes" {
  urls   = { for name, node in var.nodes : name => node.ready }
  tls_ca = var.tls_ca
}

check "ready" {
  assert {
    condition     = data.meridian_readiness.nodes.ready
    error_message = data.meridian_readiness.nodes.reason
  }
}
