package meridian_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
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
	command := os.Getenv("MERIDIAN_BIN")
	if command == "" {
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
	stop, err := startCluster(command, filepath.Join(dir, "world"))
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

func startCluster(command, data string) (func(), error) {
	nodes := os.Getenv("MERIDIAN_NODES")
	if nodes == "" {
		nodes = "3"
	}
	arguments := []string{"dev", "--secure", "--processes", "--respawn", "--regions", "us", "--nodes", nodes, "--data", data}
	if port := os.Getenv("MERIDIAN_PORTS"); port != "" {
		arguments = append(arguments, "--base-port", port)
	}
	log, err := os.Create(data + ".log")
	if err != nil {
		return func() {}, err
	}
	dev := exec.Command(command, arguments...)
	dev.Stdout, dev.Stderr = log, log
	if err := dev.Start(); err != nil {
		return func() {}, err
	}
	ended := make(chan error, 1)
	go func() { ended <- dev.Wait() }()
	stop := func() {
		_ = dev.Process.Signal(os.Interrupt)
		<-ended
	}
	for isUp := false; !isUp; {
		select {
		case <-ended:
			output, _ := os.ReadFile(data + ".log")
			return func() {}, fmt.Errorf("the cluster failed to start:\n%s", output)
		case <-time.After(100 * time.Millisecond):
			output, _ := os.ReadFile(data + ".log")
			isUp = strings.Contains(string(output), "\ncluster: ")
		}
	}
	file := filepath.Join(data, "cluster.json")
	text, err := os.ReadFile(file)
	if err != nil {
		return stop, err
	}
	if err := json.Unmarshal(text, &devCluster); err != nil {
		return stop, err
	}
	// Point all tests at this cluster.
	for _, name := range []string{"MERIDIAN_ENDPOINT", "MERIDIAN_CONTEXT", "MERIDIAN_API_KEY", "MERIDIAN_API_KEY_FILE"} {
		_ = os.Unsetenv(name)
	}
	return stop, os.Setenv("MERIDIAN_CLUSTER", file)
}
