// Publishes three events, and reads the stream, using only the gRPC library.
//
// Usage: go run . HOST:PORT [CURSOR]. HOST:PORT is a node's client listener; CURSOR resumes an earlier run.
// For a cluster with TLS, set MERIDIAN_TLS_CA to the CA file and MERIDIAN_API_KEY to an API key.
package main

import (
	"context"
	"encoding/base64"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	meridianv1 "meridian.internal/sdk/go/meridian/v1"
)

// Flow control: the maximum number of event bytes in flight to this client.
const credit = 1 << 20

// The cursor encoding that `meridian consume --from` accepts.
var cursorEncoding = base64.RawURLEncoding

var stream = &meridianv1.StreamRef{Tenant: "default", Stream: "orders-go"}

// publish publishes three events. Events with the same key keep their order.
func publish(ctx context.Context, events meridianv1.EventServiceClient) error {
	now := uint64(time.Now().UnixMilli())
	request := &meridianv1.PublishRequest{Stream: stream}
	for i, customer := range []string{"ada", "bob", "ada"} {
		request.Events = append(request.Events, &meridianv1.Event{
			Key:         []byte(customer),
			Value:       fmt.Appendf(nil, `{"order":%d}`, i+1),
			Headers:     []*meridianv1.Header{{Key: "source", Value: []byte("example")}},
			TimestampMs: &now,
		})
	}
	response, err := events.Publish(ctx, request)
	if err != nil {
		return err
	}
	// An acknowledged event is on stable storage. Each event has its own result.
	for _, result := range response.GetResults() {
		if failed := result.GetError(); failed != nil {
			return fmt.Errorf("%s: %s", failed.GetReason(), failed.GetMessage())
		}
		position := result.GetPosition()
		fmt.Printf("published: partition %d, offset %d\n", position.GetLane().GetPartition(), position.GetOffset())
	}
	return nil
}

// read prints the events after the cursor (all events if it is empty) and returns the new cursor.
func read(ctx context.Context, events meridianv1.EventServiceClient, cursor []byte) ([]byte, error) {
	// Cancelling the context closes the subscription.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	subscription, err := events.Subscribe(ctx)
	if err != nil {
		return nil, err
	}
	start := &meridianv1.SubscribeStart{
		Stream:      stream,
		Format:      meridianv1.SubscribeStart_FORMAT_EVENTS,
		CreditBytes: credit,
		From:        &meridianv1.SubscribeStart_Earliest{Earliest: &meridianv1.Earliest{}},
	}
	if len(cursor) > 0 {
		start.From = &meridianv1.SubscribeStart_Cursor{Cursor: cursor}
	}
	// Recv reports the error if Send fails.
	_ = subscription.Send(&meridianv1.SubscribeRequest{Request: &meridianv1.SubscribeRequest_Start{Start: start}})
	for {
		response, err := subscription.Recv()
		if err != nil {
			return nil, err
		}
		for _, event := range response.GetEvents().GetEvents() {
			fmt.Printf("read: %s %s, offset %d\n", event.GetKey(), event.GetValue(), event.GetOffset())
		}
		if batch := response.GetEvents(); batch != nil {
			// Return the credit that these events used.
			grant := &meridianv1.Credit{Bytes: batch.GetCreditBytes()}
			_ = subscription.Send(&meridianv1.SubscribeRequest{Request: &meridianv1.SubscribeRequest_Credit{Credit: grant}})
		}
		// Remove this check to keep following new events.
		if mark := response.GetMark(); mark.GetCaughtUp() {
			return mark.GetCursor(), nil
		}
	}
}

// apiKey is sent with every call, and only over TLS.
type apiKey string

func (key apiKey) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(key)}, nil
}

func (apiKey) RequireTransportSecurity() bool { return true }

// options returns the dial options, with TLS if a CA is set.
func options() ([]grpc.DialOption, error) {
	ca, key := os.Getenv("MERIDIAN_TLS_CA"), os.Getenv("MERIDIAN_API_KEY")
	if ca == "" {
		return []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}, nil
	}
	trusted, err := credentials.NewClientTLSFromFile(ca, "")
	if err != nil {
		return nil, err
	}
	dial := []grpc.DialOption{grpc.WithTransportCredentials(trusted)}
	if key != "" {
		dial = append(dial, grpc.WithPerRPCCredentials(apiKey(key)))
	}
	return dial, nil
}

func run(address string, cursor []byte) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	dial, err := options()
	if err != nil {
		return err
	}
	connection, err := grpc.NewClient(address, dial...)
	if err != nil {
		return err
	}
	defer connection.Close()
	// CreateStream is idempotent.
	settings := &meridianv1.StreamSettings{Partitions: 4}
	create := &meridianv1.CreateStreamRequest{Stream: stream, Settings: settings}
	if _, err := meridianv1.NewStreamServiceClient(connection).CreateStream(ctx, create); err != nil {
		return err
	}
	events := meridianv1.NewEventServiceClient(connection)
	if err := publish(ctx, events); err != nil {
		return err
	}
	end, err := read(ctx, events, cursor)
	if err != nil {
		return err
	}
	// Store the cursor to resume later, in any region.
	fmt.Printf("cursor: %s\n", cursorEncoding.EncodeToString(end))
	return nil
}

func main() {
	var cursor []byte
	if len(os.Args) > 2 {
		var err error
		if cursor, err = cursorEncoding.DecodeString(os.Args[2]); err != nil {
			log.Fatalf("invalid cursor: %v", err)
		}
	}
	if len(os.Args) < 2 {
		log.Fatal("usage: go run . HOST:PORT [CURSOR]")
	}
	if err := run(os.Args[1], cursor); err != nil {
		log.Fatal(err)
	}
}
