//! Nodes of other regions that did not answer: nobody is to wait for them again at once.

use std::collections::HashMap;
use std::time::Duration;

use meridian_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A node that did not answer is not asked again for so long.
const SHUNNED_FOR: Duration = Duration::from_secs(60);

/// Nodes of other regions that did not answer, and when.
#[derive(Default)]
pub struct SilentNodes(Mutex<HashMap<NodeId, Instant>>);

impl SilentNodes {
    /// One did not answer.
    pub fn add(&self, node: NodeId) {
        self.0.lock().insert(node, Instant::now());
    }

    /// Whether one did not, a moment ago.
    pub fn has(&self, node: NodeId) -> bool {
        let mut silent = self.0.lock();
        silent.retain(|_, since| since.elapsed() < SHUNNED_FOR);
        silent.contains_key(&node)
    }
}
