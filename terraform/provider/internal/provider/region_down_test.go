package provider

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// With one of three regions down, Terraform works through any remaining node. With two down, changes fail with an explanation.
func TestARegionIsDown(t *testing.T) {
	t.Parallel()
	sharedCluster(t)
	c, err := startCluster()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.stop)
	nodes, err := c.nodes()
	if err != nil {
		t.Fatal(err)
	}
	us, eu, ap := nodes[0], nodes[1], nodes[2]
	dir := t.TempDir()
	terraform := func(partitions int, targets []testNode, args ...string) (string, error) {
		var endpoints []string
		for _, node := range targets {
			endpoints = append(endpoints, fmt.Sprintf("%q", node.Endpoint))
		}
		config := fmt.Sprintf(`
terraform {
  required_providers {
    meridian = { source = %q }
  }
}
provider "meridian" {
  endpoints    = [%s]
  tls_ca       = %q
  api_key_file = %q
}
resource "meridian_stream" "orders" {
  name                = "orders"
  partitions          = %d
  deletion_protection = false
}
`, Address, strings.Join(endpoints, ", "), filepath.Join(filepath.Dir(c.cluster), "pki", "ca.crt"), filepath.Join(filepath.Dir(c.cluster), "owner.key"), partitions)
		if err := os.WriteFile(filepath.Join(dir, "main.tf"), []byte(config), 0o644); err != nil {
			t.Fatal(err)
		}
		output, err := terraformCommand(t, c, dir, append(args, "-no-color")...).CombinedOutput()
		return strings.Join(strings.Fields(string(output)), " "), err
	}
	works := func(output string, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err, output)
		}
	}
	fails := func(expected string) func(string, error) {
		return func(output string, err error) {
			t.Helper()
			if err == nil || !strings.Contains(output, expected) {
				t.Errorf("%v, without %q: %s", err, expected, output)
			}
		}
	}
	kill := func(node testNode) {
		if err := syscall.Kill(node.Pid, syscall.SIGKILL); err != nil {
			t.Fatal(err)
		}
	}

	works(terraform(2, []testNode{us}, "apply", "-auto-approve"))
	kill(eu)
	works(terraform(2, []testNode{us}, "plan", "-detailed-exitcode"))
	works(terraform(3, []testNode{eu, us}, "apply", "-auto-approve"))
	works(terraform(3, []testNode{ap}, "plan", "-detailed-exitcode"))
	fails("add a node from another region to the endpoints")(terraform(3, []testNode{eu}, "plan"))
	kill(ap)
	works(terraform(3, []testNode{us}, "plan", "-detailed-exitcode"))
	fails("2 of the 3 catalog voters are unreachable (regions: eu, ap).")(terraform(4, []testNode{us}, "apply", "-auto-approve"))
}
