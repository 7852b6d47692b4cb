// Helpers for the schema registry's resources, which belong to a tenant and are read one at a time.

package provider

import (
	"context"
	"errors"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// tenantAttribute returns an optional tenant. The resource's ModifyPlan must call planTenant.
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

// cutTenant splits the key TENANT/NAME, and reports whether the tenant is valid. The name may contain slashes.
func cutTenant(key string) (tenant, name types.String, isValid bool) {
	before, after, found := strings.Cut(key, "/")
	return types.StringValue(before), types.StringValue(after), found && namePattern.MatchString(before)
}

// singleRow returns a cache that fetches one row instead of a listing.
func singleRow[R any](c *clusterClient, key string, fetch func(context.Context, *clusterClient) (*R, error)) *listCache[*R] {
	return &listCache[*R]{list: func(ctx context.Context) (map[string]*R, error) {
		row, err := fetch(ctx, c)
		return map[string]*R{key: row}, err
	}}
}
