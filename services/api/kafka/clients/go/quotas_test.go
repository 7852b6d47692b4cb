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

// throttleCounter counts the responses that throttle a client.
type throttleCounter struct{ atomic.Int64 }

func (t *throttleCounter) OnBrokerThrottle(kgo.BrokerMetadata, time.Duration, bool) { t.Add(1) }

// A client over its quota is throttled when it produces and when it consumes, and loses no records.
func TestSecureQuotas(t *testing.T) {
	const principal, limit, records = "user:etl@example.com", 50 << 10, 4
	ctx := testContext(t)
	topic := createTopic(ctx, t, connect(t, "us", withAPIKey(t, os.Getenv("MERIDIAN_API_KEY"))...))
	file := filepath.Join(t.TempDir(), "etl.key")
	meridian(t, "api-key", "create", principal, "--file", file)
	key, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	meridian(t, "quota", "set", "--principal", principal, "--ingress", "50KiB", "--egress", "50KiB")
	meridian(t, "grant", "create", principal, "publisher", "default/"+topic)
	meridian(t, "grant", "create", principal, "consumer", "default/"+topic)
	client := func(throttles *throttleCounter, option kgo.Opt) *kgo.Client {
		return connect(t, "us", append(withAPIKey(t, strings.TrimSpace(string(key))), kgo.WithHooks(throttles), option)...)
	}
	// The last record waits for three records of 1.5 s of quota each, less a burst of 1 s.
	expectThrottled := func(what string, throttles *throttleCounter, start time.Time) {
		if took := time.Since(start); took < 3500*time.Millisecond || throttles.Load() == 0 {
			t.Errorf("%s took %v, and was told %d times to wait", what, took, throttles.Load())
		}
	}

	var producing, reading throttleCounter
	producer, start := client(&producing, kgo.ProducerBatchCompression(kgo.NoCompression())), time.Now()
	for n := range records {
		produce(ctx, t, producer, &kgo.Record{Topic: topic, Key: []byte("one"), Value: bytes.Repeat([]byte{byte(n)}, limit*3/2)})
	}
	expectThrottled("producing", &producing, start)

	start = time.Now()
	for n, record := range read(ctx, t, client(&reading, kgo.ConsumeTopics(topic)), records) {
		if record.Offset != int64(n) || record.Value[0] != byte(n) {
			t.Errorf("record %d is at offset %d", record.Value[0], record.Offset)
		}
	}
	expectThrottled("reading", &reading, start)
}
