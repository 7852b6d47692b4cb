# The load balancer for clients. It passes TCP connections through, and the nodes terminate TLS.
resource "openstack_lb_loadbalancer_v2" "clients" {
  count         = var.load_balancer ? 1 : 0
  name          = local.name
  vip_subnet_id = openstack_networking_subnet_v2.region.id
  vip_address   = var.vip_address
}

resource "openstack_lb_listener_v2" "clients" {
  count           = var.load_balancer ? 1 : 0
  name            = local.name
  loadbalancer_id = openstack_lb_loadbalancer_v2.clients[0].id
  protocol        = "TCP"
  protocol_port   = 7401
  allowed_cidrs   = sort(distinct(var.client_cidrs))
  # A subscription can be idle for a long time.
  timeout_client_data = 3600000
  timeout_member_data = 3600000
}

resource "openstack_lb_pool_v2" "clients" {
  count       = var.load_balancer ? 1 : 0
  name        = local.name
  listener_id = openstack_lb_listener_v2.clients[0].id
  protocol    = "TCP"
  lb_method   = "LEAST_CONNECTIONS"
}

resource "openstack_lb_monitor_v2" "clients" {
  count          = var.load_balancer ? 1 : 0
  name           = local.name
  pool_id        = openstack_lb_pool_v2.clients[0].id
  type           = startswith(module.region.endpoints[0], "https:") ? "HTTPS" : "HTTP"
  url_path       = "/readyz"
  expected_codes = "200"
  delay          = 5
  timeout        = 3
  max_retries    = 2
}

resource "openstack_lb_member_v2" "clients" {
  for_each      = var.load_balancer ? var.nodes : {}
  name          = each.key
  pool_id       = openstack_lb_pool_v2.clients[0].id
  subnet_id     = openstack_networking_subnet_v2.region.id
  address       = local.fixed_ips[each.key]
  protocol_port = 7401
  monitor_port  = 7601
}

resource "openstack_networking_floatingip_associate_v2" "clients" {
  count       = var.floating_ip == null ? 0 : 1
  floating_ip = var.floating_ip
  port_id     = openstack_lb_loadbalancer_v2.clients[0].vip_port_id
  depends_on  = [openstack_networking_router_interface_v2.region]
}

data "openstack_dns_zone_v2" "clients" {
  count = var.dns_name == null ? 0 : 1
  name  = "${trimsuffix(var.dns_zone == null ? replace(var.dns_name, "/^[^.]*\\./", "") : var.dns_zone, ".")}."
}

resource "openstack_dns_recordset_v2" "clients" {
  count   = var.dns_name == null ? 0 : 1
  zone_id = data.openstack_dns_zone_v2.clients[0].id
  name    = "${trimsuffix(var.dns_name, ".")}."
  type    = "A"
  ttl     = 60
  records = [var.floating_ip == null ? openstack_lb_loadbalancer_v2.clients[0].vip_address : var.floating_ip]
}
