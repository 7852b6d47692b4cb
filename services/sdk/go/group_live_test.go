package meridian_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	meridian "meridian.internal/meridian.git/services/sdk/go"
)

// handledBy is an event that a member has handled.
type handledBy struct {
	member, value string
	isMarked      bool
}

// member consumes "parcels" in a group until its client is closed or the context ends.
func member(ctx context.Context, t *testing.T, client *meridian.Client, name string, handled chan<- handledBy) *meridian.GroupConsumer {
	t.Helper()
	consumer, err := client.NewGroupConsumer("parcels", "delivery", meridian.GroupOptions{})
	if err != nil {
		t.Fatal(err)
	}
	go func() {
		for event, err := range consumer.Events(ctx) {
			if err != nil {
				return
			}
			handled <- handledBy{name, string(event.Value), event.MayBeRepeated}
		}
	}()
	return consumer
}

// Two members share the events. One crashes, and the other takes over all partitions. No event is lost, and repeats are flagged.
func TestLiveGroup(t *testing.T) {
	const count = 400
	ctx := testContext(t)
	client, crashingClient := connect(ctx), connect(ctx)
	defer client.Close()
	defer crashingClient.Close()
	create(ctx, client, "parcels")
	handled := make(chan handledBy, 3*count)
	first := member(ctx, t, client, "first", handled)
	second := member(ctx, t, crashingClient, "second", handled)
	for len(first.Partitions()) != 2 || len(second.Partitions()) != 2 {
		if !pause(ctx, 10*time.Millisecond) {
			t.Fatalf("they hold %v and %v", first.Partitions(), second.Partitions())
		}
	}

	publisher, err := client.NewPublisher(ctx, "parcels", meridian.PublisherOptions{})
	if err != nil {
		t.Fatal(err)
	}
	seen, members := map[string]bool{}, map[string]bool{}
	for half := range 2 {
		for n := range count / 2 {
			value := fmt.Appendf(nil, "%d-%d", half, n)
			if _, err := publisher.Send(ctx, meridian.Event{Key: value, Value: value}); err != nil {
				t.Fatal(err)
			}
		}
		if err := publisher.Flush(ctx); err != nil {
			t.Fatal(err)
		}
		for len(seen) < (half+1)*count/2 {
			select {
			case event := <-handled:
				if seen[event.value] && !event.isMarked {
					t.Fatalf("%s came to %s again, and is not marked", event.value, event.member)
				}
				seen[event.value], members[event.member] = true, true
			case <-ctx.Done():
				t.Fatalf("%d events are handled", len(seen))
			}
		}
		if half == 0 {
			if len(members) != 2 {
				t.Errorf("only %v work", members)
			}
			_ = crashingClient.Close()
		}
	}
	if held := first.Partitions(); len(held) != 4 {
		t.Errorf("the one that is left holds %v", held)
	}
	if err := publisher.Close(ctx); err != nil {
		t.Error(err)
	}
	if err := first.Close(ctx); err != nil {
		t.Error(err)
	}
}

// pause sleeps for the duration. It returns false if the context ends first.
func pause(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}
