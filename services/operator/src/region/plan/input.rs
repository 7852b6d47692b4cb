//! Defines the region planner's input: the spec, the operator's saved state, and the observed state of the region. Also
//! has helper queries that the planner's stages share.

use std::collections::BTreeSet;

use crate::region::crd::{NodeRecord, NodeState, RegionSpec};
use crate::region::observation::{CatalogRegion, PodView, RegionObservation};
use crate::region::state::RegionState;

#[derive(Clone, Copy)]
pub struct PlannerInput<'a> {
    pub spec: &'a RegionSpec,
    pub state: &'a RegionState,
    pub observation: &'a RegionObservation,
}

impl<'a> PlannerInput<'a> {
    /// Returns this region's row in the catalog.
    pub fn own_region(self) -> Option<&'a CatalogRegion> {
        self.observation.catalog.as_ref()?.regions.get(&self.state.region_name)
    }

    /// Whether the catalog lists the node with its recorded disk. `None` if no node responded.
    pub fn is_registered(self, node: &NodeRecord) -> Option<bool> {
        let row = self.observation.catalog.as_ref()?.nodes.get(&node.id);
        Some(row.is_some_and(|row| Some(&row.disk_uuid) == node.disk.as_ref()))
    }

    /// Whether the disk that the node formatted is gone, or was exchanged for another.
    pub fn has_lost_disk(self, node: &NodeRecord) -> bool {
        let Some(disk) = &node.disk else { return false };
        let pod = self.observation.pods.get(&node.id);
        let has_other_disk =
            pod.and_then(|pod| pod.disk_uuid.as_ref()).is_some_and(|reported| reported != disk);
        let claim = self.observation.volume_claims.get(&node.id);
        let is_claim_gone =
            claim.is_none_or(|claim| claim.is_lost || (claim.is_terminating && pod.is_none()));
        has_other_disk || (is_claim_gone && !pod.is_some_and(|pod| pod.is_ready))
    }

    /// Whether the node's volume claim would not survive a restart of its pod.
    pub fn would_lose_disk_on_restart(self, node: u32) -> bool {
        self.observation.volume_claims.get(&node).is_none_or(|claim| claim.is_terminating || claim.is_lost)
    }

    /// Returns the first member that is not healthy, apart from `except`.
    pub fn unhealthy_member(self, except: Option<u32>) -> Option<u32> {
        let mut ids = self.state.nodes_in_state(NodeState::Member).map(|node| node.id);
        ids.find(|id| Some(*id) != except && !self.observation.is_node_healthy(*id))
    }

    /// Returns an active node whose pod has a problem or is overdue, and the cause. Running nodes come last, because
    /// they may be waiting for the others.
    pub fn failing_node(self, is_relevant: impl Fn(&PodView) -> bool) -> Option<(u32, &'a str)> {
        let failures = self.state.active_nodes().filter_map(|node| {
            let pod = self.observation.pods.get(&node.id).filter(|pod| is_relevant(pod))?;
            let problem = pod.startup_problem.as_deref().filter(|_| !pod.is_terminating);
            let rank = (problem.is_none(), pod.is_running && !pod.is_terminating);
            Some((rank, node.id, problem.or(pod.progress_deadline_problem.as_deref())?))
        });
        failures.min().map(|(_, id, cause)| (id, cause))
    }

    /// Whether no node is being added or removed.
    pub fn has_stable_membership(self) -> bool {
        self.state.nodes.iter().all(|node| node.state == NodeState::Member)
    }

    /// Returns the zone that the node is pinned to, or else the one that its pod was scheduled in.
    pub fn zone_of(self, node: u32) -> Option<&'a String> {
        let pinned = self.state.node(node)?.zone.as_ref();
        pinned.or_else(|| self.observation.pods.get(&node)?.scheduled_zone.as_ref())
    }

    /// Returns the number of active nodes in `zone`.
    pub fn node_count_in_zone(self, zone: Option<&String>) -> usize {
        self.state.active_nodes().filter(|node| self.zone_of(node.id) == zone).count()
    }
}

/// Whether `predicate` holds for more than half of `members`.
pub fn holds_for_majority(members: &BTreeSet<u32>, predicate: impl Fn(u32) -> bool) -> bool {
    members.iter().filter(|member| predicate(**member)).count() * 2 > members.len()
}

/// Formats IDs as `1, 2, 3`.
pub fn format_node_ids(ids: impl IntoIterator<Item = u32>) -> String {
    ids.into_iter().map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
}
