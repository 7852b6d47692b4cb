//! Repairs damaged frames with replacements from another node.
//!
//! A replacement is stored in the volume and the index only if the hash chains on both sides of the damaged range prove
//! that it is the same frame. Log compaction may have removed more or fewer of its events on the other node.

use meridian_storage::index::{CompactionResult, IndexError};
use meridian_storage::{
    ChainHash, DroppedFrameRun, Frame, FrameHeader, FrameKind, FrameLocation, VolumeEntry, WriteSubmission,
    WriterHandle,
};
use meridian_types::{Seq, ShardId};
use tokio::sync::oneshot;

use crate::retention_clock::last_retention_time;
use crate::{LogReader, ReadError};

/// Maximum bytes buffered and stored at a time. A longer range is repaired in parts.
pub(crate) const MAX_BUFFERED_REPAIR_BYTES: usize = 16 * 1024 * 1024;

/// A run of consecutive damaged applied frames, with the chain hashes on both sides that verify their replacements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRange {
    pub shard: ShardId,
    /// The first damaged frame.
    pub first_seq: Seq,
    /// The last damaged frame.
    pub last_seq: Seq,
    /// The chain hash of the frame before the range.
    pub previous_chain_hash: ChainHash,
    /// Whether the range includes a checkpoint, so that only a [`crate::CheckpointRepair`] can repair it.
    pub has_checkpoint: bool,
    /// The data against which the last replacement frame is verified: a known chain hash, or the header of the next
    /// frame.
    end_reference: RepairEndReference,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum RepairEndReference {
    /// The range ends at the last applied frame, whose chain hash is in the index.
    LastAppliedFrame(ChainHash),
    /// The header of the first frame after the repaired range. That frame must continue the hash chain of the
    /// replacement frames.
    NextFrame(FrameHeader),
}

impl RepairEndReference {
    fn matches(&self, chain_hash: ChainHash) -> bool {
        match self {
            Self::LastAppliedFrame(expected) => *expected == chain_hash,
            Self::NextFrame(header) => header.follows_chain_hash(chain_hash),
        }
    }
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
    #[error("received frame {received_seq} of shard {shard}, but expected frame {expected_seq}")]
    UnexpectedFrame {
        /// The shard of the received frame.
        shard: ShardId,
        received_seq: Seq,
        expected_seq: Seq,
    },
    #[error("cannot copy frame {0}: a checkpoint has replaced it")]
    ReplacedByCheckpoint(Seq),
    #[error("cannot repair frame {0}: {1}")]
    InvalidCheckpoint(Seq, &'static str),
    #[error("cannot write the repaired frames: free some disk space")]
    NoSpace,
    /// The node is stopping.
    #[error("the node is stopping")]
    NodeStopping,
    /// The index could not be updated.
    #[error(transparent)]
    Index(#[from] IndexError),
}

/// Verifies replacement frames against the chain hashes on both sides of a damaged range.
#[derive(Debug)]
pub struct RepairVerifier {
    range: DamagedRange,
    chain_hash: ChainHash,
    next_seq: Seq,
    buffered_frames: Vec<Frame>,
    buffered_bytes: usize,
}

/// Replacement frames that are proven identical to the originals. They cover a damaged range or a prefix of it.
#[derive(Clone, Debug)]
pub struct VerifiedFrames {
    pub(crate) shard: ShardId,
    pub(crate) frames: Vec<Frame>,
}

impl VerifiedFrames {
    /// Returns the entries to write to the volume.
    pub fn entries(&self) -> Vec<VolumeEntry> {
        self.frames.iter().cloned().map(VolumeEntry::MovedFrame).collect()
    }
}

impl RepairVerifier {
    pub fn new(range: DamagedRange) -> Self {
        let (chain_hash, next_seq) = (range.previous_chain_hash, range.first_seq);
        Self { range, chain_hash, next_seq, buffered_frames: Vec::new(), buffered_bytes: 0 }
    }

    /// Verifies the next frame, and returns whether it is the last of the range.
    ///
    /// # Errors
    /// Fails if the frame does not follow the previous one.
    pub fn push(&mut self, frame: Frame) -> Result<bool, RepairError> {
        let header = frame.header;
        let (shard, received_seq, expected_seq) = (header.shard_id(), header.seq, self.next_seq);
        if self.range.has_checkpoint || header.kind == FrameKind::Checkpoint {
            return Err(RepairError::ReplacedByCheckpoint(expected_seq));
        }
        if (shard, received_seq) != (self.range.shard, expected_seq) {
            return Err(RepairError::UnexpectedFrame { shard, received_seq, expected_seq });
        }
        if received_seq > self.range.last_seq || !frame.directly_follows(self.chain_hash) {
            return Err(RepairError::ChainMismatch(received_seq));
        }
        (self.chain_hash, self.next_seq) = (header.chain_hash, received_seq.next());
        // Buffer frames only up to `MAX_BUFFERED_REPAIR_BYTES`. Later ones are just verified, and are fetched again once the
        // buffered ones are stored.
        if self.buffered_frames.is_empty()
            || self.buffered_bytes + frame.encoded_len() <= MAX_BUFFERED_REPAIR_BYTES
        {
            let is_gapless =
                self.buffered_frames.last().is_none_or(|last| last.header.seq.next() == received_seq);
            if is_gapless {
                self.buffered_bytes += frame.encoded_len();
                self.buffered_frames.push(frame);
            }
        }
        Ok(received_seq == self.range.last_seq)
    }

    /// Returns the verified frames, after the whole range was pushed.
    ///
    /// # Errors
    /// Fails if the chain does not match at the end of the range.
    pub fn finish(self) -> Result<VerifiedFrames, RepairError> {
        let last_seq = self.range.last_seq;
        if self.next_seq != last_seq.next() || !self.range.end_reference.matches(self.chain_hash) {
            return Err(RepairError::ChainMismatch(last_seq));
        }
        Ok(VerifiedFrames { shard: self.range.shard, frames: self.buffered_frames })
    }
}

impl LogReader {
    /// Returns the range of damaged frames around the applied frame `seq`. `None` if that frame is unknown.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn damaged_range(&self, shard: ShardId, seq: Seq) -> Result<Option<DamagedRange>, ReadError> {
        let Some(mark) = self.index().last_applied_frame(shard)? else { return Ok(None) };
        if seq > mark.seq || seq == Seq::ZERO {
            return Ok(None);
        }
        let mut has_checkpoint = false;
        let mut bounds_of = |seq: Seq| -> Result<(Seq, Seq), IndexError> {
            let run = self.index().dropped_seq_range(shard, seq)?;
            has_checkpoint |= run.is_some();
            Ok(run.map_or((seq, seq), |(first, last, _)| (first, last)))
        };
        let (mut first_seq, mut last_seq) = bounds_of(seq)?;
        let previous_chain_hash = loop {
            match self.chain_hash_at(shard, first_seq.prev()) {
                Ok(Some(chain)) => break chain,
                Ok(None) => return Ok(None),
                Err(ReadError::Volume(error)) if !error.is_transient() => {
                    first_seq = bounds_of(first_seq.prev())?.0
                }
                Err(error) => return Err(error),
            }
        };
        let end_reference = loop {
            if last_seq == mark.seq {
                break RepairEndReference::LastAppliedFrame(mark.chain_hash);
            }
            match self.frame_header(shard, last_seq.next()) {
                Ok(Some(header)) => break RepairEndReference::NextFrame(header),
                Ok(None) => return Ok(None),
                Err(ReadError::Volume(error)) if !error.is_transient() => {
                    last_seq = bounds_of(last_seq.next())?.1
                }
                Err(error) => return Err(error),
            }
        };
        Ok(Some(DamagedRange {
            shard,
            first_seq,
            last_seq,
            previous_chain_hash,
            has_checkpoint,
            end_reference,
        }))
    }

    /// Rereads a range from the disk, and releases the range from quarantine if it is intact. Returns whether the range
    /// was intact.
    ///
    /// A quarantined range can be intact because recovery reads only the volume, and so quarantines everything that
    /// damage *may* have affected. This check uses the index, which has the exact location of each applied frame.
    pub fn unquarantine_range_if_intact(&self, range: &DamagedRange) -> bool {
        let DamagedRange { shard, first_seq, last_seq, .. } = *range;
        let (mut seq, mut chain_hash) = (first_seq, range.previous_chain_hash);
        while seq <= last_seq {
            let Ok(Some(location)) = self.index().frame_location(shard, seq) else { return false };
            // Bypass the page cache, which could hide damage on the disk.
            let Ok(frame) = self.volume().read_expected_frame_uncached(location, shard, seq) else {
                return false;
            };
            if !frame.directly_follows(chain_hash) {
                return false;
            }
            (seq, chain_hash) = (frame.header.last_seq().next(), frame.header.chain_hash);
        }
        let is_intact = seq == last_seq.next() && range.end_reference.matches(chain_hash);
        if is_intact {
            self.quarantine().mark_intact(shard, first_seq..=last_seq);
        }
        is_intact
    }

    /// Records the new locations of rewritten frames in the index. The index may still have the old locations if it was
    /// not flushed after the rewrite.
    ///
    /// # Errors
    /// Fails if the index cannot be updated.
    pub fn update_frame_locations(
        &self,
        shard: ShardId,
        moved_frames: &[(Seq, FrameLocation)],
    ) -> Result<(), IndexError> {
        for &(seq, location) in moved_frames {
            // Skip a frame that the index already has at this location, or that has since been deleted.
            let Some(indexed_location) = self
                .index()
                .frame_location(shard, seq)?
                .filter(|indexed_location| *indexed_location != location)
            else {
                continue;
            };
            match self.volume().read_expected_header(location, shard, seq) {
                Ok(header) if self.is_replaced_by_checkpoint(&header)? => {}
                Ok(header) if header.kind == FrameKind::Checkpoint => {
                    self.replay_checkpoint(shard, seq, location, indexed_location)?;
                }
                Ok(header) => {
                    if !is_other_compaction_stage(&header, indexed_location, location) {
                        self.count_old_copy_as_dead(&header, indexed_location)?;
                    }
                    self.relocate_frames(shard, &[(header, location)])?;
                }
                Err(error) => {
                    tracing::error!(%shard, %seq, %error, "cannot read a frame after repairing it");
                    self.quarantine().add(shard, seq..=seq);
                }
            }
        }
        Ok(())
    }

    /// Records the location of a frame's new, identical copy.
    ///
    /// # Errors
    /// Fails if the frame is no longer in the index, or the index cannot be updated.
    pub fn relocate_copied_frame(
        &self,
        header: FrameHeader,
        location: FrameLocation,
    ) -> Result<(), IndexError> {
        let old_location = self.index().frame_location(header.shard_id(), header.seq)?;
        self.index().relocate_frames(header.shard_id(), &[(header, location)])?;
        old_location.map_or(Ok(()), |old_location| self.count_old_copy_as_dead(&header, old_location))
    }

    /// Deleting the frame's events later counts only its new copy, so the old one could otherwise stay on the disk.
    fn count_old_copy_as_dead(&self, header: &FrameHeader, old: FrameLocation) -> Result<(), IndexError> {
        let now = last_retention_time(self.index())?.unwrap_or(header.hlc.time());
        self.index().record_dead_bytes([(old.file_number, u64::from(old.len))].into(), now)
    }

    /// Records the new locations of frames. A frame may be at another stage of log compaction than the one that it
    /// replaces, in which case its lane must be compacted again.
    fn relocate_frames(
        &self,
        shard: ShardId,
        frames: &[(FrameHeader, FrameLocation)],
    ) -> Result<(), IndexError> {
        for &(header, location) in frames {
            if let Some(old_location) = self.index().frame_location(shard, header.seq)?
                && is_other_compaction_stage(&header, old_location, location)
            {
                self.index().clear_compaction_progress(header.stored_lane())?;
                let result = CompactionResult {
                    file_number: CompactionResult::NO_FILE,
                    moved_frames: vec![(header, old_location, location)],
                    ..CompactionResult::default()
                };
                self.index().apply_compaction(shard, &result, header.hlc.time())?;
            }
        }
        self.index().relocate_frames(shard, frames)
    }

    /// Returns whether the index has a checkpoint that covers the frame and extends beyond it.
    fn is_replaced_by_checkpoint(&self, header: &FrameHeader) -> Result<bool, IndexError> {
        let run = self.index().dropped_seq_range(header.shard_id(), header.seq)?;
        Ok(run.is_some_and(|(_, last, _)| header.kind != FrameKind::Checkpoint || last > header.last_seq()))
    }

    /// Applies a checkpoint from the volume to the index. `old_location` is the former location of the first frame that
    /// the checkpoint replaces.
    ///
    /// If the index did not record the checkpoint, the frames that it replaces would later be replaced by a second
    /// checkpoint. An index cannot be rebuilt from overlapping checkpoints.
    fn replay_checkpoint(
        &self,
        shard: ShardId,
        seq: Seq,
        location: FrameLocation,
        old_location: FrameLocation,
    ) -> Result<(), IndexError> {
        // If the checkpoint is damaged, skip it and leave the index unchanged.
        let frame = self.volume().read_expected_frame(location, shard, seq).ok();
        let Some(run) = frame.and_then(|frame| DroppedFrameRun::from_checkpoint(&frame).ok()) else {
            return Ok(());
        };
        let now = run.end().hlc.time();
        let compaction_result = CompactionResult {
            file_number: if run.has_compacted_lanes() {
                CompactionResult::NO_FILE
            } else {
                old_location.file_number
            },
            dropped_frame_runs: vec![(run, location)],
            ..CompactionResult::default()
        };
        self.index().apply_compaction(shard, &compaction_result, now)
    }

    /// Writes verified frames to the volume and, once they are synced, updates the index in one batch. Recovery handles
    /// a crash between the two steps. Returns the number of frames.
    ///
    /// # Errors
    /// [`RepairError`].
    pub(crate) async fn store_repaired_frames(
        &self,
        writer: &WriterHandle,
        verified: VerifiedFrames,
    ) -> Result<u64, RepairError> {
        let _guard = self.quarantine().repair_write_lock.lock().await;
        let (locations_tx, locations) = oneshot::channel();
        writer.submit(WriteSubmission {
            shard: verified.shard,
            entries: verified.entries(),
            on_flushed: Box::new(move |flushed| drop(locations_tx.send(flushed.locations))),
        });
        let locations = locations.await.map_err(|_| RepairError::NodeStopping)?;
        Ok(self.record_repaired_frames(&verified, locations)?)
    }

    pub(crate) fn mark_file_of_frame_damaged(&self, shard: ShardId, seq: Seq) -> Result<(), IndexError> {
        let Some(location) = self.index().frame_location(shard, seq)? else { return Ok(()) };
        self.quarantine().add_damaged_file(self.index(), location.file_number)
    }

    /// Records in the index that the verified frames are synced at `locations`. Returns the number of frames.
    ///
    /// # Errors
    /// Fails if the index cannot be updated.
    pub fn record_repaired_frames(
        &self,
        verified: &VerifiedFrames,
        locations: Vec<Option<FrameLocation>>,
    ) -> Result<u64, IndexError> {
        let VerifiedFrames { shard, frames } = verified;
        let (Some(first_frame), Some(last_frame)) = (frames.first(), frames.last()) else { return Ok(0) };
        let seq_range = first_frame.header.seq..=last_frame.header.seq;
        let frames_with_locations = frames.iter().zip(locations);
        let mut moved_frames: Vec<(FrameHeader, FrameLocation)> = Vec::new();
        for (frame, location) in frames_with_locations {
            let (header, Some(location)) = (&frame.header, location) else { continue };
            let dead_bytes = [(location.file_number, u64::from(location.len))];
            if self.is_replaced_by_checkpoint(header)? {
                self.index().record_dead_bytes(dead_bytes.into(), header.hlc.time())?;
            } else {
                self.mark_file_of_frame_damaged(*shard, header.seq)?;
                // Deleted events must leave the disk again.
                if header.kind == FrameKind::Events
                    && self
                        .index()
                        .lane_state(header.stored_lane())?
                        .is_some_and(|state| header.next_offset() <= state.start_offset)
                {
                    self.index().record_dead_bytes(dead_bytes.into(), header.hlc.time())?;
                }
                moved_frames.push((frame.header, location));
            }
        }
        self.relocate_frames(*shard, &moved_frames)?;
        self.quarantine().mark_repaired(*shard, seq_range);
        Ok(moved_frames.len() as u64)
    }
}

/// Returns whether log compaction may have changed a frame between its two copies.
fn is_other_compaction_stage(header: &FrameHeader, old: FrameLocation, new: FrameLocation) -> bool {
    header.is_compacted() || old.len != new.len
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests_support::tick_frame;

    fn build_log(len: u64) -> Vec<Frame> {
        let mut log: Vec<Frame> = Vec::new();
        for seq in 1..=len {
            let previous_chain_hash = log.last().map_or(ChainHash::GENESIS, |frame| frame.header.chain_hash);
            let unchained_frame = tick_frame(seq);
            log.push(Frame::build(unchained_frame.header, previous_chain_hash, unchained_frame.payload));
        }
        log
    }

    fn damaged_range_in(log: &[Frame], first: usize, last: usize) -> DamagedRange {
        DamagedRange {
            shard: log[0].header.shard_id(),
            first_seq: Seq(first as u64),
            last_seq: Seq(last as u64),
            previous_chain_hash: log[first - 2].header.chain_hash,
            has_checkpoint: false,
            end_reference: match log.get(last) {
                Some(next) => RepairEndReference::NextFrame(next.header),
                None => RepairEndReference::LastAppliedFrame(log[last - 1].header.chain_hash),
            },
        }
    }

    #[test]
    fn accepts_only_frames_whose_chain_hashes_match_both_ends_of_range() {
        let log = build_log(6);
        for last in [4, 6] {
            let mut verifier = RepairVerifier::new(damaged_range_in(&log, 3, last));
            for frame in &log[2..last] {
                let is_last = verifier.push(frame.clone()).unwrap();
                assert_eq!(is_last, frame.header.seq.0 == last as u64);
            }
            assert_eq!(verifier.finish().unwrap().frames, log[2..last]);
        }
        // Build a log that diverges at frame 4, but whose own chain is consistent.
        let mut diverged_log = log[..3].to_vec();
        for seq in 4..=6 {
            let header_fields = FrameHeader { event_count: 9, ..log[seq - 1].header };
            diverged_log.push(Frame::build(
                header_fields,
                diverged_log[seq - 2].header.chain_hash,
                log[seq - 1].payload.clone(),
            ));
        }
        for last in [4, 6] {
            let mut verifier = RepairVerifier::new(damaged_range_in(&log, 3, last));
            for frame in &diverged_log[2..last] {
                verifier.push(frame.clone()).expect("the frames match the chain before the range");
            }
            assert!(matches!(verifier.finish(), Err(RepairError::ChainMismatch(_))));
        }
        let mut verifier = RepairVerifier::new(damaged_range_in(&log, 3, 4));
        assert!(
            matches!(verifier.push(log[3].clone()), Err(RepairError::UnexpectedFrame { .. })),
            "one is left out"
        );
        verifier.push(log[2].clone()).unwrap();
        assert!(matches!(verifier.finish(), Err(RepairError::ChainMismatch(_))), "and one is missing");
    }
}
