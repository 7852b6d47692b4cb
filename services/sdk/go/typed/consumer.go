package typed

import (
	"context"
	"iter"

	meridian "meridian.internal/meridian.git/services/sdk/go"
)

// ConsumedEvent is an event with its decoded value. The embedded event has the encoded value.
type ConsumedEvent[T any] struct {
	meridian.ConsumedEvent
	// Value is the zero value for a tombstone.
	Value       T
	IsTombstone bool
}

// GroupEvent is an event of a consumer group with its decoded value. Pass the embedded event to CommitEvent.
type GroupEvent[T any] struct {
	meridian.GroupEvent
	// Value is the zero value for a tombstone.
	Value       T
	IsTombstone bool
}

// ConsumerOptions configures a [Consumer]. The zero value uses the defaults.
type ConsumerOptions struct {
	Consumer meridian.ConsumerOptions
	// Subject is described in [DeserializerOptions].
	Subject string
}

// GroupOptions configures a [GroupConsumer]. The zero value uses the defaults.
type GroupOptions struct {
	Group meridian.GroupOptions
	// Subject is described in [DeserializerOptions].
	Subject string
}

// nextValue decodes each event before it counts as delivered, so that a failure to fetch its schema cannot skip the event.
type nextValue[T any] struct {
	deserializer *Deserializer[T]
	value        T
	// A *DecodeError, or nil.
	err error
}

func (n *nextValue[T]) decode(ctx context.Context, event meridian.ConsumedEvent) error {
	if n.value, n.err = n.deserializer.Deserialize(ctx, event); isDecodeError(n.err) {
		return nil
	}
	return n.err
}

// Consumer is a [meridian.Consumer] whose events have values of type T.
type Consumer[T any] struct {
	*meridian.Consumer
	next *nextValue[T]
}

// NewConsumer creates a consumer of a stream. It does not connect until you iterate over [Consumer.Events].
func NewConsumer[T any](client *meridian.Client, stream string, format Format[T], options ConsumerOptions) (*Consumer[T], error) {
	deserializer, err := NewDeserializer(client, stream, format, DeserializerOptions{Subject: options.Subject})
	if err != nil {
		return nil, err
	}
	consumer, err := client.NewConsumer(stream, options.Consumer)
	if err != nil {
		return nil, err
	}
	next := &nextValue[T]{deserializer: deserializer}
	consumer.BeforeDelivery(next.decode)
	return &Consumer[T]{Consumer: consumer, next: next}, nil
}

// Events is like [meridian.Consumer.Events]. It yields a [*DecodeError] for an event that cannot be decoded, and then continues.
func (c *Consumer[T]) Events(ctx context.Context) iter.Seq2[ConsumedEvent[T], error] {
	return func(yield func(ConsumedEvent[T], error) bool) {
		for event, err := range c.Consumer.Events(ctx) {
			decoded := ConsumedEvent[T]{ConsumedEvent: event}
			if err == nil {
				decoded.Value, decoded.IsTombstone, err = c.next.value, event.Value == nil, c.next.err
			}
			if !yield(decoded, err) {
				return
			}
		}
	}
}

// GroupConsumer is a [meridian.GroupConsumer] whose events have values of type T.
type GroupConsumer[T any] struct {
	*meridian.GroupConsumer
	next *nextValue[T]
}

// NewGroupConsumer creates a member of a consumer group. The member joins when you iterate over [GroupConsumer.Events].
func NewGroupConsumer[T any](client *meridian.Client, stream, group string, format Format[T], options GroupOptions) (*GroupConsumer[T], error) {
	deserializer, err := NewDeserializer(client, stream, format, DeserializerOptions{Subject: options.Subject})
	if err != nil {
		return nil, err
	}
	consumer, err := client.NewGroupConsumer(stream, group, options.Group)
	if err != nil {
		return nil, err
	}
	next := &nextValue[T]{deserializer: deserializer}
	consumer.BeforeDelivery(next.decode)
	return &GroupConsumer[T]{GroupConsumer: consumer, next: next}, nil
}

// Events is like [meridian.GroupConsumer.Events]. It yields a [*DecodeError] for an event that cannot be decoded. If the loop continues,
// that event counts as processed.
func (g *GroupConsumer[T]) Events(ctx context.Context) iter.Seq2[GroupEvent[T], error] {
	return func(yield func(GroupEvent[T], error) bool) {
		for event, err := range g.GroupConsumer.Events(ctx) {
			decoded := GroupEvent[T]{GroupEvent: event}
			if err == nil {
				decoded.Value, decoded.IsTombstone, err = g.next.value, event.Value == nil, g.next.err
			}
			if !yield(decoded, err) {
				return
			}
		}
	}
}
