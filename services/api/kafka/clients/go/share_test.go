// Tests of share groups, which Meridian maps to work queues.

package clients

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// shareConsumer creates a member, in region us, of the share group that is named after the first topic.
func shareConsumer(t *testing.T, topics []string, options ...kgo.Opt) *kgo.Client {
	t.Helper()
	onAck := kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
		if err := results.Error(); err != nil {
			t.Errorf("events were not acknowledged: %v", err)
		}
	})
	return connect(t, "us", append(options, kgo.ShareGroup(topics[0]), kgo.ConsumeTopics(topics...), onAck)...)
}

// accept consumes and accepts count records.
func accept(ctx context.Context, t *testing.T, client *kgo.Client, count int) []*kgo.Record {
	t.Helper()
	records := read(ctx, t, client, count)
	client.MarkAcks(kgo.AckAccept)
	if err := client.FlushAcks(ctx); err != nil {
		t.Fatal(err)
	}
	return records
}

// awaitQueueCounts waits until the queue that is named after the topic has the given numbers of pending events and dead letters.
func awaitQueueCounts(ctx context.Context, t *testing.T, topic string, left, dead int) {
	t.Helper()
	waitUntil(ctx, t, fmt.Sprintf("%d events are left, and %d dead", left, dead), func() bool {
		var queue struct {
			Lag   struct{ Events int }
			Queue struct{ Dead int }
		}
		if err := json.Unmarshal([]byte(meridian(t, "queue", "describe", topic, topic, "--json", "--region", "us")), &queue); err != nil {
			t.Fatal(err)
		}
		return queue.Lag.Events == left && queue.Queue.Dead == dead
	})
}

// More members than partitions share the events. A released event is redelivered, and a rejected one becomes a dead letter that can be
// redriven.
func TestShareGroup(t *testing.T) {
	ctx := testContext(t)
	us := connect(t, "us")
	topic := createTopic(ctx, t, us)
	sent := numberedRecords(topic, 0, 300)
	sent[1].Headers = []kgo.RecordHeader{{Key: "twice", Value: []byte("a")}, {Key: "twice", Value: []byte("b")}}
	produce(ctx, t, us, sent...)

	handled := make(chan *kgo.Record, 1000)
	var members sync.WaitGroup
	workCtx, stop := context.WithCancel(ctx)
	defer members.Wait()
	defer stop()
	for range 6 {
		client := shareConsumer(t, []string{topic}, kgo.ShareMaxRecords(5), kgo.FetchMaxWait(200*time.Millisecond))
		members.Go(func() {
			defer client.Close()
			for workCtx.Err() == nil {
				for _, record := range client.PollFetches(workCtx).Records() {
					switch value := string(record.Value); {
					case value == "13":
						record.Ack(kgo.AckReject)
					case value == "7" && record.DeliveryCount() < 3:
						record.Ack(kgo.AckRelease)
					default:
						record.Ack(kgo.AckAccept)
						handled <- record
					}
				}
			}
		})
	}
	for range 299 {
		select {
		case record := <-handled:
			at := slices.IndexFunc(sent, func(one *kgo.Record) bool { return one.Partition == record.Partition && one.Offset == record.Offset })
			if at < 0 {
				t.Fatalf("%s came twice, or from a place where it is not", record.Value)
			}
			describe := func(one *kgo.Record) string {
				return fmt.Sprint(one.Key, one.Value, one.Headers, one.Timestamp.UnixMilli())
			}
			if describe(record) != describe(sent[at]) {
				t.Errorf("%s came for %s", describe(record), describe(sent[at]))
			}
			sent = slices.Delete(sent, at, at+1)
		case <-ctx.Done():
			t.Fatalf("%d events did not come", len(sent))
		}
	}
	awaitQueueCounts(ctx, t, topic, 0, 1)
	explanation := meridian(t, "queue", "why", topic, topic, fmt.Sprintf("%d/us/%d", sent[0].Partition, sent[0].Offset), "--region", "us")
	if !strings.Contains(explanation, "rejected") {
		t.Errorf("of event %s it says: %s", sent[0].Value, explanation)
	}
	admin := kadm.NewClient(us)
	waitUntil(ctx, t, "all members are shown", func() bool {
		groups, err := admin.DescribeShareGroups(ctx, topic)
		return err == nil && len(groups[topic].Members) == 6
	})
	deleted, _ := admin.DeleteGroup(ctx, topic)
	expectError(t, deleted.Err, kerr.NonEmptyGroup)
	stop()
	members.Wait()

	meridian(t, "queue", "redrive", topic, topic, "--region", "us")
	last := shareConsumer(t, []string{topic})
	if again := values(accept(ctx, t, last, 1)); again[0] != "13" {
		t.Errorf("%s was driven again", again)
	}
	awaitQueueCounts(ctx, t, topic, 0, 0)
}

// When a member closes, its events are released immediately, even to a native worker.
func TestShareMemberCloses(t *testing.T) {
	ctx := testContext(t)
	us := connect(t, "us")
	topic := createTopic(ctx, t, us)
	meridian(t, "queue", "create", topic, topic, "--lease", "1h", "--region", "us")
	produce(ctx, t, us, numberedRecords(topic, 0, 1)...)
	first := shareConsumer(t, []string{topic})
	if remaining := time.Until(read(ctx, t, first, 1)[0].AcquisitionDeadline()); remaining < 59*time.Minute {
		t.Errorf("it has the event for %v", remaining)
	}
	first.Close()
	if output := meridian(t, "queue", "work", topic, topic, "--limit", "1", "--region", "us", "--", "sh", "-c", "echo try $MERIDIAN_TRY"); !strings.Contains(output, "try 2") {
		t.Errorf("the worker says %s", output)
	}
}

// A share group's configuration applies even if it is set before the group first reads.
func TestShareConfiguredFirst(t *testing.T) {
	ctx := testContext(t)
	us := connect(t, "us")
	topic := createTopic(ctx, t, us)
	request := kmsg.NewPtrIncrementalAlterConfigsRequest()
	request.Resources = []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig,
		ResourceName: topic,
		Configs:      []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: "share.record.lock.duration.ms", Value: kmsg.StringPtr("3600000")}},
	}}
	if response, err := request.RequestWith(ctx, us); err != nil || response.Resources[0].ErrorCode != 0 {
		t.Fatalf("%+v %v", response, err)
	}
	produce(ctx, t, us, numberedRecords(topic, 0, 1)...)
	if left := time.Until(accept(ctx, t, shareConsumer(t, []string{topic}), 1)[0].AcquisitionDeadline()); left < 59*time.Minute {
		t.Errorf("it has the event for %v", left)
	}
}

// A member that renews its lease keeps an event for longer than the lease lasts.
func TestShareRenew(t *testing.T) {
	const lease = 3 * time.Second
	ctx := testContext(t)
	us := connect(t, "us")
	topic := createTopic(ctx, t, us)
	meridian(t, "queue", "create", topic, topic, "--lease", lease.String(), "--region", "us")
	produce(ctx, t, us, numberedRecords(topic, 0, 1)...)
	client := shareConsumer(t, []string{topic}, kgo.ShareMaxRecords(1), kgo.ShareMaxRecordsStrict(), kgo.FetchMaxWait(100*time.Millisecond))
	record := read(ctx, t, client, 1)[0]
	acknowledge := func(status kgo.AckStatus) {
		record.Ack(status)
		if err := client.FlushAcks(ctx); err != nil {
			t.Fatal(err)
		}
	}
	other := shareConsumer(t, []string{topic})
	for end := time.Now().Add(2 * lease); time.Now().Before(end); {
		acknowledge(kgo.AckRenew)
		pollCtx, cancel := context.WithTimeout(ctx, lease/10)
		received := other.PollFetches(pollCtx).NumRecords()
		cancel()
		if received > 0 {
			t.Fatal("another member was given the event")
		}
	}
	if left := time.Until(record.AcquisitionDeadline()); left <= 0 || left > lease {
		t.Errorf("it has the event for %v", left)
	}
	acknowledge(kgo.AckAccept)
	awaitQueueCounts(ctx, t, topic, 0, 0)
}

// Another region's events wait until a member subscribes to their topic, and do not block other events meanwhile.
func TestShareRegions(t *testing.T) {
	const many = 10_000 // more than a queue reads ahead
	ctx := testContext(t)
	us, eu := connect(t, "us"), connect(t, "eu")
	topic := createTopic(ctx, t, us)
	awaitTopic(ctx, t, eu, topic)
	meridian(t, "queue", "create", topic, topic, "--region", "us")
	produce(ctx, t, eu, numberedRecords(topic, 0, many)...)
	awaitQueueCounts(ctx, t, topic, many, 0)

	local := shareConsumer(t, []string{topic})
	for round := range 2 {
		sent := numberedRecords(topic, many+10*round, many+10*round+10)
		produce(ctx, t, us, sent...)
		if received := values(accept(ctx, t, local, 10)); !slices.Equal(received, values(sent)) {
			t.Errorf("%s came", received)
		}
	}
	awaitQueueCounts(ctx, t, topic, many, 0)
	both := shareConsumer(t, []string{topic, "eu." + topic})
	if received := values(accept(ctx, t, both, many)); !slices.Equal(received, values(numberedRecords(topic, 0, many))) {
		t.Error("other events came than those of eu")
	}
	awaitQueueCounts(ctx, t, topic, 0, 0)
}

// A role on one queue lets a client join that share group, and no other.
func TestSecureShare(t *testing.T) {
	ctx := testContext(t)
	owner := connect(t, "us", withAPIKey(t, os.Getenv("MERIDIAN_API_KEY"))...)
	topic := createTopic(ctx, t, owner)
	produce(ctx, t, owner, numberedRecords(topic, 0, 10)...)
	file := t.TempDir() + "/bob.key"
	meridian(t, "api-key", "create", "user:bob@example.com", "--file", file)
	meridian(t, "grant", "create", "user:bob@example.com", "consumer", topic+"@"+topic)
	key, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	bobAuth := withAPIKey(t, strings.TrimSpace(string(key)))
	awaitTopic(ctx, t, connect(t, "us", bobAuth...), topic)
	accept(ctx, t, shareConsumer(t, []string{topic}, bobAuth...), 10)
	other := connect(t, "us", append(bobAuth, kgo.ShareGroup("other"), kgo.ConsumeTopics(topic))...)
	expectError(t, other.PollFetches(ctx).Err(), kerr.GroupAuthorizationFailed)
}
