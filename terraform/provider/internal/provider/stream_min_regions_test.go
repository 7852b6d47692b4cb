package provider

import (
	"regexp"
	"testing"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/knownvalue"
	"github.com/hashicorp/terraform-plugin-testing/plancheck"
	"github.com/hashicorp/terraform-plugin-testing/statecheck"
)

const minRegionsConfig = "resource \"meridian_stream\" \"orders\" {\n  name = \"orders\"\n  deletion_protection = false\n  min_regions = 2\n}\n"

func (o *fakeNode) minRegions() uint32 {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.streams["orders"].GetSettings().GetMinRegions()
}

// Each step also fails if a second plan is not empty.
func TestMinRegionsLifecycle(t *testing.T) {
	t.Parallel()
	node := &fakeNode{}
	provider := node.serve(t)
	expectMinRegions := func(expected uint32) func() {
		return func() {
			if actual := node.minRegions(); actual != expected {
				t.Errorf("it waits for %d regions, not %d", actual, expected)
			}
		}
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: provider + minRegionsConfig, PostApplyFunc: expectMinRegions(2)},
		{ResourceName: streamAddress, ImportState: true, ImportStateId: "default/orders", ImportStateVerify: true, ImportStateVerifyIdentifierAttribute: "name",
			// An import fills in the omitted partitions, and turns deletion_protection on.
			ImportStateVerifyIgnore: []string{"partitions", "deletion_protection"}},
		{
			PreConfig: func() {
				node.mu.Lock()
				defer node.mu.Unlock()
				node.streams["orders"].Settings.MinRegions = 3
			},
			Config: provider + minRegionsConfig, ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionUpdate), PostApplyFunc: expectMinRegions(2),
		},
		// Removing the attribute resets it.
		{Config: provider + ordersConfig(5), PostApplyFunc: expectMinRegions(0), ConfigStateChecks: []statecheck.StateCheck{expectStreamValue("min_regions", knownvalue.Null())}},
		// A value set outside Terraform is kept while the attribute is not configured, even if other attributes change.
		{
			PreConfig: func() {
				node.mu.Lock()
				defer node.mu.Unlock()
				node.streams["orders"].Settings.MinRegions = 2
			},
			Config: provider + ordersConfig(6), PostApplyFunc: expectMinRegions(2),
		},
		{Config: provider + "resource \"meridian_stream\" \"orders\" {\n  name = \"orders\"\n  min_regions = -1\n}\n", ExpectError: regexp.MustCompile(`(?s)min_regions.*at\s+least\s+0`)},
		{Config: provider + "resource \"meridian_stream\" \"orders\" {\n  name = \"orders\"\n  deletion_protection = false\n  min_regions = 0\n}\n", PostApplyFunc: expectMinRegions(0)},
	}})
}

// On a cluster without min_regions, the stream is not replaced, and every plan shows the missing setting.
func TestMinRegionsOnOlderCluster(t *testing.T) {
	t.Parallel()
	node := &fakeNode{dropsMinRegions: true}
	provider := node.serve(t)
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: provider + minRegionsConfig, ExpectNonEmptyPlan: true},
		{Config: provider + minRegionsConfig, ExpectError: regexp.MustCompile(`(?s)does\s+not\s+wait\s+for\s+other\s+regions.*Upgrade\s+the\s+cluster's\s+nodes`)},
		{
			PreConfig: func() {
				node.mu.Lock()
				defer node.mu.Unlock()
				node.dropsMinRegions = false
			},
			Config: provider + minRegionsConfig, ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionUpdate),
			ConfigStateChecks: []statecheck.StateCheck{expectStreamValue("id", knownvalue.StringExact("1"))},
		},
	}})
}
