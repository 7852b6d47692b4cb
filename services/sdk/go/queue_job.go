package meridian

import (
	"context"
	"errors"
	"strings"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// This file defines the job that a queue handler receives, and converts the handler's result to a settlement.

const (
	// Maximum length of the failure reason that the cluster stores with an event.
	maxReasonBytes = 1000
	// Maximum retry delay that a queue accepts.
	maxRetryDelay = 15 * time.Minute
)

// Job is an event leased to a queue worker.
type Job struct {
	ConsumedEvent
	// Tries is the number of this delivery attempt, starting at 1.
	Tries uint32

	extendDeadline func(time.Duration)
}

// Extend allows the handler to run for the given duration from now, even if that exceeds [WorkerOptions.MaxHandling]. It has no
// effect once the time limit has passed.
func (j *Job) Extend(duration time.Duration) {
	// The callback is nil in jobs that an application's tests construct.
	if j.extendDeadline != nil {
		j.extendDeadline(duration)
	}
}

func jobOf(leased *meridianv1.LeasedEvent) *Job {
	event := leased.GetEvent()
	return &Job{Tries: leased.GetTries(), ConsumedEvent: ConsumedEvent{
		Lane: laneOf(leased.GetLane()), Offset: event.GetOffset(), HLC: leased.GetHlc(), Time: time.UnixMilli(int64(event.GetTimestampMs())),
		Key: event.GetKey(), Value: event.GetValue(), Headers: headersOf(event),
	}}
}

func headersOf(event *meridianv1.StoredEvent) []Header {
	var headers []Header
	for _, header := range event.GetHeaders() {
		headers = append(headers, Header{Key: header.GetKey(), Value: header.GetValue()})
	}
	return headers
}

// Reasons for cancelling a handler's context, as returned by [context.Cause].
var (
	// ErrLeaseLost means that the lease has expired and another worker may have the event. The attempt fails even if the
	// handler returns nil.
	ErrLeaseLost = errors.New("the event's lease has expired")
	// ErrHandlingTooLong means that the handler exceeded MaxHandling. The attempt has failed, and the handler's result is ignored.
	ErrHandlingTooLong = errors.New("the handler exceeded MaxHandling")
)

// RetryAfter wraps a handler's error so that the event is retried after the given delay (at most 15 min) instead of the queue's backoff.
// It returns a non-nil error even if err is nil.
func RetryAfter(err error, delay time.Duration) error {
	return &outcomeError{err: err, fallbackMessage: "retry requested", delay: min(max(delay, 0), maxRetryDelay)}
}

// Reject wraps a handler's error so that the event moves to the dead-letter queue immediately, without retries. It returns a non-nil
// error even if err is nil.
func Reject(err error) error {
	return &outcomeError{err: err, fallbackMessage: "rejected", isRejected: true}
}

// outcomeError wraps a handler's error with a retry delay or a rejection.
type outcomeError struct {
	err             error
	fallbackMessage string
	isRejected      bool
	delay           time.Duration
}

func (e *outcomeError) Error() string {
	if e.err == nil {
		return e.fallbackMessage
	}
	return e.err.Error()
}

func (e *outcomeError) Unwrap() error { return e.err }

// outcomeOf converts a handler's result to a settlement.
func outcomeOf(ctx context.Context, err error) *meridianv1.Settlement {
	if err == nil {
		return &meridianv1.Settlement{Outcome: &meridianv1.Settlement_Done{Done: true}}
	}
	reason := err.Error()
	if errors.Is(err, context.Canceled) && ctx.Err() != nil {
		reason = context.Cause(ctx).Error()
	}
	reason = strings.ToValidUTF8(reason[:min(len(reason), maxReasonBytes)], "")
	back := &meridianv1.GiveBack{Reason: reason}
	if outcome, ok := errors.AsType[*outcomeError](err); ok {
		if outcome.isRejected {
			return &meridianv1.Settlement{Outcome: &meridianv1.Settlement_Reject{Reject: reason}}
		}
		delay := uint64(outcome.delay.Milliseconds())
		back.DelayMs = &delay
	}
	return &meridianv1.Settlement{Outcome: &meridianv1.Settlement_GiveBack{GiveBack: back}}
}
