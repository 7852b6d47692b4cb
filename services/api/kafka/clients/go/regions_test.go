package clients

import (
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Both regions publish to a stream, and each reads what the other one does as a topic of its own, at the same offsets.
func TestRegions(t *testing.T) {
	ctx := limited(t)
	us, eu := connect(t, "us"), connect(t, "eu")
	topic := create(ctx, t, us)
	untilThere(ctx, t, eu, topic)
	sent := numbered(topic, 0, 100)
	produce(ctx, t, us, sent...)
	produce(ctx, t, eu, numbered(topic, 100, 150)...)

	reader := connect(t, "eu", kgo.ConsumeTopics(topic, "us."+topic), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()))
	type place struct {
		partition int32
		offset    int64
	}
	far, own := map[place]string{}, 0
	for _, record := range read(ctx, t, reader, 150) {
		if record.Topic == topic {
			own++
		} else {
			far[place{record.Partition, record.Offset}] = string(record.Value)
		}
	}
	if own != 50 {
		t.Errorf("%d events are from eu", own)
	}
	for _, record := range sent {
		if came := far[place{record.Partition, record.Offset}]; came != string(record.Value) {
			t.Errorf("at offset %d of partition %d there is %q in eu, and %q in us", record.Offset, record.Partition, came, record.Value)
		}
	}

	_, err := eu.ProduceSync(ctx, &kgo.Record{Topic: "us." + topic, Value: []byte("1")}).First()
	refused(t, err, kerr.InvalidTopicException)
	deleted, err := kadm.NewClient(eu).DeleteTopic(ctx, "us."+topic)
	if err == nil {
		t.Errorf("what us publishes was deleted in eu: %+v", deleted)
	}
}

// A service runs in one region and stands by in another. There it goes on where it was, also with what the first region has published since.
func TestServiceMoves(t *testing.T) {
	for name, options := range protocols {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := limited(t)
			us, eu := connect(t, "us"), connect(t, "eu")
			topic := create(ctx, t, us)
			untilThere(ctx, t, eu, topic)
			meridian(t, "group", "create", topic, topic, "--scope", "global", "--region", "us")

			handled := make(chan *kgo.Record, 1000)
			active := join(t, "us", topic, []string{topic, "eu." + topic}, handled, options...)
			produce(ctx, t, us, numbered(topic, 0, 100)...)
			produce(ctx, t, eu, numbered(topic, 100, 200)...)
			gather(ctx, t, handled, 200)
			next := join(t, "eu", topic, []string{topic, "us." + topic}, handled, options...)
			active.leave(t)
			produce(ctx, t, us, numbered(topic, 200, 250)...)
			produce(ctx, t, eu, numbered(topic, 250, 300)...)
			if found := gather(ctx, t, handled, 100); !slices.Equal(found, values(numbered(topic, 200, 300))) {
				t.Errorf("eu has handled %s", strings.Join(found, " "))
			}
			if has := len(next.partitions("us." + topic)); has != 4 {
				t.Errorf("it has %d partitions of us", has)
			}
			next.leave(t)
			if len(handled) > 0 {
				t.Errorf("%d events came again", len(handled))
			}
		})
	}
}
