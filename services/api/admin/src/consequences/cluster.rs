//! Consequences for the whole cluster, its regions and its nodes.

use meridian_metadata::catalog::{Catalog, RegionRow, RegionState, survives_region_loss};
use meridian_types::counted;
use meridian_wire::v1::consequence::Kind;

use super::change::Change;
use super::report::{Object, Report};

/// The fewest nodes of which a majority remains when one fails.
const MIN_FAULT_TOLERANT_NODES: usize = 3;

pub(super) fn compare(change: Change<'_>, report: &mut Report) {
    let Change { before, after } = change;
    let level = after.feature_level();
    if level > before.feature_level() {
        let effect =
            format!("move to feature level {level}, and cannot be downgraded to a release without it");
        report.add_for_cluster(Kind::Irreversible, &effect);
    }
    if !change.affects_topology() {
        return;
    }
    if survives_region_loss(before) && !survives_region_loss(after) {
        report.add_for_cluster(
            Kind::GuaranteeWeakened,
            "have fewer than three regions and witnesses, so automatic failover ends, and the loss of one region \
             can block all changes to the catalog",
        );
    }
    for old in before.regions_and_witnesses() {
        if let Some(new) = after.region(old.id) {
            compare_region(change, old, new, report);
        }
    }
}

fn compare_region(change: Change<'_>, old: &RegionRow, new: &RegionRow, report: &mut Report) {
    let Change { before, after } = change;
    let region = Object::new(if old.state == RegionState::Witness { "witness" } else { "region" }, &old.name);
    if change.begins_restore_of(old.id) {
        report.add(Kind::DataErased, &region, "be restored without any events that only its lost nodes have");
    }
    if let Some(removal) = new.removal {
        let previous = old.removal.unwrap_or_default();
        if old.removal.is_none() {
            report.add(Kind::Irreversible, &region, "leave the cluster, and the name cannot be used again");
        }
        if !old.state.stores_events() {
            return;
        }
        if change.forces_removal_of(old.id) {
            report.add(Kind::DataErased, &region, "lose all events that no other region has mirrored");
        } else if removal.discards_history && !previous.discards_history {
            report.add(Kind::DataErased, &region, "lose any older events that no other region retains");
        }
        if old.removal.is_none() {
            report.add(
                Kind::ClientsStopped,
                &region,
                "stop serving clients, and its regional groups and queues end",
            );
        }
        return;
    }
    for node in
        before.nodes_and_witnesses().filter(|node| node.region == old.id && after.node(node.id).is_none())
    {
        let effect = "leave the cluster, and cannot return with the same ID or disk";
        report.add(Kind::Irreversible, &Object::new("node", &node.id), effect);
    }
    let node_count = |catalog: &Catalog| catalog.nodes().filter(|node| node.region == old.id).count();
    if node_count(before) >= MIN_FAULT_TOLERANT_NODES && node_count(after) < MIN_FAULT_TOLERANT_NODES {
        let nodes = counted(node_count(after), "node");
        report.add(
            Kind::GuaranteeWeakened,
            &region,
            format!("have {nodes}, too few to tolerate a node failure"),
        );
    }
}
