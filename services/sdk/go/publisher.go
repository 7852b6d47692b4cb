// Implements the idempotent publisher: its API, partitioning and response handling.

package meridian

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	defaultBatchBytes      = 256 << 10
	maxBatchOptionBytes    = 6 << 20
	defaultMemoryBytes     = 32 << 20
	minMemoryBytes         = 4 << 20
	defaultProgressTimeout = 120 * time.Second
	// Bytes charged against the memory limit for each event, in addition to its size.
	eventOverhead = 64
	// A partition that was idle for this long starts a new session, well before the node expires the old one.
	sessionIdleTimeout = 30 * time.Minute
	maxPartitions      = 1024
	// Upper limit of RegionsWithin. A connection that has no response for longer is replaced.
	maxRegionsWait = 30 * time.Second
	// Time that a publisher waits for a deleted stream to be recreated.
	publisherRecreateTimeout = 5 * time.Second
)

// PublisherOptions configures a [Publisher]. The zero value uses the defaults.
type PublisherOptions struct {
	Codec Codec
	// BatchBytes is the maximum batch size before compression. A larger event is sent in its own batch. The default is 256 KiB.
	BatchBytes int
	// MemoryBytes limits the size of unacknowledged events. Send blocks at the limit. The default is 32 MiB, and the minimum is 4 MiB.
	MemoryBytes int
	// ProgressTimeout fails all pending events if no acknowledgement arrives for this long. The publisher remains usable. The default is
	// 2 minutes.
	ProgressTimeout time.Duration
	// Regions is the number of regions, including the origin, that must have an event on disk before it is acknowledged. 0 means only the
	// origin.
	Regions uint32
	// RegionsWithin is how long to wait for those regions. The default and maximum is 30 s. After the timeout, the event is acknowledged
	// anyway and Ack.Regions lists fewer regions: the event is stored, and replication continues. Use Client.AwaitDurable to wait longer.
	RegionsWithin time.Duration
	// RepeatElsewhere controls unacknowledged events during a failover to another region. If true, they are published again in the new
	// region, which can create duplicates. If false, they fail with PublishError.MayBeStored set. In a home stream whose tenant survives
	// the loss of a region, they are always resent, and are stored once.
	RepeatElsewhere bool
}

// Publisher publishes to one stream. It is idempotent: each event is stored once despite connection and node failures, and the events of
// a partition are stored in the order they were sent. It adapts when partitions are added or the stream is recreated.
//
// A Publisher is safe for concurrent use. Close it before the program exits, or pending events may be lost.
type Publisher struct {
	client  *Client
	stream  *meridianv1.StreamRef
	options PublisherOptions
	memory  *semaphore.Weighted
	ctx     context.Context
	stop    context.CancelFunc
	ended   chan struct{}
	// The stream's maximum event size when the publisher was created.
	eventLimit int
	// Whether the stream had regions or its own shards when the publisher was created. A failover checks the regions in any case.
	mayBeRestricted bool
	// Time without a response from the region before the publisher fails over, if the settings name several regions.
	failoverTimeout time.Duration
	// Whether a failover was lossless when the publisher was created.
	failsOverEarly bool
	// Minimum time for which sequence errors are retried.
	sequenceRetryPeriod time.Duration
	// Wakes the sender goroutine.
	wakeup chan struct{}

	mu       sync.Mutex
	streamID uint64
	lanes    []*lane
	backlog  backlog
	// Whether a PublishOnce call is in flight.
	isCalling bool
	// Whether the stream had a home when the publisher was created, or has been recreated since.
	mayHaveHome bool
	// Time of the first rejection for unavailability since the last acknowledgement or attempt to fail over.
	unavailableSince time.Time
	// Partition count used to hash keys. New partitions are included only after repartitioning.
	keyPartitions uint32
	// sticky is the partition for keyless events until its batch closes. scan is the partition at which the search for a ready batch
	// starts.
	sticky, scan int
	current      *session
	attempts     map[uint64]attempt
	requests     uint64
	// Number of events without an outcome, and the time of the last acknowledgement or of the first Send after being idle.
	pending  int64
	progress time.Time
	// Time of the last response, or of the first request after being idle.
	lastResponseAt time.Time
	// Number of consecutive retryable rejections from the current node.
	retryableErrors    int
	notFoundSince      time.Time
	lastErr            error
	isAddingPartitions bool
	pendingSwitch      *logSwitch
	failed             error
	// The last rejection from a region that is being removed, or that does not store the stream.
	excludedBy *Error
	failures   failures
	isClosing  bool
}

// attempt is an in-flight publish request.
type attempt struct {
	partition int
	batch     *batch
}

// NewPublisher looks up the stream and returns a publisher for it.
func (c *Client) NewPublisher(ctx context.Context, stream string, options PublisherOptions) (*Publisher, error) {
	if options.BatchBytes <= 0 {
		options.BatchBytes = defaultBatchBytes
	}
	options.BatchBytes = min(options.BatchBytes, maxBatchOptionBytes)
	if options.MemoryBytes <= 0 {
		options.MemoryBytes = defaultMemoryBytes
	}
	options.MemoryBytes = max(options.MemoryBytes, minMemoryBytes)
	if options.ProgressTimeout <= 0 {
		options.ProgressTimeout = defaultProgressTimeout
	}
	if options.RegionsWithin <= 0 || options.RegionsWithin > maxRegionsWait {
		options.RegionsWithin = maxRegionsWait
	}
	if _, isKnown := codecIDs[options.Codec]; !isKnown {
		return nil, settingsError("invalid PublisherOptions.Codec %d: use one of the Codec constants", options.Codec)
	}
	name, err := c.Stream(ctx, stream)
	if err != nil {
		return nil, err
	}
	row, err := meridianv1.NewStreamServiceClient(c).GetStream(ctx, &meridianv1.GetStreamRequest{Stream: name})
	if err != nil {
		return nil, err
	}
	partitions := row.GetStream().GetSettings().GetPartitions()
	if partitions == 0 || partitions > maxPartitions {
		return nil, protocolError("stream %s has %d partitions", stream, partitions)
	}
	p := &Publisher{
		client:              c,
		stream:              name,
		options:             options,
		memory:              semaphore.NewWeighted(int64(options.MemoryBytes)),
		ended:               make(chan struct{}),
		wakeup:              make(chan struct{}, 1),
		eventLimit:          eventSizeLimit(row.GetStream().GetSettings().GetLabels()),
		mayBeRestricted:     row.GetStream().GetShards() != nil || len(row.GetStream().GetRegions()) > 0,
		mayHaveHome:         row.GetStream().GetHome() != nil,
		failoverTimeout:     regionFailoverTimeout,
		failsOverEarly:      deduplicatesAcrossRegions(row.GetStream()),
		sequenceRetryPeriod: sequenceRetryPeriod,
		streamID:            row.GetStream().GetId(),
		keyPartitions:       partitions,
		attempts:            map[uint64]attempt{},
		backlog:             backlog{callEvents: maxCallEvents},
	}
	p.addPartitions(partitions)
	p.ctx, p.stop = context.WithCancel(c.ctx)
	c.tasks.Go(p.run)
	return p, nil
}

// Send queues an event and returns a [Delivery] for its acknowledgement. It blocks while the [PublisherOptions.MemoryBytes] limit is
// reached. Events sent by one goroutine keep their order within a partition. The caller may reuse the event's byte slices once Send
// returns.
func (p *Publisher) Send(ctx context.Context, event Event) (Delivery, error) {
	event.Headers = p.client.withTraceHeaders(ctx, event.Headers)
	event.setDeliveryHeader()
	if err := event.check(p.eventLimit); err != nil {
		return Delivery{}, &PublishError{Err: err}
	}
	cost := costOf(&event)
	if err := p.memory.Acquire(ctx, cost); err != nil {
		return Delivery{}, &PublishError{Err: err}
	}
	p.mu.Lock()
	delivery, isNew, err := p.push(time.Now(), &event, cost)
	p.mu.Unlock()
	if err != nil {
		p.memory.Release(cost)
		return Delivery{}, &PublishError{Err: err}
	}
	if isNew {
		p.wakeSender()
	}
	return delivery, nil
}

// Publish sends an event and waits for its acknowledgement. For high throughput, use [Publisher.Send] and wait later.
func (p *Publisher) Publish(ctx context.Context, event Event) (Ack, error) {
	delivery, err := p.Send(ctx, event)
	if err != nil {
		return Ack{}, err
	}
	return delivery.Wait(ctx)
}

// Unacknowledged returns the number of sent events that are neither acknowledged nor failed.
func (p *Publisher) Unacknowledged() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.pending
}

// costOf returns the bytes charged for an event. It is capped, so that a large event never waits for more memory than the limit.
func costOf(event *Event) int64 {
	return int64(min(event.bytes()+len(event.IdempotencyKey)+eventOverhead, minMemoryBytes))
}

// wakeSender wakes the sender goroutine without blocking.
func (p *Publisher) wakeSender() {
	select {
	case p.wakeup <- struct{}{}:
	default:
	}
}

// push queues an event, and reports whether the sender must be woken. The order of calls is the order within a partition.
func (p *Publisher) push(now time.Time, event *Event, cost int64) (delivery Delivery, isNew bool, err error) {
	if p.failed != nil {
		return Delivery{}, false, p.failed
	}
	if isFirst := len(p.backlog.events) == 0; event.IdempotencyKey != "" || !isFirst {
		delivery, isNew = p.backlog.push(event, cost), isFirst
	} else if delivery, isNew, err = p.route(now, event, cost); err != nil {
		return Delivery{}, false, err
	}
	if p.pending == 0 {
		p.progress = now
	}
	p.pending++
	return delivery, isNew, nil
}

// route assigns an event without an idempotency key to a partition, and adds it to a batch.
func (p *Publisher) route(now time.Time, event *Event, cost int64) (Delivery, bool, error) {
	index := p.sticky
	switch {
	case event.Partition != nil:
		if int(*event.Partition) >= len(p.lanes) {
			return Delivery{}, false, &Error{
				Reason:  ReasonNoSuchPartition,
				Message: fmt.Sprintf("partition %d does not exist: the stream has %d partitions, numbered from 0", *event.Partition, len(p.lanes)),
				Advice:  advice[ReasonNoSuchPartition],
				Code:    codes.OutOfRange,
			}
		}
		index = int(*event.Partition)
	case event.Key != nil:
		index = int(PartitionForKey(event.Key, p.keyPartitions))
	case p.lanes[index].isFull(event, p.options.BatchBytes):
		p.sticky = (index + 1) % len(p.lanes)
		index = p.sticky
	}
	lane := p.lanes[index]
	if !lane.hasWork() && now.Sub(lane.lastUsed) >= sessionIdleTimeout {
		lane.session = nil
	}
	delivery, isNew := lane.push(event, event.Partition != nil, cost, p.options.BatchBytes)
	return delivery, isNew, nil
}

func (p *Publisher) addPartitions(count uint32) {
	for len(p.lanes) < int(count) {
		p.lanes = append(p.lanes, &lane{})
	}
}

// nextRequest returns the next batch to send and its request. The request's Batch is nil until the batch has been encoded.
func (p *Publisher) nextRequest(now time.Time) (*meridianv1.PublishBatchesRequest, *batch, producer) {
	for step := range p.lanes {
		index := (p.scan + step) % len(p.lanes)
		lane := p.lanes[index]
		next := lane.next(now, p.current)
		if next == nil {
			continue
		}
		p.scan = (index + 1) % len(p.lanes)
		if index == p.sticky {
			p.sticky = p.scan
		}
		if len(p.attempts) == 0 {
			p.lastResponseAt = now
		}
		p.requests++
		p.attempts[p.requests] = attempt{index, next}
		durability, deadlineMs := p.options.durability()
		request := &meridianv1.PublishBatchesRequest{
			RequestId:  p.requests,
			Stream:     p.stream,
			Partition:  uint32(index),
			Durability: durability,
			DeadlineMs: deadlineMs,
			StreamId:   p.streamID,
			Batch:      next.encoded,
		}
		request.AbandonTerm = next.abandonTerm
		if next.hasKeyedEvents {
			request.Partitions = p.keyPartitions
		}
		return request, next, producer{lane.session.id, lane.session.epoch, next.sequence}
	}
	return nil, nil, producer{}
}

func (p *Publisher) needsSession() bool {
	return slices.ContainsFunc(p.lanes, func(lane *lane) bool { return lane.needsSession(p.current) })
}

// nextWakeup returns the time of the next retry or progress timeout.
func (p *Publisher) nextWakeup(now time.Time) time.Time {
	at := now.Add(time.Minute)
	if p.pending > 0 {
		at = p.progress.Add(p.options.ProgressTimeout)
	}
	if resumeAt := p.backlog.resumeAt; resumeAt.After(now) && resumeAt.Before(at) {
		at = resumeAt
	}
	for _, lane := range p.lanes {
		if lane.isPaused && lane.inFlight == 0 && lane.hasWork() && lane.resumeAt.After(now) && lane.resumeAt.Before(at) {
			at = lane.resumeAt
		}
	}
	return at
}

// checkProgress fails all pending events if ProgressTimeout has expired, and reports whether it did.
func (p *Publisher) checkProgress(now time.Time) bool {
	if p.pending == 0 || p.failed != nil || now.Sub(p.progress) < p.options.ProgressTimeout {
		return false
	}
	last := ""
	if p.lastErr != nil {
		last = p.lastErr.Error()
	}
	p.failPending(now, &Error{
		Reason:  ReasonUnreachable,
		Message: fmt.Sprintf("no acknowledgement for %.1f s with %d events pending (last error: %s)", now.Sub(p.progress).Seconds(), p.pending, last),
		Advice:  "Check that a node is running at that address and is ready.",
		Code:    codes.Unavailable,
	})
	return true
}

func (p *Publisher) onDisconnected() {
	clear(p.attempts)
	for _, lane := range p.lanes {
		lane.disconnected()
	}
	p.repartition(time.Now())
}

func (p *Publisher) onResponse(now time.Time, response *meridianv1.PublishBatchesResponse) {
	attempt, isKnown := p.attempts[response.GetRequestId()]
	if !isKnown {
		p.failAll(now, protocolError("received a response to unknown request %d", response.GetRequestId()))
		return
	}
	delete(p.attempts, response.GetRequestId())
	p.lastResponseAt = now
	p.onPartitions(now, partitionsOf(response))
	lane, batch := p.lanes[attempt.partition], attempt.batch
	lane.inFlight--
	// If the batch has failed in the meantime, the response only frees its in-flight slot.
	if batch.isSent && !batch.isDone && slices.Contains(lane.window, batch) {
		batch.isSent = false
		if published := response.GetPublished(); published != nil {
			p.onPublished(now, attempt.partition, batch, published)
		} else if response.GetError() != nil {
			p.onRejected(now, attempt.partition, batch, errorOfMessage(response.GetError()))
		} else {
			p.failAll(now, protocolError("the response has no result"))
		}
	}
	p.repartition(now)
}

func (p *Publisher) onPublished(now time.Time, partition int, batch *batch, published *meridianv1.PublishedBatch) {
	first := published.GetFirst()
	if int(first.GetLane().GetPartition()) != partition || published.GetEvents() != uint32(batch.count) {
		p.failAll(now, protocolError("a batch of %d events of partition %d was acknowledged as %d of partition %d",
			batch.count, partition, published.GetEvents(), first.GetLane().GetPartition()))
		return
	}
	p.recordAck(now)
	batch.receipt.ack = ackOf(first, published.GetDuplicate())
	p.lanes[partition].done(batch)
	p.settle(batch, nil)
	p.failRejected(now, partition)
}

func (p *Publisher) recordAck(now time.Time) {
	p.progress, p.lastErr, p.retryableErrors, p.notFoundSince, p.unavailableSince = now, nil, 0, time.Time{}, time.Time{}
}

func (p *Publisher) recordRetryable(now time.Time, err *Error) {
	if p.unavailableSince.IsZero() && err.Reason != ReasonQuotaExceeded {
		p.unavailableSince = now
	}
	p.retryableErrors++
}

// awaitsRecreation records that the stream was not found, and reports whether to keep waiting for it.
func (p *Publisher) awaitsRecreation(now time.Time) bool {
	if p.notFoundSince.IsZero() {
		p.notFoundSince = now
	}
	return now.Sub(p.notFoundSince) < publisherRecreateTimeout
}

func (p *Publisher) onRejected(now time.Time, partition int, batch *batch, err *Error) {
	lane := p.lanes[partition]
	switch {
	case err.Reason == ReasonStreamRecreated:
		// This attempt stored nothing, so it does not count.
		batch.tries--
		if isLagging := p.onRecreated(now, err); isLagging && !lane.isLeaving {
			p.scheduleRetry(now, lane, err)
		}
	case err.Reason == ReasonStreamNotFound:
		batch.tries--
		if p.awaitsRecreation(now) {
			p.scheduleRetry(now, lane, err)
			return
		}
		for index := range p.lanes {
			p.failPartition(now, index, err)
		}
	case err.excludesRegion():
		p.onExcluded(now, batch, err)
	case err.isRetryable():
		p.recordRetryable(now, err)
		lane.sequenceErrors = 0
		p.scheduleRetry(now, lane, err)
	case isSequenceError(err.Reason):
		batch.tries--
		p.onSequenceError(now, partition, batch, err)
	case err.Reason == ReasonPartitionsChanged && (p.isAddingPartitions || p.pendingSwitch != nil):
		if term, _ := strconv.ParseUint(err.Details["abandon_term"], 10, 32); term > 0 {
			lane.abandon(now, batch, uint32(term))
		} else {
			lane.markForRepartition(batch)
		}
	default:
		if batch.hasDeliveryTimes && err.Reason == ReasonBadBatch && err.invalidEvent(int(batch.count)) < 0 {
			err.Message += " (the batch has delivery times, which nodes before release 0.4.0 refuse: upgrade them)"
		}
		batch.rejection = rejectionError(batch.tries, err)
		p.failRejected(now, partition)
	}
}

// onSequenceError handles a node that expects another sequence number or has forgotten the producer. The attempt stored nothing.
func (p *Publisher) onSequenceError(now time.Time, partition int, batch *batch, err *Error) {
	lane := p.lanes[partition]
	switch {
	case !batch.wasFirstInWindow:
		// The preceding batch was rejected and will be resent first. If that batch starts the session, the node does not know the session
		// yet.
		lane.resendAt(now)
	case lane.shouldRetrySequence(now, p.sequenceRetryPeriod):
		p.retryableErrors++
		p.scheduleRetry(now, lane, err)
	default:
		p.failInDoubt(lane.renew(now), err)
	}
}

// failInDoubt fails batches that have an unanswered attempt whose outcome can no longer be determined.
func (p *Publisher) failInDoubt(batches []*batch, err error) {
	for _, batch := range batches {
		p.settle(batch, &PublishError{MayBeStored: true, Err: err})
	}
}

// scheduleRetry resends a partition's batches after a backoff.
func (p *Publisher) scheduleRetry(now time.Time, lane *lane, err *Error) {
	wait := backoff{tries: lane.rejections}
	lane.resendAt(now.Add(max(wait.next(), err.RetryAfter)))
	lane.rejections++
	p.lastErr = err
}

// failRejected handles a partition whose oldest batch was rejected. Unless the cause is a single event, all its pending batches fail.
func (p *Publisher) failRejected(now time.Time, partition int) {
	lane := p.lanes[partition]
	if window := lane.window; len(window) > 0 && window[0].rejection != nil && !p.failViolation(now, lane) {
		p.failPartition(now, partition, window[0].rejection)
	}
}

// failPartition fails all pending batches of a partition. MayBeStored depends on whether each batch was sent.
func (p *Publisher) failPartition(now time.Time, partition int, err error) {
	var first *PublishError
	for position, batch := range p.lanes[partition].takeAll(now) {
		mayBeStored := batch.tries > 0
		if position == 0 {
			if !errors.As(err, &first) {
				first = &PublishError{MayBeStored: mayBeStored, Err: err}
			}
			p.settle(batch, first)
			continue
		}
		// A node accepts no sequence number after one that it rejected.
		p.settle(batch, &PublishError{MayBeStored: mayBeStored && first.MayBeStored, Err: abandonedError(first.Err)})
	}
}

// failPending fails all pending events. Later events are published under new sessions.
func (p *Publisher) failPending(now time.Time, err error) {
	for _, lane := range p.lanes {
		for _, batch := range lane.takeAll(now) {
			p.settle(batch, &PublishError{MayBeStored: batch.tries > 0, Err: err})
		}
	}
	p.failBacklog(err, false)
	p.repartition(now)
}

// failAll stops the publisher permanently: all pending and future events fail.
func (p *Publisher) failAll(now time.Time, err error) {
	if p.failed != nil {
		return
	}
	p.failed = err
	p.failPending(now, err)
	clear(p.attempts)
	p.stop()
}

// settle completes the deliveries of a batch and releases its memory.
func (p *Publisher) settle(batch *batch, err *PublishError) {
	if err != nil {
		p.failures.add(p, batch.receipt, batch.count, err)
	}
	close(batch.receipt.settled)
	p.memory.Release(batch.cost)
	p.pending -= int64(batch.count)
}
