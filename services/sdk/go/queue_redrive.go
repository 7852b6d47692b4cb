package meridian

import (
	"context"

	"github.com/google/uuid"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Redrive returns up to maxEvents events from a queue's dead-letter queue to the queue. If maxEvents is 0, it returns all events that
// have not been redriven yet. Each event is counted once, even if the call is retried after a connection failure.
func (c *Client) Redrive(ctx context.Context, stream, queue string, maxEvents uint32) (*meridianv1.RedriveResponse, error) {
	name, err := c.Stream(ctx, stream)
	if err != nil {
		return nil, err
	}
	// The call ID lets the cluster deduplicate retries.
	call, err := uuid.NewRandom()
	if err != nil {
		return nil, err
	}
	request := &meridianv1.RedriveRequest{Stream: name, Group: queue, MaxEvents: maxEvents, CallId: call[:]}
	return meridianv1.NewQueueServiceClient(c).Redrive(ctx, request)
}
