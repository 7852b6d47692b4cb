package clients

import (
	"context"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// A topic is made, configured, grown, emptied and deleted.
func TestAdminTopics(t *testing.T) {
	ctx := limited(t)
	client := connect(t, "us", kgo.RecordPartitioner(kgo.ManualPartitioner()))
	admin := kadm.NewClient(client)
	topic := t.Name()
	made, err := admin.CreateTopic(ctx, 2, -1, map[string]*string{"retention.ms": kadm.StringPtr("3600000")}, topic)
	if err != nil || made.NumPartitions != 2 || made.ID == (kadm.TopicID{}) {
		t.Fatalf("%+v %v", made, err)
	}
	_, err = admin.CreateTopic(ctx, 2, -1, nil, topic)
	refused(t, err, kerr.TopicAlreadyExists)
	_, err = admin.CreateTopic(ctx, 2, -1, nil, "a/b")
	refused(t, err, kerr.InvalidTopicException)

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
		isOwn := config.Source == kmsg.ConfigSourceDynamicTopicConfig
		if isOwn != (config.Key == "retention.bytes") || isOwn && config.MaybeValue() != "1000000" {
			t.Errorf("%s is %s, from %v", config.Key, config.MaybeValue(), config.Source)
		}
	}

	if grown, err := admin.UpdatePartitions(ctx, 3, topic); err != nil || grown.Error() != nil {
		t.Errorf("%+v %v", grown, err)
	}
	until(ctx, t, "it has three partitions", func() bool {
		topics, err := admin.ListTopics(ctx)
		return err == nil && len(topics[topic].Partitions) == 3
	})
	// Batches go whole.
	produce(ctx, t, client, numbered(topic, 0, 4)...)
	produce(ctx, t, client, numbered(topic, 4, 10)...)
	var before kadm.Offsets
	before.AddOffset(topic, 0, 4, -1)
	if emptied, err := admin.DeleteRecords(ctx, before); err != nil || emptied.Error() != nil {
		t.Errorf("%+v %v", emptied, err)
	}
	until(ctx, t, "it begins at offset 4", func() bool {
		starts, err := admin.ListStartOffsets(ctx, topic)
		at, _ := starts.Lookup(topic, 0)
		return err == nil && at.Offset == 4
	})

	if _, err := admin.DeleteTopic(ctx, topic); err != nil {
		t.Error(err)
	}
	_, err = admin.DeleteTopic(ctx, topic)
	refused(t, err, kerr.UnknownTopicOrPartition)
}

// Tools see groups and their members, set them back, and delete them once nobody works for them.
func TestAdminGroups(t *testing.T) {
	ctx := limited(t)
	client := connect(t, "us", kgo.RecordPartitioner(kgo.ManualPartitioner()))
	admin := kadm.NewClient(client)
	topic := create(ctx, t, client)
	produce(ctx, t, client, numbered(topic, 0, 100)...)
	handled := make(chan *kgo.Record, 1000)
	member := join(t, "us", topic, []string{topic}, handled, kgo.InstanceID("billing-0"))
	gather(ctx, t, handled, 100)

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
	refused(t, err, kerr.NonEmptyGroup)
	var back kadm.Offsets
	back.Add(kadm.Offset{Topic: topic, Partition: 0, At: 90, LeaderEpoch: -1, Metadata: "once more"})
	if err := admin.CommitAllOffsets(ctx, topic, back); err == nil {
		t.Error("a group was set back under its members")
	}

	// A member with a name of its own is waited for, unless somebody says that it does not come back.
	member.leave(t)
	left, err := admin.LeaveGroup(ctx, kadm.LeaveGroup(topic).InstanceIDs("billing-0"))
	if err != nil || left.Error() != nil {
		t.Errorf("%+v %v", left, err)
	}
	back.AddOffset(topic, 1, 0, -1)
	if err := admin.CommitAllOffsets(ctx, topic, back); err != nil {
		t.Error(err)
	}
	at := committed(ctx, t, admin, topic)
	if at.At != 90 || at.Metadata != "once more" {
		t.Errorf("committed: %+v", at)
	}
	again := join(t, "us", topic, []string{topic}, handled)
	gather(ctx, t, handled, 10)
	again.leave(t)

	var only0 kadm.TopicsSet
	only0.Add(topic, 0)
	if gone, err := admin.DeleteOffsets(ctx, topic, only0); err != nil || gone.Error() != nil {
		t.Errorf("%+v %v", gone, err)
	}
	if at := committed(ctx, t, admin, topic); at.At != -1 {
		t.Errorf("still committed: %+v", at)
	}
	if _, err := admin.DeleteGroup(ctx, topic); err != nil {
		t.Error(err)
	}
	groups, err = admin.ListGroups(ctx)
	if _, isThere := groups[topic]; err != nil || isThere {
		t.Errorf("%+v %v", groups, err)
	}
}

// committed is where a group of its topic's name goes on in partition 0.
func committed(ctx context.Context, t *testing.T, admin *kadm.Client, topic string) kadm.OffsetResponse {
	t.Helper()
	all, err := admin.FetchOffsetsForTopics(ctx, topic, topic)
	if err != nil {
		t.Fatal(err)
	}
	at, _ := all.Lookup(topic, 0)
	return at
}

// The internal topic is listed as that, is empty, and stays as it is.
func TestInternalTopic(t *testing.T) {
	const topic = "__consumer_offsets"
	ctx := limited(t)
	client := connect(t, "us")
	admin := kadm.NewClient(client)
	if topics, err := admin.ListTopicsWithInternal(ctx); err != nil || !topics[topic].IsInternal {
		t.Errorf("%+v %v", topics[topic], err)
	}
	ends, err := admin.ListEndOffsets(ctx, topic)
	if end, isThere := ends.Lookup(topic, 0); err != nil || !isThere || end.Err != nil || end.Offset != 0 {
		t.Errorf("%+v %v", ends, err)
	}
	if configs, err := admin.DescribeTopicConfigs(ctx, topic); err != nil || len(configs) != 1 || configs[0].Err != nil {
		t.Errorf("%+v %v", configs, err)
	}
	refused(t, client.ProduceSync(ctx, &kgo.Record{Topic: topic}).FirstErr(), kerr.InvalidTopicException)
	deleted, _ := admin.DeleteTopic(ctx, topic)
	refused(t, deleted.Err, kerr.TopicAuthorizationFailed)
}
