package clients

import (
	"os"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Offsets that transactions use in the target topic do not count as imported records, so a repeated import resumes with the next event.
func TestImportResumesAfterTransactions(t *testing.T) {
	t.Parallel()
	ctx := testContext(t)
	manual := kgo.RecordPartitioner(kgo.ManualPartitioner())
	client, producer := connect(t, "us", manual), transactionalProducer(t, manual)
	topic := createTopic(ctx, t, client)
	copied := topic + "-copy"
	run := func() {
		meridian(t, "import", "kafka", "--bootstrap-server", os.Getenv("KAFKA_US"), "--region", "us", "--topic", topic,
			"--rename", topic+"="+copied, "--no-groups", "--until-caught-up")
	}
	produce(ctx, t, client, numberedRecords(topic, 0, 3)...)
	run()
	awaitTopic(ctx, t, producer, copied)
	// Write to one partition with imported records, and to one without.
	direct := numberedRecords(copied, 100, 102)
	direct[1].Partition = 1
	beginTransaction(ctx, t, producer, direct)
	endTransaction(ctx, t, producer, kgo.TryCommit)
	beginTransaction(ctx, t, producer, numberedRecords(copied, 200, 205))
	endTransaction(ctx, t, producer, kgo.TryAbort)
	later := numberedRecords(topic, 3, 9)
	later[5].Partition = 1
	produce(ctx, t, client, later...)
	run()
	expectRecords(ctx, t, newConsumer(t, "us", copied, kgo.ReadCommitted()), append(numberedRecords(topic, 0, 9), direct...))
}
