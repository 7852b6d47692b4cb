// Package devcluster runs `meridian dev` for tests. Other modules cannot import an internal package, so they symlink this file.
package devcluster

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// Process is a running server.
type Process struct {
	Pid      int
	shutdown func() error
	exited   chan error
}

// Spawn runs MERIDIAN_BIN, and appends its output to logFile.
func Spawn(logFile string, args ...string) (*Process, error) {
	log, err := os.OpenFile(logFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	command := exec.Command(os.Getenv("MERIDIAN_BIN"), args...)
	command.Stdout, command.Stderr = log, log
	shutdown := func() error { return command.Process.Signal(os.Interrupt) }
	if slices.Contains(args, "--until-stdin-ends") {
		stdin, err := command.StdinPipe()
		if err != nil {
			return nil, err
		}
		shutdown = stdin.Close
	}
	if err := command.Start(); err != nil {
		return nil, err
	}
	exited := make(chan error, 1)
	go func() { exited <- command.Wait() }()
	return &Process{command.Process.Pid, shutdown, exited}, nil
}

// Stop sends SIGINT, or closes stdin if the server has --until-stdin-ends, and waits for the exit. Call it once.
func (p *Process) Stop() {
	_ = p.shutdown()
	<-p.exited
}

// Start runs a new cluster with its data and dev.log in dir, and waits until it is ready. A zero timeout means no limit.
func Start(dir string, timeout time.Duration, flags ...string) (*Process, error) {
	logFile := filepath.Join(dir, "dev.log")
	p, err := Spawn(logFile, append([]string{"dev", "--data", dir}, flags...)...)
	if err != nil {
		return nil, err
	}
	for started := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		failed := len(p.exited) > 0 || timeout > 0 && time.Since(started) > timeout
		output, _ := os.ReadFile(logFile)
		if failed {
			p.Stop()
			return nil, fmt.Errorf("the cluster did not start:\n%s", output)
		}
		if strings.Contains(string(output), "\ncluster: ") {
			return p, nil
		}
	}
}

// Describe decodes the cluster.json in dir, which lists each node's endpoints and current process ID.
func Describe(dir string, description any) error {
	text, err := os.ReadFile(filepath.Join(dir, "cluster.json"))
	if err != nil {
		return err
	}
	return json.Unmarshal(text, description)
}
