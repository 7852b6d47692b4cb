// Coordinates consumer groups.

package meridiantest

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/internal/wire"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const defaultSessionMs = 10_000

// group is a consumer group or a work queue.
type group struct {
	stream *stream
	name   string
	// The committed position of a group. In a queue, the position after the events that have become jobs.
	next offsets
	// Empty if the group receives all events.
	filter string
	// Nil for a consumer group.
	queue *queue
	// In the order in which they joined.
	members     []*member
	departed    []string
	assignments []assignment
	generation  uint64
}

type member struct {
	id, instance string
	expiresAt    time.Time
}

// assignment is the ownership of one partition.
type assignment struct {
	// Nil if the partition is free.
	owner                 *member
	epoch, repeatedBefore uint64
	isRevoked             bool
}

func (n *node) group(stream *meridianv1.StreamRef, name string) (*group, error) {
	s, err := n.stream(stream)
	if err != nil {
		return nil, err
	}
	if s.groups[name] == nil {
		return nil, rejection(meridian.ReasonGroupNotFound, codes.NotFound, "stream %s has no group %s", s.name, name)
	}
	return s.groups[name], nil
}

// openGroup returns a consumer group or a queue, and creates it if necessary.
func (n *node) openGroup(stream *meridianv1.StreamRef, name string, from *meridianv1.GroupStart, isQueue bool) (*group, error) {
	s, err := n.stream(stream)
	if err != nil {
		return nil, err
	}
	g := s.groups[name]
	if g == nil {
		g = &group{stream: s, name: name, assignments: make([]assignment, len(s.partitions)), generation: 1}
		if g.next, err = s.resolve(from); err != nil {
			return nil, err
		}
		if isQueue {
			g.queue = &queue{settings: resolveSettings(g, nil)}
		}
		s.groups[name] = g
	}
	if isQueue != (g.queue != nil) {
		return nil, rejection(meridian.ReasonInvalidArgument, codes.InvalidArgument, "%s cannot be both a consumer group and a work queue: use another name", name)
	}
	return g, nil
}

func (n *node) Heartbeat(ctx context.Context, request *meridianv1.HeartbeatRequest) (*meridianv1.HeartbeatResponse, error) {
	existing, _ := n.group(request.GetStream(), request.GetGroup())
	g, err := n.openGroup(request.GetStream(), request.GetGroup(), request.GetStart(), false)
	if err != nil {
		return nil, err
	}
	if filter := request.GetFilter(); existing == nil {
		g.filter = filter
	} else if filter != "" && filter != g.filter {
		return nil, rejection(meridian.ReasonInvalidArgument, codes.InvalidArgument, "group %s has the filter %q, not %q", g.name, g.filter, filter)
	}
	generation := g.generation
	caller, err := g.onHeartbeat(request, n.nextHLC())
	if err != nil {
		return nil, err
	}
	if g.generation != generation {
		n.notify()
	}
	n.longPoll(ctx, request.GetWaitMs(), func() bool { return g.generation != request.GetGeneration() })
	response := &meridianv1.HeartbeatResponse{
		StreamId: g.stream.id, Generation: g.generation, Cursor: wire.EncodeCursor(g.stream.id, g.next),
		StreamPartitions: uint32(len(g.assignments)), AssignmentUnits: uint32(len(g.assignments)), Filter: g.filter,
	}
	for partition, assigned := range g.assignments {
		if assigned.owner == caller {
			response.Partitions = append(response.Partitions, &meridianv1.AssignedPartition{
				Partition: uint32(partition), Epoch: assigned.epoch, GiveUp: assigned.isRevoked, RepeatedBeforeHlc: assigned.repeatedBefore,
			})
		}
	}
	return response, nil
}

// onHeartbeat renews or ends a member's session, frees the partitions that it releases, and rebalances the group.
func (g *group) onHeartbeat(request *meridianv1.HeartbeatRequest, hlc uint64) (*member, error) {
	g.expireMembers()
	caller := &member{id: request.GetMember(), instance: request.GetInstance()}
	// A heartbeat that the member cancelled can arrive after its last one, and must not add it again.
	if slices.Contains(g.departed, caller.id) {
		return caller, nil
	}
	switch index := slices.IndexFunc(g.members, func(other *member) bool {
		return other.id == caller.id || other.instance != "" && other.instance == caller.instance
	}); {
	case index < 0:
		g.members = append(g.members, caller)
	case g.members[index].id == caller.id:
		caller = g.members[index]
	case request.GetGeneration() > 0:
		return nil, rejection(meridian.ReasonGroupMemberFenced, codes.FailedPrecondition, "another process has the instance ID %s", caller.instance)
	default:
		g.members[index] = caller
	}
	caller.expiresAt = time.Now().Add(time.Duration(cmp.Or(request.GetSessionTimeoutMs(), defaultSessionMs)) * time.Millisecond)
	for index := range g.assignments {
		assigned, partition := &g.assignments[index], uint32(index)
		isHeld := slices.ContainsFunc(request.GetHolds(), func(held *meridianv1.HeldPartition) bool { return held.GetPartition() == partition })
		switch {
		case assigned.owner == nil:
		case !slices.Contains(g.members, assigned.owner):
			assigned.owner, assigned.repeatedBefore = nil, hlc
		case assigned.owner == caller && (request.GetLeaves() || assigned.isRevoked && !isHeld):
			assigned.owner = nil
			if slices.Contains(request.GetUncommittedPartitions(), partition) {
				assigned.repeatedBefore = hlc
			}
		}
	}
	if request.GetLeaves() {
		g.members = slices.DeleteFunc(g.members, func(other *member) bool { return other == caller })
		g.departed = append(g.departed, caller.id)
	}
	g.rebalance()
	return caller, nil
}

func (g *group) expireMembers() {
	g.members = slices.DeleteFunc(g.members, func(m *member) bool { return time.Now().After(m.expiresAt) })
}

// rebalance assigns the partitions round-robin. A partition moves only after its owner has released it.
func (g *group) rebalance() {
	if len(g.members) == 0 {
		return
	}
	for partition := range g.assignments {
		switch assigned, target := &g.assignments[partition], g.members[partition%len(g.members)]; {
		case assigned.owner == nil:
			assigned.owner, assigned.epoch, assigned.isRevoked = target, assigned.epoch+1, false
			g.generation++
		case assigned.owner != target && !assigned.isRevoked:
			assigned.isRevoked = true
			g.generation++
		}
	}
}

func (n *node) Commit(_ context.Context, request *meridianv1.CommitRequest) (*meridianv1.CommitResponse, error) {
	g, err := n.group(request.GetStream(), request.GetGroup())
	if err != nil {
		return nil, err
	}
	next, err := g.stream.resolve(&meridianv1.GroupStart{From: &meridianv1.GroupStart_Cursor{Cursor: request.GetCursor()}})
	if err != nil {
		return nil, err
	}
	response := &meridianv1.CommitResponse{}
	for _, held := range request.GetHolds() {
		if partition := held.GetPartition(); g.isOwner(request.GetMember(), held) {
			g.next[partition] = max(g.next[partition], next[partition])
		} else {
			response.Lost = append(response.Lost, partition)
		}
	}
	return response, nil
}

func (g *group) isOwner(member string, held *meridianv1.HeldPartition) bool {
	if int(held.GetPartition()) >= len(g.assignments) {
		return false
	}
	assigned := g.assignments[held.GetPartition()]
	return assigned.owner != nil && assigned.owner.id == member && assigned.epoch == held.GetEpoch()
}

func (n *node) GetGroup(_ context.Context, request *meridianv1.GetGroupRequest) (*meridianv1.GetGroupResponse, error) {
	g, err := n.group(request.GetStream(), request.GetGroup())
	if err != nil {
		return nil, err
	}
	described := &meridianv1.Group{
		Stream: request.GetStream(), Group: g.name, Scope: meridianv1.GroupScope_GROUP_SCOPE_REGION, ActiveRegion: regionName, Filter: g.filter,
		Lag: &meridianv1.GroupLag{Events: uint64(len(g.stream.eventsFrom(g.next)))},
	}
	if g.queue != nil {
		described.Queue = g.queue.settings
		n.addJobs(g)
		described.Lag.Events = 0
		for _, job := range g.queue.jobs {
			if job.isDue() {
				described.Lag.Events++
			}
		}
	}
	return &meridianv1.GetGroupResponse{Group: described}, nil
}

func (n *node) ResetGroup(_ context.Context, request *meridianv1.ResetGroupRequest) (*meridianv1.ResetGroupResponse, error) {
	g, err := n.group(request.GetStream(), request.GetGroup())
	if err != nil {
		return nil, err
	}
	if g.expireMembers(); len(g.members) > 0 {
		return nil, rejection(meridian.ReasonGroupInUse, codes.FailedPrecondition, "cannot reset group %s: it has members", g.name)
	}
	next, err := g.stream.resolve(request.GetTo())
	if err != nil {
		return nil, err
	}
	response := &meridianv1.ResetGroupResponse{Before: wire.EncodeCursor(g.stream.id, g.next), After: wire.EncodeCursor(g.stream.id, next)}
	for partition := range uint32(len(g.assignments)) {
		lower := min(g.next[partition], next[partition])
		response.Again += g.next[partition] - lower
		response.Skipped += next[partition] - lower
	}
	if !request.GetDryRun() {
		g.next = next
		if g.queue != nil {
			g.queue.jobs = nil
		}
		n.notify()
	}
	return response, nil
}
