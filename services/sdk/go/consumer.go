// Reads a stream through a subscription, and resumes it after failures.

package meridian

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	defaultCreditBytes = 8 << 20
	defaultTimeout     = 120 * time.Second
	// Time that a consumer waits for a deleted stream to be recreated.
	consumerRecreateTimeout = 2 * time.Second
	// Minimum delay before resubscribing after damaged data. A repair takes a moment, and subscribing is expensive.
	damagedRetryInterval = 500 * time.Millisecond
)

// Start is the position at which a consumer starts reading. The zero value is the earliest event stored in the region.
type Start struct {
	isEnd  bool
	time   time.Time
	cursor Cursor
}

// FromStart starts at the earliest event stored in the region.
func FromStart() Start { return Start{} }

// FromEnd starts at the end of the stream, so only new events are delivered.
func FromEnd() Start { return Start{isEnd: true} }

// FromTime delivers only events with this timestamp or a later one, regardless of their region and arrival time.
func FromTime(first time.Time) Start { return Start{time: first} }

// FromCursor resumes from a cursor, which may come from any region. An empty cursor is the same as [FromStart].
func FromCursor(cursor Cursor) Start { return Start{cursor: cursor} }

// ConsumerOptions configures a [Consumer]. The zero value uses the defaults.
type ConsumerOptions struct {
	From Start
	// NotBefore filters out events with an earlier timestamp. A cursor does not record this filter: when you resume a consumer that
	// started with FromTime, set NotBefore to the same time.
	NotBefore time.Time
	// LatestByKey delivers only the latest stored event of each key, and then follows new events. An event with a nil Value deletes its
	// key. Either start from the beginning with an empty table, or resume from the cursor of a LatestByKey consumer with that consumer's
	// table.
	LatestByKey bool
	// UntilCaughtUp ends the iteration once all events stored in the region have been delivered.
	UntilCaughtUp bool
	// CreditBytes is the flow-control window: the maximum number of bytes in flight. The default is 8 MiB.
	CreditBytes int
	// Timeout is how long the consumer retries while no node is reachable. The default is 2 minutes.
	Timeout time.Duration
	// OnGap determines what happens when events are missing. The default is GapReport.
	OnGap GapPolicy
	// Filter is a CEL expression, such as `headers.type == "refund" && value.amount > 100`. The node sends only the events that match. A
	// cursor does not record the filter, so set it again when you resume. See also [Consumer.OnFilterFailure].
	Filter string
}

// ConsumedEvent is an event with its position in the stream. The caller may retain its byte slices.
type ConsumedEvent struct {
	Lane   Lane
	Offset uint64
	// HLC is the hybrid logical clock value of the event's batch: Unix milliseconds in the high 48 bits, a counter in the low 16.
	HLC     uint64
	Time    time.Time
	Key     []byte
	Value   []byte
	Headers []Header

	streamOffsetDelta *uint64
}

// StreamOffset returns the event's position in its partition, which is the same in every region and equals its Kafka offset. Only the events
// of home streams and ordered streams have one, and a queue's jobs do not.
func (e ConsumedEvent) StreamOffset() (offset uint64, ok bool) {
	if e.streamOffsetDelta == nil {
		return 0, false
	}
	return e.Offset + *e.streamOffsetDelta, true
}

// Consumer reads one stream from a single region. It delivers the events of all regions once each, in order within each lane. A Consumer
// is not safe for concurrent use.
type Consumer struct {
	client   *Client
	name     string
	stream   *meridianv1.StreamRef
	options  ConsumerOptions
	progress readProgress
	// Partitions to read, or nil for all.
	partitionFilter map[uint32]bool
	// The stream's partition count when a group assigned them. The server sends no more events once the stream has more.
	assignedStreamPartitions uint32
	// A group member shares these with its successive consumers.
	stalls         *stallReporter
	filterFailures *filterFailureReporter
	// Nil unless BeforeDelivery was called.
	beforeDelivery DeliveryHook
	// If not nil, receives a lane's position after offsets that have no event to deliver, such as transaction markers.
	onSkipped func(lane Lane, next uint64)
	// The gap at which GapStop has stopped the consumer, or nil.
	stoppedAt *Gap
	// From the last SubscribeStarted.
	initialPurgeGeneration uint64
}

// DeliveryHook prepares an event for delivery, for example by fetching its schema. If it returns an error, Events yields that error and
// ends. The event does not count as delivered, so the next call of Events starts with it.
type DeliveryHook func(ctx context.Context, event ConsumedEvent) error

// BeforeDelivery sets a hook that [Consumer.Events] calls for each event, before the cursor moves past that event.
func (c *Consumer) BeforeDelivery(hook DeliveryHook) { c.beforeDelivery = hook }

// isExcluded applies the partition filter on the client: older nodes ignore the filter, and cursors cover all partitions.
func (c *Consumer) isExcluded(partition uint32) bool {
	return c.partitionFilter != nil && !c.partitionFilter[partition]
}

// NewConsumer creates a consumer of a stream. It does not connect until you iterate over [Consumer.Events].
func (c *Client) NewConsumer(stream string, options ConsumerOptions) (*Consumer, error) {
	if err := options.OnGap.check("ConsumerOptions"); err != nil {
		return nil, err
	}
	if options.CreditBytes <= 0 {
		options.CreditBytes = defaultCreditBytes
	}
	if options.Timeout <= 0 {
		options.Timeout = defaultTimeout
	}
	if options.NotBefore.IsZero() {
		options.NotBefore = options.From.time
	}
	consumer := &Consumer{client: c, name: stream, options: options, stalls: &stallReporter{}, filterFailures: &filterFailureReporter{}}
	consumer.progress.startsMidStream = options.From.isEnd || !options.From.time.IsZero()
	if options.From.cursor != "" {
		bytes, err := options.From.cursor.Bytes()
		if err != nil {
			return nil, err
		}
		if consumer.progress.pos, err = readPosition(bytes); err != nil {
			return nil, err
		}
	}
	return consumer, nil
}

// Cursor returns the position after the last event that Events delivered. Store it together with the result of processing that event, and
// pass it to [FromCursor] to resume in any region. It is empty until the start position is known.
func (c *Consumer) Cursor() Cursor {
	if c.progress.pos == nil {
		return ""
	}
	return c.progress.pos.cursor()
}

// errCaughtUp ends an UntilCaughtUp subscription that has delivered all stored events.
var errCaughtUp = errors.New("caught up")

// Events returns an iterator over the stream's events. If the connection breaks, the consumer resumes on another node, or in another
// region if the settings name several.
//
// Any error ends the iteration, except a [*Gap] under [GapReport]. When the context ends, the iterator yields the context's error. Calling
// Events again resumes after the last delivered event, so a context with a timeout limits one wait.
func (c *Consumer) Events(ctx context.Context) iter.Seq2[ConsumedEvent, error] {
	return func(yield func(ConsumedEvent, error) bool) {
		if c.stoppedAt != nil {
			yield(ConsumedEvent{}, c.stoppedAt)
			return
		}
		var failingSince, damagedSince time.Time
		wait := backoff{}
		for {
			subscription := &subscription{consumer: c, caller: ctx, yield: yield}
			err := subscription.run(ctx)
			if subscription.isStopped || errors.Is(err, errCaughtUp) {
				return
			}
			if ctx.Err() != nil {
				yield(ConsumedEvent{}, ctx.Err())
				return
			}
			now := time.Now()
			if subscription.hasResponse {
				failingSince, wait = time.Time{}, backoff{}
			}
			if errors.Is(err, errZoneNodeFound) {
				continue
			}
			if failingSince.IsZero() {
				failingSince = now
			}
			failingFor := now.Sub(failingSince)
			last := c.client.handleError(subscription.node, errorOf(err, nil), subscription.sentKey)
			if !subscription.hasResponse {
				last = c.explainForeignCursor(ctx, c.explainRefusedFilter(ctx, subscription.node, last))
			}
			retry := last.isRetryable()
			pause := max(wait.next(), last.RetryAfter)
			switch {
			case last.Reason == ReasonDamaged && last != subscription.localErr:
				// The node will repair the data soon, or another node has it intact. Subscribing succeeds meanwhile, so this needs its own
				// timer.
				if damagedSince.IsZero() || subscription.hasDelivered {
					damagedSince = now
				}
				retry = now.Sub(damagedSince) < c.options.Timeout
				pause = max(pause, damagedRetryInterval)
				c.client.nodes.recordFailure(subscription.node, last)
			case last.Reason == ReasonStreamNotFound && c.progress.pos != nil:
				retry = failingFor < min(consumerRecreateTimeout, c.options.Timeout)
			}
			if trustErr := c.client.nodes.trustError(); trustErr != nil {
				last, retry = trustErr, false
			}
			if retry && failingFor >= c.options.Timeout {
				last, retry = unreachableError(c.client.nodes.String(), failingFor, last), false
			}
			if !retry {
				yield(ConsumedEvent{}, last)
				return
			}
			c.client.zone.recordFailure(subscription.node, last)
			sleep(ctx, min(pause, max(c.options.Timeout-failingFor, time.Millisecond)))
		}
	}
}

// explainForeignCursor returns a clearer error if the start cursor belongs to another stream. A node compares only stream IDs: it mistakes
// an older stream for this one before it was recreated, and a newer stream for one that it has not seen yet.
func (c *Consumer) explainForeignCursor(ctx context.Context, rejection *Error) *Error {
	if c.options.From.cursor == "" || rejection.Reason != ReasonStreamNotFound && rejection.Reason != ReasonStreamRecreated {
		return rejection
	}
	streams := meridianv1.NewStreamServiceClient(c.client)
	current, err := streams.GetStream(ctx, &meridianv1.GetStreamRequest{Stream: c.stream})
	cursorStream, id := c.progress.pos.stream, current.GetStream().GetId()
	if err != nil || cursorStream == id {
		return rejection
	}
	owner := ""
	for page := ""; owner == ""; {
		listing, err := streams.ListStreams(ctx, &meridianv1.ListStreamsRequest{Tenant: c.stream.GetTenant(), PageToken: page})
		if err != nil {
			break
		}
		for _, stream := range listing.GetStreams() {
			if stream.GetId() == cursorStream {
				owner = stream.GetName().GetStream()
			}
		}
		if page = listing.GetNextPageToken(); page == "" {
			break
		}
	}
	if owner == "" {
		if cursorStream < id {
			return rejection
		}
		owner = "<unknown>"
	}
	return &Error{
		Reason:  ReasonBadCursor,
		Message: fmt.Sprintf("the cursor belongs to stream %s (id %d), not to %s (id %d)", owner, cursorStream, c.name, id),
		Advice:  advice[ReasonBadCursor],
		Code:    codes.InvalidArgument,
	}
}

// subscription is one Subscribe call of a consumer, on its own connection.
type subscription struct {
	consumer *Consumer
	// The context of Events, which stays valid if the connection breaks.
	caller  context.Context
	yield   func(ConsumedEvent, error) bool
	node    *node
	sentKey string
	// Flow-control credit, in bytes, that has been used and not yet returned to the node.
	consumedCredit uint64
	// True once the application has left the Events loop.
	isStopped    bool
	hasResponse  bool
	hasDelivered bool
	// The error, if the client detected it rather than the node.
	localErr *Error
}

func (s *subscription) run(ctx context.Context) error {
	c := s.consumer
	s.node, s.sentKey = c.client.pickReadNode(ctx), c.client.key.current()
	if c.stream == nil {
		stream, err := c.client.Stream(ctx, c.name)
		if err != nil {
			return err
		}
		c.stream = stream
	}
	start, err := s.start()
	if err != nil {
		return err
	}
	// The HTTP/2 window covers all granted credit, so a slow application never ties up the node's memory.
	connection, err := c.client.newConnection(s.node.endpoint, int32(min(2*c.options.CreditBytes+maxMessageBytes, 1<<30)))
	if err != nil {
		return err
	}
	defer connection.Close()
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	stop := context.AfterFunc(c.client.ctx, func() { abort(errClosed) })
	defer stop()
	var lastActivity atomic.Int64
	lastActivity.Store(time.Now().UnixNano())
	watchdog := c.client.startWatchdog(ctx, connection, func() time.Time { return time.Unix(0, lastActivity.Load()) }, abort)
	defer watchdog.Stop()

	streamError := func(err error, trailer func() *Error) error {
		if cause := context.Cause(ctx); errors.Is(cause, errUnresponsive) || errors.Is(cause, errClosed) {
			return cause
		}
		if err == io.EOF {
			return &Error{Reason: ReasonUnreachable, Message: "the node closed the subscription", Code: codes.Unavailable}
		}
		return trailer()
	}
	stream, err := meridianv1.NewEventServiceClient(connection).Subscribe(ctx)
	if err != nil {
		return streamError(err, func() *Error { return errorOf(err, nil) })
	}
	first := &meridianv1.SubscribeRequest{Request: &meridianv1.SubscribeRequest_Start{Start: start}}
	if start.GetFilter() != "" {
		first.Request = &meridianv1.SubscribeRequest_FilteredStart{FilteredStart: start}
	}
	// If Send fails, Recv returns the error.
	_ = stream.Send(first)
	for {
		message, err := stream.Recv()
		if err != nil {
			return streamError(err, func() *Error { return errorOf(err, stream.Trailer()) })
		}
		lastActivity.Store(time.Now().UnixNano())
		if !s.hasResponse {
			s.hasResponse = true
			c.client.recordSuccess(s.node)
		}
		if err := s.handleMessage(message); err != nil {
			return err
		}
		if s.isStopped {
			return nil
		}
		// A latest-by-key subscription stays where it is, because another node would repeat its scan.
		if !s.node.isZoneNode && !c.options.LatestByKey && c.client.zoneNode() != nil {
			return errZoneNodeFound
		}
		if s.consumedCredit >= uint64(c.options.CreditBytes+3)/4 {
			credit := &meridianv1.Credit{Bytes: s.consumedCredit}
			_ = stream.Send(&meridianv1.SubscribeRequest{Request: &meridianv1.SubscribeRequest_Credit{Credit: credit}})
			s.consumedCredit = 0
		}
		// Do not count the application's processing time as inactivity of the node.
		lastActivity.Store(time.Now().UnixNano())
	}
}

func (s *subscription) start() (*meridianv1.SubscribeStart, error) {
	c := s.consumer
	start := &meridianv1.SubscribeStart{
		Stream: c.stream, CreditBytes: uint64(c.options.CreditBytes), MaxMessageBytes: maxMessageBytes, LatestByKey: c.options.LatestByKey,
		OnlyPartitions: slices.Sorted(maps.Keys(c.partitionFilter)), AssignedStreamPartitions: c.assignedStreamPartitions,
		Filter: c.options.Filter,
	}
	var notBefore uint64
	if !c.options.NotBefore.IsZero() {
		notBefore = uint64(max(c.options.NotBefore.UnixMilli(), 0))
		start.NotBeforeMs = &notBefore
	}
	switch {
	case c.progress.pos != nil:
		start.StreamId = c.progress.pos.stream
		start.AcceptsTranslatedCursor = true
		start.InitialPurgeGeneration = c.initialPurgeGeneration
		start.From = &meridianv1.SubscribeStart_Cursor{Cursor: c.progress.pos.bytes()}
	case c.options.From.isEnd:
		start.From = &meridianv1.SubscribeStart_Latest{Latest: &meridianv1.Latest{}}
	case start.NotBeforeMs != nil:
		// The node looks up the offsets for the timestamp.
		start.From = &meridianv1.SubscribeStart_TimeMs{TimeMs: notBefore}
		c.progress.startsMidStream = true
	default:
		start.From = &meridianv1.SubscribeStart_Earliest{Earliest: &meridianv1.Earliest{}}
	}
	return start, nil
}

func (s *subscription) handleMessage(message *meridianv1.SubscribeResponse) error {
	progress := &s.consumer.progress
	switch {
	case message.GetStarted() != nil:
		started := message.GetStarted()
		if s.consumer.options.LatestByKey && !started.GetLatestByKey() {
			return s.recordLocalError(&Error{
				Reason:  ReasonVersionUnsupported,
				Message: "the node runs an older version that does not support LatestByKey",
				Advice:  "Upgrade the node, or read without LatestByKey.",
				Code:    codes.FailedPrecondition,
			})
		}
		pos, err := readPosition(started.GetCursor())
		if err != nil {
			return err
		}
		s.consumer.initialPurgeGeneration = started.GetInitialPurgeGeneration()
		if started.GetCursorTranslated() {
			progress.pos = pos
		}
		return s.recordLocalError(progress.onStarted(started.GetStreamId(), pos))
	case message.GetBatch() != nil:
		return s.handleBatch(message.GetBatch())
	case message.GetGap() != nil:
		gap := message.GetGap()
		lane := laneOf(gap.GetLane())
		if s.consumer.isExcluded(lane.Partition) {
			return nil
		}
		first, isNew, err := progress.onGap(lane, gap.GetFirst(), gap.GetNext())
		if isNew {
			s.handleGap(&Gap{Lane: lane, First: first, Next: gap.GetNext(), Reason: gap.GetReason()})
		}
		return s.recordLocalError(err)
	case message.GetSkipped() != nil:
		skipped := message.GetSkipped()
		lane := laneOf(skipped.GetLane())
		if s.consumer.isExcluded(lane.Partition) {
			return nil
		}
		_, isNew, err := progress.onGap(lane, skipped.GetFirst(), skipped.GetNext())
		if isNew && s.consumer.onSkipped != nil {
			s.consumer.onSkipped(lane, skipped.GetNext())
		}
		return s.recordLocalError(err)
	case message.GetFilterFailure() != nil:
		s.consumer.reportFilterFailure(message.GetFilterFailure())
	case message.GetMark() != nil:
		pos, err := readPosition(message.GetMark().GetCursor())
		if err != nil {
			return err
		}
		maps.DeleteFunc(pos.next, func(lane laneKey, _ uint64) bool { return s.consumer.isExcluded(lane.partition) })
		if err := progress.onMark(pos); err != nil {
			return s.recordLocalError(err)
		}
		s.consumer.stalls.reportMark(message.GetMark())
		if message.GetMark().GetCaughtUp() && s.consumer.options.UntilCaughtUp {
			return errCaughtUp
		}
	}
	// Ignore unknown message types from newer nodes.
	return nil
}

// handleGap applies the gap policy to a gap that the position has just passed.
func (s *subscription) handleGap(gap *Gap) {
	switch c := s.consumer; c.options.OnGap {
	case GapSkip:
		gap.logSkipped(c.name)
	case GapStop:
		c.progress.advance(gap.Lane, gap.First)
		c.stoppedAt, s.isStopped = gap, true
		s.yield(ConsumedEvent{}, gap)
	default:
		s.isStopped = !s.yield(ConsumedEvent{}, gap)
	}
}

// recordLocalError marks an error as detected by the client, so it is not retried on another node.
func (s *subscription) recordLocalError(err *Error) error {
	if err == nil {
		return nil
	}
	s.localErr = err
	return err
}

func (s *subscription) handleBatch(batch *meridianv1.Batch) error {
	progress := &s.consumer.progress
	lane := laneOf(batch.GetLane())
	s.consumedCredit += uint64(len(batch.GetBatch()))
	if s.consumer.isExcluded(lane.Partition) {
		return nil
	}
	first, isNew, failed := progress.admit(lane, batch.GetBaseOffset(), batch.GetEvents(), batch.GetFirstWanted())
	if failed != nil || !isNew {
		return s.recordLocalError(failed)
	}
	damaged := func(err error) error {
		return s.recordLocalError(&Error{
			Reason:  ReasonDamaged,
			Message: fmt.Sprintf("the batch at offset %d of lane %s is corrupt: %v", batch.GetBaseOffset(), lane, err),
			Advice:  "Run `meridian verify`.",
			Code:    codes.DataLoss,
		})
	}
	events, err := readBatch(batch.GetBatch())
	if err != nil {
		return damaged(err)
	}
	// With a filter, the batch omits the events that do not match.
	isFiltered := s.consumer.options.Filter != "" && uint32(events.count) < batch.GetEvents()
	if events.base != batch.GetBaseOffset() || uint32(events.count) != batch.GetEvents() && !isFiltered {
		return s.recordLocalError(protocolError("expected a batch of %d events at offset %d of lane %s, got %d events at offset %d", batch.GetEvents(), batch.GetBaseOffset(), lane, events.count, events.base))
	}
	notBefore, streamOffsetDelta := s.consumer.options.NotBefore, batch.StreamOffsetDelta
	for {
		event, offset, ok, err := events.next()
		if err != nil {
			return damaged(err)
		}
		if !ok {
			return nil
		}
		if offset < first {
			continue
		}
		// Nodes send whole batches, and the events in a batch are not sorted by time.
		if !notBefore.IsZero() && event.Time.UnixMilli() < notBefore.UnixMilli() {
			progress.advance(lane, offset+1)
			continue
		}
		consumed := ConsumedEvent{
			Lane: lane, Offset: offset, HLC: batch.GetHlc(), Time: event.Time, Key: event.Key, Value: event.Value, Headers: event.Headers,
			streamOffsetDelta: streamOffsetDelta,
		}
		if hook := s.consumer.beforeDelivery; hook != nil {
			if err := hook(s.caller, consumed); err != nil {
				s.isStopped = true
				s.yield(ConsumedEvent{}, err)
				return nil
			}
		}
		progress.advance(lane, offset+1)
		s.hasDelivered = true
		if !s.yield(consumed, nil) {
			s.isStopped = true
			return nil
		}
	}
}
