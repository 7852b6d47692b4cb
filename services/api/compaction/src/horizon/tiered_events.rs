//! Looks up the times and sizes of uncompacted events that are in the bucket, because the volume can evict them at any time.

use std::ops::Range;

use meridian_metadata::catalog::{Catalog, StreamTier};
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::reads::ReadRouter;
use meridian_segments::Seek;
use meridian_types::{Hlc, Lane, Offset, Timestamp};
use meridian_wire::{ApiError, Reason, v1};

/// A lane's tiered events after the horizon.
#[derive(Clone, Copy)]
pub(super) struct TieredEvents {
    pub first_received_at: Timestamp,
    /// The end of the events that are older than the minimum lag, unless all of them are.
    pub eligible_end: Option<Offset>,
    bytes_per_event: u64,
}

impl TieredEvents {
    /// Reads the bucket only if the events span `cutoff`, after which they are too young. The row must have the lane.
    pub async fn measure(
        reads: &ReadRouter,
        (catalog, tier): (&Catalog, &StreamTier),
        (lane, start): (Lane, Offset),
        first_received_at: Timestamp,
        cutoff: Option<Timestamp>,
    ) -> Result<Self, ApiError> {
        let summary = &tier.lanes[&lane];
        let mut eligible_end = None;
        if let Some(cutoff) =
            cutoff.filter(|cutoff| (first_received_at..summary.last_hlc.time()).contains(cutoff))
        {
            eligible_end = Some(start);
            if let Some(access) = reads.tier()
                && let Some(root) = access.manifest_ref(catalog, tier)?
            {
                let seek = Seek { hlc: Hlc::at(Timestamp(cutoff.0 + 1)), ..Seek::offset(lane, start) };
                let young = Box::pin(access.store().read(&root, seek, 1)).await;
                let young = young.map_err(|error| ApiError::new(Reason::NotReady, error.to_string()))?;
                eligible_end = young.first().map(|batch| batch.previous_end().max(start));
            }
        }
        Ok(Self {
            first_received_at,
            eligible_end,
            bytes_per_event: (summary.bytes / summary.events.max(1)).max(1),
        })
    }

    pub fn estimate_bytes(self, Range { start, end }: Range<Offset>) -> u64 {
        if start < end { end.count_since(start).max(1).saturating_mul(self.bytes_per_event) } else { 0 }
    }
}

/// Returns the first visible batch that ends after `from`.
pub(super) async fn first_batch_from(
    reads: &ReadRouter,
    lane: Lane,
    mut from: Offset,
) -> Result<Option<LaneBatch>, ApiError> {
    loop {
        let (batches, _) = Box::pin(reads.read_stored(lane, from, 1)).await?;
        match batches.into_iter().next() {
            Some(gap) if gap.event_count == 0 && gap.base_offset > from => from = gap.base_offset,
            first => return Ok(first.filter(|batch| batch.event_count > 0)),
        }
    }
}

/// Corrects the HLCs around `cursor` in a report that was built from the volume alone.
pub(super) async fn add_tiered_hlcs(
    reads: &ReadRouter,
    lane: Lane,
    horizon: Offset,
    cursor: Offset,
    report: &mut v1::LaneCompactionReport,
) -> Result<(), ApiError> {
    if cursor > horizon && report.hlc_before.is_none() {
        let before = first_batch_from(reads, lane, Offset(cursor.0 - 1)).await?;
        report.hlc_before =
            before.filter(|batch| batch.base_offset < cursor && !batch.is_filler()).map(|batch| batch.hlc);
    }
    if cursor.0 < report.visible_end {
        let after = first_batch_from(reads, lane, cursor).await?.map(|batch| batch.hlc);
        report.hlc_after = after.into_iter().chain(report.hlc_after).min();
    }
    Ok(())
}
