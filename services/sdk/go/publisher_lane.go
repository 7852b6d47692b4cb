package meridian

import (
	"time"

	"google.golang.org/grpc/codes"
)

const (
	// So many batches of a partition are under way at most: a node knows the last five of a producer again.
	batchesUnderWay = 5
	// A node that was deposed and does not know it yet refuses sequences that are right. It is believed once that was the only answer
	// for so long and so often.
	doubtFor   = 5 * time.Second
	doubtTimes = 4
)

// session is an idempotent producer's id. Each is used once per partition.
type session struct {
	id         int64
	epoch      int16
	generation int
}

// batch is gathered, then numbered and sent, and sent again as it is until it has its answer.
type batch struct {
	records
	receipt *receipt
	cost    int64
	// It takes no more events.
	isClosed bool
	// Some of its events are here by their key; those named are here though they have one.
	isByKey bool
	fixed   map[int32]bool

	sequence int32
	encoded  []byte
	tries    int
	// Under way, and whether nothing was open before it when it was sent.
	isSent, isAlone bool
	isDone          bool
	// It is stored nowhere, and goes where its events belong now.
	isReturned bool
	refusal    *PublishError
}

// lane is one partition, as a publisher sends to it. Batches are numbered, sent, and sent again in order.
type lane struct {
	session    *session
	generation int
	sequence   int32
	// Numbered and without an answer, in order; done ones stay until those before them are.
	window []*batch
	// Not numbered yet; the last one takes more.
	queue []*batch
	// Answers that are to come.
	awaited int
	// Nothing is sent before this, and before all that is under way is answered.
	pause    time.Time
	isPaused bool
	refusals int
	doubted  time.Time
	doubts   int
	// Nothing new is numbered: the stream changes. With isLeaving nothing at all is sent.
	isHeld, isLeaving bool
	lastUsed          time.Time
}

// push takes an event. True: there was nothing to number before.
func (l *lane) push(event *Event, isFixed bool, cost int64, most int) (Delivery, bool) {
	isNews := len(l.queue) == 0
	var open *batch
	if !isNews {
		open = l.queue[len(l.queue)-1]
	}
	if open == nil || open.isClosed || len(open.gathered)+event.bytes() > most {
		open = &batch{receipt: newReceipt()}
		l.queue = append(l.queue, open)
	}
	if event.Key != nil {
		if isFixed {
			if open.fixed == nil {
				open.fixed = map[int32]bool{}
			}
			open.fixed[open.count] = true
		} else {
			open.isByKey = true
		}
	}
	delivery := Delivery{receipt: open.receipt, index: open.count}
	open.add(event)
	open.cost += cost
	return delivery, isNews
}

// isFull says whether an event would begin another batch.
func (l *lane) isFull(event *Event, most int) bool {
	if len(l.queue) == 0 {
		return false
	}
	open := l.queue[len(l.queue)-1]
	return open.isClosed || len(open.gathered)+event.bytes() > most
}

func (l *lane) hasWork() bool { return len(l.window) > 0 || len(l.queue) > 0 }

// unsent is the first batch to send again. Nothing passes one that was refused.
func (l *lane) unsent() *batch {
	for _, batch := range l.window {
		if batch.refusal != nil {
			return nil
		}
		if !batch.isSent && !batch.isDone && !batch.isReturned {
			return batch
		}
	}
	return nil
}

func (l *lane) mayNumber() bool {
	if l.isHeld || len(l.queue) == 0 || len(l.window) >= batchesUnderWay {
		return false
	}
	for _, batch := range l.window {
		if batch.refusal != nil {
			return false
		}
	}
	return true
}

// isReady says whether next has something: a batch to send again, or a new one and a session that this partition has not used up.
func (l *lane) isReady(now time.Time, current *session) bool {
	if l.isLeaving || l.isPaused && (l.awaited > 0 || now.Before(l.pause)) {
		return false
	}
	return l.unsent() != nil || l.mayNumber() && (l.session != nil || current != nil && current.generation > l.generation)
}

// wantsSession says whether only that is missing.
func (l *lane) wantsSession(current *session) bool {
	return l.session == nil && l.mayNumber() && !l.isLeaving && (current == nil || current.generation <= l.generation)
}

// next gives the batch to send now; none: nothing is ready.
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
			renumber(next.encoded, producer{l.session.id, l.session.epoch, next.sequence})
		}
		// Kafka's sequences go on from 0 after the highest.
		l.sequence = (l.sequence + next.count) & 0x7fff_ffff
		l.window = append(l.window, next)
	}
	next.isSent, next.isAlone = true, l.window[0] == next
	next.tries++
	l.awaited++
	l.lastUsed = now
	return next
}

// again sends everything once more that is not done, in order, once all that is under way is answered and the time has come.
func (l *lane) again(at time.Time) {
	if !l.isPaused || at.After(l.pause) {
		l.pause = at
	}
	l.isPaused = true
}

// done takes a batch out that is acknowledged.
func (l *lane) done(batch *batch) {
	batch.isDone = true
	batch.encoded = nil
	for len(l.window) > 0 && l.window[0].isDone {
		l.window = l.window[1:]
	}
	l.refusals = 0
	l.doubts = 0
}

// doubt says whether a refused sequence is to be tried again before it is believed.
func (l *lane) doubt(now time.Time, atLeast time.Duration) bool {
	if l.doubts == 0 {
		l.doubted = now
	}
	l.doubts++
	return now.Sub(l.doubted) < atLeast || l.doubts < doubtTimes
}

// renew ends the session, and has what it numbered go under another one. It gives what may be stored all the same, and is no longer this
// partition's: nothing, where the first batch is stored nowhere, as then none is that came after it.
func (l *lane) renew(now time.Time) []*batch {
	var doubtful, all []*batch
	isSure := false
	for place, batch := range l.window {
		isSure = isSure || place == 0 && batch.tries == 0
		switch {
		case batch.isDone:
		case batch.tries > 0 && !isSure:
			doubtful = append(doubtful, batch)
		default:
			batch.isSent, batch.tries, batch.refusal = false, 0, nil
			all = append(all, batch)
		}
	}
	l.session, l.window, l.queue, l.doubts = nil, nil, append(all, l.queue...), 0
	l.again(now)
	return doubtful
}

// disconnected: every answer that was to come is.
func (l *lane) disconnected() {
	l.awaited = 0
	for _, batch := range l.window {
		batch.isSent = false
	}
}

// returnFrom: the stream has grown, and a batch is not stored. So nothing is that was sent after it: its numbers do not follow.
func (l *lane) returnFrom(first *batch) {
	isAfter := false
	for _, batch := range l.window {
		isAfter = isAfter || batch == first
		batch.isReturned = batch.isReturned || isAfter && !batch.isDone
	}
}

// isDrained: nothing is under way, and it is known of all that was sent whether it is stored.
func (l *lane) isDrained() bool {
	if l.awaited > 0 {
		return false
	}
	for _, batch := range l.window {
		if !batch.isDone && !batch.isReturned {
			return false
		}
	}
	return true
}

// leave ends the session, and gives what may be in the log that is left behind, unless that is to be repeated. All else is marked as stored
// nowhere.
func (l *lane) leave(repeats bool) []*batch {
	l.session = nil
	var doubtful []*batch
	for _, batch := range l.window {
		switch {
		case batch.isDone || batch.isReturned:
		case batch.tries > 0 && !repeats:
			doubtful = append(doubtful, batch)
		default:
			batch.isReturned = true
		}
	}
	return doubtful
}

// takeAll gives everything up that has no outcome, in order, and ends the session: the next batch begins another. What is under way is
// waited for, so that nothing old can be stored after it.
func (l *lane) takeAll(now time.Time) []*batch {
	var all []*batch
	for _, batch := range append(l.window, l.queue...) {
		if !batch.isDone {
			all = append(all, batch)
		}
	}
	l.session, l.window, l.queue, l.doubts = nil, nil, nil, 0
	l.again(now)
	return all
}

// isOfSequence: a batch can be refused so for no fault but that of the one before it.
func isOfSequence(reason string) bool {
	return reason == ReasonOutOfSequence || reason == ReasonProducerExpired
}

// refusal is what one means for a batch that was sent so often, this time too: it is in the log only if an earlier try is.
func refusal(tries int, err *Error) *PublishError {
	isVague := err.Reason == ReasonInternal || err.Reason == ReasonDamaged || err.Code == codes.Unknown
	return &PublishError{MayBeStored: tries > 1 || isVague, Err: err}
}
