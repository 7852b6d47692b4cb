//! The nodes' availability zones, and the rule for spreading replicas and voters over them.
//!
//! Zone names are local to a region, so only nodes of one region may be compared. If no node has a zone, all non-empty
//! sets of nodes are spread equally well, and zones influence no decision.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_types::{NameError, NodeId, ZoneName};
use meridian_wire::v1;

/// A node's report of its `node.zone` setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeZone {
    pub node: NodeId,
    pub zone: Option<ZoneName>,
}

/// The zone of each node that has one. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zones(Arc<BTreeMap<NodeId, ZoneName>>);

/// How unevenly a set of nodes is spread over zones. Lower is better, among sets of equal size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ZoneSkew {
    /// Number of pairs of nodes that share a zone. It is convex, so a set that no single swap improves is optimal.
    shared_pairs: usize,
    has_node_without_zone: bool,
}

impl Zones {
    pub fn of(&self, node: NodeId) -> Option<&ZoneName> {
        self.0.get(&node)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether both nodes are known to be in one zone.
    pub fn are_same(&self, first: NodeId, second: NodeId) -> bool {
        self.of(first).is_some_and(|zone| self.of(second) == Some(zone))
    }

    /// Counts the `members` in the zone of `node`, apart from that node.
    pub fn peer_count(&self, members: &[NodeId], node: NodeId) -> usize {
        members.iter().filter(|member| **member != node && self.are_same(node, **member)).count()
    }

    pub fn skew(&self, members: &[NodeId]) -> ZoneSkew {
        ZoneSkew {
            shared_pairs: members.iter().map(|node| self.peer_count(members, *node)).sum::<usize>() / 2,
            has_node_without_zone: members.iter().any(|node| self.of(*node).is_none()),
        }
    }

    /// Whether `members` are spread at least as well after replacing `from` with `to`.
    pub fn move_keeps_spread(&self, members: &[NodeId], from: NodeId, to: NodeId) -> bool {
        let moved: Vec<NodeId> = members.iter().map(|node| if *node == from { to } else { *node }).collect();
        self.skew(&moved) <= self.skew(members)
    }

    /// Whether `members` would be spread better if `node` replaced one of the members in their largest zone.
    pub fn improves_spread(&self, members: &[NodeId], node: NodeId) -> bool {
        !self.is_spread(members, [node])
    }

    /// Whether `members` are spread as well as `candidates` allow.
    pub fn is_spread(&self, members: &[NodeId], candidates: impl IntoIterator<Item = NodeId>) -> bool {
        let max_peer_count =
            members.iter().map(|member| self.peer_count(members, *member)).max().unwrap_or(0);
        let is_improvement = |node: NodeId| {
            !members.contains(&node)
                && self.of(node).is_some()
                && self.peer_count(members, node) < max_peer_count
        };
        max_peer_count == 0 || !candidates.into_iter().any(is_improvement)
    }

    /// Adds `candidates` to `members` until there are `count`, each time the first that spreads them best.
    pub fn fill(&self, members: &mut Vec<NodeId>, candidates: &[NodeId], count: usize) {
        while members.len() < count {
            let unused = candidates.iter().copied().filter(|node| !members.contains(node));
            let Some(node) = unused.min_by_key(|node| self.peer_count(members, *node)) else { return };
            members.push(node);
        }
    }

    pub fn set(&mut self, NodeZone { node, zone }: NodeZone) {
        let zones = Arc::make_mut(&mut self.0);
        match zone {
            Some(zone) => zones.insert(node, zone),
            None => zones.remove(&node),
        };
    }

    pub(crate) fn remove(&mut self, node: NodeId) {
        self.set(NodeZone { node, zone: None });
    }

    pub(crate) fn to_wire(&self) -> Vec<v1::NodeZone> {
        self.0.iter().map(|(node, zone)| v1::NodeZone { node: node.0, zone: zone.to_string() }).collect()
    }

    pub(crate) fn from_wire(rows: &[v1::NodeZone]) -> Result<Self, NameError> {
        rows.iter().map(|row| ZoneName::new(row.zone.as_str()).map(|zone| (NodeId(row.node), zone))).collect()
    }
}

impl FromIterator<(NodeId, ZoneName)> for Zones {
    fn from_iter<I: IntoIterator<Item = (NodeId, ZoneName)>>(zones: I) -> Self {
        Self(Arc::new(zones.into_iter().collect()))
    }
}

impl From<&NodeZone> for v1::NodeZone {
    fn from(report: &NodeZone) -> Self {
        Self { node: report.node.0, zone: report.zone.clone().map(String::from).unwrap_or_default() }
    }
}

impl TryFrom<v1::NodeZone> for NodeZone {
    type Error = NameError;

    fn try_from(wire: v1::NodeZone) -> Result<Self, NameError> {
        let zone = Some(wire.zone).filter(|zone| !zone.is_empty()).map(ZoneName::new).transpose()?;
        Ok(Self { node: NodeId(wire.node), zone })
    }
}
