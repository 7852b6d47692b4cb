// The meridian_schema_config resource.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

type schemaConfigResource = rowResource[schemaConfigModel, v1.SchemaSettings, *schemaConfigModel]

type schemaConfigModel struct {
	Tenant        types.String `tfsdk:"tenant"`
	Subject       types.String `tfsdk:"subject"`
	Compatibility types.String `tfsdk:"compatibility"`
	Policy        types.String `tfsdk:"compatibility_policy"`
	Normalize     types.Bool   `tfsdk:"normalize"`
	Mode          types.String `tfsdk:"mode"`
}

func (*schemaConfigModel) kind() rowKind {
	return rowKind{name: "schema config", id: "{tenant}/(?P<subject>.*)", alwaysExists: true,
		importedAs: "by the ID `TENANT/SUBJECT`, or `TENANT/` for the tenant's settings"}
}

func (*schemaConfigModel) schema() schema.Schema {
	return schema.Schema{
		MarkdownDescription: "The schema registry's settings for a subject, a context or a tenant. A subject inherits omitted settings from its context, " +
			"and a context from the tenant. Deleting the resource unsets all settings at its level.",
		Attributes: map[string]schema.Attribute{
			"tenant": tenantAttribute("settings"),
			"subject": schema.StringAttribute{Optional: true, Validators: []validator.String{stringvalidator.LengthAtLeast(1)},
				PlanModifiers:       []planmodifier.String{stringplanmodifier.RequiresReplace()},
				MarkdownDescription: "A subject, or a context such as `:.staging:`. Omit it for the tenant's settings. Changing it replaces the resource."},
			"compatibility": schema.StringAttribute{Optional: true, Validators: enumValidators(v1.SchemaCompatibility(0)),
				MarkdownDescription: "Rule that a new version must satisfy: `backward` (the registry's default), `forward`, `full`, one of these with the " +
					"suffix `_transitive`, or `none`."},
			"compatibility_policy": schema.StringAttribute{Optional: true, Validators: enumValidators(v1.SchemaCompatibilityPolicy(0)),
				MarkdownDescription: "How JSON Schemas are compared: `strict` (the registry's default), or `lenient`, which allows adding and removing optional properties."},
			"normalize": schema.BoolAttribute{Optional: true, MarkdownDescription: "Whether schemas are normalized before they are registered or looked up."},
			"mode": schema.StringAttribute{Optional: true, Validators: enumValidators(v1.SchemaMode(0)),
				MarkdownDescription: "Changes that the registry accepts: `read_write` (the registry's default), `read_only`, `read_only_override` (also for " +
					"subjects with their own mode) or `import` (only while this level has no schemas, or in the apply that creates one of its subjects)."},
		},
	}
}

func (m *schemaConfigModel) key() string {
	return m.Tenant.ValueString() + "/" + m.Subject.ValueString()
}

func (m *schemaConfigModel) read(ctx context.Context, c *operation) (*v1.SchemaSettings, error) {
	return m.fetch(ctx, c)
}

// fetch returns nil only if the tenant does not exist.
func (m *schemaConfigModel) fetch(ctx context.Context, c *operation) (*v1.SchemaSettings, error) {
	response, err := c.schemas.GetSchemaSettings(ctx, &v1.GetSchemaSettingsRequest{Tenant: m.Tenant.ValueString(), Subject: m.Subject.ValueString()})
	if isNotFound(err) {
		return nil, nil
	}
	settings := &v1.SchemaSettings{}
	proto.Merge(settings, response.GetOwn())
	return settings, err
}

func (m *schemaConfigModel) setFrom(row *v1.SchemaSettings) { readMessage(m, row) }

func (m *schemaConfigModel) put(ctx context.Context, c *operation, before *schemaConfigModel, current *v1.SchemaSettings) error {
	if before == nil && proto.Size(current) > 0 && !matchesAny(current, m) {
		return errAlreadyExists
	}
	if before != nil && !matchesAny(current, before, m) {
		return errStalePlan
	}
	request := m.clearRequest()
	request.Settings = writeMessage(m, &v1.SchemaSettings{})
	// A configuration with both schemas and import mode, such as an export, must register the schemas first.
	_, request.Force = c.newSchemaLevels.Load(m.key())
	// An unchanged mode is not sent, because import mode cannot be set again once there are schemas.
	if request.ClearMode = request.Settings.GetMode() != current.GetMode(); !request.ClearMode {
		request.Settings.Mode = v1.SchemaMode_SCHEMA_MODE_UNSPECIFIED
	}
	_, err := c.schemas.UpdateSchemaSettings(ctx, request)
	return err
}

func (m *schemaConfigModel) remove(ctx context.Context, c *operation) error {
	if current, err := m.fetch(ctx, c); err != nil || proto.Size(current) == 0 {
		return err
	}
	_, err := c.schemas.UpdateSchemaSettings(ctx, m.clearRequest())
	return err
}

// clearRequest returns a request that unsets all settings.
func (m *schemaConfigModel) clearRequest() *v1.UpdateSchemaSettingsRequest {
	return &v1.UpdateSchemaSettingsRequest{Tenant: m.Tenant.ValueString(), Subject: m.Subject.ValueString(), ClearConfig: true, ClearMode: true}
}
