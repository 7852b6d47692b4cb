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

// sharer is a member in us of the share group that is named as its first topic.
func sharer(t *testing.T, topics []string, options ...kgo.Opt) *kgo.Client {
	t.Helper()
	heard := kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
		if err := results.Error(); err != nil {
			t.Errorf("events were not acknowledged: %v", err)
		}
	})
	return connect(t, "us", append(options, kgo.ShareGroup(topics[0]), kgo.ConsumeTopics(topics...), heard)...)
}

// accept handles so many records.
func accept(ctx context.Context, t *testing.T, client *kgo.Client, count int) []*kgo.Record {
	t.Helper()
	records := read(ctx, t, client, count)
	client.MarkAcks(kgo.AckAccept)
	if err := client.FlushAcks(ctx); err != nil {
		t.Fatal(err)
	}
	return records
}

// untilQueueHas waits until the queue of a topic's name has so many events left to do, and so many dead.
func untilQueueHas(ctx context.Context, t *testing.T, topic string, left, dead int) {
	t.Helper()
	until(ctx, t, fmt.Sprintf("%d events are left, and %d dead", left, dead), func() bool {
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

// More members than partitions share the events. What one releases comes again, and what one rejects is a dead letter that can be driven again.
func TestShareGroup(t *testing.T) {
	ctx := limited(t)
	us := connect(t, "us")
	topic := create(ctx, t, us)
	sent := numbered(topic, 0, 300)
	sent[1].Headers = []kgo.RecordHeader{{Key: "twice", Value: []byte("a")}, {Key: "twice", Value: []byte("b")}}
	produce(ctx, t, us, sent...)

	handled := make(chan *kgo.Record, 1000)
	var members sync.WaitGroup
	working, stop := context.WithCancel(ctx)
	defer members.Wait()
	defer stop()
	for range 6 {
		client := sharer(t, []string{topic}, kgo.ShareMaxRecords(5), kgo.FetchMaxWait(200*time.Millisecond))
		members.Go(func() {
			defer client.Close()
			for working.Err() == nil {
				for _, record := range client.PollFetches(working).Records() {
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
			shown := func(one *kgo.Record) string {
				return fmt.Sprint(one.Key, one.Value, one.Headers, one.Timestamp.UnixMilli())
			}
			if shown(record) != shown(sent[at]) {
				t.Errorf("%s came for %s", shown(record), shown(sent[at]))
			}
			sent = slices.Delete(sent, at, at+1)
		case <-ctx.Done():
			t.Fatalf("%d events did not come", len(sent))
		}
	}
	untilQueueHas(ctx, t, topic, 0, 1)
	why := meridian(t, "queue", "why", topic, topic, fmt.Sprintf("%d/us/%d", sent[0].Partition, sent[0].Offset), "--region", "us")
	if !strings.Contains(why, "rejected") {
		t.Errorf("of event %s it says: %s", sent[0].Value, why)
	}
	admin := kadm.NewClient(us)
	until(ctx, t, "all members are shown", func() bool {
		groups, err := admin.DescribeShareGroups(ctx, topic)
		return err == nil && len(groups[topic].Members) == 6
	})
	deleted, _ := admin.DeleteGroup(ctx, topic)
	refused(t, deleted.Err, kerr.NonEmptyGroup)
	stop()
	members.Wait()

	meridian(t, "queue", "redrive", topic, topic, "--region", "us")
	last := sharer(t, []string{topic})
	if again := values(accept(ctx, t, last, 1)); again[0] != "13" {
		t.Errorf("%s was driven again", again)
	}
	untilQueueHas(ctx, t, topic, 0, 0)
}

// What a member has when it ends is free at once, also for a worker of Meridian's own.
func TestShareMemberEnds(t *testing.T) {
	ctx := limited(t)
	us := connect(t, "us")
	topic := create(ctx, t, us)
	meridian(t, "queue", "create", topic, topic, "--lease", "1h", "--region", "us")
	produce(ctx, t, us, numbered(topic, 0, 1)...)
	first := sharer(t, []string{topic})
	if until := time.Until(read(ctx, t, first, 1)[0].AcquisitionDeadline()); until < 59*time.Minute {
		t.Errorf("it has the event for %v", until)
	}
	first.Close()
	if said := meridian(t, "queue", "work", topic, topic, "--limit", "1", "--region", "us", "--", "sh", "-c", "echo try $MERIDIAN_TRY"); !strings.Contains(said, "try 2") {
		t.Errorf("the worker says %s", said)
	}
}

// What is set for a group before it reads anything counts once it does.
func TestShareConfiguredFirst(t *testing.T) {
	ctx := limited(t)
	us := connect(t, "us")
	topic := create(ctx, t, us)
	request := kmsg.NewPtrIncrementalAlterConfigsRequest()
	request.Resources = []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig,
		ResourceName: topic,
		Configs:      []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: "share.record.lock.duration.ms", Value: kmsg.StringPtr("3600000")}},
	}}
	if answer, err := request.RequestWith(ctx, us); err != nil || answer.Resources[0].ErrorCode != 0 {
		t.Fatalf("%+v %v", answer, err)
	}
	produce(ctx, t, us, numbered(topic, 0, 1)...)
	if left := time.Until(accept(ctx, t, sharer(t, []string{topic}), 1)[0].AcquisitionDeadline()); left < 59*time.Minute {
		t.Errorf("it has the event for %v", left)
	}
}

// A member that renews its lease keeps an event for longer than the lease lasts.
func TestShareRenew(t *testing.T) {
	const lease = 3 * time.Second
	ctx := limited(t)
	us := connect(t, "us")
	topic := create(ctx, t, us)
	meridian(t, "queue", "create", topic, topic, "--lease", lease.String(), "--region", "us")
	produce(ctx, t, us, numbered(topic, 0, 1)...)
	client := sharer(t, []string{topic}, kgo.ShareMaxRecords(1), kgo.ShareMaxRecordsStrict(), kgo.FetchMaxWait(100*time.Millisecond))
	record := read(ctx, t, client, 1)[0]
	say := func(status kgo.AckStatus) {
		record.Ack(status)
		if err := client.FlushAcks(ctx); err != nil {
			t.Fatal(err)
		}
	}
	other := sharer(t, []string{topic})
	for end := time.Now().Add(2 * lease); time.Now().Before(end); {
		say(kgo.AckRenew)
		moment, over := context.WithTimeout(ctx, lease/10)
		came := other.PollFetches(moment).NumRecords()
		over()
		if came > 0 {
			t.Fatal("another member was given the event")
		}
	}
	if left := time.Until(record.AcquisitionDeadline()); left <= 0 || left > lease {
		t.Errorf("it has the event for %v", left)
	}
	say(kgo.AckAccept)
	untilQueueHas(ctx, t, topic, 0, 0)
}

// Another region's events wait until a member reads their topic, and hold up no others meanwhile.
func TestShareRegions(t *testing.T) {
	const many = 10_000 // more than a queue reads ahead
	ctx := limited(t)
	us, eu := connect(t, "us"), connect(t, "eu")
	topic := create(ctx, t, us)
	untilThere(ctx, t, eu, topic)
	meridian(t, "queue", "create", topic, topic, "--region", "us")
	produce(ctx, t, eu, numbered(topic, 0, many)...)
	untilQueueHas(ctx, t, topic, many, 0)

	near := sharer(t, []string{topic})
	for round := range 2 {
		sent := numbered(topic, many+10*round, many+10*round+10)
		produce(ctx, t, us, sent...)
		if came := values(accept(ctx, t, near, 10)); !slices.Equal(came, values(sent)) {
			t.Errorf("%s came", came)
		}
	}
	untilQueueHas(ctx, t, topic, many, 0)
	both := sharer(t, []string{topic, "eu." + topic})
	if came := values(accept(ctx, t, both, many)); !slices.Equal(came, values(numbered(topic, 0, many))) {
		t.Error("other events came than those of eu")
	}
	untilQueueHas(ctx, t, topic, 0, 0)
}

// A role on one queue lets a client be that share group, and no other.
func TestSecureShare(t *testing.T) {
	ctx := limited(t)
	owner := connect(t, "us", secured(t, os.Getenv("MERIDIAN_API_KEY"))...)
	topic := create(ctx, t, owner)
	produce(ctx, t, owner, numbered(topic, 0, 10)...)
	file := t.TempDir() + "/bob.key"
	meridian(t, "api-key", "create", "user:bob@example.com", "--file", file)
	meridian(t, "grant", "create", "user:bob@example.com", "consumer", topic+"@"+topic)
	key, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	his := secured(t, strings.TrimSpace(string(key)))
	untilThere(ctx, t, connect(t, "us", his...), topic)
	accept(ctx, t, sharer(t, []string{topic}, his...), 10)
	other := connect(t, "us", append(his, kgo.ShareGroup("other"), kgo.ConsumeTopics(topic))...)
	refused(t, other.PollFetches(ctx).Err(), kerr.GroupAuthorizationFailed)
}
