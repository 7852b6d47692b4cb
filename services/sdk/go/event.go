package meridian

import (
	"fmt"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// The largest event: key, value and headers together. A stream's label may allow more, up to what fits a batch.
	eventBytes      = 1 << 20
	largeEventBytes = batchBytes - 16<<10
	eventBytesLabel = "kafka.max.message.bytes"
	// The most headers of an event, and the latest time, in milliseconds since 1970.
	mostHeaders = 1024
	latestTime  = 1<<48 - 1
)

// Header is one of an event's, in order. A trace's W3C context goes into `traceparent`.
type Header struct {
	Key   string
	Value []byte
}

// Event is what is published.
type Event struct {
	// Key orders it: events of one key go to one partition. Nil: it has none, and batch after batch goes to the next partition.
	Key []byte
	// Value is what it says. Nil is a tombstone, and not the same as empty.
	Value   []byte
	Headers []Header
	// Time is when it happened; now, if it is zero.
	Time time.Time
	// Partition is where it goes, whatever its key. Nil: by its key.
	Partition *uint32
}

func (e *Event) bytes() int {
	sum := len(e.Key) + len(e.Value)
	for _, header := range e.Headers {
		sum += len(header.Key) + len(header.Value)
	}
	return sum
}

// eventBytesOf is the largest event that a stream with these labels takes.
func eventBytesOf(labels map[string]string) int {
	bytes, err := strconv.ParseUint(labels[eventBytesLabel], 10, 64)
	if err != nil {
		return eventBytes
	}
	return int(min(max(bytes, eventBytes), largeEventBytes))
}

func (e *Event) check(most int) *Error {
	if bytes := e.bytes(); bytes > most {
		return &Error{
			Reason:  ReasonEventTooLarge,
			Message: fmt.Sprintf("an event of %d bytes; at most %d are taken", bytes, most),
			Advice:  advice[ReasonEventTooLarge],
			Code:    codes.InvalidArgument,
		}
	}
	// A node would refuse all that is in its batch.
	refuse := func(format string, values ...any) *Error {
		return &Error{Reason: ReasonInvalidArgument, Message: fmt.Sprintf(format, values...), Advice: advice[ReasonInvalidArgument], Code: codes.InvalidArgument}
	}
	if len(e.Headers) > mostHeaders {
		return refuse("an event with %d headers; at most %d are taken", len(e.Headers), mostHeaders)
	}
	if at := e.Time.UnixMilli(); !e.Time.IsZero() && (at < 0 || at > latestTime) {
		return refuse("an event of %s; only times from 1970 to 10889 are taken", e.Time)
	}
	return nil
}

// Origin is a region's incarnation: the one writer of its lanes.
type Origin struct {
	Region      uint16
	Incarnation uint16
}

// Lane is one partition of one stream as one origin wrote it: a log with contiguous offsets.
type Lane struct {
	Stream    uint64
	Partition uint32
	Origin    Origin
}

// String writes a lane as commands do.
func (l Lane) String() string {
	return fmt.Sprintf("%d:%d@r%d.%d", l.Stream, l.Partition, l.Origin.Region, l.Origin.Incarnation)
}

func (l Lane) message() *meridianv1.Lane {
	origin := &meridianv1.Origin{Region: uint32(l.Origin.Region), Incarnation: uint32(l.Origin.Incarnation)}
	return &meridianv1.Lane{StreamId: l.Stream, Partition: l.Partition, Origin: origin}
}

func laneOf(message *meridianv1.Lane) Lane {
	origin := message.GetOrigin()
	return Lane{
		Stream:    message.GetStreamId(),
		Partition: message.GetPartition(),
		Origin:    Origin{Region: uint16(origin.GetRegion()), Incarnation: uint16(origin.GetIncarnation())},
	}
}

func protocolError(format string, values ...any) *Error {
	return &Error{
		Reason:  ReasonForeign,
		Message: "the server broke the protocol: " + fmt.Sprintf(format, values...),
		Advice:  "Check that client and node are of compatible versions.",
		Code:    codes.Internal,
	}
}
