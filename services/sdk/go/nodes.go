// Selects the node for each call, and backs off from nodes that fail.

package meridian

import (
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// Initial and maximum time for which a failed node is skipped while another is available.
	minNodeBackoff = 250 * time.Millisecond
	maxNodeBackoff = 4 * time.Second
	// Time for which interruptions do not count as failures. One reload of a proxy can interrupt several calls.
	interruptionGrace = 250 * time.Millisecond
	// Initial and maximum delay between retries.
	minRetryBackoff = 50 * time.Millisecond
	maxRetryBackoff = 2 * time.Second
)

// node is a configured or discovered node. nodes.mu guards its fields.
type node struct {
	endpoint
	// Region from the settings or from the node itself. Empty if not known yet.
	region string
	// Shared by unary calls. Publishers and consumers have their own connections, to avoid head-of-line blocking.
	connection *grpc.ClientConn
	// Node ID, or 0 if not known yet.
	id uint32
	// True if the node was discovered rather than configured.
	isDiscovered bool
	// True if the node belongs to the zoneLocator instead of the node list.
	isZoneNode   bool
	backoffUntil time.Time
	failures     int
	// Time of the first interruption since the last success.
	interruptedAt time.Time
	// Set if the last failure was a TLS or protocol mismatch, which needs an operator rather than a retry.
	trustErr *Error
}

// nodes tracks the health of all known nodes and selects one for each call.
type nodes struct {
	mu      sync.Mutex
	all     []*node
	current *node
	// True once any node has responded.
	hasConnected bool
	// Regions whose nodes have been discovered.
	discoveredRegions map[string]bool
}

func newNodes(endpoints []endpoint) *nodes {
	list := &nodes{discoveredRegions: map[string]bool{}}
	for _, endpoint := range endpoints {
		list.all = append(list.all, &node{endpoint: endpoint, region: endpoint.region})
	}
	list.current = list.all[0]
	return list
}

// pick returns a node in any region. It returns the same node until that node fails.
func (n *nodes) pick() *node {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.current = n.choose(n.current, time.Now(), func(*node) bool { return true })
	return n.current
}

// pickInRegion returns a node of the region or, if those are failing, a node whose region is unknown. An empty region matches any node.
func (n *nodes) pickInRegion(region string) *node {
	n.mu.Lock()
	defer n.mu.Unlock()
	inRegion := func(node *node) bool { return node.region == region }
	from := n.current
	if index := slices.IndexFunc(n.all, inRegion); region != "" && !inRegion(from) && index >= 0 {
		from = n.all[index]
	}
	return n.choose(from, time.Now(), func(node *node) bool { return region == "" || inRegion(node) || !node.hasKnownRegion() })
}

// hasKnownRegion reports whether the node's region is configured or was reported, even as an empty name.
func (n *node) hasKnownRegion() bool { return n.region != "" || n.id != 0 }

// recordTopology records the ID and region of a node, and of the other known nodes that its response lists.
func (n *nodes) recordTopology(target *node, topology *meridianv1.GetTopologyResponse) {
	n.mu.Lock()
	defer n.mu.Unlock()
	target.id = topology.GetNode()
	if target.region == "" {
		target.region = topology.GetRegion()
	}
	for _, row := range topology.GetNodes() {
		for _, other := range n.all {
			if !other.hasKnownRegion() && other.address == addressOf(row) {
				other.id, other.region = row.GetId(), row.GetRegion()
			}
		}
	}
}

// regionOf returns the node's region, and whether it is known.
func (n *nodes) regionOf(target *node) (region string, hasKnownRegion bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return target.region, target.hasKnownRegion()
}

// outsideRegion returns the nodes that are not known to be in the region, in configured order.
func (n *nodes) outsideRegion(region string) []*node {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(n.all), func(node *node) bool { return node.hasKnownRegion() && node.region == region })
}

// choose returns the first eligible node, starting at from, that is not backed off, and prefers from's region. If all are backed off, it
// returns the one whose backoff ends first.
func (n *nodes) choose(from *node, now time.Time, isEligible func(*node) bool) *node {
	index := max(slices.Index(n.all, from), 0)
	ring := append(slices.Clone(n.all[index:]), n.all[:index]...)
	ring = slices.DeleteFunc(ring, func(node *node) bool { return !isEligible(node) })
	for _, sameRegion := range []bool{true, false} {
		for _, node := range ring {
			if (node.region == from.region) == sameRegion && !now.Before(node.backoffUntil) {
				return node
			}
		}
	}
	return slices.MinFunc(ring, func(a, b *node) int { return a.backoffUntil.Compare(b.backoffUntil) })
}

// recordSuccess clears a node's failures. It returns true if the nodes of its region have not been discovered yet.
func (n *nodes) recordSuccess(target *node) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	target.backoffUntil, target.failures, target.trustErr, target.interruptedAt = time.Time{}, 0, nil, time.Time{}
	n.hasConnected = true
	return !target.isZoneNode && !n.discoveredRegions[target.region]
}

// recordFailure backs off from a node, or moves on to the next one, depending on the error.
func (n *nodes) recordFailure(target *node, cause *Error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	now := time.Now()
	if cause.isInterruption && target.failures == 0 {
		if target.interruptedAt.IsZero() {
			target.interruptedAt = now
		}
		if now.Sub(target.interruptedAt) < interruptionGrace {
			return
		}
	}
	if !cause.isLocal() && cause.Reason != ReasonNotReady {
		// The node is up but cannot serve this request now, so try another node next.
		if n.current == target {
			n.current = n.choose(target, now, func(other *node) bool { return other != target || len(n.all) == 1 })
		} else {
			target.backoffUntil = now.Add(minNodeBackoff)
		}
		return
	}
	target.backoffUntil = now.Add(exponentialDelay(minNodeBackoff, maxNodeBackoff, target.failures))
	target.failures++
	target.trustErr = nil
	if cause.Reason == ReasonUntrusted {
		target.trustErr = cause
	}
}

// trustError returns an error if every node has a TLS or protocol mismatch. Once any node has responded it returns nil, because the
// mismatch may be temporary, as during a certificate rotation.
func (n *nodes) trustError() *Error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.hasConnected || slices.ContainsFunc(n.all, func(node *node) bool { return node.trustErr == nil }) {
		return nil
	}
	return n.all[0].trustErr
}

// needsPause reports whether a retry should wait, because it may go to the same node or every node has failed recently.
func (n *nodes) needsPause(failed *node) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	now := time.Now()
	isHealthy := func(node *node) bool { return !now.Before(node.backoffUntil) }
	return isHealthy(failed) || !slices.ContainsFunc(n.all, isHealthy)
}

func (n *nodes) String() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	var names []string
	for _, node := range n.all {
		if node.isDiscovered {
			continue
		}
		name := node.endpoint.String()
		if node.region != "" {
			name += " (" + node.region + ")"
		}
		names = append(names, name)
	}
	return strings.Join(names, ", ")
}

// exponentialDelay returns first · 2^tries, capped at limit.
func exponentialDelay(first, limit time.Duration, tries int) time.Duration {
	return min(first<<min(tries, 20), limit)
}

// backoff is an exponential backoff with jitter: each delay is 50 to 100 % of a doubling step, so that clients do not retry in lockstep.
type backoff struct{ tries int }

func (b *backoff) next() time.Duration {
	delay := exponentialDelay(minRetryBackoff, maxRetryBackoff, b.tries)
	b.tries++
	return delay/2 + rand.N(delay/2+1)
}
