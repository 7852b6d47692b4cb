// The regions and priority attributes of meridian_stream, and the parts that meridian_tenant shares.

package provider

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/setvalidator"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// placementLevel is the feature level from which nodes enforce regions, priorities and homes.
	placementLevel  = featureLevelV03
	defaultPriority = "normal"
)

// allRegions is the value that removes a restriction. A configuration cannot contain it.
var allRegions = types.SetValueMust(types.StringType, nil)

var errPlacementUnsupported = errors.New("a node runs version 0.2.0 or older, which would ignore `regions`, `priority`, `order` and `home_region`. " +
	"Upgrade the cluster's nodes, then apply again")

// regionsAttribute rejects an empty set, so that a variable that is empty by mistake cannot remove a restriction.
func regionsAttribute(description string) schema.SetAttribute {
	return schema.SetAttribute{Optional: true, ElementType: types.StringType,
		Validators:          []validator.Set{setvalidator.SizeAtLeast(1), setvalidator.NoNullValues(), setvalidator.ValueStringsAre(nameValidator{"region"})},
		MarkdownDescription: description + " A region that you remove erases its copy."}
}

func streamRegions() schema.SetAttribute {
	return regionsAttribute("Regions that may store the stream's events. Defaults to all regions that the tenant may use. " +
		"A change can move the stream to other shards, which continues after the apply.")
}

func streamPriority() schema.StringAttribute {
	return schema.StringAttribute{Optional: true, Validators: enumValidators(v1.StreamPriority(0)),
		MarkdownDescription: "The stream's share of a saturated link between regions: `low`, `normal` (the default) or `high`. " +
			"A change can move the stream, as one of `regions` does."}
}

// regionNames returns the names in a set, sorted.
func regionNames(regions types.Set) []string {
	return slices.Sorted(slices.Values(stringsOf(regions.Elements())))
}

// regionSet converts names to a set, which is null if there are none.
func regionSet(names []string) types.Set {
	if len(names) == 0 {
		return types.SetNull(types.StringType)
	}
	return types.SetValueMust(types.StringType, stringValues(names))
}

func priorityName(settings *v1.StreamSettings) string {
	var fields StreamFields
	readMessage(&fields, settings)
	return fields.Priority.ValueString()
}

// withoutRemovedRegions drops the removed regions that the model does not name. They remain in a stream's settings without effect, and
// `meridian export` leaves them out.
func (m *streamModel) withoutRemovedRegions(ctx context.Context, c *clusterClient, stream *v1.Stream) (*v1.Stream, error) {
	if stream.GetSettings().GetRegions() == nil && len(stream.GetSettings().GetRegionRetention()) == 0 {
		return stream, nil
	}
	topology, err := c.topology(ctx)
	removed := mapSlice(topology.GetRemovedRegions(), (*v1.Region).GetName)
	isDropped := func(name string) bool {
		return slices.Contains(removed, name) && !slices.Contains(regionNames(m.Regions), name) && m.RegionRetention.Elements()[name] == nil
	}
	stream = proto.CloneOf(stream)
	maps.DeleteFunc(stream.Settings.RegionRetention, func(name string, _ *v1.RegionRetention) bool { return isDropped(name) })
	if kept := slices.DeleteFunc(slices.Clone(stream.Settings.GetRegions().GetNames()), isDropped); len(kept) > 0 {
		stream.Settings.Regions.Names = kept
	}
	return stream, err
}

// checkPlacementSupported returns an error if an older node could drop the settings' regions, priority or home.
func (c *clusterClient) checkPlacementSupported(ctx context.Context, settings *v1.StreamSettings) error {
	if len(settings.GetRegions().GetNames()) == 0 && priorityName(settings) == defaultPriority && settings.GetHome() == nil {
		return nil
	}
	supported, err := c.supports(ctx, placementLevel)
	if err == nil && !supported {
		return errPlacementUnsupported
	}
	return err
}

// warnIfRegionsOmitted does not rely on a dry run, because an omission is easy to miss and the copy cannot be undone.
func warnIfRegionsOmitted(title string, before, after types.Set, diags *diag.Diagnostics) {
	if !before.IsNull() && after.IsNull() {
		diags.AddAttributeWarning(path.Root("regions"), "RESIDENCY LIFTED: "+title+" will no longer be restricted to "+strings.Join(regionNames(before), ", "),
			"The configuration omits `regions`, so events, including existing ones, can be copied to other regions. To keep the restriction, set regions = "+before.String()+".")
	}
}
