// Provides the administration calls that applications commonly need. The generated clients in meridianv1 have all others.

package meridian

import (
	"context"
	"fmt"
	"time"
	"uuid"

	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Feature level of release 0.3.0, which added regions, priorities and homes to streams.
const placementFeatureLevel = 13

// EnsureStream creates a stream if it does not exist, and returns it. An existing stream is accepted whatever its settings are, and needs
// only the permission to view it. Several processes may call EnsureStream at the same time.
func (c *Client) EnsureStream(ctx context.Context, stream string, settings *meridianv1.StreamSettings) (*meridianv1.Stream, error) {
	name, err := c.Stream(ctx, stream)
	if err != nil {
		return nil, err
	}
	streams := meridianv1.NewStreamServiceClient(c)
	for startedAt, wait := time.Now(), (backoff{}); ; sleep(ctx, wait.next()) {
		found, err := streams.GetStream(ctx, &meridianv1.GetStreamRequest{Stream: name})
		if ReasonOf(err) != ReasonStreamNotFound {
			return found.GetStream(), err
		}
		if err := c.checkPlacementSupported(ctx, stream, settings); err != nil {
			return nil, err
		}
		created, err := streams.CreateStream(ctx, &meridianv1.CreateStreamRequest{Stream: name, Settings: settings})
		// Another process may have created the stream, and the node may not know it yet.
		if ReasonOf(err) != ReasonStreamExists || time.Since(startedAt) >= max(c.retryTimeout, defaultRetryTimeout) {
			return created.GetStream(), err
		}
	}
}

// checkPlacementSupported fails if the settings have regions, a priority or a home, and an older node might ignore them.
func (c *Client) checkPlacementSupported(ctx context.Context, stream string, settings *meridianv1.StreamSettings) error {
	priority := settings.GetPriority()
	hasPriority := priority == meridianv1.StreamPriority_STREAM_PRIORITY_LOW || priority == meridianv1.StreamPriority_STREAM_PRIORITY_HIGH
	if len(settings.GetRegions().GetNames()) == 0 && !hasPriority && settings.GetHome() == nil {
		return nil
	}
	topology, err := meridianv1.NewClusterServiceClient(c).GetTopology(ctx, &meridianv1.GetTopologyRequest{})
	if err != nil || topology.GetSupportedFeatureLevel() >= placementFeatureLevel {
		return err
	}
	return &Error{
		Reason:  ReasonVersionUnsupported,
		Message: fmt.Sprintf("cannot set the regions, priority or home of stream %s: a node is older than release 0.3.0", stream),
		Advice:  "Upgrade all nodes.",
		Code:    codes.FailedPrecondition,
	}
}

// QueueOption is an option of [Client.PutQueue] and [Client.EnsureQueue].
type QueueOption func(*meridianv1.PutQueueRequest)

// WithQueueFilter makes a queue deliver only the events that match a CEL expression: see [ConsumerOptions.Filter]. An event on which it
// cannot be evaluated moves to the dead-letter queue. An empty expression removes the filter. Without this option, the filter is kept.
func WithQueueFilter(filter string) QueueOption {
	return func(request *meridianv1.PutQueueRequest) { request.Filter = &filter }
}

// EnsureQueue creates a work queue if it does not exist. An existing queue keeps its settings and its filter.
func (c *Client) EnsureQueue(ctx context.Context, stream, queue string, settings *meridianv1.QueueSettings, options ...QueueOption) error {
	found, err := c.getGroup(ctx, stream, queue)
	// PutQueue rejects the name of a consumer group.
	if ReasonOf(err) == ReasonGroupNotFound || err == nil && found.GetQueue() == nil {
		_, err = c.PutQueue(ctx, stream, queue, settings, options...)
	}
	return err
}

// PutQueue creates a work queue or replaces all its settings, and returns those in effect. Unset fields revert to their defaults.
func (c *Client) PutQueue(
	ctx context.Context, stream, queue string, settings *meridianv1.QueueSettings, options ...QueueOption,
) (*meridianv1.QueueSettings, error) {
	name, err := c.Stream(ctx, stream)
	if err != nil {
		return nil, err
	}
	request := &meridianv1.PutQueueRequest{Stream: name, Group: queue, Settings: settings}
	for _, option := range options {
		option(request)
	}
	if filter := request.GetFilter(); filter != "" {
		if _, err := c.retry(ctx, c.nodes.pick, func(target *node) *Error { return c.checkFilter(ctx, target, filter) }); err != nil {
			return nil, err
		}
	}
	response, err := meridianv1.NewQueueServiceClient(c).PutQueue(ctx, request)
	return response.GetSettings(), err
}

// Redrive returns up to maxEvents events from a queue's dead-letter queue to the queue. If maxEvents is 0, it returns all events that
// have not been redriven yet. Each event is counted once, even if the call is retried after a connection failure.
func (c *Client) Redrive(ctx context.Context, stream, queue string, maxEvents uint32) (*meridianv1.RedriveResponse, error) {
	name, err := c.Stream(ctx, stream)
	if err != nil {
		return nil, err
	}
	// The call ID lets the cluster deduplicate retries.
	call := uuid.New()
	request := &meridianv1.RedriveRequest{Stream: name, Group: queue, MaxEvents: maxEvents, CallId: call[:]}
	return meridianv1.NewQueueServiceClient(c).Redrive(ctx, request)
}

// GroupLag returns the consumer lag of a group or work queue across all partitions.
func (c *Client) GroupLag(ctx context.Context, stream, group string) (*meridianv1.GroupLag, error) {
	found, err := c.getGroup(ctx, stream, group)
	return found.GetLag(), err
}

// ResetGroup moves a group or work queue to a position. It fails with ReasonGroupInUse while the group has members.
func (c *Client) ResetGroup(ctx context.Context, stream, group string, to Start) (*meridianv1.ResetGroupResponse, error) {
	start, err := to.groupStart()
	if err != nil {
		return nil, err
	}
	if start == nil {
		start = &meridianv1.GroupStart{From: &meridianv1.GroupStart_Earliest{Earliest: &meridianv1.Earliest{}}}
	}
	name, err := c.Stream(ctx, stream)
	if err != nil {
		return nil, err
	}
	return meridianv1.NewGroupServiceClient(c).ResetGroup(ctx, &meridianv1.ResetGroupRequest{Stream: name, Group: group, To: start})
}

func (c *Client) getGroup(ctx context.Context, stream, group string) (*meridianv1.Group, error) {
	name, err := c.Stream(ctx, stream)
	if err != nil {
		return nil, err
	}
	response, err := meridianv1.NewGroupServiceClient(c).GetGroup(ctx, &meridianv1.GetGroupRequest{Stream: name, Group: group})
	return response.GetGroup(), err
}
