// Tests of organisations, quotas, budgets and rate cards.

package provider

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/knownvalue"
	"github.com/hashicorp/terraform-plugin-testing/plancheck"
	"github.com/hashicorp/terraform-plugin-testing/statecheck"
	"github.com/hashicorp/terraform-plugin-testing/terraform"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// freeRateCard is a rate card without prices. Tests append prices to its period.
const freeRateCard = "currency = \"EUR\"\n\n[[period]]\nfrom = 2020-01-01\n"

// matchPhrases matches the phrases in order, regardless of where Terraform wraps lines.
func matchPhrases(words ...string) *regexp.Regexp {
	return regexp.MustCompile("(?s)" + strings.ReplaceAll(strings.Join(mapSlice(words, regexp.QuoteMeta), ".*"), " ", `\s+`))
}

// mustSucceed returns a function that fails the test if a call returns an error.
func mustSucceed(t *testing.T) func(any, error) {
	return func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
}

func expectActions(actions map[string]plancheck.ResourceActionType) (checks resource.ConfigPlanChecks) {
	for address, action := range actions {
		checks.PreApply = append(checks.PreApply, plancheck.ExpectResourceAction(address, action))
	}
	return checks
}

func TestBillingResourcesLifecycle(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	direct, must := c.direct(), mustSucceed(t)
	config := func(text, owners, amount, limits string) string {
		return c.provider() + fmt.Sprintf(`
resource "meridian_tenant" "shop" {
  name = "agreed"
}
resource "meridian_service_account" "erp" {
  name = "agreed"
}
resource "meridian_rate_card" "list" {
  name = "agreed"
  text = %q
}
resource "meridian_organisation" "acme" {
  name         = "agreed"
  display_name = "Acmé Ltd"
  owners       = [%s]
  labels       = { cost-centre = "4711" }
  rate_card    = meridian_rate_card.list.name
  tenants      = { (meridian_tenant.shop.name) = { labels = { team = "web" } } }
}
resource "meridian_budget" "web" {
  organisation = meridian_organisation.acme.name
  name         = "web"
  amount       = %s
}
resource "meridian_quota" "shop" {
  tenant = meridian_tenant.shop.name
  %s
}
resource "meridian_quota" "erp" {
  principal           = meridian_service_account.erp.principal
  requests_per_second = 500
}
`, text, owners, amount, limits)
	}
	const ada, erp = `"user:ada@example.com"`, "meridian_service_account.erp.principal"
	const card, acme, budget, shop = "meridian_rate_card.list", "meridian_organisation.acme", "meridian_budget.web", "meridian_quota.shop"
	const update, create = plancheck.ResourceActionUpdate, plancheck.ResourceActionCreate
	changed := config(freeRateCard+"# Free.\n", ada, "99.5\nthresholds = [100, 50]\nlabels = {}", "connections = 0")
	imports := func(address, id string) resource.TestStep {
		return resource.TestStep{ResourceName: address, ImportState: true, ImportStateKind: resource.ImportBlockWithID, ImportStateId: id}
	}
	isChanged := func(*terraform.State) error {
		client := c.direct()
		quota, _ := client.quotas.get(t.Context(), "tenant:agreed")
		web, _ := client.budgets.get(t.Context(), "agreed/web")
		row, err := client.organisations.get(t.Context(), "agreed")
		if !proto.Equal(quota, &v1.Quota{Tenant: "agreed", Connections: proto.Uint64(0)}) ||
			!proto.Equal(web, &v1.Budget{Organisation: "agreed", Name: "web", Amount: "99.5", Thresholds: []uint32{50, 100}}) ||
			!slices.Equal(row.GetOwners(), []string{"user:ada@example.com"}) || row.GetRateCard() != "agreed" || firstOrNil(row.GetTenants()).GetLabels()["team"] != "web" {
			return fmt.Errorf("the cluster has %v, %v and %v: %v", quota, web, row, err)
		}
		return nil
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{
			Config:            config(freeRateCard, ada+", "+erp, "100", "streams = 10\nstored_bytes = 5000000000000"),
			ConfigStateChecks: []statecheck.StateCheck{expectValue(card, "currency", knownvalue.StringExact("EUR")), expectValue(card, "version", knownvalue.Int64Exact(1))},
		},
		imports(card, "agreed"), imports(acme, "agreed"), imports(budget, "agreed/web"), imports(shop, "tenant:agreed"), imports("meridian_quota.erp", "service:agreed"),
		{
			// The cluster and the configuration both change to equivalent values, so the plan stays empty.
			PreConfig: func() {
				must(direct.billing.PutBudget(t.Context(), &v1.PutBudgetRequest{Budget: &v1.Budget{Organisation: "agreed", Name: "web", Amount: "100.0", Thresholds: []uint32{80, 100}}}))
			},
			Config:   config(strings.ReplaceAll(freeRateCard, "\n", "\r\n"), erp+", "+ada, `"100.00"`, "streams = 10\nstored_bytes = 5000000000000"),
			PlanOnly: true,
		},
		{
			Config: changed, Check: isChanged,
			ConfigPlanChecks:  expectActions(map[string]plancheck.ResourceActionType{card: update, acme: update, budget: update, shop: update}),
			ConfigStateChecks: []statecheck.StateCheck{expectValue(card, "version", knownvalue.Int64Exact(2))},
		},
		{
			PreConfig: func() {
				must(direct.billing.PutRateCard(t.Context(), &v1.PutRateCardRequest{Name: "agreed", Text: freeRateCard}))
				must(direct.billing.PutOrganisation(t.Context(), &v1.PutOrganisationRequest{Organisation: &v1.Organisation{Name: "agreed", Owners: []string{"user:eve"}}}))
				must(direct.billing.PutBudget(t.Context(), &v1.PutBudgetRequest{Budget: &v1.Budget{Organisation: "agreed", Name: "web", Amount: "7", Labels: map[string]string{"a": "b"}}}))
				must(direct.billing.PutQuota(t.Context(), &v1.PutQuotaRequest{Quota: &v1.Quota{Tenant: "agreed", Partitions: proto.Uint64(1 << 63)}}))
			},
			Config: changed, Check: isChanged,
			ConfigPlanChecks: expectActions(map[string]plancheck.ResourceActionType{card: update, acme: update, budget: update, shop: update}),
		},
		{
			PreConfig: func() {
				must(direct.billing.DeleteOrganisation(t.Context(), &v1.DeleteOrganisationRequest{Name: "agreed", Force: true}))
				must(direct.billing.DeleteRateCard(t.Context(), &v1.DeleteRateCardRequest{Name: "agreed"}))
				must(direct.billing.DeleteQuota(t.Context(), &v1.DeleteQuotaRequest{Tenant: "agreed"}))
			},
			Config: changed, Check: isChanged,
			ConfigPlanChecks: expectActions(map[string]plancheck.ResourceActionType{card: create, acme: create, budget: create, shop: create}),
		},
		{
			Config: changed + `
resource "meridian_rate_card" "again" {
  name = "agreed"
  text = meridian_rate_card.list.text
}
resource "meridian_organisation" "again" {
  name = "agreed"
}
resource "meridian_budget" "again" {
  organisation = "agreed"
  name         = "web"
  amount       = 1
}
resource "meridian_quota" "again" {
  tenant = "agreed"
}
`,
			ExpectError: regexp.MustCompile(`(?s)(already exists.*import \{.*){4}`),
		},
		{Config: changed, PlanOnly: true},
	}})
}

func TestInvalidBillingConfigFailsThePlan(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	var steps []resource.TestStep
	for _, invalid := range []struct{ kind, body, output string }{
		{"rate_card", fmt.Sprintf("name = \"wrong\"\ntext = %q", freeRateCard+"minimun = 5\n"), "minimun"},
		{"quota", "streams = 1", "one (and only one)"},
		{"quota", "principal = \"user:ada\"\nstreams = 1", "cannot be specified when"},
		{"budget", "organisation = \"a\"\nname = \"b\"\namount = \"5 EUR\"", "Invalid amount"},
		{"organisation", "name = \"a\"\nowners = [\"ada\"]", "Invalid principal"},
	} {
		config := fmt.Sprintf("resource \"meridian_%s\" \"wrong\" {\n%s\n}\n", invalid.kind, invalid.body)
		steps = append(steps, resource.TestStep{Config: c.provider() + config, PlanOnly: true, ExpectError: matchPhrases(invalid.output)})
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: steps})
}

// Terraform updates the two organisations in any order, while deleted tenants leave them automatically.
func TestTenantsMoveBetweenOrganisations(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	// Each letter is a tenant.
	config := func(tenants, ofOne, ofOther string) string {
		config := c.provider()
		for _, key := range tenants {
			config += fmt.Sprintf("resource \"meridian_tenant\" \"%c\" {\n  name = \"moves-%[1]c\"\n}\n", key)
		}
		for i, name := range []string{"one", "other"} {
			members := mapSlice([]rune([]string{ofOne, ofOther}[i]), func(key rune) string { return fmt.Sprintf("(meridian_tenant.%c.name) = {}", key) })
			config += fmt.Sprintf("resource \"meridian_organisation\" %q {\n  name = \"moves-%[1]s\"\n  tenants = { %s }\n}\n", name, strings.Join(members, ", "))
		}
		return config
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config("abc", "ac", "b")},
		{Config: config("ab", "b", "a")},
		{Config: config("ab", "", "ab")},
		{Config: config("ab", "a", "ab"), ExpectError: matchPhrases("tenant moves-a belongs to organisation moves-other", "apply again")},
		{Config: config("ab", "", "ab"), PlanOnly: true},
	}})
}

// rejectionHook calls a function after a rejected PutOrganisation, before returning the error.
type rejectionHook struct {
	v1.BillingServiceClient
	then func()
}

func (c rejectionHook) PutOrganisation(ctx context.Context, request *v1.PutOrganisationRequest, options ...grpc.CallOption) (*v1.PutOrganisationResponse, error) {
	response, err := c.BillingServiceClient.PutOrganisation(ctx, request, options...)
	if err != nil {
		c.then()
	}
	return response, err
}

func TestPutRetriesIfTenantWasJustReleased(t *testing.T) {
	t.Parallel()
	direct, must := sharedCluster(t).direct(), mustSucceed(t)
	billing := direct.billing
	must(direct.access.CreateTenant(t.Context(), &v1.CreateTenantRequest{Name: "handed"}))
	setGiver := func(tenants ...*v1.OrganisationTenant) {
		must(billing.PutOrganisation(t.Context(), &v1.PutOrganisationRequest{Organisation: &v1.Organisation{Name: "giver", Tenants: tenants}}))
	}
	setGiver(&v1.OrganisationTenant{Name: "handed"})
	direct.billing = rejectionHook{billing, func() { setGiver() }}
	taker := organisationModel{Name: types.StringValue("taker"), Tenants: map[string]organisationTenantModel{"handed": {}}}
	if err := taker.put(t.Context(), &operation{clusterClient: direct}, nil, nil); err != nil {
		t.Fatal(err)
	}
}

func TestUnbilledCostBlocksOrganisationDeletion(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	config := func(card string, force bool) string {
		return c.provider() + fmt.Sprintf(`
resource "meridian_rate_card" "list" {
  name = %q
  text = %q
  lifecycle {
    create_before_destroy = true
  }
}
resource "meridian_organisation" "acme" {
  name          = "owes"
  rate_card     = meridian_rate_card.list.name
  force_destroy = %t
}
`, card, freeRateCard+"minimum = 50\n", force)
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config("owes", false)},
		{Config: config("owes", false), Destroy: true, ExpectError: matchPhrases("has unbilled cost", "force_destroy = true")},
		// This step also replaces the rate card with one of another name.
		{Config: config("owes-more", true)},
	}, CheckDestroy: func(*terraform.State) error {
		if row, err := c.direct().organisations.get(t.Context(), "owes"); row != nil || err != nil {
			return fmt.Errorf("%v is still there: %v", row, err)
		}
		return nil
	}})
}

// A budget that the principal cannot see must not be treated as deleted.
func TestInvisibleBudgetIsNotTreatedAsDeleted(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	direct, must := c.direct(), mustSucceed(t)
	const owner, budget = "service:owns", "meridian_budget.all"
	must(direct.access.CreateServiceAccount(t.Context(), &v1.CreateServiceAccountRequest{Name: owner}))
	key, err := direct.access.CreateApiKey(t.Context(), &v1.CreateApiKeyRequest{Principal: owner})
	must(key, err)
	ownedBy := func(owners ...string) func() {
		return func() {
			must(direct.billing.PutOrganisation(t.Context(), &v1.PutOrganisationRequest{Organisation: &v1.Organisation{Name: "owned", Owners: owners}}))
		}
	}
	config := fmt.Sprintf(`
provider "meridian" {
  cluster = %q
  api_key = %q
  timeout = "2m"
}
resource "meridian_budget" "all" {
  organisation = "owned"
  name         = "all"
  amount       = 5
}
`, c.cluster, key.GetSecret())
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{PreConfig: ownedBy(owner), Config: config},
		{PreConfig: ownedBy(), Config: config, PlanOnly: true, ExpectError: matchPhrases("no permission to check whether the resource exists")},
		{
			PreConfig: func() {
				ownedBy(owner)()
				must(direct.billing.DeleteBudget(t.Context(), &v1.DeleteBudgetRequest{Organisation: "owned", Name: "all"}))
			},
			Config: config, ConfigPlanChecks: expectAction(budget, plancheck.ResourceActionCreate),
		},
	}})
}

// The conflicts are detected without calling the cluster, so the client is nil.
func TestStalePlanIsRejected(t *testing.T) {
	card, quota, budget, acme := &rateCardModel{}, &quotaModel{}, &budgetModel{}, &organisationModel{}
	card.setFrom(&v1.RateCard{Name: "list", Text: freeRateCard})
	quota.setFrom(&v1.Quota{Tenant: "shop"})
	budget.setFrom(&v1.Budget{Organisation: "acme", Name: "web", Amount: "100"})
	acme.setFrom(&v1.Organisation{Name: "acme", Tenants: []*v1.OrganisationTenant{{Name: "shop"}}})
	for what, err := range map[string]error{
		"a price":   card.put(t.Context(), nil, card, &v1.RateCard{Name: "list", Text: freeRateCard + "minimum = 1\n"}),
		"a limit":   quota.put(t.Context(), nil, quota, &v1.Quota{Tenant: "shop", Streams: proto.Uint64(0)}),
		"an amount": budget.put(t.Context(), nil, budget, &v1.Budget{Organisation: "acme", Name: "web", Amount: "100.01"}),
		"an owner":  acme.put(t.Context(), nil, acme, &v1.Organisation{Name: "acme", Owners: []string{"user:eve"}}),
		"a card":    acme.put(t.Context(), nil, acme, &v1.Organisation{Name: "acme", RateCard: "list"}),
		"a tenant":  acme.put(t.Context(), nil, acme, &v1.Organisation{Name: "acme", Tenants: []*v1.OrganisationTenant{{Name: "lab"}}}),
	} {
		if err != errStalePlan {
			t.Errorf("%s: %v", what, err)
		}
	}
}

func TestAmountsAreComparedExactly(t *testing.T) {
	for _, same := range []string{"100", "100.00", "100.", "0100", "1e2", " +100 ", ".1E3"} {
		if !sameAmount(same, "100.0") {
			t.Errorf("%q is not 100", same)
		}
	}
	if sameAmount("100", "100.000000000000000001") {
		t.Error("the last decimal does not count")
	}
	for _, invalid := range []string{"", ".", "0", "0.00", "-1", "1,5", "1/2", "0x10", "1e999999999"} {
		if amountPattern.MatchString(invalid) {
			t.Errorf("%q is taken", invalid)
		}
	}
}

func TestAClusterWithoutBilling(t *testing.T) {
	t.Parallel()
	provider := (&fakeNode{}).serve(t)
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: provider + "resource \"meridian_quota\" \"shop\" {\n  tenant = \"shop\"\n}\n", ExpectError: matchPhrases("does not support ListQuotas", "Upgrade the cluster's nodes")},
		{Config: provider + "resource \"meridian_rate_card\" \"list\" {\n  name = \"list\"\n  text = \"\"\n}\n", PlanOnly: true, ExpectError: matchPhrases("does not support PutRateCard")},
	}})
}
