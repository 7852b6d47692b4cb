// Tests of producing and consuming, including node failures and size limits.

package clients

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"reflect"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Consumed records equal the produced ones, for every compression codec and acks setting.
func TestEvents(t *testing.T) {
	leaderAcks := []kgo.Opt{kgo.DisableIdempotentWrite(), kgo.RequiredAcks(kgo.LeaderAck())}
	for name, options := range map[string][]kgo.Opt{
		"plain":  {kgo.ProducerBatchCompression(kgo.NoCompression())},
		"gzip":   {kgo.ProducerBatchCompression(kgo.GzipCompression())},
		"snappy": {kgo.ProducerBatchCompression(kgo.SnappyCompression())},
		"lz4":    {kgo.ProducerBatchCompression(kgo.Lz4Compression())},
		"zstd":   {kgo.ProducerBatchCompression(kgo.ZstdCompression())},
		"loose":  leaderAcks,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := testContext(t)
			producer := connect(t, "us", options...)
			topic := createTopic(ctx, t, producer)
			records := numberedRecords(topic, 0, 1000)
			for n, record := range records {
				record.Value = bytes.Repeat(record.Value, 100)
				record.Timestamp = time.UnixMilli(1_700_000_000_000 + int64(n))
				record.Headers = []kgo.RecordHeader{{Key: "a", Value: []byte("1")}, {Key: "a", Value: []byte{}}}
			}
			records[7].Key, records[8].Value = nil, nil
			produce(ctx, t, producer, records...)

			type position struct {
				partition int32
				offset    int64
			}
			found := map[position]*kgo.Record{}
			consumer := connect(t, "us", kgo.ConsumeTopics(topic), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()))
			for _, record := range read(ctx, t, consumer, len(records)) {
				found[position{record.Partition, record.Offset}] = record
			}
			for _, sent := range records {
				received := found[position{sent.Partition, sent.Offset}]
				if received == nil {
					t.Fatalf("nothing is at offset %d of partition %d", sent.Offset, sent.Partition)
				}
				isSame := bytes.Equal(received.Key, sent.Key) && (received.Key == nil) == (sent.Key == nil) &&
					bytes.Equal(received.Value, sent.Value) && (received.Value == nil) == (sent.Value == nil) &&
					received.Timestamp.Equal(sent.Timestamp) && reflect.DeepEqual(received.Headers, sent.Headers)
				if !isSame {
					t.Fatalf("%+v came for %+v", received, sent)
				}
			}
		})
	}
}

// A consumer can start at a time, relative to the end, or at an offset in the middle of a batch.
func TestOffsets(t *testing.T) {
	ctx := testContext(t)
	client := connect(t, "us", kgo.RecordPartitioner(kgo.ManualPartitioner()))
	topic := createTopic(ctx, t, client)
	records := numberedRecords(topic, 0, 100)
	for n, record := range records {
		record.Timestamp = time.UnixMilli(1_700_000_000_000 + 1000*int64(n))
	}
	produce(ctx, t, client, records...)

	admin := kadm.NewClient(client)
	since, err := admin.ListOffsetsAfterMilli(ctx, 1_700_000_041_500, topic)
	if err != nil {
		t.Fatal(err)
	}
	for partition, expected := range []int64{42, 0, 0, 0} {
		if at, _ := since.Lookup(topic, int32(partition)); at.Err != nil || at.Offset != expected {
			t.Errorf("partition %d: offset %d, %v", partition, at.Offset, at.Err)
		}
	}
	latest, err := admin.ListMaxTimestampOffsets(ctx, topic)
	if at, _ := latest.Lookup(topic, 0); err != nil || at.Offset != 99 || at.Timestamp != 1_700_000_099_000 {
		t.Errorf("the latest event: %+v %v", at, err)
	}

	for _, start := range []struct {
		at    kgo.Offset
		first int
	}{
		{kgo.NewOffset().At(37), 37},
		{kgo.NewOffset().AfterMilli(1_700_000_041_500), 42},
		{kgo.NewOffset().AtEnd().Relative(-3), 97},
		// This offset is out of range, so the consumer resets to the start.
		{kgo.NewOffset().At(1000), 0},
	} {
		reader := connect(t, "us",
			kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: {0: start.at}}), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()))
		if first := read(ctx, t, reader, 100-start.first)[0]; string(first.Value) != fmt.Sprint(start.first) {
			t.Errorf("from %v on event %s came first, and not %d", start.at, first.Value, start.first)
		}
		reader.Close()
	}
}

// If a node dies while a producer is sending, each event is stored once, in order for its key.
func TestNodeDies(t *testing.T) {
	const count = 20_000
	ctx := testContext(t)
	// Use small batches, so that many are in flight.
	client := connect(t, "us", kgo.ProducerBatchMaxBytes(4096))
	topic := createTopic(ctx, t, client)
	partitions, err := kadm.NewClient(client).ListTopics(ctx, topic)
	if err != nil {
		t.Fatal(err)
	}
	leader := partitions[topic].Partitions[0].Leader

	for n, record := range numberedRecords(topic, 0, count) {
		client.Produce(ctx, record, func(_ *kgo.Record, err error) {
			if err != nil {
				t.Errorf("event %d: %v", n, err)
			}
		})
		if n == count/4 {
			killNode(ctx, t, int(leader))
		}
		if n%100 == 0 {
			time.Sleep(5 * time.Millisecond)
		}
	}
	if err := client.Flush(ctx); err != nil {
		t.Fatal(err)
	}

	reader := connect(t, "us", kgo.ConsumeTopics(topic), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()))
	last := map[string]int{}
	for _, record := range read(ctx, t, reader, count) {
		var n int
		if _, err := fmt.Sscan(string(record.Value), &n); err != nil {
			t.Fatal(err)
		}
		before, isKnown := last[string(record.Key)]
		if isKnown && n != before+10 || !isKnown && n >= 10 {
			t.Fatalf("%s: %d came after %d", record.Key, n, before)
		}
		last[string(record.Key)] = n
	}
	// Wait for the node to restart, because the next test needs it.
	waitUntil(ctx, t, "the node is back", func() bool {
		_, err := client.Broker(int(leader)).Request(ctx, kmsg.NewPtrMetadataRequest())
		return err == nil
	})
}

// A restarted node must serve its very first request, because admin clients do not retry.
func TestNodeIsBack(t *testing.T) {
	ctx := testContext(t)
	client := connect(t, "us", kgo.RequestRetries(0))
	topic := createTopic(ctx, t, client)
	partitions, err := kadm.NewClient(client).ListTopics(ctx, topic)
	if err != nil {
		t.Fatal(err)
	}
	node := int(partitions[topic].Partitions[0].Leader)
	killNode(ctx, t, node)
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = []kmsg.CreateTopicsRequestTopic{{Topic: topic + "-again", NumPartitions: 1, ReplicationFactor: -1}}
	waitUntil(ctx, t, "the node is back", func() bool {
		response, err := request.RequestWith(ctx, client.Broker(node))
		if err == nil && response.Topics[0].ErrorCode != 0 {
			t.Errorf("%v: %s", kerr.ErrorForCode(response.Topics[0].ErrorCode), *response.Topics[0].ErrorMessage)
		}
		return err == nil
	})
}

// killNode kills a node's process. It retries because a restarted node serves clients shortly before `meridian dev` records its new PID.
func killNode(ctx context.Context, t *testing.T, node int) {
	t.Helper()
	waitUntil(ctx, t, "the node is killed", func() bool { return syscall.Kill(nodePID(t, node), syscall.SIGKILL) == nil })
}

// nodePID reads a node's process ID from the cluster file of `meridian dev`.
func nodePID(t *testing.T, node int) int {
	t.Helper()
	var cluster struct {
		Regions []struct {
			Nodes []struct {
				ID  int `json:"id"`
				PID int `json:"pid"`
			} `json:"nodes"`
		} `json:"regions"`
	}
	text, err := os.ReadFile(os.Getenv("MERIDIAN_CLUSTER"))
	if err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(text, &cluster); err != nil {
		t.Fatal(err)
	}
	for _, region := range cluster.Regions {
		for _, candidate := range region.Nodes {
			if candidate.ID == node {
				return candidate.PID
			}
		}
	}
	t.Fatalf("there is no node %d", node)
	return 0
}

// An unknown topic is rejected immediately and is not auto-created. An oversized record is rejected too.
func TestUnknownTopicAndOversizedRecord(t *testing.T) {
	ctx := testContext(t)
	client := connect(t, "us", kgo.AllowAutoTopicCreation(), kgo.UnknownTopicRetries(1))
	_, err := client.ProduceSync(ctx, &kgo.Record{Topic: "ordesr", Value: []byte("1")}).First()
	expectError(t, err, kerr.UnknownTopicOrPartition)

	topic := createTopic(ctx, t, client)
	long := &kgo.Record{Topic: topic, Value: []byte(strings.Repeat("x", 2<<20))}
	_, err = connect(t, "us", kgo.ProducerBatchMaxBytes(4<<20), kgo.ProducerBatchCompression(kgo.NoCompression())).ProduceSync(ctx, long).First()
	expectError(t, err, kerr.MessageTooLarge)
}

// A topic accepts events up to its max.message.bytes, and both Kafka and native consumers in the other region receive them.
func TestLargeEvents(t *testing.T) {
	ctx := testContext(t)
	producer := connect(t, "us", kgo.ProducerBatchMaxBytes(8<<20), kgo.ProducerBatchCompression(kgo.NoCompression()))
	topicOf := func(maxBytes string) string {
		topic := t.Name() + "-" + maxBytes
		if _, err := kadm.NewClient(producer).CreateTopic(ctx, 1, -1, map[string]*string{"max.message.bytes": &maxBytes}, topic); err != nil {
			t.Fatal(err)
		}
		return topic
	}
	// The value is JSON, which `meridian consume` prints unchanged.
	value := []byte(`"` + strings.Repeat("x", 5<<20) + `"`)
	topic := topicOf("10485760")
	produce(ctx, t, producer, &kgo.Record{Topic: topic, Value: value})

	awaitTopic(ctx, t, connect(t, "eu"), "us."+topic)
	if received := read(ctx, t, newConsumer(t, "eu", "us."+topic, kgo.ReadCommitted()), 1)[0].Value; !bytes.Equal(received, value) {
		t.Errorf("other bytes came in eu: %d of them", len(received))
	}
	printed := meridian(t, "consume", topic, "--region", "eu", "--from", "start", "--limit", "1")
	if !strings.Contains(printed, string(value)) {
		t.Errorf("meridian consume prints %d bytes: %.200s", len(printed), printed)
	}

	for maxBytes, limit := range map[string]int{"1000": 1000, "3000000": 3_000_000} {
		topic := topicOf(maxBytes)
		produce(ctx, t, producer, &kgo.Record{Topic: topic, Value: value[:limit-100]})
		_, err := producer.ProduceSync(ctx, &kgo.Record{Topic: topic, Value: value[:limit]}).First()
		expectError(t, err, kerr.MessageTooLarge)
	}
}
