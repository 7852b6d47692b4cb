// The meridian_tenant_survival resource.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

type survivalResource struct {
	rowResource[tenantSurvivalModel, v1.Tenant, *tenantSurvivalModel]
}

type tenantSurvivalModel struct {
	Tenant types.String `tfsdk:"tenant"`
	survivalModel
}

func (*tenantSurvivalModel) kind() rowKind {
	return rowKind{name: "tenant survival", id: "{tenant}", importedAs: "by the tenant's name", alwaysExists: true}
}

func (*tenantSurvivalModel) schema() schema.Schema {
	attributes := survivalAttributes()
	survive := attributes["survive"].(schema.StringAttribute)
	survive.Optional, survive.Required, survive.MarkdownDescription = false, true, "`region` or `none`, as for `meridian_tenant`."
	attributes["survive"] = survive
	attributes["tenant"] = schema.StringAttribute{Required: true, PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()},
		MarkdownDescription: "Name of the tenant. Changing it replaces the resource."}
	return schema.Schema{Attributes: attributes,
		MarkdownDescription: "A tenant's `survive` setting. Use it instead of the attributes of `meridian_tenant` to exclude streams that the same apply creates. " +
			"The streams that it covers must depend on it. Deleting the resource leaves the setting unchanged."}
}

func (m *tenantSurvivalModel) key() string { return m.Tenant.ValueString() }

func (m *tenantSurvivalModel) read(ctx context.Context, c *operation) (*v1.Tenant, error) {
	return (&tenantModel{Name: m.Tenant}).read(ctx, c)
}

func (m *tenantSurvivalModel) fetch(ctx context.Context, c *operation) (*v1.Tenant, error) {
	tenants, err := c.tenants.list(ctx)
	return tenants[m.key()], err
}

func (m *tenantSurvivalModel) setFrom(row *v1.Tenant) {
	m.setSurvivalFrom(row.GetSurvival(), m.Survive.IsNull())
}

func (m *tenantSurvivalModel) put(ctx context.Context, c *operation, before *tenantSurvivalModel, current *v1.Tenant) error {
	var state survivalModel
	if before != nil {
		state = before.survivalModel
	}
	return c.setSurvival(ctx, &tenantModel{Name: m.Tenant, survivalModel: m.survivalModel}, state, current)
}

func (*tenantSurvivalModel) remove(context.Context, *operation) error { return nil }

func (r *survivalResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var state, plan tenantSurvivalModel
	if !req.Plan.Raw.IsNull() && readChange(ctx, req, &state, &plan, &resp.Diagnostics) && plan.Tenant.Equal(state.Tenant) {
		plan.warnOfSurvivalChange(plan.key(), state.survivalModel, &resp.Diagnostics)
	}
}
