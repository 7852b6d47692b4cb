//! Decides which shards need a restore, and chooses their new replica sets.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::placement::{ShardRow, majority_size};
use meridian_metadata::zones::Zones;
use meridian_shard::LogCopy;
use meridian_types::NodeId;

pub(super) fn has_lost_majority(row: &ShardRow, lost: &BTreeSet<NodeId>) -> bool {
    row.members.iter().filter(|node| !lost.contains(node)).count() < majority_size(&row.members)
}

/// Whether the shard can never commit a frame again, even if all nodes but the lost ones run.
pub(super) fn needs_restore(
    row: &ShardRow,
    is_mirror: bool,
    lost: &BTreeSet<NodeId>,
    copies: &BTreeMap<NodeId, LogCopy>,
) -> bool {
    if has_lost_majority(row, lost) {
        return true;
    }
    if let Some(restorer) = row.restorer {
        return lost.contains(&restorer);
    }
    let copy = |node: &NodeId| copies.get(node).copied().unwrap_or_default();
    // If every voter responds, an election accepts unsure replicas, and in a mirror also those in doubt.
    let is_blocked =
        row.voters().iter().any(|node| lost.contains(node) || (!is_mirror && copy(node).is_in_doubt));
    let cannot_elect = |set: &Vec<NodeId>| {
        let untrusted =
            set.iter().filter(|node| lost.contains(node) || copy(node).is_in_doubt || copy(node).is_unsure);
        untrusted.count() >= majority_size(set)
    };
    is_blocked
        && row.leader().is_none_or(|leader| lost.contains(&leader.node))
        && std::iter::once(&row.members).chain(&row.previous_members).any(cannot_elect)
}

/// Shortens the copies whose uncommitted frames a later leader may have replaced, and returns their nodes. Readers may
/// have passed the offsets of those frames.
pub(super) fn exclude_stale_tails(row: &ShardRow, copies: &mut BTreeMap<NodeId, LogCopy>) -> Vec<NodeId> {
    let mut stale_nodes = Vec::new();
    for (node, copy) in copies {
        if row.last_elected_leader.is_some_and(|last| last.node != *node && copy.end.epoch.0 < last.epoch.0) {
            copy.end.seq = copy.committed_seq;
            stale_nodes.push(*node);
        }
    }
    stale_nodes
}

/// Returns the last leader's copy if it has no frame of that leader's epoch. Its disk may have been rolled back to
/// uncommitted frames that were replaced before its election.
pub(super) fn leader_without_its_epoch<'a>(
    row: &ShardRow,
    copies: &'a mut BTreeMap<NodeId, LogCopy>,
) -> Option<(NodeId, &'a mut LogCopy)> {
    let last = row.last_elected_leader?;
    Some((last.node, copies.get_mut(&last.node).filter(|copy| copy.end.epoch.0 < last.epoch.0)?))
}

/// Returns the new replica set, best log first. `replica_counts` lists the nodes that are available, and is updated.
pub(super) fn choose_members(
    row: &ShardRow,
    copies: &BTreeMap<NodeId, LogCopy>,
    replica_counts: &mut BTreeMap<NodeId, usize>,
    replication_factor: usize,
    zones: &Zones,
) -> Vec<NodeId> {
    let mut members: Vec<NodeId> = replica_counts.keys().copied().collect();
    members.sort_by_key(|node| {
        let copy = copies.get(node).copied().unwrap_or_default();
        (Reverse(copy.end), !row.members.contains(node), copy.is_in_doubt, replica_counts[node])
    });
    // Surviving logs take precedence over zones.
    let has_log = |node: &&NodeId| {
        row.members.contains(node) || copies.get(*node).is_some_and(|copy| copy.end.seq.0 > 0)
    };
    let holder_count = members.iter().take(replication_factor).take_while(has_log).count();
    let other_nodes = members.split_off(holder_count);
    zones.fill(&mut members, &other_nodes, replication_factor);
    for node in members.iter().filter(|node| !row.members.contains(node)) {
        *replica_counts.entry(*node).or_default() += 1;
    }
    members
}

#[cfg(test)]
mod tests {
    use meridian_metadata::placement::ElectedLeader;
    use meridian_types::{Boot, LeaderEpoch, LogEnd, LogEpoch, Seq, SetVersion};

    use super::*;

    fn row(replicas: u32) -> ShardRow {
        ShardRow {
            replica_set_version: SetVersion(1),
            members: (1..=replicas).map(NodeId).collect(),
            learner: None,
            previous_members: None,
            replica_set_change_epoch: LeaderEpoch(0),
            latest_epoch: LeaderEpoch(2),
            last_elected_leader: None,
            pending_move: None,
            restorer: None,
        }
    }

    #[test]
    fn restores_only_shards_that_cannot_recover_by_themselves() {
        let intact = LogCopy::default();
        let (in_doubt, unsure) =
            (LogCopy { is_in_doubt: true, ..intact }, LogCopy { is_unsure: true, ..intact });
        let restoring = ShardRow { restorer: Some(NodeId(3)), ..row(3) };
        for (row, is_mirror, lost, first_copy, expected) in [
            (row(3), false, vec![3], intact, false),
            (row(3), true, vec![2, 3], intact, true),
            (row(2), false, vec![2], intact, true),
            (row(3), false, vec![], in_doubt, false),
            (row(3), false, vec![3], unsure, true),
            (row(1), false, vec![], in_doubt, true),
            (row(1), true, vec![], in_doubt, false),
            (row(1), false, vec![], unsure, false),
            (restoring.clone(), false, vec![2], in_doubt, false),
            (restoring, false, vec![3], intact, true),
        ] {
            let lost: BTreeSet<NodeId> = lost.into_iter().map(NodeId).collect();
            let copies = BTreeMap::from([(NodeId(1), first_copy)]);
            assert_eq!(
                needs_restore(&row, is_mirror, &lost, &copies),
                expected,
                "{row:?} {lost:?} {copies:?}"
            );
        }
    }

    #[test]
    fn prefers_the_best_log_and_then_the_least_loaded_nodes() {
        let survivor = LogCopy { end: LogEnd { epoch: LogEpoch(1), seq: Seq(5) }, ..LogCopy::default() };
        let mut counts = BTreeMap::from([(NodeId(3), 9), (NodeId(4), 7), (NodeId(5), 2), (NodeId(6), 0)]);
        let copies = BTreeMap::from([(NodeId(3), survivor)]);
        assert_eq!(
            choose_members(&row(3), &copies, &mut counts, 3, &Zones::default()),
            [3, 6, 5].map(NodeId)
        );
        let zones =
            Zones::from_iter([3, 6].map(|node| (NodeId(node), meridian_types::ZoneName::new("a").unwrap())));
        assert_eq!(choose_members(&row(3), &copies, &mut counts, 3, &zones), [3, 5, 4].map(NodeId));
    }

    #[test]
    fn keeps_only_tails_that_the_last_leader_had() {
        let last = ElectedLeader { epoch: LeaderEpoch(2), node: NodeId(1), boot_number: Boot(1) };
        let mut copies = BTreeMap::from([(1, 1), (2, 1), (3, 2)].map(|(node, epoch)| {
            let end = LogEnd { epoch: LogEpoch(epoch), seq: Seq(9) };
            (NodeId(node), LogCopy { committed_seq: Seq(4), end, ..LogCopy::default() })
        }));
        let row = ShardRow { last_elected_leader: Some(last), ..row(3) };
        assert_eq!(exclude_stale_tails(&row, &mut copies), [NodeId(2)]);
        assert_eq!(copies.values().map(|copy| copy.end.seq.0).collect::<Vec<_>>(), [9, 4, 9]);
        let (leader, copy) = leader_without_its_epoch(&row, &mut copies).unwrap();
        assert_eq!(leader, NodeId(1));
        copy.end.epoch = LogEpoch(2);
        assert_eq!(leader_without_its_epoch(&row, &mut copies), None);
    }
}
