//! Preserves key order in a subscription when a key's events from one region are in several lanes. Decides which
//! batches may be delivered next. Performs no I/O.
//!
//! A key changes lanes when partitions are added and when its region is restored. Its partition is its hash modulo the
//! partition count, so it stays within one *family*: the region's lanes whose partitions are congruent modulo the
//! greatest common divisor of all counts. A family is delivered by incarnation, then by HLC. Families of one lane are
//! not tracked.

use std::collections::BTreeMap;

use meridian_types::merge::{Head, LaneMerge, MAX_PUBLISHER_METADATA_AGE_MS, Rank};
use meridian_types::{Hlc, Lane, Origin, Partition, RegionId, StreamId, Timestamp};

use meridian_reads::lane_read::LaneBatch;
use meridian_reads::withheld_events::family_count;

fn rank_in_family(lane: Lane, hlc: Hlc) -> Rank {
    Rank { stage: lane.origin.incarnation.0.into(), hlc }
}

/// Orders the batches of lanes that may share keys.
///
/// Methods take an `unread` callback, which returns a lower bound for the HLC of a lane's undelivered batches, or
/// `None` if there are none to wait for.
#[derive(Debug, Default)]
pub(crate) struct KeyOrderMerge {
    partition_count: u32,
    origin_count: usize,
    partition_count_gcd: u32,
    /// The lowest partition number that the latest increase of the partition count added. `None` if no partitions were
    /// ever added.
    first_added_partition: Option<u32>,
    lanes_sharing_keys: BTreeMap<(RegionId, u32), LaneMerge<Lane>>,
    /// For each origin, the HLC after which all batches use the current partition count. Beyond this HLC, the origin's
    /// lanes no longer need to wait for each other to keep events in key order.
    merge_end_hlc_by_origin: BTreeMap<Origin, Hlc>,
}

impl KeyOrderMerge {
    /// Extends the merge to the lanes of new partitions and of new region incarnations.
    pub fn update_lanes(
        &mut self,
        stream: StreamId,
        origins: &[Origin],
        partitions: u32,
        past_partition_counts: &[u32],
    ) {
        if partitions <= self.partition_count && origins.len() == self.origin_count {
            return;
        }
        (self.partition_count, self.origin_count) = (partitions, origins.len());
        self.first_added_partition = past_partition_counts.last().copied();
        self.partition_count_gcd = family_count(partitions, past_partition_counts);
        self.merge_end_hlc_by_origin.clear();
        let previous_heads: BTreeMap<Lane, Head> =
            self.lanes_sharing_keys.values().flat_map(LaneMerge::lanes).collect();
        self.lanes_sharing_keys.clear();
        for &origin in origins {
            let is_restored =
                origins.iter().any(|other_lane| other_lane.region == origin.region && *other_lane != origin);
            if past_partition_counts.is_empty() && !is_restored {
                continue;
            }
            for partition in (0..partitions).map(Partition) {
                let lane = Lane { stream, partition, origin };
                let family_id = self.lane_set_id(lane);
                let unread = Head { rank: rank_in_family(lane, Hlc::ZERO), is_read: false };
                let head = previous_heads.get(&lane).copied().unwrap_or(unread);
                self.lanes_sharing_keys.entry(family_id).or_default().set_head(lane, Some(head));
            }
        }
    }

    /// Returns the partition count last passed to `update_lanes`.
    pub fn partition_count(&self) -> u32 {
        self.partition_count
    }

    fn lane_set_id(&self, lane: Lane) -> (RegionId, u32) {
        (lane.origin.region, lane.partition.0 % self.partition_count_gcd.max(1))
    }

    fn family(&self, lane: Lane) -> Option<&LaneMerge<Lane>> {
        self.lanes_sharing_keys.get(&self.lane_set_id(lane))
    }

    /// Returns the size of the lane's family (the lanes that may share keys with it), or 0 if the lane is not merged.
    pub fn count_lanes_sharing_keys(&self, lane: Lane) -> usize {
        self.family(lane).map_or(0, |family| family.lanes().len())
    }

    /// Returns whether the lane's partition was added by the most recent increase of the stream's partition count.
    pub fn is_added_partition(&self, lane: Lane) -> bool {
        self.first_added_partition.is_some_and(|first| lane.partition.0 >= first)
    }

    /// Records a batch's HLC, to find the time after which the origin's lanes need no merging. A batch in a newly added
    /// partition proves that its origin knew of the partition increase by that HLC.
    pub fn record_batch(&mut self, lane: Lane, hlc: Hlc) {
        // The markers at the start of a restored lane have no time.
        if self.is_added_partition(lane) && hlc.time() > Timestamp(0) {
            let merge_end_hlc = Hlc::at(Timestamp(hlc.time().0 + MAX_PUBLISHER_METADATA_AGE_MS));
            let earliest_end_hlc = self.merge_end_hlc_by_origin.entry(lane.origin).or_insert(merge_end_hlc);
            *earliest_end_hlc = merge_end_hlc.min(*earliest_end_hlc);
        }
    }

    /// Returns whether the origin's merge end is known. The merge end is the HLC after which the origin's lanes no
    /// longer wait for each other.
    pub fn is_merge_end_hlc_known(&self, origin: Origin) -> bool {
        self.merge_end_hlc_by_origin.contains_key(&origin)
    }

    /// Returns the position at which `lane` must pause, so that it does not overtake other lanes that
    /// have the same keys. `None` if the lane need not pause.
    pub fn delivery_barrier(&self, lane: Lane, unread: impl Fn(Lane) -> Option<Hlc>) -> Option<(Rank, Lane)> {
        let family = self.family(lane)?;
        let merge_end_hlc = self.merge_end_hlc_by_origin.get(&lane.origin).copied().unwrap_or(Hlc(u64::MAX));
        let merge_end = rank_in_family(lane, merge_end_hlc);
        let others = family.lanes().filter(|(other, head)| *other != lane && head.rank <= merge_end);
        let barriers = others
            .filter_map(|(other, head)| Some((rank_in_family(other, unread(other)?).max(head.rank), other)));
        barriers.min().filter(|(rank, _)| *rank <= merge_end)
    }

    /// The HLC of a lane's next batch, if that was read and held back.
    pub fn held_back_hlc(&self, lane: Lane) -> Option<Hlc> {
        self.family(lane)?.head(lane).filter(|head| head.is_read).map(|head| head.rank.hlc)
    }

    /// Returns whether the lane's held-back batch must still wait, in which case reading the lane is pointless.
    pub fn must_wait(&self, lane: Lane, unread: impl Fn(Lane) -> Option<Hlc>) -> bool {
        self.held_back_hlc(lane).is_some_and(|hlc| self.may_overtake(lane, hlc, unread))
    }

    /// Returns whether another lane may have an undelivered batch that precedes this lane's batch at `hlc`.
    pub fn may_overtake(&self, lane: Lane, hlc: Hlc, unread: impl Fn(Lane) -> Option<Hlc>) -> bool {
        self.delivery_barrier(lane, unread)
            .is_some_and(|barrier| (rank_in_family(lane, hlc), lane) >= barrier)
    }

    /// Returns how many of `batches` can be delivered now, and holds back the rest. `max_bytes` limits the total but
    /// never blocks the first batch.
    pub fn release_deliverable_batches(
        &mut self,
        lane: Lane,
        batches: &[LaneBatch],
        max_bytes: usize,
        unread: impl Fn(Lane) -> Option<Hlc>,
    ) -> usize {
        if let Some(first) = batches.iter().find(|batch| batch.event_count > 0) {
            self.record_batch(lane, Hlc(first.hlc));
        }
        let barrier = self.delivery_barrier(lane, unread);
        let (mut released_count, mut bytes) = (0, 0);
        for batch in batches {
            bytes += batch.batch.len();
            let is_before_barrier =
                barrier.is_none_or(|barrier| (rank_in_family(lane, Hlc(batch.hlc)), lane) < barrier);
            // Never hold back a batch without events, because such a batch only reports a gap.
            if batch.event_count > 0 && (!is_before_barrier || (released_count > 0 && bytes > max_bytes)) {
                break;
            }
            released_count += 1;
        }
        let key = self.lane_set_id(lane);
        if let Some(family) = self.lanes_sharing_keys.get_mut(&key) {
            let hlc =
                batches.get(released_count).or(batches.last()).map_or(Hlc::ZERO, |batch| Hlc(batch.hlc));
            let (rank, is_read) = (rank_in_family(lane, hlc), released_count < batches.len());
            let head = family.head(lane).map(|head| Head { rank: head.rank.max(rank), is_read });
            family.set_head(lane, head);
        }
        released_count
    }

    /// Records that a lane's next batch has this HLC but cannot be delivered yet, so that it blocks no earlier batch.
    pub fn withhold(&mut self, lane: Lane, hlc: Hlc) {
        let key = self.lane_set_id(lane);
        if let Some(family) = self.lanes_sharing_keys.get_mut(&key) {
            let rank = rank_in_family(lane, hlc);
            let head = family.head(lane).map(|head| Head { rank: head.rank.max(rank), is_read: false });
            family.set_head(lane, head);
        }
    }

    /// Among the lanes that may share keys with `lane` and whose delivery is held back to preserve key order, returns
    /// the lane to deliver first.
    pub fn first_held_back_lane(&self, lane: Lane) -> Option<Lane> {
        self.family(lane)?.lanes().find(|(_, head)| head.is_read).map(|(lane, _)| lane)
    }

    pub fn merged_lanes(&self) -> impl Iterator<Item = Lane> + '_ {
        self.lanes_sharing_keys.values().flat_map(LaneMerge::lanes).map(|(lane, _)| lane)
    }

    pub fn held_back_lanes(&self) -> impl Iterator<Item = Lane> + '_ {
        let lanes = self.lanes_sharing_keys.values().flat_map(LaneMerge::lanes);
        lanes.filter(|(_, head)| head.is_read).map(|(lane, _)| lane)
    }
}

#[cfg(test)]
#[path = "lane_merge_tests.rs"]
mod tests;
