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

// While a transaction is open, Meridian's commands give what is before it, and say what they wait for.
func TestTransactionAndCommands(t *testing.T) {
	t.Parallel()
	ctx := limited(t)
	manual := kgo.RecordPartitioner(kgo.ManualPartitioner())
	client, producer := connect(t, "us", manual), transactional(t, manual)
	topic := create(ctx, t, client)
	// All in partition 0: two events of each key, 5 aborted ones at offset 20, their end at 25, 5 open ones at 26, and one behind these.
	produce(ctx, t, client, numbered(topic, 0, 20)...)
	begin(ctx, t, producer, numbered(topic, 20, 25))
	end(ctx, t, producer, kgo.TryAbort)
	begin(ctx, t, producer, numbered(topic, 30, 35))
	produce(ctx, t, client, numbered(topic, 40, 41)...)

	meridian(t, "queue", "create", topic, "jobs", "--region", "us")
	for offset, wanted := range map[string]string{
		"19": "waiting for a worker", "22": "was aborted", "25": "transaction marker", "27": "open transaction", "31": "open transaction",
	} {
		// The queue's node may be a moment behind.
		until(ctx, t, "queue why says of offset "+offset+": "+wanted, func() bool {
			said, _ := exec.CommandContext(ctx, os.Getenv("MERIDIAN_BIN"), "queue", "why", topic, "jobs", "0/us/"+offset, "--region", "us").Output()
			return strings.Contains(string(said), wanted)
		})
	}

	printed := func(text string, wanted []*kgo.Record) {
		t.Helper()
		if found := slices.Sorted(strings.FieldsSeq(text)); !slices.Equal(found, values(wanted)) {
			t.Errorf("meridian consume prints %v, and not %v", found, values(wanted))
		}
	}
	before := numbered(topic, 10, 20)
	printed(meridian(t, "consume", topic, "--region", "us", "--latest-by-key", "--until-caught-up", "--timeout", "20s"), before)

	var all bytes.Buffer
	waiting := exec.CommandContext(ctx, os.Getenv("MERIDIAN_BIN"), "consume", topic, "--region", "us", "--latest-by-key", "--until-latest")
	waiting.Stdout = &all
	said, err := waiting.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := waiting.Start(); err != nil {
		t.Fatal(err)
	}
	line, err := bufio.NewReader(said).ReadString('\n')
	if !strings.Contains(line, "an open transaction in partition 0 from us (first offset 26)") {
		t.Errorf("it says %q: %v", line, err)
	}
	end(ctx, t, producer, kgo.TryCommit)
	if err := waiting.Wait(); err != nil {
		t.Fatal(err)
	}
	printed(all.String(), slices.Concat(before, numbered(topic, 30, 35), numbered(topic, 40, 41)))
}
