//! Selects the node of another region to which a coordinator request is forwarded. Such nodes send no heartbeats to this
//! one, so only their responses show that they are alive.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A node that has answered no call for this long is avoided. Long polls are shorter.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time from which each node is avoided. It is set when a call starts, because a client can cancel the call.
#[derive(Default)]
pub(crate) struct HomeNodeSelector(Mutex<BTreeMap<NodeId, Instant>>);

impl HomeNodeSelector {
    /// Returns the first node that is not avoided, or else the one that has been avoided for longest.
    pub fn select(&self, nodes: impl Iterator<Item = NodeId>, now: Instant) -> Option<NodeId> {
        let mut avoided_from = self.0.lock();
        let node = nodes.min_by_key(|node| avoided_from.get(node).copied().filter(|time| *time <= now))?;
        let time = avoided_from.entry(node).or_insert(now + SILENCE_TIMEOUT);
        *time = now.max(*time);
        Some(node)
    }

    pub fn record_success(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    pub fn record_failure(&self, node: NodeId, now: Instant) {
        self.0.lock().insert(node, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn avoids_silent_and_failed_nodes_while_another_responds() {
        let (selector, start) = (HomeNodeSelector::default(), Instant::now());
        let time = |seconds: u64| start + Duration::from_secs(seconds);
        let select = |seconds: u64| selector.select((1..=2).map(NodeId), time(seconds)).unwrap().0;
        assert_eq!([select(0), select(1), select(2)], [1, 1, 2]);
        selector.record_success(NodeId(2));
        assert_eq!(select(60), 2);
        selector.record_failure(NodeId(2), time(61));
        assert_eq!([select(62), select(63), select(64)], [1, 2, 1]);
    }
}
