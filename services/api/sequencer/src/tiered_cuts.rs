//! Answers from the catalog which of an ordered stream's cuts are in buckets.

use meridian_order::Cut;
use meridian_order::log::{index_after_prefixes, term_containing_cut};
use meridian_reads::reads::ReadRouter;
use meridian_region::tier_coverage::tiered_ranges;
use meridian_types::home::StreamHome;
use meridian_types::{Lane, Offset, StreamId};

use crate::records::order_lane;

/// Returns the index from which no cut is in this region's bucket.
pub(crate) fn first_untiered_index(reads: &ReadRouter, stream: StreamId, home: &StreamHome) -> u64 {
    let (catalog, region) = (reads.catalog().state(), reads.shard_host().local_origin().region);
    index_after_prefixes(home, |origin| {
        catalog.tiers().lane(order_lane(stream, origin), region).map_or(Offset::ZERO, |tier| tier.end)
    })
}

/// Whether a bucket has the cut at `index`, and events before `next_cut` that this region's readers should receive.
pub(crate) fn is_needed_from_bucket(
    reads: &ReadRouter,
    stream: StreamId,
    home: &StreamHome,
    index: u64,
    next_cut: &Cut,
) -> bool {
    let (catalog, local) = (reads.catalog().state(), reads.shard_host().local_origin().region);
    let is_tiered = |lane: Lane, start: Offset, end: Offset| {
        let expired_before =
            catalog.tiers().lane(lane, local).map_or(Offset::ZERO, |tier| tier.expired_before);
        let mut ranges =
            catalog.event_storing_regions().flat_map(|region| tiered_ranges(&catalog, lane, region.id));
        ranges.any(|range| range.start.max(start).max(expired_before) < range.end.min(end))
    };
    let term = term_containing_cut(home, index);
    let offset = term.lane_offset(Offset(index));
    let skips_history = catalog.region(local).is_some_and(|region| region.history_start().is_some());
    is_tiered(order_lane(stream, term.origin), offset, offset.plus(1))
        && !(skips_history && reads.gaps_within_retention(stream).is_empty())
        && next_cut.lane_offsets().any(|(origin, partition, end)| {
            let lane = Lane { stream, partition, origin };
            is_tiered(lane, catalog.trimmed_before_offset(lane), end)
        })
}
