//! Keeps unresponsive nodes from delaying statistics queries. A node that was slow and then failed is skipped until a
//! health probe succeeds.

use std::collections::HashMap;
use std::time::Duration;

use meridian_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long queries skip a node after its last slow failure.
const SLOW_NODE_SKIP_DURATION: Duration = Duration::from_secs(60);

struct SlowNode {
    failed_at: Instant,
    has_health_probe_started: bool,
}

#[derive(Default)]
pub struct SlowNodes(Mutex<HashMap<NodeId, SlowNode>>);

impl SlowNodes {
    /// Returns `None` if `node` is not marked as slow. Otherwise, returns whether the caller must start a health probe.
    pub fn try_start_health_probe(&self, node: NodeId) -> Option<bool> {
        let mut slow_nodes = self.0.lock();
        slow_nodes.retain(|_, slow_node| slow_node.failed_at.elapsed() < SLOW_NODE_SKIP_DURATION);
        slow_nodes
            .get_mut(&node)
            .map(|slow_node| !std::mem::replace(&mut slow_node.has_health_probe_started, true))
    }

    /// Records the result of a query or probe.
    pub fn record(&self, node: NodeId, is_slow_failure: bool) {
        if is_slow_failure {
            self.0
                .lock()
                .insert(node, SlowNode { failed_at: Instant::now(), has_health_probe_started: false });
        } else {
            self.0.lock().remove(&node);
        }
    }
}
