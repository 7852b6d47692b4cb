// Tests of meridian_stream against a real cluster.

package provider

import (
	"context"
	"fmt"
	"regexp"
	"testing"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/knownvalue"
	"github.com/hashicorp/terraform-plugin-testing/plancheck"
	"github.com/hashicorp/terraform-plugin-testing/statecheck"
	"github.com/hashicorp/terraform-plugin-testing/tfjsonpath"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const streamAddress = "meridian_stream.orders"

// streamConfig configures one stream, with extra attributes given as lines of HCL.
func streamConfig(c *testCluster, name, more string) string {
	return c.provider() + fmt.Sprintf("resource \"meridian_stream\" \"orders\" {\n  name = %q\n%s\n}\n", name, more)
}

func expectStreamAction(action plancheck.ResourceActionType) resource.ConfigPlanChecks {
	return resource.ConfigPlanChecks{PreApply: []plancheck.PlanCheck{plancheck.ExpectResourceAction(streamAddress, action)}}
}

func expectStreamValue(attribute string, value knownvalue.Check) statecheck.StateCheck {
	return statecheck.ExpectKnownValue(streamAddress, tfjsonpath.New(attribute), value)
}

// Each step also fails if a second plan is not empty.
func TestStreamLifecycle(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	owned := map[string]knownvalue.Check{"team": knownvalue.StringExact("shop")}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{
			Config:           streamConfig(c, "lives", ""),
			ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionCreate),
			ConfigStateChecks: []statecheck.StateCheck{
				expectStreamValue("tenant", knownvalue.StringExact("default")),
				expectStreamValue("partitions", knownvalue.Null()), expectStreamValue("effective_partitions", knownvalue.Int64Exact(4)),
				expectStreamValue("deletion_protection", knownvalue.Bool(true)), expectStreamValue("effective_deletion_protection", knownvalue.Bool(true)),
			},
		},
		{
			Config:            streamConfig(c, "lives", "partitions = 6\nlabels = { team = \"shop\" }"),
			ConfigPlanChecks:  expectStreamAction(plancheck.ResourceActionUpdate),
			ConfigStateChecks: []statecheck.StateCheck{expectStreamValue("effective_partitions", knownvalue.Int64Exact(6)), expectStreamValue("effective_labels", knownvalue.MapExact(owned))},
		},
		{
			Config: streamConfig(c, "lives", "partitions = 6\nlabels = { team = \"shop\" }\n"+
				"retention_ms = 604800000\nretention_bytes = -1\nregion_retention = { eu = { retention_ms = 86400000 }, ap = { retention_ms = -1 } }"),
			ConfigPlanChecks:  expectStreamAction(plancheck.ResourceActionUpdate),
			ConfigStateChecks: []statecheck.StateCheck{expectStreamValue("retention_ms", knownvalue.Int64Exact(604800000)), expectStreamValue("retention_bytes", knownvalue.Int64Exact(-1))},
		},
		{Config: streamConfig(c, "lives", "retention_ms = 7"), ExpectError: regexp.MustCompile(`(?s)retention_ms.*60000`)},
		{
			Config:           streamConfig(c, "lives", "partitions = 6\nlabels = { team = \"shop\" }\nretention_ms = -1\nregion_retention = {}"),
			ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionUpdate),
		},
		{Config: streamConfig(c, "lives", "min_regions = 4"), ExpectError: regexp.MustCompile(`(?s)min_regions\s+4\s+exceeds\s+the\s+number\s+of\s+regions`)},
		{
			Config:            streamConfig(c, "lives", "partitions = 6\nlabels = { team = \"shop\" }\nmin_regions = 2"),
			ConfigPlanChecks:  expectStreamAction(plancheck.ResourceActionUpdate),
			ConfigStateChecks: []statecheck.StateCheck{expectStreamValue("min_regions", knownvalue.Int64Exact(2))},
		},
		{
			Config:           streamConfig(c, "lives", "partitions = 6\nlabels = { team = \"shop\" }\nmin_regions = 0"),
			ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionUpdate),
		},
		{Config: streamConfig(c, "lives", "partitions = 6\nlabels = { team = \"shop\" }"), ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionUpdate)},
		{ResourceName: streamAddress, ImportState: true, ImportStateId: "lives", ImportStateVerify: true, ImportStateVerifyIdentifierAttribute: "name"},
		{
			PreConfig:         func() { relabel(t, c, "lives") },
			Config:            streamConfig(c, "lives", "partitions = 6\nlabels = { team = \"shop\" }"),
			ConfigPlanChecks:  expectStreamAction(plancheck.ResourceActionUpdate),
			ConfigStateChecks: []statecheck.StateCheck{expectStreamValue("effective_labels", knownvalue.MapExact(owned))},
		},
		{Config: streamConfig(c, "lives", "partitions = 5"), ExpectError: matchPhrases("has 6 partitions and cannot shrink to 5", "refused a dry run")},
		{Config: c.provider(), ExpectError: regexp.MustCompile(`(?s)is protected.*moved.*deletion_protection\s+=\s+false`)},
		{
			PreConfig:        func() { removeStream(t, c, "lives") },
			Config:           streamConfig(c, "lives", "deletion_protection = false"),
			ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionCreate),
		},
		{Config: streamConfig(c, "lives-on", "deletion_protection = false"), ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionDestroyBeforeCreate)},
	}})
	if stream, err := c.direct().fetchStream(context.Background(), "default", "lives-on"); stream != nil || err != nil {
		t.Errorf("the stream outlived its resource: %v, %v", stream, err)
	}
}

func TestExistingStreamIsNotAdopted(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	createStream(t, c, "taken", 4)
	taken := regexp.MustCompile(`(?s)default/taken already exists.*import \{.*id = "default/taken".*moved`)
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: streamConfig(c, "taken", "partitions = 5"), ExpectError: taken},
		// A stream with identical settings is not adopted either.
		{Config: streamConfig(c, "taken", ""), ExpectError: taken},
	}})
	removeStream(t, c, "taken")
}

func TestDuplicateStreamBlockIsRejected(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	config := streamConfig(c, "copied", "deletion_protection = false")
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config},
		{Config: config + "resource \"meridian_stream\" \"copy\" {\n  name = \"copied\"\n}\n", ExpectError: regexp.MustCompile(`default/copied already exists`)},
	}})
}

func TestRecreatedStreamIsNotAdopted(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	config := streamConfig(c, "anew", "deletion_protection = false")
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config},
		{
			PreConfig:          func() { removeStream(t, c, "anew"); createStream(t, c, "anew", 4) },
			RefreshState:       true,
			ExpectNonEmptyPlan: true,
		},
		{Config: config, ExpectError: regexp.MustCompile(`default/anew already exists`)},
	}})
	if stream, err := c.direct().fetchStream(context.Background(), "default", "anew"); stream == nil || err != nil {
		t.Errorf("somebody's stream is gone: %v", err)
	}
	removeStream(t, c, "anew")
}

func createStream(t *testing.T, c *testCluster, name string, partitions uint32) {
	t.Helper()
	_, err := c.direct().streams.CreateStream(context.Background(), &v1.CreateStreamRequest{
		Stream: &v1.StreamRef{Tenant: "default", Stream: name}, Settings: &v1.StreamSettings{Partitions: partitions},
	})
	if err != nil {
		t.Fatal(err)
	}
}

func relabel(t *testing.T, c *testCluster, name string) {
	t.Helper()
	_, err := c.direct().streams.UpdateStream(context.Background(), &v1.UpdateStreamRequest{
		Stream: &v1.StreamRef{Tenant: "default", Stream: name}, Settings: &v1.StreamSettings{Partitions: 6, Labels: map[string]string{"team": "others"}},
	})
	if err != nil {
		t.Fatal(err)
	}
}

func removeStream(t *testing.T, c *testCluster, name string) {
	t.Helper()
	direct, must := c.direct(), mustSucceed(t)
	ref := &v1.StreamRef{Tenant: "default", Stream: name}
	stream, err := direct.fetchStream(context.Background(), "default", name)
	must(stream, err)
	if settings := stream.GetSettings(); settings.GetDeletionProtection() {
		settings.DeletionProtection = new(bool)
		must(direct.streams.UpdateStream(context.Background(), &v1.UpdateStreamRequest{Stream: ref, Settings: settings}))
	}
	must(direct.streams.DeleteStream(context.Background(), &v1.DeleteStreamRequest{Stream: ref}))
}

func addPartitions(t *testing.T, c *testCluster, name string, partitions uint32) {
	t.Helper()
	_, err := c.direct().streams.UpdateStream(context.Background(), &v1.UpdateStreamRequest{
		Stream: &v1.StreamRef{Tenant: "default", Stream: name}, Settings: &v1.StreamSettings{Partitions: partitions},
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestExternalPartitionIncreaseDoesNotBlockChanges(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: streamConfig(c, "grown", "partitions = 3\ndeletion_protection = false")},
		{PreConfig: func() { addPartitions(t, c, "grown", 5) }, Config: streamConfig(c, "grown", "partitions = 3\ndeletion_protection = false"), PlanOnly: true},
		{
			Config:            streamConfig(c, "grown", "partitions = 3\ndeletion_protection = false\nlabels = { a = \"b\" }"),
			ConfigStateChecks: []statecheck.StateCheck{expectStreamValue("effective_partitions", knownvalue.Int64Exact(5))},
		},
		{Config: streamConfig(c, "grown", "partitions = 4\ndeletion_protection = false"), ExpectError: matchPhrases("has 5 partitions and cannot shrink to 4", "refused a dry run")},
	}})
}
