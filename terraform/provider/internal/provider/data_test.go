// Tests of the data sources and the ephemeral API key.

package provider

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/knownvalue"
	"github.com/hashicorp/terraform-plugin-testing/statecheck"
	"github.com/hashicorp/terraform-plugin-testing/tfjsonpath"
)

func TestDataSources(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	nodes, err := c.nodes()
	if err != nil {
		t.Fatal(err)
	}
	createStream(t, c, "told-orders", 3)
	defer removeStream(t, c, "told-orders")
	expectData := func(address, attribute string, value knownvalue.Check) statecheck.StateCheck {
		return statecheck.ExpectKnownValue("data."+address, tfjsonpath.New(attribute), value)
	}
	text := knownvalue.StringExact
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{{
		Config: c.provider() + fmt.Sprintf(`
data "meridian_cluster" "all" {}
data "meridian_regions" "all" {}
data "meridian_streams" "told" {
  name_contains = "TOLD-"
}
data "meridian_readiness" "us" {
  urls = { us-1 = "%s/readyz" }
}
`, nodes[0].Admin),
		ConfigStateChecks: []statecheck.StateCheck{
			expectData("meridian_cluster.all", "nodes", knownvalue.ListSizeExact(3)),
			expectData("meridian_regions.all", "names", knownvalue.ListExact([]knownvalue.Check{text("us"), text("eu"), text("ap")})),
			expectData("meridian_regions.all", "endpoints", knownvalue.MapPartial(map[string]knownvalue.Check{"eu": knownvalue.ListExact([]knownvalue.Check{text(nodes[1].Endpoint)})})),
			expectData("meridian_streams.told", "streams", knownvalue.ListExact([]knownvalue.Check{knownvalue.ObjectPartial(map[string]knownvalue.Check{
				"name": text("told-orders"), "partitions": knownvalue.Int64Exact(3), "min_regions": knownvalue.Int64Exact(0),
			})})),
			expectData("meridian_readiness.us", "ready", knownvalue.Bool(true)),
		},
	}}})
}

// The key of an ephemeral resource works while Terraform runs, and is gone afterwards.
func TestEphemeralKeyIsRevokedAfterTheRun(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	ca := filepath.Join(filepath.Dir(c.cluster), "pki", "ca.crt")
	nodes, err := c.nodes()
	if err != nil {
		t.Fatal(err)
	}
	// Use the built binary: in the test's process, the second provider block would replace the first.
	dir := t.TempDir()
	config := configHeader + fmt.Sprintf(`
ephemeral "meridian_api_key" "passing" {
  principal = "user:passing@example.com"
}
provider "meridian" {
  alias     = "passing"
  endpoints = [%q]
  tls_ca    = %q
  api_key   = ephemeral.meridian_api_key.passing.secret
}
data "meridian_cluster" "seen" {
  provider = meridian.passing
}
output "uuid" {
  value = data.meridian_cluster.seen.uuid
}
`, nodes[0].Endpoint, ca)
	if err := os.WriteFile(filepath.Join(dir, "main.tf"), []byte(config), 0o644); err != nil {
		t.Fatal(err)
	}
	run(t, terraformCommand(t, c, dir, "apply", "-auto-approve", "-no-color"))
	keys, err := c.direct().keys.all(t.Context())
	for _, key := range keys {
		if key.GetPrincipal() == "user:passing@example.com" {
			t.Errorf("the key %s is still valid", key.GetId())
		}
	}
	if err != nil {
		t.Error(err)
	}
}
