variable "cluster" {
  description = "Bootstrap configuration of the cluster: the [cluster] section of node.toml. It must be identical in all regions. `founders` lists the initial nodes of all regions, by name. `address` is the host that other nodes connect to; set `client` if clients use a different host."
  type = object({
    uuid    = string
    regions = map(object({ id = number, shards = optional(number, 16) }))
    founders = map(object({
      id      = number
      region  = string
      address = string
      client  = optional(string)
    }))
  })

  validation {
    condition     = can(regex("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", var.cluster.uuid))
    error_message = "cluster.uuid must be a lowercase UUID. It identifies the cluster permanently; generate your own with `uuidgen`."
  }
  validation {
    condition = alltrue([for node in var.cluster.founders : alltrue([for host in [node.address, coalesce(node.client, node.address)] :
      can(regex("^[0-9A-Za-z._-]+$", host)) || can(cidrhost("${host}/128", 0))
    ])])
    error_message = "An `address` must be a host name or IP address without a port or scheme; the ports are always 7401, 7501 and 7601. Invalid addresses: ${join(", ", [
      for host in flatten([for node in var.cluster.founders : [node.address, coalesce(node.client, node.address)]]) : host
      if !can(regex("^[0-9A-Za-z._-]+$", host)) && !can(cidrhost("${host}/128", 0))
    ])}."
  }
  validation {
    condition     = length(distinct(values(var.cluster.regions)[*].id)) == length(var.cluster.regions)
    error_message = "Two entries of cluster.regions have the same id. Give each region a unique id, starting at 1."
  }
  validation {
    condition = alltrue([for node in var.cluster.founders : contains(keys(var.cluster.regions), node.region)])
    error_message = join(" ", [for name, node in var.cluster.founders :
      "${name} is in region ${node.region}, which is not in cluster.regions (${join(", ", keys(var.cluster.regions))})."
      if !contains(keys(var.cluster.regions), node.region)
    ])
  }
  validation {
    condition     = length(setsubtract(keys(var.cluster.regions), values(var.cluster.founders)[*].region)) == 0
    error_message = "These regions have no founder: ${join(", ", setsubtract(keys(var.cluster.regions), values(var.cluster.founders)[*].region))}. Each region in cluster.regions needs nodes when the cluster is bootstrapped. For a region that you add later, use joins_as."
  }
  validation {
    condition = length(distinct(values(var.cluster.founders)[*].id)) == length(var.cluster.founders)
    error_message = join(" ", [for id, names in { for name, node in var.cluster.founders : node.id => name... } :
      "${join(" and ", names)} have the same id, ${id}. Each node needs a unique, permanent id." if length(names) > 1
    ])
  }
  validation {
    condition = length(distinct(values(var.cluster.founders)[*].address)) == length(var.cluster.founders)
    error_message = join(" ", [for address, names in { for name, node in var.cluster.founders : node.address => name... } :
      "${join(" and ", names)} have the same address, ${address}." if length(names) > 1
    ])
  }
}

variable "region" {
  description = "Name of the region that this module configures."
  type        = string

  validation {
    condition     = contains(keys(var.cluster.regions), var.region) || var.joins_as != null
    error_message = "Region ${var.region} is not in cluster.regions (${join(", ", keys(var.cluster.regions))}). To add it to a running cluster, set joins_as = \"region\" and leave `cluster` unchanged."
  }
  validation {
    condition     = !contains(keys(var.cluster.regions), var.region) || var.joins_as == null
    error_message = "Region ${var.region} sets joins_as, but is also in cluster.regions. `cluster` never changes after the bootstrap, so do not add the region there."
  }
}

variable "joins_as" {
  description = "Set this for a region that you add to a running cluster, and that is therefore not in cluster.regions: \"region\", or \"witness\" for a single node that only votes. Also add the region to the cluster, with the resource meridian_region or with `meridian region add`."
  type        = string
  default     = null

  validation {
    condition     = contains(["region", "witness"], coalesce(var.joins_as, "region"))
    error_message = "joins_as must be \"region\" or \"witness\"."
  }
}

variable "nodes" {
  description = "Nodes of the region, by name. Each node has a `zone` and a `disk`: the path of its data device, preferably under /dev/disk/by-id. Founders use their names from cluster.founders. A node that is added later also needs `id` and `address`. If it replaces another node, set `replaces` to that node's ID."
  type = map(object({
    zone     = string
    disk     = string
    id       = optional(number)
    address  = optional(string)
    client   = optional(string)
    replaces = optional(number)
  }))

  validation {
    condition     = length(var.nodes) == 1 || var.joins_as != "witness"
    error_message = "The witness ${var.region} has ${length(var.nodes)} nodes, but a witness has exactly one."
  }
  validation {
    condition     = length(var.nodes) >= 3 || var.joins_as == "witness"
    error_message = "Region ${var.region} has ${length(var.nodes)} nodes, but needs at least three to tolerate the failure of one node."
  }
  validation {
    condition = alltrue([for name, node in var.nodes :
      contains(keys(var.cluster.founders), name) || (node.id != null && node.address != null)
    ])
    error_message = join(" ", [for name, node in var.nodes :
      "${name} is not in cluster.founders (${join(", ", keys(var.cluster.founders))}). Check the name for typos. If you are adding this node, set its address and an id that has never been used."
      if !contains(keys(var.cluster.founders), name) && (node.id == null || node.address == null)
    ])
  }
  validation {
    condition = alltrue([for name, node in var.nodes :
      node.id == null && node.address == null && node.client == null && node.replaces == null
      if contains(keys(var.cluster.founders), name)
    ])
    error_message = "A founder must not set id, address, client or replaces in `nodes`; its id and addresses come from cluster.founders. To replace a founder that lost its disk, add a node with a new name and a new id."
  }
  validation {
    condition = alltrue([for name, node in var.nodes :
      try(var.cluster.founders[name].region, var.region) == var.region
    ])
    error_message = join(" ", [for name, node in var.nodes :
      "${name} is a node of region ${var.cluster.founders[name].region}, not of ${var.region}."
      if try(var.cluster.founders[name].region, var.region) != var.region
    ])
  }
  validation {
    condition = alltrue([for name, founder in var.cluster.founders :
      contains(keys(var.nodes), name) || contains(var.gone, name) || contains([for node in var.nodes : coalesce(node.replaces, 0)], founder.id)
      if founder.region == var.region
    ])
    error_message = join(" ", [for name, founder in var.cluster.founders :
      "${name} is a founder but is missing from `nodes`, so bootstrap would wait for it. If it was permanently removed, set gone = [\"${name}\"] and leave cluster.founders unchanged."
      if founder.region == var.region && !contains(keys(var.nodes), name) && !contains(var.gone, name)
    ])
  }
  validation {
    condition = length(setintersection(values(var.cluster.founders)[*].id, [for node in var.nodes : node.id if node.id != null])) == 0 && (
      length(distinct([for node in var.nodes : node.id if node.id != null])) == length([for node in var.nodes : node.id if node.id != null])
    )
    error_message = join(" ", [for name, node in var.nodes :
      "${name} has the id ${node.id}, which another node already uses. Node ids must never be reused, even after a disk is lost."
      if node.id != null && (
        contains(values(var.cluster.founders)[*].id, coalesce(node.id, 0)) || length([for other in var.nodes : other if other.id == node.id]) > 1
      )
    ])
  }
  validation {
    condition = alltrue([for name, node in var.nodes : node.replaces == null || !contains(
      [for other, its in var.nodes : try(var.cluster.founders[other].id, its.id)], coalesce(node.replaces, 0)
    )])
    error_message = "A replaced node is still listed in `nodes`. Remove it so that its machine is destroyed: a node cannot be replaced while other nodes can still reach it."
  }
  validation {
    condition = var.shared_zones || length(distinct(values(var.nodes)[*].zone)) == length(var.nodes)
    error_message = join(" ", concat(
      [for zone, names in { for name, node in var.nodes : node.zone => name... } :
        "${join(" and ", names)} are in zone ${zone} and would fail together." if length(names) > 1
      ],
      ["Put each node in a separate zone, or set shared_zones = true."]
    ))
  }
  validation {
    condition     = alltrue([for node in var.nodes : startswith(node.disk, "/dev/")])
    error_message = "`disk` must be the path of the node's data device, such as /dev/disk/by-id/virtio-data."
  }
}

variable "gone" {
  description = "Names of this region's founders that were permanently removed and that no entry of `nodes` refers to in `replaces`. Keep them in `cluster`."
  type        = set(string)
  default     = []
}

variable "allow_founding" {
  description = "Whether new machines may bootstrap the cluster. Set it to false after the first start, so that founders rebuilt with empty disks cannot start a second cluster. Machines that have joined disable bootstrapping automatically."
  type        = bool
  default     = true
}

variable "set_zones" {
  description = "Pass each node its zone, so that replicas are spread over zones. Recommended. Off by default because it changes the user data, which replaces existing machines unless they ignore such changes."
  type        = bool
  default     = false
}

variable "shared_zones" {
  description = "Allow several nodes in the same zone. The region still survives the loss of a zone if it has three zones or more, and every node runs release 0.4 or later and was created with `set_zones`."
  type        = bool
  default     = false
}

variable "package" {
  description = "Meridian package to install: the URL of a .deb file, or a package name (`meridian`, `meridian=0.4.0`) in a repository that the image or `cloud_config` sets up."
  type        = string
}

variable "package_sha256" {
  description = "SHA-256 checksum of the .deb file. If unset, the download is not verified."
  type        = string
  default     = null

  validation {
    condition     = var.package_sha256 == null || can(regex("^[0-9a-f]{64}$", var.package_sha256))
    error_message = "package_sha256 must be 64 lowercase hexadecimal digits, as printed by `sha256sum`."
  }
}

variable "settings" {
  description = "Additional node.toml settings for all nodes, by section and key, such as { log = { format = \"json\" } }. Null values are omitted."
  type        = any
  default     = {}

  validation {
    condition     = length(setintersection(keys(var.settings), ["node", "cluster"])) == 0
    error_message = "`settings` must not contain the sections [node] or [cluster]. They are generated from `nodes` and `cluster`."
  }
}

variable "tiering_secrets" {
  description = "The master keys and the credentials file for the bucket in `settings.tiering.url`. They become part of the user data and the Terraform state; to avoid that, let `certificates_command` write tiering.key and tiering.credentials."
  type        = object({ key = optional(string), credentials = optional(string) })
  default     = {}
  nullable    = false
  sensitive   = true

  validation {
    condition     = local.bucket == "" || var.tiering_secrets.key != null || var.certificates_command != null || can(var.settings.tiering.key_file)
    error_message = "`settings.tiering.url` needs a master key. Set `tiering_secrets.key` to the output of `openssl rand -base64 32`, or let `certificates_command` write tiering.key."
  }
}

variable "certificates" {
  description = "TLS files to install in /etc/meridian/tls, as created by `meridian pki issue node`: for each node name, a map from file name to content. The files become part of the user data and the Terraform state; use `certificates_command` to avoid that."
  type        = map(map(string))
  default     = {}
  sensitive   = true

  validation {
    condition = length(var.certificates) == 0 || alltrue([for name in keys(var.nodes) : length(lookup(var.certificates, name, {})) > 0])
    error_message = "No certificates for ${join(", ", [for name in keys(var.nodes) : name
      if length(nonsensitive(lookup(var.certificates, name, {}))) == 0
    ])}. Check the directory names, and that you have run `meridian pki issue node`."
  }
}

variable "certificates_command" {
  description = "Shell command that writes a node's certificates to the current directory, /etc/meridian/tls. It runs as root at first boot and is retried until it succeeds. The variables NODE and ID contain the node's name and ID."
  type        = string
  default     = null
}

variable "operator_key" {
  description = "API key with the operator role, preferably one that expires within a day. Nodes that are added later use it to join the cluster, then delete it. If unset, you must run the command that the new node logs."
  type        = string
  default     = null
  sensitive   = true
}

variable "cloud_config" {
  description = "Additional cloud-init configuration, such as { ssh_authorized_keys = [...], apt = {...} }. Its `runcmd` commands run before the node is set up."
  type        = any
  default     = {}
}
