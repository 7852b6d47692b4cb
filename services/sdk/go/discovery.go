package meridian

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// Between two questions which nodes there are.
	learnEvery = time.Minute
	// How long an address that was learned is tried.
	tryWithin = 2 * time.Second
)

// learn asks a node, in the background and not too often, which others its region has.
func (c *Client) learn(from *node) {
	c.learning.Lock()
	defer c.learning.Unlock()
	if c.ctx.Err() != nil || time.Since(c.learned) < learnEvery {
		return
	}
	c.learned = time.Now()
	c.tasks.Go(func() { c.learnFrom(c.ctx, from) })
}

// ask has a node say which one it is, and of which region.
func (c *Client) ask(ctx context.Context, at *node) (*meridianv1.GetTopologyResponse, error) {
	connection, err := c.connection(at)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	told, err := meridianv1.NewClusterServiceClient(connection).GetTopology(ctx, &meridianv1.GetTopologyRequest{})
	if err == nil {
		c.nodes.place(at, told)
	}
	return told, err
}

// regionOf is the region of a node, which is asked where nobody has said it. It may have no name for it.
func (c *Client) regionOf(ctx context.Context, at *node) (string, error) {
	region, isPlaced := c.nodes.regionOf(at)
	if isPlaced {
		return region, nil
	}
	if _, err := c.ask(ctx, at); err != nil {
		return "", err
	}
	region, _ = c.nodes.regionOf(at)
	return region, nil
}

func (c *Client) learnFrom(ctx context.Context, from *node) {
	told, err := c.ask(ctx, from)
	if err != nil {
		slog.Debug("failed to discover other nodes", "endpoint", from.place.String(), "error", err)
		return
	}
	region, _ := c.nodes.regionOf(from)
	for _, row := range told.GetNodes() {
		if row.GetRegion() != told.GetRegion() || row.GetId() == told.GetNode() {
			continue
		}
		// Dialled as the one that was given, so that a key which is meant for TLS never goes without.
		other := &node{place: place{address: addressOf(row), isTLS: from.isTLS}, region: region, id: row.GetId(), learned: true}
		if !c.nodes.has(other) && c.leadsTo(ctx, other, told.GetClusterUuid()) {
			c.nodes.add(other)
		}
	}
	c.nodes.mu.Lock()
	defer c.nodes.mu.Unlock()
	c.nodes.told[region] = true
}

// addressOf is where a node says that clients find it.
func addressOf(row *meridianv1.Node) string {
	_, address, found := strings.Cut(row.GetEndpoint(), "://")
	if !found {
		address = row.GetEndpoint()
	}
	return strings.TrimSuffix(address, "/")
}

// leadsTo finds out whether an advertised address leads to its node from here: behind a port mapping or a balancer it need not.
func (c *Client) leadsTo(ctx context.Context, to *node, cluster string) bool {
	connection, err := c.dialled(to.place, window)
	if err != nil {
		return false
	}
	defer connection.Close()
	ctx, cancel := context.WithTimeout(ctx, tryWithin)
	defer cancel()
	there, err := meridianv1.NewClusterServiceClient(connection).GetTopology(ctx, &meridianv1.GetTopologyRequest{})
	return err == nil && there.GetNode() == to.id && there.GetClusterUuid() == cluster
}

func (n *nodes) has(other *node) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.ContainsFunc(n.all, func(node *node) bool { return node.id == other.id || node.address == other.address })
}

func (n *nodes) add(other *node) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.all = append(n.all, other)
}
