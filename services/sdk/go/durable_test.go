package meridian

import (
	"slices"
	"testing"
	"time"
)

// The acknowledgement lists only the origin. AwaitDurable then polls until other regions have the event or the timeout expires.
func TestAwaitDurableWaitsForOtherRegions(t *testing.T) {
	node := newReliableNode(1, "us")
	node.mirroredAfter = 2
	endpoint, _ := node.serve(t)
	client := mustConnect(t, Settings{Endpoints: []string{endpoint}})
	publisher, err := client.NewPublisher(t.Context(), "s", PublisherOptions{Regions: 3, RegionsWithin: time.Millisecond})
	if err != nil {
		t.Fatal(err)
	}
	ack, err := publisher.Publish(t.Context(), Event{Value: []byte("1")})
	if err != nil || !slices.Equal(ack.Regions, []string{"us"}) || ack.MissingRegions != 2 {
		t.Fatalf("%+v, %v", ack, err)
	}
	regions, err := client.AwaitDurable(t.Context(), "s", &ack, 2, time.Minute)
	if err != nil || !slices.Equal(regions, []string{"us", "eu"}) || node.awaitCalls != 3 {
		t.Fatalf("%v after %d calls, %v", regions, node.awaitCalls, err)
	}
	startedAt := time.Now()
	regions, err = client.AwaitDurable(t.Context(), "s", &ack, 3, 20*time.Millisecond)
	if err != nil || len(regions) != 2 || time.Since(startedAt) < 20*time.Millisecond {
		t.Fatalf("%v after %v, %v", regions, time.Since(startedAt), err)
	}
}
