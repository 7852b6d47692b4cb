// Implements the public API and the event loop of a consumer group member.

package meridian

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"
	"uuid"

	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	defaultSessionTimeout = 10 * time.Second
	defaultCommitInterval = 5 * time.Second
	defaultMaxHandling    = 5 * time.Minute
)

// GroupScope determines whether a consumer group is regional or global.
type GroupScope int

const (
	// GroupScopeDefault uses the scope of the existing group. A new group is regional.
	GroupScopeDefault GroupScope = iota
	// GroupScopeRegion gives each region an independent group, which processes all events.
	GroupScopeRegion
	// GroupScopeGlobal uses one group for all regions. The members in one region are active, and the others stand by.
	GroupScopeGlobal
)

// GroupOptions configures a [GroupConsumer]. The zero value uses the defaults.
type GroupOptions struct {
	// From is the start position of a new group. An existing group resumes from its committed offsets.
	From Start
	// Instance enables static membership. Set it to a name that survives restarts, such as the pod name. A new process takes over the
	// partitions of the previous process with that name, which fails with ReasonGroupMemberFenced if it is still running.
	Instance string
	Scope    GroupScope
	// SessionTimeout is how long the group waits for a heartbeat before it removes the member: 1 s to 30 min. The default is 10 s.
	SessionTimeout time.Duration
	// CommitEvery is the auto-commit interval. The default is 5 s.
	CommitEvery time.Duration
	// ManualCommit disables auto-commit. Offsets are then committed only by Commit and CommitEvent. A group with a filter still
	// moves past the omitted events and gaps that directly follow a committed event.
	ManualCommit bool
	// MaxHandling is the time limit for processing one event. A member that exceeds it loses its partitions. The default is 5 min.
	MaxHandling time.Duration
	// Timeout is how long the member retries while no node serves it. The default is 2 minutes.
	Timeout time.Duration
	// OnGap determines what happens when events are missing. The default is GapReport.
	OnGap GapPolicy
	// Filter is the CEL expression with which a new group is created: see [ConsumerOptions.Filter]. Joining fails if an existing group has
	// another filter. If it is empty, the member uses the group's filter.
	Filter string

	// Events calls the rebalance hooks below between two events. Close also calls OnRevoked. Hooks may commit.

	// OnAssigned is called with newly assigned partitions, before their events are delivered.
	OnAssigned func(ctx context.Context, partitions []uint32)
	// OnRevoked is called with partitions that move to other members when it returns. Finish any pending work for them. Processed events
	// are committed afterwards; with ManualCommit, commit in this hook.
	OnRevoked func(ctx context.Context, partitions []uint32)
	// OnLost is called with partitions that other members may already own. Their uncommitted events are redelivered to the new owners.
	OnLost func(ctx context.Context, partitions []uint32)
}

// GroupEvent is an event delivered to a member of a consumer group.
type GroupEvent struct {
	ConsumedEvent
	// MayBeRepeated is true if a member may have received the event before, and then crashed, lost the partition or left without a commit.
	MayBeRepeated bool

	partition *heldPartition
}

// LostError reports that a commit failed because the member no longer owns the partitions. Their uncommitted events are redelivered to
// the new owners.
type LostError struct{ Partitions []uint32 }

func (e *LostError) Error() string {
	return fmt.Sprintf("cannot commit: this member no longer owns partitions %v; their uncommitted events will be redelivered", e.Partitions)
}

// GroupConsumer is a member of a consumer group. The members share a stream's partitions, so each event goes to one of them. Only one
// goroutine may use Events; the other methods are safe for concurrent use.
//
// A member of a regional group stays in the region where it first joined, even if the client has endpoints in other regions. A member of
// a global group fails over.
type GroupConsumer struct {
	client  *Client
	name    string
	group   string
	options GroupOptions
	start   *meridianv1.GroupStart
	id      string
	host    string
	stalls  stallReporter
	home    regionPin

	// Nil unless BeforeDelivery was called.
	beforeDelivery DeliveryHook
	filterFailures filterFailureReporter
	// Whether a node has accepted options.Filter.
	isFilterChecked atomic.Bool

	// Lock that serialises commits, so that an older commit cannot overwrite a newer one.
	committing chan struct{}
	tasks      sync.WaitGroup

	mu     sync.Mutex
	member member
	stream *meridianv1.StreamRef
	// The error that ended the membership, kept until Events has yielded it.
	failure error
	// The latest Events loop and the first call of Close. Each is nil until it has started.
	loop, closing *activity
	// Stops the heartbeat and auto-commit goroutines. Nil if they are not running.
	stop context.CancelFunc
	// When the member's state changes, interrupt cancels the current read, and wake cancels the long-polling heartbeat.
	interrupt, wake context.CancelFunc
}

// NewGroupConsumer creates a member of a consumer group. The member joins when you iterate over [GroupConsumer.Events], which also
// creates the group if it does not exist.
func (c *Client) NewGroupConsumer(stream, group string, options GroupOptions) (*GroupConsumer, error) {
	for _, setting := range []struct {
		name            string
		value           *time.Duration
		defaultValue    time.Duration
		lowest, highest time.Duration
	}{
		{"SessionTimeout", &options.SessionTimeout, defaultSessionTimeout, time.Second, 30 * time.Minute},
		{"CommitEvery", &options.CommitEvery, defaultCommitInterval, time.Millisecond, 24 * time.Hour},
		{"MaxHandling", &options.MaxHandling, defaultMaxHandling, time.Millisecond, 365 * 24 * time.Hour},
	} {
		if *setting.value == 0 {
			*setting.value = setting.defaultValue
		}
		if *setting.value < setting.lowest || *setting.value > setting.highest {
			return nil, settingsError("invalid GroupOptions.%s %v: must be between %v and %v", setting.name, *setting.value, setting.lowest, setting.highest)
		}
	}
	if options.Timeout <= 0 {
		options.Timeout = defaultTimeout
	}
	if options.Scope < GroupScopeDefault || options.Scope > GroupScopeGlobal {
		return nil, settingsError("invalid GroupOptions.Scope %d: use one of the GroupScope constants", options.Scope)
	}
	if err := options.OnGap.check("GroupOptions"); err != nil {
		return nil, err
	}
	start, err := options.From.groupStart()
	if err != nil {
		return nil, err
	}
	// The hostname is only informational, so an error is ignored.
	host, _ := os.Hostname()
	return &GroupConsumer{
		client: c, name: stream, group: group, options: options, start: start, id: uuid.New().String(), host: host,
		committing: make(chan struct{}, 1),
		member:     newMember(options.SessionTimeout, options.MaxHandling, options.ManualCommit),
		interrupt:  func() {}, wake: func() {},
	}, nil
}

// groupStart converts the start position for a heartbeat. Nil means the earliest event.
func (s Start) groupStart() (*meridianv1.GroupStart, error) {
	switch {
	case s.cursor != "":
		bytes, err := s.cursor.Bytes()
		return &meridianv1.GroupStart{From: &meridianv1.GroupStart_Cursor{Cursor: bytes}}, err
	case s.isEnd:
		return &meridianv1.GroupStart{From: &meridianv1.GroupStart_Latest{Latest: &meridianv1.Latest{}}}, nil
	case !s.time.IsZero():
		return &meridianv1.GroupStart{From: &meridianv1.GroupStart_TimeMs{TimeMs: uint64(max(s.time.UnixMilli(), 0))}}, nil
	default:
		return nil, nil
	}
}

// update changes the member under the lock, and interrupts the reader or the heartbeat if the change affects it.
func (g *GroupConsumer) update(change func(m *member)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	version, readVersion := g.member.version, g.member.readVersion
	change(&g.member)
	if g.member.readVersion != readVersion {
		g.interrupt()
	}
	if g.member.version != version {
		g.wake()
	}
}

// Events joins the group and returns an iterator over the events of this member's partitions. An event counts as processed when the loop
// requests the next one.
//
// Any error ends the iteration, except a [*Gap] under [GapReport]. When the context ends, the iterator yields the context's error. Close
// ends the iteration without an error. The member stays in the group until Close, so calling Events again resumes after the last delivered
// event, which then counts as processed. To have an event redelivered, leave the loop and call Close.
func (g *GroupConsumer) Events(ctx context.Context) iter.Seq2[GroupEvent, error] {
	return func(yield func(GroupEvent, error) bool) {
		loop := startActivity()
		defer loop.end()
		// MaxHandling also applies to the time spent outside Events.
		defer func() { g.update(func(m *member) { m.markBusy(time.Now()) }) }()
		g.update(func(m *member) {
			g.loop = loop
			m.markPolling(time.Now())
		})
		if err := g.join(ctx); err != nil {
			yield(GroupEvent{}, err)
			return
		}
		for {
			if ctx.Err() != nil {
				yield(GroupEvent{}, ctx.Err())
				return
			}
			readCtx, cancelRead := context.WithCancel(ctx)
			next := g.next(cancelRead)
			keepGoing := true
			switch {
			case !next.changes.isEmpty():
				g.runHooks(ctx, next.changes)
			case next.isClosed:
				keepGoing = false
			case next.failure != nil:
				yield(GroupEvent{}, next.failure)
				keepGoing = false
			case next.reader == nil:
				<-readCtx.Done()
			default:
				keepGoing = g.read(readCtx, next.reader, yield)
			}
			cancelRead()
			if !keepGoing {
				return
			}
		}
	}
}

// BeforeDelivery sets a hook that [GroupConsumer.Events] calls for each event, before that event can be committed. Call it before Events.
func (g *GroupConsumer) BeforeDelivery(hook DeliveryHook) { g.beforeDelivery = hook }

// nextStep is the next action of the Events loop.
type nextStep struct {
	changes  assignmentChanges
	isClosed bool
	failure  error
	// Nil if there is no partition to read.
	reader *Consumer
}

// next returns the next step of Events. interrupt is called when that step becomes obsolete.
func (g *GroupConsumer) next(interrupt context.CancelFunc) nextStep {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.interrupt = interrupt
	if g.closing != nil {
		return nextStep{isClosed: true}
	}
	if changes := g.member.takeChanges(); !changes.isEmpty() {
		return nextStep{changes: changes}
	}
	if g.failure != nil {
		failure := g.failure
		// Fencing is permanent. After any other error, Events may be called again.
		if ReasonOf(failure) != ReasonGroupMemberFenced {
			g.failure = nil
		}
		return nextStep{failure: failure}
	}
	if gap := g.member.stoppedAt(); gap != nil {
		return nextStep{failure: gap}
	}
	partitions, pos := g.member.readable()
	if len(partitions) == 0 {
		g.stalls.report(nil)
		return nextStep{}
	}
	reader := &Consumer{
		client: g.client, name: g.name, stream: g.stream, partitionFilter: map[uint32]bool{}, stalls: &g.stalls,
		options:        ConsumerOptions{CreditBytes: defaultCreditBytes, Timeout: g.options.Timeout, Filter: g.member.filter},
		beforeDelivery: g.beforeDelivery, filterFailures: &g.filterFailures,
		onSkipped: func(lane Lane, next uint64) { g.update(func(m *member) { m.onSkipped(lane, next, time.Now()) }) },
	}
	reader.progress.pos, reader.assignedStreamPartitions = pos, g.member.streamPartitions
	for _, partition := range partitions {
		reader.partitionFilter[partition] = true
	}
	return nextStep{reader: reader}
}

// read yields events until the member's state changes. It returns false if the application left the loop or received an error.
func (g *GroupConsumer) read(ctx context.Context, reader *Consumer, yield func(GroupEvent, error) bool) bool {
	for event, err := range reader.Events(ctx) {
		if ctx.Err() != nil {
			return true
		}
		gap, isGap := errors.AsType[*Gap](err)
		if err != nil && !isGap {
			// If the stream was recreated, the next heartbeat reports that and interrupts this wait.
			if isGone := ReasonOf(err) == ReasonStreamNotFound || ReasonOf(err) == ReasonStreamRecreated; isGone && !sleep(ctx, g.options.SessionTimeout) {
				return true
			}
			yield(GroupEvent{}, err)
			return false
		}
		delivered := GroupEvent{ConsumedEvent: event}
		g.update(func(m *member) {
			if isGap {
				// With this position, CommitEvent commits the gap.
				delivered.Lane, delivered.Offset = gap.Lane, gap.Next-1
				delivered.partition = m.onGap(gap, g.options.OnGap, time.Now())
				return
			}
			delivered.MayBeRepeated = m.mayBeRepeated(&event)
			m.receivedHLC = max(m.receivedHLC, event.HLC)
			delivered.partition = m.deliver(event.Lane, event.Offset+1, time.Now())
		})
		switch {
		case delivered.partition == nil, isGap && g.options.OnGap == GapStop:
			return true
		case isGap && g.options.OnGap == GapSkip:
			gap.logSkipped(g.name)
		case !yield(delivered, err):
			return false
		}
		g.update(func(m *member) { m.markPolling(time.Now()) })
	}
	return true
}

// runHooks calls the rebalance hooks, and commits and releases the revoked partitions.
func (g *GroupConsumer) runHooks(ctx context.Context, changes assignmentChanges) {
	g.update(func(m *member) { m.markBusy(time.Now()) })
	defer func() { g.update(func(m *member) { m.markPolling(time.Now()) }) }()
	callHook(ctx, g.options.OnLost, changes.lost)
	if len(changes.revoked) > 0 {
		callHook(ctx, g.options.OnRevoked, changes.revoked)
		if !g.options.ManualCommit {
			// The next owners need this commit, so it proceeds even if ctx is cancelled.
			committing, cancel := context.WithTimeout(context.WithoutCancel(ctx), g.options.SessionTimeout)
			g.commitOrLog(committing)
			cancel()
		}
		g.update(func(m *member) { m.release(changes.revoked) })
	}
	callHook(ctx, g.options.OnAssigned, changes.assigned)
}

func callHook(ctx context.Context, hook func(context.Context, []uint32), partitions []*heldPartition) {
	if hook == nil || len(partitions) == 0 {
		return
	}
	var numbers []uint32
	for _, partition := range partitions {
		numbers = append(numbers, partition.number)
	}
	hook(ctx, numbers)
}

// Commit commits all delivered events, including the current one. Unless ManualCommit is set, processed events are also committed
// automatically.
func (g *GroupConsumer) Commit(ctx context.Context) error {
	g.update(func(m *member) { m.markAllProcessed() })
	return g.commit(ctx)
}

// CommitEvent commits this event and all earlier events of its lane.
func (g *GroupConsumer) CommitEvent(ctx context.Context, event GroupEvent) error {
	isHeld, isCommitted := false, false
	g.update(func(m *member) { isHeld = m.markProcessed(event.partition, &event.ConsumedEvent) })
	if isHeld {
		if err := g.commit(ctx); err != nil {
			return err
		}
		// The Events loop may have dropped the partition while this call waited for another commit.
		g.update(func(*member) { isCommitted = event.partition.lanes[event.Lane.Origin].committed > event.Offset })
	}
	if !isCommitted {
		return &LostError{Partitions: []uint32{event.Lane.Partition}}
	}
	return nil
}

// Pause suspends delivery from the given partitions, which stay assigned to this member. Without arguments, it pauses all currently
// assigned partitions.
func (g *GroupConsumer) Pause(partitions ...uint32) {
	g.update(func(m *member) { m.pause(true, partitions) })
}

// PauseInKeyOrder is like Pause, but keeps key order after partitions are added to the stream. It also holds back every partition that
// can share keys with the given ones, until those are resumed. If the group's coordinator is older than 0.4.0, that is all partitions.
func (g *GroupConsumer) PauseInKeyOrder(partitions ...uint32) {
	g.update(func(m *member) { m.pauseInKeyOrder(partitions) })
}

// Resume resumes delivery from the given partitions. Without arguments, it resumes all partitions.
func (g *GroupConsumer) Resume(partitions ...uint32) {
	g.update(func(m *member) { m.pause(false, partitions) })
}

// Partitions returns the partitions assigned to this member.
func (g *GroupConsumer) Partitions() []uint32 {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.Sorted(maps.Keys(g.member.held))
}

var errGroupClosed = &Error{Reason: ReasonBadSettings, Message: "the group consumer is closed", Advice: "Create a new consumer with NewGroupConsumer.", Code: codes.FailedPrecondition}
