// Tests of meridian_readiness and of connecting lazily.

package provider

import (
	"bytes"
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func serveReadiness(t *testing.T, code int, text string) string {
	t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(writer http.ResponseWriter, _ *http.Request) {
		writer.WriteHeader(code)
		_, _ = writer.Write([]byte(text))
	}))
	t.Cleanup(server.Close)
	return server.URL + "/readyz"
}

func TestReadinessReasons(t *testing.T) {
	t.Parallel()
	gone, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	_ = gone.Close()
	// This listener accepts connections and never responds.
	hangs, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer hangs.Close()
	encrypted := httptest.NewTLSServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer encrypted.Close()
	ca := filepath.Join(t.TempDir(), "ca.crt")
	if err := os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: encrypted.Certificate().Raw}), 0o600); err != nil {
		t.Fatal(err)
	}
	urls := map[string]string{
		"ready": serveReadiness(t, 200, "ready\n"), "starting": serveReadiness(t, 503, "not ready\n"), "login": serveReadiness(t, 302, ""),
		"gone": "http://" + gone.Addr().String() + "/readyz", "hangs": "http://" + hangs.Addr().String() + "/readyz", "encrypted": encrypted.URL + "/readyz",
	}
	for name, test := range map[string]struct {
		ca   string
		want map[string]string
	}{
		"with the CA": {ca, map[string]string{
			"starting": "503 Service Unavailable: not ready", "login": "302 Found:", "gone": "connection refused", "hangs": "request timed out",
		}},
		"without it": {"", map[string]string{
			"starting": "503", "login": "302", "gone": "connection refused", "hangs": "request timed out", "encrypted": "set tls_ca to that CA",
		}},
	} {
		client, err := httpClient(test.ca)
		if err != nil {
			t.Fatal(err)
		}
		reasons := probeAll(t.Context(), client, 2*time.Second, urls)
		if len(reasons) != len(test.want) {
			t.Errorf("%s: %v", name, reasons)
		}
		for node, expected := range test.want {
			if !strings.Contains(reasons[node], expected) {
				t.Errorf("%s: %s is not ready: %q, not %q", name, node, reasons[node], expected)
			}
		}
	}
	if _, err := httpClient("readiness_test.go"); err == nil {
		t.Error("this test is taken for a CA")
	}
}

// The region module's checks warn without contacting any cluster, even one that the environment names.
func TestRegionChecksWarnWithoutCluster(t *testing.T) {
	t.Parallel()
	if os.Getenv("TF_ACC_TERRAFORM_PATH") == "" {
		t.Skip("this machine has no terraform")
	}
	var requests atomic.Int32
	cluster := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { requests.Add(1) }))
	defer cluster.Close()
	dir := t.TempDir()
	c := clusterAt(t, cluster.URL)
	module, err := filepath.Abs("../../../modules/region/checks")
	if err != nil {
		t.Fatal(err)
	}
	config := fmt.Sprintf(`
module "checks" {
  source = %q
  nodes = {
    us-1 = { ready = %q }
    us-2 = { ready = %q }
  }
}
`, module, serveReadiness(t, 200, "ready\n"), serveReadiness(t, 503, "not ready\n"))
	if err := os.WriteFile(filepath.Join(dir, "main.tf"), []byte(config), 0o600); err != nil {
		t.Fatal(err)
	}
	run(t, terraformCommand(t, c, dir, "get", "-no-color"))
	output := strings.Join(strings.Fields(run(t, terraformCommand(t, c, dir, "plan", "-detailed-exitcode", "-no-color"))), " ")
	if expected := "1 of 2 nodes not ready. us-2: 503 Service Unavailable: not ready."; !strings.Contains(output, expected) {
		t.Errorf("it does not warn %q: %s", expected, output)
	}
	if requests.Load() > 0 {
		t.Error("the cluster was asked")
	}
}

// clusterAt writes a cluster.json that points to endpoint, without starting any node.
func clusterAt(t *testing.T, endpoint string) *testCluster {
	t.Helper()
	c := &testCluster{cluster: filepath.Join(t.TempDir(), "cluster.json")}
	text := fmt.Sprintf(`{"regions":[{"name":"us","nodes":[{"endpoint":%q}]}]}`, endpoint)
	if err := os.WriteFile(c.cluster, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return c
}

// If the cluster comes from the environment, only one resource reports the connection error in full.
func TestLazyConnectionErrorIsReportedOnce(t *testing.T) {
	t.Parallel()
	if os.Getenv("TF_ACC_TERRAFORM_PATH") == "" {
		t.Skip("this machine has no terraform")
	}
	gone, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	_ = gone.Close()
	dir := streamsConfigDir(t, "gone", 5)
	config, err := os.ReadFile(filepath.Join(dir, "main.tf"))
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, "main.tf"), bytes.Replace(config, []byte(`"2m"`), []byte(`"2s"`), 1), 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	text, err := terraformCommand(t, clusterAt(t, "http://"+gone.Addr().String()), dir, "plan", "-no-color").CombinedOutput()
	output := strings.Join(strings.Fields(string(text)), " ")
	full, short := strings.Count(output, connectErrorSummary), strings.Count(output, "See the connection error for the cause.")
	if err == nil || full != 1 || short != 4 {
		t.Errorf("%v, %d in full, %d in short: %s", err, full, short, text)
	}
}
