//! Tracks a work queue's progress in one lane. All events below an offset called the *floor* are settled. Settled
//! events above the floor are tracked individually.
//!
//! The shard's log stores the settled events above the floor as bitmaps of [`EVENTS_PER_BITMAP_CHUNK`] events each, in a ring
//! of [`MAX_BITMAP_CHUNKS_PER_LANE`] rows. The ring's size limits how far workers can get ahead of the lane's oldest unsettled
//! event. Each era has its own ring.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::Offset;

use super::losses::{LossCertainty, LostEvents};

/// Number of events covered by one chunk: a bitmap of settled events, stored as one row.
pub const EVENTS_PER_BITMAP_CHUNK: u64 = 4096;
/// Maximum number of stored rows per lane for the bitmap of settled events. Each row holds one chunk, and the rows are
/// reused as a ring.
pub const MAX_BITMAP_CHUNKS_PER_LANE: u64 = 256;
const WORDS_PER_BITMAP_CHUNK: usize = EVENTS_PER_BITMAP_CHUNK as usize / 64;

/// Estimated memory per bitmap chunk, including its map entry.
const BITMAP_CHUNK_MEMORY_BYTES: usize = WORDS_PER_BITMAP_CHUNK * 8 + 48;
const MEMORY_BYTES_PER_SKIPPED_RANGE: usize = 56;

type SettledBitmap = Box<[u64; WORDS_PER_BITMAP_CHUNK]>;

/// A range of offsets that has no events for workers to process, because the offsets were skipped or their events were
/// lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SkippedRange {
    end_offset: u64,
    is_lost: bool,
}

/// Tracks which events of one lane are settled, meaning that the queue has finished with them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneProgress {
    first_unsettled_offset: Offset,
    /// Bitmaps of settled (finished) events by chunk number, starting at the chunk that contains `first_unsettled_offset`.
    settled_bitmap_chunks: BTreeMap<u64, SettledBitmap>,
    /// Number of set bits in `settled_bitmap_chunks`.
    settled_bit_count: u64,
    /// Disjoint ranges of skipped or lost offsets above `first_unsettled_offset`, keyed by first offset. Not stored, because
    /// rereading the lane finds them again.
    skipped_ranges: BTreeMap<u64, SkippedRange>,
    /// Number of lost offsets in `skipped_ranges`. A lost offset is added to `losses` only once all earlier offsets are
    /// settled.
    unrecorded_lost_count: u64,
    losses: LostEvents,
    /// The numbers of the bitmap chunks that have changed and must be written to the shard's log.
    dirty_bitmap_chunks: BTreeSet<u64>,
}

impl LaneProgress {
    /// Creates a state in which exactly the offsets below `first_unsettled_offset` are settled.
    pub fn new(first_unsettled_offset: Offset) -> Self {
        Self { first_unsettled_offset, ..Self::default() }
    }

    /// Restores the state from stored chunks, as returned by [`LaneProgress::take_dirty_bitmap_chunks`].
    pub fn from_stored_chunks<'a>(
        floor: Offset,
        losses: LostEvents,
        chunks: impl Iterator<Item = (u64, &'a [u8])>,
    ) -> Self {
        let mut progress = Self { losses, ..Self::new(floor) };
        for (chunk, bytes) in chunks.filter(|(chunk, _)| *chunk >= floor.0 / EVENTS_PER_BITMAP_CHUNK) {
            let mut bits = Box::new([0; WORDS_PER_BITMAP_CHUNK]);
            for (index, byte) in bytes.iter().take(WORDS_PER_BITMAP_CHUNK * 8).enumerate() {
                bits[index / 8] |= u64::from(*byte) << (index % 8 * 8);
            }
            progress.settled_bit_count += count_ones(&bits[..]);
            progress.settled_bitmap_chunks.insert(chunk, bits);
        }
        progress.advance_first_unsettled_offset();
        progress
    }

    /// Returns the offset below which all events are settled.
    pub fn first_unsettled_offset(&self) -> Offset {
        self.first_unsettled_offset
    }

    /// Whether the offset is close enough to the lane's oldest unsettled event to be settled out of order.
    pub fn is_in_bitmap_range(&self, offset: Offset) -> bool {
        if offset.era() > self.first_unsettled_offset.era() {
            // The ring of a later era starts at the end of the hole before it, which a restored queue has not read yet.
            let hole = self.skipped_range_at(Offset::ZERO.advanced_to_era(offset.era()).0 - 1);
            let start = hole
                .map_or(self.first_unsettled_offset.advanced_to_era(offset.era()).0, |hole| hole.end_offset);
            let first_chunk = start / EVENTS_PER_BITMAP_CHUNK;
            return (first_chunk..first_chunk + MAX_BITMAP_CHUNKS_PER_LANE)
                .contains(&(offset.0 / EVENTS_PER_BITMAP_CHUNK));
        }
        offset.0 / EVENTS_PER_BITMAP_CHUNK
            < self.first_unsettled_offset.0 / EVENTS_PER_BITMAP_CHUNK + MAX_BITMAP_CHUNKS_PER_LANE
    }

    pub fn is_settled(&self, offset: Offset) -> bool {
        offset < self.first_unsettled_offset
            || self.has_settled_bit(offset.0)
            || self.skipped_range_at(offset.0).is_some()
    }

    fn has_settled_bit(&self, offset: u64) -> bool {
        let bit_index = (offset % EVENTS_PER_BITMAP_CHUNK) as usize;
        self.settled_bitmap_chunks
            .get(&(offset / EVENTS_PER_BITMAP_CHUNK))
            .is_some_and(|bits| bits[bit_index / 64] >> (bit_index % 64) & 1 == 1)
    }

    fn skipped_range_at(&self, offset: u64) -> Option<SkippedRange> {
        self.skipped_ranges
            .range(..=offset)
            .next_back()
            .map(|(_, skipped)| *skipped)
            .filter(|skipped| skipped.end_offset > offset)
    }

    /// Marks an event as permanently settled.
    pub fn settle(&mut self, offset: Offset) {
        if self.is_settled(offset) {
            return;
        }
        let (chunk, bit) =
            (offset.0 / EVENTS_PER_BITMAP_CHUNK, (offset.0 % EVENTS_PER_BITMAP_CHUNK) as usize);
        let settled_bitmap =
            self.settled_bitmap_chunks.entry(chunk).or_insert_with(|| Box::new([0; WORDS_PER_BITMAP_CHUNK]));
        settled_bitmap[bit / 64] |= 1 << (bit % 64);
        self.settled_bit_count += 1;
        self.dirty_bitmap_chunks.insert(chunk);
        self.advance_first_unsettled_offset();
    }

    /// Skips the offsets in `first..next`, which hold no events for workers.
    pub fn mark_skipped(&mut self, first: Offset, next: Offset) {
        self.add_skipped_range(first, next, false);
    }

    /// Records that the events in `first..next` were deleted. Any of these events that the queue had not finished with
    /// (settled) count as lost.
    pub fn mark_lost(&mut self, first: Offset, next: Offset) {
        self.add_skipped_range(first, next, true);
    }

    /// Records the loss of a scheduled or redriven event, which the lane already counts as settled.
    pub fn mark_settled_event_lost(&mut self, offset: Offset) {
        self.losses.add(offset.0, offset.0 + 1);
        self.dirty_bitmap_chunks.insert(self.first_unsettled_offset.0 / EVENTS_PER_BITMAP_CHUNK);
    }

    fn add_skipped_range(&mut self, first: Offset, end_offset: Offset, is_lost: bool) {
        if first >= end_offset {
            return;
        }
        let previous_settled_below = self.first_unsettled_offset;
        for (first, end_offset) in self.unsettled_ranges(first, end_offset) {
            self.skipped_ranges.insert(first, SkippedRange { end_offset, is_lost });
            self.unrecorded_lost_count +=
                if is_lost { Offset(end_offset).count_since(Offset(first)) } else { 0 };
        }
        self.advance_first_unsettled_offset();
        if self.first_unsettled_offset > previous_settled_below {
            self.dirty_bitmap_chunks.insert(self.first_unsettled_offset.0 / EVENTS_PER_BITMAP_CHUNK);
        }
    }

    /// Returns the ranges of unsettled offsets in `first..next`.
    pub fn unsettled_ranges(&self, first: Offset, next: Offset) -> Vec<(u64, u64)> {
        let (mut offset, mut unsettled_runs) =
            (first.max(self.first_unsettled_offset).0, Vec::<(u64, u64)>::new());
        while offset < next.0 {
            if let Some(skipped) = self.skipped_range_at(offset) {
                offset = skipped.end_offset;
                continue;
            }
            let next_skipped_offset =
                self.skipped_ranges.range(offset..).next().map_or(next.0, |(first, _)| next.0.min(*first));
            let run_end = match self.settled_bitmap_chunks.range(offset / EVENTS_PER_BITMAP_CHUNK..).next() {
                Some((chunk, _)) => {
                    (chunk * EVENTS_PER_BITMAP_CHUNK).max(offset + 1).min(next_skipped_offset)
                }
                None => next_skipped_offset,
            };
            match unsettled_runs.last_mut() {
                _ if self.has_settled_bit(offset) => {}
                Some(last) if last.1 == offset => last.1 = run_end,
                _ => unsettled_runs.push((offset, run_end)),
            }
            offset = run_end;
        }
        unsettled_runs
    }

    pub fn lost_count(&self) -> u64 {
        self.losses.count() + self.unrecorded_lost_count
    }

    /// Checks whether the event at `offset` was lost: deleted before a worker handled it. Returns `None` if it was not
    /// lost, and otherwise whether the loss is certain or only possible.
    pub fn loss_at(&self, offset: Offset) -> Option<LossCertainty> {
        let pending_loss = self.skipped_range_at(offset.0).filter(|skipped| skipped.is_lost);
        pending_loss.map(|_| LossCertainty::Certain).or_else(|| self.losses.loss_at(offset.0))
    }

    /// Returns the lane's lost events, as they are persisted in the shard's log. Losses after the lane's oldest
    /// unfinished event are not included.
    pub fn losses(&self) -> &LostEvents {
        &self.losses
    }

    /// Returns the number of settled (finished) events at or above `first_offset`, counting only those after the lane's
    /// oldest unsettled event.
    pub fn settled_count_from(&self, first_offset: Offset) -> u64 {
        let first_offset = first_offset.max(self.first_unsettled_offset).0;
        let (chunk, bit) =
            (first_offset / EVENTS_PER_BITMAP_CHUNK, (first_offset % EVENTS_PER_BITMAP_CHUNK) as usize);
        let settled_in_earlier_chunks: u64 =
            self.settled_bitmap_chunks.range(..chunk).map(|(_, bits)| count_ones(&bits[..])).sum();
        let settled_in_same_chunk = self.settled_bitmap_chunks.get(&chunk).map_or(0, |bits| {
            let (words, rest) = (bit / 64, bit % 64);
            count_ones(&bits[..words]) + count_ones(&[bits[words] & !(u64::MAX << rest)])
        });
        self.settled_bit_count - settled_in_earlier_chunks - settled_in_same_chunk
    }

    /// Returns the estimated memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.settled_bitmap_chunks.len() * BITMAP_CHUNK_MEMORY_BYTES
            + self.skipped_ranges.len() * MEMORY_BYTES_PER_SKIPPED_RANGE
            + self.losses.memory_bytes()
    }

    /// Whether [`LaneProgress::take_dirty_bitmap_chunks`] has anything to return.
    pub fn is_dirty(&self) -> bool {
        !self.dirty_bitmap_chunks.is_empty()
    }

    /// Returns the bitmaps of the chunks that have changed since the last call, without trailing zero bytes.
    pub fn take_dirty_bitmap_chunks(&mut self) -> Vec<(u64, Vec<u8>)> {
        let chunk_bytes = |chunk: u64| {
            let chunk_bitmap = self.settled_bitmap_chunks.get(&chunk);
            let mut bytes: Vec<u8> = chunk_bitmap
                .into_iter()
                .flat_map(|chunk_bitmap| chunk_bitmap.iter())
                .flat_map(|word| word.to_le_bytes())
                .collect();
            bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
            bytes
        };
        std::mem::take(&mut self.dirty_bitmap_chunks)
            .into_iter()
            .map(|chunk| (chunk, chunk_bytes(chunk)))
            .collect()
    }

    /// Marks all chunks for writing to the log.
    pub fn mark_all_dirty(&mut self) {
        self.dirty_bitmap_chunks.insert(self.first_unsettled_offset.0 / EVENTS_PER_BITMAP_CHUNK);
        self.dirty_bitmap_chunks.extend(self.settled_bitmap_chunks.keys());
    }

    fn advance_first_unsettled_offset(&mut self) {
        loop {
            let floor = self.first_unsettled_offset.0;
            if let Some(SkippedRange { end_offset, is_lost }) = self.skipped_ranges.remove(&floor) {
                self.first_unsettled_offset = Offset(end_offset);
                if is_lost {
                    self.unrecorded_lost_count -= Offset(end_offset).count_since(Offset(floor));
                    self.losses.add(floor, end_offset);
                }
                continue;
            }
            let (chunk, bit) = (floor / EVENTS_PER_BITMAP_CHUNK, (floor % EVENTS_PER_BITMAP_CHUNK) as usize);
            let unset_bit =
                self.settled_bitmap_chunks.get(&chunk).map_or(bit, |bits| first_unset_bit(bits, bit));
            if unset_bit == bit {
                break;
            }
            self.first_unsettled_offset = Offset(chunk * EVENTS_PER_BITMAP_CHUNK + unset_bit as u64);
        }
        let first_unsettled_chunk = self.first_unsettled_offset.0 / EVENTS_PER_BITMAP_CHUNK;
        while let Some(entry) =
            self.settled_bitmap_chunks.first_entry().filter(|entry| *entry.key() < first_unsettled_chunk)
        {
            self.settled_bit_count -= count_ones(&entry.remove()[..]);
        }
    }
}

/// Returns the end of the key of a chunk's row: its place in the ring, and its era unless that is 0.
pub fn chunk_row_key(chunk: u64) -> Vec<u8> {
    let mut key = vec![(chunk % MAX_BITMAP_CHUNKS_PER_LANE) as u8];
    let era = Offset(chunk * EVENTS_PER_BITMAP_CHUNK).era();
    if era > 0 {
        key.extend_from_slice(&era.to_be_bytes());
    }
    key
}

fn count_ones(words: &[u64]) -> u64 {
    words.iter().map(|word| u64::from(word.count_ones())).sum()
}

/// Returns the index of the first zero bit at or after `from`, or [`EVENTS_PER_BITMAP_CHUNK`] if there is none.
fn first_unset_bit(bits: &[u64; WORDS_PER_BITMAP_CHUNK], from: usize) -> usize {
    let mut word_index = from / 64;
    let mut unset_bits = !bits[word_index] & (u64::MAX << (from % 64));
    while unset_bits == 0 {
        word_index += 1;
        if word_index == WORDS_PER_BITMAP_CHUNK {
            return EVENTS_PER_BITMAP_CHUNK as usize;
        }
        unset_bits = !bits[word_index];
    }
    word_index * 64 + unset_bits.trailing_zeros() as usize
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn progress_with_settled(from: u64, offsets: impl IntoIterator<Item = u64>) -> LaneProgress {
        let mut progress = LaneProgress::new(Offset(from));
        offsets.into_iter().for_each(|offset| progress.settle(Offset(offset)));
        progress
    }

    #[test]
    fn floor_advances_over_settled_offsets() {
        let mut progress = progress_with_settled(10, [11, 12, 14]);
        assert_eq!(
            (progress.first_unsettled_offset(), progress.settled_count_from(Offset::ZERO)),
            (Offset(10), 3)
        );
        progress.settle(Offset(10));
        assert_eq!(
            (progress.first_unsettled_offset(), progress.settled_count_from(Offset::ZERO)),
            (Offset(13), 1)
        );
        assert!(progress.is_settled(Offset(14)) && !progress.is_settled(Offset(13)));
        let fully_settled_progress = progress_with_settled(0, (1..3 * EVENTS_PER_BITMAP_CHUNK).chain([0]));
        assert_eq!(
            (
                fully_settled_progress.first_unsettled_offset(),
                fully_settled_progress.settled_count_from(Offset::ZERO)
            ),
            (Offset(3 * EVENTS_PER_BITMAP_CHUNK), 0)
        );
        assert!(
            fully_settled_progress.settled_bitmap_chunks.is_empty(),
            "what is behind the floor takes no memory"
        );
    }

    #[test]
    fn settled_below_advances_over_skipped_ranges() {
        let mut progress = progress_with_settled(5, [5]);
        progress.mark_skipped(Offset(8), Offset(1_000_000));
        assert!(progress.is_settled(Offset(8)) && !progress.is_settled(Offset(1_000_000)));
        assert_eq!(progress.first_unsettled_offset(), Offset(6));
        progress.settle(Offset(7));
        progress.settle(Offset(6));
        assert_eq!(progress.first_unsettled_offset(), Offset(1_000_000));
    }

    #[test]
    fn limits_how_far_past_oldest_unsettled_event_offsets_can_settle() {
        let progress = LaneProgress::new(Offset(EVENTS_PER_BITMAP_CHUNK + 5));
        assert!(
            progress
                .is_in_bitmap_range(Offset((MAX_BITMAP_CHUNKS_PER_LANE + 1) * EVENTS_PER_BITMAP_CHUNK - 1))
        );
        assert!(
            !progress.is_in_bitmap_range(Offset((MAX_BITMAP_CHUNKS_PER_LANE + 1) * EVENTS_PER_BITMAP_CHUNK)),
            "its row is that of the floor"
        );
    }

    #[test]
    fn settles_events_of_next_era_while_earlier_ones_are_unfinished() {
        // Without the era in the key, the chunks of these two offsets would share a row.
        let (old, new) = (Offset(6), Offset(7).advanced_to_era(128));
        let mut progress = progress_with_settled(5, [old.0]);
        progress.mark_skipped(Offset(7), new);
        assert!(progress.is_in_bitmap_range(new));
        assert!(!progress.is_in_bitmap_range(new.plus(MAX_BITMAP_CHUNKS_PER_LANE * EVENTS_PER_BITMAP_CHUNK)));
        progress.settle(new);

        let rows: BTreeMap<_, _> =
            progress.take_dirty_bitmap_chunks().into_iter().map(|row| (chunk_row_key(row.0), row)).collect();
        let chunks = rows.values().map(|(chunk, bytes)| (*chunk, &bytes[..]));
        let mut loaded = LaneProgress::from_stored_chunks(Offset(5), LostEvents::default(), chunks);
        assert!(loaded.is_settled(old) && loaded.is_settled(new));
        loaded.mark_lost(Offset(5), new.plus(3));
        assert_eq!((loaded.first_unsettled_offset(), loaded.lost_count()), (new.plus(3), 3));
    }

    proptest! {
        #[test]
        fn round_trips_through_rows(from in 0..2 * EVENTS_PER_BITMAP_CHUNK, offsets in prop::collection::vec(0..4 * EVENTS_PER_BITMAP_CHUNK, 0..300)) {
            let (mut progress, mut rows, mut floor) = (LaneProgress::new(Offset(from)), BTreeMap::new(), Offset(from));
            for offset in offsets {
                progress.settle(Offset(offset));
                for (chunk, bytes) in progress.take_dirty_bitmap_chunks() {
                    rows.insert(chunk, bytes);
                    floor = floor.max(progress.first_unsettled_offset());
                }
            }
            prop_assert_eq!(floor, progress.first_unsettled_offset(), "the last row that was written knows it");
            let restored_progress = LaneProgress::from_stored_chunks(floor, LostEvents::default(), rows.iter().map(|(chunk, bytes)| (*chunk, &bytes[..])));
            let offsets_above_floor = progress.first_unsettled_offset().0..4 * EVENTS_PER_BITMAP_CHUNK;
            let settled_count = offsets_above_floor.filter(|offset| progress.is_settled(Offset(*offset))).count() as u64;
            prop_assert_eq!((restored_progress.settled_count_from(Offset::ZERO), progress.settled_count_from(Offset::ZERO)), (settled_count, settled_count));
            for offset in 0..4 * EVENTS_PER_BITMAP_CHUNK {
                prop_assert_eq!(restored_progress.is_settled(Offset(offset)), progress.is_settled(Offset(offset)), "{}", offset);
            }
        }
    }
}
