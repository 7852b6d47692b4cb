# Generates the cloud-init documents that turn machines into the nodes of a region. It creates no resources and works with any cloud.
terraform {
  required_version = ">= 1.11"
}

locals {
  encrypted = !try(var.settings.listen.insecure_non_loopback, false)
  scheme    = local.encrypted ? "https" : "http"
  bucket    = try(coalesce(var.settings.tiering.url), "")

  # The settings of docs/operate/security.md, plus the admin listener for load balancers and monitoring.
  defaults = {
    listen = { client = "0.0.0.0:7401", peer = "0.0.0.0:7501", admin = "0.0.0.0:7601" }
    tls = { for key, file in {
      client_cert = "client.crt", client_key = "client.key", client_ca = "ca.crt", client_crl = "ca.crl"
      peer_cert   = "peer.crt", peer_key = "peer.key", peer_ca = "ca.crt", peer_crl = "ca.crl"
      admin_cert  = "client.crt", admin_key = "client.key"
    } : key => "tls/${file}" if local.encrypted }
    # These secrets share the directory of the TLS keys, so that `certificates_command` can fetch them too.
    tiering = merge(
      { for key, file in { key_file = "tls/tiering.key" } : key => file if local.bucket != "" },
      { for key, file in { credentials_file = "tls/tiering.credentials" } : key => file if can(regex("^(s3|gs|azure)://", local.bucket)) },
    )
  }
  # TOML encodes strings, numbers and lists as JSON does. Tables need their own syntax.
  settings = {
    for section in setunion(keys(local.defaults), keys(var.settings)) : section => {
      for key, value in merge(lookup(local.defaults, section, {}), lookup(var.settings, section, {})) : key => (
        can(keys(value)) ? "{ ${join(", ", [for name, one in value : "${jsonencode(name)} = ${jsonencode(one)}"])} }" : jsonencode(value)
      ) if value != null
    }
  }

  founders = { for name, node in var.cluster.founders : name => merge(node, { is_founder = true, replaces = null }) }
  added = { for name, node in var.nodes : name => merge(node, { is_founder = false, region = var.region })
  if !contains(keys(var.cluster.founders), name) }
  # Maps each host that nodes or clients connect to, to its form in a URL.
  hosts = { for host in flatten([for node in merge(local.founders, local.added) : [node.address, coalesce(node.client, node.address)]]) :
    host => strcontains(host, ":") ? "[${host}]" : host...
  }
  # All nodes that this module knows, in any region.
  known = { for name, node in merge(local.founders, local.added) : name => {
    id         = node.id
    region     = node.region
    address    = node.address
    is_founder = node.is_founder
    replaces   = node.replaces
    peer       = "${local.scheme}://${local.hosts[node.address][0]}:7501"
    client     = "${local.scheme}://${local.hosts[coalesce(node.client, node.address)][0]}:7401"
    ready      = "${local.scheme}://${local.hosts[node.address][0]}:7601/readyz"
  } }
  nodes = { for name, node in var.nodes : name => merge(local.known[name], { name = name, zone = node.zone, disk = node.disk }) }

  configurations = { for name, node in local.nodes : name => templatefile("${path.module}/node.toml.tftpl", {
    node      = node
    may_found = var.allow_founding
    settings  = { for section, keys in local.settings : section => keys if length(keys) > 0 }
    cluster   = var.cluster
    founders  = { for name in keys(var.cluster.founders) : name => local.known[name] }
  }) }

  # Each file system's UUID is derived from the cluster and the node, so that no machine mounts another node's disk.
  file_systems = { for name, node in local.nodes : name => uuidv5(var.cluster.uuid, "node-${node.id}") }

  # The shell-quoted variables that machine.sh reads.
  machines = { for name, node in local.nodes : name => join("", [for key, value in {
    NODE                 = name
    ID                   = node.id
    DISK                 = node.disk
    FILE_SYSTEM          = local.file_systems[name]
    PACKAGE              = var.package
    PACKAGE_SHA256       = var.package_sha256
    CERTIFICATES_COMMAND = var.certificates_command
    ADMISSION            = node.is_founder ? null : local.encrypted ? "key" : "open"
    REPLACES             = node.replaces
  } : "${key}='${replace(value == null ? "" : tostring(value), "'", "'\\''")}'\n"]) }

  # Sets node.zone. Releases before 0.4 ignore the variable, but would refuse the setting in node.toml. Characters that are invalid in a zone's
  # name become underscores.
  zone_drop_ins = { for name, node in local.nodes :
    name => "[Service]\nEnvironment=MERIDIAN_NODE_ZONE=${replace(node.zone == null ? "" : node.zone, "/^[.-]|[^A-Za-z0-9._-]/", "_")}\n"
  }

  files = { for name, node in local.nodes : name => merge(
    {
      "/etc/meridian/node.toml"                               = { permissions = "0644", content = local.configurations[name] }
      "/etc/meridian/machine.env"                             = { permissions = "0600", content = local.machines[name] }
      "/usr/local/sbin/meridian-machine"                      = { permissions = "0755", content = file("${path.module}/machine.sh") }
      "/etc/systemd/system/var-lib-meridian.mount"            = { permissions = "0644", content = templatefile("${path.module}/disk.mount.tftpl", { file_system = local.file_systems[name] }) }
      "/etc/systemd/system/meridian-node.service.d/disk.conf" = { permissions = "0644", content = file("${path.module}/disk.conf") }
      "/etc/systemd/system/meridian-founded.service"          = { permissions = "0644", content = file("${path.module}/founded.service") }
    },
    { for path in ["/etc/systemd/system/meridian-node.service.d/zone.conf"] : path => { permissions = "0644", content = local.zone_drop_ins[name] } if var.set_zones },
    { for file, content in lookup(var.certificates, name, {}) : "/etc/meridian/tls/${file}" => { permissions = "0600", content = content } },
    { for name, content in var.tiering_secrets : "/etc/meridian/tls/tiering.${name}" => { permissions = "0600", content = content } if content != null },
    { for path, key in { "/etc/meridian/operator.key" = var.operator_key } : path => { permissions = "0600", content = key } if key != null && !node.is_founder },
  ) }

  user_data = { for name, files in local.files : name => join("\n", ["#cloud-config", yamlencode(merge(var.cloud_config, {
    write_files = concat([for path, file in files : merge(file, { path = path })], lookup(var.cloud_config, "write_files", []))
    runcmd      = concat(lookup(var.cloud_config, "runcmd", []), [["/usr/local/sbin/meridian-machine"]])
  }))]) }
}
