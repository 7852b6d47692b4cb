//! Applies the placement commands that bootstrap a region and that add, drain and remove its nodes.

use std::collections::BTreeSet;

use meridian_types::{Boot, NodeId, counted, there_are};

use super::apply::node_not_found_error;
use super::command::{BootstrapPlacement, JoinRequest};
use super::reply::{
    ChangeOutcome, PlacementError, PlacementErrorCode as Code, malformed_error, placement_error,
};
use super::rows::{NodeRow, NodeState, RegionInfo};
use super::state::Placement;

/// Length limit of a node address: enough for a scheme, a DNS name and a port.
const MAX_ADDRESS_BYTES: usize = 300;

impl Placement {
    pub(super) fn bootstrap(&mut self, request: BootstrapPlacement) -> ChangeOutcome {
        if let Some(info) = self.region_info {
            return Err(placement_error(
                Code::AlreadyFounded,
                format!(
                    "region {} of cluster {} is already bootstrapped; join it instead",
                    info.region, info.cluster
                ),
            ));
        }
        if request.cluster.0.is_nil() || request.replication_factor == 0 || request.nodes.is_empty() {
            return Err(malformed_error(
                "bootstrapping a region needs a cluster UUID, a replication factor of at least 1, and a node",
            ));
        }
        let mut seen_ids = BTreeSet::new();
        let mut seen_disks = BTreeSet::new();
        for node in &request.nodes {
            check_join_request(node)?;
            if !seen_ids.insert(node.node) || !seen_disks.insert(node.disk) {
                return Err(malformed_error(format!("node {} or its disk is listed twice", node.node)));
            }
        }
        let BootstrapPlacement { cluster, region, replication_factor, nodes } = request;
        self.region_info = Some(RegionInfo { cluster, region, replication_factor });
        self.nodes = nodes
            .into_iter()
            .map(|join| (join.node, node_row_from_join_request(join, NodeState::Active)))
            .collect();
        Ok(())
    }

    pub(super) fn join(&mut self, join: JoinRequest) -> ChangeOutcome {
        check_join_request(&join)?;
        if self.removed_nodes.contains(&join.node) {
            return Err(placement_error(
                Code::UsedId,
                format!(
                    "node {} was permanently removed; choose a new node id, and format an empty \
                     directory with `meridian format`",
                    join.node
                ),
            ));
        }
        if self.removed_disks.contains(&join.disk) {
            return Err(placement_error(
                Code::UsedDisk,
                format!(
                    "disk {} belongs to a node that was permanently removed; format an empty directory \
                     with `meridian format`",
                    join.disk
                ),
            ));
        }
        if let Some((other_node, _)) =
            self.nodes().find(|(id, row)| row.disk == join.disk && *id != join.node)
        {
            return Err(placement_error(
                Code::UsedDisk,
                format!("disk {} belongs to node {other_node}; start the node with that id", join.disk),
            ));
        }
        let node_state = match self.nodes.get(&join.node) {
            Some(existing) if existing.disk != join.disk => {
                return Err(placement_error(
                    Code::UsedId,
                    format!(
                        "node {} is registered with disk {}, not {}: a node that lost its disk must \
                         rejoin as a new node; give it a new id",
                        join.node, existing.disk, join.disk
                    ),
                ));
            }
            Some(existing) => existing.state,
            None => NodeState::Active,
        };
        let last_boot = self.nodes.get(&join.node).map_or(Boot(0), |existing| existing.last_boot);
        self.nodes.insert(join.node, NodeRow { last_boot, ..node_row_from_join_request(join, node_state) });
        Ok(())
    }

    pub(super) fn drain(&mut self, node: NodeId) -> ChangeOutcome {
        if self.require_node(node)?.state == NodeState::Draining {
            return Ok(());
        }
        let other_active_count =
            self.nodes().filter(|(id, row)| *id != node && row.state == NodeState::Active).count();
        let replication_factor = self.replication_factor();
        let iter_hosted_shards = || self.shards.iter().filter(|(_, row)| row.members.contains(&node));
        let unmovable_shards = iter_hosted_shards()
            .filter(|(_, row)| row.members.len().min(replication_factor) > other_active_count);
        if let Some((shard, row)) = unmovable_shards.min_by_key(|(_, row)| row.members.len()) {
            return Err(if row.members.len() == 1 {
                placement_error(
                    Code::LastReplica,
                    format!(
                        "node {node} has the only replica of shard {shard} and no other node is active; \
                         add a node first"
                    ),
                )
            } else {
                placement_error(
                    Code::NoRoom,
                    format!(
                        "cannot drain node {node}: shard {shard} has {}, but without node {node}, {}; add a \
                         node first",
                        counted(row.members.len(), "replica"),
                        there_are(other_active_count, "active node")
                    ),
                )
            });
        }
        self.require_node(node)?.state = NodeState::Draining;
        Ok(())
    }

    pub(super) fn set_replication_factor(&mut self, replicas: u8) -> ChangeOutcome {
        let active_node_count = self.nodes().filter(|(_, row)| row.state == NodeState::Active).count();
        if replicas == 0 {
            return Err(malformed_error(
                "a shard needs at least one replica; three replicas tolerate the loss of any one node",
            ));
        }
        if usize::from(replicas) > active_node_count.max(self.replication_factor()) {
            return Err(placement_error(
                Code::NoRoom,
                format!(
                    "a replica count of {replicas} requires at least {replicas} active nodes, but {}; \
                     add nodes first",
                    there_are(active_node_count, "active node")
                ),
            ));
        }
        if let Some(info) = &mut self.region_info {
            info.replication_factor = replicas;
        }
        Ok(())
    }

    pub(super) fn undrain(&mut self, node: NodeId) -> ChangeOutcome {
        self.require_node(node)?.state = NodeState::Active;
        Ok(())
    }

    pub(super) fn remove_node(&mut self, node: NodeId) -> ChangeOutcome {
        if self.removed_nodes.contains(&node) {
            return Ok(());
        }
        let row = self.nodes.get(&node).ok_or_else(|| node_not_found_error(node))?;
        let (state, disk) = (row.state, row.disk);
        if self.shards.values().any(|row| row.members == [node]) {
            let sole_replica_count = self.shards.values().filter(|row| row.members == [node]).count();
            return Err(placement_error(
                Code::OnlyCopy,
                format!(
                    "node {node} has the only replica of {}; drain it and wait until its replicas have moved",
                    counted(sole_replica_count, "shard")
                ),
            ));
        }
        let assigned_shard_count = self.shards.values().filter(|row| row.involves_node(node)).count();
        if assigned_shard_count > 0 {
            return Err(placement_error(
                Code::InUse,
                format!(
                    "node {node} is still assigned to {}; drain it and wait until its replicas have moved",
                    counted(assigned_shard_count, "shard")
                ),
            ));
        }
        if state != NodeState::Draining {
            return Err(placement_error(
                Code::NotDraining,
                format!("node {node} is active and can be assigned replicas at any time; drain it first"),
            ));
        }
        self.nodes.remove(&node);
        self.zones.remove(node);
        self.removed_nodes.insert(node);
        self.removed_disks.insert(disk);
        Ok(())
    }
}

fn node_row_from_join_request(join: JoinRequest, state: NodeState) -> NodeRow {
    let JoinRequest { node: _, disk, peer_address, client_address } = join;
    NodeRow { disk, peer_address, client_address, state, last_boot: Boot(0) }
}

fn check_join_request(join: &JoinRequest) -> Result<(), PlacementError> {
    if join.node.0 == 0 || join.disk.0.is_nil() {
        return Err(malformed_error("a node needs an id of at least 1 and a disk UUID"));
    }
    for address in [&join.peer_address, &join.client_address] {
        if address.is_empty() || address.len() > MAX_ADDRESS_BYTES {
            return Err(malformed_error(format!(
                "node {} needs a peer address and a client address of at most {MAX_ADDRESS_BYTES} bytes each",
                join.node
            )));
        }
    }
    Ok(())
}
