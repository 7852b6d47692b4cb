//! Decides whether a region survives the loss of any one zone, from its actual replica sets and voters.
//!
//! The verdict is pessimistic: a dead node stays dead, and a node without a zone is lost with every zone.

use std::collections::BTreeSet;

use meridian_metadata::QuorumStatus;
use meridian_metadata::placement::{Placement, ShardRow};
use meridian_types::{NodeId, ShardId, ZoneName, counted, listed};
use meridian_wire::v1;
use meridian_wire::v1::zone_survival::State;

/// Minimum number of zones, and of replicas, that leaves a majority after the loss of one.
const MIN_ZONES: usize = 3;

/// A region in which at least one node has a zone.
pub(super) struct RegionLayout<'a> {
    pub placement: &'a Placement,
    pub desired_shards: Vec<ShardId>,
    /// Shards from before a region restore, whose replica sets shrink only with a live majority.
    pub past_shards: BTreeSet<ShardId>,
    pub placement_quorum: QuorumStatus,
    pub catalog_quorum: QuorumStatus,
    pub dead_nodes: BTreeSet<NodeId>,
    pub full_nodes: BTreeSet<NodeId>,
    /// Other regions consider this one down, and take over its homes, unless they reach most of its nodes.
    pub has_other_regions: bool,
}

impl RegionLayout<'_> {
    pub fn zone_survival(&self) -> v1::ZoneSurvival {
        let zones: BTreeSet<&ZoneName> = self.nodes().filter_map(|node| self.zone_of(node)).collect();
        let is_unplaced =
            |shard: &ShardId| self.placement.shard(*shard).is_none_or(|row| row.restorer.is_some());
        let mut shards_at_risk: BTreeSet<ShardId> =
            self.desired_shards.iter().copied().filter(is_unplaced).collect();
        let mut reasons = Vec::new();
        if !shards_at_risk.is_empty() {
            reasons
                .push(format!("{} must still be placed or restored", counted(shards_at_risk.len(), "shard")));
        }
        let mut has_oversized_zone = false;
        for &zone in &zones {
            let mut lost = self.dead_nodes.clone();
            lost.extend(self.nodes().filter(|node| self.zone_of(*node).is_none_or(|other| other == zone)));
            let shards =
                self.placement.shards().filter(|(shard, row)| !self.stays_writable(*shard, row, &lost));
            let shards: Vec<ShardId> = shards.map(|(shard, _)| shard).collect();
            let loses_most_nodes = self.has_other_regions && 2 * lost.len() >= self.nodes().count();
            has_oversized_zone |= loses_most_nodes;
            let shard_count = counted(shards.len(), "shard");
            let groups = [
                (!shards.is_empty(), shard_count.as_str()),
                (self.placement_quorum.loses_quorum_without(&lost), "the placement group"),
                (self.catalog_quorum.loses_quorum_without(&lost), "the catalog"),
                (loses_most_nodes, "the region's nodes"),
            ];
            let affected: Vec<&str> = groups.iter().filter(|group| group.0).map(|group| group.1).collect();
            if !affected.is_empty() {
                reasons.push(format!("losing zone {zone} leaves no majority for {}", listed(affected)));
            }
            shards_at_risk.extend(shards);
        }
        let (state, remedy) = match reasons.is_empty() {
            true => (State::Survives, String::new()),
            false => (State::AtRisk, self.remedy(has_oversized_zone, !shards_at_risk.is_empty())),
        };
        v1::ZoneSurvival {
            state: state.into(),
            zones: zones.iter().map(ToString::to_string).collect(),
            reasons,
            remedy,
            shards_at_risk: u32::try_from(shards_at_risk.len()).unwrap_or(u32::MAX),
        }
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.placement.nodes().map(|(node, _)| node)
    }

    fn zone_of(&self, node: NodeId) -> Option<&ZoneName> {
        self.placement.zones().of(node)
    }

    /// A commit needs a majority of the current set, and an election half of each set.
    fn stays_writable(&self, shard: ShardId, row: &ShardRow, lost: &BTreeSet<NodeId>) -> bool {
        let compare_to_half = |set: &[NodeId]| {
            let survivors = set.iter().filter(|node| !lost.contains(node) && !self.full_nodes.contains(node));
            (2 * survivors.count()).cmp(&set.len())
        };
        let current = compare_to_half(&row.members);
        let previous = row.previous_members.as_deref().map(compare_to_half);
        let can_shrink = self.placement.can_shrink_with_half(row)
            && !self.past_shards.contains(&shard)
            && !row.members.iter().any(|node| self.full_nodes.contains(node));
        (current.is_gt() && previous.is_none_or(|previous| previous.is_ge()))
            || (current.is_eq() && can_shrink && previous.is_none_or(|previous| previous.is_gt()))
    }

    fn remedy(&self, has_oversized_zone: bool, has_shards_at_risk: bool) -> String {
        let names = |nodes: &BTreeSet<NodeId>| listed(nodes.iter().map(|node| format!("node {node}")));
        let without_zone: BTreeSet<NodeId> =
            self.nodes().filter(|node| self.zone_of(*node).is_none()).collect();
        let active: Vec<NodeId> = self.nodes().filter(|node| self.placement.is_node_active(*node)).collect();
        let zone_count = active.iter().filter_map(|node| self.zone_of(*node)).collect::<BTreeSet<_>>().len();
        let (zones, replicas) = (self.placement.zones(), self.placement.replication_factor());
        let mut best_set = Vec::new();
        zones.fill(&mut best_set, &active, replicas);
        if !self.dead_nodes.is_empty() {
            format!("start or replace {}", names(&self.dead_nodes))
        } else if !without_zone.is_empty() {
            format!("restart {} with node.zone set", names(&without_zone))
        } else if zone_count < MIN_ZONES {
            format!("run active nodes in at least {MIN_ZONES} zones, instead of {zone_count}")
        } else if best_set.iter().any(|node| 2 * (zones.peer_count(&best_set, *node) + 1) >= best_set.len()) {
            format!(
                "change the replication factor from {replicas} to {MIN_ZONES} with `meridian region set-replication`"
            )
        } else if !self.full_nodes.is_empty() {
            format!("free disk space on {}", names(&self.full_nodes))
        } else if has_oversized_zone {
            "add or remove nodes until each zone has fewer than half of them".to_owned()
        } else if has_shards_at_risk {
            "wait for the replicas to move, which needs disks that stay under 85% full; `meridian shard list` shows the progress".to_owned()
        } else {
            "wait for the voters to change, which requires a catalog with at least three voters".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_metadata::placement::{BootstrapPlacement, JoinRequest, PlacementChange};
    use meridian_metadata::zones::NodeZone;
    use meridian_types::{ClusterUuid, DiskUuid, Incarnation, Origin, RegionId, SetVersion, ShardNo};

    use super::*;

    const SHARD: ShardId =
        ShardId { origin: Origin { region: RegionId(1), incarnation: Incarnation(1) }, no: ShardNo(0) };

    /// Places one shard on the first `replicas` nodes. Each character of `zones` is a node's zone, or `-` for none.
    fn placement(zones: &str, replicas: u8) -> Placement {
        let nodes = || (1..).map(NodeId).zip(zones.chars());
        let founders = nodes().map(|(node, _)| JoinRequest {
            node,
            disk: DiskUuid(format!("{:032}", node.0).parse().unwrap()),
            peer_address: "peer".into(),
            client_address: "client".into(),
        });
        let mut changes = vec![
            PlacementChange::Bootstrap(BootstrapPlacement {
                cluster: ClusterUuid("1".repeat(32).parse().unwrap()),
                region: RegionId(1),
                replication_factor: replicas,
                nodes: founders.collect(),
            }),
            PlacementChange::CreateShard {
                shard: SHARD,
                members: (1..=u32::from(replicas)).map(NodeId).collect(),
            },
        ];
        changes.extend(nodes().map(|(node, zone)| {
            PlacementChange::SetNodeZone(NodeZone { node, zone: ZoneName::new(zone).ok() })
        }));
        let mut placement = Placement::default();
        for change in changes {
            placement.apply_change(change).unwrap();
        }
        placement
    }

    fn quorum(voters: [u32; 3]) -> QuorumStatus {
        QuorumStatus { voter_sets: vec![voters.map(NodeId).into()], leader: None }
    }

    fn layout(placement: &Placement) -> RegionLayout<'_> {
        RegionLayout {
            placement,
            desired_shards: vec![SHARD],
            past_shards: BTreeSet::new(),
            placement_quorum: quorum([1, 2, 3]),
            catalog_quorum: quorum([1, 2, 3]),
            dead_nodes: BTreeSet::new(),
            full_nodes: BTreeSet::new(),
            has_other_regions: false,
        }
    }

    fn assert_at_risk(layout: &RegionLayout<'_>, text: &str) {
        let survival = layout.zone_survival();
        assert_eq!(survival.state(), State::AtRisk, "{text}");
        assert!(format!("{survival:?}").contains(text), "{text}: {survival:?}");
    }

    #[test]
    fn names_the_remedy_for_each_layout() {
        for (zones, replicas, remedy) in [
            ("aab", 3, "at least 3 zones, instead of 2"),
            ("ab-", 3, "restart node 3 with node.zone"),
            ("abc", 1, "replication factor from 1"),
            ("abca", 4, "replication factor from 4"),
            ("aabc", 3, "wait for the replicas"),
        ] {
            assert_at_risk(&layout(&placement(zones, replicas)), remedy);
        }
    }

    #[test]
    fn spread_replicas_are_not_enough() {
        let placement = placement("abca", 3);
        let healthy = || layout(&placement);
        assert_eq!(healthy().zone_survival().state(), State::Survives);
        let unplaced = ShardId { no: ShardNo(1), ..SHARD };
        for (layout, text) in [
            (
                RegionLayout { catalog_quorum: quorum([1, 2, 4]), ..healthy() },
                "zone a leaves no majority for the catalog",
            ),
            (RegionLayout { placement_quorum: quorum([1, 2, 4]), ..healthy() }, "for the placement group"),
            (RegionLayout { dead_nodes: [NodeId(2)].into(), ..healthy() }, "start or replace node 2"),
            (RegionLayout { full_nodes: [NodeId(2)].into(), ..healthy() }, "free disk space on node 2"),
            (RegionLayout { has_other_regions: true, ..healthy() }, "fewer than half"),
            (RegionLayout { desired_shards: vec![unplaced], ..healthy() }, "1 shard must still be placed"),
        ] {
            assert_at_risk(&layout, text);
        }
    }

    #[test]
    fn half_of_a_growing_set_is_enough_if_it_can_revert() {
        for (zones, shards_at_risk) in [("abca", 0), ("aabc", 1)] {
            let mut placement = placement(zones, 3);
            let (shard, replica_set_version) = (SHARD, SetVersion(1));
            for change in [
                PlacementChange::SetLearner { shard, replica_set_version, node: Some(NodeId(4)) },
                PlacementChange::ChangeReplicaSet {
                    shard,
                    replica_set_version,
                    members: (1..=4).map(NodeId).collect(),
                },
            ] {
                placement.apply_change(change).unwrap();
            }
            assert_eq!(layout(&placement).zone_survival().shards_at_risk, shards_at_risk, "{zones}");
            assert_eq!(Placement::from_bytes(&placement.to_bytes()).unwrap(), placement);
        }
    }
}
