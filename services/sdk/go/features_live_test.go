// Tests idempotency keys against a running cluster. The conformance tests cover filters and delivery times.

package meridian_test

import (
	"fmt"
	"testing"

	meridian "meridian.internal/meridian.git/services/sdk/go"
)

// The events need several calls, because of their number and of their headers.
func TestLiveRepeatsOfManyEventsStoreNothing(t *testing.T) {
	const count = 12_000
	ctx := testContext(t)
	client := connect(ctx)
	defer client.Close()
	create(ctx, client, "repeats")
	headers, first := make([]meridian.Header, 11), make([]meridian.Ack, count)
	for _, isRepeat := range []bool{false, true} {
		publisher := must(client.NewPublisher(ctx, "repeats", meridian.PublisherOptions{}))(t)
		deliveries := make([]meridian.Delivery, count)
		for n := range deliveries {
			event := meridian.Event{IdempotencyKey: fmt.Sprint(n), Key: fmt.Append(nil, n%17), Headers: headers}
			deliveries[n] = must(publisher.Send(ctx, event))(t)
		}
		if err := publisher.Close(ctx); err != nil {
			t.Fatal(err)
		}
		for n, delivery := range deliveries {
			ack := must(delivery.Wait(ctx))(t)
			if !isRepeat {
				first[n] = ack
			} else if !ack.Duplicate || ack.Lane != first[n].Lane || ack.Offset != first[n].Offset {
				t.Fatalf("event %d has %+v, and its repeat %+v", n, first[n], ack)
			}
		}
	}
}
