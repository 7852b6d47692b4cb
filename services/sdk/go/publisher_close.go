// Flushes and closes a publisher, and tracks the failures that the application has not seen.

package meridian

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"time"
)

const (
	// Time for which Close keeps working after its context is cancelled, so that a shutdown does not lose sent events.
	closeGracePeriod = 10 * time.Second
	// Maximum number of unreported failures kept individually. Further failures are only counted.
	maxFailedReceipts = 64
)

// Flush waits until every event that was sent before the call is acknowledged or has failed. It returns the first failure since the
// previous Flush that [Delivery.Wait] or [Publisher.Publish] has not already returned.
func (p *Publisher) Flush(ctx context.Context) error {
	if p == nil {
		return nil
	}
	isSettled := awaitReceipts(ctx, p.pendingReceipts())
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case isSettled:
		return p.failures.take()
	case p.lastErr != nil:
		return fmt.Errorf("%w with %d events unacknowledged (last error: %w)", ctx.Err(), p.pending, p.lastErr)
	default:
		return fmt.Errorf("%w with %d events unacknowledged", ctx.Err(), p.pending)
	}
}

// Close flushes and stops the publisher. If the context is already done, or is cancelled during the call, Close waits up to 10 s longer,
// so `defer publisher.Close(ctx)` works during a graceful shutdown. Events that are still unacknowledged then fail with
// [ErrPublisherClosed].
//
// Close also logs its error, because a deferred call discards it. Closing a closed or nil publisher does nothing.
func (p *Publisher) Close(ctx context.Context) error {
	if p == nil {
		return nil
	}
	graceCtx, cancel := withGracePeriod(ctx, closeGracePeriod)
	defer cancel()
	for pending := p.pendingReceipts(); len(pending) > 0 && awaitReceipts(graceCtx, pending); {
		pending = p.pendingReceipts()
	}
	p.mu.Lock()
	p.isClosing = true
	p.mu.Unlock()
	p.stop()
	<-p.ended
	p.mu.Lock()
	failure := p.failures.take()
	p.mu.Unlock()
	if failure != nil {
		slog.Error("events were not acknowledged", "stream", p.stream.GetStream(), "error", failure)
	}
	return failure
}

// withGracePeriod returns a context that ends at ctx's deadline, or the given time after ctx is cancelled. A ctx that is already done
// counts as cancelled.
func withGracePeriod(ctx context.Context, after time.Duration) (context.Context, context.CancelFunc) {
	graceCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	wasOver := ctx.Err() != nil
	stop := context.AfterFunc(ctx, func() {
		if wasOver || errors.Is(ctx.Err(), context.Canceled) {
			sleep(graceCtx, after)
		}
		cancel()
	})
	return graceCtx, func() {
		stop()
		cancel()
	}
}

// pendingReceipts returns the receipts of all batches that have no outcome yet.
func (p *Publisher) pendingReceipts() []*receipt {
	p.mu.Lock()
	defer p.mu.Unlock()
	var receipts []*receipt
	for _, lane := range p.lanes {
		for _, batch := range slices.Concat(lane.window, lane.queue) {
			if !batch.isDone {
				receipts = append(receipts, batch.receipt)
			}
		}
	}
	for _, event := range p.backlog.events {
		receipts = append(receipts, event.batch.receipt)
	}
	return receipts
}

// awaitReceipts waits for the outcome of the receipts' events, also if they move to other batches. It returns false if the context ends
// first.
func awaitReceipts(ctx context.Context, receipts []*receipt) bool {
	for len(receipts) > 0 {
		moved := map[*receipt]bool{}
		for _, receipt := range receipts {
			if !awaitClosed(ctx, receipt.settled) {
				return false
			}
			for _, delivery := range receipt.movedTo {
				moved[delivery.receipt] = true
			}
		}
		receipts = slices.Collect(maps.Keys(moved))
	}
	return true
}

// failures tracks the failed events that have not been reported to the application yet.
type failures struct {
	events int64
	// Receipts of the earliest failures, and the most recent error.
	receipts []*receipt
	latest   error
	// Incremented by each flush.
	generation int
}

// reportState records which events of a failed receipt have been reported to the application.
type reportState struct {
	generation int
	events     int32
	reported   map[int32]bool
}

// add marks the events of a receipt as failed.
func (f *failures) add(publisher *Publisher, receipt *receipt, events int32, err *PublishError) {
	receipt.err, receipt.publisher, receipt.reportState = err, publisher, reportState{generation: f.generation, events: events}
	f.events += int64(events)
	f.latest = err
	if len(f.receipts) < maxFailedReceipts {
		f.receipts = append(f.receipts, receipt)
	}
}

// take returns the unreported failures as one error and clears them.
func (f *failures) take() error {
	failed := *f
	*f = failures{generation: f.generation + 1}
	if failed.events == 0 {
		return nil
	}
	first := failed.latest
	if len(failed.receipts) > 0 {
		first = failed.receipts[0].err
	}
	if failed.events == 1 {
		return first
	}
	return fmt.Errorf("%d events failed; first error: %w", failed.events, first)
}

// markReported records that the application has seen this delivery's failure, so Flush does not return it again.
func (p *Publisher) markReported(delivery Delivery) {
	p.mu.Lock()
	defer p.mu.Unlock()
	reportState := &delivery.receipt.reportState
	if reportState.generation != p.failures.generation || reportState.reported[delivery.index] {
		return
	}
	if reportState.reported == nil {
		reportState.reported = map[int32]bool{}
	}
	reportState.reported[delivery.index] = true
	p.failures.events--
	if len(reportState.reported) == int(reportState.events) {
		p.failures.receipts = slices.DeleteFunc(p.failures.receipts, func(receipt *receipt) bool { return receipt == delivery.receipt })
	}
}
