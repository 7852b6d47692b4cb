//! Finds the mirrored events that wait for earlier events of an unreachable origin. Readers treat them as not mirrored
//! yet (docs/internals/stream-order.md).

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::catalog::StreamRow;
use meridian_storage::partition_barrier::PartitionBarrier;
use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition};

use crate::known_barriers::KnownBarriers;
use crate::reads::ReadRouter;
use crate::recovered_logs::RecoveredLogs;

/// The catalog keeps only this many earlier partition counts.
const MAX_PAST_PARTITION_COUNTS: usize = 16;

/// Whether the link from an origin has been down for long enough that its transactions count as stalled.
pub fn is_origin_unreachable(reads: &ReadRouter, origin: Origin) -> bool {
    let state = reads.overview_state();
    state.stall_tracker.lock().is_unreachable(origin.region, state.now())
}

/// Lowers the `ends` of unreachable origins' lanes to what subscriptions can deliver. A failover domain keeps its ends,
/// because they cover acknowledged events, which its failover releases.
pub async fn lower_to_deliverable_ends(reads: &ReadRouter, row: &StreamRow, ends: &mut Cursor) {
    if reads.catalog().state().domain_of(row.id).is_some() {
        return;
    }
    let home = reads.catalog().state().homes().get(row.id).map(|home| home.origin);
    let mut lanes_by_origin: BTreeMap<Origin, Vec<(Lane, Offset)>> = BTreeMap::new();
    for (lane, end) in ends.lanes() {
        lanes_by_origin.entry(lane.origin).or_default().push((lane, end));
    }
    for (origin, lanes) in lanes_by_origin {
        let is_silent = !row.past_partition_counts.is_empty()
            && reads.origin_ends_cache().get(row.id, origin).latest().is_unanswered_for(Hlc(1));
        if home.is_some_and(|home| home != origin) || !(is_silent || is_origin_unreachable(reads, origin)) {
            continue;
        }
        let mut barriers = KnownBarriers::default();
        if let Err(error) = Box::pin(barriers.load_up_to(reads, row, lanes.clone())).await {
            tracing::debug!(%error, "failed to read a shard's partition barriers; using those found so far");
        }
        let (stored, families) =
            (ends.clone(), family_count(row.settings.partitions, &row.past_partition_counts));
        for barrier in barriers.of_origin(origin) {
            let is_missing = |partition: Partition| {
                let shard = reads.shard_of(Lane { stream: row.id, partition, origin });
                let replica = shard.and_then(|shard| reads.shard_host().get(shard));
                stored.next(origin, partition) < barrier.end(partition)
                    && replica.is_none_or(|replica| replica.progress().applied_hlc < barrier.hlc)
            };
            lower_to_barrier(ends, origin, barrier, families, is_missing);
        }
        barriers.stop_at_unknown_increases(ends, row.settings.partitions);
        let lanes: Vec<Lane> = lanes.into_iter().map(|(lane, _)| lane).collect();
        let mut recovered_logs = RecoveredLogs::default();
        let check = Box::pin(recovered_logs.check(reads, row, lanes)).await;
        for lane in check.waiting_lanes {
            ends.set(origin, lane.partition, Offset::ZERO);
        }
    }
}

/// Returns the number of families: a key stays within the partitions that are congruent modulo this number.
pub fn family_count(partitions: u32, past_counts: &[u32]) -> u32 {
    let is_history_complete = past_counts.len() < MAX_PAST_PARTITION_COUNTS;
    if is_history_complete { past_counts.iter().copied().fold(partitions, gcd) } else { 1 }
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// Lowers `ends` to a barrier in each family that lacks some of the events before it.
fn lower_to_barrier(
    ends: &mut Cursor,
    origin: Origin,
    barrier: &PartitionBarrier,
    families: u32,
    is_missing: impl Fn(Partition) -> bool,
) {
    let incomplete: BTreeSet<u32> = (0..barrier.partition_count())
        .filter(|no| is_missing(Partition(*no)))
        .map(|no| no % families)
        .collect();
    for (lane, end) in ends.clone().lanes() {
        if lane.origin == origin && incomplete.contains(&(lane.partition.0 % families)) {
            ends.set(origin, lane.partition, end.min(barrier.end(lane.partition)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_incomplete_families_end_at_the_barrier() {
        let Lane { stream, origin, .. } = Lane::default();
        let barrier = PartitionBarrier { hlc: Hlc(1), ends: [4, 4, 0, 0].map(Offset).into() };
        let mut ends = Cursor::start(stream);
        for (no, end) in [(0, 3), (1, 6), (2, 5), (3, 5)] {
            ends.set(origin, Partition(no), Offset(end));
        }
        lower_to_barrier(&mut ends, origin, &barrier, family_count(4, &[2]), |partition| partition.0 == 0);
        assert_eq!([0, 1, 2, 3].map(|no| ends.next(origin, Partition(no)).0), [3, 6, 0, 5]);
    }
}
