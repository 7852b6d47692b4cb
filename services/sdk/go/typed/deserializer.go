// Decodes payloads with the schemas that their IDs name.

package typed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// A deserializer empties its cache when it holds this many writer schemas.
const maxCachedSchemas = 1000

// DecodeError reports an event that cannot be decoded, so that retrying does not help. Events yields it as an error. Continue the loop
// to skip the event.
type DecodeError struct {
	Event meridian.ConsumedEvent
	Err   error
}

func (e *DecodeError) Error() string {
	return fmt.Sprintf("cannot decode the event at offset %d of lane %s: %v", e.Event.Offset, e.Event.Lane, e.Err)
}

// Unwrap returns the cause.
func (e *DecodeError) Unwrap() error { return e.Err }

// DeserializerOptions configures a [Deserializer]. The zero value uses the defaults.
type DeserializerOptions struct {
	// Subject selects the context in which schema IDs are looked up, as in ":.staging:orders-value". It defaults to STREAM-value, or to
	// STREAM-key for keys.
	Subject string
	// IsKey deserializes keys instead of values.
	IsKey bool
}

// Deserializer decodes the values or the keys of a stream's events. It fetches each writer schema once, and is safe for concurrent use.
type Deserializer[T any] struct {
	client  *meridian.Client
	format  Format[T]
	schema  Schema
	options DeserializerOptions

	mu      sync.Mutex
	writers map[schemaID]*writer[T]
}

// writer is a schema with which events were written.
type writer[T any] struct {
	decode func([]byte) (T, error)
	// For Protobuf, the position of T's message in the schema.
	indexes []int64
	// Why no payload of this schema can be decoded as a T.
	err error
}

// NewDeserializer returns a deserializer. It does not contact the cluster until it needs a schema.
func NewDeserializer[T any](client *meridian.Client, stream string, format Format[T], options DeserializerOptions) (*Deserializer[T], error) {
	schema, err := format.Schema()
	if err != nil {
		return nil, err
	}
	options.Subject = cmp.Or(options.Subject, defaultSubject(stream, options.IsKey))
	return &Deserializer[T]{client: client, format: format, schema: schema, options: options, writers: map[schemaID]*writer[T]{}}, nil
}

// Deserialize decodes the event's value or key. If that is nil, it returns the zero value. A [*DecodeError] means that the event is
// invalid. Any other error means that the schema could not be fetched.
func (d *Deserializer[T]) Deserialize(ctx context.Context, event meridian.ConsumedEvent) (T, error) {
	var zero T
	result := func(value T, err error) (T, error) {
		if err != nil {
			return zero, &DecodeError{Event: event, Err: err}
		}
		return value, nil
	}
	payload := event.Value
	if d.options.IsKey {
		payload = event.Key
	}
	if payload == nil {
		return zero, nil
	}
	// The last schema ID header takes precedence over a prefix.
	framing, isInHeader := payload, false
	for _, header := range event.Headers {
		if header.Key == idHeader(d.options.IsKey) && header.Value != nil {
			framing, isInHeader = header.Value, true
		}
	}
	id, rest, err := cutID(framing)
	if errors.Is(err, errNoID) && !isInHeader && d.schema.Format == meridianv1.SchemaFormat_SCHEMA_FORMAT_JSON {
		return result(decodeJSON[T](payload))
	}
	if err != nil {
		return result(zero, err)
	}

	writer, err := d.writer(ctx, id)
	if err != nil {
		return zero, err
	}
	if writer.err != nil {
		return result(zero, writer.err)
	}
	if d.schema.Message != "" {
		// A header may omit the indexes of the first message.
		indexes := []int64{0}
		if !isInHeader || len(rest) > 0 {
			if indexes, rest, err = cutIndexes(rest); err != nil {
				return result(zero, err)
			}
		}
		if !slices.Equal(indexes, writer.indexes) {
			return result(zero, fmt.Errorf("expected a %s (message indexes %v), but the payload has indexes %v", d.schema.Message, writer.indexes, indexes))
		}
	}
	if !isInHeader {
		payload = rest
	}
	return result(writer.decode(payload))
}

// Handler adapts a function to [meridian.QueueWorker.Run]. An event that cannot be decoded moves to the dead-letter queue immediately.
func (d *Deserializer[T]) Handler(handle func(ctx context.Context, job *meridian.Job, value T) error) func(context.Context, *meridian.Job) error {
	return func(ctx context.Context, job *meridian.Job) error {
		value, err := d.Deserialize(ctx, job.ConsumedEvent)
		switch {
		case isDecodeError(err):
			return meridian.Reject(err)
		case err != nil:
			return err
		}
		return handle(ctx, job, value)
	}
}

func isDecodeError(err error) bool {
	_, is := errors.AsType[*DecodeError](err)
	return is
}

// writer returns a writer schema, from the cache if possible. An unknown ID is not cached, because it may be registered later.
func (d *Deserializer[T]) writer(ctx context.Context, id schemaID) (*writer[T], error) {
	d.mu.Lock()
	cached := d.writers[id]
	d.mu.Unlock()
	if cached != nil {
		return cached, nil
	}
	tenant, err := d.client.Tenant(ctx)
	if err != nil {
		return nil, err
	}
	schema, err := meridianv1.NewSchemaServiceClient(d.client).GetSchema(ctx, id.request(tenant, d.options.Subject))
	if meridian.RegistryCodeOf(err) == meridian.RegistrySchemaNotFound {
		return &writer[T]{err: err}, nil
	}
	if err != nil {
		return nil, err
	}
	compiled, err := d.compile(schema)
	if err != nil {
		compiled = &writer[T]{err: fmt.Errorf("schema %d: %w", schema.GetId(), err)}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.writers) >= maxCachedSchemas {
		clear(d.writers)
	}
	d.writers[id] = compiled
	return compiled, nil
}

func (d *Deserializer[T]) compile(schema *meridianv1.GetSchemaResponse) (*writer[T], error) {
	if format := cmp.Or(schema.GetSchema().GetFormat(), meridianv1.SchemaFormat_SCHEMA_FORMAT_AVRO); format != d.schema.Format {
		return nil, fmt.Errorf("expected %s, but the event was written with %s", d.schema.Format, format)
	}
	var compiled writer[T]
	var err error
	if d.schema.Message != "" {
		if compiled.indexes, err = messageIndexes(schema.GetSchema().GetText(), d.schema.Message); err != nil {
			return nil, err
		}
	}
	compiled.decode, err = d.format.Decoder(schema)
	return &compiled, err
}
