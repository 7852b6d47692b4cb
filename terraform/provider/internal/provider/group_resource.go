// The meridian_consumer_group resource.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

type groupResource struct{ baseResource }

type groupModel struct{ GroupFields }

func (r *groupResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_consumer_group"
}

func (r *groupResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "A consumer group. The first member that joins creates a group automatically, so you need this resource only to choose settings " +
			"such as the start position and the scope. Deleting a group discards its committed positions, and fails while the group has members. " +
			"Import it by the ID `TENANT/STREAM@NAME` or `STREAM@NAME`.",
		Attributes: groupAttributes("consumer group", map[string]schema.Attribute{
			"start": schema.StringAttribute{Optional: true, Validators: []validator.String{startValidator},
				MarkdownDescription: "Position at which a new group starts reading: `start` (the default), `end`, a time such as `2024-03-04T12:00:00Z`, or a " +
					"cursor. It has no effect on an existing group; use `meridian group reset` for that."},
		}),
	}
}

func (r *groupResource) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema = groupIdentitySchema()
}

// ModifyPlan protects the committed positions, and plans a change of scope.
func (r *groupResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var state, plan groupModel
	if readChange(ctx, req, &state, &plan, &resp.Diagnostics) {
		r.planGroup(ctx, req, &state.GroupFields, &plan.GroupFields, resp)
	}
}

func (r *groupResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var plan groupModel
	if !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) || !r.resolveTenant(ctx, &plan.Tenant, &resp.Diagnostics) {
		return
	}
	var existing, created *v1.Group
	err := r.locks.withLock("group "+plan.title(), func(*bool) (err error) {
		// CreateGroup would silently adopt an existing group that applications may be using.
		if existing, err = r.group(ctx, &plan.GroupFields); err != nil || existing != nil {
			return err
		}
		response, err := r.groups.CreateGroup(ctx, &v1.CreateGroupRequest{
			Stream: plan.ref(), Group: plan.Name.ValueString(), Start: parseStart(plan.Start.ValueString()), Scope: writeMessage(&plan, &v1.Group{}).GetScope(),
		})
		created = response.GetGroup()
		return err
	})
	if existing != nil {
		resp.Diagnostics.AddAttributeError(path.Root("name"), "A group or queue named "+plan.title()+" already exists",
			"Applications may be using it. "+howToImport("meridian_consumer_group", plan.title()))
		return
	}
	if err != nil {
		report(&resp.Diagnostics, "The consumer group "+plan.title()+" was not created", err, groupErrorPaths)
		return
	}
	plan.setScopeFrom(created)
	r.applyMajorityLease(ctx, false, &plan.GroupFields, &resp.Diagnostics)
	r.applyProtection(ctx, false, &plan.GroupFields, resp.Private, &resp.Diagnostics)
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, plan.identity())...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

func (r *groupResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var state groupModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) || !r.checkCluster(ctx, req.Private, &resp.Diagnostics) ||
		!r.checkRegion(ctx, &state.GroupFields, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.Identity.Set(ctx, state.identity())...)
	group, err := r.group(ctx, &state.GroupFields)
	if err != nil {
		report(&resp.Diagnostics, "The consumer group "+state.title()+" could not be read", err, groupErrorPaths)
		return
	}
	if group == nil {
		resp.State.RemoveResource(ctx)
		return
	}
	if group.GetQueue() != nil {
		resp.Diagnostics.AddError(state.title()+" is a work queue", "Use a `meridian_queue` resource instead.")
		return
	}
	r.refreshGroup(ctx, &state.GroupFields, group, &resp.Diagnostics)
	resp.Diagnostics.Append(resp.State.Set(ctx, &state)...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

// Update can make the group global, and change its protection and majority lease. No other attribute changes an existing group.
func (r *groupResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var state, plan groupModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) || !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) ||
		!r.checkCluster(ctx, req.Private, &resp.Diagnostics) || !r.checkRegion(ctx, &state.GroupFields, &resp.Diagnostics) {
		return
	}
	if plan.Scope.ValueString() == "global" && !plan.Scope.Equal(state.Scope) && !r.makeGlobal(ctx, &plan.GroupFields, &resp.Diagnostics) {
		return
	}
	if !r.applyMajorityLease(ctx, state.MajorityLease.ValueBool(), &plan.GroupFields, &resp.Diagnostics) ||
		!r.applyProtection(ctx, state.EffectiveProtection.ValueBool(), &plan.GroupFields, resp.Private, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, plan.identity())...)
}

func (r *groupResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var state groupModel
	if appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) {
		r.removeGroup(ctx, &state.GroupFields, req.Private, &resp.Diagnostics)
	}
}

func (r *groupResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	r.importGroup(ctx, req, resp)
}
