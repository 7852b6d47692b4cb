//! Expires the events that a majority of a shard's replicas has expired, even if the limit has been raised since.
//!
//! Only a node's own retention decisions count, so one wrong clock or full disk cannot delete every copy. Only replicas
//! that have matched their leader's log take part, so an offset means the same event to all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_shard::{ShardHost, expired_prefixes};
use meridian_storage::index::LaneDeletion;
use meridian_types::{Lane, NodeId, Offset, ShardId};
use meridian_wire::v1;
use tokio::time::Instant;

use crate::log_copies::client;
use crate::region::Region;

/// The delay between surveys doubles within these bounds, and starts again when a node or a local replica returns.
const MIN_SURVEY_DELAY: Duration = Duration::from_millis(500);
const MAX_SURVEY_DELAY: Duration = Duration::from_secs(60);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Never returns.
pub async fn adopt_majority_starts(region: Region) {
    let (mut last_peers, mut last_shards) = (BTreeSet::new(), BTreeSet::new());
    let (mut delay, mut surveyed_at) = (MIN_SURVEY_DELAY, Instant::now());
    loop {
        tokio::time::sleep(MIN_SURVEY_DELAY).await;
        let Some((host, cluster)) = region.0.shard_host.get().zip(region.0.cluster.get()) else { continue };
        let (placement, shards) = (region.placement(), caught_up_shards(host));
        let peers: BTreeSet<NodeId> = placement
            .nodes()
            .map(|(node, _)| node)
            .filter(|node| *node != host.local_node() && region.is_live(*node))
            .collect();
        if !peers.is_subset(&last_peers) || !shards.is_subset(&last_shards) {
            delay = MIN_SURVEY_DELAY;
        }
        (last_peers, last_shards) = (peers, shards);
        if surveyed_at.elapsed() < delay {
            continue;
        }
        let requests: Vec<_> = last_peers.iter().map(|node| list_remote_expiries(&region, *node)).collect();
        let responses = join_all(requests).await;
        let catalog = cluster.catalog.state();
        let starts = majority_starts(responses.into_iter().flatten().collect(), |lane| {
            let shard = catalog.shard_of(lane).filter(|shard| last_shards.contains(shard))?;
            Some(placement.shard(shard)?.members.as_slice())
                .filter(|members| members.contains(&host.local_node()))
        });
        let is_due_now = delay == MIN_SURVEY_DELAY && !starts.is_empty();
        host.reader().retention_holds().set_majority_starts(starts);
        if is_due_now {
            host.trigger_cleanup();
        }
        (delay, surveyed_at) = (MAX_SURVEY_DELAY.min(delay * 2), Instant::now());
    }
}

fn caught_up_shards(host: &ShardHost) -> BTreeSet<ShardId> {
    let replicas = host.all_shards().into_iter().map(|replica| (replica.id, replica.progress()));
    replicas
        .filter(|(_, progress)| progress.is_caught_up && !progress.is_in_doubt && progress.fault.is_none())
        .filter(|(_, progress)| progress.leader_epoch.is_none() || progress.has_majority_caught_up)
        .map(|(shard, _)| shard)
        .collect()
}

/// Returns `None` while the node is starting.
pub(crate) fn list_local_expiries(region: &Region) -> Option<v1::ListExpiriesResponse> {
    let (host, catalog) = (region.0.shard_host.get()?, region.0.cluster.get()?.catalog.state());
    let (mut expiries, shards) = (expired_prefixes(&host.reader()), caught_up_shards(host));
    expiries.retain(|expiry| {
        catalog.stream(expiry.lane.stream).is_some()
            && catalog.shard_of(expiry.lane).is_some_and(|shard| shards.contains(&shard))
    });
    Some(v1::ListExpiriesResponse {
        node: host.local_node().0,
        records: LaneDeletion::encode_all(&expiries).into(),
    })
}

async fn list_remote_expiries(region: &Region, node: NodeId) -> Option<(NodeId, Vec<LaneDeletion>)> {
    let request = v1::ListExpiriesRequest { hello: Some(region.0.identity.to_hello()) };
    let mut client = client(region.0.cluster.get()?, node)?;
    let response =
        tokio::time::timeout(RESPONSE_TIMEOUT, client.list_expiries(request)).await.ok()?.ok()?.into_inner();
    (response.node == node.0).then(|| (node, LaneDeletion::decode_all(&response.records)))
}

/// Returns the highest start that a majority of each lane's replicas reports.
fn majority_starts<'a>(
    reports: Vec<(NodeId, Vec<LaneDeletion>)>,
    members_of: impl Fn(Lane) -> Option<&'a [NodeId]>,
) -> BTreeMap<Lane, Offset> {
    let mut starts_by_lane: BTreeMap<Lane, Vec<(Offset, NodeId)>> = BTreeMap::new();
    for (node, expiries) in reports {
        for expiry in expiries {
            starts_by_lane.entry(expiry.lane).or_default().push((expiry.before_offset, node));
        }
    }
    starts_by_lane
        .into_iter()
        .filter_map(|(lane, mut starts)| {
            let members = members_of(lane)?;
            starts.retain(|(_, node)| members.contains(node));
            starts.sort_unstable();
            Some((lane, starts.iter().nth_back(members.len() / 2)?.0))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use meridian_types::Hlc;

    use super::*;

    #[test]
    fn one_replica_cannot_move_the_start_of_the_others() {
        let (lane, members) = (Lane::default(), [1, 2, 3].map(NodeId));
        let start = |reports: [(u32, u64); 2]| {
            let reports = reports.map(|(node, offset)| {
                (NodeId(node), vec![LaneDeletion { lane, before_offset: Offset(offset), shard_hlc: Hlc(1) }])
            });
            majority_starts(reports.to_vec(), |_| Some(members.as_slice())).remove(&lane)
        };
        assert_eq!(start([(2, 900), (3, 40)]), Some(Offset(40)));
        assert_eq!(start([(2, 900), (4, 900)]), None, "node 4 is not a replica");
    }
}
