variable "name" {
  description = "Name of the cluster: up to 20 lowercase letters, digits and hyphens. It is part of resource names and of the private DNS zone, NAME.meridian.internal. It cannot change."
  type        = string
  nullable    = false
}

variable "package" {
  description = <<-EOT
    The Debian package of Meridian 0.4.0 or later. Changing it upgrades the nodes in place, one at a time. Afterwards, run `meridian upgrade finalize`.
    - `file` or `url`: where the machine that runs Terraform finds the package. It is copied to each region's control bucket.
    - `sha256`: its checksum. A file is checked in every plan, and a URL at the start of the apply.
    - `architecture`: `amd64` or `arm64`. It selects the default image and machine types.
  EOT
  type = object({
    file         = optional(string)
    url          = optional(string)
    sha256       = string
    architecture = optional(string, "amd64")
  })
  nullable = false
}

variable "regions" {
  description = <<-EOT
    The regions, by name: up to 16 lowercase letters, digits and hyphens. Add an entry to add a region or a witness. To drop one, first run `meridian region remove`, and empty its tiering and backup buckets.

    The name and these attributes cannot change:
    - `id`: a number from 1 to 19 that no region has had. Node 2 of the region `eu` with id 3 is named eu-2, and has the node ID 302.
    - `location`: the AWS region. It needs three availability zones that offer the machine type, or one for a witness.
    - `cidr`: an IPv4 range from /16 to /24 that overlaps no other region's. In an existing network, it must contain the subnets.
    - `witness`: whether the region is a single node that only votes.
    - `zones`: three availability zones, or one for a witness. Defaults to the first suitable ones. Omit it with `network`.
    - `network`: an existing VPC, with DNS support and DNS host names enabled. `subnets` has one subnet ID for each zone; they need outbound access to Debian's mirrors, S3 and Secrets Manager. `route_tables` lists their route tables, which get routes to the other regions; you can append to it. Set `peering = false` instead if you connect this VPC to the others yourself. `public_subnets`, in the same zones, is needed for `public`, and can be added later. Without `network`, the module creates a VPC in which each node has a public address for outbound connections.

    These can change:
    - `nodes`: the number of nodes, from 3 to 24, preferably a multiple of 3. Before lowering it, run `meridian node drain --wait` and `meridian node remove` for the last nodes.
    - `retired`: the numbers of other nodes that you have drained and removed, such as [2].
    - `generations`: replaces a node that has lost its disk. { 2 = 1 } replaces eu-2 with eu-2-g1, whose ID is 2302. Raise the value for each further replacement, up to 15. The old node must be down. Replacing most of a region's nodes restores the region from the others.
    - `disk_gb`: the size of each data disk in GiB, by default 200, or 20 for a witness. It can only grow, which needs no restart. EBS limits how often a volume can change.
    - `disk_iops`, `disk_throughput`: the provisioned IOPS and MiB/s of each gp3 data disk.
    - `machine_type`: a Nitro instance type. Defaults to m6i.xlarge, or t3.medium for a witness; on arm64, m6g.xlarge and t4g.medium.
    - `image`: the AMI of a Debian 12 or 13 image with cloud-init. Defaults to the latest official Debian 13 image.

    `machine_type` and `image` apply only to new machines. The output `outdated_machines` lists the others.
  EOT
  type = map(object({
    id       = number
    location = string
    cidr     = string
    witness  = optional(bool, false)
    zones    = optional(list(string))
    network = optional(object({
      id             = string
      subnets        = list(string)
      route_tables   = optional(list(string), [])
      peering        = optional(bool, true)
      public_subnets = optional(list(string), [])
    }))
    nodes           = optional(number)
    retired         = optional(set(number), [])
    generations     = optional(map(number), {})
    disk_gb         = optional(number)
    disk_iops       = optional(number)
    disk_throughput = optional(number)
    machine_type    = optional(string)
    image           = optional(string)
  }))
  nullable = false

  validation {
    condition     = alltrue([for region in var.regions : length(region.network.subnets) == (region.witness ? 1 : 3) if region.network != null])
    error_message = "`network.subnets` must list three subnets in different zones, or one for a witness."
  }
  validation {
    condition     = alltrue([for region in var.regions : region.zones == null || region.network == null])
    error_message = "Remove `zones` from a region with `network`: its subnets determine the zones."
  }
  validation {
    condition     = length(var.regions) == 1 || alltrue([for region in var.regions : !region.network.peering || length(region.network.route_tables) > 0 if region.network != null])
    error_message = "An existing network needs routes to the other regions. List its subnets' route tables in `network.route_tables`, or set `network.peering = false` if the networks are already connected."
  }
  validation {
    condition     = !var.public || alltrue([for region in var.regions : length(region.network.public_subnets) == 3 if region.network != null && !region.witness])
    error_message = "With `public = true`, an existing network needs `network.public_subnets`: one subnet with an internet gateway in each of the nodes' three zones."
  }
}

variable "client_cidrs" {
  description = "IPv4 ranges that may connect to the gRPC and Kafka ports, in addition to the regions' own ranges. To use the Meridian provider, include the machine that runs Terraform. The module creates no routes to these ranges. In a VPC that it creates, an internet range also reaches the nodes' public addresses."
  type        = set(string)
  default     = []
  nullable    = false

  validation {
    condition     = alltrue([for cidr in var.client_cidrs : can(cidrnetmask(cidr)) && try(cidrsubnet(cidr, 0, 0) == cidr, false)])
    error_message = "Each entry of `client_cidrs` must be an IPv4 range without host bits, such as 10.8.0.0/16 or 203.0.113.7/32."
  }
}

variable "admin_cidrs" {
  description = "IPv4 ranges that may connect to the nodes' console and metrics (port 7601) and to SSH. Install SSH keys with `startup_script`."
  type        = set(string)
  default     = []
  nullable    = false

  validation {
    condition     = alltrue([for cidr in var.admin_cidrs : can(cidrnetmask(cidr)) && try(cidrsubnet(cidr, 0, 0) == cidr, false)])
    error_message = "Each entry of `admin_cidrs` must be an IPv4 range without host bits, such as 10.8.0.0/16 or 203.0.113.7/32."
  }
}

variable "client_networks" {
  description = "Other VPCs in which the cluster's private names resolve, each with its ID and AWS region. An apply removes all other associations of the zone. For a VPC of another account, associate it first, and then list it here."
  type        = list(object({ id = string, location = string }))
  default     = []
  nullable    = false
}

variable "public" {
  description = "Add an internet-facing load balancer to each region, open to `client_cidrs`. Clients connect to port 7402 (gRPC) or 9094 (Kafka), and then reach node N on port 7410 + N or 9100 + N. Changing it restarts the nodes one at a time."
  type        = bool
  default     = false
  nullable    = false

  validation {
    condition     = !var.public || length(var.client_cidrs) > 0
    error_message = "With `public = true`, `client_cidrs` must list the addresses that may connect."
  }
}

variable "settings" {
  description = "Additional node.toml settings by section and key, such as { log = { format = \"json\" } }. Changing them restarts the nodes one at a time. The module owns the sections node, cluster and tls, the listeners other than `schema_registry`, and the bucket and key files of `tiering`."
  type        = any
  default     = {}
  nullable    = false
}

variable "backups" {
  description = "Scheduled backups. One live node in each of `regions` backs the cluster up to its region's backup bucket. `regions` defaults to all regions, and [] turns backups off. A full backup starts every `keep_days`, and backups older than that are pruned. Plans warn if the last backup failed."
  type = object({
    every_hours = optional(number, 6)
    keep_days   = optional(number, 14)
    regions     = optional(set(string))
  })
  default  = {}
  nullable = false
}

variable "rollout" {
  description = <<-EOT
    Options of the rollout program, which runs on the machine that runs Terraform and needs no route to the nodes.
    - `python`: a Python 3.11 or later that has boto3.
    - `environment`: additional variables, such as AWS_PROFILE. The program uses the default credential chain, and cannot see the provider block.
    - `timeout_minutes`: how long to wait for each step. After a timeout, the next apply resumes.
    - `restart_token`: change it to restart the nodes one at a time, for example after you add a tiering master key to its secret.
  EOT
  type = object({
    python          = optional(string, "python3")
    environment     = optional(map(string), {})
    timeout_minutes = optional(number, 20)
    restart_token   = optional(string, "")
  })
  default  = {}
  nullable = false
}

variable "startup_script" {
  description = "Bash commands that a new machine runs as root before it starts the node agent, for example to add SSH keys or monitoring. They become part of the user data, so include no secret."
  type        = string
  default     = ""
  nullable    = false
}

variable "tags" {
  description = "Tags for all resources."
  type        = map(string)
  default     = {}
  nullable    = false
}

variable "delete_data" {
  description = "Let `terraform destroy` delete the disks, buckets and secrets, without snapshots. Apply the change before you destroy. EBS counts it as a volume modification: if another is in progress, wait and apply again. By default, `destroy` removes the machines and networks and then stops with an error, and `apply` brings the cluster back with its data."
  type        = bool
  default     = false
  nullable    = false
}
