# Region settings. They are passed to modules/region, which validates them.

variable "cluster" {
  description = "Bootstrap configuration of the cluster. It must be identical in all regions. `address` is the host that other nodes connect to; set `client` if clients use a different host."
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
}

variable "region" {
  description = "Name of the region that this module configures."
  type        = string
}

variable "joins_as" {
  description = "Set this for a region that you add to a running cluster, and that is therefore not in cluster.regions: \"region\", or \"witness\" for a single node that only votes. Also add the region to the cluster, with the resource meridian_region or with `meridian region add`."
  type        = string
  default     = null
}

variable "nodes" {
  description = "Nodes of the region, by name. `zone` is the server's availability zone. Set `volume_zone` if Cinder uses different zones. Set `fixed_ip` to the node's address in the subnet if other nodes connect to a host name or a floating IP. Nodes that are added later also set `id`, `address` and optionally `replaces`, as in modules/region."
  type = map(object({
    zone        = string
    volume_zone = optional(string)
    fixed_ip    = optional(string)
    id          = optional(number)
    address     = optional(string)
    client      = optional(string)
    replaces    = optional(number)
  }))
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

variable "shared_zones" {
  description = "Allow several nodes in the same zone."
  type        = bool
  default     = false
}

variable "package" {
  description = "Meridian package to install: the URL of a .deb file, or a package name."
  type        = string
}

variable "package_sha256" {
  description = "SHA-256 checksum of the .deb file."
  type        = string
  default     = null
}

variable "settings" {
  description = "Additional node.toml settings, by section and key."
  type        = any
  default     = {}
}

variable "tiering_secrets" {
  description = "The master keys and the credentials file for the bucket in `settings.tiering.url`."
  type        = object({ key = optional(string), credentials = optional(string) })
  default     = {}
  nullable    = false
  sensitive   = true
}

variable "certificates" {
  description = "TLS files to install in /etc/meridian/tls: for each node name, a map from file name to content."
  type        = map(map(string))
  default     = {}
  sensitive   = true
}

variable "certificates_command" {
  description = "Shell command that writes a node's certificates to the current directory."
  type        = string
  default     = null
}

variable "operator_key" {
  description = "API key with the operator role. Nodes that are added later use it to join the cluster."
  type        = string
  default     = null
  sensitive   = true
}

variable "cloud_config" {
  description = "Additional cloud-init configuration for the servers."
  type        = any
  default     = {}
}

# The servers and volumes.

variable "image" {
  description = "Name of a Debian image with cloud-init. If several images have this name, the newest is used."
  type        = string
}

variable "flavor" {
  description = "Flavor of the servers."
  type        = string
}

variable "key_pair" {
  description = "Name of the SSH key pair."
  type        = string
  default     = null
}

variable "boot_volume_size" {
  description = "Size of each server's boot volume in GB. Set it for flavors without a disk."
  type        = number
  default     = null
}

variable "volume_size" {
  description = "Size of each node's data volume in GB. You can increase it later."
  type        = number
}

variable "volume_type" {
  description = "Volume type of the data volumes."
  type        = string
  default     = null
}

variable "disk_device" {
  description = "Device path of the data volume on a server. %s is replaced by the volume ID, and %.20s by its first 20 characters. With virtio-scsi, use /dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_%s or …_%.20s."
  type        = string
  default     = "/dev/disk/by-id/virtio-%.20s"
}

# The network.

variable "external_network" {
  description = "Name of the external network that the router connects to."
  type        = string
}

variable "cidr" {
  description = "CIDR of the subnet. Node addresses must be in its first half."
  type        = string
  default     = "10.0.0.0/24"

  validation {
    condition     = try(cidrhost(var.cidr, 0) == split("/", var.cidr)[0] && tonumber(split("/", var.cidr)[1]) <= 28, false)
    error_message = "${var.cidr} is not a valid subnet: expected an IPv4 network with at least 16 addresses, such as 10.0.0.0/24."
  }
}

variable "dns_nameservers" {
  description = "DNS servers of the subnet."
  type        = list(string)
  default     = []
}

variable "client_cidrs" {
  description = "CIDRs that clients may connect from."
  type        = list(string)

  validation {
    condition     = length(var.client_cidrs) > 0
    error_message = "client_cidrs is empty, which OpenStack's load balancer treats as allowing all addresses. If you intend that, set it to [\"0.0.0.0/0\"]."
  }
  validation {
    condition = alltrue([for cidr in concat(var.client_cidrs, var.operator_cidrs, var.peer_cidrs) : can(cidrnetmask(cidr))])
    error_message = join(" ", [for cidr in concat(var.client_cidrs, var.operator_cidrs, var.peer_cidrs) :
      "${cidr} is not an IPv4 CIDR: a single address ends in /32." if !can(cidrnetmask(cidr))
    ])
  }
}

variable "operator_cidrs" {
  description = "CIDRs that may connect to SSH and the admin port, 7601. Include operators, monitoring and the machine that runs Terraform."
  type        = list(string)
  default     = []
}

variable "peer_cidrs" {
  description = "CIDRs that nodes of other regions connect from, if these differ from their addresses in `cluster`."
  type        = list(string)
  default     = []
}

# Client access.

variable "load_balancer" {
  description = "Whether to create an Octavia load balancer. Without one, clients connect to the nodes directly."
  type        = bool
  default     = true

  validation {
    condition     = var.load_balancer || (var.vip_address == null && var.floating_ip == null && var.dns_name == null)
    error_message = "vip_address, floating_ip and dns_name require load_balancer = true."
  }
}

variable "vip_address" {
  description = "Address of the load balancer in the subnet. The nodes' certificates must include the address or name that clients connect to."
  type        = string
  default     = null
}

variable "floating_ip" {
  description = "Existing floating IP of the project to attach to the load balancer, for clients outside the cloud's networks."
  type        = string
  default     = null
}

variable "dns_name" {
  description = "DNS name to create for the load balancer in Designate."
  type        = string
  default     = null
}

variable "dns_zone" {
  description = "DNS zone of `dns_name`. Defaults to the part after the first dot."
  type        = string
  default     = null
}

# Waiting for readiness.

variable "wait_minutes" {
  description = "How long an apply waits for the node on each new server to become ready, in minutes. Set it to 0 if Terraform cannot reach the nodes."
  type        = number
  default     = 20
}

variable "tls_ca" {
  description = "Path of the CA certificate that signed the nodes' certificates. The apply uses it to check readiness."
  type        = string
  default     = ""
}
