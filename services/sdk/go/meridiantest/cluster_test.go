// Tests the in-memory cluster, and the client's behaviour on it.

package meridiantest_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridiantest"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
	"meridian.internal/meridian.git/services/sdk/go/typed"
)

// fixture is a cluster with the stream "orders", and a client.
type fixture struct {
	*meridiantest.Cluster
	t      *testing.T
	client *meridian.Client
}

// run runs a test on a fake clock.
func run(t *testing.T, partitions uint32, test func(f fixture)) {
	synctest.Test(t, func(t *testing.T) {
		cluster := meridiantest.NewCluster(t, map[string]uint32{"orders": partitions})
		test(fixture{cluster, t, cluster.Client()})
	})
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func (f fixture) check(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Error(err)
	}
}

func (f fixture) expect(got []string, want ...string) {
	f.t.Helper()
	if !slices.Equal(got, want) {
		f.t.Errorf("got %q, want %q", got, want)
	}
}

// publish publishes values, each with its first letter as the key.
func (f fixture) publish(values ...string) {
	publisher := must(f.client.NewPublisher(f.t.Context(), "orders", meridian.PublisherOptions{}))
	for _, value := range values {
		must(publisher.Publish(f.t.Context(), meridian.Event{Key: []byte(value[:1]), Value: []byte(value)}))
	}
	f.check(publisher.Close(f.t.Context()))
}

func (f fixture) lag(group string) uint64 {
	return must(f.client.GroupLag(f.t.Context(), "orders", group)).GetEvents()
}

// describe returns an event's value, or "gap".
func describe(event meridian.ConsumedEvent, err error) string {
	if _, isGap := errors.AsType[*meridian.Gap](err); isGap {
		return "gap"
	}
	return string(must(event, err).Value)
}

func (f fixture) consumer(options meridian.ConsumerOptions) *meridian.Consumer {
	options.UntilCaughtUp = true
	return must(f.client.NewConsumer("orders", options))
}

func (f fixture) consume(consumer *meridian.Consumer) (got []string) {
	for event, err := range consumer.Events(f.t.Context()) {
		got = append(got, describe(event, err))
	}
	return got
}

func TestPublishAndConsume(t *testing.T) {
	run(t, 4, func(f fixture) {
		f.publish("a1", "b1")
		all, fromEnd := f.consumer(meridian.ConsumerOptions{}), f.consumer(meridian.ConsumerOptions{From: meridian.FromEnd()})
		f.expect(f.consume(all), "a1", "b1")
		f.expect(f.consume(fromEnd))
		time.Sleep(time.Second)
		f.publish("a2")
		f.expect(f.consume(fromEnd), "a2")
		for _, from := range []meridian.Start{meridian.FromCursor(all.Cursor()), meridian.FromTime(time.Now())} {
			f.expect(f.consume(f.consumer(meridian.ConsumerOptions{From: from})), "a2")
		}
		if events := f.Events("orders"); len(events) != 3 || events[2].Lane.Partition != meridian.PartitionForKey([]byte("a"), 4) {
			f.t.Errorf("stored events: %v", events)
		}
	})
}

func TestFailPublishes(t *testing.T) {
	run(t, 1, func(f fixture) {
		publisher := must(f.client.NewPublisher(f.t.Context(), "orders", meridian.PublisherOptions{}))
		for _, reason := range []string{meridian.ReasonPermissionDenied, ""} {
			f.FailPublishes(reason)
			if _, err := publisher.Publish(f.t.Context(), meridian.Event{}); meridian.ReasonOf(err) != reason {
				f.t.Errorf("got %v, want the reason %q", err, reason)
			}
		}
		if events := f.Events("orders"); len(events) != 1 {
			f.t.Errorf("stored events: %v", events)
		}
	})
}

func TestConsumerGapPolicies(t *testing.T) {
	for policy, want := range map[meridian.GapPolicy][2][]string{
		meridian.GapReport: {{"gap", "new"}, nil},
		meridian.GapSkip:   {{"new"}, nil},
		meridian.GapStop:   {{"gap"}, {"gap"}},
	} {
		run(t, 1, func(f fixture) {
			consumer := f.consumer(meridian.ConsumerOptions{OnGap: policy})
			f.consume(consumer)
			f.publish("old")
			f.Trim("orders")
			f.publish("new")
			f.expect(f.consume(consumer), want[0]...)
			f.expect(f.consume(consumer), want[1]...)
			f.expect(f.consume(f.consumer(meridian.ConsumerOptions{OnGap: policy, From: meridian.FromCursor(consumer.Cursor())})), want[1]...)
		})
	}
}

// work runs a worker of the queue "mails" for a minute.
func (f fixture) work(handle func(context.Context, *meridian.Job) error) {
	ctx, cancel := context.WithTimeout(f.t.Context(), time.Minute)
	defer cancel()
	f.check(must(f.client.NewQueueWorker("orders", "mails", meridian.WorkerOptions{Concurrency: 1})).Run(ctx, handle))
}

func TestQueueRetriesInKeyOrderAndRedrives(t *testing.T) {
	run(t, 1, func(f fixture) {
		ctx := f.t.Context()
		f.check(f.client.EnsureQueue(ctx, "orders", "mails", &meridianv1.QueueSettings{MaxTries: 9}))
		must(f.client.PutQueue(ctx, "orders", "mails", &meridianv1.QueueSettings{MaxTries: 2, OrderedByKey: true}))
		// A restart keeps the changed settings.
		f.check(f.client.EnsureQueue(ctx, "orders", "mails", &meridianv1.QueueSettings{MaxTries: 9}))
		f.publish("a", "ab", "abc")
		var got []string
		results := map[string]error{"a": errors.New("broken"), "ab": meridian.Reject(nil)}
		handle := func(_ context.Context, job *meridian.Job) error {
			got = append(got, fmt.Sprintf("%s/%d", job.Value, job.Tries))
			return results[string(job.Value)]
		}
		f.work(handle)
		if dead := f.Events("orders.mails.dead"); len(dead) != 2 || f.lag("mails") != 0 {
			f.t.Errorf("dead letters: %v", dead)
		}
		if count := must(f.client.Redrive(ctx, "orders", "mails", 0)).GetRedriven(); count != 2 || f.lag("mails") != 2 {
			f.t.Errorf("%d events were redriven", count)
		}
		clear(results)
		f.work(handle)
		f.expect(got, "a/1", "a/2", "ab/1", "abc/1", "a/1", "ab/1")
	})
}

func TestTypedEvents(t *testing.T) {
	run(t, 1, func(f fixture) {
		ctx, format := f.t.Context(), typed.Protobuf[*meridianv1.GetGroupRequest]()
		publisher := must(typed.NewPublisher(ctx, f.client, "orders", format, typed.PublisherOptions{}))
		must(publisher.Publish(ctx, typed.Event[*meridianv1.GetGroupRequest]{Value: &meridianv1.GetGroupRequest{Group: "billing"}}))
		options := typed.ConsumerOptions{Consumer: meridian.ConsumerOptions{UntilCaughtUp: true}}
		var got []string
		for event, err := range must(typed.NewConsumer(f.client, "orders", format, options)).Events(ctx) {
			got = append(got, must(event, err).Value.GetGroup())
		}
		f.expect(got, "billing")
	})
}

// interceptedClient returns a client that calls before for each attempt of a method. If before returns an error, the attempt fails with it.
func (f fixture) interceptedClient(method string, before func(context.Context) error) *meridian.Client {
	return f.Client(meridian.WithDialOptions(grpc.WithChainUnaryInterceptor(
		func(ctx context.Context, called string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
			if called == method {
				if err := before(ctx); err != nil {
					return err
				}
			}
			return invoke(ctx, called, request, response, conn, options...)
		})))
}

func TestEnsureStreamAcceptsOtherSettings(t *testing.T) {
	run(t, 1, func(f fixture) {
		creations := 0
		loser := f.interceptedClient(meridianv1.StreamService_CreateStream_FullMethodName, func(ctx context.Context) error {
			creations++
			_, err := f.client.EnsureStream(ctx, "payments", &meridianv1.StreamSettings{Partitions: 2})
			return err
		})
		for range 2 {
			stream := must(loser.EnsureStream(f.t.Context(), "payments", &meridianv1.StreamSettings{Partitions: 4}))
			if stream.GetSettings().GetPartitions() != 2 || creations != 1 {
				f.t.Errorf("got %v after %d calls of CreateStream", stream, creations)
			}
		}
	})
}

func TestEnsureStreamRejectsSettingsThatAnOldNodeIgnores(t *testing.T) {
	for _, settings := range []*meridianv1.StreamSettings{
		{Partitions: 1, Regions: &meridianv1.StreamRegions{Names: []string{"eu"}}},
		{Partitions: 1, Priority: meridianv1.StreamPriority_STREAM_PRIORITY_HIGH},
		{Partitions: 1, Home: &meridianv1.HomeSettings{}},
	} {
		run(t, 1, func(f fixture) {
			old := f.Client(meridian.WithDialOptions(grpc.WithChainUnaryInterceptor(
				func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
					err := invoke(ctx, method, request, response, conn, options...)
					if topology, ok := response.(*meridianv1.GetTopologyResponse); ok {
						topology.SupportedFeatureLevel = 0
					}
					return err
				})))
			// The second call would find the stream if the first had created it.
			for range 2 {
				if _, err := old.EnsureStream(f.t.Context(), "payments", settings); meridian.ReasonOf(err) != meridian.ReasonVersionUnsupported {
					f.t.Errorf("got %v for %v", err, settings)
				}
			}
			must(old.EnsureStream(f.t.Context(), "plain", &meridianv1.StreamSettings{Partitions: 1}))
			must(f.client.EnsureStream(f.t.Context(), "payments", settings))
		})
	}
}

func TestCallsRetryStatusesOfProxies(t *testing.T) {
	run(t, 1, func(f fixture) {
		failures := []codes.Code{codes.Canceled, codes.Unknown, codes.Internal, codes.Unavailable, codes.OK}
		client := f.interceptedClient(meridianv1.StreamService_GetStream_FullMethodName, func(ctx context.Context) error {
			if _, hasDeadline := ctx.Deadline(); !hasDeadline {
				f.t.Error("the attempt has no timeout")
			}
			code := failures[0]
			failures = failures[1:]
			return status.Error(code, "the proxy is reloading")
		})
		if _, err := client.EnsureStream(f.t.Context(), "orders", nil); err != nil || len(failures) > 0 {
			f.t.Errorf("got %v, with the statuses %v left", err, failures)
		}
	})
}
