//! Compacts a mostly dead volume file: live frames are rewritten, and checkpoints replace the dead ones.
//!
//! Compaction yields entries to write and, once they are synced, index updates. The file may be released only after the
//! index is durable ([`WriterHandle::release`](crate::WriterHandle::release)). A file that is damaged, or holds frames
//! that are not durably applied, is never compacted.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use meridian_types::{Lane, Offset, ProducerId, Seq, ShardId};

use crate::index::{Index, IndexError, Settled};
use crate::record::{Entry, RECORD_BYTES};
use crate::volume::{ReadError, ScannedEntry, ScannedFile, ScannedRound, VolumeReader};
use crate::{Dropped, FrameHeader, FrameKind, Place, rules};

/// Maximum number of frames rewritten in one step.
const FRAMES_AT_ONCE: usize = 1024;
/// Number of producers read from the index at a time.
const PRODUCERS_AT_ONCE: usize = 1024;
/// A checkpoint up to this size is always merged with its neighbours; a larger one only if it is at most
/// `MAX_MERGE_RATIO` times the neighbour's size. This keeps checkpoints few without repeatedly rewriting large ones.
const SHORT_BYTES: usize = 64 * 1024;
const WORTH_PART: usize = 8;

/// An error from compacting a file.
#[derive(Debug, thiserror::Error)]
pub enum SettleError {
    /// A frame cannot be read. The file is left for repair.
    #[error(transparent)]
    Volume(#[from] ReadError),
    /// The index cannot be read or written.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// A checkpoint frame cannot be decoded.
    #[error("frame {1} of shard {0}: {2}")]
    Checkpoint(ShardId, Seq, &'static str),
}

/// The plan for compacting one file.
#[derive(Debug)]
pub struct Settling {
    file: u64,
    last_round: u64,
    shards: VecDeque<(ShardId, ShardSettling)>,
}

/// One shard's frames to rewrite and ranges to drop.
#[derive(Debug, Default)]
struct ShardSettling {
    live: VecDeque<(FrameHeader, Place)>,
    dropped: VecDeque<Dropped>,
}

/// One batch of compaction entries for a single shard.
#[derive(Debug)]
pub struct Step {
    pub shard: ShardId,
    /// The entries, in write order.
    pub entries: Vec<Entry>,
    file: u64,
    live: Vec<(FrameHeader, Place)>,
    dropped: Vec<Dropped>,
}

impl Settling {
    /// Plans the compaction of a scanned file, or returns `None` if it cannot be compacted now.
    ///
    /// `ends` holds each shard's last seq, read after the scan; 0 if the log was fully truncated. A shard missing from
    /// `ends` has an unknown end and pins the file.
    ///
    /// # Errors
    /// See [`CompactionError`].
    pub fn of(
        scanned: &ScannedFile,
        ends: &BTreeMap<ShardId, Seq>,
        index: &Index,
        volume: &VolumeReader,
    ) -> Result<Option<Self>, SettleError> {
        let mut found: BTreeMap<ShardId, BTreeMap<Seq, (FrameHeader, Place)>> = BTreeMap::new();
        let mut known = KnownPlaces { index, next: HashMap::new() };
        // The scan misses rounds with a damaged header, and those may hold live frames.
        let Ok(file) = &scanned.header else { return Ok(None) };
        let is_told = |(round, number): (&ScannedRound, u64)| {
            round.is_whole && round.hidden() == 0 && round.header.number == number
        };
        if !scanned.rounds.iter().zip(file.first_round..).all(is_told) {
            return Ok(None);
        }
        for entry in scanned.rounds.iter().flat_map(|round| &round.entries) {
            let ScannedEntry::Frame { header, place, .. } = entry else { continue };
            let shard = header.shard_id();
            if index.checkpointed(shard).is_none_or(|mark| mark.seq < header.last_seq()) {
                // A truncated frame that was not replaced is permanently dead, since new appends go to other files.
                if ends.get(&shard).is_some_and(|end| *end < header.seq) {
                    continue;
                }
                return Ok(None);
            }
            // If the index points elsewhere, the frame was rewritten, truncated or dropped.
            if known.place(shard, header.seq)? == Some(*place) {
                found.entry(shard).or_default().insert(header.seq, (*header, *place));
            }
        }
        let mut starts: HashMap<Lane, Offset> = HashMap::new();
        let mut shards = VecDeque::new();
        for (shard, frames) in found {
            let (mut settling, mut shortened) = (ShardSettling::default(), BTreeSet::new());
            for (header, place) in frames.into_values() {
                let lives = match header.kind {
                    FrameKind::Events => {
                        let lane = header.lane();
                        let start = match starts.get(&lane) {
                            Some(start) => *start,
                            None => index.lane(lane)?.map_or(Offset(u64::MAX), |state| state.start),
                        };
                        starts.insert(lane, start);
                        header.next_offset() > start
                    }
                    // A damaged frame is retained until it is repaired.
                    FrameKind::CursorCommit => {
                        let frame = volume.read_expecting(place, shard, header.seq);
                        rules::must_stay(frame.map_or(Ok(true), |frame| index.keeps(&frame))?)
                    }
                    _ => false,
                };
                if lives {
                    settling.live.push_back((header, place));
                } else {
                    settling.drop(run_of(&header, place, volume)?);
                    if header.kind == FrameKind::Events {
                        shortened.insert(header.lane());
                    }
                }
            }
            for lane in shortened {
                settling.remember_producers(lane, index)?;
            }
            settling.meet_neighbours(shard, file.number, index, volume)?;
            shards.push_back((shard, settling));
        }
        let last_round =
            scanned.rounds.last().map_or(file.first_round.saturating_sub(1), |last| last.header.number);
        Ok(Some(Self { file: file.number, last_round, shards }))
    }

    /// Returns the last round seen in the file, which [`WriterHandle::release`](crate::WriterHandle::release) requires.
    pub fn last_round(&self) -> u64 {
        self.last_round
    }

    /// Returns the number of bytes that the compaction will write.
    pub fn live_bytes(&self) -> u64 {
        let live = self.shards.iter().flat_map(|(_, settling)| &settling.live);
        let dropped = self.shards.iter().flat_map(|(_, settling)| &settling.dropped);
        let frames =
            live.map(|(_, place)| u64::from(place.len)).chain(dropped.map(|run| run.frame_len() as u64));
        frames.map(|bytes| RECORD_BYTES as u64 + bytes).sum()
    }

    /// Returns the next step, of about `max_bytes` and at least one frame, or `None` when done.
    ///
    /// # Errors
    /// See [`CompactionError`].
    pub fn next(&mut self, volume: &VolumeReader, max_bytes: usize) -> Result<Option<Step>, SettleError> {
        while let Some((shard, settling)) = self.shards.front_mut() {
            let shard = *shard;
            let (entries, live, dropped) = Default::default();
            let mut step = Step { shard, entries, file: self.file, live, dropped };
            let (mut bytes, mut reader) = (0, volume.by_spans());
            while bytes < max_bytes && step.entries.len() < FRAMES_AT_ONCE {
                if let Some((header, place)) = settling.live.pop_front() {
                    bytes += place.len as usize;
                    step.entries.push(Entry::Moved(reader.read(place, shard, header.seq)?));
                    step.live.push((header, place));
                } else if let Some(run) = settling.dropped.pop_front() {
                    let frame = run.frame();
                    bytes += frame.encoded_len();
                    step.entries.push(Entry::Moved(frame));
                    step.dropped.push(run);
                } else {
                    break;
                }
            }
            if !step.entries.is_empty() {
                return Ok(Some(step));
            }
            self.shards.pop_front();
        }
        Ok(None)
    }
}

impl ShardSettling {
    /// Appends a dropped range, in log order, merging it with the previous one if they are adjacent.
    fn drop(&mut self, run: Dropped) {
        if self.dropped.back_mut().is_none_or(|last| !last.join(&run)) {
            self.dropped.push_back(run);
        }
    }

    /// Records in each dropped range the producer batches that may still be retried.
    fn remember_producers(&mut self, lane: Lane, index: &Index) -> Result<(), IndexError> {
        let mut from = Some(ProducerId(0));
        while let Some(first) = from {
            let producers = index.producers_of(lane, first, PRODUCERS_AT_ONCE)?;
            for (id, state) in &producers {
                for batch in &state.batches {
                    let at = self.dropped.partition_point(|run| run.last() < batch.seq);
                    if let Some(run) = self.dropped.get_mut(at).filter(|run| run.first() <= batch.seq) {
                        run.remember((lane.stream, lane.partition, *id), state.epoch, *batch);
                    }
                }
            }
            let last = producers.last().filter(|_| producers.len() == PRODUCERS_AT_ONCE);
            from = last.and_then(|(last, _)| last.0.checked_add(1)).map(ProducerId);
        }
        Ok(())
    }

    /// Merges each dropped range with adjacent checkpoints. Otherwise one checkpoint per compacted file would
    /// accumulate for ever.
    fn meet_neighbours(
        &mut self,
        shard: ShardId,
        file: u64,
        index: &Index,
        volume: &VolumeReader,
    ) -> Result<(), SettleError> {
        let neighbour = |seq: Seq, of: &Dropped| -> Result<Option<Dropped>, SettleError> {
            let Some((first, last, place)) = index.dropped(shard, seq)? else { return Ok(None) };
            // Recovery replays a checkpoint that the index lost in a crash, so merging it would duplicate its range.
            if index.checkpointed(shard).is_none_or(|mark| mark.seq < last) {
                return Ok(None);
            }
            let is_worth = place.len as usize <= SHORT_BYTES.max(WORTH_PART * of.frame_len());
            // Checkpoints in this file are already among the dropped ranges.
            if place.file == file || !is_worth {
                return Ok(None);
            }
            // Leave a damaged checkpoint as it is.
            let Ok(frame) = volume.read_expecting(place, shard, first) else { return Ok(None) };
            Dropped::of(&frame).map(Some).map_err(|what| SettleError::Checkpoint(shard, first, what))
        };
        for run in std::mem::take(&mut self.dropped) {
            // A checkpoint from another file may have closed the gap to the previous range.
            let mut last = self.dropped.pop_back();
            let joins = last.as_mut().is_some_and(|last| last.join(&run));
            let mut whole = if joins { last.take().unwrap_or(run) } else { run };
            self.dropped.extend(last);
            while !joins
                && let Some(mut before) = neighbour(whole.first().prev(), &whole)?
                && before.join(&whole)
            {
                whole = before;
            }
            while let Some(after) = neighbour(whole.last().next(), &whole)?
                && whole.join(&after)
            {}
            self.dropped.push_back(whole);
        }
        Ok(())
    }
}

impl Step {
    /// Returns the index update to apply once the entries are synced at `locations`.
    pub fn settled(self, places: &[Option<Place>]) -> Settled {
        let mut places = places.iter().copied().flatten();
        let live = self.live.into_iter().zip(places.by_ref());
        let moved = live.map(|((header, from), to)| (header, from, to)).collect();
        Settled { file: self.file, moved, dropped: self.dropped.into_iter().zip(places).collect() }
    }
}

fn run_of(header: &FrameHeader, place: Place, volume: &VolumeReader) -> Result<Dropped, SettleError> {
    if header.kind != FrameKind::Checkpoint {
        // Use the HLC: the producer's timestamp is in the payload, which is no longer needed.
        return Ok(Dropped::new(header, header.hlc.time()));
    }
    let (shard, seq) = (header.shard_id(), header.seq);
    let frame = volume.read_expecting(place, shard, seq)?;
    Dropped::of(&frame).map_err(|what| SettleError::Checkpoint(shard, seq, what))
}

/// Prefetches frame locations in seq order, so that each index row is read once.
struct KnownPlaces<'a> {
    index: &'a Index,
    next: HashMap<ShardId, VecDeque<(Seq, Place)>>,
}

impl KnownPlaces<'_> {
    fn place(&mut self, shard: ShardId, seq: Seq) -> Result<Option<Place>, IndexError> {
        let next = self.next.entry(shard).or_default();
        while next.pop_front_if(|(of, _)| *of < seq).is_some() {}
        if next.is_empty() {
            next.extend(self.index.places(shard, seq, FRAMES_AT_ONCE)?);
        }
        if next.front().is_some_and(|(of, _)| *of > seq) {
            // The seq went backwards, which happens for rewritten frames.
            return self.index.place(shard, seq);
        }
        Ok(next.front().filter(|(of, _)| *of == seq).map(|(_, place)| *place))
    }
}
