// Registers a schema with its imports, and encodes values with the schema's ID.

package typed

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"uuid"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// SerializerOptions configures a [Serializer]. The zero value uses the defaults.
type SerializerOptions struct {
	// Subject defaults to STREAM-value, or to STREAM-key for keys. It may start with a context, as in ":.staging:orders-value".
	Subject string
	// IsKey serializes keys instead of values.
	IsKey bool
	// RequireRegistered fails if the subject does not have the schema. By default, a missing schema is registered, which needs the
	// permission manage-streams.
	RequireRegistered bool
	// IDInHeader puts the schema's GUID in a header, instead of its ID before the payload.
	IDInHeader bool
}

// Serializer encodes the values or the keys of a stream's events. It is safe for concurrent use.
type Serializer[T any] struct {
	format  Format[T]
	options SerializerOptions
	// The schema ID and the message indexes, encoded.
	id []byte
}

// NewSerializer looks up the format's schema in the registry, and registers it if necessary. The serializer makes no further calls.
func NewSerializer[T any](ctx context.Context, client *meridian.Client, stream string, format Format[T], options SerializerOptions) (*Serializer[T], error) {
	schema, err := format.Schema()
	if err != nil {
		return nil, err
	}
	tenant, err := client.Tenant(ctx)
	if err != nil {
		return nil, err
	}
	options.Subject = cmp.Or(options.Subject, defaultSubject(stream, options.IsKey))
	registrar := registrar{
		schemas: meridianv1.NewSchemaServiceClient(client), tenant: tenant, format: schema.Format,
		requireRegistered: options.RequireRegistered, imports: map[string]*meridianv1.SchemaVersion{},
	}
	version, err := registrar.resolve(ctx, options.Subject, schema.Text, schema.Imports)
	if err != nil {
		return nil, err
	}

	id := binary.BigEndian.AppendUint32([]byte{numberMagic}, version.GetId())
	if options.IDInHeader {
		guid, err := uuid.Parse(version.GetGuid())
		if err != nil {
			return nil, fmt.Errorf("schema %d has an invalid GUID: %w", version.GetId(), err)
		}
		id = append([]byte{guidMagic}, guid[:]...)
	}
	if schema.Message != "" {
		registered, err := registrar.schemas.GetSchema(ctx, schemaID{number: version.GetId()}.request(tenant, options.Subject))
		if err != nil {
			return nil, err
		}
		indexes, err := messageIndexes(registered.GetSchema().GetText(), schema.Message)
		if err != nil {
			return nil, err
		}
		id = appendIndexes(id, indexes)
	}
	return &Serializer[T]{format: format, options: options, id: id}, nil
}

func defaultSubject(stream string, isKey bool) string {
	if isKey {
		return stream + "-key"
	}
	return stream + "-value"
}

// Serialize sets the event's value or key. It replaces any schema ID header for that part, such as one copied from a consumed event.
func (s *Serializer[T]) Serialize(event *meridian.Event, value T) error {
	prefix, header := s.id, idHeader(s.options.IsKey)
	if s.options.IDInHeader {
		prefix = nil
	}
	// The buffer is never nil, because an empty payload must not become a tombstone.
	payload, err := s.format.Append(append(make([]byte, 0, 128), prefix...), value)
	if err != nil {
		return fmt.Errorf("cannot encode a %T for subject %s: %w", value, s.options.Subject, err)
	}
	event.Headers = slices.DeleteFunc(slices.Clone(event.Headers), func(old meridian.Header) bool { return old.Key == header })
	if s.options.IDInHeader {
		event.Headers = append(event.Headers, meridian.Header{Key: header, Value: slices.Clone(s.id)})
	}
	if s.options.IsKey {
		event.Key = payload
	} else {
		event.Value = payload
	}
	return nil
}

// registrar finds or creates the versions of a schema and its imports.
type registrar struct {
	schemas           meridianv1.SchemaServiceClient
	tenant            string
	format            meridianv1.SchemaFormat
	requireRegistered bool
	// The imports that are already resolved, by name.
	imports map[string]*meridianv1.SchemaVersion
}

// resolve returns the subject's version that has the schema.
func (r *registrar) resolve(ctx context.Context, subject, text string, imports []Import) (*meridianv1.SchemaVersion, error) {
	schema := &meridianv1.SchemaDefinition{Format: r.format, Text: text}
	for _, imported := range imports {
		version := r.imports[imported.Name]
		if version == nil {
			var err error
			if version, err = r.resolve(ctx, contextOf(subject)+cmp.Or(imported.Subject, imported.Name), imported.Text, imported.Imports); err != nil {
				return nil, err
			}
			r.imports[imported.Name] = version
		}
		schema.References = append(schema.References, &meridianv1.SchemaReference{Name: imported.Name, Subject: version.GetSubject(), Version: version.GetVersion()})
	}
	// A lookup comes first, because a principal that may only publish cannot call RegisterSchema.
	found, err := r.schemas.LookupSchema(ctx, &meridianv1.LookupSchemaRequest{Tenant: r.tenant, Subject: subject, Schema: schema})
	if err == nil {
		return found.GetVersion(), nil
	}
	if code := meridian.RegistryCodeOf(err); r.requireRegistered || code != meridian.RegistrySubjectNotFound && code != meridian.RegistrySchemaNotFound {
		return nil, fmt.Errorf("cannot find the schema under subject %s: %w", subject, err)
	}
	registered, err := r.schemas.RegisterSchema(ctx, &meridianv1.RegisterSchemaRequest{Tenant: r.tenant, Subject: subject, Schema: schema})
	if err != nil {
		return nil, fmt.Errorf("cannot register the schema under subject %s: %w", subject, err)
	}
	return registered.GetVersion(), nil
}

// contextOf returns a subject's context prefix, such as ":.staging:", or "" if it has none.
func contextOf(subject string) string {
	if rest, hasContext := strings.CutPrefix(subject, ":."); hasContext {
		name, _, _ := strings.Cut(rest, ":")
		return ":." + name + ":"
	}
	return ""
}
