//! Repairs damaged frames with replacements from another node.
//!
//! A replacement is stored in the volume and the index only if the hash chains on both sides of the damaged range prove
//! that it is identical to the original.

use meridian_storage::index::{CompactionResult, IndexError};
use meridian_storage::{
    Chain, DroppedRun, Entry, Frame, FrameHeader, FrameKind, FrameLocation, Submission, WriterHandle,
};
use meridian_types::{Seq, ShardId};
use tokio::sync::oneshot;

use crate::{ReadError, Reader};

/// Maximum bytes buffered and stored at a time. A longer range is repaired in parts.
const MAX_REPAIR_BYTES: usize = 16 * 1024 * 1024;

/// A run of consecutive damaged applied frames, with the chain hashes on both sides that verify their replacements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRange {
    pub shard: ShardId,
    /// The first damaged frame.
    pub first: Seq,
    /// The last damaged frame.
    pub last: Seq,
    /// The chain hash of the frame before the range.
    pub chain_before: Chain,
    /// The known chain hash, or next frame, against which the last replacement frame is verified.
    end_anchor: EndAnchor,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum EndAnchor {
    /// The range ends at the applied mark, whose chain hash is in the index.
    AppliedMark(Chain),
    /// The header of the frame after the range, which continues its chain.
    NextFrame(FrameHeader),
}

/// The reason why a repair failed. Nothing was stored, so the caller can try another source.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The replacement frames differ from the originals.
    #[error(
        "cannot repair frame {0}: the replacement frame differs from the original (the hash chains do not match)"
    )]
    ChainMismatch(Seq),
    /// The source sent a frame other than the next expected one.
    #[error("received frame {received} of shard {shard}, but expected frame {expected}")]
    UnexpectedFrame {
        /// The shard of the received frame.
        shard: ShardId,
        received: Seq,
        expected: Seq,
    },
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopped,
    /// The index could not be updated.
    #[error(transparent)]
    Index(#[from] IndexError),
}

/// Verifies replacement frames against the chain hashes on both sides of a damaged range.
#[derive(Debug)]
pub struct RepairVerifier {
    range: DamagedRange,
    chain: Chain,
    next: Seq,
    buffered: Vec<Frame>,
    bytes: usize,
}

/// Replacement frames that are proven identical to the originals. They cover a damaged range or a prefix of it.
#[derive(Clone, Debug)]
pub struct VerifiedFrames {
    shard: ShardId,
    frames: Vec<Frame>,
}

impl VerifiedFrames {
    /// Returns the entries to write to the volume.
    pub fn entries(&self) -> Vec<Entry> {
        self.frames.iter().cloned().map(Entry::Moved).collect()
    }
}

impl RepairVerifier {
    pub fn new(range: DamagedRange) -> Self {
        let (chain, next) = (range.chain_before, range.first);
        Self { range, chain, next, buffered: Vec::new(), bytes: 0 }
    }

    /// Verifies the next frame, and returns whether it is the last of the range.
    ///
    /// # Errors
    /// Fails if the frame does not follow the previous one.
    pub fn push(&mut self, frame: Frame) -> Result<bool, RepairError> {
        let header = frame.header;
        let (shard, received, expected) = (header.shard_id(), header.seq, self.next);
        if (shard, received) != (self.range.shard, expected) {
            return Err(RepairError::UnexpectedFrame { shard, received, expected });
        }
        if received > self.range.last || !frame.follows(self.chain) {
            return Err(RepairError::ChainMismatch(received));
        }
        (self.chain, self.next) = (header.chain, received.next());
        // Buffer frames only up to `MAX_REPAIR_BYTES`. Later ones are just verified, and are fetched again once the
        // buffered ones are stored.
        if self.buffered.is_empty() || self.bytes + frame.encoded_len() <= MAX_REPAIR_BYTES {
            let is_gapless = self.buffered.last().is_none_or(|last| last.header.seq.next() == received);
            if is_gapless {
                self.bytes += frame.encoded_len();
                self.buffered.push(frame);
            }
        }
        Ok(received == self.range.last)
    }

    /// Returns the verified frames, after the whole range was pushed.
    ///
    /// # Errors
    /// Fails if the chain does not match at the end of the range.
    pub fn finish(self) -> Result<VerifiedFrames, RepairError> {
        let last = self.range.last;
        let chain_matches = match &self.range.end_anchor {
            EndAnchor::AppliedMark(chain) => *chain == self.chain,
            EndAnchor::NextFrame(header) => header.follows(self.chain),
        };
        if self.next != last.next() || !chain_matches {
            return Err(RepairError::ChainMismatch(last));
        }
        Ok(VerifiedFrames { shard: self.range.shard, frames: self.buffered })
    }
}

impl Reader {
    /// Returns the range of damaged frames around the applied frame `seq`. `None` if that frame is unknown.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn damaged_range(&self, shard: ShardId, seq: Seq) -> Result<Option<DamagedRange>, ReadError> {
        let Some(mark) = self.index().applied(shard)? else { return Ok(None) };
        if seq > mark.seq || seq == Seq::ZERO {
            return Ok(None);
        }
        let (mut first, mut last) = (seq, seq);
        let chain_before = loop {
            match self.chain_at(shard, first.prev()) {
                Ok(Some(chain)) => break chain,
                Ok(None) => return Ok(None),
                Err(ReadError::Volume(_)) => first = first.prev(),
                Err(error) => return Err(error),
            }
        };
        let end_anchor = loop {
            if last == mark.seq {
                break EndAnchor::AppliedMark(mark.chain);
            }
            match self.header(shard, last.next()) {
                Ok(Some(header)) => break EndAnchor::NextFrame(header),
                Ok(None) => return Ok(None),
                Err(ReadError::Volume(_)) => last = last.next(),
                Err(error) => return Err(error),
            }
        };
        Ok(Some(DamagedRange { shard, first, last, chain_before, end_anchor }))
    }

    /// Rereads a range from the disk, and releases it from quarantine if it is intact. Returns whether it was.
    ///
    /// Recovery quarantines everything that damage *may* have affected, using only the volume. The index knows the
    /// exact location of each applied frame.
    pub fn recheck(&self, range: &DamagedRange) -> bool {
        let DamagedRange { shard, first, last, .. } = *range;
        let mut verifier = RepairVerifier::new(range.clone());
        for seq in (first.0..=last.0).map(Seq) {
            let Ok(Some(place)) = self.index().location(shard, seq) else { return false };
            // Bypass the page cache, which could hide damage on the disk.
            let Ok(frame) = self.volume().read_expecting_uncached(place, shard, seq) else { return false };
            if verifier.push(frame).is_err() {
                return false;
            }
        }
        let is_intact = verifier.finish().is_ok();
        if is_intact {
            self.quarantine().mark_intact(shard, first..=last);
        }
        is_intact
    }

    /// Updates the index with the locations of rewritten frames, because it may not have been flushed since they were
    /// written.
    ///
    /// # Errors
    /// Fails if the index cannot be updated.
    pub fn relocate(&self, shard: ShardId, moved: &[(Seq, FrameLocation)]) -> Result<(), IndexError> {
        for &(seq, place) in moved {
            // Skip a frame that the index already has at this location, or that has since been deleted.
            let Some(indexed_place) =
                self.index().location(shard, seq)?.filter(|indexed_place| *indexed_place != place)
            else {
                continue;
            };
            match self.volume().read_header_expecting(place, shard, seq) {
                Ok(header) if self.is_dropped_since(&header)? => {}
                Ok(header) if header.kind == FrameKind::Checkpoint => {
                    self.replay_checkpoint(shard, seq, place, indexed_place)?;
                }
                Ok(header) => self.index().relocate(shard, &[(header, place)])?,
                Err(error) => {
                    tracing::error!(%shard, %seq, %error, "cannot read a frame after repairing it");
                    self.quarantine().add(shard, seq..=seq);
                }
            }
        }
        Ok(())
    }

    /// Returns whether the index has a checkpoint that covers the frame and extends beyond it.
    fn is_dropped_since(&self, header: &FrameHeader) -> Result<bool, IndexError> {
        let run = self.index().dropped(header.shard_id(), header.seq)?;
        Ok(run.is_some_and(|(_, last, _)| header.kind != FrameKind::Checkpoint || last > header.last_seq()))
    }

    /// Applies a checkpoint from the volume to the index. `old_location` is where its first frame was stored before.
    ///
    /// Without this, its frames would later be dropped again under a different checkpoint, and an index cannot be
    /// rebuilt from overlapping checkpoints.
    fn replay_checkpoint(
        &self,
        shard: ShardId,
        seq: Seq,
        place: FrameLocation,
        from: FrameLocation,
    ) -> Result<(), IndexError> {
        // A damaged checkpoint is not needed here, so skip it.
        let frame = self.volume().read_expecting(place, shard, seq).ok();
        let Some(run) = frame.and_then(|frame| DroppedRun::from_checkpoint(&frame).ok()) else {
            return Ok(());
        };
        let now = run.end().hlc.time();
        let update =
            CompactionResult { file: from.file, dropped: vec![(run, place)], ..CompactionResult::default() };
        self.index().apply_compaction(shard, &update, now)
    }

    /// Writes verified frames to the volume and, once they are synced, updates the index in one batch. Recovery handles
    /// a crash between the two steps. Returns the number of frames.
    ///
    /// # Errors
    /// [`RepairError`].
    pub(crate) async fn store_repaired(
        &self,
        writer: &WriterHandle,
        verified: VerifiedFrames,
    ) -> Result<u64, RepairError> {
        let (done, places) = oneshot::channel();
        writer.submit(Submission {
            shard: verified.shard,
            entries: verified.entries(),
            on_flushed: Box::new(move |flushed| drop(done.send(flushed.locations))),
        });
        let places = places.await.map_err(|_| RepairError::Stopped)?;
        Ok(self.record_repaired(&verified, places)?)
    }

    /// Records in the index that the verified frames are synced at `locations`. Returns the number of frames.
    ///
    /// # Errors
    /// Fails if the index cannot be updated.
    pub fn record_repaired(
        &self,
        verified: &VerifiedFrames,
        places: Vec<Option<FrameLocation>>,
    ) -> Result<u64, IndexError> {
        let VerifiedFrames { shard, frames } = verified;
        let (Some(first), Some(last)) = (frames.first(), frames.last()) else { return Ok(0) };
        let range = first.header.seq..=last.header.seq;
        let located = frames.iter().zip(places);
        let mut moved: Vec<(FrameHeader, FrameLocation)> = Vec::new();
        for (frame, place) in located {
            if let Some(place) = place
                && !self.is_dropped_since(&frame.header)?
            {
                moved.push((frame.header, place));
            }
        }
        self.index().relocate(*shard, &moved)?;
        self.quarantine().mark_repaired(*shard, range);
        Ok(moved.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests_support::frame;

    fn log(len: u64) -> Vec<Frame> {
        let mut log: Vec<Frame> = Vec::new();
        for seq in 1..=len {
            let before = log.last().map_or(Chain::GENESIS, |frame| frame.header.chain);
            let other = frame(seq);
            log.push(Frame::build(other.header, before, other.payload));
        }
        log
    }

    fn range(log: &[Frame], first: usize, last: usize) -> DamagedRange {
        DamagedRange {
            shard: log[0].header.shard_id(),
            first: Seq(first as u64),
            last: Seq(last as u64),
            chain_before: log[first - 2].header.chain,
            end_anchor: match log.get(last) {
                Some(next) => EndAnchor::NextFrame(next.header),
                None => EndAnchor::AppliedMark(log[last - 1].header.chain),
            },
        }
    }

    #[test]
    fn accepts_only_frames_that_match_both_chain_ends() {
        let log = log(6);
        for last in [4, 6] {
            let mut verifier = RepairVerifier::new(range(&log, 3, last));
            for frame in &log[2..last] {
                let is_last = verifier.push(frame.clone()).unwrap();
                assert_eq!(is_last, frame.header.seq.0 == last as u64);
            }
            assert_eq!(verifier.finish().unwrap().frames, log[2..last]);
        }
        // Build a log that diverges at frame 4, but whose own chain is consistent.
        let mut other = log[..3].to_vec();
        for seq in 4..=6 {
            let fields = FrameHeader { events: 9, ..log[seq - 1].header };
            other.push(Frame::build(fields, other[seq - 2].header.chain, log[seq - 1].payload.clone()));
        }
        for last in [4, 6] {
            let mut verifier = RepairVerifier::new(range(&log, 3, last));
            for frame in &other[2..last] {
                verifier.push(frame.clone()).expect("the frames match the chain before the range");
            }
            assert!(matches!(verifier.finish(), Err(RepairError::ChainMismatch(_))));
        }
        let mut verifier = RepairVerifier::new(range(&log, 3, 4));
        assert!(
            matches!(verifier.push(log[3].clone()), Err(RepairError::UnexpectedFrame { .. })),
            "one is left out"
        );
        verifier.push(log[2].clone()).unwrap();
        assert!(matches!(verifier.finish(), Err(RepairError::ChainMismatch(_))), "and one is missing");
    }
}
