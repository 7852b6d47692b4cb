// The earlier_versions attribute of meridian_schema, which keeps version numbers in references valid on another cluster.

package provider

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

var earlierVersionType = types.ObjectType{AttrTypes: map[string]attr.Type{
	"format": types.StringType, "text": types.StringType, "references": types.ListType{ElemType: referenceType},
}}

// history returns the versions of a new subject. A placeholder uses up the number of each deleted one.
func (m *schemaModel) history() (versions []*v1.SchemaDefinition, deleted []uint32) {
	for index, element := range m.EarlierVersions.Elements() {
		if element.IsNull() {
			versions = append(versions, &v1.SchemaDefinition{Format: v1.SchemaFormat_SCHEMA_FORMAT_JSON, Text: fmt.Sprintf(`{"title":"deleted version %d"}`, index+1)})
			deleted = append(deleted, uint32(index+1))
			continue
		}
		fields := element.(types.Object).Attributes()
		earlier := SchemaFields{Format: fields["format"].(types.String), Text: fields["text"].(types.String), References: fields["references"].(types.List)}
		versions = append(versions, earlier.definition())
	}
	return append(versions, m.definition()), deleted
}

// createWithHistory registers all versions of a new subject. After a failure it removes them, so that the apply can be repeated.
func (m *schemaModel) createWithHistory(ctx context.Context, c *operation) (err error) {
	tenant, subject, isCreated := m.Tenant.ValueString(), m.Subject.ValueString(), false
	unchecked := &v1.SchemaSettings{Compatibility: v1.SchemaCompatibility_SCHEMA_COMPATIBILITY_NONE, Normalize: proto.Bool(false)}
	settings, err := c.schemas.UpdateSchemaSettings(ctx, &v1.UpdateSchemaSettingsRequest{Tenant: tenant, Subject: subject, Settings: unchecked})
	if err != nil {
		return err
	}
	defer func() {
		ctx := context.WithoutCancel(ctx)
		if err != nil && isCreated && c.dryRun == nil {
			err = errors.Join(err, (&schemaModel{SchemaFields: m.SchemaFields, HardDelete: types.BoolValue(true)}).remove(ctx, c))
		}
		_, resetErr := c.schemas.UpdateSchemaSettings(ctx, &v1.UpdateSchemaSettingsRequest{Tenant: tenant, Subject: subject, Settings: settings.GetPrevious(), ClearConfig: true})
		err = errors.Join(err, resetErr)
	}()
	versions, deleted := m.history()
	for index, definition := range versions {
		response, err := c.schemas.RegisterSchema(ctx, &v1.RegisterSchemaRequest{Tenant: tenant, Subject: subject, Schema: definition, Version: uint32(index + 1)})
		if err != nil {
			return err
		}
		m.setVersion(response.GetVersion())
		m.LatestVersion, isCreated = m.Version, isCreated || index == 0 && response.GetCreated()
	}
	for _, version := range deleted {
		if _, err := c.schemas.DeleteSchemaVersions(ctx, &v1.DeleteSchemaVersionsRequest{Tenant: tenant, Subject: subject, Version: &version}); err != nil {
			return err
		}
	}
	return nil
}
