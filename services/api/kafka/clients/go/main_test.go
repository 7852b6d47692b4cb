// Package clients tests the Kafka listener with franz-go. ../test.sh runs the tests against a cluster that it starts.
package clients

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

// testContext returns a context that expires after one minute.
func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// clientOptions returns the options for connecting to a region, followed by the given ones.
func clientOptions(t *testing.T, region string, options ...kgo.Opt) []kgo.Opt {
	t.Helper()
	seeds := os.Getenv("KAFKA_" + strings.ToUpper(region))
	if seeds == "" {
		t.Fatal("run this by ../test.sh, which starts a world")
	}
	return append([]kgo.Opt{kgo.SeedBrokers(strings.Split(seeds, ",")...), kgo.MetadataMinAge(100 * time.Millisecond)}, options...)
}

// connect creates a client for a region, and closes it when the test ends.
func connect(t *testing.T, region string, options ...kgo.Opt) *kgo.Client {
	t.Helper()
	client, err := kgo.NewClient(clientOptions(t, region, options...)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)
	return client
}

// withAPIKey returns the options for TLS and SASL/PLAIN with an API key.
func withAPIKey(t *testing.T, key string) []kgo.Opt {
	t.Helper()
	ca, err := os.ReadFile(os.Getenv("MERIDIAN_TLS_CA"))
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(ca)
	return []kgo.Opt{
		kgo.DialTLSConfig(&tls.Config{RootCAs: pool}),
		kgo.SASL(plain.Auth{User: "whoever", Pass: key}.AsMechanism()),
	}
}

// createTopic creates a topic with four partitions, named after the test.
func createTopic(ctx context.Context, t *testing.T, client *kgo.Client) string {
	t.Helper()
	name := strings.ReplaceAll(t.Name(), "/", "-")
	if _, err := kadm.NewClient(client).CreateTopic(ctx, 4, -1, nil, name); err != nil {
		t.Fatal(err)
	}
	return name
}

// waitUntil polls a condition, and fails the test if the context expires first.
func waitUntil(ctx context.Context, t *testing.T, what string, condition func() bool) {
	t.Helper()
	for !condition() {
		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			t.Fatalf("in vain: %s", what)
		}
	}
}

// awaitTopic waits until the client's region lists a topic.
func awaitTopic(ctx context.Context, t *testing.T, client *kgo.Client, topic string) {
	t.Helper()
	waitUntil(ctx, t, topic+" is there", func() bool {
		topics, err := kadm.NewClient(client).ListTopics(ctx, topic)
		return err == nil && topics[topic].Err == nil
	})
}

// numberedRecords returns a record for each number in [from, to), cycling through ten keys.
func numberedRecords(topic string, from, to int) []*kgo.Record {
	var records []*kgo.Record
	for n := from; n < to; n++ {
		records = append(records, &kgo.Record{Topic: topic, Key: fmt.Append(nil, "key-", n%10), Value: fmt.Append(nil, n)})
	}
	return records
}

func produce(ctx context.Context, t *testing.T, client *kgo.Client, records ...*kgo.Record) {
	t.Helper()
	if err := client.ProduceSync(ctx, records...).FirstErr(); err != nil {
		t.Fatal(err)
	}
}

// read consumes exactly count records, and returns them in the order of arrival.
func read(ctx context.Context, t *testing.T, client *kgo.Client, count int) []*kgo.Record {
	t.Helper()
	var records []*kgo.Record
	for len(records) < count {
		fetches := client.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			t.Fatalf("after %d records: %v", len(records), err)
		}
		records = append(records, fetches.Records()...)
	}
	if len(records) > count {
		t.Fatalf("%d records came, and not %d", len(records), count)
	}
	return records
}

// values returns the records' values, sorted.
func values(records []*kgo.Record) []string {
	var values []string
	for _, record := range records {
		values = append(values, string(record.Value))
	}
	slices.Sort(values)
	return values
}

// expectError checks that err is the expected Kafka error.
func expectError(t *testing.T, err error, expected *kerr.Error) {
	t.Helper()
	if !errors.Is(err, expected) {
		t.Errorf("%v, and not %s", err, expected.Message)
	}
}

// meridian runs the CLI against the test cluster, and returns its output.
func meridian(t *testing.T, arguments ...string) string {
	t.Helper()
	output, err := exec.Command(os.Getenv("MERIDIAN_BIN"), arguments...).CombinedOutput()
	if err != nil {
		t.Fatalf("meridian %s: %v\n%s", strings.Join(arguments, " "), err, output)
	}
	return string(output)
}
