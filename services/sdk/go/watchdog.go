// Detects nodes that stay connected but stop responding.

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
	// Time without an expected response after which a node is probed.
	probeAfterIdle = 5 * time.Second
	// Timeout of the GetTopology call that probes a node.
	probeTimeout = 5 * time.Second
)

// startWatchdog aborts a call if its node stays connected but stops responding, as a frozen process does. The OS detects dead hosts and
// links by itself. lastActivity returns when the node last responded, or when nothing was last expected of it.
func (c *Client) startWatchdog(ctx context.Context, connection *grpc.ClientConn, lastActivity func() time.Time, abort context.CancelCauseFunc) *time.Timer {
	return time.AfterFunc(probeAfterIdle, func() {
		probedAt := time.Time{}
		for {
			last := lastActivity()
			if probedAt.After(last) {
				last = probedAt
			}
			if !sleep(ctx, probeAfterIdle-time.Since(last)) {
				return
			}
			if lastActivity().After(last) {
				continue
			}
			if !isResponsive(ctx, connection) {
				abort(errUnresponsive)
				return
			}
			probedAt = time.Now()
		}
	})
}

// isResponsive probes a node. Any result other than a timeout counts as a response.
func isResponsive(ctx context.Context, connection *grpc.ClientConn) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	_, err := meridianv1.NewClusterServiceClient(connection).GetTopology(ctx, &meridianv1.GetTopologyRequest{})
	return status.Code(err) != codes.DeadlineExceeded
}
