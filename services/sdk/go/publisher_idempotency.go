// Publishes events with idempotency keys through PublishOnce, one call at a time.
//
// Invariant: batches and PublishOnce calls are never in flight together, so events keep the order in which they were sent.

package meridian

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Limits of one PublishOnce call. A larger event is sent alone.
const (
	maxCallEvents  = 10_000
	maxCallHeaders = 100_000
	maxCallBytes   = 1 << 20
)

// backlog holds the pending events from the oldest one with an idempotency key on. Those without a key wait here for their turn.
type backlog struct {
	events []*backlogEvent
	// Maximum number of events in the next call. It shrinks when one event makes the node reject others, and grows again afterwards.
	callEvents int
	// One more than the highest partition that an acknowledgement has named.
	partitions uint32
	// No call starts before this time.
	resumeAt time.Time
	// Number of consecutive calls that must be repeated.
	retries int
}

// backlogEvent is a copy of an event. Its batch only tracks the outcome, the cost and the attempts that may have stored the event.
type backlogEvent struct {
	Event
	batch batch
}

func (b *backlog) push(event *Event, cost int64) Delivery {
	pending := &backlogEvent{Event: event.clone(), batch: batch{batchBuilder: batchBuilder{count: 1}, receipt: newReceipt(), cost: cost}}
	b.events = append(b.events, pending)
	return Delivery{receipt: pending.batch.receipt}
}

// removeDone removes the finished events among the first count.
func (b *backlog) removeDone(count int) {
	kept := slices.DeleteFunc(b.events[:count], func(event *backlogEvent) bool { return event.batch.isDone })
	removed := count - len(kept)
	copy(b.events[removed:], kept)
	clear(b.events[:removed])
	b.events = b.events[removed:]
}

// failBacklog fails the backlog's events: all, or only those that may be stored.
func (p *Publisher) failBacklog(err error, onlyInDoubt bool) {
	for _, event := range p.backlog.events {
		if isInDoubt := event.batch.tries > 0; isInDoubt || !onlyInDoubt {
			p.finish(event, &PublishError{MayBeStored: isInDoubt, Err: err})
		}
	}
	p.backlog.removeDone(len(p.backlog.events))
}

func (p *Publisher) finish(event *backlogEvent, err *PublishError) {
	event.batch.isDone = true
	p.settle(&event.batch, err)
}

// releaseBacklog moves the events that no longer follow an event with an idempotency key to their partitions.
func (p *Publisher) releaseBacklog(now time.Time) {
	count := 0
	for ; count < len(p.backlog.events) && p.backlog.events[count].IdempotencyKey == ""; count++ {
		event := p.backlog.events[count]
		delivery, _, err := p.route(now, &event.Event, event.batch.cost)
		if err != nil {
			p.finish(event, &PublishError{Err: err})
			continue
		}
		event.batch.isDone, event.batch.receipt.movedTo = true, []Delivery{delivery}
		close(event.batch.receipt.settled)
	}
	p.backlog.removeDone(count)
}

// nextCall returns the request for the first events of the backlog, or nil if they must wait.
func (p *Publisher) nextCall(now time.Time) *meridianv1.PublishOnceRequest {
	b := &p.backlog
	if len(b.events) == 0 || p.pending > int64(len(b.events)) || len(p.attempts) > 0 || now.Before(b.resumeAt) {
		return nil
	}
	request := &meridianv1.PublishOnceRequest{Stream: p.stream, StreamId: p.streamID}
	request.Durability, request.DeadlineMs = p.options.durability()
	size, headers := 0, 0
	for index, event := range b.events[:min(len(b.events), b.callEvents)] {
		size, headers = size+event.bytes()+len(event.IdempotencyKey), headers+len(event.Headers)
		// A partition that may not exist could fail the whole call.
		goesAlone := event.Partition != nil && *event.Partition >= max(uint32(len(p.lanes)), b.partitions)
		if index > 0 && (event.IdempotencyKey == "" || goesAlone || size > maxCallBytes || headers > maxCallHeaders) {
			break
		}
		event.batch.tries++
		request.Events = append(request.Events, &meridianv1.IdempotentEvent{IdempotencyKey: event.IdempotencyKey, Event: event.message()})
		if goesAlone {
			break
		}
	}
	return request
}

// publishOnce makes a call and applies its results. It returns an error if the node did not serve the call.
func (p *Publisher) publishOnce(ctx context.Context, connection *grpc.ClientConn, request *meridianv1.PublishOnceRequest) *Error {
	p.mu.Lock()
	p.isCalling, p.lastResponseAt = true, time.Now()
	ctx, cancel := context.WithDeadline(ctx, p.progress.Add(p.options.ProgressTimeout))
	p.mu.Unlock()
	defer cancel()
	var trailer metadata.MD
	response, err := meridianv1.NewEventServiceClient(connection).PublishOnce(ctx, request, grpc.Trailer(&trailer))
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isCalling = false
	results, errs := response.GetResults(), make([]*Error, len(request.GetEvents()))
	switch {
	case p.failed != nil:
		return errorOf(p.failed, nil)
	case err != nil:
		rejection := explainUnimplemented(errorOf(err, trailer), "idempotency keys")
		isUnserved := rejection.isLocal() || rejection.Reason == ReasonUnauthenticated || rejection.Reason == ReasonNotReady
		if isUnserved && !rejection.excludesRegion() {
			return rejection
		}
		errs = slices.Repeat([]*Error{rejection}, len(errs))
	case len(results) != len(errs):
		return protocolError("a call with %d events has %d results", len(errs), len(results))
	}
	for index, result := range results {
		if result.GetError() != nil {
			errs[index] = errorOfMessage(result.GetError())
		} else if result.GetPosition() == nil {
			return protocolError("the result of event %d is empty", index)
		}
	}
	p.onResults(time.Now(), results, errs)
	return nil
}

// onResults applies the outcome of a call. errs has an entry for each event, which is nil if results has its position.
func (p *Publisher) onResults(now time.Time, results []*meridianv1.EventResult, errs []*Error) {
	b := &p.backlog
	b.callEvents = min(2*b.callEvents, maxCallEvents)
	var transient *Error
	for index, err := range errs {
		event := b.events[index]
		if err == nil {
			event.batch.receipt.ack = ackOf(results[index].GetPosition(), results[index].GetDuplicate())
			b.partitions = max(b.partitions, event.batch.receipt.ack.Lane.Partition+1)
			p.recordAck(now)
			p.finish(event, nil)
			continue
		}
		if !err.isRetryable() && !err.isAmbiguous() || err.excludesRegion() || err.Reason == ReasonQuotaExceeded {
			// This attempt stored nothing.
			event.batch.tries--
		}
		switch invalid := err.invalidEvent(len(errs)); {
		case invalid >= 0 && invalid != index && errs[invalid].invalidEvent(len(errs)) == invalid:
			// Another event caused the rejection.
			b.callEvents = min(b.callEvents, max(invalid, 1))
		case err.isRetryable(), err.isAmbiguous(), err.excludesRegion(), err.Reason == ReasonStreamRecreated,
			err.Reason == ReasonStreamNotFound && p.awaitsRecreation(now):
			transient = err
		default:
			p.progress = now
			p.finish(event, &PublishError{MayBeStored: event.batch.tries > 0 && err.Details["cause"] != "idempotency_key_reused", Err: err})
		}
	}
	b.removeDone(len(errs))
	if transient == nil {
		b.retries = 0
		return
	}
	wait := backoff{tries: b.retries}
	b.resumeAt, p.lastErr = now.Add(max(wait.next(), transient.RetryAfter)), transient
	b.retries++
	switch {
	case transient.Reason == ReasonStreamRecreated:
		p.onRecreated(now, transient)
		p.repartition(now)
	case transient.excludesRegion():
		p.excludedBy = transient
	case transient.Reason != ReasonStreamNotFound:
		p.recordRetryable(now, transient)
	}
}
