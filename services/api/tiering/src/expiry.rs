//! Removes trimmed and expired events from a stream's manifest.

use std::collections::BTreeMap;

use meridian_metadata::catalog::{Catalog, TierLane};
use meridian_reads::tier::batches::from_tiered;
use meridian_segments::{Piece, RangeSummary, Seek, Segment, SegmentError, SegmentStore};
use meridian_types::{Hlc, Lane, Offset, RegionId, StreamId, Timestamp};
use tokio::time::Instant;

use crate::context::{Progress, TierContext};
use crate::edit::TierEdit;
use crate::error::TierError;
use crate::order_lanes::{OrderExpiry, is_order_lane};
use crate::pieces::longest_prefix;
use crate::plan::retention::{ExceededLimits, apply_hold, first_offset_needed_elsewhere};

/// A tier may exceed a limit by one part in this many, so that a busy stream does not need a commit in every round.
const SLACK_DIVISOR: u32 = 10;

/// Everything that decides where a lane starts.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LaneExpiry {
    limits: ExceededLimits,
    start: Offset,
    /// How far the tier reaches into the trimmed range.
    trimmed_end: Option<Offset>,
    trim_anchor: Option<(Offset, Hlc)>,
}

#[derive(Default)]
pub(crate) struct Expiry {
    /// The inputs of the last pass. Repeating it would remove nothing.
    applied: BTreeMap<Lane, LaneExpiry>,
    applied_at: Option<Instant>,
    order_records: OrderExpiry,
}

impl Expiry {
    pub async fn run(&mut self, context: &TierContext, stream: StreamId) -> Result<Progress, TierError> {
        let progress = Box::pin(self.expire_events(context, stream)).await?;
        Box::pin(self.order_records.run(context, stream)).await?;
        Ok(progress)
    }

    async fn expire_events(
        &mut self,
        context: &TierContext,
        stream: StreamId,
    ) -> Result<Progress, TierError> {
        let (catalog, region) = (context.catalog(), context.region());
        let Some(row) = catalog.tiers().get(stream, region).filter(|row| row.has_segments()) else {
            return Ok(Progress::Done);
        };
        let (now, sizes) =
            (context.retention_time().await?, untiered_lane_sizes(context, &catalog, stream).await);
        if !self.is_due(context, stream, &plan_lanes(&catalog, region, stream, &sizes, now)) {
            return Ok(Progress::Done);
        }
        let mut edit = TierEdit::open(context, stream).await?;
        if edit.row().version != row.version && !sizes.is_empty() {
            return Err(TierError::Conflict);
        }
        // The first plan may have used a limit that has since been raised.
        let lanes = plan_lanes(&edit.catalog, region, stream, &sizes, now);
        let (pieces, mut ends, mut result) =
            (edit.manifest().pieces_by_lane(), Vec::new(), Ok(Progress::Done));
        for (lane, expiry) in &lanes {
            let pieces = pieces.get(lane).map_or(&[][..], Vec::as_slice);
            match Box::pin(find_new_start(&edit, *lane, pieces, expiry)).await {
                Ok(end) => ends.extend((end > expiry.start).then_some((*lane, end))),
                Err(error) if error.is_damage() => result = Err(error.into()),
                Err(error) => return Err(error.into()),
            }
        }
        for (lane, end) in ends {
            let tier = edit.draft.lane_mut(lane);
            if tier.bytes == 0 {
                // A final gap can be newer than the lane's last HLC, so healing must still look for its events.
                tier.start = end;
            } else {
                edit.draft.expire_before(lane, end);
            }
        }
        edit.commit_if_changed().await?;
        if result.is_ok() {
            (self.applied, self.applied_at) = (lanes, Some(Instant::now()));
        }
        result
    }

    fn is_due(&self, context: &TierContext, stream: StreamId, lanes: &BTreeMap<Lane, LaneExpiry>) -> bool {
        let (policy, settings) =
            (context.catalog().retention_policy(stream, context.region()), context.settings);
        let shortest_limit = policy.max_age.unwrap_or(settings.erase_within).min(settings.erase_within);
        let interval = settings.upload_within.min(shortest_limit / SLACK_DIVISOR);
        let slack_bytes = policy.max_bytes_per_lane.map(|bytes| bytes / u64::from(SLACK_DIVISOR));
        let has_waited = self.applied_at.is_none_or(|time| time.elapsed() >= interval);
        lanes.iter().any(|(lane, expiry)| {
            self.applied.get(lane) != Some(expiry)
                && (has_waited || expiry.limits.trim.is_some() || expiry.limits.excess_bytes > slack_bytes)
        })
    }
}

fn plan_lanes(
    catalog: &Catalog,
    region: RegionId,
    stream: StreamId,
    sizes: &BTreeMap<Lane, u64>,
    now: Timestamp,
) -> BTreeMap<Lane, LaneExpiry> {
    let (policy, anchors) = (catalog.retention_policy(stream, region), catalog.trim_anchors(stream));
    let lanes = catalog.tiers().get(stream, region).into_iter().flat_map(|row| &row.lanes);
    let planned = lanes.filter(|(lane, _)| !is_order_lane(**lane)).filter_map(|(&lane, tier)| {
        let mut limits =
            ExceededLimits::find(&policy, lane, tier, *sizes.get(&lane).unwrap_or(&tier.bytes), now)?;
        if limits.age_cutoff.is_some() || limits.excess_bytes.is_some() {
            limits.held_from = first_offset_needed_elsewhere(catalog, region, lane, tier.start);
        }
        let (trimmed_end, trim_anchor) =
            (limits.trim.map(|trim| trim.min(tier.end)), anchors.get(&lane).copied());
        Some((lane, LaneExpiry { limits, start: tier.start, trimmed_end, trim_anchor }))
    });
    planned.collect()
}

/// Returns the whole size of each lane, if the stream has a size limit that its tier may never reach without uploads.
async fn untiered_lane_sizes(
    context: &TierContext,
    catalog: &Catalog,
    stream: StreamId,
) -> BTreeMap<Lane, u64> {
    let (reads, region) = (context.gateway.reads(), context.region());
    let is_needed = catalog.tiering_policy(stream, region).is_none()
        && catalog.retention_policy(stream, region).max_bytes_per_lane.is_some()
        // A node with an older catalog would count events that have already expired.
        && reads.region().peers_have_catalog_revision(catalog.revision());
    let Some(row) = catalog.stream(stream).filter(|_| is_needed) else { return BTreeMap::new() };
    let extents = Box::pin(reads.lane_extents(stream, reads.shards_of_stream(row), None)).await;
    extents.into_iter().flatten().map(|extent| (extent.lane, extent.retained_bytes)).collect()
}

async fn find_new_start(
    edit: &TierEdit<'_>,
    lane: Lane,
    pieces: &[(&Segment, &Piece)],
    expiry: &LaneExpiry,
) -> Result<Offset, SegmentError> {
    let (context, mut limits) = (edit.context, expiry.limits);
    if let Some(anchor) = expiry.trim_anchor.filter(|_| limits.trim.is_some())
        && has_other_history(edit, lane, anchor).await?
    {
        limits.trim = None;
    }
    let size_counts_from = edit.catalog.retention_policy(lane.stream, context.region()).size_counts_from;
    let max_held_bytes = context.gateway.shard_host().reader().retention_holds().max_held_bytes()
        / edit.row().lanes.len() as u64;
    expired_end(
        context.access().store(),
        &edit.row().lanes[&lane],
        pieces,
        limits,
        size_counts_from,
        max_held_bytes,
    )
    .await
}

/// Returns the offset after the last batch that the limits remove, or at most the lane's start if there is none.
pub(crate) async fn expired_end(
    store: &SegmentStore,
    tier: &TierLane,
    pieces: &[(&Segment, &Piece)],
    limits: ExceededLimits,
    size_counts_from: Offset,
    max_held_bytes: u64,
) -> Result<Offset, SegmentError> {
    let end_of = |prefix: Option<RangeSummary>| prefix.map_or(Offset::ZERO, |prefix| prefix.end);
    if pieces.is_empty() {
        // All events were lost, and only their gap remains.
        let has_expired = limits.age_cutoff.is_some() || limits.trim >= Some(tier.end);
        return Ok(if has_expired { tier.end } else { Offset::ZERO });
    }
    let mut end = Offset::ZERO;
    if let Some(excess) = limits.excess_bytes {
        let size_end = end_of(longest_prefix(store, pieces, |prefix| prefix.bytes <= excess).await?);
        end = if size_end >= size_counts_from { size_end } else { end };
    }
    if let Some(cutoff) = limits.age_cutoff {
        end =
            end.max(end_of(longest_prefix(store, pieces, |prefix| prefix.last_hlc.time() <= cutoff).await?));
    }
    if let Some(held_from) = limits.held_from {
        let summaries: Vec<_> = pieces.iter().map(|(_, piece)| piece.summary).collect();
        end = apply_hold(&summaries, end, held_from, max_held_bytes);
    }
    if let Some(trim) = limits.trim.filter(|trim| *trim > end) {
        end = end.max(end_of(longest_prefix(store, pieces, |prefix| prefix.end <= trim).await?));
    }
    Ok(end)
}

/// True only on evidence that the tier has diverged from the history that was trimmed.
async fn has_other_history(
    edit: &TierEdit<'_>,
    lane: Lane,
    (offset, hlc): (Offset, Hlc),
) -> Result<bool, SegmentError> {
    let (Some(root), Some(tier)) = (&edit.root, edit.row().lanes.get(&lane)) else { return Ok(false) };
    let seek = Seek::offset(lane, offset.min(Offset(tier.end.0 - 1)));
    let batches = match Box::pin(edit.context.access().store().read(root, seek, 1)).await {
        Err(error) if error.is_damage() => return Ok(false),
        result => result?,
    };
    let batch = batches.into_iter().map(from_tiered).next();
    Ok(batch.filter(|batch| batch.base_offset <= offset && !batch.is_filler()).is_some_and(|batch| {
        if offset < batch.next_offset() { batch.hlc != hlc.0 } else { batch.hlc > hlc.0 }
    }))
}
