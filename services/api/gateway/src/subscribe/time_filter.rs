//! Filters batches by event time, and omits holes, transaction markers and aborted batches. Performs no I/O.

use meridian_batch::BatchView;
use meridian_types::{Offset, Timestamp};

use meridian_reads::lane_read::LaneBatch;

/// Selects the events whose time is at or after the given timestamp. With `None`, selects all events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TimeFilter(pub Option<Timestamp>);

/// A batch to send to the reader, or a run of consecutive batches to skip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BatchSelection {
    /// A batch to deliver, starting at the given offset.
    Deliver(LaneBatch, Offset),
    /// Offsets `[first, next)` contain no matching event.
    Skipped { first_offset: Offset, next_offset: Offset },
}

impl BatchSelection {
    /// Returns the batch's offset range `[base, next)` if it is delivered in full.
    pub fn range_if_fully_delivered(&self) -> Option<(Offset, Offset)> {
        match self {
            Self::Deliver(batch, first) if *first == batch.base_offset => {
                Some((batch.base_offset, batch.next_offset()))
            }
            Self::Deliver(..) | Self::Skipped { .. } => None,
        }
    }
}

impl TimeFilter {
    pub fn matches(self, time: Timestamp) -> bool {
        self.0.is_none_or(|min_time| time >= min_time)
    }

    /// Returns whether a batch may contain matching events, judging by its header.
    fn may_match_batch(self, batch: &[u8]) -> bool {
        let max_timestamp =
            BatchView::new(batch).ok().and_then(|view| u64::try_from(view.max_timestamp()).ok());
        // A batch with no known maximum timestamp may match, so the reader must check each event. If the batch is
        // damaged, that is reported later.
        max_timestamp.is_none_or(|max_timestamp| self.matches(Timestamp(max_timestamp)))
    }

    /// Decides which of a lane's batches are delivered and which are skipped. Each batch is paired with its first
    /// unread offset.
    pub fn select(self, batches: Vec<(LaneBatch, Offset)>) -> Vec<BatchSelection> {
        debug_assert!(
            batches.windows(2).all(|pair| pair[0].0.next_offset() == pair[1].1),
            "the unread offsets of one read are contiguous"
        );
        let mut selections = Vec::with_capacity(batches.len());
        for (batch, first_offset) in batches {
            let is_delivered =
                batch.event_count > 0 && !batch.is_marker_or_aborted() && self.may_match_batch(&batch.batch);
            let skipped_end =
                if is_delivered { batch.base_offset.max(first_offset) } else { batch.next_offset() };
            if let Some(BatchSelection::Skipped { next_offset, .. }) = selections.last_mut() {
                *next_offset = skipped_end;
            } else if first_offset < skipped_end {
                selections.push(BatchSelection::Skipped { first_offset, next_offset: skipped_end });
            }
            if is_delivered {
                selections.push(BatchSelection::Deliver(batch, skipped_end));
            }
        }
        selections
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_batch::{BatchBuilder, Codec, Event};

    use super::*;

    /// Builds a batch with one event per timestamp in `times`.
    fn batch_with_timestamps(base: u64, times: &[u64]) -> (LaneBatch, Offset) {
        let mut batch = BatchBuilder::new(Codec::Lz4);
        for time in times {
            let event = Event { timestamp: Timestamp(*time), ..Event::default() };
            batch.push(&event).unwrap();
        }
        let lane_batch = LaneBatch {
            hole_len: 0,
            base_offset: Offset(base),
            event_count: times.len() as u32,
            hlc: 1,
            batch: batch.build().unwrap(),
            transaction_status: Default::default(),
        };
        (lane_batch, Offset(base))
    }

    #[test]
    fn selects_batches_by_max_timestamp() {
        let batches = vec![
            batch_with_timestamps(0, &[1]),
            batch_with_timestamps(1, &[9, 2]),
            batch_with_timestamps(3, &[10, 3]),
            batch_with_timestamps(5, &[4]),
            batch_with_timestamps(6, &[11]),
        ];
        let [_, _, third, _, last] = &batches[..] else { panic!("five") };
        let selections = TimeFilter(Some(Timestamp(10))).select(batches.clone());
        let expected = [
            BatchSelection::Skipped { first_offset: Offset(0), next_offset: Offset(3) },
            BatchSelection::Deliver(third.0.clone(), Offset(3)),
            BatchSelection::Skipped { first_offset: Offset(5), next_offset: Offset(6) },
            BatchSelection::Deliver(last.0.clone(), Offset(6)),
        ];
        assert_eq!(selections, expected);
        assert_eq!(TimeFilter(None).select(batches).len(), 5, "without a time all are sent");
    }

    #[test]
    fn skips_partly_read_batch_from_first_new_offset() {
        let (old, _) = batch_with_timestamps(4, &[1, 2, 3]);
        let selections = TimeFilter(Some(Timestamp(10))).select(vec![(old, Offset(6))]);
        assert_eq!(selections, [BatchSelection::Skipped { first_offset: Offset(6), next_offset: Offset(7) }]);
    }

    #[test]
    fn delivers_batch_without_max_timestamp() {
        let (mut undated_batch, first) = batch_with_timestamps(0, &[1]);
        let mut bytes = undated_batch.batch.to_vec();
        let max_timestamp_position = meridian_batch::layout::MAX_TIMESTAMP_POSITION;
        bytes[max_timestamp_position..max_timestamp_position + 8].copy_from_slice(&(-1_i64).to_be_bytes());
        undated_batch.batch = Bytes::from(bytes);
        let selections = TimeFilter(Some(Timestamp(10))).select(vec![(undated_batch.clone(), first)]);
        assert_eq!(selections, [BatchSelection::Deliver(undated_batch, first)]);
    }
}
