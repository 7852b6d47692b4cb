// Command cloud fakes the parts of OpenStack that the module uses. `cloud ADDRESS FOLDER MERIDIAN` listens on ADDRESS, and serves
// Keystone, Nova, Cinder, Glance, Neutron, Octavia and Designate under /identity, /compute, /volume, /image, /network, /load-balancer and
// /dns.
//
// Each server is a process of the binary MERIDIAN. It runs the node that its user data describes, on its port's address, with its
// volume's data. The load balancer proxies connections. All addresses must be local to this machine.
package main

import (
	"log"
	"net"
	"net/http"
	"os"
)

func main() {
	log.SetFlags(log.Ltime)
	if len(os.Args) != 4 {
		log.Fatal("usage: cloud ADDRESS FOLDER MERIDIAN")
	}
	cloud := &cloud{
		url:      "http://" + os.Args[1],
		store:    newStore(),
		machines: map[string]*machine{},
		sockets:  map[string]net.Listener{},
		dir:      os.Args[2],
		meridian: os.Args[3],
	}
	cloud.seed()
	log.Fatal(http.ListenAndServe(os.Args[1], cloud))
}
