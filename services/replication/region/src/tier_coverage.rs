//! Answers from the catalog which offsets the regions' buckets hold. Performs no I/O.

use std::ops::Range;

use meridian_metadata::catalog::Catalog;
use meridian_types::{Lane, Offset, RegionId, StreamId};

/// Returns the ascending ranges of a lane that are known to be in a region's bucket, and have not expired.
pub fn tiered_ranges(catalog: &Catalog, lane: Lane, region: RegionId) -> Vec<Range<Offset>> {
    let Some(tier) = catalog.tiers().lane(lane, region) else { return Vec::new() };
    subtract_ranges(Some(tier.start.max(tier.expired_before)..tier.end), &tier.gaps)
}

/// Like [`tiered_ranges`], but includes the offsets that have expired in the bucket.
pub fn tiered_or_expired_ranges(catalog: &Catalog, lane: Lane, region: RegionId) -> Vec<Range<Offset>> {
    let expired = catalog.tiers().lane(lane, region).map(|tier| Offset::ZERO..tier.expired_before);
    expired.into_iter().chain(tiered_ranges(catalog, lane, region)).collect()
}

/// Returns the ranges of a lane in the buckets of all regions but one. They can overlap.
pub fn ranges_tiered_elsewhere(catalog: &Catalog, lane: Lane, region: RegionId) -> Vec<Range<Offset>> {
    let others = catalog.tiers().of_stream(lane.stream).filter(|tier| tier.region != region);
    others.flat_map(|tier| tiered_ranges(catalog, lane, tier.region)).collect()
}

/// Whether another region may have evicted events of the stream, even if this catalog lacks the upload.
pub fn is_tiered_elsewhere(catalog: &Catalog, stream: StreamId, region: RegionId) -> bool {
    catalog.event_storing_regions().filter(|other| other.id != region).any(|other| {
        catalog.tiers().get(stream, other.id).is_some() || catalog.tiering_policy(stream, other.id).is_some()
    })
}

/// Returns the non-empty parts of `ranges` that are outside `removed`.
pub fn subtract_ranges(
    ranges: impl IntoIterator<Item = Range<Offset>>,
    removed: &[Range<Offset>],
) -> Vec<Range<Offset>> {
    let ranges: Vec<_> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
    removed.iter().filter(|cut| !cut.is_empty()).fold(ranges, |ranges, cut| {
        let parts = ranges
            .into_iter()
            .flat_map(|range| [range.start..range.end.min(cut.start), range.start.max(cut.end)..range.end]);
        parts.filter(|part| !part.is_empty()).collect()
    })
}

/// Returns the parts of `ranges` that are inside `kept`.
pub fn intersect_ranges(
    ranges: impl IntoIterator<Item = Range<Offset>>,
    kept: &[Range<Offset>],
) -> Vec<Range<Offset>> {
    subtract_ranges(ranges, &subtract_ranges(Some(Offset::ZERO..Offset(u64::MAX)), kept))
}
