// The meridian_queue resource.

package provider

import (
	"context"
	"fmt"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/boolplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/int64planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	maxDelayMs = 15 * 60 * 1000
	maxLeaseMs = 12 * 60 * 60 * 1000
)

type queueResource struct{ baseResource }

type queueModel struct {
	GroupFields
	LeaseMs      types.Int64  `tfsdk:"lease_ms"`
	MaxTries     types.Int64  `tfsdk:"max_tries"`
	DeadLetters  types.String `tfsdk:"dead_letters"`
	OrderedByKey types.Bool   `tfsdk:"ordered_by_key"`
	RetryAfterMs types.Int64  `tfsdk:"retry_after_ms"`
	DelayMs      types.Int64  `tfsdk:"delay_ms"`
	Managed      types.Set    `tfsdk:"managed_settings"`
}

func (r *queueResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_queue"
}

func (r *queueResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	number := func(description string, minimum, maximum int64) schema.Int64Attribute {
		return schema.Int64Attribute{Optional: true, Computed: true, PlanModifiers: []planmodifier.Int64{int64planmodifier.UseStateForUnknown()},
			Validators: []validator.Int64{int64validator.Between(minimum, maximum)}, MarkdownDescription: description}
	}
	useState := []planmodifier.String{stringplanmodifier.UseStateForUnknown()}
	resp.Schema = schema.Schema{
		MarkdownDescription: "A work queue. Terraform leaves settings that you never configured unchanged, and resets a setting to its default when you remove " +
			"it. Deleting a queue discards the record of acknowledged events, but keeps its dead-letter stream. " +
			"Deletion fails while workers hold leases on events. Import it by the ID `TENANT/STREAM@NAME` or `STREAM@NAME`.",
		Attributes: groupAttributes("queue", map[string]schema.Attribute{
			"start": schema.StringAttribute{Optional: true, Validators: []validator.String{startValidator},
				MarkdownDescription: "Position at which a new queue starts reading: `start` (the default), `end`, a time such as `2024-03-04T12:00:00Z`, or a " +
					"cursor. It has no effect on an existing queue; use `meridian queue reset` for that."},
			"lease_ms": number("Lease duration in milliseconds: how long a worker holds an event unless it settles the event or extends the lease. "+
				"From 1 s to 12 h; defaults to 30 s.", 1000, maxLeaseMs),
			"max_tries": number("Maximum number of delivery attempts before an event moves to the dead-letter queue. From 1 to 1,000; defaults to 5.", 1, 1000),
			"dead_letters": schema.StringAttribute{Optional: true, Computed: true, PlanModifiers: useState, Validators: []validator.String{nameValidator{"stream"}},
				MarkdownDescription: "Name of the dead-letter stream, which is created if it does not exist. Defaults to `STREAM.NAME.dead`. " +
					"To use another stream, you need permission to publish to it."},
			"ordered_by_key": schema.BoolAttribute{Optional: true, Computed: true, PlanModifiers: []planmodifier.Bool{boolplanmodifier.UseStateForUnknown()},
				MarkdownDescription: "Whether events with the same key are delivered one at a time, in order."},
			"retry_after_ms": number("Delay before the first retry of an event, in milliseconds. The delay doubles with each retry, up to 15 min. Defaults to 1 s.", 1, maxDelayMs),
			"delay_ms":       number("Delay between storing an event and delivering it, in milliseconds. At most 15 min.", 0, maxDelayMs),
			"managed_settings": schema.SetAttribute{Computed: true, ElementType: types.StringType,
				MarkdownDescription: "Settings that Terraform resets when you remove them from the configuration. " +
					"These are the settings that you configured, or imported with a non-default value."},
		}),
	}
}

func (r *queueResource) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema = groupIdentitySchema()
}

// ModifyPlan protects the committed positions, plans a change of scope, and resets removed settings.
func (r *queueResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var state, plan queueModel
	if !readChange(ctx, req, &state, &plan, &resp.Diagnostics) {
		return
	}
	r.planGroup(ctx, req, &state.GroupFields, &plan.GroupFields, resp)
	if !req.Plan.Raw.IsNull() {
		state.planSettings(ctx, req, resp)
	}
}

// settings returns the configured or previously read settings; the cluster fills in the rest. current is nil for a new queue.
func (m *queueModel) settings(current *v1.QueueSettings) *v1.QueueSettings {
	settings := writeMessage(m, &v1.QueueSettings{})
	if name := settings.GetDeadLetters(); name == m.legacyDeadLetters() && (name == m.defaultDeadLetters() || name == current.GetDeadLetters()) {
		// Naming a dead-letter stream requires permission to publish to it, so leave the default one unnamed.
		settings.DeadLetters = ""
	}
	return settings
}

func (m *queueModel) setFrom(settings *v1.QueueSettings) { readMessage(m, settings) }

// setStart sets a new queue's start position. PutQueue accepts no time, so a time is resolved to a cursor.
func (r *queueResource) setStart(ctx context.Context, put *v1.PutQueueRequest, start *v1.GroupStart) (err error) {
	switch from := start.GetFrom().(type) {
	case *v1.GroupStart_Latest:
		put.StartLatest = true
	case *v1.GroupStart_Cursor:
		put.StartCursor = from.Cursor
	case *v1.GroupStart_TimeMs:
		if r.dryRun == nil {
			put.StartCursor, err = r.cursorAt(ctx, put.GetStream(), from.TimeMs)
		}
	}
	return err
}

func (r *queueResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var plan queueModel
	if !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) || !r.resolveTenant(ctx, &plan.Tenant, &resp.Diagnostics) {
		return
	}
	put := &v1.PutQueueRequest{Stream: plan.ref(), Group: plan.Name.ValueString(), Settings: plan.settings(nil)}
	var existing, created *v1.Group
	err := r.locks.withLock("group "+plan.title(), func(*bool) (err error) {
		// PutQueue would silently change an existing queue that workers may be using.
		if existing, err = r.group(ctx, &plan.GroupFields); err != nil || existing != nil {
			return err
		}
		if err = r.setStart(ctx, put, parseStart(plan.Start.ValueString())); err != nil {
			return err
		}
		if response, err := r.queues.PutQueue(ctx, put); err != nil || r.dryRun != nil {
			created = &v1.Group{Queue: response.GetSettings()}
			return err
		}
		if created, err = r.group(ctx, &plan.GroupFields); err == nil && created == nil {
			err = fmt.Errorf("the queue was created but cannot be found. Either another client deleted it, or a node in a different region responded")
		}
		return err
	})
	if existing != nil {
		resp.Diagnostics.AddAttributeError(path.Root("name"), "A group or queue named "+plan.title()+" already exists",
			"Workers may be using it. "+howToImport("meridian_queue", plan.title()))
		return
	}
	if err != nil {
		report(&resp.Diagnostics, "The queue "+plan.title()+" was not created", err, groupErrorPaths)
		return
	}
	isGlobal := plan.Scope.ValueString() == "global"
	plan.setScopeFrom(created)
	if isGlobal && created.GetScope() != v1.GroupScope_GROUP_SCOPE_GLOBAL {
		// If this fails, the state records a tainted regional queue.
		r.makeGlobal(ctx, &plan.GroupFields, &resp.Diagnostics)
	}
	r.applyMajorityLease(ctx, false, &plan.GroupFields, &resp.Diagnostics)
	r.applyProtection(ctx, false, &plan.GroupFields, resp.Private, &resp.Diagnostics)
	plan.setFrom(created.GetQueue())
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, plan.identity())...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

func (r *queueResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var state queueModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) || !r.checkCluster(ctx, req.Private, &resp.Diagnostics) ||
		!r.checkRegion(ctx, &state.GroupFields, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.Identity.Set(ctx, state.identity())...)
	group, exists := r.queue(ctx, &state.GroupFields, "could not be read", &resp.Diagnostics)
	if !exists {
		if !resp.Diagnostics.HasError() {
			resp.State.RemoveResource(ctx)
		}
		return
	}
	r.refreshGroup(ctx, &state.GroupFields, group, &resp.Diagnostics)
	isImported := state.LeaseMs.IsNull()
	state.setFrom(group.GetQueue())
	if isImported {
		state.Managed = types.SetValueMust(types.StringType, state.customSettings())
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &state)...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

// queue fetches a queue and reports whether it exists. A consumer group with that name is an error.
func (r *queueResource) queue(ctx context.Context, fields *GroupFields, failure string, diags *diag.Diagnostics) (*v1.Group, bool) {
	group, err := r.group(ctx, fields)
	if err != nil {
		report(diags, "The queue "+fields.title()+" "+failure, err, groupErrorPaths)
	} else if group != nil && group.GetQueue() == nil {
		diags.AddError(fields.title()+" is a consumer group", "Use a `meridian_consumer_group` resource instead.")
	}
	return group, group != nil && !diags.HasError()
}

func (r *queueResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var state, plan queueModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) || !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) ||
		!r.checkCluster(ctx, req.Private, &resp.Diagnostics) || !r.checkRegion(ctx, &state.GroupFields, &resp.Diagnostics) {
		return
	}
	// PutQueue would recreate a deleted queue, at the start of the stream.
	current, exists := r.queue(ctx, &plan.GroupFields, "was not changed", &resp.Diagnostics)
	if !exists {
		if !resp.Diagnostics.HasError() {
			resp.Diagnostics.AddError("The queue "+plan.title()+" was not changed", "The queue was deleted after the plan was created. "+
				"Plan and apply again to recreate it.")
		}
		return
	}
	// A global queue accepts settings only in its active region, so they are sent only if they have changed.
	if settings := plan.settings(current.GetQueue()); !proto.Equal(settings, state.settings(current.GetQueue())) {
		response, err := r.queues.PutQueue(ctx, &v1.PutQueueRequest{Stream: plan.ref(), Group: plan.Name.ValueString(), Settings: settings})
		if err != nil {
			report(&resp.Diagnostics, "The queue "+plan.title()+" was not changed", err, groupErrorPaths)
			return
		}
		plan.setFrom(response.GetSettings())
	}
	if plan.Scope.ValueString() == "global" && current.GetScope() != v1.GroupScope_GROUP_SCOPE_GLOBAL &&
		!r.makeGlobal(ctx, &plan.GroupFields, &resp.Diagnostics) {
		return
	}
	if !r.applyMajorityLease(ctx, state.MajorityLease.ValueBool(), &plan.GroupFields, &resp.Diagnostics) ||
		!r.applyProtection(ctx, state.EffectiveProtection.ValueBool(), &plan.GroupFields, resp.Private, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, plan.identity())...)
}

func (r *queueResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var state queueModel
	if appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) {
		r.removeGroup(ctx, &state.GroupFields, req.Private, &resp.Diagnostics)
	}
}

func (r *queueResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	r.importGroup(ctx, req, resp)
}
