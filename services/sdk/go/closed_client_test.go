package meridian

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Reads and calls on a closed client fail without waiting for the retry timeout.
func TestClosedClientFailsPromptly(t *testing.T) {
	for name, row := range map[string]struct {
		rejection     error
		isClosedFirst bool
	}{
		"while it reads":            {},
		"while nodes are not ready": {rejection: statusError(ReasonNotReady, codes.Unavailable)},
		"before it begins to read":  {isClosedFirst: true},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeGroup(t, 1, func(t *testing.T, group *fakeGroup, connect func() *Client) {
				client := connect()
				pos := position{stream: 1, next: map[laneKey]uint64{}}
				consumer, err := client.NewConsumer("orders", ConsumerOptions{From: FromCursor(pos.cursor())})
				if err != nil {
					t.Fatal(err)
				}
				closes := func() { _ = client.Close() }
				if row.isClosedFirst {
					closes()
				} else {
					time.AfterFunc(10*time.Second, closes)
				}
				group.update(func() { group.subscribeErr = row.rejection })
				ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
				defer cancel()
				for _, err := range consumer.Events(ctx) {
					if errorOf(err, nil) != errClosed {
						t.Errorf("Events returned %v, want errClosed", err)
					}
				}
				_, err = meridianv1.NewStreamServiceClient(client).GetStream(ctx, &meridianv1.GetStreamRequest{})
				if errorOf(err, nil) != errClosed {
					t.Errorf("GetStream returned %v, want errClosed", err)
				}
			})
		})
	}
}
