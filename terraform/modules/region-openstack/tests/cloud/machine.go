// Runs each fake server as a Meridian node process.

package main

import (
	"encoding/base64"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"go.yaml.in/yaml/v4"
)

// A machine is the node process that stands in for a server.
type machine struct {
	command *exec.Cmd
	exited  chan struct{}
}

// assignment matches a line of machine.env.
var assignment = regexp.MustCompile(`(?m)^(\w+)='(.*)'$`)

// userData is the part of a cloud-init document that configures the node.
type userData struct {
	Files []struct {
		Path    string `yaml:"path"`
		Content string `yaml:"content"`
	} `yaml:"write_files"`
}

// start boots the machine of a new server.
func (c *cloud) start(server object) error {
	id := server.text("id")
	port := c.store["ports"][server.objects("networks")[0].text("port")]
	address := port.objects("fixed_ips")[0].text("ip_address")
	network := c.store["networks"][port.text("network_id")]
	var volume string
	for _, device := range server.objects("block_device_mapping_v2") {
		if device.text("source_type") == "volume" {
			volume = device.text("uuid")
		}
	}
	for _, other := range c.store["servers"] {
		if volume == "" || strings.Contains(fmt.Sprint(other["block_device_mapping_v2"]), volume) {
			return newAPIError(http.StatusBadRequest, "the server needs a volume that no other one has")
		}
	}

	booted, err := c.boot(id, server.text("user_data"), address, volume)
	if err != nil {
		return newAPIError(http.StatusBadRequest, "the machine does not start: %v", err)
	}
	c.machines[id] = booted
	server["addresses"] = object{network.text("name"): []object{{"addr": address, "version": 4, "OS-EXT-IPS:type": "fixed"}}}
	server["flavor"], server["image"] = object{"id": server["flavorRef"]}, ""
	if image := server.text("imageRef"); image != "" {
		server["image"] = object{"id": image}
	}
	server["OS-EXT-AZ:availability_zone"] = server["availability_zone"]
	return nil
}

// boot imitates modules/region/machine.sh, without the package, the file system and systemd.
func (c *cloud) boot(id, encoded, address, volume string) (*machine, error) {
	text, err := base64.StdEncoding.DecodeString(encoded)
	if err != nil {
		return nil, err
	}
	var document userData
	if err := yaml.Unmarshal(text, &document); err != nil {
		return nil, err
	}
	root, data := filepath.Join(c.dir, "server-"+id), filepath.Join(c.dir, "volume-"+volume)
	settings := map[string]string{}
	for _, file := range document.Files {
		if file.Path == "/etc/meridian/machine.env" {
			for _, line := range assignment.FindAllStringSubmatch(file.Content, -1) {
				settings[line[1]] = line[2]
			}
		}
		path := filepath.Join(root, file.Path)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			return nil, err
		}
		content := strings.NewReplacer("/var/lib/meridian", data, "0.0.0.0", address).Replace(file.Content)
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			return nil, err
		}
	}
	if disk := fmt.Sprintf("/dev/disk/by-id/virtio-%.20s", volume); settings["DISK"] != disk {
		return nil, fmt.Errorf("it waits for %s, and has %s", settings["DISK"], disk)
	}

	configuration := filepath.Join(root, "etc/meridian/node.toml")
	if _, err := os.Stat(data); os.IsNotExist(err) {
		if combined, err := exec.Command(c.meridian, "format", "--config", configuration).CombinedOutput(); err != nil {
			return nil, fmt.Errorf("%w: %s", err, combined)
		}
	}
	output, err := os.Create(filepath.Join(root, "log"))
	if err != nil {
		return nil, err
	}
	defer output.Close()
	command := exec.Command(c.meridian, "serve", "--config", configuration)
	command.Stdout, command.Stderr = output, output
	if err := command.Start(); err != nil {
		return nil, err
	}
	exited := make(chan struct{})
	go func() {
		_ = command.Wait() // The node logs why it exited.
		close(exited)
	}()
	if settings["ADMISSION"] == "key" {
		go c.admit(root, settings["REPLACES"], exited)
	}
	return &machine{command, exited}, nil
}

// admit runs `meridian node add` for a joining node, until it succeeds or the node exits.
func (c *cloud) admit(root, replaces string, exited <-chan struct{}) {
	dir := filepath.Join(root, "etc/meridian")
	args := []string{"node", "add", "--config", dir + "/node.toml", "--tls-ca", dir + "/tls/ca.crt", "--api-key-file", dir + "/operator.key"}
	if replaces != "" {
		args = append(args, "--replaces", replaces)
	}
	for {
		command := exec.Command(c.meridian, args...)
		command.Env = []string{"HOME=" + root}
		combined, err := command.CombinedOutput()
		log.Printf("node add: %v %s", err, combined)
		if err == nil {
			return
		}
		select {
		case <-exited:
			return
		case <-time.After(time.Second):
		}
	}
}

// stop shuts a server's machine down gracefully, and waits for it to exit. It releases the lock while waiting.
func (c *cloud) stop(server string) {
	running := c.machines[server]
	if running == nil {
		return
	}
	_ = running.command.Process.Signal(syscall.SIGTERM) // The process may have exited already.
	c.Unlock()
	<-running.exited
	c.Lock()
}
