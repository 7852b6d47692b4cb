// Package meridiantest provides an in-memory cluster for an application's unit tests. It returns ordinary clients, so the code under test
// needs no changes.
//
// The cluster supports publishers, consumers, groups, queues and typed events, and works inside testing/synctest. Queues retry without a
// delay, and leases never expire. There are no regions, permissions, retention, contracts or latest-by-key reads. Idempotency keys never
// expire, and filters need [Cluster.DefineFilter]. Unsupported calls fail with the gRPC code Unimplemented.
package meridiantest

import (
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/test/bufconn"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	regionName      = "test"
	maxMessageBytes = 9 << 20
)

// Cluster is an in-memory cluster. It is safe for concurrent use.
type Cluster struct {
	t        testing.TB
	listener *bufconn.Listener
	node     *node
}

// NewCluster starts a cluster with streams, given as names and partition counts. The cluster and its clients stop when the test ends.
func NewCluster(t testing.TB, streams map[string]uint32) *Cluster {
	t.Helper()
	n := &node{streams: map[string]*stream{}, filters: map[string]filter{}, changed: make(chan struct{})}
	for _, name := range slices.Sorted(maps.Keys(streams)) {
		if _, err := n.createStream(name, &meridianv1.StreamSettings{Partitions: streams[name]}); err != nil {
			t.Fatal(err)
		}
	}
	server := grpc.NewServer(grpc.MaxRecvMsgSize(maxMessageBytes), grpc.UnaryInterceptor(n.serialise))
	meridianv1.RegisterAccessServiceServer(server, n)
	meridianv1.RegisterClusterServiceServer(server, n)
	meridianv1.RegisterEventServiceServer(server, n)
	meridianv1.RegisterGroupServiceServer(server, n)
	meridianv1.RegisterQueueServiceServer(server, n)
	meridianv1.RegisterSchemaServiceServer(server, n)
	meridianv1.RegisterStreamServiceServer(server, n)
	listener := bufconn.Listen(1 << 20)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return &Cluster{t: t, listener: listener, node: n}
}

// Client returns a new client of the cluster.
func (c *Cluster) Client(options ...meridian.Option) *meridian.Client {
	c.t.Helper()
	dial := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return c.listener.DialContext(ctx) })
	// The address is never dialled. The key prevents the use of credentials from the environment.
	settings := meridian.Settings{Endpoints: []string{"http://127.0.0.1:7401"}, APIKey: fmt.Sprintf("mk_%016x_%064x", 0, 0)}
	client, err := meridian.Connect(context.Background(), settings, append(slices.Clip(options), meridian.WithDialOptions(dial))...)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = client.Close() })
	return client
}

// Events returns the events of a stream, in the order in which they were stored. It returns nil if the stream does not exist, as is the
// case for a dead-letter queue that has never had an event.
func (c *Cluster) Events(stream string) []meridian.ConsumedEvent {
	c.node.mu.Lock()
	defer c.node.mu.Unlock()
	s := c.node.streams[stream]
	if s == nil {
		return nil
	}
	var events []meridian.ConsumedEvent
	for _, stored := range s.eventsFrom(nil) {
		events = append(events, s.consumed(stored))
	}
	return events
}

// FailPublishes makes all published events fail with a reason, such as meridian.ReasonPermissionDenied. An empty reason ends the failures.
func (c *Cluster) FailPublishes(reason string) {
	c.node.mu.Lock()
	defer c.node.mu.Unlock()
	c.node.publishFailure = reason
}

// Trim deletes all events of a stream, as retention would. Consumers and groups that have not read them get a [meridian.Gap].
func (c *Cluster) Trim(stream string) {
	c.t.Helper()
	c.node.mu.Lock()
	defer c.node.mu.Unlock()
	s, err := c.node.stream(&meridianv1.StreamRef{Stream: stream})
	if err != nil {
		c.t.Fatal(err)
	}
	s.earliest = s.end()
	c.node.notify()
}

// node implements the gRPC services. Unary calls run with mu held.
type node struct {
	meridianv1.UnimplementedAccessServiceServer
	meridianv1.UnimplementedClusterServiceServer
	meridianv1.UnimplementedEventServiceServer
	meridianv1.UnimplementedGroupServiceServer
	meridianv1.UnimplementedQueueServiceServer
	meridianv1.UnimplementedSchemaServiceServer
	meridianv1.UnimplementedStreamServiceServer

	mu sync.Mutex
	// Closed and replaced after each change that a waiting call may need.
	changed        chan struct{}
	streams        map[string]*stream
	schemas        []*meridianv1.SchemaVersion
	filters        map[string]filter
	publishFailure string
	// The last ID of a stream, producer or lease, and the last hybrid logical clock value.
	lastID, lastHLC uint64
}

func (n *node) serialise(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return handle(ctx, request)
}

func (n *node) notify() {
	close(n.changed)
	n.changed = make(chan struct{})
}

// longPoll waits until isReady returns true, the time has passed or the call is cancelled. It releases mu while it waits.
func (n *node) longPoll(ctx context.Context, waitMs uint64, isReady func() bool) {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(waitMs)*time.Millisecond)
	defer cancel()
	for !isReady() && ctx.Err() == nil {
		changed := n.changed
		n.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		n.mu.Lock()
	}
}

func (n *node) nextID() uint64 {
	n.lastID++
	return n.lastID
}

func (n *node) nextHLC() uint64 {
	n.lastHLC = max(n.lastHLC+1, uint64(time.Now().UnixMilli())<<16)
	return n.lastHLC
}

func (n *node) WhoAmI(context.Context, *meridianv1.WhoAmIRequest) (*meridianv1.WhoAmIResponse, error) {
	return &meridianv1.WhoAmIResponse{Tenant: "default"}, nil
}

func (n *node) GetTopology(context.Context, *meridianv1.GetTopologyRequest) (*meridianv1.GetTopologyResponse, error) {
	return &meridianv1.GetTopologyResponse{Node: 1, Region: regionName, SupportedFeatureLevel: 14}, nil
}

func rejection(reason string, code codes.Code, format string, values ...any) *meridian.Error {
	return &meridian.Error{Reason: reason, Code: code, Message: fmt.Sprintf(format, values...)}
}
