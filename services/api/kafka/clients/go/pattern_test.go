package clients

import (
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// The coordinator resolves a regex subscription, including other regions' topics, and follows topic creations and deletions.
func TestPatterns(t *testing.T) {
	ctx := testContext(t)
	client := connect(t, "us")
	admin := kadm.NewClient(client)
	first := createTopic(ctx, t, client)
	const pattern = `^(eu\.)?TestPatterns(-\d+)?$`
	handled := make(chan *kgo.Record, 100)
	member := join(t, "us", first, []string{pattern}, handled, append([]kgo.Opt{kgo.ConsumeRegex()}, protocols["server-side"]...)...)
	produce(ctx, t, client, numberedRecords(first, 0, 10)...)
	collectHandled(ctx, t, handled, 10)

	isAssigned := func(topics ...string) func() bool {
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
	waitUntil(ctx, t, "it has the new topic", isAssigned(first, later, "eu."+first, "eu."+later))
	if _, err := admin.DeleteTopic(ctx, later); err != nil {
		t.Fatal(err)
	}
	waitUntil(ctx, t, "it has it no more", isAssigned(first, "eu."+first))
	member.leave(t)
}
