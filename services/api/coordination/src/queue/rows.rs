//! The storage format of a work queue. Saves a queue to the shard's log as state rows, and loads it again. The rows
//! have a bounded size, and their keys are reused.
//!
//! Each key is the group's key prefix, followed by:
//!
//! - for a row of settled events: the partition (u32), the origin (u32), the chunk number mod 256 (u8) and, unless it
//!   is 0, the era (u32);
//! - for a row of jobs: the page number (u16);
//! - for a row of the schedule, which has the same kind: 0xFFFF and the page number (u32);
//! - for the dead-letter row: nothing.
//!
//! Rows are written in key order, so an event is settled before its job is removed, and the job is removed before the
//! dead-letter row changes. A change that moves events into or out of the schedule removes no job, and has another order:
//! a job precedes the removal of its schedule entry, and a new entry precedes the bitmap that passes its event.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use meridian_batch::ProducerSequence;
use meridian_storage::StateRow;
use meridian_types::{Cursor, Lane, Offset, Origin, Partition, ProducerId, StreamId};
use meridian_wire::{Message as _, v1};
use v1::stored_job::State;

use super::dead_letters::{
    DeadLetterBatch, DeadLetterState, DeadLetterStreamState, RedriveCall, RedriveResult, ReplayAfterReset,
};
use super::jobs::{EventPosition, Job, JobSource, JobState, KeyHash};
use super::losses::LostEvents;
use super::progress::{LaneProgress, chunk_row_key};
use super::restored_letters::RestoredLetters;
use super::schedule_page::{ScheduleEntry, SchedulePage, decode_entries};
use super::string_pool::StringId;
use super::{LaneState, Queue};
use crate::content_key::ContentKey;
use crate::group::CurrentTime;
use crate::queue_settings::{MAX_DELIVERY_DELAY_MS, QueueSettings};
use crate::stored::{GroupId, encode_row};

/// Caps the remaining time of a lease whose row has no `written_ms`, because the writer's clock may have differed.
const MAX_RESTORED_LEASE_DURATION: Duration = Duration::from_secs(12 * 3600);
const MAX_RESTORED_RETRY_DELAY: Duration = Duration::from_millis(MAX_DELIVERY_DELAY_MS);
/// Set in the `until_ms` of a suspended lease, whose remaining time counts from the next load instead of `written_ms`.
const SUSPENDED_LEASE_FLAG: u64 = 1 << 63;
/// Time for a worker to repeat the extension or acknowledgement that failed while its lease was suspended.
const MIN_RESUMED_LEASE_DURATION: Duration = Duration::from_secs(5);

/// Returns the key prefix of a queue's schedule. It is also the key of the last page of jobs, which the schedule follows.
pub fn schedule_key_prefix(id: &GroupId) -> Vec<u8> {
    [&id.jobs_key_prefix()[..], &u16::MAX.to_be_bytes()].concat()
}

impl Queue {
    pub fn has_content_key(&self) -> bool {
        self.content_key.is_some()
    }

    /// Encrypts the jobs' error texts and key hashes from now on, also in the rows that are already stored.
    pub fn start_encrypting(&mut self, key: ContentKey) {
        self.content_key = Some(key);
        self.jobs.mark_all_dirty();
        self.schedule.mark_pages_dirty(SchedulePage::has_keys);
    }

    /// Returns the rows that have changed since the last call, to be written to the log.
    pub fn take_changed_rows(&mut self, id: &GroupId) -> Vec<StateRow> {
        self.take_rows(id, 0)
    }

    /// Returns the last rows of a queue that is being unloaded. Its leases do not run until it is loaded again.
    pub fn take_rows_with_suspended_leases(&mut self, id: &GroupId, now: CurrentTime) -> Vec<StateRow> {
        self.jobs.clock.update(now);
        let leased = self.jobs.iter().filter(|(_, job)| matches!(job.state, JobState::Leased { .. }));
        let positions: Vec<EventPosition> = leased.map(|(position, _)| position).collect();
        for position in &positions {
            self.jobs.mark_dirty(position);
        }
        self.take_rows(id, SUSPENDED_LEASE_FLAG)
    }

    fn take_rows(&mut self, id: &GroupId, lease_flags: u64) -> Vec<StateRow> {
        let (term, mut rows) = (self.term, Vec::new());
        for lane in std::mem::take(&mut self.dirty_lanes) {
            let Some(lane_state) = self.lanes.get_mut(&lane) else { continue };
            let floor = lane_state.progress.first_unsettled_offset().0;
            for (chunk, bitmap) in lane_state.progress.take_dirty_bitmap_chunks() {
                let mut key = id.settled_rows_key_prefix();
                key.extend_from_slice(&lane.partition.0.to_be_bytes());
                key.extend_from_slice(&lane.origin.to_u32().to_be_bytes());
                key.extend(chunk_row_key(chunk));
                let losses = lane_state.progress.losses().to_stored();
                let stored_settled = v1::StoredSettled { term, chunk, floor, settled: bitmap.into(), losses };
                rows.push(encode_row(key, &stored_settled));
            }
        }
        let (bitmap_count, bitmaps_come_last) = (rows.len(), self.schedule.has_moved_entries());
        let written_ms = self.jobs.clock.wall_time(self.jobs.clock.now()).0;
        let page_row = |key: Vec<u8>, page: v1::StoredJobs| {
            if page.jobs.is_empty() && page.schedule.is_none() {
                return StateRow { key: key.into(), value: bytes::Bytes::new() };
            }
            let mut stored = v1::StoredJobs { term, written_ms, ..page };
            if let Some(content_key) = &self.content_key {
                content_key.encrypt_jobs(&mut stored);
            }
            encode_row(key, &stored)
        };
        for (page, jobs) in self.jobs.take_dirty_pages() {
            let key = [&id.jobs_key_prefix()[..], &page.to_be_bytes()].concat();
            let jobs = jobs
                .into_iter()
                .map(|(position, job)| self.encode_job(position, &job, lease_flags))
                .collect();
            rows.push(page_row(key, v1::StoredJobs { jobs, ..v1::StoredJobs::default() }));
        }
        for (number, schedule) in self.schedule.take_dirty_pages() {
            let key = [&schedule_key_prefix(id)[..], &number.to_be_bytes()].concat();
            rows.push(page_row(key, v1::StoredJobs { schedule, ..v1::StoredJobs::default() }));
        }
        if bitmaps_come_last {
            rows.rotate_left(bitmap_count);
        }
        if std::mem::take(&mut self.dead_letter_state.is_dirty) {
            rows.push(encode_row(id.dead_letters_key(), &self.dead_letter_state.to_stored(term)));
        }
        rows
    }

    /// Marks the whole queue state for writing, after it was loaded from another region's log.
    pub fn mark_all_dirty(&mut self) {
        for (lane, lane_state) in &mut self.lanes {
            lane_state.progress.mark_all_dirty();
            self.dirty_lanes.insert(*lane);
        }
        self.jobs.mark_all_dirty();
        self.schedule.mark_pages_dirty(|_| true);
        self.dead_letter_state.is_dirty = true;
    }

    /// Takes over a queue that was loaded from another region's state rows. `term` is the new ownership generation.
    pub fn take_over_from_other_region(&mut self, term: u64) {
        // Forget the last batch of dead letters. It cannot be retried in this region, because producer sequence
        // numbers are per region.
        (self.term, self.dead_letter_state.last_batch) = (term, None);
        self.mark_all_dirty();
    }

    /// Restores the completed events and the jobs from a backup, before any worker runs. Returns the number of events
    /// that could not be settled because their offsets are beyond the range that the lane tracks.
    pub fn restore(
        &mut self,
        completed_ranges: &[(Lane, Range<u64>)],
        jobs: &[(EventPosition, v1::StoredJob)],
        now: CurrentTime,
    ) -> u64 {
        let mut unsettleable_count = 0;
        for (lane, offsets) in completed_ranges {
            self.update_lane(*lane, |lane_state| {
                for offset in offsets.clone().map(Offset) {
                    if lane_state.progress.is_in_bitmap_range(offset) {
                        lane_state.progress.settle(offset);
                    } else {
                        unsettleable_count += 1;
                    }
                }
            });
        }
        self.jobs.clock.update(now);
        self.restore_schedule(jobs);
        for (position, stored) in jobs.iter().filter(|(_, stored)| stored.state() != State::Scheduled) {
            let mut is_in_bitmap_range = false;
            self.update_lane(position.lane, |lane_state| {
                is_in_bitmap_range = lane_state.progress.is_in_bitmap_range(position.offset)
            });
            let mut job = Job::new(stored.key.map(KeyHash::new));
            job.source = job_source(self.is_settled(*position), stored);
            if stored.state() == State::Due {
                (job.lease_id, self.last_lease_id) = (stored.number, self.last_lease_id.max(stored.number));
            }
            job.tries = u16::try_from(stored.tries).unwrap_or(u16::MAX);
            let can_add_job =
                is_in_bitmap_range && self.jobs.has_capacity() && self.jobs.get(position).is_none();
            if !can_add_job || !self.jobs.add(*position, job) {
                continue;
            }
            if self.is_settled(*position)
                && let Some(Ok(lane)) = stored.letter_lane.as_ref().map(Lane::try_from)
            {
                let letter = EventPosition { lane, offset: Offset(stored.letter_offset) };
                self.dead_letter_by_redriven_job.insert(*position, letter);
            }
            let remaining_time = Duration::from_millis(stored.until_ms.saturating_sub(now.wall_time.0))
                .min(MAX_RESTORED_RETRY_DELAY);
            let retry_at = self.jobs.clock.to_tick(now.instant + remaining_time);
            self.jobs.update(position, |job, strings| {
                job.last_failure_reason = strings.intern(super::truncate_failure_reason(&stored.reason));
                job.state = match stored.state() {
                    State::Unspecified | State::Waiting | State::Leased | State::Scheduled => {
                        JobState::WaitingForWorker
                    }
                    State::Due => JobState::Due,
                    State::Delayed => JobState::Delayed { retry_at },
                    State::Dying => JobState::Failed,
                };
            });
        }
        self.drop_restored_events_from_buffers();
        self.rebuild_key_order_and_ready_lists();
        unsettleable_count
    }

    fn encode_job(&self, position: EventPosition, job: &Job, lease_flags: u64) -> v1::StoredJob {
        let dead_letter_position = self.dead_letter_position_of(position);
        let (state, until, worker) = match job.state {
            JobState::WaitingForWorker => (State::Waiting, None, StringId::default()),
            JobState::Due => (State::Due, None, StringId::default()),
            JobState::Leased { worker, expires_at } => (State::Leased, Some(expires_at), worker),
            JobState::LeaseExpired { worker, .. } => (State::Leased, None, worker),
            JobState::Delayed { retry_at } => (State::Delayed, Some(retry_at), StringId::default()),
            JobState::Failed => (State::Dying, None, StringId::default()),
        };
        let flags = if state == State::Leased { lease_flags } else { 0 };
        v1::StoredJob {
            origin: Some(position.lane.origin.into()),
            partition: position.lane.partition.0,
            offset: position.offset.0,
            state: state.into(),
            until_ms: until.map_or(0, |until| self.jobs.clock.wall_time(until).0 | flags),
            worker: self.jobs.resolve_string(worker).to_owned(),
            tries: job.tries.into(),
            number: job.lease_id,
            key: job.key_hash.map(KeyHash::get),
            reason: self.jobs.resolve_string(job.last_failure_reason).to_owned(),
            again: job.is_event_settled(),
            scheduled: job.source == JobSource::Schedule,
            key_check: 0,
            letter_lane: dead_letter_position.map(|dead_letter_position| dead_letter_position.lane.into()),
            letter_offset: dead_letter_position
                .map_or(0, |dead_letter_position| dead_letter_position.offset.0),
        }
    }
}

/// Rebuilds a queue from its rows. They are loaded one at a time, in key order, because a large queue does not fit into
/// memory twice.
#[derive(Debug)]
pub struct QueueLoader {
    queue: Queue,
    group_id: GroupId,
    /// The key prefixes of the queue's rows, in ascending order.
    pub row_key_prefixes: [Vec<u8>; 3],
    now: CurrentTime,
    /// For each lane, the offset below which all events are settled, and the bitmaps of the settled events after that
    /// offset. The bitmaps are buffered here until all of them have been loaded.
    settled_bitmap_chunks: BTreeMap<Lane, (u64, Vec<v1::StoredSettled>)>,
    /// Entries of the schedule that belong to a change which a crash interrupted.
    interrupted_entries: Vec<(Lane, ScheduleEntry)>,
}

impl QueueLoader {
    pub fn new(
        (settings, term, start): (QueueSettings, u64, Cursor),
        id: &GroupId,
        now: CurrentTime,
    ) -> Self {
        let mut queue = Queue::new(settings, term, start);
        queue.jobs.clock.update(now);
        let row_key_prefixes = [id.settled_rows_key_prefix(), id.jobs_key_prefix(), id.dead_letters_key()];
        Self {
            queue,
            group_id: id.clone(),
            row_key_prefixes,
            now,
            settled_bitmap_chunks: BTreeMap::new(),
            interrupted_entries: Vec::new(),
        }
    }

    /// Sets the key with which the loaded queue encrypts the jobs that it writes.
    pub fn set_content_key(&mut self, key: Option<ContentKey>) {
        self.queue.content_key = key;
    }

    /// Returns the estimated memory use so far, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.queue.memory_bytes()
    }

    /// Loads the next row. Ignores rows written under another term (ownership generation) of the queue.
    pub fn load_row(&mut self, StateRow { key, value }: &StateRow) {
        let (term, [settled_prefix, jobs_prefix, letters_key]) = (self.queue.term, &self.row_key_prefixes);
        if let Some(suffix) = key.strip_prefix(&settled_prefix[..]) {
            let settled_chunk =
                v1::StoredSettled::decode(&value[..]).ok().filter(|decoded| decoded.term == term);
            let (Some(settled_chunk), Some(lane)) =
                (settled_chunk, parse_lane_from_row_key(&self.group_id, suffix))
            else {
                return;
            };
            let (floor, chunks) = self.settled_bitmap_chunks.entry(lane).or_default();
            *floor = settled_chunk.floor.max(*floor);
            chunks.push(settled_chunk);
        } else if let Some(suffix) = key.strip_prefix(&jobs_prefix[..]) {
            self.restore_lanes();
            let jobs = v1::StoredJobs::decode(&value[..]).ok().filter(|decoded| decoded.term == term);
            if let [0xFF, 0xFF, a, b, c, d] = *suffix {
                let page = jobs.and_then(|jobs| jobs.schedule);
                if !value.is_empty() {
                    self.load_schedule_page(u32::from_be_bytes([a, b, c, d]), page);
                }
                return;
            }
            let page = suffix.first_chunk::<2>().map(|page| u16::from_be_bytes(*page));
            let (Some(jobs), Some(page)) = (jobs, page) else { return };
            jobs.jobs.iter().for_each(|stored| self.load_job(page, stored, jobs.written_ms));
        } else if key[..] == letters_key[..]
            && let Ok(stored) = v1::StoredLetters::decode(&value[..])
            && stored.term == term
        {
            self.queue.dead_letter_state = DeadLetterState::from_stored(&self.group_id, &stored);
        }
    }

    /// Returns the loaded queue. Its leases stay valid until they expire.
    pub fn finish(mut self) -> Queue {
        self.restore_lanes();
        for (lane, entry) in self.interrupted_entries {
            self.queue.recover_schedule_entry(lane, entry);
        }
        // New lease ids must exceed the lease ids in the last dead-letter batch. Otherwise, a job that fails again
        // could be mistaken for part of that batch.
        let last_batch_letters = self
            .queue
            .dead_letter_state
            .last_batch
            .iter()
            .flat_map(|batch| &batch.job_positions_and_lease_ids);
        let max_batch_lease_id = last_batch_letters.map(|(_, lease_id)| *lease_id).max().unwrap_or(0);
        self.queue.last_lease_id = self.queue.last_lease_id.max(max_batch_lease_id);
        self.queue.rebuild_key_order_and_ready_lists();
        self.queue
    }

    fn restore_lanes(&mut self) {
        for (lane, (floor, chunks)) in std::mem::take(&mut self.settled_bitmap_chunks) {
            let losses =
                chunks.iter().filter_map(|stored| stored.losses.as_ref()).max_by_key(|losses| losses.count);
            let losses = losses.map(LostEvents::from_stored).unwrap_or_default();
            let chunks = chunks.iter().map(|stored| (stored.chunk, &stored.settled[..]));
            let progress = LaneProgress::from_stored_chunks(Offset(floor), losses, chunks);
            self.queue.lane_progress_memory_bytes += progress.memory_bytes();
            self.queue.lanes.insert(lane, LaneState::new(progress));
        }
    }

    /// `stored` is `None` for a row of another term, which is deleted because a schedule can be large.
    fn load_schedule_page(&mut self, number: u32, stored: Option<v1::StoredSchedulePage>) {
        let lane = stored
            .as_ref()
            .and_then(|page| lane_from_stored(&self.group_id, page.partition, page.origin.as_ref()));
        let Some((stored, lane)) = stored.zip(lane) else { return self.queue.schedule.mark_dirty(number) };
        self.queue.lane_state_mut(lane);
        let (entries, interrupted): (Vec<_>, Vec<_>) =
            decode_entries(&stored.times, &stored.keys).partition(|entry| {
                let position = EventPosition { lane, offset: entry.offset };
                self.queue.is_settled(position) && self.queue.jobs.get(&position).is_none()
            });
        self.queue.schedule.load_page(number, lane, &entries);
        if !interrupted.is_empty() {
            self.queue.schedule.mark_dirty(number);
            self.interrupted_entries.extend(interrupted.into_iter().map(|entry| (lane, entry)));
        }
    }

    fn load_job(&mut self, page: u16, stored: &v1::StoredJob, written_ms: u64) {
        let Some(lane) = lane_from_stored(&self.group_id, stored.partition, stored.origin.as_ref()) else {
            return;
        };
        let position = EventPosition { lane, offset: Offset(stored.offset) };
        self.queue.last_lease_id = self.queue.last_lease_id.max(stored.number);
        let lane_state = self.queue.lanes.get(&lane);
        // Skip a job whose event is settled, because a crash may have persisted the settled bit but not the job's
        // removal.
        let is_settled = lane_state.is_some_and(|lane_state| lane_state.progress.is_settled(position.offset));
        if is_settled && !stored.again {
            return;
        }
        if let Some(lane) = stored.letter_lane.as_ref().and_then(|lane| Lane::try_from(lane).ok()) {
            self.queue
                .dead_letter_by_redriven_job
                .insert(position, EventPosition { lane, offset: Offset(stored.letter_offset) });
        }
        let max_remaining_time = if stored.state() == State::Delayed {
            MAX_RESTORED_RETRY_DELAY
        } else {
            MAX_RESTORED_LEASE_DURATION
        };
        // This clock may be behind the writer's, but no more time can remain than when the row was written.
        let now_ms = self.now.wall_time.0.max(written_ms);
        let until_ms = stored.until_ms & !SUSPENDED_LEASE_FLAG;
        let is_suspended = until_ms != stored.until_ms;
        let remaining_time = match is_suspended {
            true => {
                Duration::from_millis(until_ms.saturating_sub(written_ms)).max(MIN_RESUMED_LEASE_DURATION)
            }
            false => Duration::from_millis(until_ms.saturating_sub(now_ms)),
        };
        let remaining_time = remaining_time.min(max_remaining_time);
        let deadline_tick = self.queue.jobs.clock.to_tick(self.now.instant + remaining_time);
        let mut job = Job::new(stored.key.map(KeyHash::new));
        (job.lease_id, job.source) = (stored.number, job_source(stored.again, stored));
        job.tries = u16::try_from(stored.tries).unwrap_or(u16::MAX);
        self.queue.jobs.restore(page, position, job, |job, strings| {
            job.last_failure_reason = strings.intern(&stored.reason);
            job.state = match stored.state() {
                State::Unspecified | State::Waiting | State::Scheduled => JobState::WaitingForWorker,
                State::Due => JobState::Due,
                State::Leased => {
                    JobState::Leased { worker: strings.intern(&stored.worker), expires_at: deadline_tick }
                }
                State::Delayed => JobState::Delayed { retry_at: deadline_tick },
                State::Dying => JobState::Failed,
            };
        });
        if is_suspended {
            self.queue.jobs.mark_dirty(&position);
        }
    }
}

impl DeadLetterState {
    fn to_stored(&self, term: u64) -> v1::StoredLetters {
        let batch = self.last_batch.as_ref();
        let to_stored_letter = |(position, lease_id): &(EventPosition, u64)| v1::StoredLetter {
            origin: Some(position.lane.origin.into()),
            partition: position.lane.partition.0,
            offset: position.offset.0,
            number: *lease_id,
        };
        let encode_replay = |replay: &ReplayAfterReset| v1::StoredReplay {
            letters_end: replay.dead_letter_end_cursor.to_bytes().into(),
            from: replay.start_cursor.to_bytes().into(),
            to: replay.end_cursor.as_ref().map(Cursor::to_bytes).unwrap_or_default().into(),
        };
        let encode_record = |record: &DeadLetterStreamState| v1::StoredGrave {
            dead: record.dead_letter_count,
            driven: record.redrive_cursor.to_bytes().into(),
            end: record.end_cursor.to_bytes().into(),
            replays: record.replays_after_reset.iter().map(encode_replay).collect(),
            needs_recount: record.needs_recount,
            restored: record.restored.as_ref().map(RestoredLetters::to_message),
        };
        let encode_call = |call: &RedriveCall| v1::StoredRedrive {
            call_id: call.id.clone(),
            redriven: call.result.redriven_count,
            gone: call.result.already_deleted_count,
            is_over: call.is_finished,
        };
        v1::StoredLetters {
            term,
            graves: self.streams.values().map(encode_record).collect(),
            redrives: self.redrive_calls.iter().map(encode_call).collect(),
            stream_id: batch.map_or(0, |batch| batch.stream.0),
            producer: batch.map_or(0, |batch| batch.producer.0),
            sequence: batch.map_or(0, |batch| batch.sequence.get()),
            letters: batch.map_or_else(Vec::new, |batch| {
                batch.job_positions_and_lease_ids.iter().map(to_stored_letter).collect()
            }),
            ..v1::StoredLetters::default()
        }
    }

    fn from_stored(id: &GroupId, stored: &v1::StoredLetters) -> Self {
        let decode_replay = |replay: &v1::StoredReplay| {
            Some(ReplayAfterReset {
                dead_letter_end_cursor: Cursor::from_bytes(&replay.letters_end).ok()?,
                start_cursor: Cursor::from_bytes(&replay.from).ok()?,
                end_cursor: Cursor::from_bytes(&replay.to).ok(),
            })
        };
        let decode_record = |record: &v1::StoredGrave| {
            let redrive_cursor = Cursor::from_bytes(&record.driven).ok()?;
            let end_cursor = Cursor::from_bytes(&record.end).ok()?;
            let stream = redrive_cursor.stream;
            let (dead_letter_count, needs_recount) = (record.dead, record.needs_recount);
            let replays_after_reset = record.replays.iter().filter_map(decode_replay).collect();
            Some((
                stream,
                DeadLetterStreamState {
                    dead_letter_count,
                    redrive_cursor,
                    end_cursor,
                    replays_after_reset,
                    needs_recount,
                    restored: record.restored.as_ref().and_then(RestoredLetters::from_message),
                    ..DeadLetterStreamState::new(stream)
                },
            ))
        };
        let decode_call = |call: &v1::StoredRedrive| RedriveCall {
            id: call.call_id.clone(),
            result: RedriveResult { redriven_count: call.redriven, already_deleted_count: call.gone },
            is_finished: call.is_over,
        };
        let decode_letter = |letter: &v1::StoredLetter| {
            let lane = lane_from_stored(id, letter.partition, letter.origin.as_ref())?;
            Some((EventPosition { lane, offset: Offset(letter.offset) }, letter.number))
        };
        let job_positions_and_lease_ids: Vec<(EventPosition, u64)> =
            stored.letters.iter().filter_map(decode_letter).collect();
        let batch = DeadLetterBatch {
            stream: StreamId(stored.stream_id),
            producer: ProducerId(stored.producer),
            sequence: ProducerSequence::new(stored.sequence).unwrap_or_default(),
            job_positions_and_lease_ids,
        };
        let mut dead_letters = Self {
            streams: stored.graves.iter().filter_map(decode_record).collect(),
            redrive_calls: stored.redrives.iter().map(decode_call).collect(),
            last_batch: Some(batch).filter(|batch| !batch.job_positions_and_lease_ids.is_empty()),
            is_dirty: false,
        };
        // Load the older row format, which has one dead-letter count for all streams. That count is assigned to the
        // newest stream.
        for cursor in stored.driven.iter().filter_map(|bytes| Cursor::from_bytes(bytes).ok()) {
            let stream = cursor.stream;
            dead_letters.stream_mut(stream).redrive_cursor = cursor;
        }
        let newest_stream =
            dead_letters.streams.keys().next_back().copied().max(Some(StreamId(stored.stream_id)));
        if let Some(newest_stream) =
            newest_stream.filter(|newest_stream| stored.dead > 0 && newest_stream.0 > 0)
        {
            dead_letters.stream_mut(newest_stream).dead_letter_count = stored.dead;
        }
        dead_letters
    }
}

fn job_source(is_event_settled: bool, stored: &v1::StoredJob) -> JobSource {
    match (is_event_settled, stored.scheduled) {
        (false, _) => JobSource::Stream,
        (true, true) => JobSource::Schedule,
        (true, false) => JobSource::Redrive,
    }
}

fn lane_from_stored(id: &GroupId, partition: u32, origin: Option<&v1::Origin>) -> Option<Lane> {
    let origin = meridian_wire::parse_origin(origin).ok()?;
    Some(Lane { stream: id.stream, partition: Partition(partition), origin })
}

/// Parses the lane from the key of a state row that records settled events. `suffix` is the end of that key, starting
/// at the partition number.
fn parse_lane_from_row_key(id: &GroupId, suffix: &[u8]) -> Option<Lane> {
    let (partition, suffix) = suffix.split_first_chunk::<4>()?;
    let origin = Origin::from_u32(u32::from_be_bytes(*suffix.first_chunk::<4>()?));
    Some(Lane { stream: id.stream, partition: Partition(u32::from_be_bytes(*partition)), origin })
}
