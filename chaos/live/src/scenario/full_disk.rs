//! Fault 10: a disk fills up. Publishes must be rejected before they get an offset, reads must continue, and writes
//! must resume without a restart once space is freed. If only one of several nodes is full, the others take over and
//! publishing continues.

use std::time::{Duration, Instant};

use crate::cluster::{ClusterSpec, DiskKind};
use crate::error::ChaosError;
use crate::record::{PublishLoad, read_stream_from_region};
use crate::scenario::quorum::US_REGION;
use crate::scenario::raw::RawGrpcClient;
use crate::scenario::replica_sets::{retire_one_node, wait_for_leadership_condition};
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Disk size: the 256 MiB that the volume reserves for index and catalog, plus everything that the scenario publishes.
const DISK_SIZE_MIB: u64 = 1200;
/// Space left after filling, in addition to what the node has preallocated.
const FREE_BYTES_AFTER_FILL: u64 = 8 << 20;
/// Free disk space that the node needs to accept publishes again: the unfilled part of the volume's reserved space,
/// plus two volume files.
const MIN_FREE_BYTES_FOR_PUBLISHING: u64 = 200 << 20;
const DISK_FILL_TIMEOUT: Duration = Duration::from_secs(120);
const FULL_DISK_DURATION: Duration = Duration::from_secs(5);
/// Nodes in the region: one more than the replication factor, so that moving a replica to the full node can be
/// attempted.
const NODE_COUNT: u8 = 4;

/// Fills the disk of a single-node region.
pub fn run(options: RunOptions) -> ScenarioResult {
    let spec = ClusterSpec { disk: DiskKind::SizeLimitedMib(DISK_SIZE_MIB), ..ClusterSpec::default() };
    let load = PublishLoad { padding_bytes: 10_000, events_per_sec: 100, ..PublishLoad::default() };
    ScenarioHarness::run(options, spec, load, |harness| {
        let us_node = harness.cluster.first_node_of("us")?;
        for _ in 0..options.repeat_count(2, 1) {
            harness
                .cluster
                .node(us_node)
                .size_limited_disk()?
                .fill_until_bytes_free(FREE_BYTES_AFTER_FILL)?;
            harness.log_fault("the disk of us is filled");
            let raw_client = RawGrpcClient::new(harness, 1)?;
            let deadline = Instant::now() + DISK_FILL_TIMEOUT;
            let rejection = loop {
                // Publish single events in sequence, so that each call has exactly one result.
                match raw_client.publish_without_producer_id(harness)? {
                    Ok(_) if Instant::now() > deadline => {
                        return Err(ChaosError::harness_failure("the disk is not full in time"));
                    }
                    Ok(_) => std::thread::sleep(Duration::from_millis(100)),
                    Err(rejection) => break rejection,
                }
            };
            if !rejection.contains("DISK_FULL") {
                return Err(ChaosError::violation(format!("a full disk is answered by {rejection}")));
            }
            harness.log_step(format!("refused: {rejection}"));
            // The whole stream must remain readable.
            let events: usize = read_stream_from_region(&harness.cluster, 1, super::harness::STREAM)?
                .values()
                .map(Vec::len)
                .sum();
            harness.log_step(format!("{events} events are read in us meanwhile"));
            std::thread::sleep(FULL_DISK_DURATION);
            if !harness.cluster.node_mut(us_node).is_running() {
                return Err(ChaosError::violation(format!(
                    "us ended: {}",
                    harness.cluster.node(us_node).log_tail()
                )));
            }
            release_disk_space(harness, us_node)?;
            harness.wait_for_region_acks("us", 100, Duration::from_secs(60))?;
        }
        Ok(())
    })
}

/// Fills the disk of one node in a multi-node region. That node must stop leading shards, and must receive no new
/// replicas.
pub fn fill_one_node_disk(options: RunOptions) -> ScenarioResult {
    let spec =
        ClusterSpec::replicated_region_with_mirror(NODE_COUNT, DiskKind::SizeLimitedMib(DISK_SIZE_MIB));
    let load = PublishLoad { padding_bytes: 10_000, events_per_sec: 100, ..PublishLoad::default() };
    ScenarioHarness::run(options, spec, load, |harness| {
        for _ in 0..options.repeat_count(2, 1) {
            let full_node = harness.wait_for_node_leading_most_shards()?;
            let name = harness.node_name(full_node);
            harness
                .cluster
                .node(full_node)
                .size_limited_disk()?
                .fill_until_bytes_free(FREE_BYTES_AFTER_FILL)?;
            harness.log_fault(format!("the disk of {name}, which leads most, is filled"));
            let filled_at = harness.recorder.elapsed();
            wait_for_leadership_condition(harness, "a node whose disk is full still leads", |leadership| {
                leadership.epoch_and_leader_by_shard().values().all(|(_, leader)| *leader != full_node)
            })?;
            let ack_stall = harness.wait_acks_resume(filled_at, Duration::from_secs(30))?;
            harness.log_ack_stall("it leads nothing any more", ack_stall);
            check_shard_move_rejected(harness, full_node)?;
            if !harness.cluster.node_mut(full_node).is_running() {
                return Err(ChaosError::violation(format!(
                    "{name} ended: {}",
                    harness.cluster.node(full_node).log_tail()
                )));
            }
            let since = harness.recorder.elapsed();
            std::thread::sleep(FULL_DISK_DURATION);
            let ack_stall = harness.wait_acks_resume(since, Duration::from_secs(30))?;
            harness.log_ack_stall("while it is full", ack_stall);
            release_disk_space(harness, full_node)?;
            harness.wait_healthy()?;
        }
        retire_one_node(harness)
    })
}

/// Checks that moving a shard to the full node is rejected.
fn check_shard_move_rejected(harness: &ScenarioHarness, full_node: usize) -> Result<(), ChaosError> {
    let leadership = harness.wait_healthy()?;
    let node = full_node as u32 + 1;
    let shards = leadership.shards_by_node.values().next().into_iter().flatten();
    let movable_shard = shards.into_iter().find(|shard| !shard.members.contains(&node));
    let movable_shard =
        movable_shard.ok_or_else(|| ChaosError::harness_failure("it has a replica of every shard"))?;
    let (shard, from) = (format!("us/{}", movable_shard.number), movable_shard.members[0].to_string());
    let endpoints: Vec<String> = harness
        .cluster
        .nodes_of(US_REGION)
        .into_iter()
        .map(|index| harness.cluster.endpoint(index))
        .collect();
    let (to, endpoints) = (node.to_string(), endpoints.join(","));
    let arguments =
        ["shard", "move", "--shard", &shard, "--from", &from, "--to", &to, "--endpoint", &endpoints];
    let output = harness.cluster.run_cli(&arguments)?;
    if output.success || !output.stdout_and_stderr.contains("at its reserve") {
        return Err(ChaosError::violation(format!(
            "a move to a full disk is answered by {}",
            output.stdout_and_stderr
        )));
    }
    harness.log_step(format!("a move to it is refused: {}", output.stdout_and_stderr.trim()));
    Ok(())
}

fn release_disk_space(harness: &ScenarioHarness, index: usize) -> Result<(), ChaosError> {
    harness.cluster.node(index).size_limited_disk()?.remove_filler_file()?;
    let free_bytes = harness.cluster.node(index).size_limited_disk()?.free_bytes()?;
    if free_bytes < MIN_FREE_BYTES_FOR_PUBLISHING {
        return Err(ChaosError::harness_failure(format!(
            "the disk is too small for this load: {free_bytes} bytes are free"
        )));
    }
    harness.log_step(format!("there is room again: {} MiB", free_bytes >> 20));
    Ok(())
}
