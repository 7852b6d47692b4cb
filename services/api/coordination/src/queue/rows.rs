//! Stores a queue in the log as rows of bounded size with reused keys, and loads it again.
//!
//! After the group's key prefix, a row of settled events has partition u32 ‖ origin u32 ‖ chunk mod 256 u8, a row of
//! jobs has its page u16, and the dead-letter row has nothing. Rows are written in key order, so an event is settled
//! before its job is removed, and the job is removed before the dead-letter row changes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use meridian_batch::Sequence;
use meridian_storage::KeptRow;
use meridian_types::{Cursor, Lane, Offset, Origin, Partition, ProducerId, StreamId};
use meridian_wire::{Message as _, v1};
use v1::stored_job::State;

use super::jobs::{Job, KeyHash, Place, Stand};
use super::letters::{Call, Grave, LetterBatch, Letters, Redriven, Replay};
use super::losses::Losses;
use super::progress::{CHUNKS, Progress};
use super::texts::Text;
use super::{Queue, Reading};
use crate::group::Now;
use crate::queue_settings::{Settings, WAIT_MOST};
use crate::stored::{GroupId, row};

/// Caps the remaining time of a restored lease, as the next constant does for a delay. The clocks of two nodes may
/// differ or jump.
const LEASED_MOST: Duration = Duration::from_secs(12 * 3600);
const DELAYED_MOST: Duration = Duration::from_millis(WAIT_MOST);

impl Queue {
    /// Returns the rows that have changed since the last call, to be written to the log.
    pub fn take_rows(&mut self, id: &GroupId) -> Vec<KeptRow> {
        let (term, mut rows) = (self.term, Vec::new());
        for lane in std::mem::take(&mut self.touched) {
            let Some(reading) = self.lanes.get_mut(&lane) else { continue };
            let floor = reading.progress.floor().0;
            for (chunk, settled) in reading.progress.take_changed() {
                let mut key = id.settled_key();
                key.extend_from_slice(&lane.partition.0.to_be_bytes());
                key.extend_from_slice(&lane.origin.to_u32().to_be_bytes());
                key.push((chunk % CHUNKS) as u8);
                let losses = reading.progress.losses().to_stored();
                let settled = v1::StoredSettled { term, chunk, floor, settled: settled.into(), losses };
                rows.push(row(key, &settled));
            }
        }
        for (page, jobs) in self.jobs.take_changed() {
            let key = [&id.jobs_key()[..], &page.to_be_bytes()].concat();
            if jobs.is_empty() {
                rows.push(KeptRow { key: key.into(), value: bytes::Bytes::new() });
                continue;
            }
            let jobs = jobs.into_iter().map(|(place, job)| self.stored_job(place, &job)).collect();
            rows.push(row(key, &v1::StoredJobs { term, jobs }));
        }
        if std::mem::take(&mut self.letters.changed) {
            rows.push(row(id.letters_key(), &self.letters.to_stored(term)));
        }
        rows
    }

    /// Marks the whole state for writing, after it was loaded from another log.
    pub fn keep_all(&mut self) {
        for (lane, reading) in &mut self.lanes {
            reading.progress.keep_all();
            self.touched.insert(*lane);
        }
        self.jobs.keep_all();
        self.letters.changed = true;
    }

    /// Continues in this region, under a new term, from the rows of another region.
    pub fn take_over(&mut self, term: u64) {
        // A producer's sequences are per region, so the last batch of dead letters cannot be continued here.
        (self.term, self.letters.batch) = (term, None);
        self.keep_all();
    }

    /// Settles events and adds jobs from a backup, before any worker runs. Returns how many events are too far ahead to be settled.
    pub fn restore(&mut self, done: &[(Lane, Range<u64>)], jobs: &[(Place, v1::StoredJob)], now: Now) -> u64 {
        let mut repeated = 0;
        for (lane, offsets) in done {
            self.on_lane(*lane, |reading| {
                for offset in offsets.clone().map(Offset) {
                    if reading.progress.has_room(offset) {
                        reading.progress.settle(offset);
                    } else {
                        repeated += 1;
                    }
                }
            });
        }
        self.jobs.clock.hear(now);
        for (place, stored) in jobs {
            let mut is_in_window = false;
            self.on_lane(place.lane, |reading| is_in_window = reading.progress.has_room(place.offset));
            let mut job = Job::new(stored.key.map(KeyHash::new));
            job.again = self.is_settled(*place);
            job.tries = u16::try_from(stored.tries).unwrap_or(u16::MAX);
            let is_new = is_in_window && self.jobs.has_room() && self.jobs.get(place).is_none();
            if !is_new || !self.jobs.add(*place, job) {
                continue;
            }
            let left = Duration::from_millis(stored.until_ms.saturating_sub(now.time.0)).min(DELAYED_MOST);
            let until = self.jobs.clock.tick(now.instant + left);
            self.jobs.change(place, |job, texts| {
                job.reason = texts.note(super::shortened(&stored.reason));
                job.stand = match stored.state() {
                    State::Unspecified | State::Waiting | State::Leased => Stand::Waiting,
                    State::Delayed => Stand::Delayed { until },
                    State::Dying => Stand::Dying,
                };
            });
        }
        self.put_in_order();
        repeated
    }

    fn stored_job(&self, place: Place, job: &Job) -> v1::StoredJob {
        let letter = self.redriven_from(place);
        let (state, until, worker) = match job.stand {
            Stand::Waiting => (State::Waiting, None, Text::default()),
            Stand::Leased { worker, until } => (State::Leased, Some(until), worker),
            Stand::Overdue { worker } => (State::Leased, None, worker),
            Stand::Delayed { until } => (State::Delayed, Some(until), Text::default()),
            Stand::Dying => (State::Dying, None, Text::default()),
        };
        v1::StoredJob {
            origin: Some(place.lane.origin.into()),
            partition: place.lane.partition.0,
            offset: place.offset.0,
            state: state.into(),
            until_ms: until.map_or(0, |until| self.jobs.clock.time(until).0),
            worker: self.jobs.text(worker).to_owned(),
            tries: job.tries.into(),
            number: job.number,
            key: job.key.map(KeyHash::get),
            reason: self.jobs.text(job.reason).to_owned(),
            again: job.again,
            letter_lane: letter.map(|letter| letter.lane.into()),
            letter_offset: letter.map_or(0, |letter| letter.offset.0),
        }
    }
}

/// Rebuilds a queue from its rows. They are loaded one at a time, in key order, because a large queue does not fit into
/// memory twice.
#[derive(Debug)]
pub struct Restoring {
    queue: Queue,
    id: GroupId,
    /// The key prefixes of the queue's rows, in ascending order.
    pub keys: [Vec<u8>; 3],
    now: Now,
    /// Each lane's floor and settled chunks, buffered until all have been loaded.
    settled: BTreeMap<Lane, (u64, Vec<v1::StoredSettled>)>,
}

impl Restoring {
    pub fn new((settings, term, start): (Settings, u64, Cursor), id: &GroupId, now: Now) -> Self {
        let mut queue = Queue::new(settings, term, start);
        queue.jobs.clock.hear(now);
        let keys = [id.settled_key(), id.jobs_key(), id.letters_key()];
        Self { queue, id: id.clone(), keys, now, settled: BTreeMap::new() }
    }

    /// Returns the estimated memory use so far, in bytes.
    pub fn memory(&self) -> usize {
        self.queue.memory()
    }

    /// Loads the next row. Rows of other terms are ignored.
    pub fn take(&mut self, KeptRow { key, value }: &KeptRow) {
        let (term, [settled_key, jobs_key, letters_key]) = (self.queue.term, &self.keys);
        if let Some(rest) = key.strip_prefix(&settled_key[..]) {
            let settled = v1::StoredSettled::decode(&value[..]).ok().filter(|kept| kept.term == term);
            let (Some(settled), Some(lane)) = (settled, lane_of(&self.id, rest)) else { return };
            let (floor, chunks) = self.settled.entry(lane).or_default();
            *floor = settled.floor.max(*floor);
            chunks.push(settled);
        } else if let Some(rest) = key.strip_prefix(&jobs_key[..]) {
            self.begin_lanes();
            let jobs = v1::StoredJobs::decode(&value[..]).ok().filter(|kept| kept.term == term);
            let page = rest.first_chunk::<2>().map(|page| u16::from_be_bytes(*page));
            let (Some(jobs), Some(page)) = (jobs, page) else { return };
            jobs.jobs.iter().for_each(|stored| self.take_job(page, stored));
        } else if key[..] == letters_key[..]
            && let Ok(stored) = v1::StoredLetters::decode(&value[..])
            && stored.term == term
        {
            self.queue.letters = Letters::of_stored(&self.id, &stored);
        }
    }

    /// Returns the loaded queue. Its leases stay valid until they expire.
    pub fn finish(mut self) -> Queue {
        self.begin_lanes();
        // New lease ids must exceed those in the last batch, so that a job that fails again is not mistaken for part
        // of it.
        let buried = self.queue.letters.batch.iter().flat_map(|batch| &batch.letters);
        let last = buried.map(|(_, number)| *number).max().unwrap_or(0);
        self.queue.last = self.queue.last.max(last);
        self.queue.put_in_order();
        self.queue
    }

    fn begin_lanes(&mut self) {
        for (lane, (floor, chunks)) in std::mem::take(&mut self.settled) {
            let losses =
                chunks.iter().filter_map(|kept| kept.losses.as_ref()).max_by_key(|losses| losses.count);
            let losses = losses.map(Losses::of_stored).unwrap_or_default();
            let chunks = chunks.iter().map(|kept| (kept.chunk, &kept.settled[..]));
            let progress = Progress::restored(Offset(floor), losses, chunks);
            self.queue.settled_bytes += progress.memory();
            self.queue.lanes.insert(lane, Reading::new(progress));
        }
    }

    fn take_job(&mut self, page: u16, stored: &v1::StoredJob) {
        let Some(lane) = lane(&self.id, stored.partition, stored.origin.as_ref()) else { return };
        let place = Place { lane, offset: Offset(stored.offset) };
        self.queue.last = self.queue.last.max(stored.number);
        let reading = self.queue.lanes.get(&lane);
        // A crash may have persisted the settled bit but not the removal of the job.
        let is_settled = reading.is_some_and(|reading| reading.progress.is_settled(place.offset));
        if is_settled && !stored.again {
            return;
        }
        if let Some(lane) = stored.letter_lane.as_ref().and_then(|lane| Lane::try_from(lane).ok()) {
            self.queue.redriven_from.insert(place, Place { lane, offset: Offset(stored.letter_offset) });
        }
        let most = if stored.state() == State::Delayed { DELAYED_MOST } else { LEASED_MOST };
        let left = Duration::from_millis(stored.until_ms.saturating_sub(self.now.time.0)).min(most);
        let until = self.queue.jobs.clock.tick(self.now.instant + left);
        let mut job = Job::new(stored.key.map(KeyHash::new));
        (job.number, job.again) = (stored.number, stored.again);
        job.tries = u16::try_from(stored.tries).unwrap_or(u16::MAX);
        self.queue.jobs.restore(page, place, job, |job, texts| {
            job.reason = texts.note(&stored.reason);
            job.stand = match stored.state() {
                State::Unspecified | State::Waiting => Stand::Waiting,
                State::Leased => Stand::Leased { worker: texts.note(&stored.worker), until },
                State::Delayed => Stand::Delayed { until },
                State::Dying => Stand::Dying,
            };
        });
    }
}

impl Letters {
    fn to_stored(&self, term: u64) -> v1::StoredLetters {
        let batch = self.batch.as_ref();
        let letter = |(place, number): &(Place, u64)| v1::StoredLetter {
            origin: Some(place.lane.origin.into()),
            partition: place.lane.partition.0,
            offset: place.offset.0,
            number: *number,
        };
        let replay = |replay: &Replay| v1::StoredReplay {
            letters_end: replay.letters_end.to_bytes().into(),
            from: replay.from.to_bytes().into(),
            to: replay.to.as_ref().map(Cursor::to_bytes).unwrap_or_default().into(),
        };
        let grave = |grave: &Grave| v1::StoredGrave {
            dead: grave.dead,
            driven: grave.driven.to_bytes().into(),
            end: grave.end.to_bytes().into(),
            replays: grave.replays.iter().map(replay).collect(),
            needs_recount: grave.needs_recount,
        };
        let call = |call: &Call| v1::StoredRedrive {
            call_id: call.id.clone(),
            redriven: call.told.redriven,
            gone: call.told.gone,
            is_over: call.is_over,
        };
        v1::StoredLetters {
            term,
            graves: self.graves.values().map(grave).collect(),
            redrives: self.calls.iter().map(call).collect(),
            stream_id: batch.map_or(0, |batch| batch.stream.0),
            producer: batch.map_or(0, |batch| batch.producer.0),
            sequence: batch.map_or(0, |batch| batch.sequence.get()),
            letters: batch.map_or_else(Vec::new, |batch| batch.letters.iter().map(letter).collect()),
            ..v1::StoredLetters::default()
        }
    }

    fn of_stored(id: &GroupId, stored: &v1::StoredLetters) -> Self {
        let replay = |replay: &v1::StoredReplay| {
            Some(Replay {
                letters_end: Cursor::from_bytes(&replay.letters_end).ok()?,
                from: Cursor::from_bytes(&replay.from).ok()?,
                to: Cursor::from_bytes(&replay.to).ok(),
            })
        };
        let grave = |grave: &v1::StoredGrave| {
            let driven = Cursor::from_bytes(&grave.driven).ok()?;
            let end = Cursor::from_bytes(&grave.end).ok()?;
            let stream = driven.stream;
            let (dead, needs_recount) = (grave.dead, grave.needs_recount);
            let replays = grave.replays.iter().filter_map(replay).collect();
            Some((stream, Grave { dead, driven, end, replays, needs_recount, ..Grave::new(stream) }))
        };
        let call = |call: &v1::StoredRedrive| Call {
            id: call.call_id.clone(),
            told: Redriven { redriven: call.redriven, gone: call.gone },
            is_over: call.is_over,
        };
        let letter = |letter: &v1::StoredLetter| {
            let lane = lane(id, letter.partition, letter.origin.as_ref())?;
            Some((Place { lane, offset: Offset(letter.offset) }, letter.number))
        };
        let letters: Vec<(Place, u64)> = stored.letters.iter().filter_map(letter).collect();
        let batch = LetterBatch {
            stream: StreamId(stored.stream_id),
            producer: ProducerId(stored.producer),
            sequence: Sequence::new(stored.sequence).unwrap_or_default(),
            letters,
        };
        let mut known = Self {
            graves: stored.graves.iter().filter_map(grave).collect(),
            calls: stored.redrives.iter().map(call).collect(),
            batch: Some(batch).filter(|batch| !batch.letters.is_empty()),
            changed: false,
        };
        // Rows in the older format have one count for all streams.
        for driven in stored.driven.iter().filter_map(|bytes| Cursor::from_bytes(bytes).ok()) {
            let stream = driven.stream;
            known.grave(stream).driven = driven;
        }
        let last = known.graves.keys().next_back().copied().max(Some(StreamId(stored.stream_id)));
        if let Some(last) = last.filter(|last| stored.dead > 0 && last.0 > 0) {
            known.grave(last).dead = stored.dead;
        }
        known
    }
}

fn lane(id: &GroupId, partition: u32, origin: Option<&v1::Origin>) -> Option<Lane> {
    let origin = meridian_wire::origin(origin).ok()?;
    Some(Lane { stream: id.stream, partition: Partition(partition), origin })
}

/// Parses the lane from the key suffix of a row of settled events.
fn lane_of(id: &GroupId, rest: &[u8]) -> Option<Lane> {
    let (partition, rest) = rest.split_first_chunk::<4>()?;
    let origin = Origin::from_u32(u32::from_be_bytes(*rest.first_chunk::<4>()?));
    Some(Lane { stream: id.stream, partition: Partition(u32::from_be_bytes(*partition)), origin })
}
