//! The balancer's report to operators.

use std::fmt;

use meridian_types::{NodeId, ShardId};

/// The outcome of the balancer's last round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BalanceStatus {
    /// Why some or all moves are held back.
    pub wait_reason: Option<WaitReason>,
    pub nodes: Vec<NodeLoad>,
    pub moves: Vec<BalanceMove>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLoad {
    pub node: NodeId,
    pub leader_count: u32,
    pub replica_count: u32,
    /// The node's load as a percentage of the mean. A shard counts twice on its leader.
    pub load_percent: u32,
    pub write_bytes_per_second: u64,
    pub used_bytes: u64,
    pub free_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveKind {
    Leader,
    Replica,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BalanceMove {
    pub kind: MoveKind,
    pub shard: ShardId,
    pub from: NodeId,
    pub to: NodeId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason {
    UpgradeNotFinalised,
    /// A new shard leader needs the catalog for some of its work.
    CatalogUnavailable,
    Restoring,
    Paused,
    NodeUnreachable(NodeId),
    NodeStopping(NodeId),
    NodeDraining(NodeId),
    NoLoadReport(NodeId),
    Settling,
    Repairing,
    CoolingDown,
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UpgradeNotFinalised => {
                f.write_str("the upgrade is not finalised; run `meridian upgrade finalize`")
            }
            Self::CatalogUnavailable => f.write_str("the catalog has no reachable leader"),
            Self::Restoring => f.write_str("a restore is in progress"),
            Self::Paused => f.write_str("balancing was paused"),
            Self::NodeUnreachable(node) => write!(f, "node {node} is unreachable"),
            Self::NodeStopping(node) => write!(f, "node {node} is stopping"),
            Self::NodeDraining(node) => write!(f, "node {node} is draining"),
            Self::NoLoadReport(node) => write!(f, "node {node} has not reported its load"),
            Self::Settling => f.write_str("the region's nodes or replicas changed less than a minute ago"),
            Self::Repairing => f.write_str("a repair or a manual move is in progress"),
            Self::CoolingDown => f.write_str("the remaining moves would reverse or repeat recent ones"),
        }
    }
}
