// The meridian_organisation resource.

package provider

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/hashicorp/terraform-plugin-framework-validators/mapvalidator"
	"github.com/hashicorp/terraform-plugin-framework-validators/setvalidator"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/booldefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// tenantHandoverTimeout is how long to wait for another organisation to release a tenant, which the same apply may be doing.
const tenantHandoverTimeout = 15 * time.Second

type organisationResource = rowResource[organisationModel, v1.Organisation, *organisationModel]

type organisationModel struct {
	Name         types.String                       `tfsdk:"name"`
	DisplayName  types.String                       `tfsdk:"display_name"`
	Owners       []string                           `tfsdk:"owners"`
	Labels       map[string]string                  `tfsdk:"labels"`
	RateCard     types.String                       `tfsdk:"rate_card"`
	Tenants      map[string]organisationTenantModel `tfsdk:"tenants"`
	ForceDestroy types.Bool                         `tfsdk:"force_destroy"`
}

type organisationTenantModel struct {
	Labels map[string]string `tfsdk:"labels"`
}

func (*organisationModel) kind() rowKind {
	return rowKind{name: "organisation", id: "{name}", importedAs: "by name", errorPaths: errorPaths{
		meridian.ReasonTenantNotFound: path.Root("tenants"), meridian.ReasonBillingNotFound: path.Root("rate_card"), meridian.ReasonMonthSealed: path.Root("rate_card"),
	}}
}

func (*organisationModel) schema() schema.Schema {
	return schema.Schema{
		MarkdownDescription: "An organisation receives one invoice a month for its tenants. Creating the first organisation enables metering permanently. " +
			"An apply removes owners, labels and tenants that are not listed here. " +
			"Deleting an organisation also deletes its budgets, but not its tenants or invoices.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"organisation"}},
				PlanModifiers: []planmodifier.String{replaceWithWarning("An organisation cannot be renamed. " +
					"To change the name on invoices, set `display_name` instead.")},
				MarkdownDescription: "Name of the organisation. Changing it replaces the organisation."},
			"display_name": schema.StringAttribute{Optional: true,
				MarkdownDescription: "Name shown on invoices, at most 256 bytes. Defaults to `name`."},
			"owners": schema.SetAttribute{Optional: true, ElementType: types.StringType,
				Validators: []validator.Set{setvalidator.NoNullValues(), setvalidator.ValueStringsAre(principalValidator)},
				MarkdownDescription: "Principals that can view the organisation's usage, cost and invoices, and manage its budgets: " +
					"`user:NAME@example.com` or `service:NAME`."},
			"labels": labelsAttribute("Labels for cost allocation, such as `cost-centre`. They apply to all of the organisation's tenants."),
			"rate_card": schema.StringAttribute{Optional: true, Validators: []validator.String{nameValidator{"rate card"}},
				MarkdownDescription: "Name of the organisation's rate card. Without a rate card, usage is reported but not priced."},
			"tenants": schema.MapNestedAttribute{Optional: true, Validators: []validator.Map{mapvalidator.NoNullValues(), mapvalidator.KeysAre(nameValidator{"tenant"})},
				MarkdownDescription: "Tenants of the organisation, by name, such as `{ shop = {} }`. A tenant belongs to at most one organisation.",
				NestedObject: schema.NestedAttributeObject{Attributes: map[string]schema.Attribute{
					"labels": labelsAttribute("Labels of the tenant. They override the organisation's labels."),
				}}},
			"force_destroy": schema.BoolAttribute{Optional: true, Computed: true, Default: booldefault.StaticBool(false),
				MarkdownDescription: "Allow deleting the organisation even if it has unbilled cost. That cost is then never billed. " +
					"Set this to `true` and apply before you delete the organisation."},
		},
	}
}

func (m *organisationModel) key() string { return m.Name.ValueString() }

func (m *organisationModel) read(ctx context.Context, c *operation) (*v1.Organisation, error) {
	return visibleRow(ctx, c.organisations, m.key(), c.checkBillingAccess)
}

func (m *organisationModel) fetch(ctx context.Context, c *operation) (*v1.Organisation, error) {
	page, err := c.billing.ListOrganisations(ctx, &v1.ListOrganisationsRequest{Name: m.key()})
	return firstOrNil(page.GetOrganisations()), err
}

func (m *organisationModel) setFrom(row *v1.Organisation) {
	readMessage(m, row)
	m.ForceDestroy, m.Labels = types.BoolValue(m.ForceDestroy.ValueBool()), refreshedLabels(m.Labels, row.GetLabels())
	if len(m.Owners)+len(row.GetOwners()) > 0 {
		m.Owners = append([]string{}, row.GetOwners()...)
	}
	if len(m.Tenants)+len(row.GetTenants()) > 0 {
		tenants := map[string]organisationTenantModel{}
		for _, tenant := range row.GetTenants() {
			tenants[tenant.GetName()] = organisationTenantModel{refreshedLabels(m.Tenants[tenant.GetName()].Labels, tenant.GetLabels())}
		}
		m.Tenants = tenants
	}
}

// toRow returns a copy of the current row with the model applied. Fields that only a newer cluster knows are preserved.
func (m *organisationModel) toRow(current *v1.Organisation) *v1.Organisation {
	row, known := &v1.Organisation{}, map[string]*v1.OrganisationTenant{}
	proto.Merge(row, current)
	for _, tenant := range row.Tenants {
		known[tenant.GetName()] = tenant
	}
	writeMessage(m, row)
	row.Owners, row.Labels, row.Tenants = m.Owners, m.Labels, nil
	for _, name := range slices.Sorted(maps.Keys(m.Tenants)) {
		tenant := known[name]
		if tenant == nil {
			tenant = &v1.OrganisationTenant{Name: name}
		}
		tenant.Labels = m.Tenants[name].Labels
		row.Tenants = append(row.Tenants, tenant)
	}
	return row
}

// isSubsetOf reports whether everything in the row appears in one of the models. Comparing versions would not work: deleting a tenant or
// an account in the same apply also changes the organisation.
func isSubsetOf(row *v1.Organisation, models ...*organisationModel) bool {
	inOne := func(has func(*organisationModel) bool) bool { return slices.ContainsFunc(models, has) }
	known := inOne(func(m *organisationModel) bool {
		return sameText(m.DisplayName.ValueString(), row.GetDisplayName()) && m.RateCard.ValueString() == row.GetRateCard() && sameLabels(m.Labels, row.GetLabels())
	})
	for _, owner := range row.GetOwners() {
		known = known && inOne(func(m *organisationModel) bool { return slices.Contains(m.Owners, owner) })
	}
	for _, tenant := range row.GetTenants() {
		known = known && inOne(func(m *organisationModel) bool {
			member, ok := m.Tenants[tenant.GetName()]
			return ok && sameLabels(member.Labels, tenant.GetLabels())
		})
	}
	return known
}

func (m *organisationModel) put(ctx context.Context, c *operation, before *organisationModel, current *v1.Organisation) error {
	const tries = 10
	hasWaited, hasRepeated := false, false
	for try := 1; ; try++ {
		if before == nil && current != nil {
			// The call may have been retried after its response was lost.
			if matchesAny(current, m.withSortedOwners()) {
				return nil
			}
			return errAlreadyExists
		}
		if before != nil && (current == nil || !isSubsetOf(current, before, m)) {
			return errStalePlan
		}
		err := c.putOrganisation(ctx, m.toRow(current))
		switch {
		case c.dryRun != nil:
			return err
		case hasReason(err, meridian.ReasonVersionConflict) && try < tries:
		case hasReason(err, meridian.ReasonCatalogRefused) && !hasWaited && m.hasTenantConflict(ctx, c):
			hasWaited = true
			if err := m.awaitTenants(ctx, c, current); err != nil {
				return err
			}
		case hasReason(err, meridian.ReasonCatalogRefused) && hasWaited:
			return withAdvice(err, "If you are moving the tenant between organisations, the old organisation did not release it in time; apply again.")
		case hasReason(err, meridian.ReasonCatalogRefused) && !hasRepeated:
			// The other organisation may have released the tenant between the rejection and the listing.
			hasRepeated = true
		default:
			return err
		}
		if current, err = m.fetch(ctx, c); err != nil {
			return err
		}
	}
}

// withSortedOwners returns a copy of the model with its owners in the cluster's order.
func (m organisationModel) withSortedOwners() *organisationModel {
	m.Owners = slices.Sorted(slices.Values(m.Owners))
	return &m
}

// putOrganisation writes the row, and fails if the stored version differs from the row's.
func (c *clusterClient) putOrganisation(ctx context.Context, row *v1.Organisation) error {
	_, err := c.billing.PutOrganisation(ctx, &v1.PutOrganisationRequest{Organisation: row, ExpectedVersion: &row.Version})
	return err
}

func (m *organisationModel) hasTenantConflict(ctx context.Context, c *operation) bool {
	// If the listing fails, the caller does not wait and returns the original error.
	all, _ := c.organisations.list(ctx)
	delete(all, m.key())
	for _, other := range all {
		if slices.ContainsFunc(other.GetTenants(), m.hasTenant) {
			return true
		}
	}
	return false
}

func (m *organisationModel) hasTenant(tenant *v1.OrganisationTenant) bool {
	_, ok := m.Tenants[tenant.GetName()]
	return ok
}

// awaitTenants waits for other organisations to release this one's new tenants, because Terraform updates organisations in any order. It
// first releases its own former tenants, which the others may be waiting for. It never takes a tenant by force: the other organisation
// may belong to another configuration.
func (m *organisationModel) awaitTenants(ctx context.Context, c *operation, current *v1.Organisation) error {
	isLeaving := func(tenant *v1.OrganisationTenant) bool { return !m.hasTenant(tenant) }
	if slices.ContainsFunc(current.GetTenants(), isLeaving) {
		reduced := proto.CloneOf(current)
		reduced.Tenants = slices.DeleteFunc(reduced.Tenants, isLeaving)
		if err := c.putOrganisation(ctx, reduced); err != nil && !hasReason(err, meridian.ReasonVersionConflict) {
			return err
		}
	}
	for deadline := time.Now().Add(tenantHandoverTimeout); time.Now().Before(deadline) && m.hasTenantConflict(ctx, c); {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(300 * time.Millisecond):
		}
	}
	return nil
}

func (m *organisationModel) remove(ctx context.Context, c *operation) error {
	_, err := c.billing.DeleteOrganisation(ctx, &v1.DeleteOrganisationRequest{Name: m.key(), Force: m.ForceDestroy.ValueBool()})
	if hasReason(err, meridian.ReasonMonthOpen) {
		return withAdvice(err, "Bill the cost with `meridian invoice seal "+m.key()+" --month this --early`. Alternatively, set `force_destroy = true`, apply, and then "+
			"delete the organisation.")
	}
	return err
}
