// The meridian_schema data source.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
)

type schemaData struct{ baseDataSource }

func (d *schemaData) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_schema"
}

func (d *schemaData) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: "Reads one version of a subject from the schema registry.", Attributes: map[string]schema.Attribute{
		"tenant": schema.StringAttribute{Optional: true, Computed: true, Validators: []validator.String{nameValidator{"tenant"}},
			MarkdownDescription: "Tenant of the subject. Defaults to the provider's tenant."},
		"subject":   schema.StringAttribute{Required: true, MarkdownDescription: "Name of the subject."},
		"version":   schema.Int64Attribute{Optional: true, Computed: true, Validators: versionValidators, MarkdownDescription: "Version to read. Defaults to the latest."},
		"format":    computedString("`avro`, `protobuf` or `json`."),
		"text":      computedString("Source of the schema, as the registry formats it."),
		"schema_id": computedInt64("ID of the schema, which events carry."),
		"guid":      computedString("GUID of the schema."),
		"references": computedList("Schemas that `text` refers to.", map[string]schema.Attribute{
			"name": computedString("Name in `text`."), "subject": computedString("Subject of the referenced schema."), "version": computedInt64("Version of the referenced schema."),
		}),
	}}
}

func (d *schemaData) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	var model SchemaFields
	if !appendOK(&resp.Diagnostics, req.Config.Get(ctx, &model)) || !d.resolveTenant(ctx, &model.Tenant, &resp.Diagnostics) {
		return
	}
	version, err := model.fetchVersion(ctx, d.clusterClient, model.Version.ValueInt64())
	if err != nil {
		report(&resp.Diagnostics, "The schema "+model.key()+" could not be read", err, nil)
		return
	}
	model.setVersion(version)
	model.setDefinition(version.GetSchema())
	resp.Diagnostics.Append(resp.State.Set(ctx, &model)...)
}
