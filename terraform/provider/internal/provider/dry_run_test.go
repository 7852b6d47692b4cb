package provider

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func TestPlanShowsTheDryRun(t *testing.T) {
	t.Parallel()
	c, dir := sharedCluster(t), t.TempDir()
	terraform := func(tenant, stream string, succeeds bool, args ...string) string {
		t.Helper()
		mustSucceed(t)(nil, os.WriteFile(filepath.Join(dir, "main.tf"), fmt.Appendf([]byte(configHeader), `
resource "meridian_tenant" "it" {
  name = "dry"
  %s
}
resource "meridian_stream" "it" {
  tenant              = meridian_tenant.it.name
  name                = "orders"
  deletion_protection = false
  %s
}
resource "meridian_stream_contract" "it" {
  tenant = meridian_stream.it.tenant
  stream = meridian_stream.it.name
  owner  = "shop"
}
resource "meridian_api_key" "it" {
  principal = "user:dry@example.com"
  file      = "dry.key"
}
`, tenant, stream), 0o644))
		output, err := terraformCommand(t, c, dir, append(args, "-no-color")...).CombinedOutput()
		if (err == nil) != succeeds {
			t.Fatalf("terraform %v: %v\n%s", args, err, output)
		}
		return string(output)
	}
	expect := func(output string, phrases ...string) {
		t.Helper()
		for _, phrase := range phrases {
			if !matchPhrases(phrase).MatchString(output) {
				t.Errorf("the output lacks %q: %s", phrase, output)
			}
		}
	}

	// The stream is checked against a tenant that exists only in the plan.
	expect(terraform(`regions = ["us"]`, `regions = ["eu"]`, false, "plan"), "cannot be created", "while its tenant is restricted")
	tenant, err := c.direct().tenants.get(t.Context(), "dry")
	if _, fileErr := os.Stat(filepath.Join(dir, "dry.key")); tenant != nil || err != nil || fileErr == nil {
		t.Fatalf("the plan made changes: %v, %v, %v", tenant, err, fileErr)
	}
	if output := terraform("", "", true, "apply", "-auto-approve"); matchPhrases("The apply will fail").MatchString(output) {
		t.Errorf("a valid plan has a refusal: %s", output)
	}
	expect(terraform("", `priority = "high"`, true, "plan"), "move to other shards", "1 to change, 0 to destroy")
	expect(terraform(`regions = ["us"]`, "", true, "plan"), "tenant dry will be erased in eu, ap")
	// The same plan could still delete the stream that is in the way.
	terraform("", "min_regions = 2", true, "apply", "-auto-approve")
	expect(terraform(`regions = ["us"]`, "min_regions = 2", true, "plan"), "lower min_regions", "The apply will fail, unless")
	terraform("", "min_regions = 0", true, "apply", "-auto-approve")

	const ordered = "order = \"global\"\n"
	expect(terraform("", ordered, true, "plan"), "keep the Kafka offsets of us", "1 to change, 0 to destroy")
	expect(terraform("", `home_region = "mars"`, false, "plan"), "cannot be the home")
	// Fewer partitions need a replacement.
	const shrunk = ordered + "partitions = 1\n"
	expect(terraform("", shrunk+"regions = [\"eu\", \"ap\"]\nhome_region = \"us\"", false, "plan"), "cannot be the home")
	expect(terraform("", shrunk+`regions = ["us", "eu", "ap"]`, true, "apply", "-auto-approve"), "DATA ERASED", "was replaced")
	contract, err := c.direct().schemas.GetStreamContract(t.Context(), &v1.GetStreamContractRequest{Stream: &v1.StreamRef{Tenant: "dry", Stream: "orders"}})
	if contract.GetContract().GetOwner() != "shop" {
		t.Errorf("the new stream has the contract %v: %v", contract, err)
	}
	lifted := terraform("", ordered, true, "plan", "-replace=meridian_stream.it")
	expect(lifted, "DATA LEAVES REGION", "To keep the restriction")
	if strings.Contains(lifted, "RESIDENCY LIFTED") {
		t.Errorf("the plan warns twice: %s", lifted)
	}
}
