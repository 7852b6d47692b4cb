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

// protocols are the ways in which members of a group share the work.
var protocols = map[string][]kgo.Opt{
	"eager":       {kgo.Balancers(kgo.RangeBalancer())},
	"cooperative": {kgo.Balancers(kgo.CooperativeStickyBalancer())},
	// KIP-848.
	"server-side": {kgo.Balancers(kgo.StickyBalancer()), kgo.ServerSideBalancer()},
}

// member reads as a group, and commits each batch that it has handled before it lets go of partitions.
type member struct {
	client *kgo.Client
	stop   context.CancelFunc
	ended  chan error

	lock sync.Mutex
	// What it has, by topic.
	has map[string]map[int32]bool
	// How often something was taken from it.
	taken int
}

// join lets a member begin, which hands on what it reads.
func join(t *testing.T, region, group string, topics []string, handled chan<- *kgo.Record, options ...kgo.Opt) *member {
	t.Helper()
	member := &member{ended: make(chan error, 1), has: map[string]map[int32]bool{}}
	change := func(has bool) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, changed map[string][]int32) { member.change(changed, has) }
	}
	options = append([]kgo.Opt{
		kgo.ConsumerGroup(group), kgo.ConsumeTopics(topics...), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
		kgo.DisableAutoCommit(), kgo.BlockRebalanceOnPoll(), kgo.HeartbeatInterval(200 * time.Millisecond),
		kgo.OnPartitionsAssigned(change(true)), kgo.OnPartitionsRevoked(change(false)), kgo.OnPartitionsLost(change(false)),
	}, options...)
	member.client = connect(t, region, options...)
	ctx, stop := context.WithCancel(t.Context())
	member.stop = stop
	go func() { member.ended <- member.work(ctx, handled) }()
	// Else the client would wait for it for ever.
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
		// Also if it was told to end meanwhile.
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

func (m *member) change(changed map[string][]int32, has bool) {
	m.lock.Lock()
	defer m.lock.Unlock()
	for topic, partitions := range changed {
		if m.has[topic] == nil {
			m.has[topic] = map[int32]bool{}
		}
		for _, partition := range partitions {
			if has {
				m.has[topic][partition] = true
			} else {
				delete(m.has[topic], partition)
				m.taken++
			}
		}
	}
}

// partitions are those that it has of a topic.
func (m *member) partitions(topic string) []int32 {
	m.lock.Lock()
	defer m.lock.Unlock()
	return slices.Sorted(maps.Keys(m.has[topic]))
}

func (m *member) hasLost() int {
	m.lock.Lock()
	defer m.lock.Unlock()
	return m.taken
}

// leave ends a member, after all that it has handled is committed. A second time it does nothing.
func (m *member) leave(t *testing.T) {
	t.Helper()
	m.stop()
	if err := <-m.ended; err != nil && !errors.Is(err, context.Canceled) {
		t.Errorf("a member ended: %v", err)
	}
	m.ended <- nil
	m.client.CloseAllowingRebalance()
}

// gather takes what members have handled until there are so many, and checks that nothing came twice.
func gather(ctx context.Context, t *testing.T, handled <-chan *kgo.Record, count int) []string {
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
