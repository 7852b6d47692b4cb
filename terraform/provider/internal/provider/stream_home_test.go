// Tests of home streams, of ordered streams, and of a tenant's Kafka defaults.

package provider

import (
	"regexp"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/plancheck"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Each step also fails if a second plan is not empty.
func TestApplyDoesNotUndoFailover(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	config := func(attributes string) string {
		return streamConfig(c, "moving", "deletion_protection = false\n"+attributes)
	}
	expectHome := func(expected string) func() {
		return func() {
			stream, err := c.direct().fetchStream(t.Context(), defaultTenant, "moving")
			if actual := stream.GetSettings().GetHome().GetRegion(); actual != expected {
				t.Errorf("the home is %q, not %q (%v)", actual, expected, err)
			}
		}
	}
	const data = "data \"meridian_streams\" \"moving\" {\n  name_contains = \"moving\"\n}\n"
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config("home_region = \"us\"\nautomatic_failover = true\npartitions = 1"), PostApplyFunc: expectHome("us")},
		{ResourceName: streamAddress, ImportState: true, ImportStateId: "default/moving", ImportStateVerify: true, ImportStateVerifyIdentifierAttribute: "name",
			ImportStateVerifyIgnore: []string{"deletion_protection"}},
		{
			PreConfig: func() {
				mustSucceed(t)(c.direct().regions.MoveHome(t.Context(), &v1.MoveHomeRequest{Stream: &v1.StreamRef{Stream: "moving"}, Region: "eu", Force: true}))
			},
			Config: config("home_region = \"us\"\npartitions = 2") + data, ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionUpdate),
			PostApplyFunc: expectHome("eu"),
			Check: resource.ComposeAggregateTestCheckFunc(
				resource.TestCheckResourceAttr(streamAddress, "home_region", "us"), resource.TestCheckResourceAttr(streamAddress, "current_home_region", "eu"),
				resource.TestCheckResourceAttr("data.meridian_streams.moving", "streams.0.current_home_region", "eu"),
			),
		},
		{Config: config("partitions = 2"), ExpectError: regexp.MustCompile(`Cannot remove the home of the stream default/moving`)},
		{Config: config("home_region = \"ap\"\npartitions = 2"), ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionUpdate), PostApplyFunc: expectHome("ap")},
	}})
}

func TestKindChangesInPlace(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	step := func(attributes string, action plancheck.ResourceActionType, expected *v1.HomeSettings) resource.TestStep {
		return resource.TestStep{
			Config:           streamConfig(c, "converted", "deletion_protection = false\n"+attributes),
			ConfigPlanChecks: expectStreamAction(action),
			PostApplyFunc: func() {
				stream, err := c.direct().fetchStream(t.Context(), defaultTenant, "converted")
				if actual := stream.GetSettings().GetHome(); !proto.Equal(actual, expected) {
					t.Errorf("with %s, the home is %v, not %v (%v)", attributes, actual, expected, err)
				}
			},
		}
	}
	const update = plancheck.ResourceActionUpdate
	convertedOutside := step(`home_region = "us"`, plancheck.ResourceActionNoop, &v1.HomeSettings{Region: "us", AutomaticFailover: true, GlobalOrder: true})
	convertedOutside.PreConfig = func() {
		request := &v1.ConvertStreamRequest{Stream: &v1.StreamRef{Stream: "converted"}, Kind: v1.StreamKind_STREAM_KIND_ORDERED}
		mustSucceed(t)(c.direct().regions.ConvertStream(t.Context(), request))
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		step("partitions = 1", plancheck.ResourceActionCreate, nil),
		step("home_region = \"eu\"\nautomatic_failover = true\npartitions = 2", update, &v1.HomeSettings{Region: "eu", AutomaticFailover: true}),
		step(`order = "global"`, update, &v1.HomeSettings{Region: "eu", AutomaticFailover: true, GlobalOrder: true}),
		step(`home_region = "us"`, update, &v1.HomeSettings{Region: "us"}),
		convertedOutside,
	}})
}

// An older node would ignore the home, so the stream must not be created. Nor can that node convert an existing stream.
func TestHomeIsRejected(t *testing.T) {
	t.Parallel()
	node := &fakeNode{}
	provider := node.serve(t)
	config := func(attributes string) string {
		return provider + "resource \"meridian_stream\" \"orders\" {\n  name = \"orders\"\n  deletion_protection = false\n" + attributes + "\n}\n"
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config("automatic_failover = true"), ExpectError: regexp.MustCompile(`Automatic failover requires a home region`)},
		{Config: config(`home_region = "us"`), ExpectError: regexp.MustCompile(`(?s)would\s+ignore.*home_region.*Upgrade`)},
		{Config: config("automatic_failover = false"), Check: resource.TestCheckResourceAttr(streamAddress, "id", "1")},
		{Config: config(`home_region = "us"`), ExpectError: regexp.MustCompile(`Cannot add a home to the stream default/orders`)},
	}})
}

func TestOrderedStreamFailoverIsNotDrift(t *testing.T) {
	t.Parallel()
	node := &fakeNode{featureLevel: placementLevel}
	provider := node.serve(t)
	config := func(attributes string) string {
		return provider + "resource \"meridian_stream\" \"orders\" {\n  name = \"orders\"\n  deletion_protection = false\n" + attributes + "\n}\n"
	}
	const ordered = "order = \"global\"\npartitions = 2\n"
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config(ordered + "automatic_failover = false"), ExpectError: regexp.MustCompile(`An ordered stream always fails over`)},
		{Config: config(ordered), Check: resource.TestCheckResourceAttr(streamAddress, "current_home_region", "us")},
		{ResourceName: streamAddress, ImportState: true, ImportStateId: "default/orders", ImportStateVerify: true, ImportStateVerifyIdentifierAttribute: "name",
			ImportStateVerifyIgnore: []string{"deletion_protection"}},
		{
			PreConfig: func() {
				node.mu.Lock()
				defer node.mu.Unlock()
				moved := proto.CloneOf(node.streams["orders"])
				moved.Settings.Home.Region = "eu"
				node.streams["orders"] = moved
			},
			Config: config(ordered) + "data \"meridian_streams\" \"all\" {}\n", ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionNoop),
			Check: resource.ComposeAggregateTestCheckFunc(
				resource.TestCheckResourceAttr(streamAddress, "current_home_region", "eu"),
				resource.TestCheckResourceAttr("data.meridian_streams.all", "streams.0.order", "global"),
			),
		},
		{Config: config("partitions = 1"), ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionReplace),
			Check: resource.TestCheckNoResourceAttr(streamAddress, "current_home_region")},
	}})
}

func TestUnmanagedKafkaDefaultsAreKept(t *testing.T) {
	on, off := types.BoolValue(true), types.BoolValue(false)
	current := &v1.KafkaDefaults{HomeTopics: true, OrderedTopics: true, AutomaticFailover: true, GlobalGroups: true}
	for name, testCase := range map[string]struct {
		state, plan kafkaDefaultsModel
		expected    *v1.KafkaDefaults
	}{
		"removed attribute": {state: kafkaDefaultsModel{GlobalGroups: on}, expected: &v1.KafkaDefaults{HomeTopics: true, OrderedTopics: true, AutomaticFailover: true}},
		"regional topics":   {plan: kafkaDefaultsModel{HomeTopics: off}, expected: &v1.KafkaDefaults{GlobalGroups: true}},
	} {
		if actual := testCase.plan.desiredKafkaDefaults(testCase.state, current); !proto.Equal(actual, testCase.expected) {
			t.Errorf("%s: the defaults are %v, not %v", name, actual, testCase.expected)
		}
	}
}
