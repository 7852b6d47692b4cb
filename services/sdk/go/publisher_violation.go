// Removes an event that violates the stream's contract or has an invalid delivery time from its batch, so that the others are still published.

package meridian

import (
	"slices"
	"strconv"
	"time"
)

const (
	// Detail of a BAD_BATCH error that gives the position of the first invalid event in the batch.
	eventIndexDetail = "event_index"
	// A node reports one violation per request. After this many in a row, a partition's remaining events fail together.
	maxConsecutiveViolations = 100
)

// invalidEvent returns the index of the event for which a request with count events was rejected, or -1. The error may be nil.
func (e *Error) invalidEvent(count int) int {
	if e == nil || e.Reason != ReasonBadBatch {
		return -1
	}
	index, err := strconv.Atoi(e.Details[eventIndexDetail])
	if err != nil || index < 0 || index >= count {
		return -1
	}
	return index
}

// failViolation fails the event for which the partition's oldest batch was rejected, and queues all other events for a new session. It
// returns false, and changes nothing, if the rejection names no event or the batch may have been stored by an earlier attempt.
func (p *Publisher) failViolation(now time.Time, partition *lane) bool {
	rejected := partition.window[0]
	rejection := rejected.rejection
	invalid := errorOf(rejection.Err, nil).invalidEvent(int(rejected.count))
	if invalid < 0 || rejection.MayBeStored || partition.violations >= maxConsecutiveViolations {
		return false
	}
	reader, err := rejected.reader()
	if err != nil {
		return false
	}
	// Halving the batch limits how often an event is copied if the batch has many violations.
	batchBytes := len(reader.rest) / 2
	events := make([]Event, rejected.count)
	for index := range events {
		if events[index], _, _, err = reader.next(); err != nil {
			return false
		}
	}

	// The valid events before the violation get their own batch, whose acknowledgement resets the count of violations.
	var before, after lane
	moved := make([]Delivery, len(events))
	for index := range events {
		event, isPinned := &events[index], rejected.pinned[int32(index)]
		switch {
		case index < invalid:
			moved[index], _ = before.push(event, isPinned, costOf(event), p.options.BatchBytes)
		case index > invalid:
			moved[index], _ = after.push(event, isPinned, costOf(event), batchBytes)
		default:
			moved[index] = p.failEvent(event, rejection)
		}
	}
	rejected.receipt.movedTo = moved
	close(rejected.receipt.settled)

	// The batch was not stored, and therefore no later one was. renew moves them all to the front of the queue.
	rejected.tries = 0
	partition.renew(now)
	partition.queue = slices.Concat(before.queue, after.queue, partition.queue[1:])
	partition.violations++
	return true
}
