//! Replies of the catalog state machine.

use std::sync::Arc;

use meridian_types::{ClusterUuid, NodeId, StreamId};

use super::error::CatalogError;
use super::rows::{NodeRow, RegionRow, StreamRow};

/// The result of a command.
pub type Reply = Result<Outcome, CatalogError>;

/// The effect of a successful command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Bootstrapped(ClusterUuid),
    StreamCreated {
        stream: Arc<StreamRow>,
        /// False if the stream already existed with the same settings.
        created: bool,
    },
    /// Holds the stream after the update.
    StreamUpdated(Arc<StreamRow>),
    /// Holds the stream as it was before deletion.
    StreamDeleted(Arc<StreamRow>),
    StreamTrimmed(StreamId),
    /// Holds the node's current row.
    NodeRegistered(Arc<NodeRow>),
    NodeRemoved(NodeId),
    /// Holds the region in its new incarnation.
    RegionRestored(Arc<RegionRow>),
    /// Progress on the stream's deletion was recorded.
    DeletionSettled(StreamId),
    /// Holds false if the access change was a no-op.
    AccessChanged(bool),
    /// Pending audit events were added or removed.
    AuditUpdated,
    /// The settings of a share group were stored or deleted. False if nothing changed.
    ShareGroupStored(bool),
    BillingChanged {
        /// False if the change was a no-op.
        changed: bool,
        /// The first catalog revision that includes the change.
        revision: u64,
        /// Sequence number of the first invoice or credit note issued. Any others follow consecutively.
        first_number: u64,
    },
    /// Holds the current feature level.
    FeatureLevelRaised(u32),
}
