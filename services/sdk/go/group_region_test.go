package meridian

import (
	"context"
	"math"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// groupRegion is one of two regions, us and eu. The group was created in us, and eu has a mirror of its row.
type groupRegion struct {
	*fakeGroup
	scope    meridianv1.GroupScope
	listener *bufconn.Listener
	isDown   atomic.Bool
	// Number of heartbeats and commits received.
	calls atomic.Int64
	// If true, eu has a separate group with the same name.
	hasOwnGroup atomic.Bool
	// True once a call has reported a fallback from us.
	sawFallback atomic.Bool
}

func (r *groupRegion) GetTopology(context.Context, *meridianv1.GetTopologyRequest) (*meridianv1.GetTopologyResponse, error) {
	var nodes []*meridianv1.Node
	if r.hasOwnGroup.Load() {
		nodes = []*meridianv1.Node{{Id: 2, Region: "us", Endpoint: "http://127.0.0.1:1"}}
	}
	return &meridianv1.GetTopologyResponse{Node: 1, Nodes: nodes, Region: r.region, Regions: []*meridianv1.Region{{Name: "us"}, {Name: "eu"}}}, nil
}

func (r *groupRegion) ListGroups(_ context.Context, request *meridianv1.ListGroupsRequest) (*meridianv1.ListGroupsResponse, error) {
	response := &meridianv1.ListGroupsResponse{}
	isVisible := r.region == "us" || r.hasOwnGroup.Load() || request.GetRegion() == "us" || r.scope == meridianv1.GroupScope_GROUP_SCOPE_GLOBAL
	if isVisible && r.scope != meridianv1.GroupScope_GROUP_SCOPE_UNSPECIFIED {
		response.Groups = []*meridianv1.GroupSummary{{Group: "billing", Scope: r.scope}}
	}
	return response, nil
}

func (r *groupRegion) intercept(ctx context.Context, request any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	if from := metadata.ValueFromIncomingContext(ctx, fallbackHeader); len(from) == 1 && from[0] == "127.0.0.1:1" {
		r.sawFallback.Store(true)
	}
	if r.isDown.Load() {
		return nil, statusError(ReasonNotReady, codes.Unavailable)
	}
	if info.FullMethod == meridianv1.GroupService_Heartbeat_FullMethodName || info.FullMethod == meridianv1.GroupService_Commit_FullMethodName {
		r.calls.Add(1)
	}
	return handle(ctx, request)
}

// withTwoRegions runs a test on a fake clock. Both regions have the event "old". An unspecified scope means that no group exists yet.
func withTwoRegions(t *testing.T, scope meridianv1.GroupScope, run func(t *testing.T, us, eu *groupRegion, connect func() *Client)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		regions := map[string]*groupRegion{}
		for address, name := range map[string]string{"127.0.0.1:1": "us", "127.0.0.1:2": "eu"} {
			region := &groupRegion{scope: scope, listener: bufconn.Listen(1 << 20), fakeGroup: &fakeGroup{
				fakeNode: newReliableNode(1, name), changed: make(chan struct{}), stream: 1, members: map[string]*fakeMember{},
				events: [][]string{{"old"}}, committed: make([]uint64, 1), owners: make([]fakeOwner, 1),
			}}
			server := grpc.NewServer(grpc.UnaryInterceptor(region.intercept))
			meridianv1.RegisterEventServiceServer(server, region)
			meridianv1.RegisterAccessServiceServer(server, region)
			meridianv1.RegisterClusterServiceServer(server, region)
			meridianv1.RegisterGroupServiceServer(server, region)
			go func() { _ = server.Serve(region.listener) }()
			defer server.Stop()
			regions[address] = region
		}
		dial := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return regions[address].listener.DialContext(ctx)
		})
		run(t, regions["127.0.0.1:1"], regions["127.0.0.1:2"], func() *Client {
			client, err := Connect(t.Context(), Settings{Endpoints: []string{"http://127.0.0.1:1", "http://127.0.0.1:2"}}, WithDialOptions(dial))
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = client.Close() })
			return client
		})
	})
}

func (r *groupRegion) expectNoCalls(t *testing.T) {
	t.Helper()
	if calls := r.calls.Load(); calls > 0 {
		t.Errorf("region %s received %d heartbeats and commits", r.region, calls)
	}
}

func TestGroupRegionMemberOfRegionalGroupStays(t *testing.T) {
	withTwoRegions(t, meridianv1.GroupScope_GROUP_SCOPE_REGION, func(t *testing.T, us, eu *groupRegion, connect func() *Client) {
		member := startGroupWorker(t, connect(), GroupOptions{}, nil)
		advanceTime(6 * time.Second)
		member.expect(t, []string{"assigned[0]"}, "old")

		us.isDown.Store(true)
		// This event makes a commit due during the outage.
		us.add(0, "during")
		eu.add(0, "during")
		advanceTime(time.Minute)
		member.expect(t, []string{"lost[0]"}, "during")

		us.isDown.Store(false)
		advanceTime(30 * time.Second)
		member.expect(t, []string{"assigned[0]"}, "during?")
		member.shutDown(t)
		if !us.isCommitted(2) {
			t.Error("the member did not commit in its own region")
		}
		eu.expectNoCalls(t)
	})
}

func TestGroupRegionRestartedMemberWaitsForItsRegion(t *testing.T) {
	withTwoRegions(t, meridianv1.GroupScope_GROUP_SCOPE_REGION, func(t *testing.T, us, eu *groupRegion, connect func() *Client) {
		us.update(func() { us.committed[0] = 1 })
		us.isDown.Store(true)
		member := startGroupWorker(t, connect(), GroupOptions{}, nil)
		advanceTime(time.Minute)
		member.expect(t, nil)

		us.isDown.Store(false)
		advanceTime(30 * time.Second)
		member.expect(t, []string{"assigned[0]"})
		member.shutDown(t)
		eu.expectNoCalls(t)
	})
}

func TestGroupRegionMemberWaitsOutLongOutageInsteadOfJoiningAnotherGroup(t *testing.T) {
	withTwoRegions(t, meridianv1.GroupScope_GROUP_SCOPE_REGION, func(t *testing.T, us, eu *groupRegion, connect func() *Client) {
		eu.hasOwnGroup.Store(true)
		us.isDown.Store(true)
		member := startGroupWorker(t, connect(), GroupOptions{Timeout: math.MaxInt64}, nil)
		advanceTime(5 * time.Minute)
		member.expect(t, nil)

		us.isDown.Store(false)
		advanceTime(30 * time.Second)
		member.expect(t, []string{"assigned[0]"}, "old")
		member.shutDown(t)
		eu.expectNoCalls(t)
		if us.sawFallback.Load() || !eu.sawFallback.Load() {
			t.Error("expected only the calls to eu to report a fallback")
		}
	})
}

func TestGroupRegionNewGroupStartsInFirstReachableRegion(t *testing.T) {
	withTwoRegions(t, meridianv1.GroupScope_GROUP_SCOPE_UNSPECIFIED, func(t *testing.T, us, _ *groupRegion, connect func() *Client) {
		us.isDown.Store(true)
		member := startGroupWorker(t, connect(), GroupOptions{}, nil)
		advanceTime(10 * time.Second)
		member.expect(t, []string{"assigned[0]"}, "old")
		member.shutDown(t)
	})
}

func TestGroupRegionMemberOfGlobalGroupFailsOver(t *testing.T) {
	for _, scope := range []GroupScope{GroupScopeDefault, GroupScopeGlobal} {
		withTwoRegions(t, meridianv1.GroupScope_GROUP_SCOPE_GLOBAL, func(t *testing.T, us, eu *groupRegion, connect func() *Client) {
			member := startGroupWorker(t, connect(), GroupOptions{Scope: scope}, nil)
			advanceTime(6 * time.Second)
			member.expect(t, []string{"assigned[0]"}, "old")

			// A takeover assigns the partition with a new epoch, at the mirrored offset.
			eu.update(func() { eu.committed[0], eu.owners[0].epoch = 1, 10 })
			us.isDown.Store(true)
			advanceTime(30 * time.Second)
			eu.add(0, "new")
			advanceTime(30 * time.Second)
			member.expect(t, []string{"assigned[0]", "lost[0]"}, "new")
			member.shutDown(t)
			if !eu.isCommitted(2) {
				t.Error("the member did not commit in the new region")
			}
		})
	}
}
