//! Computes digests of many lane ranges in one pass over the disk, for the `verify` command.
//!
//! Each frame is read once, in disk order, bypassing this process's caches and, where possible, the page cache. A pass
//! reads at most [`MAX_READ_GAP_BYTES`] of unrelated data between two frames, and buffers at most one extent (a run of
//! nearby frames).
//!
//! Below a stream's log compaction horizon, a digest covers the decoded events. The stored bytes differ there, because
//! each node rewrites and compresses its own frames.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;
use meridian_batch::{
    BatchError, BatchLimits, BatchView, Record, clear_transactional_flag, decode_batch, dense_runs,
};
use meridian_storage::index::{Index, IndexError, IndexedFrame};
use meridian_storage::{BufferedFileRange, Frame, FrameLocation};
use meridian_types::{Cursor, Lane, Offset};

use crate::{LogReader, ReadError};

/// Maximum size of one read, unless a single frame is larger. Small enough to delay a writer by only about a
/// millisecond.
const MAX_DISK_READ_BYTES: u64 = 256 * 1024;
/// Largest gap between two frames, in bytes, that one disk read spans. Reading such a gap is no slower than starting a
/// separate read.
const MAX_READ_GAP_BYTES: u64 = 16 * 1024;
/// The maximum number of index entries that a digest pass buffers across all lanes. `BUFFERED_ROWS_PER_LANE_BOUNDS` gives the
/// minimum and maximum for each lane.
const MAX_BUFFERED_INDEX_ROWS: usize = 128 * 1024;
const BUFFERED_ROWS_PER_LANE_BOUNDS: (usize, usize) = (32, 1024);

/// A range of one lane to digest. The range includes each frame whose first offset is in `start_offset..end_offset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneRange {
    pub lane: Lane,
    /// The first offset, inclusive.
    pub start_offset: Offset,
    /// The end offset, exclusive.
    pub end_offset: Offset,
    /// Digest only what consumers receive: each batch's HLC as 8 little-endian bytes, followed by the batch's bytes.
    pub hashes_batches_only: bool,
}

/// The BLAKE3 digest of the stored frames of a lane range, or of their batches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneDigest {
    /// Hash of the frames in order. It covers each frame's header and payload, or only the HLC and payload if the
    /// request sets `hashes_batches_only`.
    pub blake3_hash: [u8; 32],
    /// Number of events digested. Includes the offsets of holes, unless the request sets `hashes_batches_only`.
    pub event_count: u64,
    /// Number of frames digested.
    pub frame_count: u64,
    /// Total size of the digested frames, in bytes.
    pub bytes: u64,
    /// Offset of the first damaged frame, and the reason. The digest covers the frames before it.
    pub first_damage: Option<(Offset, String)>,
}

/// The amount of data digested so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DigestTotals {
    pub event_count: u64,
    /// Total size of the digested frames, in bytes.
    pub bytes: u64,
}

/// A single pass over the disk that digests many lane ranges.
pub struct DigestPass {
    reader: LogReader,
    ranges: Vec<RangeDigestState>,
    /// Min-heap of each unfinished range's next frame: its location on disk, and the index of the range.
    next_frame_of_each_range: BinaryHeap<Reverse<(FrameLocation, usize)>>,
    progress: DigestTotals,
}

/// The digest state of one lane range.
struct RangeDigestState {
    range: LaneRange,
    stored_lane: Lane,
    compact_before: Offset,
    hasher: blake3::Hasher,
    digest: LaneDigest,
    /// An error that prevents reading the range now, but does not mean that it is damaged.
    error: Option<ReadError>,
    /// The index entry of the next frame to read. `buffered_rows` holds the following entries, in reverse order.
    next_frame: Option<IndexedFrame>,
    buffered_rows: Vec<IndexedFrame>,
    /// The first offset that has not been looked up in the index.
    next_lookup_offset: Offset,
}

impl RangeDigestState {
    fn new(range: LaneRange, stored_lane: Lane) -> Self {
        Self {
            range,
            stored_lane,
            compact_before: Offset::ZERO,
            hasher: blake3::Hasher::new(),
            digest: LaneDigest::default(),
            error: None,
            next_frame: None,
            buffered_rows: Vec::new(),
            next_lookup_offset: range.start_offset,
        }
    }

    /// Moves to the range's next frame, fetching more index rows when the buffer is empty.
    fn advance(&mut self, index: &Index, rows_per_lookup: usize) {
        self.next_frame = self.next_indexed_frame(index, rows_per_lookup).unwrap_or_else(|error| {
            self.error = Some(error.into());
            None
        });
    }

    fn next_indexed_frame(
        &mut self,
        index: &Index,
        rows_per_lookup: usize,
    ) -> Result<Option<IndexedFrame>, IndexError> {
        let (lane, LaneRange { start_offset, end_offset, .. }) = (self.stored_lane, self.range);
        loop {
            while let Some(row) = self.buffered_rows.pop() {
                self.count_hole(row.previous_end, row.base_offset);
                // Skip a frame that starts before the range, which the first lookup may return.
                if row.base_offset >= start_offset {
                    return Ok((row.base_offset < end_offset).then_some(row));
                }
            }
            if self.next_lookup_offset >= end_offset {
                return Ok(None);
            }
            self.buffered_rows = index.read_lane(lane, self.next_lookup_offset, rows_per_lookup)?;
            let Some(last_row) = self.buffered_rows.last() else {
                if let Some(state) = index.lane_state(lane)? {
                    self.count_hole(
                        Offset(state.end_offset.0.saturating_sub(state.trailing_hole_len)),
                        state.end_offset,
                    );
                }
                return Ok(None);
            };
            self.next_lookup_offset = last_row.next_offset();
            self.buffered_rows.reverse();
        }
    }

    /// Clients take a range with fewer events than offsets for damaged, so holes must count.
    fn count_hole(&mut self, start: Offset, end: Offset) {
        if !self.range.hashes_batches_only {
            self.digest.event_count +=
                end.min(self.range.end_offset).0.saturating_sub(start.max(self.range.start_offset).0);
        }
    }

    fn has_stopped(&self) -> bool {
        self.error.is_some() || self.digest.first_damage.is_some()
    }

    fn add_frame(&mut self, frame: &Frame) -> Result<(), BatchError> {
        let mut event_count = u64::from(frame.header.event_count);
        if self.range.hashes_batches_only && frame.header.is_compacted() {
            event_count = 0;
            for run in dense_runs(frame.payload.clone())? {
                event_count += u64::try_from(BatchView::new(&run)?.records_count()).unwrap_or(0);
                self.hasher.update(&frame.header.event_hlc().0.to_le_bytes()).update(&run);
            }
        } else if self.range.hashes_batches_only {
            self.hasher.update(&frame.header.event_hlc().0.to_le_bytes());
            // Hash the batch as consumers receive it, because they compare this digest with their own.
            self.hasher.update(&clear_transactional_flag(frame.payload.clone()));
        } else if frame.header.next_offset() <= self.compact_before {
            let Frame { header, payload, .. } = frame;
            LaneDigest::hash_events(&mut self.hasher, header.event_hlc().0, payload, header.is_compacted())?;
        } else {
            self.hasher.update(&frame.header.encode()).update(&frame.payload);
        }
        self.digest.event_count += event_count;
        self.digest.frame_count += 1;
        self.digest.bytes += frame.encoded_len() as u64;
        Ok(())
    }

    fn finish(mut self) -> Result<LaneDigest, ReadError> {
        self.digest.blake3_hash = *self.hasher.finalize().as_bytes();
        self.error.map_or(Ok(self.digest), Err)
    }
}

impl LaneDigest {
    /// Hashes the offset, times and content of each event in a batch. Markers have no events.
    pub fn hash_events(
        hasher: &mut blake3::Hasher,
        hlc: u64,
        batch: &Bytes,
        is_sparse: bool,
    ) -> Result<(), BatchError> {
        if BatchView::new(batch)?.is_control() {
            return Ok(());
        }
        let batch = clear_transactional_flag(batch.clone());
        for run in if is_sparse { dense_runs(batch)? } else { vec![batch] } {
            for Record { offset, event } in decode_batch(run, &BatchLimits::FOR_STORED_BATCHES)? {
                for number in [offset.0, hlc, event.timestamp.0, event.headers.len() as u64] {
                    hasher.update(&number.to_le_bytes());
                }
                let headers = event
                    .headers
                    .iter()
                    .flat_map(|header| [Some(header.key.as_bytes()), header.value.as_deref()]);
                for field in [event.key.as_deref(), event.value.as_deref()].into_iter().chain(headers) {
                    let length = field.map_or(u64::MAX, |bytes| bytes.len() as u64);
                    hasher.update(&length.to_le_bytes()).update(field.unwrap_or_default());
                }
            }
        }
        Ok(())
    }
}

impl DigestPass {
    pub fn new(reader: LogReader, ranges: &[LaneRange]) -> Self {
        let range_states = ranges
            .iter()
            .map(|range| RangeDigestState::new(*range, reader.stored_lane(range.lane)))
            .collect();
        let mut digest_pass = Self {
            reader,
            ranges: range_states,
            next_frame_of_each_range: BinaryHeap::new(),
            progress: DigestTotals::default(),
        };
        (0..ranges.len()).for_each(|range_index| digest_pass.advance_range(range_index));
        digest_pass
    }

    /// Sets the log compaction horizon of a stream's ranges. Call this before the first step.
    pub fn set_horizon(&mut self, compact_before: &Cursor) {
        for state in self.ranges.iter_mut().filter(|state| state.range.lane.stream == compact_before.stream) {
            state.compact_before = compact_before.next(state.range.lane.origin, state.range.lane.partition);
        }
    }

    fn advance_range(&mut self, range_index: usize) {
        let (min, max) = BUFFERED_ROWS_PER_LANE_BOUNDS;
        let rows_per_lookup = (MAX_BUFFERED_INDEX_ROWS / self.ranges.len()).clamp(min, max);
        self.ranges[range_index].advance(self.reader.index(), rows_per_lookup);
        self.next_frame_of_each_range
            .extend(self.ranges[range_index].next_frame.map(|row| Reverse((row.location, range_index))));
    }

    /// Reads and digests the next extent (a run of nearby frames on disk). Returns `false` if none is left.
    pub fn step(&mut self) -> bool {
        let mut frames_to_read: Vec<(usize, IndexedFrame)> = Vec::new();
        while let Some(&Reverse((location, range_index))) = self.next_frame_of_each_range.peek() {
            if self.ranges[range_index].has_stopped() {
                self.next_frame_of_each_range.pop();
                continue;
            }
            if let (Some((_, first_row)), Some((_, last_row))) =
                (frames_to_read.first(), frames_to_read.last())
                && !fits_in_same_read(first_row.location, last_row.location, location)
            {
                break;
            }
            self.next_frame_of_each_range.pop();
            frames_to_read.extend(self.ranges[range_index].next_frame.take().map(|row| (range_index, row)));
            self.advance_range(range_index);
        }
        let (Some((_, first_row)), Some((_, last_row))) = (frames_to_read.first(), frames_to_read.last())
        else {
            return false;
        };
        let extent = self.reader.volume().read_file_range(first_row.location, last_row.location);
        for (range_index, row) in frames_to_read {
            self.digest_frame(&extent, range_index, &row);
        }
        true
    }

    fn digest_frame(&mut self, extent: &BufferedFileRange, range_slot: usize, row: &IndexedFrame) {
        let range_state = &mut self.ranges[range_slot];
        if range_state.has_stopped() {
            return;
        }
        let result = self.reader.quarantine_on_error(row.shard, row.seq, extent.read(row.location));
        let frame = match result {
            Err(error) if error.is_transient() => {
                range_state.error = Some(error.into());
                return;
            }
            Err(error) => Err(error.to_string()),
            Ok(frame) => self.reader.check_against_index(frame, range_state.stored_lane, row),
        };
        match frame.and_then(|frame| {
            range_state.add_frame(&frame).map(|()| frame).map_err(|error| error.to_string())
        }) {
            Ok(frame) => {
                self.progress.event_count += u64::from(frame.header.event_count);
                self.progress.bytes += frame.encoded_len() as u64;
            }
            Err(reason) => range_state.digest.first_damage = Some((row.base_offset, reason)),
        }
    }

    pub fn progress(&self) -> DigestTotals {
        self.progress
    }

    /// Returns the digests in the order of the requested ranges. An error means that the index could not be read, or
    /// that the volume is temporarily unreadable.
    pub fn finish(self) -> Vec<Result<LaneDigest, ReadError>> {
        self.ranges.into_iter().map(RangeDigestState::finish).collect()
    }
}

/// Returns whether the next frame is close enough on disk to be fetched in the same read as the frames collected so
/// far.
fn fits_in_same_read(
    first_location: FrameLocation,
    last_location: FrameLocation,
    next_location: FrameLocation,
) -> bool {
    let extent_end = last_location.byte_offset + u64::from(last_location.len);
    next_location.file_number == first_location.file_number
        && (extent_end..=extent_end + MAX_READ_GAP_BYTES).contains(&next_location.byte_offset)
        && next_location.byte_offset + u64::from(next_location.len)
            <= first_location.byte_offset + MAX_DISK_READ_BYTES
}

impl LogReader {
    /// Checks that `frame` matches its index entry `row`. On a mismatch, quarantines the indexed frame and returns the
    /// reason.
    fn check_against_index(&self, frame: Frame, lane: Lane, row: &IndexedFrame) -> Result<Frame, String> {
        let header = &frame.header;
        let frame_identity = (header.shard_id(), header.seq, header.stored_lane(), header.base_offset);
        if frame_identity == (row.shard, row.seq, lane, row.base_offset) {
            Ok(frame)
        } else {
            self.quarantine().add(row.shard, row.seq..=row.seq);
            Err(format!(
                "the index is corrupt: its entry points to the wrong frame (frame {} of shard {})",
                header.seq,
                header.shard_id()
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::retain_records;
    use meridian_storage::{ChainHash, FrameHeader, FrameKind};

    use super::*;
    use crate::tests_support::{build_publish, tick_frame};

    #[test]
    fn digest_below_the_horizon_depends_only_on_the_surviving_events() {
        let frame = |content: u64| {
            let header = FrameHeader { kind: FrameKind::Events, event_count: 3, ..tick_frame(1).header };
            Frame::build(header, ChainHash::GENESIS, build_publish(content, 3, None).batch)
        };
        let keep = |offsets: &[u64]| {
            frame(1)
                .compacted(retain_records(&frame(1).payload, |offset| offsets.contains(&offset.0)).unwrap())
                .unwrap()
        };
        let digest = |frame: Option<Frame>| {
            let range = LaneRange {
                lane: Lane::default(),
                start_offset: Offset(0),
                end_offset: Offset(3),
                hashes_batches_only: false,
            };
            let mut state = RangeDigestState {
                compact_before: Offset(3),
                ..RangeDigestState::new(range, Lane::default())
            };
            match frame {
                Some(frame) => state.add_frame(&frame).unwrap(),
                None => state.count_hole(Offset(0), Offset(9)),
            }
            assert_eq!(state.digest.event_count, 3, "clients expect one event for each offset");
            state.finish().unwrap().blake3_hash
        };
        assert_eq!(digest(Some(frame(1))), digest(Some(keep(&[0, 1, 2]))));
        assert_eq!(digest(None), digest(Some(keep(&[]))));
        assert_ne!(digest(Some(frame(1))), digest(Some(keep(&[0, 2]))));
        assert_ne!(digest(Some(frame(1))), digest(Some(frame(2))));
    }
}
