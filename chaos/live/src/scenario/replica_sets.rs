//! Tests repeated replica set changes under load (fault 15 in docs/internals/invariants.md). Nodes are drained and
//! undrained, replicas are moved, replica sets grow from three members to five and shrink again, and nodes are
//! occasionally killed. No event may be lost, and every change must complete.

use std::time::{Duration, Instant};

use meridian_sdk::v1::cluster_service_client::ClusterServiceClient;
use meridian_sdk::v1::{DrainNodeRequest, MoveShardRequest, SetReplicationRequest};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tonic::transport::Endpoint;

use crate::cluster::{ClusterSpec, DiskKind, ShardLeadership};
use crate::error::{ChaosError, Context as _};
use crate::record::PublishLoad;
use crate::scenario::quorum::US_REGION;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Nodes in the region: one more than the replication factor.
const NODE_COUNT: u8 = 4;
/// The lower of the two replica counts that this scenario switches between. It equals the default number of replicas
/// per shard.
const LOW_REPLICATION_FACTOR: u32 = 3;
const HIGH_REPLICATION_FACTOR: u32 = 5;
const REPLICA_SET_CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// An operator's request to change replica placement.
#[derive(Clone, Debug)]
enum AdminRequest {
    Drain { node: u32, cancels_drain: bool },
    MoveShard(MoveShardRequest),
    SetReplicaCount(u32),
}

/// Drains nodes and moves single replicas.
pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        ClusterSpec::replicated_region_with_mirror(NODE_COUNT, DiskKind::Plain),
        PublishLoad::default(),
        |harness| {
            for round in 0..options.repeat_count(8, 1) {
                let victim = harness.cluster.nodes_of(US_REGION)[round as usize % 4];
                let name = harness.node_name(victim);
                let start_time = harness.recorder.elapsed();
                let leadership = harness.wait_healthy()?;
                let victim_replica_count = replica_count_on_node(&leadership, victim);
                submit_admin_request(
                    harness,
                    AdminRequest::Drain { node: victim as u32 + 1, cancels_drain: false },
                )?;
                harness.log_fault(format!("{name}, which holds {victim_replica_count} shards, is drained"));
                if round % 2 == 1 {
                    // Kill one node, other than the draining node, so that each replica set keeps a majority.
                    let other_nodes = harness.other_nodes(victim);
                    let killed_node = *other_nodes
                        .choose(&mut harness.rng)
                        .ok_or_else(|| ChaosError::harness_failure("no other node"))?;
                    harness.sleep_random(1500);
                    harness.cluster.kill(&[killed_node])?;
                    harness.log_fault(format!("{} is killed meanwhile", harness.node_name(killed_node)));
                    harness.sleep_random(1500);
                    harness.restart(&[killed_node])?;
                }
                let started = Instant::now();
                wait_for_leadership_condition(
                    harness,
                    "the drained node still holds shards",
                    |leadership| replica_count_on_node(leadership, victim) == 0,
                )?;
                harness.log_step(format!("it holds nothing after {:.1?}", started.elapsed()));
                submit_admin_request(
                    harness,
                    AdminRequest::Drain { node: victim as u32 + 1, cancels_drain: true },
                )?;
                for _ in 0..options.repeat_count(4, 2) {
                    move_one_replica(harness)?;
                }
                let ack_stall = harness.wait_acks_resume(start_time, Duration::from_secs(30))?;
                harness.log_ack_stall("in all of it", ack_stall);
            }
            retire_one_node(harness)
        },
    )
}

/// Drains and retires one node, so that each remaining node has every shard for the final comparison of the nodes'
/// data. Otherwise, a node that has left a shard's replica set would serve only the prefix of that shard that it kept.
pub(super) fn retire_one_node(harness: &mut ScenarioHarness) -> Result<(), ChaosError> {
    let nodes = harness.cluster.nodes_of(US_REGION);
    let retiring_node = *nodes.last().ok_or_else(|| ChaosError::harness_failure("there is no node"))?;
    submit_admin_request(
        harness,
        AdminRequest::Drain { node: retiring_node as u32 + 1, cancels_drain: false },
    )?;
    wait_for_leadership_condition(harness, "the drained node still holds shards", |leadership| {
        replica_count_on_node(leadership, retiring_node) == 0
    })?;
    harness.wait_healthy()?;
    harness.cluster.retire_node(retiring_node)?;
    harness.log_step(format!("{} is drained and ends", harness.node_name(retiring_node)));
    Ok(())
}

/// Alternates the replication factor between three and five.
pub fn alternate_replication_factor(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        ClusterSpec::replicated_region_with_mirror(HIGH_REPLICATION_FACTOR as u8, DiskKind::Plain),
        PublishLoad::default(),
        |harness| {
            harness.wait_healthy()?;
            let start_time = harness.recorder.elapsed();
            let rounds = options.repeat_count(6, 1);
            // End with five replicas, so that every node has every shard.
            for round in 0..2 * rounds + 1 {
                let replica_count =
                    if round % 2 == 0 { HIGH_REPLICATION_FACTOR } else { LOW_REPLICATION_FACTOR };
                submit_admin_request(harness, AdminRequest::SetReplicaCount(replica_count))?;
                harness.log_fault(format!("each shard is to have {replica_count} replicas"));
                let started = Instant::now();
                if round % 3 > 0 {
                    let nodes = harness.cluster.nodes_of(US_REGION);
                    let killed_node = *nodes
                        .choose(&mut harness.rng)
                        .ok_or_else(|| ChaosError::harness_failure("no node"))?;
                    harness.sleep_random(3000);
                    harness.cluster.kill(&[killed_node])?;
                    harness.log_fault(format!("{} is killed meanwhile", harness.node_name(killed_node)));
                    harness.sleep_random(3000);
                    harness.restart(&[killed_node])?;
                }
                wait_for_leadership_condition(
                    harness,
                    "a shard has not as many replicas as it should",
                    |leadership| {
                        let mut rows = leadership.shards_by_node.values().flatten();
                        leadership.shards_by_node.len() == HIGH_REPLICATION_FACTOR as usize
                            && rows.all(|row| row.members.len() == replica_count as usize && !row.changing)
                    },
                )?;
                harness.log_step(format!("they have, after {:.1?}", started.elapsed()));
            }
            let ack_stall = harness.wait_acks_resume(start_time, Duration::from_secs(30))?;
            harness.log_ack_stall("in all of it", ack_stall);
            harness.wait_healthy().map(drop)
        },
    )
}

/// Counts the replicas on the node at `index`.
fn replica_count_on_node(leadership: &ShardLeadership, index: usize) -> usize {
    let newest_report = leadership
        .shards_by_node
        .values()
        .max_by_key(|shards| shards.iter().map(|shard| shard.version).sum::<u32>());
    let shards = newest_report.into_iter().flatten();
    shards.filter(|shard| shard.members.contains(&(index as u32 + 1))).count()
}

/// Moves one replica of a random shard to the node that does not have it.
fn move_one_replica(harness: &mut ScenarioHarness) -> Result<(), ChaosError> {
    let leadership = harness.wait_healthy()?;
    let shards = leadership.shards_by_node.values().next().cloned().unwrap_or_default();
    let shard =
        shards.choose(&mut harness.rng).ok_or_else(|| ChaosError::harness_failure("there are no shards"))?;
    let from = *shard
        .members
        .choose(&mut harness.rng)
        .ok_or_else(|| ChaosError::harness_failure("a shard without members"))?;
    let nodes = harness.cluster.nodes_of(US_REGION).into_iter().map(|index| index as u32 + 1);
    let Some(to) = nodes.into_iter().find(|node| !shard.members.contains(node)) else { return Ok(()) };
    let shard_number = shard.number;
    submit_admin_request(
        harness,
        AdminRequest::MoveShard(MoveShardRequest { origin: shard.origin, number: shard_number, from, to }),
    )?;
    harness.log_fault(format!("shard {shard_number} moves from node {from} to node {to}"));
    let started = Instant::now();
    wait_for_leadership_condition(harness, "the shard did not move", |leadership| {
        let rows = leadership.shards_by_node.values().flatten().filter(|row| row.number == shard_number);
        rows.into_iter().any(|row| row.members.contains(&to) && !row.members.contains(&from) && !row.changing)
    })?;
    harness.log_step(format!("it is there after {:.1?}", started.elapsed()));
    harness.sleep_random(300);
    let should_wait_for_acks = harness.rng.random_bool(0.5);
    if should_wait_for_acks {
        harness.wait_for_region_acks("us", 20, Duration::from_secs(20))
    } else {
        Ok(())
    }
}

pub(super) fn wait_for_leadership_condition(
    harness: &ScenarioHarness,
    label: &str,
    condition: impl Fn(&ShardLeadership) -> bool,
) -> Result<(), ChaosError> {
    let deadline = Instant::now() + REPLICA_SET_CHANGE_TIMEOUT;
    while !condition(&harness.cluster.query_shard_leadership(US_REGION)?) {
        if Instant::now() > deadline {
            return Err(ChaosError::violation(format!("{label} after {REPLICA_SET_CHANGE_TIMEOUT:?}")));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Sends the request to each node in turn until one accepts it.
fn submit_admin_request(harness: &ScenarioHarness, admin_request: AdminRequest) -> Result<(), ChaosError> {
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut last_error = String::new();
    while Instant::now() < deadline {
        for index in harness.cluster.nodes_of(US_REGION) {
            let (endpoint, admin_request) = (harness.cluster.endpoint(index), admin_request.clone());
            match harness
                .cluster
                .client_runtime
                .run(async move { send_admin_request(endpoint, admin_request).await })?
            {
                Ok(()) => return Ok(()),
                Err(error) => last_error = error.to_string(),
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(ChaosError::violation(format!("{admin_request:?} is refused for 30 s: {last_error}")))
}

async fn send_admin_request(endpoint: String, admin_request: AdminRequest) -> Result<(), ChaosError> {
    let endpoint = Endpoint::from_shared(endpoint).context("an endpoint")?.timeout(Duration::from_secs(5));
    let mut client = ClusterServiceClient::new(endpoint.connect().await.context("connecting")?);
    match admin_request {
        AdminRequest::Drain { node, cancels_drain: undo } => {
            client.drain_node(DrainNodeRequest { node, undo }).await.map(drop).context("drain")
        }
        AdminRequest::SetReplicaCount(replicas) => {
            client.set_replication(SetReplicationRequest { replicas }).await.map(drop).context("replicas")
        }
        AdminRequest::MoveShard(request) => client.move_shard(request).await.map(drop).context("move"),
    }
}
