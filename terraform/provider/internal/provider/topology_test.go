package provider

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Applies the topology of the three-region example, changes it, and removes a region. The cluster is not shared, because its regions change.
func TestTopologyLifecycle(t *testing.T) {
	sharedCluster(t)
	t.Parallel()
	cluster, err := startCluster()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(cluster.stop)
	source, err := os.ReadFile("../../../examples/three-regions/topology/main.tf")
	if err != nil {
		t.Fatal(err)
	}
	_, resources, _ := strings.Cut(string(source), "variable ")
	example := func(replacements ...string) string {
		return cluster.provider() + "variable " + strings.NewReplacer(append(replacements, `priority = "high"`, "priority = \"high\"\ndeletion_protection = false")...).Replace(resources)
	}
	ctx := context.Background()
	link := func() *v1.LinkSettings {
		settings, _ := cluster.direct().linkSettings.get(ctx, "us/ap")
		return settings
	}
	expectRegions := func(stream, tenant []string) func() {
		return func() {
			payments, _ := cluster.direct().fetchStream(ctx, defaultTenant, "payments")
			patients, _ := cluster.direct().tenants.get(ctx, "patients")
			if actual := payments.GetSettings(); !slices.Equal(regionNames(regionSet(actual.GetRegions().GetNames())), stream) || priorityName(actual) != "high" {
				t.Errorf("the stream has the settings %v", actual)
			}
			if actual := regionNames(tenantRegions(patients)); !slices.Equal(actual, tenant) {
				t.Errorf("the tenant is restricted to %v", actual)
			}
		}
	}
	expectLiveRegions := func(expected ...string) func() {
		return func() {
			live, _, _ := cluster.direct().listLiveRegions(ctx, "")
			if actual := mapSlice(live, (*v1.Region).GetName); !slices.Equal(actual, expected) {
				t.Errorf("the cluster has the regions %v", actual)
			}
		}
	}
	region := func(name, attributes string) string {
		return fmt.Sprintf("resource \"meridian_region\" %q {\nname = %[1]q\n%s\n}\n", name, attributes)
	}
	const unprotected = "\ndeletion_protection = false"
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: example(), PostApplyFunc: expectRegions([]string{"eu", "us"}, []string{"eu"})},
		{ResourceName: "meridian_tenant.patients", ImportState: true, ImportStateId: "patients", ImportStateVerify: true, ImportStateVerifyIdentifierAttribute: "name"},
		{ResourceName: "meridian_stream.payments", ImportState: true, ImportStateId: "payments", ImportStateVerify: true, ImportStateVerifyIdentifierAttribute: "name",
			ImportStateVerifyIgnore: []string{"partitions", "deletion_protection"}},
		{Config: example(`["eu"]`, "[]"), ExpectError: regexp.MustCompile(`(?s)regions.*at\s+least\s+1`)},
		// A pause that Terraform does not manage survives a change of the limit.
		{
			PreConfig: func() {
				if _, err := cluster.direct().links.UpdateLink(ctx, &v1.UpdateLinkRequest{Origin: "us", Region: "ap", Update: &v1.LinkUpdate{Paused: proto.Bool(true)}}); err != nil {
					t.Fatal(err)
				}
			},
			Config: example("50 *", "20 *", `["eu"]`, `["eu", "us"]`, `regions  = ["us", "eu"]`, `regions = ["us"]`),
			PostApplyFunc: func() {
				expectRegions([]string{"us"}, []string{"eu", "us"})()
				if actual := link(); actual.GetMaxBytesPerSecond() != 20_000_000 || !actual.GetCompression() || !actual.GetPaused() {
					t.Errorf("the link has the settings %v", actual)
				}
			},
		},
		{Config: cluster.provider() + region("uk", ""), ExpectError: regexp.MustCompile(`A new region needs founders`)},
		{Config: cluster.provider() + region("eu", "founders = [10]"), ExpectError: regexp.MustCompile(`The region eu already exists`)},
		{Config: cluster.provider() + region("uk", "founders = [10]"), PostApplyFunc: func() {
			expectLiveRegions("us", "eu", "ap", "uk")()
			if actual := link(); actual.MaxBytesPerSecond != nil || actual.GetCompression() {
				t.Errorf("the link has the settings %v after its resource was deleted", actual)
			}
			if _, err := cluster.direct().links.UpdateLink(ctx, &v1.UpdateLinkRequest{Origin: "us", Region: "ap", Update: &v1.LinkUpdate{Paused: proto.Bool(false)}}); err != nil {
				t.Fatal(err)
			}
		}},
		{Config: cluster.provider(), ExpectError: regexp.MustCompile(`The region uk is protected from deletion`)},
		{Config: cluster.provider() + region("uk", "founders = [11, 12]"+unprotected) + region("ap", unprotected) + "import {\nto = meridian_region.ap\nid = \"ap\"\n}\n"},
		{Config: cluster.provider(), PostApplyFunc: expectLiveRegions("us", "eu")},
	}})
}

// An older node would ignore the restriction, so the stream must not be created.
func TestRestrictedStreamIsNotCreatedOnOlderCluster(t *testing.T) {
	t.Parallel()
	node := &fakeNode{}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{{
		Config:      node.serve(t) + "resource \"meridian_stream\" \"orders\" {\n  name = \"orders\"\n  regions = [\"eu\"]\n}\n",
		ExpectError: regexp.MustCompile(`(?s)would\s+ignore.*Upgrade`),
	}}})
	if node.lastID != 0 {
		t.Error("the stream was created")
	}
}
