//! Reads stored frames: by shard for mirrors and followers, and by lane for consumers.
//!
//! The calls block on the disk, so async callers must use `spawn_blocking`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use meridian_storage::index::{
    BarrierCounts, Index, IndexError, IndexedFrame, LaneChanges, LaneDeletion, LaneState, MetadataRowKind,
    OpenTransaction, ProducerState, TransactionStatuses,
};
use meridian_storage::volume::ReadPurpose;
use meridian_storage::{
    ChainHash, Frame, FrameHeader, FrameKind, FrameLocation, ReadError as VolumeReadError, VolumeReader,
};
use meridian_types::{Lane, LogEpoch, Offset, ProducerId, Seq, ShardId, StreamId, Timestamp};
use parking_lot::{FairMutex, RwLock};

use crate::tail::UnappliedFrame;
use crate::{FrameQuarantine, LogPoint, LogTail, RetentionHolds, ShardPlacementView};

/// Maximum number of index entries read in one lookup.
const MAX_INDEX_ROWS_PER_LOOKUP: usize = 1024;
/// Number of index entries fetched in a read's first lookup. It is small because a few large frames already fill a
/// read.
const INITIAL_INDEX_ROWS_PER_LOOKUP: usize = 32;
/// Avoids reading mostly other shards' data. A span of a volume file is read in one piece only if the shard's frames
/// make up at least 1/`MAX_READ_AMPLIFICATION` of the bytes from its first to its last frame in the span.
const MAX_READ_AMPLIFICATION: u64 = 32;
/// The smallest byte limit for which a read triggers read-ahead. A read with a smaller limit is treated as a single
/// lookup, not as part of a sequential scan.
const MIN_BYTES_FOR_READ_AHEAD: usize = 32 << 10;

/// An error from reading stored data.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The data in the volume is damaged, misplaced or inaccessible.
    #[error(transparent)]
    Volume(#[from] VolumeReadError),
    /// The index cannot be read.
    #[error(transparent)]
    Index(#[from] IndexError),
}

impl ReadError {
    /// Returns whether the error is temporary, and so does not indicate damaged data.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Volume(error) if error.is_transient())
    }
}

/// Reads the frames and lane state stored on this node.
#[derive(Clone)]
pub struct LogReader {
    index: Arc<Index>,
    volume: VolumeReader,
    tails: Arc<RwLock<HashMap<ShardId, Arc<LogTail>>>>,
    quarantine: Arc<FrameQuarantine>,
    retention_holds: Arc<RetentionHolds>,
    /// Held during each read of a digest.
    digest_lock: Arc<FairMutex<()>>,
    reclaims_padding: Arc<AtomicBool>,
    /// Selects each stream's active generation. `None` if the reader uses stored lanes.
    pub(crate) placement: Option<Arc<dyn ShardPlacementView>>,
}

/// Consecutive frames of a lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneFrames {
    /// The frames, in offset order. Their holes include compacted offsets, so the headers must not be stored.
    pub frames: Vec<Frame>,
    /// A lower bound on the lane's end offset at the time of the read. A reader that has not reached this offset should
    /// read again.
    pub lane_end_offset: Offset,
    /// The number of compacted offsets before `lane_end_offset` that no frame followed.
    pub trailing_hole_len: u64,
}

/// An aligned span of a volume file that is read from disk in one piece. It contains frames of several shards, so their
/// readers can share one disk read.
struct AlignedFileSpan {
    file_number: u64,
    span_index_in_file: u64,
    span_bytes: u64,
}

impl AlignedFileSpan {
    fn contains(&self, location: FrameLocation) -> bool {
        location.file_number == self.file_number
            && location.byte_offset / self.span_bytes == self.span_index_in_file
    }
}

/// Returns the aligned file span that contains the first frame of `locations`, or `None` if the span holds too few of
/// the requested frames to be worth reading in one piece. A large frame is read on its own, which avoids
/// joining the parts of a frame that crosses spans.
fn find_span_worth_reading_whole(
    locations: &[(ShardId, Seq, FrameLocation)],
    span_bytes: u64,
) -> Option<AlignedFileSpan> {
    let (_, _, first_location) =
        locations.first().filter(|(_, _, location)| location.len < VolumeReader::MIN_LARGE_FRAME_BYTES)?;
    let read_span = AlignedFileSpan {
        file_number: first_location.file_number,
        span_index_in_file: first_location.byte_offset / span_bytes,
        span_bytes,
    };
    let locations_in_span = locations
        .iter()
        .map(|(_, _, location)| *location)
        .take_while(|location| read_span.contains(*location));
    let (bytes, end) = locations_in_span.fold((0, 0), |(bytes, _), location| {
        let len = u64::from(location.len);
        (bytes + len, location.byte_offset + len)
    });
    let total_bytes = end.saturating_sub(first_location.byte_offset);
    // Reading the whole span is worthwhile only if it holds several wanted frames, and those frames are close
    // together.
    (bytes > u64::from(first_location.len) && bytes * MAX_READ_AMPLIFICATION >= total_bytes)
        .then_some(read_span)
}

impl LogReader {
    /// Creates a reader for an index and the volume that it points into.
    pub fn new(index: Arc<Index>, volume: VolumeReader) -> Self {
        let (tails, quarantine, retention_holds, digest_lock) = Default::default();
        Self {
            reclaims_padding: Arc::default(),
            placement: None,
            index,
            volume,
            tails,
            quarantine,
            retention_holds,
            digest_lock,
        }
    }

    pub(crate) fn with_placement(self, placement: Option<Arc<dyn ShardPlacementView>>) -> Self {
        Self { placement, ..self }
    }

    /// Returns the set of damaged applied frames. Reads add any damage that they detect.
    pub fn quarantine(&self) -> &Arc<FrameQuarantine> {
        &self.quarantine
    }

    /// Returns the tracker of expired events that are kept for other regions and late readers.
    pub fn retention_holds(&self) -> &RetentionHolds {
        &self.retention_holds
    }

    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    pub fn volume(&self) -> &VolumeReader {
        &self.volume
    }

    pub(crate) fn digest_lock(&self) -> &FairMutex<()> {
        &self.digest_lock
    }

    pub(crate) fn add_tail(&self, shard: ShardId, tail: Arc<LogTail>) {
        self.tails.write().insert(shard, tail);
    }

    pub(crate) fn remove_tail(&self, shard: ShardId) {
        self.tails.write().remove(&shard);
    }

    pub(crate) fn tail(&self, shard: ShardId) -> Option<Arc<LogTail>> {
        self.tails.read().get(&shard).cloned()
    }

    /// Lets the cleaner compact files without deleted events. Call this once every node can read checkpoints.
    pub fn enable_padding_compaction(&self) {
        self.reclaims_padding.store(true, Ordering::Relaxed);
    }

    pub(crate) fn reclaims_padding(&self) -> bool {
        self.reclaims_padding.load(Ordering::Relaxed)
    }

    /// Returns the deletion that includes the frame's events, if any.
    pub fn deletion_of(&self, header: &FrameHeader) -> Option<LaneDeletion> {
        self.index.deletions().covering(header)
    }

    /// See [`Index::adopt_deletions`]. Blocks.
    ///
    /// # Errors
    /// Fails if the deletions cannot be stored.
    pub fn adopt_deletions(&self, deletions: &[LaneDeletion]) -> Result<(), ReadError> {
        Ok(self.index.adopt_deletions(deletions)?)
    }

    /// Stops serving the frames before a lane's start offset from memory.
    pub(crate) fn evict_trimmed_frames(&self, state: &LaneState, lane: Lane) {
        if let Some(tail) = self.tail(state.shard) {
            tail.trim(lane, state.start_offset);
        }
    }

    /// Returns a shard's applied frames starting at `from`, from memory only. `None` if they are not cached.
    pub fn cached_applied_frames(&self, shard: ShardId, from: Seq, max_bytes: usize) -> Option<Vec<Frame>> {
        self.tail(shard)?.frames_from(from, max_bytes)
    }

    /// Returns a shard's consecutive applied frames starting at `from`, up to `max_bytes` but at least one if any
    /// exists.
    ///
    /// # Errors
    /// [`ReadError`] if the first frame cannot be read.
    pub fn read_applied_frames(
        &self,
        shard: ShardId,
        from: Seq,
        max_bytes: usize,
    ) -> Result<Vec<Frame>, ReadError> {
        if let Some(frames) = self.cached_applied_frames(shard, from, max_bytes) {
            return Ok(frames);
        }
        // A compaction between two index lookups can make them overlap or miss frames. The tail cache can also return
        // the first of the frames that a checkpoint has replaced.
        let mut frames = self.read_indexed_frames(shard, from, max_bytes)?;
        if frames.first().is_some_and(|first| first.header.seq > from) {
            frames = self.read_indexed_frames(shard, from, max_bytes)?;
        }
        let mut runs = frames.chunk_by(|frame, next| frame.header.last_seq().next() == next.header.seq);
        let consecutive_count = runs.next().map_or(0, <[Frame]>::len);
        frames.truncate(consecutive_count);
        Ok(frames)
    }

    fn read_indexed_frames(
        &self,
        shard: ShardId,
        from: Seq,
        max_bytes: usize,
    ) -> Result<Vec<Frame>, ReadError> {
        let mut next_seq = from;
        let next_locations = |count| {
            let rows = self.index.frame_locations(shard, next_seq, count)?;
            if let Some((last_seq, _)) = rows.last() {
                // A checkpoint covers a range of seqs, so continue after its last one.
                let run_end_seq = self
                    .index
                    .dropped_seq_range(shard, *last_seq)?
                    .map_or(*last_seq, |(_, run_end_seq, _)| run_end_seq);
                next_seq = run_end_seq.next();
            }
            Ok(rows.into_iter().map(|(seq, location)| (shard, seq, location)).collect())
        };
        self.read_frames_within_limit(next_locations, max_bytes, ReadPurpose::Replication)
    }

    /// Returns whether recent reads stopped before large frames that [`LogReader::read_ahead`] has not loaded yet.
    pub fn has_pending_read_ahead(&self) -> bool {
        self.volume.has_pending_read_ahead()
    }

    /// Prefetches the frames that follow the most recent reads. Call this while their results are being sent.
    pub fn read_ahead(&self) {
        self.volume.read_scheduled_frames();
        self.volume.prefetch_next_file_span();
    }

    /// Returns a shard's frames starting at `from`, applied or not, for feeding followers. Reads up to `max_bytes`, but
    /// at least one frame if any exists.
    ///
    /// # Errors
    /// [`ReadError`] if the first frame cannot be read.
    pub fn read_log_frames(
        &self,
        shard: ShardId,
        from: Seq,
        max_bytes: usize,
    ) -> Result<Vec<Frame>, ReadError> {
        let Some(unapplied) = self.tail(shard).and_then(|tail| tail.unapplied_frames_from(from, max_bytes))
        else {
            return self.read_applied_frames(shard, from, max_bytes);
        };
        let mut frames = Vec::with_capacity(unapplied.len());
        for frame in unapplied {
            frames.push(match frame {
                UnappliedFrame::InMemory(frame) => frame,
                UnappliedFrame::OnDisk(seq, location) => {
                    self.volume.read_expected_frame(location, shard, seq)?
                }
            });
        }
        Ok(frames)
    }

    /// Like [`LogReader::read_log_frames`], but from memory only. Returns `None` if the frames are not cached, and an empty
    /// list if the log ends before `from`.
    pub fn cached_log_frames(&self, shard: ShardId, from: Seq, max_bytes: usize) -> Option<Vec<Frame>> {
        let tail = self.tail(shard)?;
        let Some(unapplied) = tail.unapplied_frames_from(from, max_bytes) else {
            return tail.frames_from(from, max_bytes);
        };
        let frame_if_in_memory = |frame| match frame {
            UnappliedFrame::InMemory(frame) => Some(frame),
            UnappliedFrame::OnDisk(..) => None,
        };
        unapplied.into_iter().map(frame_if_in_memory).collect()
    }

    /// Returns the newest applied frame at or below `seq` whose epoch is at most `epoch`. This is the point where two
    /// logs may match.
    ///
    /// # Errors
    /// [`ReadError`] if a frame header cannot be read during the search.
    pub fn newest_log_point_up_to(
        &self,
        shard: ShardId,
        seq: Seq,
        epoch: LogEpoch,
    ) -> Result<LogPoint, ReadError> {
        // Use binary search, because epochs never decrease in a log. Where a checkpoint replaces deleted frames, only
        // the last of those frames can be the result.
        let (mut low, mut high) = (LogPoint::START, seq.0);
        while low.seq.0 < high {
            let middle_seq = Seq(low.seq.0 + (high - low.seq.0).div_ceil(2));
            let Some(header) = self.frame_header(shard, middle_seq)? else {
                high = middle_seq.prev().0;
                continue;
            };
            let last_seq = header.last_seq();
            if last_seq.0 <= high && header.log_epoch <= epoch {
                low = LogPoint { seq: last_seq, epoch: header.log_epoch, chain_hash: header.chain_hash };
            } else {
                high = header.seq.prev().0;
            }
        }
        Ok(low)
    }

    /// Returns the header of an applied frame, or of the checkpoint that replaces it. `None` if the index has no such
    /// frame.
    pub(crate) fn frame_header(&self, shard: ShardId, seq: Seq) -> Result<Option<FrameHeader>, ReadError> {
        if let Some(frame) = self.tail(shard).and_then(|tail| tail.get(seq)) {
            return Ok(Some(frame.header));
        }
        let (first_seq, location) = match self.index.frame_location(shard, seq)? {
            Some(location) => (seq, location),
            None => match self.index.dropped_seq_range(shard, seq)? {
                Some((first_seq, _, location)) => (first_seq, location),
                None => return Ok(None),
            },
        };
        Ok(Some(self.quarantine_on_error(
            shard,
            first_seq,
            self.volume.read_expected_header(location, shard, first_seq),
        )?))
    }

    /// Returns the header of the frame that contains the event at `offset`. `None` if the event does not exist or was
    /// deleted.
    ///
    /// # Errors
    /// Fails if the index or the frame cannot be read.
    pub fn header_at_offset(&self, lane: Lane, offset: Offset) -> Result<Option<FrameHeader>, ReadError> {
        let lane = self.stored_lane(lane);
        let frame = self.index.read_lane(lane, offset, 1)?.pop();
        match frame.filter(|frame| frame.base_offset <= offset) {
            // Log compaction may have replaced the frame since the lookup.
            Some(frame) => Ok(self
                .frame_header(frame.shard, frame.seq)?
                .filter(|header| header.kind == FrameKind::Events)),
            None => Ok(None),
        }
    }

    /// Returns the first offset of the batch that contains `offset`, or `offset` if there is none. Reads only the index.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn batch_start_offset(&self, lane: Lane, offset: Offset) -> Result<Offset, ReadError> {
        let lane = self.stored_lane(lane);
        Ok(self.index.read_lane(lane, offset, 1)?.pop().map_or(offset, |frame| frame.base_offset.min(offset)))
    }

    /// Returns the offset before which this node has none of a lane's events. Unlike the lane's start offset, it also
    /// passes events that were skipped. Reads only the index.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn first_stored_offset(&self, lane: Lane, state: &LaneState) -> Result<Offset, ReadError> {
        let lane = self.stored_lane(lane);
        if state.dropped_bytes == 0 || state.start_offset == state.end_offset {
            return Ok(state.start_offset);
        }
        let frame = self.index.read_lane(lane, state.start_offset, 1)?.pop();
        let hole_start = Offset(state.end_offset.0.saturating_sub(state.trailing_hole_len));
        Ok(frame.map_or(hole_start, |frame| frame.previous_end).max(state.start_offset))
    }

    /// See [`Index::metadata_row`].
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn metadata_row(&self, kind: MetadataRowKind, name: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        Ok(self.index.metadata_row(kind, name)?)
    }

    /// See [`Index::put_metadata_row`].
    ///
    /// # Errors
    /// Fails if the index cannot be written.
    pub fn put_metadata_row(
        &self,
        kind: MetadataRowKind,
        name: &[u8],
        value: &[u8],
    ) -> Result<(), ReadError> {
        Ok(self.index.put_metadata_row(kind, name, value)?)
    }

    /// See [`Index::compaction_progress`].
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn compaction_progress(&self, lane: Lane) -> Result<Option<Vec<u8>>, ReadError> {
        let lane = self.stored_lane(lane);
        Ok(self.index.compaction_progress(lane)?)
    }

    /// See [`Index::put_compaction_progress`].
    ///
    /// # Errors
    /// Fails if the index cannot be written.
    pub fn put_compaction_progress(&self, lane: Lane, progress: &[u8]) -> Result<(), ReadError> {
        let lane = self.stored_lane(lane);
        Ok(self.index.put_compaction_progress(lane, progress)?)
    }

    /// Returns whether a checkpoint has replaced the frame on this node, so that the frame's chain hash is no longer
    /// known. The last frame that a checkpoint replaces does not count, because the checkpoint keeps its hash.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn is_frame_dropped(&self, shard: ShardId, seq: Seq) -> Result<bool, ReadError> {
        Ok(self.index.dropped_seq_range(shard, seq)?.is_some_and(|(_, last_seq, _)| last_seq != seq))
    }

    /// Passes `result` through, and quarantines the frame if the error indicates damage.
    pub(crate) fn quarantine_on_error<T>(
        &self,
        shard: ShardId,
        seq: Seq,
        result: Result<T, VolumeReadError>,
    ) -> Result<T, VolumeReadError> {
        result.inspect_err(|error| {
            if !error.is_transient() {
                self.quarantine.add(shard, seq..=seq);
            }
        })
    }

    /// Returns the chain hash at frame `seq`. `None` if the index has no such frame.
    ///
    /// # Errors
    /// [`ReadError`] if the frame's header cannot be read. A damaged payload is not an error.
    pub fn chain_hash_at(&self, shard: ShardId, seq: Seq) -> Result<Option<ChainHash>, ReadError> {
        if seq == Seq::ZERO {
            return Ok(Some(ChainHash::GENESIS));
        }
        // Where a checkpoint replaces deleted frames, only the last of them has a known chain hash.
        Ok(self
            .frame_header(shard, seq)?
            .filter(|header| header.last_seq() == seq)
            .map(|header| header.chain_hash))
    }

    /// Like [`LogReader::lane_frames`], but from memory only. Returns `None` if the frames are not cached.
    pub fn cached_lane_frames(
        &self,
        shard: ShardId,
        lane: Lane,
        from: Offset,
        max_bytes: usize,
    ) -> Option<LaneFrames> {
        let lane = self.stored_lane(lane);
        let (frames, lane_end_offset) = self.tail(shard)?.lane_frames(lane, from, max_bytes)?;
        Some(LaneFrames { frames, lane_end_offset, trailing_hole_len: 0 })
    }

    /// Returns the frames of a lane that contain the offsets from `from` on, up to `max_bytes` but at least one if any
    /// exists. The first frame may start before `from`.
    ///
    /// # Errors
    /// [`ReadError`] if the first frame cannot be read.
    pub fn lane_frames(&self, lane: Lane, from: Offset, max_bytes: usize) -> Result<LaneFrames, ReadError> {
        let lane = self.stored_lane(lane);
        let Some(state) = self.index.lane_state(lane)? else { return Ok(LaneFrames::default()) };
        let (mut next_offset, mut previous_ends) = (from, Vec::new());
        let next_locations = |count| {
            let rows = self.index.read_lane(lane, next_offset, count)?;
            next_offset = rows.last().map_or(next_offset, IndexedFrame::next_offset);
            previous_ends.extend(rows.iter().map(|row| row.previous_end));
            Ok(rows.into_iter().map(|row| (state.shard, row.seq, row.location)).collect())
        };
        let mut frames = self.read_frames_within_limit(next_locations, max_bytes, ReadPurpose::Delivery)?;
        // If log compaction runs during the read, a later frame's hole can include frames that were already read.
        let mut read_end = Offset::ZERO;
        for (Frame { header, .. }, previous_end) in frames.iter_mut().zip(previous_ends) {
            header.extension.hole_len = header.base_offset.0.saturating_sub(previous_end.max(read_end).0);
            read_end = header.next_offset();
        }
        Ok(LaneFrames {
            frames,
            lane_end_offset: state.end_offset,
            trailing_hole_len: state.trailing_hole_len,
        })
    }

    /// Like [`LogReader::lane_end_at`], but from memory only. Returns `None` if the frames are not cached.
    pub fn cached_lane_end_at(&self, shard: ShardId, lane: Lane, seq: Seq) -> Option<Offset> {
        let lane = self.stored_lane(lane);
        self.tail(shard)?.lane_end_at(lane, seq)
    }

    /// Returns a lane's end before its first retained frame after `seq`, or else `end`. Searches only before `end`.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn lane_end_at(&self, lane: Lane, seq: Seq, mut end: Offset) -> Result<Offset, ReadError> {
        let lane = self.stored_lane(lane);
        // The result is usually near the end, so search backwards in growing steps before bisecting.
        let (mut low, mut high, mut step) = (0_u64, end.0, 1_u64);
        while low < high {
            let probe = high.saturating_sub(step).max(low.midpoint(high));
            step = step.saturating_mul(8);
            match self.index.read_lane(lane, Offset(probe), 1)?.pop() {
                Some(frame) if frame.seq <= seq => low = frame.next_offset().0,
                Some(frame) => (end, high) = (end.min(frame.previous_end), probe.min(frame.previous_end.0)),
                None => high = probe,
            }
        }
        Ok(end)
    }

    /// Returns the seq of the frame that contains the event before `end`, if it is retained. Reads only the index.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn seq_before_offset(&self, lane: Lane, end: Offset) -> Result<Option<Seq>, ReadError> {
        let lane = self.stored_lane(lane);
        let frame = self.index.read_lane(lane, Offset(end.0.saturating_sub(1)), 1)?.pop();
        match frame {
            Some(frame) if frame.base_offset < end => Ok(Some(frame.seq)),
            Some(frame) if frame.previous_end < end => self.seq_before_offset(lane, frame.previous_end),
            _ => Ok(None),
        }
    }

    /// Returns the lanes of a shard that have applied frames after `seq`, up to `through`, from memory only. `None` if
    /// the cache does not reach back that far.
    pub fn lanes_written_after(&self, shard: ShardId, seq: Seq, through: Seq) -> Option<BTreeSet<Lane>> {
        let lanes = self.tail(shard)?.lanes_written_after(seq, through)?;
        Some(lanes.into_iter().filter_map(|lane| self.logical_lane(lane)).collect())
    }

    /// Reads the frames that `next_locations` lists, up to `max_bytes`. A read for replication may fetch a whole span
    /// of a volume file at once, and then returns only frames from that span.
    fn read_frames_within_limit(
        &self,
        mut next_locations: impl FnMut(usize) -> Result<Vec<(ShardId, Seq, FrameLocation)>, IndexError>,
        max_bytes: usize,
        purpose: ReadPurpose,
    ) -> Result<Vec<Frame>, ReadError> {
        let mut frames = Vec::new();
        let (mut bytes, mut count) = (0, INITIAL_INDEX_ROWS_PER_LOOKUP);
        let (mut active_span, mut span_reader) = (None, self.volume.file_span_reader());
        loop {
            let locations = next_locations(count)?;
            let is_last_lookup = locations.len() < count;
            if bytes == 0 && purpose == ReadPurpose::Replication {
                active_span = find_span_worth_reading_whole(&locations, self.volume.file_span_bytes());
            }
            for (index, &(shard, seq, location)) in locations.iter().enumerate() {
                let exceeds_read_limit = bytes + location.len as usize > max_bytes
                    || active_span.as_ref().is_some_and(|span: &AlignedFileSpan| !span.contains(location));
                if bytes > 0 && exceeds_read_limit {
                    if active_span.is_none() && max_bytes >= MIN_BYTES_FOR_READ_AHEAD {
                        self.schedule_read_ahead(&locations[index..], max_bytes, purpose);
                    }
                    return Ok(frames);
                }
                bytes += location.len as usize;
                let frame = match self.tail(shard).and_then(|tail| tail.get(seq)) {
                    Some(frame) => Ok(frame),
                    None if active_span.is_some() => {
                        self.quarantine_on_error(shard, seq, span_reader.read(location, shard, seq))
                    }
                    None => self.quarantine_on_error(
                        shard,
                        seq,
                        self.volume.read_cached_frame(location, shard, seq, purpose),
                    ),
                };
                match frame {
                    Ok(frame) => frames.push(frame),
                    Err(error) if frames.is_empty() => return Err(error.into()),
                    // Return the intact frames. The next read reports the error.
                    Err(_) => return Ok(frames),
                }
            }
            if is_last_lookup || frames.len() >= MAX_INDEX_ROWS_PER_LOOKUP {
                return Ok(frames);
            }
            count = MAX_INDEX_ROWS_PER_LOOKUP.min(count * 2);
        }
    }

    /// Schedules read-ahead of the frames in `locations` that the next read of `max_bytes` will return.
    fn schedule_read_ahead(
        &self,
        locations: &[(ShardId, Seq, FrameLocation)],
        max_bytes: usize,
        purpose: ReadPurpose,
    ) {
        let mut bytes = 0;
        for (index, &(shard, seq, location)) in locations.iter().enumerate() {
            bytes += location.len as usize;
            let is_in_tail = || self.tail(shard).is_some_and(|tail| tail.get(seq).is_some());
            if (index > 0 && bytes > max_bytes) || is_in_tail() {
                return;
            }
            self.volume.schedule_read_ahead(location, purpose);
        }
    }

    /// Returns a lane's offsets and totals.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn lane_state(&self, lane: Lane) -> Result<Option<LaneState>, ReadError> {
        let lane = self.stored_lane(lane);
        Ok(self.index.lane_state(lane)?)
    }

    /// Returns the outcomes of the transactions that have batches in `[from, to)` of a lane.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn transaction_outcomes(
        &self,
        lane: Lane,
        from: Offset,
        to: Offset,
    ) -> Result<TransactionStatuses, ReadError> {
        let lane = self.stored_lane(lane);
        Ok(self.index.transaction_statuses(lane, from, to)?)
    }

    /// Returns the first offset of the lane's oldest open transaction, clamped to the start and end offsets in `state`.
    /// Returns the end offset if no transaction is open.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn last_stable_offset(&self, lane: Lane, state: &LaneState) -> Result<Offset, ReadError> {
        let lane = self.stored_lane(lane);
        let Some(first) = self.index.first_open_transaction_offset(lane)? else {
            return Ok(state.end_offset);
        };
        // Readers cross a hole only with the batch that follows it, so they could not reach the hole's end.
        let frame = self.index.read_lane(lane, first, 1)?.pop();
        let stable = frame.map_or(first, |frame| frame.previous_end.min(first));
        Ok(stable.clamp(state.start_offset, state.end_offset))
    }

    /// Whether the lane has had a transaction since it was last empty.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn lane_has_transactions(&self, lane: Lane) -> Result<bool, ReadError> {
        let lane = self.stored_lane(lane);
        Ok(self.index.lane_has_transactions(lane)?)
    }

    /// Returns the open transactions of all lanes.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn open_transactions(&self) -> Result<Vec<(Lane, OpenTransaction)>, ReadError> {
        Ok(self.active_rows(self.index.open_transactions()?))
    }

    /// Returns up to `limit` producers of a lane in ID order, starting at `from`.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn list_producers(
        &self,
        lane: Lane,
        from: ProducerId,
        limit: usize,
    ) -> Result<Vec<(ProducerId, ProducerState)>, ReadError> {
        let lane = self.stored_lane(lane);
        Ok(self.index.full_producers_of(lane, from, limit)?)
    }

    /// Returns the lanes of a stream that have data on this node.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn lanes_of(&self, stream: StreamId) -> Result<Vec<(Lane, LaneState)>, ReadError> {
        Ok(self.active_rows(self.index.lanes_of(stream)?))
    }

    /// Returns all lanes that this node knows. This includes the lanes of deleted streams, because lane state is never
    /// removed.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn all_lanes(&self) -> Result<Vec<(Lane, LaneState)>, ReadError> {
        Ok(self.active_rows(self.index.all_lanes()?))
    }

    /// Returns the tracker of which streams have partition barriers.
    pub fn barrier_counts(&self) -> &BarrierCounts {
        self.index.barrier_counts()
    }

    /// Returns the tracker of which lanes have recently grown or been trimmed.
    pub fn lane_changes(&self) -> &LaneChanges {
        self.index.lane_changes()
    }

    /// Returns the base offset of the first batch with an event at or after `time`. `None` if all events are earlier.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn offset_at_time(&self, lane: Lane, time: Timestamp) -> Result<Option<Offset>, ReadError> {
        let lane = self.stored_lane(lane);
        Ok(self.index.offset_at_time(lane, time)?)
    }
}
