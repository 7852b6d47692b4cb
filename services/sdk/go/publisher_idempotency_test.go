package meridian

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// PublishOnce stores events in partition 0. A call with an invalid event stores nothing.
func (n *fakeNode) PublishOnce(ctx context.Context, request *meridianv1.PublishOnceRequest) (*meridianv1.PublishResponse, error) {
	response, err := n.appendOnce(request)
	if n.dropsResponses.Load() {
		n.hasReceived.Store(true)
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return response, err
}

func (n *fakeNode) appendOnce(request *meridianv1.PublishOnceRequest) (*meridianv1.PublishResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.calls = append(n.calls, request)
	if n.isOld {
		return nil, status.Error(codes.Unimplemented, "")
	}
	if n.isClosed.Load() {
		return nil, &Error{Reason: ReasonNotReady, Code: codes.Unavailable, Details: map[string]string{closedDetail: "true"}}
	}
	if n.lanes[0] == nil {
		n.lanes[0] = &fakeLane{known: map[int64][]fakeBatch{}}
	}
	lane, response := n.lanes[0], &meridianv1.PublishResponse{}
	var failure *meridianv1.Error
	isInvalid := func(event *meridianv1.IdempotentEvent) bool {
		return string(event.GetEvent().GetValue()) == invalidValue
	}
	if index := slices.IndexFunc(request.GetEvents(), isInvalid); index >= 0 {
		details := map[string]string{eventIndexDetail: strconv.Itoa(index)}
		if len(n.calls)%2 == 0 {
			return nil, &Error{Reason: ReasonBadBatch, Code: codes.InvalidArgument, Details: details}
		}
		failure = &meridianv1.Error{Reason: ReasonBadBatch, Code: uint32(codes.InvalidArgument), Metadata: details}
	}
	for _, event := range request.GetEvents() {
		offset := slices.IndexFunc(lane.events, func(stored Event) bool { return stored.IdempotencyKey == event.GetIdempotencyKey() })
		result := &meridianv1.EventResult{Duplicate: offset >= 0}
		if offset < 0 && failure == nil {
			offset = len(lane.events)
			lane.events = append(lane.events, Event{IdempotencyKey: event.GetIdempotencyKey(), Value: event.GetEvent().GetValue()})
		}
		if failure == nil && n.injectFault(40) {
			failure = &meridianv1.Error{Reason: ReasonInternal, Code: uint32(codes.Internal)}
		}
		result.Result = &meridianv1.EventResult_Position{Position: &meridianv1.Position{Offset: uint64(offset)}}
		if failure != nil {
			result.Result = &meridianv1.EventResult_Error{Error: failure}
		}
		response.Results = append(response.Results, result)
	}
	if n.injectFault(10) {
		return nil, status.Error(codes.Unavailable, "injected connection failure")
	}
	return response, nil
}

func keyedEvent(n int) Event {
	return Event{IdempotencyKey: strconv.Itoa(n), Value: fmt.Append(nil, n)}
}

// sendTogether queues events before the sender can take the first.
func sendTogether(t *testing.T, publisher *Publisher, events ...Event) (deliveries []Delivery) {
	publisher.mu.Lock()
	defer publisher.mu.Unlock()
	defer publisher.wakeSender()
	for _, event := range events {
		publisher.memory.TryAcquire(costOf(&event))
		delivery, _, err := publisher.push(time.Now(), &event, costOf(&event))
		if err != nil {
			t.Fatal(err)
		}
		deliveries = append(deliveries, delivery)
	}
	return deliveries
}

func mayBeStored(err error) bool {
	failure, isFailure := errors.AsType[*PublishError](err)
	return isFailure && failure.MayBeStored
}

func TestMixedEventsAreStoredOnceAndInOrder(t *testing.T) {
	const count = 300
	for seed := range uint64(4) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			node := newFakeNode(seed)
			node.partitions, node.addPartitionsAfter = 1, 0
			publisher := newTestPublisher(t, node, PublisherOptions{})
			var deliveries []Delivery
			for n := range count {
				event := keyedEvent(n)
				if n%(7+int(seed)) < 3 {
					event.IdempotencyKey = ""
				}
				delivery, err := publisher.Send(t.Context(), event)
				if err != nil {
					t.Fatal(err)
				}
				deliveries = append(deliveries, delivery)
				// The caller may reuse its memory.
				clear(event.Value)
			}
			if err := publisher.Close(t.Context()); err != nil || node.stored() != count {
				t.Fatalf("%d events are stored: %v", node.stored(), err)
			}
			node.mu.Lock()
			defer node.mu.Unlock()
			for n, delivery := range deliveries {
				ack, err := delivery.Wait(t.Context())
				if value := node.lanes[0].events[n].Value; err != nil || ack.Offset != uint64(n) || string(value) != strconv.Itoa(n) {
					t.Fatalf("event %d has offset %d, and offset %d has %q: %v", n, ack.Offset, n, value, err)
				}
			}
			if !publisher.memory.TryAcquire(defaultMemoryBytes) {
				t.Error("memory was not released")
			}
		})
	}
}

func TestInvalidKeyedEventsFailAloneAndCheaply(t *testing.T) {
	node, events := newReliableNode(1, ""), make([]Event, 400)
	for n := range events {
		if events[n] = keyedEvent(n); n%2 == 1 {
			events[n].Value = []byte(invalidValue)
		}
	}
	for n, delivery := range sendTogether(t, newTestPublisher(t, node, PublisherOptions{}), events...) {
		ack, err := delivery.Wait(t.Context())
		if n%2 == 0 && (err != nil || ack.Offset != uint64(n/2)) || n%2 == 1 && (ReasonOf(err) != ReasonBadBatch || mayBeStored(err)) {
			t.Fatalf("event %d has offset %d: %v", n, ack.Offset, err)
		}
	}
	node.mu.Lock()
	defer node.mu.Unlock()
	sent := 0
	for _, call := range node.calls {
		sent += len(call.GetEvents())
	}
	if sent > 5*len(events) {
		t.Errorf("%d events were sent", sent)
	}
}

func TestCallsAreLimitedAndAskForTheDurability(t *testing.T) {
	node, events := newReliableNode(1, ""), make([]Event, 5)
	for n := range events {
		if events[n] = keyedEvent(n); n < 3 {
			events[n].Value = make([]byte, 400_000)
		}
	}
	events[3].Partition = new(uint32(1))
	publisher := newTestPublisher(t, node, PublisherOptions{Regions: 2})
	sendTogether(t, publisher, events...)
	err := publisher.Flush(t.Context())
	node.mu.Lock()
	defer node.mu.Unlock()
	var sizes []int
	for _, call := range node.calls {
		sizes = append(sizes, len(call.GetEvents()))
	}
	if err != nil || !slices.Equal(sizes, []int{2, 1, 1, 1}) || node.calls[0].GetDurability().GetRegions() != 2 {
		t.Errorf("the calls have %v events: %v", sizes, err)
	}
}

func TestUnansweredCallTimesOut(t *testing.T) {
	node := newReliableNode(1, "")
	node.dropsResponses.Store(true)
	publisher := newTestPublisher(t, node, PublisherOptions{ProgressTimeout: time.Second})
	for n, delivery := range sendTogether(t, publisher, keyedEvent(0), Event{}) {
		if _, err := delivery.Wait(t.Context()); ReasonOf(err) != ReasonUnreachable || mayBeStored(err) != (n == 0) {
			t.Errorf("event %d: %v", n, err)
		}
	}
}

// Another region does not know the idempotency keys of an ordinary stream.
func TestFailoverRepeatsKeyedEventInDoubtOnlyOnRequest(t *testing.T) {
	for _, test := range []struct{ isRemoved, repeatElsewhere, fails bool }{{false, false, true}, {false, true, false}, {true, false, false}} {
		us, eu := newReliableNode(1, "us"), newReliableNode(1, "eu")
		us.dropsResponses.Store(!test.isRemoved)
		us.isClosed.Store(test.isRemoved)
		usEndpoint, stopUS := us.serve(t)
		euEndpoint, _ := eu.serve(t)
		client := mustConnect(t, Settings{Endpoints: []string{usEndpoint, euEndpoint}})
		publisher, err := client.NewPublisher(t.Context(), "s", PublisherOptions{RepeatElsewhere: test.repeatElsewhere})
		if err != nil {
			t.Fatal(err)
		}
		publisher.failoverTimeout = 100 * time.Millisecond
		first := sendTogether(t, publisher, keyedEvent(0), Event{}, keyedEvent(2))[0]
		for !test.isRemoved && !us.hasReceived.Load() {
			time.Sleep(time.Millisecond)
		}
		if !test.isRemoved {
			stopUS()
		}
		if _, err := first.Wait(t.Context()); (err != nil) != test.fails || mayBeStored(err) != test.fails {
			t.Errorf("%+v: %v", test, err)
		}
		if err := publisher.Close(t.Context()); err != nil || eu.stored() != map[bool]int{true: 2, false: 3}[test.fails] {
			t.Errorf("%+v: eu has %d events: %v", test, eu.stored(), err)
		}
	}
}

func TestOldNodeRefusesKeysAndDeliveryTimes(t *testing.T) {
	node := newReliableNode(1, "")
	node.isOld = true
	publisher := newTestPublisher(t, node, PublisherOptions{})
	deliveries := sendTogether(t, publisher, keyedEvent(0), Event{})
	if _, err := deliveries[0].Wait(t.Context()); ReasonOf(err) != ReasonVersionUnsupported || mayBeStored(err) {
		t.Errorf("an idempotency key gave %v", err)
	}
	if _, err := deliveries[1].Wait(t.Context()); err != nil {
		t.Errorf("the next event failed: %v", err)
	}
	for _, event := range []Event{{DeliverAt: time.Now()}, {Headers: []Header{{Key: deliverAtHeader, Value: []byte("1767225600000")}}}} {
		if _, err := publisher.Publish(t.Context(), event); ReasonOf(err) != ReasonBadBatch || !strings.Contains(err.Error(), "0.4.0") {
			t.Errorf("a delivery time gave %v", err)
		}
	}
}

func TestInvalidKeysAndDeliveryTimesAreRefusedAtOnce(t *testing.T) {
	publisher := newTestPublisher(t, newReliableNode(1, ""), PublisherOptions{})
	for _, event := range []Event{
		{IdempotencyKey: strings.Repeat("k", maxIdempotencyKeyBytes+1)}, {IdempotencyKey: "\xff"},
		{IdempotencyKey: "k", Headers: []Header{{Key: "\xff"}}}, {DeliverAt: time.Now().Add(maxDeliveryDelay + time.Hour)},
	} {
		if _, err := publisher.Send(t.Context(), event); ReasonOf(err) != ReasonInvalidArgument {
			t.Errorf("%+v gave %v", event, err)
		}
	}
}
