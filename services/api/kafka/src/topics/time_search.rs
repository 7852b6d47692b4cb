//! A state machine that finds an event by timestamp. The caller performs the reads.
//!
//! The backend indexes events by receive time, but Kafka clients search by the event's own timestamp, which is no later
//! than its receive time. The search therefore starts at the first event received at or after the requested time, and
//! scans forward. This gives an exact result. If the scan takes too long, as with history imported from another
//! cluster, the search switches to bisection, which assumes that timestamps increase.

use bytes::Bytes;
use meridian_batch::{BatchLimits, BatchView, clear_transactional_flag, decode_batch};
use meridian_types::Offset;

/// Number of sequential reads before the search switches to bisection.
const MAX_READS_BEFORE_BISECTING: u32 = 16;
const MAX_BYTES_PER_SCAN_READ: usize = 128 << 10;

/// The offset and timestamp of a matching event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TimestampedOffset {
    pub offset: Offset,
    pub timestamp: i64,
}

/// A search in one lane for the first event at or after a timestamp.
#[derive(Debug)]
pub(super) struct TimestampSearch {
    target_timestamp: i64,
    end_offset: Offset,
    stage: SearchStage,
}

#[derive(Debug)]
enum SearchStage {
    /// Read sequentially from `next_offset`, at most `reads_left` more times.
    Scan {
        next_offset: Offset,
        reads_left: u32,
    },
    /// Binary search for the first matching event, which is between `low_offset` and `high_offset`. If `high_offset` is the end of the lane,
    /// there may be no matching event.
    Bisect {
        low_offset: Offset,
        high_offset: Offset,
    },
    /// The matching event is in the batch that starts at `next_offset`.
    ReadMatchingBatch {
        next_offset: Offset,
    },
    Done(Option<TimestampedOffset>),
}

impl TimestampSearch {
    /// Starts a search for the first event at or after the timestamp, between `from` and the end offset. No event
    /// before `from` may match.
    pub fn first_event_since(target_timestamp: i64, from: Offset, end_offset: Offset) -> Self {
        let stage = if from < end_offset {
            SearchStage::Scan { next_offset: from, reads_left: MAX_READS_BEFORE_BISECTING }
        } else {
            SearchStage::Done(None)
        };
        Self { target_timestamp, end_offset, stage }
    }

    /// Returns `None` while more reads are needed, and `Some(None)` if the search has ended without finding an event.
    pub fn result(&self) -> Option<Option<TimestampedOffset>> {
        if let SearchStage::Done(found_event) = self.stage { Some(found_event) } else { None }
    }

    /// Returns the offset and approximate size in bytes of the next read.
    pub fn next_read(&self) -> (Offset, usize) {
        let read_bytes =
            if matches!(self.stage, SearchStage::Scan { .. }) { MAX_BYTES_PER_SCAN_READ } else { 1 };
        (self.next_offset(), read_bytes)
    }

    fn next_offset(&self) -> Offset {
        match self.stage {
            SearchStage::Scan { next_offset, .. } | SearchStage::ReadMatchingBatch { next_offset } => {
                next_offset
            }
            // Probe the lane's last event before bisecting, because usually no event is as recent as the target
            // timestamp.
            SearchStage::Bisect { high_offset, .. } if high_offset == self.end_offset => {
                Offset(self.end_offset.0 - 1)
            }
            SearchStage::Bisect { low_offset, high_offset } => {
                low_offset.plus((high_offset.0 - low_offset.0) / 2)
            }
            SearchStage::Done(_) => self.end_offset,
        }
    }

    /// Advances the search with the batches returned by the requested read.
    pub fn process_batches(&mut self, batches: &[Bytes]) {
        let from = self.next_offset();
        // Parsing should not fail, because stored batches were validated when they were written.
        let batch_views = || batches.iter().filter_map(|batch| Some((batch, BatchView::new(batch).ok()?)));
        self.stage = match std::mem::replace(&mut self.stage, SearchStage::Done(None)) {
            SearchStage::Scan { reads_left, .. } => {
                let mut candidate_batches =
                    batch_views().filter(|(_, view)| view.max_timestamp() >= self.target_timestamp);
                let found_event = candidate_batches.find_map(|(batch, _)| self.first_match(batch, from));
                match batch_views()
                    .next_back()
                    .map(|(_, view)| batch_end_offset(&view))
                    .filter(|next_offset| *next_offset < self.end_offset)
                {
                    Some(next_offset) if found_event.is_none() && reads_left > 1 => {
                        SearchStage::Scan { next_offset, reads_left: reads_left - 1 }
                    }
                    Some(next_offset) if found_event.is_none() => {
                        SearchStage::Bisect { low_offset: next_offset, high_offset: self.end_offset }
                    }
                    _ => SearchStage::Done(found_event),
                }
            }
            SearchStage::Bisect { low_offset: low, high_offset: high } => {
                let (low, high) = match batch_views().next() {
                    Some((_, view)) if view.max_timestamp() >= self.target_timestamp => {
                        (low, view.base_offset().min(from))
                    }
                    Some((_, view)) => (batch_end_offset(&view), high),
                    None => (from.plus(1), high),
                };
                match low < high {
                    true => SearchStage::Bisect { low_offset: low, high_offset: high },
                    false if high == self.end_offset => SearchStage::Done(None),
                    false => SearchStage::ReadMatchingBatch { next_offset: high },
                }
            }
            SearchStage::ReadMatchingBatch { .. } => {
                SearchStage::Done(batches.first().and_then(|batch| self.first_match(batch, Offset::ZERO)))
            }
            done @ SearchStage::Done(_) => done,
        };
    }

    /// Returns the first event in a batch that is at or after both the search time and `from`.
    fn first_match(&self, batch: &Bytes, from: Offset) -> Option<TimestampedOffset> {
        let records =
            decode_batch(clear_transactional_flag(batch.clone()), &BatchLimits::FOR_STORED_BATCHES).ok()?;
        let mut timestamped_offsets = records.map(|record| TimestampedOffset {
            offset: record.offset,
            timestamp: record.event.timestamp.0.cast_signed(),
        });
        timestamped_offsets
            .find(|found_event| found_event.timestamp >= self.target_timestamp && found_event.offset >= from)
    }
}

/// Returns the offset after a batch, even if its events are hidden.
pub(super) fn batch_end_offset(view: &BatchView<'_>) -> Offset {
    view.base_offset().plus(u64::try_from(view.last_offset_delta()).unwrap_or_default() + 1)
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, with_offset_and_epoch};
    use meridian_types::{LogEpoch, Timestamp};

    use super::*;

    /// Builds a lane of batches with these event timestamps.
    fn build_lane(batches: &[&[u64]]) -> Vec<Bytes> {
        let mut next_offset = Offset::ZERO;
        let stored_batches = batches.iter().map(|times| {
            let mut batch = BatchBuilder::new(Codec::None);
            for time in *times {
                batch.push(&Event { timestamp: Timestamp(*time), ..Event::default() }).unwrap();
            }
            let base_offset = next_offset;
            next_offset = next_offset.plus(times.len() as u64);
            with_offset_and_epoch(batch.build().unwrap(), base_offset, LogEpoch(1))
        });
        stored_batches.collect()
    }

    /// Runs a search with one batch per read. Returns the result and the number of reads.
    fn run_search(mut search: TimestampSearch, lane: &[Bytes]) -> (Option<(u64, i64)>, usize) {
        for reads in 0.. {
            if let Some(found_event) = search.result() {
                return (found_event.map(|found_event| (found_event.offset.0, found_event.timestamp)), reads);
            }
            let (from, _) = search.next_read();
            let batch_index =
                lane.iter().position(|batch| batch_end_offset(&BatchView::new(batch).unwrap()) > from);
            search.process_batches(batch_index.map_or(&[][..], |at| &lane[at..=at]));
        }
        unreachable!("the loop is unbounded")
    }

    #[test]
    fn finds_first_event_with_unordered_timestamps() {
        let lane = build_lane(&[&[100, 400], &[250], &[300, 500]]);
        let search_since = |time, from| {
            run_search(TimestampSearch::first_event_since(time, Offset(from), Offset(5)), &lane).0
        };
        assert_eq!(search_since(50, 0), Some((0, 100)));
        assert_eq!(search_since(150, 0), Some((1, 400)));
        assert_eq!(search_since(401, 0), Some((4, 500)));
        assert_eq!(search_since(501, 0), None);
        // Start the search in the middle of a batch (twice, once just after a matching event), and then after the last
        // batch.
        assert_eq!(
            (search_since(50, 1), search_since(450, 4), search_since(50, 5)),
            (Some((1, 400)), Some((4, 500)), None)
        );
    }

    #[test]
    fn searches_long_lane_in_few_reads() {
        let batch_timestamps: Vec<[u64; 3]> =
            (0..10_000).map(|index| [index * 10, index * 10 + 3, index * 10 + 6]).collect();
        let lane = build_lane(&batch_timestamps.iter().map(<[u64; 3]>::as_slice).collect::<Vec<_>>());
        let end = Offset(30_000);
        for (time, expected) in [
            (0, Some((0, 0))),
            (4, Some((2, 6))),
            (50_003, Some((15_001, 50_003))),
            (50_007, Some((15_003, 50_010))),
            (99_996, Some((29_999, 99_996))),
            (99_997, None),
        ] {
            let (actual, reads) =
                run_search(TimestampSearch::first_event_since(time, Offset::ZERO, end), &lane);
            assert_eq!(actual, expected, "{time}");
            assert!(reads <= 40, "{time}: {reads}");
        }
    }
}
