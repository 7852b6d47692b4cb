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

func regionFields(name string) func(context.Context, *clusterClient) (map[string]any, error) {
	return rowOf(func(c *clusterClient) *listCache[*v1.Region] { return c.liveRegions }, name)
}

// topologyCases would disturb the tests that share a cluster. The regions' nodes never start.
var topologyCases = []resourceCase{
	{kind: "tenant", importID: "local", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		tenant, err := c.tenants.get(ctx, "local")
		return map[string]any{"name": tenant.GetName(), "regions": strings.Join(regionNames(tenantRegions(tenant)), " "), "regions_locked": tenant.GetRegionsLocked()}, err
	}, attributes: []attributeCase{
		{name: "name", config: always(`"local"`), cluster: always("local")},
		{name: "regions_locked", config: stages{"true", "false"}, cluster: stages{"true", "false", "false"}, isNotImported: true},
		{name: "regions", config: stages{`["us"]`, `["us", "eu"]`}, cluster: stages{"us", "eu us"}},
	}},
	{kind: "stream", importID: "local", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		stream, err := c.fetchStream(ctx, defaultTenant, "local")
		regions := regionNames(regionSet(stream.GetSettings().GetRegions().GetNames()))
		return map[string]any{"regions": strings.Join(regions, " "), "priority": priorityName(stream.GetSettings())}, err
	}, attributes: []attributeCase{
		{name: "name", config: always(`"local"`), local: true},
		{name: "partitions", config: always("1"), local: true},
		{name: "deletion_protection", config: always("false"), local: true},
		{name: "regions", config: stages{`["us"]`, `["us", "eu"]`}, cluster: stages{"us", "eu us"}},
		{name: "priority", config: stages{`"low"`, `"high"`}, cluster: stages{"low", "high", "normal"}},
	}},
	{kind: "link", importID: "eu/us", identifier: "from", read: rowOf(func(c *clusterClient) *listCache[*v1.LinkSettings] { return c.linkSettings }, "eu/us"), attributes: []attributeCase{
		{name: "from", field: "origin", config: always(`"eu"`), cluster: always("eu")},
		{name: "to", field: "region", config: always(`"us"`), cluster: always("us")},
		limitCase("max_bytes_per_second", "1000000", "2000000"),
		{name: "compression", config: stages{"false", "true"}, cluster: stages{"", "true"}},
		{name: "paused", config: stages{"false", "true"}, cluster: stages{"", "true"}, isNotImported: true},
	}},
	{kind: "region", read: regionFields("sa"), attributes: []attributeCase{
		{name: "name", config: always(`"sa"`), cluster: always("sa")},
		{name: "founders", config: stages{"[20]", "[21, 22]", "[21, 22]"}, cluster: stages{"[20]", "[21 22]", "[21 22]"}},
		{name: "shards", config: always("2"), cluster: always("2")},
		{name: "history_from", field: "history_from_ms", config: stages{`"2026-01-01T00:00:00Z"`, `"2026-01-02T00:00:00Z"`}, cluster: stages{"1767225600000", "1767312000000"}},
		{name: "deletion_protection", config: stages{"true", "false", "false"}, local: true},
	}},
	{kind: "region", label: "witness", read: regionFields("tiebreak"), attributes: []attributeCase{
		{name: "name", config: always(`"tiebreak"`), cluster: always("tiebreak")},
		{name: "founders", config: always("[30]"), cluster: always("[30]")},
		{name: "witness", field: "state", config: always("true"), cluster: always("REGION_STATE_WITNESS")},
		{name: "deletion_protection", config: always("false"), local: true},
	}},
}

// Runs topologyCases, then applies the topology of the three-region example, changes it, and removes a region.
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
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories,
		Steps: caseSteps(t, cluster, topologyCases, func(stage int) string { return cluster.provider() + casesConfig(topologyCases, stage) })})
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: example(), PostApplyFunc: expectRegions([]string{"eu", "us"}, []string{"eu"})},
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
