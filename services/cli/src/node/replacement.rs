//! Warns before `node add --replaces` gives up a majority, which starts a restore.

use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::Admin;
use meridian_types::NodeId;

/// The check is advisory, so a node that does not respond within this time is left out.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Never prompts, because scripts may run on a terminal.
pub async fn warn_of_restore(admin: &Admin, node: u32) {
    let Some(region) = region_losing_a_majority(admin, node).await else { return };
    eprintln!(
        "warning: replacing node {node} gives up a majority in region {region}. Unless placement.manual_restore is \
         set, this starts a restore without the events that only the replaced nodes store. Keep their disks for \
         `meridian disk salvage`"
    );
}

async fn region_losing_a_majority(admin: &Admin, node: u32) -> Option<String> {
    let mut nodes = tokio::time::timeout(RESPONSE_TIMEOUT, admin.topology()).await.ok()?.ok()?.nodes;
    let region = nodes.iter().find(|row| row.id == node && row.live != Some(true))?.region.clone();
    nodes.retain(|row| row.region == region);
    let replaced: Vec<u32> = nodes.iter().map(|row| row.replaces).collect();
    let requests: Vec<_> = nodes
        .iter()
        .filter(|row| row.id != node && !replaced.contains(&row.id))
        .map(|row| tokio::time::timeout(RESPONSE_TIMEOUT, voter_sets(admin.at([NodeId(row.id)]))))
        .collect();
    let mut sets: Vec<Vec<u32>> = join_all(requests).await.into_iter().flatten().flatten().collect();
    if sets.is_empty() {
        sets.push(
            nodes
                .iter()
                .filter(|row| !nodes.iter().any(|old| old.id == row.replaces))
                .map(|row| row.id)
                .collect(),
        );
    }
    sets.iter().any(|set| loses_majority(set, &replaced, node)).then_some(region)
}

/// Returns the placement voters and the replica sets that one node knows.
async fn voter_sets(admin: Admin) -> Vec<Vec<u32>> {
    let voters = admin.topology().await.unwrap_or_default().deciders;
    if voters.is_empty() {
        return Vec::new();
    }
    let shards = admin.list_durable_shards().await.unwrap_or_default().shards;
    voters.into_iter().map(|set| set.nodes).chain(shards.into_iter().map(|shard| shard.members)).collect()
}

fn loses_majority(set: &[u32], replaced: &[u32], node: u32) -> bool {
    let survivors = set.iter().filter(|id| **id != node && !replaced.contains(id)).count();
    set.contains(&node) && !replaced.contains(&node) && survivors <= set.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_only_of_a_new_replacement_that_leaves_no_majority() {
        assert!(loses_majority(&[1, 2, 3], &[1], 2) && loses_majority(&[1], &[], 1));
        assert!(!loses_majority(&[1, 2, 3], &[], 2) && !loses_majority(&[1, 2, 3], &[1, 2], 2));
    }
}
