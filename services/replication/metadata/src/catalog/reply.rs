//! Replies of the catalog state machine.

use std::sync::Arc;

use meridian_types::{ClusterUuid, NodeId, StreamId};
use meridian_wire::v1;

use super::error::CatalogError;
use super::rows::{NodeRow, RegionRow, StreamRow};

/// The result of a command.
pub type Reply = Result<CommandOutcome, CatalogError>;

/// The effect of a successful command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    Bootstrapped(ClusterUuid),
    StreamCreated {
        stream: Arc<StreamRow>,
        /// False if the stream already existed with the same settings.
        is_new: bool,
    },
    /// Contains the stream after the update.
    StreamUpdated(Arc<StreamRow>),
    /// Contains the stream as it was before deletion.
    StreamDeleted(Arc<StreamRow>),
    StreamTrimmed(StreamId),
    HorizonsAdvanced,
    /// A `TierChange` was applied. False if nothing changed.
    TiersChanged(bool),
    NodeRegistered(Arc<NodeRow>),
    NodeRemoved(NodeId),
    /// A region was restored. Contains the region's row, with its new incarnation.
    RegionRestored(Arc<RegionRow>),
    /// Contains the region's row after a `RegionChange`.
    RegionChanged(Arc<RegionRow>),
    /// Progress of a stream deletion was recorded: nodes acknowledged the deletion, or the stream's stray events were
    /// discarded or republished.
    DeletionProgressRecorded(StreamId),
    /// An access control change was applied. Contains `false` if the change was a no-op.
    AccessChanged(bool),
    /// Audit events were added to, or removed from, the queue of events waiting to be published.
    AuditUpdated,
    /// The settings of a share group were stored or deleted. False if nothing changed.
    ShareGroupStored(bool),
    /// A link's settings were updated. False if nothing changed.
    LinkUpdated(bool),
    /// A `ShardSetChange` was applied, or a shard's era was raised. False if nothing changed.
    ShardSetsChanged(bool),
    /// A `HomeChange` other than the creation of a stream was applied. False if nothing changed.
    HomesChanged(bool),
    BillingChanged {
        /// False if the change was a no-op.
        has_changed: bool,
        /// The first catalog revision that includes the change.
        revision: u64,
        /// Number of the first invoice or credit note that the command issued. Further documents are numbered
        /// consecutively.
        first_invoice_number: u64,
    },
    SchemasChanged(v1::SchemaReply),
    /// Contains the cluster's feature level after the command.
    FeatureLevelRaised(u32),
}
