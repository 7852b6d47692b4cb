package clients

import (
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Both regions publish to a stream. Each reads the other's events as a separate topic, at the same offsets.
func TestRegions(t *testing.T) {
	ctx := testContext(t)
	us, eu := connect(t, "us"), connect(t, "eu")
	topic := createTopic(ctx, t, us)
	awaitTopic(ctx, t, eu, topic)
	sent := numberedRecords(topic, 0, 100)
	produce(ctx, t, us, sent...)
	produce(ctx, t, eu, numberedRecords(topic, 100, 150)...)

	reader := connect(t, "eu", kgo.ConsumeTopics(topic, "us."+topic), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()))
	type position struct {
		partition int32
		offset    int64
	}
	mirrored, local := map[position]string{}, 0
	for _, record := range read(ctx, t, reader, 150) {
		if record.Topic == topic {
			local++
		} else {
			mirrored[position{record.Partition, record.Offset}] = string(record.Value)
		}
	}
	if local != 50 {
		t.Errorf("%d events are from eu", local)
	}
	for _, record := range sent {
		if received := mirrored[position{record.Partition, record.Offset}]; received != string(record.Value) {
			t.Errorf("at offset %d of partition %d there is %q in eu, and %q in us", record.Offset, record.Partition, received, record.Value)
		}
	}

	_, err := eu.ProduceSync(ctx, &kgo.Record{Topic: "us." + topic, Value: []byte("1")}).First()
	expectError(t, err, kerr.InvalidTopicException)
	deleted, err := kadm.NewClient(eu).DeleteTopic(ctx, "us."+topic)
	if err == nil {
		t.Errorf("what us publishes was deleted in eu: %+v", deleted)
	}
}

// A consumer that stores its own offsets reads us.TOPIC in us, and continues under the same name in eu.
func TestOwnOffsetsMoveBetweenRegions(t *testing.T) {
	ctx := testContext(t)
	us := connect(t, "us")
	topic := createTopic(ctx, t, us)
	alias := "us." + topic
	start := kgo.NewOffset().At(0)
	offsets := map[int32]kgo.Offset{0: start, 1: start, 2: start, 3: start}
	produce(ctx, t, us, numberedRecords(topic, 0, 100)...)
	for _, record := range read(ctx, t, newConsumer(t, "us", alias, kgo.ReadUncommitted()), 100) {
		offsets[record.Partition] = kgo.NewOffset().At(record.Offset + 1)
	}
	produce(ctx, t, us, numberedRecords(topic, 100, 150)...)

	// Wait for the mirror, because franz-go moves a start offset back to the end of a partition that is shorter.
	awaitTopic(ctx, t, connect(t, "eu"), alias)
	read(ctx, t, newConsumer(t, "eu", "us-v1."+topic, kgo.ReadUncommitted()), 150)
	moved := connect(t, "eu", kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{alias: offsets}))
	expectRecords(ctx, t, moved, numberedRecords(topic, 100, 150))

	pattern := `^((us|eu)(-v[0-9]+)?\.)?` + topic + `$`
	reader := connect(t, "us", kgo.ConsumeRegex(), kgo.ConsumeTopics(pattern), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()))
	expectRecords(ctx, t, reader, numberedRecords(topic, 0, 150))
	listed, err := kadm.NewClient(reader).ListTopics(ctx)
	if err != nil || listed.Has(alias) || listed.Has("us-v1."+topic) {
		t.Errorf("expected a topic list without aliases, got %v, %v", listed.Names(), err)
	}

	_, err = us.ProduceSync(ctx, &kgo.Record{Topic: alias, Value: []byte("1")}).First()
	expectError(t, err, kerr.InvalidTopicException)
}

// A global group fails over to a standby member in another region. That member resumes at the committed positions, and also gets the
// first region's later events.
func TestGlobalGroupFailover(t *testing.T) {
	for name, options := range protocols {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := testContext(t)
			us, eu := connect(t, "us"), connect(t, "eu")
			topic := createTopic(ctx, t, us)
			awaitTopic(ctx, t, eu, topic)
			meridian(t, "group", "create", topic, topic, "--scope", "global", "--region", "us")

			handled := make(chan *kgo.Record, 1000)
			active := join(t, "us", topic, []string{topic, "eu." + topic}, handled, options...)
			produce(ctx, t, us, numberedRecords(topic, 0, 100)...)
			produce(ctx, t, eu, numberedRecords(topic, 100, 200)...)
			collectHandled(ctx, t, handled, 200)
			standby := join(t, "eu", topic, []string{topic, "us." + topic}, handled, options...)
			active.leave(t)
			produce(ctx, t, us, numberedRecords(topic, 200, 250)...)
			produce(ctx, t, eu, numberedRecords(topic, 250, 300)...)
			if found := collectHandled(ctx, t, handled, 100); !slices.Equal(found, values(numberedRecords(topic, 200, 300))) {
				t.Errorf("eu has handled %s", strings.Join(found, " "))
			}
			if count := len(standby.partitions("us." + topic)); count != 4 {
				t.Errorf("it has %d partitions of us", count)
			}
			standby.leave(t)
			if len(handled) > 0 {
				t.Errorf("%d events came again", len(handled))
			}
		})
	}
}
