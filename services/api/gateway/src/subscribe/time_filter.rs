//! Filters batches by event time and omits those that transactions hide. Performs no I/O.

use meridian_batch::BatchView;
use meridian_types::{Offset, Timestamp};

use meridian_reads::lane_read::LaneBatch;

/// Matches events at or after this time. `None` matches all events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TimeFilter(pub Option<Timestamp>);

/// A batch that is sent, or consecutive ones that are skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Selected {
    /// A batch to deliver, starting at the given offset.
    Sent(LaneBatch, Offset),
    /// Offsets `[first, next)` contain no matching event.
    Skipped { first: Offset, next: Offset },
}

impl Selected {
    /// Returns the batch's offset range `[base, next)` if it is delivered in full.
    pub fn whole(&self) -> Option<(Offset, Offset)> {
        match self {
            Self::Sent(batch, first) if *first == batch.base => Some((batch.base, batch.next())),
            Self::Sent(..) | Self::Skipped { .. } => None,
        }
    }
}

impl TimeFilter {
    pub fn wants(self, time: Timestamp) -> bool {
        self.0.is_none_or(|first| time >= first)
    }

    /// Returns whether a batch may contain matching events, judging by its header.
    fn wants_of(self, batch: &[u8]) -> bool {
        let latest = BatchView::new(batch).ok().and_then(|view| u64::try_from(view.max_timestamp()).ok());
        // Without a maximum timestamp, the reader must check the events itself. A damaged batch is reported later.
        latest.is_none_or(|latest| self.wants(Timestamp(latest)))
    }

    /// Selects among a lane's batches, each with its first new offset.
    pub fn select(self, batches: Vec<(LaneBatch, Offset)>) -> Vec<Selected> {
        let mut selected = Vec::with_capacity(batches.len());
        for (batch, first) in batches {
            if !batch.is_hidden() && self.wants_of(&batch.batch) {
                selected.push(Selected::Sent(batch, first));
            } else if let Some(Selected::Skipped { next, .. }) = selected.last_mut() {
                *next = batch.next();
            } else {
                selected.push(Selected::Skipped { first, next: batch.next() });
            }
        }
        selected
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_batch::{BatchBuilder, Codec, Event};

    use super::*;

    /// Builds a batch with one event per timestamp in `times`.
    fn run(base: u64, times: &[u64]) -> (LaneBatch, Offset) {
        let mut batch = BatchBuilder::new(Codec::Lz4);
        for time in times {
            let event = Event { timestamp: Timestamp(*time), ..Event::default() };
            batch.push(&event).unwrap();
        }
        let run = LaneBatch {
            base: Offset(base),
            events: times.len() as u32,
            hlc: 1,
            batch: batch.build().unwrap(),
            fate: Default::default(),
        };
        (run, Offset(base))
    }

    #[test]
    fn a_batch_is_sent_if_its_latest_event_is_late_enough() {
        let runs = vec![run(0, &[1]), run(1, &[9, 2]), run(3, &[10, 3]), run(5, &[4]), run(6, &[11])];
        let [_, _, third, _, last] = &runs[..] else { panic!("five") };
        let selected = TimeFilter(Some(Timestamp(10))).select(runs.clone());
        let expected = [
            Selected::Skipped { first: Offset(0), next: Offset(3) },
            Selected::Sent(third.0.clone(), Offset(3)),
            Selected::Skipped { first: Offset(5), next: Offset(6) },
            Selected::Sent(last.0.clone(), Offset(6)),
        ];
        assert_eq!(selected, expected);
        assert_eq!(TimeFilter(None).select(runs).len(), 5, "without a time all are sent");
    }

    #[test]
    fn a_batch_that_was_read_in_part_is_skipped_from_there_on() {
        let (old, _) = run(4, &[1, 2, 3]);
        let selected = TimeFilter(Some(Timestamp(10))).select(vec![(old, Offset(6))]);
        assert_eq!(selected, [Selected::Skipped { first: Offset(6), next: Offset(7) }]);
    }

    #[test]
    fn what_its_header_does_not_tell_is_the_readers_to_judge() {
        let (mut untold, first) = run(0, &[1]);
        let mut bytes = untold.batch.to_vec();
        let at = meridian_batch::layout::MAX_TIMESTAMP;
        bytes[at..at + 8].copy_from_slice(&(-1_i64).to_be_bytes());
        untold.batch = Bytes::from(bytes);
        let selected = TimeFilter(Some(Timestamp(10))).select(vec![(untold.clone(), first)]);
        assert_eq!(selected, [Selected::Sent(untold, first)]);
    }
}
