//! Tests of membership steps, and a property test that no step makes the majority depend on dead nodes.

use proptest::prelude::*;

use super::*;

/// Builds the desired members from (node, region) pairs. Region 1 is `us`, 2 is `eu`, and so on.
fn desired_members(nodes: &[(u32, u16)]) -> BTreeMap<NodeId, DesiredMember> {
    let to_desired_member = |&(id, region): &(u32, u16)| {
        (NodeId(id), DesiredMember { region: RegionId(region), peer_address: format!("n{id}:1") })
    };
    nodes.iter().map(to_desired_member).collect()
}

fn node_set(nodes: &[u32]) -> BTreeSet<NodeId> {
    nodes.iter().map(|&id| NodeId(id)).collect()
}

fn leader_view(
    voters: &[u32],
    caught_up: &[u32],
    lagging: &[u32],
    unreachable: &[u32],
) -> LeaderMembershipView {
    let pair_with_state = |nodes: &[u32], member_state| {
        nodes.iter().map(move |&id| (NodeId(id), member_state)).collect::<Vec<_>>()
    };
    let members = [
        pair_with_state(caught_up, MemberState::CaughtUp),
        pair_with_state(lagging, MemberState::Lagging),
        pair_with_state(unreachable, MemberState::Unreachable),
    ];
    LeaderMembershipView {
        voters: node_set(voters),
        members: members.into_iter().flatten().collect(),
        is_joint_consensus: false,
    }
}

const THREE_US_NODES: &[(u32, u16)] = &[(1, 1), (2, 1), (3, 1)];

fn desired_with_extra(nodes: &[(u32, u16)], extra: &[(u32, u16)]) -> BTreeMap<NodeId, DesiredMember> {
    desired_members(&[nodes, extra].concat())
}

#[test]
fn fourth_node_stays_learner() {
    let four_desired_nodes = desired_with_extra(THREE_US_NODES, &[(4, 1)]);
    for policy in [VoterPolicy::Catalog, VoterPolicy::Placement] {
        let view_before = leader_view(&[1, 2, 3], &[1, 2, 3], &[], &[]);
        assert_eq!(
            next_membership_step(policy, &four_desired_nodes, &view_before),
            Some(MembershipStep::AddLearner(NodeId(4)))
        );
        let lagging_learner_view = leader_view(&[1, 2, 3], &[1, 2, 3], &[4], &[]);
        assert_eq!(next_membership_step(policy, &four_desired_nodes, &lagging_learner_view), None);
        let caught_up_learner_view = leader_view(&[1, 2, 3], &[1, 2, 3, 4], &[], &[]);
        assert_eq!(
            next_membership_step(policy, &four_desired_nodes, &caught_up_learner_view),
            None,
            "a fourth voter would let no more of them fail"
        );
    }
}

#[test]
fn replaces_removed_voter_with_caught_up_learner() {
    let without_node_1 = desired_members(&[(2, 1), (3, 1), (4, 1)]);
    let caught_up_learner_view = leader_view(&[1, 2, 3], &[1, 2, 3, 4], &[], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Placement, &without_node_1, &caught_up_learner_view),
        Some(MembershipStep::SetVoters(node_set(&[2, 3, 4])))
    );
    let node_1_dead = leader_view(&[1, 2, 3], &[2, 3, 4], &[], &[1]);
    assert_eq!(
        next_membership_step(VoterPolicy::Placement, &without_node_1, &node_1_dead),
        Some(MembershipStep::SetVoters(node_set(&[2, 3, 4])))
    );
    // The change does not wait for a lagging learner.
    let lagging_view = leader_view(&[1, 2, 3], &[1, 2, 3], &[4], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Placement, &without_node_1, &lagging_view),
        Some(MembershipStep::SetVoters(node_set(&[2, 3])))
    );
    let final_view = leader_view(&[2, 3, 4], &[2, 3, 4], &[], &[]);
    assert_eq!(next_membership_step(VoterPolicy::Placement, &without_node_1, &final_view), None);
}

#[test]
fn new_voter_set_needs_reachable_majority() {
    // Node 1 is removed and node 2 is dead. Node 3 alone is not a majority of the new voter set {2, 3}, so the change
    // would never commit.
    let remaining_nodes = desired_members(&[(2, 1), (3, 1)]);
    let node_2_unreachable = leader_view(&[1, 2, 3], &[1, 3], &[], &[2]);
    assert_eq!(next_membership_step(VoterPolicy::Placement, &remaining_nodes, &node_2_unreachable), None);
    let node_2_reachable_view = leader_view(&[1, 2, 3], &[1, 3], &[2], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Placement, &remaining_nodes, &node_2_reachable_view),
        Some(MembershipStep::SetVoters(node_set(&[2, 3])))
    );
}

#[test]
fn grows_voters_to_three_then_five() {
    let three_desired_members = desired_members(THREE_US_NODES);
    let one_caught_up_view = leader_view(&[1], &[1, 2], &[3], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Placement, &three_desired_members, &one_caught_up_view),
        None,
        "two voters are worse than one"
    );
    let both_caught_up_view = leader_view(&[1], &[1, 2, 3], &[], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Placement, &three_desired_members, &both_caught_up_view),
        Some(MembershipStep::SetVoters(node_set(&[1, 2, 3])))
    );
    let seven_nodes = desired_with_extra(THREE_US_NODES, &[(4, 1), (5, 1), (6, 1), (7, 1)]);
    let all_caught_up = leader_view(&[1, 2, 3], &[1, 2, 3, 4, 5, 6, 7], &[], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Placement, &seven_nodes, &all_caught_up),
        Some(MembershipStep::SetVoters(node_set(&[1, 2, 3, 4, 5])))
    );
    assert_eq!(
        next_membership_step(VoterPolicy::Catalog, &seven_nodes, &all_caught_up),
        None,
        "three of a region"
    );
    let seven_voter_view = leader_view(&[1, 2, 3, 4, 5, 6, 7], &[1, 2, 3, 4, 5, 6, 7], &[], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Placement, &seven_nodes, &seven_voter_view),
        None,
        "founders vote until they are removed"
    );
    // Two founders grow to three voters.
    let two_voter_view = leader_view(&[1, 2], &[1, 2, 3], &[], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Placement, &three_desired_members, &two_voter_view),
        Some(MembershipStep::SetVoters(node_set(&[1, 2, 3])))
    );
}

#[test]
fn no_region_gains_half_of_catalog_votes() {
    let nodes_in_three_regions: &[(u32, u16)] = &[(1, 1), (2, 2), (3, 3)];
    let extra_us_nodes = desired_with_extra(nodes_in_three_regions, &[(4, 1), (5, 1)]);
    let all_caught_up = leader_view(&[1, 2, 3], &[1, 2, 3, 4, 5], &[], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Catalog, &extra_us_nodes, &all_caught_up),
        None,
        "us alone would decide"
    );
    let balanced_nodes = desired_with_extra(nodes_in_three_regions, &[(4, 1), (5, 2)]);
    assert_eq!(
        next_membership_step(VoterPolicy::Catalog, &balanced_nodes, &all_caught_up),
        Some(MembershipStep::SetVoters(node_set(&[1, 2, 3, 4, 5])))
    );
    // If a cluster was bootstrapped with its voters spread unevenly over regions, a change that does not increase the
    // imbalance is allowed.
    let unbalanced_nodes = desired_members(&[(1, 1), (2, 1), (3, 2), (4, 3), (5, 3)]);
    let remaining_nodes = leader_view(&[1, 2, 3, 4], &[1, 2, 3, 4, 5], &[], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Catalog, &unbalanced_nodes, &remaining_nodes),
        Some(MembershipStep::SetVoters(node_set(&[1, 2, 3, 4, 5])))
    );
    // With five regions, each has one voter.
    let five_region_members = desired_members(&[(1, 1), (2, 2), (3, 3), (4, 4), (5, 5), (6, 1), (7, 2)]);
    let view_with_ready_learners = leader_view(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5, 6, 7], &[], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Catalog, &five_region_members, &view_with_ready_learners),
        None
    );
    // With two regions of one voter each, a third voter is added. One region then has a majority, and survives the
    // loss of the other.
    let two_region_members = desired_members(&[(1, 1), (2, 2), (3, 1)]);
    let tied_view = leader_view(&[1, 2], &[1, 2, 3], &[], &[]);
    assert_eq!(
        next_membership_step(VoterPolicy::Catalog, &two_region_members, &tied_view),
        Some(MembershipStep::SetVoters(node_set(&[1, 2, 3])))
    );
}

#[test]
fn finishes_joint_change_first_and_removes_learners_last() {
    let mut joint_view = leader_view(&[1, 2, 3, 4], &[1, 2, 3, 4], &[], &[]);
    joint_view.is_joint_consensus = true;
    let four_desired_nodes = desired_with_extra(THREE_US_NODES, &[(4, 1)]);
    assert_eq!(
        next_membership_step(VoterPolicy::Placement, &four_desired_nodes, &joint_view),
        Some(MembershipStep::FinishJointConsensus)
    );
    let view_with_obsolete_learner = leader_view(&[1, 2, 3], &[1, 2, 3], &[], &[4]);
    assert_eq!(
        next_membership_step(
            VoterPolicy::Placement,
            &desired_members(THREE_US_NODES),
            &view_with_obsolete_learner
        ),
        Some(MembershipStep::RemoveLearner(NodeId(4)))
    );
}

/// A random change to the cluster. The live nodes must be able to commit each Raft membership change that follows from
/// it.
#[derive(Clone, Debug)]
enum ClusterEvent {
    Add(u32, u16),
    Remove(u32),
    Crash(u32),
    Recover(u32),
}

fn any_event() -> impl Strategy<Value = ClusterEvent> {
    prop_oneof![
        3 => (1u32..12, 1u16..5).prop_map(|(id, region)| ClusterEvent::Add(id, region)),
        2 => (1u32..12).prop_map(ClusterEvent::Remove),
        2 => (1u32..12).prop_map(ClusterEvent::Crash),
        2 => (1u32..12).prop_map(ClusterEvent::Recover),
    ]
}

proptest! {
    #[test]
    fn converges_and_keeps_live_majority(events in proptest::collection::vec(any_event(), 0..40), placement: bool) {
        let policy = if placement { VoterPolicy::Placement } else { VoterPolicy::Catalog };
        let mut nodes: BTreeMap<u32, u16> = BTreeMap::from([(1, 1), (2, 2), (3, 3)]);
        let mut dead_nodes: BTreeSet<u32> = BTreeSet::new();
        let mut view = leader_view(&[1, 2, 3], &[1, 2, 3], &[], &[]);
        for event in events {
            match event {
                ClusterEvent::Add(id, region) => drop(nodes.entry(id).or_insert(if placement { 1 } else { region })),
                ClusterEvent::Remove(id) if nodes.len() > 1 => drop(nodes.remove(&id)),
                ClusterEvent::Crash(id) => drop(dead_nodes.insert(id)),
                ClusterEvent::Recover(id) => drop(dead_nodes.remove(&id)),
                ClusterEvent::Remove(_) => {}
            }
            let node_regions: Vec<(u32, u16)> = nodes.iter().map(|(id, region)| (*id, *region)).collect();
            let desired_membership = desired_members(&node_regions);
            let has_live_majority = |set: &BTreeSet<NodeId>| {
                set.iter().filter(|node| !dead_nodes.contains(&node.0)).count() > set.len() / 2
            };
            for node in view.members.clone().keys() {
                view.members.insert(*node, if dead_nodes.contains(&node.0) { MemberState::Unreachable } else { MemberState::CaughtUp });
            }
            // Apply steps only while the voters have a live majority, because the group otherwise has no leader.
            let mut step_count = 0;
            while has_live_majority(&view.voters) && let Some(step) = next_membership_step(policy, &desired_membership, &view) {
                step_count += 1;
                prop_assert!(step_count < 40, "it does not come to rest: {step:?}, {view:?}");
                match step {
                    MembershipStep::FinishJointConsensus => prop_assert!(false, "no change was cut short"),
                    MembershipStep::AddLearner(node) => {
                        let member_state = if dead_nodes.contains(&node.0) { MemberState::Unreachable } else { MemberState::CaughtUp };
                        prop_assert_eq!(view.members.insert(node, member_state), None);
                    }
                    MembershipStep::SetVoters(voters) => {
                        prop_assert!(has_live_majority(&voters), "{voters:?} cannot decide anything: {dead_nodes:?}");
                        let added_voters = voters.difference(&view.voters);
                        for node in added_voters {
                            prop_assert!(view.is_caught_up(*node) && desired_membership.contains_key(node));
                        }
                        for node in view.voters.difference(&voters) {
                            prop_assert!(!desired_membership.contains_key(node), "{node} votes until it is removed");
                            view.members.remove(node);
                        }
                        view.voters = voters;
                    }
                    MembershipStep::RemoveLearner(node) => {
                        prop_assert!(!view.voters.contains(&node) && !desired_membership.contains_key(&node));
                        view.members.remove(&node);
                    }
                }
            }
        }
    }
}
