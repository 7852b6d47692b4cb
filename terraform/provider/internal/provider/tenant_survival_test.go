// Tests of tenants that survive the loss of a region. Each step also fails if a second plan is not empty.

package provider

import (
	"context"
	"testing"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/plancheck"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

var survivalCases = []resourceCase{{kind: "tenant", importID: "survivor", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
	tenant, err := c.tenants.get(ctx, "survivor")
	return fieldsOf(err, tenant, tenant.GetSurvival(), tenant.GetSurvivalStatus())
}, attributes: []attributeCase{
	{name: "name", config: always(`"survivor"`), cluster: always("survivor")},
	{name: "survive", field: "goal", config: stages{`"region"`, `"region"`}, cluster: always("GOAL_REGION")},
	{name: "preferred_regions", config: stages{`["us", "eu"]`, `["eu"]`}, cluster: stages{"[us eu]", "[eu]", "[eu]"}},
	{name: "home_region", field: "home", config: stages{`"eu"`, `"us"`}, cluster: stages{"eu", "us", "us"}, isNotImported: true},
	// TestSurvivalCausesNoDrift excludes a stream that exists.
	{name: "excluded_streams", config: stages{`["absent"]`}},
}}, {kind: "tenant", label: "mixed", read: mixedTenantFields, attributes: []attributeCase{
	{name: "name", config: always(`"mixed"`), cluster: always("mixed")},
}}, {kind: "stream", read: mixedTenantFields, attributes: []attributeCase{
	{name: "tenant", config: always("meridian_tenant.mixed.name"), local: true},
	{name: "name", config: always(`"clicks"`), local: true},
	{name: "deletion_protection", config: always("false"), local: true},
}}, {kind: "tenant_survival", importID: "mixed", identifier: "tenant", read: mixedTenantFields, attributes: []attributeCase{
	{name: "tenant", field: "name", config: always("meridian_tenant.mixed.name"), cluster: always("mixed")},
	{name: "survive", field: "goal", config: always(`"region"`), cluster: always("GOAL_REGION")},
	{name: "preferred_regions", config: stages{`["us"]`, `["eu"]`}, cluster: stages{"[us]", "[eu]"}},
	{name: "home_region", field: "home", config: stages{`"us"`}, cluster: always("us")},
	{name: "excluded_streams", config: always("[meridian_stream.it.name]"), cluster: always("[clicks]")},
}}}

func mixedTenantFields(ctx context.Context, c *clusterClient) (map[string]any, error) {
	tenant, err := c.tenants.get(ctx, "mixed")
	return fieldsOf(err, tenant, tenant.GetSurvival(), tenant.GetSurvivalStatus())
}

func TestSurvivalReachesTheCluster(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	steps := caseSteps(t, c, survivalCases, func(stage int) string { return c.inRegion() + casesConfig(survivalCases, stage) })
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: steps})
}

func TestSurvivalCausesNoDrift(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	block := func(kind, name, attributes string) string {
		return "resource \"meridian_" + kind + "\" \"" + name + "\" {\n  tenant = meridian_tenant.it.name\n  name = \"" + name +
			"\"\n  deletion_protection = false\n" + attributes + "\n}\n"
	}
	config := func(attributes string) string {
		return c.inRegion() + "resource \"meridian_tenant\" \"it\" {\n  name = \"no-drift\"\n  destroy_dead_letters = true\n" + attributes + "\n}\n" +
			"data \"meridian_tenant\" \"it\" {\n  name = meridian_tenant.it.name\n}\n" +
			block("stream", "ordinary", "") + block("stream", "home", `home_region = "us"`) + block("consumer_group", "old", "stream = meridian_stream.home.name")
	}
	added := block("stream", "new", "") + block("queue", "new", "stream = meridian_stream.new.name")
	on := config("survive = \"region\"\nhome_region = \"us\"\nexcluded_streams = [\"ordinary\"]") + added +
		block("stream", "overridden", "home_region = \"ap\"\nautomatic_failover = false")
	moveTo := func(region string) func() {
		return func() {
			survival := &v1.Survival{Goal: v1.Survival_GOAL_REGION, ExcludedStreams: []string{"ordinary"}}
			mustSucceed(t)(c.direct().access.SetSurvival(t.Context(), &v1.SetSurvivalRequest{Tenant: "no-drift", Survival: survival, Home: region}))
		}
	}
	const data = "data.meridian_tenant.it"
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config("")},
		{Config: on, Check: resource.TestCheckResourceAttr(data, "in_sync", "true")},
		{
			PreConfig: moveTo("eu"),
			Config:    on, ConfigPlanChecks: resource.ConfigPlanChecks{PreApply: []plancheck.PlanCheck{plancheck.ExpectEmptyPlan()}},
			Check: resource.ComposeAggregateTestCheckFunc(
				resource.TestCheckResourceAttr(data, "current_home_region", "eu"), resource.TestCheckResourceAttr("meridian_stream.new", "current_home_region", "eu"),
			),
		},
		// Move the home back, so that the provider's region can delete the group and the queue at the end.
		{Config: config(`survive = "none"`) + added, Check: resource.TestCheckResourceAttr(data, "survive", "none"), PreConfig: moveTo("us")},
	}})
}
