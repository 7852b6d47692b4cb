package meridian

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"
)

const (
	// How long Close goes on where its context was cancelled: whoever is told to end still means what it has sent.
	closeWithin = 10 * time.Second
	// So many failures are remembered one by one until somebody is told of them; of others their number.
	mostFailures = 64
)

// Flush waits until every sent event is acknowledged or has failed. It returns the first failure since the previous Flush that
// [Delivery.Wait] or [Publisher.Publish] has not already returned.
func (p *Publisher) Flush(ctx context.Context) error {
	if p == nil {
		return nil
	}
	isIdle := p.untilIdle(ctx)
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case isIdle:
		return p.failures.take()
	case p.trouble != nil:
		return fmt.Errorf("%w with %d events unacknowledged (last error: %w)", ctx.Err(), p.open, p.trouble)
	default:
		return fmt.Errorf("%w with %d events unacknowledged", ctx.Err(), p.open)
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
	lasting, cancel := outlasting(ctx, closeWithin)
	defer cancel()
	p.untilIdle(lasting)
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

// outlasting ends with a context's deadline, or so long after that was cancelled. One that is over already counts as cancelled.
func outlasting(ctx context.Context, after time.Duration) (context.Context, context.CancelFunc) {
	lasting, cancel := context.WithCancel(context.WithoutCancel(ctx))
	wasOver := ctx.Err() != nil
	stop := context.AfterFunc(ctx, func() {
		if wasOver || errors.Is(ctx.Err(), context.Canceled) {
			sleep(lasting, after)
		}
		cancel()
	})
	return lasting, func() {
		stop()
		cancel()
	}
}

// untilIdle waits until no event is without an outcome. False: the context ended before.
func (p *Publisher) untilIdle(ctx context.Context) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.open > 0 {
		if p.idle == nil {
			p.idle = make(chan struct{})
		}
		idle := p.idle
		p.mu.Unlock()
		select {
		case <-idle:
		case <-ctx.Done():
		}
		p.mu.Lock()
		if ctx.Err() != nil {
			return p.open == 0
		}
	}
	return true
}

// failures are events that failed, of which nobody was told yet.
type failures struct {
	events int64
	// The first of them, and what the latest came to.
	receipts []*receipt
	latest   error
	// Counts flushes.
	round int
}

// telling is of whom a receipt's owners were told.
type telling struct {
	round  int
	events int32
	told   map[int32]bool
}

// add gives the events of a receipt their outcome.
func (f *failures) add(of *Publisher, receipt *receipt, events int32, err *PublishError) {
	receipt.err, receipt.publisher, receipt.telling = err, of, telling{round: f.round, events: events}
	f.events += int64(events)
	f.latest = err
	if len(f.receipts) < mostFailures {
		f.receipts = append(f.receipts, receipt)
	}
}

// take gives what nobody was told of, and forgets it.
func (f *failures) take() error {
	failed := *f
	*f = failures{round: f.round + 1}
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

// hasTold: the caller knows of this failure.
func (p *Publisher) hasTold(of Delivery) {
	p.mu.Lock()
	defer p.mu.Unlock()
	telling := &of.receipt.telling
	if telling.round != p.failures.round || telling.told[of.index] {
		return
	}
	if telling.told == nil {
		telling.told = map[int32]bool{}
	}
	telling.told[of.index] = true
	p.failures.events--
	if len(telling.told) == int(telling.events) {
		p.failures.receipts = slices.DeleteFunc(p.failures.receipts, func(receipt *receipt) bool { return receipt == of.receipt })
	}
}
