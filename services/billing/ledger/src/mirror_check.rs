//! Cross-checks the metered usage of mirrors: compares each mirrored lane's counters with the counters that its origin
//! region reported.
//!
//! The check runs on demand and uses the end offsets and byte totals of the mirror and the origin, so it does not
//! depend on the order in which usage frames were applied. A lagging mirror is not a discrepancy, because the missing
//! bytes are still in transit.

use std::collections::BTreeMap;

use meridian_types::{Offset, RegionId, ShardId};

use crate::differences::{ReconciliationCheck, UsageDiscrepancy};
use crate::facts::BillingHistory;
use crate::lane::{LaneReadingState, MIRROR_AHEAD_GRACE_MS};
use crate::region::RegionLedger;
use crate::time::add_ms;

/// Emits a difference for each lane whose mirror in `region` disagrees with its origin.
pub(crate) fn compare_mirrors_with_origins(
    regions: &BTreeMap<RegionId, RegionLedger>,
    region: &RegionLedger,
    billing_history: &BillingHistory,
    emit: &mut dyn FnMut(UsageDiscrepancy),
) {
    let (local_region, empty_marks) = (region.last_frame_position.origin.region, LaneReadingState::default());
    for (stream_key, stream) in
        region.usage_by_stream.usage_table.range(..).filter(|(_, stream)| stream.deleted_at.is_none())
    {
        for (lane @ (origin, partition), mirror) in
            stream.lanes.iter().filter(|((origin, _), _)| origin.region != local_region)
        {
            let Some(source_region) = regions.get(&origin.region) else { continue };
            let source_stream = source_region.usage_by_stream.usage_table.get(stream_key);
            let origin_marks = source_stream.and_then(|stream| {
                let index = stream.lanes.binary_search_by_key(lane, |(lane, _)| *lane).ok()?;
                Some(&stream.lanes[index].1)
            });
            let origin_marks = origin_marks.unwrap_or(&empty_marks);
            if source_stream.is_some_and(|stream| stream.deleted_at.is_some()) {
                continue;
            }

            let byte_counts_conflict = (mirror.end_offset <= origin_marks.end_offset
                && mirror.appended_bytes > origin_marks.appended_bytes)
                || (mirror.end_offset >= origin_marks.end_offset
                    && mirror.appended_bytes < origin_marks.appended_bytes);
            let origin_scanned_through =
                source_region.shard_scanned_through(ShardId { origin: *origin, no: mirror.shard });
            let mut mirror_end_offsets = mirror
                .end_offset_samples
                .into_iter()
                .chain([(mirror.end_offset, mirror.end_offset_advanced_at)]);
            let end_beyond_origin = mirror_end_offsets.find(|(end, at): &(Offset, _)| {
                *end > origin_marks.end_offset && add_ms(*at, MIRROR_AHEAD_GRACE_MS) <= origin_scanned_through
            });
            let (at, consequence, is_unexplained) = match end_beyond_origin {
                _ if byte_counts_conflict
                    && !mirror.is_appended_bytes_estimated
                    && !origin_marks.is_appended_bytes_estimated =>
                {
                    (mirror.end_offset_advanced_at, "ingress or transfer is billed incorrectly", true)
                }
                Some((_, at)) if origin.is_past(source_region.last_frame_position.origin) => (
                    at,
                    "the mirror's extra bytes were lost in the origin region when it was restored, and \
                     are not billed as ingress",
                    false,
                ),
                Some((_, at)) => {
                    (at, "the mirror's extra bytes are billed as transfer, but not as ingress", true)
                }
                None => continue,
            };
            let origin_name = billing_history.region_display_name(origin.region);
            let message = format!(
                "the mirror of partition {partition} differs from its origin: the mirror has {} bytes up \
                 to offset {}, but origin region {origin_name} has {} bytes up to offset {}; \
                 {consequence}",
                mirror.appended_bytes,
                mirror.end_offset,
                origin_marks.appended_bytes,
                origin_marks.end_offset
            );
            emit(UsageDiscrepancy {
                stream: Some(*stream_key),
                is_unexplained,
                ..UsageDiscrepancy::unexplained(ReconciliationCheck::MirroredUsage, at, message)
            });
        }
    }
}
