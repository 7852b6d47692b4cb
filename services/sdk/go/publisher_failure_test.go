package meridian

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func publishing(t *testing.T, node *fakeNode, options PublisherOptions) *Publisher {
	t.Helper()
	endpoint, _ := node.serve(t)
	publisher, err := connected(t, Settings{Endpoints: []string{endpoint}}).NewPublisher(t.Context(), "s", options)
	if err != nil {
		t.Fatal(err)
	}
	publisher.doubtFor = 200 * time.Millisecond
	return publisher
}

// A service is told to end: `defer publisher.Close(ctx)` publishes all the same.
func TestCloseAfterTheEnd(t *testing.T) {
	const count = 5000
	node := newFakeNode(3)
	publisher := publishing(t, node, PublisherOptions{})
	ctx, end := context.WithCancel(t.Context())
	for n := range count {
		if _, err := publisher.Send(ctx, Event{Value: fmt.Append(nil, n)}); err != nil {
			t.Fatal(err)
		}
	}
	end()
	if err := publisher.Close(ctx); err != nil || node.stored() != count {
		t.Errorf("%d events are stored: %v", node.stored(), err)
	}
	var none *Publisher
	var nobody *Client
	if err := errors.Join(publisher.Close(ctx), none.Close(ctx), none.Flush(ctx), nobody.Close()); err != nil {
		t.Error(err)
	}
}

func TestCloseInVain(t *testing.T) {
	node := newCalmNode(1, "")
	node.isSilent.Store(true)
	publisher := publishing(t, node, PublisherOptions{})
	delivery, err := publisher.Send(t.Context(), Event{})
	if err != nil {
		t.Fatal(err)
	}
	for !node.hasTaken.Load() {
		time.Sleep(time.Millisecond)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if err := publisher.Close(ctx); !errors.Is(err, ErrPublisherClosed) {
		t.Errorf("%v", err)
	}
	var failed *PublishError
	if _, err := delivery.Wait(t.Context()); !errors.As(err, &failed) || !failed.MayBeStored {
		t.Errorf("%v", err)
	}
}

func TestOutlasting(t *testing.T) {
	for name, row := range map[string]struct {
		context func(context.Context) (context.Context, context.CancelFunc)
		lasts   time.Duration
	}{
		"cancelled before": {func(ctx context.Context) (context.Context, context.CancelFunc) {
			ctx, cancel := context.WithCancel(ctx)
			cancel()
			return ctx, cancel
		}, 10 * time.Second},
		"cancelled meanwhile": {func(ctx context.Context) (context.Context, context.CancelFunc) {
			ctx, cancel := context.WithCancel(ctx)
			time.AfterFunc(time.Second, cancel)
			return ctx, cancel
		}, 11 * time.Second},
		"a deadline": {func(ctx context.Context) (context.Context, context.CancelFunc) {
			return context.WithTimeout(ctx, 3*time.Second)
		}, 3 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := row.context(t.Context())
				defer cancel()
				begun := time.Now()
				lasting, end := outlasting(ctx, 10*time.Second)
				defer end()
				<-lasting.Done()
				if lasted := time.Since(begun); lasted != row.lasts {
					t.Errorf("it lasts %v", lasted)
				}
			})
		})
	}
}

// The cluster knows nothing of the publisher's sessions any more: what is surely not stored goes under another one, and what may be
// fails once, and says so.
func TestForgottenProducer(t *testing.T) {
	const partitions = 20
	node := newCalmNode(partitions, "")
	publisher := publishing(t, node, PublisherOptions{})
	publish := func(value string) error {
		partition := uint32(0)
		_, err := publisher.Publish(t.Context(), Event{Partition: &partition, Value: []byte(value)})
		return err
	}
	for range 3 {
		for partition := range uint32(partitions) {
			if _, err := publisher.Send(t.Context(), Event{Partition: &partition}); err != nil {
				t.Fatal(err)
			}
		}
		if err := publisher.Flush(t.Context()); err != nil {
			t.Fatal(err)
		}
		node.forget()
	}
	if node.stored() != 3*partitions {
		t.Errorf("%d events are stored", node.stored())
	}
	if err := publish("known again"); err != nil {
		t.Fatal(err)
	}
	node.restarts.Store(true)
	err := publish("doubtful")
	var failed *PublishError
	if !errors.As(err, &failed) || !failed.MayBeStored || ReasonOf(err) != ReasonProducerExpired {
		t.Errorf("%v", err)
	}
	if err := publish("after"); err != nil {
		t.Error(err)
	}
	if err := publisher.Close(t.Context()); err != nil {
		t.Errorf("the caller knows of it: %v", err)
	}
}

// No node answers for too long: that fails what is open, and nothing that comes later.
func TestComesBack(t *testing.T) {
	node := newCalmNode(1, "")
	endpoint, stop := node.serve(t)
	publisher, err := connected(t, Settings{Endpoints: []string{endpoint}}).NewPublisher(t.Context(), "s", PublisherOptions{ProgressTimeout: 300 * time.Millisecond})
	if err != nil {
		t.Fatal(err)
	}
	stop()
	if _, err := publisher.Publish(t.Context(), Event{}); ReasonOf(err) != ReasonUnreachable {
		t.Errorf("%v", err)
	}
	publisher.mu.Lock()
	publisher.options.ProgressTimeout = time.Minute
	publisher.mu.Unlock()
	node.serveAt(t, strings.TrimPrefix(endpoint, "http://"))
	if _, err := publisher.Publish(t.Context(), Event{}); err != nil {
		t.Error(err)
	}
}

// A node takes batches, answers other calls, and nothing to these.
func TestIsHeardAgain(t *testing.T) {
	node := newCalmNode(1, "")
	node.isSilent.Store(true)
	publisher := publishing(t, node, PublisherOptions{ProgressTimeout: time.Second})
	var failed *PublishError
	if _, err := publisher.Publish(t.Context(), Event{}); !errors.As(err, &failed) || !failed.MayBeStored {
		t.Errorf("%v", err)
	}
	node.isSilent.Store(false)
	if _, err := publisher.Publish(t.Context(), Event{}); err != nil {
		t.Error(err)
	}
}

// Flush gives a failure that nobody was told of.
func TestUntoldFailures(t *testing.T) {
	node := newCalmNode(2, "")
	publisher := publishing(t, node, PublisherOptions{})
	var deliveries []Delivery
	for partition := range uint32(2) {
		for range 2 {
			if _, err := publisher.Publish(t.Context(), Event{Partition: &partition}); err != nil {
				t.Fatal(err)
			}
		}
		node.restarts.Store(true)
		delivery, err := publisher.Send(t.Context(), Event{Partition: &partition})
		if err != nil {
			t.Fatal(err)
		}
		<-delivery.receipt.settled
		deliveries = append(deliveries, delivery)
	}
	_, first := deliveries[0].Wait(t.Context())
	if err := publisher.Flush(t.Context()); first == nil || err == nil || err == first {
		t.Errorf("%v, and then %v", first, err)
	}
	if err := publisher.Flush(t.Context()); err != nil {
		t.Errorf("again: %v", err)
	}
}

// A context that ends is no fault of a node.
func TestEndedContext(t *testing.T) {
	endpoint, _ := newCalmNode(1, "").serve(t)
	client := connected(t, Settings{Endpoints: []string{endpoint}})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	consumer, err := client.NewConsumer("s", ConsumerOptions{})
	if err != nil {
		t.Fatal(err)
	}
	for _, err = range consumer.Events(ctx) {
	}
	_, called := meridianv1.NewStreamServiceClient(client).GetStream(ctx, &meridianv1.GetStreamRequest{})
	for _, err := range []error{err, called} {
		if !errors.Is(err, context.Canceled) || ReasonOf(err) != "" {
			t.Errorf("%v", err)
		}
	}
	if status.Code(called) != codes.Canceled {
		t.Errorf("%v", called)
	}
}

// Nodes of several regions in any order: their own region's come first, and none is used for another one's.
func TestEndpointsOfRegions(t *testing.T) {
	list := newNodes([]place{{address: "us-1:1"}, {address: "eu-1:1"}, {address: "us-2:1"}, {address: "proxy:1"}})
	list.place(list.all[0], &meridianv1.GetTopologyResponse{Node: 1, Region: "us", Nodes: []*meridianv1.Node{
		{Id: 1, Region: "us", Endpoint: "https://us-1:1"}, {Id: 2, Region: "us", Endpoint: "https://us-2:1"}, {Id: 3, Region: "eu", Endpoint: "https://eu-1:1"},
	}})
	failed := &Error{Reason: ReasonUnreachable}
	for _, want := range []string{"us-1:1", "us-2:1", "proxy:1"} {
		at := list.useIn("us")
		if at.address != want {
			t.Fatalf("%s and not %s", at.address, want)
		}
		list.failed(at, failed)
	}
	if at := list.use(); at.address != "eu-1:1" {
		t.Errorf("%s", at.address)
	}
	if beyond := list.beyond("us"); len(beyond) != 2 {
		t.Errorf("%d are elsewhere", len(beyond))
	}
}
