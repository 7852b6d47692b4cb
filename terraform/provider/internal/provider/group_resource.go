// The meridian_consumer_group resource.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

type groupResource struct {
	rowResource[groupModel, v1.Group, *groupModel]
}

type groupModel struct{ GroupFields }

func (*groupModel) kind() rowKind { return groupKind("consumer group") }

func (*groupModel) schema() schema.Schema {
	return schema.Schema{
		MarkdownDescription: "A consumer group. The first member that joins creates a group automatically, so you need this resource only to choose settings " +
			"such as the start position and the scope. Deleting a group discards its committed positions, and fails while the group has members.",
		Attributes: groupAttributes("consumer group", map[string]schema.Attribute{
			"start": schema.StringAttribute{Optional: true, Validators: []validator.String{startValidator},
				MarkdownDescription: "Position at which a new group starts reading: `start` (the default), `end`, a time such as `2024-03-04T12:00:00Z`, or a " +
					"cursor. It has no effect on an existing group; use `meridian group reset` for that."},
		}),
	}
}

// ModifyPlan protects the committed positions, and plans a change of scope.
func (r *groupResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var state, plan groupModel
	if readChange(ctx, req, &state, &plan, &resp.Diagnostics) {
		r.planGroup(ctx, req, &state.GroupFields, &plan.GroupFields, resp)
	}
}

func (m *groupModel) read(ctx context.Context, c *operation) (*v1.Group, error) {
	return m.readAs(ctx, c, false)
}

func (m *groupModel) put(ctx context.Context, c *operation, before *groupModel, _ *v1.Group) error {
	if before != nil {
		// A plan that makes the group global has no region for fetch to check.
		if !c.checkRegion(ctx, &before.GroupFields, c.diags) {
			return errReported
		}
		return m.update(ctx, c, &before.GroupFields, before.Scope.ValueString() == "global")
	}
	if err := c.checkFilter(ctx, m.Filter.ValueString()); err != nil {
		return err
	}
	response, err := c.groups.CreateGroup(ctx, &v1.CreateGroupRequest{
		Stream: m.ref(), Group: m.Name.ValueString(), Start: parseStart(m.Start.ValueString()), Scope: writeMessage(m, &v1.Group{}).GetScope(),
		Filter: m.Filter.ValueString(),
	})
	if err != nil {
		return err
	}
	m.setScopeFrom(response.GetGroup())
	c.applyMajorityLease(ctx, false, &m.GroupFields, c.diags)
	c.applyProtection(ctx, false, &m.GroupFields, c.private, c.diags)
	return nil
}
