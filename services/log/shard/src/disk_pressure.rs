//! Handles a nearly full disk. Measures how much space must be freed and, if configured, deletes the oldest events
//! before they expire.
//!
//! Only streams with a retention limit lose events, and never events that another region has not yet mirrored.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use meridian_storage::index::IndexError;
use meridian_storage::{FRAME_HEADER_BYTES, WriterHandle};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};

use crate::lane_starts::{OldestEventTimeCache, record_lane_starts, trim_lane_before};
use crate::{LogReader, MirroredSeqLookup, RetentionLookup};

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

    /// Deletes the oldest events until compaction can free `shortfall_bytes`, if the policy allows it.
    pub fn drop_oldest_events(
        &mut self,
        shortfall_bytes: u64,
        oldest_event_cache: &mut OldestEventTimeCache,
        now: Timestamp,
    ) -> Result<Vec<EarlyDeletion>, IndexError> {
        let (mut early_drops, mut bytes, mut events) = (Vec::new(), 0, 0);
        let DiskFullPolicy::DropOldest(mirrored_through) = self.policy.clone() else {
            return Ok(early_drops);
        };
        // Subtract the space that compaction is about to reclaim, so that no more events are deleted than necessary.
        // Exclude the file being written, because compacting it frees no space.
        let (last, _) = self.reader.volume().write_position();
        let dead_bytes_by_file =
            self.reader.index().dead_bytes_by_file().into_iter().filter(|(file, _)| *file != last);
        let pending_reclaim_bytes =
            dead_bytes_by_file.map(|(_, dead)| self.reclaimable_bytes(dead.bytes)).sum();
        let bytes_to_free = scale_down_by_ratio(
            shortfall_bytes.saturating_sub(pending_reclaim_bytes),
            self.estimated_frame_bytes_per_file,
            self.writer.file_bytes(),
        );
        if bytes_to_free == 0 {
            self.has_failed_to_free_space = false;
            return Ok(early_drops);
        }
        let mut lanes = self.deletable_lanes_by_age(oldest_event_cache)?;
        while bytes < bytes_to_free
            && let Some(Reverse((received_at, lane, start, shard))) = lanes.pop()
        {
            let mirrored_seq = mirrored_through(shard).unwrap_or(Seq(u64::MAX));
            let Some((new_start, last, payload_bytes)) =
                self.next_deletion_chunk_end(lane, start, mirrored_seq)?
            else {
                continue;
            };
            // An unreadable frame header must not prevent the deletion, so fall back to the current time.
            let last_event_received_at =
                self.reader.frame_header(shard, last).ok().flatten().map_or(now, |header| header.hlc.time());
            bytes += payload_bytes;
            early_drops.push(EarlyDeletion {
                lane,
                start_offset: start,
                end_offset: new_start,
                first_event_received_at: received_at,
                last_event_received_at,
                bytes: payload_bytes,
            });
            if let Some(received_at) = oldest_event_cache.load_receive_time(&self.reader, lane, new_start)? {
                lanes.push(Reverse((received_at, lane, new_start, shard)));
            }
        }
        let new_starts = early_drops.iter().map(|deletion| (deletion.lane, deletion.end_offset));
        if !record_lane_starts(&self.reader, &self.writer, new_starts)? {
            return Ok(Vec::new());
        }
        for deletion in &early_drops {
            events += trim_lane_before(&self.reader, deletion.lane, deletion.end_offset, now)?.removed_events;
        }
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
        Ok(early_drops)
    }

    /// Returns the lanes of streams that have a retention limit, ordered by the age of their oldest event. Returns no
    /// lanes if their combined size is too small for deletion to free any space.
    fn deletable_lanes_by_age(
        &self,
        oldest_event_cache: &mut OldestEventTimeCache,
    ) -> Result<LanesByAgeHeap, IndexError> {
        let (mut lanes, mut live_bytes) = (LanesByAgeHeap::new(), 0);
        for (lane, state) in self.reader.index().all_lanes()? {
            let has_events = state.start_offset < state.end_offset && lane.partition != ORDER_PARTITION;
            let retention = if has_events { (self.retention_lookup)(lane.stream) } else { None };
            if retention.is_some_and(|retention| {
                retention.max_age.is_some() || retention.max_retained_bytes.is_some()
            }) && let Some(received_at) =
                oldest_event_cache.load_receive_time(&self.reader, lane, state.start_offset)?
            {
                live_bytes += state.total_bytes.saturating_sub(state.dropped_bytes);
                lanes.push(Reverse((received_at, lane, state.start_offset, state.shard)));
            }
        }
        let frees_enough_space = live_bytes >= self.live_bytes / MIN_DEAD_FRACTION_DIVISOR;
        Ok(if frees_enough_space { lanes } else { LanesByAgeHeap::new() })
    }

    /// Picks the next chunk of a lane to delete early, from the frames that other regions have mirrored. Returns the
    /// lane's new start offset and the chunk's last seq and payload bytes, or `None` if no frame is mirrored.
    fn next_deletion_chunk_end(
        &self,
        lane: Lane,
        start: Offset,
        mirrored_seq: Seq,
    ) -> Result<Option<(Offset, Seq, u64)>, IndexError> {
        let max_bytes = self.writer.file_bytes() / EARLY_DELETION_CHUNKS_PER_FILE;
        let (mut chunk_end, mut bytes, mut payload_bytes) = (None, 0, 0);
        for frame in self.reader.index().read_lane(lane, start, MAX_FRAMES_PER_EARLY_DELETION)? {
            if frame.seq > mirrored_seq || bytes >= max_bytes {
                break;
            }
            bytes += u64::from(frame.location.len);
            payload_bytes += u64::from(frame.location.len).saturating_sub(FRAME_HEADER_BYTES as u64);
            chunk_end = Some((frame.next_offset(), frame.seq, payload_bytes));
        }
        Ok(chunk_end)
    }
}

/// Min-heap of lanes by the receive time of their first event, with each lane's start offset and shard.
type LanesByAgeHeap = BinaryHeap<Reverse<(Timestamp, Lane, Offset, ShardId)>>;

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
