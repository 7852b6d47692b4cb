package meridian

import (
	"context"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// durability returns the durability level of each batch and its deadline in milliseconds. A deadline of 0 leaves the limit to the node.
func (o *PublisherOptions) durability() (*meridianv1.Durability, uint64) {
	if o.Regions == 0 {
		return &meridianv1.Durability{Level: meridianv1.Durability_LEVEL_REGION}, 0
	}
	required := &meridianv1.Durability{Level: meridianv1.Durability_LEVEL_REGIONS, Regions: o.Regions}
	return required, uint64(max(o.RegionsWithin.Milliseconds(), 1))
}

// AwaitDurable waits until an event is on disk in the given number of regions, including its origin, or until the timeout (within)
// expires. It returns the regions that have the event by then. Call it on a client of the region in which the event was published.
func (c *Client) AwaitDurable(
	ctx context.Context, stream string, ack *Ack, regions uint32, within time.Duration,
) ([]string, error) {
	name, err := c.Stream(ctx, stream)
	if err != nil {
		return nil, err
	}
	startedAt, position := time.Now(), &meridianv1.Position{Lane: ack.Lane.message(), Offset: ack.Offset}
	for {
		// Wait in slices, because attemptTimeout also applies to a call that is only waiting.
		wait := min(within-time.Since(startedAt), attemptTimeout/2)
		response, err := meridianv1.NewEventServiceClient(c).AwaitDurable(ctx, &meridianv1.AwaitDurableRequest{
			Stream: name, Position: position, Regions: regions, DeadlineMs: uint64(max(wait.Milliseconds(), 1)),
		})
		if err != nil {
			return nil, err
		}
		confirmed := response.GetPosition().GetRegions()
		if len(confirmed) >= int(regions) || time.Since(startedAt) >= within {
			return confirmed, nil
		}
	}
}
