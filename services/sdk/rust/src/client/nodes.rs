//! Tracks the nodes that a client knows and picks the node to call. The caller supplies the current time.
//!
//! A node's index never changes. A proxy may sit between the client and a node, so the address that a node advertises
//! may be unreachable. Configured (seed) endpoints are therefore dialled as given. A discovered address is used only
//! after a successful probe, and is probed again after each failure.

use std::time::Duration;

use meridian_types::NodeId;
use meridian_wire::backoff::exponential_delay;
use meridian_wire::v1::GetTopologyResponse;
use tokio::time::Instant;

/// The minimum and maximum time for which a failed node is avoided while others are available.
const MIN_AND_MAX_NODE_BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));
/// The maximum backoff for a discovered address, which may never be reachable from here.
const MAX_DISCOVERED_NODE_BACKOFF: Duration = Duration::from_secs(30);

/// A node's stable index in the client's node table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct NodeIndex(pub(crate) usize);

/// The endpoint and health of one node.
#[derive(Debug)]
struct NodeEntry {
    endpoint: String,
    /// The ID that the node behind the endpoint reports.
    id: Option<NodeId>,
    /// Whether the caller configured this endpoint (a seed). Unlike a discovered node, a seed is never removed.
    is_seed: bool,
    is_removed: bool,
    /// Whether the endpoint is a seed, or has been confirmed to reach the expected node since its last failure.
    is_address_verified: bool,
    /// Whether a probe of the endpoint is running.
    is_address_probe_running: bool,
    /// Whether the region reports the node as dead.
    is_dead: bool,
    avoid_until: Option<Instant>,
    consecutive_failures: u32,
}

impl NodeEntry {
    fn new(endpoint: String, id: Option<NodeId>) -> Self {
        let is_seed = id.is_none();
        Self {
            endpoint,
            id,
            is_seed,
            is_removed: false,
            is_address_verified: is_seed,
            is_address_probe_running: false,
            is_dead: false,
            avoid_until: None,
            consecutive_failures: 0,
        }
    }
}

/// All known nodes, and the one in use.
#[derive(Debug)]
pub(crate) struct NodeTable {
    entries: Vec<NodeEntry>,
    current_node: NodeIndex,
    /// The cluster UUID that the seed nodes report.
    cluster_uuid: String,
}

impl NodeTable {
    /// Creates a table from the configured endpoints, of which there must be at least one.
    pub(crate) fn new(seed_endpoints: impl IntoIterator<Item = String>) -> Self {
        let entries = seed_endpoints.into_iter().map(|endpoint| NodeEntry::new(endpoint, None)).collect();
        Self { entries, current_node: NodeIndex(0), cluster_uuid: String::new() }
    }

    /// Returns the nodes that the caller configured.
    pub(crate) fn seeds(&self) -> impl Iterator<Item = NodeIndex> {
        (0..self.entries.len()).map(NodeIndex).filter(|node| self.entries[node.0].is_seed)
    }

    /// Returns the nodes that are believed to be reachable from here.
    pub(crate) fn reachable_nodes(&self) -> impl Iterator<Item = NodeIndex> {
        (0..self.entries.len())
            .map(NodeIndex)
            .filter(|node| self.entries[node.0].is_address_verified && !self.entries[node.0].is_removed)
    }

    /// Whether more than one node is known and not removed.
    pub(crate) fn has_several_nodes(&self) -> bool {
        self.entries.iter().filter(|node| !node.is_removed).count() > 1
    }

    pub(crate) fn endpoint(&self, node: NodeIndex) -> &str {
        &self.entries[node.0].endpoint
    }

    /// Finds the node with this ID. If several entries have the ID, prefers an endpoint that the caller configured (a
    /// seed).
    pub(crate) fn index_of(&self, id: NodeId) -> Option<NodeIndex> {
        let has_id = |node: &NodeEntry| node.id == Some(id) && !node.is_removed;
        let seed = self.entries.iter().position(|node| has_id(node) && node.is_seed);
        seed.or_else(|| self.entries.iter().position(has_id)).map(NodeIndex)
    }

    /// Whether calls may be sent to a node: its endpoint is configured or confirmed to reach the node, the node has not
    /// been removed, and its backoff has ended.
    pub(crate) fn is_usable(&self, node: NodeIndex, now: Instant) -> bool {
        let node = &self.entries[node.0];
        node.is_address_verified && !node.is_removed && node.avoid_until.is_none_or(|until| now >= until)
    }

    /// Returns the end of a node's backoff.
    pub(crate) fn avoided_until(&self, node: NodeIndex) -> Option<Instant> {
        self.entries[node.0].avoid_until
    }

    /// If the node's address is due to be probed, marks the probe as running and returns true. The caller must then run
    /// the probe and report the result.
    pub(crate) fn begin_address_probe_if_due(&mut self, node: NodeIndex, now: Instant) -> bool {
        let node = &mut self.entries[node.0];
        let is_probe_due = !node.is_address_verified
            && !node.is_address_probe_running
            && node.avoid_until.is_none_or(|until| now >= until);
        node.is_address_probe_running |= is_probe_due;
        is_probe_due
    }

    /// Whether this node's address is being probed.
    pub(crate) fn is_address_being_probed(&self, node: NodeIndex) -> bool {
        self.entries[node.0].is_address_probe_running
    }

    /// Whether any address is being probed.
    pub(crate) fn has_active_address_probe(&self) -> bool {
        self.entries.iter().any(|node| node.is_address_probe_running)
    }

    /// Whether a response came from the expected node. A discovered address may lead to another node or even another
    /// cluster.
    pub(crate) fn is_from_expected_node(&self, node: NodeIndex, topology: &GetTopologyResponse) -> bool {
        let node = &self.entries[node.0];
        node.is_seed || (node.id == Some(NodeId(topology.node)) && self.cluster_uuid == topology.cluster_uuid)
    }

    /// Returns all nodes that are not removed, with the current one first and unusable ones last.
    pub(crate) fn nodes_by_preference(&mut self, now: Instant) -> Vec<NodeIndex> {
        let current_index = self.current_node(now).0;
        let mut ordered_nodes: Vec<NodeIndex> = (0..self.entries.len())
            .map(|step| NodeIndex((current_index + step) % self.entries.len()))
            .filter(|node| !self.entries[node.0].is_removed)
            .collect();
        ordered_nodes.sort_by_key(|node| !self.is_usable(*node, now));
        ordered_nodes
    }

    /// Returns the node to use for calls that any node can serve. The choice changes only after a failure.
    pub(crate) fn current_node(&mut self, now: Instant) -> NodeIndex {
        if !self.is_usable(self.current_node, now) {
            self.current_node =
                self.next_usable_node(self.current_node, now).unwrap_or_else(|| self.earliest_retry_node());
        }
        self.current_node
    }

    /// Returns the next usable node after `node`, preferring those not reported dead.
    fn next_usable_node(&self, node: NodeIndex, now: Instant) -> Option<NodeIndex> {
        let following_nodes =
            || (1..self.entries.len()).map(|step| NodeIndex((node.0 + step) % self.entries.len()));
        let live_node = following_nodes()
            .find(|candidate| self.is_usable(*candidate, now) && !self.entries[candidate.0].is_dead);
        live_node.or_else(|| following_nodes().find(|candidate| self.is_usable(*candidate, now)))
    }

    /// Returns the node whose backoff ends first, for when all have failed.
    fn earliest_retry_node(&self) -> NodeIndex {
        let verified_indexes = (0..self.entries.len())
            .filter(|index| self.entries[*index].is_address_verified && !self.entries[*index].is_removed);
        verified_indexes
            .min_by_key(|index| self.entries[*index].avoid_until)
            .map_or(self.current_node, NodeIndex)
    }

    /// Records that a node was unreachable or unresponsive.
    pub(crate) fn mark_failed(&mut self, node: NodeIndex, now: Instant) {
        let node = &mut self.entries[node.0];
        let max_backoff = if node.is_seed { MIN_AND_MAX_NODE_BACKOFF.1 } else { MAX_DISCOVERED_NODE_BACKOFF };
        node.avoid_until =
            Some(now + exponential_delay(MIN_AND_MAX_NODE_BACKOFF.0, max_backoff, node.consecutive_failures));
        node.consecutive_failures = node.consecutive_failures.saturating_add(1);
        (node.is_address_verified, node.is_address_probe_running) = (node.is_seed, false);
    }

    /// Switches to the next usable node after `node` responded but could not serve a request. Does nothing if `node` is
    /// no longer the current node.
    pub(crate) fn switch_away_if_current(&mut self, node: NodeIndex, now: Instant) {
        if self.current_node == node {
            self.current_node = self.next_usable_node(node, now).unwrap_or(node);
        }
    }

    /// Records that a node responded.
    pub(crate) fn mark_healthy(&mut self, node: NodeIndex) {
        let node = &mut self.entries[node.0];
        (node.avoid_until, node.consecutive_failures) = (None, 0);
        (node.is_address_verified, node.is_address_probe_running) = (true, false);
    }

    /// Applies the topology that `responder` reported. Returns the nodes whose endpoint is new or changed.
    pub(crate) fn apply_topology(
        &mut self,
        responder: NodeIndex,
        topology: &GetTopologyResponse,
    ) -> Vec<NodeIndex> {
        self.entries[responder.0].id = Some(NodeId(topology.node));
        if self.entries[responder.0].is_seed {
            self.cluster_uuid.clone_from(&topology.cluster_uuid);
        }
        let region_nodes =
            || topology.nodes.iter().filter(|reported_node| reported_node.region == topology.region);
        // The nodes of an isolated zone report all others as dead. Believing them would keep every retry in that zone.
        let sees_majority =
            2 * region_nodes().filter(|node| node.live == Some(false)).count() < region_nodes().count();
        let mut changed_nodes = Vec::new();
        for reported_node in region_nodes() {
            let id = NodeId(reported_node.id);
            let has_endpoint = |node: &NodeEntry| is_same_endpoint(&node.endpoint, &reported_node.endpoint);
            let node_index = self
                .index_of(id)
                .or_else(|| self.entries.iter().position(|n| n.is_seed && has_endpoint(n)).map(NodeIndex));
            let node_index = node_index.unwrap_or_else(|| {
                self.entries.push(NodeEntry::new(reported_node.endpoint.clone(), Some(id)));
                changed_nodes.push(NodeIndex(self.entries.len() - 1));
                NodeIndex(self.entries.len() - 1)
            });
            let node = &mut self.entries[node_index.0];
            (node.id, node.is_dead) = (Some(id), sees_majority && reported_node.live == Some(false));
            if !node.is_seed && !is_same_endpoint(&node.endpoint, &reported_node.endpoint) {
                node.endpoint.clone_from(&reported_node.endpoint);
                (node.is_address_verified, node.avoid_until, node.consecutive_failures) = (false, None, 0);
                changed_nodes.push(node_index);
            }
        }
        // Keep the nodes of every region that has a seed endpoint, so that a queue worker can return to its own
        // region.
        let is_seed_node =
            |id: u32| self.entries.iter().any(|node| node.is_seed && node.id == Some(NodeId(id)));
        let seed_regions = topology
            .nodes
            .iter()
            .filter(|reported_node| is_seed_node(reported_node.id))
            .map(|reported_node| &reported_node.region);
        let regions: Vec<&String> = seed_regions.chain([&topology.region]).collect();
        for node in self.entries.iter_mut().filter(|node| !node.is_seed) {
            node.is_removed = !topology.nodes.iter().any(|reported_node| {
                node.id == Some(NodeId(reported_node.id)) && regions.contains(&&reported_node.region)
            });
        }
        changed_nodes
    }
}

pub(crate) fn is_same_endpoint(a: &str, b: &str) -> bool {
    let normalise_endpoint = |endpoint: &str| {
        let endpoint = endpoint.split_once("://").map_or(endpoint, |(_, authority)| authority);
        endpoint.trim_end_matches('/').to_ascii_lowercase()
    };
    normalise_endpoint(a) == normalise_endpoint(b)
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1;

    use super::*;

    fn topology(node: u32, nodes: &[(u32, &str, &str)]) -> GetTopologyResponse {
        let to_wire_node = |&(id, region, endpoint): &(u32, &str, &str)| v1::Node {
            id,
            region: region.into(),
            endpoint: endpoint.into(),
            ..v1::Node::default()
        };
        let nodes = nodes.iter().map(to_wire_node).collect();
        GetTopologyResponse { node, region: "us".into(), nodes, ..GetTopologyResponse::default() }
    }

    #[test]
    fn discovers_nodes_of_own_region_only() {
        let mut nodes = NodeTable::new(["a:1".to_owned()]);
        let us_topology = topology(1, &[(1, "us", "http://A:1/"), (2, "us", "b:1"), (9, "eu", "c:1")]);
        assert_eq!(nodes.apply_topology(NodeIndex(0), &us_topology), [NodeIndex(1)]);
        assert_eq!(
            (nodes.index_of(NodeId(1)), nodes.index_of(NodeId(2))),
            (Some(NodeIndex(0)), Some(NodeIndex(1)))
        );
        assert_eq!(nodes.index_of(NodeId(9)), None);
        assert!(
            nodes
                .apply_topology(NodeIndex(1), &topology(2, &[(1, "us", "a:1"), (2, "us", "b:1")]))
                .is_empty()
        );
        // The node moves to another address and is later removed.
        assert_eq!(nodes.apply_topology(NodeIndex(0), &topology(1, &[(2, "us", "b:2")])), [NodeIndex(1)]);
        assert_eq!(nodes.endpoint(NodeIndex(1)), "b:2");
        nodes.apply_topology(NodeIndex(0), &topology(1, &[(1, "us", "a:1")]));
        assert_eq!(nodes.index_of(NodeId(2)), None);
        assert!(!nodes.has_several_nodes());
    }

    #[test]
    fn retries_skip_dead_nodes_unless_a_minority_reports_them() {
        let rows = [(1, "us", "a:1"), (2, "us", "b:1"), (3, "us", "c:1"), (4, "us", "d:1")];
        for (dead, expected) in [(3..4, [1, 3, 0]), (3..5, [1, 2, 3])] {
            let (mut nodes, mut report) =
                (NodeTable::new(rows.map(|row| row.2.to_owned())), topology(1, &rows));
            report.nodes.iter_mut().for_each(|node| node.live = Some(!dead.contains(&node.id)));
            nodes.apply_topology(NodeIndex(0), &report);
            for index in expected {
                nodes.switch_away_if_current(nodes.current_node, Instant::now());
                assert_eq!(nodes.current_node, NodeIndex(index), "{dead:?}");
            }
        }
    }

    #[test]
    fn retains_nodes_of_each_seed_region() {
        let mut nodes = NodeTable::new(["a:1", "c:1"].map(str::to_owned));
        let rows = [(1, "us", "a:1"), (2, "us", "b:1"), (9, "eu", "c:1")];
        nodes.apply_topology(NodeIndex(0), &topology(1, &rows));
        nodes
            .apply_topology(NodeIndex(1), &GetTopologyResponse { region: "eu".into(), ..topology(9, &rows) });
        assert_eq!(nodes.index_of(NodeId(2)), Some(NodeIndex(2)));
    }

    #[test]
    fn seed_endpoint_is_not_replaced_by_advertised_address() {
        let mut nodes = NodeTable::new(["proxy:1".to_owned()]);
        assert!(nodes.apply_topology(NodeIndex(0), &topology(1, &[(1, "us", "inside:1")])).is_empty());
        assert_eq!(nodes.index_of(NodeId(1)), Some(NodeIndex(0)));
        assert_eq!(nodes.endpoint(NodeIndex(0)), "proxy:1");
    }

    #[test]
    fn uses_discovered_address_only_after_successful_probe() {
        let mut nodes = NodeTable::new(["proxy:1".to_owned()]);
        let us_topology = topology(1, &[(1, "us", "inside:1"), (2, "us", "inside:2")]);
        nodes.apply_topology(NodeIndex(0), &us_topology);
        let (mut now, discovered_node) = (Instant::now(), NodeIndex(1));
        assert!(!nodes.is_usable(discovered_node, now));
        nodes.mark_failed(NodeIndex(0), now);
        assert_eq!(
            nodes.current_node(now),
            NodeIndex(0),
            "better one that failed than one that never worked"
        );
        assert!(nodes.begin_address_probe_if_due(discovered_node, now) && nodes.has_active_address_probe());
        assert!(!nodes.begin_address_probe_if_due(discovered_node, now), "once at a time");
        // Check the identity of the node that answers, because port mapping can send a discovered address to a
        // different node.
        assert!(nodes.is_from_expected_node(
            discovered_node,
            &GetTopologyResponse { node: 2, ..GetTopologyResponse::default() }
        ));
        for wrong_identity in [
            GetTopologyResponse { node: 1, ..GetTopologyResponse::default() },
            GetTopologyResponse { node: 2, cluster_uuid: "another".into(), ..GetTopologyResponse::default() },
        ] {
            assert!(!nodes.is_from_expected_node(discovered_node, &wrong_identity));
        }
        for _ in 0..20 {
            nodes.mark_failed(discovered_node, now);
            assert!(!nodes.begin_address_probe_if_due(discovered_node, now), "not at once again");
            now = nodes.avoided_until(discovered_node).unwrap();
            assert!(nodes.begin_address_probe_if_due(discovered_node, now));
        }
        nodes.mark_healthy(discovered_node);
        assert!(nodes.is_usable(discovered_node, now) && !nodes.has_active_address_probe());
        nodes.mark_failed(NodeIndex(0), now);
        assert_eq!(nodes.current_node(now), discovered_node);
        // After a node fails or its address changes, the node is probed again before it is used.
        nodes.mark_failed(discovered_node, now);
        assert!(!nodes.is_usable(discovered_node, now + MAX_DISCOVERED_NODE_BACKOFF));
        nodes.mark_healthy(discovered_node);
        nodes.apply_topology(NodeIndex(0), &topology(1, &[(1, "us", "inside:1"), (2, "us", "inside:3")]));
        assert!(
            !nodes.is_usable(discovered_node, now) && nodes.begin_address_probe_if_due(discovered_node, now)
        );
    }

    #[test]
    fn fails_over_to_next_healthy_node_without_failing_back() {
        let mut nodes = NodeTable::new(["a:1", "b:1", "c:1"].map(str::to_owned));
        let mut now = Instant::now();
        assert_eq!(nodes.current_node(now), NodeIndex(0));
        nodes.mark_failed(NodeIndex(0), now);
        nodes.mark_failed(NodeIndex(1), now);
        assert_eq!(nodes.current_node(now), NodeIndex(2));
        now += MIN_AND_MAX_NODE_BACKOFF.1;
        assert_eq!(nodes.current_node(now), NodeIndex(2), "it works: no reason to go back");
        nodes.mark_failed(NodeIndex(2), now);
        nodes.mark_failed(NodeIndex(0), now);
        nodes.mark_failed(NodeIndex(1), now);
        assert_eq!(nodes.current_node(now), NodeIndex(2), "all failed; it failed least often");
        nodes.mark_healthy(NodeIndex(0));
        assert_eq!(nodes.current_node(now), NodeIndex(0));
        nodes.switch_away_if_current(NodeIndex(1), now);
        assert_eq!(nodes.current_node(now), NodeIndex(0), "that one was not in use");
        now += MIN_AND_MAX_NODE_BACKOFF.1;
        nodes.switch_away_if_current(NodeIndex(0), now);
        assert_eq!(nodes.current_node(now), NodeIndex(1));
    }

    #[test]
    fn keeps_using_only_node_after_failure() {
        let mut nodes = NodeTable::new(["a:1".to_owned()]);
        let now = Instant::now();
        nodes.mark_failed(NodeIndex(0), now);
        nodes.switch_away_if_current(NodeIndex(0), now);
        assert_eq!(nodes.current_node(now), NodeIndex(0));
        assert_eq!(nodes.nodes_by_preference(now), [NodeIndex(0)]);
    }

    #[test]
    fn tries_reportedly_dead_node_last() {
        let mut nodes = NodeTable::new(["a:1".to_owned()]);
        let mut response = topology(1, &[(1, "us", "a:1"), (2, "us", "b:1"), (3, "us", "c:1")]);
        response.nodes[1].live = Some(false);
        nodes.apply_topology(NodeIndex(0), &response);
        (1..3).for_each(|discovered_node| nodes.mark_healthy(NodeIndex(discovered_node)));
        let now = Instant::now();
        nodes.mark_failed(NodeIndex(0), now);
        assert_eq!(nodes.current_node(now), NodeIndex(2));
        nodes.mark_failed(NodeIndex(2), now);
        assert_eq!(nodes.current_node(now), NodeIndex(1));
    }
}
