package meridian

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// A streaming call of a generated client returns the node's rejection. Only a cancelled call returns context.Canceled.
func TestStreamingCallReportsRejectionOrCancellation(t *testing.T) {
	for name, row := range map[string]struct {
		cancels bool
		reason  string
		code    codes.Code
	}{
		"rejected by the node":    {reason: ReasonStreamRecreated, code: codes.FailedPrecondition},
		"cancelled by the caller": {cancels: true, code: codes.Canceled},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeGroup(t, 1, func(t *testing.T, _ *fakeGroup, connect func() *Client) {
				ctx, abort := context.WithCancel(t.Context())
				defer abort()
				stream, err := meridianv1.NewEventServiceClient(connect()).Subscribe(ctx)
				if err != nil {
					t.Fatal(err)
				}
				if row.cancels {
					abort()
				}
				// The node responds after the start message, which names a stream that no longer exists.
				gone := position{stream: 7, next: map[laneKey]uint64{}}
				start := &meridianv1.SubscribeStart{From: &meridianv1.SubscribeStart_Cursor{Cursor: gone.bytes()}}
				_ = stream.Send(&meridianv1.SubscribeRequest{Request: &meridianv1.SubscribeRequest_Start{Start: start}})
				_, err = stream.Recv()
				if ReasonOf(err) != row.reason || status.Code(err) != row.code || errors.Is(err, context.Canceled) != row.cancels {
					t.Errorf("unexpected error: %v", err)
				}
			})
		})
	}
}
