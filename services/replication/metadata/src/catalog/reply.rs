//! What the catalog answers.

use std::sync::Arc;

use meridian_types::{ClusterUuid, NodeId, StreamId};

use super::refusal::Refusal;
use super::rows::{NodeRow, RegionRow, StreamRow};

/// What a command came to.
pub type Reply = Result<Outcome, Refusal>;

/// What was done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The cluster is founded.
    Founded(ClusterUuid),
    /// The stream is there.
    StreamCreated {
        /// The stream.
        stream: Arc<StreamRow>,
        /// False: it was there already, with the same settings.
        created: bool,
    },
    /// The stream as it is now.
    StreamUpdated(Arc<StreamRow>),
    /// The stream as it was.
    StreamDeleted(Arc<StreamRow>),
    /// Nothing before the cursor is kept.
    StreamTrimmed(StreamId),
    /// The node as it is known now.
    NodeRegistered(Arc<NodeRow>),
    /// The node is gone.
    NodeRemoved(NodeId),
    /// The region as it is from now on.
    RegionRestored(Arc<RegionRow>),
    /// It is noted.
    DeletionSettled(StreamId),
    /// Who may do what is as it was asked for. False: it was so already.
    AccessChanged(bool),
    /// The audit stream's events are kept or forgotten.
    AuditNoted,
    /// The settings of a share group were stored or deleted. False if nothing changed.
    ShareGroupStored(bool),
    /// What is agreed or billed is as it was asked for.
    BillingChanged {
        /// False: it was so already.
        changed: bool,
        /// A catalog shows it from this revision on.
        revision: u64,
        /// Of a seal or a credit note: the count in the number of the first one. The others follow it.
        first_number: u64,
    },
    /// The level in force.
    FeatureLevelRaised(u32),
}
