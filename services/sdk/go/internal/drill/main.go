// Publishes and processes jobs for the failover drill (docs/internals/kafka-clients.md), through the nodes in MERIDIAN_ENDPOINT.
//
// Usage: drill NAME
//
// It prints `published NAME JOB`, `running NAME JOB ATTEMPT` and, once the cluster has confirmed the acknowledgement,
// `acknowledged NAME JOB ATTEMPT`. A job is named PUBLISHER@UNIX_NANOSECONDS. At the end of standard input, the program stops
// publishing and prints `finished NAME`, but its worker continues.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"sync"
	"time"

	"google.golang.org/grpc"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// The mean of a random interval. If the jobs were evenly spaced, one worker could take them all.
	publishInterval = time.Second
	// Long enough that jobs often overlap.
	jobDuration = 300 * time.Millisecond
)

func main() {
	ctx, name := context.Background(), os.Args[1]
	interceptor := grpc.WithChainUnaryInterceptor(reportAcknowledgements(name))
	client := must(meridian.Connect(ctx, meridian.Settings{}, meridian.WithDialOptions(interceptor)))
	go publish(ctx, client, name)
	worker := must(client.NewQueueWorker("jobs", "workers", meridian.WorkerOptions{Name: name, Concurrency: 1}))
	log.Fatal(worker.Run(ctx, func(_ context.Context, job *meridian.Job) error {
		fmt.Println("running", name, string(job.Value), job.Tries)
		time.Sleep(jobDuration)
		return nil
	}))
}

func publish(ctx context.Context, client *meridian.Client, name string) {
	stop := make(chan struct{})
	go func() {
		must(io.Copy(io.Discard, os.Stdin))
		close(stop)
	}()
	publisher := must(client.NewPublisher(ctx, "jobs", meridian.PublisherOptions{}))
	for {
		select {
		case <-stop:
			fmt.Println("finished", name)
			return
		case <-time.After(rand.N(2 * publishInterval)):
			job := fmt.Sprintf("%s@%d", name, time.Now().UnixNano())
			must(publisher.Publish(ctx, meridian.Event{Key: []byte(job), Value: []byte(job)}))
			fmt.Println("published", name, job)
		}
	}
}

// reportAcknowledgements observes the worker's calls, because a handler does not learn whether its acknowledgement succeeded.
func reportAcknowledgements(name string) grpc.UnaryClientInterceptor {
	var attemptByLease sync.Map
	return func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if err := invoke(ctx, method, request, response, conn, options...); err != nil {
			return err
		}
		switch response := response.(type) {
		case *meridianv1.ReceiveResponse:
			for _, leased := range response.GetEvents() {
				attemptByLease.Store(string(leased.GetLease()), fmt.Sprintf("%s %d", leased.GetEvent().GetValue(), leased.GetTries()))
			}
		case *meridianv1.SettleResponse:
			for index, settlement := range request.(*meridianv1.SettleRequest).GetSettlements() {
				if settlement.GetDone() && response.GetLeases()[index].GetError() == nil {
					attempt, _ := attemptByLease.Load(string(settlement.GetLease()))
					fmt.Println("acknowledged", name, attempt)
				}
			}
		}
		return nil
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
