//! Decides whether a restored region's new events must wait for the old events that its restore recovered
//! (docs/internals/stream-order.md), and whether a mirror must wait for the rest of a restored backup.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::catalog::{FeatureLevel, StreamRow};
use meridian_types::{Cursor, Lane, Offset, Origin, Seq, ShardId};

use crate::known_barriers::can_still_write;
use crate::log_ends::{extents_on, replicas_at};
use crate::reads::ReadRouter;

/// Whether a restore began this incarnation of a region.
pub fn is_restored(origin: Origin) -> bool {
    Origin::first(origin.region).is_past(origin)
}

/// The past incarnations' shards of one stream that this region stores up to the ends that a restore recorded.
#[derive(Debug, Default)]
pub struct RecoveredLogs {
    reached_targets: BTreeSet<(ShardId, Seq)>,
    /// The new shards that wait for nothing, each with the partition count at which it was checked.
    ready_shards: BTreeSet<(ShardId, u32)>,
    /// The origins whose lanes from a backup this region stores completely, each with the revision of that restore.
    mirrored_backups: BTreeSet<(Origin, u64)>,
}

#[derive(Debug, Default)]
pub struct RecoveryCheck {
    /// The lanes whose keys may have older events that this region still lacks.
    pub waiting_lanes: BTreeSet<Lane>,
    /// The ends of the old lanes that this check was the first to find complete.
    pub recovered_ends: Vec<(Lane, Offset)>,
}

impl RecoveredLogs {
    /// Checks which of `lanes` must wait. An old shard that cannot be read now counts as incomplete.
    pub async fn check(&mut self, reads: &ReadRouter, row: &StreamRow, lanes: Vec<Lane>) -> RecoveryCheck {
        let (mut check, mut unreached) = (RecoveryCheck::default(), BTreeSet::new());
        let (catalog, mut incomplete_origins) = (reads.catalog().state(), BTreeSet::new());
        let backup = catalog.restores().of_stream(row.id).filter(|restore| !restore.ends.is_empty());
        for lane in lanes {
            if let Some(backup) = backup
                && !self.mirrored_backups.contains(&(lane.origin, backup.revision))
            {
                if !incomplete_origins.contains(&lane.origin)
                    && let Some(ends) =
                        Box::pin(mirrored_backup_ends(reads, row, lane.origin, &backup.ends)).await
                {
                    self.mirrored_backups.insert((lane.origin, backup.revision));
                    check.recovered_ends.extend(ends);
                } else {
                    incomplete_origins.insert(lane.origin);
                    check.waiting_lanes.insert(lane);
                    continue;
                }
            }
            // A home stream's segments already order the incarnations.
            if !is_restored(lane.origin) || catalog.homes().get(row.id).is_some() {
                continue;
            }
            // A custodian has all the incarnations that a move has copied.
            let Some(shard) = reads.shard_of(lane).filter(|shard| shard.origin == lane.origin) else {
                continue;
            };
            if self.ready_shards.contains(&(shard, row.settings.partitions)) {
                continue;
            }
            let mut is_ready = true;
            for target in recovery_targets(reads, row, shard) {
                if self.reached_targets.contains(&target) {
                    continue;
                }
                if !unreached.contains(&target)
                    && let Some(ends) = Box::pin(lane_ends_at(reads, row, target)).await
                {
                    self.reached_targets.insert(target);
                    check.recovered_ends.extend(ends);
                } else {
                    unreached.insert(target);
                    is_ready = false;
                    break;
                }
            }
            if is_ready {
                self.ready_shards.insert((shard, row.settings.partitions));
            } else {
                check.waiting_lanes.insert(lane);
            }
        }
        check
    }
}

/// Returns the ends of an origin's restored lanes, or `None` while this region lacks some of their events. Those lanes
/// have no partition barriers, so they can be merged only once all are complete.
async fn mirrored_backup_ends(
    reads: &ReadRouter,
    row: &StreamRow,
    origin: Origin,
    ends: &[u8],
) -> Option<Vec<(Lane, Offset)>> {
    let mut ends: Vec<(Lane, Offset)> = Cursor::from_bytes(ends).ok()?.lanes().collect();
    if let Some(home) = reads.catalog().state().homes().get(row.id).filter(|home| home.origin != origin) {
        // Nothing waits for the events that a forced move has cut off.
        for (lane, end) in &mut ends {
            *end = home.ordered_end(lane.partition, lane.origin).min(*end);
        }
    }
    ends.retain(|(lane, end)| lane.origin == origin && *end > Offset::ZERO);
    if ends.is_empty() || !can_still_write(reads, row, origin) {
        return Some(Vec::new());
    }
    if origin == reads.shard_host().local_origin() {
        return Some(ends);
    }
    let shards: BTreeSet<ShardId> = ends.iter().filter_map(|(lane, _)| reads.shard_of(*lane)).collect();
    let extents = Box::pin(reads.stored_lane_extents(row.id, shards, None)).await.ok()?;
    let stored: BTreeMap<Lane, Offset> =
        extents.iter().map(|extent| (extent.lane, extent.end_offset)).collect();
    let is_complete = ends.iter().all(|(lane, end)| stored.get(lane) >= Some(end));
    is_complete.then_some(ends)
}

/// Returns the old shards that can hold the keys of `shard`, with their recorded ends. The origin recovered them before it
/// wrote to `shard`, so they can arrive for as long as it exists.
fn recovery_targets(reads: &ReadRouter, row: &StreamRow, shard: ShardId) -> Vec<(ShardId, Seq)> {
    let catalog = reads.catalog().state();
    let applies = catalog.has_feature_level(FeatureLevel::V0_4) && can_still_write(reads, row, shard.origin);
    let Some(region) = catalog.region(shard.origin.region).filter(|_| applies) else { return Vec::new() };
    let mut shards = match row.past_partition_counts.is_empty() {
        true => BTreeSet::from([shard]),
        false => reads.shards_of_stream(row),
    };
    shards.retain(|other| other.origin == shard.origin);
    let targets = shards.into_iter().flat_map(|shard| region.recovery_targets(shard));
    targets.filter(|(_, seq)| *seq > Seq::ZERO).collect()
}

/// Returns the ends of the stream's lanes in a shard, if a replica in this region has reached the seq.
async fn lane_ends_at(
    reads: &ReadRouter,
    row: &StreamRow,
    (shard, seq): (ShardId, Seq),
) -> Option<Vec<(Lane, Offset)>> {
    let node = replicas_at(reads, &BTreeMap::from([(shard, seq)])).await?.remove(&shard)?;
    let extents = Box::pin(extents_on(reads, node, shard, row.id)).await.ok()?;
    Some(extents.iter().map(|extent| (extent.lane, extent.end_offset)).collect())
}
