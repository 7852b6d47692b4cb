package meridian

import (
	"maps"
	"slices"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// This file is the state machine of a group member. From heartbeat responses, processed events and the time, it derives the next heartbeat,
// the partitions to read, the hooks to call and the offsets to commit. It has no clock, network or lock.

const (
	// Maximum wait of a long poll, regardless of the session timeout. It must stay below attemptTimeout.
	maxPollWait = 20 * time.Second
	// Maximum time allowed for a response beyond the long poll, and the minimum timeout for a joining member, which has no session to lose.
	maxResponseMargin = 10 * time.Second
	minJoinTimeout    = 5 * time.Second
)

// member is the state of one group member.
//
// Invariants: no event is delivered after the session has expired by the member's own clock, counted from when the last answered heartbeat
// was sent. No offset is committed for an event that the application has not processed.
type member struct {
	session     time.Duration
	maxHandling time.Duration
	isManual    bool

	stream uint64
	// The stream's partition count that the last assignment was made for.
	streamPartitions uint32
	// The group's filter, according to the last assignment.
	filter string
	// Partitions that are equal modulo this number may share keys. At least 1 after the first assignment.
	unitCount uint32
	// Generation of the last response. An expired member sends it too, and is fenced if another process now has its instance ID.
	generation uint64
	// Send time of the last answered heartbeat. Zero if the member has to join.
	renewedAt time.Time
	isFailing bool
	held      map[uint32]*heldPartition
	// Partitions announced to the application. Only these are read.
	announced map[uint32]*heldPartition
	// Paused partitions that also hold back the partitions that may share their keys. A lost partition stays here until the next
	// assignment, because a commit can report its loss before that of the others.
	pausedInKeyOrder map[uint32]*heldPartition
	// Offset after the highest event that the application has received in any assignment, by partition and origin.
	received map[uint32]map[Origin]uint64
	// Highest HLC of those events.
	receivedHLC uint64
	// Partitions that were given up with uncommitted events. Heartbeats list them until a response confirms the release.
	releasedUncommitted map[uint32]bool
	// Incremented when the held partitions change. A response to a heartbeat of an older version is stale.
	version int
	// Incremented when the set of partitions to read changes.
	readVersion int

	// Time at which the application started its current work. Zero while it waits for events.
	busySince time.Time
	isStuck   bool
	// Lane of the event that the application is processing.
	currentLane *laneProgress
}

// heldPartition is one assignment of a partition to this member. A reassignment creates a new value.
type heldPartition struct {
	number         uint32
	epoch          uint64
	repeatedBefore uint64
	// ID of a region whose events may all be repeats, or 0.
	repeatedRegion uint32
	isRevoked      bool
	isPaused       bool
	// Whether the partition may share keys with one in pausedInKeyOrder.
	isHeldBack bool
	lanes      map[Origin]*laneProgress
	// The gap at which GapStop has stopped the member, or nil.
	stoppedAt *Gap
}

// laneProgress holds the offsets after a lane's last delivered, processed and committed event.
type laneProgress struct{ delivered, done, committed uint64 }

// skipTo passes offsets that need no processing. A commit includes them only if all earlier events are processed.
func (l *laneProgress) skipTo(next uint64) {
	if l.done == l.delivered {
		l.done = next
	}
	l.delivered = next
}

func newMember(session, maxHandling time.Duration, isManual bool) member {
	return member{
		session: session, maxHandling: maxHandling, isManual: isManual, pausedInKeyOrder: map[uint32]*heldPartition{},
		held: map[uint32]*heldPartition{}, announced: map[uint32]*heldPartition{},
		received: map[uint32]map[Origin]uint64{}, releasedUncommitted: map[uint32]bool{},
	}
}

// heartbeat holds the contents and timing of one heartbeat request.
type heartbeat struct {
	sent       time.Time
	version    int
	generation uint64
	holds      []*meridianv1.HeldPartition
	// Partitions whose next owner must flag redeliveries.
	uncommitted []uint32
	receivedHLC uint64
	// Long-poll time on the node, and the timeout of the whole call.
	wait, timeout time.Duration
}

// next returns the heartbeat that is due. It returns false while the application is stuck, until it polls again.
func (m *member) next(now time.Time) (heartbeat, bool) {
	m.advance(now)
	if m.isStuck {
		return heartbeat{}, false
	}
	margin := min(m.session/3, maxResponseMargin)
	next := heartbeat{sent: now, version: m.version, generation: m.generation, holds: holdsOf(m.held)}
	next.uncommitted, next.receivedHLC = slices.Sorted(maps.Keys(m.releasedUncommitted)), m.receivedHLC
	if m.renewedAt.IsZero() {
		next.timeout = max(margin, minJoinTimeout)
		return next, true
	}
	// Skip the long poll after a failure: the session must be renewed quickly.
	if !m.isFailing {
		next.wait = min(m.session/3, maxPollWait)
	}
	next.timeout = min(next.wait+margin, m.renewedAt.Add(m.session).Sub(now))
	return next, true
}

func holdsOf(partitions map[uint32]*heldPartition) []*meridianv1.HeldPartition {
	var holds []*meridianv1.HeldPartition
	for _, number := range slices.Sorted(maps.Keys(partitions)) {
		holds = append(holds, &meridianv1.HeldPartition{Partition: number, Epoch: partitions[number].epoch})
	}
	return holds
}

// advance applies the timeouts: the member loses its partitions if its session has expired or the application is stuck.
func (m *member) advance(now time.Time) {
	if !m.isStuck && !m.busySince.IsZero() && now.Sub(m.busySince) >= m.maxHandling {
		m.isStuck = true
		m.loseAll()
	}
	if !m.renewedAt.IsZero() && now.Sub(m.renewedAt) >= m.session {
		m.loseAll()
	}
}

// loseAll drops all partitions and ends the session, so the next heartbeat rejoins.
func (m *member) loseAll() {
	for _, partition := range m.held {
		m.recordUncommitted(partition)
	}
	m.held, m.renewedAt, m.isFailing = map[uint32]*heldPartition{}, time.Time{}, false
	m.bumpVersion()
}

// recordUncommitted notes a partition that is given up, if the application has received events after its committed position.
func (m *member) recordUncommitted(partition *heldPartition) {
	for origin, received := range m.received[partition.number] {
		if lane := partition.lanes[origin]; lane == nil || received > lane.committed {
			m.releasedUncommitted[partition.number] = true
		}
	}
}

func (m *member) bumpVersion() {
	m.version++
	m.readVersion++
}

// onFailure records a heartbeat that failed.
func (m *member) onFailure(now time.Time) {
	m.isFailing = true
	m.advance(now)
}

// onResponse applies the response to a heartbeat.
func (m *member) onResponse(to heartbeat, response *meridianv1.HeartbeatResponse, now time.Time) *Error {
	m.advance(now)
	switch {
	case to.version != m.version:
		// The assignment is stale and will be requested again. The heartbeat still renewed the session, unless that has ended since.
		if !m.renewedAt.IsZero() && to.sent.After(m.renewedAt) {
			m.renewedAt, m.isFailing = to.sent, false
		}
		return nil
	case now.Sub(to.sent) >= m.session:
		// The session that this heartbeat started has already expired.
		return nil
	}
	// The response has no cursor if no partitions are assigned.
	pos := &position{stream: response.GetStreamId()}
	if len(response.GetCursor()) > 0 {
		var err error
		if pos, err = readPosition(response.GetCursor()); err != nil {
			return errorOf(err, nil)
		}
	}
	if pos.stream != response.GetStreamId() {
		return protocolError("the heartbeat response has a cursor for stream %d, expected stream %d", pos.stream, response.GetStreamId())
	}
	m.renewedAt, m.isFailing, m.generation = to.sent, false, response.GetGeneration()
	m.applyAssignment(response, pos)
	return nil
}

// applyAssignment replaces the held partitions with those in a heartbeat response.
func (m *member) applyAssignment(response *meridianv1.HeartbeatResponse, pos *position) {
	if response.GetStreamId() != m.stream {
		clear(m.received)
	}
	clear(m.releasedUncommitted)
	held, hasChanged := map[uint32]*heldPartition{}, false
	for _, assigned := range response.GetPartitions() {
		number := assigned.GetPartition()
		partition := m.held[number]
		isRetained := partition != nil && partition.epoch == assigned.GetEpoch() && response.GetStreamId() == m.stream
		switch {
		case assigned.GetGiveUp() && (!isRetained || m.announced[number] != partition):
			// Nothing was read in this assignment, so the next heartbeat can release it.
			m.recordUncommitted(newHeldPartition(assigned, pos))
			hasChanged = hasChanged || isRetained
			continue
		case !isRetained:
			partition = newHeldPartition(assigned, pos)
			hasChanged = true
		}
		partition.repeatedBefore, partition.repeatedRegion = assigned.GetRepeatedBeforeHlc(), assigned.GetRepeatedRegion()
		hasChanged = hasChanged || partition.isRevoked != assigned.GetGiveUp()
		partition.isRevoked = assigned.GetGiveUp()
		held[number] = partition
	}
	for number, partition := range m.held {
		if held[number] == nil {
			m.recordUncommitted(partition)
		}
	}
	if hasChanged || len(held) != len(m.held) {
		m.bumpVersion()
	}
	if m.streamPartitions != response.GetStreamPartitions() {
		// After a partition increase, the old subscription gets no more events.
		m.streamPartitions = response.GetStreamPartitions()
		m.readVersion++
	}
	if m.filter != response.GetFilter() {
		m.filter = response.GetFilter()
		m.readVersion++
	}
	m.held, m.stream = held, response.GetStreamId()
	m.unitCount = max(response.GetAssignmentUnits(), 1)
	maps.DeleteFunc(m.pausedInKeyOrder, func(number uint32, partition *heldPartition) bool { return held[number] != partition })
	m.updateHeldBack()
}

func newHeldPartition(assigned *meridianv1.AssignedPartition, pos *position) *heldPartition {
	partition := &heldPartition{
		number: assigned.GetPartition(), epoch: assigned.GetEpoch(), lanes: map[Origin]*laneProgress{},
	}
	for lane, next := range pos.next {
		if lane.partition == partition.number {
			partition.lanes[lane.origin] = &laneProgress{delivered: next, done: next, committed: next}
		}
	}
	return partition
}

// assignmentChanges lists the partition changes that have not been announced to the application yet.
type assignmentChanges struct{ lost, revoked, assigned []*heldPartition }

func (n assignmentChanges) isEmpty() bool { return len(n.lost)+len(n.revoked)+len(n.assigned) == 0 }

// takeChanges returns the changes to announce. Revoked partitions stay held until release is called.
func (m *member) takeChanges() assignmentChanges {
	var changes assignmentChanges
	for _, number := range slices.Sorted(maps.Keys(m.announced)) {
		switch partition := m.announced[number]; {
		case m.held[number] != partition:
			changes.lost = append(changes.lost, partition)
			delete(m.announced, number)
		case partition.isRevoked:
			changes.revoked = append(changes.revoked, partition)
		}
	}
	for _, number := range slices.Sorted(maps.Keys(m.held)) {
		if m.announced[number] == nil {
			changes.assigned = append(changes.assigned, m.held[number])
			m.announced[number] = m.held[number]
		}
	}
	return changes
}

// release gives up partitions, so the next heartbeat omits them.
func (m *member) release(partitions []*heldPartition) {
	for _, partition := range partitions {
		if m.held[partition.number] == partition {
			m.recordUncommitted(partition)
			delete(m.held, partition.number)
		}
		if m.announced[partition.number] == partition {
			delete(m.announced, partition.number)
		}
	}
	m.bumpVersion()
}

// isReadable reports whether the partition's events may be delivered.
func (m *member) isReadable(partition *heldPartition) bool {
	return partition != nil && m.held[partition.number] == partition && !partition.isRevoked && !partition.isPaused && !partition.isHeldBack
}

// readable returns the partitions to read and the position to read from.
func (m *member) readable() ([]uint32, *position) {
	var partitions []uint32
	pos := &position{stream: m.stream, next: map[laneKey]uint64{}}
	for _, number := range slices.Sorted(maps.Keys(m.announced)) {
		partition := m.announced[number]
		if !m.isReadable(partition) {
			continue
		}
		partitions = append(partitions, number)
		for origin, lane := range partition.lanes {
			pos.next[laneKey{origin, number}] = lane.delivered
		}
	}
	return partitions, pos
}

// pause pauses or resumes the given partitions, or all if numbers is empty.
func (m *member) pause(isPaused bool, numbers []uint32) {
	for number, partition := range m.held {
		if (len(numbers) == 0 || slices.Contains(numbers, number)) && partition.isPaused != isPaused {
			partition.isPaused = isPaused
			m.readVersion++
		}
	}
	if !isPaused {
		maps.DeleteFunc(m.pausedInKeyOrder, func(number uint32, _ *heldPartition) bool {
			return len(numbers) == 0 || slices.Contains(numbers, number)
		})
		m.updateHeldBack()
	}
}

// pauseInKeyOrder pauses the given partitions, or all if numbers is empty, and holds back those that may share their keys.
func (m *member) pauseInKeyOrder(numbers []uint32) {
	for number, partition := range m.held {
		if len(numbers) == 0 || slices.Contains(numbers, number) {
			m.pausedInKeyOrder[number] = partition
		}
	}
	m.updateHeldBack()
}

func (m *member) updateHeldBack() {
	pausedUnits := map[uint32]bool{}
	for number := range m.pausedInKeyOrder {
		pausedUnits[number%m.unitCount] = true
	}
	for number, partition := range m.held {
		if isHeldBack := pausedUnits[number%m.unitCount]; partition.isHeldBack != isHeldBack {
			partition.isHeldBack = isHeldBack
			m.readVersion++
		}
	}
}

// readableLane returns a lane's partition and progress, or nil if the partition is no longer readable.
func (m *member) readableLane(lane Lane, now time.Time) (*heldPartition, *laneProgress) {
	m.advance(now)
	partition := m.announced[lane.Partition]
	if !m.isReadable(partition) || lane.Stream != m.stream {
		return nil, nil
	}
	if partition.lanes[lane.Origin] == nil {
		partition.lanes[lane.Origin] = &laneProgress{}
	}
	return partition, partition.lanes[lane.Origin]
}

// deliver records that the application receives the event before offset next. It returns nil if the partition is no longer readable.
func (m *member) deliver(lane Lane, next uint64, now time.Time) *heldPartition {
	partition, progress := m.readableLane(lane, now)
	if partition == nil {
		return nil
	}
	if m.received[lane.Partition] == nil {
		m.received[lane.Partition] = map[Origin]uint64{}
	}
	received := m.received[lane.Partition]
	progress.delivered, received[lane.Origin] = next, max(received[lane.Origin], next)
	m.currentLane, m.busySince = progress, now
	return partition
}

// onGap applies a gap policy. It returns nil if the partition is no longer readable.
func (m *member) onGap(gap *Gap, policy GapPolicy, now time.Time) *heldPartition {
	partition, progress := m.readableLane(gap.Lane, now)
	switch {
	case partition == nil:
		return nil
	case policy == GapStop:
		partition.stoppedAt = gap
		return partition
	}
	progress.skipTo(gap.Next)
	m.busySince = now
	return partition
}

// onSkipped makes commits include offsets without events. Otherwise the group would see a gap once retention deletes them.
func (m *member) onSkipped(lane Lane, next uint64, now time.Time) {
	if partition, progress := m.readableLane(lane, now); partition != nil {
		progress.skipTo(next)
	}
}

// stoppedAt returns the gap at which GapStop has stopped one of the held partitions, or nil.
func (m *member) stoppedAt() *Gap {
	for _, partition := range m.held {
		if partition.stoppedAt != nil {
			return partition.stoppedAt
		}
	}
	return nil
}

// markPolling records that the application has processed its current event and is waiting for the next.
func (m *member) markPolling(now time.Time) {
	m.advance(now)
	if m.currentLane != nil && !m.isManual {
		m.currentLane.done = m.currentLane.delivered
	}
	if m.isStuck {
		m.isStuck = false
		m.bumpVersion()
	}
	m.currentLane, m.busySince = nil, time.Time{}
}

// markBusy starts the MaxHandling timer, unless it is running.
func (m *member) markBusy(now time.Time) {
	if m.busySince.IsZero() {
		m.busySince = now
	}
}

// mayBeRepeated reports whether the previous owner may have processed the event without committing, or this member has received it before.
// Call it before deliver.
func (m *member) mayBeRepeated(event *ConsumedEvent) bool {
	partition := m.announced[event.Lane.Partition]
	if partition == nil {
		return false
	}
	return event.HLC < partition.repeatedBefore || partition.repeatedRegion == uint32(event.Lane.Origin.Region) ||
		event.Offset < m.received[event.Lane.Partition][event.Lane.Origin]
}

// markAllProcessed marks all delivered events as processed.
func (m *member) markAllProcessed() {
	for _, partition := range m.announced {
		for _, lane := range partition.lanes {
			lane.done = lane.delivered
		}
	}
}

// markProcessed marks an event and all earlier events of its lane as processed. It returns false if the partition has been lost.
func (m *member) markProcessed(partition *heldPartition, event *ConsumedEvent) bool {
	if partition == nil || m.held[partition.number] != partition {
		return false
	}
	lane := partition.lanes[event.Lane.Origin]
	lane.done = max(lane.done, event.Offset+1)
	if lane.done >= m.received[partition.number][event.Lane.Origin] {
		// Only skipped offsets follow, such as those of events that the filter omitted.
		lane.done = max(lane.done, lane.delivered)
	}
	return true
}

// commitPlan holds the offsets to commit and their partitions.
type commitPlan struct {
	holds      []*meridianv1.HeldPartition
	pos        *position
	partitions map[uint32]*heldPartition
	// Partitions that have processed events but were lost before the commit.
	lost []uint32
}

func (m *member) uncommitted(now time.Time) commitPlan {
	m.advance(now)
	due := commitPlan{pos: &position{stream: m.stream, next: map[laneKey]uint64{}}, partitions: map[uint32]*heldPartition{}}
	for _, number := range slices.Sorted(maps.Keys(m.announced)) {
		partition := m.announced[number]
		moved := map[laneKey]uint64{}
		for origin, lane := range partition.lanes {
			if lane.done > lane.committed {
				moved[laneKey{origin, number}] = lane.done
			}
		}
		switch {
		case len(moved) == 0:
		case m.held[number] != partition:
			due.lost = append(due.lost, number)
		default:
			due.partitions[number] = partition
			maps.Copy(due.pos.next, moved)
		}
	}
	due.holds = holdsOf(due.partitions)
	return due
}

// onCommitted applies the result of a commit, and drops the partitions that it reported as lost.
func (m *member) onCommitted(due commitPlan, lost []uint32) {
	for lane, done := range due.pos.next {
		if !slices.Contains(lost, lane.partition) {
			progress := due.partitions[lane.partition].lanes[lane.origin]
			progress.committed = max(progress.committed, done)
		}
	}
	for _, number := range lost {
		if partition := due.partitions[number]; partition != nil && m.held[number] == partition {
			m.recordUncommitted(partition)
			delete(m.held, number)
			m.bumpVersion()
		}
	}
}
