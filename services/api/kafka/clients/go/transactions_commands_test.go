package clients

import (
	"bufio"
	"bytes"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
)

// While a transaction is open, the CLI returns the events before it, and reports that it is waiting for the transaction.
func TestTransactionAndCommands(t *testing.T) {
	t.Parallel()
	ctx := testContext(t)
	manual := kgo.RecordPartitioner(kgo.ManualPartitioner())
	client, producer := connect(t, "us", manual), transactionalProducer(t, manual)
	topic := createTopic(ctx, t, client)
	// Partition 0 gets two events for each key, 5 aborted events at offset 20, their marker at 25, 5 uncommitted events at 26, and one more
	// event.
	produce(ctx, t, client, numberedRecords(topic, 0, 20)...)
	beginTransaction(ctx, t, producer, numberedRecords(topic, 20, 25))
	endTransaction(ctx, t, producer, kgo.TryAbort)
	beginTransaction(ctx, t, producer, numberedRecords(topic, 30, 35))
	produce(ctx, t, client, numberedRecords(topic, 40, 41)...)

	meridian(t, "queue", "create", topic, "jobs", "--region", "us")
	for offset, expected := range map[string]string{
		"19": "waiting for a worker", "22": "was aborted", "25": "transaction marker", "27": "open transaction", "31": "open transaction",
	} {
		// The queue's node may lag briefly.
		waitUntil(ctx, t, "queue why says of offset "+offset+": "+expected, func() bool {
			output, _ := exec.CommandContext(ctx, os.Getenv("MERIDIAN_BIN"), "queue", "why", topic, "jobs", "0/us/"+offset, "--region", "us").Output()
			return strings.Contains(string(output), expected)
		})
	}

	expectPrinted := func(text string, expected []*kgo.Record) {
		t.Helper()
		if found := slices.Sorted(strings.FieldsSeq(text)); !slices.Equal(found, values(expected)) {
			t.Errorf("meridian consume prints %v, and not %v", found, values(expected))
		}
	}
	before := numberedRecords(topic, 10, 20)
	expectPrinted(meridian(t, "consume", topic, "--region", "us", "--latest-by-key", "--until-caught-up", "--timeout", "20s"), before)

	var all bytes.Buffer
	waiting := exec.CommandContext(ctx, os.Getenv("MERIDIAN_BIN"), "consume", topic, "--region", "us", "--latest-by-key", "--until-latest")
	waiting.Stdout = &all
	output, err := waiting.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := waiting.Start(); err != nil {
		t.Fatal(err)
	}
	line, err := bufio.NewReader(output).ReadString('\n')
	if !strings.Contains(line, "an open transaction in partition 0 from us (first offset 26)") {
		t.Errorf("it says %q: %v", line, err)
	}
	endTransaction(ctx, t, producer, kgo.TryCommit)
	if err := waiting.Wait(); err != nil {
		t.Fatal(err)
	}
	expectPrinted(all.String(), slices.Concat(before, numberedRecords(topic, 30, 35), numberedRecords(topic, 40, 41)))
}
