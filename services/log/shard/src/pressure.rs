//! Keeps room on a disk that is nearly full: where that was chosen, the oldest events of all streams with a retention go early, the oldest first.
//!
//! In: how much the disk has left, what was written since the last look, and how far other regions have read. Out: how much room is missing, and
//! lanes that begin later. Must never drop events of a stream that is kept for ever, or what another region still has to read.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use meridian_storage::WriterHandle;
use meridian_storage::index::IndexError;
use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};

use crate::lane_starts::{OldestEvents, drop_before};
use crate::{KeepingOf, ReadByAll, Reader};

/// Room is kept for so many files at least, so that there is some to store again what lives in others.
const FILES: u64 = 4;
/// Never for more than this part of what is stored.
const MOST_PART: u64 = 4;
/// A file of whose frames less than this part is dead gives back too little for what it takes to settle it.
const LEAST_PART: u64 = 20;
/// A lane loses this part of a file at once, before it is looked again which one has the oldest events.
const PORTIONS: u64 = 64;
/// Frames that are looked at for that.
const ROWS: usize = 1024;

/// What happens when the disk is full.
#[derive(Clone, Default)]
pub enum WhenFull {
    /// Publishing is refused until there is room again.
    #[default]
    Refuse,
    /// The oldest events of streams with a retention go early, as far as other regions have read them.
    DropOldest(ReadByAll),
}

/// Events that went before their retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EarlyDrop {
    /// Of which lane.
    pub lane: Lane,
    /// The first of them.
    pub first: Offset,
    /// The offset after the last.
    pub next: Offset,
    /// When the bus received the first,
    pub oldest: Timestamp,
    /// and the last.
    pub newest: Timestamp,
    /// Their bytes.
    pub bytes: u64,
}

impl EarlyDrop {
    /// How many they are.
    pub fn events(&self) -> u64 {
        self.next.0.saturating_sub(self.first.0)
    }
}

/// See the module.
pub(crate) struct Pressure {
    reader: Reader,
    writer: WriterHandle,
    keeping: KeepingOf,
    when_full: WhenFull,
    /// How far the volume was written at the last look, over all files that it has ever had.
    written: Option<u64>,
    /// What all lanes hold.
    held: u64,
    /// So much of a file is frames. The rest fills up rounds: nearly all of it, where events come one by one.
    frames_in_file: u64,
    /// Nothing more could go early at the last look.
    is_stuck: bool,
}

impl Pressure {
    pub fn new(reader: Reader, writer: WriterHandle, keeping: KeepingOf, when_full: WhenFull) -> Self {
        let frames_in_file = writer.file_bytes();
        Self { reader, writer, keeping, when_full, written: None, held: 0, frames_in_file, is_stuck: false }
    }

    /// Looks how much room is missing, in bytes. `held`: by all lanes.
    pub fn missing_room(&mut self, held: u64) -> u64 {
        let (file_bytes, volume) = (self.writer.file_bytes(), self.reader.volume());
        let dead: u64 = self.reader.index().dead_files().into_values().map(|dead| dead.bytes).sum();
        self.held = held;
        self.frames_in_file = part(file_bytes, held.saturating_add(dead), volume.stored_bytes());
        let (last, end) = volume.end();
        let written = last * file_bytes + end;
        let since_last = written.saturating_sub(self.written.replace(written).unwrap_or(written));
        // Whoever writes the volume meets what is wrong with the disk.
        self.writer.missing_room(room_to_keep(file_bytes, since_last, volume.stored_bytes())).unwrap_or(0)
    }

    /// Whether so many dead bytes are one part in so many of a file's frames.
    pub fn is_dead(&self, bytes: u64, parts: u64) -> bool {
        bytes >= self.frames_in_file / parts
    }

    /// What a file gives back, with so many dead bytes. 0: too little.
    pub fn room_of(&self, dead: u64) -> u64 {
        let live = self.frames_in_file.saturating_sub(dead);
        if self.is_dead(dead, LEAST_PART) { self.writer.file_bytes() - live } else { 0 }
    }

    /// Drops the oldest events until so much room is about to come, if that was chosen.
    pub fn drop_oldest(
        &mut self,
        missing: u64,
        oldest: &mut OldestEvents,
        now: Timestamp,
    ) -> Result<Vec<EarlyDrop>, IndexError> {
        let (mut dropped, mut bytes, mut events) = (Vec::new(), 0, 0);
        let WhenFull::DropOldest(read_by_all) = self.when_full.clone() else { return Ok(dropped) };
        // Or more would go before the room of what went is free. The file that is written to gives none back.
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
            // A frame that is damaged goes all the same.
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

    /// Those that may lose events, the one with the oldest first. None, where they hold so little that all of it would make no room.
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

    /// Where a lane begins once it has lost a portion of what others have read, and the last frame of that; none: they have read nothing of it.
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

/// Lanes by when their first event was received, with where they begin and the shard that they live in.
type OldestFirst = BinaryHeap<Reverse<(Timestamp, Lane, Offset, ShardId)>>;

/// So much of a number as one is of another, but no more than all of it.
fn part(of: u64, one: u64, other: u64) -> u64 {
    let part = u128::from(of) * u128::from(one) / u128::from(other.max(1));
    if one < other { u64::try_from(part).unwrap_or(of) } else { of }
}

/// Room for twice what came since the last look: what is dropped now gives its room back until the next one.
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
