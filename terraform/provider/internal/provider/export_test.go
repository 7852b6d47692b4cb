package provider

import (
	"cmp"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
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

// command returns a `meridian` command for the cluster, which runs in dir.
func (c *testCluster) command(dir, line string) *exec.Cmd {
	command := exec.Command(os.Getenv("MERIDIAN_BIN"), strings.Fields(line)...)
	command.Dir = dir
	if strings.HasPrefix(line, "dev ") {
		command.Args = append(command.Args, "--data", c.dir)
	} else {
		command.Env = append(os.Environ(), "MERIDIAN_CLUSTER="+c.cluster)
	}
	return command
}

// makeRandomChanges runs changes.txt, which explains its format.
func (c *testCluster) makeRandomChanges(t *testing.T, random *rand.Rand) {
	script, err := os.ReadFile("../../../../services/tools/resources/changes.txt")
	mustSucceed(t)(script, err)
	dir, choice := t.TempDir(), regexp.MustCompile(`\{.*?\}`)
	change := func(line string) error {
		line = choice.ReplaceAllStringFunc(line, func(text string) string {
			choices := strings.Split(strings.Trim(text, "{}"), "|")
			return choices[random.IntN(len(choices))]
		})
		output, err := c.command(dir, line).CombinedOutput()
		t.Logf("%s: %s", line, output)
		return err
	}
	for paragraph := range strings.SplitSeq(strings.TrimSpace(string(script)), "\n\n") {
		lines := slices.DeleteFunc(strings.Split(paragraph, "\n"), func(line string) bool { return strings.HasPrefix(line, "#") })
		for _, line := range lines {
			words := strings.SplitN(line, " ", 3)
			if words[0] == "random" {
				count, _ := strconv.Atoi(words[1])
				for range count {
					_ = change(lines[1+random.IntN(len(lines)-1)])
				}
				break
			}
			if words[0] == "write" {
				mustSucceed(t)(nil, os.WriteFile(filepath.Join(dir, words[1]), []byte(strings.ReplaceAll(words[2], `\n`, "\n")), 0o644))
			} else {
				mustSucceed(t)(nil, change(line))
			}
		}
	}
}

// exportedLines returns each line of an export, after the header of its block.
func exportedLines(config string) map[string]bool {
	lines, header := map[string]bool{}, ""
	for line := range strings.Lines(config) {
		if strings.HasPrefix(line, "resource ") || strings.HasPrefix(line, "import ") {
			header = line
		}
		if strings.TrimSpace(line) != "" {
			lines[strings.Join(strings.Fields(header+line), " ")] = true
		}
	}
	return lines
}

// An export must plan no changes in its own cluster, and give an empty cluster the same configuration.
func TestExportReproducesARandomCluster(t *testing.T) {
	sharedCluster(t)
	t.Parallel()
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("MERIDIAN_SEED"), "1"), 10, 64)
	mustSucceed(t)(seed, err)
	t.Logf("MERIDIAN_SEED=%d", seed)
	start := func() *testCluster {
		c, err := startCluster()
		mustSucceed(t)(c, err)
		t.Cleanup(c.stop)
		return c
	}
	export := func(c *testCluster) string {
		output, err := c.command("", "export --hcl --region us").Output()
		mustSucceed(t)(output, err)
		return string(output)
	}
	terraform := func(c *testCluster, config string, args ...string) string {
		dir, header := t.TempDir(), strings.Replace(configHeader, "  timeout", "  region  = \"us\"\n  timeout", 1)
		mustSucceed(t)(nil, os.WriteFile(filepath.Join(dir, "main.tf"), []byte(header+config), 0o644))
		run(t, terraformCommand(t, c, dir, "fmt", "-check", "-diff"))
		return run(t, terraformCommand(t, c, dir, append(args, "-no-color")...))
	}
	source := start()
	source.makeRandomChanges(t, rand.New(rand.NewPCG(seed, 0)))
	config := export(source)
	if plan := terraform(source, config, "plan"); !strings.Contains(plan, " 0 to add, 0 to change, 0 to destroy") {
		t.Errorf("the export differs from its cluster: %s", plan)
	}

	// Import only what a new cluster already has, such as its owner's grant.
	target := start()
	builtIn := export(target)
	terraform(target, regexp.MustCompile(`(?s)import \{.*?\n\}\n\n`).ReplaceAllStringFunc(config, func(block string) string {
		if strings.Contains(builtIn, block) {
			return block
		}
		return ""
	}), "apply", "-auto-approve")
	expected, actual := exportedLines(config), exportedLines(export(target))
	for line := range expected {
		if !actual[line] {
			t.Errorf("the new cluster lacks: %s", line)
		}
	}
	for line := range actual {
		// The provider protects new streams by default.
		if !expected[line] && !strings.HasSuffix(line, " deletion_protection = true") {
			t.Errorf("only the new cluster has: %s", line)
		}
	}
}
