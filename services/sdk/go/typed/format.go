// Package typed publishes and consumes Go values, using the schema registry.
//
// Choose a [Format]: [Protobuf], [JSON], or Avro from package typed/avro. Then pass it to [NewPublisher], [NewConsumer] or
// [NewGroupConsumer]. For keys and work queues, use a [Serializer] and a [Deserializer] with the client's untyped API.
//
// Events have Confluent's wire format, so Kafka clients with Confluent's serializers can read and write the same streams.
package typed

import (
	"encoding/json"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Format converts values of type T to and from payloads without a schema ID. It must be safe for concurrent use.
type Format[T any] interface {
	// Schema returns the schema of the payloads that Append writes.
	Schema() (Schema, error)
	// Append appends the encoded value to buffer.
	Append(buffer []byte, value T) ([]byte, error)
	// Decoder returns a function that decodes payloads of the writer's schema. The writer has the format that Schema returns.
	Decoder(writer *meridianv1.GetSchemaResponse) (func(payload []byte) (T, error), error)
}

// Schema is the source of a schema, with the schemas that it refers to.
type Schema struct {
	Format  meridianv1.SchemaFormat
	Text    string
	Imports []Import
	// Message is the full name of the payloads' message type. Only Protobuf has one.
	Message string
}

// Import is a schema that another schema refers to. A publisher registers it under its own subject, and adds a reference to it.
type Import struct {
	// Name is the name in the importing schema: an Avro type name, a Protobuf import path or a `$ref` URL.
	Name string
	// Subject defaults to Name. It is in the context of the importing subject.
	Subject string
	Text    string
	Imports []Import
}

// JSON returns the format that encodes values with encoding/json. It does not validate them: to reject invalid events, enable payload
// enforcement for the stream. Consumers may pass an empty schema, and also accept JSON that has no schema ID.
func JSON[T any](schema string, imports ...Import) Format[T] {
	return jsonFormat[T]{Schema{Format: meridianv1.SchemaFormat_SCHEMA_FORMAT_JSON, Text: schema, Imports: imports}}
}

type jsonFormat[T any] struct{ schema Schema }

func (f jsonFormat[T]) Schema() (Schema, error) { return f.schema, nil }

func (jsonFormat[T]) Append(buffer []byte, value T) ([]byte, error) {
	encoded, err := json.Marshal(value)
	return append(buffer, encoded...), err
}

func (jsonFormat[T]) Decoder(*meridianv1.GetSchemaResponse) (func([]byte) (T, error), error) {
	return decodeJSON[T], nil
}

func decodeJSON[T any](payload []byte) (T, error) {
	var value T
	err := json.Unmarshal(payload, &value)
	return value, err
}
