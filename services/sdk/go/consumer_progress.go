package meridian

import (
	"fmt"

	"google.golang.org/grpc/codes"
)

// readProgress tracks a consumer's position across connections, and determines which part of each message is new.
//
// Invariant: every offset of a lane is delivered once and in order, or reported in a gap. Anything else is an error, and is never skipped.
type readProgress struct {
	// True if reading starts at the end or at a timestamp. A new lane then starts at the offset that the node chooses.
	startsMidStream bool
	pos             *position
}

func (r *readProgress) onStarted(stream uint64, start *position) *Error {
	if start.stream != stream {
		return protocolError("the start cursor is for stream %d, expected stream %d", start.stream, stream)
	}
	if r.pos == nil {
		r.pos = start
		return nil
	}
	if r.pos.stream != stream {
		return &Error{
			Reason:  ReasonStreamRecreated,
			Message: fmt.Sprintf("the stream now has ID %d, but this consumer's position is for stream ID %d", stream, r.pos.stream),
			Advice:  advice[ReasonStreamRecreated],
			Code:    codes.FailedPrecondition,
		}
	}
	return nil
}

func (r *readProgress) next(lane Lane, serverStart uint64) (uint64, *Error) {
	if r.pos == nil {
		return 0, protocolError("the subscription's first message has no start position")
	}
	if r.pos.stream != lane.Stream {
		return 0, protocolError("lane %s does not belong to stream %d", lane, r.pos.stream)
	}
	next, isStarted := r.pos.next[laneKey{lane.Origin, lane.Partition}]
	if !isStarted && r.startsMidStream {
		return serverStart, nil
	}
	return next, nil
}

func (r *readProgress) advance(lane Lane, next uint64) {
	r.pos.next[laneKey{lane.Origin, lane.Partition}] = next
}

// admit returns the first new offset of a batch, or false if the whole batch has been read before.
func (r *readProgress) admit(lane Lane, base uint64, events uint32, firstWanted uint64) (uint64, bool, *Error) {
	next, err := r.next(lane, firstWanted)
	if err != nil {
		return 0, false, err
	}
	if base+uint64(events) <= next {
		return 0, false, nil
	}
	if first := max(base, firstWanted); first > next {
		return 0, false, missingOffsetsError(lane, next, first)
	}
	return next, true, nil
}

// onGap advances past unavailable offsets. It returns the first offset that is new to the consumer, or false if there is none.
func (r *readProgress) onGap(lane Lane, first, next uint64) (uint64, bool, *Error) {
	expected, err := r.next(lane, first)
	if err != nil || next <= expected {
		return 0, false, err
	}
	if first > expected {
		return 0, false, missingOffsetsError(lane, expected, first)
	}
	r.advance(lane, next)
	return expected, true, nil
}

// onMark verifies that all events before a mark have been received. The node has sent them all.
func (r *readProgress) onMark(mark *position) *Error {
	for key, sent := range mark.next {
		lane := Lane{Stream: mark.stream, Partition: key.partition, Origin: key.origin}
		next, err := r.next(lane, sent)
		if err != nil {
			return err
		}
		if sent > next {
			return missingOffsetsError(lane, next, sent)
		}
		// Add lanes without events to the position too.
		r.advance(lane, next)
	}
	return nil
}

func missingOffsetsError(lane Lane, expected, found uint64) *Error {
	return &Error{
		Reason:  ReasonDamaged,
		Message: fmt.Sprintf("lane %s continues at offset %d, expected offset %d", lane, found, expected),
		Advice:  "No events were skipped. Resume from the last cursor, and run `meridian verify`.",
		Code:    codes.DataLoss,
	}
}
