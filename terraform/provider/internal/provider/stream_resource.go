// The meridian_stream resource.

package provider

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/booldefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// defaultPartitions matches the default of `meridian stream create`.
	defaultPartitions = 4
	// versionKey is the private state key for the stream version that was last read. An update never overwrites a newer version.
	versionKey = "version"

	replacementEffects = "A replacement starts without the old stream's events, consumer groups and queues. If it has the same name, the provider " +
		"copies the contract to it, and a second apply recreates the groups and queues that this configuration manages."
)

type streamResource struct {
	rowResource[streamModel, v1.Stream, *streamModel]
}

// StreamFields has the attributes that the resource model converts without further code.
type StreamFields struct {
	RetentionMs    types.Int64  `tfsdk:"retention_ms"`
	RetentionBytes types.Int64  `tfsdk:"retention_bytes"`
	MinRegions     types.Int64  `tfsdk:"min_regions"`
	Priority       types.String `tfsdk:"priority"`
}

type streamModel struct {
	StreamFields
	Tenant              types.String `tfsdk:"tenant"`
	Name                types.String `tfsdk:"name"`
	Partitions          types.Int64  `tfsdk:"partitions"`
	Labels              types.Map    `tfsdk:"labels"`
	RegionRetention     types.Map    `tfsdk:"region_retention"`
	Regions             types.Set    `tfsdk:"regions"`
	DeadLettersOf       types.String `tfsdk:"dead_letters_of"`
	Order               types.String `tfsdk:"order"`
	HomeRegion          types.String `tfsdk:"home_region"`
	AutomaticFailover   types.Bool   `tfsdk:"automatic_failover"`
	MaxMessageBytes     types.Int64  `tfsdk:"max_message_bytes"`
	CleanupPolicy       types.String `tfsdk:"cleanup_policy"`
	LogCompaction       types.Bool   `tfsdk:"log_compaction"`
	DeleteRetentionMs   types.Int64  `tfsdk:"delete_retention_ms"`
	MinCompactionLagMs  types.Int64  `tfsdk:"min_compaction_lag_ms"`
	MaxCompactionLagMs  types.Int64  `tfsdk:"max_compaction_lag_ms"`
	LocalRetentionMs    types.Int64  `tfsdk:"local_retention_ms"`
	LocalRetentionBytes types.Int64  `tfsdk:"local_retention_bytes"`
	IdempotencyWindowMs types.Int64  `tfsdk:"idempotency_window_ms"`
	DeletionProtection  types.Bool   `tfsdk:"deletion_protection"`
	ID                  types.String `tfsdk:"id"`
	CurrentHomeRegion   types.String `tfsdk:"current_home_region"`
	EffectivePartitions types.Int64  `tfsdk:"effective_partitions"`
	EffectiveLabels     types.Map    `tfsdk:"effective_labels"`
	EffectiveProtection types.Bool   `tfsdk:"effective_deletion_protection"`
	// removedLabels holds the labels to delete because their attributes were removed. Only withDefaultsForRemoved sets it.
	removedLabels []string
}

// key returns TENANT/NAME, which is used in messages and as the import ID.
func (m *streamModel) key() string {
	return m.Tenant.ValueString() + "/" + m.Name.ValueString()
}

func (m *streamModel) ref() *v1.StreamRef {
	return &v1.StreamRef{Tenant: m.Tenant.ValueString(), Stream: m.Name.ValueString()}
}

func (*streamModel) kind() rowKind {
	return rowKind{name: "stream", id: optionalTenant + "{name}", importedAs: "by the ID `TENANT/NAME` or `NAME`", errorPaths: streamErrorPaths}
}

func (*streamModel) schema() schema.Schema {
	useState := []planmodifier.String{stringplanmodifier.UseStateForUnknown()}
	return schema.Schema{
		MarkdownDescription: "A stream, the equivalent of a Kafka topic. Terraform leaves settings that you never configured unchanged, and resets a setting to " +
			"its default when you remove it. `partitions` and `labels` hold the configured values; " +
			"`effective_partitions` and `effective_labels` hold the values in the cluster.",
		Attributes: map[string]schema.Attribute{
			"tenant": schema.StringAttribute{Optional: true, Computed: true, PlanModifiers: useState, Validators: []validator.String{nameValidator{"tenant"}},
				MarkdownDescription: "Tenant that the stream belongs to. Defaults to the provider's tenant. Changing it replaces the stream."},
			"name": schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"stream"}},
				MarkdownDescription: "Name of the stream, unique within its tenant. Changing it replaces the stream."},
			"partitions": schema.Int64Attribute{Optional: true, Validators: []validator.Int64{rangeValidator("partitions")},
				MarkdownDescription: "Number of partitions, from 1 to 1,024. Defaults to 4 for a new stream. " +
					"You can only increase the number, which moves some keys to other partitions."},
			"labels": schema.MapAttribute{Optional: true, ElementType: types.StringType,
				MarkdownDescription: "Complete set of the stream's labels, apart from those that attributes such as `cleanup_policy` set. " +
					"`{}` removes labels that were set outside Terraform; " +
					"omitting the attribute leaves them unchanged."},
			"retention_ms":       retentionTime("How long events are retained"),
			"retention_bytes":    retentionSize("Maximum bytes retained for each lane (the events that one region writes to one partition)"),
			"region_retention":   regionRetention(),
			"min_regions":        minRegions(),
			"regions":            streamRegions(),
			"priority":           streamPriority(),
			"order":              streamOrder(),
			"home_region":        homeRegion(),
			"automatic_failover": automaticFailover(),
			"max_message_bytes":  maxMessageBytes(),
			"cleanup_policy":     cleanupPolicy(),
			"log_compaction":     logCompaction(),
			"delete_retention_ms": numberStoredAsLabel("delete_retention_ms", deleteRetentionLabel,
				"How long a tombstone stays readable after log compaction first covers it, in milliseconds. Defaults to one day."),
			"min_compaction_lag_ms": numberStoredAsLabel("min_compaction_lag_ms", minLagLabel,
				"Events younger than this, in milliseconds, are not compacted. Defaults to 0."),
			"max_compaction_lag_ms": numberStoredAsLabel("max_compaction_lag_ms", maxLagLabel,
				"An uncompacted event of this age, in milliseconds, starts log compaction. Unlimited by default."),
			"local_retention_ms": numberStoredAsLabel("local_retention_ms", localAgeLabel,
				"Makes the stream tiered: how long uploaded events stay on the nodes' disks, in milliseconds."),
			"local_retention_bytes": numberStoredAsLabel("local_retention_bytes", localBytesLabel,
				"Makes the stream tiered: how many bytes of each lane stay on the nodes' disks."),
			"idempotency_window_ms": numberStoredAsLabel("idempotency_window_ms", idempotencyLabel,
				"How long idempotency keys are remembered, in milliseconds. From 1 s to 24 h, which is the default."),
			"dead_letters_of": schema.StringAttribute{Optional: true, Computed: true, PlanModifiers: []planmodifier.String{createOnly{}},
				MarkdownDescription: "Makes a new stream follow the regions and priority of this stream, as a dead-letter stream does. Ignored once the stream exists."},
			"deletion_protection": schema.BoolAttribute{Optional: true, Computed: true, Default: booldefault.StaticBool(true),
				MarkdownDescription: "Whether Terraform and the cluster refuse to delete the stream and its events. Defaults to `true`. " +
					"To delete the stream, set this to `false` and apply first. " +
					"For a stream that already exists, the cluster enforces protection only after you set this explicitly."},
			"effective_deletion_protection": schema.BoolAttribute{Computed: true,
				MarkdownDescription: "Whether the cluster refuses to delete the stream, for any client. Always `false` while any node runs version 0.2.0 or older."},
			"id": schema.StringAttribute{Computed: true, PlanModifiers: useState,
				MarkdownDescription: "Numeric ID of the stream. A stream that is recreated with the same name gets a new ID."},
			"current_home_region":  schema.StringAttribute{Computed: true, MarkdownDescription: currentHomeDescription},
			"effective_partitions": schema.Int64Attribute{Computed: true, MarkdownDescription: "Current number of partitions."},
			"effective_labels": schema.MapAttribute{Computed: true, ElementType: types.StringType,
				MarkdownDescription: "Current labels of the stream."},
		},
	}
}

// ModifyPlan enforces deletion protection, and fills in the computed values that are already known.
func (r *streamResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var state, plan streamModel
	r.planTenant(ctx, req, resp)
	if req.Plan = resp.Plan; !readChange(ctx, req, &state, &plan, &resp.Diagnostics) {
		return
	}
	if req.Plan.Raw.IsNull() {
		if state.rejectIfProtected(&resp.Diagnostics); !resp.Diagnostics.HasError() {
			resp.Diagnostics.AddWarning("The stream "+state.key()+" will be deleted with its events", "The events are deleted in every region. "+
				"If you only changed the block's name or key, add a `moved` block.")
		}
		return
	}
	isNew := req.State.Raw.IsNull()
	plan.planTopicSettings(ctx, req.Config, &state, &resp.Diagnostics)
	desired := plan.withDefaultsForRemoved(&state)
	isConverted := !isNew && plan.needsConversion(&state) && !plan.needsNewStream(&state) && r.canConvert(ctx)
	if !isNew {
		state.planReplacement(&plan, isConverted, resp)
		warnIfRegionsOmitted("stream "+state.key(), state.Regions, plan.Regions, &resp.Diagnostics)
		if plan.Partitions.IsNull() && !state.Partitions.IsNull() && len(resp.RequiresReplace) == 0 {
			resp.Diagnostics.AddAttributeWarning(path.Root("partitions"), "The stream "+state.key()+" keeps its partitions",
				fmt.Sprintf("Partitions cannot be removed, so the stream still has %d after you remove this attribute.", state.EffectivePartitions.ValueInt64()))
		}
	}
	isCovered := func() bool { return r.failsOverWithTenant(ctx, state.ref(), &resp.Diagnostics) }
	plan.planHome(&state, isNew || len(resp.RequiresReplace) > 0, isConverted, isCovered, &resp.Diagnostics)
	plan.EffectiveProtection = r.plannedProtection(ctx, req.Config, &state, &plan, &resp.Diagnostics)
	plan.EffectivePartitions = plan.Partitions
	if plan.Partitions.IsNull() {
		plan.EffectivePartitions = types.Int64Value(defaultPartitions)
	}
	if !isNew && (plan.Partitions.IsNull() || plan.Partitions.Equal(state.Partitions)) {
		plan.EffectivePartitions = state.EffectivePartitions
	}
	plan.EffectiveLabels = desired.Labels
	if desired.Labels.IsNull() {
		plan.EffectiveLabels = types.MapValueMust(types.StringType, nil)
		if !isNew {
			plan.EffectiveLabels = state.EffectiveLabels
		}
	}
	plan.EffectiveLabels = desired.withTopicSettings(plan.EffectiveLabels)
	resp.Diagnostics.Append(resp.Plan.Set(ctx, &plan)...)
}

// withDefaultsForRemoved returns a copy in which each setting that the state has and the plan lacks is spelled out as its default.
func (m streamModel) withDefaultsForRemoved(state *streamModel) *streamModel {
	resetIfRemoved(&m.RetentionMs, state.RetentionMs, types.Int64Value(unlimited))
	resetIfRemoved(&m.RetentionBytes, state.RetentionBytes, types.Int64Value(unlimited))
	resetIfRemoved(&m.RegionRetention, state.RegionRetention, types.MapValueMust(regionRetentionType, nil))
	resetIfRemoved(&m.MinRegions, state.MinRegions, types.Int64Value(0))
	resetIfRemoved(&m.Regions, state.Regions, allRegions)
	resetIfRemoved(&m.Priority, state.Priority, types.StringValue(defaultPriority))
	resetIfRemoved(&m.AutomaticFailover, state.AutomaticFailover, types.BoolValue(false))
	resetIfRemoved(&m.Labels, state.Labels, types.MapValueMust(types.StringType, nil))
	// If `labels` is managed, it decides whether the label of a removed attribute stays.
	if m.Labels.IsNull() {
		m.removedLabels = m.labelsOfRemovedSettings(state)
	}
	return &m
}

func resetIfRemoved[V attr.Value](planned *V, prior, defaultValue V) {
	if (*planned).IsNull() && !prior.IsNull() {
		*planned = defaultValue
	}
}

// planReplacement replaces the stream if its name or tenant changes, or its order without a conversion.
func (m *streamModel) planReplacement(plan *streamModel, isConverted bool, resp *resource.ModifyPlanResponse) {
	for name, change := range map[string][2]types.String{"name": {m.Name, plan.Name}, "tenant": {m.Tenant, plan.Tenant}, "order": {m.Order, plan.Order}} {
		if change[0].Equal(change[1]) || name == "order" && isConverted {
			continue
		}
		reason := "The " + name + " of a stream cannot be changed. "
		if name == "order" {
			reason = "A conversion in place requires a finalised upgrade to 0.4.0, and either `order` or `home_region`. " +
				"It cannot remove partitions. "
		}
		resp.RequiresReplace.Append(path.Root(name))
		m.rejectIfProtected(&resp.Diagnostics)
		resp.Diagnostics.AddAttributeWarning(path.Root(name), "The stream "+m.key()+" will be deleted with its events", reason+replacementEffects)
	}
}

// setFrom copies the stream's settings from the cluster's response. Attributes that are not configured stay null.
func (m *streamModel) setFrom(stream *v1.Stream) {
	settings := stream.GetSettings()
	imported := m.ID.IsNull()
	m.ID = types.StringValue(strconv.FormatUint(stream.GetId(), 10))
	m.Tenant, m.Name = types.StringValue(stream.GetName().GetTenant()), types.StringValue(stream.GetName().GetStream())
	m.EffectivePartitions = types.Int64Value(int64(settings.GetPartitions()))
	labels := map[string]attr.Value{}
	for key, value := range settings.GetLabels() {
		labels[key] = types.StringValue(value)
	}
	m.EffectiveLabels = types.MapValueMust(types.StringType, labels)
	if imported || m.Partitions.ValueInt64() > m.EffectivePartitions.ValueInt64() {
		m.Partitions = m.EffectivePartitions
	}
	m.setLabelsFrom(settings.GetLabels(), imported)
	if m.DeletionProtection.IsNull() {
		m.DeletionProtection = types.BoolValue(true)
	}
	m.EffectiveProtection = types.BoolValue(settings.GetDeletionProtection())
	readConfigured(&m.StreamFields, settings, imported)
	if imported || !m.Regions.IsNull() {
		m.Regions = regionSet(settings.GetRegions().GetNames())
	}
	if imported {
		m.DeadLettersOf = refreshedText(m.DeadLettersOf, settings.GetDeadLettersOf())
	}
	m.setHomeFrom(stream, imported)
	m.setOverridesFrom(settings, imported)
}

// applyTo writes the configured attributes into settings, and leaves the other fields unchanged.
func (m *streamModel) applyTo(ctx context.Context, settings *v1.StreamSettings) diag.Diagnostics {
	if !m.Partitions.IsNull() {
		settings.Partitions = uint32(m.Partitions.ValueInt64())
	}
	if protected := m.EffectiveProtection.ValueBool(); protected != settings.GetDeletionProtection() {
		settings.DeletionProtection = &protected
	}
	writeConfigured(&m.StreamFields, settings)
	if names := regionNames(m.Regions); !m.Regions.IsNull() && !slices.Equal(names, regionNames(regionSet(settings.GetRegions().GetNames()))) {
		settings.Regions = &v1.StreamRegions{Names: names}
	}
	diags := m.applyOverridesTo(ctx, settings)
	labels := m.Labels
	if labels.IsNull() {
		var conversion diag.Diagnostics
		labels, conversion = types.MapValueFrom(ctx, types.StringType, settings.GetLabels())
		diags.Append(conversion...)
	}
	settings.Labels = map[string]string{}
	diags.Append(m.withTopicSettings(labels).ElementsAs(ctx, &settings.Labels, false)...)
	return diags
}

// streamErrorPaths maps the reasons of stream errors to attributes.
var streamErrorPaths = errorPaths{
	"BAD_NAME":            path.Root("name"),
	"STREAM_EXISTS":       path.Root("name"),
	"BAD_PARTITION_COUNT": path.Root("partitions"),
	"TENANT_NOT_FOUND":    path.Root("tenant"),
}

func (m *streamModel) fetch(ctx context.Context, c *operation) (*v1.Stream, error) {
	stream, err := c.fetchStream(ctx, m.Tenant.ValueString(), m.Name.ValueString())
	if isNew := m.ID.ValueString() == ""; isNew && stream != nil && c.dryRun != nil && c.dryRun.assumeReplaced(ctx, stream, m.key()) {
		return nil, nil
	}
	return stream, err
}

// read also records the stream's version, and warns about changes that an apply does not undo.
func (m *streamModel) read(ctx context.Context, c *operation) (*v1.Stream, error) {
	stream, err := c.stream(ctx, m.Tenant.ValueString(), m.Name.ValueString())
	if err != nil || stream == nil {
		return nil, err
	}
	if id := m.ID.ValueString(); id != "" && id != strconv.FormatUint(stream.GetId(), 10) {
		c.diags.AddWarning("The stream "+m.key()+" was recreated outside Terraform",
			"The stream in the state was deleted, and a new stream with the same name and its own events was created. "+howToImport("meridian_stream", m.key()))
		return nil, nil
	}
	if m.CurrentHomeRegion = currentHome(stream.GetSettings()); !hasTenantHome(stream) {
		m.warnIfAwayFromHome(c.diags)
	}
	if !m.ID.IsNull() && !m.isOrdered() && stream.GetSettings().GetHome().GetGlobalOrder() {
		c.diags.AddAttributeWarning(path.Root("order"), "The stream "+m.key()+" was converted to an ordered stream outside Terraform",
			`Terraform does not convert it back. Set order = "global".`)
	}
	if actual := int64(stream.GetSettings().GetPartitions()); !m.Partitions.IsNull() && m.Partitions.ValueInt64() < actual {
		c.diags.AddAttributeWarning(path.Root("partitions"), "The stream "+m.key()+" has more partitions than are configured",
			fmt.Sprintf("The number of partitions was increased to %d outside Terraform, and cannot be reduced. Set partitions = %d.", actual, actual))
	}
	c.diags.Append(c.private.SetKey(ctx, versionKey, encodeVersion(stream))...)
	return m.withoutRemovedRegions(ctx, c.clusterClient, stream)
}

func (m *streamModel) create(ctx context.Context, c *operation) error {
	settings := &v1.StreamSettings{Partitions: defaultPartitions, Home: m.initialHome(), DeadLettersOf: m.DeadLettersOf.ValueString()}
	if !appendOK(c.diags, m.applyTo(ctx, settings)) {
		return errReported
	}
	if err := c.checkPlacementSupported(ctx, settings); err != nil {
		return err
	}
	response, err := c.streams.CreateStream(ctx, &v1.CreateStreamRequest{Stream: m.ref(), Settings: settings, TimeoutMs: c.timeoutMs()})
	if hasReason(err, "STREAM_EXISTS") {
		return errAlreadyExists
	}
	if err != nil {
		return err
	}
	c.inheritContract(ctx, m, c.diags)
	warnOfUnconfirmed(c.diags, m.key(), response.GetUnheard())
	c.streamsOf(m.Tenant.ValueString()).put(m.Name.ValueString(), response.GetStream())
	desired, plannedHome := m.MinRegions, m.CurrentHomeRegion
	m.setFrom(response.GetStream())
	if !plannedHome.IsUnknown() {
		// Terraform would replace a stream that differs from the plan. The next refresh reads a home that was inherited from the tenant.
		m.CurrentHomeRegion = plannedHome
	}
	if !m.MinRegions.Equal(desired) {
		// An error would make Terraform replace the stream, so only warn. The next plan shows the difference.
		unknown := m.minRegionsUnsupported()
		c.diags.AddAttributeWarning(unknown.Path(), unknown.Summary(), unknown.Detail())
		m.MinRegions = desired
	}
	c.diags.Append(c.private.SetKey(ctx, versionKey, encodeVersion(response.GetStream()))...)
	return nil
}

func (m *streamModel) put(ctx context.Context, c *operation, before *streamModel, current *v1.Stream) error {
	if before == nil {
		return m.create(ctx, c)
	}
	desired := m.withDefaultsForRemoved(before)
	if m.Partitions.Equal(before.Partitions) {
		// Partitions may have been added outside Terraform.
		desired.Partitions = types.Int64Null()
	}
	// The home must leave a region before that region is removed, and can enter a region only after it is added.
	steps := []func() (*v1.Stream, error){
		func() (*v1.Stream, error) { return desired.updateHome(ctx, c, before, current) },
		func() (*v1.Stream, error) { return desired.updateSettings(ctx, c, current) },
	}
	if m.isAddingHomeRegion(before) {
		slices.Reverse(steps)
	}
	var stream *v1.Stream
	for _, step := range steps {
		changed, err := step()
		if err != nil {
			return err
		}
		stream = cmp.Or(changed, stream)
	}
	if stream != nil {
		c.streamsOf(m.Tenant.ValueString()).put(m.Name.ValueString(), stream)
		// Terraform requires the planned values unchanged. With ignore_changes, the labels can hold the old value of a topic setting,
		// and the home can have changed since the plan.
		planned := *m
		m.setFrom(stream)
		m.Labels, m.AutomaticFailover = planned.Labels, planned.AutomaticFailover
		if !planned.CurrentHomeRegion.IsUnknown() {
			m.CurrentHomeRegion = planned.CurrentHomeRegion
		}
		c.diags.Append(c.private.SetKey(ctx, versionKey, encodeVersion(stream))...)
	}
	return nil
}

// updateSettings applies the planned settings, unless the stream has changed since the plan. It returns nil if the stream already has them.
func (m *streamModel) updateSettings(ctx context.Context, c *operation, current *v1.Stream) (*v1.Stream, error) {
	settings := settingsWithoutHome(current)
	encoded, diags := c.private.GetKey(ctx, versionKey)
	if !appendOK(c.diags, diags) || !appendOK(c.diags, m.applyTo(ctx, settings)) {
		return nil, errReported
	}
	if proto.Equal(settings, settingsWithoutHome(current)) {
		return nil, nil
	}
	if err := c.checkPlacementSupported(ctx, settings); err != nil {
		return nil, err
	}
	expectedVersion, _ := strconv.ParseUint(string(encoded), 10, 64)
	response, err := c.streams.UpdateStream(ctx, &v1.UpdateStreamRequest{
		Stream: m.ref(), Settings: settings, ExpectedVersion: expectedVersion, HasRegionRetention: true, HasMinRegions: true,
	})
	if hasReason(err, "VERSION_CONFLICT") {
		// The conflict may come from a retry of this call, after its first response was lost.
		if !settings.GetDeletionProtection() {
			// Responses omit a false value.
			settings.DeletionProtection = nil
		}
		reread, readErr := c.fetchStream(ctx, m.Tenant.ValueString(), m.Name.ValueString())
		if readErr == nil && reread != nil && proto.Equal(settings, settingsWithoutHome(reread)) {
			return reread, nil
		}
		err = fmt.Errorf("the stream was modified after the plan was created, and this apply would overwrite that change. Plan again and review the difference")
	}
	if err == nil && response.GetStream().GetSettings().GetMinRegions() != settings.GetMinRegions() {
		c.diags.Append(m.minRegionsUnsupported())
		return nil, errReported
	}
	return response.GetStream(), err
}

func (m *streamModel) remove(ctx context.Context, c *operation) error {
	if m.rejectIfProtected(c.diags); c.diags.HasError() {
		return errReported
	}
	id, _ := strconv.ParseUint(m.ID.ValueString(), 10, 64)
	response, err := c.deleteStream(ctx, m.ref(), id)
	switch {
	case hasReason(err, "STREAM_NOT_FOUND"), hasReason(err, "TENANT_NOT_FOUND"):
	case hasReason(err, "STREAM_RECREATED"):
		c.diags.AddWarning("The stream "+m.key()+" was recreated outside Terraform",
			"The stream in the state no longer exists. Terraform did not delete the new stream.")
	case err != nil:
		return err
	}
	warnOfUnconfirmed(c.diags, m.key(), response.GetUnheard())
	c.streamsOf(m.Tenant.ValueString()).remove(m.Name.ValueString())
	return nil
}

// encodeVersion encodes the stream's version as JSON, which private state requires.
func encodeVersion(stream *v1.Stream) []byte {
	return strconv.AppendUint(nil, stream.GetVersion(), 10)
}

// howToImport returns instructions for importing an existing resource.
func howToImport(kind, id string) string {
	return fmt.Sprintf("To manage it with this configuration, import it. The next plan then shows any differences:\n\nimport {\n  to = %s.NAME\n  id = %q\n}\n\n"+
		"If this configuration already manages it and you only renamed the block, add a `moved` block instead.", kind, id)
}

// warnOfUnconfirmed warns about the nodes that have not confirmed a change yet.
func warnOfUnconfirmed(diags *diag.Diagnostics, title string, unconfirmed []*v1.UnheardNode) {
	if len(unconfirmed) == 0 {
		return
	}
	nodes := make([]string, 0, len(unconfirmed))
	for _, node := range unconfirmed {
		nodes = append(nodes, fmt.Sprintf("%d (%s)", node.GetId(), node.GetRegion()))
	}
	diags.AddWarning("Some nodes have not yet applied the change to the stream "+title,
		"The change is committed. These nodes did not confirm it in time, and will apply it when they are reachable again: "+strings.Join(nodes, ", "))
}
