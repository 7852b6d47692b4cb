//! Chooses balancing moves from a model of the region.
//!
//! Every choice lowers this potential, compared in order: the bytes by which disks exceed [`MAX_DISK_SHARE`], the sum of
//! the squares of the nodes' replica loads, and the same sum for their leader loads. Under a constant load, the moves
//! therefore end. [`MARGIN`] keeps noise from reversing them.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::zones::Zones;
use meridian_types::{NodeId, ShardId};

use super::status::{BalanceMove, MoveKind};

/// After a move, the destination's load must be below the source's previous load by this share of the mean.
const MARGIN: f64 = 0.1;
/// Replicas move off a node while they need more than this share of its disk.
const MAX_DISK_SHARE: f64 = 0.8;
/// A node receives a replica only if at most this share of its disk is then in use.
const MAX_DESTINATION_DISK_SHARE: f64 = 0.7;
/// Bounds the search for a pair of leader moves.
const MAX_FIRST_MOVES_OF_PAIRS: usize = 64;

pub(crate) type NodeLoads = BTreeMap<NodeId, f64>;

pub(crate) struct NodeModel {
    pub used_bytes: f64,
    pub capacity_bytes: f64,
    pub can_lead: bool,
    pub can_receive_replica: bool,
}

pub(crate) struct ShardModel {
    pub id: ShardId,
    /// The replica set after any pending move.
    pub members: Vec<NodeId>,
    pub leader: Option<NodeId>,
    pub is_mirror: bool,
    pub weight: f64,
    pub stored_bytes: f64,
    pub can_move_leader: bool,
    pub can_move_replica: bool,
}

pub(crate) struct Planner {
    pub nodes: BTreeMap<NodeId, NodeModel>,
    pub shards: Vec<ShardModel>,
    pub zones: Zones,
    /// The destinations that are cooling down.
    pub excluded: BTreeSet<(MoveKind, ShardId, NodeId)>,
}

#[derive(Clone, Copy)]
struct Candidate {
    shard_index: usize,
    from: NodeId,
    to: NodeId,
    weight: f64,
}

impl Candidate {
    /// Returns half of the decrease in the sum of the squared loads.
    fn gain(&self, loads: &NodeLoads) -> f64 {
        self.weight * (loads[&self.from] - loads[&self.to] - self.weight)
    }
}

impl Planner {
    /// Sums `value` over the replicas of each node.
    pub fn sum_by_node(&self, value: impl Fn(&ShardModel, NodeId) -> f64) -> NodeLoads {
        let mut sums: NodeLoads = self.nodes.keys().map(|node| (*node, 0.0)).collect();
        for shard in &self.shards {
            for node in &shard.members {
                *sums.entry(*node).or_default() += value(shard, *node);
            }
        }
        sums
    }

    /// Chooses the best replica move, and applies it to the model.
    pub fn next_replica_move(&mut self) -> Option<BalanceMove> {
        let loads = self.sum_by_node(|shard, _| shard.weight);
        // A former replica's data stays on its disk for a while, so the volume's size cannot show a move's effect.
        let needed_bytes = self.sum_by_node(|shard, _| shard.stored_bytes);
        let margin = MARGIN * mean(&loads);
        let mut scored = Vec::new();
        for (shard_index, shard) in self.shards.iter().enumerate().filter(|(_, shard)| shard.can_move_replica)
        {
            for (&to, node) in
                self.nodes.iter().filter(|(id, node)| node.can_receive_replica && !shard.members.contains(id))
            {
                let bytes_after_copy = node.used_bytes.max(needed_bytes[&to]) + shard.stored_bytes;
                if bytes_after_copy >= MAX_DESTINATION_DISK_SHARE * node.capacity_bytes
                    || self.excluded.contains(&(MoveKind::Replica, shard.id, to))
                {
                    continue;
                }
                for &from in &shard.members {
                    let candidate = Candidate { shard_index, from, to, weight: shard.weight };
                    let excess_bytes = self
                        .nodes
                        .get(&from)
                        .map_or(0.0, |source| needed_bytes[&from] - MAX_DISK_SHARE * source.capacity_bytes);
                    let (relief, gain) =
                        (excess_bytes.min(shard.stored_bytes).max(0.0), candidate.gain(&loads));
                    if (relief > 0.0 || gain >= margin * shard.weight)
                        && self.zones.move_keeps_spread(&shard.members, from, to)
                    {
                        scored.push((
                            (relief, gain, -shard.stored_bytes, shard.leader != Some(from)),
                            candidate,
                        ));
                    }
                }
            }
        }
        Some(self.apply(MoveKind::Replica, highest_scoring(scored)?))
    }

    /// Chooses the best leader move, or a pair that helps only together, and applies it to the model. The region's own
    /// shards and its mirrors are balanced separately, because their leaders do different work.
    pub fn next_leader_moves(&mut self) -> Vec<BalanceMove> {
        let chosen = self.choose_leader_moves(false).or_else(|| self.choose_leader_moves(true));
        chosen.into_iter().flatten().map(|candidate| self.apply(MoveKind::Leader, candidate)).collect()
    }

    fn choose_leader_moves(&self, is_mirror: bool) -> Option<Vec<Candidate>> {
        let loads = self.sum_by_node(|shard, node| {
            if shard.is_mirror == is_mirror && shard.leader == Some(node) { shard.weight } else { 0.0 }
        });
        let (margin, candidates) = (MARGIN * mean(&loads), self.leader_candidates(is_mirror));
        let scored = candidates.iter().map(|candidate| (candidate.gain(&loads), *candidate));
        if let Some(best) =
            highest_scoring(scored.filter(|(gain, candidate)| *gain >= margin * candidate.weight))
        {
            return Some(vec![best]);
        }
        // The busiest and the idlest node may share no shard, or only shards that are too heavy.
        let lowest_load = loads.values().copied().fold(f64::MAX, f64::min);
        let mut first_moves = candidates.clone();
        first_moves.retain(|first| loads[&first.from] - lowest_load > margin);
        first_moves.sort_by(|a, b| loads[&b.from].total_cmp(&loads[&a.from]));
        let mut pairs = Vec::new();
        for first in first_moves.into_iter().take(MAX_FIRST_MOVES_OF_PAIRS) {
            let mut loads_between = loads.clone();
            *loads_between.entry(first.from).or_default() -= first.weight;
            *loads_between.entry(first.to).or_default() += first.weight;
            for second in candidates.iter().filter(|second| second.from == first.to) {
                let gain = first.gain(&loads) + second.gain(&loads_between);
                if gain >= margin * first.weight.max(second.weight) {
                    pairs.push((gain, [first, *second]));
                }
            }
        }
        highest_scoring(pairs).map(Vec::from)
    }

    fn leader_candidates(&self, is_mirror: bool) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for (shard_index, shard) in self.shards.iter().enumerate() {
            let Some(from) = shard.leader.filter(|_| shard.can_move_leader && shard.is_mirror == is_mirror)
            else {
                continue;
            };
            let destinations = shard.members.iter().copied().filter(|to| {
                *to != from
                    && self.nodes.get(to).is_some_and(|node| node.can_lead)
                    && !self.excluded.contains(&(MoveKind::Leader, shard.id, *to))
            });
            candidates.extend(destinations.map(|to| Candidate {
                shard_index,
                from,
                to,
                weight: shard.weight,
            }));
        }
        candidates
    }

    fn apply(&mut self, kind: MoveKind, Candidate { shard_index, from, to, .. }: Candidate) -> BalanceMove {
        let shard = &mut self.shards[shard_index];
        (shard.can_move_leader, shard.can_move_replica) = (false, false);
        match kind {
            MoveKind::Leader => shard.leader = Some(to),
            MoveKind::Replica => {
                shard.members.retain(|node| *node != from);
                shard.members.push(to);
                self.nodes.entry(to).and_modify(|node| node.can_receive_replica = false);
            }
        }
        BalanceMove { kind, shard: shard.id, from, to }
    }
}

pub(crate) fn mean(loads: &NodeLoads) -> f64 {
    loads.values().sum::<f64>() / loads.len().max(1) as f64
}

fn highest_scoring<S: PartialOrd, T>(scored: impl IntoIterator<Item = (S, T)>) -> Option<T> {
    scored.into_iter().reduce(|best, next| if next.0 > best.0 { next } else { best }).map(|(_, item)| item)
}
