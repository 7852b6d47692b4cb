//! Remembers nodes of other regions that failed to respond, so that later requests do not wait for them.

use std::collections::HashMap;
use std::time::Duration;

use meridian_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// An unreachable node is skipped for this long.
const SHUNNED_FOR: Duration = Duration::from_secs(60);

/// Nodes of other regions that failed to respond, with the time of the failure.
#[derive(Default)]
pub struct SilentNodes(Mutex<HashMap<NodeId, Instant>>);

impl SilentNodes {
    /// Marks a node as unreachable.
    pub fn add(&self, node: NodeId) {
        self.0.lock().insert(node, Instant::now());
    }

    /// Whether the node failed to respond within the last `RETRY_BACKOFF`.
    pub fn has(&self, node: NodeId) -> bool {
        let mut silent = self.0.lock();
        silent.retain(|_, since| since.elapsed() < SHUNNED_FOR);
        silent.contains_key(&node)
    }
}
