// Queues, numbers and resends a publisher's batches for one partition.

package meridian

import (
	"slices"
	"time"
)

const (
	// Limit of in-flight batches per partition. A node deduplicates only a producer's last five batches.
	maxInFlightBatches = 5
	// A deposed leader that does not know it yet rejects valid sequence numbers. A sequence error is therefore final only after it was the
	// sole response for this long and this many times.
	sequenceRetryPeriod   = 5 * time.Second
	minSequenceRejections = 4
)

// session is the ID of an idempotent producer. A partition never returns to a session that it has ended.
type session struct {
	id         int64
	epoch      int16
	generation int
}

// batch collects events, gets a sequence number, and is then resent unchanged until it has an outcome.
type batch struct {
	batchBuilder
	receipt *receipt
	cost    int64
	// True once the batch accepts no more events.
	isClosed bool
	// hasKeyedEvents is true if any event was partitioned by key. pinned holds the indexes of keyed events with an explicit partition.
	hasKeyedEvents bool
	pinned         map[int32]bool
	// Whether any event has the header of a delivery time.
	hasDeliveryTimes bool

	sequence int32
	encoded  []byte
	tries    int
	// Whether the batch is in flight, and whether no earlier batch was pending when it was sent.
	isSent, wasFirstInWindow bool
	isDone                   bool
	// True if the batch is treated as not stored, and its events must be assigned to partitions again.
	needsRepartition bool
	rejection        *PublishError
	// If not 0, every further attempt asks the node to abandon the batch.
	abandonTerm uint32
}

// reader returns a reader over the batch's events, whether or not the batch has been encoded.
func (b *batch) reader() (batchReader, error) {
	if b.encoded != nil {
		return readBatch(b.encoded)
	}
	return b.events(), nil
}

// lane is a publisher's state for one partition. Batches are numbered, sent and resent in order.
type lane struct {
	session    *session
	generation int
	sequence   int32
	// Numbered batches without an outcome, in order. An acknowledged batch stays until all earlier ones are acknowledged.
	window []*batch
	// Batches without a sequence number. The last one accepts more events.
	queue []*batch
	// Number of outstanding responses.
	inFlight int
	// A paused lane sends nothing until this time has passed and all in-flight batches are answered.
	resumeAt             time.Time
	isPaused             bool
	rejections           int
	firstSequenceErrorAt time.Time
	sequenceErrors       int
	// Number of events that violated the stream's contract since the last acknowledgement.
	violations int
	// While the stream changes, isHeld stops new batches from being numbered, and isLeaving stops all sending.
	isHeld, isLeaving bool
	lastUsed          time.Time
}

// push appends an event. It returns true if the queue was empty.
func (l *lane) push(event *Event, isPinned bool, cost int64, limit int) (Delivery, bool) {
	isNew := len(l.queue) == 0
	var open *batch
	if !isNew {
		open = l.queue[len(l.queue)-1]
	}
	if open == nil || open.isClosed || len(open.data)+event.bytes() > limit {
		open = &batch{receipt: newReceipt()}
		l.queue = append(l.queue, open)
	}
	if event.Key != nil {
		if isPinned {
			if open.pinned == nil {
				open.pinned = map[int32]bool{}
			}
			open.pinned[open.count] = true
		} else {
			open.hasKeyedEvents = true
		}
	}
	open.hasDeliveryTimes = open.hasDeliveryTimes || slices.ContainsFunc(event.Headers, isDeliveryTime)
	delivery := Delivery{receipt: open.receipt, index: open.count}
	open.add(event)
	open.cost += cost
	return delivery, isNew
}

// isFull reports whether the event would start a new batch.
func (l *lane) isFull(event *Event, limit int) bool {
	if len(l.queue) == 0 {
		return false
	}
	open := l.queue[len(l.queue)-1]
	return open.isClosed || len(open.data)+event.bytes() > limit
}

func (l *lane) hasWork() bool { return len(l.window) > 0 || len(l.queue) > 0 }

// unsent returns the first batch to resend. No batch may overtake a rejected one.
func (l *lane) unsent() *batch {
	for _, batch := range l.window {
		if batch.rejection != nil {
			return nil
		}
		if !batch.isSent && !batch.isDone && !batch.needsRepartition {
			return batch
		}
	}
	return nil
}

func (l *lane) canStartBatch() bool {
	if l.isHeld || len(l.queue) == 0 || len(l.window) >= maxInFlightBatches {
		return false
	}
	for _, batch := range l.window {
		if batch.rejection != nil {
			return false
		}
	}
	return true
}

// isReady reports whether there is a batch to resend, or a new batch and a session that this partition can use.
func (l *lane) isReady(now time.Time, current *session) bool {
	if l.isLeaving || l.isPaused && (l.inFlight > 0 || now.Before(l.resumeAt)) {
		return false
	}
	return l.unsent() != nil || l.canStartBatch() && (l.session != nil || current != nil && current.generation > l.generation)
}

// needsSession reports whether only a new session is missing to send the next batch.
func (l *lane) needsSession(current *session) bool {
	return l.session == nil && l.canStartBatch() && !l.isLeaving && (current == nil || current.generation <= l.generation)
}

// next returns the batch to send now, or nil.
func (l *lane) next(now time.Time, current *session) *batch {
	if !l.isReady(now, current) {
		return nil
	}
	l.isPaused = false
	next := l.unsent()
	if next == nil {
		if l.session == nil {
			l.session, l.generation, l.sequence = current, current.generation, 0
		}
		next = l.queue[0]
		l.queue = l.queue[1:]
		next.isClosed = true
		next.sequence = l.sequence
		if next.encoded != nil {
			setProducer(next.encoded, producer{l.session.id, l.session.epoch, next.sequence})
		}
		// Kafka's sequence numbers wrap around to 0.
		l.sequence = (l.sequence + next.count) & 0x7fff_ffff
		l.window = append(l.window, next)
	}
	next.isSent, next.wasFirstInWindow = true, l.window[0] == next
	next.tries++
	l.inFlight++
	l.lastUsed = now
	return next
}

// resendAt pauses the lane until the given time and until all in-flight batches are answered. Pending batches are then resent in order.
func (l *lane) resendAt(at time.Time) {
	if !l.isPaused || at.After(l.resumeAt) {
		l.resumeAt = at
	}
	l.isPaused = true
}

// done removes an acknowledged batch from the window.
func (l *lane) done(batch *batch) {
	batch.isDone = true
	batch.encoded = nil
	for len(l.window) > 0 && l.window[0].isDone {
		l.window = l.window[1:]
	}
	l.rejections, l.violations = 0, 0
	l.sequenceErrors = 0
}

// shouldRetrySequence counts a sequence error and reports whether to retry rather than treat it as final.
func (l *lane) shouldRetrySequence(now time.Time, atLeast time.Duration) bool {
	if l.sequenceErrors == 0 {
		l.firstSequenceErrorAt = now
	}
	l.sequenceErrors++
	return now.Sub(l.firstSequenceErrorAt) < atLeast || l.sequenceErrors < minSequenceRejections
}

// renew ends the session and requeues its batches for the next one. It removes and returns the batches that may have been stored. There are
// none if the first batch was not stored, because then no later batch was.
func (l *lane) renew(now time.Time) []*batch {
	var inDoubt, all []*batch
	noneStored := false
	for position, batch := range l.window {
		noneStored = noneStored || position == 0 && batch.tries == 0
		switch {
		case batch.isDone:
		case batch.tries > 0 && !noneStored:
			inDoubt = append(inDoubt, batch)
		default:
			batch.isSent, batch.tries, batch.rejection = false, 0, nil
			all = append(all, batch)
		}
	}
	l.session, l.window, l.queue, l.sequenceErrors = nil, nil, append(all, l.queue...), 0
	l.resendAt(now)
	return inDoubt
}

// disconnected marks all batches as unsent, because their responses will not arrive.
func (l *lane) disconnected() {
	l.inFlight = 0
	for _, batch := range l.window {
		batch.isSent = false
	}
}

// markForRepartition marks a batch that was rejected after a partition increase, and all later batches. Those cannot be stored either,
// because their sequence numbers would leave a gap.
func (l *lane) markForRepartition(first *batch) {
	isAfter := false
	for _, batch := range l.window {
		isAfter = isAfter || batch == first
		batch.needsRepartition = batch.needsRepartition || isAfter && !batch.isDone && (batch == first || batch.abandonTerm == 0)
	}
}

// abandon resends a rejected batch and all later ones, because a replaced home may have stored them. Each then needs its own rejection.
func (l *lane) abandon(now time.Time, first *batch, term uint32) {
	for _, batch := range l.window[slices.Index(l.window, first):] {
		batch.abandonTerm = max(batch.abandonTerm, term)
	}
	l.resendAt(now)
}

// isDrained reports whether nothing is in flight and the outcome of every sent batch is known.
func (l *lane) isDrained() bool {
	if l.inFlight > 0 {
		return false
	}
	for _, batch := range l.window {
		if !batch.isDone && !batch.needsRepartition {
			return false
		}
	}
	return true
}

// leave ends the session and returns the batches that may be stored in the old log, unless republish is set. All other pending batches are
// marked for repartitioning.
func (l *lane) leave(republish bool) []*batch {
	l.session = nil
	var inDoubt []*batch
	for _, batch := range l.window {
		switch {
		case batch.isDone || batch.needsRepartition:
		case batch.tries > 0 && !republish:
			inDoubt = append(inDoubt, batch)
		default:
			batch.needsRepartition = true
		}
	}
	return inDoubt
}

// takeAll removes all pending batches, in order, and ends the session. The next session waits for in-flight requests, so that no old batch
// can be stored after a new one.
func (l *lane) takeAll(now time.Time) []*batch {
	var all []*batch
	for _, batch := range append(l.window, l.queue...) {
		if !batch.isDone {
			all = append(all, batch)
		}
	}
	l.session, l.window, l.queue, l.sequenceErrors, l.violations = nil, nil, nil, 0, 0
	l.resendAt(now)
	return all
}

// isSequenceError reports whether a rejection may be caused only by the failure of the preceding batch.
func isSequenceError(reason string) bool {
	return reason == ReasonOutOfSequence || reason == ReasonProducerExpired
}

// rejectionError returns the error for a batch that was rejected on attempt number tries. The batch may be stored only if there was an
// earlier attempt or the error is ambiguous.
func rejectionError(tries int, err *Error) *PublishError {
	return &PublishError{MayBeStored: tries > 1 || err.isAmbiguous(), Err: err}
}
