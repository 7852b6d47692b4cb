# Tests the module's resources against the real provider's schema, without a cloud.
mock_provider "openstack" {
  mock_resource "openstack_lb_loadbalancer_v2" {
    defaults = { vip_address = "10.0.0.200" }
  }
}

variables {
  cluster = {
    uuid    = "0b0e1b5c-6d0e-4d0e-9a52-6f4c1a3f7e21"
    regions = { us = { id = 1 }, eu = { id = 2 } }
    founders = {
      us-1 = { id = 1, region = "us", address = "10.0.0.1" }
      us-2 = { id = 2, region = "us", address = "10.0.0.2" }
      us-3 = { id = 3, region = "us", address = "10.0.0.3" }
      eu-1 = { id = 4, region = "eu", address = "10.1.0.1" }
    }
  }
  region           = "us"
  nodes            = { us-1 = { zone = "a" }, us-2 = { zone = "b" }, us-3 = { zone = "c", volume_zone = "nova" } }
  package          = "https://packages.example.com/meridian.deb"
  image            = "debian-12"
  flavor           = "m1.large"
  volume_size      = 100
  external_network = "public"
  client_cidrs     = ["192.0.2.0/24"]
  operator_cidrs   = ["198.51.100.7/32"]
  wait_minutes     = 0
}

run "a_region" {
  assert {
    condition     = { for name, server in openstack_compute_instance_v2.node : name => server.availability_zone } == { us-1 = "a", us-2 = "b", us-3 = "c" }
    error_message = "A server is in another zone than its node."
  }
  assert {
    condition     = strcontains(module.region.user_data["us-3"], "MERIDIAN_NODE_ZONE=c")
    error_message = "A node is not given its server's zone."
  }
  assert {
    condition     = { for name, volume in openstack_blockstorage_volume_v3.node : name => volume.availability_zone } == { us-1 = "a", us-2 = "b", us-3 = "nova" }
    error_message = "A volume is in another zone than it should be."
  }
  assert {
    condition = alltrue([for name, server in openstack_compute_instance_v2.node :
      server.block_device[1].uuid == openstack_blockstorage_volume_v3.node[name].id && !server.block_device[1].delete_on_termination
    ])
    error_message = "A server has another volume than its node's, or takes it along when it ends."
  }
  assert {
    condition = alltrue([for name, server in openstack_compute_instance_v2.node : alltrue([for line in [
      "NODE='${name}'",
      "ID='${var.cluster.founders[name].id}'",
      "DISK='/dev/disk/by-id/virtio-${substr(openstack_blockstorage_volume_v3.node[name].id, 0, 20)}'",
    ] : strcontains(server.user_data, line)])])
    error_message = "A server's user data is not its node's."
  }
  assert {
    condition = { for name, port in openstack_networking_port_v2.node : name => port.fixed_ip[0].ip_address } == {
      us-1 = "10.0.0.1", us-2 = "10.0.0.2", us-3 = "10.0.0.3"
    }
    error_message = "A node has another address than the others dial."
  }
  assert {
    condition = toset([for rule in openstack_networking_secgroup_rule_v2.node : "${rule.port_range_min}-${rule.port_range_max} ${rule.remote_ip_prefix}"]) == toset([
      "7501-7501 10.0.0.1/32", "7501-7501 10.0.0.2/32", "7501-7501 10.0.0.3/32", "7501-7501 10.1.0.1/32",
      "7401-7401 10.0.0.0/24", "7401-7401 192.0.2.0/24",
      "7601-7601 10.0.0.0/24", "7601-7601 198.51.100.7/32", "22-22 198.51.100.7/32",
    ])
    error_message = "Other ports are open: ${join(", ", keys(openstack_networking_secgroup_rule_v2.node))}"
  }
  assert {
    condition     = openstack_lb_listener_v2.clients[0].allowed_cidrs == tolist(["192.0.2.0/24"]) && openstack_lb_monitor_v2.clients[0].type == "HTTPS"
    error_message = "The load balancer lets others in, or asks nodes without TLS."
  }
  assert {
    condition     = output.endpoints == tolist(["https://10.0.0.200:7401"])
    error_message = "Clients are sent to ${join(", ", output.endpoints)}."
  }
}

run "a_node_in_the_place_of_another" {
  variables {
    nodes        = { us-1 = { zone = "a" }, us-2 = { zone = "b" }, us-4 = { zone = "c", id = 5, address = "10.0.0.4", replaces = 3 } }
    operator_key = "a-key"
  }
  assert {
    condition = alltrue([for text in ["ID='5'", "REPLACES='3'", "ADMISSION='key'", "a-key"] :
      strcontains(openstack_compute_instance_v2.node["us-4"].user_data, text)
    ])
    error_message = "The new node does not ask to be let in."
  }
  assert {
    condition = alltrue([for name in ["us-1", "us-2"] : alltrue([for what in ["server", "port", "volume"] :
      output.nodes[name][what] == run.a_region.nodes[name][what]
    ])])
    error_message = "Another node than the one that goes is touched."
  }
  assert {
    condition     = keys(openstack_compute_instance_v2.node) == ["us-1", "us-2", "us-4"] && keys(openstack_lb_member_v2.clients) == ["us-1", "us-2", "us-4"]
    error_message = "The new node is not in the place of the old one."
  }
}

run "new_settings_restart_nobody" {
  variables {
    flavor   = "m1.xlarge"
    key_pair = "another"
    settings = { log = { format = "json" } }
    nodes    = { us-1 = { zone = "a" }, us-2 = { zone = "b", volume_zone = "nova" }, us-4 = { zone = "c", id = 5, address = "10.0.0.4", replaces = 3 } }
  }
  assert {
    condition     = output.nodes == run.a_node_in_the_place_of_another.nodes && openstack_compute_instance_v2.node["us-1"].flavor_name == "m1.large"
    error_message = "A server or a volume is changed or replaced."
  }
}

run "without_a_load_balancer" {
  variables {
    load_balancer = false
    settings      = { listen = { insecure_non_loopback = true } }
  }
  assert {
    condition     = output.endpoints == tolist([for id in [1, 2, 3] : "http://10.0.0.${id}:7401"]) && length(openstack_lb_member_v2.clients) == 0
    error_message = "Clients are sent to ${join(", ", output.endpoints)}."
  }
}
