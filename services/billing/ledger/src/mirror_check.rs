//! Compares a region's mirrored lanes with the readings of their origins.
//!
//! The check runs on demand from the marks of both sides, so it does not depend on the order in which frames were
//! applied. A lagging mirror is not a difference, because its bytes are still in transit.

use std::collections::BTreeMap;

use meridian_types::{Offset, RegionId, ShardId};

use crate::differences::{Check, Difference};
use crate::facts::Facts;
use crate::lane::{LaneMarks, MIRROR_LEAD_GRACE_MS};
use crate::region::RegionLedger;
use crate::time::after;

/// Emits a difference for each lane whose mirror in `region` disagrees with its origin.
pub(crate) fn compare(
    regions: &BTreeMap<RegionId, RegionLedger>,
    region: &RegionLedger,
    facts: &Facts,
    emit: &mut dyn FnMut(Difference),
) {
    let (local_region, empty_marks) = (region.last_frame.origin.region, LaneMarks::default());
    for (key, stream) in region.streams.table.range(..).filter(|(_, stream)| stream.deleted_at.is_none()) {
        for (lane @ (origin, partition), mirror) in
            stream.lanes.iter().filter(|((origin, _), _)| origin.region != local_region)
        {
            let Some(source_region) = regions.get(&origin.region) else { continue };
            let source_stream = source_region.streams.table.get(key);
            let source = source_stream.and_then(|stream| {
                let index = stream.lanes.binary_search_by_key(lane, |(lane, _)| *lane).ok()?;
                Some(&stream.lanes[index].1)
            });
            let source = source.unwrap_or(&empty_marks);
            if source_stream.is_some_and(|stream| stream.deleted_at.is_some()) {
                continue;
            }

            let contradicts = (mirror.end <= source.end && mirror.bytes > source.bytes)
                || (mirror.end >= source.end && mirror.bytes < source.bytes);
            let read_through = source_region.shard_through(ShardId { origin: *origin, no: mirror.shard });
            let mut ends = mirror.checkpoints.into_iter().chain([(mirror.end, mirror.advanced_at)]);
            let ahead = ends.find(|(end, at): &(Offset, _)| {
                *end > source.end && after(*at, MIRROR_LEAD_GRACE_MS) <= read_through
            });
            let (at, consequence, alarm) = match ahead {
                _ if contradicts && !mirror.estimated && !source.estimated => {
                    (mirror.advanced_at, "ingress or transfer is billed incorrectly", true)
                }
                Some((_, at)) if origin.is_past(source_region.last_frame.origin) => (
                    at,
                    "the difference was lost in a restore of the origin, and is not billed as ingress",
                    false,
                ),
                Some((_, at)) => (at, "the difference is billed as transfer, but not as ingress", true),
                None => continue,
            };
            let origin_name = facts.region_label(origin.region);
            let message = format!(
                "the mirror of partition {partition} differs from its origin, region {origin_name}. The mirror \
                 has {} bytes before offset {}, but {origin_name} has {} before offset {}; {consequence}",
                mirror.bytes, mirror.end, source.bytes, source.end
            );
            emit(Difference { stream: Some(*key), alarm, ..Difference::alarm(Check::Regions, at, message) });
        }
    }
}
