//! What the catalog can be asked to do.

use std::fmt;

use bytes::Bytes;
use meridian_access::{Grant, HomeTenant, KeyId, PrincipalName, StoredKey};
use meridian_types::{
    ClusterUuid, Cursor, Incarnation, NodeId, RegionId, StreamId, StreamName, TenantId, TenantName,
    Timestamp, listed,
};
use meridian_wire::v1;
pub use meridian_wire::v1::catalog_billing::Change as BillingChange;
use uuid::Uuid;

use super::past::Past;
use super::rows::{NodeRow, RegionRow, ServiceAccountRow, StreamSettings};
use super::trim_times::TrimTimes;

/// Names one wish of one caller. A command that is proposed again under it is answered, not repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId(pub Uuid);

impl RequestId {
    /// A new one.
    pub fn random() -> Self {
        Self(Uuid::new_v4())
    }
}

/// A change, with all that it depends on besides the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// Which wish it is.
    pub request: RequestId,
    /// The proposer's clock.
    pub at: Timestamp,
    /// What to do.
    pub change: Change,
}

impl Command {
    /// A new wish.
    pub fn new(at: Timestamp, change: Change) -> Self {
        Self { request: RequestId::random(), at, change }
    }
}

/// What to do.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Found the cluster: the first command, and only that.
    Genesis(Genesis),
    /// Make a stream. Again with the same settings: the existing one is answered.
    CreateStream(CreateStream),
    /// Change a stream's settings.
    UpdateStream(UpdateStream),
    /// Drop a stream. Its id is never given again.
    DeleteStream(StreamId),
    /// Keep nothing of a stream that is before a cursor, in any region.
    TrimStream(Cursor),
    /// Record when the newest events were stored that a trim is about to drop.
    NoteTrimTimes(TrimTimes),
    /// Store or delete the settings of a share group.
    PutShareGroup(v1::CatalogShareGroup),
    /// Add a node, or change a known node's addresses and feature level.
    RegisterNode(NodeRow),
    /// Forget a node that no shard needs any more. Its id and its disk are refused for ever.
    RemoveNode(NodeId),
    /// Have a region that lost a majority of its disks go on under its next incarnation.
    RestoreRegion(RestoreRegion),
    /// Say of a deletion who has heard of it, or what is decided of events that came after it.
    SettleDeletion(SettleDeletion),
    /// Change who may do what.
    ChangeAccess(AccessChange),
    /// Keep the audit stream.
    Audit(AuditChange),
    /// Change what is agreed with those who use the cluster, or bill them.
    Billing(Box<v1::CatalogBilling>),
    /// Allow the commands of the next feature level.
    RaiseFeatureLevel(u32),
}

/// The billing messages contain no floating-point numbers.
impl Eq for Change {}

impl Change {
    /// A billing command. `CatalogBilling` in catalog.proto describes which changes need an `expected_version`.
    pub fn billing(change: BillingChange, expected_version: Option<u64>) -> Self {
        Self::Billing(Box::new(v1::CatalogBilling { expected_version, change: Some(change) }))
    }
}

/// What to change of who may do what. The same again is no error, nor is taking away what is not there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessChange {
    /// Make a tenant.
    CreateTenant(TenantName),
    /// Drop a tenant without streams, and the grants within it.
    DeleteTenant(TenantName),
    /// Make a service account, or change its description.
    CreateServiceAccount(ServiceAccountRow),
    /// Drop one, its keys and its grants.
    DeleteServiceAccount(PrincipalName),
    /// Let a key speak for a principal.
    CreateApiKey(StoredKey),
    /// Have it speak for nobody.
    RevokeApiKey(KeyId),
    /// Give a principal a role.
    CreateGrant(Grant),
    /// Take it away.
    DeleteGrant(Grant),
    /// Note that keys were seen.
    NoteKeysUsed(Vec<KeyId>),
    /// Set or clear a principal's home tenant. An automatic one never replaces another.
    SetHomeTenant(PrincipalName, Option<HomeTenant>),
    /// Remove a service account's description.
    ClearDescription(PrincipalName),
}

/// What is said of the audit stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditChange {
    /// Make it, where it is not there.
    Open,
    /// Keep an event that its region cannot publish now.
    Keep(Bytes),
    /// Forget those of these numbers: they are in the stream.
    Published(Vec<u64>),
}

/// The founding of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Genesis {
    /// Its name for ever.
    pub cluster: ClusterUuid,
    /// The feature level to begin with, at least 1.
    pub feature_level: u32,
    /// Its regions, in their first incarnations.
    pub regions: Vec<RegionRow>,
    /// The nodes that found it: the first voters.
    pub nodes: Vec<NodeRow>,
}

/// A stream to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateStream {
    /// For whom.
    pub tenant: TenantId,
    /// Under which name.
    pub name: StreamName,
    /// With which settings.
    pub settings: StreamSettings,
}

/// A stream to change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateStream {
    /// Which.
    pub id: StreamId,
    /// The settings as they shall be, all of them.
    pub settings: StreamSettings,
    /// Refused where the stream's version is another; `None`: any.
    pub expected_version: Option<u64>,
}

/// What is known of a deletion by now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettleDeletion {
    /// Of which stream.
    pub stream: StreamId,
    /// Nodes that have heard of it, and of whose events nothing is left to decide.
    pub heard: Vec<NodeId>,
    /// Events before this are given up, or were published anew.
    pub decided: Option<Cursor>,
}

/// A region to restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreRegion {
    /// Which.
    pub region: RegionId,
    /// Its incarnation now, or the command is refused: two operators restore it once.
    pub incarnation: Incarnation,
    /// The nodes that decide in the region, of its placement group, or on one of its shards: a set that has lost its majority.
    pub voters: Vec<NodeId>,
    /// The nodes whose disks are lost, or given up. They and their disks are refused for ever.
    pub lost: Vec<NodeId>,
    /// What is left of the incarnation that ends, of those before it, and of past ones of other regions. Publishing waits until the
    /// region has that much of its own again, and those who hold something are in the first sets. Of its own that are not named
    /// holds what an earlier restore said, or nothing.
    pub past: Vec<Past>,
}

impl fmt::Display for RestoreRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { region, incarnation, voters, lost, .. } = self;
        write!(
            f,
            "region {region} after incarnation {incarnation}; voters: {}; lost: {}",
            listed(voters),
            listed(lost)
        )
    }
}
