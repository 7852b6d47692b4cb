// The order, home_region, current_home_region and automatic_failover attributes of meridian_stream.
//
// home_region is the preferred home. A refresh never changes it, so a failover is not drift and an apply does not undo it.
// A stream that has its tenant's home ignores home_region and automatic_failover.

package provider

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	globalOrder            = "global"
	currentHomeDescription = "Region that now writes a home stream, or proposes the order of an ordered stream. Null for other streams."
)

func streamOrder() schema.StringAttribute {
	return schema.StringAttribute{Optional: true, Validators: []validator.String{stringvalidator.OneOf(globalOrder)},
		MarkdownDescription: "Set to `global` for an ordered stream: all regions write it, and each partition has the same order in every region. " +
			"A stream in two regions requires a witness. Adding this attribute converts the stream in place. Removing it converts the stream " +
			"to a home stream if `home_region` is set, and otherwise replaces it."}
}

func homeRegion() schema.StringAttribute {
	return schema.StringAttribute{Optional: true, Validators: []validator.String{nameValidator{"region"}},
		MarkdownDescription: "Preferred home. Without `order`, it makes the stream a home stream, which one region writes and which has the same Kafka offsets " +
			"in every region; you cannot then remove it. Adding it converts an ordinary stream, and only this region's events keep their Kafka offsets. " +
			"For an ordered stream, it is optional. " +
			"Changing it moves the home without losing events. " +
			"Terraform does not undo a failover, or a move that was made outside Terraform. A home stream ignores it while its tenant's `survive` covers the stream."}
}

func automaticFailover() schema.BoolAttribute {
	return schema.BoolAttribute{Optional: true,
		MarkdownDescription: "Whether the cluster moves the home by force when the home region is unreachable. Defaults to `false`. " +
			"Requires `home_region`, and at least three regions or witnesses. An ordered stream always fails over automatically, " +
			"as does a stream that its tenant's `survive` covers."}
}

func orderOf(settings *v1.StreamSettings) types.String {
	if !settings.GetHome().GetGlobalOrder() {
		return types.StringNull()
	}
	return types.StringValue(globalOrder)
}

// isOrdered is also true while `order` is unknown.
func (m *streamModel) isOrdered() bool { return !m.Order.IsNull() }

func currentHome(settings *v1.StreamSettings) types.String {
	if settings.GetHome() == nil {
		return types.StringNull()
	}
	return types.StringValue(settings.GetHome().GetRegion())
}

func hasTenantHome(stream *v1.Stream) bool {
	return stream.GetHome().GetFailsOverWithTenant()
}

// setHomeFrom copies the kind and the current home from the cluster. Only the import of a home stream makes it the preferred home.
func (m *streamModel) setHomeFrom(stream *v1.Stream, imported bool) {
	settings := stream.GetSettings()
	m.CurrentHomeRegion = currentHome(settings)
	// A configuration that never had `order` must not undo a conversion that was made outside Terraform.
	if imported || m.isOrdered() {
		m.Order = orderOf(settings)
	}
	if settings.GetHome().GetGlobalOrder() || hasTenantHome(stream) {
		return
	}
	if imported {
		m.HomeRegion = m.CurrentHomeRegion
	}
	refreshFlag(&m.AutomaticFailover, settings.GetHome().GetAutomaticFailover(), imported)
}

// refreshFlag copies a setting from the cluster if its attribute is configured, or is being imported and differs from the default.
func refreshFlag(attribute *types.Bool, actual, imported bool) {
	if imported && actual || !attribute.IsNull() {
		*attribute = types.BoolValue(actual)
	}
}

// needsConversion reports whether the plan makes an existing stream a home stream or an ordered stream.
func (m *streamModel) needsConversion(state *streamModel) bool {
	return m.initialHome() != nil && (!m.Order.Equal(state.Order) || state.CurrentHomeRegion.IsNull())
}

// canConvert is false only if the cluster is known to be too old, because the alternative to a conversion deletes events.
func (c *clusterClient) canConvert(ctx context.Context) bool {
	if c == nil {
		return true
	}
	topology, err := c.topology(ctx)
	return err != nil || topology.GetActiveFeatureLevel() >= featureLevelV04
}

// needsNewStream reports whether a change of order comes with one that an existing stream refuses, so that only a replacement applies both.
func (m *streamModel) needsNewStream(state *streamModel) bool {
	partitions := m.Partitions.ValueInt64()
	shrinks := partitions > 0 && partitions < state.EffectivePartitions.ValueInt64() && !m.Partitions.Equal(state.Partitions)
	return !m.Order.Equal(state.Order) && shrinks
}

// oldestRegion returns a stream's oldest active region. Unlike the connected region, it is the same for a plan and its apply.
func (c *clusterClient) oldestRegion(ctx context.Context, stream *v1.Stream) (string, error) {
	topology, err := c.topology(ctx)
	for _, region := range topology.GetRegions() {
		stores := func(member *v1.StreamRegion) bool {
			return member.GetName() == region.GetName() && member.GetState() == v1.StreamRegion_STATE_ACTIVE
		}
		if region.GetState() == v1.RegionState_REGION_STATE_ACTIVE && (len(stream.GetRegions()) == 0 || slices.ContainsFunc(stream.GetRegions(), stores)) {
			return region.GetName(), nil
		}
	}
	return "", err
}

// planHome plans current_home_region, and rejects an impossible change of the stream's kind. isCreated is also true for a replacement.
func (m *streamModel) planHome(state *streamModel, isCreated, isConverted bool, isCovered func() bool, diags *diag.Diagnostics) {
	if m.isOrdered() && m.AutomaticFailover.Equal(types.BoolValue(false)) {
		diags.AddAttributeError(path.Root("automatic_failover"), "An ordered stream always fails over automatically", "Remove automatic_failover.")
	}
	if !m.isOrdered() && m.AutomaticFailover.ValueBool() && m.HomeRegion.IsNull() {
		diags.AddAttributeError(path.Root("automatic_failover"), "Automatic failover requires a home region",
			"Set home_region, or remove automatic_failover.")
	}
	m.CurrentHomeRegion = m.HomeRegion
	isFirstHome := isCreated || isConverted && state.CurrentHomeRegion.IsNull()
	switch {
	case isFirstHome && m.isOrdered() && m.HomeRegion.IsNull():
		// The cluster chooses the first home.
		m.CurrentHomeRegion = types.StringUnknown()
	case isFirstHome || m.HomeRegion.IsUnknown():
	case m.HomeRegion.Equal(state.HomeRegion), m.HomeRegion.IsNull() && (m.isOrdered() || isCovered()):
		m.CurrentHomeRegion = state.CurrentHomeRegion
	case m.HomeRegion.IsNull():
		diags.AddAttributeError(path.Root("home_region"), "Cannot remove the home of the stream "+state.key(),
			fmt.Sprintf("A stream cannot become ordinary again. Set home_region = %s, or set order = \"global\" so that every region writes.", state.HomeRegion))
	case state.CurrentHomeRegion.IsNull():
		diags.AddAttributeError(path.Root("home_region"), "Cannot add a home to the stream "+state.key(),
			"Converting a stream requires version 0.4.0. Upgrade the cluster and run `meridian upgrade finalize`, or remove home_region.")
	}
}

// warnIfAwayFromHome warns if the home was moved away from the preferred region outside Terraform.
func (m *streamModel) warnIfAwayFromHome(diags *diag.Diagnostics) {
	if m.HomeRegion.IsNull() || m.HomeRegion.Equal(m.CurrentHomeRegion) {
		return
	}
	diags.AddAttributeWarning(path.Root("home_region"), "The home of the stream "+m.key()+" is not in its preferred region",
		fmt.Sprintf("The home was moved to region %s outside Terraform, and Terraform does not move it back. To fail back, run `%s`. To keep this home, set home_region = %s.",
			m.CurrentHomeRegion.ValueString(), m.moveCommand(), m.CurrentHomeRegion))
}

// moveCommand returns the command that moves the home to the preferred region.
func (m *streamModel) moveCommand() string {
	return fmt.Sprintf("meridian stream move %s --tenant %s --to %s", m.Name.ValueString(), m.Tenant.ValueString(), m.HomeRegion.ValueString())
}

// initialHome returns the home settings of a new stream, or nil if it has no home.
func (m *streamModel) initialHome() *v1.HomeSettings {
	if m.HomeRegion.IsNull() && !m.isOrdered() {
		return nil
	}
	return &v1.HomeSettings{Region: m.HomeRegion.ValueString(), AutomaticFailover: m.AutomaticFailover.ValueBool(), GlobalOrder: m.isOrdered()}
}

// settingsWithoutHome returns a copy of a stream's settings for UpdateStream, which would reject the home if it moved in the meantime.
func settingsWithoutHome(stream *v1.Stream) *v1.StreamSettings {
	settings := proto.CloneOf(stream.GetSettings())
	settings.Home = nil
	return settings
}

// isAddingHomeRegion reports whether the planned home becomes one of the stream's regions only in this apply.
func (m *streamModel) isAddingHomeRegion(state *streamModel) bool {
	return !state.Regions.IsNull() && !slices.Contains(regionNames(state.Regions), m.HomeRegion.ValueString())
}

// convert gives the stream its planned kind.
func (m *streamModel) convert(ctx context.Context, c *operation, state *streamModel, current *v1.Stream) (*v1.Stream, error) {
	request := &v1.ConvertStreamRequest{Stream: m.ref(), Kind: v1.StreamKind_STREAM_KIND_HOME}
	if m.isOrdered() {
		request.Kind = v1.StreamKind_STREAM_KIND_ORDERED
	}
	if state.CurrentHomeRegion.IsNull() {
		request.Home = m.HomeRegion.ValueString()
	}
	if request.Home == "" && current.GetHome() == nil {
		var err error
		if request.Home, err = c.oldestRegion(ctx, current); err != nil {
			return nil, err
		}
	}
	response, err := c.regions.ConvertStream(ctx, request)
	return response.GetStream(), err
}

// updateHome applies changes of order, home_region and automatic_failover. It returns nil if there are none.
func (m *streamModel) updateHome(ctx context.Context, c *operation, state *streamModel, current *v1.Stream) (*v1.Stream, error) {
	request := &v1.MoveHomeRequest{Stream: m.ref()}
	if !m.HomeRegion.Equal(state.HomeRegion) {
		request.Region = m.HomeRegion.ValueString()
	}
	if !m.isOrdered() && !m.AutomaticFailover.Equal(state.AutomaticFailover) {
		request.AutomaticFailover = m.AutomaticFailover.ValueBoolPointer()
	}
	var converted *v1.Stream
	if m.needsConversion(state) {
		var err error
		if converted, err = m.convert(ctx, c, state, current); err != nil {
			return nil, err
		}
		if current = converted; !m.isOrdered() {
			// A stream that was ordered still has automatic failover.
			request.AutomaticFailover = proto.Bool(m.AutomaticFailover.ValueBool())
		}
	}
	if current.GetSettings().GetHome() == nil || request.Region == "" && request.AutomaticFailover == nil {
		return converted, nil
	}
	// MoveHome would move the whole tenant.
	if hasTenantHome(current) {
		c.diags.AddWarning("The stream "+m.key()+" fails over with its tenant",
			"Its `home_region` and `automatic_failover` have no effect. To move the home, set `home_region` of the meridian_tenant.")
		return converted, nil
	}
	response, err := c.regions.MoveHome(ctx, request)
	if err != nil && strings.Contains(err.Error(), "--force") {
		err = withAdvice(err, "Terraform never forces a move. To force it, run `"+m.moveCommand()+" --force`, then apply again.")
	}
	return response.GetStream(), err
}
