// Tests the client against a running cluster, which TestMain starts.

package meridian_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Second)
	t.Cleanup(cancel)
	return ctx
}

// The node that serves the publisher and the consumer is killed. Every event is stored once and read once, in order for each key.
func TestLiveSurvivesNodeCrash(t *testing.T) {
	const count, keys = 20_000, 17
	ctx := testContext(t)
	client := connect(ctx)
	defer client.Close()
	create(ctx, client, "survivors")

	sent := make(chan error, 1)
	go func() {
		publisher, err := client.NewPublisher(ctx, "survivors", meridian.PublisherOptions{BatchBytes: 4096})
		if err != nil {
			sent <- err
			return
		}
		for n := range count {
			if _, err := publisher.Send(ctx, meridian.Event{Key: fmt.Appendf(nil, "key-%d", n%keys), Value: fmt.Append(nil, n)}); err != nil {
				sent <- err
				return
			}
			if n == count/4 {
				// The client uses the first node in the cluster file.
				if err := syscall.Kill(devCluster.Regions[0].Nodes[0].PID, syscall.SIGKILL); err != nil {
					sent <- err
					return
				}
			}
			if n%100 == 0 {
				time.Sleep(5 * time.Millisecond)
			}
		}
		sent <- publisher.Close(ctx)
	}()

	consumer, err := client.NewConsumer("survivors", meridian.ConsumerOptions{CreditBytes: 64 << 10})
	if err != nil {
		t.Fatal(err)
	}
	last, seen := map[string]int{}, 0
	for event, err := range consumer.Events(ctx) {
		if err != nil {
			t.Fatalf("after %d events: %v", seen, err)
		}
		var n int
		if _, err := fmt.Sscan(string(event.Value), &n); err != nil {
			t.Fatal(err)
		}
		before, isKnown := last[string(event.Key)]
		if isKnown && n != before+keys || !isKnown && n >= keys {
			t.Fatalf("%s: %d came after %d", event.Key, n, before)
		}
		last[string(event.Key)] = n
		if seen++; seen == count {
			break
		}
	}
	if err := <-sent; err != nil {
		t.Fatal(err)
	}
	// No duplicates follow the last event.
	again, err := client.NewConsumer("survivors", meridian.ConsumerOptions{From: meridian.FromCursor(consumer.Cursor()), UntilCaughtUp: true})
	if err != nil {
		t.Fatal(err)
	}
	for event, err := range again.Events(ctx) {
		t.Fatalf("behind the end: %s %v", event.Value, err)
	}
}

// The Go snippets in the guides to groups and queues compile unchanged.
func TestGuidesCompile(t *testing.T) {
	for guide, imports := range map[string]string{"groups": `"errors"`, "queues": ""} {
		page, err := os.ReadFile("../../../docs/develop/" + guide + ".md")
		if err != nil {
			t.Fatal(err)
		}
		_, function, _ := strings.Cut(string(page), "```go\n")
		function, _, isWhole := strings.Cut(function, "```")
		if !isWhole {
			t.Fatalf("%s.md has no Go in it", guide)
		}
		dir, err := os.MkdirTemp("internal", guide)
		if err != nil {
			t.Fatal(err)
		}
		source := filepath.Join(dir, "guide.go")
		head := fmt.Sprintf("package guide\nimport (\n\"context\"\n\"fmt\"\n%s\nmeridian %q\n)\n", imports, reflect.TypeFor[meridian.Settings]().PkgPath())
		if err := os.WriteFile(source, []byte(head+function), 0o600); err != nil {
			t.Error(err)
		} else if output, err := exec.Command("go", "build", source).CombinedOutput(); err != nil {
			t.Errorf("%s.md: %v: %s", guide, err, output)
		}
		os.RemoveAll(dir)
	}
}

// The example service in docs/develop/go.md receives SIGTERM. Every event that it sent is stored once.
func TestLiveDocumentedServiceShutsDownCleanly(t *testing.T) {
	manual, err := os.ReadFile("../../../docs/develop/go.md")
	if err != nil {
		t.Fatal(err)
	}
	_, program, _ := strings.Cut(string(manual), "```go\npackage main\n")
	program, _, isWhole := strings.Cut(program, "```")
	if !isWhole {
		t.Fatal("the manual has no whole program")
	}
	// Build inside this module, so that the program can import its packages.
	dir, err := os.MkdirTemp("internal", "manual")
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	source, built := filepath.Join(dir, "main.go"), filepath.Join(t.TempDir(), "service")
	if err := os.WriteFile(source, []byte("package main\n"+program), 0o600); err != nil {
		t.Fatal(err)
	}
	if output, err := exec.Command("go", "build", "-o", built, source).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, output)
	}

	ctx := testContext(t)
	client := connect(ctx)
	defer client.Close()
	create(ctx, client, "payments")
	service := exec.CommandContext(ctx, built)
	var output strings.Builder
	service.Stderr = &output
	if err := service.Start(); err != nil {
		t.Fatal(err)
	}
	consumer, err := client.NewConsumer("payments", meridian.ConsumerOptions{})
	if err != nil {
		t.Fatal(err)
	}
	seen := map[string]bool{}
	for event, err := range consumer.Events(ctx) {
		if err != nil {
			t.Fatal(err)
		}
		if seen[string(event.Value)] = true; len(seen) == 500 {
			break
		}
	}
	_ = service.Process.Signal(syscall.SIGTERM)
	if err := service.Wait(); err != nil || output.Len() > 0 {
		t.Fatalf("%v: %s", err, &output)
	}
	if err := meridian.AwaitReadable(ctx, client, "payments"); err != nil {
		t.Fatal(err)
	}
	rest, err := client.NewConsumer("payments", meridian.ConsumerOptions{From: meridian.FromCursor(consumer.Cursor()), UntilCaughtUp: true})
	if err != nil {
		t.Fatal(err)
	}
	for event, err := range rest.Events(ctx) {
		if err != nil || seen[string(event.Value)] {
			t.Fatalf("again %s: %v", event.Value, err)
		}
		seen[string(event.Value)] = true
	}
	for order := range len(seen) {
		if !seen[fmt.Sprint(order+1)] {
			t.Errorf("order %d of %d is not there", order+1, len(seen))
		}
	}
}

// A cursor of another stream fails with ReasonBadCursor, whichever stream is older.
func TestLiveForeignCursor(t *testing.T) {
	ctx := testContext(t)
	client := connect(ctx)
	defer client.Close()
	cursors := map[string]meridian.Cursor{}
	for _, name := range []string{"older", "newer"} {
		create(ctx, client, name)
		publish(ctx, client, name, "one")
		consumer, err := client.NewConsumer(name, meridian.ConsumerOptions{UntilCaughtUp: true})
		if err != nil {
			t.Fatal(err)
		}
		for _, err := range consumer.Events(ctx) {
			if err != nil {
				t.Fatal(err)
			}
		}
		cursors[name] = consumer.Cursor()
	}
	begin := func(name string, from meridian.Cursor) error {
		consumer, err := client.NewConsumer(name, meridian.ConsumerOptions{From: meridian.FromCursor(from), UntilCaughtUp: true})
		if err != nil {
			t.Fatal(err)
		}
		for _, err := range consumer.Events(ctx) {
			return err
		}
		return nil
	}
	for name, other := range map[string]string{"older": "newer", "newer": "older"} {
		if err := begin(name, cursors[other]); meridian.ReasonOf(err) != meridian.ReasonBadCursor || !strings.Contains(err.Error(), other) {
			t.Errorf("%s with a cursor of %s: %v", name, other, err)
		}
	}
	stream, err := client.Stream(ctx, "older")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := meridianv1.NewStreamServiceClient(client).DeleteStream(ctx, &meridianv1.DeleteStreamRequest{Stream: stream}); err != nil {
		t.Fatal(err)
	}
	create(ctx, client, "older")
	if err := begin("older", cursors["older"]); meridian.ReasonOf(err) != meridian.ReasonStreamRecreated {
		t.Errorf("created again: %v", err)
	}
}

func TestLiveRejectsBadCredentials(t *testing.T) {
	ctx := testContext(t)
	dir := filepath.Dir(os.Getenv("MERIDIAN_CLUSTER"))
	endpoint := devCluster.Regions[0].Nodes[0].Endpoint
	ca := filepath.Join(dir, "pki", "ca.crt")
	for name, row := range map[string]struct {
		settings meridian.Settings
		reason   string
		advice   string
	}{
		"no TLS":    {meridian.Settings{Endpoints: []string{strings.Replace(endpoint, "https", "http", 1)}}, meridian.ReasonUntrusted, "https://"},
		"no CA":     {meridian.Settings{Endpoints: []string{endpoint}}, meridian.ReasonUntrusted, "CAFile"},
		"no key":    {meridian.Settings{Endpoints: []string{endpoint}, CAFile: ca}, meridian.ReasonUnauthenticated, "API key"},
		"wrong key": {meridian.Settings{Endpoints: []string{endpoint}, CAFile: ca, APIKey: "mk_0123456789abcdef_" + strings.Repeat("0", 64)}, meridian.ReasonUnauthenticated, "API key"},
	} {
		t.Run(name, func(t *testing.T) {
			client, err := meridian.Connect(ctx, row.settings)
			if err == nil {
				client.Close()
				t.Fatal("Connect succeeded, want an error")
			}
			clientErr, ok := err.(*meridian.Error)
			if !ok || clientErr.Reason != row.reason || !strings.Contains(clientErr.Advice, row.advice) {
				t.Fatalf("%v; %+v", err, clientErr)
			}
		})
	}
	client, err := meridian.Connect(ctx, meridian.Settings{Endpoints: []string{endpoint}, CAFile: ca, APIKeyFile: filepath.Join(dir, "owner.key")})
	if err != nil {
		t.Fatal(err)
	}
	client.Close()
}

// FromTime skips older events, and FromEnd skips all stored events.
func TestLiveStartPositions(t *testing.T) {
	ctx := testContext(t)
	client := connect(ctx)
	defer client.Close()
	create(ctx, client, "starts")
	publisher, err := client.NewPublisher(ctx, "starts", meridian.PublisherOptions{})
	if err != nil {
		t.Fatal(err)
	}
	defer publisher.Close(ctx)
	noon := time.Date(2026, 1, 1, 12, 0, 0, 0, time.UTC)
	for hour := range 4 {
		if _, err := publisher.Publish(ctx, meridian.Event{Key: []byte("k"), Value: fmt.Append(nil, hour), Time: noon.Add(time.Duration(hour) * time.Hour)}); err != nil {
			t.Fatal(err)
		}
	}
	if err := meridian.AwaitReadable(ctx, client, "starts"); err != nil {
		t.Fatal(err)
	}
	read := func(options meridian.ConsumerOptions) (values string) {
		consumer, err := client.NewConsumer("starts", options)
		if err != nil {
			t.Fatal(err)
		}
		for event, err := range consumer.Events(ctx) {
			if err != nil {
				t.Fatal(err)
			}
			values += string(event.Value)
		}
		return values
	}
	if all := read(meridian.ConsumerOptions{UntilCaughtUp: true}); all != "0123" {
		t.Errorf("from the start: %s", all)
	}
	if latest := read(meridian.ConsumerOptions{LatestByKey: true, UntilCaughtUp: true}); latest != "3" {
		t.Errorf("the latest of the key: %s", latest)
	}
	if late := read(meridian.ConsumerOptions{From: meridian.FromTime(noon.Add(2 * time.Hour)), UntilCaughtUp: true}); late != "23" {
		t.Errorf("from a time: %s", late)
	}
	if none := read(meridian.ConsumerOptions{From: meridian.FromEnd(), UntilCaughtUp: true}); none != "" {
		t.Errorf("from the end: %s", none)
	}
}

// newLossyClient returns a client that drops the first responses to CreateApiKey, and a counter of its attempts.
func newLossyClient(t *testing.T, responses int32, options ...meridian.Option) (*meridian.Client, *atomic.Int32) {
	t.Helper()
	var tries atomic.Int32
	dropResponse := func(ctx context.Context, method string, request, response any, to *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		err := invoke(ctx, method, request, response, to, options...)
		if method == meridianv1.AccessService_CreateApiKey_FullMethodName && tries.Add(1) <= responses && err == nil {
			return status.Error(codes.Unavailable, "the connection broke")
		}
		return err
	}
	client, err := meridian.Connect(t.Context(), meridian.Settings{}, append(options, meridian.WithDialOptions(grpc.WithChainUnaryInterceptor(dropResponse)))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client, &tries
}

func keysOf(ctx context.Context, t *testing.T, client *meridian.Client, principal string) (ids []string) {
	t.Helper()
	all, err := meridianv1.NewAccessServiceClient(client).ListApiKeys(ctx, &meridianv1.ListApiKeysRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, key := range all.GetKeys() {
		if key.GetPrincipal() == principal {
			ids = append(ids, key.GetId())
		}
	}
	return ids
}

// Keys created by attempts whose response was lost are revoked. The returned key stays valid.
func TestLiveRevokesKeysOfLostResponses(t *testing.T) {
	const principal = "user:lost@example.com"
	ctx := testContext(t)
	client, tries := newLossyClient(t, 2)
	created, err := meridianv1.NewAccessServiceClient(client).CreateApiKey(ctx, &meridianv1.CreateApiKeyRequest{Principal: principal})
	if err != nil {
		t.Fatal(err)
	}
	if left := keysOf(ctx, t, client, principal); tries.Load() != 3 || len(left) != 1 || left[0] != created.GetKey().GetId() {
		t.Errorf("after %d tries there are %v, and the caller has %s", tries.Load(), left, created.GetKey().GetId())
	}
}

// If the call fails, the error warns that a key may exist, and the key is revoked in the background.
func TestLiveRevokesKeysAfterFailedCall(t *testing.T) {
	const principal = "user:nobody@example.com"
	ctx := testContext(t)
	client, _ := newLossyClient(t, math.MaxInt32, meridian.WithRetry(time.Second))
	_, err := meridianv1.NewAccessServiceClient(client).CreateApiKey(ctx, &meridianv1.CreateApiKeyRequest{Principal: principal})
	var failed *meridian.Error
	if !errors.As(err, &failed) || !strings.Contains(failed.Advice, "meridian api-key list") {
		t.Fatalf("%v: %+v", err, failed)
	}
	for len(keysOf(ctx, t, client, principal)) > 0 {
		time.Sleep(20 * time.Millisecond)
	}
}
