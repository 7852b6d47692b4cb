// Stores schemas for package typed. It neither parses them nor checks their compatibility.

package meridiantest

import (
	"context"
	"strconv"
	"uuid"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func schemaNotFound() error {
	err := rejection(meridian.ReasonInvalidArgument, codes.NotFound, "the schema is not registered")
	err.Details = map[string]string{"registry_code": strconv.Itoa(int(meridian.RegistrySchemaNotFound))}
	return err
}

func (n *node) LookupSchema(_ context.Context, request *meridianv1.LookupSchemaRequest) (*meridianv1.LookupSchemaResponse, error) {
	for _, version := range n.schemas {
		if version.GetSubject() == request.GetSubject() && proto.Equal(version.GetSchema(), request.GetSchema()) {
			return &meridianv1.LookupSchemaResponse{Version: version}, nil
		}
	}
	return nil, schemaNotFound()
}

func (n *node) RegisterSchema(ctx context.Context, request *meridianv1.RegisterSchemaRequest) (*meridianv1.RegisterSchemaResponse, error) {
	if found, err := n.LookupSchema(ctx, &meridianv1.LookupSchemaRequest{Subject: request.GetSubject(), Schema: request.GetSchema()}); err == nil {
		return &meridianv1.RegisterSchemaResponse{Version: found.GetVersion()}, nil
	}
	added := &meridianv1.SchemaVersion{
		Subject: request.GetSubject(), Version: 1, Id: uint32(len(n.schemas)) + 1, Guid: uuid.New().String(), Schema: request.GetSchema(),
	}
	for _, version := range n.schemas {
		if version.GetSubject() == added.GetSubject() {
			added.Version++
		}
	}
	n.schemas = append(n.schemas, added)
	return &meridianv1.RegisterSchemaResponse{Version: added, Created: true}, nil
}

func (n *node) GetSchema(_ context.Context, request *meridianv1.GetSchemaRequest) (*meridianv1.GetSchemaResponse, error) {
	for _, version := range n.schemas {
		if version.GetId() == request.GetId() || version.GetGuid() == request.GetGuid() {
			return &meridianv1.GetSchemaResponse{
				Id: version.GetId(), Guid: version.GetGuid(), Schema: version.GetSchema(), Dependencies: n.dependencies(version.GetSchema()),
			}, nil
		}
	}
	return nil, schemaNotFound()
}

// dependencies returns the schemas that a schema references, each after its own references.
func (n *node) dependencies(schema *meridianv1.SchemaDefinition) []*meridianv1.SchemaDependency {
	var all []*meridianv1.SchemaDependency
	seen := map[string]bool{}
	var visit func(schema *meridianv1.SchemaDefinition)
	visit = func(schema *meridianv1.SchemaDefinition) {
		for _, reference := range schema.GetReferences() {
			for _, version := range n.schemas {
				if version.GetSubject() == reference.GetSubject() && version.GetVersion() == reference.GetVersion() && !seen[reference.GetName()] {
					seen[reference.GetName()] = true
					visit(version.GetSchema())
					all = append(all, &meridianv1.SchemaDependency{Name: reference.GetName(), Text: version.GetSchema().GetText()})
				}
			}
		}
	}
	visit(schema)
	return all
}
