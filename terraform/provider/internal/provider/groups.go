// Code shared by consumer groups and work queues, which the API treats as groups.

package provider

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// GroupFields has the attributes that groups and queues share. It is exported for the framework, which fills in its fields.
type GroupFields struct {
	Tenant              types.String `tfsdk:"tenant"`
	Stream              types.String `tfsdk:"stream"`
	Name                types.String `tfsdk:"name"`
	Region              types.String `tfsdk:"region"`
	Scope               types.String `tfsdk:"scope"`
	Start               types.String `tfsdk:"start"`
	DeletionProtection  types.Bool   `tfsdk:"deletion_protection"`
	EffectiveProtection types.Bool   `tfsdk:"effective_deletion_protection"`
	MajorityLease       types.Bool   `tfsdk:"majority_lease"`
	Filter              types.String `tfsdk:"filter"`
}

// setScopeFrom copies the scope and the region from the cluster's response. A group that is global only because of its tenant's `survive`
// keeps the scope `region`, without a region. That state outlasts the setting, so switching it off replaces no group.
func (p *GroupFields) setScopeFrom(group *v1.Group) {
	if group.GetScope() != v1.GroupScope_GROUP_SCOPE_GLOBAL {
		p.Scope, p.Region = types.StringValue("region"), types.StringValue(group.GetActiveRegion())
		return
	}
	if p.Scope.IsNull() || p.Region.ValueString() != "" {
		p.Scope = types.StringValue("global")
	}
	p.Region = types.StringNull()
}

func (p *GroupFields) setFrom(group *v1.Group) {
	p.setFilterFrom(group, p.Scope.IsNull())
	p.setScopeFrom(group)
	refreshFlag(&p.MajorityLease, group.GetMajorityLease(), true)
	p.EffectiveProtection = types.BoolValue(group.GetDeletionProtection())
}

func (p *GroupFields) fetch(ctx context.Context, c *operation) (*v1.Group, error) {
	if !c.checkRegion(ctx, p, c.diags) {
		return nil, errReported
	}
	return c.group(ctx, p)
}

// readAs reads a group or queue for a refresh, and clears its region if its tenant has made it global.
func (p *GroupFields) readAs(ctx context.Context, c *operation, isQueue bool) (*v1.Group, error) {
	group, err := p.fetch(ctx, c)
	switch {
	case group == nil:
	case isQueue && group.GetQueue() == nil:
		err = errors.New("it is a consumer group. Use a `meridian_consumer_group` resource instead")
	case !isQueue && group.GetQueue() != nil:
		err = errors.New("it is a work queue. Use a `meridian_queue` resource instead")
	case group.GetScope() == v1.GroupScope_GROUP_SCOPE_GLOBAL && !p.Region.IsNull() && c.failsOverWithTenant(ctx, p.ref(), c.diags):
		p.Region = types.StringNull()
	}
	return group, err
}

// update changes the filter, the scope, the majority lease and the protection of an existing group or queue.
func (p *GroupFields) update(ctx context.Context, c *operation, before *GroupFields, wasGlobal bool) error {
	if err := p.updateFilter(ctx, c, before); err != nil {
		return err
	}
	if p.Scope.ValueString() == "global" && !wasGlobal && !c.makeGlobal(ctx, p, c.diags) ||
		!c.applyMajorityLease(ctx, before.MajorityLease.ValueBool(), p, c.diags) ||
		!c.applyProtection(ctx, before.EffectiveProtection.ValueBool(), p, c.private, c.diags) {
		return errReported
	}
	return nil
}

// key returns TENANT/STREAM@NAME, which is used in messages and as the import ID.
func (p *GroupFields) key() string {
	return p.Tenant.ValueString() + "/" + p.Stream.ValueString() + "@" + p.Name.ValueString()
}

func (p *GroupFields) ref() *v1.StreamRef {
	return &v1.StreamRef{Tenant: p.Tenant.ValueString(), Stream: p.Stream.ValueString()}
}

var groupErrorPaths = errorPaths{
	"BAD_NAME": path.Root("name"), "STREAM_NOT_FOUND": path.Root("stream"), "TENANT_NOT_FOUND": path.Root("tenant"), "BAD_CURSOR": path.Root("start"),
}

// groupAttributes adds the attributes of GroupFields to those specific to a group or queue.
func groupAttributes(kind string, attributes map[string]schema.Attribute) map[string]schema.Attribute {
	useState := stringplanmodifier.UseStateForUnknown()
	replace := replaceWithWarning("The new " + kind + " does not inherit the committed positions of the old one.")
	attributes["tenant"] = schema.StringAttribute{Optional: true, Computed: true, PlanModifiers: []planmodifier.String{useState, replace},
		Validators: []validator.String{nameValidator{"tenant"}}, MarkdownDescription: "Tenant of the stream. Defaults to the provider's tenant. Changing it replaces the " + kind + "."}
	attributes["stream"] = schema.StringAttribute{Required: true, PlanModifiers: []planmodifier.String{replace}, Validators: []validator.String{nameValidator{"stream"}},
		MarkdownDescription: "Name of the stream to consume. Changing it replaces the " + kind + "."}
	attributes["name"] = schema.StringAttribute{Required: true, PlanModifiers: []planmodifier.String{replace}, Validators: []validator.String{nameValidator{kind}},
		MarkdownDescription: "Name, unique among the stream's groups and queues. Changing it replaces the " + kind + "."}
	attributes["scope"] = schema.StringAttribute{Optional: true, Computed: true, Default: stringdefault.StaticString("region"),
		Validators: enumValidators(v1.GroupScope(0)),
		MarkdownDescription: "With `region` (the default), each region consumes the stream independently. With `global`, all regions share the work. " +
			"Changing to `global` keeps the committed positions; changing back replaces the " + kind + ". " +
			"While the tenant's `survive` covers the stream, both values mean `global`."}
	attributes["region"] = schema.StringAttribute{Computed: true, PlanModifiers: []planmodifier.String{useState},
		MarkdownDescription: "Region that the group or queue belongs to, which is the region that the provider connects to. Null if the scope is `global`."}
	attributes["deletion_protection"] = schema.BoolAttribute{Optional: true,
		MarkdownDescription: "Whether Terraform and the cluster refuse to delete the " + kind + ". If unset, the cluster protects a new one, and Terraform " +
			"deletes it only if it has no committed positions. To delete it in any case, set this to `false` and apply first. " +
			"For one that already exists, the cluster enforces protection only after you set this explicitly."}
	attributes["effective_deletion_protection"] = schema.BoolAttribute{Computed: true,
		MarkdownDescription: "Whether the cluster refuses to delete the group or queue, and its stream. Always `false` while any node runs version 0.2.0 or older."}
	attributes["majority_lease"] = schema.BoolAttribute{Optional: true,
		MarkdownDescription: "Whether the " + kind + " stops in a region that is cut off from the majority. Requires the scope `global`, and three regions or witnesses. Defaults to `false`."}
	attributes["filter"] = schema.StringAttribute{Optional: true,
		MarkdownDescription: "CEL expression that selects the events to deliver. If it was never set here, the " + kind + " keeps its current filter. " +
			"Removing it, or setting it to `\"\"`, removes the filter. A consumer group's filter can change only while the group has no members."}
	return attributes
}

func groupKind(name string) rowKind {
	return rowKind{name: name, sharedTitle: "A group or queue named", id: optionalTenant + "{stream}@(?P<name>.+)",
		importedAs: "by the ID `TENANT/STREAM@NAME` or `STREAM@NAME`", errorPaths: groupErrorPaths}
}

// resolveTenant fills in the provider's tenant if the configuration sets none.
func (c *clusterClient) resolveTenant(ctx context.Context, attribute *types.String, diags *diag.Diagnostics) bool {
	if !attribute.IsUnknown() && !attribute.IsNull() {
		return true
	}
	tenant, err := c.tenant(ctx)
	if err != nil {
		diags.AddAttributeError(path.Root("tenant"), "The resource needs a tenant", errorDetail(err))
		return false
	}
	*attribute = types.StringValue(tenant)
	return true
}

// group fetches a group from the connected region. It returns nil if the group does not exist.
func (c *clusterClient) group(ctx context.Context, fields *GroupFields) (*v1.Group, error) {
	// GetGroup does not see the changes of a dry run.
	if c.dryRun != nil && c.dryRun.hasDeleted {
		return nil, nil
	}
	response, err := c.groups.GetGroup(ctx, &v1.GetGroupRequest{Stream: fields.ref(), Group: fields.Name.ValueString()})
	if isNotFound(err) {
		return nil, nil
	}
	return response.GetGroup(), err
}

func isNotFound(err error) bool {
	return hasReason(err, "GROUP_NOT_FOUND") || hasReason(err, "STREAM_NOT_FOUND") || hasReason(err, "TENANT_NOT_FOUND")
}

// checkRegion reports an error unless the provider is connected to the group's region. Another region may have an unrelated group with
// the same name, or none.
func (c *clusterClient) checkRegion(ctx context.Context, fields *GroupFields, diags *diag.Diagnostics) bool {
	if fields.Region.IsNull() || fields.Region.IsUnknown() {
		return true
	}
	topology, err := c.cluster.GetTopology(ctx, &v1.GetTopologyRequest{})
	if err != nil {
		report(diags, "Cannot determine which region the provider is connected to", err, nil)
		return false
	}
	if attributes := fields.Region.ValueString(); topology.GetRegion() != attributes && !c.failsOverWithTenant(ctx, fields.ref(), diags) {
		diags.AddError(fmt.Sprintf("%s is in region %s, but the provider is connected to %s", fields.key(), attributes, topology.GetRegion()),
			fmt.Sprintf("Each region has its own groups and queues. In the provider block, list only nodes of region %s in `endpoints`, or set `region`. "+
				"To manage several regions, use one provider block with an `alias` for each.\n\n"+
				"If region %s is permanently lost, remove its resources from the state with `terraform state rm`.", attributes, attributes))
		return false
	}
	return true
}

// makeGlobal makes a regional group or queue global, preserving its positions.
func (c *clusterClient) makeGlobal(ctx context.Context, fields *GroupFields, diags *diag.Diagnostics) bool {
	_, err := c.groups.UpdateGroup(ctx, &v1.UpdateGroupRequest{Stream: fields.ref(), Group: fields.Name.ValueString(), Scope: v1.GroupScope_GROUP_SCOPE_GLOBAL})
	if err != nil {
		report(diags, fields.key()+" was not changed to global scope", err, groupErrorPaths)
		return false
	}
	fields.Scope, fields.Region = types.StringValue("global"), types.StringNull()
	return true
}

// applyMajorityLease turns the majority lease on or off, if the plan changes it.
func (c *clusterClient) applyMajorityLease(ctx context.Context, wasEnabled bool, plan *GroupFields, diags *diag.Diagnostics) bool {
	enabled := plan.MajorityLease.ValueBool()
	if enabled == wasEnabled {
		return true
	}
	response, err := c.groups.UpdateGroup(ctx, &v1.UpdateGroupRequest{Stream: plan.ref(), Group: plan.Name.ValueString(), MajorityLease: &enabled})
	if err == nil && enabled && !response.GetChanged() {
		// Nodes of earlier releases ignore the field.
		var group *v1.Group
		if group, err = c.group(ctx, plan); err == nil && !group.GetMajorityLease() {
			err = errors.New("a majority lease requires feature level 14; upgrade all nodes, then run `meridian upgrade finalize`")
		}
	}
	if err != nil {
		report(diags, "The majority lease of "+plan.key()+" was not changed", err, groupErrorPaths)
	}
	return err == nil
}

// remove deletes a group or queue, if it still exists.
func (p *GroupFields) remove(ctx context.Context, c *operation) (err error) {
	if !c.checkRegion(ctx, p, c.diags) {
		return errReported
	}
	allowed, mustUnprotect := c.checkDeletable(ctx, p, c.private, c.diags)
	if !allowed {
		return errReported
	}
	if mustUnprotect {
		err = c.setProtection(ctx, p, false)
	}
	if err == nil {
		_, err = c.groups.DeleteGroup(ctx, &v1.DeleteGroupRequest{Stream: p.ref(), Group: p.Name.ValueString()})
	}
	if isNotFound(err) {
		return nil
	}
	if err != nil && mustUnprotect {
		// The deletion failed, for example because the group has members, so protect it again. The next refresh shows whether that worked.
		_ = c.setProtection(ctx, p, true)
	}
	return err
}

// cursorAt returns the cursor of the first events at or after timeMs. Only a read reveals it, so this starts one and takes just the first
// response.
func (c *clusterClient) cursorAt(ctx context.Context, stream *v1.StreamRef, timeMs uint64) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	subscription, err := c.events.Read(ctx, &v1.SubscribeStart{Stream: stream, From: &v1.SubscribeStart_TimeMs{TimeMs: timeMs}, CreditBytes: 1})
	if err != nil {
		return nil, err
	}
	first, err := subscription.Recv()
	if err != nil {
		return nil, err
	}
	// With an empty cursor, the queue would begin at the start of the stream.
	if len(first.GetStarted().GetCursor()) == 0 {
		return nil, errors.New("the node did not return a start position")
	}
	return first.GetStarted().GetCursor(), nil
}

// parseStart parses a start position. It returns nil if the text is invalid.
func parseStart(text string) *v1.GroupStart {
	switch text {
	case "", "start":
		return &v1.GroupStart{From: &v1.GroupStart_Earliest{Earliest: &v1.Earliest{}}}
	case "end":
		return &v1.GroupStart{From: &v1.GroupStart_Latest{Latest: &v1.Latest{}}}
	}
	if fields, err := time.Parse(time.RFC3339, text); err == nil && fields.UnixMilli() > 0 {
		return &v1.GroupStart{From: &v1.GroupStart_TimeMs{TimeMs: uint64(fields.UnixMilli())}}
	}
	if cursor, err := meridian.Cursor(text).Bytes(); err == nil {
		return &v1.GroupStart{From: &v1.GroupStart_Cursor{Cursor: cursor}}
	}
	return nil
}
