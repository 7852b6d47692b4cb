// Defines events and lanes, and validates an event before it is published.

package meridian

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// Size limit of an event's key, value and headers together. A stream's label can raise it, up to what fits in a batch.
	defaultMaxEventBytes = 1 << 20
	maxEventBytes        = maxBatchBytes - 16<<10
	eventBytesLabel      = "kafka.max.message.bytes"
	// Maximum number of headers in an event, and the highest timestamp in Unix milliseconds.
	maxHeaders     = 1024
	maxTimestampMs = 1<<48 - 1

	maxIdempotencyKeyBytes = 256
	deliverAtHeader        = "meridian-deliver-at"
	maxDeliveryDelay       = 30 * 24 * time.Hour
)

// Header is an event header. Headers keep their order. See [WithPropagator] for the headers of a trace context.
type Header struct {
	Key   string
	Value []byte
}

// Event is an event to publish.
type Event struct {
	// Key selects the partition: events with the same key go to the same partition, in order. Events with a nil key are spread over the
	// partitions round-robin, one batch at a time.
	Key []byte
	// Value is the payload. A nil value is a tombstone, which differs from an empty value.
	Value   []byte
	Headers []Header
	// Time is the event's timestamp. The zero value means the current time.
	Time time.Time
	// Partition, if not nil, selects the partition regardless of the key.
	Partition *uint32
	// IdempotencyKey, if not empty, makes it safe to publish the event again, also from another process. Within the stream's idempotency
	// window, a repeat stores nothing, and its Ack has the first position and Duplicate set. It is text of up to 256 bytes.
	IdempotencyKey string
	// DeliverAt, if not zero, is the time before which work queues do not deliver the event, at most 30 days ahead. Consumers and groups
	// receive the event at once.
	DeliverAt time.Time
}

func isDeliveryTime(header Header) bool { return header.Key == deliverAtHeader }

// setDeliveryHeader writes DeliverAt, rounded up to a millisecond, to a copy of the headers.
func (e *Event) setDeliveryHeader() {
	if !e.DeliverAt.IsZero() {
		value := strconv.AppendInt(nil, max(e.DeliverAt.Add(time.Millisecond-1).UnixMilli(), 0), 10)
		e.Headers = append(slices.DeleteFunc(slices.Clone(e.Headers), isDeliveryTime), Header{Key: deliverAtHeader, Value: value})
	}
}

// clone returns a copy that shares no memory with the event, and has a timestamp.
func (e *Event) clone() Event {
	copied := *e
	copied.Key, copied.Value, copied.Headers = bytes.Clone(e.Key), bytes.Clone(e.Value), slices.Clone(e.Headers)
	for index, header := range e.Headers {
		copied.Headers[index].Value = bytes.Clone(header.Value)
	}
	if e.Partition != nil {
		copied.Partition = new(*e.Partition)
	}
	if e.Time.IsZero() {
		copied.Time = time.Now()
	}
	return copied
}

func (e *Event) message() *meridianv1.Event {
	message := &meridianv1.Event{Key: e.Key, Value: e.Value, TimestampMs: new(uint64(e.Time.UnixMilli())), Partition: e.Partition}
	for _, header := range e.Headers {
		message.Headers = append(message.Headers, &meridianv1.Header{Key: header.Key, Value: header.Value})
	}
	return message
}

func (e *Event) bytes() int {
	sum := len(e.Key) + len(e.Value)
	for _, header := range e.Headers {
		sum += len(header.Key) + len(header.Value)
	}
	return sum
}

// eventSizeLimit returns the maximum event size of a stream with these labels.
func eventSizeLimit(labels map[string]string) int {
	bytes, err := strconv.ParseUint(labels[eventBytesLabel], 10, 64)
	if err != nil {
		return defaultMaxEventBytes
	}
	return int(min(max(bytes, defaultMaxEventBytes), maxEventBytes))
}

func (e *Event) check(limit int) *Error {
	if bytes := e.bytes(); bytes > limit {
		return &Error{
			Reason:  ReasonEventTooLarge,
			Message: fmt.Sprintf("the event is %d bytes; the limit is %d", bytes, limit),
			Advice:  advice[ReasonEventTooLarge],
			Code:    codes.InvalidArgument,
		}
	}
	// Check these limits here, because a node would reject the event's whole batch.
	reject := func(format string, values ...any) *Error {
		return &Error{Reason: ReasonInvalidArgument, Message: fmt.Sprintf(format, values...), Advice: advice[ReasonInvalidArgument], Code: codes.InvalidArgument}
	}
	if len(e.Headers) > maxHeaders {
		return reject("the event has %d headers; the limit is %d", len(e.Headers), maxHeaders)
	}
	if at := e.Time.UnixMilli(); !e.Time.IsZero() && (at < 0 || at > maxTimestampMs) {
		return reject("invalid event time %s: the year must be between 1970 and 10889", e.Time)
	}
	if !e.DeliverAt.IsZero() && time.Until(e.DeliverAt) > maxDeliveryDelay {
		return reject("invalid delivery time %s: it must be at most 30 days ahead", e.DeliverAt.Format(time.RFC3339))
	}
	if len(e.IdempotencyKey) > maxIdempotencyKeyBytes || !utf8.ValidString(e.IdempotencyKey) {
		return reject("invalid idempotency key %.40q: expected UTF-8 text of at most %d bytes", e.IdempotencyKey, maxIdempotencyKeyBytes)
	}
	if e.IdempotencyKey != "" && slices.ContainsFunc(e.Headers, func(header Header) bool { return !utf8.ValidString(header.Key) }) {
		return reject("invalid header name in the event with idempotency key %q: expected UTF-8 text", e.IdempotencyKey)
	}
	return nil
}

// Origin identifies the only writer of a lane: a region in one incarnation. Each restore of a region starts a new incarnation.
type Origin struct {
	Region      uint16
	Incarnation uint16
}

// Lane is the log that one origin writes for one partition of a stream. Its offsets are contiguous.
type Lane struct {
	Stream    uint64
	Partition uint32
	Origin    Origin
}

// String formats the lane as the CLI does.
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
		Message: "protocol error: " + fmt.Sprintf(format, values...),
		Advice:  "Check that the client and node versions are compatible.",
		Code:    codes.Internal,
	}
}
