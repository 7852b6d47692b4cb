package clients

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// throttles counts the answers that tell a client to wait.
type throttles struct{ atomic.Int64 }

func (t *throttles) OnBrokerThrottle(kgo.BrokerMetadata, time.Duration, bool) { t.Add(1) }

// A client over its quota is told to wait, both ways, and loses nothing.
func TestSecureQuotas(t *testing.T) {
	const who, limit, records = "user:etl@example.com", 50 << 10, 4
	ctx := limited(t)
	topic := create(ctx, t, connect(t, "us", secured(t, os.Getenv("MERIDIAN_API_KEY"))...))
	file := filepath.Join(t.TempDir(), "etl.key")
	meridian(t, "api-key", "create", who, "--file", file)
	key, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	meridian(t, "quota", "set", "--principal", who, "--ingress", "50KiB", "--egress", "50KiB")
	meridian(t, "grant", "create", who, "publisher", "default/"+topic)
	meridian(t, "grant", "create", who, "consumer", "default/"+topic)
	client := func(told *throttles, option kgo.Opt) *kgo.Client {
		return connect(t, "us", append(secured(t, strings.TrimSpace(string(key))), kgo.WithHooks(told), option)...)
	}
	// Three records of 1.5 seconds each come before the last, and a second passes at once.
	slowed := func(what string, told *throttles, began time.Time) {
		if took := time.Since(began); took < 3500*time.Millisecond || told.Load() == 0 {
			t.Errorf("%s took %v, and was told %d times to wait", what, took, told.Load())
		}
	}

	var producing, reading throttles
	producer, began := client(&producing, kgo.ProducerBatchCompression(kgo.NoCompression())), time.Now()
	for n := range records {
		produce(ctx, t, producer, &kgo.Record{Topic: topic, Key: []byte("one"), Value: bytes.Repeat([]byte{byte(n)}, limit*3/2)})
	}
	slowed("producing", &producing, began)

	began = time.Now()
	for n, record := range read(ctx, t, client(&reading, kgo.ConsumeTopics(topic)), records) {
		if record.Offset != int64(n) || record.Value[0] != byte(n) {
			t.Errorf("record %d is at offset %d", record.Value[0], record.Offset)
		}
	}
	slowed("reading", &reading, began)
}
