package meridian

import (
	"strconv"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// This file repartitions a publisher's pending events after a partition increase, a recreated stream or a region failover.
//
// Invariant: no event moves before all in-flight batches are answered, so the events of a key stay in order. Unsent and unstored events
// move in order. Events that may be in the old log fail with MayBeStored, unless the application allows republishing.

// logSwitch is a pending move to a recreated stream or to another region.
type logSwitch struct {
	partitions uint32
	cause      error
	// Whether events that may be in the old log are published again.
	republish bool
}

// partitionsOf returns the stream's partition count according to a response, or 0 if it has none.
func partitionsOf(response *meridianv1.PublishBatchesResponse) uint32 {
	count := response.GetPartitions()
	if rejection := response.GetError(); rejection.GetReason() == ReasonPartitionsChanged {
		// The partition's leader may know a higher count than the responding node.
		if reported, err := strconv.ParseUint(rejection.GetMetadata()["partitions"], 10, 32); err == nil {
			count = max(count, uint32(reported))
		}
	}
	return count
}

// onPartitions starts repartitioning if the count has increased. A lower count comes from a lagging node and is ignored.
func (p *Publisher) onPartitions(now time.Time, count uint32) {
	if int(count) <= len(p.lanes) || count > maxPartitions || p.failed != nil || p.pendingSwitch != nil {
		return
	}
	p.addPartitions(count)
	for _, lane := range p.lanes {
		lane.isHeld = true
	}
	p.isAddingPartitions = true
	p.repartition(now)
}

// onRecreated switches to the new stream that now has the publisher's stream name. It returns true if the node is lagging instead, and does
// not know the stream that the publisher uses.
func (p *Publisher) onRecreated(now time.Time, err *Error) bool {
	id, _ := strconv.ParseUint(err.Details["stream_id"], 10, 64)
	partitions, _ := strconv.ParseUint(err.Details["partitions"], 10, 32)
	switch {
	case id == 0 || partitions == 0 || partitions > maxPartitions:
		p.failAll(now, protocolError("%v (the stream's current ID or partition count is missing or invalid)", err))
	case id > p.streamID:
		p.streamID, p.mayHaveHome = id, true
		p.startSwitch(&logSwitch{partitions: uint32(partitions), cause: err})
	default:
		return true
	}
	return false
}

func (p *Publisher) startSwitch(to *logSwitch) {
	p.notFoundSince = time.Time{}
	p.addPartitions(to.partitions)
	for _, lane := range p.lanes {
		lane.isHeld, lane.isLeaving = true, true
	}
	p.pendingSwitch = to
}

// repartition moves all pending events to their new partitions, once nothing is in flight.
func (p *Publisher) repartition(now time.Time) {
	if p.failed != nil || !p.isAddingPartitions && p.pendingSwitch == nil {
		return
	}
	for _, lane := range p.lanes {
		if p.pendingSwitch != nil && lane.inFlight > 0 || p.pendingSwitch == nil && !lane.isDrained() {
			return
		}
	}
	pendingSwitch := p.pendingSwitch
	p.isAddingPartitions, p.pendingSwitch = false, nil
	p.keyPartitions = uint32(len(p.lanes))
	if pendingSwitch != nil {
		p.keyPartitions = pendingSwitch.partitions
		for _, lane := range p.lanes {
			p.failInDoubt(lane.leave(pendingSwitch.republish), pendingSwitch.cause)
		}
		if !pendingSwitch.republish {
			// The new log does not know the idempotency keys of the old one.
			p.failBacklog(pendingSwitch.cause, true)
		}
	}
	taken := make([][]*batch, len(p.lanes))
	for index, lane := range p.lanes {
		for _, batch := range lane.window {
			if batch.needsRepartition {
				// End the session, so that a delayed request for this batch cannot be stored among the new session's batches.
				lane.session = nil
				taken[index] = append(taken[index], batch)
			}
		}
		taken[index] = append(taken[index], lane.queue...)
		lane.window, lane.queue = nil, nil
		lane.isHeld, lane.isLeaving = false, false
	}
	p.lanes = p.lanes[:p.keyPartitions]
	p.sticky, p.scan = p.sticky%len(p.lanes), p.scan%len(p.lanes)
	for index, batches := range taken {
		for _, batch := range batches {
			if err := p.redistribute(index, batch, pendingSwitch); err != nil {
				p.failAll(now, protocolError("cannot decode a batch that this client encoded: %v", err))
				return
			}
		}
	}
	p.wakeSender()
}

// redistribute decodes a batch and queues each event in its new partition.
func (p *Publisher) redistribute(from int, batch *batch, pendingSwitch *logSwitch) error {
	events, err := batch.reader()
	if err != nil {
		return err
	}
	for index := int32(0); ; index++ {
		event, _, ok, err := events.next()
		if err != nil {
			return err
		}
		if !ok {
			break
		}
		to, isPinned := from, batch.pinned[index]
		if event.Key != nil && !isPinned {
			to = int(PartitionForKey(event.Key, p.keyPartitions))
		}
		if to >= len(p.lanes) {
			// The event's partition does not exist in the new stream.
			batch.receipt.movedTo = append(batch.receipt.movedTo, p.failEvent(&event, &PublishError{Err: pendingSwitch.cause}))
			continue
		}
		delivery, _ := p.lanes[to].push(&event, isPinned, costOf(&event), p.options.BatchBytes)
		batch.receipt.movedTo = append(batch.receipt.movedTo, delivery)
	}
	close(batch.receipt.settled)
	return nil
}

// failEvent fails one event that was taken out of its batch, and returns its new delivery.
func (p *Publisher) failEvent(event *Event, err *PublishError) Delivery {
	failed := &batch{batchBuilder: batchBuilder{count: 1}, receipt: newReceipt(), cost: costOf(event)}
	p.settle(failed, err)
	return Delivery{receipt: failed.receipt}
}
