//! Applies a lane's survivors to batches in the form that readers receive and segments store. Performs no I/O.

use meridian_batch::{BatchError, BatchView};
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::local_batches::retain_events;
use meridian_shard::LaneCompaction;
use meridian_types::{Lane, LogEpoch, Offset};

/// The output covers the same offsets as the input, and has its HLC at the horizon and at the end of each gapless range.
pub struct BatchFilter {
    compaction: LaneCompaction,
    /// Stands for the removed offsets that the next batch can take over as its hole.
    pending_filler: Option<LaneBatch>,
}

impl BatchFilter {
    pub(crate) fn new(compaction: LaneCompaction) -> Self {
        Self { compaction, pending_filler: None }
    }

    pub fn lane(&self) -> Lane {
        self.compaction.lane
    }

    /// Returns the lane's horizon.
    pub fn before(&self) -> Offset {
        self.compaction.before
    }

    fn is_untouched(&self, batch: &LaneBatch) -> bool {
        let (start, end) = (batch.base_offset, batch.next_offset());
        end > self.before()
            || self.compaction.untouched.iter().any(|range| range.start < end && start < range.end)
    }

    fn survivor_count(&self, batch: &LaneBatch) -> usize {
        self.compaction.survivors.range_cardinality(batch.base_offset.0..batch.next_offset().0) as usize
    }

    /// Whether the batch loses events, or its transactional flag, so that it no longer needs its marker.
    pub fn changes(&self, batch: &LaneBatch) -> bool {
        !batch.is_filler()
            && !self.is_untouched(batch)
            && (self.survivor_count(batch) < batch.event_count as usize
                || BatchView::new(&batch.batch)
                    .is_ok_and(|view| view.is_transactional() && !view.is_control()))
    }

    /// Filters the next batches, in offset order. Call [`Self::flush`] after the last one.
    ///
    /// # Errors
    /// A batch is damaged.
    pub fn apply(&mut self, batches: Vec<LaneBatch>) -> Result<Vec<LaneBatch>, BatchError> {
        let mut output = Vec::new();
        for batch in batches {
            if self.is_untouched(&batch) {
                output.extend(self.flush());
                output.push(batch);
            } else if !self.changes(&batch) {
                self.push(batch, &mut output);
            } else if self.survivor_count(&batch) == 0 {
                let epoch =
                    BatchView::new(&batch.batch).map_or(LogEpoch(0), |view| view.partition_leader_epoch());
                self.push(
                    LaneBatch::filler(batch.previous_end()..batch.next_offset(), batch.hlc, epoch),
                    &mut output,
                );
            } else {
                let runs = retain_events(&batch, Offset::ZERO, |offset| {
                    self.compaction.survivors.contains(offset.0)
                })?;
                runs.into_iter().for_each(|run| self.push(run, &mut output));
            }
        }
        Ok(output)
    }

    fn push(&mut self, mut batch: LaneBatch, output: &mut Vec<LaneBatch>) {
        match self.flush() {
            Some(filler) if filler.next_offset() == batch.previous_end() => {
                batch.hole_len += filler.hole_len + 1
            }
            filler => output.extend(filler),
        }
        if batch.is_filler() {
            self.pending_filler = Some(batch);
        } else {
            output.push(batch);
        }
    }

    /// Returns the filler that ends the output so far, if it needs one.
    pub fn flush(&mut self) -> Option<LaneBatch> {
        self.pending_filler.take()
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{
        BatchBuilder, Codec, Event, TransactionMarker, set_transactional_flag, with_offset_and_epoch,
    };
    use meridian_storage::index::TransactionStatus;
    use meridian_types::{ProducerId, Timestamp};

    use super::*;

    /// Ten events, whose HLC is their base offset.
    fn batch(base: u64) -> LaneBatch {
        let mut builder = BatchBuilder::new(Codec::None);
        (0..10).for_each(|_| builder.push(&Event::default()).unwrap());
        let batch = with_offset_and_epoch(builder.build().unwrap(), Offset(base), LogEpoch(3));
        LaneBatch { event_count: 10, hlc: base, batch, ..LaneBatch::gap_before(Offset(base)) }
    }

    /// Compacts before offset 60, and leaves offset 35 untouched.
    fn compact(survivors: impl IntoIterator<Item = u64>, batches: Vec<LaneBatch>) -> Vec<LaneBatch> {
        let mut filter = BatchFilter::new(LaneCompaction {
            lane: Lane::default(),
            before: Offset(60),
            survivors: survivors.into_iter().collect(),
            untouched: Vec::from_iter(Some(Offset(35)..Offset(36))),
        });
        let mut output = filter.apply(batches).unwrap();
        output.extend(filter.flush());
        assert!(!output.iter().any(|batch| filter.changes(batch)), "a second pass rewrites nothing");
        output
    }

    fn ranges(batches: &[LaneBatch]) -> Vec<[u64; 4]> {
        batches.iter().map(|it| [it.previous_end().0, it.base_offset.0, it.next_offset().0, it.hlc]).collect()
    }

    #[test]
    fn keeps_gaps_and_the_hlc_at_the_horizon() {
        let output = compact([11, 12, 15], [0, 10, 40, 50, 60].map(batch).into());
        assert_eq!(
            ranges(&output),
            [[0, 11, 13, 10], [13, 15, 16, 10], [16, 19, 20, 10], [40, 59, 60, 50], [60, 60, 70, 60]]
        );
        assert_eq!(
            Vec::from_iter(output.iter().map(LaneBatch::is_filler)),
            [false, false, true, true, false]
        );
    }

    #[test]
    fn only_untouched_batches_stay_transactional() {
        use TransactionStatus::{Aborted, Committed, Unknown};
        let transactional = |(base, transaction_status)| LaneBatch {
            batch: set_transactional_flag(batch(base).batch),
            transaction_status,
            ..batch(base)
        };
        let marker = TransactionMarker { producer: ProducerId(7), ..TransactionMarker::FILLER };
        let mut input = Vec::from([(10, Committed), (20, Aborted), (30, Unknown)].map(transactional));
        input.extend([40, 41].map(|base| LaneBatch {
            event_count: 1,
            batch: marker.to_batch(Timestamp(1)).unwrap(),
            ..batch(base)
        }));
        let output = compact((10..20).chain([40]), input.clone());
        assert!(!BatchView::new(&output[0].batch).unwrap().is_transactional());
        assert_eq!(ranges(&output[..2]), [[10, 10, 20, 10], [20, 29, 30, 20]]);
        assert_eq!(output[2..4], input[2..4]);
        assert!(output[1].is_filler() && output[4].is_filler());
    }
}
