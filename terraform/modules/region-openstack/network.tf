locals {
  # This module assigns addresses from the first half of the subnet, and OpenStack from the second. Otherwise OpenStack could give a node's
  # address to one of its own ports before the node exists.
  halves = [cidrsubnet(var.cidr, 1, 0), cidrsubnet(var.cidr, 1, 1)]
  fixed_ips = { for name, node in var.nodes : name =>
    try(coalesce(node.fixed_ip, node.address, try(var.cluster.founders[name].address, null)), "")
  }
  misplaced = { for name, address in merge(local.fixed_ips, { "the load balancer" = var.vip_address == null ? "" : var.vip_address }) :
    name => address if address != "" && try(cidrhost("${address}/${split("/", local.halves[0])[1]}", 0), "") != cidrhost(var.cidr, 0)
  }

  # The founders and this region's nodes that are configured by IP address rather than by name.
  known = [for node in concat(values(var.cluster.founders), values(var.nodes)) : "${node.address}/32" if can(cidrhost("${node.address}/32", 0))]
  peers = concat([for address in values(local.fixed_ips) : "${address}/32" if can(cidrhost("${address}/32", 0))], local.known, var.peer_cidrs)
  # The allowed sources for each port. The load balancer connects from the subnet. Port 7501 also requires a node certificate.
  rules = merge([for port, cidrs in {
    7501 = local.peers
    7401 = concat([var.cidr], var.client_cidrs)
    7601 = concat([var.cidr], var.operator_cidrs)
    22   = var.operator_cidrs
  } : { for cidr in distinct(cidrs) : "${port} from ${cidr}" => { port = tonumber(port), cidr = cidr } }]...)
}

data "openstack_networking_network_v2" "external" {
  name     = var.external_network
  external = true
}

resource "openstack_networking_network_v2" "region" {
  name = local.name
}

resource "openstack_networking_subnet_v2" "region" {
  name            = local.name
  network_id      = openstack_networking_network_v2.region.id
  cidr            = var.cidr
  gateway_ip      = cidrhost(var.cidr, -2)
  dns_nameservers = var.dns_nameservers

  allocation_pool {
    start = cidrhost(local.halves[1], 0)
    end   = cidrhost(local.halves[1], -3)
  }

  lifecycle {
    precondition {
      condition = length(local.misplaced) == 0
      error_message = join(" ", concat(
        [for name, address in local.misplaced : "${name} has the address ${address}, which is not in ${local.halves[0]}."],
        ["OpenStack assigns the rest of ${var.cidr} to its own ports. If a node's address is a host name or a floating IP, set `fixed_ip` to its address in the subnet."]
      ))
    }
  }
}

resource "openstack_networking_router_v2" "region" {
  name                = local.name
  external_network_id = data.openstack_networking_network_v2.external.id
}

resource "openstack_networking_router_interface_v2" "region" {
  router_id = openstack_networking_router_v2.region.id
  subnet_id = openstack_networking_subnet_v2.region.id
}

resource "openstack_networking_secgroup_v2" "node" {
  name        = local.name
  description = "Nodes of Meridian"

  lifecycle {
    precondition {
      condition = length(var.peer_cidrs) > 0 || alltrue([for node in var.cluster.founders :
        node.region == var.region || can(cidrhost("${node.address}/32", 0))
      ])
      error_message = join(" ", concat(
        [for name, node in var.cluster.founders : "${name} has a host name as its address: ${node.address}." if !can(cidrhost("${node.address}/32", 0))],
        ["Set `peer_cidrs` to the source addresses of the nodes in other regions."]
      ))
    }
  }
}

resource "openstack_networking_secgroup_rule_v2" "node" {
  for_each          = local.rules
  security_group_id = openstack_networking_secgroup_v2.node.id
  direction         = "ingress"
  ethertype         = "IPv4"
  protocol          = "tcp"
  port_range_min    = each.value.port
  port_range_max    = each.value.port
  remote_ip_prefix  = each.value.cidr
}

resource "openstack_networking_port_v2" "node" {
  for_each           = var.nodes
  name               = each.key
  network_id         = openstack_networking_network_v2.region.id
  security_group_ids = [openstack_networking_secgroup_v2.node.id]

  fixed_ip {
    subnet_id  = openstack_networking_subnet_v2.region.id
    ip_address = local.fixed_ips[each.key]
  }
}
