package meridian

import (
	"testing"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func TestStallsReflectLastReport(t *testing.T) {
	consumer := &Consumer{stalls: &stallReporter{}}
	consumer.stalls.report([]*meridianv1.StalledTransaction{{Lane: &meridianv1.Lane{Partition: 3}, First: 7, Message: "open"}})
	stalled := consumer.StalledTransactions()
	if len(stalled) != 1 || stalled[0].Lane.Partition != 3 || stalled[0].Offset != 7 {
		t.Fatalf("got %v, want the transaction at offset 7 of partition 3", stalled)
	}
	consumer.stalls.report(nil)
	if stalled := consumer.StalledTransactions(); len(stalled) != 0 {
		t.Fatalf("got %v, want none", stalled)
	}
}
