package meridian_test

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"meridian.internal/meridian.git/services/sdk/go/internal/devcluster"
)

// devCluster describes the cluster that `meridian dev` started: one secure region of three nodes, each in its own process.
var devCluster struct {
	Regions []struct {
		Nodes []struct {
			Endpoint string `json:"endpoint"`
			PID      int    `json:"pid"`
		} `json:"nodes"`
	} `json:"regions"`
}

// TestMain starts a cluster for the examples and live tests if MERIDIAN_BIN is set, and skips them otherwise.
func TestMain(m *testing.M) {
	flag.Parse()
	if os.Getenv("MERIDIAN_BIN") == "" {
		fmt.Println("SKIPPED: the Go client against a live world: MERIDIAN_BIN is not set")
		if err := flag.Set("test.skip", "^(Example|TestLive)"); err != nil {
			panic(err)
		}
		os.Exit(m.Run())
	}
	dir, err := os.MkdirTemp("", "meridian-go")
	if err != nil {
		panic(err)
	}
	stop, err := startCluster(dir)
	status := 1
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
	} else {
		status = m.Run()
	}
	stop()
	_ = os.RemoveAll(dir)
	os.Exit(status)
}

func startCluster(dir string) (func(), error) {
	nodes := os.Getenv("MERIDIAN_NODES")
	if nodes == "" {
		nodes = "3"
	}
	arguments := []string{"--secure", "--processes", "--respawn", "--regions", "us", "--nodes", nodes}
	if port := os.Getenv("MERIDIAN_PORTS"); port != "" {
		arguments = append(arguments, "--base-port", port)
	}
	dev, err := devcluster.Start(dir, 0, arguments...)
	if err != nil {
		return func() {}, err
	}
	if err := devcluster.Describe(dir, &devCluster); err != nil {
		return dev.Stop, err
	}
	// Point all tests at this cluster.
	for _, name := range []string{"MERIDIAN_ENDPOINT", "MERIDIAN_CONTEXT", "MERIDIAN_API_KEY", "MERIDIAN_API_KEY_FILE"} {
		_ = os.Unsetenv(name)
	}
	return dev.Stop, os.Setenv("MERIDIAN_CLUSTER", filepath.Join(dir, "cluster.json"))
}
