//! Decides which order records are uploaded, healed and expired. An ordered stream's events are unreadable without them.
//!
//! A cut is uploaded only once a later event has been evicted, so the protocol and the readers of recent events need no
//! bucket. It expires after its events, because its age does not show whether they are retained.

use std::collections::BTreeMap;

use meridian_metadata::catalog::Catalog;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::routed_read::read_lane_in_region;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Offset, StreamId};
use meridian_wire::ApiError;
use tokio::time::Instant;

use crate::context::TierContext;
use crate::edit::TierEdit;
use crate::error::TierError;
use crate::pieces::longest_prefix;
use crate::plan::retention::skipped_before;

/// A check needs a catalog read barrier, so it does not run in every round.
const ROUNDS_PER_EXPIRY_CHECK: u32 = 3;

pub(crate) fn is_order_lane(lane: Lane) -> bool {
    lane.partition == ORDER_PARTITION
}

fn order_lanes(catalog: &Catalog, stream: StreamId) -> Vec<Lane> {
    let row = catalog.stream(stream).filter(|_| catalog.homes().home_of_cuts(stream).is_some());
    let origins = row.into_iter().flat_map(|row| catalog.origins_of(row));
    origins.map(|origin| Lane { stream, partition: ORDER_PARTITION, origin }).collect()
}

/// Returns an extent that has only the lane's end.
async fn read_end(context: &TierContext, lane: Lane) -> Result<StoredLaneExtent, ApiError> {
    let (_, end_offset) =
        Box::pin(read_lane_in_region(context.gateway.reads(), lane, Offset(u64::MAX), 1)).await?;
    Ok(StoredLaneExtent { end_offset, ..StoredLaneExtent::empty(lane) })
}

/// Caches how far the order lanes may be uploaded, so that the order of an idle stream is not read in every round.
#[derive(Default)]
pub(crate) struct OrderUploadLimits {
    /// The local start and the end of each lane when the limits were found.
    inputs: Vec<(Offset, Offset)>,
    limits: BTreeMap<Lane, Offset>,
}

impl OrderUploadLimits {
    /// Adds the order lanes to the extents of a stream's events, with their limits as stable ends. After an error, the
    /// added lanes can still be compared with the tier.
    pub async fn add_extents(
        &mut self,
        context: &TierContext,
        stream: StreamId,
        extents: &mut BTreeMap<Lane, StoredLaneExtent>,
    ) -> Result<(), ApiError> {
        let (catalog, region, mut result) = (context.catalog(), context.region(), Ok(()));
        let uploads = catalog.tiering_policy(stream, region).is_some()
            && catalog.homes().home_of_cuts(stream).is_some()
            && extents.values().any(|extent| extent.local_start > Offset::ZERO);
        for lane in order_lanes(&catalog, stream) {
            if uploads || catalog.tiers().lane(lane, region).is_some() {
                match read_end(context, lane).await {
                    Ok(extent) => extents.extend([(lane, extent)]),
                    Err(error) => result = Err(error),
                }
            }
        }
        if !uploads || result.is_err() {
            return result;
        }
        let inputs = Vec::from_iter(extents.values().map(|extent| (extent.local_start, extent.end_offset)));
        if inputs != self.inputs
            && let Some(order) = context.gateway.sequencer().ordered_stream(stream)
        {
            let prefix = order.records_before(|cut| {
                extents
                    .iter()
                    .all(|(lane, extent)| cut.get(lane.origin, lane.partition) >= extent.local_start)
            });
            *self = Self { limits: Box::pin(prefix).await?.ends, inputs };
        }
        for (lane, limit) in &self.limits {
            extents
                .entry(*lane)
                .and_modify(|extent| extent.last_stable_offset = extent.end_offset.min(*limit));
        }
        Ok(())
    }
}

/// Returns the order lanes to heal, with only their ends. `has_gaps` says whether the region has recorded a gap.
pub(crate) async fn order_lanes_to_heal(
    edit: &TierEdit<'_>,
    is_fill: bool,
    has_gaps: bool,
) -> Result<Vec<StoredLaneExtent>, ApiError> {
    let (catalog, stream) = (&edit.catalog, edit.row().stream);
    let has_skipped_history = skipped_before(catalog, stream, edit.context.region()).is_some();
    let mut extents = Vec::new();
    for lane in order_lanes(catalog, stream) {
        // A region that has evicted or filled the records cannot mirror them.
        let is_tiered = catalog.tiers().of_stream(stream).any(|tier| tier.lanes.contains_key(&lane));
        let has_gaps = has_gaps || edit.row().lanes.get(&lane).is_some_and(|tier| !tier.gaps.is_empty());
        if (is_fill && (has_gaps || has_skipped_history)) || (is_tiered && (has_gaps || !has_skipped_history))
        {
            extents.push(read_end(edit.context, lane).await?);
        }
    }
    Ok(extents)
}

/// Lets a fill copy expired order records again, because it can add earlier events. Returns whether any had expired.
pub(crate) fn reset_order_expiry(edit: &mut TierEdit<'_>) -> bool {
    let mut has_changed = false;
    for (_, tier) in edit.draft.row.lanes.iter_mut().filter(|(lane, _)| is_order_lane(**lane)) {
        has_changed |= std::mem::take(&mut tier.expired_before) > Offset::ZERO;
    }
    has_changed
}

/// Removes the order records of expired events from a stream's manifest.
#[derive(Default)]
pub(crate) struct OrderExpiry {
    checked_at: Option<Instant>,
    /// The numbers of deleted events and of tiered records before the last pass.
    applied_counts: (u64, u64),
}

impl OrderExpiry {
    pub async fn run(&mut self, context: &TierContext, stream: StreamId) -> Result<(), TierError> {
        let (catalog, region, sequencer) = (context.catalog(), context.region(), context.gateway.sequencer());
        let (Some(row), Some(tier)) = (catalog.stream(stream), context.row(stream)) else { return Ok(()) };
        let record_count: u64 =
            tier.lanes.iter().filter(|(lane, _)| is_order_lane(**lane)).map(|(_, lane)| lane.events).sum();
        let interval = context.settings.round_interval * ROUNDS_PER_EXPIRY_CHECK;
        if record_count == 0 || self.checked_at.is_some_and(|time| time.elapsed() < interval) {
            return Ok(());
        }
        self.checked_at = Some(Instant::now());
        let starts = Box::pin(sequencer.first_needed_offsets(row)).await?;
        // Healing copies the order records before their events.
        let is_filling =
            context.catalog().tiers().fill(stream, region).is_some_and(|fill| fill.finished_at_ms.is_none());
        let may_heal = context.gateway.reads().gaps_within_retention(stream).iter().any(|gap| {
            let expired_before = tier.lanes.get(&gap.lane).map_or(Offset::ZERO, |lane| lane.expired_before);
            let start = gap.start_offset.max(expired_before).max(catalog.trimmed_before_offset(gap.lane));
            start < gap.end_offset.min(starts.get(gap.lane.origin, gap.lane.partition))
        });
        let counts = (starts.event_count(), record_count);
        if is_filling || may_heal || starts.event_count() == 0 || counts == self.applied_counts {
            return Ok(());
        }
        let Some(order) = sequencer.ordered_stream(stream) else { return Ok(()) };
        let expired = Box::pin(order.records_before(|cut| !starts.has_reached(cut))).await?;
        // Votes expire with the cuts of the same time, which saves rewrites. The last votes follow all cuts.
        let have_all_expired = starts.has_reached(&order.decided_order().await?.end_cut);
        let mut edit = TierEdit::open(context, stream).await?;
        if edit.row().version != tier.version {
            return Err(TierError::Conflict);
        }
        for (lane, end) in expired.ends {
            let pieces = edit.manifest().pieces_by_lane().remove(&lane).unwrap_or_default();
            let prefix = longest_prefix(context.access().store(), &pieces, |prefix| {
                prefix.end <= end
                    && (have_all_expired || prefix.last_hlc.time() <= expired.next_cut_stored_at)
            })
            .await?;
            if let Some(prefix) = prefix {
                edit.draft.expire_before(lane, prefix.end);
            }
        }
        edit.commit_if_changed().await?;
        self.applied_counts = counts;
        Ok(())
    }
}
