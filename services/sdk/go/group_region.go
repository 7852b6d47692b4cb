package meridian

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// A member of a regional group stays in its region. Anywhere else it would join or create a separate group, and reprocess the stream.
// Nodes enforce the same rule for queue workers. Heartbeats do not name a region, so for groups the client enforces it.

// send makes a call with retries, in the group's region.
func (g *GroupConsumer) send(ctx context.Context, method string, request, response any) error {
	_, err := g.client.retry(ctx, g.pick, func(target *node) *Error { return g.attempt(ctx, target, method, request, response) })
	return err
}

func (g *GroupConsumer) pick() *node {
	picked, _ := g.home.pick(g.client.nodes)
	return picked
}

// attempt makes one try of a call, unless the member must not use the node's region.
func (g *GroupConsumer) attempt(ctx context.Context, target *node, method string, request, response any) *Error {
	region, err := g.checkRegion(ctx, target)
	if err == nil {
		err = g.client.attempt(ctx, target, method, request, response, nil)
	}
	switch {
	case err == nil && method == meridianv1.GroupService_Heartbeat_FullMethodName:
		g.home.answeredBy(region)
	case err != nil && ctx.Err() != context.Canceled:
		g.home.redirectTo(err.Details["region"])
	}
	return err
}

// checkRegion returns the node's region, or a retryable error if the group belongs to another region.
func (g *GroupConsumer) checkRegion(ctx context.Context, target *node) (string, *Error) {
	if g.options.Scope == GroupScopeGlobal {
		return "", nil
	}
	all := g.client.nodes
	region, hasKnownRegion := all.regionOf(target)
	if !hasKnownRegion {
		if _, err := g.topology(ctx, target); err != nil {
			return "", err
		}
		region, _ = all.regionOf(target)
	}
	home, _ := g.home.get()
	first, _ := all.regionOf(all.first())
	if region == home || home == "" && region == first {
		return region, nil
	}
	group, err := g.find(ctx, target, "")
	switch {
	case err != nil:
		return "", err
	case group.GetScope() == meridianv1.GroupScope_GROUP_SCOPE_GLOBAL:
		return region, nil
	case home != "":
		return "", g.belongsTo(home)
	}
	// The member is starting while its first endpoint is down. If the group exists here, only that endpoint's region takes precedence.
	existsHere := group != nil
	topology, err := g.topology(ctx, target)
	if err != nil {
		return "", err
	}
	for _, other := range topology.GetRegions() {
		if other.GetName() == region || !all.mayReach(other.GetName()) || existsHere && other.GetName() != first {
			continue
		}
		if group, err = g.find(ctx, target, other.GetName()); err != nil {
			return "", err
		}
		if group != nil && group.GetScope() != meridianv1.GroupScope_GROUP_SCOPE_GLOBAL {
			return "", g.belongsTo(other.GetName())
		}
	}
	return region, nil
}

func (g *GroupConsumer) topology(ctx context.Context, target *node) (*meridianv1.GetTopologyResponse, *Error) {
	response := &meridianv1.GetTopologyResponse{}
	if err := g.client.attempt(ctx, target, meridianv1.ClusterService_GetTopology_FullMethodName, &meridianv1.GetTopologyRequest{}, response, nil); err != nil {
		return nil, err
	}
	g.client.nodes.recordTopology(target, response)
	return response, nil
}

// find looks up the group in a region, or in the node's own if region is empty. It returns nil if there is no such group. The node answers
// from its mirrors, so the region may be down.
func (g *GroupConsumer) find(ctx context.Context, target *node, region string) (*meridianv1.GroupSummary, *Error) {
	request := &meridianv1.ListGroupsRequest{Stream: g.request().GetStream(), Group: g.group, Region: region}
	response := &meridianv1.ListGroupsResponse{}
	if err := g.client.attempt(ctx, target, meridianv1.GroupService_ListGroups_FullMethodName, request, response, nil); err != nil {
		return nil, err
	}
	for _, group := range response.GetGroups() {
		if group.GetGroup() == g.group && !group.GetIsQueue() {
			return group, nil
		}
	}
	return nil, nil
}

func (g *GroupConsumer) belongsTo(region string) *Error {
	return &Error{
		Reason:  ReasonNotLeader,
		Message: fmt.Sprintf("group %s belongs to region %s, and its members do not fail over", g.group, region),
		Advice:  "Wait for that region. To enable failover, make the group global with `meridian group update --scope global`.",
		Details: map[string]string{"region": region},
		Code:    codes.Unavailable,
	}
}
