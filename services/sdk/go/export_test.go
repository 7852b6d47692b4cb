package meridian

import (
	"context"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// AwaitReadable waits until the client's node has every event that the region has acknowledged. UntilCaughtUp only covers what that node's
// replicas have applied, and a majority can acknowledge an event without them.
func AwaitReadable(ctx context.Context, client *Client, stream string) error {
	name, err := client.Stream(ctx, stream)
	if err != nil {
		return err
	}
	latest, err := meridianv1.NewEventServiceClient(client).Latest(ctx, &meridianv1.LatestRequest{Stream: name})
	if err != nil {
		return err
	}
	end, err := readPosition(latest.GetCursor())
	if err != nil {
		return err
	}
	for {
		consumer, err := client.NewConsumer(stream, ConsumerOptions{UntilCaughtUp: true})
		if err != nil {
			return err
		}
		for _, err := range consumer.Events(ctx) {
			if err != nil {
				return err
			}
		}
		isBehind := false
		for lane, next := range end.next {
			isBehind = isBehind || consumer.progress.pos.next[lane] < next
		}
		if !isBehind {
			return nil
		}
		if !sleep(ctx, 10*time.Millisecond) {
			return ctx.Err()
		}
	}
}
