package clients

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// The coordinator of a service's transactions and group dies during a transaction. Each input must appear in the output exactly once.
func TestNodeDiesInTransaction(t *testing.T) {
	const count, partitions = 400, 4
	ctx := testContext(t)
	client := connect(t, "us", kgo.RecordPartitioner(kgo.ManualPartitioner()))
	admin := kadm.NewClient(client)
	topic := createTopic(ctx, t, client)
	copies := topic + "-copies"
	if _, err := admin.CreateTopic(ctx, partitions, -1, nil, copies); err != nil {
		t.Fatal(err)
	}
	inputs := numberedRecords(topic, 0, count)
	for n, record := range inputs {
		record.Partition = int32(n % partitions)
	}
	produce(ctx, t, client, inputs...)

	node, group := sharedCoordinator(ctx, t, admin, topic)
	killOnce := sync.OnceFunc(func() { killNode(ctx, t, int(node)) })
	written := 0
	service := copier{from: topic, to: copies, group: group, inputs: count, onWrite: func(records int) {
		if written += records; written >= count/4 {
			killOnce()
		}
	}}
	// Restart the service after each error, as a supervisor would.
	waitUntil(ctx, t, "all is copied", func() bool {
		err := service.run(ctx, t, admin)
		if err != nil {
			t.Logf("the service restarts: %v", err)
		}
		return err == nil
	})
	waitUntil(ctx, t, "the node is back", func() bool {
		_, err := client.Broker(int(node)).Request(ctx, kmsg.NewPtrMetadataRequest())
		return err == nil
	})

	// Append a sentinel to each partition. A duplicate would be read in place of a sentinel.
	last := numberedRecords(copies, count, count+partitions)
	for n, record := range last {
		record.Partition = int32(n)
	}
	produce(ctx, t, client, last...)
	expectRecords(ctx, t, newConsumer(t, "us", copies, kgo.ReadCommitted()), numberedRecords(copies, 0, count+partitions))
}

// sharedCoordinator returns the coordinator of a transactional ID, and a group that has the same coordinator.
func sharedCoordinator(ctx context.Context, t *testing.T, admin *kadm.Client, id string) (node int32, group string) {
	t.Helper()
	tried := 0
	waitUntil(ctx, t, "a group has the coordinator of transactions", func() bool {
		tried++
		group = fmt.Sprint(id, "-", tried)
		first, second := admin.FindTxnCoordinators(ctx, id)[id], admin.FindGroupCoordinators(ctx, group)[group]
		node = first.NodeID
		return first.Err == nil && second.Err == nil && second.NodeID == node
	})
	return node, group
}

// copier is a service that copies a topic in transactions. Its transactional ID is the source topic's name.
type copier struct {
	from, to, group string
	inputs          int64
	// onWrite is called in each transaction, once its records are stored.
	onWrite func(records int)
}

// run copies records until the group has committed all inputs, or the client fails.
func (c copier) run(ctx context.Context, t *testing.T, admin *kadm.Client) error {
	session, err := kgo.NewGroupTransactSession(clientOptions(t, "us",
		kgo.TransactionalID(c.from), kgo.ConsumerGroup(c.group), kgo.ConsumeTopics(c.from), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
		kgo.HeartbeatInterval(200*time.Millisecond), kgo.SessionTimeout(6*time.Second), kgo.FetchMaxWait(200*time.Millisecond),
		kgo.RetryBackoffFn(func(int) time.Duration { return 250 * time.Millisecond }),
	)...)
	if err != nil {
		t.Fatal(err)
	}
	defer session.Close()
	// Initialising the producer aborts the previous run's open transaction, which would otherwise block the group's offset fetch.
	if _, _, err := session.Client().ProducerID(ctx); err != nil {
		return err
	}
	for ctx.Err() == nil {
		pollCtx, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
		// Poll errors are ignored: a member that was removed from the group rejoins by itself.
		records := session.PollRecords(pollCtx, 40).Records()
		cancel()
		if len(records) == 0 {
			if c.isDone(ctx, admin) {
				return nil
			}
		} else if err := c.transact(ctx, session, records); err != nil {
			return err
		}
	}
	return ctx.Err()
}

func (c copier) transact(ctx context.Context, session *kgo.GroupTransactSession, records []*kgo.Record) error {
	if err := session.Begin(); err != nil {
		return err
	}
	var copies []*kgo.Record
	for _, record := range records {
		copies = append(copies, &kgo.Record{Topic: c.to, Key: record.Key, Value: record.Value})
	}
	if err := session.ProduceSync(ctx, copies...).FirstErr(); err != nil {
		return err
	}
	c.onWrite(len(copies))
	// After UNKNOWN_MEMBER_ID the session aborts without an error, and these inputs are redelivered.
	_, err := session.End(ctx, kgo.TryCommit)
	return err
}

func (c copier) isDone(ctx context.Context, admin *kadm.Client) bool {
	positions, err := admin.FetchOffsets(ctx, c.group)
	var handled int64
	positions.Each(func(position kadm.OffsetResponse) { handled += max(position.At, 0) })
	return err == nil && handled == c.inputs
}
