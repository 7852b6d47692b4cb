// Tests of common misconfigurations: invalid names, the wrong port and IPv6 localhost.

package clients

import (
	"net"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// firstNode returns the Kafka address of the first node in region us.
func firstNode() string {
	return strings.Split(os.Getenv("KAFKA_US"), ",")[0]
}

// An invalid name causes a non-retriable error, which states the naming rule if the response has a message field.
func TestBadNames(t *testing.T) {
	ctx := testContext(t)
	client := connect(t, "us")
	admin := kadm.NewClient(client)
	for _, name := range []string{"my orders", "shop/orders", "bestellungen-ü", ".hidden", "-x"} {
		created, err := admin.CreateTopic(ctx, 1, -1, nil, name)
		expectError(t, err, kerr.InvalidTopicException)
		if !strings.Contains(created.ErrMessage, "name") {
			t.Errorf("%s: %s", name, created.ErrMessage)
		}
		expectError(t, client.ProduceSync(ctx, &kgo.Record{Topic: name}).FirstErr(), kerr.InvalidTopicException)
		if _, err = admin.FetchOffsets(ctx, name); err != nil {
			t.Errorf("a group may be called %s: %v", name, err)
		}
	}
	_, err := admin.FetchOffsets(ctx, strings.Repeat("x", 250))
	expectError(t, err, kerr.InvalidGroupID)
}

// A native client that connects to the Kafka port is told the correct port.
func TestWrongPort(t *testing.T) {
	command := exec.CommandContext(testContext(t), os.Getenv("MERIDIAN_BIN"), "stream", "list", "--timeout", "2s", "--endpoint", "http://"+firstNode())
	command.Env = []string{"HOME=" + t.TempDir()}
	output, err := command.CombinedOutput()
	if err == nil || !strings.Contains(string(output), "connect to port") {
		t.Errorf("%v: %s", err, output)
	}
}

// Clients that resolve localhost to ::1 can connect too.
func TestLocalhost(t *testing.T) {
	probe, err := net.Listen("tcp", "[::1]:0")
	if err != nil {
		t.Skip("SKIPPED: TestLocalhost: this machine has no ::1")
	}
	probe.Close()
	_, port, _ := net.SplitHostPort(firstNode())
	ctx, client := testContext(t), connect(t, "us", kgo.SeedBrokers("[::1]:"+port))
	produce(ctx, t, client, numberedRecords(createTopic(ctx, t, client), 0, 10)...)
}
