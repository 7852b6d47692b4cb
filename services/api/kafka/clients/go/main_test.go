// Package clients has tests of the Kafka listener with franz-go. ../test.sh runs them against a world of their own.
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

// limited ends what takes too long.
func limited(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// settings are those of a client of a region, and these.
func settings(t *testing.T, region string, options ...kgo.Opt) []kgo.Opt {
	t.Helper()
	seeds := os.Getenv("KAFKA_" + strings.ToUpper(region))
	if seeds == "" {
		t.Fatal("run this by ../test.sh, which starts a world")
	}
	return append([]kgo.Opt{kgo.SeedBrokers(strings.Split(seeds, ",")...), kgo.MetadataMinAge(100 * time.Millisecond)}, options...)
}

// connect opens a client of a region, which ends with the test.
func connect(t *testing.T, region string, options ...kgo.Opt) *kgo.Client {
	t.Helper()
	client, err := kgo.NewClient(settings(t, region, options...)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)
	return client
}

// secured shows an API key to nodes that ask for one.
func secured(t *testing.T, key string) []kgo.Opt {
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

// create makes a topic of four partitions, named after the test.
func create(ctx context.Context, t *testing.T, client *kgo.Client) string {
	t.Helper()
	name := strings.ReplaceAll(t.Name(), "/", "-")
	if _, err := kadm.NewClient(client).CreateTopic(ctx, 4, -1, nil, name); err != nil {
		t.Fatal(err)
	}
	return name
}

// until waits for something that comes about by itself.
func until(ctx context.Context, t *testing.T, what string, isSo func() bool) {
	t.Helper()
	for !isSo() {
		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			t.Fatalf("in vain: %s", what)
		}
	}
}

// untilThere waits until a region knows a topic.
func untilThere(ctx context.Context, t *testing.T, client *kgo.Client, topic string) {
	t.Helper()
	until(ctx, t, topic+" is there", func() bool {
		topics, err := kadm.NewClient(client).ListTopics(ctx, topic)
		return err == nil && topics[topic].Err == nil
	})
}

// numbered is a record for each number, with ten keys in turns.
func numbered(topic string, from, to int) []*kgo.Record {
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

// read gives so many records, in the order in which they come.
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

// values is what records say, sorted.
func values(records []*kgo.Record) []string {
	var values []string
	for _, record := range records {
		values = append(values, string(record.Value))
	}
	slices.Sort(values)
	return values
}

// refused checks that Kafka's error for something is this one.
func refused(t *testing.T, err error, wanted *kerr.Error) {
	t.Helper()
	if !errors.Is(err, wanted) {
		t.Errorf("%v, and not %s", err, wanted.Message)
	}
}

// meridian runs a command on the world.
func meridian(t *testing.T, arguments ...string) string {
	t.Helper()
	said, err := exec.Command(os.Getenv("MERIDIAN_BIN"), arguments...).CombinedOutput()
	if err != nil {
		t.Fatalf("meridian %s: %v\n%s", strings.Join(arguments, " "), err, said)
	}
	return string(said)
}
