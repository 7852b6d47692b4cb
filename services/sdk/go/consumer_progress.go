package meridian

import (
	"fmt"

	"google.golang.org/grpc/codes"
)

// resume is where a reader is, over all connections, and what of each message is new to it.
//
// Law: every offset of a lane is given once, in order, or named in a gap; anything else is an error, never skipped.
type resume struct {
	// Reading begins at the end or at a time: then a lane that is new begins where the server says.
	beginsLate bool
	at         *position
}

func (r *resume) onStarted(stream uint64, start *position) *Error {
	if start.stream != stream {
		return protocolError("the start cursor is for stream %d, expected stream %d", start.stream, stream)
	}
	if r.at == nil {
		r.at = start
		return nil
	}
	if r.at.stream != stream {
		return &Error{
			Reason:  ReasonStreamRecreated,
			Message: fmt.Sprintf("the stream now has ID %d, but the consumer was reading stream ID %d", stream, r.at.stream),
			Advice:  advice[ReasonStreamRecreated],
			Code:    codes.FailedPrecondition,
		}
	}
	return nil
}

func (r *resume) next(lane Lane, begins uint64) (uint64, *Error) {
	if r.at == nil {
		return 0, protocolError("the subscription's first message has no start position")
	}
	if r.at.stream != lane.Stream {
		return 0, protocolError("lane %s does not belong to stream %d", lane, r.at.stream)
	}
	next, isBegun := r.at.next[lanePlace{lane.Origin, lane.Partition}]
	if !isBegun && r.beginsLate {
		return begins, nil
	}
	return next, nil
}

func (r *resume) advance(lane Lane, next uint64) {
	r.at.next[lanePlace{lane.Origin, lane.Partition}] = next
}

// admit says from which offset on a batch is new; false: it was read before.
func (r *resume) admit(lane Lane, base uint64, events uint32, firstWanted uint64) (uint64, bool, *Error) {
	next, err := r.next(lane, firstWanted)
	if err != nil {
		return 0, false, err
	}
	if base+uint64(events) <= next {
		return 0, false, nil
	}
	if first := max(base, firstWanted); first > next {
		return 0, false, hole(lane, next, first)
	}
	return next, true, nil
}

// onGap takes offsets that nobody has. What of them is news begins at the answer; false: nothing.
func (r *resume) onGap(lane Lane, first, next uint64) (uint64, bool, *Error) {
	expected, err := r.next(lane, first)
	if err != nil || next <= expected {
		return 0, false, err
	}
	if first > expected {
		return 0, false, hole(lane, expected, first)
	}
	r.advance(lane, next)
	return expected, true, nil
}

// onMark: everything before it was sent; so it was received, or something is missing.
func (r *resume) onMark(mark *position) *Error {
	for place, sent := range mark.next {
		lane := Lane{Stream: mark.stream, Partition: place.partition, Origin: place.origin}
		next, err := r.next(lane, sent)
		if err != nil {
			return err
		}
		if sent > next {
			return hole(lane, next, sent)
		}
		// Lanes in which nothing was to be read belong to the place too.
		r.advance(lane, next)
	}
	return nil
}

func hole(lane Lane, expected, found uint64) *Error {
	return &Error{
		Reason:  ReasonDamaged,
		Message: fmt.Sprintf("lane %s continues at offset %d, expected offset %d", lane, found, expected),
		Advice:  "No events were skipped. Resume from the last cursor, and run `meridian verify`.",
		Code:    codes.DataLoss,
	}
}
