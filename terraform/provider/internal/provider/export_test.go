package provider

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// The output of `meridian export` must import the existing resources and plan no changes.
func TestExportImportsWithoutChanges(t *testing.T) {
	c := sharedCluster(t)
	meridian := func(args ...string) string {
		t.Helper()
		command := exec.Command(os.Getenv("MERIDIAN_BIN"), args...)
		command.Env = append(os.Environ(), "MERIDIAN_CLUSTER="+c.cluster)
		output, err := command.Output()
		if err != nil {
			t.Fatalf("meridian %s: %v", strings.Join(args, " "), err)
		}
		return string(output)
	}
	meridian("tenant", "create", "taken-over")
	meridian("stream", "create", "2024.orders", "--tenant", "taken-over", "--label", `team=a "${b}"`, "--cleanup-policy", "compact",
		"--regions", "us,eu", "--priority", "low")
	meridian("stream", "create", "2024_orders", "--tenant", "taken-over", "--partitions", "7",
		"--retention", "7d", "--region-retention", "eu=1d", "--region-retention", "ap=forever", "--min-regions", "2", "--max-message-bytes", "2MiB")
	meridian("group", "create", "2024_orders", "billing", "--scope", "global", "--tenant", "taken-over", "--region", "us")
	meridian("queue", "create", "2024_orders", "mails", "--max-tries", "3", "--ordered-by-key", "--tenant", "taken-over", "--region", "us")
	meridian("service-account", "create", "taken-over")
	meridian("grant", "create", "service:taken-over", "consumer", "taken-over/*")
	meridian("quota", "set", "--tenant", "taken-over", "--ingress", "10MiB", "--streams", "0")

	exported := func(more ...string) string {
		t.Helper()
		dir := t.TempDir()
		config := "terraform {\n  required_providers {\n    meridian = { source = \"" + Address + "\" }\n  }\n}\n\n" +
			"provider \"meridian\" {\n  region = \"us\"\n}\n\n" + meridian(append([]string{"export", "--hcl", "--region", "us"}, more...)...)
		if err := os.WriteFile(filepath.Join(dir, "main.tf"), []byte(config), 0o644); err != nil {
			t.Fatal(err)
		}
		run(t, terraformCommand(t, c, dir, "fmt", "-check", "-diff"))
		return dir
	}
	dir := exported("--tenant", "taken-over")
	if output := run(t, terraformCommand(t, c, dir, "apply", "-auto-approve", "-no-color")); !strings.Contains(output, "7 imported, 0 added, 0 changed, 0 destroyed") {
		t.Errorf("apply: %s", output)
	}
	run(t, terraformCommand(t, c, dir, "plan", "-detailed-exitcode", "-no-color"))

	// Resources that belong to no tenant are exported only with the whole cluster.
	card := filepath.Join(t.TempDir(), "list.toml")
	if err := os.WriteFile(card, []byte(freeRateCard), 0o644); err != nil {
		t.Fatal(err)
	}
	meridian("rate-card", "apply", "taken-over", card)
	meridian("organisation", "create", "taken-over", "--tenant", "taken-over", "--tenant-label", "taken-over:team=web", "--rate-card", "taken-over",
		"--owner", "user:ada@example.com", "--owner", "service:taken-over")
	meridian("organisation", "create", "taken-over-bare")
	meridian("budget", "set", "taken-over", "all", "--amount", "100.00")
	meridian("budget", "set", "taken-over", "web", "--amount", "5", "--label", "team=web", "--thresholds", "80,100")
	meridian("tenant", "create", "taken-over-eu", "--regions", "eu")
	meridian("link", "set", "ap", "eu", "--compression", "on")
	meridian("quota", "set", "--principal", "service:taken-over", "--requests", "5")
	output := run(t, terraformCommand(t, c, exported(), "plan", "-no-color"))
	for _, expected := range []string{"meridian_rate_card.taken-over will be imported", "meridian_organisation.taken-over will be imported",
		"meridian_link.ap_to_eu will be imported", "meridian_tenant.taken-over-eu will be imported",
		"meridian_budget.taken-over_web will be imported", "meridian_quota.service_taken-over will be imported", " 0 to add, 0 to change, 0 to destroy"} {
		if !strings.Contains(output, expected) {
			t.Errorf("the plan does not say %q: %s", expected, output)
		}
	}
}
