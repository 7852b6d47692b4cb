//! Injects faults and operator actions.

use meridian_metadata::placement::ChangeMembers;
use meridian_metadata::reconcile::check_removal;
use meridian_shard::ShardKind;
use meridian_types::NodeId;
use rand::RngExt as _;

use super::catalog_rows::node_row;
use super::placement::join_request;
use super::{Event, SimCluster, damage, restore};
use crate::node::Node;
use crate::swarm::FaultWeights;

/// A kind of fault or operator action.
#[derive(Clone, Copy, Debug)]
enum FaultKind {
    Crash,
    CrashLeader,
    CrashMany,
    Power,
    PowerAll,
    Eio,
    CutOneWay,
    Isolate,
    Split,
    Reset,
    Clock,
    Depose,
    SlowDisk,
    Freeze,
    Wan,
    Drain,
    Moving,
    Join,
    Remove,
    Replicate,
    DiskFull,
    RegionLost,
    WanLong,
    Flip,
    LoseDisks,
}

impl FaultKind {
    fn with_weights(weights: &FaultWeights) -> [(Self, u32); 25] {
        [
            (Self::Crash, weights.crash),
            (Self::CrashLeader, weights.crash_leader),
            (Self::CrashMany, weights.crash_many),
            (Self::Power, weights.power_loss),
            (Self::PowerAll, weights.power_loss_all),
            (Self::Eio, weights.eio),
            (Self::CutOneWay, weights.cut_one_way),
            (Self::Isolate, weights.isolate),
            (Self::Split, weights.split),
            (Self::Reset, weights.reset),
            (Self::Clock, weights.clock_jump),
            (Self::Depose, weights.depose),
            (Self::SlowDisk, weights.slow_disk),
            (Self::Freeze, weights.freeze),
            (Self::Wan, weights.wan_cut),
            (Self::Drain, weights.drain),
            (Self::Moving, weights.move_replica),
            (Self::Join, weights.join),
            (Self::Remove, weights.remove),
            (Self::Replicate, weights.set_replication),
            (Self::DiskFull, weights.disk_full),
            (Self::RegionLost, weights.region_lost),
            (Self::WanLong, weights.long_wan_cut),
            (Self::Flip, weights.bit_flip),
            (Self::LoseDisks, weights.lose_disks),
        ]
    }
}

impl SimCluster {
    pub(super) fn inject_random_fault(&mut self) {
        if self.faults_stopped {
            return;
        }
        let delay = 1 + self.random_up_to(2 * self.swarm.fault_interval);
        self.schedule_after(delay, Event::Fault);
        let kinds = FaultKind::with_weights(&self.swarm.weights);
        let total: u32 = kinds.iter().map(|(_, weight)| weight).sum();
        let mut remaining = self.rng.random_range(0..total);
        for (kind, weight) in kinds {
            if remaining < weight {
                self.trace.line(self.now, format_args!("fault: {kind:?}"));
                let injected = self.inject(kind);
                self.faults += u64::from(injected);
                return;
            }
            remaining -= weight;
        }
    }

    /// Injects a fault in a random region. Returns false if it was not applicable.
    fn inject(&mut self, kind: FaultKind) -> bool {
        let region = self.rng.random_range(0..self.swarm.regions);
        let running: Vec<NodeId> =
            self.nodes.values().filter(|node| node.is_up()).map(|node| node.id).collect();
        let region_nodes: Vec<NodeId> =
            running.iter().copied().filter(|id| Self::region_of(*id) == region).collect();
        let Some(target) = self.pick(&region_nodes) else { return false };
        match kind {
            FaultKind::Crash => self.crash(target, false),
            FaultKind::CrashLeader => {
                let power_loss = self.chance(50);
                let Some(leader) = self.leader_in(region) else { return false };
                self.coverage.hit("fault: a leader crashes");
                self.crash(leader, power_loss);
            }
            FaultKind::CrashMany => {
                self.coverage.hit("fault: several crash");
                for id in region_nodes {
                    if id == target || self.chance(60) {
                        let power_loss = self.chance(50);
                        self.crash(id, power_loss);
                    }
                }
            }
            FaultKind::Power => self.crash(target, true),
            FaultKind::PowerAll => {
                self.coverage.hit("fault: power lost everywhere");
                for id in region_nodes {
                    self.crash(id, true);
                }
            }
            FaultKind::RegionLost => {
                self.coverage.hit("fault: region lost, and back");
                let duration = 2_000_000 + self.random_up_to(6_000_000);
                for id in region_nodes {
                    let downtime = duration + self.random_up_to(500_000);
                    self.crash_for(id, true, downtime);
                }
            }
            FaultKind::Eio => {
                let after = self.random_up_to(2);
                if let Some(node) = self.nodes.get(&target) {
                    node.disk.fail_sync(after);
                    self.coverage.hit("fault: an fsync fails");
                }
            }
            FaultKind::DiskFull => self.fill_disk(target),
            FaultKind::Flip => return damage::flip_bits(self, region),
            FaultKind::LoseDisks => return restore::schedule_disk_loss(self, region),
            FaultKind::CutOneWay
            | FaultKind::Isolate
            | FaultKind::Split
            | FaultKind::Wan
            | FaultKind::WanLong
            | FaultKind::Reset => {
                return self.inject_cut(kind, region, target, &region_nodes, &running);
            }
            FaultKind::Clock => {
                self.coverage.hit("fault: clock jumps");
                let jump = self.rng.random_range(-600_000..=600_000);
                if let Some(node) = self.nodes.get_mut(&target) {
                    node.clock_skew_ms = jump;
                }
            }
            FaultKind::Depose => return self.depose(self.current_groups[region]),
            FaultKind::SlowDisk => {
                self.coverage.hit("fault: slow disk");
                // Pause the process, as if it were blocked on its disk.
                let until = self.now + self.random_up_to(400_000);
                self.freeze(target, until);
            }
            FaultKind::Freeze => {
                self.coverage.hit("fault: process stopped");
                let leader = self.leader_in(region).unwrap_or(target);
                let until = self.now + 500_000 + self.random_up_to(3_000_000);
                self.freeze(leader, until);
            }
            FaultKind::Drain
            | FaultKind::Moving
            | FaultKind::Join
            | FaultKind::Remove
            | FaultKind::Replicate => {
                return self.run_operator_action(kind, region, target);
            }
        }
        true
    }

    fn inject_cut(
        &mut self,
        kind: FaultKind,
        region: usize,
        target: NodeId,
        region_nodes: &[NodeId],
        running: &[NodeId],
    ) -> bool {
        let mut directions = Vec::new();
        let mut cut = |a: NodeId, b: NodeId, both: bool| {
            directions.push((a, b));
            if both {
                directions.push((b, a));
            }
        };
        let (name, max_duration) = match kind {
            FaultKind::CutOneWay => {
                if let Some(other) = self.pick(region_nodes).filter(|other| *other != target) {
                    cut(target, other, false);
                }
                ("fault: cut in one direction", 2_500_000)
            }
            FaultKind::Isolate => {
                let target = if self.chance(50) { self.leader_in(region).unwrap_or(target) } else { target };
                region_nodes
                    .iter()
                    .filter(|other| **other != target)
                    .for_each(|other| cut(target, *other, true));
                ("fault: isolated", 3_000_000)
            }
            FaultKind::Split => {
                // Split into two halves, or cut pairs independently so that some nodes reach both sides.
                let halves = self.chance(50);
                let half: Vec<NodeId> = region_nodes.iter().copied().filter(|_| self.chance(50)).collect();
                for a in region_nodes {
                    for b in region_nodes {
                        let is_cut =
                            if halves { half.contains(a) != half.contains(b) } else { self.chance(50) };
                        if a < b && is_cut {
                            cut(*a, *b, true);
                        }
                    }
                }
                ("fault: split", 3_000_000)
            }
            FaultKind::Reset => {
                let Some(other) = self.pick(running).filter(|other| *other != target) else { return false };
                self.coverage.hit("fault: connection reset");
                self.reset_connection(target, other);
                return true;
            }
            _ => {
                let long = matches!(kind, FaultKind::WanLong);
                let both = long || self.chance(50);
                for other in running.iter().filter(|other| Self::region_of(**other) != region) {
                    region_nodes.iter().for_each(|id| cut(*other, *id, both));
                }
                if long { ("fault: WAN cut for long", 30_000_000) } else { ("fault: WAN cut", 5_000_000) }
            }
        };
        if directions.is_empty() {
            return false;
        }
        self.coverage.hit(name);
        self.cut_network(directions, max_duration);
        true
    }

    fn run_operator_action(&mut self, kind: FaultKind, region: usize, target: NodeId) -> bool {
        let group = self.current_groups[region];
        if self.lost_regions.contains_key(&region) || self.past.with_unreachable_nodes.contains(&region) {
            // Skip operator actions after a region loss, because they could drop a replica that placement does not
            // know about. See the limits in docs/internals/placement.md.
            return false;
        }
        match kind {
            FaultKind::Drain => {
                self.coverage.hit("operator: drain");
                self.propose(group, None, vec![ChangeMembers::Drain { node: target }]);
                let duration = 1_000_000 + self.random_up_to(4_000_000);
                if self.chance(80) {
                    self.coverage.hit("operator: undrain");
                    self.undrain_later(group, target, duration);
                }
                true
            }
            // Keep the replication factor while a disk is damaged, because shrinking to the damaged replica would
            // leave no source for repair (a documented limit).
            FaultKind::Replicate if self.damaged_nodes.keys().any(|id| Self::region_of(*id) == region) => {
                false
            }
            FaultKind::Replicate => {
                self.coverage.hit("operator: set replication");
                let replicas = self.rng.random_range(1..=5);
                self.propose(group, None, vec![ChangeMembers::SetReplication { replicas }]);
                true
            }
            FaultKind::Moving => self.move_random_replica(region),
            FaultKind::Join => self.add_node(region),
            _ => {
                let drained: Vec<NodeId> = self
                    .nodes
                    .values()
                    .filter(|node| node.region == region)
                    .filter(|node| {
                        node.placement.node(node.id).is_some() && !node.placement.is_active(node.id)
                    })
                    .map(|node| node.id)
                    .collect();
                let Some(node) = self.pick(&drained) else { return false };
                // Apply the production removal check. Its exception for lost nodes does not apply, because this node
                // comes back.
                if check_removal(&self.groups[group].holders, &self.groups[group].state, node).is_err() {
                    return false;
                }
                self.coverage.hit("operator: remove");
                self.propose(group, None, vec![ChangeMembers::Remove { node }]);
                true
            }
        }
    }

    /// Makes a node's disk too full for another volume file, for a random time.
    fn fill_disk(&mut self, id: NodeId) {
        let duration = 200_000 + self.random_up_to(4_000_000);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.disk.set_capacity(node.disk.used_bytes());
            node.disk_full = true;
            self.coverage.hit("fault: disk full");
            self.schedule_after(duration, Event::DiskFreed(id));
        }
    }

    fn undrain_later(&mut self, group: usize, node: NodeId, delay: u64) {
        use meridian_metadata::placement::Command;
        let command = Command { changes: vec![ChangeMembers::Undrain { node }] }.to_bytes();
        self.schedule_after(delay, Event::ProposalCommitted { group, command });
    }

    fn move_random_replica(&mut self, region: usize) -> bool {
        let group = self.current_groups[region];
        let Some(newest_node) =
            self.nodes.values().filter(|node| node.group == group).max_by_key(|node| node.placement_applied)
        else {
            return false;
        };
        let rows: Vec<_> =
            newest_node.placement.shards().map(|(shard, row)| (shard, row.members.clone())).collect();
        let ids: Vec<NodeId> = newest_node.placement.nodes().map(|(id, _)| id).collect();
        let Some((shard, members)) = self.pick(&rows) else { return false };
        if shard.origin.is_past(self.groups[group].origin) {
            // Production rejects moving a past incarnation's shard.
            return false;
        }
        let free: Vec<NodeId> = ids.into_iter().filter(|id| !members.contains(id)).collect();
        let (Some(from), Some(to)) = (self.pick(&members), self.pick(&free)) else { return false };
        self.coverage.hit("operator: move");
        self.propose(group, None, vec![ChangeMembers::Move { shard, from, to }]);
        true
    }

    fn add_node(&mut self, region: usize) -> bool {
        let count = self.nodes.values().filter(|node| node.region == region).count() as u32;
        if count >= self.swarm.nodes[region] + 3 {
            return false;
        }
        let group = self.current_groups[region];
        let id = restore::next_node_id(self, region, &[]);
        self.commit_catalog_change(meridian_metadata::catalog::Change::RegisterNode(node_row(id, region)));
        let catalog = (self.catalog.state.clone(), self.catalog.log.len());
        let node = Node::new(id, region, self.seed, catalog);
        self.nodes.insert(id, Node { group, origin: self.groups[group].origin, ..node });
        self.coverage.hit("operator: join");
        self.start_node(id);
        self.propose(group, None, vec![ChangeMembers::Join(join_request(id))]);
        true
    }

    /// Picks a node in `region` that leads an origin shard or a mirror.
    pub(super) fn leader_in(&mut self, region: usize) -> Option<NodeId> {
        let leads = |home: ShardKind| {
            let nodes = self.nodes.values().filter(|node| node.region == region);
            nodes
                .filter(|node| {
                    node.process.as_ref().is_some_and(|process| {
                        process
                            .hosts
                            .values()
                            .any(|host| host.home == home && host.replica.leader_epoch().is_some())
                    })
                })
                .map(|node| node.id)
                .collect::<Vec<_>>()
        };
        let (home, mirror_leaders) = (leads(ShardKind::Origin), leads(ShardKind::Mirror));
        if self.chance(70) { self.pick(&home) } else { self.pick(&mirror_leaders) }
    }

    pub(super) fn freeze(&mut self, id: NodeId, until: u64) {
        if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_up()) {
            node.frozen_until = node.frozen_until.max(until);
        }
    }

    pub(super) fn cut_network(&mut self, directions: Vec<(NodeId, NodeId)>, max_duration: u64) {
        for (from, to) in &directions {
            self.network.cut(*from, *to);
        }
        let duration = 100_000 + self.random_up_to(max_duration);
        self.schedule_after(duration, Event::HealCuts(directions));
    }

    /// Heals network cuts and resets the affected connections, which would have timed out.
    pub(super) fn heal_cuts(&mut self, directions: &[(NodeId, NodeId)]) {
        let mut pairs = Vec::new();
        for (from, to) in directions {
            self.network.heal(*from, *to);
            pairs.push(crate::network::pair(*from, *to));
        }
        pairs.sort_unstable();
        pairs.dedup();
        for (a, b) in pairs {
            self.reset_connection(a, b);
        }
    }

    /// May pause, isolate or crash a node at the worst moment: just after it promised a leader epoch or became leader.
    pub(super) fn inject_targeted_fault(&mut self, id: NodeId) {
        let percent = self.swarm.targeted_fault_percent;
        if !self.faults_stopped && percent > 0 && self.chance(percent) && self.now > 1_500_000 {
            self.coverage.hit("fault: ambush");
            let delay = self.random_up_to(2 * self.swarm.max_lan_delay + self.swarm.max_sync_delay);
            let until = self.now + delay;
            match self.rng.random_range(0..3) {
                0 => self.freeze(id, until + 300_000),
                1 => {
                    let region = Self::region_of(id);
                    let others: Vec<NodeId> = self
                        .nodes
                        .values()
                        .filter(|node| node.region == region && node.id != id && node.is_up())
                        .map(|node| node.id)
                        .collect();
                    let directions = others.iter().flat_map(|other| [(id, *other), (*other, id)]).collect();
                    self.cut_network(directions, 1_500_000);
                }
                // Crash the disk during one of its next operations.
                _ => {
                    if let Some(node) = self.nodes.get(&id) {
                        node.disk.crash_at(node.disk.ops() + 1 + delay % 6);
                    }
                }
            }
        }
    }
}
