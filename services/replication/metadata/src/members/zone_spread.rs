//! Spreads each region's Raft voters over its zones.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, RegionId};

use super::{DesiredMember, LeaderMembershipView, MemberState};
use crate::zones::Zones;

/// Exchanges `voters` for caught-up nodes of the same region until they are spread as well as possible. A group within
/// one region also gives up voters if it then survives a zone. Never demotes `leader`.
pub fn spread_voters_over_zones(
    mut voters: BTreeSet<NodeId>,
    zones: &Zones,
    desired_members: &BTreeMap<NodeId, DesiredMember>,
    leader: NodeId,
    view: &LeaderMembershipView,
) -> BTreeSet<NodeId> {
    let remove_from_largest_zone = |set: &mut Vec<NodeId>| {
        let removed = set.iter().copied().filter(|node| *node != leader).max_by_key(|node| {
            // Keeping the current voters makes the result stable.
            (
                zones.peer_count(set, *node),
                !view.voters.contains(node),
                view.has_state(*node, MemberState::Unreachable),
                *node,
            )
        });
        set.retain(|node| Some(*node) != removed);
    };
    let survives_zone =
        |set: &[NodeId]| set.iter().all(|node| 2 * (zones.peer_count(set, *node) + 1) < set.len());
    let mut nodes_by_region: BTreeMap<RegionId, Vec<NodeId>> = BTreeMap::new();
    for (node, member) in desired_members {
        if voters.contains(node) || view.voters.contains(node) || view.is_caught_up(*node) {
            nodes_by_region.entry(member.region).or_default().push(*node);
        }
    }
    let voter_count = voters.len();
    for nodes in nodes_by_region.values() {
        let mut chosen: Vec<NodeId> = nodes.iter().copied().filter(|node| voters.remove(node)).collect();
        let best_addition = |set: &[NodeId]| {
            let improvements = nodes.iter().copied().filter(|node| zones.improves_spread(set, *node));
            improvements.min_by_key(|node| (zones.peer_count(set, *node), !view.voters.contains(node)))
        };
        while let Some(node) = best_addition(&chosen) {
            remove_from_largest_zone(&mut chosen);
            chosen.push(node);
        }
        // Among several regions, fewer votes would change which region's loss the group survives.
        if chosen.len() == voter_count {
            let mut fewer = chosen.clone();
            while fewer.len() > 3 && !survives_zone(&fewer) {
                remove_from_largest_zone(&mut fewer);
            }
            if survives_zone(&fewer) {
                chosen = fewer;
            }
        }
        voters.extend(chosen);
    }
    voters
}

#[cfg(test)]
mod tests {
    use meridian_types::ZoneName;
    use proptest::prelude::*;

    use super::*;
    use crate::members::{VoterPolicy, desired_voters};

    /// Returns the next voters under leader 1. Each character of `layout` is a node's zone, or `-` for none. Spaces
    /// separate regions.
    fn next_voters(policy: VoterPolicy, layout: &str, voters: &[u32], unreachable: &[u32]) -> Vec<u32> {
        let (mut members, mut zones) = (BTreeMap::new(), Vec::new());
        let mut view = LeaderMembershipView {
            voters: voters.iter().copied().map(NodeId).collect(),
            ..LeaderMembershipView::default()
        };
        let nodes = (1u16..)
            .zip(layout.split(' '))
            .flat_map(|(region, text)| text.chars().map(move |zone| (region, zone)));
        for (id, (region, zone)) in (1u32..).zip(nodes) {
            members
                .insert(NodeId(id), DesiredMember { region: RegionId(region), peer_address: String::new() });
            zones.extend(ZoneName::new(zone).ok().map(|zone| (NodeId(id), zone)));
            let state =
                if unreachable.contains(&id) { MemberState::Unreachable } else { MemberState::CaughtUp };
            view.members.insert(NodeId(id), state);
        }
        let voters = desired_voters(policy, &members, &view);
        let voters =
            spread_voters_over_zones(voters, &zones.into_iter().collect(), &members, NodeId(1), &view);
        voters.into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn exchanges_voters_only_for_caught_up_nodes_of_their_region() {
        let catalog = VoterPolicy::Catalog;
        assert_eq!(next_voters(catalog, "aaabbc", &[1, 2, 3], &[]), [1, 4, 6]);
        assert_eq!(next_voters(catalog, "aaabbc", &[1, 2, 3], &[2, 6]), [1, 3, 4]);
        assert_eq!(next_voters(catalog, "aaa bbbc", &[1, 2, 3, 4, 5], &[]), [1, 2, 3, 4, 7]);
        assert_eq!(next_voters(catalog, "aaa--", &[1, 2, 3], &[]), [1, 2, 3]);
    }

    #[test]
    fn gives_up_voters_only_to_survive_a_zone() {
        let placement = VoterPolicy::Placement;
        assert_eq!(next_voters(placement, "aaabc", &[1, 2, 3, 4, 5], &[]), [1, 4, 5]);
        assert_eq!(next_voters(placement, "aaabb", &[1, 2, 3, 4, 5], &[]), [1, 2, 3, 4, 5]);
        assert_eq!(next_voters(placement, "----", &[1, 2, 3, 4], &[]), [1, 2, 3, 4]);
    }

    proptest! {
        #[test]
        fn voters_settle_and_survive_any_of_three_zones(layout in "[a-d]{3,9}", founders in 1u32..10, is_catalog in any::<bool>()) {
            let policy = if is_catalog { VoterPolicy::Catalog } else { VoterPolicy::Placement };
            let founders: Vec<u32> = (1..=founders).take(layout.len()).collect();
            let voters = next_voters(policy, &layout, &founders, &[]);
            let voters = next_voters(policy, &layout, &voters, &[]);
            prop_assert!(voters.contains(&1));
            prop_assert_eq!(&next_voters(policy, &layout, &voters, &[]), &voters);
            let zones: BTreeSet<u8> = layout.bytes().collect();
            for zone in &zones {
                let lost = voters.iter().filter(|node| layout.as_bytes()[**node as usize - 1] == *zone).count();
                prop_assert!(zones.len() < 3 || 2 * lost < voters.len(), "{:?}", voters);
            }
        }
    }
}
