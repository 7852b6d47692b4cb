variable "name" {
  description = "Name of the team, which is also the name of its tenant."
  type        = string
  nullable    = false
  validation {
    condition     = can(regex("^[A-Za-z0-9_][A-Za-z0-9._-]{0,248}$", var.name))
    error_message = "${jsonencode(var.name)} is not a valid tenant name. Use 1 to 249 letters, digits, dots, underscores and hyphens, and do not start with a dot or a hyphen."
  }
}

# Terraform silently drops keys that a type does not declare, such as a mistyped `partitons`. So the type is open, and each key is
# validated.
variable "team" {
  description = <<-EOT
    The team's resources:
    - `streams`: a map by stream name. `partitions`, `labels`, `deletion_protection` (default true), `retention_ms`, `retention_bytes`, `region_retention`, `min_regions`, `regions` and `priority` work as in `meridian_stream`. `publishers` and `readers` list names from `services`, or other principals as service:NAME, user:NAME@example.com or group:NAME. `groups` maps a consumer group or work queue to the services that may consume through that group only.
    - `services`: a map by service name, with `description`, `api_key` (default true; set it to false for a service that authenticates with a certificate), `expires_in` (default 90d) and `renew_before`.
    - `quota` (optional): the limits of `meridian_quota`.
    - `regions` (optional): the regions that may store the team's data, as in `meridian_tenant`.
    - `survive`, `home_region` and `preferred_regions` (optional): as in `meridian_tenant`. With `survive = "region"`, the tenant survives the loss of a region.
  EOT
  type        = any
  nullable    = false
  validation {
    condition     = can(keys(var.team)) && can(keys(var.team.streams)) && can(keys(try(coalesce(var.team.services), {})))
    error_message = "`team` must be a map with `streams` and optionally `services`. Both must be maps by name."
  }
  validation {
    condition     = length(setsubtract(try(keys(var.team), []), local.team_keys)) == 0
    error_message = "`team` accepts only ${join(", ", local.team_keys)}. Unknown keys: ${join(", ", setsubtract(try(keys(var.team), []), local.team_keys))}."
  }
  validation {
    condition     = try(var.team.quota, null) == null || try(length(setsubtract(keys(var.team.quota), local.limits)) == 0, false)
    error_message = "`quota` must be a map that uses only these keys: ${join(", ", local.limits)}."
  }
}

variable "region" {
  description = "Region that the services connect to. Defaults to the cluster's first region. With `survive`, they fail over to the tenant's other regions."
  type        = string
  default     = null
}

variable "key_folder" {
  description = "Directory that the API keys are written to, on the machine that runs Terraform."
  type        = string
  default     = "."
  nullable    = false
}

variable "key_command" {
  description = "Command and arguments that store each API key, instead of writing key files. The command receives the key on standard input. {account} is replaced by TEAM-SERVICE."
  type        = list(string)
  default     = null
}

variable "keys_in_state" {
  description = "Store the API keys in the Terraform state and return them in the output `api_keys`, instead of writing key files."
  type        = bool
  default     = false
  nullable    = false
  validation {
    condition     = !var.keys_in_state || var.key_command == null
    error_message = "Set only one of key_command and keys_in_state."
  }
}

variable "tls_ca" {
  description = "Path of the cluster's CA certificate on the machines that run the services. If null, the services use their system's trusted CAs."
  type        = string
  default     = null
}
