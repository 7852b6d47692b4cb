// Tests package typed and schema enforcement against a running cluster.

package meridian_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
	"meridian.internal/meridian.git/services/sdk/go/typed"
	"meridian.internal/meridian.git/services/sdk/go/typed/avro"
)

// Publish Avro records, and read them with a newer schema.
func Example_typed() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client := connect(ctx)
	defer client.Close()
	create(ctx, client, "refunds")

	type Refund struct {
		Cents int32 `avro:"cents"`
	}
	format := avro.Format[Refund](`{"type": "record", "name": "Refund", "fields": [{"name": "cents", "type": "int"}]}`)
	publisher, err := typed.NewPublisher(ctx, client, "refunds", format, typed.PublisherOptions{})
	if err != nil {
		log.Fatal(err)
	}
	defer publisher.Close(ctx)
	if _, err := publisher.Publish(ctx, typed.Event[Refund]{Value: Refund{Cents: 250}}); err != nil {
		log.Fatal(err)
	}

	type RefundV2 struct {
		Currency string `avro:"currency"`
		Cents    int64  `avro:"cents"`
	}
	consumer, err := typed.NewConsumer(client, "refunds", avro.Format[RefundV2](`{"type": "record", "name": "Refund", "fields": [
		{"name": "currency", "type": "string", "default": "EUR"}, {"name": "cents", "type": "long"}]}`), typed.ConsumerOptions{})
	if err != nil {
		log.Fatal(err)
	}
	for event, err := range consumer.Events(ctx) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(event.Value.Cents, event.Value.Currency)
		break
	}
	// Output: 250 EUR
}

// must returns a function that returns the value, or fails the test if err is not nil.
func must[T any](value T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

// streamWithContract connects, and creates a stream with a contract.
func streamWithContract(t *testing.T, stream string, contract *meridianv1.StreamContract) (context.Context, *meridian.Client) {
	ctx := testContext(t)
	client := connect(ctx)
	t.Cleanup(func() { _ = client.Close() })
	create(ctx, client, stream)
	request := &meridianv1.PutStreamContractRequest{Stream: must(client.Stream(ctx, stream))(t), Contract: contract}
	must(meridianv1.NewSchemaServiceClient(client).PutStreamContract(ctx, request))(t)
	return ctx, client
}

func validPayloads() *meridianv1.StreamContract {
	return &meridianv1.StreamContract{ValueEnforcement: meridianv1.SchemaEnforcement_SCHEMA_ENFORCEMENT_PAYLOAD}
}

// readAll returns the stream's events, and the error that came with each.
func readAll[T any](ctx context.Context, t *testing.T, client *meridian.Client, stream string, format typed.Format[T], subject string) ([]typed.ConsumedEvent[T], []error) {
	t.Helper()
	if err := meridian.AwaitReadable(ctx, client, stream); err != nil {
		t.Fatal(err)
	}
	options := typed.ConsumerOptions{Consumer: meridian.ConsumerOptions{UntilCaughtUp: true}, Subject: subject}
	var events []typed.ConsumedEvent[T]
	var errs []error
	for event, err := range must(typed.NewConsumer(client, stream, format, options))(t).Events(ctx) {
		events, errs = append(events, event), append(errs, err)
	}
	return events, errs
}

var oneKey = []byte("one key")

// The message's file imports another, and has maps and custom options. The node validates each payload, so it agrees on the framing.
func TestLiveTypedProtobuf(t *testing.T) {
	type message = *meridianv1.StreamSettings
	ctx, client := streamWithContract(t, "typed-protobuf", validPayloads())
	format := typed.Protobuf[message]()
	values := []message{{Partitions: 3, Labels: map[string]string{"team": "shop"}}, {}}
	for _, isInHeader := range []bool{false, true} {
		publisher := must(typed.NewPublisher(ctx, client, "typed-protobuf", format, typed.PublisherOptions{Schema: typed.SerializerOptions{IDInHeader: isInHeader}}))(t)
		for _, value := range values {
			must(publisher.Publish(ctx, typed.Event[message]{Key: oneKey, Value: value}))(t)
		}
		must(publisher.Publish(ctx, typed.Event[message]{Key: oneKey, IsTombstone: true}))(t)
		if err := publisher.Close(ctx); err != nil {
			t.Fatal(err)
		}
	}
	events, errs := readAll(ctx, t, client, "typed-protobuf", format, "")
	if err := errors.Join(errs...); err != nil || len(events) != 6 {
		t.Fatalf("read %d events: %v", len(events), err)
	}
	for i, event := range events {
		if isTombstone := i%3 == 2; event.IsTombstone != isTombstone || !isTombstone && !proto.Equal(event.Value, values[i%3]) {
			t.Errorf("event %d is %v (tombstone: %t)", i, event.Value, event.IsTombstone)
		}
	}
	if headers := events[3].Headers; len(headers) != 1 || headers[0].Key != "__value_schema_id" || len(events[4].ConsumedEvent.Value) != 0 {
		t.Errorf("the ID is not in a header: %v", events[3].ConsumedEvent)
	}

	schemas := meridianv1.NewSchemaServiceClient(client)
	version := must(schemas.GetSchemaVersion(ctx, &meridianv1.GetSchemaVersionRequest{Subject: "typed-protobuf-value"}))(t).GetVersion()
	if references := version.GetSchema().GetReferences(); version.GetVersion() != 1 || len(references) != 1 || references[0].GetSubject() != "meridian/v1/common.proto" {
		t.Errorf("version %d has the references %v", version.GetVersion(), references)
	}
	decoded := must(schemas.DecodePayloads(ctx, &meridianv1.DecodePayloadsRequest{
		Stream: must(client.Stream(ctx, "typed-protobuf"))(t), Payloads: []*meridianv1.EncodedPayload{{Data: events[0].ConsumedEvent.Value}},
	}))(t).GetPayloads()[0]
	if !strings.Contains(decoded.GetJson(), `"team":"shop"`) {
		t.Errorf("the node decoded %v", decoded)
	}
	_, errs = readAll(ctx, t, client, "typed-protobuf", typed.Protobuf[*meridianv1.ShardRange](), "")
	if _, is := errors.AsType[*typed.DecodeError](errs[0]); !is || !strings.Contains(errs[0].Error(), "meridian.v1.ShardRange") {
		t.Errorf("reading another message of the file returned %v", errs[0])
	}
}

func TestLiveTypedAvroWithImportsInAContext(t *testing.T) {
	type money struct {
		Cents int64 `avro:"cents"`
	}
	type order struct {
		Total money `avro:"total"`
	}
	const subject = ":.staging:typed-avro-value"
	ctx, client := streamWithContract(t, "typed-avro", &meridianv1.StreamContract{})
	format := avro.Format[order](`{"type": "record", "name": "Order", "fields": [{"name": "total", "type": "shop.Money"}]}`,
		typed.Import{Name: "shop.Money", Text: `{"type": "record", "name": "shop.Money", "fields": [{"name": "cents", "type": "long"}]}`})
	options := typed.PublisherOptions{Schema: typed.SerializerOptions{Subject: subject, RequireRegistered: true}}
	if _, err := typed.NewPublisher(ctx, client, "typed-avro", format, options); meridian.RegistryCodeOf(err) != meridian.RegistrySubjectNotFound {
		t.Errorf("RequireRegistered returned %v", err)
	}
	options.Schema.RequireRegistered = false
	publisher := must(typed.NewPublisher(ctx, client, "typed-avro", format, options))(t)
	defer publisher.Close(ctx)
	must(publisher.Publish(ctx, typed.Event[order]{Value: order{money{3}}}))(t)
	events, errs := readAll(ctx, t, client, "typed-avro", format, subject)
	// The import has ID 1 in the new context.
	if len(events) != 1 || errs[0] != nil || events[0].Value.Total.Cents != 3 || !bytes.Equal(events[0].ConsumedEvent.Value, []byte{0, 0, 0, 0, 2, 6}) {
		t.Errorf("read %v: %v", events, errs)
	}

	if _, err := typed.NewPublisher(ctx, client, "typed-avro", avro.Format[string](`"string"`), options); meridian.RegistryCodeOf(err) != meridian.RegistryIncompatible {
		t.Errorf("an incompatible schema returned %v", err)
	}
	if _, errs := readAll(ctx, t, client, "typed-avro", avro.Format[string](`"string"`), subject); !errors.As(errs[0], new(*typed.DecodeError)) {
		t.Errorf("an incompatible reader returned %v", errs[0])
	}
}

type stock struct {
	Count int `json:"count"`
}

var stockFormat = typed.JSON[stock](`{"type": "object", "properties": {"count": {"type": "integer", "minimum": 0}}}`)

// The publisher's principal may not register schemas.
func TestLiveViolationFailsOnlyItsEvent(t *testing.T) {
	ctx, owner := streamWithContract(t, "typed-json", validPayloads())
	must(typed.NewSerializer(ctx, owner, "typed-json", stockFormat, typed.SerializerOptions{}))(t)
	access := meridianv1.NewAccessServiceClient(owner)
	grant := &meridianv1.Grant{Principal: "user:stock@example.com", Role: "publisher", Resource: "default/typed-json"}
	must(access.CreateGrant(ctx, &meridianv1.CreateGrantRequest{Grant: grant}))(t)
	key := must(access.CreateApiKey(ctx, &meridianv1.CreateApiKeyRequest{Principal: grant.GetPrincipal()}))(t)
	client := must(meridian.Connect(ctx, meridian.Settings{APIKey: key.GetSecret()}))(t)
	defer client.Close()

	publisher := must(typed.NewPublisher(ctx, client, "typed-json", stockFormat, typed.PublisherOptions{}))(t)
	defer publisher.Close(ctx)
	// A new stream may reject the first attempts, and a batch that was retried fails as a whole.
	must(publisher.Publish(ctx, typed.Event[stock]{Key: oneKey}))(t)
	counts := []int{1, -1, 2, 3, -2, -3, 4}
	var deliveries []meridian.Delivery
	for _, count := range counts {
		deliveries = append(deliveries, must(publisher.Send(ctx, typed.Event[stock]{Key: oneKey, Value: stock{count}}))(t))
	}
	for i, delivery := range deliveries {
		_, err := delivery.Wait(ctx)
		rejection, isRejected := errors.AsType[*meridian.Error](err)
		if isRejected != (counts[i] < 0) || isRejected && (rejection.Reason != meridian.ReasonBadBatch || !strings.Contains(rejection.Details["path"], "count")) {
			t.Errorf("count %d: %v", counts[i], err)
		}
	}
	events, errs := readAll(ctx, t, owner, "typed-json", stockFormat, "")
	for i, event := range events {
		if event.Value.Count != i || errs[i] != nil {
			t.Errorf("event %d is %v: %v", i, event.Value, errs[i])
		}
	}
	if len(events) != 5 {
		t.Errorf("%d events are stored, want 5", len(events))
	}
}

// Consumers, groups and queues continue after an undecodable event. They skip nothing if a schema cannot be fetched, and fetch it once.
func TestLiveUndecodableEvents(t *testing.T) {
	const stream = "typed-mixed"
	ctx, owner := streamWithContract(t, stream, &meridianv1.StreamContract{})
	serializer := must(typed.NewSerializer(ctx, owner, stream, stockFormat, typed.SerializerOptions{}))(t)
	encode := func(count int) string {
		var event meridian.Event
		if err := serializer.Serialize(&event, stock{count}); err != nil {
			t.Fatal(err)
		}
		return string(event.Value)
	}
	publish(ctx, owner, stream, `{"count": 1}`, encode(2), "\x00\x00", "\x00\xff\xff\xff\xff{}", encode(3)[:9], "text", encode(4))
	expected := []string{"1", "failed", "2", "undecodable", "undecodable", "undecodable", "undecodable", "4"}

	var fetches atomic.Int32
	client := must(meridian.Connect(ctx, meridian.Settings{}, meridian.WithDialOptions(grpc.WithChainUnaryInterceptor(
		func(ctx context.Context, method string, request, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
			if method == meridianv1.SchemaService_GetSchema_FullMethodName && fetches.Add(1) == 1 {
				return status.Error(codes.FailedPrecondition, "injected failure")
			}
			return invoke(ctx, method, request, reply, conn, options...)
		}))))(t)
	defer client.Close()
	var seen []string
	// record returns false after the last event.
	record := func(value stock, err error) bool {
		switch {
		case errors.As(err, new(*typed.DecodeError)):
			seen = append(seen, "undecodable")
		case err != nil:
			seen = append(seen, "failed")
		default:
			seen = append(seen, fmt.Sprint(value.Count))
		}
		return value.Count != 4
	}
	check := func(reader string) {
		t.Helper()
		// One failure, the known ID and the unknown ID.
		if !slices.Equal(seen, expected) || fetches.Load() != 3 {
			t.Errorf("the %s saw %v, with %d fetches", reader, seen, fetches.Load())
		}
		seen = nil
		fetches.Store(0)
	}

	consumer := must(typed.NewConsumer(client, stream, stockFormat, typed.ConsumerOptions{}))(t)
	member := must(typed.NewGroupConsumer(client, stream, "members", stockFormat, typed.GroupOptions{}))(t)
	defer member.Close(ctx)
	for range 2 {
		for event, err := range consumer.Events(ctx) {
			if !record(event.Value, err) {
				break
			}
		}
	}
	check("consumer")
	for range 2 {
		for event, err := range member.Events(ctx) {
			if !record(event.Value, err) {
				break
			}
		}
	}
	check("group")

	deserializer := must(typed.NewDeserializer(owner, stream, stockFormat, typed.DeserializerOptions{}))(t)
	var sum atomic.Int32
	handler := deserializer.Handler(func(_ context.Context, _ *meridian.Job, value stock) error {
		sum.Add(int32(value.Count))
		return nil
	})
	workerCtx, stop := context.WithCancel(ctx)
	defer stop()
	var jobs atomic.Int32
	err := must(owner.NewQueueWorker(stream, "workers", meridian.WorkerOptions{}))(t).Run(workerCtx, func(ctx context.Context, job *meridian.Job) error {
		if jobs.Add(1) == 7 {
			stop()
		}
		return handler(ctx, job)
	})
	if err != nil || sum.Load() != 7 {
		t.Fatalf("the workers' sum is %d: %v", sum.Load(), err)
	}
	deadLetters := 0
	for _, err := range must(owner.NewConsumer(stream+".workers.dead", meridian.ConsumerOptions{}))(t).Events(ctx) {
		if err != nil {
			t.Fatalf("after %d dead letters: %v", deadLetters, err)
		}
		if deadLetters++; deadLetters == 4 {
			break
		}
	}
}

func TestLiveTypedKeys(t *testing.T) {
	ctx, client := streamWithContract(t, "typed-keys", &meridianv1.StreamContract{KeyEnforcement: meridianv1.SchemaEnforcement_SCHEMA_ENFORCEMENT_PAYLOAD})
	format := avro.Format[int64](`"long"`)
	event := meridian.Event{Value: []byte("plain"), Headers: []meridian.Header{{Key: "__key_schema_id", Value: []byte("stale")}}}
	if err := must(typed.NewSerializer(ctx, client, "typed-keys", format, typed.SerializerOptions{IsKey: true}))(t).Serialize(&event, 17); err != nil {
		t.Fatal(err)
	}
	publisher := must(client.NewPublisher(ctx, "typed-keys", meridian.PublisherOptions{}))(t)
	defer publisher.Close(ctx)
	must(publisher.Publish(ctx, event))(t)
	keys := must(typed.NewDeserializer(client, "typed-keys", format, typed.DeserializerOptions{IsKey: true}))(t)
	if key, err := keys.Deserialize(ctx, meridian.ConsumedEvent{Key: event.Key, Headers: event.Headers}); key != 17 || err != nil {
		t.Errorf("the key is %d: %v", key, err)
	}
}
