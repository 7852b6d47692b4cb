//! Converts stored frames to the batches that readers receive. Performs no I/O.
//!
//! A compacted frame becomes dense batches that share its HLC, with holes between them. If the frame ends in a hole, a
//! filler takes its last offset, so that every read advances and no reader sees a sparse batch.

use meridian_batch::{BatchError, BatchView, DenseRuns, TransactionMarker, retain_records};
use meridian_metadata::catalog::Catalog;
use meridian_storage::Frame;
use meridian_storage::index::TransactionStatus;
use meridian_types::{Lane, LogEpoch, Offset, ProducerId};

use crate::lane_read::{LaneBatch, is_gap_marker};

/// Returns a frame's payload as it is stored.
pub(crate) fn stored_batch(frame: Frame) -> LaneBatch {
    LaneBatch {
        base_offset: frame.header.base_offset,
        event_count: frame.header.event_count,
        hole_len: frame.header.extension.hole_len,
        hlc: frame.header.event_hlc().0,
        batch: frame.payload,
        transaction_status: TransactionStatus::Committed,
    }
}

/// Returns the producer ID if `batch` is a transactional data batch.
pub(crate) fn transactional_producer_id(batch: &LaneBatch) -> Option<ProducerId> {
    let view = BatchView::new(&batch.batch).ok()?;
    (view.is_transactional() && !view.is_control()).then(|| view.producer_id())
}

pub(crate) fn abort_quarantined_batches(catalog: &Catalog, lane: Lane, batches: &mut [LaneBatch]) {
    for range in catalog.homes().quarantined_ranges(lane) {
        for batch in batches.iter_mut().filter(|batch| range.contains(&batch.base_offset)) {
            batch.transaction_status = TransactionStatus::Aborted;
        }
    }
}

/// Returns the batch that takes a reader to the visible `end`, if the `next` stored batch is not visible.
pub(crate) fn clip_before(next: &LaneBatch, end: Offset) -> LaneBatch {
    let follows_loss = is_gap_marker(&next.batch) || next.marker() == Some(TransactionMarker::LOST_EVENTS);
    if follows_loss || next.previous_end() >= end {
        return LaneBatch::gap_before(end);
    }
    LaneBatch::filler(next.previous_end()..end, next.hlc, LogEpoch(0))
}

/// Expands the stored batches that are paired with `true`, because they are compacted. Returns at least one batch, and
/// further ones up to `max_bytes` or the stored size of the first batch. An error has the offset of the damaged batch.
pub(crate) fn expand_batches(
    stored: Vec<(LaneBatch, bool)>,
    from: Offset,
    max_bytes: usize,
) -> Result<Vec<LaneBatch>, (Offset, BatchError)> {
    // With a lower limit, small reads would decompress a large frame too many times.
    let remaining_bytes = stored.first().map_or(0, |(first, _)| first.batch.len()).max(max_bytes);
    let mut expansion = Expansion { batches: Vec::new(), remaining_bytes };
    for (batch, is_compacted) in stored {
        let has_room = match is_compacted {
            true => expansion.push_runs(&batch, from).map_err(|error| (batch.base_offset, error))?,
            false => expansion.push(batch),
        };
        if !has_room {
            break;
        }
    }
    Ok(expansion.batches)
}

/// Returns what a reader at `from` receives once log compaction has left only the events that pass `keep`. The batch must
/// not be a marker, and those events must be committed.
///
/// # Errors
/// The batch is damaged.
pub fn retain_events(
    batch: &LaneBatch,
    from: Offset,
    keep: impl FnMut(Offset) -> bool,
) -> Result<Vec<LaneBatch>, BatchError> {
    let transaction_status = TransactionStatus::Committed;
    let sparse = LaneBatch { batch: retain_records(&batch.batch, keep)?, transaction_status, ..*batch };
    expand_batches(vec![(sparse, true)], from, usize::MAX).map_err(|(_, error)| error)
}

/// Collects batches up to a size limit. Its methods return false if a batch did not fit.
struct Expansion {
    batches: Vec<LaneBatch>,
    remaining_bytes: usize,
}

impl Expansion {
    fn push(&mut self, batch: LaneBatch) -> bool {
        let fits = self.batches.is_empty() || batch.batch.len() <= self.remaining_bytes;
        if fits {
            self.remaining_bytes = self.remaining_bytes.saturating_sub(batch.batch.len());
            self.batches.push(batch);
        }
        fits
    }

    fn push_runs(&mut self, sparse: &LaneBatch, from: Offset) -> Result<bool, BatchError> {
        let mut runs = DenseRuns::new(sparse.batch.clone(), from)?;
        let mut previous_end = runs.previous_end().unwrap_or(sparse.previous_end());
        // Only a compacted frame takes over a hole. Before an open transaction, the hole would be withheld with it.
        if let Some(filler) =
            self.batches.pop_if(|last| last.is_filler() && last.next_offset() == previous_end)
        {
            previous_end = filler.previous_end();
            self.remaining_bytes += filler.batch.len();
        }
        while let Some(batch) = runs.next_run()? {
            let view = BatchView::new(&batch)?;
            let (base_offset, event_count) = (view.base_offset(), view.records_count().unsigned_abs());
            let hole_len = base_offset.0.saturating_sub(previous_end.0);
            let run = LaneBatch { hole_len, base_offset, event_count, batch, ..*sparse };
            previous_end = run.next_offset();
            if !self.push(run) {
                return Ok(false);
            }
        }
        let (hole, epoch) =
            (previous_end..sparse.next_offset(), BatchView::new(&sparse.batch)?.partition_leader_epoch());
        Ok(hole.is_empty() || self.push(LaneBatch::filler(hole, sparse.hlc, epoch)))
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, with_offset_and_epoch};

    use super::*;

    /// Builds a frame of ten offsets, whose HLC is its base offset.
    fn frame(hole_len: u64, base: u64, survivors: Option<&[u64]>) -> (LaneBatch, bool) {
        let mut builder = BatchBuilder::new(Codec::None);
        (0..10).for_each(|_| builder.push(&Event::default()).unwrap());
        let mut batch = with_offset_and_epoch(builder.build().unwrap(), Offset(base), LogEpoch(3));
        if let Some(survivors) = survivors {
            batch = retain_records(&batch, |offset| survivors.contains(&offset.0)).unwrap();
        }
        let batch =
            LaneBatch { hole_len, event_count: 10, hlc: base, batch, ..LaneBatch::gap_before(Offset(base)) };
        (batch, survivors.is_some())
    }

    fn read(from: u64, max_bytes: usize) -> Vec<LaneBatch> {
        let mut frames =
            vec![frame(10, 10, Some(&[11, 12, 15])), frame(10, 30, Some(&[])), frame(0, 40, None)];
        frames.retain(|(frame, _)| frame.next_offset().0 > from);
        expand_batches(frames, Offset(from), max_bytes).unwrap()
    }

    fn ranges(batches: &[LaneBatch]) -> Vec<[u64; 4]> {
        batches.iter().map(|it| [it.previous_end().0, it.base_offset.0, it.next_offset().0, it.hlc]).collect()
    }

    #[test]
    fn runs_and_fillers_cover_all_offsets() {
        let batches = read(0, 1 << 20);
        assert_eq!(ranges(&batches), [[0, 11, 13, 10], [13, 15, 16, 10], [16, 39, 40, 30], [40, 40, 50, 40]]);
        for batch in &batches {
            let view = BatchView::new(&batch.batch).unwrap();
            assert_eq!((view.base_offset(), view.partition_leader_epoch()), (batch.base_offset, LogEpoch(3)));
            assert_eq!(batch.is_filler(), batch.base_offset == Offset(39));
        }
    }

    #[test]
    fn every_read_advances_within_its_limit() {
        for (from, max_bytes) in (0..50).flat_map(|from| [1, 150, 250].map(|bytes| (from, bytes))) {
            let batches = read(from, max_bytes);
            assert!((batches[0].previous_end()..batches[0].next_offset()).contains(&Offset(from)));
            assert!(batches.windows(2).all(|pair| pair[0].next_offset() == pair[1].previous_end()));
            assert!(
                batches.len() == 1 || batches.iter().map(|it| it.batch.len()).sum::<usize>() <= max_bytes
            );
        }
    }

    #[test]
    fn gap_between_compacted_frames_stays_a_gap() {
        let frames = vec![frame(0, 0, Some(&[])), frame(0, 20, Some(&[29]))];
        let batches = expand_batches(frames, Offset::ZERO, 1 << 20).unwrap();
        assert_eq!(ranges(&batches), [[0, 9, 10, 0], [20, 29, 30, 20]]);
    }
}
