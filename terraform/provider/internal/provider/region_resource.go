// The meridian_region resource.

package provider

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework-validators/setvalidator"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/booldefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const removalPollInterval = time.Second

type regionResource struct {
	rowResource[regionModel, v1.Region, *regionModel]
}

type regionModel struct {
	Name               types.String `tfsdk:"name"`
	Founders           types.Set    `tfsdk:"founders"`
	Shards             types.Int64  `tfsdk:"shards"`
	HistoryFrom        types.String `tfsdk:"history_from"`
	Witness            types.Bool   `tfsdk:"witness"`
	DeletionProtection types.Bool   `tfsdk:"deletion_protection"`
}

func (*regionModel) kind() rowKind {
	return rowKind{name: "region", id: "{name}", importedAs: "by name"}
}

func (*regionModel) schema() schema.Schema {
	return schema.Schema{
		MarkdownDescription: "A region of a running cluster. Creating the resource does not wait for the region's nodes: they join afterwards. " +
			"Deleting it drains the region and waits until the other regions have its events. The name can never be used again.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"region"}},
				PlanModifiers:       []planmodifier.String{replaceWithWarning("A region cannot be renamed.")},
				MarkdownDescription: "Name of the region. Changing it replaces the region."},
			"founders": schema.SetAttribute{Optional: true, ElementType: types.Int64Type,
				Validators: []validator.Set{setvalidator.SizeAtLeast(1), setvalidator.NoNullValues(), setvalidator.ValueInt64sAre(int64validator.Between(1, 1<<32-1))},
				MarkdownDescription: "IDs of the region's first nodes. Required for a new region, which starts once all of them have joined. " +
					"You can change it only until then. Leave it unchanged when you add or replace nodes later."},
			"shards": schema.Int64Attribute{Optional: true, Validators: []validator.Int64{int64validator.Between(1, 1024)},
				MarkdownDescription: "Number of shards that the region writes. Defaults to that of the cluster's first region. Cannot be changed."},
			"history_from": schema.StringAttribute{Optional: true, Validators: []validator.String{timestampValidator},
				MarkdownDescription: "Copy only the events received from this time on, such as `2026-01-31T00:00:00Z`. Defaults to all events. " +
					"You can change it only until the region starts."},
			"witness": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Whether the region is a witness: one node that votes in the catalog's Raft group and stores no events. Cannot be changed."},
			"deletion_protection": schema.BoolAttribute{Optional: true, Computed: true, Default: booldefault.StaticBool(true),
				MarkdownDescription: "Whether Terraform refuses to remove the region. Defaults to `true`. To remove the region, set this to `false` and apply first."},
		},
	}
}

func (m *regionModel) key() string { return m.Name.ValueString() }

func (m *regionModel) read(ctx context.Context, c *operation) (*v1.Region, error) {
	return c.liveRegions.get(ctx, m.key())
}

func (m *regionModel) fetch(ctx context.Context, c *operation) (*v1.Region, error) {
	regions, err := c.liveRegions.list(ctx)
	return regions[m.key()], err
}

// listLiveRegions lists the regions and witnesses that were not removed.
func (c *clusterClient) listLiveRegions(ctx context.Context, _ string) ([]*v1.Region, string, error) {
	response, err := c.regions.ListRegions(ctx, &v1.ListRegionsRequest{})
	var live []*v1.Region
	for _, status := range response.GetRegions() {
		region := status.GetRegion()
		isRemoved := region.GetState() == v1.RegionState_REGION_STATE_REMOVED
		if region.GetState() == v1.RegionState_REGION_STATE_WITNESS && len(status.GetNodes()) == 0 {
			removal, err := c.regions.GetRegionRemoval(ctx, &v1.GetRegionRemovalRequest{Name: region.GetName()})
			if err != nil {
				return nil, "", err
			}
			isRemoved = removal.GetRemoved()
		}
		if !isRemoved {
			live = append(live, region)
		}
	}
	return live, "", err
}

// setFrom refreshes only the name. The other attributes describe how the region was added, and a restore changes its founders.
func (m *regionModel) setFrom(row *v1.Region) {
	m.Name = types.StringValue(row.GetName())
	if m.DeletionProtection.IsNull() {
		m.DeletionProtection = types.BoolValue(true)
	}
}

func (m *regionModel) addRequest() *v1.AddRegionRequest {
	founders := mapSlice(m.Founders.Elements(), func(id attr.Value) uint32 { return uint32(id.(types.Int64).ValueInt64()) })
	slices.Sort(founders)
	request := &v1.AddRegionRequest{Name: m.key(), Founders: founders, Shards: uint32(m.Shards.ValueInt64()), Witness: m.Witness.ValueBool()}
	if from, err := time.Parse(time.RFC3339, m.HistoryFrom.ValueString()); err == nil {
		request.HistoryFromMs = uint64(max(from.UnixMilli(), 0))
	}
	return request
}

func (m *regionModel) put(ctx context.Context, c *operation, before *regionModel, _ *v1.Region) error {
	request := m.addRequest()
	if before != nil {
		// The state of an imported region has no founders, and there is nothing to compare the configuration with.
		isUnchanged := m.Founders.Equal(before.Founders) && m.Shards.Equal(before.Shards) && m.HistoryFrom.Equal(before.HistoryFrom) &&
			m.Witness.ValueBool() == before.Witness.ValueBool()
		if isUnchanged || before.Founders.IsNull() || m.Founders.IsNull() {
			return nil
		}
		request.Replace = true
	}
	_, err := c.regions.AddRegion(ctx, request)
	return err
}

// remove starts a planned removal, and waits for it until the provider's timeout.
func (m *regionModel) remove(ctx context.Context, c *operation) error {
	if m.DeletionProtection.ValueBool() {
		return errRegionProtected
	}
	removal, err := c.regions.RemoveRegion(ctx, &v1.RemoveRegionRequest{Name: m.key()})
	for deadline := time.Now().Add(c.timeout); err == nil && !removal.GetRemoved() && c.dryRun == nil; {
		if time.Now().After(deadline) || ctx.Err() != nil {
			return fmt.Errorf("the removal is still waiting for %s. It continues without Terraform. Keep the region's machines running, "+
				"and apply again to wait for it", removal.GetWaitingFor())
		}
		time.Sleep(removalPollInterval)
		removal, err = c.regions.GetRegionRemoval(ctx, &v1.GetRegionRemovalRequest{Name: m.key()})
	}
	return err
}

var errRegionProtected = errors.New("a region that was removed cannot be added again under the same name. " +
	"To remove it, set deletion_protection = false and apply that change first. If you only changed the block's name or key, add a `moved` block")

// ModifyPlan rejects the removal of a protected region, and a new region without founders.
func (r *regionResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var state, plan regionModel
	if !readChange(ctx, req, &state, &plan, &resp.Diagnostics) || plan.Name.Equal(state.Name) {
		return
	}
	if state.DeletionProtection.ValueBool() {
		resp.Diagnostics.AddAttributeError(path.Root("deletion_protection"), r.title(&state)+" is protected from deletion", errRegionProtected.Error())
	}
	if !req.Plan.Raw.IsNull() && plan.Founders.IsNull() {
		resp.Diagnostics.AddAttributeError(path.Root("founders"), "A new region needs founders",
			"Set founders to the IDs of the region's first nodes. If the region already exists, import it.")
	}
}
