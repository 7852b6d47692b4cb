//! Restores a region automatically once a majority of its placement voters, or of a shard's replicas, has been
//! replaced.
//!
//! An operator declared each disk lost when adding its replacement, so this only completes what `meridian region
//! restore` would do. It is more cautious: it waits for every node that may hold data or know another voter set, so
//! that nothing is abandoned that is merely unreachable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{join_all, select_ok};
use meridian_metadata::catalog::{Catalog, Change, Command, NodeRow, Past, RestoreRegion};
use meridian_metadata::reconcile::{due_restore, due_restore_of_shards};
use meridian_metadata::{CatalogHandle, PlacementHandle, Role};
use meridian_types::{Clock, ClusterUuid, NodeId, RegionName, Seq, ShardId, listed};
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::{CLUSTER_KEY, NODE_KEY, v1};
use tonic::Request;
use tonic::transport::Endpoint;

use crate::region::Region;

const LOOK: Duration = Duration::from_secs(1);
/// How long placement must be without a leader before a restore, about a few elections. While it has one, it has a
/// majority and drains the replaced nodes itself.
const LEADERLESS: Duration = Duration::from_secs(5);
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
const PROPOSE_WITHIN: Duration = Duration::from_secs(10);

/// Restores the region whenever that becomes necessary. Never returns.
pub async fn keep_restored(
    region: RegionName,
    neighbours: Region,
    placement: PlacementHandle,
    catalog: CatalogHandle,
    clock: Arc<dyn Clock>,
) {
    let mut looks = tokio::time::interval(LOOK);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut led = Instant::now();
    let mut silent: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let mut said = String::new();
    loop {
        looks.tick().await;
        let standing = placement.standing_of(placement.status().node, ANSWER_WITHIN).await;
        if standing.is_none_or(|standing| standing.leader.is_some()) {
            led = Instant::now();
        }
        let replaced = catalog.state().replaced(&region);
        silent.retain(|node, _| replaced.contains(node));
        for node in &replaced {
            if neighbours.is_live(*node) {
                silent.remove(node);
            } else {
                silent.entry(*node).or_insert_with(Instant::now);
            }
        }
        let done = if replaced.is_empty() {
            continue;
        } else if led.elapsed() >= LEADERLESS {
            attempt(&region, &placement, &catalog, &*clock).await
        } else {
            let gone = silent.iter().filter(|(_, since)| since.elapsed() >= LEADERLESS);
            let gone = gone.map(|(node, _)| *node).collect();
            attempt_for_shards(&region, &gone, &placement, &catalog, &*clock).await
        };
        if let Err(why) = done
            && why != said
        {
            tracing::warn!(%region, why, "retrying the automatic restore that follows a disk replacement; until it succeeds, the \
             region or some of its shards have no leader");
            said = why;
        }
    }
}

async fn attempt(
    region: &RegionName,
    placement: &PlacementHandle,
    catalog: &CatalogHandle,
    clock: &dyn Clock,
) -> Result<(), String> {
    let state = catalog.state();
    let remaining = state.remaining(region);
    let asked = remaining.iter().map(|node| placement.standing_of(*node, ANSWER_WITHIN));
    let mut standings = BTreeMap::new();
    let mut strangers = BTreeSet::new();
    for (node, standing) in remaining.iter().zip(join_all(asked).await) {
        // A node that does not respond may belong to a surviving majority.
        let standing = standing
            .ok_or_else(|| format!("node {node} did not report its placement state; start that node"))?;
        if standing.configs.is_empty() {
            strangers.insert(*node);
        }
        standings.insert(*node, standing);
    }
    let restore = due_restore(&state, region, &standings);
    let restore =
        restore.ok_or("a majority of the region's voters still have their disks; start those nodes")?;
    tracing::warn!("a majority of the region's disks was replaced");
    carry_out(restore, &strangers, catalog, clock).await
}

/// Handles the case that placement has a majority but some replica sets do not. Runs only on a confirmed leader, whose
/// view of the sets is current.
async fn attempt_for_shards(
    region: &RegionName,
    gone: &BTreeSet<NodeId>,
    placement: &PlacementHandle,
    catalog: &CatalogHandle,
    clock: &dyn Clock,
) -> Result<(), String> {
    if gone.is_empty()
        || placement.status().role != Role::Leader
        || placement.barrier(ANSWER_WITHIN).await.is_err()
    {
        return Ok(());
    }
    let state = catalog.state();
    let Some(restore) = due_restore_of_shards(&state, region, &placement.state(), gone) else {
        return Ok(());
    };
    tracing::warn!(nodes = listed(&restore.voters), "a majority of a shard's disks was replaced");
    carry_out(restore, &BTreeSet::new(), catalog, clock).await
}

/// Surveys the surviving data and proposes the restore.
async fn carry_out(
    restore: RestoreRegion,
    strangers: &BTreeSet<NodeId>,
    catalog: &CatalogHandle,
    clock: &dyn Clock,
) -> Result<(), String> {
    if let Some((node, by)) = who_hears(catalog, restore.lost.iter().copied(), ANSWER_WITHIN).await {
        return Err(format!(
            "node {node} was replaced but is still running (node {by} can reach it); stop node {node}"
        ));
    }
    let state = catalog.state();
    let (past, silent) = left(&state, &restore, strangers, ANSWER_WITHIN).await;
    if !silent.is_empty() {
        return Err(format!(
            "nodes {} are unreachable and may have events that no other node has; start those nodes, or \
             accept the loss of those events with `meridian region restore`",
            listed(silent)
        ));
    }
    let restore = RestoreRegion { past, ..restore };
    tracing::warn!(%restore, "the region is restored");
    let command = Command::new(clock.now(), Change::RestoreRegion(restore));
    match catalog.propose(command, PROPOSE_WITHIN).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(refusal)) => Err(refusal.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

/// Asks every node that may hold shards of the incarnations that the restore ends. Returns how far they survive, and
/// the nodes that did not respond.
pub async fn left(
    state: &Catalog,
    restore: &RestoreRegion,
    strangers: &BTreeSet<NodeId>,
    within: Duration,
) -> (Vec<Past>, Vec<NodeId>) {
    let asked = state.may_hold(restore, strangers);
    let answers = join_all(asked.iter().map(|node| held_by(state.cluster(), node, within))).await;
    let mut silent = Vec::new();
    let mut said = Vec::new();
    for (node, answer) in asked.iter().zip(answers) {
        match answer {
            Some(shards) => said.push(shards),
            None => silent.push(node.id),
        }
    }
    (past(state, restore, &said), silent)
}

/// Returns one of `suspects` that is alive, with a node that can reach it. This works regardless of its advertised
/// address and of who reports it lost.
pub async fn who_hears(
    catalog: &CatalogHandle,
    suspects: impl IntoIterator<Item = NodeId>,
    within: Duration,
) -> Option<(NodeId, NodeId)> {
    let state = catalog.state();
    let suspects: BTreeSet<NodeId> = suspects.into_iter().filter(|node| !state.is_removed(*node)).collect();
    let witnesses = state.nodes().map(|row| row.id).filter(|node| !suspects.contains(node)).collect();
    catalog.heard(suspects, witnesses, within).await.into_iter().next()
}

/// Computes, for each shard that is or will be past, the longest surviving log and its holders in the region.
fn past(catalog: &Catalog, restore: &RestoreRegion, said: &[v1::ListShardsResponse]) -> Vec<Past> {
    let applied = |shard: &v1::Shard| {
        let shard_ref = v1::ShardRef { origin: shard.origin, number: shard.number };
        let id = ShardId::try_from(&shard_ref).ok()?;
        Some(((id.origin, shard.number), Seq(shard.applied)))
    };
    let stays = |node| catalog.node(node).is_some_and(|row| row.region == restore.region);
    let said: Vec<_> = said
        .iter()
        .map(|said| {
            let node = NodeId(said.node);
            (node, stays(node), said.shards.iter().filter_map(applied).collect())
        })
        .collect();
    let origins = catalog.past_after(restore.region).into_iter();
    origins.map(|(origin, shards)| Past::of(origin, shards, &said)).collect()
}

/// Lists a node's shards, or returns `None` if it does not respond. Tries both its peer and client address, because
/// older nodes respond only on the latter.
async fn held_by(
    cluster: Option<ClusterUuid>,
    node: &NodeRow,
    within: Duration,
) -> Option<v1::ListShardsResponse> {
    let answers =
        [&node.peer_address, &node.client_address].map(|address| ask(cluster, node.id, address).boxed());
    let answer = tokio::time::timeout(within, select_ok(answers)).await;
    answer.ok()?.ok().map(|(answer, _)| answer)
}

async fn ask(
    cluster: Option<ClusterUuid>,
    node: NodeId,
    address: &str,
) -> Result<v1::ListShardsResponse, String> {
    let told = |error: &dyn std::error::Error| error.to_string();
    let endpoint = Endpoint::from_shared(address.to_owned()).map_err(|error| told(&error))?;
    let channel = endpoint.connect().await.map_err(|error| told(&error))?;
    let mut request = Request::new(v1::ListShardsRequest { durable: true });
    let cluster = cluster.map(|cluster| cluster.to_string()).unwrap_or_default();
    for (key, value) in [(NODE_KEY, node.0.to_string()), (CLUSTER_KEY, cluster)] {
        let value = value.try_into().map_err(|_| format!("invalid header {key}"))?;
        request.metadata_mut().insert(key, value);
    }
    let answer =
        ClusterServiceClient::new(channel).list_shards(request).await.map_err(|error| told(&error))?;
    // Ignore the response if the address leads to another node.
    let answer = Some(answer.into_inner()).filter(|answer| answer.node == node.0);
    answer.ok_or_else(|| format!("{address} points to a different node"))
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::{Genesis, MAX_FEATURE_LEVEL, RegionRow};
    use meridian_types::{ClusterUuid, DiskUuid, Incarnation, RegionId, Timestamp};

    use super::*;

    #[test]
    fn of_each_past_shard_the_longest_counts_and_whoever_holds_some_is_named() {
        let mut catalog = Catalog::default();
        let first = NodeRow {
            id: NodeId(1),
            region: RegionId(1),
            disk: DiskUuid(
                meridian_wire::parse_uuid("disk", "00000000-0000-4000-8000-000000000001").unwrap(),
            ),
            peer_address: "http://127.0.0.1:1".into(),
            client_address: "http://127.0.0.1:2".into(),
            max_feature_level: MAX_FEATURE_LEVEL,
            added: false,
            replaces: None,
        };
        let genesis = Genesis {
            cluster: ClusterUuid::default(),
            feature_level: MAX_FEATURE_LEVEL,
            regions: vec![RegionRow::first(RegionId(1), RegionName::new("us").unwrap(), 3)],
            nodes: vec![first.clone()],
        };
        catalog.apply(Command::new(Timestamp(1), Change::Genesis(genesis))).unwrap();
        let add = |id: u32| {
            let disk = format!("00000000-0000-4000-8000-00000000000{id}");
            let disk = DiskUuid(meridian_wire::parse_uuid("disk", &disk).unwrap());
            let address = |port: u32| format!("http://127.0.0.1:{port}");
            let (peer_address, client_address) = (address(100 + id), address(200 + id));
            Change::RegisterNode(NodeRow {
                id: NodeId(id),
                disk,
                peer_address,
                client_address,
                ..first.clone()
            })
        };
        catalog.apply(Command::new(Timestamp(1), add(2))).unwrap();
        let restore = |incarnation: u16| RestoreRegion {
            region: RegionId(1),
            incarnation: Incarnation(incarnation),
            voters: vec![NodeId(9)],
            lost: vec![],
            past: vec![],
        };
        let said = |node: u32, shards: &[(u32, u32, u64)]| v1::ListShardsResponse {
            node,
            shards: shards
                .iter()
                .map(|(incarnation, number, applied)| v1::Shard {
                    origin: Some(v1::Origin { region: 1, incarnation: *incarnation }),
                    number: *number,
                    applied: *applied,
                    ..v1::Shard::default()
                })
                .collect(),
            ..v1::ListShardsResponse::default()
        };
        let lost = RestoreRegion { voters: vec![NodeId(2)], lost: vec![NodeId(2)], ..restore(1) };
        let add_again = add(3);
        catalog.apply(Command::new(Timestamp(2), Change::RestoreRegion(lost))).unwrap();
        catalog.apply(Command::new(Timestamp(3), add_again)).unwrap();
        let all = [
            said(1, &[(1, 0, 99), (2, 0, 5), (2, 2, 1), (3, 0, 4)]),
            said(3, &[(2, 0, 4), (2, 2, 7), (2, 9, 9)]),
            said(7, &[(1, 1, 3), (2, 0, 6)]),
        ];
        let past = past(&catalog, &restore(2), &all);
        let through = |past: &Past| {
            let all = (0..3).filter_map(|no| past.through(no)).collect::<Vec<_>>();
            (past.origin.incarnation.0, all)
        };
        assert_eq!(
            past.iter().map(through).collect::<Vec<_>>(),
            [(1, vec![Seq(99), Seq(3), Seq(0)]), (2, vec![Seq(6), Seq(0), Seq(7)])],
            "of all that is over"
        );
        let held = |node: u32, at: usize| past[at].held.get(&NodeId(node)).cloned();
        assert_eq!(held(1, 0), Some(vec![Seq(99), Seq(0), Seq(0)]));
        assert_eq!(
            (held(3, 0), held(7, 1)),
            (None, None),
            "one holds nothing of it, the other is of elsewhere"
        );
        assert_eq!(held(3, 1), Some(vec![Seq(4), Seq(0), Seq(7)]));
    }
}
