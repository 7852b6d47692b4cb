//! Remembers nodes of other regions that failed to respond, so that later requests do not wait for them.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use meridian_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// An unreachable node is skipped for this long.
const UNREACHABLE_NODE_SKIP_DURATION: Duration = Duration::from_secs(60);

/// Nodes of other regions that failed to respond, with the time of the failure.
#[derive(Default)]
pub struct UnreachableNodes {
    failed_at: Mutex<HashMap<NodeId, Instant>>,
    /// Nodes that a backup restore found to be down. A task probes each one, and removes it as soon as it responds.
    pub down_during_restore: Mutex<BTreeSet<NodeId>>,
}

impl UnreachableNodes {
    /// Marks a node as unreachable.
    pub fn add(&self, node: NodeId) {
        self.failed_at.lock().insert(node, Instant::now());
    }

    /// Whether the node failed to respond within the last `UNREACHABLE_NODE_SKIP_DURATION`.
    pub fn contains(&self, node: NodeId) -> bool {
        let mut nodes = self.failed_at.lock();
        nodes.retain(|_, failed_at| failed_at.elapsed() < UNREACHABLE_NODE_SKIP_DURATION);
        nodes.contains_key(&node)
    }
}
