package meridian

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// fakeNode is an in-memory node that checks producer sequence numbers and stores events. It injects faults from a random seed.
type fakeNode struct {
	meridianv1.UnimplementedEventServiceServer
	meridianv1.UnimplementedStreamServiceServer
	meridianv1.UnimplementedAccessServiceServer
	meridianv1.UnimplementedClusterServiceServer

	mu         sync.Mutex
	random     *rand.Rand
	partitions uint32
	// The stream gains two partitions after addPartitionsAfter batches.
	addPartitionsAfter, batches int
	producers                   int64
	lanes                       map[uint32]*fakeLane
	region                      string
	// Disables random faults.
	isReliable bool
	// With dropsResponses, the node stores batches without responding, and sets hasReceived.
	dropsResponses, hasReceived atomic.Bool
	// AwaitDurable reports a second region after mirroredAfter calls.
	awaitCalls, mirroredAfter int
	// If set, the node stores one more batch, then disconnects and forgets its producers.
	restartAfterNext atomic.Bool
	// If set, the node rejects batches as a region does that is being removed.
	isClosed      atomic.Bool
	streamRegions []*meridianv1.StreamRegion
	home          *meridianv1.HomeStatus
	// If set, the node stores batches, but reports that it could not confirm them.
	isCutOff bool
	// If set, the node rejects each batch for which this returns an error.
	script func(*meridianv1.PublishBatchesRequest) *meridianv1.Error
	// The PublishOnce calls that the node has received. An old node does not implement them.
	calls []*meridianv1.PublishOnceRequest
	isOld bool
}

// invalidValue violates the contract of a fakeNode's stream.
const invalidValue = "invalid"

type fakeLane struct {
	events []Event
	known  map[int64][]fakeBatch
}

type fakeBatch struct {
	sequence, next int32
	first          uint64
}

func (n *fakeNode) GetStream(context.Context, *meridianv1.GetStreamRequest) (*meridianv1.GetStreamResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	stream := &meridianv1.Stream{Id: 1, Home: n.home, Regions: n.streamRegions, Settings: &meridianv1.StreamSettings{Partitions: n.partitions}}
	if n.streamRegions != nil {
		stream.Shards = &meridianv1.ShardRange{First: 1024, Count: 1}
	}
	return &meridianv1.GetStreamResponse{Stream: stream}, nil
}

func (n *fakeNode) WhoAmI(context.Context, *meridianv1.WhoAmIRequest) (*meridianv1.WhoAmIResponse, error) {
	return &meridianv1.WhoAmIResponse{Tenant: "default"}, nil
}

func (n *fakeNode) GetTopology(context.Context, *meridianv1.GetTopologyRequest) (*meridianv1.GetTopologyResponse, error) {
	return &meridianv1.GetTopologyResponse{Node: 1, Region: n.region}, nil
}

// AwaitDurable never waits.
func (n *fakeNode) AwaitDurable(_ context.Context, request *meridianv1.AwaitDurableRequest) (*meridianv1.AwaitDurableResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.awaitCalls++
	position := request.GetPosition()
	position.Regions = []string{"us"}
	if n.awaitCalls > n.mirroredAfter {
		position.Regions = append(position.Regions, "eu")
	}
	return &meridianv1.AwaitDurableResponse{Position: position}, nil
}

func (n *fakeNode) InitProducer(context.Context, *meridianv1.InitProducerRequest) (*meridianv1.InitProducerResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.producers++
	return &meridianv1.InitProducerResponse{Id: n.producers}, nil
}

func (n *fakeNode) PublishBatches(stream grpc.BidiStreamingServer[meridianv1.PublishBatchesRequest, meridianv1.PublishBatchesResponse]) error {
	for {
		request, err := stream.Recv()
		if err != nil {
			return err
		}
		n.mu.Lock()
		response := n.appendBatch(request)
		if n.isCutOff {
			response.Result = &meridianv1.PublishBatchesResponse_Error{Error: &meridianv1.Error{Reason: ReasonNotReady, Code: uint32(codes.Unavailable)}}
		}
		breaks := n.injectFault(40)
		n.mu.Unlock()
		if n.restartAfterNext.Swap(false) {
			n.forgetProducers()
			breaks = true
		}
		if n.dropsResponses.Load() {
			n.hasReceived.Store(true)
			continue
		}
		if breaks {
			return status.Error(codes.Unavailable, "injected connection failure")
		}
		if err := stream.Send(response); err != nil {
			return err
		}
	}
}

func (n *fakeNode) injectFault(onceIn int) bool { return !n.isReliable && n.random.IntN(onceIn) == 0 }

func (n *fakeNode) forgetProducers() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, lane := range n.lanes {
		clear(lane.known)
	}
}

func (n *fakeNode) stored() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	count := 0
	for _, lane := range n.lanes {
		count += len(lane.events)
	}
	return count
}

func (n *fakeNode) appendBatch(request *meridianv1.PublishBatchesRequest) *meridianv1.PublishBatchesResponse {
	if n.batches++; n.batches == n.addPartitionsAfter {
		n.partitions += 2
	}
	response := &meridianv1.PublishBatchesResponse{RequestId: request.GetRequestId(), Partitions: n.partitions}
	reject := func(reason string, code codes.Code) *meridianv1.PublishBatchesResponse {
		metadata := map[string]string{"partitions": strconv.Itoa(int(n.partitions))}
		response.Result = &meridianv1.PublishBatchesResponse_Error{Error: &meridianv1.Error{Reason: reason, Code: uint32(code), Metadata: metadata}}
		return response
	}
	if n.script != nil {
		if err := n.script(request); err != nil {
			response.Result = &meridianv1.PublishBatchesResponse_Error{Error: err}
			return response
		}
	}
	if n.isClosed.Load() {
		reject(ReasonNotReady, codes.Unavailable).GetError().Metadata[closedDetail] = "true"
		return response
	}
	if n.injectFault(30) {
		return reject(ReasonOverloaded, codes.ResourceExhausted)
	}
	lane := n.lanes[request.GetPartition()]
	if lane == nil {
		lane = &fakeLane{known: map[int64][]fakeBatch{}}
		n.lanes[request.GetPartition()] = lane
	}
	events, err := decodeEvents(request.GetBatch())
	if err != nil {
		return reject(ReasonBadBatch, codes.InvalidArgument)
	}
	if index := slices.IndexFunc(events, func(event Event) bool { return string(event.Value) == invalidValue }); index >= 0 {
		reject(ReasonBadBatch, codes.InvalidArgument).GetError().Metadata[eventIndexDetail] = strconv.Itoa(index)
		return response
	}
	var sender producer
	sender.id, sender.sequence = producerOf(request.GetBatch())
	known := lane.known[sender.id]
	publish := func(at fakeBatch, isDuplicate bool) *meridianv1.PublishBatchesResponse {
		position := &meridianv1.Position{
			Lane: &meridianv1.Lane{StreamId: 1, Partition: request.GetPartition()}, Offset: at.first,
			// The fake cluster has only one region.
			Regions: []string{"us"}, MissingRegions: max(request.GetDurability().GetRegions(), 1) - 1,
		}
		response.Result = &meridianv1.PublishBatchesResponse_Published{
			Published: &meridianv1.PublishedBatch{First: position, Events: uint32(len(events)), Duplicate: isDuplicate}}
		return response
	}
	if at := slices.IndexFunc(known, func(batch fakeBatch) bool { return batch.sequence == sender.sequence }); at >= 0 {
		return publish(known[at], true)
	}
	if request.GetPartitions() != 0 && request.GetPartitions() < n.partitions {
		return reject(ReasonPartitionsChanged, codes.FailedPrecondition)
	}
	if len(known) == 0 && sender.sequence != 0 {
		return reject(ReasonProducerExpired, codes.FailedPrecondition)
	}
	next := int32(0)
	if len(known) > 0 {
		next = known[len(known)-1].next
	}
	if sender.sequence != next {
		return reject(ReasonOutOfSequence, codes.FailedPrecondition)
	}
	stored := fakeBatch{sequence: sender.sequence, next: next + int32(len(events)), first: uint64(len(lane.events))}
	lane.events = append(lane.events, events...)
	lane.known[sender.id] = append(known, stored)[max(0, len(known)+1-maxInFlightBatches):]
	return publish(stored, false)
}

func newFakeNode(seed uint64) *fakeNode {
	return &fakeNode{partitions: 3, addPartitionsAfter: 40, random: rand.New(rand.NewPCG(seed, 0)), lanes: map[uint32]*fakeLane{}}
}

// newReliableNode returns a fake node that injects no faults.
func newReliableNode(partitions uint32, region string) *fakeNode {
	node := newFakeNode(0)
	node.partitions, node.addPartitionsAfter, node.region, node.isReliable = partitions, 0, region, true
	return node
}

// serve starts the node, and returns its endpoint and a function that stops it.
func (n *fakeNode) serve(t *testing.T) (string, func()) {
	t.Helper()
	return n.serveAt(t, "127.0.0.1:0")
}

func (n *fakeNode) serveAt(t *testing.T, address string) (string, func()) {
	t.Helper()
	listener, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	meridianv1.RegisterEventServiceServer(server, n)
	meridianv1.RegisterStreamServiceServer(server, n)
	meridianv1.RegisterAccessServiceServer(server, n)
	meridianv1.RegisterClusterServiceServer(server, n)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return "http://" + listener.Addr().String(), server.Stop
}

func mustConnect(t *testing.T, settings Settings) *Client {
	t.Helper()
	client, err := Connect(t.Context(), settings)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func TestAbandonsEveryBatchInDoubtBeforeRepartitioning(t *testing.T) {
	partitionsChanged := func(metadata map[string]string) *meridianv1.Error {
		return &meridianv1.Error{Reason: ReasonPartitionsChanged, Code: uint32(codes.FailedPrecondition), Metadata: metadata}
	}
	notReady := &meridianv1.Error{Reason: ReasonNotReady, Code: uint32(codes.Unavailable)}
	// The second batch needs its own rejection, although the first is already abandoned.
	steps := []*meridianv1.Error{
		partitionsChanged(map[string]string{"partitions": "2", "abandon_term": "3"}), notReady,
		partitionsChanged(nil), notReady,
		partitionsChanged(nil),
	}
	var terms []uint32
	node, bothSent := newReliableNode(1, ""), make(chan struct{})
	node.script = func(request *meridianv1.PublishBatchesRequest) *meridianv1.Error {
		<-bothSent
		if terms = append(terms, request.GetAbandonTerm()); len(terms) > len(steps) {
			return nil
		}
		return steps[len(terms)-1]
	}
	publisher := newTestPublisher(t, node, PublisherOptions{})
	for index := range 2 {
		if _, err := publisher.Send(t.Context(), Event{Key: []byte("k")}); err != nil {
			t.Fatal(err)
		}
		for inFlight := 0; inFlight <= index; time.Sleep(time.Millisecond) {
			publisher.mu.Lock()
			inFlight = len(publisher.attempts)
			publisher.mu.Unlock()
		}
	}
	close(bothSent)
	if err := publisher.Close(t.Context()); err != nil || node.stored() != 2 || !slices.Equal(terms, []uint32{0, 0, 3, 3, 3, 0}) {
		t.Errorf("%d events are stored after requests with terms %v: %v", node.stored(), terms, err)
	}
}

// Despite lost responses, rejections and a partition increase, each event is stored once, at its acknowledged position, and in order for
// its key.
func TestPublishesOnceAndInOrder(t *testing.T) {
	const count, keys = 3000, 23
	for seed := range uint64(6) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			node := newFakeNode(seed)
			endpoint, _ := node.serve(t)
			client := mustConnect(t, Settings{Endpoints: []string{endpoint}})
			publisher, err := client.NewPublisher(ctx, "s", PublisherOptions{BatchBytes: 400})
			if err != nil {
				t.Fatal(err)
			}
			deliveries := make([]Delivery, count)
			for n := range deliveries {
				if deliveries[n], err = publisher.Send(ctx, Event{Key: fmt.Append(nil, n%keys), Value: fmt.Append(nil, n)}); err != nil {
					t.Fatal(err)
				}
			}
			if err := publisher.Close(ctx); err != nil {
				t.Fatal(err)
			}
			if stored := node.stored(); stored != count {
				t.Errorf("%d events are stored", stored)
			}
			node.mu.Lock()
			defer node.mu.Unlock()
			for n, delivery := range deliveries {
				ack, err := delivery.Wait(ctx)
				if err != nil {
					t.Fatal(err)
				}
				if event := node.lanes[ack.Lane.Partition].events[ack.Offset]; string(event.Value) != fmt.Sprint(n) {
					t.Fatalf("event %d was acknowledged where %s is", n, event.Value)
				}
			}
			for partition, lane := range node.lanes {
				last := map[string]int{}
				for _, event := range lane.events {
					n, _ := strconv.Atoi(string(event.Value))
					if before, isKnown := last[string(event.Key)]; isKnown && n <= before {
						t.Fatalf("partition %d: %d came after %d", partition, n, before)
					}
					last[string(event.Key)] = n
				}
			}
			if len(node.lanes) != 5 {
				t.Errorf("%d partitions were used", len(node.lanes))
			}
			if err := publisher.memory.Acquire(ctx, defaultMemoryBytes); err != nil {
				t.Errorf("memory was not released: %v", err)
			}
		})
	}
}
