//! The part of a subscription that preserves key order across lanes. It passes batches through [`KeyOrderMerge`], and
//! buffers those that must wait.
//!
//! Shards are mirrored independently, so a lane may have events at its origin that this region lacks. After a partition
//! increase, a batch therefore also waits for the other lanes of its *family*, between which a key can move: without a
//! time limit for the events before a partition barrier, and for a limited time for those that the origin reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::StreamRow;
use meridian_types::{Hlc, Lane, Offset, Origin, Partition, RegionId, ShardId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use super::{DeliveryOrder, Subscription};
use crate::gateway::Gateway;
use crate::subscribe::lane_merge::KeyOrderMerge;
use crate::subscribe::next_event::hlc_at;
use crate::subscribe::read_plan::{PlannedRead, ReadPlan};
use crate::subscribe::stall_ends::StallEnds;
use meridian_reads::known_barriers::{KnownBarriers, uses_barriers};
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::lane_watch::LaneWatch;
use meridian_reads::origin_ends_cache::{OriginLaneEnds, SharedOriginEnds};
use meridian_reads::recovered_logs::{RecoveredLogs, is_restored};
use meridian_reads::visibility::started_domain;
use meridian_reads::withheld_events::is_origin_unreachable;
use meridian_transport::byte_budget::BytePermit;

/// Total bytes to read for one lane family (the lanes that may hold the same keys). The family's lanes share this
/// amount while the merge makes them wait for each other.
const TOTAL_READ_BYTES_FOR_MERGED_LANES: usize = 256 * 1024;
const MIN_BYTES_PER_MERGE_READ: usize = 4 * 1024;
/// Maximum bytes buffered for one lane. Larger reads are discarded and read again.
const MAX_HELD_BACK_BYTES_PER_LANE: usize = 128 * 1024;
/// Interval between lookups of the time at which a stream's partition count was increased. Lookups repeat until that
/// time is known.
const PARTITION_INCREASE_LOOKUP_INTERVAL: Duration = Duration::from_secs(60);

/// One subscription's state for merging lanes into delivery order, including the batches that are held back.
pub(super) struct KeyOrderMergeState {
    key_order_merge: KeyOrderMerge,
    held_back_batches: BTreeMap<Lane, HeldBackBatches>,
    /// For each origin, the time of the last lookup of when the stream's partition count increased.
    last_increase_lookup_by_origin: BTreeMap<Origin, Instant>,
    undelivered_hlc_bounds: UndeliveredHlcBounds,
    recovered_logs: RecoveredLogs,
    /// Lanes whose last read was discarded, because this node lacks a restored region's older events or a partition
    /// increase.
    withheld_lanes: BTreeSet<Lane>,
    /// The origins for which the reader has received a [`Subscription::key_order_warning`].
    warned_origins: BTreeSet<Origin>,
    stall_ends: StallEnds,
}

impl KeyOrderMergeState {
    pub fn new(delivery_order: DeliveryOrder) -> Self {
        let undelivered_hlc_bounds = UndeliveredHlcBounds {
            delivery_order,
            end_offsets_by_origin: BTreeMap::new(),
            barriers: KnownBarriers::default(),
            restored_before: Offset::ZERO,
        };
        Self {
            key_order_merge: KeyOrderMerge::default(),
            held_back_batches: BTreeMap::new(),
            last_increase_lookup_by_origin: BTreeMap::new(),
            undelivered_hlc_bounds,
            recovered_logs: RecoveredLogs::default(),
            withheld_lanes: BTreeSet::new(),
            warned_origins: BTreeSet::new(),
            stall_ends: StallEnds::default(),
        }
    }
}

/// Computes a lower bound for the HLC of each lane's undelivered batches.
struct UndeliveredHlcBounds {
    delivery_order: DeliveryOrder,
    /// The other regions that write to the stream. Empty if no partitions were ever added.
    end_offsets_by_origin: BTreeMap<Origin, RemoteOriginEndOffsets>,
    barriers: KnownBarriers,
    /// Events below this offset come from a backup, so their shard's HLC is no lower bound for theirs.
    restored_before: Offset,
}

struct RemoteOriginEndOffsets {
    shared_origin_ends: Arc<SharedOriginEnds>,
    /// The snapshot of the origin's end offsets that the merge currently uses.
    origin_ends_snapshot: Arc<OriginLaneEnds>,
}

/// Consecutive batches that were held back, and the lane's end when they were read.
struct HeldBackBatches {
    batches: Vec<LaneBatch>,
    end_offset: Offset,
    _permit: BytePermit,
}

impl Subscription {
    /// Adds new lanes to the merge. Also retries held-back lanes, because the transaction that blocks such a lane may
    /// now be reported as stalled.
    pub(super) fn update_merge(&mut self, row: &StreamRow, origins: &[Origin]) {
        let Some(merge) = &mut self.merge_state else { return };
        for lane in std::mem::take(&mut merge.withheld_lanes) {
            self.plan.requeue_lane(lane);
        }
        let (gateway, local_region) = (&self.gateway, self.gateway.shard_host().local_origin().region);
        let needs_origin_ends =
            |origin: &Origin| origin.region != local_region && !row.past_partition_counts.is_empty();
        let mirrored_origins: Vec<Origin> = origins.iter().copied().filter(needs_origin_ends).collect();
        merge.undelivered_hlc_bounds.restored_before =
            gateway.catalog().state().restores().restored_before(row.id);
        merge.undelivered_hlc_bounds.barriers.drop_obsolete(gateway.reads(), row);
        let merged_origins = if merge.undelivered_hlc_bounds.delivery_order == DeliveryOrder::ByKey
            || uses_barriers(gateway.reads(), row)
        {
            origins
        } else {
            mirrored_origins.as_slice()
        };
        merge.key_order_merge.update_lanes(
            row.id,
            merged_origins,
            row.settings.partitions,
            &row.past_partition_counts,
        );
        // Shards are also confirmed independently, so the home of a failover domain must ask itself for the ends.
        let local_home = started_domain(&gateway.catalog().state(), row.id)
            .map(|domain| domain.home)
            .filter(|home| home.region == local_region && !row.past_partition_counts.is_empty());
        for origin in mirrored_origins.into_iter().chain(local_home) {
            if self.reads_deleted_stream
                || !gateway.reads().has_live_origin(Lane { origin, ..Lane::default() })
            {
                merge.undelivered_hlc_bounds.end_offsets_by_origin.remove(&origin);
                continue;
            }
            let shared_origin_ends = gateway.reads().origin_ends_cache().get(row.id, origin);
            merge.undelivered_hlc_bounds.end_offsets_by_origin.insert(
                origin,
                RemoteOriginEndOffsets {
                    origin_ends_snapshot: shared_origin_ends.latest(),
                    shared_origin_ends,
                },
            );
        }
        self.retry_held_back_lanes();
    }

    /// Looks up the lane ends of each region whose transactions have just stalled. After a failure, its lanes keep waiting
    /// until the next call.
    pub(super) async fn record_stall_ends(&mut self) {
        let stalled = stalled_regions(&self.stalled_transactions()).collect();
        let Some(merge) = &mut self.merge_state else { return };
        for region in merge.stall_ends.update_regions(stalled) {
            let (mut shards, mut is_readable) = (BTreeSet::<ShardId>::new(), true);
            for lane in merge.key_order_merge.merged_lanes().filter(|lane| lane.origin.region == region) {
                if let Some(shard) = self.plan.shard(lane) {
                    shards.insert(shard);
                    is_readable &= self.plan.has_confirmed_source(lane);
                }
            }
            if shards.is_empty() || !is_readable {
                continue;
            }
            if let Ok(extents) = self.gateway.reads().lane_extents(self.stream, shards, None).await {
                let stored = extents.iter().filter(|extent| extent.start_offset < extent.end_offset);
                merge
                    .stall_ends
                    .record(region, stored.map(|extent| (extent.lane, extent.end_offset)).collect());
            }
        }
    }

    /// Returns how many of a lane's next `batches` need not wait for open transactions, because the reader was told of a
    /// stall. `None` if the lane's next batch must wait for them.
    fn overtaking_count(&self, lane: Lane, batches: &[LaneBatch]) -> Option<usize> {
        stalled_regions(&self.reported_stalled_transactions).find(|region| *region == lane.origin.region)?;
        let next_offset = self.plan.cursor().next(lane.origin, lane.partition);
        self.merge_state.as_ref()?.stall_ends.overtaking_count(lane, next_offset, batches)
    }

    /// Discards the held-back batches and reads their lanes again, because a home move may have made them late events.
    /// [`Subscription::update_merge`] must be called next.
    pub(super) fn restart_merge(&mut self) {
        self.retry_held_back_lanes();
        self.merge_state = self
            .merge_state
            .take()
            .map(|merge| KeyOrderMergeState::new(merge.undelivered_hlc_bounds.delivery_order));
    }

    /// Updates the merge with the latest lane end offsets that the origin regions have reported. If any offsets
    /// changed, retries the lanes that are held back.
    pub(super) fn refresh_origin_end_offsets(&mut self) {
        let Some(merge) = &mut self.merge_state else { return };
        let mut has_changed = false;
        for mirror in merge.undelivered_hlc_bounds.end_offsets_by_origin.values_mut() {
            let latest_ends = mirror.shared_origin_ends.latest();
            has_changed |= !Arc::ptr_eq(&latest_ends, &mirror.origin_ends_snapshot);
            mirror.origin_ends_snapshot = latest_ends;
        }
        if has_changed {
            self.retry_held_back_lanes();
        }
    }

    fn retry_held_back_lanes(&mut self) {
        let Some(merge) = &self.merge_state else { return };
        for lane in merge.key_order_merge.held_back_lanes() {
            self.plan.requeue_lane(lane);
            self.request_origin_end_offsets(lane);
        }
    }

    /// Asks a mirrored lane's origin region for its end offsets, if the merge is holding back the lane's next batch.
    fn request_origin_end_offsets(&self, lane: Lane) {
        if let Some(merge) = &self.merge_state
            && let Some(RemoteOriginEndOffsets { shared_origin_ends, origin_ends_snapshot }) =
                merge.undelivered_hlc_bounds.end_offsets_by_origin.get(&lane.origin)
            && let Some(hlc) = merge.key_order_merge.held_back_hlc(lane)
            && shared_origin_ends.request_refresh(
                origin_ends_snapshot,
                hlc,
                &self.remote_update_notify,
                Instant::now(),
            )
        {
            self.gateway.reads().spawn_origin_lookups(lane.stream, lane.origin, shared_origin_ends.clone());
        }
    }

    /// Returns whether the lane's next batch is known, but must be held back until another lane's earlier batches are
    /// delivered.
    pub(super) fn waits_for_other_lane(&self, lane: Lane) -> bool {
        let overtaking = self.overtaking_count(lane, &[]);
        self.merge_state.as_ref().is_some_and(|merge| {
            merge.key_order_merge.must_wait(
                lane,
                merge.undelivered_hlc_bounds.unread_hlc_bound(
                    &self.plan,
                    &self.local_lane_watch,
                    overtaking.is_some(),
                ),
            )
        })
    }

    /// Whether every stored event was sent, except those that wait for earlier events of an unreachable origin. In a
    /// failover domain these count too, because they may be acknowledged.
    pub(super) fn has_sent_deliverable_events(&self) -> bool {
        let Some(merge) = &self.merge_state else { return self.plan.has_caught_up() };
        let bounds = &merge.undelivered_hlc_bounds;
        self.plan.has_caught_up_except(|lane| {
            if merge.withheld_lanes.contains(&lane) {
                return is_origin_unreachable(self.gateway.reads(), lane.origin)
                    && started_domain(&self.gateway.catalog().state(), self.stream).is_none();
            }
            let Some(hlc) = merge.key_order_merge.held_back_hlc(lane) else { return false };
            let mirror = bounds.end_offsets_by_origin.get(&lane.origin);
            let barrier_bound = |other: Lane| {
                let min_hlc = self.local_lane_watch.next_hlc_lower_bound(self.plan.shard(other)?);
                let next_offset = self.plan.cursor().next(other.origin, other.partition);
                bounds.barriers.first_blocked_hlc(other, next_offset, min_hlc)
            };
            mirror.is_some_and(|mirror| mirror.origin_ends_snapshot.is_unanswered_for(hlc))
                && merge.key_order_merge.must_wait(lane, barrier_bound)
                && started_domain(&self.gateway.catalog().state(), self.stream).is_none()
        })
    }

    /// Returns a warning if `batches` are deliverable only because their origin did not report its ends. Warns once until
    /// the origin responds again.
    pub(super) fn key_order_warning(&mut self, lane: Lane, batches: &[LaneBatch]) -> Option<String> {
        let merge = self.merge_state.as_mut()?;
        let mirror = merge.undelivered_hlc_bounds.end_offsets_by_origin.get(&lane.origin)?;
        if !mirror.origin_ends_snapshot.is_unanswered_for(Hlc(1)) {
            merge.warned_origins.remove(&lane.origin);
            return None;
        }
        let (plan, watch) = (&self.plan, &self.local_lane_watch);
        let restored_before = merge.undelivered_hlc_bounds.restored_before;
        let unmirrored_hlc = |other: Lane| {
            let shard =
                plan.shard(other).filter(|_| other.origin == lane.origin && !plan.is_paused(other))?;
            let may_be_restored = plan.cursor().next(other.origin, other.partition) < restored_before;
            Some(if may_be_restored { Hlc::ZERO } else { watch.next_hlc_lower_bound(shard) })
        };
        let hlc = Hlc(batches.iter().rfind(|batch| batch.event_count > 0)?.hlc);
        if !merge.key_order_merge.may_overtake(lane, hlc, unmirrored_hlc)
            || !merge.warned_origins.insert(lane.origin)
        {
            return None;
        }
        Some(format!(
            "region {} has not confirmed that this region has its earlier events of stream {}. If partitions were added \
             below feature level 14, or a producer kept the old partition count, a key's next events may arrive out of \
             order. If that matters, read them again once the region is reachable",
            self.gateway.catalog().state().origin_name(lane.origin),
            self.stream_row.name
        ))
    }

    /// Returns the byte limit for a read of `lane`. The result is lower than `limit` if the merge may have to hold back
    /// some of the batches until other lanes catch up.
    pub(super) fn cap_read_bytes_for_merge(&self, lane: Lane, limit: usize) -> usize {
        let Some(merge) = &self.merge_state else { return limit };
        let lanes = &merge.key_order_merge;
        let overtaking = self.overtaking_count(lane, &[]);
        match lanes.delivery_barrier(
            lane,
            merge.undelivered_hlc_bounds.unread_hlc_bound(
                &self.plan,
                &self.local_lane_watch,
                overtaking.is_some(),
            ),
        ) {
            Some(_) => limit.min(
                (TOTAL_READ_BYTES_FOR_MERGED_LANES / lanes.count_lanes_sharing_keys(lane))
                    .max(MIN_BYTES_PER_MERGE_READ),
            ),
            None => limit,
        }
    }

    /// Takes the buffered batches that may be delivered now, with the lane's end offset. Returns `None` if the lane
    /// must be read.
    pub(super) fn take_deliverable_batches(&mut self, due: PlannedRead) -> Option<(Vec<LaneBatch>, Offset)> {
        let mut buffer = self.merge_state.as_mut()?.held_back_batches.remove(&due.lane)?;
        if buffer.batches.first()?.previous_end() > due.from_offset {
            // Events are missing before the buffered batches. Read the lane again instead of reporting a gap now,
            // because other regions must first be asked for the missing events.
            return None;
        }
        let (limit, end) = (self.memory_budget_and_max_read_bytes().1, buffer.end_offset);
        let overtaking = self.overtaking_count(due.lane, &buffer.batches);
        let merge = self.merge_state.as_mut()?;
        let released_count = merge.key_order_merge.release_deliverable_batches(
            due.lane,
            &buffer.batches[..overtaking.unwrap_or(buffer.batches.len())],
            limit,
            merge.undelivered_hlc_bounds.unread_hlc_bound(
                &self.plan,
                &self.local_lane_watch,
                overtaking.is_some(),
            ),
        );
        let batches = buffer.batches.drain(..released_count).collect();
        if buffer.batches.is_empty() {
            // The lane may have received new events since it was read.
            self.plan.requeue_lane(due.lane);
        } else {
            merge.held_back_batches.insert(due.lane, buffer);
        }
        Some((batches, end))
    }

    /// Removes from `batches`, which were just read, those that must wait for earlier events in other lanes. Returns
    /// `false` if the whole read must be discarded, for example because the lane's source was lost.
    pub(super) async fn hold_back_batches(
        &mut self,
        read: PlannedRead,
        batches: &mut Vec<LaneBatch>,
        end: Offset,
    ) -> Result<bool, ApiError> {
        let lane = read.lane;
        let Some(partitions) = self.merge_state.as_ref().map(|merge| merge.key_order_merge.partition_count())
        else {
            return Ok(true);
        };
        // Check for new partitions and appends only after the read, so that the merge knows of every event that was
        // stored before the batches just read.
        let row = self.gateway.readable_stream(self.stream, self.reads_deleted_stream);
        if let Some(row) = row.as_ref().filter(|row| row.settings.partitions > partitions) {
            self.update_lanes(row);
        }
        if !batches.is_empty()
            && let Some(row) = &row
            && (is_restored(lane.origin)
                || (!row.past_partition_counts.is_empty()
                    && self.gateway.catalog().state().restores().source(row.id).is_some()))
            && Box::pin(self.awaits_recovered_events(row, lane)).await
        {
            return Ok(false);
        }
        if let Some(read_end) = batches.last().map(LaneBatch::next_offset)
            && let Some(row) = &row
            && uses_barriers(self.gateway.reads(), row)
        {
            if self.discard_ranges_without_lockstep(row) || !self.find_barriers(row, read, read_end).await? {
                self.plan.requeue_lane(lane);
                return Ok(false);
            }
            self.withhold_after_unknown_increase(row, lane, batches);
            if batches.is_empty() {
                return Ok(false);
            }
        }
        if self
            .merge_state
            .as_ref()
            .is_some_and(|merge| merge.key_order_merge.count_lanes_sharing_keys(lane) > 0)
        {
            if !batches.is_empty() {
                self.look_up_partition_increase_time(lane).await;
            }
            self.drain_local_appends();
            self.apply_peer_lane_updates();
            self.buffer_held_back_batches(lane, batches, end);
        }
        Ok(self.plan.has_confirmed_source(lane))
    }

    /// Removes the batches that follow the barrier of an increase which the catalog or the group's assignment lacks.
    fn withhold_after_unknown_increase(&mut self, row: &StreamRow, lane: Lane, batches: &mut Vec<LaneBatch>) {
        let Some(merge) = &mut self.merge_state else { return };
        let partitions = match self.partition_count_at_assignment {
            // The reader of a single partition has no other lane to wait for.
            0 if self.plan.selects_one_partition() => return,
            0 => row.settings.partitions,
            assigned => assigned.min(row.settings.partitions),
        };
        let barriers = &merge.undelivered_hlc_bounds.barriers;
        let Some(offset) = barriers.unknown_increase_offset(lane, partitions) else { return };
        let next_hlc = batches.first().map_or(Hlc::ZERO, |batch| Hlc(batch.hlc));
        batches.retain(|batch| batch.next_offset() <= offset);
        if batches.is_empty() {
            merge.withheld_lanes.insert(lane);
            merge.key_order_merge.withhold(lane, next_hlc);
            self.plan.mark_lane_lagging(lane);
            self.advance_merge(lane);
        }
    }

    /// Returns whether a lane must wait for events from a backup, or from before its region's restore. Once this region
    /// has them, the merge delivers them first, even if the reader's replica lags.
    async fn awaits_recovered_events(&mut self, row: &StreamRow, lane: Lane) -> bool {
        // An ordered stream's cuts name all events that a reader must wait for.
        if self.order().is_some_and(|order| order.home().is_none()) || self.reads_deleted_stream {
            return false;
        }
        let Some(merge) = &mut self.merge_state else { return false };
        let check = Box::pin(merge.recovered_logs.check(self.gateway.reads(), row, vec![lane])).await;
        for (old_lane, end) in check.recovered_ends {
            self.plan.expect_end(old_lane, end);
            if old_lane != lane {
                self.plan.requeue_lane(old_lane);
            }
        }
        let must_wait = check.waiting_lanes.contains(&lane);
        if must_wait {
            merge.withheld_lanes.insert(lane);
            self.plan.mark_lane_lagging(lane);
        }
        must_wait
    }

    /// Loads the barriers that precede the events of a read, from the same replica. Returns `false` if it is unreachable.
    async fn find_barriers(
        &mut self,
        row: &StreamRow,
        read: PlannedRead,
        end: Offset,
    ) -> Result<bool, ApiError> {
        let Some(merge) = &mut self.merge_state else { return Ok(true) };
        let (barriers, reads) = (&mut merge.undelivered_hlc_bounds.barriers, self.gateway.reads());
        if self.reads_deleted_stream || barriers.shard_to_search(reads, row, read.lane, end).is_none() {
            return Ok(true);
        }
        let has_new_barrier = match Box::pin(barriers.search(reads, row, read.shard, read.source)).await {
            Err(error) if error.reason == Reason::ShardUnreachable => return Ok(false),
            result => result?,
        };
        if has_new_barrier {
            // A lane that a move has cut off before the barrier must block nothing, but is paused only when it is read.
            for partition in (0..row.settings.partitions).map(Partition) {
                self.plan.requeue_lane(Lane { partition, ..read.lane });
            }
        }
        Ok(true)
    }

    fn buffer_held_back_batches(&mut self, lane: Lane, batches: &mut Vec<LaneBatch>, end_offset: Offset) {
        let overtaking = self.overtaking_count(lane, batches);
        let Some(merge) = &mut self.merge_state else { return };
        if !self.plan.has_confirmed_source(lane) {
            return;
        }
        let released_count = merge.key_order_merge.release_deliverable_batches(
            lane,
            &batches[..overtaking.unwrap_or(batches.len())],
            usize::MAX,
            merge.undelivered_hlc_bounds.unread_hlc_bound(
                &self.plan,
                &self.local_lane_watch,
                overtaking.is_some(),
            ),
        );
        let held_back_batches = batches.split_off(released_count);
        let held_back_bytes: usize = held_back_batches.iter().map(|batch| batch.batch.len()).sum();
        // Charge held-back batches to the cursor budget. If they used the delivery budget, they could starve the reads
        // of the other lanes that they are waiting for, and deadlock.
        let cursor_budget = &self.gateway.memory_budgets().cursor_memory;
        if (1..=MAX_HELD_BACK_BYTES_PER_LANE).contains(&held_back_bytes)
            && cursor_budget.used_bytes() < cursor_budget.capacity_bytes() / 2
            && let Some(permit) = cursor_budget.try_acquire(held_back_bytes as u64)
        {
            merge
                .held_back_batches
                .insert(lane, HeldBackBatches { batches: held_back_batches, end_offset, _permit: permit });
        }
    }

    /// After a read of `lane` was applied, queues the first held-back lane for another read. If `lane` itself is held
    /// back, also requests its origin's end offsets.
    pub(super) fn advance_merge(&mut self, lane: Lane) {
        let Some(merge) = &self.merge_state else { return };
        if merge.key_order_merge.held_back_hlc(lane).is_some() {
            self.plan.mark_lane_lagging(lane);
            self.request_origin_end_offsets(lane);
        }
        if let Some(next_lane) = merge.key_order_merge.first_held_back_lane(lane) {
            self.plan.requeue_lane(next_lane);
        }
    }

    /// Looks up when an origin first wrote to the stream's highest partition, which dates the last partition increase.
    /// A reader that starts long after that time need not merge lanes.
    async fn look_up_partition_increase_time(&mut self, lane: Lane) {
        let Some(merge) = &mut self.merge_state else { return };
        let last_partition_lane =
            Lane { partition: Partition(merge.key_order_merge.partition_count().saturating_sub(1)), ..lane };
        let is_lookup_outdated = |at: &Instant| {
            !merge.key_order_merge.is_merge_end_hlc_known(lane.origin)
                && at.elapsed() >= PARTITION_INCREASE_LOOKUP_INTERVAL
        };
        if !merge.key_order_merge.is_added_partition(last_partition_lane)
            || !merge.last_increase_lookup_by_origin.get(&lane.origin).is_none_or(is_lookup_outdated)
        {
            return;
        }
        merge.last_increase_lookup_by_origin.insert(lane.origin, Instant::now());
        if let Some(hlc) = Box::pin(first_batch_hlc(&self.gateway, last_partition_lane)).await {
            merge.key_order_merge.record_batch(last_partition_lane, hlc);
        }
    }
}

fn stalled_regions(stalled: &[v1::StalledTransaction]) -> impl Iterator<Item = RegionId> {
    stalled.iter().filter_map(|row| Some(Lane::try_from(row.lane.as_ref()?).ok()?.origin.region))
}

/// Returns the HLC of a lane's first retained batch, or `None` if the lane is empty or unreachable.
async fn first_batch_hlc(gateway: &Gateway, lane: Lane) -> Option<Hlc> {
    let shard = gateway.reads().shard_of(lane)?;
    let extents = gateway.reads().lane_extents(lane.stream, [shard], None).await.ok()?;
    let start_offset = extents.iter().find(|extent| extent.lane == lane)?.start_offset;
    hlc_at(gateway, lane, start_offset).await.ok()?
}

impl UndeliveredHlcBounds {
    /// Returns the `unread` callback for [`KeyOrderMerge`], which gives a lower bound on the HLC of a lane's unread
    /// batches.
    fn unread_hlc_bound(
        &self,
        plan: &ReadPlan,
        appends: &LaneWatch,
        ignores_transactions: bool,
    ) -> impl Fn(Lane) -> Option<Hlc> {
        move |lane: Lane| {
            if plan.is_paused(lane) {
                return None;
            }
            if plan.may_have_unsent_events(lane) {
                return Some(Hlc::ZERO);
            }
            let open_transaction_hlc = plan
                .blocking_transaction_hlc(lane)
                .filter(|_| self.delivery_order == DeliveryOrder::ByKey && !ignores_transactions);
            let unmirrored_hlc = self.end_offsets_by_origin.get(&lane.origin).and_then(|mirror| {
                // HLCs increase within a shard, so the shard's next HLC is a lower bound for this lane too.
                let shard_hlc = appends.next_hlc_lower_bound(plan.shard(lane)?);
                let blocked_event_count = u64::from(plan.blocking_transaction_hlc(lane).is_some());
                let next_unread_offset =
                    plan.cursor().next(lane.origin, lane.partition).plus(blocked_event_count);
                let shard_hlc = if next_unread_offset < self.restored_before { Hlc::ZERO } else { shard_hlc };
                Some(mirror.origin_ends_snapshot.hlc_lower_bound(lane, next_unread_offset).max(shard_hlc))
            });
            let barrier_hlc = plan
                .shard(lane)
                .filter(|_| plan.blocking_transaction_hlc(lane).is_none())
                .and_then(|shard| {
                    let next_offset = plan.cursor().next(lane.origin, lane.partition);
                    self.barriers.first_blocked_hlc(lane, next_offset, appends.next_hlc_lower_bound(shard))
                });
            open_transaction_hlc.into_iter().chain(unmirrored_hlc).chain(barrier_hlc).min()
        }
    }
}
