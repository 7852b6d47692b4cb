// Planning shared by consumer groups and work queues.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// readChange decodes the prior state and the plan. The state stays empty for a creation, and the plan for a deletion.
func readChange(ctx context.Context, req resource.ModifyPlanRequest, state, plan any, diags *diag.Diagnostics) bool {
	return (req.State.Raw.IsNull() || appendOK(diags, req.State.Get(ctx, state))) && (req.Plan.Raw.IsNull() || appendOK(diags, req.Plan.Get(ctx, plan)))
}

// planGroup completes and checks the plan for a group or queue.
func (c *clusterClient) planGroup(ctx context.Context, req resource.ModifyPlanRequest, state, plan *GroupFields, resp *resource.ModifyPlanResponse) {
	isNew := req.State.Raw.IsNull()
	if !req.Plan.Raw.IsNull() {
		protection := c.plannedGroupProtection(ctx, isNew, state, plan, &resp.Diagnostics)
		resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root("effective_deletion_protection"), protection)...)
	}
	if isNew {
		return
	}
	isDeleted := req.Plan.Raw.IsNull() || plan.key() != state.key()
	changesScope := !isDeleted && !plan.Scope.Equal(state.Scope) && !state.Scope.IsNull()
	if changesScope && (plan.Scope.ValueString() == "global" || !c.failsOverWithTenant(ctx, state.ref(), &resp.Diagnostics)) {
		inPlace, err := c.supports(ctx, scopeChangeLevel)
		if err != nil {
			report(&resp.Diagnostics, "The cluster's version could not be read", err, nil)
			return
		}
		if isDeleted = !inPlace || plan.Scope.ValueString() != "global"; isDeleted {
			resp.RequiresReplace.Append(path.Root("scope"))
		} else {
			resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root("region"), types.StringNull())...)
		}
	}
	if isDeleted {
		if allowed, _ := c.checkDeletable(ctx, state, req.Private, &resp.Diagnostics); allowed {
			resp.Diagnostics.AddWarning(state.key()+" will be deleted with its committed positions",
				"A new group or queue with this name would process events again or skip events. If you only renamed the block, add a `moved` block.")
		}
	} else if !plan.Start.Equal(state.Start) {
		resp.Diagnostics.AddAttributeWarning(path.Root("start"), state.key()+" keeps its committed positions",
			"`start` applies only when the group or queue is created. To change the positions, run `meridian group reset` or `meridian queue reset`.")
	}
}
