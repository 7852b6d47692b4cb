// Tests idempotency keys, delivery times and filters on the in-memory cluster.

package meridiantest_test

import (
	"context"
	"fmt"
	"strconv"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
	"meridian.internal/meridian.git/services/sdk/go/typed"
)

const large = "value > 100"

func (f fixture) defineLarge() {
	f.DefineFilter(large, func(event meridian.ConsumedEvent) (bool, error) {
		amount, err := strconv.Atoi(string(event.Value))
		return amount > 100, err
	})
}

// runQueue runs a worker for an hour, and returns each job's value with its time of arrival.
func (f fixture) runQueue() (got []string) {
	ctx, cancel := context.WithTimeout(f.t.Context(), time.Hour)
	defer cancel()
	startedAt, worker := time.Now(), must(f.client.NewQueueWorker("orders", "work", meridian.WorkerOptions{Concurrency: 1}))
	f.check(worker.Run(ctx, func(_ context.Context, job *meridian.Job) error {
		got = append(got, fmt.Sprintf("%s after %v", job.Value, time.Since(startedAt).Truncate(time.Second)))
		return nil
	}))
	return got
}

func TestIdempotencyKeys(t *testing.T) {
	run(t, 4, func(f fixture) {
		publish := func(value string) (meridian.Ack, error) {
			publisher := must(typed.NewPublisher(f.t.Context(), f.client, "orders", typed.JSON[string](`{}`), typed.PublisherOptions{}))
			defer publisher.Close(f.t.Context())
			time.Sleep(time.Second)
			return publisher.Publish(f.t.Context(), typed.Event[string]{Value: value, IdempotencyKey: "k", DeliverAt: time.Now()})
		}
		first, repeat := must(publish("a")), must(publish("a"))
		if first.Duplicate || !repeat.Duplicate || first.Lane != repeat.Lane || first.Offset != repeat.Offset {
			f.t.Errorf("the first event has %+v, and its repeat %+v", first, repeat)
		}
		if _, err := publish("b"); meridian.ReasonOf(err) != meridian.ReasonInvalidArgument {
			f.t.Errorf("a reused key gave %v", err)
		}
		if events := f.Events("orders"); len(events) != 1 || len(events[0].Headers) != 1 {
			f.t.Errorf("stored events: %v", events)
		}
	})
}

func TestJobWaitsForItsTime(t *testing.T) {
	run(t, 1, func(f fixture) {
		publisher := must(f.client.NewPublisher(f.t.Context(), "orders", meridian.PublisherOptions{}))
		must(publisher.Send(f.t.Context(), meridian.Event{Value: []byte("distant"), DeliverAt: time.Now().Add(24 * time.Hour)}))
		must(publisher.Send(f.t.Context(), meridian.Event{Value: []byte("soon"), DeliverAt: time.Now().Add(97 * time.Second)}))
		must(publisher.Send(f.t.Context(), meridian.Event{Value: []byte("now")}))
		f.check(publisher.Close(f.t.Context()))
		f.expect(f.runQueue(), "now after 0s", "soon after 1m37s")
		f.expect(f.consume(f.consumer(meridian.ConsumerOptions{})), "distant", "soon", "now")
	})
}

func TestFilteredConsumer(t *testing.T) {
	run(t, 1, func(f fixture) {
		f.defineLarge()
		f.publish("1", "200", "much", "300", "2")
		consumer := f.consumer(meridian.ConsumerOptions{Filter: large})
		var failures []string
		consumer.OnFilterFailure(func(failure meridian.FilterFailure) {
			failures = append(failures, fmt.Sprint(failure.Offsets, f.consume(f.consumer(meridian.ConsumerOptions{From: meridian.FromCursor(consumer.Cursor())}))))
		})
		f.expect(f.consume(consumer), "200", "300")
		f.expect(failures, "[2] [much 300 2]")
		f.expect(f.consume(f.consumer(meridian.ConsumerOptions{From: meridian.FromCursor(consumer.Cursor())})))
	})
}

func TestFilteredGroup(t *testing.T) {
	run(t, 1, func(f fixture) {
		f.defineLarge()
		f.DefineFilter("true", func(meridian.ConsumedEvent) (bool, error) { return true, nil })
		f.publish("1", "2")
		f.expect(f.restart(meridian.GroupOptions{Filter: large}))
		if lag := f.lag("billing"); lag != 0 {
			f.t.Errorf("a group without matching events has a lag of %d", lag)
		}
		f.publish("3", "200", "4")
		f.expect(f.restart(meridian.GroupOptions{}), "200")
		for _, err := range f.member(meridian.GroupOptions{Filter: "true"}).Events(f.t.Context()) {
			if meridian.ReasonOf(err) != meridian.ReasonInvalidArgument {
				f.t.Errorf("another filter gave %v", err)
			}
		}
	})
}

func TestCommitEventIncludesOmittedEventsAfterIt(t *testing.T) {
	run(t, 1, func(f fixture) {
		f.defineLarge()
		f.publish("200", "1", "2")
		member, last := f.member(meridian.GroupOptions{Filter: large, ManualCommit: true}), meridian.GroupEvent{}
		ctx, cancel := context.WithTimeout(f.t.Context(), time.Second)
		defer cancel()
		for event, err := range member.Events(ctx) {
			if err == nil {
				last = event
			}
		}
		f.check(member.CommitEvent(f.t.Context(), last))
		if lag := f.lag("billing"); lag != 0 {
			f.t.Errorf("the lag is %d", lag)
		}
		f.check(member.Close(f.t.Context()))
	})
}

func TestManualMemberCommitsOnlyOmittedEvents(t *testing.T) {
	run(t, 1, func(f fixture) {
		f.defineLarge()
		f.publish("1", "2", "200", "3")
		member := f.member(meridian.GroupOptions{Filter: large, ManualCommit: true})
		f.expect(f.read(member), "200")
		time.Sleep(time.Minute)
		if lag := f.lag("billing"); lag != 2 {
			f.t.Errorf("the lag is %d, want 2", lag)
		}
		f.check(member.Close(f.t.Context()))
	})
}

func TestFilteredQueue(t *testing.T) {
	run(t, 1, func(f fixture) {
		f.defineLarge()
		f.check(f.client.EnsureQueue(f.t.Context(), "orders", "work", nil, meridian.WithQueueFilter(large)))
		must(f.client.PutQueue(f.t.Context(), "orders", "work", &meridianv1.QueueSettings{MaxTries: 1}))
		f.publish("1", "much", "200")
		f.expect(f.runQueue(), "200 after 0s")
		if dead := f.Events("orders.work.dead"); len(dead) != 1 || string(dead[0].Value) != "much" {
			f.t.Errorf("dead letters: %v", dead)
		}
	})
}

func TestOldNodeNeverGetsAFilterThatItWouldIgnore(t *testing.T) {
	run(t, 1, func(f fixture) {
		f.client = f.interceptedClient(meridianv1.GroupService_CheckFilter_FullMethodName, func(context.Context) error {
			return status.Error(codes.Unimplemented, "")
		})
		_, err := f.client.PutQueue(f.t.Context(), "orders", "billing", nil, meridian.WithQueueFilter(large))
		reasons, member := []string{meridian.ReasonOf(err)}, f.member(meridian.GroupOptions{Filter: large})
		for _, err := range member.Events(f.t.Context()) {
			reasons = append(reasons, meridian.ReasonOf(err))
		}
		f.check(member.Close(f.t.Context()))
		// The cluster rejects the undefined filter with the reason of an old node.
		for _, err := range f.consumer(meridian.ConsumerOptions{Filter: large}).Events(f.t.Context()) {
			reasons = append(reasons, meridian.ReasonOf(err))
		}
		_, err = f.client.GroupLag(f.t.Context(), "orders", "billing")
		unsupported := meridian.ReasonVersionUnsupported
		f.expect(append(reasons, meridian.ReasonOf(err)), unsupported, unsupported, unsupported, meridian.ReasonGroupNotFound)
	})
}
