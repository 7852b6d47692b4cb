//! Handles a nearly full disk. Measures how much space must be freed, and evicts the oldest uploaded events. If that is
//! not enough and the policy allows it, deletes the oldest events before they expire.
//!
//! Only streams with a retention limit lose events, and never events that another region has not yet mirrored.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use meridian_storage::WriterHandle;
use meridian_storage::index::{IndexError, LaneState, TrimResult};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};

use crate::lane_starts::{OldestEventTimeCache, record_lane_starts, trim_lane_before};
use crate::retention_holds::first_offset_after_seq;
use crate::{LaneRetention, LogReader, MirroredSeqLookup, ReadError, RetentionLookup};

/// Minimum free space, in volume files, so that compaction has space to rewrite live frames.
const MIN_FREE_SPACE_IN_FILES: u64 = 4;
/// The headroom for new writes is at most the stored bytes divided by this number.
const STORED_BYTES_PER_HEADROOM_BYTE: u64 = 4;
/// A file is worth compacting only if its dead bytes are at least its frame bytes divided by this number.
const MIN_DEAD_FRACTION_DIVISOR: u64 = 20;
/// The number of early deletion steps that free one volume file's worth of disk space. Each step deletes events from
/// the lane with the oldest events.
const EARLY_DELETION_CHUNKS_PER_FILE: u64 = 64;
/// Maximum number of frames deleted from a lane at a time.
const MAX_FRAMES_PER_EARLY_DELETION: usize = 1024;

/// The action to take when the disk is full.
#[derive(Clone, Default)]
pub enum DiskFullPolicy {
    /// Reject publishes until space is available.
    #[default]
    Reject,
    /// Delete the oldest events of streams with a retention limit, provided that all other regions have mirrored them.
    DropOldest(MirroredSeqLookup),
}

/// A range of events that was deleted before its retention expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EarlyDeletion {
    pub lane: Lane,
    /// The offset of the first deleted event.
    pub start_offset: Offset,
    /// The offset after the last deleted event.
    pub end_offset: Offset,
    /// The time at which Meridian received the first of the deleted events.
    pub first_event_received_at: Timestamp,
    /// The time at which the last of the deleted events was originally received.
    pub last_event_received_at: Timestamp,
    /// Total size of the deleted events, in bytes.
    pub bytes: u64,
}

impl EarlyDeletion {
    /// Returns the number of deleted events.
    pub fn event_count(&self) -> u64 {
        self.end_offset.count_since(self.start_offset)
    }
}

/// Returns whether the disk lacks the minimum headroom. The volume writer reports disk errors.
pub(crate) fn is_nearly_full(writer: &WriterHandle) -> bool {
    writer.space_shortfall_bytes(MIN_FREE_SPACE_IN_FILES * writer.file_bytes()).is_ok_and(|bytes| bytes > 0)
}

/// Tracks free disk space and applies the [`DiskFullPolicy`].
pub(crate) struct DiskPressureHandler {
    reader: LogReader,
    writer: WriterHandle,
    retention_lookup: RetentionLookup,
    policy: DiskFullPolicy,
    /// Total bytes ever written to the volume, as of the last check.
    written_bytes_at_last_check: Option<u64>,
    /// Bytes retained by all lanes.
    live_bytes: u64,
    /// The estimated bytes of frames in one volume file. The remainder of a file is the padding after each disk write,
    /// which dominates if events arrive one at a time.
    estimated_frame_bytes_per_file: u64,
    /// Whether the last pass failed to free enough disk space by deleting events before their retention expired.
    has_failed_to_free_space: bool,
}

impl DiskPressureHandler {
    pub fn new(
        reader: LogReader,
        writer: WriterHandle,
        retention_lookup: RetentionLookup,
        policy: DiskFullPolicy,
    ) -> Self {
        let estimated_frame_bytes_per_file = writer.file_bytes();
        Self {
            reader,
            writer,
            retention_lookup,
            policy,
            written_bytes_at_last_check: None,
            live_bytes: 0,
            estimated_frame_bytes_per_file,
            has_failed_to_free_space: false,
        }
    }

    /// Returns the number of bytes of disk space that must still be freed. `live_bytes` is the total size of the data
    /// that all lanes retain.
    pub fn space_shortfall_bytes(&mut self, live_bytes: u64) -> u64 {
        let (file_bytes, volume) = (self.writer.file_bytes(), self.reader.volume());
        let dead_bytes: u64 =
            self.reader.index().dead_bytes_by_file().into_values().map(|dead| dead.bytes).sum();
        self.live_bytes = live_bytes;
        self.estimated_frame_bytes_per_file =
            scale_down_by_ratio(file_bytes, live_bytes.saturating_add(dead_bytes), volume.stored_bytes());
        let (active_file, write_position) = volume.write_position();
        let total_written_bytes = active_file * file_bytes + write_position;
        let recently_written_bytes = total_written_bytes.saturating_sub(
            self.written_bytes_at_last_check.replace(total_written_bytes).unwrap_or(total_written_bytes),
        );
        // A disk error is ignored here, because the volume writer reports it.
        self.writer
            .space_shortfall_bytes(required_headroom_bytes(
                file_bytes,
                recently_written_bytes,
                volume.stored_bytes(),
            ))
            .unwrap_or(0)
    }

    /// Returns whether `bytes` of dead data make up at least 1/`divisor` of the frame bytes in a volume file.
    pub fn is_at_least_fraction_of_file(&self, bytes: u64, divisor: u64) -> bool {
        bytes >= self.estimated_frame_bytes_per_file / divisor
    }

    /// Returns the frame bytes that would fit in the unwritten part of a volume file with `length` written bytes.
    pub fn remaining_frame_bytes_in_file(&self, length: u64) -> u64 {
        let file_bytes = self.writer.file_bytes();
        scale_down_by_ratio(
            file_bytes.saturating_sub(length),
            self.estimated_frame_bytes_per_file,
            file_bytes,
        )
    }

    /// Returns the space freed by compacting a file with `dead_bytes` of dead data, or 0 if that is not worthwhile.
    pub fn reclaimable_bytes(&self, dead_bytes: u64) -> u64 {
        let live_bytes = self.estimated_frame_bytes_per_file.saturating_sub(dead_bytes);
        if self.is_at_least_fraction_of_file(dead_bytes, MIN_DEAD_FRACTION_DIVISOR) {
            self.writer.file_bytes() - live_bytes
        } else {
            0
        }
    }

    /// Returns the payload bytes to remove so that compaction can free `shortfall_bytes`.
    fn bytes_to_remove(&self, shortfall_bytes: u64) -> u64 {
        if shortfall_bytes == 0 {
            return 0;
        }
        // Subtract the space that compaction is about to reclaim, so that no more events are deleted than necessary.
        // Exclude the file being written, because compacting it frees no space.
        let (last, _) = self.reader.volume().write_position();
        let dead_bytes_by_file =
            self.reader.index().dead_bytes_by_file().into_iter().filter(|(file, _)| *file != last);
        let pending_reclaim_bytes =
            dead_bytes_by_file.map(|(_, dead)| self.reclaimable_bytes(dead.bytes)).sum();
        scale_down_by_ratio(
            shortfall_bytes.saturating_sub(pending_reclaim_bytes),
            self.estimated_frame_bytes_per_file,
            self.writer.file_bytes(),
        )
    }

    /// Evicts the oldest uploaded events until compaction can free `shortfall_bytes`, regardless of their local
    /// retention and of holds.
    pub fn evict_oldest_events(
        &self,
        shortfall_bytes: u64,
        oldest_event_cache: &mut OldestEventTimeCache,
        now: Timestamp,
    ) -> Result<TrimResult, IndexError> {
        let (mut total, mut bytes_to_free) = (TrimResult::default(), self.bytes_to_remove(shortfall_bytes));
        if bytes_to_free == 0 {
            return Ok(total);
        }
        let mut lanes = self.lanes_by_age(oldest_event_cache, |retention, lane, state| {
            let Some(eviction) =
                self.reader.logical_lane(lane).and_then(|logical| retention.evictions.get(&logical))
            else {
                return Ok(None);
            };
            match eviction.evictable_end(&self.reader, lane, state, state.start_offset..state.end_offset) {
                Err(ReadError::Index(error)) => Err(error),
                result => Ok(result.ok()),
            }
        })?;
        // The estimate can fall short, and nothing may be deleted early while uploaded events remain.
        while bytes_to_free > 0 && !lanes.is_empty() {
            let (chunks, events) = self.trim_oldest(&mut lanes, bytes_to_free, oldest_event_cache, now)?;
            if chunks.is_empty() {
                break;
            }
            total.removed_events += events;
            total.removed_bytes += chunks.iter().map(|chunk| chunk.bytes).sum::<u64>();
            bytes_to_free = self.bytes_to_remove(shortfall_bytes);
        }
        Ok(total)
    }

    /// Removes about `bytes_to_free` of the oldest events of `lanes`. Returns the chunks, and the number of their events.
    fn trim_oldest(
        &self,
        lanes: &mut LanesByAgeHeap,
        bytes_to_free: u64,
        oldest_event_cache: &mut OldestEventTimeCache,
        now: Timestamp,
    ) -> Result<(Vec<EarlyDeletion>, u64), IndexError> {
        let (mut chunks, mut bytes, mut events) = (Vec::new(), 0, 0);
        while bytes < bytes_to_free
            && let Some(Reverse((received_at, lane, start, end, shard))) = lanes.pop()
        {
            let Some((new_start, last, payload_bytes)) = self.next_chunk_end(lane, start, end)? else {
                continue;
            };
            // An unreadable frame header must not prevent the deletion, so fall back to the current time.
            let last_event_received_at = self
                .reader
                .frame_header(shard, last)
                .ok()
                .flatten()
                .map_or(now, |header| header.received_hlc().time());
            bytes += payload_bytes;
            chunks.push(EarlyDeletion {
                lane,
                start_offset: start,
                end_offset: new_start,
                first_event_received_at: received_at,
                last_event_received_at,
                bytes: payload_bytes,
            });
            if let Some(received_at) = oldest_event_cache.load_receive_time(&self.reader, lane, new_start)? {
                lanes.push(Reverse((received_at, lane, new_start, end, shard)));
            }
        }
        let new_starts = chunks.iter().map(|chunk| (chunk.lane, chunk.end_offset));
        if !record_lane_starts(&self.reader, &self.writer, new_starts)? {
            chunks.clear();
        }
        for chunk in &chunks {
            let trimmed = trim_lane_before(&self.reader, chunk.lane, chunk.end_offset, now)?;
            events +=
                if chunk.lane.partition.logical() == ORDER_PARTITION { 0 } else { trimmed.removed_events };
        }
        Ok((chunks, events))
    }

    /// Deletes the oldest events until compaction can free `shortfall_bytes`, if the policy allows it.
    pub fn drop_oldest_events(
        &mut self,
        shortfall_bytes: u64,
        oldest_event_cache: &mut OldestEventTimeCache,
        now: Timestamp,
    ) -> Result<Vec<EarlyDeletion>, IndexError> {
        let DiskFullPolicy::DropOldest(mirrored_through) = self.policy.clone() else {
            return Ok(Vec::new());
        };
        let mut bytes_to_free = self.bytes_to_remove(shortfall_bytes);
        // A move's second copy must not displace any events.
        let mut rows = self.reader.index().iter_lanes();
        while bytes_to_free > 0
            && let Some((lane, state)) = rows.next().transpose()?
        {
            if self.reader.logical_lane(lane).is_none() {
                bytes_to_free =
                    bytes_to_free.saturating_sub(state.total_bytes.saturating_sub(state.dropped_bytes));
            }
        }
        if bytes_to_free == 0 {
            self.has_failed_to_free_space = false;
            return Ok(Vec::new());
        }
        let mut deletable_bytes = 0;
        let mut lanes = self.lanes_by_age(oldest_event_cache, |retention, lane, state| {
            if lane.partition.logical() == ORDER_PARTITION
                || (retention.max_age.is_none() && retention.max_retained_bytes.is_none())
            {
                return Ok(None);
            }
            deletable_bytes += state.total_bytes.saturating_sub(state.dropped_bytes);
            let Some(seq) = mirrored_through(state.shard) else { return Ok(Some(state.end_offset)) };
            first_offset_after_seq(self.reader.index(), lane, state.start_offset..state.end_offset, seq)
                .map(Some)
        })?;
        // Deleting so little would free no space.
        if deletable_bytes < self.live_bytes / MIN_DEAD_FRACTION_DIVISOR {
            lanes.clear();
        }
        let (early_drops, events) = self.trim_oldest(&mut lanes, bytes_to_free, oldest_event_cache, now)?;
        let bytes: u64 = early_drops.iter().map(|deletion| deletion.bytes).sum();
        if events > 0 {
            tracing::warn!(
                events,
                bytes,
                "the disk is nearly full: deleted the oldest events before their retention expired"
            );
        }
        let could_not_free_enough =
            std::mem::replace(&mut self.has_failed_to_free_space, bytes < bytes_to_free);
        if self.has_failed_to_free_space && !could_not_free_enough {
            tracing::warn!(
                missing = bytes_to_free - bytes,
                "the disk is nearly full, and no more events can be deleted early. The remaining events \
                 have unlimited retention or are not mirrored yet"
            );
        }
        Ok(early_drops
            .into_iter()
            .filter_map(|deletion| {
                Some(EarlyDeletion { lane: self.reader.logical_lane(deletion.lane)?, ..deletion })
            })
            .collect())
    }

    /// Returns the lanes that have a `removable_end`, ordered by the age of their oldest event.
    fn lanes_by_age(
        &self,
        oldest_event_cache: &mut OldestEventTimeCache,
        mut removable_end: impl FnMut(&LaneRetention, Lane, &LaneState) -> Result<Option<Offset>, IndexError>,
    ) -> Result<LanesByAgeHeap, IndexError> {
        let (mut heap, mut lanes) = (LanesByAgeHeap::new(), self.reader.index().all_lanes()?);
        lanes.retain(|(lane, state)| {
            state.start_offset < state.end_offset && self.reader.logical_lane(*lane).is_some()
        });
        for stream_lanes in lanes.chunk_by(|(lane, _), (next, _)| lane.stream == next.stream) {
            let Some(retention) = (self.retention_lookup)(stream_lanes[0].0.stream) else { continue };
            for (lane, state) in stream_lanes {
                if let Some(end) = removable_end(&retention, *lane, state)?
                    && let Some(received_at) =
                        oldest_event_cache.load_receive_time(&self.reader, *lane, state.start_offset)?
                {
                    heap.push(Reverse((received_at, *lane, state.start_offset, end, state.shard)));
                }
            }
        }
        Ok(heap)
    }

    /// Picks the next chunk to remove from the frames between two offsets. Returns the lane's new start offset and the
    /// chunk's last seq and payload bytes, or `None` if there is no such frame.
    fn next_chunk_end(
        &self,
        lane: Lane,
        start: Offset,
        end: Offset,
    ) -> Result<Option<(Offset, Seq, u64)>, IndexError> {
        let max_bytes = self.writer.file_bytes() / EARLY_DELETION_CHUNKS_PER_FILE;
        let (mut chunk_end, mut bytes, mut payload_bytes) = (None, 0, 0);
        for frame in self.reader.index().read_lane(lane, start, MAX_FRAMES_PER_EARLY_DELETION)? {
            if frame.next_offset() > end || bytes >= max_bytes {
                break;
            }
            bytes += u64::from(frame.location.len);
            payload_bytes += u64::from(frame.payload_bytes());
            chunk_end = Some((frame.next_offset(), frame.seq, payload_bytes));
        }
        Ok(chunk_end)
    }
}

/// Min-heap of lanes by the receive time of their first event, with each lane's start, removable end and shard.
type LanesByAgeHeap = BinaryHeap<Reverse<(Timestamp, Lane, Offset, Offset, ShardId)>>;

/// Returns `value * numerator / denominator`, capped at `value`.
fn scale_down_by_ratio(value: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1));
    if numerator < denominator { u64::try_from(scaled).unwrap_or(value) } else { value }
}

/// Returns the free space to maintain: twice the bytes written since the last cleaner pass, because deleting data frees
/// its space only one pass later.
fn required_headroom_bytes(file_bytes: u64, recently_written_bytes: u64, stored_bytes: u64) -> u64 {
    recently_written_bytes
        .saturating_mul(2)
        .min(stored_bytes / STORED_BYTES_PER_HEADROOM_BYTE)
        .max(MIN_FREE_SPACE_IN_FILES * file_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headroom_follows_write_rate_within_bounds() {
        assert_eq!(required_headroom_bytes(64, 0, 100_000), 256, "an idle node");
        assert_eq!(required_headroom_bytes(64, 1_000, 100_000), 2_000);
        assert_eq!(required_headroom_bytes(64, 90_000, 100_000), 25_000, "not for all that is there");
        assert_eq!(required_headroom_bytes(64, 1_000, 0), 256, "a new one");
    }

    #[test]
    fn scale_down_never_increases_value() {
        assert_eq!(
            (scale_down_by_ratio(60, 1, 3), scale_down_by_ratio(60, 3, 1), scale_down_by_ratio(60, 0, 0)),
            (20, 60, 60)
        );
        assert_eq!(scale_down_by_ratio(u64::MAX, u64::MAX - 1, u64::MAX), u64::MAX - 1);
    }
}
