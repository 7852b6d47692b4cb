// The meridian_tenant data source.

package provider

import (
	"context"
	"errors"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

type tenantData struct{ baseDataSource }

type tenantDataModel struct {
	Name              types.String `tfsdk:"name"`
	Survive           types.String `tfsdk:"survive"`
	PreferredRegions  types.List   `tfsdk:"preferred_regions"`
	ExcludedStreams   types.Set    `tfsdk:"excluded_streams"`
	CurrentHomeRegion types.String `tfsdk:"current_home_region"`
	InSync            types.Bool   `tfsdk:"in_sync"`
}

func (d *tenantData) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_tenant"
}

func (d *tenantData) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: "Reads whether a tenant survives the loss of a region, and its current home.", Attributes: map[string]schema.Attribute{
		"name":                schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"tenant"}}, MarkdownDescription: "Name of the tenant."},
		"survive":             computedString("The failure that acknowledged writes survive: `region` or `none`."),
		"preferred_regions":   schema.ListAttribute{Computed: true, ElementType: types.StringType, MarkdownDescription: "Regions that become the home first, in order."},
		"excluded_streams":    schema.SetAttribute{Computed: true, ElementType: types.StringType, MarkdownDescription: "Streams that `survive` does not cover."},
		"current_home_region": computedString("Region that now orders the tenant's writes. Null if `survive` is `none`."),
		"in_sync": schema.BoolAttribute{Computed: true,
			MarkdownDescription: "Whether another region has every acknowledged write, so that the tenant can fail over. `false` if `survive` is `none`."},
	}}
}

func (d *tenantData) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	var model tenantDataModel
	if !appendOK(&resp.Diagnostics, req.Config.Get(ctx, &model)) {
		return
	}
	// Bypass the cache, which lacks the settings that this apply has changed.
	tenants, err := d.tenants.list(ctx)
	tenant := tenants[model.Name.ValueString()]
	if err == nil && tenant == nil {
		err = errors.New("the tenant does not exist, or the provider's principal has no permission to see it")
	}
	if err != nil {
		report(&resp.Diagnostics, "The tenant "+model.Name.ValueString()+" could not be read", err, nil)
		return
	}
	survival, status := tenant.GetSurvival(), tenant.GetSurvivalStatus()
	model.Survive, model.InSync = survivalGoal(survival), types.BoolValue(status.GetInSync())
	model.PreferredRegions = types.ListValueMust(types.StringType, stringValues(survival.GetPreferredRegions()))
	model.ExcludedStreams = types.SetValueMust(types.StringType, stringValues(survival.GetExcludedStreams()))
	if status != nil {
		model.CurrentHomeRegion = types.StringValue(status.GetHome())
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &model)...)
}
