//! Selects the node that a link connects to: a node of the origin or, while none is reachable, a relay in another
//! region that mirrors the same frames.

use std::sync::Arc;

use meridian_types::{NodeId, RegionName};

use crate::status::{LinkState, LinkStatus};

/// A joining region that copies history from a relay switches to the origin once its lag is below this many bytes.
const HISTORY_COPY_DONE_LAG_BYTES: u64 = 8 << 20;

/// A node from which a region's frames can be fetched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceNode {
    /// The node's own region.
    pub region: RegionName,
    pub node: NodeId,
}

/// Returns all currently known nodes of the other regions.
pub type KnownNodes = Arc<dyn Fn() -> Vec<SourceNode> + Send + Sync>;

/// Round-robin selection of a link's source node.
#[derive(Clone)]
pub(crate) struct SourceSelector {
    origin_region: RegionName,
    nodes: KnownNodes,
    next_origin_node_index: usize,
    next_relay_index: usize,
    consecutive_failures: usize,
    /// A relay that is nearer than the origin. A joining region uses it until the history is copied or the relay fails.
    history_copy_source: Option<SourceNode>,
}

impl SourceSelector {
    /// Creates a selector for `region`'s frames. Callers vary `start_index` to spread their nodes over the sources.
    pub fn new(origin_region: RegionName, nodes: KnownNodes, start_index: usize) -> Self {
        Self {
            origin_region,
            nodes,
            next_origin_node_index: start_index,
            next_relay_index: 0,
            consecutive_failures: 0,
            history_copy_source: None,
        }
    }

    /// Returns the nodes from which a joining region could copy history: those of `relays` and of the origin. Returns
    /// none if `relays` is empty, because there is then no choice.
    pub fn history_source_candidates(&self, relays: &[RegionName]) -> Vec<SourceNode> {
        let mut nodes = if relays.is_empty() { Vec::new() } else { (self.nodes)() };
        nodes.retain(|source| self.is_in_origin_region(source) || relays.contains(&source.region));
        nodes
    }

    pub fn copy_history_from(&mut self, source: Option<SourceNode>) {
        self.history_copy_source = source;
    }

    /// Whether the link is copying history from a nearer relay, and so must stay with that relay even if the origin is
    /// reachable.
    pub fn is_copying_history(&self) -> bool {
        self.history_copy_source.is_some()
    }

    /// Stops copying history from the relay once the link has nearly caught up with the relay, or has faulted.
    pub fn record_status(&mut self, status: &LinkStatus) {
        let is_caught_up = status.state == LinkState::Live && status.lag_bytes < HISTORY_COPY_DONE_LAG_BYTES;
        if is_caught_up || status.state == LinkState::Faulted {
            self.history_copy_source = None;
        }
    }

    /// Returns the next node to dial, or `None` if none is known.
    ///
    /// Normally cycles through the origin's nodes. If the connection was lost and every origin node has failed since,
    /// alternates between relays (nodes of other regions) and origin nodes.
    pub fn next_source(&mut self) -> Option<SourceNode> {
        if self.is_copying_history() {
            return self.history_copy_source.clone();
        }
        let (origin_nodes, relays): (Vec<_>, Vec<_>) =
            (self.nodes)().into_iter().partition(|source| self.is_in_origin_region(source));
        let failures_after_origin_attempts = self.consecutive_failures.checked_sub(origin_nodes.len() + 1);
        if !relays.is_empty()
            && (origin_nodes.is_empty()
                || failures_after_origin_attempts.is_some_and(|failures_after_origin_attempts| {
                    failures_after_origin_attempts.is_multiple_of(2)
                }))
        {
            return pick_round_robin(relays, &mut self.next_relay_index);
        }
        pick_round_robin(origin_nodes, &mut self.next_origin_node_index)
    }

    /// Returns the next node of the origin region to connect to directly (without a relay), in round-robin order.
    pub fn next_origin_node(&mut self) -> Option<SourceNode> {
        let origin_nodes =
            (self.nodes)().into_iter().filter(|source| self.is_in_origin_region(source)).collect();
        pick_round_robin(origin_nodes, &mut self.next_origin_node_index)
    }

    /// Records a failed attempt or a lost connection.
    pub fn record_failure(&mut self) {
        self.history_copy_source = None;
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
    }

    /// Makes the next selected source a relay. Called after a trial connection to the origin has delivered nothing.
    pub fn fall_back_to_relay(&mut self) {
        let origin_node_count =
            (self.nodes)().iter().filter(|source| self.is_in_origin_region(source)).count();
        self.consecutive_failures = origin_node_count + 1;
    }

    /// Looks up `node` among the known nodes of `source`'s region.
    pub fn node_in_same_region(&self, source: &SourceNode, node: NodeId) -> Option<SourceNode> {
        (self.nodes)()
            .into_iter()
            .find(|candidate| candidate.region == source.region && candidate.node == node)
    }

    /// Returns the other known nodes of `source`'s region.
    pub fn neighbours_of(&self, source: &SourceNode) -> Vec<SourceNode> {
        (self.nodes)().into_iter().filter(|other| other.region == source.region && other != source).collect()
    }

    /// Returns the number of consecutive failed attempts.
    pub fn consecutive_failures(&self) -> u32 {
        u32::try_from(self.consecutive_failures).unwrap_or(u32::MAX)
    }

    /// Resets the failure count after frames have arrived.
    pub fn record_progress(&mut self) {
        self.consecutive_failures = 0;
    }

    /// Whether `source` is a node of the origin region rather than a relay.
    pub fn is_in_origin_region(&self, source: &SourceNode) -> bool {
        source.region == self.origin_region
    }
}

fn pick_round_robin(sources: Vec<SourceNode>, cursor: &mut usize) -> Option<SourceNode> {
    // Returns `None` without advancing the cursor if there are no sources.
    let index = cursor.checked_rem(sources.len())?;
    *cursor = cursor.wrapping_add(1);
    sources.into_iter().nth(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_source(region: &str, node: u32) -> SourceNode {
        SourceNode { region: RegionName::new(region).unwrap(), node: NodeId(node) }
    }

    fn selector(nodes: Vec<SourceNode>) -> SourceSelector {
        SourceSelector::new(RegionName::new("us").unwrap(), Arc::new(move || nodes.clone()), 0)
    }

    fn pick_and_fail(sources: &mut SourceSelector, attempts: usize) -> Vec<u32> {
        let mut picked_node_ids = Vec::new();
        for _ in 0..attempts {
            picked_node_ids.push(sources.next_source().unwrap().node.0);
            sources.record_failure();
        }
        picked_node_ids
    }

    #[test]
    fn uses_relays_after_all_origin_nodes_fail() {
        let mut source_selector = selector(vec![
            make_source("us", 1),
            make_source("us", 2),
            make_source("eu", 4),
            make_source("ap", 7),
        ]);
        assert_eq!(pick_and_fail(&mut source_selector, 8), [1, 2, 1, 4, 2, 7, 1, 4]);
        source_selector.record_progress();
        assert_eq!(pick_and_fail(&mut source_selector, 2), [2, 1], "from the start again");
        assert!(
            source_selector.is_in_origin_region(&make_source("us", 2))
                && !source_selector.is_in_origin_region(&make_source("eu", 4))
        );
    }

    #[test]
    fn copies_history_from_relay_until_caught_up_or_failed() {
        let mut sources = selector(vec![make_source("us", 1), make_source("eu", 4), make_source("ap", 7)]);
        assert_eq!(sources.history_source_candidates(&[]), []);
        let candidates = sources.history_source_candidates(&[RegionName::new("eu").unwrap()]);
        assert_eq!(candidates, [make_source("us", 1), make_source("eu", 4)]);
        sources.copy_history_from(Some(make_source("eu", 4)));
        assert_eq!(pick_and_fail(&mut sources, 2), [4, 1]);
        sources.copy_history_from(Some(make_source("eu", 4)));
        let live = |lag_bytes| LinkStatus { state: LinkState::Live, lag_bytes, ..LinkStatus::default() };
        for (status, is_copying) in [(LinkStatus::default(), true), (live(1 << 30), true), (live(100), false)]
        {
            sources.record_status(&status);
            assert_eq!(sources.is_copying_history(), is_copying, "{status:?}");
        }
    }

    #[test]
    fn keeps_retrying_origin_without_relays() {
        assert_eq!(pick_and_fail(&mut selector(vec![make_source("us", 1)]), 4), [1, 1, 1, 1]);
    }

    #[test]
    fn picks_relay_after_fallback() {
        let mut sources = selector(vec![make_source("us", 1), make_source("us", 2), make_source("eu", 4)]);
        let _ = sources.next_source();
        sources.record_failure();
        sources.fall_back_to_relay();
        assert_eq!(pick_and_fail(&mut sources, 2), [4, 2]);
    }

    #[test]
    fn finds_node_only_in_same_region() {
        let sources = selector(vec![make_source("us", 1), make_source("us", 2), make_source("eu", 4)]);
        assert_eq!(sources.node_in_same_region(&make_source("us", 1), NodeId(2)), Some(make_source("us", 2)));
        assert_eq!(sources.node_in_same_region(&make_source("us", 1), NodeId(4)), None, "another region's");
        assert_eq!(sources.node_in_same_region(&make_source("us", 1), NodeId(9)), None, "nobody's");
    }

    #[test]
    fn follows_membership_changes() {
        let known_nodes = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let shared_nodes = known_nodes.clone();
        let nodes: KnownNodes = Arc::new(move || shared_nodes.lock().clone());
        let mut sources = SourceSelector::new(RegionName::new("us").unwrap(), nodes, 0);
        assert_eq!((sources.next_source(), sources.next_origin_node()), (None, None));
        *known_nodes.lock() = vec![make_source("eu", 4)];
        assert_eq!((sources.next_source(), sources.next_origin_node()), (Some(make_source("eu", 4)), None));
        *known_nodes.lock() = vec![make_source("us", 1), make_source("us", 3)];
        assert_eq!(pick_and_fail(&mut sources, 2), [1, 3]);
        *known_nodes.lock() = vec![make_source("us", 3)];
        assert_eq!(pick_and_fail(&mut sources, 2), [3, 3]);
    }
}
