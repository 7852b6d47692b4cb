// Tests of the admin APIs for topics and groups.

package clients

import (
	"context"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Creates, configures, adds partitions to, trims and deletes a topic.
func TestAdminTopics(t *testing.T) {
	ctx := testContext(t)
	client := connect(t, "us", kgo.RecordPartitioner(kgo.ManualPartitioner()))
	admin := kadm.NewClient(client)
	topic := t.Name()
	created, err := admin.CreateTopic(ctx, 2, -1, map[string]*string{"retention.ms": kadm.StringPtr("3600000")}, topic)
	if err != nil || created.NumPartitions != 2 || created.ID == (kadm.TopicID{}) {
		t.Fatalf("%+v %v", created, err)
	}
	_, err = admin.CreateTopic(ctx, 2, -1, nil, topic)
	expectError(t, err, kerr.TopicAlreadyExists)
	_, err = admin.CreateTopic(ctx, 2, -1, nil, "a/b")
	expectError(t, err, kerr.InvalidTopicException)

	changed, err := admin.AlterTopicConfigs(ctx, []kadm.AlterConfig{
		{Op: kadm.SetConfig, Name: "retention.bytes", Value: kadm.StringPtr("1000000")},
		{Op: kadm.DeleteConfig, Name: "retention.ms"},
	}, topic)
	if err != nil || changed[0].Err != nil {
		t.Errorf("%+v %v", changed, err)
	}
	configs, err := admin.DescribeTopicConfigs(ctx, topic)
	if err != nil {
		t.Fatal(err)
	}
	for _, config := range configs[0].Configs {
		isOverride := config.Source == kmsg.ConfigSourceDynamicTopicConfig
		if isOverride != (config.Key == "retention.bytes") || isOverride && config.MaybeValue() != "1000000" {
			t.Errorf("%s is %s, from %v", config.Key, config.MaybeValue(), config.Source)
		}
	}

	if updated, err := admin.UpdatePartitions(ctx, 3, topic); err != nil || updated.Error() != nil {
		t.Errorf("%+v %v", updated, err)
	}
	waitUntil(ctx, t, "it has three partitions", func() bool {
		topics, err := admin.ListTopics(ctx)
		return err == nil && len(topics[topic].Partitions) == 3
	})
	// DeleteRecords removes whole batches, so end a batch at offset 4.
	produce(ctx, t, client, numberedRecords(topic, 0, 4)...)
	produce(ctx, t, client, numberedRecords(topic, 4, 10)...)
	var before kadm.Offsets
	before.AddOffset(topic, 0, 4, -1)
	if trimmed, err := admin.DeleteRecords(ctx, before); err != nil || trimmed.Error() != nil {
		t.Errorf("%+v %v", trimmed, err)
	}
	waitUntil(ctx, t, "it begins at offset 4", func() bool {
		starts, err := admin.ListStartOffsets(ctx, topic)
		at, _ := starts.Lookup(topic, 0)
		return err == nil && at.Offset == 4
	})

	if _, err := admin.DeleteTopic(ctx, topic); err != nil {
		t.Error(err)
	}
	_, err = admin.DeleteTopic(ctx, topic)
	expectError(t, err, kerr.UnknownTopicOrPartition)
}

// An admin client can list and describe a group, and can reset or delete it once it has no members.
func TestAdminGroups(t *testing.T) {
	ctx := testContext(t)
	client := connect(t, "us", kgo.RecordPartitioner(kgo.ManualPartitioner()))
	admin := kadm.NewClient(client)
	topic := createTopic(ctx, t, client)
	produce(ctx, t, client, numberedRecords(topic, 0, 100)...)
	handled := make(chan *kgo.Record, 1000)
	member := join(t, "us", topic, []string{topic}, handled, kgo.InstanceID("billing-0"))
	collectHandled(ctx, t, handled, 100)

	groups, err := admin.ListGroups(ctx)
	if err != nil || groups[topic].State != "Stable" || groups[topic].ProtocolType != "consumer" {
		t.Errorf("%+v %v", groups, err)
	}
	described, err := admin.DescribeGroups(ctx, topic)
	if err != nil || len(described[topic].Members) != 1 {
		t.Fatalf("%+v %v", described, err)
	}
	only := described[topic].Members[0]
	assigned, _ := only.Assigned.AsConsumer()
	if *only.InstanceID != "billing-0" || len(assigned.Topics) != 1 || len(assigned.Topics[0].Partitions) != 4 {
		t.Errorf("%+v has %+v", only, assigned)
	}
	_, err = admin.DeleteGroup(ctx, topic)
	expectError(t, err, kerr.NonEmptyGroup)
	var rewound kadm.Offsets
	rewound.Add(kadm.Offset{Topic: topic, Partition: 0, At: 90, LeaderEpoch: -1, Metadata: "once more"})
	if err := admin.CommitAllOffsets(ctx, topic, rewound); err == nil {
		t.Error("a group was set back under its members")
	}

	// A static member stays in the group after it stops, until it is removed explicitly.
	member.leave(t)
	left, err := admin.LeaveGroup(ctx, kadm.LeaveGroup(topic).InstanceIDs("billing-0"))
	if err != nil || left.Error() != nil {
		t.Errorf("%+v %v", left, err)
	}
	rewound.AddOffset(topic, 1, 0, -1)
	if err := admin.CommitAllOffsets(ctx, topic, rewound); err != nil {
		t.Error(err)
	}
	at := committedOffset(ctx, t, admin, topic)
	if at.At != 90 || at.Metadata != "once more" {
		t.Errorf("committed: %+v", at)
	}
	again := join(t, "us", topic, []string{topic}, handled)
	collectHandled(ctx, t, handled, 10)
	again.leave(t)

	var partitionZero kadm.TopicsSet
	partitionZero.Add(topic, 0)
	if deleted, err := admin.DeleteOffsets(ctx, topic, partitionZero); err != nil || deleted.Error() != nil {
		t.Errorf("%+v %v", deleted, err)
	}
	if at := committedOffset(ctx, t, admin, topic); at.At != -1 {
		t.Errorf("still committed: %+v", at)
	}
	if _, err := admin.DeleteGroup(ctx, topic); err != nil {
		t.Error(err)
	}
	groups, err = admin.ListGroups(ctx)
	if _, exists := groups[topic]; err != nil || exists {
		t.Errorf("%+v %v", groups, err)
	}
}

// committedOffset returns the offset in partition 0 of the group that is named after the topic.
func committedOffset(ctx context.Context, t *testing.T, admin *kadm.Client, topic string) kadm.OffsetResponse {
	t.Helper()
	all, err := admin.FetchOffsetsForTopics(ctx, topic, topic)
	if err != nil {
		t.Fatal(err)
	}
	at, _ := all.Lookup(topic, 0)
	return at
}

// __consumer_offsets is listed as internal, is empty, and cannot be written to or deleted.
func TestInternalTopic(t *testing.T) {
	const topic = "__consumer_offsets"
	ctx := testContext(t)
	client := connect(t, "us")
	admin := kadm.NewClient(client)
	if topics, err := admin.ListTopicsWithInternal(ctx); err != nil || !topics[topic].IsInternal {
		t.Errorf("%+v %v", topics[topic], err)
	}
	ends, err := admin.ListEndOffsets(ctx, topic)
	if end, exists := ends.Lookup(topic, 0); err != nil || !exists || end.Err != nil || end.Offset != 0 {
		t.Errorf("%+v %v", ends, err)
	}
	if configs, err := admin.DescribeTopicConfigs(ctx, topic); err != nil || len(configs) != 1 || configs[0].Err != nil {
		t.Errorf("%+v %v", configs, err)
	}
	expectError(t, client.ProduceSync(ctx, &kgo.Record{Topic: topic}).FirstErr(), kerr.InvalidTopicException)
	deleted, _ := admin.DeleteTopic(ctx, topic)
	expectError(t, deleted.Err, kerr.TopicAuthorizationFailed)
}
