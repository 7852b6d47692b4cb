//! Computes the next step that moves a Raft group's voters and learners towards the desired membership.
//!
//! A step never depends on an unreachable node: a new voter set must have a reachable majority, and a node becomes a
//! voter only once it has caught up.

mod standing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use meridian_types::{NodeId, RegionId, listed};

pub use standing::Standing;

/// Determines how many nodes of a group vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Three voters per region, or one if there are five regions or more. Existing voters keep their vote until they
    /// are removed, so founders can exceed this.
    Catalog,
    /// Five voters, or all founders if there are more.
    Placement,
}

impl Rule {
    /// Returns the number of voters per region in a group that spans `regions` regions.
    fn of_region(self, regions: usize) -> usize {
        match self {
            Self::Catalog if regions >= 5 => 1,
            Self::Catalog => 3,
            Self::Placement => 5,
        }
    }
}

/// A node that the group should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    pub region: RegionId,
    /// The node's peer address.
    pub address: String,
}

/// A member's state, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    Silent,
    /// Reachable, but far behind on the log.
    Behind,
    /// Reachable, and at or near the end of the log.
    There,
}

/// The group's membership, as seen by the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    pub voters: BTreeSet<NodeId>,
    /// All voters and learners, including the leader.
    pub members: BTreeMap<NodeId, Reach>,
    /// Whether an interrupted change left the group in joint consensus.
    pub is_joint: bool,
}

impl Seen {
    fn is(&self, node: NodeId, reach: Reach) -> bool {
        self.members.get(&node) == Some(&reach)
    }

    pub fn is_there(&self, node: NodeId) -> bool {
        self.is(node, Reach::There)
    }
}

/// One membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Completes an interrupted change.
    Settle,
    Learn(NodeId),
    /// Replaces the voter set.
    Vote(BTreeSet<NodeId>),
    Forget(NodeId),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Settle => f.write_str("finish the previous change"),
            Self::Learn(node) => write!(f, "add node {node} as a learner"),
            Self::Vote(voters) => write!(f, "voters: {}", listed(voters)),
            Self::Forget(node) => write!(f, "remove learner {node}"),
        }
    }
}

/// Returns the next membership change, or `None` if none is needed or possible now.
pub fn next(rule: Rule, wanted: &BTreeMap<NodeId, Wanted>, seen: &Seen) -> Option<Step> {
    // The state machine has no nodes yet.
    if wanted.is_empty() {
        return None;
    }
    if seen.is_joint {
        return Some(Step::Settle);
    }
    if let Some((node, _)) = wanted.iter().find(|(node, _)| !seen.members.contains_key(node)) {
        return Some(Step::Learn(*node));
    }
    let voters = voters(rule, wanted, seen);
    let answer = voters.iter().filter(|node| !seen.is(**node, Reach::Silent)).count();
    if voters != seen.voters && answer > voters.len() / 2 {
        return Some(Step::Vote(voters));
    }
    let gone = |node: &&NodeId| !wanted.contains_key(node) && !seen.voters.contains(node);
    seen.members.keys().find(gone).map(|node| Step::Forget(*node))
}

/// Returns the current voters that are still desired, plus as many caught-up nodes as the policy allows. Nodes are
/// added only if the count becomes odd, since an even set tolerates no more failures, and if no region out of three or
/// more gains half of the votes.
fn voters(rule: Rule, wanted: &BTreeMap<NodeId, Wanted>, seen: &Seen) -> BTreeSet<NodeId> {
    let regions: BTreeSet<RegionId> = wanted.values().map(|node| node.region).collect();
    let most = rule.of_region(regions.len());
    let stay: BTreeSet<NodeId> =
        seen.voters.iter().copied().filter(|node| wanted.contains_key(node)).collect();
    let mut of_region: BTreeMap<RegionId, usize> = BTreeMap::new();
    for node in stay.iter().filter_map(|node| wanted.get(node)) {
        *of_region.entry(node.region).or_default() += 1;
    }
    let largest_before = of_region.values().copied().max().unwrap_or(0);
    let mut left: Vec<(NodeId, RegionId)> = wanted
        .iter()
        .filter(|(node, _)| !stay.contains(node) && seen.is_there(**node))
        .map(|(node, row)| (*node, row.region))
        .collect();
    let (mut set, mut best) = (stay.clone(), stay);
    // Add from the regions with the fewest voters first.
    while let Some(place) = (0..left.len())
        .filter(|place| of_region.get(&left[*place].1).copied().unwrap_or(0) < most)
        .min_by_key(|place| (of_region.get(&left[*place].1).copied().unwrap_or(0), left[*place].0))
    {
        let (node, region) = left.remove(place);
        set.insert(node);
        *of_region.entry(region).or_default() += 1;
        let largest = of_region.values().copied().max().unwrap_or(0);
        let is_spread = of_region.len() < 3 || largest * 2 < set.len() || largest <= largest_before;
        if !set.len().is_multiple_of(2) && is_spread {
            best.clone_from(&set);
        }
    }
    best
}
