package meridian

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/test/bufconn"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// fakeQueue is a fake node with one stream and one work queue. It uses an in-memory network, so tests can run on a fake clock.
type fakeQueue struct {
	*fakeNode
	meridianv1.UnimplementedQueueServiceServer

	// fakeNode.mu also guards the fields below.
	changed  chan struct{}
	settings *meridianv1.QueueSettings
	events   map[laneKey][]*fakeQueuedEvent
	leases   int
	dead     [][]byte
	// Number of redriven events for each call ID.
	redrives map[string]uint32
	// Call counters, and a textual log of each event's settlements.
	receives, settles int
	outcomes          map[string][]string
	// If rejection is set, Receive and Settle fail with it. responsesToDrop is the number of Settle and Redrive responses to lose.
	rejection       error
	responsesToDrop int
	lastReceive     *meridianv1.ReceiveRequest
	// Makes Receive return immediately, even without events.
	skipsLongPoll bool
}

type fakeQueuedEvent struct {
	event  *Event
	lane   *meridianv1.Lane
	offset uint64
	// ID of the current lease, or empty if the event is not leased.
	lease      string
	until      time.Time
	tries      uint32
	isFinished bool
}

// withFakeQueue runs a test against a fakeQueue, on a fake clock. Each call of connect creates a separate client.
func withFakeQueue(t *testing.T, partitions uint32, run func(t *testing.T, queue *fakeQueue, connect func() *Client)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		queue := &fakeQueue{
			fakeNode: newReliableNode(partitions, ""), changed: make(chan struct{}), settings: &meridianv1.QueueSettings{},
			events: map[laneKey][]*fakeQueuedEvent{}, redrives: map[string]uint32{}, outcomes: map[string][]string{},
		}
		listener := bufconn.Listen(1 << 20)
		server := grpc.NewServer()
		meridianv1.RegisterEventServiceServer(server, queue)
		meridianv1.RegisterStreamServiceServer(server, queue)
		meridianv1.RegisterAccessServiceServer(server, queue)
		meridianv1.RegisterClusterServiceServer(server, queue)
		meridianv1.RegisterQueueServiceServer(server, queue)
		go func() { _ = server.Serve(listener) }()
		defer server.Stop()
		dial := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) })
		run(t, queue, func() *Client {
			client, err := Connect(t.Context(), Settings{Endpoints: []string{"http://127.0.0.1:1"}}, WithDialOptions(dial))
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = client.Close() })
			return client
		})
	})
}

// update changes the queue under its lock and wakes waiting calls.
func (q *fakeQueue) update(change func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	change()
	close(q.changed)
	q.changed = make(chan struct{})
}

// add stores events as a publisher does.
func (q *fakeQueue) add(values ...string) {
	q.update(func() {
		lane := q.lanes[0]
		if lane == nil {
			lane = &fakeLane{known: map[int64][]fakeBatch{}}
			q.lanes[0] = lane
		}
		for _, value := range values {
			lane.events = append(lane.events, Event{Value: []byte(value)})
		}
	})
}

func (q *fakeQueue) CreateStream(_ context.Context, request *meridianv1.CreateStreamRequest) (*meridianv1.CreateStreamResponse, error) {
	return &meridianv1.CreateStreamResponse{Stream: &meridianv1.Stream{Name: request.GetStream(), Settings: request.GetSettings()}}, nil
}

func (q *fakeQueue) PutQueue(_ context.Context, request *meridianv1.PutQueueRequest) (*meridianv1.PutQueueResponse, error) {
	q.update(func() { q.settings = request.GetSettings() })
	return &meridianv1.PutQueueResponse{Settings: request.GetSettings()}, nil
}

func (q *fakeQueue) Receive(ctx context.Context, request *meridianv1.ReceiveRequest) (*meridianv1.ReceiveResponse, error) {
	until := time.Now().Add(time.Duration(request.GetWaitMs()) * time.Millisecond)
	q.mu.Lock()
	defer q.mu.Unlock()
	q.receives++
	q.lastReceive = request
	for {
		if q.rejection != nil {
			return nil, q.rejection
		}
		leased := q.lease(int(max(request.GetMaxEvents(), 1)))
		left := time.Until(until)
		if len(leased) > 0 || left <= 0 || q.skipsLongPoll {
			return &meridianv1.ReceiveResponse{Events: leased, Region: "us"}, nil
		}
		changed := q.changed
		q.mu.Unlock()
		select {
		case <-changed:
		// Poll, because expired leases and retry delays also make events available.
		case <-time.After(min(left, 100*time.Millisecond)):
		case <-ctx.Done():
		}
		q.mu.Lock()
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
}

// lease leases up to limit available events.
func (q *fakeQueue) lease(limit int) []*meridianv1.LeasedEvent {
	var all []*fakeQueuedEvent
	for partition, lane := range q.lanes {
		laneID := laneKey{Origin{}, partition}
		for offset := len(q.events[laneID]); offset < len(lane.events); offset++ {
			where := &meridianv1.Lane{StreamId: 1, Partition: partition}
			q.events[laneID] = append(q.events[laneID], &fakeQueuedEvent{event: &lane.events[offset], lane: where, offset: uint64(offset)})
		}
		all = append(all, q.events[laneID]...)
	}
	slices.SortFunc(all, func(a, b *fakeQueuedEvent) int {
		return cmp.Or(cmp.Compare(a.offset, b.offset), cmp.Compare(a.lane.GetPartition(), b.lane.GetPartition()))
	})
	length := time.Duration(cmp.Or(q.settings.GetLeaseMs(), 30_000)) * time.Millisecond
	var leased []*meridianv1.LeasedEvent
	held := map[string]bool{}
	for _, queued := range all {
		key := string(queued.event.Key)
		isBehind := q.settings.GetOrderedByKey() && queued.event.Key != nil && held[key]
		if !queued.isFinished {
			held[key] = true
		}
		if queued.isFinished || isBehind || time.Now().Before(queued.until) || len(leased) == limit {
			continue
		}
		q.leases++
		queued.lease, queued.until, queued.tries = fmt.Sprint("lease ", q.leases), time.Now().Add(length), queued.tries+1
		event := &meridianv1.StoredEvent{Offset: queued.offset, TimestampMs: 1, Key: queued.event.Key, Value: queued.event.Value}
		for _, header := range queued.event.Headers {
			event.Headers = append(event.Headers, &meridianv1.Header{Key: header.Key, Value: header.Value})
		}
		leased = append(leased, &meridianv1.LeasedEvent{
			Lease: []byte(queued.lease), Lane: queued.lane, Event: event, Tries: queued.tries,
			// Part of the lease has already elapsed.
			LeaseMs: uint64(length.Milliseconds()) - 1,
		})
	}
	return leased
}

func (q *fakeQueue) Settle(_ context.Context, request *meridianv1.SettleRequest) (*meridianv1.SettleResponse, error) {
	response := &meridianv1.SettleResponse{}
	var failure error
	q.update(func() {
		q.settles++
		if failure = q.rejection; failure != nil {
			return
		}
		for _, settlement := range request.GetSettlements() {
			if more, ok := settlement.GetOutcome().(*meridianv1.Settlement_ExtendMs); ok && more.ExtendMs < 1000 {
				failure = statusError(ReasonInvalidArgument, codes.InvalidArgument)
				return
			}
			result := &meridianv1.SettledLease{}
			if !q.settle(settlement) {
				result.Error = &meridianv1.Error{Reason: string(ReasonLeaseLost)}
			}
			response.Leases = append(response.Leases, result)
		}
		if q.responsesToDrop > 0 {
			q.responsesToDrop--
			failure = errUnresponsive.GRPCStatus().Err()
		}
	})
	return response, failure
}

// settle applies one settlement. It returns false if the lease has expired.
func (q *fakeQueue) settle(settlement *meridianv1.Settlement) bool {
	var queued *fakeQueuedEvent
	for _, events := range q.events {
		for _, event := range events {
			if event.lease == string(settlement.GetLease()) && time.Now().Before(event.until) {
				queued = event
			}
		}
	}
	if queued == nil {
		return false
	}
	value := string(queued.event.Value)
	recordOutcome := func(format string, words ...any) {
		q.outcomes[value] = append(q.outcomes[value], fmt.Sprintf(format, words...))
	}
	deadLetter := func() {
		queued.isFinished = true
		q.dead = append(q.dead, queued.event.Value)
	}
	switch outcome := settlement.GetOutcome().(type) {
	case *meridianv1.Settlement_Done:
		recordOutcome("done")
		queued.isFinished = true
	case *meridianv1.Settlement_ExtendMs:
		recordOutcome("extend %d", outcome.ExtendMs)
		queued.until = time.Now().Add(time.Duration(outcome.ExtendMs) * time.Millisecond)
		return true
	case *meridianv1.Settlement_Reject:
		recordOutcome("reject %s", outcome.Reject)
		deadLetter()
	case *meridianv1.Settlement_GiveBack:
		back := outcome.GiveBack
		wait := cmp.Or(q.settings.GetRetryAfterMs(), 1000) << (queued.tries - 1)
		if back.DelayMs != nil {
			wait = back.GetDelayMs()
		}
		recordOutcome("back %d %s", wait, back.GetReason())
		queued.until = time.Now().Add(time.Duration(wait) * time.Millisecond)
		if back.GetUntried() {
			queued.tries--
		} else if queued.tries >= cmp.Or(q.settings.GetMaxTries(), 5) {
			deadLetter()
		}
	}
	queued.lease = ""
	return true
}

// Redrive is idempotent for each call ID.
func (q *fakeQueue) Redrive(_ context.Context, request *meridianv1.RedriveRequest) (*meridianv1.RedriveResponse, error) {
	id := string(request.GetCallId())
	response := &meridianv1.RedriveResponse{}
	var failure error
	q.update(func() {
		if _, isKnown := q.redrives[id]; !isKnown {
			count := len(q.dead)
			if limit := int(request.GetMaxEvents()); limit > 0 {
				count = min(count, limit)
			}
			for _, events := range q.events {
				for _, queued := range events {
					isDriven := func(deadValue []byte) bool { return bytes.Equal(deadValue, queued.event.Value) }
					if slices.ContainsFunc(q.dead[:count], isDriven) {
						queued.isFinished, queued.tries, queued.until = false, 0, time.Time{}
					}
				}
			}
			q.dead = q.dead[count:]
			q.redrives[id] = uint32(count)
		}
		response.Redriven = q.redrives[id]
		if q.responsesToDrop > 0 {
			q.responsesToDrop--
			failure = errUnresponsive.GRPCStatus().Err()
		}
	})
	return response, failure
}

// Subscribe sends the dead letters, followed by a caught-up mark.
func (q *fakeQueue) Subscribe(stream grpc.BidiStreamingServer[meridianv1.SubscribeRequest, meridianv1.SubscribeResponse]) error {
	request, err := stream.Recv()
	if err != nil {
		return err
	}
	if name := request.GetStart().GetStream().GetStream(); !strings.HasSuffix(name, ".dead") {
		return fmt.Errorf("only dead letters can be read here, and not %s", name)
	}
	q.mu.Lock()
	var deadLetters batchBuilder
	for _, value := range q.dead {
		deadLetters.add(&Event{Value: value})
	}
	q.mu.Unlock()
	pos := position{stream: 2, next: map[laneKey]uint64{}}
	responses := []*meridianv1.SubscribeResponse{
		{Response: &meridianv1.SubscribeResponse_Started{Started: &meridianv1.SubscribeStarted{StreamId: 2, Cursor: pos.bytes()}}},
	}
	if deadLetters.count > 0 {
		batch, err := deadLetters.batch(Uncompressed, noProducer, &bytes.Buffer{})
		if err != nil {
			return err
		}
		responses = append(responses, &meridianv1.SubscribeResponse{Response: &meridianv1.SubscribeResponse_Batch{Batch: &meridianv1.Batch{
			Lane: &meridianv1.Lane{StreamId: 2}, Events: uint32(deadLetters.count), Batch: batch,
		}}})
		pos.next[laneKey{}] = uint64(deadLetters.count)
	}
	mark := &meridianv1.Mark{Cursor: pos.bytes(), CaughtUp: true}
	responses = append(responses, &meridianv1.SubscribeResponse{Response: &meridianv1.SubscribeResponse_Mark{Mark: mark}})
	for _, response := range responses {
		if err := stream.Send(response); err != nil {
			return err
		}
	}
	<-stream.Context().Done()
	return nil
}

func numbers(count int) []string {
	var all []string
	for n := range count {
		all = append(all, strconv.Itoa(n))
	}
	return all
}
