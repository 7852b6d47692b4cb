//! Computes the next step that moves a Raft group's voters and learners towards the desired membership.
//!
//! A step never depends on an unreachable node: a new voter set must have a reachable majority, and a node becomes a
//! voter only once it has caught up.

mod balanced;
mod quorum_status;
#[cfg(test)]
mod tests;
mod zone_spread;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use meridian_types::{NodeId, RegionId, listed};

pub use balanced::region_balanced_voters;
pub use quorum_status::QuorumStatus;
pub use zone_spread::spread_voters_over_zones;

/// Determines how many nodes of a group vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoterPolicy {
    /// Three voters per region, or one if there are five regions or more. Founding nodes can exceed this limit, because
    /// voters keep their vote until they are removed.
    Catalog,
    /// The policy of a placement group: five voters, or all of the region's founders if there are more than five.
    Placement,
}

impl VoterPolicy {
    /// Returns the number of voters per region in a group that spans `regions` regions.
    fn voters_per_region(self, regions: usize) -> usize {
        match self {
            Self::Catalog if regions >= 5 => 1,
            Self::Catalog => 3,
            Self::Placement => 5,
        }
    }
}

/// A node that the group should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredMember {
    pub region: RegionId,
    pub peer_address: String,
}

/// A member's state, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    Unreachable,
    /// Reachable, but far behind on the log.
    Lagging,
    /// Reachable, and at or near the end of the log.
    CaughtUp,
}

/// The group's membership, as seen by the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderMembershipView {
    pub voters: BTreeSet<NodeId>,
    /// All voters and learners, including the leader.
    pub members: BTreeMap<NodeId, MemberState>,
    /// Whether an interrupted change left the group in joint consensus.
    pub is_joint_consensus: bool,
}

impl LeaderMembershipView {
    fn has_state(&self, node: NodeId, state: MemberState) -> bool {
        self.members.get(&node) == Some(&state)
    }

    pub fn is_caught_up(&self, node: NodeId) -> bool {
        self.has_state(node, MemberState::CaughtUp)
    }
}

/// One membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// Completes a membership change that was interrupted in joint consensus.
    FinishJointConsensus,
    AddLearner(NodeId),
    /// Replaces the voter set.
    SetVoters(BTreeSet<NodeId>),
    RemoveLearner(NodeId),
}

impl fmt::Display for MembershipStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FinishJointConsensus => f.write_str("finish the previous change"),
            Self::AddLearner(node) => write!(f, "add node {node} as a learner"),
            Self::SetVoters(voters) => write!(f, "voters: {}", listed(voters)),
            Self::RemoveLearner(node) => write!(f, "remove learner {node}"),
        }
    }
}

/// Returns the next membership change, or `None` if none is needed or possible now.
pub fn next_membership_step(
    policy: VoterPolicy,
    desired_members: &BTreeMap<NodeId, DesiredMember>,
    view: &LeaderMembershipView,
) -> Option<MembershipStep> {
    next_step_towards_voters(desired_voters(policy, desired_members, view), desired_members, view)
}

/// Returns the next membership change towards `voters`, or `None` if none is needed or possible now.
pub fn next_step_towards_voters(
    voters: BTreeSet<NodeId>,
    desired_members: &BTreeMap<NodeId, DesiredMember>,
    view: &LeaderMembershipView,
) -> Option<MembershipStep> {
    // No desired nodes means that the state machine is not bootstrapped yet, so change nothing.
    if desired_members.is_empty() {
        return None;
    }
    if view.is_joint_consensus {
        return Some(MembershipStep::FinishJointConsensus);
    }
    if let Some((node, _)) = desired_members.iter().find(|(node, _)| !view.members.contains_key(node)) {
        return Some(MembershipStep::AddLearner(*node));
    }
    let reachable_count =
        voters.iter().filter(|node| !view.has_state(**node, MemberState::Unreachable)).count();
    if voters != view.voters && reachable_count > voters.len() / 2 {
        return Some(MembershipStep::SetVoters(voters));
    }
    let is_obsolete = |node: &&NodeId| !desired_members.contains_key(node) && !view.voters.contains(node);
    view.members.keys().find(is_obsolete).map(|node| MembershipStep::RemoveLearner(*node))
}

/// Returns the current voters that are still desired, plus as many caught-up nodes as the policy allows. Nodes are
/// added only if:
/// - the voter count becomes odd, since an even count tolerates no more failures than the odd count below it, and
/// - no region ends up with half of the votes, if there are three or more regions.
pub fn desired_voters(
    policy: VoterPolicy,
    desired_members: &BTreeMap<NodeId, DesiredMember>,
    view: &LeaderMembershipView,
) -> BTreeSet<NodeId> {
    let regions: BTreeSet<RegionId> = desired_members.values().map(|node| node.region).collect();
    let max_per_region = policy.voters_per_region(regions.len());
    let retained_voters: BTreeSet<NodeId> =
        view.voters.iter().copied().filter(|node| desired_members.contains_key(node)).collect();
    let mut voters_by_region: BTreeMap<RegionId, usize> = BTreeMap::new();
    for node in retained_voters.iter().filter_map(|node| desired_members.get(node)) {
        *voters_by_region.entry(node.region).or_default() += 1;
    }
    let previous_max_region_votes = voters_by_region.values().copied().max().unwrap_or(0);
    let mut candidates: Vec<(NodeId, RegionId)> = desired_members
        .iter()
        .filter(|(node, _)| !retained_voters.contains(node) && view.is_caught_up(**node))
        .map(|(node, row)| (*node, row.region))
        .collect();
    let (mut candidate_voters, mut best_voters) = (retained_voters.clone(), retained_voters);
    // Add candidates as voters one at a time, each from the region that has the fewest voters so far.
    while let Some(index) = (0..candidates.len())
        .filter(|index| voters_by_region.get(&candidates[*index].1).copied().unwrap_or(0) < max_per_region)
        .min_by_key(|index| {
            (voters_by_region.get(&candidates[*index].1).copied().unwrap_or(0), candidates[*index].0)
        })
    {
        let (node, region) = candidates.remove(index);
        candidate_voters.insert(node);
        *voters_by_region.entry(region).or_default() += 1;
        let max_region_votes = voters_by_region.values().copied().max().unwrap_or(0);
        let is_balanced = voters_by_region.len() < 3
            || max_region_votes * 2 < candidate_voters.len()
            || max_region_votes <= previous_max_region_votes;
        if !candidate_voters.len().is_multiple_of(2) && is_balanced {
            best_voters.clone_from(&candidate_voters);
        }
    }
    best_voters
}
