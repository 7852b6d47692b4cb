package meridian

import (
	"log/slog"
	"slices"
	"sync"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// StalledTransaction is an open Kafka transaction that blocks a consumer because the transaction's region is unreachable. Later events of
// the lane are delayed until the region recovers or an operator skips the transaction.
type StalledTransaction struct {
	Lane Lane
	// Offset is the offset at which the consumer is blocked.
	Offset uint64
	// Message describes the stall and its remedy.
	Message string
}

// stallReporter holds the stalled transactions that a node last reported.
type stallReporter struct {
	mu      sync.Mutex
	stalled []StalledTransaction
}

// report replaces the list, and logs each new entry once.
func (r *stallReporter) report(reported []*meridianv1.StalledTransaction) {
	r.mu.Lock()
	defer r.mu.Unlock()
	var stalled []StalledTransaction
	for _, row := range reported {
		transaction := StalledTransaction{Lane: laneOf(row.GetLane()), Offset: row.GetFirst(), Message: row.GetMessage()}
		if !slices.Contains(r.stalled, transaction) {
			slog.Warn("consumer is blocked by a stalled transaction", "reason", transaction.Message)
		}
		stalled = append(stalled, transaction)
	}
	r.stalled = stalled
}

// reportMark reports a mark's stalled transactions, and logs its warning.
func (r *stallReporter) reportMark(mark *meridianv1.Mark) {
	r.report(mark.GetStalled())
	if warning := mark.GetWarning(); warning != "" {
		slog.Warn(warning)
	}
}

func (r *stallReporter) current() []StalledTransaction {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.stalled)
}

// StalledTransactions returns the transactions that block this consumer, as of its last read. It is safe for concurrent use.
func (c *Consumer) StalledTransactions() []StalledTransaction { return c.stalls.current() }

// StalledTransactions returns the transactions that block this member's partitions, as of its last read. It is safe for concurrent use.
func (g *GroupConsumer) StalledTransactions() []StalledTransaction { return g.stalls.current() }
