//! Finds the partition barriers that precede the events that a reader has read (docs/internals/stream-order.md).
//!
//! A shard stores a barrier before any event that follows it, so a replica that has an event also has its barrier.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::catalog::{FeatureLevel, StreamRow};
use meridian_storage::partition_barrier::{BarrierRowKind, PartitionBarrier};
use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, ShardId};
use meridian_wire::ApiError;

use crate::generations::ReadGeneration;
use crate::log_ends::{extents_on, scan_rows};
use crate::read_source::{ReadSource, choose_read_source};
use crate::reads::ReadRouter;

/// Whether a stream's shards write barriers. Covers all events that this node has read, even if its catalog lags.
pub fn uses_barriers(reads: &ReadRouter, row: &StreamRow) -> bool {
    reads.barrier_counts().get(row.id) > 0
        || (!row.past_partition_counts.is_empty()
            && reads.catalog().state().has_feature_level(FeatureLevel::V0_4))
}

/// Whether an origin has not been restored or removed, and has not left the stream's regions. It may be down.
pub fn can_still_write(reads: &ReadRouter, row: &StreamRow, origin: Origin) -> bool {
    let (catalog, lane) = (reads.catalog().state(), Lane { stream: row.id, partition: Partition(0), origin });
    reads.has_live_origin(lane) && catalog.shard_of(lane).is_some() && !catalog.lane_has_ended(lane)
}

/// The barriers of one stream that a reader has found. Excludes origins that can no longer write, whose events before a
/// barrier may be lost.
#[derive(Debug, Default)]
pub struct KnownBarriers {
    /// The barriers by origin and partition count.
    barriers: BTreeMap<(Origin, u32), PartitionBarrier>,
    /// The partition count of the last barrier that was found in each shard.
    counts_by_shard: BTreeMap<ShardId, u32>,
    /// The end of each lane just before its shard was searched.
    searched_ends: BTreeMap<Lane, Offset>,
}

impl KnownBarriers {
    /// Iterates over an origin's barriers, oldest first.
    pub fn of_origin(&self, origin: Origin) -> impl Iterator<Item = &PartitionBarrier> {
        self.barriers.range((origin, 0)..=(origin, u32::MAX)).map(|(_, barrier)| barrier)
    }

    /// Returns whether the barrier is new or has changed. A restored shard repeats a lost seal at a later point, so shards
    /// can disagree. The earlier point still follows all surviving events from before the increase.
    pub fn insert(&mut self, origin: Origin, mut barrier: PartitionBarrier) -> bool {
        let key = (origin, barrier.partition_count());
        if let Some(known) = self.barriers.get(&key) {
            barrier.hlc = barrier.hlc.min(known.hlc);
            barrier.ends.iter_mut().zip(&known.ends).for_each(|(end, known)| *end = (*end).min(*known));
            if barrier == *known {
                return false;
            }
        }
        self.barriers.insert(key, barrier);
        true
    }

    /// Returns an origin's first barrier that lies past the end of one of its lanes.
    pub fn first_unreached(
        &self,
        origin: Origin,
        end_of: impl Fn(Partition) -> Offset,
    ) -> Option<&PartitionBarrier> {
        self.of_origin(origin)
            .find(|barrier| barrier.lane_ends().any(|(partition, end)| end_of(partition) < end))
    }

    /// Returns the lowest HLC that must wait for a lane's events from `next_offset` on, which have at least `min_hlc`.
    pub fn first_blocked_hlc(&self, lane: Lane, next_offset: Offset, min_hlc: Hlc) -> Option<Hlc> {
        self.of_origin(lane.origin)
            .find(|barrier| next_offset < barrier.end(lane.partition) && min_hlc <= barrier.hlc)
            .map(|barrier| Hlc(barrier.hlc.0 + 1))
    }

    /// Returns the offset from which a lane's events follow an increase beyond `known_partitions`. Their keys' earlier
    /// events may be in lanes that the reader does not know or does not merge.
    pub fn unknown_increase_offset(&self, lane: Lane, known_partitions: u32) -> Option<Offset> {
        let unknown =
            self.of_origin(lane.origin).filter(|barrier| barrier.partition_count() > known_partitions);
        unknown.map(|barrier| barrier.end(lane.partition)).min()
    }

    /// Lowers `ends` to each lane's [`KnownBarriers::unknown_increase_offset`].
    pub fn stop_at_unknown_increases(&self, ends: &mut Cursor, known_partitions: u32) {
        for (lane, end) in ends.clone().lanes() {
            if let Some(offset) = self.unknown_increase_offset(lane, known_partitions) {
                ends.set(lane.origin, lane.partition, end.min(offset));
            }
        }
    }

    /// Drops the barriers of ended origins.
    pub fn drop_obsolete(&mut self, reads: &ReadRouter, row: &StreamRow) {
        self.barriers.retain(|&(origin, _), _| can_still_write(reads, row, origin));
    }

    /// Returns the lane's shard if an unknown barrier may precede one of its events before `end`.
    pub fn shard_to_search(
        &self,
        reads: &ReadRouter,
        row: &StreamRow,
        lane: Lane,
        end: Offset,
    ) -> Option<ShardId> {
        if !uses_barriers(reads, row) || end <= self.searched_ends.get(&lane).copied().unwrap_or_default() {
            return None;
        }
        let newest_count = row.settings.partitions.max(reads.barrier_counts().get(row.id));
        reads.shard_of(lane).filter(|shard| {
            self.counts_by_shard.get(shard).is_none_or(|count| *count < newest_count)
                && can_still_write(reads, row, lane.origin)
        })
    }

    /// Loads the barriers in one replica of a shard. Returns whether any of them is new.
    ///
    /// # Errors
    /// The replica cannot be read now.
    pub async fn search(
        &mut self,
        reads: &ReadRouter,
        row: &StreamRow,
        shard: ShardId,
        source: ReadSource,
    ) -> Result<bool, ApiError> {
        let node = match source {
            ReadSource::Local => reads.local_node().node,
            ReadSource::Peer(node) => node,
            ReadSource::Unavailable => return Err(reads.shard_unreachable_error(shard)),
        };
        let generation = ReadGeneration::current(reads, row.id);
        let extents = Box::pin(extents_on(reads, node, shard, row.id)).await?;
        let prefix = BarrierRowKind::Barrier.stream_prefix(row.id);
        let rows = Box::pin(scan_rows(reads, Some(node), shard, prefix)).await?.rows;
        generation.check(reads)?;
        let mut has_changed = false;
        for barrier in rows.iter().filter_map(PartitionBarrier::from_row) {
            self.counts_by_shard.insert(shard, barrier.partition_count());
            has_changed |= self.insert(shard.origin, barrier);
        }
        self.drop_obsolete(reads, row);
        self.searched_ends.extend(extents.iter().map(|extent| (extent.lane, extent.end_offset)));
        Ok(has_changed && can_still_write(reads, row, shard.origin))
    }

    /// Loads the barriers that precede the events before `ends`, from any replicas in this region.
    ///
    /// # Errors
    /// A replica cannot be read now, or lacks some of the events.
    pub async fn load_up_to(
        &mut self,
        reads: &ReadRouter,
        row: &StreamRow,
        ends: Vec<(Lane, Offset)>,
    ) -> Result<(), ApiError> {
        self.drop_obsolete(reads, row);
        for (lane, end) in ends {
            let Some(shard) = self.shard_to_search(reads, row, lane, end) else { continue };
            let replicas = reads.region().readable_replicas(shard);
            let source = choose_read_source(ReadSource::Unavailable, &replicas, &BTreeSet::new());
            self.search(reads, row, shard, source).await?;
            if self.shard_to_search(reads, row, lane, end).is_some() {
                return Err(reads.shard_unreachable_error(shard));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::RegionId;

    use super::*;

    #[test]
    fn lanes_end_at_the_first_increase_that_the_catalog_lacks() {
        let (mut known, lane) = (KnownBarriers::default(), Lane::default());
        known.insert(lane.origin, PartitionBarrier { hlc: Hlc(10), ends: vec![Offset(3); 3] });
        known.insert(lane.origin, PartitionBarrier { hlc: Hlc(20), ends: vec![Offset(5); 4] });
        let origins = [lane.origin, Origin::first(RegionId(7))];
        for (partitions, end) in [(2, 3), (3, 5), (4, 9)] {
            let mut ends = Cursor::start(lane.stream);
            for origin in origins {
                ends.set(origin, lane.partition, Offset(9));
            }
            known.stop_at_unknown_increases(&mut ends, partitions);
            assert_eq!(origins.map(|origin| ends.next(origin, lane.partition).0), [end, 9]);
        }
    }

    #[test]
    fn missing_events_block_only_what_follows_their_barrier() {
        let (mut known, lane) = (KnownBarriers::default(), Lane::default());
        known.insert(lane.origin, PartitionBarrier { hlc: Hlc(10), ends: vec![Offset(3); 2] });
        known.insert(lane.origin, PartitionBarrier { hlc: Hlc(20), ends: vec![Offset(5); 3] });
        let blocked = [2, 3, 5].map(|next| known.first_blocked_hlc(lane, Offset(next), Hlc(10)));
        assert_eq!(blocked, [Some(Hlc(11)), Some(Hlc(21)), None]);
        assert_eq!(known.first_blocked_hlc(lane, Offset(2), Hlc(21)), None, "the shard has passed both");
        let other = Lane { origin: Origin::first(RegionId(7)), ..lane };
        assert_eq!(known.first_blocked_hlc(other, Offset::ZERO, Hlc::ZERO), None);
    }

    #[test]
    fn repeated_seal_does_not_move_a_barrier() {
        let (mut known, origin) = (KnownBarriers::default(), Lane::default().origin);
        let first = PartitionBarrier { hlc: Hlc(10), ends: vec![Offset(5), Offset(2)] };
        let repeated = PartitionBarrier { hlc: Hlc(20), ends: vec![Offset(4).advanced_to_era(1), Offset(2)] };
        let changes = [&repeated, &first, &repeated].map(|barrier| known.insert(origin, barrier.clone()));
        assert_eq!((changes, known.of_origin(origin).next()), ([true, true, false], Some(&first)));
    }
}
