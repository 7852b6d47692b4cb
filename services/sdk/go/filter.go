// Validates filters, and reports the events on which a node could not evaluate one.

package meridian

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Minimum time between a reader's warnings about filter failures.
const filterWarningInterval = time.Minute

// FilterFailure reports events that were not delivered, because the filter could not be evaluated on them: a value could not be decoded,
// a type did not match, or the cost limit was exceeded.
type FilterFailure struct {
	Lane    Lane
	Offsets []uint64
	// Reason explains the failure of the first event.
	Reason string
}

// OnFilterFailure sets a function that [Consumer.Events] calls before the cursor moves past events on which the filter failed. Such events
// are also logged, at most once a minute. Call it before Events.
func (c *Consumer) OnFilterFailure(hook func(FilterFailure)) { c.filterFailures.hook = hook }

// OnFilterFailure sets a function that [GroupConsumer.Events] calls before events on which the group's filter failed can be committed. Such
// events are also logged, at most once a minute. Call it before Events.
func (g *GroupConsumer) OnFilterFailure(hook func(FilterFailure)) { g.filterFailures.hook = hook }

type filterFailureReporter struct {
	hook     func(FilterFailure)
	events   int
	warnedAt time.Time
}

func (c *Consumer) reportFilterFailure(message *meridianv1.FilterFailure) {
	lane, reporter := laneOf(message.GetLane()), c.filterFailures
	next, _ := c.progress.next(lane, 0)
	offsets := slices.DeleteFunc(message.GetOffsets(), func(offset uint64) bool { return offset < next })
	if len(offsets) == 0 || c.isExcluded(lane.Partition) {
		return
	}
	reporter.events += len(offsets)
	if time.Since(reporter.warnedAt) >= filterWarningInterval {
		reporter.warnedAt = time.Now()
		slog.Warn("skipped events on which the filter could not be evaluated",
			"stream", c.name, "lane", lane, "offset", offsets[0], "reason", message.GetReason(), "total", reporter.events)
	}
	if reporter.hook != nil {
		reporter.hook(FilterFailure{Lane: lane, Offsets: offsets, Reason: message.GetReason()})
	}
}

// checkFilter fails if the filter is invalid, or if the node would ignore it in a request for a group or queue.
func (c *Client) checkFilter(ctx context.Context, target *node, filter string) *Error {
	request, response := &meridianv1.CheckFilterRequest{Filter: filter}, &meridianv1.CheckFilterResponse{}
	if err := c.attempt(ctx, target, meridianv1.GroupService_CheckFilter_FullMethodName, request, response, nil); err != nil {
		return explainUnimplemented(err, "filters")
	}
	return nil
}

// explainRefusedFilter returns a clearer error if a node rejected a subscription because it is too old for filters.
func (c *Consumer) explainRefusedFilter(ctx context.Context, target *node, rejection *Error) *Error {
	if c.options.Filter != "" && rejection.Reason == ReasonInvalidArgument {
		if err := c.client.checkFilter(ctx, target, c.options.Filter); err != nil && err.Reason == ReasonVersionUnsupported {
			return err
		}
	}
	return rejection
}
