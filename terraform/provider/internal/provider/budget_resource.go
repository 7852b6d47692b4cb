// The meridian_budget resource.

package provider

import (
	"context"
	"math/big"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework-validators/setvalidator"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// amountPattern matches a positive decimal number.
var amountPattern = regexp.MustCompile(`^\s*\+?(0*[1-9][0-9]*\.?[0-9]*|0*\.0*[1-9][0-9]*)([eE][+-]?[0-9]{1,2})?\s*$`)

type budgetResource = rowResource[budgetModel, v1.Budget, *budgetModel]

type budgetModel struct {
	Organisation types.String      `tfsdk:"organisation"`
	Name         types.String      `tfsdk:"name"`
	Amount       types.String      `tfsdk:"amount"`
	Labels       map[string]string `tfsdk:"labels"`
	Thresholds   []uint32          `tfsdk:"thresholds"`
}

func (*budgetModel) kind() rowKind {
	return rowKind{name: "budget", id: "{organisation}/{name}", importedAs: "by the ID `ORGANISATION/NAME`",
		errorPaths: errorPaths{meridian.ReasonBillingNotFound: path.Root("organisation")}}
}

func (*budgetModel) schema() schema.Schema {
	replaced := []planmodifier.String{replaceWithWarning("The organisation and the name of a budget cannot be changed. " +
		"Replacing the budget loses no data, because spending is recorded for the organisation.")}
	return schema.Schema{
		MarkdownDescription: "A monthly budget for an organisation. A budget raises alerts, but does not limit usage.",
		Attributes: map[string]schema.Attribute{
			"organisation": schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"organisation"}}, PlanModifiers: replaced,
				MarkdownDescription: "Organisation that owns the budget."},
			"name": schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"budget"}}, PlanModifiers: replaced,
				MarkdownDescription: "Name of the budget, unique within the organisation."},
			"amount": schema.StringAttribute{Required: true, PlanModifiers: []planmodifier.String{keepIfEquivalent(sameAmount)},
				Validators: []validator.String{patternValidator(amountPattern, "Invalid amount", "Use a number greater than 0 without a currency, such as 1500 or "+
					"\"99.50\".")},
				MarkdownDescription: "Monthly amount: a decimal number greater than 0, in the currency of the organisation's rate card."},
			"labels": labelsAttribute("Count only the cost of tenants that have all of these labels. By default, the budget covers the whole organisation."),
			"thresholds": schema.SetAttribute{Optional: true, ElementType: types.Int64Type,
				Validators:          []validator.Set{setvalidator.NoNullValues(), setvalidator.SizeBetween(1, 10), setvalidator.ValueInt64sAre(int64validator.Between(1, 1000))},
				MarkdownDescription: "Percentages of the amount at which the budget raises an alert. Defaults to 80 and 100."},
		},
	}
}

// sameAmount compares two amounts as exact decimals, so 100 equals 100.00.
func sameAmount(one, other string) bool {
	if !amountPattern.MatchString(one) || !amountPattern.MatchString(other) {
		return one == other
	}
	left, _ := new(big.Rat).SetString(strings.TrimSpace(one))
	right, _ := new(big.Rat).SetString(strings.TrimSpace(other))
	return left != nil && right != nil && left.Cmp(right) == 0
}

// effectiveThresholds returns the thresholds in ascending order, or the defaults if there are none.
func effectiveThresholds(thresholds []uint32) []uint32 {
	if len(thresholds) == 0 {
		return []uint32{80, 100}
	}
	return slices.Sorted(slices.Values(thresholds))
}

func budgetKey(budget *v1.Budget) string { return budget.GetOrganisation() + "/" + budget.GetName() }

func (m *budgetModel) key() string { return m.Organisation.ValueString() + "/" + m.Name.ValueString() }

func (m *budgetModel) read(ctx context.Context, c *operation) (*v1.Budget, error) {
	return visibleRow(ctx, c.budgets, m.key(), func(ctx context.Context) error {
		// A principal that can see an organisation, such as its owner, can see all its budgets.
		_, err := visibleRow(ctx, c.organisations, m.Organisation.ValueString(), c.checkBillingAccess)
		return err
	})
}

func (m *budgetModel) fetch(ctx context.Context, c *operation) (*v1.Budget, error) {
	return c.budgetsOf(m.Organisation.ValueString()).get(ctx, m.key())
}

func (m *budgetModel) setFrom(row *v1.Budget) {
	// An import copies the thresholds exactly as stored, to match the output of `meridian export`.
	if m.Amount.IsNull() || !slices.Equal(effectiveThresholds(m.Thresholds), effectiveThresholds(row.GetThresholds())) {
		m.Thresholds = row.GetThresholds()
	}
	if !sameAmount(m.Amount.ValueString(), row.GetAmount()) {
		m.Amount = types.StringValue(row.GetAmount())
	}
	m.Organisation, m.Name, m.Labels = types.StringValue(row.GetOrganisation()), types.StringValue(row.GetName()), refreshedLabels(m.Labels, row.GetLabels())
}

func (m *budgetModel) put(ctx context.Context, c *operation, before *budgetModel, current *v1.Budget) error {
	if before != nil && !matchesAny(current, before, m) {
		return errStalePlan
	}
	// Merging preserves fields that only a newer cluster knows.
	row := &v1.Budget{}
	proto.Merge(row, current)
	writeMessage(m, row)
	row.Labels, row.Thresholds = m.Labels, slices.Sorted(slices.Values(m.Thresholds))
	_, err := c.billing.PutBudget(ctx, &v1.PutBudgetRequest{Budget: row})
	return err
}

func (m *budgetModel) remove(ctx context.Context, c *operation) error {
	_, err := c.billing.DeleteBudget(ctx, &v1.DeleteBudgetRequest{Organisation: m.Organisation.ValueString(), Name: m.Name.ValueString()})
	return err
}
