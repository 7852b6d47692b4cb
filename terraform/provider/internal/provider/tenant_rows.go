// The tenant attribute of resources that default to the provider's tenant.

package provider

import (
	"context"
	"errors"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// tenantAttribute returns an optional tenant. A resource that overrides ModifyPlan must call planTenant.
func tenantAttribute(of string) schema.StringAttribute {
	return schema.StringAttribute{Optional: true, Computed: true, Validators: []validator.String{nameValidator{"tenant"}},
		PlanModifiers:       []planmodifier.String{stringplanmodifier.UseStateForUnknown(), stringplanmodifier.RequiresReplace()},
		MarkdownDescription: "Tenant of the " + of + ". Defaults to the provider's tenant. Changing it replaces the resource."}
}

// planTenant plans the provider's tenant for a new resource that sets none. If the provider is not configured yet, Terraform plans again
// during the apply.
func (c *clusterClient) planTenant(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var configured types.String
	if c == nil || req.Plan.Raw.IsNull() || !req.State.Raw.IsNull() ||
		!appendOK(&resp.Diagnostics, req.Config.GetAttribute(ctx, path.Root("tenant"), &configured)) || !configured.IsNull() {
		return
	}
	tenant, err := c.tenant(ctx)
	if err == nil {
		resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root("tenant"), tenant)...)
	} else if !errors.Is(err, errUnconfigured) {
		resp.Diagnostics.AddAttributeError(path.Root("tenant"), "The resource needs a tenant", errorDetail(err))
	}
}
