// gRPC wrappers that explain errors caused by an older cluster or by a catalog without a majority.

package provider

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// electionTimeout is how long a call waits for a catalog leader while most voters are unreachable. Meanwhile the client tries its other
// nodes, because one of them may be with the majority.
const electionTimeout = 8 * time.Second

// callState is shared by all retries of one call.
type callState struct {
	method string

	mu sync.Mutex
	// Time of the first response that reported a catalog without a leader.
	leaderlessSince time.Time
}

type callStateKey struct{}

// recordLeaderless records a response that reported no leader, and returns the time since the first one.
func (a *callState) recordLeaderless() time.Duration {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.leaderlessSince.IsZero() {
		a.leaderlessSince = time.Now()
	}
	return time.Since(a.leaderlessSince)
}

// versionedConn turns the error for an unimplemented method into advice on what to upgrade.
type versionedConn struct {
	grpc.ClientConnInterface
	// Version of the provider.
	version string
}

func (e versionedConn) Invoke(ctx context.Context, method string, args, reply any, options ...grpc.CallOption) error {
	ctx = context.WithValue(ctx, callStateKey{}, &callState{method: method})
	err := e.ClientConnInterface.Invoke(ctx, method, args, reply, options...)
	if status.Code(err) == codes.Unimplemented && hasReason(err, meridian.ReasonForeign) {
		return e.tooOldError(ctx, method, err)
	}
	return err
}

// withFailoverAdvice adds advice for a region outage to an UNREACHABLE error.
func withFailoverAdvice(err error) error {
	var clientErr *meridian.Error
	if !errors.As(err, &clientErr) || clientErr.Reason != meridian.ReasonUnreachable {
		return err
	}
	extended := *clientErr
	extended.Advice += " If the node's region is down, add a node from another region to the endpoints."
	return &extended
}

// tooOldError returns an error that names the versions of the cluster and the provider, for a method that the cluster lacks.
func (e versionedConn) tooOldError(ctx context.Context, method string, err error) error {
	cluster := v1.NewClusterServiceClient(e.ClientConnInterface)
	clusterVersion := "an older version"
	if node, otherErr := cluster.GetNode(ctx, &v1.GetNodeRequest{}); otherErr == nil && node.GetUsage().GetVersion() != "" {
		clusterVersion = "version " + node.GetUsage().GetVersion()
	} else if status.Code(otherErr) == codes.Unimplemented {
		if _, otherErr := cluster.GetTopology(ctx, &v1.GetTopologyRequest{}); otherErr != nil {
			// The server is not a Meridian node.
			return err
		}
		clusterVersion = "version 0.1.0"
	}
	_, call, _ := strings.Cut(strings.TrimPrefix(method, "/meridian.v1."), "/")
	return &meridian.Error{
		Reason:  meridian.ReasonVersionUnsupported,
		Message: fmt.Sprintf("the cluster runs %s, which does not support %s; the provider is version %s", clusterVersion, call, e.version),
		Advice:  "Upgrade the cluster's nodes, or use the provider version that matches the cluster.",
		Code:    codes.FailedPrecondition,
	}
}

// failWithoutQuorum is an interceptor that stops the retries of a call if the catalog has lost its majority.
func failWithoutQuorum(ctx context.Context, method string, request, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	err := invoke(ctx, method, request, reply, conn, options...)
	// The method is compared because the client makes calls of its own with the same context.
	call, ok := ctx.Value(callStateKey{}).(*callState)
	if !ok || call.method != method || !isLeaderless(err) || call.recordLeaderless() < electionTimeout {
		return err
	}
	probeCtx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	overview, otherErr := v1.NewClusterServiceClient(conn).GetWorld(probeCtx, &v1.GetWorldRequest{})
	if otherErr != nil {
		return err
	}
	if problem := describeQuorumLoss(overview); problem != "" {
		return nonRetryable(problem, err)
	}
	return err
}

func isLeaderless(err error) bool {
	return slices.ContainsFunc(status.Convert(err).Details(), func(detail any) bool {
		info, ok := detail.(*errdetails.ErrorInfo)
		return ok && info.GetReason() == meridian.ReasonCatalogUnavailable
	})
}

// nonRetryable converts a CATALOG_UNAVAILABLE error into one that the client does not retry.
func nonRetryable(problem string, err error) error {
	final := status.New(codes.FailedPrecondition, problem+". The node responded: "+status.Convert(err).Message())
	detailed, otherErr := final.WithDetails(&errdetails.ErrorInfo{Reason: meridian.ReasonCatalogUnavailable, Domain: "meridian"})
	if otherErr != nil {
		return err
	}
	return detailed.Err()
}

// describeQuorumLoss names the regions with unreachable voters, or returns "" if the catalog has a majority.
func describeQuorumLoss(overview *v1.GetWorldResponse) string {
	voters, unreachable, regions := len(overview.GetCatalogVoters()), 0, []string{}
	for _, region := range overview.GetRegions() {
		missing := 0
		for _, row := range region.GetNodes() {
			node := row.GetNode()
			isUnreachable := region.GetUnreachable() != "" || node.Live != nil && !node.GetLive()
			if isUnreachable && slices.Contains(overview.GetCatalogVoters(), node.GetId()) {
				missing++
			}
		}
		if unreachable += missing; missing > 0 {
			regions = append(regions, region.GetName())
		}
	}
	if unreachable == 0 || 2*(voters-unreachable) > voters {
		return ""
	}
	return fmt.Sprintf("%d of the %d catalog voters are unreachable (regions: %s). Changes need a majority of the voters, so start the nodes in those regions",
		unreachable, voters, strings.Join(regions, ", "))
}
