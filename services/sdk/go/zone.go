// Finds a node in the client's zone for its subscriptions. The node is always dialled at its advertised address, because a configured
// endpoint may be a load balancer. It is not in the node list, so it affects neither other calls nor failover.

package meridian

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	zoneEnv = "MERIDIAN_ZONE"
	// Time until the next lookup, after a lookup has found nothing or the node has failed.
	zoneLookupInterval = 10 * time.Second
	// How long subscriptions wait for the first lookup before they start on another node.
	firstZoneLookupWait = time.Second
)

// errZoneNodeFound ends a subscription that can move to the client's zone.
var errZoneNodeFound = errors.New("a node in the client's zone is reachable")

type zoneLocator struct {
	// Empty if the client has no zone.
	name string

	mu           sync.Mutex
	node         *node
	isLookingUp  bool
	nextLookupAt time.Time
	// Done once subscriptions no longer wait for the first lookup. Nil until that lookup starts.
	firstLookup context.Context
}

// pickReadNode returns the node for a new subscription.
func (c *Client) pickReadNode(ctx context.Context) *node {
	c.zoneNode()
	c.zone.mu.Lock()
	firstLookup := c.zone.firstLookup
	c.zone.mu.Unlock()
	if firstLookup != nil {
		select {
		case <-firstLookup.Done():
		case <-ctx.Done():
		}
	}
	if node := c.zoneNode(); node != nil {
		return node
	}
	return c.nodes.pick()
}

// zoneNode returns the node in the client's zone if one is known. Otherwise it starts a lookup in the background, if one is due.
func (c *Client) zoneNode() *node {
	z := &c.zone
	if z.name == "" {
		return nil
	}
	z.mu.Lock()
	defer z.mu.Unlock()
	if z.node != nil || z.isLookingUp || time.Now().Before(z.nextLookupAt) || c.ctx.Err() != nil {
		return z.node
	}
	wait, endWait := context.WithTimeout(c.ctx, firstZoneLookupWait)
	isFirst := z.firstLookup == nil
	if isFirst {
		z.firstLookup = wait
	}
	z.isLookingUp = true
	c.tasks.Go(func() {
		defer endWait()
		found := c.findZoneNode()
		if found == nil && isFirst && c.ctx.Err() == nil {
			slog.Warn("no node in the client's zone is reachable; reading from any zone until one is", "zone", z.name)
		}
		z.mu.Lock()
		defer z.mu.Unlock()
		z.node, z.isLookingUp, z.nextLookupAt = found, false, time.Now().Add(zoneLookupInterval)
	})
	return nil
}

func (c *Client) findZoneNode() *node {
	topology, err := meridianv1.NewClusterServiceClient(c).GetTopology(c.ctx, &meridianv1.GetTopologyRequest{})
	if err != nil {
		return nil
	}
	// Spread the zone's clients over its nodes.
	for _, index := range rand.Perm(len(topology.GetNodes())) {
		row := topology.GetNodes()[index]
		isDead := row.Live != nil && !row.GetLive()
		if row.GetRegion() != topology.GetRegion() || row.GetZone() != c.zone.name || isDead || row.GetDraining() {
			continue
		}
		// Inherit TLS, so that an API key meant for TLS is never sent in plaintext.
		address := endpoint{address: addressOf(row), isTLS: c.nodes.pick().isTLS}
		candidate := &node{endpoint: address, region: row.GetRegion(), id: row.GetId(), isZoneNode: true}
		if c.isReachable(c.ctx, candidate, topology.GetClusterUuid()) {
			return candidate
		}
	}
	return nil
}

// recordFailure stops using the zone's node until the next lookup. An expired credential is not the node's fault.
func (z *zoneLocator) recordFailure(failed *node, cause *Error) {
	z.mu.Lock()
	defer z.mu.Unlock()
	if z.node == failed && cause.Reason != ReasonUnauthenticated {
		z.node, z.nextLookupAt = nil, time.Now().Add(zoneLookupInterval)
	}
}
