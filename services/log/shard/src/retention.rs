//! Computes the first offset that a lane retains under its stream's retention settings.
//!
//! Age is measured from when the bus received an event, never by a producer's clock. The age limit never deletes an
//! event that is younger than the limit, and the byte limit never leaves fewer bytes than the limit. Expired events may
//! still be [held](crate::RetentionHolds) for other regions or consumers, but trimmed or deleted events are not.
//!
//! The settings do not apply to an ordered stream's order records, which are kept until their events are deleted.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use meridian_storage::FrameHeader;
use meridian_storage::index::{DeadBytes, LaneState};
use meridian_storage::partition_barrier::{BACKUP_ERA_FENCE, BarrierRowKind};
use meridian_types::generation::Generation;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::settings::IdempotencyWindow;
use meridian_types::{Cursor, Hlc, Lane, Offset, ShardId, StreamId, Timestamp};

use crate::eviction::LaneEviction;
use crate::retention_clock::last_retention_time;
use crate::{LogReader, ReadError};

/// The retention settings that apply to each lane of a stream on this node.
#[derive(Clone, Debug, Default)]
pub struct LaneRetention {
    /// How long events are retained. `None` means no age limit.
    pub max_age: Option<Duration>,
    /// Payload bytes of the newest events that each lane retains. `None` means no size limit.
    pub max_retained_bytes: Option<u64>,
    /// The cursor up to which the stream was explicitly trimmed.
    pub trim_cursor: Option<Cursor>,
    /// The offset and HLC of a batch of each lane's trimmed history. A replica with another history keeps its events.
    pub trim_anchors: BTreeMap<Lane, (Offset, Hlc)>,
    /// The shards whose mirror link has reported a divergence.
    pub diverged_shards: Vec<ShardId>,
    /// Whether the stream is deleted, so that nothing is retained.
    pub is_deleted: bool,
    /// When the stream's restore ended. The age of the restored events counts from then.
    pub restored_at: Option<Timestamp>,
    /// The size limit applies only once the events from this offset on exceed it.
    pub size_counts_from: Offset,
    /// The lanes whose uploaded events may be evicted.
    pub evictions: BTreeMap<Lane, LaneEviction>,
    /// How long idempotency keys are retained. `None` means the default.
    pub idempotency_window: Option<IdempotencyWindow>,
}

/// Returns the retention settings of a stream. `None` means that everything is retained for now.
pub type RetentionLookup = Arc<dyn Fn(StreamId) -> Option<LaneRetention> + Send + Sync>;

/// Number of index rows read at a time.
const INDEX_ENTRIES_PER_LOOKUP: usize = 1024;

impl LaneRetention {
    /// False only on evidence that the replica has diverged from the history that was trimmed.
    fn has_trimmed_history(
        &self,
        reader: &LogReader,
        (lane, logical): (Lane, Lane),
        state: &LaneState,
    ) -> Result<bool, ReadError> {
        let Some(&(offset, hlc)) = self.trim_anchors.get(&logical) else { return Ok(true) };
        // An event before the anchor can be newer than the anchor only if it was written after a rollback.
        let is_older_up_to = |end: Offset| -> Result<bool, ReadError> {
            let last = readable_header(reader.header_at_offset(lane, Offset(end.0.saturating_sub(1))))?;
            Ok(last.is_none_or(|last| last.event_hlc() <= hlc))
        };
        if offset >= state.end_offset {
            return Ok(!self.diverged_shards.contains(&state.shard) && is_older_up_to(state.end_offset)?);
        }
        // An anchor that is deleted, skipped or damaged on this replica cannot be compared.
        let Some(frame) = reader.index().read_lane(lane, offset, 1)?.pop() else { return Ok(true) };
        match readable_header(reader.frame_header(frame.shard, frame.seq))? {
            Some(header) if offset >= header.base_offset => Ok(header.event_hlc() == hlc),
            Some(header) if offset >= header.previous_end() => is_older_up_to(header.previous_end()),
            _ => Ok(true),
        }
    }

    /// Returns the first offset of a stored lane that the stream's explicit trims keep.
    fn trimmed_start(
        &self,
        reader: &LogReader,
        (lane, logical): (Lane, Lane),
        state: &LaneState,
    ) -> Result<Offset, ReadError> {
        let Some(cursor) = &self.trim_cursor else { return Ok(state.start_offset) };
        let offset = cursor.next(logical.origin, logical.partition);
        let is_due = offset > state.start_offset
            && (offset <= reader.index().deletions().deleted_before(lane)
                || self.has_trimmed_history(&reader.stored(), (lane, logical), state)?);
        Ok(if is_due { offset.min(state.end_offset) } else { state.start_offset })
    }

    /// Returns the first offset of `lane` that the retention settings keep.
    ///
    /// # Errors
    /// Fails if the index or a frame header cannot be read.
    pub fn retained_start_offset(
        &self,
        reader: &LogReader,
        lane: Lane,
        state: &LaneState,
        now: Timestamp,
    ) -> Result<Offset, ReadError> {
        let lane = reader.stored_lane(lane);
        let expired = self.expired_offsets(reader, lane, state, now)?;
        Ok(reader.retention_holds().first_offset_held_for_mirrors(
            reader.index(),
            (lane, state.shard),
            expired,
        )?)
    }

    /// Returns the offsets to delete unless they are held for other regions. Earlier offsets are never held.
    pub(crate) fn expired_offsets(
        &self,
        reader: &LogReader,
        lane: Lane,
        state: &LaneState,
        now: Timestamp,
    ) -> Result<Range<Offset>, ReadError> {
        if self.is_deleted {
            return Ok(state.end_offset..state.end_offset);
        }
        let mut start_offset = state.start_offset;
        let Some(logical) = reader.logical_lane(lane) else {
            // Regions with a longer retention need an inactive copy's expired events, so only trims apply to it.
            if self.trim_cursor.is_some()
                && lane.partition.logical() != ORDER_PARTITION
                && let Some(first) = reader.stored().first_header_from(lane, start_offset)?
                && first.stored_lane() == lane
            {
                start_offset = self.trimmed_start(reader, (lane, first.lane()), state)?;
            }
            return Ok(start_offset..start_offset);
        };
        if logical.partition == ORDER_PARTITION {
            let holds = reader.retention_holds();
            let Some((needed_from, stored_at)) = holds.take_order_lane_trim_limit(logical) else {
                return Ok(start_offset..start_offset);
            };
            let older_end = first_offset_after_time(reader, lane, state, start_offset, stored_at)?;
            return Ok(start_offset..needed_from.min(older_end).max(start_offset));
        }
        start_offset = self.trimmed_start(reader, (lane, logical), state)?;
        let (trim_point, lane_key) = (start_offset, (lane, state.shard));
        if let Some(retained_bytes) =
            self.max_retained_bytes.filter(|_| state.end_offset > self.size_counts_from)
        {
            let size_start = start_offset_for_size_limit(reader, lane, state, retained_bytes)?;
            if size_start >= self.size_counts_from {
                start_offset = start_offset.max(size_start);
            }
        }
        let since_restore =
            self.restored_at.map_or(Duration::MAX, |at| Duration::from_millis(now.0.saturating_sub(at.0)));
        if let Some(max_age) = self.max_age.filter(|max_age| *max_age <= since_restore) {
            let max_age_ms = u64::try_from(max_age.as_millis()).unwrap_or(u64::MAX);
            let expired_end_offset = first_offset_after_time(
                reader,
                lane,
                state,
                start_offset,
                Timestamp(now.0.saturating_sub(max_age_ms)),
            )?;
            start_offset = reader.retention_holds().first_offset_held_for_readers(
                reader.index(),
                lane_key,
                expired_before_move(reader, lane).min(expired_end_offset).max(start_offset)
                    ..expired_end_offset,
                (now, max_age),
            )?;
        }
        start_offset = start_offset.max(reader.retention_holds().majority_start(lane).min(state.end_offset));
        if start_offset > trim_point && self.restored_at.is_none() {
            let prefix = BarrierRowKind::EraFence.stream_prefix(lane.stream);
            let fences = reader.state_rows(state.shard, &prefix, None, usize::MAX)?;
            if fences.iter().any(|fence| fence.value == BACKUP_ERA_FENCE) {
                // The limits come from a catalog that lacks the restore.
                return Ok(trim_point..trim_point);
            }
        }
        Ok(trim_point..start_offset)
    }
}

/// Returns how far this node had expired a stored lane's earlier copies. Those events are not late arrivals.
fn expired_before_move(reader: &LogReader, lane: Lane) -> Offset {
    let logical = Lane { partition: lane.partition.logical(), ..lane };
    let copy = |number: u32| Generation { number, custodians: Vec::new() }.stored_lane(logical);
    let generation = lane.partition.generation();
    // The earlier copies of an adopted lane are unknown.
    let earlier = if copy(generation) == lane { 0..generation } else { 0..0 };
    earlier.map(|number| reader.index().expiries().deleted_before(copy(number))).max().unwrap_or_default()
}

/// Treats a damaged header as absent. Once the other replicas have trimmed its frame, nothing can repair it.
fn readable_header(read: Result<Option<FrameHeader>, ReadError>) -> Result<Option<FrameHeader>, ReadError> {
    match read {
        Err(ReadError::Volume(error)) if !error.is_transient() => Ok(None),
        read => read,
    }
}

/// Returns the latest start offset that leaves at least `retained_bytes` in the lane.
///
/// # Errors
/// Fails if the index cannot be read.
pub fn start_offset_for_size_limit(
    reader: &LogReader,
    lane: Lane,
    state: &LaneState,
    retained_bytes: u64,
) -> Result<Offset, ReadError> {
    let lane = reader.stored_lane(lane);
    let (mut start, mut stored_bytes) =
        (state.start_offset, state.total_bytes.saturating_sub(state.dropped_bytes));
    while stored_bytes > retained_bytes {
        let indexed_frames = reader.index().read_lane(lane, start, INDEX_ENTRIES_PER_LOOKUP)?;
        if indexed_frames.is_empty() {
            break;
        }
        for frame in indexed_frames {
            let remaining_bytes = stored_bytes.saturating_sub(u64::from(frame.payload_bytes()));
            if remaining_bytes < retained_bytes {
                return Ok(start);
            }
            (start, stored_bytes) = (frame.next_offset(), remaining_bytes);
        }
    }
    Ok(start)
}

/// Looks past damaged frames for a readable one, and returns its end if it was received by `cutoff`. Damaged frames
/// that all other nodes have deleted could otherwise never expire.
fn end_of_later_frame_up_to(
    reader: &LogReader,
    lane: Lane,
    mut from: Offset,
    cutoff: Timestamp,
) -> Option<Offset> {
    for doubling in 0..u64::BITS {
        let frame = reader.index().read_lane(lane, from, 1).ok()?.pop()?;
        if let Ok(Some(header)) = reader.frame_header(frame.shard, frame.seq) {
            return (header.received_hlc().time() <= cutoff).then(|| frame.next_offset());
        }
        from = Offset(frame.next_offset().0.saturating_add(1 << doubling));
    }
    None
}

impl LogReader {
    /// Returns each file that holds deleted or replaced frames, and since when. An urgent compaction has no such time.
    pub fn files_with_dead_data(&self) -> Vec<(u64, Option<Timestamp>)> {
        let known_time = |time| (time != DeadBytes::URGENT_COMPACTION_TIMESTAMP).then_some(time);
        self.index()
            .dead_bytes_by_file()
            .into_iter()
            .map(|(file, dead)| (file, known_time(dead.dead_since)))
            .collect()
    }

    /// Returns the time that the last retention check used, which ignores jumps of the system clock.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn retention_time(&self) -> Result<Option<Timestamp>, ReadError> {
        Ok(last_retention_time(self.index())?)
    }

    /// Returns a number that increases before another node's checkpoint or deletion removes any offsets from this node.
    /// After a catalog read barrier that starts later, the catalog has the uploads that allowed those losses.
    pub fn last_loss_generation(&self) -> u64 {
        self.index().lane_changes().last_loss_generation()
    }

    /// Returns the [generation](Self::last_loss_generation) of the stream's last loss. A restart counts as generation 1.
    pub fn loss_generation(&self, stream: StreamId) -> u64 {
        self.index().lane_changes().loss_generation(stream)
    }

    /// Returns the header of the lane's first stored frame that ends after `from`.
    ///
    /// # Errors
    /// Fails if the index or the header cannot be read.
    pub fn first_header_from(&self, lane: Lane, from: Offset) -> Result<Option<FrameHeader>, ReadError> {
        let lane = self.stored_lane(lane);
        let frame = self.index().read_lane(lane, from, 1)?.pop();
        frame.map_or(Ok(None), |frame| self.frame_header(frame.shard, frame.seq))
    }

    /// Returns the approximate payload bytes of the lane's frames between two offsets. Reads only the index.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn payload_bytes_between(&self, lane: Lane, mut from: Offset, end: Offset) -> Result<u64, ReadError> {
        const FRAMES_PER_PAGE: usize = 1024;
        let lane = self.stored_lane(lane);
        let mut bytes = 0;
        while from < end {
            let frames = self.index().read_lane(lane, from, FRAMES_PER_PAGE)?;
            for frame in frames.iter().take_while(|frame| frame.base_offset < end) {
                bytes += u64::from(frame.payload_bytes());
            }
            from = frames.last().map_or(end, |frame| frame.next_offset());
        }
        Ok(bytes)
    }
}

/// Returns the offset of the first frame received after `cutoff`. Uses binary search, because time never decreases
/// within a lane.
///
/// # Errors
/// Fails if the index or a frame header cannot be read.
pub fn first_offset_after_time(
    reader: &LogReader,
    lane: Lane,
    state: &LaneState,
    current_start_offset: Offset,
    cutoff: Timestamp,
) -> Result<Offset, ReadError> {
    let lane = reader.stored_lane(lane);
    if state.last_hlc.time() <= cutoff {
        return Ok(state.end_offset);
    }
    let (mut low, mut high) = (current_start_offset, state.end_offset);
    while low < high {
        // Check the oldest frame first: usually that frame has not expired, and the search ends at once.
        let middle_offset =
            if low == current_start_offset { low } else { Offset(low.0 + (high.0 - low.0) / 2) };
        // A mirror may never have received `middle_offset`. The lookup then returns the next stored frame, if there is
        // one.
        let Some(frame) = reader.index().read_lane(lane, middle_offset, 1)?.pop() else {
            high = middle_offset;
            continue;
        };
        let received_at = match reader.frame_header(frame.shard, frame.seq) {
            Ok(header) => header.map(|header| header.received_hlc().time()),
            Err(error) => {
                low = end_of_later_frame_up_to(reader, lane, frame.next_offset(), cutoff).ok_or(error)?;
                continue;
            }
        };
        match received_at {
            Some(received_at) if received_at <= cutoff => low = frame.next_offset().max(Offset(low.0 + 1)),
            _ if middle_offset == current_start_offset => return Ok(current_start_offset),
            _ => high = frame.base_offset.min(middle_offset).max(low),
        }
    }
    Ok(low)
}
