// Creates, updates and deletes the fake OpenStack resources.

package main

import (
	"net/http"
	"net/url"
)

// create stores a new resource with the attributes that OpenStack adds, and starts its machine, port or listener.
func (c *cloud) create(kind string, o, parent object) (object, error) {
	o["id"] = newID()
	o["project_id"], o["tenant_id"] = project, project
	o["status"], o["provisioning_status"] = "ACTIVE", "ACTIVE"
	switch kind {
	case "ports":
		o["mac_address"] = "fa:16:3e:00:00:01"
		for _, fixed := range o.objects("fixed_ips") {
			if user := c.portWithAddress(fixed.text("ip_address")); user != "" {
				return nil, newAPIError(http.StatusConflict, "IP address %s already allocated to port %s", fixed.text("ip_address"), user)
			}
		}
	case "volumes":
		o["status"] = "available"
	case "os-server-groups":
		o["members"] = []string{}
	case "servers":
		if err := c.start(o); err != nil {
			return nil, err
		}
	case "loadbalancers":
		subnet := c.store["subnets"][o.text("vip_subnet_id")]
		port, err := c.create("ports", object{
			"network_id": subnet["network_id"], "device_owner": "Octavia",
			"fixed_ips": []object{{"subnet_id": subnet["id"], "ip_address": o["vip_address"]}},
		}, nil)
		if err != nil {
			return nil, err
		}
		o["vip_network_id"], o["vip_port_id"] = subnet["network_id"], port["id"]
	case "listeners":
		balancer := c.store["loadbalancers"][o.text("loadbalancer_id")]
		o["loadbalancers"] = []object{{"id": balancer["id"]}}
		if err := c.listen(o.text("id"), balancer.text("vip_address"), o["protocol_port"]); err != nil {
			return nil, err
		}
	case "pools":
		listener := c.store["listeners"][o.text("listener_id")]
		o["listeners"], o["loadbalancers"] = []object{{"id": listener["id"]}}, listener["loadbalancers"]
	case "healthmonitors":
		o["pools"] = []object{{"id": o["pool_id"]}}
	case "members":
		o["pool_id"], o["weight"] = parent["id"], 1
	case "recordsets":
		o["zone_id"] = parent["id"]
	}
	return c.add(kind, o), nil
}

// portWithAddress returns the ID of the port that has an IP address, or "" if there is none.
func (c *cloud) portWithAddress(address string) string {
	for id, port := range c.store["ports"] {
		for _, fixed := range port.objects("fixed_ips") {
			if fixed.text("ip_address") == address {
				return id
			}
		}
	}
	return ""
}

func (c *cloud) update(kind string, o, sent object) error {
	if port := c.store["ports"][sent.text("port_id")]; kind == "floatingips" && port != nil {
		routerPorts := url.Values{"network_id": {port.text("network_id")}, "device_owner": {"network:router_interface"}}
		if len(c.find("ports", routerPorts)) == 0 {
			return newAPIError(http.StatusNotFound, "no router leads from the external network to port %s", port["id"])
		}
	}
	for key, value := range sent {
		o[key] = value
	}
	return nil
}

func (c *cloud) remove(kind, id string) error {
	o := c.store[kind][id]
	switch kind {
	case "servers":
		c.stop(id)
		delete(c.machines, id)
	case "loadbalancers":
		port := o.text("vip_port_id")
		delete(o, "vip_port_id")
		if err := c.remove("ports", port); err != nil {
			o["vip_port_id"] = port
			return err
		}
	}
	if user := c.referrer(id); user != "" {
		return newAPIError(http.StatusConflict, "%s/%s is in use by %s", kind, id, user)
	}
	if kind == "listeners" {
		c.closeListener(id)
	}
	delete(c.store[kind], id)
	return nil
}

// runAction performs an action on one resource.
func (c *cloud) runAction(o object, action string, body object) (int, object, error) {
	response := object{"id": o["id"], "subnet_id": body["subnet_id"]}
	switch action {
	case "action": // only os-stop, on a server
		if _, stop := body["os-stop"]; !stop {
			return 0, nil, newAPIError(http.StatusBadRequest, "only os-stop is expected")
		}
		c.stop(o.text("id"))
		o["status"] = "SHUTOFF"
		return http.StatusAccepted, nil, nil
	case "add_router_interface":
		subnet := c.store["subnets"][body.text("subnet_id")]
		port, err := c.create("ports", object{
			"network_id": subnet["network_id"], "device_id": o["id"], "device_owner": "network:router_interface",
			"fixed_ips": []object{{"subnet_id": subnet["id"], "ip_address": subnet["gateway_ip"]}},
		}, nil)
		if err != nil {
			return 0, nil, err
		}
		response["port_id"] = port["id"]
		return http.StatusOK, response, nil
	case "remove_router_interface":
		for id, port := range c.store["ports"] {
			if port["device_id"] == o["id"] && port.objects("fixed_ips")[0]["subnet_id"] == body["subnet_id"] {
				return http.StatusOK, response, c.remove("ports", id)
			}
		}
	}
	return 0, nil, newAPIError(http.StatusNotFound, "there is no %s", action)
}
