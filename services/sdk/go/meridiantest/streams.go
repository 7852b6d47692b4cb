// Stores streams, and serves publishers and consumers.

package meridiantest

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/internal/wire"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const maxPartitions = 1024

// offsets holds the next offset of each partition.
type offsets = map[uint32]uint64

type stream struct {
	id       uint64
	name     string
	settings *meridianv1.StreamSettings
	// All events by partition and offset, including the trimmed ones before earliest.
	partitions [][]*event
	earliest   offsets
	groups     map[string]*group
	// The first event of each idempotency key.
	idempotencyKeys map[string]firstEvent
}

// event is a stored event. It is never modified.
type event struct {
	*meridianv1.StoredEvent
	partition uint32
	hlc       uint64
}

func (s *stream) lane(partition uint32) *meridianv1.Lane {
	return &meridianv1.Lane{StreamId: s.id, Partition: partition, Origin: &meridianv1.Origin{Region: wire.Region}}
}

func (s *stream) position(partition uint32, offset uint64) *meridianv1.Position {
	return &meridianv1.Position{Lane: s.lane(partition), Offset: offset, Hlc: s.partitions[partition][offset].hlc, Regions: []string{regionName}}
}

func (s *stream) message() *meridianv1.Stream {
	return &meridianv1.Stream{Id: s.id, Name: &meridianv1.StreamRef{Tenant: "default", Stream: s.name}, Settings: s.settings}
}

func (s *stream) end() offsets {
	end := offsets{}
	for partition, events := range s.partitions {
		end[uint32(partition)] = uint64(len(events))
	}
	return end
}

// eventsFrom returns the retained events from a position on, in the order in which they were stored.
func (s *stream) eventsFrom(next offsets) []*event {
	var events []*event
	for partition, end := range s.end() {
		events = append(events, s.partitions[partition][min(max(next[partition], s.earliest[partition]), end):]...)
	}
	slices.SortFunc(events, func(a, b *event) int { return cmp.Compare(a.hlc, b.hlc) })
	return events
}

// consumed returns a copy of an event, as a consumer receives it.
func (s *stream) consumed(stored *event) meridian.ConsumedEvent {
	event := meridian.ConsumedEvent{
		Lane:   meridian.Lane{Stream: s.id, Partition: stored.partition, Origin: meridian.Origin{Region: wire.Region}},
		Offset: stored.GetOffset(), HLC: stored.hlc, Time: time.UnixMilli(int64(stored.GetTimestampMs())),
		Key: bytes.Clone(stored.GetKey()), Value: bytes.Clone(stored.GetValue()),
	}
	for _, header := range stored.GetHeaders() {
		event.Headers = append(event.Headers, meridian.Header{Key: header.GetKey(), Value: bytes.Clone(header.GetValue())})
	}
	return event
}

// start is a SubscribeStart or a GroupStart.
type start interface {
	GetLatest() *meridianv1.Latest
	GetTimeMs() uint64
	GetCursor() []byte
}

func (s *stream) resolve(from start) (offsets, error) {
	switch {
	case from.GetLatest() != nil:
		return s.end(), nil
	case len(from.GetCursor()) > 0:
		id, next, err := wire.DecodeCursor(from.GetCursor())
		if err != nil || id != s.id {
			return nil, rejection(meridian.ReasonBadCursor, codes.InvalidArgument, "the cursor does not belong to stream %s", s.name)
		}
		return next, nil
	}
	next := s.end()
	for _, event := range s.eventsFrom(nil) {
		if event.GetTimestampMs() >= from.GetTimeMs() {
			next[event.partition] = min(next[event.partition], event.GetOffset())
		}
	}
	return next, nil
}

func (n *node) stream(name *meridianv1.StreamRef) (*stream, error) {
	if found := n.streams[name.GetStream()]; found != nil {
		return found, nil
	}
	return nil, rejection(meridian.ReasonStreamNotFound, codes.NotFound, "stream %s does not exist", name.GetStream())
}

func (n *node) createStream(name string, settings *meridianv1.StreamSettings) (*stream, error) {
	count := settings.GetPartitions()
	if count < 1 || count > maxPartitions {
		return nil, rejection(meridian.ReasonBadPartitionCount, codes.InvalidArgument, "stream %s cannot have %d partitions: use 1 to %d", name, count, maxPartitions)
	}
	n.streams[name] = &stream{id: n.nextID(), name: name, settings: settings, partitions: make([][]*event, count), groups: map[string]*group{}}
	n.streams[name].idempotencyKeys = map[string]firstEvent{}
	return n.streams[name], nil
}

// store appends an event, and sets its offset.
func (n *node) store(s *stream, partition uint32, stored *meridianv1.StoredEvent) {
	stored.Offset = uint64(len(s.partitions[partition]))
	s.partitions[partition] = append(s.partitions[partition], &event{stored, partition, n.nextHLC()})
	n.notify()
}

func (n *node) CreateStream(_ context.Context, request *meridianv1.CreateStreamRequest) (*meridianv1.CreateStreamResponse, error) {
	name := request.GetStream().GetStream()
	if existing := n.streams[name]; existing != nil {
		if !proto.Equal(existing.settings, request.GetSettings()) {
			return nil, rejection(meridian.ReasonStreamExists, codes.AlreadyExists, "stream %s already exists with other settings", name)
		}
		return &meridianv1.CreateStreamResponse{Stream: existing.message()}, nil
	}
	created, err := n.createStream(name, request.GetSettings())
	if err != nil {
		return nil, err
	}
	return &meridianv1.CreateStreamResponse{Stream: created.message(), Created: true}, nil
}

func (n *node) GetStream(_ context.Context, request *meridianv1.GetStreamRequest) (*meridianv1.GetStreamResponse, error) {
	s, err := n.stream(request.GetStream())
	if err != nil {
		return nil, err
	}
	return &meridianv1.GetStreamResponse{Stream: s.message()}, nil
}

func (n *node) InitProducer(context.Context, *meridianv1.InitProducerRequest) (*meridianv1.InitProducerResponse, error) {
	return &meridianv1.InitProducerResponse{Id: int64(n.nextID())}, nil
}

func (n *node) PublishBatches(call grpc.BidiStreamingServer[meridianv1.PublishBatchesRequest, meridianv1.PublishBatchesResponse]) error {
	for {
		request, err := call.Recv()
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		response, err := n.publish(request)
		if err != nil {
			return err
		}
		if err := call.Send(response); err != nil {
			return err
		}
	}
}

// publish stores a batch. It needs no deduplication, because no response is ever lost.
func (n *node) publish(request *meridianv1.PublishBatchesRequest) (*meridianv1.PublishBatchesResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	response := &meridianv1.PublishBatchesResponse{RequestId: request.GetRequestId()}
	if n.publishFailure != "" {
		response.Result = &meridianv1.PublishBatchesResponse_Error{Error: n.publishError()}
		return response, nil
	}
	s, err := n.stream(request.GetStream())
	if err != nil {
		return nil, err
	}
	partition := request.GetPartition()
	if int(partition) >= len(s.partitions) {
		return nil, rejection(meridian.ReasonNoSuchPartition, codes.OutOfRange, "stream %s has no partition %d", s.name, partition)
	}
	events, err := wire.DecodeBatch(slices.Concat(request.GetBatch(), request.GetBatchWithDeliveryTimes()))
	if err != nil || len(events) == 0 {
		return nil, rejection(meridian.ReasonBadBatch, codes.InvalidArgument, "the batch is empty or malformed")
	}
	for _, event := range events {
		n.store(s, partition, event)
	}
	position := s.position(partition, events[0].GetOffset())
	response.Result = &meridianv1.PublishBatchesResponse_Published{Published: &meridianv1.PublishedBatch{First: position, Events: uint32(len(events))}}
	return response, nil
}

func (n *node) publishError() *meridianv1.Error {
	return &meridianv1.Error{Reason: n.publishFailure, Code: uint32(codes.FailedPrecondition), Message: "FailPublishes rejected the event"}
}

func (n *node) Subscribe(call grpc.BidiStreamingServer[meridianv1.SubscribeRequest, meridianv1.SubscribeResponse]) error {
	request, err := call.Recv()
	if err != nil {
		return err
	}
	start := cmp.Or(request.GetStart(), request.GetFilteredStart())
	s, next, err := n.startSubscription(start)
	if err != nil {
		return err
	}
	started := &meridianv1.SubscribeStarted{StreamId: s.id, Partitions: s.settings.GetPartitions(), Cursor: wire.EncodeCursor(s.id, next)}
	started.Filtered = start.GetFilter() != ""
	if err := call.Send(&meridianv1.SubscribeResponse{Response: &meridianv1.SubscribeResponse_Started{Started: started}}); err != nil {
		return err
	}
	for call.Context().Err() == nil {
		n.mu.Lock()
		messages, err := s.read(next, start.GetOnlyPartitions(), n.filters[start.GetFilter()])
		changed := n.changed
		n.mu.Unlock()
		if err != nil {
			return err
		}
		for _, message := range messages {
			if err := call.Send(message); err != nil {
				return err
			}
		}
		select {
		case <-changed:
		case <-call.Context().Done():
		}
	}
	return nil
}

func (n *node) startSubscription(start *meridianv1.SubscribeStart) (*stream, offsets, error) {
	if start.GetLatestByKey() {
		return nil, nil, status.Error(codes.Unimplemented, "meridiantest does not support LatestByKey: test with `meridian dev`")
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := n.checkFilter(start.GetFilter()); err != nil {
		return nil, nil, err
	}
	s, err := n.stream(start.GetStream())
	if err != nil {
		return nil, nil, err
	}
	next, err := s.resolve(start)
	return s, next, err
}

// read advances a position to the end of the given partitions, or of all. It returns the gaps and events on the way, and a mark.
func (s *stream) read(next offsets, only []uint32, filter filter) ([]*meridianv1.SubscribeResponse, error) {
	isSelected := func(partition uint32) bool { return len(only) == 0 || slices.Contains(only, partition) }
	var messages []*meridianv1.SubscribeResponse
	for _, partition := range slices.Sorted(maps.Keys(s.earliest)) {
		if isSelected(partition) && next[partition] < s.earliest[partition] {
			gap := &meridianv1.Gap{Lane: s.lane(partition), First: next[partition], Next: s.earliest[partition], Reason: "the stream was trimmed"}
			messages = append(messages, &meridianv1.SubscribeResponse{Response: &meridianv1.SubscribeResponse_Gap{Gap: gap}})
			next[partition] = gap.GetNext()
		}
	}
	for _, event := range s.eventsFrom(next) {
		if !isSelected(event.partition) {
			continue
		}
		offset, lane := event.GetOffset(), s.lane(event.partition)
		next[event.partition] = offset + 1
		isMatch, err := filter.matches(s, event)
		if err != nil {
			failure := &meridianv1.FilterFailure{Lane: lane, Offsets: []uint64{offset}, Reason: err.Error()}
			messages = append(messages, &meridianv1.SubscribeResponse{Response: &meridianv1.SubscribeResponse_FilterFailure{FilterFailure: failure}})
		}
		if err != nil || !isMatch {
			skipped := &meridianv1.Skipped{Lane: lane, First: offset, Next: offset + 1}
			messages = append(messages, &meridianv1.SubscribeResponse{Response: &meridianv1.SubscribeResponse_Skipped{Skipped: skipped}})
			continue
		}
		encoded, err := wire.EncodeBatch(event.StoredEvent)
		if err != nil {
			return nil, err
		}
		batch := &meridianv1.Batch{Lane: lane, BaseOffset: offset, FirstWanted: offset, Events: 1, Hlc: event.hlc, Batch: encoded}
		messages = append(messages, &meridianv1.SubscribeResponse{Response: &meridianv1.SubscribeResponse_Batch{Batch: batch}})
	}
	mark := &meridianv1.Mark{Cursor: wire.EncodeCursor(s.id, next), CaughtUp: true}
	return append(messages, &meridianv1.SubscribeResponse{Response: &meridianv1.SubscribeResponse_Mark{Mark: mark}}), nil
}
