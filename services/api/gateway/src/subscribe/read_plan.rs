//! Plans a subscription's reads. Decides which lane to read next and from which replica, which of the returned events
//! are new, and whether the reader has caught up. Performs no I/O.
//!
//! Reads are by offset, so a lane continues at the same position when its shard's source changes. Duplicates are
//! dropped, missing events are awaited, and events that are no longer retained are reported as a gap. The reader has
//! not caught up while any shard lacks a reachable source.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use meridian_region::ReadableReplicas;
use meridian_storage::index::TransactionStatus;
use meridian_types::{Cursor, Hlc, Lane, NodeId, Offset, Origin, Partition, ShardId, ShardRange};

use meridian_reads::lane_read::LaneBatch;
use meridian_reads::read_source::{ReadSource, choose_delivery_source};

/// The batches of a lane read that the subscriber has not received yet, and any gap before them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct UndeliveredBatches {
    /// The batches in order, each with the first offset that is new to the reader, which may be in the batch's hole.
    pub batches: Vec<(LaneBatch, Offset)>,
    /// The range before `batches` whose events are no longer retained.
    pub gap: Option<Gap>,
}

/// A range of offsets whose events are no longer retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub first_offset: Offset,
    pub next_offset: Offset,
}

/// A lane read that is ready to be issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlannedRead {
    pub lane: Lane,
    pub shard: ShardId,
    pub from_offset: Offset,
    pub source: ReadSource,
}

/// A change of the replica from which a shard is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadSourceChange {
    pub old_source: ReadSource,
    pub new_source: ReadSource,
}

/// The read state of one shard.
#[derive(Debug)]
struct ShardReadState {
    /// The lanes in this shard, each with the highest end offset that any replica has reported for it.
    lane_ends: BTreeMap<Lane, Offset>,
    source: ReadSource,
    /// The shard's leader when the source was last chosen.
    leader: Option<NodeId>,
    /// The replica in this node's zone when the source was last chosen.
    zone_peer: Option<NodeId>,
    /// Nodes that failed to serve the shard.
    excluded_nodes: BTreeSet<NodeId>,
}

/// Tracks what one subscription reads next: its cursor, the source of each shard, and the lanes that may have new
/// events.
#[derive(Debug)]
pub(crate) struct ReadPlan {
    cursor: Cursor,
    /// Whether a lane that is absent from the cursor is expected to start at offset 0. If so, a lane whose first event
    /// is at a higher offset has a gap.
    expects_start_at_offset_zero: bool,
    /// For each origin, the stream's shards and the number of partitions being read.
    shards_and_partitions_by_origin: BTreeMap<Origin, (ShardRange, u32)>,
    /// For each adopted origin, the origin whose shards store its lanes.
    custodians: BTreeMap<Origin, Origin>,
    /// The highest reported ends of the lanes that have not been added again since a move.
    moved_lane_ends: BTreeMap<Lane, Offset>,
    shards: BTreeMap<ShardId, ShardReadState>,
    /// Shards whose source has not confirmed yet that it serves them.
    shards_awaiting_replica_confirmation: BTreeSet<ShardId>,
    /// Queue of lanes that may have new events, without duplicates. Lanes of `shards_awaiting_replica_confirmation` are not queued.
    lanes_to_read: VecDeque<Lane>,
    lanes_to_read_set: BTreeSet<Lane>,
    /// Lanes whose current source has fewer events than an earlier source had.
    lagging_lanes: BTreeSet<Lane>,
    /// Lanes whose last read stopped at a batch of an open transaction, with the offset and HLC of that batch.
    transaction_blocked_lanes: BTreeMap<Lane, (Offset, Hlc)>,
    /// Lanes of a home stream or an ordered stream that wait for their turn in its order.
    lanes_paused_for_order: BTreeSet<Lane>,
    /// The partitions to read. Empty means all.
    partition_filter: BTreeSet<Partition>,
}

impl ReadPlan {
    /// Creates a plan that starts at `cursor` and has no lanes yet.
    pub fn new(cursor: Cursor) -> Self {
        Self {
            cursor,
            expects_start_at_offset_zero: true,
            shards_and_partitions_by_origin: BTreeMap::new(),
            custodians: BTreeMap::new(),
            moved_lane_ends: BTreeMap::new(),
            shards: BTreeMap::new(),
            shards_awaiting_replica_confirmation: BTreeSet::new(),
            lanes_to_read: VecDeque::new(),
            lanes_to_read_set: BTreeSet::new(),
            lagging_lanes: BTreeSet::new(),
            transaction_blocked_lanes: BTreeMap::new(),
            lanes_paused_for_order: BTreeSet::new(),
            partition_filter: BTreeSet::new(),
        }
    }

    /// Restricts reading to `partitions`, unless that is empty. Must be called before `add_lanes`.
    pub fn set_partitions(&mut self, partitions: impl IntoIterator<Item = Partition>) {
        self.partition_filter = partitions.into_iter().collect();
    }

    /// The next offset of each lane.
    pub fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// Replaces the start cursor.
    pub fn start_at(&mut self, cursor: Cursor) {
        debug_assert!(self.shards.is_empty(), "the cursor is replaced only before lanes are added");
        self.cursor = cursor;
    }

    /// Lets lanes that are absent from the cursor start at any offset without a gap.
    pub fn allow_any_start_offset(&mut self) {
        self.expects_start_at_offset_zero = false;
    }

    /// Forgets all shards, because the stream has moved. Lanes that are added again continue from the cursor.
    pub fn reset_shards(&mut self, custodians: BTreeMap<Origin, Origin>) {
        self.custodians = custodians;
        self.moved_lane_ends
            .extend(std::mem::take(&mut self.shards).into_values().flat_map(|shard| shard.lane_ends));
        self.shards_and_partitions_by_origin.clear();
        self.shards_awaiting_replica_confirmation.clear();
        self.lanes_to_read.clear();
        self.lanes_to_read_set.clear();
    }

    /// Adds an origin's lanes for the first `partitions` partitions. Existing lanes are unchanged.
    pub fn add_lanes(&mut self, origin: Origin, shards: ShardRange, partitions: u32) {
        let (_, followed_partitions) =
            self.shards_and_partitions_by_origin.entry(origin).or_insert((shards, 0));
        let added_partitions = *followed_partitions..partitions;
        *followed_partitions = partitions.max(*followed_partitions);
        for partition in added_partitions.map(Partition) {
            let lane = Lane { stream: self.cursor.stream, partition, origin };
            let Some(id) = self.shard(lane) else { continue };
            let end = self.moved_lane_ends.remove(&lane).unwrap_or_default();
            if let Some(shard) = self.shards.get_mut(&id) {
                shard.lane_ends.insert(lane, end);
                if !self.shards_awaiting_replica_confirmation.contains(&id) {
                    self.enqueue_lane(lane);
                }
                continue;
            }
            let shard = ShardReadState {
                lane_ends: BTreeMap::from([(lane, end)]),
                source: ReadSource::Unavailable,
                leader: None,
                zone_peer: None,
                excluded_nodes: BTreeSet::new(),
            };
            self.shards.insert(id, shard);
            self.shards_awaiting_replica_confirmation.insert(id);
        }
    }

    /// All shards that are read.
    pub fn shards(&self) -> Vec<ShardId> {
        self.shards.keys().copied().collect()
    }

    /// Returns the other nodes from which shards are being read.
    pub fn source_nodes(&self) -> BTreeSet<NodeId> {
        let peer_of = |shard: &ShardReadState| match shard.source {
            ReadSource::Peer(node) => Some(node),
            ReadSource::Local | ReadSource::Unavailable => None,
        };
        self.shards.values().filter_map(peer_of).collect()
    }

    /// Whether any shard has no replica to read from.
    pub fn has_shard_without_source(&self) -> bool {
        self.shards_awaiting_replica_confirmation
            .iter()
            .any(|shard| self.source_of(*shard) == ReadSource::Unavailable)
    }

    fn source_of(&self, shard: ShardId) -> ReadSource {
        self.shards.get(&shard).map_or(ReadSource::Unavailable, |shard| shard.source)
    }

    /// Whether the reader wants a partition, even if the plan does not know the partition yet.
    pub fn is_partition_selected(&self, partition: Partition) -> bool {
        self.partition_filter.is_empty() || self.partition_filter.contains(&partition)
    }

    pub fn selects_one_partition(&self) -> bool {
        self.partition_filter.len() == 1
    }

    /// Returns a lane's shard, or `None` if the plan does not read the lane.
    pub fn shard(&self, lane: Lane) -> Option<ShardId> {
        let (shards, followed_partitions) = self.shards_and_partitions_by_origin.get(&lane.origin)?;
        let is_selected = self.is_partition_selected(lane.partition);
        let is_lane_in_subscription =
            lane.stream == self.cursor.stream && lane.partition.0 < *followed_partitions && is_selected;
        let shard_number = shards.shard_of(lane.stream, lane.partition);
        let origin = self.custodians.get(&lane.origin).copied().unwrap_or(lane.origin);
        is_lane_in_subscription.then_some(ShardId { origin, no: shard_number })
    }

    /// Chooses a shard's source and returns the change, if any. A new source is not read until [`ReadPlan::on_source_confirmed`]
    /// is called.
    pub fn update_source(&mut self, id: ShardId, replicas: &ReadableReplicas) -> Option<ReadSourceChange> {
        let shard = self.shards.get_mut(&id)?;
        if shard.leader != replicas.leader {
            shard.leader = replicas.leader;
            // Stop excluding a node that has become the shard's leader, because the node may now be able to serve the
            // shard.
            shard.excluded_nodes.retain(|node| Some(*node) != replicas.leader);
        }
        if std::mem::replace(&mut shard.zone_peer, replicas.zone_peer) != replicas.zone_peer {
            shard.excluded_nodes.retain(|node| Some(*node) != replicas.zone_peer);
        }
        let new_source = choose_delivery_source(shard.source, replicas, &shard.excluded_nodes);
        if new_source == ReadSource::Unavailable {
            // No replica is left to read from, so try all nodes again at the next update.
            shard.excluded_nodes.clear();
        }
        let old_source = std::mem::replace(&mut shard.source, new_source);
        (old_source != new_source).then(|| {
            self.stop_reading(id);
            ReadSourceChange { old_source, new_source }
        })
    }

    /// Records that `source` serves a shard, and queues all of the shard's lanes.
    pub fn on_source_confirmed(&mut self, id: ShardId, source: ReadSource) {
        let Some(shard) = self.shards.get(&id).filter(|shard| shard.source == source) else { return };
        self.shards_awaiting_replica_confirmation.remove(&id);
        let lanes: Vec<Lane> = shard.lane_ends.keys().copied().collect();
        for lane in lanes {
            self.enqueue_lane(lane);
        }
    }

    /// Queues a lane that has new events, if `source` is its current source.
    pub fn on_append(&mut self, lane: Lane, source: ReadSource) {
        if let Some(shard) = self.shard(lane)
            && self.source_of(shard) == source
            && !self.shards_awaiting_replica_confirmation.contains(&shard)
        {
            self.enqueue_lane(lane);
        }
    }

    /// Records that `node` does not serve a shard.
    pub fn on_shard_not_served(&mut self, id: ShardId, node: NodeId) {
        let Some(shard) = self.shards.get_mut(&id) else { return };
        shard.excluded_nodes.insert(node);
        if shard.source == ReadSource::Peer(node) {
            shard.source = ReadSource::Unavailable;
            self.stop_reading(id);
        }
    }

    /// Stops reading shards from `node`, which has become unreachable.
    pub fn on_node_lost(&mut self, node: NodeId) {
        for id in self.shards() {
            if self.source_of(id) == ReadSource::Peer(node) {
                self.on_shard_not_served(id, node);
            }
        }
    }

    fn stop_reading(&mut self, id: ShardId) {
        self.shards_awaiting_replica_confirmation.insert(id);
        let shard = self.shards.get(&id);
        let is_in_shard = |lane: &Lane| shard.is_some_and(|shard| shard.lane_ends.contains_key(lane));
        self.lanes_to_read.retain(|lane| !is_in_shard(lane));
        self.lanes_to_read_set.retain(|lane| !is_in_shard(lane));
    }

    fn enqueue_lane(&mut self, lane: Lane) {
        if self.lanes_to_read_set.insert(lane) {
            self.lanes_to_read.push_back(lane);
        }
    }

    /// Whether there is anything to read.
    pub fn has_lanes_to_read(&self) -> bool {
        !self.lanes_to_read.is_empty()
    }

    pub fn lanes_to_read_count(&self) -> usize {
        self.lanes_to_read.len()
    }

    /// Returns the next read, taking lanes in round-robin order.
    pub fn next_read(&mut self) -> Option<PlannedRead> {
        debug_assert_eq!(
            self.lanes_to_read.len(),
            self.lanes_to_read_set.len(),
            "a lane is queued at most once"
        );
        let lane = self.lanes_to_read.pop_front()?;
        self.lanes_to_read_set.remove(&lane);
        self.plan_read(lane)
    }

    /// Returns the reads that [`Self::next_read`] will return.
    pub fn queued_reads(&self) -> impl Iterator<Item = PlannedRead> {
        self.lanes_to_read.iter().filter_map(|lane| self.plan_read(*lane))
    }

    fn plan_read(&self, lane: Lane) -> Option<PlannedRead> {
        let shard = self.shard(lane)?;
        let from_offset = self.cursor.next(lane.origin, lane.partition);
        Some(PlannedRead { lane, shard, from_offset, source: self.source_of(shard) })
    }

    /// Returns whether the reader expects a specific next offset in `lane`.
    pub fn has_known_start_offset(&self, lane: Lane) -> bool {
        self.expects_start_at_offset_zero || self.cursor.has(lane.origin, lane.partition)
    }

    /// Advances the cursor past the `batches` of a read, and returns those with events that the reader has not received
    /// yet. `end` is the lane's end offset at the time of the read. A lane with more events moves to the back of the
    /// read queue.
    pub fn apply_read(&mut self, lane: Lane, batches: Vec<LaneBatch>, end: Offset) -> UndeliveredBatches {
        let from = self.cursor.next(lane.origin, lane.partition);
        let has_known_start = self.has_known_start_offset(lane);
        let (mut next, mut new_batches) = (from, UndeliveredBatches::default());
        for batch in batches {
            if batch.next_offset() <= next {
                continue;
            }
            if batch.previous_end() > next && next > from {
                // Stop at a gap that follows other batches of this read. The next read starts at the gap and reports
                // it.
                break;
            }
            if batch.previous_end() > next
                && (has_known_start || batch.transaction_status == TransactionStatus::Unknown)
            {
                new_batches.gap = Some(Gap { first_offset: next, next_offset: batch.previous_end() });
            }
            let first_new_offset = batch.previous_end().max(next);
            next = batch.next_offset();
            if first_new_offset < next {
                new_batches.batches.push((batch, first_new_offset));
            }
        }
        if next > from {
            self.cursor.set(lane.origin, lane.partition, next);
        }
        let is_behind = self.is_behind_other_replica(lane, end) || (next == from && from < end);
        // A read that stops at an open transaction reports a lower end offset, but that does not mean that the replica
        // lags.
        if is_behind && !self.transaction_blocked_lanes.contains_key(&lane) {
            self.lagging_lanes.insert(lane);
        } else {
            self.lagging_lanes.remove(&lane);
        }
        if from < next && next < end {
            self.enqueue_lane(lane);
        }
        new_batches
    }

    /// Marks `lane` as blocked at the first batch in `stored` that belongs to an open transaction, or unblocks the lane
    /// if there is no such batch.
    pub fn update_blocking_transaction(&mut self, lane: Lane, stored: &[LaneBatch]) {
        match stored.iter().find(|batch| batch.transaction_status == TransactionStatus::Open) {
            Some(open_batch) => {
                self.transaction_blocked_lanes.insert(lane, (open_batch.base_offset, Hlc(open_batch.hlc)))
            }
            None => self.transaction_blocked_lanes.remove(&lane),
        };
    }

    /// Returns the lanes in which the reader waits for an open transaction, each with the offset and HLC of the batch
    /// that blocks the lane.
    pub fn transaction_blocked_lanes(&self) -> impl Iterator<Item = (Lane, Offset, Hlc)> + '_ {
        self.transaction_blocked_lanes.iter().map(|(lane, (offset, hlc))| (*lane, *offset, *hlc))
    }

    /// Returns the HLC of the open transaction's batch that blocks `lane`.
    pub fn blocking_transaction_hlc(&self, lane: Lane) -> Option<Hlc> {
        self.transaction_blocked_lanes.get(&lane).map(|(_, hlc)| *hlc)
    }

    /// Returns whether the subscription reads `lane`, and the source of the lane's shard has confirmed that it serves
    /// that shard.
    pub fn has_confirmed_source(&self, lane: Lane) -> bool {
        self.shard(lane).is_some_and(|shard| !self.shards_awaiting_replica_confirmation.contains(&shard))
    }

    /// Whether a subscribed lane may have unsent events. Events behind an open transaction do not count.
    pub fn may_have_unsent_events(&self, lane: Lane) -> bool {
        self.lanes_to_read_set.contains(&lane)
            || self.lagging_lanes.contains(&lane)
            || self
                .shard(lane)
                .is_some_and(|shard| self.shards_awaiting_replica_confirmation.contains(&shard))
    }

    /// Records that the lane's next batch cannot be read now, so the reader has not caught up.
    pub fn mark_lane_lagging(&mut self, lane: Lane) {
        self.lagging_lanes.insert(lane);
    }

    /// Records that a lane has nothing to deliver until [`ReadPlan::resume_paused_lanes`], although it may have events.
    pub fn pause_lane(&mut self, lane: Lane) {
        self.lagging_lanes.remove(&lane);
        self.transaction_blocked_lanes.remove(&lane);
        self.lanes_paused_for_order.insert(lane);
    }

    pub fn is_paused(&self, lane: Lane) -> bool {
        self.lanes_paused_for_order.contains(&lane)
    }

    /// Ends a lane's pause, and queues it for another read.
    pub fn resume_lane(&mut self, lane: Lane) {
        self.lanes_paused_for_order.remove(&lane);
        self.requeue_lane(lane);
    }

    /// Queues the paused lanes for another read.
    pub fn resume_paused_lanes(&mut self) {
        for lane in std::mem::take(&mut self.lanes_paused_for_order) {
            self.requeue_lane(lane);
        }
    }

    /// Iterates over the numbers of the partitions that are read from `origin`.
    pub fn partitions(&self, origin: Origin) -> impl Iterator<Item = u32> {
        let count = self.shards_and_partitions_by_origin.get(&origin).map_or(0, |(_, count)| *count);
        (0..count).filter(|no| self.is_partition_selected(Partition(*no)))
    }

    /// Queues a lane for another read, if its shard is served.
    pub fn requeue_lane(&mut self, lane: Lane) {
        if self.has_confirmed_source(lane) {
            self.enqueue_lane(lane);
        }
    }

    /// Records that the reader has not caught up until a read reports at least `end` as the lane's end.
    pub fn expect_end(&mut self, lane: Lane, end: Offset) {
        self.is_behind_other_replica(lane, end);
    }

    /// Queues the lanes that wait for events for another read.
    pub fn requeue_lagging_lanes(&mut self) {
        for lane in self.lagging_lanes.clone() {
            self.requeue_lane(lane);
        }
    }

    /// Returns whether another replica has reported an end offset above `end`.
    fn is_behind_other_replica(&mut self, lane: Lane, end: Offset) -> bool {
        let Some(shard) = self.shard(lane).and_then(|shard| self.shards.get_mut(&shard)) else {
            return false;
        };
        let Some(highest_end) = shard.lane_ends.get_mut(&lane) else { return false };
        *highest_end = end.max(*highest_end);
        end < *highest_end
    }

    /// Whether the reader has been sent every event that its source replicas last reported.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up_except(|_| false)
    }

    /// Like [`ReadPlan::has_caught_up`], but ignores the lagging lanes that are withheld.
    pub fn has_caught_up_except(&self, is_withheld: impl Fn(Lane) -> bool) -> bool {
        self.lanes_to_read.is_empty()
            && self.lagging_lanes.iter().copied().all(is_withheld)
            && self.shards_awaiting_replica_confirmation.is_empty()
    }
}

#[cfg(test)]
#[path = "read_plan_tests.rs"]
mod tests;
