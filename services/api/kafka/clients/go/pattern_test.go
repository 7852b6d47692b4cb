package clients

import (
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// The coordinator finds the topics of a pattern, those of other regions too, and notices those that come and go.
func TestPatterns(t *testing.T) {
	ctx := limited(t)
	client := connect(t, "us")
	admin := kadm.NewClient(client)
	first := create(ctx, t, client)
	const pattern = `^(eu\.)?TestPatterns(-\d+)?$`
	handled := make(chan *kgo.Record, 100)
	member := join(t, "us", first, []string{pattern}, handled, append([]kgo.Opt{kgo.ConsumeRegex()}, protocols["server-side"]...)...)
	produce(ctx, t, client, numbered(first, 0, 10)...)
	gather(ctx, t, handled, 10)

	has := func(topics ...string) func() bool {
		return func() bool {
			groups, err := admin.DescribeConsumerGroups(ctx, first)
			members := groups[first].Members
			if err != nil || len(members) != 1 {
				t.Fatalf("%v: %v", groups, err)
			}
			if members[0].SubscribedTopicRegex == nil {
				t.Fatal("the client has evaluated the pattern itself")
			}
			found := members[0].Assignment.Topics()
			slices.Sort(found)
			return slices.Equal(found, topics)
		}
	}
	later := first + "-2"
	if _, err := admin.CreateTopics(ctx, 1, -1, nil, later, first+"-other"); err != nil {
		t.Fatal(err)
	}
	until(ctx, t, "it has the new topic", has(first, later, "eu."+first, "eu."+later))
	if _, err := admin.DeleteTopic(ctx, later); err != nil {
		t.Fatal(err)
	}
	until(ctx, t, "it has it no more", has(first, "eu."+first))
	member.leave(t)
}
