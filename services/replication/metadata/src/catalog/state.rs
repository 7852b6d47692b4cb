//! The catalog's state and what can be read from it.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use meridian_access::{AUDIT_STREAM, USAGE_STREAM};
use meridian_types::{
    ClusterUuid, Cursor, DiskUuid, NodeId, RegionId, RegionName, StreamId, StreamName, TenantId, TenantName,
    Timestamp,
};
use rpds::RedBlackTreeMapSync;

use super::access::Access;
use super::billing::Billing;
use super::command::RequestId;
use super::feature_level::FeatureLevel;
use super::reply::Outcome;
use super::rows::{Deletion, NodeRow, RegionRow, StreamRow, TenantRow};
use super::share_groups::ShareGroups;
use super::trim_times::TrimTimes;

/// How many of the last commands are remembered, so that one proposed again is answered and not repeated. A proposer
/// gives up long before that many others have passed.
pub(crate) const REMEMBERED: usize = 1024;

/// The catalog. Cheap to clone, however large: versions share what did not change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    pub(crate) founded: Option<Founded>,
    pub(crate) feature_level: u32,
    pub(crate) revision: u64,
    pub(crate) regions: RedBlackTreeMapSync<RegionId, Arc<RegionRow>>,
    pub(crate) nodes: RedBlackTreeMapSync<NodeId, Arc<NodeRow>>,
    /// Never taken again: a node that comes back under such an id or disk may hold what its region gave up.
    pub(crate) removed: RedBlackTreeMapSync<NodeId, DiskUuid>,
    pub(crate) tenants: RedBlackTreeMapSync<TenantId, Arc<TenantRow>>,
    pub(crate) tenant_names: RedBlackTreeMapSync<TenantName, TenantId>,
    pub(crate) access: Access,
    pub(crate) streams: RedBlackTreeMapSync<StreamId, Arc<StreamRow>>,
    pub(crate) deletions: RedBlackTreeMapSync<StreamId, Arc<Deletion>>,
    /// Where streams begin that somebody trimmed. Apart from their rows, which go into replies: a cursor may be long.
    pub(crate) trimmed: RedBlackTreeMapSync<StreamId, Arc<Cursor>>,
    pub(crate) trim_times: RedBlackTreeMapSync<StreamId, Arc<TrimTimes>>,
    pub(crate) names: RedBlackTreeMapSync<TenantId, RedBlackTreeMapSync<StreamName, StreamId>>,
    /// Events of the audit stream that no region has published yet, by number.
    pub(crate) audit_waiting: RedBlackTreeMapSync<u64, Bytes>,
    pub(crate) billing: Billing,
    pub(crate) share_groups: ShareGroups,
    /// How many the streams of each tenant have together.
    pub(crate) partitions: RedBlackTreeMapSync<TenantId, u64>,
    pub(crate) next_stream: u64,
    pub(crate) next_tenant: u32,
    pub(crate) answered: VecDeque<Arc<Answered>>,
}

/// That and when the cluster was founded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Founded {
    pub cluster: ClusterUuid,
    pub at: Timestamp,
}

/// A command that was done, and its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answered {
    pub request: RequestId,
    pub outcome: Outcome,
}

impl Catalog {
    /// The stored settings of Kafka share groups.
    pub fn share_groups(&self) -> &ShareGroups {
        &self.share_groups
    }

    /// The cluster, once it is founded.
    pub fn cluster(&self) -> Option<ClusterUuid> {
        self.founded.map(|founded| founded.cluster)
    }

    /// When the cluster was founded, by its founder's clock.
    pub fn founded_at(&self) -> Option<Timestamp> {
        self.founded.map(|founded| founded.at)
    }

    /// The commands of higher levels are refused.
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Whether the cluster has reached `level`.
    pub fn has_level(&self, level: FeatureLevel) -> bool {
        self.feature_level >= level.number()
    }

    /// How many commands were done.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// A region by its number.
    pub fn region(&self, id: RegionId) -> Option<&Arc<RegionRow>> {
        self.regions.get(&id)
    }

    /// A region by its name.
    pub fn region_named(&self, name: &RegionName) -> Option<&Arc<RegionRow>> {
        self.regions.values().find(|region| region.name == *name)
    }

    /// The regions, by number.
    pub fn regions(&self) -> impl Iterator<Item = &Arc<RegionRow>> {
        self.regions.values()
    }

    /// A node by its number.
    pub fn node(&self, id: NodeId) -> Option<&Arc<NodeRow>> {
        self.nodes.get(&id)
    }

    /// The nodes, by number.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<NodeRow>> {
        self.nodes.values()
    }

    /// Whether the node was there once and is refused for ever.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed.contains_key(&id)
    }

    /// Whether the disk was that of a node that is refused for ever.
    pub fn is_removed_disk(&self, disk: DiskUuid) -> bool {
        self.removed.values().any(|removed| *removed == disk)
    }

    /// A tenant by its number.
    pub fn tenant(&self, id: TenantId) -> Option<&Arc<TenantRow>> {
        self.tenants.get(&id)
    }

    /// A tenant by its name.
    pub fn tenant_named(&self, name: &TenantName) -> Option<&Arc<TenantRow>> {
        self.tenant_names.get(name).and_then(|id| self.tenants.get(id))
    }

    /// The tenants by name, those after `after` where it is given.
    pub fn tenants_after<'a>(
        &'a self,
        after: Option<&TenantName>,
    ) -> impl Iterator<Item = &'a Arc<TenantRow>> + use<'a> {
        let from = after.map_or(Bound::Unbounded, |name| Bound::Excluded(name.clone()));
        let names = self.tenant_names.range::<TenantName, _>((from, Bound::Unbounded));
        names.filter_map(|(_, id)| self.tenants.get(id))
    }

    /// Who may do what.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// A stream by its number.
    pub fn stream(&self, id: StreamId) -> Option<&Arc<StreamRow>> {
        self.streams.get(&id)
    }

    /// A stream by its name.
    pub fn stream_named(&self, tenant: TenantId, name: &StreamName) -> Option<&Arc<StreamRow>> {
        self.names.get(&tenant)?.get(name).and_then(|id| self.streams.get(id))
    }

    /// A tenant's streams by name, those after `after` where it is given.
    pub fn streams_of<'a>(
        &'a self,
        tenant: TenantId,
        after: Option<&StreamName>,
    ) -> impl Iterator<Item = &'a Arc<StreamRow>> + use<'a> {
        self.stream_names(tenant, after).filter_map(|(_, id)| self.streams.get(&id))
    }

    /// Their names and numbers alone: to look through many.
    pub fn stream_names<'a>(
        &'a self,
        tenant: TenantId,
        after: Option<&StreamName>,
    ) -> impl Iterator<Item = (&'a StreamName, StreamId)> + use<'a> {
        let from = after.map_or(Bound::Unbounded, |name| Bound::Excluded(name.clone()));
        let names = self.names.get(&tenant).into_iter();
        let names =
            names.flat_map(move |names| names.range::<StreamName, _>((from.clone(), Bound::Unbounded)));
        names.map(|(name, id)| (name, *id))
    }

    /// How many streams a tenant has.
    pub fn stream_count(&self, tenant: TenantId) -> usize {
        self.names.get(&tenant).map_or(0, |names| names.size())
    }

    /// Every stream, by number.
    pub fn streams(&self) -> impl Iterator<Item = &Arc<StreamRow>> {
        self.streams.values()
    }

    /// Whether a stream has, or had, that number.
    pub fn is_given(&self, id: StreamId) -> bool {
        id.0 < self.next_stream && id.0 > 0
    }

    /// Whether the stream was there once and is no more. A number that was never given is not deleted: this copy of the
    /// catalog may only be behind.
    pub fn is_deleted(&self, id: StreamId) -> bool {
        self.is_given(id) && !self.streams.contains_key(&id)
    }

    /// The streams that had this one's name before it, the last first, as far as their deletions are among the last commands.
    pub fn deleted_namesakes(&self, stream: &StreamRow) -> impl Iterator<Item = StreamId> {
        let deleted = self.answered.iter().rev().filter_map(|answered| match &answered.outcome {
            Outcome::StreamDeleted(deleted) => Some(deleted),
            _ => None,
        });
        let is_namesake = |row: &&Arc<StreamRow>| {
            row.tenant == stream.tenant && row.name == stream.name && row.id < stream.id
        };
        deleted.filter(is_namesake).map(|row| row.id)
    }

    /// How many partitions a tenant's streams have together.
    pub fn partition_count(&self, tenant: TenantId) -> u64 {
        self.partitions.get(&tenant).copied().unwrap_or(0)
    }

    /// Metering, organisations, quotas, budgets and rate cards.
    pub fn billing(&self) -> &Billing {
        &self.billing
    }

    /// One of the streams of the cluster's own tenant.
    fn own_stream(&self, name: &str) -> Option<&Arc<StreamRow>> {
        self.streams_of(TenantId::SYSTEM, None).find(|stream| stream.name.as_str() == name)
    }

    /// The stream of usage, once metering has begun.
    pub fn usage_stream(&self) -> Option<&Arc<StreamRow>> {
        self.own_stream(USAGE_STREAM)
    }

    /// The audit stream, once it was opened.
    pub fn audit_stream(&self) -> Option<&Arc<StreamRow>> {
        self.own_stream(AUDIT_STREAM)
    }

    /// The audit events that no region has published yet, by number, the oldest first.
    pub fn audit_waiting(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        self.audit_waiting.iter().map(|(number, event)| (*number, event))
    }

    /// The deletions that are not settled, by stream.
    pub fn deletions(&self) -> impl Iterator<Item = &Arc<Deletion>> {
        self.deletions.values()
    }

    /// A stream's deletion, until it is settled.
    pub fn deletion(&self, stream: StreamId) -> Option<&Arc<Deletion>> {
        self.deletions.get(&stream)
    }
}
