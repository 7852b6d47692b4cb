//! Repairs a damaged range in which this node or the source has replaced frames with checkpoints.
//!
//! Each node compacts on its own, so its checkpoints cannot be copied from another. The source's log is instead cut
//! wherever both nodes have a boundary. A piece that is one frame on both nodes is copied. Any other piece becomes a new
//! checkpoint, unless this node still needs one of its frames: such a piece stays quarantined for another source.

use std::collections::BTreeSet;

use meridian_storage::index::{CompactionResult, Index, IndexError, RecentProducerBatch};
use meridian_storage::{
    ChainHash, DroppedFrameRun, Frame, FrameHeader, FrameKind, FrameLocation, VolumeEntry, WriterHandle,
};
use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};

use crate::effects::frame_index_update;
use crate::host::ShardHost;
use crate::read::LogReader;
use crate::repair::{DamagedRange, MAX_BUFFERED_REPAIR_BYTES, RepairError, VerifiedFrames};

/// Limits the time for which a publish may have to wait for a write of repaired frames.
const MAX_FRAMES_PER_WRITE: usize = 64;

/// Collects the replacements for a damaged range from one source. The methods block on the disk.
pub struct CheckpointRepair {
    reader: LogReader,
    range: DamagedRange,
    next_seq: Seq,
    chain_hash: ChainHash,
    /// The piece that has not reached a common boundary yet.
    open_run: Option<DroppedFrameRun>,
    runs: Vec<DroppedFrameRun>,
    frames: Vec<Frame>,
    frame_bytes: usize,
    is_verified: bool,
}

impl CheckpointRepair {
    pub fn new(reader: LogReader, range: DamagedRange) -> Self {
        let (next_seq, chain_hash) = (range.first_seq, range.previous_chain_hash);
        Self {
            reader,
            range,
            next_seq,
            chain_hash,
            open_run: None,
            runs: Vec::new(),
            frames: Vec::new(),
            frame_bytes: 0,
            is_verified: false,
        }
    }

    /// Adds the source's next frame or checkpoint, and returns whether the repair is complete and verified.
    ///
    /// # Errors
    /// Fails if the source's log differs from this node's.
    pub fn push(&mut self, frame: Frame) -> Result<bool, RepairError> {
        let (header, shard, seq) = (frame.header, self.range.shard, self.next_seq);
        let last_seq = header.last_seq();
        if header.shard_id() != shard || !(header.seq..=last_seq).contains(&seq) {
            return Err(RepairError::UnexpectedFrame {
                shard: header.shard_id(),
                received_seq: header.seq,
                expected_seq: seq,
            });
        }
        if !frame.directly_follows(self.chain_hash) {
            return Err(RepairError::ChainMismatch(seq));
        }
        (self.next_seq, self.chain_hash) = (last_seq.next(), header.chain_hash);
        let local_run = self.reader.index().dropped_seq_range(shard, last_seq)?;
        if local_run.is_none() && self.open_run.is_none() && header.kind != FrameKind::Checkpoint {
            // Frames beyond the limit are only verified, and a later repair fetches them again.
            if self.frame_bytes < MAX_BUFFERED_REPAIR_BYTES {
                self.frame_bytes += frame.encoded_len();
                self.frames.push(frame);
            }
        } else {
            let mut run = summarise_frame(&frame)?.narrow_to_missing_frames(seq, |_, _| None);
            if let Some(mut open_run) = self.open_run.take() {
                if !open_run.try_append(&run) {
                    return Err(RepairError::InvalidCheckpoint(seq, "the checkpoint has too many lanes"));
                }
                run = open_run;
            }
            if local_run.is_some_and(|(_, local_last_seq, _)| local_last_seq > last_seq) {
                self.open_run = Some(run);
                return Ok(false);
            }
            self.runs.push(run);
        }
        self.is_verified = last_seq >= self.range.last_seq && self.verify_end(last_seq)?;
        Ok(self.is_verified)
    }

    /// Compares the source's chain with the local log. Returns `false` if the local frames at `seq` are unreadable too.
    fn verify_end(&self, seq: Seq) -> Result<bool, RepairError> {
        let shard = self.range.shard;
        let mark = self.reader.index().last_applied_frame(shard)?;
        let mark = mark.filter(|mark| mark.seq >= seq).ok_or(IndexError::FrameNotApplied { shard, seq })?;
        let is_match = if mark.seq == seq {
            mark.chain_hash == self.chain_hash
        } else if let Ok(Some(chain_hash)) = self.reader.chain_hash_at(shard, seq) {
            chain_hash == self.chain_hash
        } else if let Ok(Some(next)) = self.reader.frame_header(shard, seq.next()) {
            next.follows_chain_hash(self.chain_hash)
        } else {
            return Ok(false);
        };
        if is_match { Ok(true) } else { Err(RepairError::ChainMismatch(seq)) }
    }

    /// Stores the replacements, and returns the number of frames and checkpoints. No compaction may run meanwhile.
    fn store(self, writer: &WriterHandle, now: Timestamp) -> Result<u64, RepairError> {
        let Self { reader, range: DamagedRange { shard, last_seq, .. }, runs, frames, is_verified, .. } =
            self;
        if !is_verified {
            return Err(RepairError::ChainMismatch(last_seq));
        }
        let index = reader.index();
        // The shard may have been erased since the fetch.
        index.last_applied_frame(shard)?.ok_or(IndexError::FrameNotApplied { shard, seq: last_seq })?;
        let write = |entries: &[VolumeEntry]| {
            writer.write_priority_entries(entries, false).ok().flatten().ok_or(RepairError::NoSpace)
        };
        let live_row_seqs = index.seqs_with_live_state_rows(shard)?;
        let mut count = 0;
        // As in a compaction, the trims that a checkpoint relies on must be durable before it.
        index.flush()?;
        for mut run in runs {
            if !can_replace_with_checkpoint(index, shard, &run, &live_row_seqs)? {
                continue;
            }
            index.mark_compacted_lanes(shard, &mut run)?;
            // The source may have sent state rows that only this replica has replaced.
            run.mark_state_replaced_at(
                live_row_seqs.last().copied().unwrap_or_default().max(index.state_complete_at(shard)?),
            );
            let (first_seq, last_seq) = (run.first_seq(), run.last_seq());
            let run = run.narrow_to_missing_frames(first_seq, |stream, partition| {
                let state = index.lane_state(Lane { stream, partition, origin: shard.origin });
                Some(state.ok().flatten().map_or(Offset::ZERO, |state| state.start_offset))
            });
            let locations = write(&[VolumeEntry::MovedFrame(run.to_checkpoint())])?;
            let location = locations.into_iter().flatten().next().ok_or(RepairError::NoSpace)?;
            reader.mark_file_of_frame_damaged(shard, first_seq)?;
            let result =
                CompactionResult { dropped_frame_runs: vec![(run, location)], ..CompactionResult::default() };
            index.apply_compaction(shard, &result, now)?;
            reader.quarantine().mark_repaired(shard, first_seq..=first_seq);
            reader.quarantine().mark_intact(shard, first_seq..=last_seq);
            count += 1;
        }
        let consecutive_frames = frames.chunk_by(|frame, next| frame.header.seq.next() == next.header.seq);
        for batch in consecutive_frames.flat_map(|frames| frames.chunks(MAX_FRAMES_PER_WRITE)) {
            let verified = VerifiedFrames { shard, frames: batch.to_vec() };
            count += reader.record_repaired_frames(&verified, write(&verified.entries())?)?;
        }
        Ok(count)
    }
}

impl ShardHost {
    /// Stores a complete repair, and returns the number of frames and checkpoints.
    ///
    /// # Errors
    /// [`RepairError`].
    pub async fn store_checkpoint_repair(&self, repair: CheckpointRepair) -> Result<u64, RepairError> {
        let _guard = self.cleaner_lock.lock().await;
        let (writer, now) = (self.shared.writer.clone(), self.shared.clock.now());
        let result = tokio::task::spawn_blocking(move || repair.store(&writer, now)).await;
        result.map_err(|_| RepairError::NodeStopping)?
    }
}

/// Returns whether `run` covers only whole local checkpoints, dead frames, and frames that the source's log compaction
/// has removed.
fn can_replace_with_checkpoint(
    index: &Index,
    shard: ShardId,
    run: &DroppedFrameRun,
    live_row_seqs: &BTreeSet<Seq>,
) -> Result<bool, IndexError> {
    let (first_seq, last_seq) = (run.first_seq(), run.last_seq());
    if index.entry_bounds(shard, first_seq)?.0 != first_seq
        || index.entry_bounds(shard, last_seq)?.1 != last_seq
        || live_row_seqs.range(first_seq..=last_seq).next().is_some()
    {
        return Ok(false);
    }
    let mut first_frame_seq = first_seq;
    while let Some((_, run_end, _)) = index.dropped_seq_range(shard, first_frame_seq)? {
        if run_end == last_seq {
            return Ok(true);
        }
        first_frame_seq = run_end.next();
    }
    for (stream, partition, dropped) in run.lanes() {
        let oldest_frame =
            index.read_lane(Lane { stream, partition, origin: shard.origin }, Offset::ZERO, 1)?.pop();
        if oldest_frame.is_some_and(|frame| frame.seq <= last_seq && frame.base_offset < dropped.deleted_end)
        {
            return Ok(false);
        }
    }
    Ok(true)
}

fn summarise_frame(frame: &Frame) -> Result<DroppedFrameRun, RepairError> {
    if frame.header.kind != FrameKind::Checkpoint {
        return Ok(extend_dropped_frame_run(None, frame));
    }
    DroppedFrameRun::from_checkpoint(frame)
        .map_err(|reason| RepairError::InvalidCheckpoint(frame.header.seq, reason))
}

/// Adds `frame` to the run that it follows, or starts a run with it.
pub fn extend_dropped_frame_run(run: Option<DroppedFrameRun>, frame: &Frame) -> DroppedFrameRun {
    let header = &frame.header;
    let effects = frame_index_update(frame, FrameLocation { file_number: 0, byte_offset: 0, len: 0 });
    let mut run = match run {
        Some(mut run) => {
            run.add(header, effects.max_timestamp);
            run
        }
        None => DroppedFrameRun::new(header, effects.max_timestamp),
    };
    // Keep the producers' sequences, which the origin needs if it is ever restored from this region.
    if let Some(producer) = effects.producer {
        let batch = RecentProducerBatch {
            first_sequence: producer.first_sequence,
            last_sequence: producer.last_sequence,
            base_offset: header.base_offset,
            seq: header.seq,
            hlc: header.received_hlc(),
        };
        run.record_producer_batch((header.stream, header.partition, producer.id), producer.epoch, batch);
    }
    run
}

/// Replaces each run of excluded frames among the consecutive `frames` with a checkpoint. Only committed frames of events
/// may be excluded.
pub fn replace_with_checkpoints(
    frames: Vec<Frame>,
    is_excluded: impl Fn(&FrameHeader) -> bool,
) -> Vec<Frame> {
    let (mut result, mut run) = (Vec::new(), None::<DroppedFrameRun>);
    for frame in frames {
        if is_excluded(&frame.header) {
            run = Some(extend_dropped_frame_run(run, &frame));
        } else {
            result.extend(run.take().map(|run| run.to_checkpoint()));
            result.push(frame);
        }
    }
    result.extend(run.map(|run| run.to_checkpoint()));
    result
}
