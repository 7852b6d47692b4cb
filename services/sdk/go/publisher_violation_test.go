package meridian

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"testing"
	"time"
)

// Only the invalid events fail, also while partitions are added. The others are stored once, and in order for each key.
func TestViolationFailsOnlyItsEvent(t *testing.T) {
	const count, keys = 2000, 7
	for seed := range uint64(4) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			node, random := newReliableNode(2, ""), rand.New(rand.NewPCG(seed, 0))
			node.addPartitionsAfter = 10 + 30*int(seed)
			publisher := newTestPublisher(t, node, PublisherOptions{BatchBytes: 200 << seed})
			deliveries, isInvalid, valid := make([]Delivery, count), make([]bool, count), 0
			for n := range deliveries {
				event := Event{Key: fmt.Append(nil, n%keys), Value: []byte(invalidValue)}
				if isInvalid[n] = random.IntN(10) == 0; !isInvalid[n] {
					event.Value = fmt.Append(nil, n)
					valid++
				}
				var err error
				if deliveries[n], err = publisher.Send(t.Context(), event); err != nil {
					t.Fatal(err)
				}
			}
			acks := map[int]Ack{}
			for n, delivery := range deliveries {
				ack, err := delivery.Wait(t.Context())
				var failed *PublishError
				if isInvalid[n] != (err != nil) || err != nil && (!errors.As(err, &failed) || failed.MayBeStored || ReasonOf(err) != ReasonBadBatch) {
					t.Fatalf("event %d (invalid: %t): %v", n, isInvalid[n], err)
				}
				if err == nil {
					acks[n] = ack
				}
			}
			if err := publisher.Close(t.Context()); err != nil || node.stored() != valid {
				t.Fatalf("%d of %d valid events are stored: %v", node.stored(), valid, err)
			}
			if !publisher.memory.TryAcquire(defaultMemoryBytes) {
				t.Error("memory was not released")
			}
			node.mu.Lock()
			defer node.mu.Unlock()
			for n, ack := range acks {
				if event := node.lanes[ack.Lane.Partition].events[ack.Offset]; string(event.Value) != fmt.Sprint(n) {
					t.Fatalf("event %d was acknowledged at the position of %s", n, event.Value)
				}
			}
			for partition, lane := range node.lanes {
				last := map[string]int{}
				for _, event := range lane.events {
					n, _ := strconv.Atoi(string(event.Value))
					if before, isKnown := last[string(event.Key)]; isKnown && n <= before {
						t.Fatalf("partition %d: %d came after %d", partition, n, before)
					}
					last[string(event.Key)] = n
				}
			}
		})
	}
}

// A publisher whose events are all invalid does not send a request for each of them, and remains usable.
func TestManyViolationsFailTogether(t *testing.T) {
	const count = 50_000
	node := newReliableNode(1, "")
	publisher := newTestPublisher(t, node, PublisherOptions{})
	// Queue all events before the sender can take the first.
	publisher.mu.Lock()
	for range count {
		event := Event{Value: []byte(invalidValue)}
		publisher.memory.TryAcquire(costOf(&event))
		if _, _, err := publisher.push(time.Now(), &event, costOf(&event)); err != nil {
			t.Error(err)
		}
	}
	publisher.mu.Unlock()
	publisher.wakeSender()
	if err := publisher.Flush(t.Context()); ReasonOf(err) != ReasonBadBatch {
		t.Errorf("Flush returned %v, want BAD_BATCH", err)
	}
	node.mu.Lock()
	if node.batches > maxInFlightBatches*(maxConsecutiveViolations+1) {
		t.Errorf("the node received %d batches", node.batches)
	}
	node.mu.Unlock()
	if _, err := publisher.Publish(t.Context(), Event{Value: []byte("valid")}); err != nil || node.stored() != 1 {
		t.Errorf("%d events are stored: %v", node.stored(), err)
	}
}
