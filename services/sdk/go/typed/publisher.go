package typed

import (
	"context"
	"errors"
	"time"

	meridian "meridian.internal/meridian.git/services/sdk/go"
)

// Event is an event to publish. The fields are those of [meridian.Event].
type Event[T any] struct {
	Key   []byte
	Value T
	// IsTombstone publishes a nil value instead of Value.
	IsTombstone bool
	Headers     []meridian.Header
	Time        time.Time
	Partition   *uint32

	IdempotencyKey string
	DeliverAt      time.Time
}

// PublisherOptions configures a [Publisher]. The zero value uses the defaults.
type PublisherOptions struct {
	Publisher meridian.PublisherOptions
	Schema    SerializerOptions
}

// Publisher is a [meridian.Publisher] whose events have values of type T.
type Publisher[T any] struct {
	*meridian.Publisher
	serializer *Serializer[T]
}

// NewPublisher returns a publisher for a stream. It registers the format's schema if necessary, so it fails if that is incompatible.
func NewPublisher[T any](ctx context.Context, client *meridian.Client, stream string, format Format[T], options PublisherOptions) (*Publisher[T], error) {
	if options.Schema.IsKey {
		return nil, errors.New("a typed publisher encodes values: to encode keys, use NewSerializer with IsKey")
	}
	// The stream is looked up first, so that a wrong name registers nothing.
	publisher, err := client.NewPublisher(ctx, stream, options.Publisher)
	if err != nil {
		return nil, err
	}
	serializer, err := NewSerializer(ctx, client, stream, format, options.Schema)
	if err != nil {
		return nil, errors.Join(err, publisher.Close(ctx))
	}
	return &Publisher[T]{Publisher: publisher, serializer: serializer}, nil
}

// Send encodes and queues an event, like [meridian.Publisher.Send].
func (p *Publisher[T]) Send(ctx context.Context, event Event[T]) (meridian.Delivery, error) {
	encoded := meridian.Event{
		Key: event.Key, Headers: event.Headers, Time: event.Time, Partition: event.Partition,
		IdempotencyKey: event.IdempotencyKey, DeliverAt: event.DeliverAt,
	}
	if !event.IsTombstone {
		if err := p.serializer.Serialize(&encoded, event.Value); err != nil {
			return meridian.Delivery{}, &meridian.PublishError{Err: err}
		}
	}
	return p.Publisher.Send(ctx, encoded)
}

// Publish sends an event and waits for its acknowledgement.
func (p *Publisher[T]) Publish(ctx context.Context, event Event[T]) (meridian.Ack, error) {
	delivery, err := p.Send(ctx, event)
	if err != nil {
		return meridian.Ack{}, err
	}
	return delivery.Wait(ctx)
}
