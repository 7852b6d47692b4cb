//! Tracks the nodes that a client knows and picks the one to call. Time is passed in.
//!
//! A node's index never changes. Configured (seed) endpoints are dialled as given, even if the node advertises another
//! address, because a proxy may be in between. For the same reason a discovered address is used only after a successful
//! probe, and is probed again after each failure.

use std::time::Duration;

use meridian_types::NodeId;
use meridian_wire::v1::GetTopologyResponse;
use tokio::time::Instant;

use crate::backoff::step;

/// The minimum and maximum time for which a failed node is avoided while others are available.
const AVOID: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));
/// The maximum backoff for a discovered address, which may never be reachable from here.
const AVOID_LEARNED: Duration = Duration::from_secs(30);

/// A node's stable index in the client's node table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct NodeIndex(pub(crate) usize);

/// The endpoint and health of one node.
#[derive(Debug)]
struct Known {
    endpoint: String,
    /// The ID that the node behind the endpoint reports.
    id: Option<NodeId>,
    /// Whether the caller configured this endpoint. Only discovered nodes can be removed.
    given: bool,
    gone: bool,
    /// Whether the endpoint is a seed, or has led to its node since its last failure.
    reached: bool,
    /// Whether a probe of the endpoint is running.
    trying: bool,
    /// Whether the region reports the node as dead.
    dead: bool,
    avoid_until: Option<Instant>,
    failures: u32,
}

impl Known {
    fn new(endpoint: String, id: Option<NodeId>) -> Self {
        let given = id.is_none();
        Self {
            endpoint,
            id,
            given,
            gone: false,
            reached: given,
            trying: false,
            dead: false,
            avoid_until: None,
            failures: 0,
        }
    }
}

/// All known nodes, and the one in use.
#[derive(Debug)]
pub(crate) struct Nodes {
    all: Vec<Known>,
    current: NodeIndex,
    /// The cluster UUID that the seed nodes report.
    cluster: String,
}

impl Nodes {
    /// Creates a table from the configured endpoints, of which there must be at least one.
    pub(crate) fn new(given: impl IntoIterator<Item = String>) -> Self {
        let all = given.into_iter().map(|endpoint| Known::new(endpoint, None)).collect();
        Self { all, current: NodeIndex(0), cluster: String::new() }
    }

    /// Returns the nodes that the caller configured.
    pub(crate) fn given(&self) -> impl Iterator<Item = NodeIndex> {
        (0..self.all.len()).map(NodeIndex).filter(|node| self.all[node.0].given)
    }

    /// Returns the nodes that are believed to be reachable from here.
    pub(crate) fn in_reach(&self) -> impl Iterator<Item = NodeIndex> {
        (0..self.all.len()).map(NodeIndex).filter(|node| self.all[node.0].reached && !self.all[node.0].gone)
    }

    /// Whether more than one node is known and not removed.
    pub(crate) fn are_several(&self) -> bool {
        self.all.iter().filter(|node| !node.gone).count() > 1
    }

    pub(crate) fn endpoint(&self, node: NodeIndex) -> &str {
        &self.all[node.0].endpoint
    }

    /// Finds the node with this ID, preferring a seed entry.
    pub(crate) fn of(&self, id: NodeId) -> Option<NodeIndex> {
        let is = |node: &Known| node.id == Some(id) && !node.gone;
        let given = self.all.iter().position(|node| is(node) && node.given);
        given.or_else(|| self.all.iter().position(is)).map(NodeIndex)
    }

    /// Whether a node is verified, present and not in backoff.
    pub(crate) fn is_usable(&self, node: NodeIndex, now: Instant) -> bool {
        let node = &self.all[node.0];
        node.reached && !node.gone && node.avoid_until.is_none_or(|until| now >= until)
    }

    /// Returns the end of a node's backoff.
    pub(crate) fn avoided_until(&self, node: NodeIndex) -> Option<Instant> {
        self.all[node.0].avoid_until
    }

    /// Marks a probe as running and returns true if one is due. The caller must then run it and report the result.
    pub(crate) fn begin_try(&mut self, node: NodeIndex, now: Instant) -> bool {
        let node = &mut self.all[node.0];
        let is_due = !node.reached && !node.trying && node.avoid_until.is_none_or(|until| now >= until);
        node.trying |= is_due;
        is_due
    }

    /// Whether this node's address is being probed.
    pub(crate) fn is_tried(&self, node: NodeIndex) -> bool {
        self.all[node.0].trying
    }

    /// Whether any address is being probed.
    pub(crate) fn is_trying(&self) -> bool {
        self.all.iter().any(|node| node.trying)
    }

    /// Whether a response came from the expected node. A discovered address may lead to another node or even another
    /// cluster.
    pub(crate) fn is_its(&self, node: NodeIndex, topology: &GetTopologyResponse) -> bool {
        let node = &self.all[node.0];
        node.given || (node.id == Some(NodeId(topology.node)) && self.cluster == topology.cluster_uuid)
    }

    /// Returns all nodes that are not removed, with the current one first and unusable ones last.
    pub(crate) fn candidates(&mut self, now: Instant) -> Vec<NodeIndex> {
        let current = self.current(now).0;
        let mut order: Vec<NodeIndex> = (0..self.all.len())
            .map(|step| NodeIndex((current + step) % self.all.len()))
            .filter(|node| !self.all[node.0].gone)
            .collect();
        order.sort_by_key(|node| !self.is_usable(*node, now));
        order
    }

    /// Returns the node for calls that any node can serve. It changes only after a failure.
    pub(crate) fn current(&mut self, now: Instant) -> NodeIndex {
        if !self.is_usable(self.current, now) {
            self.current = self.after(self.current, now).unwrap_or_else(|| self.least_bad());
        }
        self.current
    }

    /// Returns the next usable node after `node`, preferring those not reported dead.
    fn after(&self, node: NodeIndex, now: Instant) -> Option<NodeIndex> {
        let ring = || (1..self.all.len()).map(|step| NodeIndex((node.0 + step) % self.all.len()));
        let alive = ring().find(|next| self.is_usable(*next, now) && !self.all[next.0].dead);
        alive.or_else(|| ring().find(|next| self.is_usable(*next, now)))
    }

    /// Returns the node whose backoff ends first, for when all have failed.
    fn least_bad(&self) -> NodeIndex {
        let left = (0..self.all.len()).filter(|index| self.all[*index].reached && !self.all[*index].gone);
        left.min_by_key(|index| self.all[*index].avoid_until).map_or(self.current, NodeIndex)
    }

    /// Records that a node was unreachable or unresponsive.
    pub(crate) fn failed(&mut self, node: NodeIndex, now: Instant) {
        let node = &mut self.all[node.0];
        let most = if node.given { AVOID.1 } else { AVOID_LEARNED };
        node.avoid_until = Some(now + step(AVOID.0, most, node.failures));
        node.failures = node.failures.saturating_add(1);
        (node.reached, node.trying) = (node.given, false);
    }

    /// Moves on from a node that responded but could not serve the request, if it is still the current one.
    pub(crate) fn unhelpful(&mut self, node: NodeIndex, now: Instant) {
        if self.current == node {
            self.current = self.after(node, now).unwrap_or(node);
        }
    }

    /// Records that a node responded.
    pub(crate) fn worked(&mut self, node: NodeIndex) {
        let node = &mut self.all[node.0];
        (node.avoid_until, node.failures) = (None, 0);
        (node.reached, node.trying) = (true, false);
    }

    /// Applies the topology that `responder` reported. Returns the nodes whose endpoint is new or changed.
    pub(crate) fn learn(&mut self, asked: NodeIndex, topology: &GetTopologyResponse) -> Vec<NodeIndex> {
        self.all[asked.0].id = Some(NodeId(topology.node));
        if self.all[asked.0].given {
            self.cluster.clone_from(&topology.cluster_uuid);
        }
        let rows = || topology.nodes.iter().filter(|row| row.region == topology.region);
        let mut changed = Vec::new();
        for row in rows() {
            let id = NodeId(row.id);
            let same = |node: &Known| is_same(&node.endpoint, &row.endpoint);
            let place =
                self.of(id).or_else(|| self.all.iter().position(|n| n.given && same(n)).map(NodeIndex));
            let place = place.unwrap_or_else(|| {
                self.all.push(Known::new(row.endpoint.clone(), Some(id)));
                changed.push(NodeIndex(self.all.len() - 1));
                NodeIndex(self.all.len() - 1)
            });
            let node = &mut self.all[place.0];
            (node.id, node.dead) = (Some(id), row.live == Some(false));
            if !node.given && !is_same(&node.endpoint, &row.endpoint) {
                node.endpoint.clone_from(&row.endpoint);
                (node.reached, node.avoid_until, node.failures) = (false, None, 0);
                changed.push(place);
            }
        }
        // Retain the nodes of every seed's region, so that a queue worker can return to its own region.
        let is_given = |id: u32| self.all.iter().any(|node| node.given && node.id == Some(NodeId(id)));
        let named = topology.nodes.iter().filter(|row| is_given(row.id)).map(|row| &row.region);
        let regions: Vec<&String> = named.chain([&topology.region]).collect();
        for node in self.all.iter_mut().filter(|node| !node.given) {
            node.gone = !topology
                .nodes
                .iter()
                .any(|row| node.id == Some(NodeId(row.id)) && regions.contains(&&row.region));
        }
        changed
    }
}

fn is_same(a: &str, b: &str) -> bool {
    let bare = |text: &str| {
        let text = text.split_once("://").map_or(text, |(_, rest)| rest);
        text.trim_end_matches('/').to_ascii_lowercase()
    };
    bare(a) == bare(b)
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1;

    use super::*;

    fn topology(node: u32, nodes: &[(u32, &str, &str)]) -> GetTopologyResponse {
        let row = |&(id, region, endpoint): &(u32, &str, &str)| v1::Node {
            id,
            region: region.into(),
            endpoint: endpoint.into(),
            ..v1::Node::default()
        };
        let nodes = nodes.iter().map(row).collect();
        GetTopologyResponse { node, region: "us".into(), nodes, ..GetTopologyResponse::default() }
    }

    #[test]
    fn learns_the_nodes_of_its_own_region() {
        let mut nodes = Nodes::new(["a:1".to_owned()]);
        let us = topology(1, &[(1, "us", "http://A:1/"), (2, "us", "b:1"), (9, "eu", "c:1")]);
        assert_eq!(nodes.learn(NodeIndex(0), &us), [NodeIndex(1)]);
        assert_eq!((nodes.of(NodeId(1)), nodes.of(NodeId(2))), (Some(NodeIndex(0)), Some(NodeIndex(1))));
        assert_eq!(nodes.of(NodeId(9)), None);
        assert!(nodes.learn(NodeIndex(1), &topology(2, &[(1, "us", "a:1"), (2, "us", "b:1")])).is_empty());
        // The node moves to another address and is later removed.
        assert_eq!(nodes.learn(NodeIndex(0), &topology(1, &[(2, "us", "b:2")])), [NodeIndex(1)]);
        assert_eq!(nodes.endpoint(NodeIndex(1)), "b:2");
        nodes.learn(NodeIndex(0), &topology(1, &[(1, "us", "a:1")]));
        assert_eq!(nodes.of(NodeId(2)), None);
        assert!(!nodes.are_several());
    }

    #[test]
    fn keeps_the_nodes_of_each_given_region() {
        let mut nodes = Nodes::new(["a:1", "c:1"].map(str::to_owned));
        let rows = [(1, "us", "a:1"), (2, "us", "b:1"), (9, "eu", "c:1")];
        nodes.learn(NodeIndex(0), &topology(1, &rows));
        nodes.learn(NodeIndex(1), &GetTopologyResponse { region: "eu".into(), ..topology(9, &rows) });
        assert_eq!(nodes.of(NodeId(2)), Some(NodeIndex(2)));
    }

    #[test]
    fn a_given_endpoint_is_dialled_as_it_was_given() {
        let mut nodes = Nodes::new(["proxy:1".to_owned()]);
        assert!(nodes.learn(NodeIndex(0), &topology(1, &[(1, "us", "inside:1")])).is_empty());
        assert_eq!(nodes.of(NodeId(1)), Some(NodeIndex(0)));
        assert_eq!(nodes.endpoint(NodeIndex(0)), "proxy:1");
    }

    #[test]
    fn an_address_that_was_learned_is_used_once_it_has_led_to_its_node() {
        let mut nodes = Nodes::new(["proxy:1".to_owned()]);
        let us = topology(1, &[(1, "us", "inside:1"), (2, "us", "inside:2")]);
        nodes.learn(NodeIndex(0), &us);
        let (mut now, learned) = (Instant::now(), NodeIndex(1));
        assert!(!nodes.is_usable(learned, now));
        nodes.failed(NodeIndex(0), now);
        assert_eq!(nodes.current(now), NodeIndex(0), "better one that failed than one that never worked");
        assert!(nodes.begin_try(learned, now) && nodes.is_trying());
        assert!(!nodes.begin_try(learned, now), "once at a time");
        // Behind a port mapping, the address may belong to another node.
        assert!(nodes.is_its(learned, &GetTopologyResponse { node: 2, ..GetTopologyResponse::default() }));
        for wrong in [
            GetTopologyResponse { node: 1, ..GetTopologyResponse::default() },
            GetTopologyResponse { node: 2, cluster_uuid: "another".into(), ..GetTopologyResponse::default() },
        ] {
            assert!(!nodes.is_its(learned, &wrong));
        }
        for _ in 0..20 {
            nodes.failed(learned, now);
            assert!(!nodes.begin_try(learned, now), "not at once again");
            now = nodes.avoided_until(learned).unwrap();
            assert!(nodes.begin_try(learned, now));
        }
        nodes.worked(learned);
        assert!(nodes.is_usable(learned, now) && !nodes.is_trying());
        nodes.failed(NodeIndex(0), now);
        assert_eq!(nodes.current(now), learned);
        // After a failure or a move, the address is probed again before use.
        nodes.failed(learned, now);
        assert!(!nodes.is_usable(learned, now + AVOID_LEARNED));
        nodes.worked(learned);
        nodes.learn(NodeIndex(0), &topology(1, &[(1, "us", "inside:1"), (2, "us", "inside:3")]));
        assert!(!nodes.is_usable(learned, now) && nodes.begin_try(learned, now));
    }

    #[test]
    fn goes_to_the_next_that_did_not_fail_and_stays_there() {
        let mut nodes = Nodes::new(["a:1", "b:1", "c:1"].map(str::to_owned));
        let mut now = Instant::now();
        assert_eq!(nodes.current(now), NodeIndex(0));
        nodes.failed(NodeIndex(0), now);
        nodes.failed(NodeIndex(1), now);
        assert_eq!(nodes.current(now), NodeIndex(2));
        now += AVOID.1;
        assert_eq!(nodes.current(now), NodeIndex(2), "it works: no reason to go back");
        nodes.failed(NodeIndex(2), now);
        nodes.failed(NodeIndex(0), now);
        nodes.failed(NodeIndex(1), now);
        assert_eq!(nodes.current(now), NodeIndex(2), "all failed; it failed least often");
        nodes.worked(NodeIndex(0));
        assert_eq!(nodes.current(now), NodeIndex(0));
        nodes.unhelpful(NodeIndex(1), now);
        assert_eq!(nodes.current(now), NodeIndex(0), "that one was not in use");
        now += AVOID.1;
        nodes.unhelpful(NodeIndex(0), now);
        assert_eq!(nodes.current(now), NodeIndex(1));
    }

    #[test]
    fn one_node_is_asked_again_and_again() {
        let mut nodes = Nodes::new(["a:1".to_owned()]);
        let now = Instant::now();
        nodes.failed(NodeIndex(0), now);
        nodes.unhelpful(NodeIndex(0), now);
        assert_eq!(nodes.current(now), NodeIndex(0));
        assert_eq!(nodes.candidates(now), [NodeIndex(0)]);
    }

    #[test]
    fn who_is_said_to_be_dead_comes_last() {
        let mut nodes = Nodes::new(["a:1".to_owned()]);
        let mut said = topology(1, &[(1, "us", "a:1"), (2, "us", "b:1"), (3, "us", "c:1")]);
        said.nodes[1].live = Some(false);
        nodes.learn(NodeIndex(0), &said);
        (1..3).for_each(|learned| nodes.worked(NodeIndex(learned)));
        let now = Instant::now();
        nodes.failed(NodeIndex(0), now);
        assert_eq!(nodes.current(now), NodeIndex(2));
        nodes.failed(NodeIndex(2), now);
        assert_eq!(nodes.current(now), NodeIndex(1));
    }
}
