package meridian_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// connect connects to the cluster named by the environment or the current context, as the CLI does.
func connect(ctx context.Context) *meridian.Client {
	client, err := meridian.Connect(ctx, meridian.Settings{})
	if err != nil {
		log.Fatal(err)
	}
	return client
}

// Connect to a cluster and create a stream unless it exists.
func ExampleConnect() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client, err := meridian.Connect(ctx, meridian.Settings{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	stream, err := client.EnsureStream(ctx, "payments", &meridianv1.StreamSettings{Partitions: 4})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(stream.GetName().GetStream(), stream.GetSettings().GetPartitions())
	// Output: payments 4
}

// Publish one event, and wait until it is stored.
func ExamplePublisher_Publish() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client := connect(ctx)
	defer client.Close()
	create(ctx, client, "orders")

	publisher, err := client.NewPublisher(ctx, "orders", meridian.PublisherOptions{})
	if err != nil {
		log.Fatal(err)
	}
	defer publisher.Close(ctx)
	ack, err := publisher.Publish(ctx, meridian.Event{Key: []byte("order-17"), Value: []byte("paid")})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("partition", ack.Lane.Partition, "offset", ack.Offset)
	// Output: partition 1 offset 0
}

// Publish many events: send them all, and check the acknowledgements later.
func ExamplePublisher_Send() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client := connect(ctx)
	defer client.Close()
	create(ctx, client, "visits")

	publisher, err := client.NewPublisher(ctx, "visits", meridian.PublisherOptions{Codec: meridian.Zstd})
	if err != nil {
		log.Fatal(err)
	}
	var deliveries []meridian.Delivery
	for page := range 1000 {
		delivery, err := publisher.Send(ctx, meridian.Event{Key: []byte("ada"), Value: fmt.Appendf(nil, "page %d", page)})
		if err != nil {
			log.Fatal(err)
		}
		deliveries = append(deliveries, delivery)
	}
	// Close waits for all events and returns the first failure.
	if err := publisher.Close(ctx); err != nil {
		log.Fatal(err)
	}
	last, err := deliveries[999].Wait(ctx)
	fmt.Println(last.Offset, err)
	// Output: 999 <nil>
}

// Read a stream, and later resume after the last processed event.
func ExampleConsumer_Events() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client := connect(ctx)
	defer client.Close()
	create(ctx, client, "clicks")
	publish(ctx, client, "clicks", "one", "two", "three")

	var stored meridian.Cursor // empty the first time
	read := func(limit int) {
		consumer, err := client.NewConsumer("clicks", meridian.ConsumerOptions{From: meridian.FromCursor(stored), UntilCaughtUp: true})
		if err != nil {
			log.Fatal(err)
		}
		for event, err := range consumer.Events(ctx) {
			if err != nil {
				log.Fatal(err)
			}
			fmt.Println(string(event.Value))
			// Store the cursor together with the result of processing the event.
			stored = consumer.Cursor()
			if limit--; limit == 0 {
				break
			}
		}
	}
	read(2)
	fmt.Println("later")
	read(10)
	// Output:
	// one
	// two
	// later
	// three
}

// Consume a stream in a consumer group. Each event goes to one member, and a new member resumes from the committed offsets.
func ExampleGroupConsumer_Events() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client := connect(ctx)
	defer client.Close()
	create(ctx, client, "invoices")
	publish(ctx, client, "invoices", "one", "two", "three")

	work := func(limit int) {
		consumer, err := client.NewGroupConsumer("invoices", "billing", meridian.GroupOptions{})
		if err != nil {
			log.Fatal(err)
		}
		for event, err := range consumer.Events(ctx) {
			if err != nil {
				log.Fatal(err)
			}
			fmt.Println(string(event.Value))
			if limit--; limit == 0 {
				// An event counts as processed when the loop requests the next one, so commit the last event explicitly.
				if err := consumer.CommitEvent(ctx, event); err != nil {
					log.Fatal(err)
				}
				break
			}
		}
		if err := consumer.Close(ctx); err != nil {
			log.Fatal(err)
		}
	}
	work(2)
	fmt.Println("later")
	work(1)
	// Output:
	// one
	// two
	// later
	// three
}

// Process a work queue. Each event is leased to one worker, and is retried if the handler fails.
func ExampleQueueWorker_Run() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client := connect(ctx)
	defer client.Close()
	create(ctx, client, "jobs")
	publish(ctx, client, "jobs", "one")

	worker, err := client.NewQueueWorker("jobs", "thumbnails", meridian.WorkerOptions{})
	if err != nil {
		log.Fatal(err)
	}
	err = worker.Run(ctx, func(_ context.Context, job *meridian.Job) error {
		fmt.Printf("%s, try %d\n", job.Value, job.Tries)
		if job.Tries == 1 {
			return meridian.RetryAfter(errors.New("not yet"), 10*time.Millisecond)
		}
		// A real service would cancel the context on SIGTERM.
		cancel()
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output:
	// one, try 1
	// one, try 2
}

// Handle an error by its reason. Reasons are stable across releases.
func ExampleError() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client := connect(ctx)
	defer client.Close()

	_, err := client.NewPublisher(ctx, "no-such-stream", meridian.PublisherOptions{})
	if clientErr, ok := errors.AsType[*meridian.Error](err); ok && clientErr.Reason == meridian.ReasonStreamNotFound {
		fmt.Println(clientErr.Advice)
	}
	// Output: Create the stream, or correct its name. A new stream can take a moment to appear on all nodes.
}

func create(ctx context.Context, client *meridian.Client, stream string) {
	if _, err := client.EnsureStream(ctx, stream, &meridianv1.StreamSettings{Partitions: 4}); err != nil {
		log.Fatal(err)
	}
}

func publish(ctx context.Context, client *meridian.Client, stream string, values ...string) {
	publisher, err := client.NewPublisher(ctx, stream, meridian.PublisherOptions{})
	if err != nil {
		log.Fatal(err)
	}
	for _, value := range values {
		if _, err := publisher.Send(ctx, meridian.Event{Key: []byte("one key"), Value: []byte(value)}); err != nil {
			log.Fatal(err)
		}
	}
	if err := publisher.Close(ctx); err != nil {
		log.Fatal(err)
	}
	if err := meridian.AwaitReadable(ctx, client, stream); err != nil {
		log.Fatal(err)
	}
}
