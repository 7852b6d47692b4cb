//! Enforces retention and reclaims disk space: trims lanes, compacts volume files and releases them.
//!
//! The work is throttled so that it does not affect publishes, unless the disk is full. The cleaner never trusts a
//! clock that has just jumped, and never touches a file before the index is durable.

use std::collections::{BTreeMap, HashMap};
use std::thread;
use std::time::{Duration, Instant};

use meridian_storage::index::{DeadBytes, Index, IndexError};
use meridian_storage::settling::{SettleError, Settling};
use meridian_storage::{Entry, Place, WriterHandle, lower_priority};
use meridian_types::{Clock, Seq, ShardId, Timestamp};

use crate::lane_starts::{OldestEvents, drop_before};
use crate::passed_time::{PassedTime, after};
use crate::pressure::{EarlyDrop, Pressure, WhenFull};
use crate::settling_pace::SettlingPace;
use crate::{KeepingOf, ReadError, Reader};

/// A file is compacted once 1/N of its frame bytes are dead.
const DEAD_PART: u64 = 5;
/// Number of passes to wait before compacting a file that has just started to expire, unless space is low. The rest
/// usually expires too, and then need not be rewritten.
const GOES_ON: u32 = 3;
/// Bytes rewritten in one write. A publish may have to wait for that write.
const STEP_BYTES: usize = 128 * 1024;
/// Scanning all lanes uses at most 1/N of a core, unless space is low.
const LOOKING_PART: u32 = 200;
/// The delay between scans is at most this multiple of the configured interval.
const LOOKS_LEFT_OUT: u32 = 6;
/// Initial and maximum backoff for a file that cannot be compacted now. The backoff doubles after each attempt.
const LATER: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));
/// Minimum number of files to reclaim before the reserve is used. On a full disk, two files are created from the
/// reserve before any is removed, so reclaiming fewer would shrink it.
const WORTH_TWO: usize = 3;
/// Default time after which dead data is removed from the disk.
const AT_LAST: Duration = Duration::from_secs(24 * 3600);

/// Timing of retention scans and file compaction.
#[derive(Clone, Copy, Debug)]
pub struct DroppingConfig {
    /// Interval between scans of all lanes.
    pub every: Duration,
    /// Dead data is removed from the disk after this time, however small it is.
    pub at_last: Duration,
    /// How long a released file stays readable before it is removed.
    pub grace: Duration,
}

impl Default for DroppingConfig {
    fn default() -> Self {
        Self { every: Duration::from_secs(10), at_last: AT_LAST, grace: Duration::from_secs(10) }
    }
}

/// The outcome of a cleaner pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dropped {
    /// Number of events deleted.
    pub events: u64,
    /// Size of the deleted events.
    pub bytes: u64,
    /// The deleted events that were still within their retention, and were dropped to free disk space.
    pub early: Vec<EarlyDrop>,
    pub settled: u64,
}

/// Trims lanes and compacts the volume's files.
pub(crate) struct Dropping {
    pub config: DroppingConfig,
    pub reader: Reader,
    pub writer: WriterHandle,
    pub keeping: KeepingOf,
    oldest: OldestEvents,
    pressure: Pressure,
    /// Files that are compacted but not yet released, each with the last round seen in it.
    pub empty: BTreeMap<u64, u64>,
    /// Files to compact in this pass.
    due: Vec<u64>,
    /// Files that could not be compacted, each with its next retry time and current backoff.
    later: HashMap<u64, (Instant, Duration)>,
    time: PassedTime,
    pace: SettlingPace,
    now: Timestamp,
    /// Whether there may be too little space for the pending writes.
    is_room_short: bool,
    /// Whether compaction ran out of space in this pass.
    is_room_gone: bool,
}

impl Dropping {
    pub fn new(
        config: DroppingConfig,
        reader: Reader,
        writer: WriterHandle,
        keeping: KeepingOf,
        when_full: WhenFull,
    ) -> Self {
        reader.held().begin(applied(reader.index()).unwrap_or_default());
        let pressure = Pressure::new(reader.clone(), writer.clone(), keeping.clone(), when_full);
        let (oldest, empty, due, later) = Default::default();
        let (time, pace) = Default::default();
        let (now, is_room_short, is_room_gone) = (Timestamp(0), false, false);
        Self {
            config,
            reader,
            writer,
            keeping,
            oldest,
            pressure,
            empty,
            due,
            later,
            time,
            pace,
            now,
            is_room_short,
            is_room_gone,
        }
    }

    /// Trims all lanes. Returns a report, and the files to compact once the index is durable. Blocks.
    pub fn trim_all(&mut self, clock: &dyn Clock) -> Result<(Dropped, Vec<u64>), SettleError> {
        let now = self.time.now(self.reader.index(), clock.now(), Instant::now())?;
        self.now = now;
        let mut dropped = Dropped::default();
        // A process that has run out of file descriptors cannot write either, although the disk has space.
        let lacks_room = || self.writer.missing_room(self.writer.file_bytes()).is_ok_and(|room| room > 0);
        let is_full = self.writer.is_full() && lacks_room();
        self.reader.held().begin_pass(now, applied(self.reader.index())?, is_full);
        let held = self.trim(now, &mut dropped)?;
        let missing = self.pressure.missing_room(held);
        dropped.early = self.pressure.drop_oldest(missing, &mut self.oldest, now)?;
        for early in &dropped.early {
            dropped.events += early.events();
            dropped.bytes += early.bytes;
        }
        let (last, _) = self.reader.volume().end();
        let mut due = self.due_files(now, last, missing);
        if due.contains(&last) {
            // The active file can be compacted only after the writer has moved to a new one. On a full disk, do not
            // spend space on that.
            if !self.writer.is_full() {
                let _ = self.writer.release(&[], &[]);
            }
            due.retain(|file| *file != last);
        }
        (self.due, self.is_room_short, self.is_room_gone) = (due.clone(), missing > 0, false);
        self.set_pace();
        Ok((dropped, due))
    }

    /// Returns the delay before the next scan, given that the last one took `elapsed`.
    pub fn next_look(&self, took: Duration) -> Duration {
        let is_urgent = self.is_room_short || self.writer.is_full();
        let every = self.config.every;
        if is_urgent { every } else { (took * LOOKING_PART).clamp(every, every * LOOKS_LEFT_OUT) }
    }

    fn set_pace(&mut self) {
        let (volume, dead) = (self.reader.volume(), self.reader.index().dead_files());
        let (last, end) = volume.end();
        let file_bytes = self.writer.file_bytes();
        let live = |file: &u64| file_bytes.saturating_sub(dead.get(file).map_or(0, |dead| dead.bytes));
        let due = self.due.iter().map(live).sum();
        self.pace.look(Instant::now(), last * file_bytes + end, volume.stored_bytes(), due);
    }

    /// Compacts a file, or schedules a retry if that is not possible now. Blocks.
    pub fn settle(&mut self, file: u64) -> Result<Dropped, SettleError> {
        if self.is_room_gone {
            return Ok(Dropped::default());
        }
        let settled = self.store_again(file);
        if let Ok(Some(last_round)) = settled {
            self.later.remove(&file);
            self.empty.insert(file, last_round);
        } else if !self.is_room_gone {
            let (first, most) = LATER;
            let wait = self.later.get(&file).map_or(first, |(_, last)| most.min(*last * 2));
            self.later.insert(file, (Instant::now() + wait, wait));
        }
        Ok(Dropped { settled: u64::from(settled?.is_some()), ..Dropped::default() })
    }

    /// Deletes expired events from all lanes. Returns the bytes that remain in them.
    fn trim(&mut self, now: Timestamp, dropped: &mut Dropped) -> Result<u64, SettleError> {
        let mut held: u64 = 0;
        for (lane, state) in self.reader.index().all_lanes()? {
            held += state.bytes.saturating_sub(state.dropped_bytes);
            if state.start == state.end {
                continue;
            }
            let Some(keeping) = (self.keeping)(lane.stream) else { continue };
            let by_age_alone = keeping.bytes.is_none() && keeping.trimmed.is_none() && !keeping.is_deleted;
            if by_age_alone && keeping.age.is_none() {
                continue;
            }
            let received = self.oldest.known(lane, state.start).filter(|_| by_age_alone);
            if let (Some(received), Some(age)) = (received, keeping.age)
                && now < after(received, age)
            {
                continue;
            }
            let start = match keeping.start(&self.reader, lane, &state, now) {
                Ok(start) => start,
                // The lane is trimmed after it is repaired.
                Err(ReadError::Volume(error)) => {
                    tracing::debug!(%lane, %error, "cannot trim a lane until it is repaired");
                    continue;
                }
                Err(ReadError::Index(error)) => return Err(error.into()),
            };
            let trimmed = drop_before(&self.reader, lane, start, now)?;
            dropped.events += trimmed.events;
            dropped.bytes += trimmed.bytes;
            held = held.saturating_sub(trimmed.bytes);
            if by_age_alone && let Some(state) = self.reader.index().lane(lane)? {
                self.oldest.received(&self.reader, lane, state.start)?;
            }
        }
        Ok(held)
    }

    /// Returns the files to compact, ordered by most dead bytes: those with enough dead data, or with overdue dead
    /// data. If space is low, less dead data suffices until `shortfall` is covered.
    fn due_files(&self, now: Timestamp, last: u64, missing: u64) -> Vec<u64> {
        let in_the_way = self.writer.in_the_way();
        let is_put_off = |file| self.later.get(&file).is_some_and(|(at, _)| Instant::now() < *at);
        let mut dead_files = self.reader.index().dead_files();
        if let Some(in_the_way) = in_the_way.clone() {
            let files = self.reader.volume().all_files().into_iter().map(|(file, _)| file);
            for file in files.filter(|file| in_the_way.contains(file)) {
                dead_files.entry(file).or_insert(DeadBytes { bytes: 0, since: now });
            }
        }
        let mut due: Vec<(u64, DeadBytes)> = dead_files.into_iter().collect();
        due.retain(|(file, _)| !self.empty.contains_key(file) && !is_put_off(*file));
        due.sort_by_key(|(_, dead)| std::cmp::Reverse(dead.bytes));
        let (is_urgent, mut missing) = (missing > 0, missing);
        let going_since = now.0.saturating_sub(millis(self.config.every * GOES_ON));
        let goes_on = |dead: &DeadBytes| {
            !is_urgent && dead.since.0 > going_since && !self.pressure.is_dead(dead.bytes, 1)
        };
        due.retain(|(file, dead)| {
            let is_dead = if *file == last {
                // Compacting the active file also wastes its unused space.
                dead.bytes >= self.writer.file_bytes() / DEAD_PART
            } else {
                let room = self.pressure.room_of(dead.bytes);
                let makes_room = missing > 0 && room > 0;
                missing = missing.saturating_sub(room);
                makes_room || (self.pressure.is_dead(dead.bytes, DEAD_PART) && !goes_on(dead))
            };
            is_dead || self.is_overdue(dead) || in_the_way.as_ref().is_some_and(|files| files.contains(file))
        });
        due.into_iter().map(|(file, _)| file).collect()
    }

    /// Returns whether the live data of the first due files fits in one file, which may then be allocated from the
    /// reserve.
    fn is_worth_lending(&self) -> bool {
        let settled = self.due.iter().filter_map(|file| self.settling(*file).ok().flatten());
        let live: Vec<u64> = settled.take(WORTH_TWO).map(|settling| settling.live_bytes()).collect();
        live.len() == WORTH_TWO && live.iter().sum::<u64>() <= self.writer.file_bytes()
    }

    /// Returns whether the dead data is older than `max_dead_age`.
    fn is_overdue(&self, dead: &DeadBytes) -> bool {
        self.now.0 >= dead.since.0.saturating_add(millis(self.config.at_last))
    }

    /// Plans what to do with each frame of a file. Returns `None` if the file cannot be compacted now.
    fn settling(&self, file: u64) -> Result<Option<Settling>, SettleError> {
        let (index, volume) = (self.reader.index(), self.reader.volume());
        let Ok(Some(scanned)) = volume.scan(file) else { return Ok(None) };
        Settling::of(&scanned, &self.writer.ends(), index, volume)
    }

    /// Rewrites the live frames of a file. Returns the last round seen in the file, or `None` if it cannot be compacted
    /// now.
    fn store_again(&mut self, file: u64) -> Result<Option<u64>, SettleError> {
        let (index, volume) = (self.reader.index(), self.reader.volume());
        // Scanning the file is CPU-intensive, so run it at low priority.
        let looked = thread::scope(|scope| {
            let looking = scope.spawn(|| {
                lower_priority();
                self.settling(file)
            });
            looking.join()
        });
        let Some(mut settling) = looked.unwrap_or(Ok(None))? else { return Ok(None) };
        while let Some(mut step) = settling.next(volume, STEP_BYTES)? {
            let begun = Instant::now();
            let entries = std::mem::take(&mut step.entries);
            let bytes = entries.iter().map(Entry::encoded_len).sum();
            let Some(places) = self.write_first(&entries) else {
                self.is_room_gone = self.is_room_short || self.writer.is_full();
                return Ok(None);
            };
            index.settle(step.shard, &step.settled(&places), self.now)?;
            if !self.writer.is_full() {
                thread::sleep(self.pace.rest(bytes, begun.elapsed(), self.is_room_short));
            }
        }
        Ok(Some(settling.last_round()))
    }

    /// Writes entries ahead of all others, which may be waiting for space. Uses a file from the reserve if that is
    /// necessary and worthwhile.
    ///
    /// Returns their locations, or `None` if there is no space. The entries are never queued, because a late write
    /// could undo a newer compaction of the same frames.
    fn write_first(&self, entries: &[Entry]) -> Option<Vec<Option<Place>>> {
        // The error can be ignored: the volume writer hits the same disk failure and ends the process.
        match self.writer.write_beside(entries, false).ok()? {
            None if self.is_worth_lending() => self.writer.write_beside(entries, true).ok()?,
            written => written,
        }
    }

    /// Returns whether enough files are compacted to release them. Releasing creates a new file, so a single one frees
    /// no space.
    pub fn is_worth_releasing(&self) -> bool {
        let dead = self.reader.index().dead_files();
        let is_overdue = |file| dead.get(file).is_none_or(|dead| self.is_overdue(dead));
        self.empty.len() > 1 || (!self.writer.is_full() && self.empty.keys().any(is_overdue))
    }

    /// Releases the compacted files, and returns those that may be removed. The index must have been flushed since they
    /// were compacted.
    pub fn release(&mut self) -> Vec<u64> {
        let files: Vec<(u64, u64)> = self.empty.iter().map(|(file, last)| (*file, *last)).collect();
        let applied = applied(self.reader.index()).unwrap_or_default();
        // The error can be ignored: the volume writer hits the same disk failure and ends the process.
        let gone = self.writer.release(&files, &applied).ok().flatten().unwrap_or_default();
        gone.iter().for_each(|file| _ = self.empty.remove(file));
        gone
    }

    /// Removes files that no longer have readers.
    pub fn remove(&self, files: &[u64]) -> Result<(), IndexError> {
        for &file in files {
            if let Err(error) = self.writer.remove(self.reader.volume(), file) {
                tracing::warn!(file, %error, "failed to delete a volume file; will retry at the next start");
            }
            self.reader.index().forget_file(file)?;
        }
        Ok(())
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the applied mark of each shard.
fn applied(index: &Index) -> Result<Vec<(ShardId, Seq)>, IndexError> {
    Ok(index.shards()?.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect())
}
