// The meridian_link resource.

package provider

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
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

const minLinkBytesPerSecond = 1024

type linkResource struct {
	rowResource[linkModel, v1.LinkSettings, *linkModel]
}

type linkModel struct {
	From        types.String `tfsdk:"from"`
	To          types.String `tfsdk:"to"`
	Limit       types.Int64  `tfsdk:"max_bytes_per_second"`
	Compression types.Bool   `tfsdk:"compression"`
	Paused      types.Bool   `tfsdk:"paused"`
}

func (*linkModel) kind() rowKind {
	return rowKind{name: "link", id: "{from}/{to}", importedAs: "by the ID `FROM/TO`", alwaysExists: true}
}

func (*linkModel) schema() schema.Schema {
	region := func(description string) schema.StringAttribute {
		return schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"region"}},
			PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()}, MarkdownDescription: description}
	}
	return schema.Schema{
		MarkdownDescription: "The settings with which one region mirrors the events of another. Each direction is a separate resource. " +
			"The plan warns if a limit or a pause would cause gaps. Deleting the resource restores the defaults.",
		Attributes: map[string]schema.Attribute{
			"from": region("Name of the source region."),
			"to":   region("Name of the destination region."),
			"max_bytes_per_second": schema.Int64Attribute{Optional: true, Validators: []validator.Int64{int64validator.AtLeast(minLinkBytesPerSecond)},
				MarkdownDescription: "Bandwidth limit, in bytes per second after compression. At least 1,024. Defaults to unlimited."},
			"compression": schema.BoolAttribute{Optional: true, Computed: true, Default: booldefault.StaticBool(false),
				MarkdownDescription: "Whether events are compressed on the link. Defaults to `false`."},
			"paused": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Whether the link is paused. If you omit it, Terraform does not undo `meridian link pause`."},
		},
	}
}

func linkKey(link *v1.LinkSettings) string { return link.GetOrigin() + "/" + link.GetRegion() }

func (m *linkModel) key() string { return m.From.ValueString() + "/" + m.To.ValueString() }

func (m *linkModel) read(ctx context.Context, c *operation) (*v1.LinkSettings, error) {
	return c.linkSettings.get(ctx, m.key())
}

func (m *linkModel) fetch(ctx context.Context, c *operation) (*v1.LinkSettings, error) {
	links, err := c.linkSettings.list(ctx)
	return links[m.key()], err
}

func (m *linkModel) setFrom(row *v1.LinkSettings) {
	readMessage(m, row)
	if !m.Paused.IsNull() {
		m.Paused = types.BoolValue(row.GetPaused())
	}
}

// update returns the change from the prior state to this model. It resumes only a pause that Terraform manages.
func (m *linkModel) update(before *linkModel) *v1.LinkUpdate {
	update := &v1.LinkUpdate{RemoveLimit: m.Limit.IsNull(), Compression: proto.Bool(m.Compression.ValueBool())}
	if !m.Limit.IsNull() {
		update.MaxBytesPerSecond = proto.Uint64(uint64(m.Limit.ValueInt64()))
	}
	if !m.Paused.IsNull() || before != nil && before.Paused.ValueBool() {
		update.Paused = proto.Bool(m.Paused.ValueBool())
	}
	return update
}

func (m *linkModel) put(ctx context.Context, c *operation, before *linkModel, current *v1.LinkSettings) error {
	if before != nil && current != nil && !matchesAny(current, before, m) {
		return errStalePlan
	}
	_, err := c.links.UpdateLink(ctx, &v1.UpdateLinkRequest{Origin: m.From.ValueString(), Region: m.To.ValueString(), Update: m.update(before)})
	return err
}

func (m *linkModel) remove(ctx context.Context, c *operation) error {
	// The link no longer exists if one of its regions was removed.
	if current, err := m.fetch(ctx, c); err != nil || current == nil {
		return err
	}
	return (&linkModel{From: m.From, To: m.To}).put(ctx, c, m, nil)
}

// ModifyPlan warns if the new settings would cause gaps. That depends on the traffic, which a dry run ignores.
func (r *linkResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var plan linkModel
	if r.clusterClient == nil || req.Plan.Raw.IsNull() || !req.Plan.Raw.IsFullyKnown() || req.Plan.Raw.Equal(req.State.Raw) ||
		!appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	// Errors are left to the apply, which may create one of the regions first.
	preview, _ := r.links.PreviewLinkUpdate(ctx, &v1.PreviewLinkUpdateRequest{Origin: plan.From.ValueString(), Region: plan.To.ValueString(), Update: plan.update(nil)})
	if gapAt := preview.GetGapAtMs(); gapAt != 0 {
		resp.Diagnostics.AddWarning(r.title(&plan)+" will fall behind and lose events",
			fmt.Sprintf("At the current publish rate, region %s starts to delete events of %s that %s has not mirrored at about %s. "+
				"Raise the limit, resume the link before then, or increase the stream's retention.",
				plan.From.ValueString(), preview.GetGapStream().GetTenant()+"/"+preview.GetGapStream().GetStream(), plan.To.ValueString(), time.UnixMilli(int64(gapAt)).UTC().Format(time.RFC3339)))
	}
}
