package meridian

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// This file sends a group member's heartbeats and commits. Heartbeats have their own goroutine, so a slow handler keeps its membership.

// A long poll that returns sooner than this is assumed not to have waited on the node.
const minLongPollTime = 100 * time.Millisecond

// join starts the heartbeat and auto-commit goroutines, unless they are running.
func (g *GroupConsumer) join(ctx context.Context) error {
	stream, err := g.client.Stream(ctx, g.name)
	if err != nil {
		return err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closing != nil {
		return errGroupClosed
	}
	if g.stop != nil || g.failure != nil {
		return nil
	}
	g.stream = stream
	memberCtx, stop := context.WithCancel(g.client.ctx)
	g.stop = stop
	g.tasks.Go(func() { g.heartbeatLoop(memberCtx) })
	g.tasks.Go(func() { g.autoCommitLoop(memberCtx) })
	return nil
}

// terminate ends the membership with an error, which Events yields.
func (g *GroupConsumer) terminate(cause error) {
	g.update(func(m *member) {
		g.failure = cause
		g.stop()
		g.stop = nil
		m.loseAll()
	})
}

// heartbeatLoop sends heartbeats, one at a time, until the context or the membership ends.
func (g *GroupConsumer) heartbeatLoop(ctx context.Context) {
	retryBackoff, failingSince := backoff{}, time.Time{}
	for ctx.Err() == nil {
		pollCtx, wake := context.WithCancel(ctx)
		next, isDue := g.nextHeartbeat(wake)
		if !isDue {
			<-pollCtx.Done()
			continue
		}
		node, sentKey := g.pick(), g.client.key.current()
		response, rejection := g.sendHeartbeat(pollCtx, node, next)
		pause := time.Duration(0)
		switch {
		case rejection == nil:
			g.client.recordSuccess(node)
			failingSince = time.Time{}
			g.update(func(m *member) { rejection = m.onResponse(next, response, time.Now()) })
			if rejection != nil {
				wake()
				g.terminate(rejection)
				return
			}
			// Back off if the node does not long-poll, to avoid a busy loop.
			if next.wait > 0 && response.GetGeneration() == next.generation && time.Since(next.sent) < minLongPollTime {
				pause = retryBackoff.next()
			} else {
				retryBackoff = backoff{}
			}
		case pollCtx.Err() == nil:
			if failingSince.IsZero() {
				failingSince = next.sent
			}
			last, retry := g.handleError(node, rejection, sentKey, time.Since(failingSince))
			if !retry {
				wake()
				g.terminate(last)
				return
			}
			pause = last.RetryAfter
			if wait := retryBackoff.next(); g.client.nodes.needsPause(node) || !last.isLocal() {
				pause = max(pause, wait)
			}
		}
		sleep(pollCtx, min(pause, g.options.SessionTimeout/3))
		wake()
	}
	if g.client.ctx.Err() != nil {
		g.terminate(errClosed)
	}
}

// nextHeartbeat returns the heartbeat that is due, if any. The member's next change calls wake to cancel its long poll.
func (g *GroupConsumer) nextHeartbeat(wake context.CancelFunc) (heartbeat, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	readVersion := g.member.readVersion
	next, isDue := g.member.next(time.Now())
	if g.member.readVersion != readVersion {
		g.interrupt()
	}
	g.wake = wake
	return next, isDue
}

// handleError records a failed heartbeat, and returns the error and whether to retry.
func (g *GroupConsumer) handleError(node *node, rejection *Error, sentKey string, failingFor time.Duration) (*Error, bool) {
	last := g.client.handleError(node, rejection, sentKey)
	isJoined := false
	g.update(func(m *member) {
		m.onFailure(time.Now())
		isJoined = !m.renewedAt.IsZero()
	})
	// A joined member retries until its session expires: a deleted stream may be recreated, and an old node may be upgraded.
	retry := last.isRetryable() || isJoined && last.Reason != ReasonGroupMemberFenced
	if last.Reason == ReasonForeign {
		g.client.nodes.recordFailure(node, last)
	}
	if trustErr := g.client.nodes.trustError(); trustErr != nil {
		return trustErr, false
	}
	if retry && failingFor >= g.options.Timeout {
		return unreachableError(g.client.nodes.String(), failingFor, last), false
	}
	return last, retry
}

// sendHeartbeat sends one heartbeat to one node. A timeout counts as a node failure, so the next heartbeat goes to another node.
func (g *GroupConsumer) sendHeartbeat(ctx context.Context, target *node, next heartbeat) (*meridianv1.HeartbeatResponse, *Error) {
	ctx, cancel := context.WithTimeoutCause(ctx, next.timeout, errUnresponsive)
	defer cancel()
	if g.options.Filter != "" && !g.isFilterChecked.Load() {
		if err := g.client.checkFilter(ctx, target, g.options.Filter); err != nil {
			return nil, err
		}
		g.isFilterChecked.Store(true)
	}
	request := g.request()
	request.Holds, request.Generation, request.WaitMs = next.holds, next.generation, uint64(next.wait.Milliseconds())
	request.UncommittedPartitions, request.ReceivedHlc = next.uncommitted, next.receivedHLC
	response := &meridianv1.HeartbeatResponse{}
	if err := g.attempt(ctx, target, meridianv1.GroupService_Heartbeat_FullMethodName, request, response); err != nil {
		return nil, err
	}
	return response, nil
}

func (g *GroupConsumer) request() *meridianv1.HeartbeatRequest {
	g.mu.Lock()
	defer g.mu.Unlock()
	return &meridianv1.HeartbeatRequest{
		Stream: g.stream, Group: g.group, Member: g.id, Instance: g.options.Instance, Host: g.host,
		SessionTimeoutMs: uint64(g.options.SessionTimeout.Milliseconds()), Start: g.start, Scope: meridianv1.GroupScope(g.options.Scope),
		Filter: g.options.Filter, AppliesFilter: true,
	}
}

// leave drops all partitions and sends the final heartbeat. A static member only renews its session, which gives the restarted process the
// full timeout to rejoin.
func (g *GroupConsumer) leave(ctx context.Context) error {
	if g.options.Filter != "" && !g.isFilterChecked.Load() {
		// The member never joined, and this heartbeat could create the group without its filter.
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, g.options.SessionTimeout)
	defer cancel()
	request := g.request()
	request.Leaves = g.options.Instance == ""
	g.update(func(m *member) {
		request.Generation = m.generation
		if !request.Leaves {
			request.Holds = holdsOf(m.held)
		}
		m.loseAll()
		request.UncommittedPartitions, request.ReceivedHlc = slices.Sorted(maps.Keys(m.releasedUncommitted)), m.receivedHLC
	})
	return g.send(ctx, meridianv1.GroupService_Heartbeat_FullMethodName, request, &meridianv1.HeartbeatResponse{})
}

func (g *GroupConsumer) autoCommitLoop(ctx context.Context) {
	for sleep(ctx, g.options.CommitEvery) {
		g.mu.Lock()
		// An application that commits manually never sees the events that the filter omits, so it cannot commit them.
		isDue := !g.options.ManualCommit || g.member.filter != ""
		g.mu.Unlock()
		if isDue {
			g.commitOrLog(ctx)
		}
	}
}

// commitOrLog commits and only logs a failure: the commit is retried later, or the events are redelivered to other members.
func (g *GroupConsumer) commitOrLog(ctx context.Context) {
	var lost *LostError
	if err := g.commit(ctx); err != nil && !errors.As(err, &lost) && !errors.Is(err, context.Canceled) {
		slog.Warn("failed to commit the group's offsets", "stream", g.name, "group", g.group, "error", err)
	}
}

// commit stores the offsets of the events that the application has processed.
func (g *GroupConsumer) commit(ctx context.Context) error {
	select {
	case g.committing <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-g.committing }()
	request := &meridianv1.CommitRequest{Group: g.group, Member: g.id}
	var due commitPlan
	g.update(func(m *member) {
		due = m.uncommitted(time.Now())
		request.Stream = g.stream
	})
	lost := due.lost
	if len(due.holds) > 0 {
		request.Holds, request.Cursor = due.holds, due.pos.bytes()
		response := &meridianv1.CommitResponse{}
		if err := g.send(ctx, meridianv1.GroupService_Commit_FullMethodName, request, response); err != nil {
			return err
		}
		g.update(func(m *member) { m.onCommitted(due, response.GetLost()) })
		lost = append(lost, response.GetLost()...)
	}
	if len(lost) > 0 {
		slices.Sort(lost)
		return &LostError{Partitions: lost}
	}
	return nil
}
