package meridian

import (
	"slices"
	"strconv"
	"strings"
	"sync"
)

// With this header, a node does not create a second regional group or queue for a client that has left its region.
const fallbackHeader = "meridian-fallback-from"

// regionPin keeps a queue worker or a group member in its region.
type regionPin struct {
	mu sync.Mutex
	// The region that last answered a Receive or Heartbeat. Calls to other regions are rejected, unless the queue or group is global.
	region string
	// The region named in the last rejection. Its nodes are used until one of them fails.
	redirect string
}

func (p *regionPin) get() (region, redirect string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.region, p.redirect
}

func (p *regionPin) answeredBy(region string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if region != "" {
		p.region = region
	}
}

func (p *regionPin) redirectTo(region string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.redirect = region
}

// pick returns the node for the next call, and whether it differs from the first endpoint.
func (p *regionPin) pick(all *nodes) (picked *node, failedOver bool) {
	if _, redirect := p.get(); redirect != "" && all.mayReach(redirect) {
		picked = all.pickInRegion(redirect)
	} else {
		picked = all.pick()
	}
	return picked, picked != all.first()
}

// first returns the node of the first configured endpoint.
func (n *nodes) first() *node {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.all[0]
}

// fallbackSource returns the address of the first endpoint, or "" if the target is known to be in that endpoint's region.
func (n *nodes) fallbackSource(target *node) string {
	n.mu.Lock()
	defer n.mu.Unlock()
	first := n.all[0]
	if target == first || first.hasKnownRegion() && first.region == target.region {
		return ""
	}
	// Header values must be ASCII.
	return strings.Trim(strconv.QuoteToASCII(first.address), `"`)
}

// mayReach reports whether any node is in the region, or in a region that is not known yet.
func (n *nodes) mayReach(region string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.ContainsFunc(n.all, func(other *node) bool { return other.region == region || !other.hasKnownRegion() })
}
