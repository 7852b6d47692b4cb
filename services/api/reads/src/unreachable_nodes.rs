//! Remembers nodes of other regions that failed to respond, so that later requests do not wait for them.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use meridian_types::NodeId;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The longest time for which a node is skipped after a failure.
pub(crate) const MAX_SKIP_DURATION: Duration = Duration::from_secs(45);
/// How long a failure is remembered. This outlasts the cached result of the last search that skipped the node.
const FAILURE_TTL: Duration = Duration::from_secs(60);

struct Failure {
    at: Instant,
    has_responded_since: bool,
}

impl Failure {
    fn skips_node(&self) -> bool {
        !self.has_responded_since && self.at.elapsed() < MAX_SKIP_DURATION
    }
}

/// Nodes of other regions that failed to respond.
#[derive(Default)]
pub struct UnreachableNodes {
    failures: Mutex<HashMap<NodeId, Failure>>,
    /// Nodes that a backup restore found to be down. A task probes each one, and removes it as soon as it responds.
    pub down_during_restore: Mutex<BTreeSet<NodeId>>,
}

impl UnreachableNodes {
    /// Whether the node has failed within `FAILURE_TTL`. A recent search may then lack its events, even if it is back.
    pub fn contains(&self, node: NodeId) -> bool {
        self.recent_failures().contains_key(&node)
    }

    /// Whether queries should omit the node.
    pub(crate) fn is_skipped(&self, node: NodeId) -> bool {
        self.recent_failures().get(&node).is_some_and(Failure::skips_node)
    }

    /// Returns whether the node was not skipped before.
    pub(crate) fn record_failure(&self, node: NodeId) -> bool {
        let failure = Failure { at: Instant::now(), has_responded_since: false };
        self.recent_failures().insert(node, failure).is_none_or(|previous| !previous.skips_node())
    }

    pub(crate) fn record_response(&self, node: NodeId) {
        self.recent_failures().entry(node).and_modify(|failure| failure.has_responded_since = true);
    }

    fn recent_failures(&self) -> MutexGuard<'_, HashMap<NodeId, Failure>> {
        let mut failures = self.failures.lock();
        failures.retain(|_, failure| failure.at.elapsed() < FAILURE_TTL);
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn responding_node_is_queried_again_but_its_failure_is_remembered() {
        let (nodes, node) = (UnreachableNodes::default(), NodeId(1));
        let state = || (nodes.is_skipped(node), nodes.contains(node));
        assert!(nodes.record_failure(node));
        assert!(!nodes.record_failure(node), "one probe is enough");
        assert_eq!(state(), (true, true));
        nodes.record_response(node);
        assert_eq!(state(), (false, true));
        assert!(nodes.record_failure(node));
        assert_eq!(state(), (true, true));
        tokio::time::advance(MAX_SKIP_DURATION).await;
        assert_eq!(state(), (false, true));
        tokio::time::advance(FAILURE_TTL).await;
        assert_eq!(state(), (false, false));
    }
}
