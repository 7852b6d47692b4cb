// Starts the cluster that the acceptance tests share.

package provider

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/terraform-plugin-go/tfprotov6"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/terraform/provider/internal/devcluster"
)

// factories lets terraform-plugin-testing run the provider in the test's process.
var factories = map[string]func() (tfprotov6.ProviderServer, error){
	"meridian": func() (tfprotov6.ProviderServer, error) { return NewServer("test"), nil },
}

// testCluster is a local three-region cluster with TLS and authentication.
type testCluster struct {
	dir, cluster string
	client       *meridian.Client
	process      *devcluster.Process
}

var (
	startOnce      sync.Once
	sharedInstance *testCluster
	startErr       error
)

func TestMain(m *testing.M) {
	_ = os.Setenv("CHECKPOINT_DISABLE", "1")
	if terraform, err := exec.LookPath("terraform"); err == nil {
		_ = os.Setenv("TF_ACC", "1")
		_ = os.Setenv("TF_ACC_TERRAFORM_PATH", terraform)
	}
	code := m.Run()
	if sharedInstance != nil {
		sharedInstance.stop()
	}
	if binaryDir != "" {
		_ = os.RemoveAll(binaryDir)
	}
	os.Exit(code)
}

// sharedCluster returns the cluster that the tests share, so each test must use unique names. A test that needs a region to stay down
// starts its own.
func sharedCluster(t *testing.T) *testCluster {
	t.Helper()
	if os.Getenv("MERIDIAN_BIN") == "" {
		t.Skip("MERIDIAN_BIN names no binary")
	}
	if os.Getenv("TF_ACC_TERRAFORM_PATH") == "" {
		t.Skip("this machine has no terraform")
	}
	startOnce.Do(func() { sharedInstance, startErr = startCluster("--respawn") })
	if startErr != nil {
		t.Fatal(startErr)
	}
	return sharedInstance
}

func startCluster(options ...string) (*testCluster, error) {
	dir, err := os.MkdirTemp("", "meridian-provider-")
	if err != nil {
		return nil, err
	}
	c := &testCluster{dir: dir, cluster: filepath.Join(dir, "cluster.json")}
	deadline := time.Now().Add(3 * time.Minute)
	if c.process, err = devcluster.Start(dir, time.Until(deadline), append(options, "--secure", "--processes")...); err != nil {
		_ = os.RemoveAll(dir)
		return nil, err
	}
	for ; time.Now().Before(deadline); time.Sleep(200 * time.Millisecond) {
		if c.client, err = meridian.Connect(context.Background(), meridian.Settings{Cluster: c.cluster}); err == nil {
			return c, nil
		}
	}
	c.stop()
	return nil, fmt.Errorf("cannot connect to the cluster: %w", err)
}

func (c *testCluster) stop() {
	c.process.Stop()
	_ = os.RemoveAll(c.dir)
}

// provider returns a provider block that connects to the cluster.
func (c *testCluster) provider() string {
	return fmt.Sprintf("provider \"meridian\" {\n  cluster = %q\n  timeout = \"2m\"\n}\n", c.cluster)
}

// direct returns a client with empty caches, for reads and changes outside Terraform.
func (c *testCluster) direct() *clusterClient {
	return newClusterClient(c.client, time.Minute, c.client.Tenant)
}

// killFirstNode kills the node that clients contact first.
func (c *testCluster) killFirstNode() error {
	nodes, err := c.nodes()
	if err != nil {
		return err
	}
	return syscall.Kill(nodes[0].Pid, syscall.SIGKILL)
}

type testNode struct {
	Name, Endpoint, Admin string
	Pid                   int
}

// nodes returns the node of each region, in the order us, eu, ap.
func (c *testCluster) nodes() ([]testNode, error) {
	var cluster struct {
		Regions []struct{ Nodes []testNode }
	}
	if err := devcluster.Describe(c.dir, &cluster); err != nil {
		return nil, err
	}
	var nodes []testNode
	for _, region := range cluster.Regions {
		nodes = append(nodes, region.Nodes...)
	}
	return nodes, nil
}
