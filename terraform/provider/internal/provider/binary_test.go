// Tests that run Terraform with the provider built as a separate binary.

package provider

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"
)

// binaryDir is the directory of the built provider, which TestMain removes.
var binaryDir string

// buildProvider builds the provider once as a separate binary, and returns a directory with it and a terraformrc that sets
// `dev_overrides`.
var buildProvider = sync.OnceValues(func() (string, error) {
	dir, err := os.MkdirTemp("", "meridian-provider-binary-")
	if err != nil {
		return "", err
	}
	binaryDir = dir
	if output, err := exec.Command("go", "build", "-o", filepath.Join(dir, "terraform-provider-meridian"), "../..").CombinedOutput(); err != nil {
		return "", fmt.Errorf("%w: %s", err, output)
	}
	settings := fmt.Sprintf("provider_installation {\n  dev_overrides {\n    %q = %q\n  }\n  direct {}\n}\n", Address, dir)
	return dir, os.WriteFile(filepath.Join(dir, "terraformrc"), []byte(settings), 0o644)
})

// configHeader starts a configuration. The timeout is long because a busy machine may be slow to elect a leader.
const configHeader = `
terraform {
  required_providers {
    meridian = { source = "` + Address + `" }
  }
}
provider "meridian" {
  timeout = "2m"
}
`

// terraformCommand returns a command that runs Terraform in dir, with the built provider and the test cluster.
func terraformCommand(t *testing.T, c *testCluster, dir string, args ...string) *exec.Cmd {
	t.Helper()
	binary, err := buildProvider()
	if err != nil {
		t.Fatal(err)
	}
	terraform := exec.CommandContext(context.Background(), os.Getenv("TF_ACC_TERRAFORM_PATH"), args...)
	terraform.Dir = dir
	terraform.Env = append(os.Environ(), "TF_CLI_CONFIG_FILE="+filepath.Join(binary, "terraformrc"), "MERIDIAN_CLUSTER="+c.cluster, "TF_IN_AUTOMATION=1")
	return terraform
}

func run(t *testing.T, terraform *exec.Cmd) string {
	t.Helper()
	output, err := terraform.CombinedOutput()
	if err != nil {
		t.Errorf("terraform %s: %v\n%s", strings.Join(terraform.Args[1:], " "), err, output)
	}
	return string(output)
}

// streamsConfigDir returns a new directory whose configuration has count streams.
func streamsConfigDir(t *testing.T, prefix string, count int) string {
	t.Helper()
	dir := t.TempDir()
	config := configHeader + fmt.Sprintf(`
resource "meridian_stream" "some" {
  count               = %d
  name                = "%s-${count.index}"
  partitions          = 1
  deletion_protection = false
}
`, count, prefix)
	if err := os.WriteFile(filepath.Join(dir, "main.tf"), []byte(config), 0o644); err != nil {
		t.Fatal(err)
	}
	return dir
}

// Two applies with separate states create the same streams concurrently, while a node is killed. Every stream must be created, and the
// only errors allowed are "already exists".
func TestConcurrentAppliesSurviveNodeFailure(t *testing.T) {
	c := sharedCluster(t)
	folders := []string{streamsConfigDir(t, "twice", 12), streamsConfigDir(t, "twice", 12)}
	var applies sync.WaitGroup
	for _, dir := range folders {
		terraform := terraformCommand(t, c, dir, "apply", "-auto-approve", "-no-color")
		applies.Go(func() {
			output, _ := terraform.CombinedOutput()
			if errors, conflicts := strings.Count(string(output), "Error: "), strings.Count(string(output), "already exists"); errors != conflicts {
				t.Errorf("%s", output)
			}
		})
	}
	killed := make(chan error, 1)
	go func() { killed <- c.killNodeAfterCreate("twice-2") }()
	applies.Wait()
	if err := <-killed; err != nil {
		t.Fatal(err)
	}
	for number := range 12 {
		if stream, err := c.direct().fetchStream(t.Context(), "default", fmt.Sprintf("twice-%d", number)); stream == nil || err != nil {
			t.Errorf("twice-%d was not made: %v", number, err)
		}
	}
	run(t, terraformCommand(t, c, folders[0], "destroy", "-auto-approve", "-no-color"))
	run(t, terraformCommand(t, c, folders[1], "destroy", "-auto-approve", "-no-color"))
}

// killNodeAfterCreate kills a node as soon as the stream exists. `meridian dev` restarts the node.
func (c *testCluster) killNodeAfterCreate(stream string) error {
	for deadline := time.Now().Add(5 * time.Minute); time.Now().Before(deadline); time.Sleep(20 * time.Millisecond) {
		if found, err := c.direct().fetchStream(context.Background(), "default", stream); err == nil && found != nil {
			return c.killFirstNode()
		}
	}
	return fmt.Errorf("there never was a stream %s", stream)
}

// Runs the team module's own tests, with mocks and against the test cluster.
func TestTheTeamModule(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	module := t.TempDir()
	if err := os.CopyFS(module, os.DirFS("../../../modules/team")); err != nil {
		t.Fatal(err)
	}
	run(t, terraformCommand(t, c, module, "validate", "-no-color"))
	for _, dir := range []string{"tests", "tests/live"} {
		if output := run(t, terraformCommand(t, c, module, "test", "-no-color", "-test-directory="+dir)); !strings.Contains(output, "Success!") {
			t.Errorf("not tested: %s", output)
		}
	}
}

func TestNoPlanHasASecret(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	dir := t.TempDir()
	config := configHeader + `
resource "meridian_service_account" "kept" {
  name = "no-plan"
}
resource "meridian_api_key" "kept" {
  principal = meridian_service_account.kept.principal
  file      = "kept.key"
}
`
	if err := os.WriteFile(filepath.Join(dir, "main.tf"), []byte(config), 0o644); err != nil {
		t.Fatal(err)
	}
	run(t, terraformCommand(t, c, dir, "plan", "-out=plan", "-no-color"))
	run(t, terraformCommand(t, c, dir, "apply", "-no-color", "plan"))
	secret, err := os.ReadFile(filepath.Join(dir, "kept.key"))
	if err != nil || len(secret) < 20 {
		t.Fatalf("no key: %v", err)
	}
	_, rest, _ := strings.Cut(strings.TrimPrefix(strings.TrimSpace(string(secret)), secretPrefix), "_")
	files, _ := filepath.Glob(filepath.Join(dir, "*"))
	for _, file := range files {
		if output, _ := os.ReadFile(file); filepath.Base(file) != "kept.key" && bytes.Contains(output, []byte(rest)) {
			t.Errorf("%s has the secret", file)
		}
	}
	run(t, terraformCommand(t, c, dir, "destroy", "-auto-approve", "-no-color"))
}

// After `meridian context use`, for example, the same names may refer to another cluster's resources.
func TestStateOfAnotherClusterIsRejected(t *testing.T) {
	c := sharedCluster(t)
	dir := streamsConfigDir(t, "elsewhere", 1)
	run(t, terraformCommand(t, c, dir, "apply", "-auto-approve", "-no-color"))
	state, err := os.ReadFile(filepath.Join(dir, "terraform.tfstate"))
	if err != nil {
		t.Fatal(err)
	}
	clusterUUID, err := c.direct().uuid(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	encodePrivate := func(uuid string) []byte {
		text, _ := json.Marshal(map[string][]byte{clusterKey: []byte(`"` + uuid + `"`)})
		return text
	}
	var parsed map[string]any
	if err := json.Unmarshal(state, &parsed); err != nil {
		t.Fatal(err)
	}
	instance := parsed["resources"].([]any)[0].(map[string]any)["instances"].([]any)[0].(map[string]any)
	instance["private"] = encodePrivate("00000000-0000-4000-8000-000000000000")
	state, _ = json.Marshal(parsed)
	if err := os.WriteFile(filepath.Join(dir, "terraform.tfstate"), state, 0o644); err != nil {
		t.Fatal(err)
	}
	output, err := terraformCommand(t, c, dir, "destroy", "-auto-approve", "-no-color").CombinedOutput()
	if err == nil || !strings.Contains(string(output), "The state belongs to a different cluster") || !strings.Contains(string(output), clusterUUID) {
		t.Errorf("%v: %s", err, output)
	}
	removeStream(t, c, "elsewhere-0")
}
