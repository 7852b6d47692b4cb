// The retention attributes of meridian_stream.

package provider

import (
	"context"
	"maps"
	"math"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework-validators/mapvalidator"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// unlimited is the configuration's value for no retention limit, as in Kafka. The API uses 2^64-1 or an unset field.
	unlimited = -1
	// minRetentionMs is the shortest retention that the cluster accepts.
	minRetentionMs = 60_000
)

type regionRetentionModel struct {
	RetentionMs    types.Int64 `tfsdk:"retention_ms"`
	RetentionBytes types.Int64 `tfsdk:"retention_bytes"`
}

var regionRetentionType = types.ObjectType{AttrTypes: map[string]attr.Type{"retention_ms": types.Int64Type, "retention_bytes": types.Int64Type}}

func retentionTime(description string) schema.Int64Attribute {
	return schema.Int64Attribute{Optional: true, Validators: []validator.Int64{int64validator.Any(int64validator.OneOf(unlimited), int64validator.AtLeast(minRetentionMs))},
		MarkdownDescription: description + ", in milliseconds since the cluster received them. At least 60000, or `-1` for unlimited. For 7 days, use `7 * 24 * 3600 * 1000`."}
}

func retentionSize(description string) schema.Int64Attribute {
	return schema.Int64Attribute{Optional: true, Validators: []validator.Int64{int64validator.Any(int64validator.OneOf(unlimited), int64validator.AtLeast(1))},
		MarkdownDescription: description + ", or `-1` for unlimited."}
}

func regionRetention() schema.MapNestedAttribute {
	return schema.MapNestedAttribute{Optional: true,
		MarkdownDescription: "Retention overrides by region name. A limit that an override omits is inherited from the stream. " +
			"`{}` removes overrides that were set outside Terraform.",
		Validators: []validator.Map{mapvalidator.KeysAre(nameValidator{"region"})},
		NestedObject: schema.NestedAttributeObject{
			Validators: []validator.Object{overrideValidator{}},
			Attributes: map[string]schema.Attribute{
				"retention_ms":    retentionTime("How long events are retained in this region"),
				"retention_bytes": retentionSize("Maximum bytes retained in this region for each lane"),
			},
		},
	}
}

// overrideValidator rejects a region's retention override that sets neither a time nor a size.
type overrideValidator struct{}

func (overrideValidator) Description(context.Context) string {
	return "set retention_ms, retention_bytes, or both"
}

func (v overrideValidator) MarkdownDescription(ctx context.Context) string { return v.Description(ctx) }

func (v overrideValidator) ValidateObject(ctx context.Context, req validator.ObjectRequest, resp *validator.ObjectResponse) {
	if req.ConfigValue.IsNull() || req.ConfigValue.IsUnknown() {
		return
	}
	for _, bound := range req.ConfigValue.Attributes() {
		if !bound.IsNull() {
			return
		}
	}
	resp.Diagnostics.AddAttributeError(req.Path, "Empty retention override", "To use the stream's retention, omit the region. Otherwise, "+v.Description(ctx)+".")
}

// limitValue converts a retention limit from the API's representation to the configuration's.
func limitValue(value *uint64) types.Int64 {
	if value == nil || *value > math.MaxInt64 {
		return types.Int64Value(unlimited)
	}
	return types.Int64Value(int64(*value))
}

// setRetentionFrom copies the retention limits that are configured or being imported from the cluster.
func (m *streamModel) setRetentionFrom(ctx context.Context, settings *v1.StreamSettings, imported bool) diag.Diagnostics {
	if imported && settings.RetentionMs != nil || !m.RetentionMs.IsNull() {
		m.RetentionMs = limitValue(settings.RetentionMs)
	}
	if imported && settings.RetentionBytes != nil || !m.RetentionBytes.IsNull() {
		m.RetentionBytes = limitValue(settings.RetentionBytes)
	}
	overrides := map[string]regionRetentionModel{}
	for region, retention := range settings.GetRegionRetention() {
		var model regionRetentionModel
		if retention.RetentionMs != nil {
			model.RetentionMs = limitValue(retention.RetentionMs)
		}
		if retention.RetentionBytes != nil {
			model.RetentionBytes = limitValue(retention.RetentionBytes)
		}
		overrides[region] = model
	}
	if imported && len(overrides) > 0 || !m.RegionRetention.IsNull() {
		var diags diag.Diagnostics
		m.RegionRetention, diags = types.MapValueFrom(ctx, regionRetentionType, overrides)
		return diags
	}
	m.RegionRetention = types.MapNull(regionRetentionType)
	return nil
}

// applyRetentionTo writes the configured retention limits into settings, and leaves the others unchanged.
func (m *streamModel) applyRetentionTo(ctx context.Context, settings *v1.StreamSettings) diag.Diagnostics {
	apply := func(target **uint64, configured types.Int64, unlimitedValue *uint64) {
		switch {
		case configured.IsNull():
		case configured.ValueInt64() == unlimited:
			*target = unlimitedValue
		default:
			value := uint64(configured.ValueInt64())
			*target = &value
		}
	}
	apply(&settings.RetentionMs, m.RetentionMs, nil)
	apply(&settings.RetentionBytes, m.RetentionBytes, nil)
	if m.RegionRetention.IsNull() {
		return nil
	}
	var overrides map[string]regionRetentionModel
	diags := m.RegionRetention.ElementsAs(ctx, &overrides, false)
	settings.RegionRetention = map[string]*v1.RegionRetention{}
	for region, model := range overrides {
		maxLimit := uint64(math.MaxUint64)
		retention := &v1.RegionRetention{}
		apply(&retention.RetentionMs, model.RetentionMs, &maxLimit)
		apply(&retention.RetentionBytes, model.RetentionBytes, &maxLimit)
		settings.RegionRetention[region] = retention
	}
	return diags
}

// warnOfLoss warns if the plan lowers a retention limit, because the apply then deletes events.
func (m *streamModel) warnOfLoss(plan *streamModel, diags *diag.Diagnostics) {
	for name, change := range map[string][2]types.Int64{"retention_ms": {m.RetentionMs, plan.RetentionMs}, "retention_bytes": {m.RetentionBytes, plan.RetentionBytes}} {
		before, after := change[0], change[1]
		if after.IsNull() || after.IsUnknown() || after.ValueInt64() == unlimited {
			continue
		}
		if before.IsNull() || before.ValueInt64() == unlimited || after.ValueInt64() < before.ValueInt64() {
			diags.AddAttributeWarning(path.Root(name), "The stream "+m.title()+" will retain fewer events",
				"Events beyond the new limit are permanently deleted soon after the apply, in every region without a retention override. "+
					"Run `meridian stream explain` to see the stored data.")
		}
	}
	if plan.RegionRetention.IsNull() || plan.RegionRetention.IsUnknown() {
		return
	}
	regions := map[string]bool{}
	for _, overrides := range []types.Map{m.RegionRetention, plan.RegionRetention} {
		for region := range overrides.Elements() {
			regions[region] = true
		}
	}
	for _, region := range slices.Sorted(maps.Keys(regions)) {
		before, after := m.retentionIn(region), plan.retentionIn(region)
		if after[0] < before[0] || after[1] < before[1] {
			diags.AddAttributeWarning(path.Root("region_retention"), "The stream "+m.title()+" will retain fewer events in region "+region,
				"Events beyond the new limit are deleted in this region soon after the apply, and are not mirrored again from other regions. "+
					"Run `meridian stream explain` to see the stored data.")
		}
	}
}

// retentionIn returns a region's time and size limits, from its override or else from the stream.
func (m *streamModel) retentionIn(region string) [2]int64 {
	overrides, _ := m.RegionRetention.Elements()[region].(types.Object)
	limits := [2]int64{math.MaxInt64, math.MaxInt64}
	for i, bounds := range [2]struct {
		name string
		all  types.Int64
	}{{"retention_ms", m.RetentionMs}, {"retention_bytes", m.RetentionBytes}} {
		bound := bounds.all
		if override, has := overrides.Attributes()[bounds.name].(types.Int64); has && !override.IsNull() {
			bound = override
		}
		if !bound.IsNull() && !bound.IsUnknown() && bound.ValueInt64() != unlimited {
			limits[i] = bound.ValueInt64()
		}
	}
	return limits
}
