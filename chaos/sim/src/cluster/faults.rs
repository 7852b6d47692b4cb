//! Injects random faults and operator actions into the simulated cluster.

use meridian_metadata::placement::PlacementChange;
use meridian_metadata::reconcile::check_node_removal_loses_no_data;
use meridian_shard::ShardKind;
use meridian_types::NodeId;
use rand::RngExt as _;

use super::placement::join_request;
use super::{SimCluster, SimEvent, damage, restore};
use crate::catalog_rows::node_row;
use crate::node::Node;
use crate::swarm::FaultWeights;

/// A kind of fault or operator action.
#[derive(Clone, Copy, Debug)]
enum FaultKind {
    Crash,
    CrashLeader,
    CrashManyNodes,
    PowerLoss,
    RegionPowerLoss,
    FsyncError,
    OneWayNetworkCut,
    IsolateNode,
    NetworkPartition,
    ConnectionReset,
    ClockJump,
    DeposePlacementLeader,
    SlowDisk,
    FreezeProcess,
    WanOutage,
    DrainNode,
    MoveReplica,
    AddNode,
    RemoveNode,
    SetReplicationFactor,
    DiskFull,
    RegionOutage,
    LongWanOutage,
    BitFlip,
    LoseDisks,
}

impl FaultKind {
    fn all_with_weights(weights: &FaultWeights) -> [(Self, u32); 25] {
        [
            (Self::Crash, weights.crash),
            (Self::CrashLeader, weights.crash_leader),
            (Self::CrashManyNodes, weights.crash_many_nodes),
            (Self::PowerLoss, weights.power_loss),
            (Self::RegionPowerLoss, weights.power_loss_all_nodes),
            (Self::FsyncError, weights.fsync_error),
            (Self::OneWayNetworkCut, weights.one_way_partition),
            (Self::IsolateNode, weights.isolate_node),
            (Self::NetworkPartition, weights.network_split),
            (Self::ConnectionReset, weights.connection_reset),
            (Self::ClockJump, weights.clock_jump),
            (Self::DeposePlacementLeader, weights.depose_placement_leader),
            (Self::SlowDisk, weights.slow_disk),
            (Self::FreezeProcess, weights.freeze_process),
            (Self::WanOutage, weights.disconnect_wan_link),
            (Self::DrainNode, weights.drain_node),
            (Self::MoveReplica, weights.move_replica),
            (Self::AddNode, weights.join_node),
            (Self::RemoveNode, weights.remove_node),
            (Self::SetReplicationFactor, weights.change_replication_factor),
            (Self::DiskFull, weights.disk_full),
            (Self::RegionOutage, weights.region_lost),
            (Self::LongWanOutage, weights.long_wan_outage),
            (Self::BitFlip, weights.bit_flip),
            (Self::LoseDisks, weights.disk_loss),
        ]
    }
}

impl SimCluster {
    pub(super) fn inject_random_fault(&mut self) {
        if self.faults_stopped {
            return;
        }
        let delay_us = 1 + self.random_up_to(2 * self.randomised_config.fault_interval_us);
        self.schedule_after(delay_us, SimEvent::InjectFault);
        let weighted_fault_kinds = FaultKind::all_with_weights(&self.randomised_config.fault_weights);
        let total_weight: u32 = weighted_fault_kinds.iter().map(|(_, weight)| weight).sum();
        let mut remaining_weight = self.rng.random_range(0..total_weight);
        for (kind, weight) in weighted_fault_kinds {
            if remaining_weight < weight {
                self.trace.write_line(self.now_us, format_args!("fault: {kind:?}"));
                let injected = self.inject_fault(kind);
                self.fault_count += u64::from(injected);
                return;
            }
            remaining_weight -= weight;
        }
    }

    /// Injects a fault in a random region. Returns false if it was not applicable.
    fn inject_fault(&mut self, kind: FaultKind) -> bool {
        let region = self.rng.random_range(0..self.randomised_config.region_count);
        let running_nodes: Vec<NodeId> =
            self.nodes.values().filter(|node| node.is_up()).map(|node| node.id).collect();
        let region_nodes: Vec<NodeId> =
            running_nodes.iter().copied().filter(|id| Self::region_of(*id) == region).collect();
        let Some(target) = self.pick_random(&region_nodes) else { return false };
        match kind {
            FaultKind::Crash => self.crash(target, false),
            FaultKind::CrashLeader => {
                let power_loss = self.percent_chance(50);
                let Some(leader) = self.random_leader_in(region) else { return false };
                self.coverage.record_hit("fault: a leader crashes");
                self.crash(leader, power_loss);
            }
            FaultKind::CrashManyNodes => {
                self.coverage.record_hit("fault: several crash");
                for id in region_nodes {
                    if id == target || self.percent_chance(60) {
                        let power_loss = self.percent_chance(50);
                        self.crash(id, power_loss);
                    }
                }
            }
            FaultKind::PowerLoss => self.crash(target, true),
            FaultKind::RegionPowerLoss => {
                self.coverage.record_hit("fault: power lost everywhere");
                for id in region_nodes {
                    self.crash(id, true);
                }
            }
            FaultKind::RegionOutage => {
                self.coverage.record_hit("fault: region lost, and back");
                let duration_us = 2_000_000 + self.random_up_to(6_000_000);
                for id in region_nodes {
                    let downtime_us = duration_us + self.random_up_to(500_000);
                    self.crash_for(id, true, downtime_us);
                }
            }
            FaultKind::FsyncError => {
                let syncs_before_failure = self.random_up_to(2);
                if let Some(node) = self.nodes.get(&target) {
                    node.disk.fail_sync_after(syncs_before_failure);
                    self.coverage.record_hit("fault: an fsync fails");
                }
            }
            FaultKind::DiskFull => self.fill_disk(target),
            FaultKind::BitFlip => return damage::flip_bits(self, region),
            FaultKind::LoseDisks => return restore::schedule_disk_loss(self, region),
            FaultKind::OneWayNetworkCut
            | FaultKind::IsolateNode
            | FaultKind::NetworkPartition
            | FaultKind::WanOutage
            | FaultKind::LongWanOutage
            | FaultKind::ConnectionReset => {
                return self.inject_network_cut(kind, region, target, &region_nodes, &running_nodes);
            }
            FaultKind::ClockJump => {
                self.coverage.record_hit("fault: clock jumps");
                let clock_skew_ms = self.rng.random_range(-600_000..=600_000);
                if let Some(node) = self.nodes.get_mut(&target) {
                    node.clock_skew_ms = clock_skew_ms;
                }
            }
            FaultKind::DeposePlacementLeader => {
                return self.depose_placement_leader(self.placement_group_index_by_region[region]);
            }
            FaultKind::SlowDisk => {
                self.coverage.record_hit("fault: slow disk");
                // Pause the process, as if it were blocked on its disk.
                let resume_at_us = self.now_us + self.random_up_to(400_000);
                self.freeze_node(target, resume_at_us);
            }
            FaultKind::FreezeProcess => {
                self.coverage.record_hit("fault: process stopped");
                let leader = self.random_leader_in(region).unwrap_or(target);
                let resume_at_us = self.now_us + 500_000 + self.random_up_to(3_000_000);
                self.freeze_node(leader, resume_at_us);
            }
            FaultKind::DrainNode
            | FaultKind::MoveReplica
            | FaultKind::AddNode
            | FaultKind::RemoveNode
            | FaultKind::SetReplicationFactor => {
                return self.run_operator_action(kind, region, target);
            }
        }
        true
    }

    fn inject_network_cut(
        &mut self,
        kind: FaultKind,
        region: usize,
        target_node: NodeId,
        region_nodes: &[NodeId],
        running_nodes: &[NodeId],
    ) -> bool {
        let mut directions = Vec::new();
        let mut cut_connection = |a: NodeId, b: NodeId, cuts_both_directions: bool| {
            directions.push((a, b));
            if cuts_both_directions {
                directions.push((b, a));
            }
        };
        let (coverage_label, max_duration_us) = match kind {
            FaultKind::OneWayNetworkCut => {
                if let Some(peer) = self.pick_random(region_nodes).filter(|peer| *peer != target_node) {
                    cut_connection(target_node, peer, false);
                }
                ("fault: cut in one direction", 2_500_000)
            }
            FaultKind::IsolateNode => {
                let target_node = if self.percent_chance(50) {
                    self.random_leader_in(region).unwrap_or(target_node)
                } else {
                    target_node
                };
                region_nodes
                    .iter()
                    .filter(|peer| **peer != target_node)
                    .for_each(|peer| cut_connection(target_node, *peer, true));
                ("fault: isolated", 3_000_000)
            }
            FaultKind::NetworkPartition => {
                // Split into two halves, or cut pairs independently so that some nodes reach both sides.
                let is_two_way_split = self.percent_chance(50);
                let first_half: Vec<NodeId> =
                    region_nodes.iter().copied().filter(|_| self.percent_chance(50)).collect();
                for a in region_nodes {
                    for b in region_nodes {
                        let is_cut = if is_two_way_split {
                            first_half.contains(a) != first_half.contains(b)
                        } else {
                            self.percent_chance(50)
                        };
                        if a < b && is_cut {
                            cut_connection(*a, *b, true);
                        }
                    }
                }
                ("fault: split", 3_000_000)
            }
            FaultKind::ConnectionReset => {
                let Some(peer) = self.pick_random(running_nodes).filter(|peer| *peer != target_node) else {
                    return false;
                };
                self.coverage.record_hit("fault: connection reset");
                self.reset_connection(target_node, peer);
                return true;
            }
            _ => {
                let is_long_wan_outage = matches!(kind, FaultKind::LongWanOutage);
                let cuts_both_directions = is_long_wan_outage || self.percent_chance(50);
                for peer in running_nodes.iter().filter(|peer| Self::region_of(**peer) != region) {
                    region_nodes.iter().for_each(|id| cut_connection(*peer, *id, cuts_both_directions));
                }
                if is_long_wan_outage {
                    ("fault: WAN cut for long", 30_000_000)
                } else {
                    ("fault: WAN cut", 5_000_000)
                }
            }
        };
        if directions.is_empty() {
            return false;
        }
        self.coverage.record_hit(coverage_label);
        self.cut_network(directions, max_duration_us);
        true
    }

    fn run_operator_action(&mut self, kind: FaultKind, region: usize, target: NodeId) -> bool {
        let group = self.placement_group_index_by_region[region];
        if self.lost_nodes_by_region.contains_key(&region)
            || self.past_incarnations.regions_with_unreachable_nodes.contains(&region)
        {
            // Skip operator actions after a region loss, because they could drop a replica that placement does not
            // know about. See the limits in docs/internals/placement.md.
            return false;
        }
        match kind {
            FaultKind::DrainNode => {
                self.coverage.record_hit("operator: drain");
                self.propose(group, None, vec![PlacementChange::DrainNode { node: target }]);
                let duration_us = 1_000_000 + self.random_up_to(4_000_000);
                if self.percent_chance(80) {
                    self.coverage.record_hit("operator: undrain");
                    self.undrain_later(group, target, duration_us);
                }
                true
            }
            // Do not change the replication factor while a disk in the region is damaged. Lowering the factor could
            // leave only the damaged replica, with no source for repair (a documented limit).
            FaultKind::SetReplicationFactor
                if self.last_id_at_damage_by_node.keys().any(|id| Self::region_of(*id) == region) =>
            {
                false
            }
            FaultKind::SetReplicationFactor => {
                self.coverage.record_hit("operator: set replication");
                let replication_factor = self.rng.random_range(1..=5);
                self.propose(
                    group,
                    None,
                    vec![PlacementChange::SetReplicationFactor { replicas: replication_factor }],
                );
                true
            }
            FaultKind::MoveReplica => self.move_random_replica(region),
            FaultKind::AddNode => self.add_node(region),
            _ => {
                let drained_nodes: Vec<NodeId> = self
                    .nodes
                    .values()
                    .filter(|node| node.region == region)
                    .filter(|node| {
                        node.placement.node(node.id).is_some() && !node.placement.is_node_active(node.id)
                    })
                    .map(|node| node.id)
                    .collect();
                let Some(node) = self.pick_random(&drained_nodes) else { return false };
                // Check the removal as production does. Production exempts nodes that are lost for good, but that
                // exemption does not apply, because this simulated node will return.
                if check_node_removal_loses_no_data(
                    &self.placement_groups[group].past_incarnation_replicas,
                    &self.placement_groups[group].state,
                    node,
                )
                .is_err()
                {
                    return false;
                }
                self.coverage.record_hit("operator: remove");
                self.propose(group, None, vec![PlacementChange::RemoveNode { node }]);
                true
            }
        }
    }

    /// Makes a node's disk too full for another volume file, for a random time.
    fn fill_disk(&mut self, id: NodeId) {
        let duration_us = 200_000 + self.random_up_to(4_000_000);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.disk.set_capacity(node.disk.used_bytes());
            node.is_disk_full = true;
            self.coverage.record_hit("fault: disk full");
            self.schedule_after(duration_us, SimEvent::DiskFreed(id));
        }
    }

    fn undrain_later(&mut self, placement_group: usize, node: NodeId, delay: u64) {
        use meridian_metadata::placement::Command;
        let command = Command { changes: vec![PlacementChange::UndrainNode { node }] }.to_bytes();
        self.schedule_after(delay, SimEvent::ProposalCommitted { placement_group, command });
    }

    fn move_random_replica(&mut self, region: usize) -> bool {
        let group = self.placement_group_index_by_region[region];
        let Some(newest_node) = self
            .nodes
            .values()
            .filter(|node| node.placement_group == group)
            .max_by_key(|node| node.applied_placement_commands)
        else {
            return false;
        };
        let rows: Vec<_> =
            newest_node.placement.shards().map(|(shard, row)| (shard, row.members.clone())).collect();
        let node_ids: Vec<NodeId> = newest_node.placement.nodes().map(|(id, _)| id).collect();
        let Some((shard, members)) = self.pick_random(&rows) else { return false };
        if shard.origin.is_past(self.placement_groups[group].origin) {
            // Skip the move, because a real cluster refuses to move a shard of a past incarnation.
            return false;
        }
        let non_members: Vec<NodeId> = node_ids.into_iter().filter(|id| !members.contains(id)).collect();
        let (Some(from_node), Some(to_node)) = (self.pick_random(&members), self.pick_random(&non_members))
        else {
            return false;
        };
        self.coverage.record_hit("operator: move");
        self.propose(group, None, vec![PlacementChange::MoveReplica { shard, from_node, to_node }]);
        true
    }

    fn add_node(&mut self, region: usize) -> bool {
        let node_count = self.nodes.values().filter(|node| node.region == region).count() as u32;
        if node_count >= self.randomised_config.nodes_per_region[region] + 3 || self.is_region_leaving(region)
        {
            return false;
        }
        let placement_group = self.placement_group_index_by_region[region];
        let id = restore::next_node_id(self, region, &[]);
        self.commit_catalog_change(meridian_metadata::catalog::CatalogChange::RegisterNode(node_row(
            id, region,
        )));
        let catalog = (self.catalog.state.clone(), self.catalog.log.len());
        let node = Node::new(id, region, self.seed, catalog);
        self.nodes.insert(
            id,
            Node { placement_group, origin: self.placement_groups[placement_group].origin, ..node },
        );
        self.coverage.record_hit("operator: join");
        self.start_node(id);
        self.propose(placement_group, None, vec![PlacementChange::JoinNode(join_request(id))]);
        true
    }

    /// Picks a node in `region` that leads an origin shard or a mirror.
    pub(super) fn random_leader_in(&mut self, region: usize) -> Option<NodeId> {
        let leaders_of_kind = |home: ShardKind| {
            let nodes = self.nodes.values().filter(|node| node.region == region);
            nodes
                .filter(|node| {
                    node.process.as_ref().is_some_and(|process| {
                        process
                            .shard_hosts
                            .values()
                            .any(|host| host.kind == home && host.replica.leader_epoch().is_some())
                    })
                })
                .map(|node| node.id)
                .collect::<Vec<_>>()
        };
        let (home, mirror_leaders) = (leaders_of_kind(ShardKind::Origin), leaders_of_kind(ShardKind::Mirror));
        if self.percent_chance(70) { self.pick_random(&home) } else { self.pick_random(&mirror_leaders) }
    }

    pub(super) fn freeze_node(&mut self, id: NodeId, resume_at_us: u64) {
        if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_up()) {
            node.frozen_until_us = node.frozen_until_us.max(resume_at_us);
        }
    }

    pub(super) fn cut_network(&mut self, directions: Vec<(NodeId, NodeId)>, max_duration_us: u64) {
        for (from, to) in &directions {
            self.network.cut(*from, *to);
        }
        let duration_us = 100_000 + self.random_up_to(max_duration_us);
        self.schedule_after(duration_us, SimEvent::HealNetworkCuts(directions));
    }

    /// Heals network cuts and resets the affected connections, which would have timed out.
    pub(super) fn heal_network_cuts(&mut self, directions: &[(NodeId, NodeId)]) {
        let mut healed_node_pairs = Vec::new();
        for (from, to) in directions {
            self.network.heal(*from, *to);
            healed_node_pairs.push(crate::network::sorted_node_pair(*from, *to));
        }
        healed_node_pairs.sort_unstable();
        healed_node_pairs.dedup();
        for (a, b) in healed_node_pairs {
            self.reset_connection(a, b);
        }
    }

    /// May pause, isolate or crash a node at the worst moment: just after it promised a leader epoch or became leader.
    pub(super) fn maybe_inject_election_fault(&mut self, id: NodeId) {
        let fault_percent = self.randomised_config.election_fault_chance_percent;
        if !self.faults_stopped
            && fault_percent > 0
            && self.percent_chance(fault_percent)
            && self.now_us > 1_500_000
        {
            self.coverage.record_hit("fault: ambush");
            let fault_delay_us = self.random_up_to(
                2 * self.randomised_config.max_lan_delay_us + self.randomised_config.max_fsync_delay_us,
            );
            let fault_at_us = self.now_us + fault_delay_us;
            match self.rng.random_range(0..3) {
                0 => self.freeze_node(id, fault_at_us + 300_000),
                1 => {
                    let region = Self::region_of(id);
                    let peers: Vec<NodeId> = self
                        .nodes
                        .values()
                        .filter(|node| node.region == region && node.id != id && node.is_up())
                        .map(|node| node.id)
                        .collect();
                    let node_pairs_to_cut =
                        peers.iter().flat_map(|peer| [(id, *peer), (*peer, id)]).collect();
                    self.cut_network(node_pairs_to_cut, 1_500_000);
                }
                // Crash the disk during one of its next operations.
                _ => {
                    if let Some(node) = self.nodes.get(&id) {
                        node.disk.crash_at_operation(node.disk.op_count() + 1 + fault_delay_us % 6);
                    }
                }
            }
        }
    }
}
