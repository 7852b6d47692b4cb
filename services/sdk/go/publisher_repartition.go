package meridian

import (
	"strconv"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// What a publisher does when its stream grows, is created again, or goes on in another region: keys belong to other partitions then, or
// the log is another.
//
// Law: nothing goes where its key belongs now before all that was sent has its answer. So a key's events keep their order over the
// change. What was not stored, and what was never sent, goes in its order where it belongs now; what may be in a log that is left behind
// fails, and says so, unless the caller allows that it is published again.

// turn is what a publisher goes over to.
type turn struct {
	partitions uint32
	why        error
	// What may be in the log that is left behind goes along all the same.
	repeats bool
}

// partitionsOf is how many partitions a node says that the stream has; 0: it does not say.
func partitionsOf(answer *meridianv1.PublishBatchesResponse) uint32 {
	count := answer.GetPartitions()
	if refused := answer.GetError(); refused.GetReason() == ReasonPartitionsChanged {
		// Who leads the partition may know of more than the node that answers.
		if told, err := strconv.ParseUint(refused.GetMetadata()["partitions"], 10, 32); err == nil {
			count = max(count, uint32(told))
		}
	}
	return count
}

// onPartitions: the stream has so many, or had: a node may be behind.
func (p *Publisher) onPartitions(now time.Time, count uint32) {
	if int(count) <= len(p.lanes) || count > mostPartitions || p.failed != nil || p.turns != nil {
		return
	}
	p.addPartitions(count)
	for _, lane := range p.lanes {
		lane.isHeld = true
	}
	p.grows = true
	p.regroup(now)
}

// onRecreated: the name is another stream's now.
func (p *Publisher) onRecreated(now time.Time, lane *lane, err *Error) {
	id, _ := strconv.ParseUint(err.Details["stream_id"], 10, 64)
	partitions, _ := strconv.ParseUint(err.Details["partitions"], 10, 32)
	switch {
	case id == 0 || partitions == 0 || partitions > mostPartitions:
		p.failAll(now, protocolError("%v: the error has no valid stream ID or partition count", err))
	case id > p.streamID:
		p.streamID = id
		p.turnTo(&turn{partitions: uint32(partitions), why: err})
	case !lane.isLeaving:
		// A node that is behind.
		p.tryAgain(now, lane, err)
	}
}

func (p *Publisher) turnTo(to *turn) {
	p.goneSince = time.Time{}
	p.addPartitions(to.partitions)
	for _, lane := range p.lanes {
		lane.isHeld, lane.isLeaving = true, true
	}
	p.turns = to
}

// regroup puts everything where it belongs now, once nothing is under way.
func (p *Publisher) regroup(now time.Time) {
	if p.failed != nil || !p.grows && p.turns == nil {
		return
	}
	for _, lane := range p.lanes {
		if p.turns != nil && lane.awaited > 0 || p.turns == nil && !lane.isDrained() {
			return
		}
	}
	turns := p.turns
	p.grows, p.turns = false, nil
	p.chosenOf = uint32(len(p.lanes))
	if turns != nil {
		p.chosenOf = turns.partitions
		for _, lane := range p.lanes {
			p.settleDoubtful(lane.leave(turns.repeats), turns.why)
		}
	}
	taken := make([][]*batch, len(p.lanes))
	for index, lane := range p.lanes {
		for _, batch := range lane.window {
			if batch.isReturned {
				// What is still on its way of it finds no place in the log under another session.
				lane.session = nil
				taken[index] = append(taken[index], batch)
			}
		}
		taken[index] = append(taken[index], lane.queue...)
		lane.window, lane.queue = nil, nil
		lane.isHeld, lane.isLeaving = false, false
	}
	p.lanes = p.lanes[:p.chosenOf]
	p.sticky, p.scan = p.sticky%len(p.lanes), p.scan%len(p.lanes)
	for index, batches := range taken {
		for _, batch := range batches {
			if err := p.place(index, batch, turns); err != nil {
				p.failAll(now, protocolError("cannot decode a batch that this client encoded: %v", err))
				return
			}
		}
	}
	p.tell()
}

// place takes a batch apart.
func (p *Publisher) place(from int, batch *batch, turns *turn) error {
	events := batch.events()
	if batch.encoded != nil {
		var err error
		if events, err = readBatch(batch.encoded); err != nil {
			return err
		}
	}
	for index := int32(0); ; index++ {
		event, _, ok, err := events.next()
		if err != nil {
			return err
		}
		if !ok {
			break
		}
		to, isFixed := from, batch.fixed[index]
		if event.Key != nil && !isFixed {
			to = int(PartitionForKey(event.Key, p.chosenOf))
		}
		if to >= len(p.lanes) {
			// The new stream lacks its partition.
			failed := newReceipt()
			p.failures.add(p, failed, 1, &PublishError{Err: turns.why})
			close(failed.settled)
			batch.receipt.elsewhere = append(batch.receipt.elsewhere, Delivery{receipt: failed})
			p.memory.Release(costOf(&event))
			p.count(-1)
			continue
		}
		delivery, _ := p.lanes[to].push(&event, isFixed, costOf(&event), p.options.BatchBytes)
		batch.receipt.elsewhere = append(batch.receipt.elsewhere, delivery)
	}
	close(batch.receipt.settled)
	return nil
}
