// The home_region, current_home_region and automatic_failover attributes of meridian_stream.
//
// home_region is the preferred home. A refresh never changes it, so a failover is not drift and an apply does not undo it.

package provider

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const currentHomeDescription = "Region that writes the stream now. Null unless the stream is a home stream."

func homeRegion() schema.StringAttribute {
	return schema.StringAttribute{Optional: true, Validators: []validator.String{nameValidator{"region"}},
		MarkdownDescription: "Preferred home of a home stream: a stream that one region writes, and that has the same Kafka offsets in every region. " +
			"You cannot add it to an existing stream, or remove it. Changing it moves the home without losing events. " +
			"Terraform does not undo a failover, or a move that was made outside Terraform."}
}

func automaticFailover() schema.BoolAttribute {
	return schema.BoolAttribute{Optional: true,
		MarkdownDescription: "Whether the cluster moves the home by force when the home region is unreachable. Defaults to `false`. " +
			"Requires `home_region`, and at least three regions or witnesses."}
}

func currentHome(settings *v1.StreamSettings) types.String {
	if settings.GetHome() == nil {
		return types.StringNull()
	}
	return types.StringValue(settings.GetHome().GetRegion())
}

// setHomeFrom copies the current home from the cluster. Only an import makes it the preferred home.
func (m *streamModel) setHomeFrom(settings *v1.StreamSettings, imported bool) {
	m.CurrentHomeRegion = currentHome(settings)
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

// planHome plans current_home_region, and rejects a change of the stream's kind. isCreated is also true for a replacement.
func (m *streamModel) planHome(state *streamModel, isCreated bool, diags *diag.Diagnostics) {
	if m.AutomaticFailover.ValueBool() && m.HomeRegion.IsNull() {
		diags.AddAttributeError(path.Root("automatic_failover"), "Automatic failover requires a home region",
			"Set home_region, or remove automatic_failover.")
	}
	m.CurrentHomeRegion = m.HomeRegion
	switch {
	case isCreated || m.HomeRegion.IsUnknown():
	case m.HomeRegion.Equal(state.HomeRegion):
		m.CurrentHomeRegion = state.CurrentHomeRegion
	case m.HomeRegion.IsNull():
		diags.AddAttributeError(path.Root("home_region"), "Cannot remove the home of the stream "+state.title(),
			fmt.Sprintf("A stream's kind cannot change. Set home_region = %s, or create a new stream and publish to it instead.", state.HomeRegion))
	case state.CurrentHomeRegion.IsNull():
		diags.AddAttributeError(path.Root("home_region"), "Cannot add a home to the stream "+state.title(),
			"A stream's kind cannot change. Remove home_region, or create a new stream and publish to it instead.")
	}
}

// warnIfAwayFromHome warns if the home was moved away from the preferred region outside Terraform.
func (m *streamModel) warnIfAwayFromHome(diags *diag.Diagnostics) {
	if m.HomeRegion.IsNull() || m.HomeRegion.Equal(m.CurrentHomeRegion) {
		return
	}
	diags.AddAttributeWarning(path.Root("home_region"), "The home of the stream "+m.title()+" is not in its preferred region",
		fmt.Sprintf("The home was moved to region %s outside Terraform, and Terraform does not move it back. To fail back, run `%s`. To keep this home, set home_region = %s.",
			m.CurrentHomeRegion.ValueString(), m.moveCommand(), m.CurrentHomeRegion))
}

// moveCommand returns the command that moves the home to the preferred region.
func (m *streamModel) moveCommand() string {
	return fmt.Sprintf("meridian stream move %s --tenant %s --to %s", m.Name.ValueString(), m.Tenant.ValueString(), m.HomeRegion.ValueString())
}

// initialHome returns the home settings of a new stream, or nil if it is not a home stream.
func (m *streamModel) initialHome() *v1.HomeSettings {
	if m.HomeRegion.IsNull() {
		return nil
	}
	return &v1.HomeSettings{Region: m.HomeRegion.ValueString(), AutomaticFailover: m.AutomaticFailover.ValueBool()}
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

// updateHome applies changes of home_region and automatic_failover. It returns nil if there are none.
func (r *streamResource) updateHome(ctx context.Context, state, plan *streamModel) (*v1.Stream, diag.Diagnostics) {
	request := &v1.MoveHomeRequest{Stream: plan.ref()}
	if !plan.HomeRegion.Equal(state.HomeRegion) {
		request.Region = plan.HomeRegion.ValueString()
	}
	if !plan.AutomaticFailover.Equal(state.AutomaticFailover) {
		request.AutomaticFailover = plan.AutomaticFailover.ValueBoolPointer()
	}
	if state.CurrentHomeRegion.IsNull() || request.Region == "" && request.AutomaticFailover == nil {
		return nil, nil
	}
	var diags diag.Diagnostics
	response, err := r.regions.MoveHome(ctx, request)
	if err != nil {
		if strings.Contains(err.Error(), "--force") {
			err = withAdvice(err, "Terraform never forces a move. To force it, run `"+plan.moveCommand()+" --force`, then apply again.")
		}
		report(&diags, "The home of the stream "+plan.title()+" was not changed", err, nil)
	}
	return response.GetStream(), diags
}
