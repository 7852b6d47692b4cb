// The attributes of meridian_tenant that make it survive the loss of a region.
//
// Only `survive = "none"` switches the setting off. A refresh never changes home_region, so a failover is not drift.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework-validators/listvalidator"
	"github.com/hashicorp/terraform-plugin-framework-validators/setvalidator"
	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const surviveRegion, surviveNone = "region", "none"

type survivalModel struct {
	Survive          types.String `tfsdk:"survive"`
	PreferredRegions types.List   `tfsdk:"preferred_regions"`
	ExcludedStreams  types.Set    `tfsdk:"excluded_streams"`
	HomeRegion       types.String `tfsdk:"home_region"`
}

func survivalAttributes() map[string]schema.Attribute {
	survive := path.MatchRoot("survive")
	return map[string]schema.Attribute{
		"survive": schema.StringAttribute{Optional: true, Validators: []validator.String{stringvalidator.OneOf(surviveRegion, surviveNone)},
			MarkdownDescription: "With `region`, acknowledged writes survive the loss of any one region, and the tenant fails over automatically. " +
				"Requires three regions, or two and a witness. `none` switches it off. If you omit or remove it, the setting stays unchanged."},
		"preferred_regions": schema.ListAttribute{Optional: true, ElementType: types.StringType,
			Validators: []validator.List{listvalidator.AlsoRequires(survive), listvalidator.UniqueValues(), listvalidator.NoNullValues(),
				listvalidator.ValueStringsAre(nameValidator{"region"})},
			MarkdownDescription: "Regions that become the tenant's home first, in order. Changing it does not move the home. Requires `survive`."},
		"excluded_streams": schema.SetAttribute{Optional: true, ElementType: types.StringType,
			Validators:          []validator.Set{setvalidator.AlsoRequires(survive), setvalidator.NoNullValues()},
			MarkdownDescription: "Existing streams to leave out when `survive` becomes `region`. It has no effect at other times. Requires `survive`."},
		"home_region": schema.StringAttribute{Optional: true, Validators: []validator.String{stringvalidator.AlsoRequires(survive), nameValidator{"region"}},
			MarkdownDescription: "The tenant's first home. Changing it moves the home without losing events. Terraform does not undo a failover, " +
				"or a move that was made outside Terraform. Requires `survive`."},
	}
}

func survivalGoal(survival *v1.Survival) types.String {
	if survival.GetGoal() == v1.Survival_GOAL_REGION {
		return types.StringValue(surviveRegion)
	}
	return types.StringValue(surviveNone)
}

func stringValues(texts []string) []attr.Value {
	return mapSlice(texts, func(text string) attr.Value { return types.StringValue(text) })
}

func stringsOf(values []attr.Value) []string {
	return mapSlice(values, func(value attr.Value) string { return value.(types.String).ValueString() })
}

func (m survivalModel) survives() bool { return m.Survive.ValueString() == surviveRegion }

// setSurvivalFrom copies the configured or imported settings from the cluster. Only an import reads the excluded streams, because the
// cluster adds their dead-letter streams and removes deleted streams.
func (m *survivalModel) setSurvivalFrom(survival *v1.Survival, imported bool) {
	if imported && survival != nil || !m.Survive.IsNull() {
		m.Survive = survivalGoal(survival)
	}
	if preferred := survival.GetPreferredRegions(); imported && len(preferred) > 0 || m.survives() && !m.PreferredRegions.IsNull() {
		m.PreferredRegions = types.ListValueMust(types.StringType, stringValues(preferred))
	}
	if excluded := survival.GetExcludedStreams(); imported && len(excluded) > 0 {
		m.ExcludedStreams = types.SetValueMust(types.StringType, stringValues(excluded))
	}
}

func (m survivalModel) changesSurvival(state survivalModel) bool {
	return !m.Survive.IsNull() && (!m.Survive.Equal(state.Survive) || !m.PreferredRegions.Equal(state.PreferredRegions) || !m.HomeRegion.Equal(state.HomeRegion))
}

func (m survivalModel) warnOfSurvivalChange(name string, state survivalModel, diags *diag.Diagnostics) {
	switch {
	case !state.survives():
	case m.Survive.IsNull():
		diags.AddAttributeWarning(path.Root("survive"), "The tenant "+name+" will still survive the loss of a region",
			`Terraform only stops managing the setting. To switch it off, set survive = "none".`)
	case m.survives() && !m.ExcludedStreams.Equal(state.ExcludedStreams):
		diags.AddAttributeWarning(path.Root("excluded_streams"), "The tenant "+name+" keeps its excluded streams",
			"`excluded_streams` applies only when `survive` becomes `region`.")
	}
}

// setSurvival stores the planned setting. current is nil for a new tenant, which has no streams to exclude.
func (c *clusterClient) setSurvival(ctx context.Context, plan *tenantModel, state survivalModel, current *v1.Tenant) error {
	isOn := current.GetSurvival() != nil
	if !plan.changesSurvival(state) || !plan.survives() && !isOn {
		return nil
	}
	survival := &v1.Survival{}
	request := &v1.SetSurvivalRequest{Tenant: plan.Name.ValueString(), Survival: survival}
	if plan.survives() {
		survival.Goal = v1.Survival_GOAL_REGION
		survival.PreferredRegions, survival.ExcludedStreams = current.GetSurvival().GetPreferredRegions(), current.GetSurvival().GetExcludedStreams()
		if !plan.PreferredRegions.IsNull() || !state.PreferredRegions.IsNull() {
			survival.PreferredRegions = stringsOf(plan.PreferredRegions.Elements())
		}
		if !isOn && current != nil {
			survival.ExcludedStreams = stringsOf(plan.ExcludedStreams.Elements())
		}
		if !isOn || !plan.HomeRegion.Equal(state.HomeRegion) {
			request.Home = plan.HomeRegion.ValueString()
		}
	}
	_, err := c.access.SetSurvival(ctx, request)
	return err
}

// failsOverWithTenant reports whether the tenant's `survive` covers a stream. It is false if the principal may not view the stream.
func (c *clusterClient) failsOverWithTenant(ctx context.Context, ref *v1.StreamRef, diags *diag.Diagnostics) bool {
	if c == nil {
		return false
	}
	stream, err := c.fetchStream(ctx, ref.GetTenant(), ref.GetStream())
	if err != nil && !hasReason(err, "PERMISSION_DENIED") {
		report(diags, "The stream "+ref.GetTenant()+"/"+ref.GetStream()+" could not be read", err, nil)
	}
	return stream.GetHome().GetFailsOverWithTenant()
}
