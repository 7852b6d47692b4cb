package clients

import (
	"context"
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Members share a topic, and each event is handled once, also while members come and go.
func TestGroups(t *testing.T) {
	for name, options := range protocols {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := limited(t)
			client := connect(t, "us")
			topic := create(ctx, t, client)
			handled := make(chan *kgo.Record, 1000)
			first := join(t, "us", topic, []string{topic}, handled, options...)
			produce(ctx, t, client, numbered(topic, 0, 100)...)
			second := join(t, "us", topic, []string{topic}, handled, options...)
			until(ctx, t, "they share the partitions", func() bool {
				return len(first.partitions(topic)) == 2 && len(second.partitions(topic)) == 2
			})
			produce(ctx, t, client, numbered(topic, 100, 200)...)
			if found := gather(ctx, t, handled, 200); !slices.Equal(found, values(numbered(topic, 0, 200))) {
				t.Errorf("%v were handled", found)
			}
			checkDone(ctx, t, client, topic)

			second.leave(t)
			until(ctx, t, "the first one has all", func() bool { return len(first.partitions(topic)) == 4 })
			produce(ctx, t, client, numbered(topic, 200, 300)...)
			gather(ctx, t, handled, 100)
			first.leave(t)
			checkDone(ctx, t, client, topic)
			if len(handled) > 0 {
				t.Errorf("%d events came again", len(handled))
			}
		})
	}
}

// checkDone sees to it that the group of a topic's name has committed all of it.
func checkDone(ctx context.Context, t *testing.T, client *kgo.Client, topic string) {
	t.Helper()
	admin := kadm.NewClient(client)
	ends, err := admin.ListEndOffsets(ctx, topic)
	if err != nil {
		t.Fatal(err)
	}
	until(ctx, t, "all is committed", func() bool {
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

// A copy of a service that is started again under its name has its partitions back, and the other one does not notice.
func TestStaticMembers(t *testing.T) {
	for _, name := range []string{"cooperative", "server-side"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := limited(t)
			client := connect(t, "us")
			topic := create(ctx, t, client)
			handled := make(chan *kgo.Record, 1000)
			start := func(instance string) *member {
				return join(t, "us", topic, []string{topic}, handled, append([]kgo.Opt{kgo.InstanceID(instance)}, protocols[name]...)...)
			}
			first, second := start("billing-0"), start("billing-1")
			until(ctx, t, "they share the partitions", func() bool {
				return len(first.partitions(topic)) == 2 && len(second.partitions(topic)) == 2
			})
			had, lost := second.partitions(topic), first.hasLost()
			second.leave(t)
			second = start("billing-1")
			until(ctx, t, "it has partitions again", func() bool { return len(second.partitions(topic)) > 0 })
			if has := second.partitions(topic); !slices.Equal(has, had) {
				t.Errorf("it has %v, and had %v", has, had)
			}
			produce(ctx, t, client, numbered(topic, 0, 100)...)
			gather(ctx, t, handled, 100)
			if first.hasLost() != lost {
				t.Error("the other one had to give up something")
			}

			// Somebody says that it does not come back.
			second.leave(t)
			left, err := kadm.NewClient(client).LeaveGroup(ctx, kadm.LeaveGroup(topic).InstanceIDs("billing-1"))
			if err != nil || left.Error() != nil {
				t.Fatalf("%+v %v", left, err)
			}
			until(ctx, t, "the first one has all", func() bool { return len(first.partitions(topic)) == 4 })
		})
	}
}
