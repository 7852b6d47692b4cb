// Moves a publisher to another region when its own is unreachable, is being removed, or does not store the stream.

package meridian

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	regionFailoverTimeout = 10 * time.Second
	// Time without a response from the region before a failover in which no event can fail or be duplicated.
	losslessFailoverTimeout = 2 * time.Second
	// Detail of an error from a region that is being removed from the cluster or from the stream.
	closedDetail         = "closed"
	allowedRegionsDetail = "allowed_regions"
)

// AllowedRegions returns the regions that store the stream or tenant, if the request failed because the node's region does not.
func (e *Error) AllowedRegions() []string {
	return strings.FieldsFunc(e.Details[allowedRegionsDetail], func(r rune) bool { return r == ',' })
}

// excludesRegion reports whether no node of the region accepts the stream's events.
func (e *Error) excludesRegion() bool {
	return e.Details[closedDetail] != "" || e.Details[allowedRegionsDetail] != ""
}

// onExcluded handles a batch that the region rejected for good. All partitions pause together, so that no request is in flight when the
// publisher fails over.
func (p *Publisher) onExcluded(now time.Time, batch *batch, err *Error) {
	batch.tries--
	if err.Details[closedDetail] != "" {
		// The shard's leader has confirmed that no attempt stored the batch.
		batch.tries = 0
	}
	for _, lane := range p.lanes {
		lane.resendAt(now.Add(max(err.RetryAfter, minRetryBackoff)))
	}
	p.lastErr, p.excludedBy = err, err
}

// takeExclusion returns the error that excludes the region, once resending can no longer tell whether any batch was stored.
func (p *Publisher) takeExclusion() *Error {
	err := p.excludedBy
	if err == nil || len(p.attempts) > 0 {
		return nil
	}
	isInDoubt := func(batch *batch) bool { return !batch.isDone && !batch.needsRepartition && batch.tries > 0 }
	if err.isRetryable() && slices.ContainsFunc(p.lanes, func(lane *lane) bool { return slices.ContainsFunc(lane.window, isInDoubt) }) {
		return nil
	}
	p.excludedBy = nil
	return err
}

// isCutOffFromHome reports whether the region has been rejecting batches for so long that it may be unable to reach the stream's home.
func (p *Publisher) isCutOffFromHome(now time.Time) bool {
	return p.mayHaveHome && !p.unavailableSince.IsZero() && now.Sub(p.unavailableSince) >= p.failoverTimeout
}

// deduplicatesAcrossRegions reports whether the stream has its tenant's home, which recognises a retried batch from any region.
func deduplicatesAcrossRegions(stream *meridianv1.Stream) bool {
	return stream.GetHome().GetFailsOverWithTenant()
}

// failOver switches to the first other region that is reachable and accepts the stream's events, and returns its name. Unless the current
// region is lost, it switches only if no event can fail or be duplicated.
func (p *Publisher) failOver(from string, cause *Error, isLost bool) (string, bool) {
	p.mu.Lock()
	p.unavailableSince = time.Time{}
	mayHaveHome := p.mayHaveHome
	p.mu.Unlock()
	for _, node := range p.client.nodes.outsideRegion(from) {
		topology, err := p.client.fetchTopology(p.ctx, node)
		region, _ := p.client.nodes.regionOf(node)
		isDraining := func(row *meridianv1.Region) bool {
			return row.GetName() == topology.GetRegion() && row.GetState() == meridianv1.RegionState_REGION_STATE_DRAINING
		}
		if err != nil || region == from || slices.ContainsFunc(topology.GetRegions(), isDraining) ||
			p.checkRegion(node, region, meridianv1.StreamRegion_STATE_ACTIVE) != nil {
			continue
		}
		var stream *meridianv1.Stream
		if mayHaveHome {
			var lookupErr error
			if stream, lookupErr = p.fetchStream(node); lookupErr != nil {
				continue
			}
		}
		keepsSessions := deduplicatesAcrossRegions(stream)
		if !keepsSessions && !isLost {
			break
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		p.excludedBy = nil
		if !keepsSessions {
			p.startSwitch(&logSwitch{partitions: p.keyPartitions, cause: cause, republish: p.options.RepeatElsewhere})
			p.repartition(time.Now())
		}
		return region, true
	}
	return "", false
}

func (p *Publisher) fetchStream(target *node) (*meridianv1.Stream, error) {
	ctx, cancel := context.WithTimeout(p.ctx, attemptTimeout)
	defer cancel()
	request, response := &meridianv1.GetStreamRequest{Stream: p.stream}, &meridianv1.GetStreamResponse{}
	if err := p.client.attempt(ctx, target, meridianv1.StreamService_GetStream_FullMethodName, request, response, nil); err != nil {
		return nil, err
	}
	return response.GetStream(), nil
}

// checkRegion returns an error unless the stream is unrestricted, or the node's region has one of the states. It keeps the events of a
// restricted stream from being sent to a region that would only reject them.
func (p *Publisher) checkRegion(target *node, region string, states ...meridianv1.StreamRegion_State) error {
	stream, err := p.fetchStream(target)
	if err != nil {
		return err
	}
	var allowed []string
	for _, row := range stream.GetRegions() {
		if row.GetName() == region && slices.Contains(states, row.GetState()) {
			return nil
		}
		if row.GetState() == meridianv1.StreamRegion_STATE_ACTIVE {
			allowed = append(allowed, row.GetName())
		}
	}
	if len(allowed) == 0 {
		return nil
	}
	return &Error{
		Reason:  ReasonPlacementRefused,
		Message: fmt.Sprintf("stream %s is not stored in region %s: it is restricted to %s", p.stream.GetStream(), region, strings.Join(allowed, ", ")),
		Advice:  "Add a node of one of these regions to the endpoints, and check that it is reachable.",
		Details: map[string]string{allowedRegionsDetail: strings.Join(allowed, ",")},
		Code:    codes.FailedPrecondition,
	}
}
