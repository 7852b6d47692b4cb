//! Spreads the catalog's voters across regions, in a cluster that has added or removed a region since it was
//! bootstrapped.
//!
//! Unlike [`VoterPolicy::Catalog`], this policy also takes votes away from nodes that remain in the cluster, so that
//! the catalog survives the loss of any one of three or more regions.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, RegionId};

use super::{DesiredMember, LeaderMembershipView, MemberState, VoterPolicy};

/// Chooses the largest odd set of voters from `voting_regions`. With three or more regions, no region may have half of
/// the votes. Only current voters and caught-up learners qualify. If there are none, the current voters are kept.
pub fn region_balanced_voters(
    voting_regions: &BTreeSet<RegionId>,
    desired_members: &BTreeMap<NodeId, DesiredMember>,
    leader: NodeId,
    view: &LeaderMembershipView,
) -> BTreeSet<NodeId> {
    // Prefer the current voters, so that the result is stable. Among them, prefer the leader, because demoting it
    // causes an election.
    let preference = |node: NodeId| {
        (!view.voters.contains(&node), node != leader, view.has_state(node, MemberState::Unreachable), node)
    };
    let mut nodes_by_region: BTreeMap<RegionId, Vec<NodeId>> = BTreeMap::new();
    for (&node, member) in desired_members {
        if voting_regions.contains(&member.region) && (view.voters.contains(&node) || view.is_caught_up(node))
        {
            nodes_by_region.entry(member.region).or_default().push(node);
        }
    }
    let region_count = nodes_by_region.len();
    let max_per_region = VoterPolicy::Catalog.voters_per_region(region_count);
    // Pair each node with the number of votes that its region has once the node is included.
    let mut candidates: Vec<(usize, NodeId)> = Vec::new();
    for mut nodes in nodes_by_region.into_values() {
        nodes.sort_by_key(|node| preference(*node));
        candidates.extend((1..=max_per_region).zip(nodes));
    }
    candidates.sort_by_key(|(region_votes, node)| (*region_votes, preference(*node)));
    while let Some(&(max_region_votes, _)) = candidates.last() {
        if !candidates.len().is_multiple_of(2)
            && (region_count < 3 || 2 * max_region_votes < candidates.len())
        {
            return candidates.into_iter().map(|(_, node)| node).collect();
        }
        candidates.pop();
    }
    view.voters.clone()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A cluster in which region N has the nodes N1, N2 and so on, all caught up.
    struct Cluster {
        members: BTreeMap<NodeId, DesiredMember>,
        voting_regions: BTreeSet<RegionId>,
        view: LeaderMembershipView,
    }

    impl Cluster {
        fn new(region_sizes: &[u32], voters: &[u32]) -> Self {
            let mut members = BTreeMap::new();
            for (region, size) in (1u16..).zip(region_sizes) {
                for index in 1..=*size {
                    let member = DesiredMember { region: RegionId(region), peer_address: String::new() };
                    members.insert(NodeId(u32::from(region) * 10 + index), member);
                }
            }
            let view = LeaderMembershipView {
                voters: voters.iter().copied().map(NodeId).collect(),
                members: members.keys().map(|node| (*node, MemberState::CaughtUp)).collect(),
                is_joint_consensus: false,
            };
            Self { voting_regions: members.values().map(|member| member.region).collect(), members, view }
        }

        fn voters(&self, leader: u32) -> Vec<u32> {
            let voters =
                region_balanced_voters(&self.voting_regions, &self.members, NodeId(leader), &self.view);
            voters.into_iter().map(|node| node.0).collect()
        }
    }

    #[test]
    fn first_region_keeps_majority_of_two_regions() {
        assert_eq!(Cluster::new(&[3, 3], &[21, 22, 23]).voters(21), [11, 12, 21, 22, 23]);
        assert_eq!(Cluster::new(&[1, 1], &[21]).voters(21), [21]);
    }

    #[test]
    fn third_region_takes_majority_from_first() {
        assert_eq!(Cluster::new(&[3, 3, 1], &[11, 12, 13, 21, 22]).voters(11), [11, 12, 13, 21, 22, 23, 31]);
        assert_eq!(Cluster::new(&[3, 1, 1], &[11, 12, 21]).voters(12), [12, 21, 31], "the leader stays");
    }

    #[test]
    fn demotes_unreachable_voter_first_and_promotes_only_caught_up_nodes() {
        let mut cluster = Cluster::new(&[3, 1, 1], &[11, 12, 21]);
        cluster.view.members.insert(NodeId(31), MemberState::Lagging);
        assert_eq!(cluster.voters(21), [11, 12, 21]);
        cluster.view.members.insert(NodeId(31), MemberState::CaughtUp);
        cluster.view.members.insert(NodeId(11), MemberState::Unreachable);
        assert_eq!(cluster.voters(21), [12, 21, 31]);
    }

    #[test]
    fn draining_region_loses_votes_once_another_node_can_take_them() {
        let mut cluster = Cluster::new(&[3, 1], &[11, 12, 13]);
        cluster.voting_regions.remove(&RegionId(1));
        assert_eq!(cluster.voters(11), [21]);
        cluster.view.members.insert(NodeId(21), MemberState::Unreachable);
        assert_eq!(cluster.voters(11), [11, 12, 13]);
    }

    proptest! {
        #[test]
        fn survives_loss_of_any_region_and_is_stable(
            region_sizes in proptest::collection::vec(1u32..6, 3..8),
            is_voter in proptest::collection::vec(any::<bool>(), 40),
        ) {
            let mut cluster = Cluster::new(&region_sizes, &[11]);
            let other_voters = cluster.members.keys().zip(is_voter).filter(|(_, is_voter)| *is_voter);
            cluster.view.voters.extend(other_voters.map(|(node, _)| *node));
            let voters = cluster.voters(11);
            prop_assert!(voters.contains(&11));
            for region in 1..8 {
                let survivors = voters.iter().filter(|node| **node / 10 != region).count();
                prop_assert!(2 * survivors > voters.len(), "{:?} needs region {}", voters, region);
            }
            cluster.view.voters = voters.iter().copied().map(NodeId).collect();
            for leader in &voters {
                prop_assert_eq!(&cluster.voters(*leader), &voters);
            }
        }
    }
}
