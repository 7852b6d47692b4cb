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

// transactional opens a producer whose transactional id is the test's name.
func transactional(t *testing.T, options ...kgo.Opt) *kgo.Client {
	t.Helper()
	return connect(t, "us", append(options, kgo.TransactionalID(t.Name()))...)
}

// begin opens a transaction, and has these records stored in it.
func begin(ctx context.Context, t *testing.T, client *kgo.Client, records []*kgo.Record) {
	t.Helper()
	if err := client.BeginTransaction(); err != nil {
		t.Fatal(err)
	}
	produce(ctx, t, client, records...)
}

func end(ctx context.Context, t *testing.T, client *kgo.Client, how kgo.TransactionEndTry) {
	t.Helper()
	if err := client.EndTransaction(ctx, how); err != nil {
		t.Fatal(err)
	}
}

// reader reads a topic from its start.
func reader(t *testing.T, region, topic string, isolation kgo.IsolationLevel) *kgo.Client {
	t.Helper()
	return connect(t, region, kgo.ConsumeTopics(topic), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()), kgo.FetchIsolationLevel(isolation))
}

// gets checks that a reader is given these records next, and no others among them.
func gets(ctx context.Context, t *testing.T, reader *kgo.Client, wanted []*kgo.Record) {
	t.Helper()
	if found := values(read(ctx, t, reader, len(wanted))); !slices.Equal(found, values(wanted)) {
		t.Errorf("%v came, and not %v", found, values(wanted))
	}
}

// fenced checks that a producer is told that its time is over.
func fenced(t *testing.T, err error) {
	t.Helper()
	if !errors.Is(err, kerr.ProducerFenced) && !errors.Is(err, kerr.InvalidProducerEpoch) {
		t.Errorf("%v, and not that it is fenced", err)
	}
}

// Of three transactions the second one is aborted. Only who asks for it reads that one, in either region.
func TestTransactions(t *testing.T) {
	t.Parallel()
	ctx := limited(t)
	producer := transactional(t)
	topic := create(ctx, t, producer)
	for n, how := range []kgo.TransactionEndTry{kgo.TryCommit, kgo.TryAbort, kgo.TryCommit} {
		begin(ctx, t, producer, numbered(topic, 20*n, 20*n+20))
		end(ctx, t, producer, how)
	}

	kept := append(numbered(topic, 0, 20), numbered(topic, 40, 60)...)
	for region, name := range map[string]string{"us": topic, "eu": "us." + topic} {
		untilThere(ctx, t, connect(t, region), name)
		gets(ctx, t, reader(t, region, name, kgo.ReadCommitted()), kept)
		gets(ctx, t, reader(t, region, name, kgo.ReadUncommitted()), numbered(topic, 0, 60))

		printed := strings.Fields(meridian(t, "consume", topic, "--region", region, "--from", "start", "--limit", "40"))
		if slices.Sort(printed); !slices.Equal(printed, values(kept)) {
			t.Errorf("meridian consume prints %v in %s", printed, region)
		}
	}
}

// An open transaction holds up what comes behind it, until it is committed.
func TestTransactionIsOpen(t *testing.T) {
	t.Parallel()
	ctx := limited(t)
	client, producer := connect(t, "us"), transactional(t)
	topic := create(ctx, t, client)
	produce(ctx, t, client, numbered(topic, 0, 10)...)
	begin(ctx, t, producer, numbered(topic, 10, 20))
	produce(ctx, t, client, numbered(topic, 20, 30)...)

	careful := reader(t, "us", topic, kgo.ReadCommitted())
	gets(ctx, t, careful, numbered(topic, 0, 10))
	gets(ctx, t, reader(t, "us", topic, kgo.ReadUncommitted()), numbered(topic, 0, 30))
	stable, err := kadm.NewClient(client).ListCommittedOffsets(ctx, topic)
	var before int64
	stable.Each(func(end kadm.ListedOffset) { before += end.Offset })
	if err != nil || before != 10 {
		t.Errorf("%d events are before what is open: %v", before, err)
	}
	moment, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
	defer cancel()
	if early := careful.PollFetches(moment).Records(); len(early) > 0 {
		t.Fatalf("%v came before the commit", values(early))
	}

	end(ctx, t, producer, kgo.TryCommit)
	gets(ctx, t, careful, numbered(topic, 10, 30))
}

// A service reads, publishes and commits its position as one. What it has aborted it is given again.
func TestTransactionHasPositions(t *testing.T) {
	for _, name := range []string{"cooperative", "server-side"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := limited(t)
			client := connect(t, "us", kgo.RecordPartitioner(kgo.ManualPartitioner()))
			admin := kadm.NewClient(client)
			topic := create(ctx, t, client)
			copies := topic + "-copies"
			if _, err := admin.CreateTopic(ctx, 2, -1, nil, copies); err != nil {
				t.Fatal(err)
			}
			produce(ctx, t, client, numbered(topic, 0, 20)...)

			session, err := kgo.NewGroupTransactSession(settings(t, "us", append([]kgo.Opt{
				kgo.TransactionalID(topic), kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
			}, protocols[name]...)...)...)
			if err != nil {
				t.Fatal(err)
			}
			defer session.Close()
			for _, round := range []struct {
				how      kgo.TransactionEndTry
				position int64
			}{{kgo.TryAbort, -1}, {kgo.TryCommit, 20}} {
				gets(ctx, t, session.Client(), numbered(topic, 0, 20))
				if err := session.Begin(); err != nil {
					t.Fatal(err)
				}
				produce(ctx, t, session.Client(), numbered(copies, 0, 20)...)
				if isCommitted, err := session.End(ctx, round.how); err != nil || isCommitted != bool(round.how) {
					t.Fatalf("committed: %v, %v", isCommitted, err)
				}
				// As in Kafka, a commit is answered once it is decided, and carried out a moment later.
				if at := committed(kadm.RequireStable(ctx), t, admin, topic); at.At != round.position {
					t.Errorf("the group is at %d, and not at %d", at.At, round.position)
				}
			}
			gets(ctx, t, reader(t, "us", copies, kgo.ReadCommitted()), numbered(copies, 0, 20))
		})
	}
}

// A second producer with the same transactional id ends what the first one has open, and that one can do nothing more.
func TestTransactionIsFenced(t *testing.T) {
	t.Parallel()
	ctx := limited(t)
	first, second := transactional(t), transactional(t)
	topic := create(ctx, t, first)
	begin(ctx, t, first, numbered(topic, 0, 10))
	begin(ctx, t, second, numbered(topic, 10, 20))
	fenced(t, first.EndTransaction(ctx, kgo.TryCommit))
	end(ctx, t, second, kgo.TryCommit)
	gets(ctx, t, reader(t, "us", topic, kgo.ReadCommitted()), numbered(topic, 10, 20))
}

// A transaction that is left open is aborted when its time is over, and readers go on.
func TestTransactionIsLeftOpen(t *testing.T) {
	t.Parallel()
	ctx := limited(t)
	client, producer := connect(t, "us"), transactional(t, kgo.TransactionTimeout(3*time.Second))
	topic := create(ctx, t, client)
	begin(ctx, t, producer, numbered(topic, 0, 10))
	produce(ctx, t, client, numbered(topic, 10, 20)...)
	gets(ctx, t, reader(t, "us", topic, kgo.ReadCommitted()), numbered(topic, 10, 20))
	fenced(t, producer.EndTransaction(ctx, kgo.TryCommit))
}
