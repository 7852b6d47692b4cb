//! Turns the backed-up batches of one lane into `PlaceBatches` calls. Performs no I/O.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use meridian_batch::clear_transactional_flag;
use meridian_sdk::v1;
use meridian_types::Offset;

use crate::pack::PackedBatch;

const MAX_BYTES_PER_CALL: usize = 4 << 20;
const MAX_BATCHES_PER_CALL: usize = 4096;
/// The HLC of the marker that stands for deleted history. Latest-by-key hides the events that are older than a trimmed
/// one, so it precedes all events.
const HISTORY_MARKER_HLC: u64 = 1;

pub(crate) struct PlaceCall {
    pub previous_end: Offset,
    pub batches: Vec<v1::PlacedBatch>,
    pub end: Offset,
    pub event_count: u64,
    pub bytes: usize,
}

pub(crate) struct LanePlacer {
    /// The lane's first offset according to the manifest. Release 0.2.0 and earlier did not record it.
    recorded_start: Option<Offset>,
    /// The offset before which events were deleted. Known from the first batch on.
    pub start: Option<Offset>,
    /// The end of the lane after all calls so far.
    pub end: Offset,
    last_hlc: u64,
    /// The backup's gaps that are not placed yet, in ascending order.
    pub gaps: VecDeque<Range<Offset>>,
    pub pending_calls: Vec<PlaceCall>,
}

impl LanePlacer {
    /// `stored_end` is the lane's end in the cluster. Batches below it are skipped.
    pub fn new(recorded_start: Option<Offset>, stored_end: Offset) -> Self {
        Self {
            recorded_start,
            start: None,
            end: stored_end,
            last_hlc: HISTORY_MARKER_HLC,
            gaps: VecDeque::new(),
            pending_calls: Vec::new(),
        }
    }

    pub fn push(&mut self, batch: PackedBatch) {
        self.start_at_or_before(batch.base_offset);
        self.place_gaps_before(batch.base_offset);
        // The visible parts of a late batch share its HLC, but those of a lane must increase.
        self.last_hlc = batch.hlc.0.max(self.last_hlc + 1);
        let (offset, hlc) = (batch.base_offset.0, self.last_hlc);
        self.place(
            v1::PlacedBatch { offset, hlc, batch: clear_transactional_flag(batch.bytes), ends_gap: false },
            batch.event_count.into(),
        );
    }

    /// Extends the lane to `end`, if its last offsets have no events.
    pub fn finish(&mut self, end: Offset) {
        self.start_at_or_before(end);
        self.place_gaps_before(end);
        self.place_marker_before(end, self.last_hlc + 1);
    }

    fn place_gaps_before(&mut self, limit: Offset) {
        while let Some(gap) = self.gaps.front().filter(|gap| gap.start < limit).cloned() {
            self.gaps.pop_front();
            if gap.is_empty() || Some(gap.end) <= self.start {
                continue;
            }
            // A hole before the gap is no loss.
            self.place_marker_before(gap.start, self.last_hlc + 1);
            self.last_hlc += 2;
            // An ordered stream reports a gap in many parts. Readers ask the other regions about each marker.
            let mut end = gap.end;
            while let Some(next) = self.gaps.pop_front_if(|next| next.start == end && end < limit) {
                (end, self.last_hlc) = (next.end, self.last_hlc + 2);
            }
            let (offset, hlc) = (end.min(limit).0 - 1, self.last_hlc);
            self.place(v1::PlacedBatch { offset, hlc, batch: Bytes::new(), ends_gap: true }, 0);
        }
    }

    fn start_at_or_before(&mut self, offset: Offset) {
        if self.start.is_none() {
            let start = self.recorded_start.map_or(offset, |start| start.min(offset));
            self.start = Some(start);
            // A trim moves a lane's start to the end of the last deleted frame, so it needs a frame to delete.
            self.place_marker_before(start, HISTORY_MARKER_HLC);
        }
    }

    fn place_marker_before(&mut self, end: Offset, hlc: u64) {
        if let Some(offset) = end.0.checked_sub(1) {
            self.place(v1::PlacedBatch { offset, hlc, batch: Bytes::new(), ends_gap: false }, 0);
        }
    }

    fn place(&mut self, batch: v1::PlacedBatch, event_count: u64) {
        if batch.offset < self.end.0 {
            return;
        }
        let (previous_end, end, bytes) =
            (self.end, Offset(batch.offset + event_count.max(1)), batch.batch.len());
        match self.pending_calls.last_mut() {
            Some(call)
                if call.bytes + bytes <= MAX_BYTES_PER_CALL && call.batches.len() < MAX_BATCHES_PER_CALL =>
            {
                call.batches.push(batch);
                call.end = end;
                call.event_count += event_count;
                call.bytes += bytes;
            }
            _ => self.pending_calls.push(PlaceCall {
                previous_end,
                batches: vec![batch],
                end,
                event_count,
                bytes,
            }),
        }
        self.end = end;
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Hlc, Incarnation, Partition, RegionId};

    use super::*;
    use crate::pack::LaneKey;

    /// Returns the previous end and the offsets of each call, for large batches of two events in a lane that ends at 30.
    fn calls(start: Option<u64>, stored_end: u64, offsets: &[u64]) -> Vec<(u64, Vec<u64>)> {
        let lane = LaneKey { partition: Partition(0), region: RegionId(1), incarnation: Incarnation(1) };
        let mut placer = LanePlacer::new(start.map(Offset), Offset(stored_end));
        for &offset in offsets {
            let bytes = Bytes::from(vec![0; MAX_BYTES_PER_CALL]);
            placer.push(PackedBatch {
                lane,
                hlc: Hlc(100),
                base_offset: Offset(offset),
                event_count: 2,
                bytes,
            });
        }
        placer.finish(Offset(30));
        assert_eq!(placer.end, Offset(30));
        assert!(
            placer.pending_calls.iter().flat_map(|call| &call.batches).is_sorted_by(|a, b| a.hlc < b.hlc)
        );
        let describe = |call: &PlaceCall| {
            (call.previous_end.0, call.batches.iter().map(|batch| batch.offset).collect::<Vec<_>>())
        };
        placer.pending_calls.iter().map(describe).collect()
    }

    #[test]
    fn markers_stand_for_deleted_history_and_a_trailing_hole() {
        assert_eq!(calls(Some(5), 0, &[10, 20]), [(0, vec![4, 10]), (12, vec![20, 29])]);
        assert_eq!(calls(Some(0), 0, &[28]), [(0, vec![28])]);
        assert_eq!(calls(None, 0, &[28]), [(0, vec![27, 28])]);
        assert_eq!(calls(Some(30), 0, &[]), [(0, vec![29])]);
    }

    #[test]
    fn adjacent_gaps_get_one_marker_apart_from_holes() {
        let mut placer = LanePlacer::new(Some(Offset(5)), Offset::ZERO);
        placer.gaps.extend(
            [(0, 5), (8, 9), (20, 22), (22, 25), (25, 40)].map(|(first, next)| Offset(first)..Offset(next)),
        );
        placer.finish(Offset(30));
        let markers: Vec<_> =
            placer.pending_calls[0].batches.iter().map(|batch| (batch.offset, batch.ends_gap)).collect();
        assert_eq!(markers, [(4, false), (7, false), (8, true), (19, false), (29, true)]);
    }

    #[test]
    fn resumes_at_the_stored_end() {
        assert_eq!(calls(Some(5), 12, &[10, 20]), [(12, vec![20, 29])]);
        assert!(calls(Some(5), 30, &[10, 20]).is_empty());
    }
}
