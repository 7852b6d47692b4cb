// Package avro provides the Avro format for package typed. It is separate so that other programs do not link an Avro library.
package avro

import (
	"fmt"

	library "github.com/twmb/avro"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
	"meridian.internal/meridian.git/services/sdk/go/typed"
)

// Format returns the format that encodes values with an Avro schema. Struct fields are matched by tags such as `avro:"order_id"`; see
// github.com/twmb/avro for the mapping of types. An invalid schema is reported when you create a publisher or consumer.
//
// A consumer uses the schema as its reader schema: it skips fields that the schema lacks, fills in defaults and promotes numbers.
func Format[T any](schema string, imports ...typed.Import) typed.Format[T] {
	f := &format[T]{source: typed.Schema{Format: meridianv1.SchemaFormat_SCHEMA_FORMAT_AVRO, Text: schema, Imports: imports}}
	if f.schema, f.err = parse(&library.SchemaCache{}, schema, imports); f.err != nil {
		f.err = fmt.Errorf("invalid Avro schema: %w", f.err)
	}
	return f
}

// parse parses a schema after its imports, whose named types the cache collects.
func parse(cache *library.SchemaCache, schema string, imports []typed.Import) (*library.Schema, error) {
	for _, imported := range imports {
		if _, err := parse(cache, imported.Text, imported.Imports); err != nil {
			return nil, fmt.Errorf("import %s: %w", imported.Name, err)
		}
	}
	return cache.Parse(schema)
}

type format[T any] struct {
	source typed.Schema
	// Either schema or err is set.
	schema *library.Schema
	err    error
}

func (f *format[T]) Schema() (typed.Schema, error) { return f.source, f.err }

func (f *format[T]) Append(buffer []byte, value T) ([]byte, error) {
	if f.err != nil {
		return nil, f.err
	}
	return f.schema.AppendEncode(buffer, &value)
}

func (f *format[T]) Decoder(writer *meridianv1.GetSchemaResponse) (func([]byte) (T, error), error) {
	if f.err != nil {
		return nil, f.err
	}
	var imports []typed.Import
	for _, dependency := range writer.GetDependencies() {
		imports = append(imports, typed.Import{Name: dependency.GetName(), Text: dependency.GetText()})
	}
	writerSchema, err := parse(&library.SchemaCache{}, writer.GetSchema().GetText(), imports)
	if err != nil {
		return nil, err
	}
	resolved, err := library.Resolve(writerSchema, f.schema)
	if err != nil {
		return nil, fmt.Errorf("the consumer's schema cannot read it: %w", err)
	}
	return func(payload []byte) (T, error) {
		var value T
		rest, err := resolved.Decode(payload, &value)
		if err == nil && len(rest) > 0 {
			err = fmt.Errorf("%d unexpected bytes after the value", len(rest))
		}
		return value, err
	}, nil
}
