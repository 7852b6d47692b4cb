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

// firstNode is where one node of us takes clients of Kafka.
func firstNode() string {
	return strings.Split(os.Getenv("KAFKA_US"), ",")[0]
}

// A name that no stream can have is refused for good, and where there is room for it with the rule.
func TestBadNames(t *testing.T) {
	ctx := limited(t)
	client := connect(t, "us")
	admin := kadm.NewClient(client)
	for _, name := range []string{"my orders", "shop/orders", "bestellungen-ü", ".hidden", "-x"} {
		made, err := admin.CreateTopic(ctx, 1, -1, nil, name)
		refused(t, err, kerr.InvalidTopicException)
		if !strings.Contains(made.ErrMessage, "name") {
			t.Errorf("%s: %s", name, made.ErrMessage)
		}
		refused(t, client.ProduceSync(ctx, &kgo.Record{Topic: name}).FirstErr(), kerr.InvalidTopicException)
		if _, err = admin.FetchOffsets(ctx, name); err != nil {
			t.Errorf("a group may be called %s: %v", name, err)
		}
	}
	_, err := admin.FetchOffsets(ctx, strings.Repeat("x", 250))
	refused(t, err, kerr.InvalidGroupID)
}

// A client of Meridian that comes to Kafka's port hears which one is its own.
func TestWrongPort(t *testing.T) {
	command := exec.CommandContext(limited(t), os.Getenv("MERIDIAN_BIN"), "stream", "list", "--timeout", "2s", "--endpoint", "http://"+firstNode())
	command.Env = []string{"HOME=" + t.TempDir()}
	said, err := command.CombinedOutput()
	if err == nil || !strings.Contains(string(said), "connect to port") {
		t.Errorf("%v: %s", err, said)
	}
}

// Whoever takes localhost for ::1 finds the nodes, too.
func TestLocalhost(t *testing.T) {
	probe, err := net.Listen("tcp", "[::1]:0")
	if err != nil {
		t.Skip("SKIPPED: TestLocalhost: this machine has no ::1")
	}
	probe.Close()
	_, port, _ := net.SplitHostPort(firstNode())
	ctx, client := limited(t), connect(t, "us", kgo.SeedBrokers("[::1]:"+port))
	produce(ctx, t, client, numbered(create(ctx, t, client), 0, 10)...)
}
