//! Compares a region's mirrored lanes with the readings of their origins.
//!
//! The check runs on demand from the marks of both sides, so it does not depend on the order in which frames were
//! applied. A lagging mirror is not a difference, because its bytes are still in transit.

use std::collections::BTreeMap;

use meridian_types::{Offset, RegionId, ShardId};

use crate::differences::{Check, Difference};
use crate::facts::Facts;
use crate::lane::{LaneMarks, PATIENCE};
use crate::region::Region;
use crate::time::after;

/// Emits a difference for each lane whose mirror in `region` disagrees with its origin.
pub(crate) fn compare(
    regions: &BTreeMap<RegionId, Region>,
    region: &Region,
    facts: &Facts,
    tell: &mut dyn FnMut(Difference),
) {
    let (here, unread) = (region.last.origin.region, LaneMarks::default());
    for (key, stream) in region.streams.all.range(..).filter(|(_, stream)| stream.died.is_none()) {
        for (lane @ (origin, partition), copy) in
            stream.lanes.iter().filter(|((origin, _), _)| origin.region != here)
        {
            let Some(writer) = regions.get(&origin.region) else { continue };
            let written = writer.streams.all.get(key);
            let own = written.and_then(|stream| {
                let place = stream.lanes.binary_search_by_key(lane, |(lane, _)| *lane).ok()?;
                Some(&stream.lanes[place].1)
            });
            let own = own.unwrap_or(&unread);
            if written.is_some_and(|stream| stream.died.is_some()) {
                continue;
            }

            let contradicts = (copy.end <= own.end && copy.bytes > own.bytes)
                || (copy.end >= own.end && copy.bytes < own.bytes);
            let read_through = writer.shard_through(ShardId { origin: *origin, no: copy.shard });
            let mut ends = copy.earlier.into_iter().chain([(copy.end, copy.rose_at)]);
            let ahead =
                ends.find(|(end, at): &(Offset, _)| *end > own.end && after(*at, PATIENCE) <= read_through);
            let (at, follows, alarm) = match ahead {
                _ if contradicts && !copy.estimated && !own.estimated => {
                    (copy.rose_at, "ingress or transfer is billed incorrectly", true)
                }
                Some((_, at)) if origin.is_past(writer.last.origin) => (
                    at,
                    "the difference was lost in a restore of the origin, and is not billed as ingress",
                    false,
                ),
                Some((_, at)) => (at, "the difference is billed as transfer, but not as ingress", true),
                None => continue,
            };
            let from = facts.region_label(origin.region);
            let message = format!(
                "the mirror of partition {partition} differs from its origin, region {from}. The mirror \
                 has {} bytes before offset {}, but {from} has {} before offset {}; {follows}",
                copy.bytes, copy.end, own.bytes, own.end
            );
            tell(Difference { stream: Some(*key), alarm, ..Difference::alarm(Check::Regions, at, message) });
        }
    }
}
