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

// What is read is what was produced, however it was compressed and acknowledged.
func TestEvents(t *testing.T) {
	loose := []kgo.Opt{kgo.DisableIdempotentWrite(), kgo.RequiredAcks(kgo.LeaderAck())}
	for name, options := range map[string][]kgo.Opt{
		"plain":  {kgo.ProducerBatchCompression(kgo.NoCompression())},
		"gzip":   {kgo.ProducerBatchCompression(kgo.GzipCompression())},
		"snappy": {kgo.ProducerBatchCompression(kgo.SnappyCompression())},
		"lz4":    {kgo.ProducerBatchCompression(kgo.Lz4Compression())},
		"zstd":   {kgo.ProducerBatchCompression(kgo.ZstdCompression())},
		"loose":  loose,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := limited(t)
			producer := connect(t, "us", options...)
			topic := create(ctx, t, producer)
			records := numbered(topic, 0, 1000)
			for n, record := range records {
				record.Value = bytes.Repeat(record.Value, 100)
				record.Timestamp = time.UnixMilli(1_700_000_000_000 + int64(n))
				record.Headers = []kgo.RecordHeader{{Key: "a", Value: []byte("1")}, {Key: "a", Value: []byte{}}}
			}
			records[7].Key, records[8].Value = nil, nil
			produce(ctx, t, producer, records...)

			type place struct {
				partition int32
				offset    int64
			}
			found := map[place]*kgo.Record{}
			consumer := connect(t, "us", kgo.ConsumeTopics(topic), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()))
			for _, record := range read(ctx, t, consumer, len(records)) {
				found[place{record.Partition, record.Offset}] = record
			}
			for _, sent := range records {
				came := found[place{sent.Partition, sent.Offset}]
				if came == nil {
					t.Fatalf("nothing is at offset %d of partition %d", sent.Offset, sent.Partition)
				}
				isSame := bytes.Equal(came.Key, sent.Key) && (came.Key == nil) == (sent.Key == nil) &&
					bytes.Equal(came.Value, sent.Value) && (came.Value == nil) == (sent.Value == nil) &&
					came.Timestamp.Equal(sent.Timestamp) && reflect.DeepEqual(came.Headers, sent.Headers)
				if !isSame {
					t.Fatalf("%+v came for %+v", came, sent)
				}
			}
		})
	}
}

// A reader begins at a time, at the end, or at an offset in the middle of a batch.
func TestOffsets(t *testing.T) {
	ctx := limited(t)
	client := connect(t, "us", kgo.RecordPartitioner(kgo.ManualPartitioner()))
	topic := create(ctx, t, client)
	records := numbered(topic, 0, 100)
	for n, record := range records {
		record.Timestamp = time.UnixMilli(1_700_000_000_000 + 1000*int64(n))
	}
	produce(ctx, t, client, records...)

	admin := kadm.NewClient(client)
	since, err := admin.ListOffsetsAfterMilli(ctx, 1_700_000_041_500, topic)
	if err != nil {
		t.Fatal(err)
	}
	for partition, wanted := range []int64{42, 0, 0, 0} {
		if at, _ := since.Lookup(topic, int32(partition)); at.Err != nil || at.Offset != wanted {
			t.Errorf("partition %d: offset %d, %v", partition, at.Offset, at.Err)
		}
	}
	latest, err := admin.ListMaxTimestampOffsets(ctx, topic)
	if at, _ := latest.Lookup(topic, 0); err != nil || at.Offset != 99 || at.Timestamp != 1_700_000_099_000 {
		t.Errorf("the latest event: %+v %v", at, err)
	}

	for _, begin := range []struct {
		at    kgo.Offset
		first int
	}{
		{kgo.NewOffset().At(37), 37},
		{kgo.NewOffset().AfterMilli(1_700_000_041_500), 42},
		{kgo.NewOffset().AtEnd().Relative(-3), 97},
		// There is none such: it begins anew.
		{kgo.NewOffset().At(1000), 0},
	} {
		reader := connect(t, "us",
			kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: {0: begin.at}}), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()))
		if first := read(ctx, t, reader, 100-begin.first)[0]; string(first.Value) != fmt.Sprint(begin.first) {
			t.Errorf("from %v on event %s came first, and not %d", begin.at, first.Value, begin.first)
		}
		reader.Close()
	}
}

// A node dies under a producer: each event is there once, and those of a key are in their order.
func TestNodeDies(t *testing.T) {
	const count = 20_000
	ctx := limited(t)
	// Small batches, many of which are under way.
	client := connect(t, "us", kgo.ProducerBatchMaxBytes(4096))
	topic := create(ctx, t, client)
	partitions, err := kadm.NewClient(client).ListTopics(ctx, topic)
	if err != nil {
		t.Fatal(err)
	}
	leader := partitions[topic].Partitions[0].Leader

	for n, record := range numbered(topic, 0, count) {
		client.Produce(ctx, record, func(_ *kgo.Record, err error) {
			if err != nil {
				t.Errorf("event %d: %v", n, err)
			}
		})
		if n == count/4 {
			kill(ctx, t, int(leader))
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
	// It is started again, and the next test finds it.
	until(ctx, t, "the node is back", func() bool {
		_, err := client.Broker(int(leader)).Request(ctx, kmsg.NewPtrMetadataRequest())
		return err == nil
	})
}

// A node that was started again does what it is asked from its first answer on: admin clients do not ask twice.
func TestNodeIsBack(t *testing.T) {
	ctx := limited(t)
	client := connect(t, "us", kgo.RequestRetries(0))
	topic := create(ctx, t, client)
	partitions, err := kadm.NewClient(client).ListTopics(ctx, topic)
	if err != nil {
		t.Fatal(err)
	}
	node := int(partitions[topic].Partitions[0].Leader)
	kill(ctx, t, node)
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = []kmsg.CreateTopicsRequestTopic{{Topic: topic + "-again", NumPartitions: 1, ReplicationFactor: -1}}
	until(ctx, t, "the node is back", func() bool {
		answer, err := request.RequestWith(ctx, client.Broker(node))
		if err == nil && answer.Topics[0].ErrorCode != 0 {
			t.Errorf("%v: %s", kerr.ErrorForCode(answer.Topics[0].ErrorCode), *answer.Topics[0].ErrorMessage)
		}
		return err == nil
	})
}

// kill ends a node's process. A node that an earlier test killed answers clients shortly before `meridian dev` records its new process.
func kill(ctx context.Context, t *testing.T, node int) {
	t.Helper()
	until(ctx, t, "the node is killed", func() bool { return syscall.Kill(process(t, node), syscall.SIGKILL) == nil })
}

// process finds a node's process, in the file that `meridian dev` has written.
func process(t *testing.T, node int) int {
	t.Helper()
	var world struct {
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
	if err := json.Unmarshal(text, &world); err != nil {
		t.Fatal(err)
	}
	for _, region := range world.Regions {
		for _, known := range region.Nodes {
			if known.ID == node {
				return known.PID
			}
		}
	}
	t.Fatalf("there is no node %d", node)
	return 0
}

// What is not there is refused at once, and nothing is made by a mistyped name.
func TestRefusals(t *testing.T) {
	ctx := limited(t)
	client := connect(t, "us", kgo.AllowAutoTopicCreation(), kgo.UnknownTopicRetries(1))
	_, err := client.ProduceSync(ctx, &kgo.Record{Topic: "ordesr", Value: []byte("1")}).First()
	refused(t, err, kerr.UnknownTopicOrPartition)

	topic := create(ctx, t, client)
	long := &kgo.Record{Topic: topic, Value: []byte(strings.Repeat("x", 2<<20))}
	_, err = connect(t, "us", kgo.ProducerBatchMaxBytes(4<<20), kgo.ProducerBatchCompression(kgo.NoCompression())).ProduceSync(ctx, long).First()
	refused(t, err, kerr.MessageTooLarge)
}

// A topic takes events as large as its max.message.bytes, and the other region gives them to all its readers.
func TestLargeEvents(t *testing.T) {
	ctx := limited(t)
	producer := connect(t, "us", kgo.ProducerBatchMaxBytes(8<<20), kgo.ProducerBatchCompression(kgo.NoCompression()))
	topicOf := func(most string) string {
		topic := t.Name() + "-" + most
		if _, err := kadm.NewClient(producer).CreateTopic(ctx, 1, -1, map[string]*string{"max.message.bytes": &most}, topic); err != nil {
			t.Fatal(err)
		}
		return topic
	}
	// It is JSON, which `meridian consume` prints as it is.
	value := []byte(`"` + strings.Repeat("x", 5<<20) + `"`)
	topic := topicOf("10485760")
	produce(ctx, t, producer, &kgo.Record{Topic: topic, Value: value})

	untilThere(ctx, t, connect(t, "eu"), "us."+topic)
	if came := read(ctx, t, reader(t, "eu", "us."+topic, kgo.ReadCommitted()), 1)[0].Value; !bytes.Equal(came, value) {
		t.Errorf("other bytes came in eu: %d of them", len(came))
	}
	printed := meridian(t, "consume", topic, "--region", "eu", "--from", "start", "--limit", "1")
	if !strings.Contains(printed, string(value)) {
		t.Errorf("meridian consume prints %d bytes: %.200s", len(printed), printed)
	}

	for most, over := range map[string]int{"1000": 1000, "3000000": 3_000_000} {
		topic := topicOf(most)
		produce(ctx, t, producer, &kgo.Record{Topic: topic, Value: value[:over-100]})
		_, err := producer.ProduceSync(ctx, &kgo.Record{Topic: topic, Value: value[:over]}).First()
		refused(t, err, kerr.MessageTooLarge)
	}
}
