//! Checks that a region can leave the cluster or a shard set without losing data. The nodes' reports must show that
//! other regions have copied all of the region's frames.

use std::collections::BTreeMap;

use meridian_types::{NodeId, RegionId, Seq, ShardId, counted, listed};

use super::region_state::RegionState;
use super::shard_set_rows::ShardSetMembership;
use super::state::Catalog;

/// A node's report on how far its shard logs extend, used to check that a region has drained.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLogReport {
    /// The catalog revision that the node had applied before it inspected its shard logs for this report.
    pub catalog_revision: u64,
    pub shards: BTreeMap<ShardId, ReplicaLogReport>,
}

/// A node's report on how far one shard replica's log extends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaLogReport {
    /// The last frame that is or may yet be committed: the last appended frame in the shard's origin, and the last
    /// applied frame in a mirror.
    pub end_seq: Seq,
    /// On the leader, the last applied frame that a majority of the replicas has. Zero on other nodes.
    pub durable_seq: Seq,
    /// Whether any lane of the shard has an open transaction. Reported only by nodes in the shard's origin region.
    pub has_open_transaction: bool,
}

/// Checks that the other regions have copied the frames of `region`. Every node of `region` must have applied the
/// catalog's `revision`. Every other active region must have the frames of each shard that it stores and that
/// `is_included` selects.
///
/// The check also covers the shards of other origins that have ended or are leaving, because `region` may have the
/// longest copy.
///
/// # Errors
/// The unmet condition, as a phrase that follows "waiting for".
pub fn check_region_drained(
    catalog: &Catalog,
    region: RegionId,
    revision: u64,
    reports: &BTreeMap<NodeId, NodeLogReport>,
    is_included: impl Fn(ShardId) -> bool,
) -> Result<(), String> {
    let name = |id: RegionId| catalog.region(id).map(|row| row.name.to_string()).unwrap_or_default();
    let nodes_of = |id: RegionId| catalog.nodes().filter(move |node| node.region == id).map(|node| node.id);
    let silent_nodes: Vec<NodeId> = nodes_of(region)
        .filter(|node| reports.get(node).is_none_or(|report| report.catalog_revision < revision))
        .collect();
    if !silent_nodes.is_empty() {
        let is_being_removed = catalog.region(region).is_some_and(|row| row.removal.is_some());
        let remedy = if is_being_removed && silent_nodes.iter().any(|node| !reports.contains_key(node)) {
            format!(
                ". Start those nodes or, if the region will not return, run `meridian region remove {} --force`",
                name(region)
            )
        } else {
            String::new()
        };
        return Err(format!(
            "every node of region {} to confirm that it has stopped writing (not confirmed: {}){remedy}",
            name(region),
            listed(silent_nodes)
        ));
    }
    let has_active_origin = |shard: ShardId| {
        let origin = shard.origin.region;
        origin != region
            && !catalog.origin_has_ended(shard.origin)
            && catalog.region(origin).is_some_and(|row| row.state != RegionState::Draining)
            && catalog.shard_set_membership(origin, shard.no) == Some(ShardSetMembership::Active)
    };
    let mut ends: BTreeMap<ShardId, Seq> = BTreeMap::new();
    for (&shard, log) in
        nodes_of(region).filter_map(|node| reports.get(&node)).flat_map(|report| &report.shards)
    {
        if !is_included(shard) || has_active_origin(shard) || !catalog.may_store_shard(region, shard.no) {
            continue;
        }
        if log.has_open_transaction {
            return Err(format!(
                "the open transactions in region {} to commit, abort or time out",
                name(region)
            ));
        }
        let end = ends.entry(shard).or_default();
        *end = log.end_seq.max(*end);
    }
    let others =
        || catalog.active_regions().filter(|row| row.id != region && nodes_of(row.id).next().is_some());
    let is_member = |id: RegionId, shard: &ShardId| {
        catalog.shard_set_membership(id, shard.no) == Some(ShardSetMembership::Active)
    };
    // Check again that another region stores each shard, because a stream's regions can change after the removal has
    // begun.
    if ends.iter().any(|(shard, end)| *end > Seq::ZERO && !others().any(|row| is_member(row.id, shard))) {
        return Err(format!(
            "another active region to be added to the streams and tenants that only region {} stores",
            name(region)
        ));
    }
    for other in others() {
        let responses: Vec<&NodeLogReport> =
            nodes_of(other.id).filter_map(|node| reports.get(&node)).collect();
        let is_missing = |(shard, end): &(&ShardId, &Seq)| {
            let logs = responses.iter().filter_map(|report| report.shards.get(*shard));
            is_member(other.id, shard) && logs.map(|log| log.durable_seq).max().unwrap_or_default() < **end
        };
        let missing_count = ends.iter().filter(is_missing).count();
        if missing_count == 0 {
            continue;
        }
        let cause = if responses.is_empty() {
            " (the region is unreachable)"
        } else if catalog.link_settings(region, other.id).pause.is_some() {
            " (the link may be paused; see `meridian link list`)"
        } else {
            ""
        };
        return Err(format!(
            "region {} to mirror the rest of {}{cause}",
            other.name,
            counted(missing_count, "shard")
        ));
    }
    Ok(())
}
