//! The catalog's state and its read accessors.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use meridian_access::{AUDIT_STREAM_NAME, USAGE_STREAM_NAME};
use meridian_schema_store::SchemaStore;
use meridian_types::feature_level::FeatureLevel;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::settings::{CompactionPolicy, LogCompaction, TieringPolicy};
use meridian_types::{
    ClusterUuid, Cursor, DiskUuid, Lane, NodeId, Offset, Partition, RegionId, RegionName, ShardId, StreamId,
    StreamName, TenantId, TenantName, Timestamp,
};
use meridian_wire::v1;
use rpds::RedBlackTreeMapSync;

use super::access::AccessControlState;
use super::billing::BillingState;
use super::command::RequestId;
use super::compaction::CompactionHorizon;
use super::failovers::Failovers;
use super::homes::StreamHomes;
use super::links::{LinkSettings, LinkSettingsTable};
use super::move_rows::StreamMoves;
use super::region_state::RegionState;
use super::reply::CommandOutcome;
use super::restore_rows::Restores;
use super::rows::{NodeRow, RegionRow, StreamDeletion, StreamRow, TenantRow};
use super::shard_set_rows::ShardSets;
use super::share_groups::ShareGroups;
use super::stream_table::StreamTable;
use super::tier_rows::StreamTier;
use super::tiers::Tiers;
use super::trim_times::TrimTimes;

/// Number of recent replies stored to deduplicate retried commands. A proposer gives up long before this many other
/// commands are applied.
pub(crate) const MAX_RECORDED_REPLIES: usize = 1024;

/// The catalog's state. Cheap to clone, because versions share unchanged data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    pub(crate) bootstrap_info: Option<BootstrapInfo>,
    pub(crate) feature_level: u32,
    pub(crate) revision: u64,
    pub(crate) regions: RedBlackTreeMapSync<RegionId, Arc<RegionRow>>,
    pub(crate) nodes: RedBlackTreeMapSync<NodeId, Arc<NodeRow>>,
    pub(crate) zones: crate::zones::Zones,
    /// The ids and disks of removed nodes. They are never accepted again, because a returning node may store data that
    /// its region abandoned.
    pub(crate) removed_nodes: RedBlackTreeMapSync<NodeId, DiskUuid>,
    pub(crate) tenants: RedBlackTreeMapSync<TenantId, Arc<TenantRow>>,
    pub(crate) tenant_ids_by_name: RedBlackTreeMapSync<TenantName, TenantId>,
    pub(crate) access: AccessControlState,
    pub(crate) streams: StreamTable,
    pub(crate) stream_deletions: RedBlackTreeMapSync<StreamId, Arc<StreamDeletion>>,
    /// Trim cursor of each trimmed stream. It is not in `StreamRow`, because replies include that struct and a cursor
    /// can be large.
    pub(crate) trim_cursors: RedBlackTreeMapSync<StreamId, Arc<Cursor>>,
    pub(crate) trim_times: RedBlackTreeMapSync<StreamId, Arc<TrimTimes>>,
    pub(crate) compaction_horizons: RedBlackTreeMapSync<StreamId, CompactionHorizon>,
    /// Streams with lower ids were created before feature level 14, and must opt in to log compaction.
    pub(crate) first_stream_compacted_by_default: u64,
    pub(crate) stream_ids_by_name: RedBlackTreeMapSync<TenantId, RedBlackTreeMapSync<StreamName, StreamId>>,
    /// Encoded audit events that no region has published yet, keyed by sequence number.
    pub(crate) pending_audit_events: RedBlackTreeMapSync<u64, Bytes>,
    pub(crate) billing: BillingState,
    pub(crate) share_groups: ShareGroups,
    pub(crate) link_settings: LinkSettingsTable,
    pub(crate) homes: StreamHomes,
    pub(crate) failovers: Failovers,
    pub(crate) restores: Restores,
    pub(crate) tiers: Tiers,
    pub(crate) shard_sets: ShardSets,
    pub(crate) moves: StreamMoves,
    pub(crate) schemas: SchemaStore,
    /// Total number of partitions in each tenant's streams.
    pub(crate) partition_counts: RedBlackTreeMapSync<TenantId, u64>,
    pub(crate) next_stream_id: u64,
    pub(crate) next_tenant_id: u32,
    pub(crate) recent_replies: VecDeque<Arc<RecordedReply>>,
}

/// The cluster's identity and bootstrap time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BootstrapInfo {
    pub cluster: ClusterUuid,
    pub bootstrapped_at: Timestamp,
}

/// The outcome of an applied command, stored to answer retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordedReply {
    pub request_id: RequestId,
    pub outcome: CommandOutcome,
}

impl Catalog {
    /// The schema registry and the streams' contracts.
    pub fn schemas(&self) -> &SchemaStore {
        &self.schemas
    }

    pub fn restores(&self) -> &Restores {
        &self.restores
    }

    pub fn failovers(&self) -> &Failovers {
        &self.failovers
    }

    /// The homes of home streams, and tenants' defaults for Kafka clients.
    pub fn homes(&self) -> &StreamHomes {
        &self.homes
    }

    /// The stored settings of Kafka share groups.
    pub fn share_groups(&self) -> &ShareGroups {
        &self.share_groups
    }

    /// The settings of the link on which `to` mirrors the events of `from`.
    pub fn link_settings(&self, from: RegionId, to: RegionId) -> LinkSettings {
        self.link_settings.get(from, to)
    }

    /// The cluster's UUID. `None` before bootstrap.
    pub fn cluster(&self) -> Option<ClusterUuid> {
        self.bootstrap_info.map(|info| info.cluster)
    }

    /// When the cluster was bootstrapped, by the founder's clock.
    pub fn bootstrapped_at(&self) -> Option<Timestamp> {
        self.bootstrap_info.map(|info| info.bootstrapped_at)
    }

    /// The current feature level. Commands that need a higher one are rejected.
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Whether the cluster has reached `level`.
    pub fn has_feature_level(&self, level: FeatureLevel) -> bool {
        self.feature_level >= level.number()
    }

    /// Number of commands applied successfully.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the outcomes of the commands that were applied since the version `earlier`, if all are still recorded.
    pub fn outcomes_since(&self, earlier: &Self) -> Option<Vec<&CommandOutcome>> {
        let count = usize::try_from(self.revision.checked_sub(earlier.revision)?).ok()?;
        let first = self.recent_replies.len().checked_sub(count)?;
        Some(self.recent_replies.range(first..).map(|reply| &reply.outcome).collect())
    }

    pub fn region(&self, id: RegionId) -> Option<&Arc<RegionRow>> {
        self.regions.get(&id)
    }

    pub fn region_by_name(&self, name: &RegionName) -> Option<&Arc<RegionRow>> {
        self.regions.values().find(|region| region.name == *name)
    }

    /// Iterates over all regions in id order, including witnesses.
    pub fn regions_and_witnesses(&self) -> impl Iterator<Item = &Arc<RegionRow>> {
        self.regions.values()
    }

    /// Iterates over the regions that have lanes, including removed regions.
    pub fn regions(&self) -> impl Iterator<Item = &Arc<RegionRow>> {
        self.regions_and_witnesses().filter(|region| region.state != RegionState::Witness)
    }

    /// Iterates over the regions that have nodes which store events.
    pub fn event_storing_regions(&self) -> impl Iterator<Item = &Arc<RegionRow>> {
        self.regions_and_witnesses().filter(|region| region.state.stores_events())
    }

    /// Iterates over the regions in the state `Active`, which are the only ones that publishes and groups may depend
    /// on.
    pub fn active_regions(&self) -> impl Iterator<Item = &Arc<RegionRow>> {
        self.regions_and_witnesses().filter(|region| region.state == RegionState::Active)
    }

    /// Whether nothing is appended to the origin's lanes any more, because its region was restored or removed.
    pub fn origin_has_ended(&self, origin: meridian_types::Origin) -> bool {
        self.region(origin.region).is_some_and(|region| {
            origin.incarnation < region.incarnation || region.state == RegionState::Removed
        })
    }

    pub fn node(&self, id: NodeId) -> Option<&Arc<NodeRow>> {
        self.nodes.get(&id)
    }

    /// Iterates over all nodes in id order, including witnesses.
    pub fn nodes_and_witnesses(&self) -> impl Iterator<Item = &Arc<NodeRow>> {
        self.nodes.values()
    }

    /// Iterates over the nodes that store events, in id order.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<NodeRow>> {
        self.nodes_and_witnesses().filter(|node| !self.is_witness(node.region))
    }

    /// Iterates over the nodes that take part only in the catalog's Raft group.
    pub fn witness_nodes(&self) -> impl Iterator<Item = &Arc<NodeRow>> {
        self.nodes_and_witnesses().filter(|node| self.is_witness(node.region))
    }

    pub(super) fn is_witness(&self, region: RegionId) -> bool {
        self.region(region).is_some_and(|region| region.state == RegionState::Witness)
    }

    /// Whether the node was permanently removed.
    pub fn is_node_removed(&self, id: NodeId) -> bool {
        self.removed_nodes.contains_key(&id)
    }

    /// Whether the disk belonged to a permanently removed node.
    pub fn is_removed_disk(&self, disk: DiskUuid) -> bool {
        self.removed_nodes.values().any(|removed_disk| *removed_disk == disk)
    }

    pub fn tenant(&self, id: TenantId) -> Option<&Arc<TenantRow>> {
        self.tenants.get(&id)
    }

    pub fn tenant_count(&self) -> usize {
        self.tenants.size()
    }

    pub fn tenant_by_name(&self, name: &TenantName) -> Option<&Arc<TenantRow>> {
        self.tenant_ids_by_name.get(name).and_then(|id| self.tenants.get(id))
    }

    /// Iterates over tenants in name order, starting after `after` if it is given.
    pub fn tenants_after<'a>(
        &'a self,
        after: Option<&TenantName>,
    ) -> impl Iterator<Item = &'a Arc<TenantRow>> + use<'a> {
        let lower_bound = after.map_or(Bound::Unbounded, |name| Bound::Excluded(name.clone()));
        let tenant_ids = self.tenant_ids_by_name.range::<TenantName, _>((lower_bound, Bound::Unbounded));
        tenant_ids.filter_map(|(_, id)| self.tenants.get(id))
    }

    pub fn access(&self) -> &AccessControlState {
        &self.access
    }

    pub fn stream(&self, id: StreamId) -> Option<&Arc<StreamRow>> {
        self.streams.get(&id)
    }

    pub fn stream_by_name(&self, tenant: TenantId, name: &StreamName) -> Option<&Arc<StreamRow>> {
        self.stream_ids_by_name.get(&tenant)?.get(name).and_then(|id| self.streams.get(id))
    }

    /// Iterates over a tenant's streams in name order, starting after `after` if it is given.
    pub fn streams_of<'a>(
        &'a self,
        tenant: TenantId,
        after: Option<&StreamName>,
    ) -> impl Iterator<Item = &'a Arc<StreamRow>> + use<'a> {
        self.stream_names(tenant, after).filter_map(|(_, id)| self.streams.get(&id))
    }

    /// Like `streams_of`, but yields only names and ids, which is cheaper for large scans.
    pub fn stream_names<'a>(
        &'a self,
        tenant: TenantId,
        after: Option<&StreamName>,
    ) -> impl Iterator<Item = (&'a StreamName, StreamId)> + use<'a> {
        let lower_bound = after.map_or(Bound::Unbounded, |name| Bound::Excluded(name.clone()));
        let ids_by_name = self.stream_ids_by_name.get(&tenant).into_iter();
        let ids_by_name = ids_by_name.flat_map(move |ids_by_name| {
            ids_by_name.range::<StreamName, _>((lower_bound.clone(), Bound::Unbounded))
        });
        ids_by_name.map(|(name, id)| (name, *id))
    }

    pub fn stream_count(&self, tenant: TenantId) -> usize {
        self.stream_ids_by_name.get(&tenant).map_or(0, |names| names.size())
    }

    /// Iterates in id order over the streams whose settings ask for log compaction or tiered storage. No other stream
    /// has a [`Catalog::compaction_policy`] or a [`Catalog::tiering_policy`].
    pub fn compacted_or_tiered_streams(&self) -> impl Iterator<Item = &Arc<StreamRow>> {
        self.streams.compacted_or_tiered.iter().filter_map(|id| self.streams.get(id))
    }

    pub fn tenants_with_streams(&self) -> impl Iterator<Item = TenantId> {
        self.stream_ids_by_name.keys().copied()
    }

    /// Iterates over all streams in id order.
    pub fn streams(&self) -> impl Iterator<Item = &Arc<StreamRow>> {
        self.streams.values()
    }

    /// Returns a stream's policy, or `None` if log compaction does not apply to the stream.
    pub fn compaction_policy(&self, stream: StreamId) -> Option<CompactionPolicy> {
        let labels = &self.stream(stream)?.settings.labels;
        let applies = self.has_feature_level(FeatureLevel::V0_4)
            && LogCompaction::applies(labels, stream.0 >= self.first_stream_compacted_by_default);
        applies.then(|| CompactionPolicy::from_labels(labels))
    }

    /// Returns a stream's horizon, or `None` if it was never compacted. The horizon outlives the policy.
    pub fn compaction_horizon(&self, stream: StreamId) -> Option<&CompactionHorizon> {
        self.compaction_horizons.get(&stream)
    }

    /// Returns the offset before which no new cut excludes a transaction. Log compaction cannot be undone, so its horizon
    /// covers only transactions that are aborted or have settled.
    pub fn excludable_from(&self, lane: Lane) -> Offset {
        let horizon = self.compaction_horizon(lane.stream);
        let compacted_end = horizon.map(|horizon| horizon.compact_before.next(lane.origin, lane.partition));
        self.homes.journal_start(lane).max(compacted_end.unwrap_or_default())
    }

    /// Iterates over the compaction horizons in stream id order.
    pub fn compaction_horizons(&self) -> impl Iterator<Item = &CompactionHorizon> {
        self.compaction_horizons.values()
    }

    pub fn tiers(&self) -> &Tiers {
        &self.tiers
    }

    /// Returns a stream's local retention. `None` unless the stream is tiered, and `region` stores it and has a bucket.
    pub fn tiering_policy(&self, stream: StreamId, region: RegionId) -> Option<TieringPolicy> {
        self.tiers.store_id(region)?;
        let row = self.stream(stream).filter(|row| self.may_store_shard(region, row.first_shard()))?;
        TieringPolicy::from_labels(&row.settings.labels)
    }

    /// Returns a stream's row in `region`, or an empty one, from which the first commit starts.
    pub fn tier_or_empty(&self, stream: &StreamRow, region: RegionId) -> Arc<StreamTier> {
        self.tiers.get(stream.id, region).cloned().unwrap_or_else(|| {
            Arc::new(StreamTier {
                stream: stream.id,
                tenant: stream.tenant,
                region,
                first_shard: stream.first_shard(),
                // A region returns to a stream by a move, and must not repeat the versions that it has erased.
                version: u64::from(stream.generation()) << 32,
                ..StreamTier::default()
            })
        })
    }

    /// Whether the stream rejects publishes, because a restore from a backup is unfinished.
    pub fn is_restoring(&self, stream: StreamId) -> bool {
        self.restores.phase(stream) != v1::RestorePhase::Unspecified
    }

    /// Returns the era in which the lane stores new events.
    pub fn era_of(&self, lane: Lane) -> u32 {
        if lane.partition == ORDER_PARTITION {
            return 0;
        }
        self.restores.restored_before(lane.stream).era() + self.era_increase_of(lane)
    }

    /// Returns the number in the era fence of a lane's shard. It rises with the lane's era, and equals it unless a move
    /// has put lanes of different eras into one shard.
    pub fn fence_era_of(&self, lane: Lane) -> u32 {
        let row = if self.may_have_era_increase(lane.stream) { self.stream(lane.stream) } else { None };
        let placement = row.and_then(|row| row.placement.as_ref());
        self.era_of(lane) + placement.map_or(0, |placement| placement.eras_below_fence(lane))
    }

    /// Whether a restore, or a move that lost its source, may have raised the eras of a stream's lanes.
    pub(super) fn may_have_era_increase(&self, stream: StreamId) -> bool {
        !self.restores.shard_eras.is_empty() || self.moves.last_generations.contains_key(&stream)
    }

    /// Returns the part of a lane's era that restores of shards and regions have caused.
    pub(super) fn era_increase_of(&self, lane: Lane) -> u32 {
        let shard = if self.may_have_era_increase(lane.stream) { self.shard_of(lane) } else { None };
        let Some(shard) = shard else { return 0 };
        let increase = self.restores.era_increase(shard, lane.stream);
        let placement = self.stream(lane.stream).and_then(|row| row.placement.as_ref());
        placement.map_or(increase, |placement| {
            placement
                .era_increase(lane.origin, shard, increase)
                .saturating_sub(placement.eras_below_fence(lane))
        })
    }

    /// Returns the highest era increase among the fences of an origin's lanes of a stream.
    pub(super) fn highest_era_increase(&self, stream: &StreamRow, origin: meridian_types::Origin) -> u32 {
        let increase_of = |no: u32| {
            let shard = self.shard_of_row(stream, origin, Partition(no))?;
            let increase = self.restores.era_increase(shard, stream.id);
            Some(
                stream
                    .placement
                    .as_ref()
                    .map_or(increase, |placement| placement.era_increase(origin, shard, increase)),
            )
        };
        (0..stream.settings.partitions).filter_map(increase_of).max().unwrap_or(0)
    }

    /// Returns the highest [`Catalog::fence_era_of`] among the stream's lanes.
    pub fn highest_era_of(&self, stream: &StreamRow) -> u32 {
        let origins = self.origins_of(stream).filter(|_| self.may_have_era_increase(stream.id));
        self.restores.restored_before(stream.id).era()
            + origins.map(|origin| self.highest_era_increase(stream, origin)).max().unwrap_or(0)
    }

    pub fn moves(&self) -> &StreamMoves {
        &self.moves
    }

    /// Returns how often a shard's era has been raised.
    pub fn shard_era(&self, shard: ShardId) -> u32 {
        self.restores.era_increase(shard, StreamId(0))
    }

    /// Whether `id` was ever assigned to a stream.
    pub fn is_stream_id_assigned(&self, id: StreamId) -> bool {
        id.0 < self.next_stream_id && id.0 > 0
    }

    /// Whether the stream existed and was deleted. Returns false for an ID that is not assigned yet, because this
    /// catalog replica may be lagging and not know of the stream's creation.
    pub fn is_stream_deleted(&self, id: StreamId) -> bool {
        self.is_stream_id_assigned(id) && !self.streams.contains_key(&id)
    }

    /// Iterates over the deleted streams that had the same name as `stream`, newest first. Only deletions that are
    /// still in `recent_replies` are found.
    pub fn deleted_streams_with_same_name(&self, stream: &StreamRow) -> impl Iterator<Item = StreamId> {
        let is_predecessor = |row: &&Arc<StreamRow>| {
            row.tenant == stream.tenant && row.name == stream.name && row.id < stream.id
        };
        self.recently_deleted_streams().filter(is_predecessor).map(|row| row.id)
    }

    /// Iterates over the streams whose deletion is still in `recent_replies`, newest first.
    pub fn recently_deleted_streams(&self) -> impl Iterator<Item = &Arc<StreamRow>> {
        self.recent_replies.iter().rev().filter_map(|recorded| match &recorded.outcome {
            CommandOutcome::StreamDeleted(deleted_stream) => Some(deleted_stream),
            _ => None,
        })
    }

    /// Total number of partitions in the tenant's streams.
    pub fn partition_count(&self, tenant: TenantId) -> u64 {
        self.partition_counts.get(&tenant).copied().unwrap_or(0)
    }

    /// Metering, organisations, quotas, budgets and rate cards.
    pub fn billing(&self) -> &BillingState {
        &self.billing
    }

    /// Looks up a stream of the system tenant by name.
    pub fn system_stream(&self, name: &str) -> Option<&Arc<StreamRow>> {
        self.streams_of(TenantId::SYSTEM, None).find(|stream| stream.name.as_str() == name)
    }

    /// The usage stream, if metering has started.
    pub fn usage_stream(&self) -> Option<&Arc<StreamRow>> {
        self.system_stream(USAGE_STREAM_NAME)
    }

    /// The audit stream, if it has been created.
    pub fn audit_stream(&self) -> Option<&Arc<StreamRow>> {
        self.system_stream(AUDIT_STREAM_NAME)
    }

    /// Iterates over the audit events that no region has published yet, oldest first. Each event is paired with its
    /// number.
    pub fn pending_audit_events(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        self.pending_audit_events.iter().map(|(number, event)| (*number, event))
    }

    /// Iterates, in stream id order, over the stream deletions that some node has not acknowledged yet.
    pub fn stream_deletions(&self) -> impl Iterator<Item = &Arc<StreamDeletion>> {
        self.stream_deletions.values()
    }

    /// Returns the stream's deletion, if some node has not acknowledged it yet.
    pub fn stream_deletion(&self, stream: StreamId) -> Option<&Arc<StreamDeletion>> {
        self.stream_deletions.get(&stream)
    }
}
