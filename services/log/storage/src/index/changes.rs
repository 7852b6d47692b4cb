//! Tells usage metering which lanes have changed. Also records the bytes that a replica never received because their
//! events were already deleted. The state is only in memory.
//!
//! Changes are recorded only for watched shards, so an unwatched shard uses memory only for its skipped ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use meridian_types::{Lane, ShardId, StreamId};
use parking_lot::Mutex;

/// Tracks which lanes of each watched shard have recently changed. Also records each lane's last byte range that this
/// replica never received because the events were already deleted.
#[derive(Debug, Default)]
pub struct LaneChanges {
    changed_lanes: Mutex<BTreeMap<ShardId, BTreeSet<Lane>>>,
    unreceived_byte_ranges: Mutex<BTreeMap<Lane, Range<u64>>>,
    losses: Mutex<Losses>,
}

/// Counts the checkpoints and deletions that this node has accepted from other nodes.
#[derive(Debug, Default)]
struct Losses {
    count: u64,
    /// The value of `count` after each stream's last loss.
    count_by_stream: BTreeMap<StreamId, u64>,
}

impl LaneChanges {
    /// Returns the lanes that grew or were trimmed since the last call. Returns `None` and starts watching if the shard
    /// was not watched.
    pub fn take_changed_lanes(&self, shard: ShardId) -> Option<BTreeSet<Lane>> {
        self.changed_lanes.lock().insert(shard, BTreeSet::new())
    }

    pub fn unwatch(&self, shard: ShardId) {
        self.changed_lanes.lock().remove(&shard);
    }

    /// Returns the last byte range of the lane that this replica never received, because its source had already deleted
    /// the events. Only ranges since the index was opened are known. Positions count from the lane's first byte.
    pub fn last_unreceived_byte_range(&self, lane: Lane) -> Option<Range<u64>> {
        self.unreceived_byte_ranges.lock().get(&lane).cloned()
    }

    /// Returns a number that increases before another node's checkpoint or deletion removes any offsets from this node.
    /// Generation 1 stands for the losses from before the index was opened.
    pub fn last_loss_generation(&self) -> u64 {
        self.losses.lock().count + 1
    }

    /// Returns the [generation](Self::last_loss_generation) of the stream's last loss.
    pub fn loss_generation(&self, stream: StreamId) -> u64 {
        self.losses.lock().count_by_stream.get(&stream).map_or(1, |count| count + 1)
    }

    pub(super) fn record_loss(&self, stream: StreamId) {
        let losses = &mut *self.losses.lock();
        losses.count += 1;
        losses.count_by_stream.insert(stream, losses.count);
    }

    /// Marks lanes as changed. Call this after updating the lanes in the index, because the watcher then reads the
    /// changed lanes from the index.
    pub(super) fn record_changed_lanes(&self, shard: ShardId, lanes: impl IntoIterator<Item = Lane>) {
        if let Some(changed) = self.changed_lanes.lock().get_mut(&shard) {
            changed.extend(lanes);
        }
    }

    /// Records a byte range of the lane that this replica never received. Call this before updating the lane in the
    /// index, so that the bytes are never counted as received.
    pub(super) fn record_unreceived_bytes(&self, lane: Lane, byte_range: Range<u64>) {
        let mut skipped_ranges = self.unreceived_byte_ranges.lock();
        let adjacent_range =
            skipped_ranges.get(&lane).filter(|adjacent_range| adjacent_range.end == byte_range.start);
        let merged_start = adjacent_range.map_or(byte_range.start, |adjacent_range| adjacent_range.start);
        skipped_ranges.insert(lane, merged_start..byte_range.end);
    }

    /// Records bytes that this replica never received because log compaction had removed them. Such bytes alternate with
    /// received ones, so the lane's range moves to `end` and grows by `len`.
    pub(super) fn record_compacted_bytes(&self, lane: Lane, len: u64, end: u64) {
        let mut skipped_ranges = self.unreceived_byte_ranges.lock();
        let range = skipped_ranges.entry(lane).or_default();
        *range = end.saturating_sub(range.end - range.start + len)..end;
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, RegionId, StreamId};

    use super::*;

    fn lane(stream: u64) -> Lane {
        Lane { stream: StreamId(stream), partition: Partition(0), origin: Origin::first(RegionId(1)) }
    }

    #[test]
    fn reports_changes_once_for_watched_shards() {
        let (changes, shard) = (LaneChanges::default(), ShardId::default());
        changes.record_changed_lanes(shard, [lane(1)]);
        assert_eq!(changes.take_changed_lanes(shard), None);
        changes.record_changed_lanes(shard, [lane(2), lane(3), lane(2)]);
        assert_eq!(changes.take_changed_lanes(shard), Some([lane(2), lane(3)].into()));
        assert_eq!(changes.take_changed_lanes(shard), Some([].into()));
        changes.unwatch(shard);
        changes.record_changed_lanes(shard, [lane(4)]);
        assert_eq!(changes.take_changed_lanes(shard), None);
    }

    #[test]
    fn merges_adjacent_skips() {
        let changes = LaneChanges::default();
        changes.record_unreceived_bytes(lane(1), 10..20);
        changes.record_unreceived_bytes(lane(1), 20..50);
        assert_eq!(
            (changes.last_unreceived_byte_range(lane(1)), changes.last_unreceived_byte_range(lane(2))),
            (Some(10..50), None)
        );
        changes.record_unreceived_bytes(lane(1), 70..80);
        assert_eq!(changes.last_unreceived_byte_range(lane(1)), Some(70..80));
        changes.record_compacted_bytes(lane(1), 5, 100);
        assert_eq!(changes.last_unreceived_byte_range(lane(1)), Some(85..100));
    }
}
