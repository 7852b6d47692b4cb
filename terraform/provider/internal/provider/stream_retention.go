// The retention attributes of meridian_stream.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework-validators/mapvalidator"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// unlimited is the configuration's value for no retention limit, as in Kafka. The API uses 2^64-1 or an unset field.
const unlimited = -1

type regionRetentionModel struct {
	RetentionMs    types.Int64 `tfsdk:"retention_ms"`
	RetentionBytes types.Int64 `tfsdk:"retention_bytes"`
}

var regionRetentionType = types.ObjectType{AttrTypes: map[string]attr.Type{"retention_ms": types.Int64Type, "retention_bytes": types.Int64Type}}

func retentionTime(description string) schema.Int64Attribute {
	return schema.Int64Attribute{Optional: true, Validators: []validator.Int64{int64validator.Any(int64validator.OneOf(unlimited), rangeValidator("retention_ms"))},
		MarkdownDescription: description + ", in milliseconds since the cluster received them. At least 60000, or `-1` for unlimited. For 7 days, use `7 * 24 * 3600 * 1000`."}
}

func retentionSize(description string) schema.Int64Attribute {
	return schema.Int64Attribute{Optional: true, Validators: []validator.Int64{int64validator.Any(int64validator.OneOf(unlimited), rangeValidator("retention_bytes"))},
		MarkdownDescription: description + ", or `-1` for unlimited."}
}

func regionRetention() schema.MapNestedAttribute {
	return schema.MapNestedAttribute{Optional: true,
		MarkdownDescription: "Retention overrides by region name. A limit that an override omits is inherited from the stream. " +
			"`{}` removes overrides that were set outside Terraform.",
		Validators: []validator.Map{mapvalidator.KeysAre(nameValidator{"region"})},
		NestedObject: schema.NestedAttributeObject{
			Attributes: map[string]schema.Attribute{
				"retention_ms":    retentionTime("How long events are retained in this region"),
				"retention_bytes": retentionSize("Maximum bytes retained in this region for each lane"),
			},
		},
	}
}

// setOverridesFrom copies region_retention from the cluster if the attribute is configured or being imported.
func (m *streamModel) setOverridesFrom(settings *v1.StreamSettings, imported bool) {
	overrides := map[string]attr.Value{}
	for region, retention := range settings.GetRegionRetention() {
		var model regionRetentionModel
		readMessage(&model, retention)
		overrides[region] = types.ObjectValueMust(regionRetentionType.AttrTypes, map[string]attr.Value{"retention_ms": model.RetentionMs, "retention_bytes": model.RetentionBytes})
	}
	if imported && len(overrides) > 0 || !m.RegionRetention.IsNull() {
		m.RegionRetention = types.MapValueMust(regionRetentionType, overrides)
	}
}

func (m *streamModel) applyOverridesTo(ctx context.Context, settings *v1.StreamSettings) diag.Diagnostics {
	if m.RegionRetention.IsNull() {
		return nil
	}
	var overrides map[string]regionRetentionModel
	diags := m.RegionRetention.ElementsAs(ctx, &overrides, false)
	settings.RegionRetention = map[string]*v1.RegionRetention{}
	for region, model := range overrides {
		// -1 converts to 2^64-1.
		settings.RegionRetention[region] = writeMessage(&model, &v1.RegionRetention{})
	}
	return diags
}
