//! Reclaims disk space by compacting a volume file whose frames are mostly no longer needed (dead). Live frames are
//! rewritten, and checkpoints replace the dead ones.
//!
//! Compaction yields entries to write and, once they are synced, index updates. The file may be released only after the
//! index is durable ([`WriterHandle::release_files`](crate::WriterHandle::release_files)). A file is not compacted
//! while it holds frames that are not durably applied or that await repair, or if damage may hide some of its entries.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use meridian_types::{Lane, Offset, ProducerId, Seq, ShardId};

use crate::index::{CompactionResult, Index, IndexError};
use crate::record::{VOLUME_RECORD_BYTES, VolumeEntry};
use crate::volume::{ReadError, ScannedEntry, ScannedFile, VolumeReader};
use crate::{DroppedFrameRun, Frame, FrameHeader, FrameKind, FrameLocation, invariants};

/// Maximum number of frames rewritten in one step.
const MAX_FRAMES_PER_COMPACTION_STEP: usize = 1024;
/// Number of producers read from the index at a time.
const PRODUCERS_PER_INDEX_READ: usize = 1024;
/// Size up to which a checkpoint is always merged with its neighbours. A larger checkpoint is merged only if it is at
/// most `MAX_CHECKPOINT_MERGE_SIZE_RATIO` times the neighbour's size. This rule keeps the number of checkpoints low without repeatedly
/// rewriting large checkpoints.
const SMALL_CHECKPOINT_MAX_BYTES: usize = 64 * 1024;
const MAX_CHECKPOINT_MERGE_SIZE_RATIO: usize = 8;

/// An error from compacting a file.
#[derive(Debug, thiserror::Error)]
pub enum CompactionError {
    /// A frame cannot be read. The file is left for repair.
    #[error(transparent)]
    Volume(#[from] ReadError),
    /// The index cannot be read or written.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// A checkpoint frame cannot be decoded.
    #[error("frame {1} of shard {0}: {2}")]
    InvalidCheckpoint(ShardId, Seq, &'static str),
}

/// The frames of a file to which the index refers.
pub type FramesByShard = BTreeMap<ShardId, BTreeMap<Seq, (FrameHeader, FrameLocation)>>;

/// The plan for compacting one file.
#[derive(Debug)]
pub struct FileCompactionPlan {
    file_number: u64,
    last_write_round: u64,
    shards: VecDeque<(ShardId, ShardCompactionPlan)>,
}

/// One shard's frames to rewrite and ranges to drop.
#[derive(Debug, Default)]
struct ShardCompactionPlan {
    live_frames: VecDeque<(FrameHeader, FrameLocation)>,
    /// Those of `live_frames` that are dead, but held for other regions.
    held_seqs: BTreeSet<Seq>,
    /// The frames that log compaction has built, each with the location of the frame that it replaces.
    compacted_frames: VecDeque<(Frame, FrameLocation)>,
    dropped_frame_runs: VecDeque<DroppedFrameRun>,
}

/// One batch of compaction entries for a single shard.
#[derive(Debug)]
pub struct CompactionStep {
    pub shard: ShardId,
    /// The entries, in write order.
    pub entries: Vec<VolumeEntry>,
    file_number: u64,
    live_frames: Vec<(FrameHeader, FrameLocation)>,
    held_seqs: BTreeSet<Seq>,
    dropped_frame_runs: Vec<DroppedFrameRun>,
}

impl FileCompactionPlan {
    /// Plans the compaction of a scanned file, or returns `None` if the file cannot be compacted now.
    ///
    /// `log_ends` has each shard's last seq, read after the scan, or 0 if the log was fully truncated. A shard that is
    /// missing from `log_ends` has an unknown end, which prevents the compaction. A shard's frames of state rows after
    /// `state_held_after` are rewritten even if they are dead.
    ///
    /// # Errors
    /// Fails if a frame or the index cannot be read, or if a checkpoint frame cannot be decoded.
    pub fn plan(
        scanned_file: &ScannedFile,
        log_ends: &BTreeMap<ShardId, Seq>,
        state_held_after: &dyn Fn(ShardId) -> Seq,
        index: &Index,
        volume: &VolumeReader,
    ) -> Result<Option<Self>, CompactionError> {
        let mut frames_by_shard = FramesByShard::new();
        let mut location_cache = FrameLocationCache { index, prefetched_locations: HashMap::new() };
        // Do not compact a file that is damaged outside its payloads, because the scan may have missed live frames.
        let Ok(file_header) = &scanned_file.header else { return Ok(None) };
        let Some(next_round_number) = scanned_file.next_round_number() else { return Ok(None) };
        for entry in scanned_file.rounds.iter().flat_map(|round| &round.entries) {
            let ScannedEntry::Frame { header, location, is_intact, .. } = entry else { continue };
            let shard = header.shard_id();
            if index.last_durable_frame(shard).is_none_or(|mark| mark.seq < header.last_seq()) {
                // A frame beyond the log end was truncated and never replaced. This copy can never become live again,
                // because new appends go to other files.
                if log_ends.get(&shard).is_some_and(|end| *end < header.seq) {
                    continue;
                }
                return Ok(None);
            }
            // If the index points elsewhere, the frame was rewritten, repaired, truncated, erased or dropped.
            if location_cache.location(shard, header.seq)? == Some(*location) {
                // The frame is damaged and not yet repaired, because a repair would have moved it. Do not compact the
                // file until it is repaired.
                if !is_intact {
                    return Ok(None);
                }
                frames_by_shard.entry(shard).or_default().insert(header.seq, (*header, *location));
            }
        }
        let plan =
            Self::for_frames(file_header.file_number, frames_by_shard, state_held_after, index, volume)?;
        Ok(Some(Self { last_write_round: next_round_number.saturating_sub(1), ..plan }))
    }

    /// Plans the compaction of intact, durably applied frames, without a scan. The plan has no last write round.
    ///
    /// # Errors
    /// Same as [`FileCompactionPlan::plan`].
    pub fn for_frames(
        file_number: u64,
        frames_by_shard: FramesByShard,
        state_held_after: &dyn Fn(ShardId) -> Seq,
        index: &Index,
        volume: &VolumeReader,
    ) -> Result<Self, CompactionError> {
        let mut lane_starts: HashMap<Lane, Offset> = HashMap::new();
        let mut shards = VecDeque::new();
        for (shard, frames) in frames_by_shard {
            let (mut compaction, mut trimmed_lanes) = (ShardCompactionPlan::default(), BTreeSet::new());
            let held_after = LazyCell::new(|| state_held_after(shard));
            for (header, location) in frames.into_values() {
                let mut state_replaced_at = None;
                let is_live = match header.kind {
                    FrameKind::Events => {
                        let lane = header.stored_lane();
                        let lane_start = match lane_starts.get(&lane) {
                            Some(lane_start) => *lane_start,
                            None => {
                                index.lane_state(lane)?.map_or(Offset(u64::MAX), |state| state.start_offset)
                            }
                        };
                        lane_starts.insert(lane, lane_start);
                        header.next_offset() > lane_start
                    }
                    // Keep a frame of state rows while any of its rows is live. Keep an unreadable one until it is
                    // repaired.
                    FrameKind::CursorCommit => {
                        if let Ok(frame) = volume.read_expected_frame(location, shard, header.seq) {
                            state_replaced_at = index.state_rows_replaced_at(&frame)?;
                        }
                        invariants::must_retain_frame(state_replaced_at.is_none())
                    }
                    _ => false,
                };
                let is_held = !is_live && header.kind == FrameKind::CursorCommit && header.seq > *held_after;
                compaction.held_seqs.extend(is_held.then_some(header.seq));
                if is_live || is_held {
                    compaction.live_frames.push_back((header, location));
                } else {
                    let mut run = summarise_dropped_frame(&header, location, volume)?;
                    run.mark_state_replaced_at(state_replaced_at.unwrap_or_default());
                    compaction.push_dropped_frame_run(run);
                    if header.kind == FrameKind::Events {
                        trimmed_lanes.insert(header.stored_lane());
                    }
                }
            }
            for lane in trimmed_lanes {
                compaction.add_producer_batches_to_checkpoints(lane, index)?;
            }
            compaction.merge_adjacent_checkpoints(shard, file_number, index, volume)?;
            shards.push_back((shard, compaction));
        }
        Ok(Self { file_number, last_write_round: 0, shards })
    }

    /// Plans the writes of a log compaction, which replaces durably applied frames of a shard in any file. Checkpoints
    /// replace the `removed_frames`, which must be in log order.
    ///
    /// # Errors
    /// Same as [`FileCompactionPlan::plan`].
    pub fn for_log_compaction(
        shard: ShardId,
        compacted_frames: Vec<(Frame, FrameLocation)>,
        removed_frames: &[FrameHeader],
        index: &Index,
        volume: &VolumeReader,
    ) -> Result<Self, CompactionError> {
        let file_number = CompactionResult::NO_FILE;
        let mut plan =
            ShardCompactionPlan { compacted_frames: compacted_frames.into(), ..Default::default() };
        for header in removed_frames {
            plan.push_dropped_frame_run(DroppedFrameRun::for_compacted_frame(header));
        }
        for lane in removed_frames.iter().map(FrameHeader::stored_lane).collect::<BTreeSet<_>>() {
            plan.add_producer_batches_to_checkpoints(lane, index)?;
        }
        plan.merge_adjacent_checkpoints(shard, file_number, index, volume)?;
        Ok(Self { file_number, last_write_round: 0, shards: [(shard, plan)].into() })
    }

    /// Returns the number of the file's last write round (one write and fsync).
    /// [`WriterHandle::release_files`](crate::WriterHandle::release_files) needs this number.
    pub fn last_write_round(&self) -> u64 {
        self.last_write_round
    }

    /// Returns the number of bytes that the compaction will write.
    pub fn live_bytes(&self) -> u64 {
        let live_frames = self.shards.iter().flat_map(|(_, compaction)| &compaction.live_frames);
        let dropped_runs = self.shards.iter().flat_map(|(_, compaction)| &compaction.dropped_frame_runs);
        let frames = live_frames
            .map(|(_, location)| u64::from(location.len))
            .chain(dropped_runs.map(|run| run.checkpoint_frame_len() as u64));
        frames.map(|bytes| VOLUME_RECORD_BYTES as u64 + bytes).sum()
    }

    /// Returns the next entries to write (about `max_bytes`, at least one frame), or `None` when the compaction is
    /// complete.
    ///
    /// # Errors
    /// [`CompactionError`] if the file cannot be compacted, for example because a live frame is unreadable.
    pub fn next_step(
        &mut self,
        volume: &VolumeReader,
        max_bytes: usize,
    ) -> Result<Option<CompactionStep>, CompactionError> {
        while let Some((shard, compaction)) = self.shards.front_mut() {
            let shard = *shard;
            let (entries, live_frames, held_seqs, dropped_frame_runs) = Default::default();
            let mut step = CompactionStep {
                shard,
                entries,
                file_number: self.file_number,
                live_frames,
                held_seqs,
                dropped_frame_runs,
            };
            let (mut bytes, mut reader) = (0, volume.file_span_reader());
            while bytes < max_bytes && step.entries.len() < MAX_FRAMES_PER_COMPACTION_STEP {
                if let Some((header, location)) = compaction.live_frames.pop_front() {
                    bytes += location.len as usize;
                    step.entries.push(VolumeEntry::MovedFrame(reader.read(location, shard, header.seq)?));
                    step.live_frames.push((header, location));
                    step.held_seqs.extend(compaction.held_seqs.take(&header.seq));
                } else if let Some((frame, location)) = compaction.compacted_frames.pop_front() {
                    bytes += frame.encoded_len();
                    step.live_frames.push((frame.header, location));
                    step.entries.push(VolumeEntry::MovedFrame(frame));
                } else if let Some(run) = compaction.dropped_frame_runs.pop_front() {
                    let frame = run.to_checkpoint();
                    bytes += frame.encoded_len();
                    step.entries.push(VolumeEntry::MovedFrame(frame));
                    step.dropped_frame_runs.push(run);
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

impl ShardCompactionPlan {
    /// Appends a run of dropped frames, and merges it into the previous run if the two are adjacent. Runs must be
    /// pushed in log order.
    fn push_dropped_frame_run(&mut self, run: DroppedFrameRun) {
        if self.dropped_frame_runs.back_mut().is_none_or(|last_run| !last_run.try_append(&run)) {
            self.dropped_frame_runs.push_back(run);
        }
    }

    /// Adds idempotent producers' recent batches to the runs of dropped frames that contain them, so that retries are
    /// still detected.
    fn add_producer_batches_to_checkpoints(&mut self, lane: Lane, index: &Index) -> Result<(), IndexError> {
        let mut next_producer_id = Some(ProducerId(0));
        while let Some(first_id) = next_producer_id {
            let producers = index.producers_of(lane, first_id, PRODUCERS_PER_INDEX_READ)?;
            for (id, state) in &producers {
                for batch in &state.batches {
                    let run_index = self.dropped_frame_runs.partition_point(|run| run.last_seq() < batch.seq);
                    if let Some(run) =
                        self.dropped_frame_runs.get_mut(run_index).filter(|run| run.first_seq() <= batch.seq)
                    {
                        run.record_producer_batch((lane.stream, lane.partition, *id), state.epoch, *batch);
                    }
                }
            }
            let last_producer = producers.last().filter(|_| producers.len() == PRODUCERS_PER_INDEX_READ);
            next_producer_id =
                last_producer.and_then(|(producer_id, _)| producer_id.0.checked_add(1)).map(ProducerId);
        }
        Ok(())
    }

    /// Merges each run of dropped frames with the adjacent checkpoints. Otherwise each compacted file would leave one
    /// more checkpoint behind for ever.
    fn merge_adjacent_checkpoints(
        &mut self,
        shard: ShardId,
        file: u64,
        index: &Index,
        volume: &VolumeReader,
    ) -> Result<(), CompactionError> {
        let load_neighbour =
            |seq: Seq, merged_with: &DroppedFrameRun| -> Result<Option<DroppedFrameRun>, CompactionError> {
                let Some((first, last, location)) = index.dropped_seq_range(shard, seq)? else {
                    return Ok(None);
                };
                // Do not merge with a checkpoint that is not yet durable in the index. After a crash, recovery would
                // replay that checkpoint as well as the merged one, and so duplicate its range.
                if index.last_durable_frame(shard).is_none_or(|mark| mark.seq < last) {
                    return Ok(None);
                }
                let is_worth_merging = location.len as usize
                    <= SMALL_CHECKPOINT_MAX_BYTES
                        .max(MAX_CHECKPOINT_MERGE_SIZE_RATIO * merged_with.checkpoint_frame_len());
                // Skip a checkpoint that is in the file being compacted, because `dropped_frame_runs` already includes that
                // checkpoint's frames.
                if location.file_number == file || !is_worth_merging {
                    return Ok(None);
                }
                // Leave a damaged checkpoint as it is.
                let Ok(frame) = volume.read_expected_frame(location, shard, first) else { return Ok(None) };
                DroppedFrameRun::from_checkpoint(&frame)
                    .map(Some)
                    .map_err(|reason| CompactionError::InvalidCheckpoint(shard, first, reason))
            };
        for run in std::mem::take(&mut self.dropped_frame_runs) {
            // First try to append `run` to the previous run of dropped frames. That previous run may now be adjacent
            // to `run`, if it was extended by merging with a checkpoint from another file.
            let mut previous_run = self.dropped_frame_runs.pop_back();
            let merged_with_previous =
                previous_run.as_mut().is_some_and(|previous_run| previous_run.try_append(&run));
            let mut merged_run = if merged_with_previous { previous_run.take().unwrap_or(run) } else { run };
            self.dropped_frame_runs.extend(previous_run);
            while !merged_with_previous
                && let Some(mut preceding_run) = load_neighbour(merged_run.first_seq().prev(), &merged_run)?
                && preceding_run.try_append(&merged_run)
            {
                merged_run = preceding_run;
            }
            while let Some(following_run) = load_neighbour(merged_run.last_seq().next(), &merged_run)?
                // The index finds the frames that log compaction removes by their lanes, which must stay marked.
                && (file != CompactionResult::NO_FILE || merged_run.stays_compacted_before(&following_run))
                && merged_run.try_append(&following_run)
            {}
            self.dropped_frame_runs.push_back(merged_run);
        }
        Ok(())
    }
}

impl CompactionStep {
    /// Returns the dead frames that the step moves, each with its new location among `locations`.
    pub fn held_frames(&self, locations: &[Option<FrameLocation>]) -> Vec<(Seq, FrameLocation)> {
        let seqs = self.live_frames.iter().map(|(header, _)| header.seq);
        seqs.zip(locations.iter().copied().flatten())
            .filter(|(seq, _)| self.held_seqs.contains(seq))
            .collect()
    }

    /// Returns the index update to apply once the entries are synced at `locations`.
    pub fn into_result(self, locations: &[Option<FrameLocation>]) -> CompactionResult {
        let mut locations = locations.iter().copied().flatten();
        let frames_with_new_locations = self.live_frames.into_iter().zip(locations.by_ref());
        let moved_frames = frames_with_new_locations.map(|((header, from), to)| (header, from, to)).collect();
        CompactionResult {
            file_number: self.file_number,
            moved_frames,
            dropped_frame_runs: self.dropped_frame_runs.into_iter().zip(locations).collect(),
        }
    }
}

fn summarise_dropped_frame(
    header: &FrameHeader,
    location: FrameLocation,
    volume: &VolumeReader,
) -> Result<DroppedFrameRun, CompactionError> {
    if header.kind != FrameKind::Checkpoint {
        // Use the frame's HLC time in place of the producer's timestamp, which could only be found by reading the
        // payload.
        return Ok(DroppedFrameRun::new(header, header.received_hlc().time()));
    }
    let (shard, seq) = (header.shard_id(), header.seq);
    let frame = volume.read_expected_frame(location, shard, seq)?;
    DroppedFrameRun::from_checkpoint(&frame)
        .map_err(|reason| CompactionError::InvalidCheckpoint(shard, seq, reason))
}

/// Prefetches frame locations in seq order, so that each index entry is read once.
struct FrameLocationCache<'a> {
    index: &'a Index,
    prefetched_locations: HashMap<ShardId, VecDeque<(Seq, FrameLocation)>>,
}

impl FrameLocationCache<'_> {
    fn location(&mut self, shard: ShardId, seq: Seq) -> Result<Option<FrameLocation>, IndexError> {
        let queue = self.prefetched_locations.entry(shard).or_default();
        while queue.pop_front_if(|(buffered_seq, _)| *buffered_seq < seq).is_some() {}
        if queue.is_empty() {
            queue.extend(self.index.frame_locations(shard, seq, MAX_FRAMES_PER_COMPACTION_STEP)?);
        }
        if queue.front().is_some_and(|(buffered_seq, _)| *buffered_seq > seq) {
            // Query the index directly, because `seq` precedes the prefetched range. This happens because rewritten
            // frames are not stored in seq order.
            return self.index.frame_location(shard, seq);
        }
        Ok(queue.front().filter(|(buffered_seq, _)| *buffered_seq == seq).map(|(_, location)| *location))
    }
}
