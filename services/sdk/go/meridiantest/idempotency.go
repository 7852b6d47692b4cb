// Stores events with idempotency keys once.

package meridiantest

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// A repeat may differ from the first event in these headers.
var perAttemptHeaders = []string{"traceparent", "tracestate", "ce_time", deliverAtHeader}

// firstEvent is the event that was stored under an idempotency key.
type firstEvent struct {
	// The fields that a repeat must have.
	content  *meridianv1.Event
	position *meridianv1.Position
}

func (n *node) PublishOnce(_ context.Context, request *meridianv1.PublishOnceRequest) (*meridianv1.PublishResponse, error) {
	s, err := n.stream(request.GetStream())
	if err != nil {
		return nil, err
	}
	response := &meridianv1.PublishResponse{}
	for _, event := range request.GetEvents() {
		_, isDuplicate := s.idempotencyKeys[event.GetIdempotencyKey()]
		result := &meridianv1.EventResult{}
		if position, failure := n.storeOnce(s, event.GetIdempotencyKey(), event.GetEvent()); failure != nil {
			result.Result = &meridianv1.EventResult_Error{Error: failure}
		} else {
			result.Result, result.Duplicate = &meridianv1.EventResult_Position{Position: position}, isDuplicate
		}
		response.Results = append(response.Results, result)
	}
	return response, nil
}

func (n *node) storeOnce(s *stream, key string, event *meridianv1.Event) (*meridianv1.Position, *meridianv1.Error) {
	if n.publishFailure != "" {
		return nil, n.publishError()
	}
	content := proto.CloneOf(event)
	content.TimestampMs = nil
	content.Headers = slices.DeleteFunc(content.Headers, func(h *meridianv1.Header) bool { return slices.Contains(perAttemptHeaders, h.GetKey()) })
	if first, isKnown := s.idempotencyKeys[key]; isKnown {
		if proto.Equal(first.content, content) {
			return first.position, nil
		}
		return nil, &meridianv1.Error{
			Reason: meridian.ReasonInvalidArgument, Code: uint32(codes.InvalidArgument), Metadata: map[string]string{"cause": "idempotency_key_reused"},
			Message: fmt.Sprintf("idempotency key %q was used for an event with other content: use a new key", key),
		}
	}
	partition, count := event.GetPartition(), uint32(len(s.partitions))
	if event.Partition == nil && event.Key != nil {
		partition = meridian.PartitionForKey(event.GetKey(), count)
	} else if event.Partition == nil {
		partition = uint32(len(s.idempotencyKeys)) % count
	}
	if partition >= count {
		message := fmt.Sprintf("stream %s has no partition %d", s.name, partition)
		return nil, &meridianv1.Error{Reason: meridian.ReasonNoSuchPartition, Code: uint32(codes.OutOfRange), Message: message}
	}
	stored := &meridianv1.StoredEvent{TimestampMs: event.GetTimestampMs(), Key: event.GetKey(), Value: event.GetValue(), Headers: event.GetHeaders()}
	n.store(s, partition, stored)
	s.idempotencyKeys[key] = firstEvent{content, s.position(partition, stored.GetOffset())}
	return s.idempotencyKeys[key].position, nil
}
