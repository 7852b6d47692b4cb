//! The coordinator's state machine for a work queue: it buffers events from the stream, leases them to workers and
//! applies the outcomes.
//!
//! Changes must be written to the log before workers are notified. An event is never lost, never leased to two workers
//! at once, and never leased again once done. With key ordering, the events of a key are leased one at a time, in
//! the order of their ranks.
//!
//! The queue stores no state for an event that has never been leased, and reads such events from the stream again when
//! needed. Only a read-ahead buffer of these events is in memory. The exception is an event that waits for its own
//! delivery time (`scheduling.rs`).

mod arrival_times;
mod clock;
mod dead_lettering;
pub mod dead_letters;
mod isolation;
pub mod jobs;
mod keys;
pub mod lanes;
mod losses;
mod merge;
mod outcomes;
mod progress;
pub mod redrive;
pub mod restored_letters;
mod retention;
pub mod rows;
mod schedule;
mod schedule_keys;
pub(crate) mod schedule_page;
pub mod scheduling;
pub mod status;
mod string_pool;
mod workers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_types::merge::{Head, LaneMerge, Rank};
use meridian_types::{Cursor, Hlc, Lane, Offset, murmur2};
use meridian_wire::v1;

use self::arrival_times::{ARRIVAL_TIMES_MEMORY_BYTES_PER_LANE, ArrivalTimes};
use self::dead_letters::DeadLetterState;
use self::jobs::{EventPosition, Job, JobSource, JobState, JobTable, KeyHash};
use self::keys::PerKeyOrdering;
use self::lanes::{LaneFilter, ReadyEventList, RequestedLanes};
pub use self::merge::BlockingTransaction;
use self::progress::LaneProgress;
pub use self::retention::QueueBacklog;
use self::schedule::Schedule;
pub use self::string_pool::worker_key;
use self::workers::RecentWorkers;
use super::content_key::ContentKey;
use super::group::CurrentTime;
use super::queue_settings::QueueSettings;

/// Number of events that are buffered for future lease requests.
const MAX_READ_AHEAD_EVENTS: usize = 4096;
const MAX_READ_AHEAD_BYTES: usize = 1 << 20;
/// Maximum number of events that wait for an earlier event with the same key.
const MAX_BLOCKED_EVENTS: usize = 65_536;
/// Maximum bytes of blocked events kept in memory. The rest are reread from the stream when unblocked.
const MAX_BLOCKED_EVENT_BYTES: usize = 4 << 20;
/// Assumed size of an event whose content is not in memory.
const ESTIMATED_EVENT_BYTES: usize = 16 * 1024;
/// Memory that an event uses in addition to its key, value and headers.
const EVENT_OVERHEAD_BYTES: usize = 200;
/// When the read-ahead buffer is full, a lane whose next event is delayed for longer than this has its events evicted
/// from the buffer. The lane is read again later.
const MAX_DELAY_TO_KEEP_BUFFERED: Duration = Duration::from_secs(5);
/// If a lane's events were evicted from the read-ahead buffer, the lane is read again this long before its next event
/// is due.
const REREAD_TIME_BEFORE_DUE: Duration = Duration::from_secs(2);
/// Each lease id includes the queue's term (its ownership generation) modulo this number, so that leases from
/// consecutive terms never have the same id. Must be a power of two.
const LEASE_ID_TERM_MODULUS: u64 = 16;
/// Failure reasons are truncated to this length.
const MAX_FAILURE_REASON_BYTES: usize = 500;
/// Estimated memory used by the state of one lane.
const LANE_OVERHEAD_BYTES: usize = 500;
const BLOCKED_EVENT_OVERHEAD_BYTES: usize = 160;
/// Estimated memory of one entry in `Queue::dead_letter_by_redriven_job`.
const ESTIMATED_BYTES_PER_REDRIVEN_JOB: usize = 80;

/// An event and the HLC at which it was stored.
#[derive(Clone, Debug, PartialEq)]
pub struct EventContent {
    pub hlc: Hlc,
    /// The [`Rank::stage`] of an event in the read-ahead buffer.
    pub stage: u64,
    pub event: v1::StoredEvent,
}

impl EventContent {
    fn rank(&self) -> Rank {
        Rank { stage: self.stage, hlc: self.hlc }
    }

    pub fn memory_bytes(&self) -> usize {
        let optional_len = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
        let header_sizes =
            self.event.headers.iter().map(|header| header.key.len() + optional_len(&header.value) + 64);
        EVENT_OVERHEAD_BYTES
            + optional_len(&self.event.key)
            + optional_len(&self.event.value)
            + header_sizes.sum::<usize>()
    }
}

/// Copies an event's buffers, so that it does not keep the rest of its batch in memory.
pub fn copy_out_of_batch_buffer(event: &mut v1::StoredEvent) {
    let header_values = event.headers.iter_mut().map(|header| &mut header.value);
    for part in header_values.chain([&mut event.key, &mut event.value]).flatten() {
        *part = Bytes::copy_from_slice(part);
    }
}

/// Hashes an event's key, if it has one.
pub fn key_hash(key: Option<&Bytes>) -> Option<KeyHash> {
    key.map(|key| KeyHash::new(u64::from(murmur2(key)) << 32 | u64::from(key.len() as u32)))
}

/// A worker's request for events.
#[derive(Clone, Debug)]
pub struct LeaseRequest {
    pub worker: Arc<str>,
    pub max_events: usize,
    /// Approximate limit on the total size of the events.
    pub max_bytes: usize,
    /// Lease duration, or `None` for the queue's setting.
    pub lease_duration: Option<Duration>,
    pub lanes: LaneFilter,
}

/// An event that has just been leased to a worker.
#[derive(Clone, Debug, PartialEq)]
pub struct LeasedEvent {
    pub position: EventPosition,
    pub lease_id: u64,
    pub tries: u32,
    pub is_redriven: bool,
    pub expires_at: Instant,
    /// `None` if the event must be read from the stream.
    pub content: Option<EventContent>,
}

/// A worker's report on a leased event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobOutcome {
    Done,
    /// Extends the lease to this long from now.
    ExtendLease(Duration),
    /// Retries the event after `delay`, or after the configured backoff if `delay` is `None`. If `is_exempt_from_try_limit` is set, this
    /// delivery does not count towards the queue's maximum number of tries.
    Retry {
        delay: Option<Duration>,
        reason: String,
        is_exempt_from_try_limit: bool,
    },
    /// The event can never be handled, and goes to the dead-letter stream.
    Reject(String),
}

/// The event is leased to another worker, or already settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseLost;

/// The next action for the task that reads the queue's stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamReaderAction {
    Continue,
    /// Stop reading until a worker has leased some events.
    Pause,
    /// Read again from [`Queue::read_cursor`], because a suspended lane has resumed.
    Restart,
}

/// An event that cannot be leased until an earlier event with the same key is settled.
#[derive(Debug)]
struct KeyBlockedEvent {
    key_hash: KeyHash,
    content: Option<Box<EventContent>>,
}

/// An event that is about to be leased for the first time.
type NeverLeasedEvent = (EventPosition, Option<KeyHash>, Option<EventContent>);

/// The result of trying to take a lane's next event from the read-ahead buffer for leasing.
enum TakeEventOutcome {
    Ready(NeverLeasedEvent),
    /// The event now waits for its delivery time, or for an earlier event with the same key.
    SetAside,
    /// No event can be taken now: the buffer is empty, or its next event must stay there, for example until its
    /// delivery delay ends.
    NoneAvailable,
}

/// The read position, buffer and progress of one lane.
#[derive(Debug, Default)]
struct LaneState {
    progress: LaneProgress,
    /// The next offset expected from the reader.
    next_read_offset: Offset,
    read_ahead_buffer: VecDeque<EventContent>,
    /// The time at which each unleased event started to wait for the queue's delivery delay.
    arrival_times: ArrivalTimes,
    /// The highest end offset known for the lane.
    known_end_offset: Offset,
    /// Lower bound of the rank of the events from `next_read_offset` on.
    min_unread_rank: Rank,
    /// The lane's first offset that is still retained, as recorded by [`Queue::set_first_retained_offsets`].
    first_retained_offset: Offset,
    first_untrimmed_offset: Offset,
}

impl LaneState {
    fn new(progress: LaneProgress) -> Self {
        Self { next_read_offset: progress.first_unsettled_offset(), progress, ..Self::default() }
    }
}

/// Size of the read-ahead buffers of all lanes.
#[derive(Debug, Default)]
struct BufferUsage {
    event_count: usize,
    bytes: usize,
}

/// The state of a work queue on its coordinator.
#[derive(Debug)]
pub struct Queue {
    pub settings: QueueSettings,
    /// The group's term (its ownership generation). Stored rows of other terms are ignored.
    pub term: u64,
    /// The start position of each lane.
    start_cursor: Cursor,
    lanes: BTreeMap<Lane, LaneState>,
    /// Memory that the lanes use to track settled events.
    lane_progress_memory_bytes: usize,
    /// Lanes with events in their read-ahead buffer.
    buffered_lanes: BTreeSet<Lane>,
    /// The lane that was served last, so that lanes are served in round-robin order.
    last_served_lane: Lane,
    /// Lanes whose reading is suspended to leave buffer space for other lanes, each with the time at which its next
    /// event started waiting.
    lanes_suspended_to_free_buffer: BTreeMap<Lane, Instant>,
    /// Lanes that have buffered or unread events.
    unfinished_lanes: LaneMerge<Lane>,
    /// The size of the next batch of each paused lane. Reading of a lane is paused until earlier events in other lanes
    /// have been taken.
    next_batch_bytes_by_paused_lane: BTreeMap<Lane, usize>,
    /// Whether partitions were ever added, in which case any two lanes may share keys.
    has_added_partitions: bool,
    /// Sorted by rank.
    blocking_transactions: Vec<BlockingTransaction>,
    requested_lanes: RequestedLanes,
    /// The worker that polled last, and the time of that poll.
    last_worker_poll: Option<(Arc<str>, Instant)>,
    recent_workers: RecentWorkers,
    /// When a worker last polled or reported an outcome, or the lease of a job's last try expired.
    last_active_at: Option<Instant>,
    buffer_usage: BufferUsage,
    jobs: JobTable,
    schedule: Schedule,
    /// Set below feature level 14, where the queue cannot store a schedule.
    pub ignores_delivery_times: bool,
    /// Whether any event that was read since the queue was loaded had a future delivery time.
    has_read_delivery_times: bool,
    blocked_events: BTreeMap<EventPosition, KeyBlockedEvent>,
    blocked_event_bytes: usize,
    per_key_ordering: PerKeyOrdering,
    /// Jobs that are ready for another try, which are leased before any untried event. Entries may be stale.
    jobs_to_retry: ReadyEventList,
    /// Events that are no longer blocked, and will be leased once the job table has capacity. Entries may be stale.
    unblocked_events: ReadyEventList,
    /// Jobs suspected of crashing their worker. Each waits for a worker that has no other jobs.
    suspected_crashing_jobs: ReadyEventList,
    /// Workers that are running a job suspected of crashing workers, each with that job's position and lease id.
    suspected_crashing_job_by_worker: BTreeMap<Arc<str>, (EventPosition, u64)>,
    /// The worker that is being drained, and the time of its last poll. The worker gets no new jobs, so that it can
    /// then run, on its own, a job that is suspected of crashing workers.
    draining_worker: Option<(Arc<str>, Instant)>,
    dead_letter_state: DeadLetterState,
    /// For each redriven job, the position of its copy in the dead-letter stream.
    dead_letter_by_redriven_job: BTreeMap<EventPosition, EventPosition>,
    last_lease_id: u64,
    /// Leases that the coordinator has not sent to their workers yet.
    unsent_lease_ids: BTreeSet<u64>,
    /// Lanes with progress that is not yet in the log.
    dirty_lanes: BTreeSet<Lane>,
    content_key: Option<ContentKey>,
}

impl Queue {
    /// Creates an empty queue that reads from `start_cursor`.
    pub fn new(settings: QueueSettings, term: u64, start_cursor: Cursor) -> Self {
        Self {
            settings,
            term,
            start_cursor,
            lanes: BTreeMap::new(),
            lane_progress_memory_bytes: 0,
            buffered_lanes: BTreeSet::new(),
            last_served_lane: Lane::default(),
            lanes_suspended_to_free_buffer: BTreeMap::new(),
            unfinished_lanes: LaneMerge::default(),
            next_batch_bytes_by_paused_lane: BTreeMap::new(),
            has_added_partitions: false,
            blocking_transactions: Vec::new(),
            requested_lanes: RequestedLanes::default(),
            last_worker_poll: None,
            recent_workers: RecentWorkers::default(),
            last_active_at: None,
            buffer_usage: BufferUsage::default(),
            jobs: JobTable::default(),
            schedule: Schedule::default(),
            ignores_delivery_times: false,
            has_read_delivery_times: false,
            blocked_events: BTreeMap::new(),
            blocked_event_bytes: 0,
            per_key_ordering: PerKeyOrdering::default(),
            jobs_to_retry: ReadyEventList::default(),
            unblocked_events: ReadyEventList::default(),
            suspected_crashing_jobs: ReadyEventList::default(),
            suspected_crashing_job_by_worker: BTreeMap::new(),
            draining_worker: None,
            dead_letter_state: DeadLetterState::default(),
            dead_letter_by_redriven_job: BTreeMap::new(),
            last_lease_id: 0,
            unsent_lease_ids: BTreeSet::new(),
            dirty_lanes: BTreeSet::new(),
            content_key: None,
        }
    }

    /// Returns a new queue that reads from `start`, and keeps this queue's settings and dead letters.
    pub fn reset_to(&self, term: u64, start: Cursor) -> Self {
        let mut dead_letter_state =
            DeadLetterState { is_dirty: true, last_batch: None, ..self.dead_letter_state.clone() };
        let previous_cursor = self.settled_cursor();
        dead_letter_state
            .streams
            .values_mut()
            .for_each(|record| record.record_reset(&previous_cursor, &start));
        Self {
            dead_letter_state,
            last_lease_id: self.last_lease_id,
            schedule: self.schedule.cleared(),
            ..Self::new(self.settings.clone(), term, start)
        }
    }

    /// Replaces the settings, and rebuilds the lease order if key ordering was switched.
    pub fn set_settings(&mut self, settings: QueueSettings) {
        let ordering_changed = settings.ordered_by_key != self.settings.ordered_by_key;
        self.settings = settings;
        if ordering_changed {
            self.rebuild_key_order_and_ready_lists();
        }
    }

    /// Buffers a lane's `events`, which must be in offset order. Each event must first have been passed to
    /// [`copy_out_of_batch_buffer`].
    pub fn on_events(
        &mut self,
        lane: Lane,
        rank: impl Into<Rank>,
        events: Vec<v1::StoredEvent>,
        now: CurrentTime,
    ) {
        let Rank { stage, hlc } = rank.into();
        if let Some(last_event) = events.last() {
            let delivery_delay = self.settings.delivery_delay;
            self.lane_state_mut(lane).arrival_times.record(
                Offset(last_event.offset).plus(1),
                hlc,
                delivery_delay,
                now,
            );
        }
        if self.is_lane_suspended(lane) {
            return;
        }
        self.schedule_new_events(lane, &events, now);
        let Some(lane_state) = self.lanes.get_mut(&lane) else { return };
        let bytes_before = lane_state.progress.memory_bytes();
        let stage = stage.max(lane_state.min_unread_rank.stage);
        for event in events {
            let offset = Offset(event.offset);
            if offset < lane_state.next_read_offset {
                continue;
            }
            // Skip any offsets between events, which are holes, transaction markers or aborted events.
            if offset > lane_state.next_read_offset {
                lane_state
                    .skip_to(offset, self.jobs.offsets_in_range(lane, lane_state.next_read_offset, offset));
            }
            (lane_state.next_read_offset, lane_state.min_unread_rank) = (offset.plus(1), Rank { stage, hlc });
            let position = EventPosition { lane, offset };
            let is_already_tracked =
                self.jobs.get(&position).is_some() || self.blocked_events.contains_key(&position);
            if is_already_tracked || lane_state.progress.is_settled(offset) {
                continue;
            }
            let content = EventContent { hlc, stage, event };
            self.buffer_usage.event_count += 1;
            self.buffer_usage.bytes += content.memory_bytes();
            lane_state.read_ahead_buffer.push_back(content);
            self.buffered_lanes.insert(lane);
        }
        self.lane_progress_memory_bytes =
            self.lane_progress_memory_bytes + lane_state.progress.memory_bytes() - bytes_before;
        self.update_lane_indexes(lane);
    }

    /// Advances a lane's read position to `next`, over offsets that have no events for workers.
    pub fn advance_read_offset(&mut self, lane: Lane, next: Offset) {
        if self.is_lane_suspended(lane) {
            return;
        }
        let read_offset = self.lane_state_mut(lane).next_read_offset;
        let job_offsets = self.jobs.offsets_in_range(lane, read_offset, next);
        self.update_lane(lane, |lane_state| lane_state.skip_to(next, job_offsets));
    }

    /// Whether a lane is stalled or paused, in which case the queue ignores the lane's incoming events.
    fn is_lane_suspended(&self, lane: Lane) -> bool {
        self.lanes_suspended_to_free_buffer.contains_key(&lane)
            || self.next_batch_bytes_by_paused_lane.contains_key(&lane)
    }

    /// Returns a lane's state. A new lane is created at the queue's start position.
    fn lane_state_mut(&mut self, lane: Lane) -> &mut LaneState {
        let new_lane_state =
            || LaneState::new(LaneProgress::new(self.start_cursor.next(lane.origin, lane.partition)));
        self.lanes.entry(lane).or_insert_with(new_lane_state)
    }

    /// Applies `change` to a lane's state, and updates the memory accounting and the indexes.
    fn update_lane(&mut self, lane: Lane, change: impl FnOnce(&mut LaneState)) {
        let lane_state = self.lane_state_mut(lane);
        let bytes_before = lane_state.progress.memory_bytes();
        change(lane_state);
        let bytes_after = lane_state.progress.memory_bytes();
        self.lane_progress_memory_bytes = self.lane_progress_memory_bytes + bytes_after - bytes_before;
        self.update_lane_indexes(lane);
    }

    /// Updates the lane's entries in `unfinished_lanes` and `dirty_lanes` to match its state. Call this after each change
    /// to the lane.
    fn update_lane_indexes(&mut self, lane: Lane) {
        let Some(lane_state) = self.lanes.get_mut(&lane) else { return };
        if lane_state.progress.is_dirty() {
            self.dirty_lanes.insert(lane);
        }
        let has_unread = lane_state.next_read_offset < lane_state.known_end_offset;
        let head = match lane_state.read_ahead_buffer.front() {
            Some(first_event) => Some(Head { rank: first_event.rank(), is_read: true }),
            None => has_unread.then_some(Head { rank: lane_state.min_unread_rank, is_read: false }),
        };
        self.unfinished_lanes.set_head(lane, head);
    }

    /// Drops a lane's buffered events after the first `keep_count`, and moves the read position back so that the
    /// dropped events are read again.
    fn rewind_lane_buffer(&mut self, lane: Lane, keep_count: usize) {
        let Some(lane_state) = self.lanes.get_mut(&lane) else { return };
        let dropped_events = lane_state.read_ahead_buffer.split_off(keep_count);
        lane_state.read_ahead_buffer.shrink_to_fit();
        if let Some(first_event) = dropped_events.front() {
            lane_state.known_end_offset = lane_state.known_end_offset.max(lane_state.next_read_offset);
            (lane_state.next_read_offset, lane_state.min_unread_rank) =
                (Offset(first_event.event.offset), first_event.rank());
        }
        self.buffer_usage.event_count -= dropped_events.len();
        self.buffer_usage.bytes -= dropped_events.iter().map(EventContent::memory_bytes).sum::<usize>();
        if keep_count == 0 {
            self.buffered_lanes.remove(&lane);
        }
        self.update_lane_indexes(lane);
    }

    fn pop_buffered_event(&mut self, lane: Lane) -> Option<EventContent> {
        let buffer = &mut self.lanes.get_mut(&lane)?.read_ahead_buffer;
        let content = buffer.pop_front()?;
        self.buffer_usage.event_count -= 1;
        self.buffer_usage.bytes -= content.memory_bytes();
        if buffer.is_empty() {
            self.buffered_lanes.remove(&lane);
        }
        self.update_lane_indexes(lane);
        Some(content)
    }

    /// Drops the read-ahead buffers of an idle queue. The events are read again when needed.
    pub fn clear_buffers(&mut self) {
        for lane in self.buffered_lanes.clone() {
            self.rewind_lane_buffer(lane, 0);
        }
    }

    /// Returns the queue's estimated memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        let arrival_span_bytes =
            if self.settings.delivery_delay.is_zero() { 0 } else { ARRIVAL_TIMES_MEMORY_BYTES_PER_LANE };
        let index_bytes = self.jobs.memory_bytes()
            + self.schedule.memory_bytes()
            + self.per_key_ordering.memory_bytes()
            + self.lanes.len() * (LANE_OVERHEAD_BYTES + arrival_span_bytes);
        let event_bytes = self.buffer_usage.bytes
            + self.blocked_events.len() * BLOCKED_EVENT_OVERHEAD_BYTES
            + self.blocked_event_bytes;
        index_bytes
            + event_bytes
            + self.lane_progress_memory_bytes
            + self.dead_letter_by_redriven_job.len() * ESTIMATED_BYTES_PER_REDRIVEN_JOB
    }

    /// Returns the position from which to continue reading the stream.
    pub fn read_cursor(&self) -> Cursor {
        let mut cursor = self.start_cursor.clone();
        for (lane, lane_state) in &self.lanes {
            // Start a paused lane at its end, because events read from it would be discarded.
            let next_offset = if self.next_batch_bytes_by_paused_lane.contains_key(lane) {
                lane_state.known_end_offset
            } else {
                lane_state.next_read_offset
            };
            cursor.set(lane.origin, lane.partition, next_offset);
        }
        cursor
    }

    /// Suspends and resumes lanes as needed, and returns the reader's next action.
    pub fn next_read_action(&mut self, now: CurrentTime) -> StreamReaderAction {
        let can_resume = |(lane, since): &(&Lane, &Instant)| {
            let lane_state = self.lanes.get(*lane);
            **since + self.settings.delivery_delay <= now.instant + REREAD_TIME_BEFORE_DUE
                && self.requested_lanes.is_requested(**lane)
                && self.blocked_events.len() < MAX_BLOCKED_EVENTS / 2
                && lane_state.is_none_or(|lane_state| {
                    lane_state.progress.is_in_bitmap_range(lane_state.next_read_offset)
                })
        };
        let resumable_lanes: Vec<Lane> =
            self.lanes_suspended_to_free_buffer.iter().filter(can_resume).map(|(lane, _)| *lane).collect();
        if !resumable_lanes.is_empty() {
            self.lanes_suspended_to_free_buffer.retain(|lane, _| !resumable_lanes.contains(lane));
            return StreamReaderAction::Restart;
        }
        if self.is_buffer_full() {
            for lane in self.buffered_lanes.clone() {
                if let Some(since) = self.lane_stalled_since(lane, now) {
                    self.rewind_lane_buffer(lane, 0);
                    self.lanes_suspended_to_free_buffer.insert(lane, since);
                }
            }
        }
        let merge_action = self.make_room_for_earliest_lane(now);
        merge_action.unwrap_or(if self.is_buffer_full() {
            StreamReaderAction::Pause
        } else {
            StreamReaderAction::Continue
        })
    }

    fn is_buffer_full(&self) -> bool {
        self.buffer_usage.event_count >= MAX_READ_AHEAD_EVENTS
            || self.buffer_usage.bytes >= MAX_READ_AHEAD_BYTES
    }

    /// Returns when a lane's next buffered event started waiting, if the lane is stalled. A lane is stalled if that
    /// event cannot be leased soon, or if no worker requests the lane.
    fn lane_stalled_since(&self, lane: Lane, now: CurrentTime) -> Option<Instant> {
        let lane_state = self.lanes.get(&lane)?;
        let first_event = lane_state.read_ahead_buffer.front()?;
        let offset = Offset(first_event.event.offset);
        let key = key_hash(first_event.event.key.as_ref()).filter(|_| self.settings.ordered_by_key);
        let is_blocked = key.is_some_and(|key| self.per_key_ordering.active_event_for_key(key).is_some());
        let is_at_capacity = !lane_state.progress.is_in_bitmap_range(offset)
            || is_blocked && self.blocked_events.len() >= MAX_BLOCKED_EVENTS;
        let waiting_since = lane_state.arrival_times.delivery_delay_start(offset, first_event.hlc, now);
        let has_long_delay =
            waiting_since + self.settings.delivery_delay > now.instant + MAX_DELAY_TO_KEEP_BUFFERED;
        (is_at_capacity || has_long_delay || !self.requested_lanes.is_requested(lane))
            .then_some(waiting_since)
    }

    /// Leases events to a worker. Also returns the time at which more may become available, if known.
    pub fn lease_events(
        &mut self,
        request: &LeaseRequest,
        now: CurrentTime,
    ) -> (Vec<LeasedEvent>, Option<Instant>) {
        self.tick(now);
        self.requested_lanes.record_request(
            &request.lanes,
            |lane| self.lanes.contains_key(lane),
            now.instant,
        );
        self.last_worker_poll = Some((request.worker.clone(), now.instant));
        self.recent_workers.record_poll(&request.worker, now.instant);
        self.last_active_at = Some(now.instant);
        if let Some(leased) = self.lease_suspected_crashing_job(request, now) {
            return (leased, self.jobs.next_deadline());
        }
        let (mut leased, mut bytes, mut next_due_at) = (Vec::new(), 0, None);
        while leased.len() < request.max_events && bytes < request.max_bytes {
            let candidate = match self.next_retry_or_unblocked_event(&request.lanes) {
                Some(position) => {
                    let blocked_event = self.blocked_events.remove(&position);
                    let key = blocked_event.as_ref().map(|blocked_event| blocked_event.key_hash);
                    let content =
                        blocked_event.and_then(|blocked_event| blocked_event.content).map(|content| *content);
                    self.blocked_event_bytes -= content.as_ref().map_or(0, EventContent::memory_bytes);
                    Some((position, key, content))
                }
                None if self.jobs.has_capacity() => {
                    self.next_never_leased_event(&request.lanes, true, now, &mut next_due_at)
                }
                None => None,
            };
            let Some((position, key, content)) = candidate else { break };
            bytes += content.as_ref().map_or(ESTIMATED_EVENT_BYTES, EventContent::memory_bytes);
            leased.push(self.lease_event(position, key, content, request, now));
        }
        let wake_times = [next_due_at, self.jobs.next_deadline(), self.next_release_at(&request.lanes, now)];
        (leased, wake_times.into_iter().flatten().min())
    }

    fn next_lease_id(&mut self, now: CurrentTime) -> u64 {
        // Put the queue's term (ownership generation) in the low bits of the lease id, so that consecutive terms never
        // share an id, even if the clock goes back.
        self.last_lease_id = Hlc(self.last_lease_id | (LEASE_ID_TERM_MODULUS - 1)).tick(now.wall_time).0
            | (self.term % LEASE_ID_TERM_MODULUS);
        self.last_lease_id
    }

    fn lease_event(
        &mut self,
        position: EventPosition,
        key: Option<KeyHash>,
        content: Option<EventContent>,
        request: &LeaseRequest,
        now: CurrentTime,
    ) -> LeasedEvent {
        let (lease_id, expires_at) = (
            self.next_lease_id(now),
            now.instant + request.lease_duration.unwrap_or(self.settings.lease_duration),
        );
        if self.jobs.get(&position).is_none() {
            self.jobs.add(position, Job::new(key));
        }
        let deadline = self.jobs.clock.to_tick(expires_at);
        let leased_job = self.jobs.update(&position, |job, strings| {
            job.state = JobState::Leased { worker: strings.intern(&request.worker), expires_at: deadline };
            (job.lease_id, job.tries) = (lease_id, job.tries.saturating_add(1));
            (u32::from(job.tries), job.source == JobSource::Redrive)
        });
        let (tries, is_redriven) = leased_job.unwrap_or((1, false));
        LeasedEvent { position, lease_id, tries, is_redriven, expires_at, content }
    }

    /// Returns the next job to retry, or else the next unblocked event. Retries are returned even if the job table is
    /// full, because the queue would otherwise deadlock.
    fn next_retry_or_unblocked_event(&mut self, lanes: &LaneFilter) -> Option<EventPosition> {
        while let Some(position) = self.jobs_to_retry.pop(lanes) {
            self.jobs.set_in_ready_list(&position, false);
            let job = self.jobs.get(&position).filter(Job::can_be_leased);
            if job.is_some_and(|job| self.is_first_for_key(position, job.key_hash)) {
                return Some(position);
            }
        }
        while self.jobs.has_capacity()
            && let Some(position) = self.unblocked_events.pop(lanes)
        {
            let blocked_event = self.blocked_events.get(&position);
            if blocked_event
                .is_some_and(|blocked_event| self.is_first_for_key(position, Some(blocked_event.key_hash)))
            {
                return Some(position);
            }
        }
        None
    }

    fn is_first_for_key(&self, position: EventPosition, key: Option<KeyHash>) -> bool {
        !self.settings.ordered_by_key
            || key.is_none_or(|key| self.per_key_ordering.active_event_for_key(key) == Some(position))
    }
}

fn truncate_failure_reason(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(MAX_FAILURE_REASON_BYTES)]
}

#[cfg(test)]
#[path = "queue_tests.rs"]
mod tests;
