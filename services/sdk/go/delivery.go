package meridian

import (
	"context"
	"errors"
	"fmt"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Ack is the acknowledgement of a stored event, with its position.
type Ack struct {
	Lane   Lane
	Offset uint64
	HLC    uint64
	// Regions lists the regions in which the event is known to be durable.
	Regions []string
	// MissingRegions is the number of regions, required by the publisher or the stream, that did not confirm the event in time.
	MissingRegions uint32
	// Duplicate is true if the event was already stored: by an attempt whose response was lost, or under the same idempotency key.
	Duplicate bool
}

func ackOf(position *meridianv1.Position, isDuplicate bool) Ack {
	return Ack{
		Lane: laneOf(position.GetLane()), Offset: position.GetOffset(), HLC: position.GetHlc(), Regions: position.GetRegions(),
		MissingRegions: position.GetMissingRegions(), Duplicate: isDuplicate,
	}
}

// PublishError reports why an event was not acknowledged. The publisher has already retried transient failures.
type PublishError struct {
	// MayBeStored is true if the event may be in the log despite the error. Publishing it again may create a duplicate.
	MayBeStored bool
	Err         error
}

func (e *PublishError) Error() string {
	if e.MayBeStored {
		return e.Err.Error() + " (the event may have been stored)"
	}
	return e.Err.Error()
}

// Unwrap returns the cause, which is usually an [*Error].
func (e *PublishError) Unwrap() error { return e.Err }

// ErrPublisherClosed is the error of events that were still unacknowledged when the publisher was closed.
var ErrPublisherClosed = errors.New("the publisher was closed")

func abandonedError(earlier error) error {
	return fmt.Errorf("not published, because an earlier event of the same partition failed: %w", earlier)
}

// receipt is the outcome shared by the events of one batch.
type receipt struct {
	settled chan struct{}
	// Acknowledgement of the batch's first event.
	ack Ack
	err error
	// The new delivery of each event, if the batch was repartitioned or split.
	movedTo []Delivery
	// Set together with err, to track which failures the application has seen.
	publisher   *Publisher
	reportState reportState
}

func newReceipt() *receipt { return &receipt{settled: make(chan struct{})} }

// Delivery is the pending result of [Publisher.Send].
type Delivery struct {
	receipt *receipt
	index   int32
}

// Wait returns the event's acknowledgement or a [*PublishError]. If the context ends first, Wait returns the context's error, and the
// publisher keeps trying to store the event.
func (d Delivery) Wait(ctx context.Context) (Ack, error) {
	for {
		if !awaitClosed(ctx, d.receipt.settled) {
			return Ack{}, ctx.Err()
		}
		if d.receipt.movedTo != nil {
			d = d.receipt.movedTo[d.index]
			continue
		}
		if d.receipt.err != nil {
			d.receipt.publisher.markReported(d)
			return Ack{}, d.receipt.err
		}
		ack := d.receipt.ack
		ack.Offset += uint64(d.index)
		return ack, nil
	}
}

// awaitClosed waits until the channel is closed. It returns false if the context has ended and the channel is still open.
func awaitClosed(ctx context.Context, channel <-chan struct{}) bool {
	select {
	case <-channel:
		return true
	default:
	}
	select {
	case <-channel:
		return true
	case <-ctx.Done():
		return false
	}
}
