// A consumer group member for use in tests.

package clients

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// protocols has the client options for each rebalance protocol.
var protocols = map[string][]kgo.Opt{
	"eager":       {kgo.Balancers(kgo.RangeBalancer())},
	"cooperative": {kgo.Balancers(kgo.CooperativeStickyBalancer())},
	// KIP-848.
	"server-side": {kgo.Balancers(kgo.StickyBalancer()), kgo.ServerSideBalancer()},
}

// member is a group consumer that commits each handled batch before it releases partitions.
type member struct {
	client *kgo.Client
	stop   context.CancelFunc
	exited chan error

	lock sync.Mutex
	// Currently assigned partitions, by topic.
	assigned map[string]map[int32]bool
	// Number of partitions that were revoked or lost so far.
	revoked int
}

// join starts a group member that sends the records it consumes to handled.
func join(t *testing.T, region, group string, topics []string, handled chan<- *kgo.Record, options ...kgo.Opt) *member {
	t.Helper()
	member := &member{exited: make(chan error, 1), assigned: map[string]map[int32]bool{}}
	change := func(isAssigned bool) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, changed map[string][]int32) { member.change(changed, isAssigned) }
	}
	options = append([]kgo.Opt{
		kgo.ConsumerGroup(group), kgo.ConsumeTopics(topics...), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
		kgo.DisableAutoCommit(), kgo.BlockRebalanceOnPoll(), kgo.HeartbeatInterval(200 * time.Millisecond),
		kgo.OnPartitionsAssigned(change(true)), kgo.OnPartitionsRevoked(change(false)), kgo.OnPartitionsLost(change(false)),
	}, options...)
	member.client = connect(t, region, options...)
	ctx, stop := context.WithCancel(t.Context())
	member.stop = stop
	go func() { member.exited <- member.work(ctx, handled) }()
	// Without this, closing the client would wait for the member forever.
	t.Cleanup(func() { member.leave(t) })
	return member
}

func (m *member) work(ctx context.Context, handled chan<- *kgo.Record) error {
	for {
		fetches := m.client.PollFetches(ctx)
		records := fetches.Records()
		for _, record := range records {
			handled <- record
		}
		// Commit even if ctx has been cancelled.
		if err := m.client.CommitRecords(context.Background(), records...); err != nil {
			return err
		}
		m.client.AllowRebalance()
		if ctx.Err() != nil {
			return nil
		}
		if err := fetches.Err(); err != nil {
			return err
		}
	}
}

func (m *member) change(changed map[string][]int32, isAssigned bool) {
	m.lock.Lock()
	defer m.lock.Unlock()
	for topic, partitions := range changed {
		if m.assigned[topic] == nil {
			m.assigned[topic] = map[int32]bool{}
		}
		for _, partition := range partitions {
			if isAssigned {
				m.assigned[topic][partition] = true
			} else {
				delete(m.assigned[topic], partition)
				m.revoked++
			}
		}
	}
}

// partitions returns the member's assigned partitions of a topic, sorted.
func (m *member) partitions(topic string) []int32 {
	m.lock.Lock()
	defer m.lock.Unlock()
	return slices.Sorted(maps.Keys(m.assigned[topic]))
}

func (m *member) revokedCount() int {
	m.lock.Lock()
	defer m.lock.Unlock()
	return m.revoked
}

// leave stops the member after it has committed all handled records. It is idempotent.
func (m *member) leave(t *testing.T) {
	t.Helper()
	m.stop()
	if err := <-m.exited; err != nil && !errors.Is(err, context.Canceled) {
		t.Errorf("a member ended: %v", err)
	}
	m.exited <- nil
	m.client.CloseAllowingRebalance()
}

// collectHandled receives count records from handled, checks for duplicates, and returns the sorted values.
func collectHandled(ctx context.Context, t *testing.T, handled <-chan *kgo.Record, count int) []string {
	t.Helper()
	seen := map[string]bool{}
	for len(seen) < count {
		select {
		case record := <-handled:
			if seen[string(record.Value)] {
				t.Errorf("%s came twice, the second time from %s/%d", record.Value, record.Topic, record.Partition)
			}
			seen[string(record.Value)] = true
		case <-ctx.Done():
			t.Fatalf("%d events of %d were handled", len(seen), count)
		}
	}
	return slices.Sorted(maps.Keys(seen))
}
