// The meridian_rate_card resource.

package provider

import (
	"context"
	"errors"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

type rateCardResource struct {
	rowResource[rateCardModel, v1.RateCard, *rateCardModel]
}

type rateCardModel struct {
	Name     types.String `tfsdk:"name"`
	Text     types.String `tfsdk:"text"`
	Currency types.String `tfsdk:"currency"`
	Version  types.Int64  `tfsdk:"version"`
}

func (*rateCardModel) kind() rowKind {
	return rowKind{name: "rate card", id: "{name}", importedAs: "by name",
		errorPaths: errorPaths{meridian.ReasonBadRateCard: path.Root("text"), meridian.ReasonMonthSealed: path.Root("text")}}
}

func (*rateCardModel) schema() schema.Schema {
	return schema.Schema{
		MarkdownDescription: "A rate card defines the prices of usage. The cluster validates the card during the plan. " +
			"You cannot delete a card that an organisation uses.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"rate card"}},
				PlanModifiers: []planmodifier.String{replaceWithWarning("A rate card cannot be renamed. If an organisation uses the card, replacing it " +
					"requires `create_before_destroy`.")},
				MarkdownDescription: "Name of the rate card. Changing it replaces the card."},
			"text": schema.StringAttribute{Required: true, PlanModifiers: []planmodifier.String{keepIfEquivalent(sameLines)},
				MarkdownDescription: "The [rate card](../billing/rate-cards.md) in TOML, such as `file(\"list.toml\")`. Differences in line endings are ignored."},
			"currency": schema.StringAttribute{Computed: true, MarkdownDescription: "Currency of the card, as set in `text`."},
			"version": schema.Int64Attribute{Computed: true, MarkdownDescription: "Version of the card, incremented whenever `text` changes. " +
				"Invoices refer to this version."},
		},
	}
}

// sameLines compares two texts, ignoring line endings, which git converts on Windows.
func sameLines(one, other string) bool {
	return sameText(strings.ReplaceAll(one, "\r\n", "\n"), strings.ReplaceAll(other, "\r\n", "\n"))
}

// ModifyPlan validates a new or changed rate card with a dry run on the cluster.
func (r *rateCardResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var state, plan rateCardModel
	if req.Plan.Raw.IsNull() || !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	if !req.State.Raw.IsNull() && appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) && plan.Name.Equal(state.Name) && plan.Text.Equal(state.Text) {
		resp.Plan.Raw = req.State.Raw
		return
	}
	if r.clusterClient == nil || plan.Name.IsUnknown() || plan.Text.IsUnknown() {
		return
	}
	_, err := r.billing.PutRateCard(ctx, &v1.PutRateCardRequest{Name: plan.key(), Text: plan.Text.ValueString(), DryRun: true})
	switch {
	case err == nil || errors.Is(err, errUnconfigured):
	case hasReason(err, meridian.ReasonPermissionDenied):
		// Plans often run with a read-only key.
		resp.Diagnostics.AddAttributeWarning(path.Root("text"), r.title(&plan)+" was not validated", errorDetail(err))
	default:
		report(&resp.Diagnostics, r.title(&plan)+" would be rejected", err, r.kind().errorPaths)
	}
}

func (m *rateCardModel) key() string { return m.Name.ValueString() }

func (m *rateCardModel) read(ctx context.Context, c *operation) (*v1.RateCard, error) {
	return visibleRow(ctx, c.rateCards, m.key(), c.checkBillingAccess)
}

func (m *rateCardModel) fetch(ctx context.Context, c *operation) (*v1.RateCard, error) {
	page, err := c.billing.ListRateCards(ctx, &v1.ListRateCardsRequest{Name: m.key()})
	return firstOrNil(page.GetRateCards()), err
}

func (m *rateCardModel) matches(row *v1.RateCard) bool {
	return sameLines(m.Text.ValueString(), row.GetText())
}

func (m *rateCardModel) setFrom(row *v1.RateCard) {
	if !m.matches(row) {
		m.Text = types.StringValue(row.GetText())
	}
	m.Name, m.Currency, m.Version = types.StringValue(row.GetName()), types.StringValue(row.GetCurrency()), types.Int64Value(int64(row.GetVersion()))
}

func (m *rateCardModel) put(ctx context.Context, c *operation, before *rateCardModel, current *v1.RateCard) error {
	if before != nil && !before.matches(current) && !m.matches(current) {
		return errStalePlan
	}
	response, err := c.billing.PutRateCard(ctx, &v1.PutRateCardRequest{Name: m.key(), Text: m.Text.ValueString()})
	if err == nil {
		m.setFrom(response.GetRateCard())
	}
	return err
}

func (m *rateCardModel) remove(ctx context.Context, c *operation) error {
	_, err := c.billing.DeleteRateCard(ctx, &v1.DeleteRateCardRequest{Name: m.key()})
	if hasReason(err, meridian.ReasonCatalogRefused) {
		return withAdvice(err, "Terraform tries to delete a rate card before it updates the organisations that use the card. "+
			"Add `lifecycle { create_before_destroy = true }` to the card, or keep the card for one more apply.")
	}
	return err
}
