//! Measures the space shortfall on a nearly full disk and, if configured, deletes the oldest events early.
//!
//! Only streams with a retention limit lose events, and never events that another region has not yet mirrored.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use meridian_storage::WriterHandle;
use meridian_storage::index::IndexError;
use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};

use crate::lane_starts::{OldestEvents, drop_before};
use crate::{KeepingOf, ReadByAll, Reader};

/// Minimum free space, in volume files, so that compaction has space to rewrite live frames.
const FILES: u64 = 4;
/// Headroom for new writes is at most 1/N of the stored bytes.
const MOST_PART: u64 = 4;
/// A file is not worth compacting if less than 1/N of its frame bytes are dead.
const LEAST_PART: u64 = 20;
/// A lane loses 1/N of a file at a time. Then the lane with the oldest events is chosen again.
const PORTIONS: u64 = 64;
/// Maximum number of frames deleted from a lane at a time.
const ROWS: usize = 1024;

/// The action to take when the disk is full.
#[derive(Clone, Default)]
pub enum WhenFull {
    /// Reject publishes until space is available.
    #[default]
    Refuse,
    /// Delete the oldest events of streams with a retention limit, provided that all other regions have mirrored them.
    DropOldest(ReadByAll),
}

/// A range of events that was deleted before its retention expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EarlyDrop {
    pub lane: Lane,
    /// The offset of the first deleted event.
    pub first: Offset,
    /// The offset after the last deleted event.
    pub next: Offset,
    /// The time at which the bus received the first event.
    pub oldest: Timestamp,
    /// The time at which the bus received the last event.
    pub newest: Timestamp,
    /// Size of the deleted events.
    pub bytes: u64,
}

impl EarlyDrop {
    /// Returns the number of deleted events.
    pub fn events(&self) -> u64 {
        self.next.0.saturating_sub(self.first.0)
    }
}

/// Tracks free disk space and applies the [`DiskFullPolicy`].
pub(crate) struct Pressure {
    reader: Reader,
    writer: WriterHandle,
    keeping: KeepingOf,
    when_full: WhenFull,
    /// Total bytes ever written to the volume, as of the last check.
    written: Option<u64>,
    /// Bytes retained by all lanes.
    held: u64,
    /// Estimated frame bytes in one file. The rest is round padding, which dominates if events arrive one at a time.
    frames_in_file: u64,
    /// Whether the last pass could not delete enough events early.
    is_stuck: bool,
}

impl Pressure {
    pub fn new(reader: Reader, writer: WriterHandle, keeping: KeepingOf, when_full: WhenFull) -> Self {
        let frames_in_file = writer.file_bytes();
        Self { reader, writer, keeping, when_full, written: None, held: 0, frames_in_file, is_stuck: false }
    }

    /// Returns how many more bytes should be free. `live_bytes` is the total that all lanes retain.
    pub fn missing_room(&mut self, held: u64) -> u64 {
        let (file_bytes, volume) = (self.writer.file_bytes(), self.reader.volume());
        let dead: u64 = self.reader.index().dead_files().into_values().map(|dead| dead.bytes).sum();
        self.held = held;
        self.frames_in_file = part(file_bytes, held.saturating_add(dead), volume.stored_bytes());
        let (last, end) = volume.end();
        let written = last * file_bytes + end;
        let since_last = written.saturating_sub(self.written.replace(written).unwrap_or(written));
        // A disk error is ignored here, because the volume writer reports it.
        self.writer.missing_room(room_to_keep(file_bytes, since_last, volume.stored_bytes())).unwrap_or(0)
    }

    /// Returns whether `bytes` is at least 1/`divisor` of a file's frame bytes.
    pub fn is_dead(&self, bytes: u64, parts: u64) -> bool {
        bytes >= self.frames_in_file / parts
    }

    /// Returns the space freed by compacting a file with `dead` dead bytes, or 0 if that is not worthwhile.
    pub fn room_of(&self, dead: u64) -> u64 {
        let live = self.frames_in_file.saturating_sub(dead);
        if self.is_dead(dead, LEAST_PART) { self.writer.file_bytes() - live } else { 0 }
    }

    /// Deletes the oldest events until compaction can cover `shortfall`, if the policy allows it.
    pub fn drop_oldest(
        &mut self,
        missing: u64,
        oldest: &mut OldestEvents,
        now: Timestamp,
    ) -> Result<Vec<EarlyDrop>, IndexError> {
        let (mut dropped, mut bytes, mut events) = (Vec::new(), 0, 0);
        let WhenFull::DropOldest(read_by_all) = self.when_full.clone() else { return Ok(dropped) };
        // Count the space that is about to be reclaimed, or too much would be deleted. The active file frees none.
        let (last, _) = self.reader.volume().end();
        let dead_files = self.reader.index().dead_files().into_iter().filter(|(file, _)| *file != last);
        let coming = dead_files.map(|(_, dead)| self.room_of(dead.bytes)).sum();
        let wanted = part(missing.saturating_sub(coming), self.frames_in_file, self.writer.file_bytes());
        if wanted == 0 {
            self.is_stuck = false;
            return Ok(dropped);
        }
        let mut lanes = self.lanes_with_retention(oldest)?;
        while bytes < wanted
            && let Some(Reverse((received, lane, start, shard))) = lanes.pop()
        {
            let read = read_by_all(shard).unwrap_or(Seq(u64::MAX));
            let Some((before, last)) = self.portion(lane, start, read)? else { continue };
            // A damaged frame is deleted too.
            let newest =
                self.reader.header(shard, last).ok().flatten().map_or(now, |header| header.hlc.time());
            let gone = drop_before(&self.reader, lane, before, now)?;
            (bytes, events) = (bytes + gone.bytes, events + gone.events);
            dropped.push(EarlyDrop {
                lane,
                first: start,
                next: before,
                oldest: received,
                newest,
                bytes: gone.bytes,
            });
            if let Some(received) = oldest.received(&self.reader, lane, before)? {
                lanes.push(Reverse((received, lane, before, shard)));
            }
        }
        if events > 0 {
            tracing::warn!(
                events,
                bytes,
                "the disk is nearly full: deleted the oldest events before their retention expired"
            );
        }
        let was_stuck = std::mem::replace(&mut self.is_stuck, bytes < wanted);
        if self.is_stuck && !was_stuck {
            tracing::warn!(
                missing = wanted - bytes,
                "the disk is nearly full, and no more events can be deleted early. Each remaining event \
                 either has no retention limit or is not yet mirrored to other regions"
            );
        }
        Ok(dropped)
    }

    /// Returns the lanes that may lose events, oldest first. Empty if they are too small to free any space.
    fn lanes_with_retention(&self, oldest: &mut OldestEvents) -> Result<OldestFirst, IndexError> {
        let (mut lanes, mut held) = (OldestFirst::new(), 0);
        for (lane, state) in self.reader.index().all_lanes()? {
            let keeping = if state.start < state.end { (self.keeping)(lane.stream) } else { None };
            if keeping.is_some_and(|keeping| keeping.age.is_some() || keeping.bytes.is_some())
                && let Some(received) = oldest.received(&self.reader, lane, state.start)?
            {
                held += state.bytes.saturating_sub(state.dropped_bytes);
                lanes.push(Reverse((received, lane, state.start, state.shard)));
            }
        }
        let makes_room = held >= self.held / LEAST_PART;
        Ok(if makes_room { lanes } else { OldestFirst::new() })
    }

    /// Returns a lane's start offset after deleting one chunk of mirrored frames, and the seq of the chunk's last
    /// frame. `None` if none of its frames are mirrored.
    fn portion(&self, lane: Lane, start: Offset, read: Seq) -> Result<Option<(Offset, Seq)>, IndexError> {
        let most = self.writer.file_bytes() / PORTIONS;
        let (mut before, mut bytes) = (None, 0);
        for frame in self.reader.index().read_lane(lane, start, ROWS)? {
            if frame.seq > read || bytes >= most {
                break;
            }
            (before, bytes) = (Some((frame.next_offset(), frame.seq)), bytes + u64::from(frame.place.len));
        }
        Ok(before)
    }
}

/// Min-heap of lanes by the receive time of their first event, with each lane's start offset and shard.
type OldestFirst = BinaryHeap<Reverse<(Timestamp, Lane, Offset, ShardId)>>;

/// Returns `value * numerator / denominator`, capped at `value`.
fn part(of: u64, one: u64, other: u64) -> u64 {
    let part = u128::from(of) * u128::from(one) / u128::from(other.max(1));
    if one < other { u64::try_from(part).unwrap_or(of) } else { of }
}

/// Returns the free space to maintain: twice the bytes written since the last pass, because deleted data frees its
/// space only by the next pass.
fn room_to_keep(file_bytes: u64, since_last: u64, stored: u64) -> u64 {
    since_last.saturating_mul(2).min(stored / MOST_PART).max(FILES * file_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_kept_for_what_comes() {
        assert_eq!(room_to_keep(64, 0, 100_000), 256, "an idle node");
        assert_eq!(room_to_keep(64, 1_000, 100_000), 2_000);
        assert_eq!(room_to_keep(64, 90_000, 100_000), 25_000, "not for all that is there");
        assert_eq!(room_to_keep(64, 1_000, 0), 256, "a new one");
    }

    #[test]
    fn a_part_is_never_more_than_the_whole() {
        assert_eq!((part(60, 1, 3), part(60, 3, 1), part(60, 0, 0)), (20, 60, 60));
        assert_eq!(part(u64::MAX, u64::MAX - 1, u64::MAX), u64::MAX - 1);
    }
}
