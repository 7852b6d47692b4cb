//! Counts the data at risk that exists because another region was added with `--from`. Such a region skips this
//! region's older events, but still reports their log positions as durable. A skipped event is at risk if no other
//! region stores it.

use std::collections::BTreeMap;
use std::ops::Range;

use meridian_metadata::catalog::Catalog;
use meridian_region::tier_coverage::{ranges_tiered_elsewhere, subtract_ranges};
use meridian_shard::{LogReader, ReadError, ShardHandle, ShardTotals, first_offset_after_time};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Offset, Seq, ShardId, TenantId, Timestamp};
use parking_lot::Mutex;

/// Returns the holes between the ranges in `copies`, from 0 up to their highest end, in ascending order. A range that
/// starts after its end covers nothing.
pub fn uncovered_ranges(mut copies: Vec<Range<u64>>) -> Vec<Range<u64>> {
    let highest_end = copies.iter().map(|copy| copy.end).max().unwrap_or_default();
    copies.retain(|copy| !copy.is_empty());
    copies.push(highest_end..highest_end);
    copies.sort_by_key(|copy| copy.start);
    let (mut uncovered, mut covered_until) = (Vec::new(), 0);
    for copy in copies {
        if copy.start > covered_until {
            uncovered.push(covered_until..copy.start);
        }
        covered_until = covered_until.max(copy.end);
    }
    uncovered
}

/// Another region's copy of a shard.
pub(crate) struct ShardMirror {
    /// The region does not mirror events from before this time. `None` if it mirrors all events.
    pub history_start_time: Option<Timestamp>,
    pub durable_seq: Seq,
}

/// The time periods whose events no other region has mirrored, and the offset ranges that a shard's lanes received in
/// those periods.
#[derive(Default)]
struct NeverMirroredOffsets {
    time_ranges_ms: Vec<Range<u64>>,
    lane_ranges: Vec<(Lane, Range<Offset>)>,
}

/// Caches each shard's never-mirrored offset ranges, because finding them requires a search of each lane.
#[derive(Default)]
pub(crate) struct NeverMirroredOffsetsCache(Mutex<BTreeMap<ShardId, NeverMirroredOffsets>>);

impl NeverMirroredOffsetsCache {
    /// Counts the retained events of `shard` that none of the mirrors in `copies` stores, up to the mirrors' highest
    /// durable seq. The bytes are estimated from each lane's mean event size. Blocks on disk I/O.
    pub fn never_mirrored_totals(
        &self,
        reader: &LogReader,
        catalog: &Catalog,
        shard: &ShardHandle,
        copies: &[ShardMirror],
    ) -> Result<ShardTotals, ReadError> {
        let mut totals = ShardTotals::default();
        let time_ranges_ms = never_mirrored_periods(reader, shard, copies)?;
        let mut cache = self.0.lock();
        if time_ranges_ms.is_empty() {
            cache.remove(&shard.id);
            return Ok(totals);
        }
        let skipped = cache.entry(shard.id).or_default();
        if skipped.time_ranges_ms != time_ranges_ms {
            *skipped = NeverMirroredOffsets {
                lane_ranges: offset_ranges_in_periods(reader, shard.id, &time_ranges_ms)?,
                time_ranges_ms,
            };
        }
        let mut retained = Vec::new();
        for (lane, offsets) in
            skipped.lane_ranges.iter().filter(|(lane, _)| !catalog.is_stream_deleted(lane.stream))
        {
            let Some(state) = reader.lane_state(*lane)?.filter(|state| state.start_offset < offsets.end)
            else {
                continue;
            };
            // Evicted events count as sole copies instead.
            let filled = ranges_tiered_elsewhere(catalog, *lane, lane.origin.region);
            let unfilled = subtract_ranges(Some(offsets.start.max(state.start_offset)..offsets.end), &filled);
            let events: u64 = unfilled.iter().map(|range| range.end.count_since(range.start)).sum();
            totals.event_count += events;
            totals.payload_bytes += events * (state.total_bytes / state.total_events.max(1));
            retained.push((*lane, offsets.clone()));
        }
        skipped.lane_ranges = retained;
        Ok(totals)
    }
}

/// Returns the time periods, in milliseconds since the Unix epoch, whose events none of the mirrors in `copies` stores.
fn never_mirrored_periods(
    reader: &LogReader,
    shard: &ShardHandle,
    copies: &[ShardMirror],
) -> Result<Vec<Range<u64>>, ReadError> {
    if copies.iter().all(|copy| copy.history_start_time.is_none()) {
        return Ok(Vec::new());
    }
    let (progress, mut periods) = (shard.progress(), Vec::new());
    for copy in copies.iter().filter(|copy| copy.durable_seq > Seq::ZERO) {
        let mut last_hlc = progress.applied_hlc;
        if copy.durable_seq < progress.applied_seq {
            last_hlc = reader
                .read_applied_frames(shard.id, copy.durable_seq, 1)?
                .first()
                .map_or(last_hlc, |frame| frame.header.hlc);
        }
        periods.push(copy.history_start_time.map_or(0, |start| start.0)..last_hlc.time().0 + 1);
    }
    Ok(uncovered_ranges(periods))
}

/// Returns the offset ranges that the shard's lanes received during `time_ranges_ms`. Omits the system tenant's lanes,
/// because every region mirrors those in full.
fn offset_ranges_in_periods(
    reader: &LogReader,
    shard: ShardId,
    time_ranges_ms: &[Range<u64>],
) -> Result<Vec<(Lane, Range<Offset>)>, ReadError> {
    let (mut lanes, mut offsets) = (reader.all_lanes()?, Vec::new());
    lanes.retain(|(lane, state)| {
        state.shard == shard && state.tenant != TenantId::SYSTEM && lane.partition != ORDER_PARTITION
    });
    for (lane, state) in lanes {
        let offset_at = |ms: u64| match ms.checked_sub(1) {
            Some(before) => {
                first_offset_after_time(reader, lane, &state, state.start_offset, Timestamp(before))
            }
            None => Ok(state.start_offset),
        };
        for period in time_ranges_ms {
            offsets.push((lane, offset_at(period.start)?..offset_at(period.end)?));
        }
    }
    offsets.retain(|(_, range)| range.start < range.end);
    Ok(offsets)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uncovered(copies: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let ranges = uncovered_ranges(copies.iter().map(|(start, end)| *start..*end).collect());
        ranges.into_iter().map(|range| (range.start, range.end)).collect()
    }

    #[test]
    fn finds_what_no_copy_covers() {
        assert!(uncovered(&[]).is_empty() && uncovered(&[(8, 10), (0, 8)]).is_empty());
        assert_eq!(uncovered(&[(8, 10)]), [(0, 8)]);
        assert_eq!(uncovered(&[(8, 10), (0, 5)]), [(5, 8)], "the full copy lags");
        assert_eq!(uncovered(&[(8, 10), (3, 5)]), [(0, 3), (5, 8)]);
        assert_eq!(uncovered(&[(8, 6)]), [(0, 6)], "the copy has skipped everything so far");
    }
}
