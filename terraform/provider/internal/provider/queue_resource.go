// The meridian_queue resource.

package provider

import (
	"cmp"
	"context"
	"errors"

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

type queueResource struct {
	rowResource[queueModel, v1.Group, *queueModel]
}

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

func (*queueModel) kind() rowKind { return groupKind("queue") }

func (*queueModel) schema() schema.Schema {
	number := func(name, description string) schema.Int64Attribute {
		return schema.Int64Attribute{Optional: true, Computed: true, PlanModifiers: []planmodifier.Int64{int64planmodifier.UseStateForUnknown()},
			Validators: []validator.Int64{rangeValidator(name)}, MarkdownDescription: description}
	}
	useState := []planmodifier.String{stringplanmodifier.UseStateForUnknown()}
	return schema.Schema{
		MarkdownDescription: "A work queue. Terraform leaves settings that you never configured unchanged, and resets a setting to its default when you remove " +
			"it. Deleting a queue discards the record of acknowledged events, but keeps its dead-letter stream. " +
			"Deletion fails while workers hold leases on events.",
		Attributes: groupAttributes("queue", map[string]schema.Attribute{
			"start": schema.StringAttribute{Optional: true, Validators: []validator.String{startValidator},
				MarkdownDescription: "Position at which a new queue starts reading: `start` (the default), `end`, a time such as `2024-03-04T12:00:00Z`, or a " +
					"cursor. It has no effect on an existing queue; use `meridian queue reset` for that."},
			"lease_ms": number("lease_ms", "Lease duration in milliseconds: how long a worker holds an event unless it settles the event or extends the lease. "+
				"From 1 s to 12 h; defaults to 30 s."),
			"max_tries": number("max_tries", "Maximum number of delivery attempts before an event moves to the dead-letter queue. From 1 to 1,000; defaults to 5."),
			"dead_letters": schema.StringAttribute{Optional: true, Computed: true, PlanModifiers: useState, Validators: []validator.String{nameValidator{"stream"}},
				MarkdownDescription: "Name of the dead-letter stream, which is created if it does not exist. Defaults to `STREAM.NAME.dead`. " +
					"To use another stream, you need permission to publish to it."},
			"ordered_by_key": schema.BoolAttribute{Optional: true, Computed: true, PlanModifiers: []planmodifier.Bool{boolplanmodifier.UseStateForUnknown()},
				MarkdownDescription: "Whether events with the same key are delivered one at a time, in order."},
			"retry_after_ms": number("retry_after_ms", "Delay before the first retry of an event, in milliseconds. The delay doubles with each retry, up to 15 min. Defaults to 1 s."),
			"delay_ms":       number("delay_ms", "Delay between storing an event and delivering it, in milliseconds. At most 15 min."),
			"managed_settings": schema.SetAttribute{Computed: true, ElementType: types.StringType,
				MarkdownDescription: "Settings that Terraform resets when you remove them from the configuration. " +
					"These are the settings that you configured, or imported with a non-default value."},
		}),
	}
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

func (m *queueModel) read(ctx context.Context, c *operation) (*v1.Group, error) {
	return m.readAs(ctx, c, true)
}

func (m *queueModel) setFrom(group *v1.Group) {
	isImported := m.LeaseMs.IsNull()
	m.GroupFields.setFrom(group)
	readMessage(m, group.GetQueue())
	if isImported {
		m.Managed = types.SetValueMust(types.StringType, m.customSettings())
	}
}

// setStart sets a new queue's start position. PutQueue accepts no time, so a time is resolved to a cursor.
func (c *clusterClient) setStart(ctx context.Context, put *v1.PutQueueRequest, start *v1.GroupStart) (err error) {
	switch from := start.GetFrom().(type) {
	case *v1.GroupStart_Latest:
		put.StartLatest = true
	case *v1.GroupStart_Cursor:
		put.StartCursor = from.Cursor
	case *v1.GroupStart_TimeMs:
		if c.dryRun == nil {
			put.StartCursor, err = c.cursorAt(ctx, put.GetStream(), from.TimeMs)
		}
	}
	return err
}

func (m *queueModel) put(ctx context.Context, c *operation, before *queueModel, current *v1.Group) error {
	request := &v1.PutQueueRequest{Stream: m.ref(), Group: m.Name.ValueString(), Settings: m.settings(current.GetQueue())}
	switch {
	case before == nil:
		return m.create(ctx, c, request)
	case !c.checkRegion(ctx, &before.GroupFields, c.diags):
		return errReported
	case current.GetQueue() == nil:
		return errStalePlan
	case !proto.Equal(request.Settings, before.settings(current.GetQueue())):
		// A global queue accepts settings only in its active region, so they are sent only if they have changed.
		response, err := c.queues.PutQueue(ctx, request)
		if err != nil {
			return err
		}
		readMessage(m, response.GetSettings())
	}
	return m.update(ctx, c, &before.GroupFields, current.GetScope() == v1.GroupScope_GROUP_SCOPE_GLOBAL)
}

func (m *queueModel) create(ctx context.Context, c *operation, request *v1.PutQueueRequest) error {
	request.Filter = m.Filter.ValueStringPointer()
	if err := c.checkFilter(ctx, request.GetFilter()); err != nil {
		return err
	}
	if err := c.setStart(ctx, request, parseStart(m.Start.ValueString())); err != nil {
		return err
	}
	response, err := c.queues.PutQueue(ctx, request)
	created := &v1.Group{Queue: response.GetSettings()}
	if err == nil && c.dryRun == nil {
		created, err = c.group(ctx, &m.GroupFields)
	}
	if err != nil || created == nil {
		return cmp.Or(err, errors.New("the queue was created but cannot be found. Either another client deleted it, or a node in a different region responded"))
	}
	readMessage(m, created.GetQueue())
	isGlobal := m.Scope.ValueString() == "global"
	m.setScopeFrom(created)
	if isGlobal && created.GetScope() != v1.GroupScope_GROUP_SCOPE_GLOBAL {
		// If this fails, the state records a tainted regional queue.
		c.makeGlobal(ctx, &m.GroupFields, c.diags)
	}
	c.applyMajorityLease(ctx, false, &m.GroupFields, c.diags)
	c.applyProtection(ctx, false, &m.GroupFields, c.private, c.diags)
	return nil
}
