//! Repairs damaged frames with replacements from another node.
//!
//! A replacement is stored in the volume and the index only if the hash chains on both sides of the damaged range prove
//! that it is identical to the original.

use meridian_storage::index::{IndexError, Settled};
use meridian_storage::{
    Chain, Dropped, Entry, Frame, FrameHeader, FrameKind, Place, Submission, WriterHandle,
};
use meridian_types::{Seq, ShardId};
use tokio::sync::oneshot;

use crate::{ReadError, Reader};

/// Maximum bytes buffered and stored at a time. A longer range is repaired in parts.
const PART_BYTES: usize = 16 * 1024 * 1024;

/// A run of consecutive damaged applied frames, with the chain hashes on both sides that verify their replacements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRange {
    pub shard: ShardId,
    /// The first damaged frame.
    pub first: Seq,
    /// The last damaged frame.
    pub last: Seq,
    /// The chain hash of the frame before the range.
    pub before: Chain,
    /// The evidence that verifies the chain hash at the end of the range.
    after: After,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum After {
    /// The range ends at the applied mark, whose chain hash is in the index.
    End(Chain),
    /// The header of the frame after the range, which continues its chain.
    Next(FrameHeader),
}

/// The reason why a repair failed. Nothing was stored, so the caller can try another source.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The replacement frames differ from the originals.
    #[error(
        "cannot repair frame {0}: the replacement frame differs from the original (the hash chains do not match)"
    )]
    Differs(Seq),
    /// The source sent a frame other than the next expected one.
    #[error("received frame {got} of shard {shard}, but expected frame {wanted}")]
    Other {
        /// The shard of the received frame.
        shard: ShardId,
        got: Seq,
        wanted: Seq,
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
pub struct Proof {
    range: DamagedRange,
    chain: Chain,
    next: Seq,
    kept: Vec<Frame>,
    bytes: usize,
}

/// Replacement frames that are proven identical to the originals. They cover a damaged range or a prefix of it.
#[derive(Clone, Debug)]
pub struct Proven {
    shard: ShardId,
    frames: Vec<Frame>,
}

impl Proven {
    /// Returns the entries to write to the volume.
    pub fn entries(&self) -> Vec<Entry> {
        self.frames.iter().cloned().map(Entry::Moved).collect()
    }
}

impl Proof {
    pub fn of(range: DamagedRange) -> Self {
        let (chain, next) = (range.before, range.first);
        Self { range, chain, next, kept: Vec::new(), bytes: 0 }
    }

    /// Verifies the next frame, and returns whether it is the last of the range.
    ///
    /// # Errors
    /// Fails if the frame does not follow the previous one.
    pub fn take(&mut self, frame: Frame) -> Result<bool, RepairError> {
        let header = frame.header;
        let (shard, got, wanted) = (header.shard_id(), header.seq, self.next);
        if (shard, got) != (self.range.shard, wanted) {
            return Err(RepairError::Other { shard, got, wanted });
        }
        if got > self.range.last || !frame.follows(self.chain) {
            return Err(RepairError::Differs(got));
        }
        (self.chain, self.next) = (header.chain, got.next());
        // Frames beyond the size limit are only verified now. They are fetched again after this part is stored.
        if self.kept.is_empty() || self.bytes + frame.encoded_len() <= PART_BYTES {
            let is_gapless = self.kept.last().is_none_or(|last| last.header.seq.next() == got);
            if is_gapless {
                self.bytes += frame.encoded_len();
                self.kept.push(frame);
            }
        }
        Ok(got == self.range.last)
    }

    /// Returns the verified frames, after the whole range was pushed.
    ///
    /// # Errors
    /// Fails if the chain does not match at the end of the range.
    pub fn meet(self) -> Result<Proven, RepairError> {
        let last = self.range.last;
        let meets = match &self.range.after {
            After::End(chain) => *chain == self.chain,
            After::Next(header) => header.follows(self.chain),
        };
        if self.next != last.next() || !meets {
            return Err(RepairError::Differs(last));
        }
        Ok(Proven { shard: self.range.shard, frames: self.kept })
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
        let before = loop {
            match self.chain_at(shard, first.prev()) {
                Ok(Some(chain)) => break chain,
                Ok(None) => return Ok(None),
                Err(ReadError::Volume(_)) => first = first.prev(),
                Err(error) => return Err(error),
            }
        };
        let after = loop {
            if last == mark.seq {
                break After::End(mark.chain);
            }
            match self.header(shard, last.next()) {
                Ok(Some(header)) => break After::Next(header),
                Ok(None) => return Ok(None),
                Err(ReadError::Volume(_)) => last = last.next(),
                Err(error) => return Err(error),
            }
        };
        Ok(Some(DamagedRange { shard, first, last, before, after }))
    }

    /// Rereads a range from the disk, and releases it from quarantine if it is intact. Returns whether it was.
    ///
    /// Recovery quarantines everything that damage *may* have affected, using only the volume. The index knows the
    /// exact location of each applied frame.
    pub fn reread(&self, range: &DamagedRange) -> bool {
        let DamagedRange { shard, first, last, .. } = *range;
        let mut proof = Proof::of(range.clone());
        for seq in (first.0..=last.0).map(Seq) {
            let Ok(Some(place)) = self.index().place(shard, seq) else { return false };
            // Bypass the page cache, which could hide damage on the disk.
            let Ok(frame) = self.volume().read_expecting_uncached(place, shard, seq) else { return false };
            if proof.take(frame).is_err() {
                return false;
            }
        }
        let is_whole = proof.meet().is_ok();
        if is_whole {
            self.quarantine().found_whole(shard, first..=last);
        }
        is_whole
    }

    /// Updates the index with the locations of rewritten frames, because it may not have been flushed since they were
    /// written.
    ///
    /// # Errors
    /// Fails if the index cannot be updated.
    pub fn relocate(&self, shard: ShardId, moved: &[(Seq, Place)]) -> Result<(), IndexError> {
        for &(seq, place) in moved {
            // A frame that is not in the index has been dropped since.
            let Some(known) = self.index().place(shard, seq)?.filter(|known| *known != place) else {
                continue;
            };
            match self.volume().header_expecting(place, shard, seq) {
                Ok(header) if self.is_dropped_since(&header)? => {}
                Ok(header) if header.kind == FrameKind::Checkpoint => {
                    self.drop_again(shard, seq, place, known)?;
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

    /// Applies a checkpoint from the volume to the index. `from` is the previous location of its first frame.
    ///
    /// Otherwise its frames would later be dropped as part of a different run, and an index cannot be rebuilt from
    /// overlapping checkpoints.
    fn drop_again(&self, shard: ShardId, seq: Seq, place: Place, from: Place) -> Result<(), IndexError> {
        // A damaged checkpoint is not needed here, so skip it.
        let frame = self.volume().read_expecting(place, shard, seq).ok();
        let Some(run) = frame.and_then(|frame| Dropped::of(&frame).ok()) else { return Ok(()) };
        let now = run.end().hlc.time();
        let settled = Settled { file: from.file, dropped: vec![(run, place)], ..Settled::default() };
        self.index().settle(shard, &settled, now)
    }

    /// Writes verified frames to the volume and, once they are synced, updates the index in one batch. Recovery handles
    /// a crash between the two steps. Returns the number of frames.
    ///
    /// # Errors
    /// [`RepairError`].
    pub(crate) async fn store_again(
        &self,
        writer: &WriterHandle,
        proven: Proven,
    ) -> Result<u64, RepairError> {
        let (done, places) = oneshot::channel();
        writer.submit(Submission {
            shard: proven.shard,
            entries: proven.entries(),
            done: Box::new(move |flushed| drop(done.send(flushed.places))),
        });
        let places = places.await.map_err(|_| RepairError::Stopped)?;
        Ok(self.stored_again(&proven, places)?)
    }

    /// Records in the index that the verified frames are synced at `places`. Returns the number of frames.
    ///
    /// # Errors
    /// Fails if the index cannot be updated.
    pub fn stored_again(&self, proven: &Proven, places: Vec<Option<Place>>) -> Result<u64, IndexError> {
        let Proven { shard, frames } = proven;
        let (Some(first), Some(last)) = (frames.first(), frames.last()) else { return Ok(0) };
        let range = first.header.seq..=last.header.seq;
        let placed = frames.iter().zip(places);
        let mut moved: Vec<(FrameHeader, Place)> = Vec::new();
        for (frame, place) in placed {
            if let Some(place) = place
                && !self.is_dropped_since(&frame.header)?
            {
                moved.push((frame.header, place));
            }
        }
        self.index().relocate(*shard, &moved)?;
        self.quarantine().repaired(*shard, range);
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
            before: log[first - 2].header.chain,
            after: match log.get(last) {
                Some(next) => After::Next(next.header),
                None => After::End(log[last - 1].header.chain),
            },
        }
    }

    #[test]
    fn only_what_both_chains_prove_is_let_through() {
        let log = log(6);
        for last in [4, 6] {
            let mut proof = Proof::of(range(&log, 3, last));
            for frame in &log[2..last] {
                let is_last = proof.take(frame.clone()).unwrap();
                assert_eq!(is_last, frame.header.seq.0 == last as u64);
            }
            assert_eq!(proof.meet().unwrap().frames, log[2..last]);
        }
        // Build a log that diverges at frame 4, but whose own chain is consistent.
        let mut other = log[..3].to_vec();
        for seq in 4..=6 {
            let fields = FrameHeader { events: 9, ..log[seq - 1].header };
            other.push(Frame::build(fields, other[seq - 2].header.chain, log[seq - 1].payload.clone()));
        }
        for last in [4, 6] {
            let mut proof = Proof::of(range(&log, 3, last));
            for frame in &other[2..last] {
                proof.take(frame.clone()).expect("the frames match the chain before the range");
            }
            assert!(matches!(proof.meet(), Err(RepairError::Differs(_))));
        }
        let mut proof = Proof::of(range(&log, 3, 4));
        assert!(matches!(proof.take(log[3].clone()), Err(RepairError::Other { .. })), "one is left out");
        proof.take(log[2].clone()).unwrap();
        assert!(matches!(proof.meet(), Err(RepairError::Differs(_))), "and one is missing");
    }
}
