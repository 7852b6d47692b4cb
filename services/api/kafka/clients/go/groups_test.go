// Tests of consumer groups with each rebalance protocol.

package clients

import (
	"context"
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Members share a topic, and each event is handled once, even while members join and leave.
func TestGroups(t *testing.T) {
	for name, options := range protocols {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := testContext(t)
			client := connect(t, "us")
			topic := createTopic(ctx, t, client)
			handled := make(chan *kgo.Record, 1000)
			first := join(t, "us", topic, []string{topic}, handled, options...)
			produce(ctx, t, client, numberedRecords(topic, 0, 100)...)
			second := join(t, "us", topic, []string{topic}, handled, options...)
			waitUntil(ctx, t, "they share the partitions", func() bool {
				return len(first.partitions(topic)) == 2 && len(second.partitions(topic)) == 2
			})
			produce(ctx, t, client, numberedRecords(topic, 100, 200)...)
			if found := collectHandled(ctx, t, handled, 200); !slices.Equal(found, values(numberedRecords(topic, 0, 200))) {
				t.Errorf("%v were handled", found)
			}
			awaitCommitted(ctx, t, client, topic)

			second.leave(t)
			waitUntil(ctx, t, "the first one has all", func() bool { return len(first.partitions(topic)) == 4 })
			produce(ctx, t, client, numberedRecords(topic, 200, 300)...)
			collectHandled(ctx, t, handled, 100)
			first.leave(t)
			awaitCommitted(ctx, t, client, topic)
			if len(handled) > 0 {
				t.Errorf("%d events came again", len(handled))
			}
		})
	}
}

// awaitCommitted waits until the group that is named after the topic has committed its end offsets.
func awaitCommitted(ctx context.Context, t *testing.T, client *kgo.Client, topic string) {
	t.Helper()
	admin := kadm.NewClient(client)
	ends, err := admin.ListEndOffsets(ctx, topic)
	if err != nil {
		t.Fatal(err)
	}
	waitUntil(ctx, t, "all is committed", func() bool {
		committed, err := admin.FetchOffsets(ctx, topic)
		if kerr.IsRetriable(err) {
			return false
		} else if err != nil {
			t.Fatal(err)
		}
		isDone := true
		ends.Each(func(end kadm.ListedOffset) {
			at, _ := committed.Lookup(topic, end.Partition)
			isDone = isDone && at.At == end.Offset
		})
		return isDone
	})
}

// A static member that restarts gets its partitions back, and the other member loses none.
func TestStaticMembers(t *testing.T) {
	for _, name := range []string{"cooperative", "server-side"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := testContext(t)
			client := connect(t, "us")
			topic := createTopic(ctx, t, client)
			handled := make(chan *kgo.Record, 1000)
			start := func(instance string) *member {
				return join(t, "us", topic, []string{topic}, handled, append([]kgo.Opt{kgo.InstanceID(instance)}, protocols[name]...)...)
			}
			first, second := start("billing-0"), start("billing-1")
			waitUntil(ctx, t, "they share the partitions", func() bool {
				return len(first.partitions(topic)) == 2 && len(second.partitions(topic)) == 2
			})
			before, lost := second.partitions(topic), first.revokedCount()
			second.leave(t)
			second = start("billing-1")
			waitUntil(ctx, t, "it has partitions again", func() bool { return len(second.partitions(topic)) > 0 })
			if after := second.partitions(topic); !slices.Equal(after, before) {
				t.Errorf("it has %v, and had %v", after, before)
			}
			produce(ctx, t, client, numberedRecords(topic, 0, 100)...)
			collectHandled(ctx, t, handled, 100)
			if first.revokedCount() != lost {
				t.Error("the other one had to give up something")
			}

			// Removing the stopped member explicitly reassigns its partitions.
			second.leave(t)
			left, err := kadm.NewClient(client).LeaveGroup(ctx, kadm.LeaveGroup(topic).InstanceIDs("billing-1"))
			if err != nil || left.Error() != nil {
				t.Fatalf("%+v %v", left, err)
			}
			waitUntil(ctx, t, "the first one has all", func() bool { return len(first.partitions(topic)) == 4 })
		})
	}
}
