//! Keeps a draining node in its region until a majority has its frames of past incarnations. Placement cannot do that,
//! because the node may be in no replica set.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_shard::LogCopy;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

use crate::log_copies::survey_logs;
use crate::region::Region;
use crate::saved_tails::{SURVEY_TIMEOUT, list_remote_tails};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps [`shards_blocking_drains`] up to date. Never returns.
pub async fn watch_draining_nodes(region: Region) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let nodes = draining_nodes(&region);
        region.0.shards_blocking_drains.lock().retain(|node, _| nodes.contains(node));
        for node in nodes {
            Box::pin(survey_draining_node(&region, node)).await;
        }
    }
}

/// Returns the past shards that may still need the frames of draining nodes, each with those nodes.
pub fn shards_blocking_drains(region: &Region) -> BTreeMap<ShardId, Vec<NodeId>> {
    let mut nodes_by_shard: BTreeMap<ShardId, Vec<NodeId>> = BTreeMap::new();
    for node in draining_nodes(region) {
        for shard in last_known_shards(region, node) {
            nodes_by_shard.entry(shard).or_default().push(node);
        }
    }
    nodes_by_shard
}

pub(crate) async fn has_unrecovered_frames(region: &Region, node: NodeId) -> bool {
    survey_draining_node(region, node).await;
    !last_known_shards(region, node).is_empty()
}

fn last_known_shards(region: &Region, node: NodeId) -> BTreeSet<ShardId> {
    let known = region.0.shards_blocking_drains.lock().get(&node).cloned();
    let mut shards = shards_to_survey(region, node);
    shards.retain(|shard| known.as_ref().map_or_else(|| region.is_live(node), |known| known.contains(shard)));
    shards
}

fn draining_nodes(region: &Region) -> Vec<NodeId> {
    let placement = region.placement();
    let nodes = placement.nodes().map(|(node, _)| node);
    nodes
        .filter(|node| !placement.is_node_active(*node) && !region.is_dead_past_rebuild_delay(*node))
        .collect()
}

/// Returns the past shards that a restored region still completes, if the node is a member of this region.
fn shards_to_survey(region: &Region, node: NodeId) -> BTreeSet<ShardId> {
    let Some(catalog) = region.0.cluster.get().map(|cluster| cluster.catalog.state()) else {
        return BTreeSet::new();
    };
    if !catalog.has_feature_level(FeatureLevel::V0_4) || region.placement().node(node).is_none() {
        return BTreeSet::new();
    }
    let shards = region.0.shard_catalog.desired_shards().into_iter();
    shards
        .filter(|shard| catalog.event_storing_regions().any(|row| shard.origin.is_past(row.origin())))
        .filter(|shard| !catalog.must_erase_shard(shard.origin.region, shard.no))
        .collect()
}

async fn survey_draining_node(region: &Region, node: NodeId) -> Option<()> {
    let shards: Vec<_> =
        shards_to_survey(region, node).into_iter().map(|shard| (shard, LeaderEpoch(0))).collect();
    let cluster = region.0.cluster.get().filter(|_| !shards.is_empty() && region.is_live(node))?;
    let tails = list_remote_tails(region, node, None).await?.tails;
    let placement = region.placement();
    let nodes: Vec<NodeId> =
        placement.nodes().map(|(id, _)| id).filter(|id| *id == node || region.is_live(*id)).collect();
    let survey = survey_logs(region, cluster, nodes, &shards, 0, SURVEY_TIMEOUT).await;
    if survey.unreachable_nodes.contains(&node) {
        return None;
    }
    let mut blocking: BTreeSet<ShardId> = tails.iter().map(|tail| tail.shard).collect();
    for (shard, copies) in &survey.copies {
        let members = placement.shard(*shard).map(|row| row.members.as_slice()).unwrap_or_default();
        if !is_replicated(node, copies, members) {
            blocking.insert(*shard);
        }
    }
    region.0.shards_blocking_drains.lock().insert(node, blocking);
    Some(())
}

/// Whether a majority of `members` has a log as long as that of `node`.
fn is_replicated(node: NodeId, copies: &BTreeMap<NodeId, LogCopy>, members: &[NodeId]) -> bool {
    let seq_of = |node: NodeId| copies.get(&node).map_or(Seq::ZERO, |copy| copy.committed_seq);
    let seq = seq_of(node);
    seq == Seq::ZERO || members.iter().filter(|member| seq_of(**member) >= seq).count() > members.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_waits_until_a_majority_has_the_frames() {
        for (seqs, expected) in [([9, 5, 5, 9], false), ([9, 9, 5, 9], true), ([0, 0, 0, 0], true)] {
            let logs = seqs.map(|seq| LogCopy { committed_seq: Seq(seq), ..LogCopy::default() });
            let copies: BTreeMap<NodeId, LogCopy> = (1..=4).map(NodeId).zip(logs).collect();
            assert_eq!(is_replicated(NodeId(4), &copies, &[1, 2, 3].map(NodeId)), expected, "{seqs:?}");
        }
    }
}
