# The added regions, links and data residency of the running three-region cluster. See docs/operate/terraform.md.
terraform {
  required_version = ">= 1.11"
  required_providers {
    meridian = {
      source = "meridian.internal/meridian/meridian"
    }
  }
}

variable "added_regions" {
  description = "Regions that were added after the bootstrap, by name, each with the IDs of its first nodes."
  type        = map(object({ founders = set(number), witness = optional(bool) }))
  default     = {}
}

resource "meridian_region" "added" {
  for_each = var.added_regions

  name     = each.key
  founders = each.value.founders
  witness  = each.value.witness
}

# Traffic from us to ap is expensive, so limit and compress it.
resource "meridian_link" "us_to_ap" {
  from                 = "us"
  to                   = "ap"
  max_bytes_per_second = 50 * 1000 * 1000
  compression          = true
}

# All of this tenant's streams, dead letters and group state stay in eu.
resource "meridian_tenant" "patients" {
  name    = "patients"
  regions = ["eu"]
}

resource "meridian_stream" "payments" {
  name     = "payments"
  regions  = ["us", "eu"]
  priority = "high"
}
