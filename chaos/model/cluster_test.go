// A cluster of real processes that the test can kill and restart.

package model

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"meridian.internal/meridian.git/chaos/model/internal/devcluster"
	meridian "meridian.internal/meridian.git/services/sdk/go"
)

// Timeout for anything that must eventually happen. It is generous because the machine may be busy.
const eventuallyTimeout = 90 * time.Second

type node struct {
	Name, Endpoint, Admin, Kafka, Dir string
	Pid                               int // 0 while the node is down
}

type region struct {
	Name  string
	Nodes []*node
}

type cluster struct {
	t       *testing.T
	dir     string
	Regions []*region
}

func startCluster(t *testing.T, regions string, nodes int) *cluster {
	dir, err := os.MkdirTemp("", "meridian-model-")
	must(t, err)
	c := &cluster{t: t, dir: dir}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the nodes' data and logs are kept in %s", dir)
		} else {
			must(t, os.RemoveAll(dir))
		}
	})
	dev, err := devcluster.Start(dir, eventuallyTimeout, "--processes", "--kafka", "--regions", regions, "--nodes", strconv.Itoa(nodes), "--until-stdin-ends")
	must(t, err)
	t.Cleanup(dev.Stop)
	must(t, devcluster.Describe(dir, c))
	return c
}

// spawn starts a server that stops when the test ends, even if the test is killed.
func (c *cluster) spawn(logFile string, args ...string) int {
	server, err := devcluster.Spawn(logFile, append(args, "--until-stdin-ends")...)
	must(c.t, err)
	c.t.Cleanup(server.Stop)
	return server.Pid
}

func (c *cluster) stop(n *node, signal syscall.Signal) {
	must(c.t, syscall.Kill(n.Pid, signal))
	eventually(c.t, n.Name+" exits", func() error {
		if syscall.Kill(n.Pid, 0) == nil {
			return fmt.Errorf("process %d is running", n.Pid)
		}
		return nil
	})
	n.Pid = 0
}

// startStopped starts every node that is down, and waits until all are ready.
func (c *cluster) startStopped() {
	var nodes []*node
	for _, r := range c.Regions {
		nodes = append(nodes, r.Nodes...)
	}
	for _, n := range nodes {
		if n.Pid == 0 {
			n.Pid = c.spawn(filepath.Join(n.Dir, "log"), "serve", "--config", filepath.Join(n.Dir, "node.toml"))
		}
	}
	client := http.Client{Timeout: 5 * time.Second}
	for _, n := range nodes {
		eventually(c.t, n.Name+" is ready", func() error {
			response, err := client.Get(n.Admin + "/readyz")
			if err != nil {
				return err
			}
			defer response.Body.Close()
			if response.StatusCode != http.StatusOK {
				return fmt.Errorf("/readyz answers %s", response.Status)
			}
			return nil
		})
	}
}

// try runs a command of the CLI against one region, and returns its standard output.
func (c *cluster) try(r *region, args ...string) ([]byte, error) {
	command := exec.Command(os.Getenv("MERIDIAN_BIN"), append(args, "--endpoint", strings.Join(r.endpoints(), ","))...)
	var stderr strings.Builder
	command.Stderr = &stderr
	output, err := command.Output()
	if err != nil {
		err = fmt.Errorf("meridian %s: %w: %s%s", strings.Join(args, " "), err, output, stderr.String())
	}
	return output, err
}

// run repeats a command until it succeeds, as an operator would during an election.
func (c *cluster) run(r *region, args ...string) {
	eventually(c.t, "a command succeeds", func() error {
		_, err := c.try(r, args...)
		return err
	})
}

func (c *cluster) connect(r *region) *meridian.Client {
	client, err := meridian.Connect(c.t.Context(), meridian.Settings{Endpoints: r.endpoints()})
	must(c.t, err)
	c.t.Cleanup(func() { client.Close() })
	return client
}

// laneOf converts a client's lane to the model's. `meridian dev` numbers the regions from 1.
func (c *cluster) laneOf(l meridian.Lane) lane {
	return lane{c.Regions[l.Origin.Region-1].Name, l.Partition}
}

func (r *region) endpoints() (all []string) {
	for _, n := range r.Nodes {
		all = append(all, n.Endpoint)
	}
	return all
}

func (r *region) brokers() (all []string) {
	for _, n := range r.Nodes {
		all = append(all, n.Kafka)
	}
	return all
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func eventually(t *testing.T, what string, check func() error) {
	t.Helper()
	if err := poll(time.Now().Add(eventuallyTimeout), check); err != nil {
		t.Fatalf("timed out waiting until %s: %v", what, err)
	}
}

// poll repeats a check until it passes or the deadline is over, and returns its last result.
func poll(deadline time.Time, check func() error) error {
	for {
		if err := check(); err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(100 * time.Millisecond)
	}
}
