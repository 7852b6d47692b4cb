// Publishers of each kind. They send short bursts, and record the outcome of every event in the model.

package model

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	meridian "meridian.internal/meridian.git/services/sdk/go"
)

const (
	// Tombstones have no value, so every event carries its id in this header.
	idHeader      = "id"
	keysPerWriter = 12
	burstInterval = 200 * time.Millisecond
)

type writer struct {
	*scenario
	name   string
	region *region
	random *rand.Rand
	// The highest partition count that the region has reported to a Kafka writer.
	knownPartitions uint32
}

// bursts calls publish until the context ends or publish fails.
func (w *writer) sendBursts(ctx context.Context, sharesKeys bool, publish func([]*event) error) error {
	for ctx.Err() == nil {
		burst := make([]*event, 1+w.random.IntN(5))
		for i := range burst {
			owner := w.name
			if sharesKeys && w.random.IntN(3) == 0 {
				owner = "shared"
			}
			burst[i] = w.model.newEvent(w.name, fmt.Sprint(owner, "-", w.random.IntN(keysPerWriter)), w.random.IntN(6) == 0)
		}
		if err := publish(burst); err != nil {
			return err
		}
		// Each restore and the final readers process every event, so more rounds must not add events.
		time.Sleep(burstInterval * time.Duration(*rounds))
	}
	return nil
}

func (w *writer) grpc(ctx context.Context, client *meridian.Client) error {
	publisher, err := client.NewPublisher(ctx, stream, meridian.PublisherOptions{})
	if err != nil {
		return err
	}
	defer publisher.Close(ctx)
	return w.sendBursts(ctx, true, func(burst []*event) (err error) {
		deliveries := make([]meridian.Delivery, len(burst))
		for i, e := range burst {
			headers := []meridian.Header{{Key: idHeader, Value: []byte(strconv.Itoa(e.id))}}
			if deliveries[i], err = publisher.Send(ctx, meridian.Event{Key: []byte(e.key), Value: e.value(), Headers: headers}); err != nil {
				return err
			}
		}
		for i, e := range burst {
			ack, err := deliveries[i].Wait(ctx)
			var failure *meridian.PublishError
			w.model.update(func() {
				if err == nil {
					e.outcome, e.lane, e.offset, e.hlc = acknowledged, w.laneOf(ack.Lane), ack.Offset, ack.HLC
				} else if errors.As(err, &failure) && !failure.MayBeStored {
					e.outcome = rejected
				}
			})
		}
		return nil
	})
}

func (w *writer) kafka(ctx context.Context) error {
	client, err := kafkaClient(w.region, kgo.RecordPartitioner(kgo.ManualPartitioner()))
	if err != nil {
		return err
	}
	defer client.Close()
	return w.sendBursts(ctx, false, func(burst []*event) error {
		if err := w.produce(ctx, client, burst); err != nil {
			return err
		}
		w.setOutcome(burst, acknowledged)
		return nil
	})
}

func (w *writer) transactional(ctx context.Context) error {
	client, err := kafkaClient(w.region, kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.TransactionalID(w.name), kgo.TransactionTimeout(5*time.Second))
	if err != nil {
		return err
	}
	defer client.Close()
	return w.sendBursts(ctx, false, func(burst []*event) error {
		if !w.allowsTransactions(w.region) {
			w.setOutcome(burst, rejected) // never sent
			return nil
		}
		if err := client.BeginTransaction(); err != nil {
			return err
		}
		if err := w.produce(ctx, client, burst); err != nil {
			w.setOutcome(burst, rejected) // never committed
			return err
		}
		if w.random.IntN(4) == 0 {
			w.setOutcome(burst, rejected)
			return client.EndTransaction(ctx, kgo.TryAbort)
		}
		if err := client.EndTransaction(ctx, kgo.TryCommit); err != nil {
			return err
		}
		w.setOutcome(burst, acknowledged)
		return nil
	})
}

// refreshPartitions asks the writer's own region, which can learn of added partitions later than the scenario.
func (w *writer) refreshPartitions(ctx context.Context, client *kgo.Client) error {
	if w.knownPartitions == w.partitions.Load() {
		return nil
	}
	topics, err := kadm.NewClient(client).ListTopics(ctx, stream)
	if err != nil {
		return err
	}
	w.knownPartitions = max(w.knownPartitions, uint32(len(topics[stream].Partitions)))
	if w.knownPartitions == 0 {
		return fmt.Errorf("region %s reports no partitions: %w", w.region.Name, topics[stream].Err)
	}
	return nil
}

// produce partitions a whole burst by one partition count: a Kafka client does not keep a key's order while the count changes.
func (w *writer) produce(ctx context.Context, client *kgo.Client, burst []*event) error {
	if err := w.refreshPartitions(ctx, client); err != nil {
		return err
	}
	records := make([]*kgo.Record, len(burst))
	for i, e := range burst {
		key, headers := []byte(e.key), []kgo.RecordHeader{{Key: idHeader, Value: []byte(strconv.Itoa(e.id))}}
		records[i] = &kgo.Record{Topic: stream, Partition: int32(meridian.PartitionForKey(key, w.knownPartitions)), Key: key, Value: e.value(), Headers: headers}
	}
	// An idempotent producer ignores the context while a request is in flight.
	defer context.AfterFunc(ctx, client.Close)()
	if err := client.ProduceSync(ctx, records...).FirstErr(); err != nil {
		return err
	}
	w.model.update(func() {
		for i, e := range burst {
			e.lane, e.offset = lane{w.region.Name, uint32(records[i].Partition)}, uint64(records[i].Offset)
		}
	})
	return nil
}

func (w *writer) setOutcome(burst []*event, result outcome) {
	w.model.update(func() {
		for _, e := range burst {
			e.outcome = result
		}
	})
}

func kafkaClient(r *region, options ...kgo.Opt) (*kgo.Client, error) {
	common := []kgo.Opt{kgo.SeedBrokers(r.brokers()...), kgo.MetadataMinAge(200 * time.Millisecond), kgo.MetadataMaxAge(time.Second), kgo.ProducerLinger(0)}
	return kgo.NewClient(append(common, options...)...)
}
