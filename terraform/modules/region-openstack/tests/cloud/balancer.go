// The fake load balancer: a TCP proxy with health checks.

package main

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/url"
	"time"
)

// isHealthy probes a member like Octavia's health monitor: with HTTP/1.0, without a Host header, and trusting any certificate.
func isHealthy(scheme, address, path string) bool {
	dialer := &net.Dialer{Timeout: 3 * time.Second}
	var socket net.Conn
	var err error
	if scheme == "HTTPS" {
		socket, err = tls.DialWithDialer(dialer, "tcp", address, &tls.Config{InsecureSkipVerify: true})
	} else {
		socket, err = dialer.Dial("tcp", address)
	}
	if err != nil {
		return false
	}
	defer socket.Close()
	_ = socket.SetDeadline(time.Now().Add(dialer.Timeout)) // On failure, the probe only takes longer.
	if _, err := fmt.Fprintf(socket, "GET %s HTTP/1.0\r\n\r\n", path); err != nil {
		return false
	}
	response, err := http.ReadResponse(bufio.NewReader(socket), nil)
	return err == nil && response.StatusCode == http.StatusOK
}

// listen accepts a load balancer's connections, and proxies each to a healthy member.
func (c *cloud) listen(listener, address string, port any) error {
	socket, err := net.Listen("tcp", fmt.Sprintf("%s:%v", address, port))
	if err != nil {
		return err
	}
	c.sockets[listener] = socket
	go func() {
		for {
			client, err := socket.Accept()
			if err != nil {
				return
			}
			go c.proxy(listener, client)
		}
	}()
	return nil
}

func (c *cloud) closeListener(listener string) {
	_ = c.sockets[listener].Close()
	delete(c.sockets, listener)
}

// proxy connects a client to the first healthy member.
func (c *cloud) proxy(listener string, client net.Conn) {
	defer client.Close()
	for _, target := range c.targets(listener) {
		if !isHealthy(target.scheme, target.health, target.path) {
			continue
		}
		member, err := net.Dial("tcp", target.address)
		if err != nil {
			continue
		}
		defer member.Close()
		go func() {
			_, _ = io.Copy(member, client) // Either side may close at any time.
			member.Close()
		}()
		_, _ = io.Copy(client, member)
		return
	}
	log.Printf("no member of listener %s is well", listener)
}

// A target is a pool member's address, with the scheme, address and path of its health check.
type target struct{ address, scheme, health, path string }

func (c *cloud) targets(listener string) []target {
	c.Lock()
	defer c.Unlock()
	var targets []target
	for _, pool := range c.find("pools", url.Values{"listener_id": {listener}}) {
		byPool := url.Values{"pool_id": {pool.text("id")}}
		for _, monitor := range c.find("healthmonitors", byPool) {
			for _, member := range c.find("members", byPool) {
				targets = append(targets, target{
					address: fmt.Sprintf("%s:%v", member["address"], member["protocol_port"]),
					scheme:  monitor.text("type"),
					health:  fmt.Sprintf("%s:%v", member["address"], member["monitor_port"]),
					path:    monitor.text("url_path"),
				})
			}
		}
	}
	return targets
}
