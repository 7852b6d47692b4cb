package clients

import (
	"os"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Offsets that a transaction has left behind the copies are no copies: an import that comes again goes on with the next event.
func TestImportGoesOnBehindTransactions(t *testing.T) {
	t.Parallel()
	ctx := limited(t)
	manual := kgo.RecordPartitioner(kgo.ManualPartitioner())
	client, producer := connect(t, "us", manual), transactional(t, manual)
	topic := create(ctx, t, client)
	copied := topic + "-copy"
	run := func() {
		meridian(t, "import", "kafka", "--bootstrap-server", os.Getenv("KAFKA_US"), "--region", "us", "--topic", topic,
			"--rename", topic+"="+copied, "--no-groups", "--until-caught-up")
	}
	produce(ctx, t, client, numbered(topic, 0, 3)...)
	run()
	untilThere(ctx, t, producer, copied)
	// In a partition with copies, and in one without.
	own := numbered(copied, 100, 102)
	own[1].Partition = 1
	begin(ctx, t, producer, own)
	end(ctx, t, producer, kgo.TryCommit)
	begin(ctx, t, producer, numbered(copied, 200, 205))
	end(ctx, t, producer, kgo.TryAbort)
	later := numbered(topic, 3, 9)
	later[5].Partition = 1
	produce(ctx, t, client, later...)
	run()
	gets(ctx, t, reader(t, "us", copied, kgo.ReadCommitted()), append(numbered(topic, 0, 9), own...))
}
