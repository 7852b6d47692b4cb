// Routes the fake OpenStack API's HTTP requests.

package main

import (
	"encoding/json"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"
)

const project = "5f1c0b3e9f0a4d7c8f6e2b1a0d9c8b7a"

// singular maps a collection to the JSON key that wraps one resource in requests and responses. Glance and Designate use no wrapper.
var singular = map[string]string{
	"networks": "network", "subnets": "subnet", "routers": "router", "ports": "port", "floatingips": "floatingip",
	"security-groups": "security_group", "security-group-rules": "security_group_rule",
	"volumes": "volume", "servers": "server", "os-server-groups": "server_group", "flavors": "flavor",
	"loadbalancers": "loadbalancer", "listeners": "listener", "pools": "pool", "members": "member", "healthmonitors": "healthmonitor",
}

type cloud struct {
	sync.Mutex
	store
	url      string
	machines map[string]*machine     // by the server's id
	sockets  map[string]net.Listener // by the listener's id
	dir      string
	meridian string
}

// An apiError is an error response with its HTTP status.
type apiError struct {
	status int
	reason string
}

func (r apiError) Error() string { return r.reason }

func newAPIError(status int, format string, values ...any) error {
	return apiError{status, fmt.Sprintf(format, values...)}
}

// seed adds the resources that the module expects to exist already.
func (c *cloud) seed() {
	c.add("networks", object{"name": "public", "status": "ACTIVE", "router:external": true})
	c.add("floatingips", object{"floating_ip_address": "203.0.113.10"})
	c.add("flavors", object{"name": "m1.large"})
	c.add("images", object{"name": "debian-12", "status": "active", "created_at": "2026-01-01T00:00:00Z"})
	c.add("images", object{"name": "debian-12", "status": "active", "created_at": "2026-02-01T00:00:00Z"})
	c.add("zones", object{"name": "example.com.", "project_id": project})
}

func (c *cloud) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	c.Lock()
	defer c.Unlock()
	var body object
	if r.ContentLength != 0 {
		if err := json.NewDecoder(r.Body).Decode(&body); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
	}
	// The path has the service, the version, and then alternating kinds and IDs.
	path := strings.Split(strings.Trim(strings.Replace(r.URL.Path, "/lbaas/", "/", 1), "/"), "/")
	if len(path) < 3 {
		http.NotFound(w, r)
		return
	}
	status, response, err := c.handle(r.Method, path[0], path[2:], r.URL.Query(), body)
	if err != nil {
		status, response = http.StatusInternalServerError, object{"message": err.Error()}
		if apiErr, ok := err.(apiError); ok {
			status = apiErr.status
		}
	}
	if r.Method != http.MethodGet || status >= http.StatusInternalServerError {
		log.Printf("%s %s: %d %v", r.Method, r.URL.Path, status, response["message"])
	}
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("X-Subject-Token", "a-token")
	w.WriteHeader(status)
	if status != http.StatusNoContent {
		_ = json.NewEncoder(w).Encode(response) // An error means that the client has disconnected.
	}
}

func (c *cloud) handle(method, service string, path []string, query url.Values, body object) (int, object, error) {
	if service == "identity" {
		return http.StatusCreated, c.token(), nil
	}
	kind, id, parent := path[0], "", object(nil)
	// A pool's members and a zone's records are stored as separate kinds.
	if len(path) > 2 && (path[2] == "members" || path[2] == "recordsets") {
		parent, kind, path = c.store[kind][path[1]], path[2], path[2:]
	}
	if len(path) > 1 && path[1] != "detail" {
		if id = path[1]; c.store[kind][id] == nil {
			return 0, nil, newAPIError(http.StatusNotFound, "no %s with the id %s", kind, id)
		}
	}
	if len(path) > 2 {
		return c.runAction(c.store[kind][id], path[2], body)
	}

	name := singular[kind]
	wrap := func(o object) object {
		if name == "" {
			return o
		}
		return object{name: o}
	}
	switch method {
	case http.MethodGet:
		if id == "" {
			return http.StatusOK, object{strings.ReplaceAll(kind, "-", "_"): c.find(kind, query)}, nil
		}
		return http.StatusOK, wrap(c.store[kind][id]), nil
	case http.MethodPost:
		if name != "" {
			sent, _ := body[name].(map[string]any)
			body = sent
		}
		if body == nil {
			return 0, nil, newAPIError(http.StatusBadRequest, "a %s was expected", name)
		}
		created, err := c.create(kind, body, parent)
		if err != nil {
			return 0, nil, err
		}
		if kind == "os-server-groups" {
			return http.StatusOK, wrap(created), nil
		}
		return http.StatusAccepted, wrap(created), nil
	case http.MethodPut:
		sent, _ := body[name].(map[string]any)
		return http.StatusOK, wrap(c.store[kind][id]), c.update(kind, c.store[kind][id], sent)
	case http.MethodDelete:
		return http.StatusAccepted, nil, c.remove(kind, id)
	}
	return 0, nil, newAPIError(http.StatusMethodNotAllowed, "%s is not expected", method)
}

func (c *cloud) token() object {
	catalog := []object{}
	for service, path := range map[string]string{
		"compute": "/compute/v2.1", "block-storage": "/volume/v3", "image": "/image", "network": "/network",
		"load-balancer": "/load-balancer", "dns": "/dns",
	} {
		catalog = append(catalog, object{"type": service, "endpoints": []object{
			{"interface": "public", "region": "RegionOne", "region_id": "RegionOne", "url": c.url + path},
		}})
	}
	return object{"token": object{"catalog": catalog, "project": object{"id": project}, "expires_at": "2099-01-01T00:00:00.000000Z"}}
}
