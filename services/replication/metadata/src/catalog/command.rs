//! Commands of the catalog state machine.

use bytes::Bytes;
use meridian_access::{Grant, HomeTenant, KeyId, PrincipalName, StoredApiKey};
use meridian_types::{
    ClusterUuid, Cursor, NodeId, RegionId, StreamId, StreamName, TenantId, TenantName, Timestamp,
};
use meridian_wire::v1;
pub use meridian_wire::v1::catalog_billing::Change as BillingChange;
pub use meridian_wire::v1::catalog_domain_change::Change as DomainChange;
pub use meridian_wire::v1::catalog_failover_change::Change as FailoverChange;
pub use meridian_wire::v1::catalog_home_change::Change as HomeChange;
pub use meridian_wire::v1::catalog_move_change::Change as MoveChange;
pub use meridian_wire::v1::catalog_tier_change::Change as TierChange;
use uuid::Uuid;

use super::links::UpdateLink;
use super::region_change::RegionChange;
use super::removal_step::RegionRemovalStep;
use super::restore_command::{PendingRestore, RestoreRegion};
use super::rows::{NodeRow, RegionRow, ServiceAccountRow, StreamSettings};
use super::shard_set_wire::ShardSetChange;
use super::tier_rows::StreamTier;
use super::trim_times::TrimTimes;

/// Idempotency key of a command. A command proposed again with the same id gets the recorded reply and is not applied
/// twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId(pub Uuid);

impl RequestId {
    pub fn random() -> Self {
        Self(Uuid::new_v4())
    }
}

/// A change together with the request id and time that are needed to apply it deterministically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    pub request_id: RequestId,
    /// Time of the proposal, by the proposer's clock.
    pub proposed_at: Timestamp,
    pub change: CatalogChange,
}

impl Command {
    /// Creates a command with a random request id.
    pub fn new(proposed_at: Timestamp, change: CatalogChange) -> Self {
        Self { request_id: RequestId::random(), proposed_at, change }
    }
}

/// A change to the catalog.
#[derive(Clone, Debug, PartialEq)]
pub enum CatalogChange {
    /// Bootstraps the cluster. Valid only as the first command.
    BootstrapCluster(BootstrapCluster),
    /// Creates a stream, or returns the existing one if it has the same settings.
    CreateStream(CreateStream),
    /// Changes a stream's settings.
    UpdateStream(UpdateStream),
    /// Deletes a stream. Its id is never reused.
    DeleteStream(StreamId),
    /// Deletes a stream's events before the cursor, in all regions.
    TrimStream(Cursor),
    /// Begins or ends a stream's restore from a backup.
    RestoreStream(Box<v1::CatalogRestoreStream>),
    /// Records the timestamp of the newest event that a trim is about to delete from each lane.
    RecordTrimTimes(TrimTimes),
    /// Advances the compaction horizons of the streams whose preconditions still hold.
    AdvanceHorizons(v1::CatalogAdvanceHorizons),
    /// Changes the manifests, tenant keys or fills of tiered storage.
    Tiers(Box<v1::CatalogTierChange>),
    /// Stores or deletes the settings of a Kafka share group.
    PutShareGroup(v1::CatalogShareGroup),
    /// Changes some settings of the link from one region to another.
    UpdateLink(UpdateLink),
    /// Restricts a tenant to regions, adds shards, or records the progress of a region that leaves a shard set.
    ShardSets(ShardSetChange),
    /// Adds a node, or updates a known node's addresses and feature level.
    RegisterNode(NodeRow),
    /// Sets or clears the zone of a node.
    SetNodeZone(crate::zones::NodeZone),
    /// Removes a node that no shard needs any more. Its id and disk are rejected permanently.
    RemoveNode(NodeId),
    /// Moves the lanes of a restored shard to their next era, so that lost offsets are not used again.
    RaiseShardEra(meridian_types::ShardId),
    /// Begins a region's restore, or adds lost nodes to one that has begun. It cannot be cancelled.
    BeginRegionRestore(PendingRestore),
    /// Starts the next incarnation of a region that lost a majority of its disks.
    RestoreRegion(RestoreRegion),
    /// Adds a region, or changes a region's state.
    Region(RegionChange),
    /// Starts, advances, cancels or forces the removal of a region.
    RemoveRegion(RegionId, RegionRemovalStep),
    /// Records which nodes have seen a stream's deletion, and which events published after the deletion were discarded
    /// or republished.
    RecordDeletionProgress(RecordDeletionProgress),
    /// Changes tenants or access control.
    ChangeAccess(AccessChange),
    /// Creates the audit stream or updates its pending events.
    Audit(AuditChange),
    /// Changes billing terms, or issues invoices.
    Billing(Box<v1::CatalogBilling>),
    /// Changes schemas, their settings, or a stream's contract.
    Schemas(Box<v1::SchemaCommand>),
    /// Creates a home stream, moves its home, or sets a tenant's defaults for Kafka clients.
    Homes(Box<v1::CatalogHomeChange>),
    /// Changes a failover operation, or the record of what failovers have moved.
    Failovers(Box<v1::CatalogFailoverChange>),
    /// Takes one step in the move of a stream to other shards. The outcome is `ShardSetsChanged`.
    MoveStream(Box<v1::CatalogMoveChange>),
    /// Enables the commands of the next feature level.
    RaiseFeatureLevel(u32),
}

/// Implementing `Eq` is sound because the billing and schema messages contain no floats.
impl Eq for CatalogChange {}

impl CatalogChange {
    /// A command for a region's tiered storage.
    pub fn from_tier_change(region: RegionId, change: TierChange) -> Self {
        Self::Tiers(Box::new(v1::CatalogTierChange { region: region.0.into(), change: Some(change) }))
    }

    /// Replaces the row `current` with `next`, at the next version. Fails with a version conflict if the row has changed,
    /// if the tenant key was dropped, or if `next` is not compacted through the stream's last purge.
    pub fn commit_tier(current: &StreamTier, next: &StreamTier) -> Self {
        Self::from_tier_change(current.region, TierChange::Commit(current.commit_to(next)))
    }

    /// A command for failovers.
    pub fn from_failover_change(change: FailoverChange) -> Self {
        Self::Failovers(Box::new(v1::CatalogFailoverChange { change: Some(change) }))
    }

    /// A command for a tenant's failover domain. With a `revision`, it has no effect if the domain has changed since.
    pub fn from_domain_change(tenant: TenantId, revision: Option<u64>, change: DomainChange) -> Self {
        Self::from_home_change(HomeChange::Domain(v1::CatalogDomainChange {
            tenant_id: tenant.0,
            revision,
            change: Some(change),
        }))
    }

    pub fn from_move_change(stream: StreamId, change: MoveChange) -> Self {
        Self::MoveStream(Box::new(v1::CatalogMoveChange { stream_id: stream.0, change: Some(change) }))
    }

    /// A command for home streams.
    pub fn from_home_change(change: HomeChange) -> Self {
        Self::Homes(Box::new(v1::CatalogHomeChange { change: Some(change) }))
    }

    /// Whether the change can give a stream new partitions.
    pub fn may_add_partitions(&self) -> bool {
        match self {
            Self::Homes(command) => matches!(command.change, Some(HomeChange::CreateStream(_))),
            change => matches!(change, Self::CreateStream(_) | Self::UpdateStream(_)),
        }
    }

    /// A billing command. `CatalogBilling` in catalog.proto describes which changes need an `expected_version`.
    pub fn from_billing_change(change: BillingChange, expected_version: Option<u64>) -> Self {
        Self::Billing(Box::new(v1::CatalogBilling { expected_version, change: Some(change) }))
    }
}

/// A change to tenants or access control. Repeating a change, or deleting something that does not exist, is not an
/// error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessChange {
    CreateTenant(TenantName),
    /// Deletes a tenant that has no streams, and the grants within it.
    DeleteTenant(TenantName),
    /// Creates a service account, or changes its description.
    CreateServiceAccount(ServiceAccountRow),
    /// Deletes a service account with its keys and grants.
    DeleteServiceAccount(PrincipalName),
    CreateApiKey(StoredApiKey),
    RevokeApiKey(KeyId),
    CreateGrant(Grant),
    DeleteGrant(Grant),
    /// Updates the last-used time of these API keys.
    RecordKeyUse(Vec<KeyId>),
    /// Sets or clears a principal's home (default) tenant. An automatically assigned one never replaces an existing
    /// one.
    SetHomeTenant(PrincipalName, Option<HomeTenant>),
    /// Clears a service account's description.
    ClearAccountDescription(PrincipalName),
}

/// A change to the audit stream, or to the audit events that the catalog buffers until they can be published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditChange {
    /// Creates the audit stream if it does not exist.
    CreateStream,
    /// Creates the stream for restored audit events if it does not exist.
    CreateRestoredStream,
    /// Stores an audit event in the catalog until its region can publish it.
    BufferEvent(Bytes),
    /// Removes the buffered audit events with these numbers, because they are now in the audit stream.
    RemovePublishedEvents(Vec<u64>),
}

/// The command that bootstraps a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapCluster {
    /// Permanent identity of the cluster.
    pub cluster: ClusterUuid,
    /// Initial feature level, at least 1.
    pub feature_level: u32,
    /// The regions, each at incarnation 1.
    pub regions: Vec<RegionRow>,
    /// The cluster's founding nodes, which are the catalog's first Raft voters.
    pub founders: Vec<NodeRow>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateStream {
    pub tenant: TenantId,
    pub name: StreamName,
    pub settings: StreamSettings,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateStream {
    pub id: StreamId,
    /// The complete new settings.
    pub settings: StreamSettings,
    /// The update is rejected unless the stream has this version. `None` skips the check.
    pub expected_version: Option<u64>,
}

/// The command that records the progress of a stream deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordDeletionProgress {
    pub stream: StreamId,
    /// Nodes that have seen the deletion, and that hold no unresolved events published after it. An operator resolves
    /// such events by discarding or republishing them.
    pub acked_nodes: Vec<NodeId>,
    /// The cursor before which an operator has discarded or republished the stray events (those published after the
    /// deletion).
    pub stray_events_resolved_before: Option<Cursor>,
}
