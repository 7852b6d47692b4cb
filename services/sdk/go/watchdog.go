package meridian

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// A node that has said nothing for so long, though something is expected of it, is asked whether it is there,
	quietFor = 5 * time.Second
	// and must answer within this.
	answerWithin = 5 * time.Second
)

// watch gives a call up whose node keeps its connection and answers nothing any more, as one that stands still does. A machine or a
// line that is gone the system notices by itself. heard is when the node last said something, or nothing was expected of it.
func (c *Client) watch(ctx context.Context, connection *grpc.ClientConn, heard func() time.Time, giveUp context.CancelCauseFunc) *time.Timer {
	return time.AfterFunc(quietFor, func() {
		asked := time.Time{}
		for {
			last := heard()
			if asked.After(last) {
				last = asked
			}
			if !sleep(ctx, quietFor-time.Since(last)) {
				return
			}
			if heard().After(last) {
				continue
			}
			if !isThere(ctx, connection) {
				giveUp(errSilent)
				return
			}
			asked = time.Now()
		}
	})
}

// isThere asks a question. Whatever comes: somebody is there.
func isThere(ctx context.Context, connection *grpc.ClientConn) bool {
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	_, err := meridianv1.NewClusterServiceClient(connection).GetTopology(ctx, &meridianv1.GetTopologyRequest{})
	return status.Code(err) != codes.DeadlineExceeded
}
