# The user's inputs. The cloud modules document them and supply their defaults.

variable "name" {
  description = "Name of the cluster."
  type        = string

  validation {
    condition     = can(regex("^[a-z](-?[a-z0-9])*$", var.name)) && length(var.name) <= 20
    error_message = "Invalid cluster name ${jsonencode(var.name)}: use up to 20 lowercase letters, digits and single hyphens, and start with a letter."
  }
}

variable "package" {
  description = "The Debian package."
  type        = object({ file = optional(string), url = optional(string), sha256 = string, architecture = optional(string, "amd64") })

  validation {
    condition     = (var.package.file == null) != (var.package.url == null)
    error_message = "Set exactly one of package.file and package.url."
  }
  validation {
    condition     = var.package.url == null || can(regex("^https?://", var.package.url))
    error_message = "package.url must start with https:// or http://. For a local file, use package.file."
  }
  validation {
    condition     = can(regex("^[0-9a-f]{64}$", var.package.sha256))
    error_message = "package.sha256 must be 64 lowercase hexadecimal digits, as printed by `sha256sum`."
  }
  validation {
    condition = var.package.file == null || try(filesha256(var.package.file) == var.package.sha256, false)
    error_message = try(
      "The package ${var.package.file} has the checksum ${filesha256(var.package.file)}, but package.sha256 is ${var.package.sha256}. Download the package again, or correct the checksum.",
      "Cannot read the package ${jsonencode(var.package.file)}. Correct package.file.",
    )
  }
  validation {
    condition     = contains(["amd64", "arm64"], var.package.architecture)
    error_message = "package.architecture must be \"amd64\" or \"arm64\"."
  }
}

variable "regions" {
  description = "The regions, by name."
  type = map(object({
    id          = number
    location    = string
    cidr        = string
    witness     = optional(bool, false)
    zones       = optional(list(string))
    network     = optional(object({ id = string, subnets = list(string), peering = optional(bool, true) }))
    nodes       = optional(number)
    retired     = optional(set(number), [])
    generations = optional(map(number), {})
    disk_gb     = optional(number)
  }))

  validation {
    condition     = anytrue([for region in var.regions : !region.witness])
    error_message = "`regions` needs at least one region that is not a witness."
  }
  validation {
    condition     = alltrue([for name in keys(var.regions) : can(regex("^[a-z](-?[a-z0-9])*$", name)) && length(name) <= 16])
    error_message = "A region's name must have up to 16 lowercase letters, digits and single hyphens, and start with a letter. The names are: ${join(", ", keys(var.regions))}."
  }
  validation {
    condition     = length(setintersection(values(var.regions)[*].id, range(1, 20))) == length(var.regions)
    error_message = "Each region needs its own id from 1 to 19. The ids are: ${jsonencode({ for name, region in var.regions : name => region.id })}."
  }
  validation {
    condition     = alltrue([for region in var.regions : can(regex("^[0-9.]+/(1[6-9]|2[0-4])$", region.cidr)) && try(cidrsubnet(region.cidr, 0, 0) == region.cidr, false)])
    error_message = "A region's cidr must be an IPv4 range from /16 to /24 without host bits, such as 10.1.0.0/20. The ranges are: ${jsonencode({ for name, region in var.regions : name => region.cidr })}."
  }
  validation {
    condition     = alltrue([for region in var.regions : contains(region.witness ? [1] : range(3, 25), region.nodes) if region.nodes != null])
    error_message = "A region needs 3 to 24 nodes, and a witness has one. The counts are: ${jsonencode({ for name, region in var.regions : name => region.nodes if region.nodes != null })}."
  }
  validation {
    condition = alltrue([for region in var.regions : length(setsubtract(
      concat(keys(region.generations), formatlist("%v", region.retired)),
      formatlist("%v", range(1, 1 + coalesce(region.nodes, region.witness ? 1 : 3))),
    )) == 0])
    error_message = "`retired` and the keys of `generations` must be node numbers from 1 to `nodes`, such as 2 for the node eu-2."
  }
  validation {
    condition     = alltrue(flatten([for region in var.regions : [for generation in region.generations : contains(range(16), generation)]]))
    error_message = "A node's generation must be a whole number from 0 to 15."
  }
  validation {
    condition     = alltrue([for region in var.regions : region.disk_gb >= 1 && floor(region.disk_gb) == region.disk_gb if region.disk_gb != null])
    error_message = "disk_gb must be a positive whole number."
  }
}

variable "settings" {
  description = "Additional node.toml settings, by section and key."
  type        = any
  default     = {}

  validation {
    condition     = can([keys(var.settings), [for section in var.settings : keys(section)]])
    error_message = "`settings` must map sections to their keys, such as { log = { format = \"json\" } }."
  }
  validation {
    condition = length(setunion(
      setintersection(try(keys(var.settings), []), ["node", "cluster", "tls"]),
      setsubtract(try(keys(var.settings.listen), []), ["schema_registry"]),
      setintersection(try(keys(var.settings.tiering), []), ["url", "key_file", "credentials_file"]),
      setintersection(try(keys(var.settings.auth), []), ["required"]),
    )) == 0
    error_message = "Remove the settings that the module owns: the sections node, cluster and tls, all of listen except schema_registry, auth.required, and tiering's url, key_file and credentials_file."
  }
}

variable "backups" {
  description = "The backup schedule."
  type        = object({ every_hours = number, keep_days = number, regions = optional(set(string)) })

  validation {
    condition     = var.backups.every_hours > 0 && var.backups.keep_days >= 1 && floor(var.backups.keep_days) == var.backups.keep_days
    error_message = "backups.every_hours must be positive, and backups.keep_days must be a positive whole number."
  }
  validation {
    condition     = alltrue([for name in coalesce(var.backups.regions, []) : !try(var.regions[name].witness, true)])
    error_message = "backups.regions may name only entries of `regions` that are not witnesses."
  }
}

variable "rollout" {
  description = "Options of the rollout program."
  type        = object({ python = string, environment = map(string), timeout_minutes = number, restart_token = string })

  validation {
    condition     = var.rollout.timeout_minutes > 0
    error_message = "rollout.timeout_minutes must be positive."
  }
}

variable "startup_script" {
  description = "Bash commands that run before the agent starts."
  type        = string
  default     = ""
}

variable "delete_data" {
  description = "Whether `destroy` may delete `data_resources`."
  type        = bool
}

# Facts about the cloud. They must not depend on this module's outputs.

variable "cloud" {
  description = "`adapter` names a file in meridian_cloud/adapters, and `packages` lists the Debian packages that it needs. `account` is the provider's account or project, and must come from a data source."
  type        = object({ adapter = string, packages = list(string), account = string })
}

variable "available_zones" {
  description = "The zones that can run each region's nodes, in order of preference."
  type        = map(list(string))
}

# The resources that the cloud module creates from this module's outputs.

variable "stores" {
  description = "Each region's buckets, and the IDs by which its nodes access the secrets. The secrets start without a value. A witness has no tiering or backups."
  type = map(object({
    control_bucket = string
    tiering_url    = optional(string)
    backup_url     = optional(string)
    secrets        = object({ ca = string, owner = string, tiering = optional(string) })
  }))
}

variable "reports" {
  description = "Contents of `report_object` in each region's control bucket. An existing object must be read at plan time."
  type        = map(string)
}

variable "data_resources" {
  description = "IDs of the resources that `destroy` keeps. They must not depend on machines or networks."
  type        = any
}

variable "machines" {
  description = "Each node's machine ID, which changes when the machine is replaced, and the path of its data device. `public` is an internet address that leads to ports 7402 and 9094 of this node only."
  type = map(object({
    id     = string
    device = string
    public = optional(object({ host = string, grpc_port = number, kafka_port = number }))
  }))
}

variable "machine_plans" {
  description = "For each node, whether this plan creates or replaces its machine, and whether its disk is attached before the apply. For an existing node, both must be known at plan time."
  type        = map(object({ is_new = bool, is_disk_attached = bool }))
}

variable "public_hosts" {
  description = "Host of each region's internet-facing load balancer, which forwards ports 7402 and 9094."
  type        = map(string)
  default     = {}
}

variable "prerequisites" {
  description = "IDs of the other resources that must exist before the rollout, such as routes, firewall rules, DNS records and listeners."
  type        = any
}
