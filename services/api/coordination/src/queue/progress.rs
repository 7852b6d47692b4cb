//! Tracks which events of a lane are settled: all below a floor, and individual ones above it.
//!
//! The log stores those above the floor as bitmaps of [`CHUNK_EVENTS`] events, in a ring of [`MAX_CHUNKS`] rows. This
//! limits how far workers can get ahead of the lane's oldest unsettled event.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::Offset;

use super::losses::{Loss, Losses};

/// Number of events that one row covers.
pub const CHUNK: u64 = 4096;
/// Number of rows per lane.
pub const CHUNKS: u64 = 256;
const WORDS: usize = CHUNK as usize / 64;

/// Estimated memory per chunk and, below, per gap, including their map entries.
const CHUNK_BYTES: usize = WORDS * 8 + 48;
const GAP_BYTES: usize = 56;

type Bits = Box<[u64; WORDS]>;

/// A range of offsets without events for workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Gone {
    next: u64,
    is_lost: bool,
}

/// The settled offsets of one lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    floor: Offset,
    /// Bitmaps of settled events by chunk number, starting at the floor's chunk.
    chunks: BTreeMap<u64, Bits>,
    /// Number of set bits in `chunks`.
    settled: u64,
    /// Disjoint ranges above the floor, by first offset. They are not stored, because reading the lane again finds
    /// them.
    gone: BTreeMap<u64, Gone>,
    /// Number of lost offsets in `skipped`. They move to `losses` when the floor passes them.
    pending_losses: u64,
    losses: Losses,
    /// Chunks that must be written to the log.
    changed: BTreeSet<u64>,
}

impl Progress {
    /// Creates a state in which exactly the offsets below `floor` are settled.
    pub fn new(floor: Offset) -> Self {
        Self { floor, ..Self::default() }
    }

    /// Restores the state from stored chunks, as returned by [`LaneProgress::take_dirty_chunks`].
    pub fn restored<'a>(
        floor: Offset,
        losses: Losses,
        chunks: impl Iterator<Item = (u64, &'a [u8])>,
    ) -> Self {
        let mut progress = Self { losses, ..Self::new(floor) };
        for (chunk, bytes) in chunks.filter(|(chunk, _)| *chunk >= floor.0 / CHUNK) {
            let mut bits = Box::new([0; WORDS]);
            for (at, byte) in bytes.iter().take(WORDS * 8).enumerate() {
                bits[at / 8] |= u64::from(*byte) << (at % 8 * 8);
            }
            progress.settled += ones(&bits[..]);
            progress.chunks.insert(chunk, bits);
        }
        progress.advance();
        progress
    }

    /// Returns the offset below which all events are settled.
    pub fn floor(&self) -> Offset {
        self.floor
    }

    /// Whether the offset is close enough to the floor to be settled out of order.
    pub fn has_room(&self, offset: Offset) -> bool {
        offset.0 / CHUNK < self.floor.0 / CHUNK + CHUNKS
    }

    pub fn is_settled(&self, offset: Offset) -> bool {
        offset < self.floor || self.is_set(offset.0) || self.gone_at(offset.0).is_some()
    }

    fn is_set(&self, offset: u64) -> bool {
        let within = (offset % CHUNK) as usize;
        self.chunks.get(&(offset / CHUNK)).is_some_and(|bits| bits[within / 64] >> (within % 64) & 1 == 1)
    }

    fn gone_at(&self, offset: u64) -> Option<Gone> {
        self.gone.range(..=offset).next_back().map(|(_, gone)| *gone).filter(|gone| gone.next > offset)
    }

    /// Marks an event as permanently settled.
    pub fn settle(&mut self, offset: Offset) {
        if self.is_settled(offset) {
            return;
        }
        let (chunk, within) = (offset.0 / CHUNK, (offset.0 % CHUNK) as usize);
        let bits = self.chunks.entry(chunk).or_insert_with(|| Box::new([0; WORDS]));
        bits[within / 64] |= 1 << (within % 64);
        self.settled += 1;
        self.changed.insert(chunk);
        self.advance();
    }

    /// Skips the offsets in `first..next`, which hold no events for workers.
    pub fn pass_over(&mut self, first: Offset, next: Offset) {
        self.skip(first, next, false);
    }

    /// Records that the events in `first..next` were deleted. The unsettled ones count as lost.
    pub fn lose(&mut self, first: Offset, next: Offset) {
        self.skip(first, next, true);
    }

    /// Records the loss of a redriven event, which the lane already counts as settled.
    pub fn lose_settled(&mut self, offset: Offset) {
        self.losses.add(offset.0, offset.0 + 1);
        self.changed.insert(self.floor.0 / CHUNK);
    }

    fn skip(&mut self, first: Offset, next: Offset, is_lost: bool) {
        if first >= next {
            return;
        }
        let floor = self.floor;
        for (first, next) in self.open_runs(first, next) {
            self.gone.insert(first, Gone { next, is_lost });
            self.pending_losses += if is_lost { next - first } else { 0 };
        }
        self.advance();
        if self.floor > floor {
            self.changed.insert(self.floor.0 / CHUNK);
        }
    }

    /// Returns the ranges of unsettled offsets in `first..next`.
    pub fn open_runs(&self, first: Offset, next: Offset) -> Vec<(u64, u64)> {
        let (mut at, mut runs) = (first.max(self.floor).0, Vec::<(u64, u64)>::new());
        while at < next.0 {
            if let Some(gone) = self.gone_at(at) {
                at = gone.next;
                continue;
            }
            let limit = self.gone.range(at..).next().map_or(next.0, |(first, _)| next.0.min(*first));
            let end = match self.chunks.range(at / CHUNK..).next() {
                Some((chunk, _)) => (chunk * CHUNK).max(at + 1).min(limit),
                None => limit,
            };
            match runs.last_mut() {
                _ if self.is_set(at) => {}
                Some(last) if last.1 == at => last.1 = end,
                _ => runs.push((at, end)),
            }
            at = end;
        }
        runs
    }

    pub fn lost(&self) -> u64 {
        self.losses.count() + self.pending_losses
    }

    /// Whether a settled event was lost.
    pub fn loss(&self, offset: Offset) -> Option<Loss> {
        let pending = self.gone_at(offset.0).filter(|gone| gone.is_lost);
        pending.map(|_| Loss::Certain).or_else(|| self.losses.find(offset.0))
    }

    /// The losses that are stored with the floor.
    pub fn losses(&self) -> &Losses {
        &self.losses
    }

    /// Returns the number of settled events at or above both the floor and `first`.
    pub fn settled_from(&self, first: Offset) -> u64 {
        let first = first.max(self.floor).0;
        let (chunk, within) = (first / CHUNK, (first % CHUNK) as usize);
        let earlier: u64 = self.chunks.range(..chunk).map(|(_, bits)| ones(&bits[..])).sum();
        let passed = self.chunks.get(&chunk).map_or(0, |bits| {
            let (words, rest) = (within / 64, within % 64);
            ones(&bits[..words]) + ones(&[bits[words] & !(u64::MAX << rest)])
        });
        self.settled - earlier - passed
    }

    /// Returns the estimated memory use in bytes.
    pub fn memory(&self) -> usize {
        self.chunks.len() * CHUNK_BYTES + self.gone.len() * GAP_BYTES + self.losses.memory()
    }

    /// Whether [`LaneProgress::take_dirty_chunks`] has anything to return.
    pub fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Returns the bitmaps of the chunks that have changed since the last call, without trailing zero bytes.
    pub fn take_changed(&mut self) -> Vec<(u64, Vec<u8>)> {
        let bytes = |chunk: u64| {
            let bits = self.chunks.get(&chunk);
            let mut bytes: Vec<u8> =
                bits.into_iter().flat_map(|bits| bits.iter()).flat_map(|word| word.to_le_bytes()).collect();
            bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
            bytes
        };
        std::mem::take(&mut self.changed).into_iter().map(|chunk| (chunk, bytes(chunk))).collect()
    }

    /// Marks all chunks for writing to the log.
    pub fn keep_all(&mut self) {
        self.changed.insert(self.floor.0 / CHUNK);
        self.changed.extend(self.chunks.keys());
    }

    fn advance(&mut self) {
        loop {
            let at = self.floor.0;
            if let Some(Gone { next, is_lost }) = self.gone.remove(&at) {
                self.floor = Offset(next);
                if is_lost {
                    self.pending_losses -= next - at;
                    self.losses.add(at, next);
                }
                continue;
            }
            let (chunk, within) = (at / CHUNK, (at % CHUNK) as usize);
            let open = self.chunks.get(&chunk).map_or(within, |bits| first_open(bits, within));
            if open == within {
                break;
            }
            self.floor = Offset(chunk * CHUNK + open as u64);
        }
        let first = self.floor.0 / CHUNK;
        while let Some(passed) = self.chunks.first_entry().filter(|passed| *passed.key() < first) {
            self.settled -= ones(&passed.remove()[..]);
        }
    }
}

fn ones(words: &[u64]) -> u64 {
    words.iter().map(|word| u64::from(word.count_ones())).sum()
}

/// Returns the index of the first zero bit at or after `from`, or [`CHUNK_EVENTS`] if there is none.
fn first_open(bits: &[u64; WORDS], from: usize) -> usize {
    let mut word = from / 64;
    let mut open = !bits[word] & (u64::MAX << (from % 64));
    while open == 0 {
        word += 1;
        if word == WORDS {
            return CHUNK as usize;
        }
        open = !bits[word];
    }
    word * 64 + open.trailing_zeros() as usize
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn settled(from: u64, offsets: impl IntoIterator<Item = u64>) -> Progress {
        let mut progress = Progress::new(Offset(from));
        offsets.into_iter().for_each(|offset| progress.settle(Offset(offset)));
        progress
    }

    #[test]
    fn the_floor_rises_over_all_that_is_settled() {
        let mut progress = settled(10, [11, 12, 14]);
        assert_eq!((progress.floor(), progress.settled_from(Offset::ZERO)), (Offset(10), 3));
        progress.settle(Offset(10));
        assert_eq!((progress.floor(), progress.settled_from(Offset::ZERO)), (Offset(13), 1));
        assert!(progress.is_settled(Offset(14)) && !progress.is_settled(Offset(13)));
        let whole = settled(0, (1..3 * CHUNK).chain([0]));
        assert_eq!((whole.floor(), whole.settled_from(Offset::ZERO)), (Offset(3 * CHUNK), 0));
        assert!(whole.chunks.is_empty(), "what is behind the floor takes no memory");
    }

    #[test]
    fn what_nobody_keeps_holds_nothing_up() {
        let mut progress = settled(5, [5]);
        progress.pass_over(Offset(8), Offset(1_000_000));
        assert!(progress.is_settled(Offset(8)) && !progress.is_settled(Offset(1_000_000)));
        assert_eq!(progress.floor(), Offset(6));
        progress.settle(Offset(7));
        progress.settle(Offset(6));
        assert_eq!(progress.floor(), Offset(1_000_000));
    }

    #[test]
    fn a_lane_is_worked_on_so_far_ahead_and_no_further() {
        let progress = Progress::new(Offset(CHUNK + 5));
        assert!(progress.has_room(Offset((CHUNKS + 1) * CHUNK - 1)));
        assert!(!progress.has_room(Offset((CHUNKS + 1) * CHUNK)), "its row is that of the floor");
    }

    proptest! {
        #[test]
        fn it_comes_back_from_its_rows(from in 0..2 * CHUNK, offsets in prop::collection::vec(0..4 * CHUNK, 0..300)) {
            let (mut progress, mut rows, mut floor) = (Progress::new(Offset(from)), BTreeMap::new(), Offset(from));
            for offset in offsets {
                progress.settle(Offset(offset));
                for (chunk, bytes) in progress.take_changed() {
                    rows.insert(chunk, bytes);
                    floor = floor.max(progress.floor());
                }
            }
            prop_assert_eq!(floor, progress.floor(), "the last row that was written knows it");
            let again = Progress::restored(floor, Losses::default(), rows.iter().map(|(chunk, bytes)| (*chunk, &bytes[..])));
            let behind = progress.floor().0..4 * CHUNK;
            let settled = behind.filter(|offset| progress.is_settled(Offset(*offset))).count() as u64;
            prop_assert_eq!((again.settled_from(Offset::ZERO), progress.settled_from(Offset::ZERO)), (settled, settled));
            for offset in 0..4 * CHUNK {
                prop_assert_eq!(again.is_settled(Offset(offset)), progress.is_settled(Offset(offset)), "{}", offset);
            }
        }
    }
}
