// Tests of Kafka transactions.

package clients

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// transactionalProducer creates a producer whose transactional ID is the test's name.
func transactionalProducer(t *testing.T, options ...kgo.Opt) *kgo.Client {
	t.Helper()
	return connect(t, "us", append(options, kgo.TransactionalID(t.Name()))...)
}

// beginTransaction begins a transaction and produces the records in it.
func beginTransaction(ctx context.Context, t *testing.T, client *kgo.Client, records []*kgo.Record) {
	t.Helper()
	if err := client.BeginTransaction(); err != nil {
		t.Fatal(err)
	}
	produce(ctx, t, client, records...)
}

func endTransaction(ctx context.Context, t *testing.T, client *kgo.Client, outcome kgo.TransactionEndTry) {
	t.Helper()
	if err := client.EndTransaction(ctx, outcome); err != nil {
		t.Fatal(err)
	}
}

// newConsumer creates a consumer that reads a topic from its start.
func newConsumer(t *testing.T, region, topic string, isolation kgo.IsolationLevel) *kgo.Client {
	t.Helper()
	return connect(t, region, kgo.ConsumeTopics(topic), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()), kgo.FetchIsolationLevel(isolation))
}

// expectRecords checks that the consumer's next records are exactly the expected ones, in any order.
func expectRecords(ctx context.Context, t *testing.T, reader *kgo.Client, expected []*kgo.Record) {
	t.Helper()
	if found := values(read(ctx, t, reader, len(expected))); !slices.Equal(found, values(expected)) {
		t.Errorf("%v came, and not %v", found, values(expected))
	}
}

// expectFenced checks that err reports a fenced producer.
func expectFenced(t *testing.T, err error) {
	t.Helper()
	if !errors.Is(err, kerr.ProducerFenced) && !errors.Is(err, kerr.InvalidProducerEpoch) {
		t.Errorf("%v, and not that it is fenced", err)
	}
}

// The second of three transactions is aborted. In both regions, only read_uncommitted consumers see its records.
func TestTransactions(t *testing.T) {
	t.Parallel()
	ctx := testContext(t)
	producer := transactionalProducer(t)
	topic := createTopic(ctx, t, producer)
	for n, outcome := range []kgo.TransactionEndTry{kgo.TryCommit, kgo.TryAbort, kgo.TryCommit} {
		beginTransaction(ctx, t, producer, numberedRecords(topic, 20*n, 20*n+20))
		endTransaction(ctx, t, producer, outcome)
	}

	committed := append(numberedRecords(topic, 0, 20), numberedRecords(topic, 40, 60)...)
	for region, name := range map[string]string{"us": topic, "eu": "us." + topic} {
		awaitTopic(ctx, t, connect(t, region), name)
		expectRecords(ctx, t, newConsumer(t, region, name, kgo.ReadCommitted()), committed)
		expectRecords(ctx, t, newConsumer(t, region, name, kgo.ReadUncommitted()), numberedRecords(topic, 0, 60))

		printed := strings.Fields(meridian(t, "consume", topic, "--region", region, "--from", "start", "--limit", "40"))
		if slices.Sort(printed); !slices.Equal(printed, values(committed)) {
			t.Errorf("meridian consume prints %v in %s", printed, region)
		}
	}
}

// An open transaction blocks later records for read_committed consumers until it commits.
func TestTransactionIsOpen(t *testing.T) {
	t.Parallel()
	ctx := testContext(t)
	client, producer := connect(t, "us"), transactionalProducer(t)
	topic := createTopic(ctx, t, client)
	produce(ctx, t, client, numberedRecords(topic, 0, 10)...)
	beginTransaction(ctx, t, producer, numberedRecords(topic, 10, 20))
	produce(ctx, t, client, numberedRecords(topic, 20, 30)...)

	committedReader := newConsumer(t, "us", topic, kgo.ReadCommitted())
	expectRecords(ctx, t, committedReader, numberedRecords(topic, 0, 10))
	expectRecords(ctx, t, newConsumer(t, "us", topic, kgo.ReadUncommitted()), numberedRecords(topic, 0, 30))
	stable, err := kadm.NewClient(client).ListCommittedOffsets(ctx, topic)
	var before int64
	stable.Each(func(end kadm.ListedOffset) { before += end.Offset })
	if err != nil || before != 10 {
		t.Errorf("%d events are before what is open: %v", before, err)
	}
	pollCtx, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
	defer cancel()
	if early := committedReader.PollFetches(pollCtx).Records(); len(early) > 0 {
		t.Fatalf("%v came before the commit", values(early))
	}

	endTransaction(ctx, t, producer, kgo.TryCommit)
	expectRecords(ctx, t, committedReader, numberedRecords(topic, 10, 30))
}

// A service produces records and commits its offsets atomically. After an abort, its input is redelivered.
func TestTransactionCommitsOffsets(t *testing.T) {
	for _, name := range []string{"cooperative", "server-side"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := testContext(t)
			client := connect(t, "us", kgo.RecordPartitioner(kgo.ManualPartitioner()))
			admin := kadm.NewClient(client)
			topic := createTopic(ctx, t, client)
			copies := topic + "-copies"
			if _, err := admin.CreateTopic(ctx, 2, -1, nil, copies); err != nil {
				t.Fatal(err)
			}
			produce(ctx, t, client, numberedRecords(topic, 0, 20)...)

			session, err := kgo.NewGroupTransactSession(clientOptions(t, "us", append([]kgo.Opt{
				kgo.TransactionalID(topic), kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
			}, protocols[name]...)...)...)
			if err != nil {
				t.Fatal(err)
			}
			defer session.Close()
			for _, round := range []struct {
				outcome  kgo.TransactionEndTry
				position int64
			}{{kgo.TryAbort, -1}, {kgo.TryCommit, 20}} {
				expectRecords(ctx, t, session.Client(), numberedRecords(topic, 0, 20))
				if err := session.Begin(); err != nil {
					t.Fatal(err)
				}
				produce(ctx, t, session.Client(), numberedRecords(copies, 0, 20)...)
				if isCommitted, err := session.End(ctx, round.outcome); err != nil || isCommitted != bool(round.outcome) {
					t.Fatalf("committed: %v, %v", isCommitted, err)
				}
				// As in Kafka, a commit is acknowledged once it is decided, and applied shortly afterwards.
				if at := committedOffset(kadm.RequireStable(ctx), t, admin, topic); at.At != round.position {
					t.Errorf("the group is at %d, and not at %d", at.At, round.position)
				}
			}
			expectRecords(ctx, t, newConsumer(t, "us", copies, kgo.ReadCommitted()), numberedRecords(copies, 0, 20))
		})
	}
}

// A second producer with the same transactional ID aborts the first one's transaction, and fences it.
func TestTransactionIsFenced(t *testing.T) {
	t.Parallel()
	ctx := testContext(t)
	first, second := transactionalProducer(t), transactionalProducer(t)
	topic := createTopic(ctx, t, first)
	beginTransaction(ctx, t, first, numberedRecords(topic, 0, 10))
	beginTransaction(ctx, t, second, numberedRecords(topic, 10, 20))
	expectFenced(t, first.EndTransaction(ctx, kgo.TryCommit))
	endTransaction(ctx, t, second, kgo.TryCommit)
	expectRecords(ctx, t, newConsumer(t, "us", topic, kgo.ReadCommitted()), numberedRecords(topic, 10, 20))
}

// A transaction that times out is aborted, which unblocks consumers.
func TestTransactionIsLeftOpen(t *testing.T) {
	t.Parallel()
	ctx := testContext(t)
	client, producer := connect(t, "us"), transactionalProducer(t, kgo.TransactionTimeout(3*time.Second))
	topic := createTopic(ctx, t, client)
	beginTransaction(ctx, t, producer, numberedRecords(topic, 0, 10))
	produce(ctx, t, client, numberedRecords(topic, 10, 20)...)
	expectRecords(ctx, t, newConsumer(t, "us", topic, kgo.ReadCommitted()), numberedRecords(topic, 10, 20))
	expectFenced(t, producer.EndTransaction(ctx, kgo.TryCommit))
}
