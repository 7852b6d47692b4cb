//! Fault 12: each link between two nodes of a region is blocked in one direction.
//!
//! A leader that is cut off must stop acknowledging, a new leader must be elected quickly, and epochs must not rise
//! without bound.

use std::time::Duration;

use crate::cluster::DiskKind;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::quorum::{US_REGION, three_node_cluster_spec};
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

const NETWORK_PARTITION_DURATION: Duration = Duration::from_secs(10);
const SHORT_RUN_NETWORK_PARTITION_DURATION: Duration = Duration::from_secs(6);
/// The longest acceptable stall in publishing. It allows for failure detection, an election and a retry, with a margin
/// for slow machines.
const MAX_PUBLISH_STALL: Duration = Duration::from_secs(5);
/// Maximum rise of a shard's epoch over one network partition and its healing. More indicates an election storm.
const MAX_EPOCH_INCREASE: u32 = 4;

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::Plain),
        PublishLoad::default(),
        |harness| {
            let (duration, mut violations) = (
                if options.is_short_run {
                    SHORT_RUN_NETWORK_PARTITION_DURATION
                } else {
                    NETWORK_PARTITION_DURATION
                },
                Vec::new(),
            );
            for round in 0..options.repeat_count(6, 2) as usize {
                let leadership = harness.wait_healthy()?;
                let leader = leadership
                    .node_leading_most_shards()
                    .ok_or_else(|| ChaosError::violation("nobody leads"))?;
                let other_nodes = harness.other_nodes(leader);
                let (from, to) = [
                    (leader, other_nodes[0]),
                    (other_nodes[0], leader),
                    (other_nodes[1], other_nodes[0]),
                    (leader, other_nodes[1]),
                    (other_nodes[1], leader),
                    (other_nodes[0], other_nodes[1]),
                ][round];
                let description = format!(
                    "{} to {} (most led by {}, placement driven by {})",
                    harness.node_name(from),
                    harness.node_name(to),
                    harness.node_name(leader),
                    harness.node_name(harness.cluster.placement_driver_node(US_REGION)?)
                );
                let epochs_before = leadership.latest_epoch_by_shard();
                harness.cluster.block_traffic(from, to)?;
                let fault_time = harness.recorder.elapsed();
                harness.log_fault(format!("cut: {description}"));
                std::thread::sleep(duration);
                let longest_ack_stall = harness.longest_ack_stall_since(fault_time)?;
                harness.log_ack_stall("while it was cut", longest_ack_stall);
                harness.cluster.firewall.unblock_all()?;
                let healed_at = harness.recorder.elapsed();
                let epochs_after = harness.wait_healthy()?.latest_epoch_by_shard();
                let recovery_stall = harness.wait_acks_resume(healed_at, Duration::from_secs(30))?;
                let epoch_increases = epochs_after
                    .iter()
                    .map(|(shard, epoch)| epoch - epochs_before.get(shard).unwrap_or(epoch));
                let (max_increase, changed_shards) = (
                    epoch_increases.clone().max().unwrap_or(0),
                    epoch_increases.filter(|increase| *increase > 0).count(),
                );
                harness.log_step(format!(
                "healed: {:.2} s without an ack; {changed_shards} shards in new epochs, at most {max_increase} further",
                recovery_stall.as_secs_f64()
            ));
                if longest_ack_stall > MAX_PUBLISH_STALL {
                    violations.push(format!(
                        "no ack in some lane for {longest_ack_stall:.1?} while cut: {description}"
                    ));
                }
                if max_increase > MAX_EPOCH_INCREASE {
                    violations.push(format!("{max_increase} epochs of one shard: {description}"));
                }
            }
            if violations.is_empty() { Ok(()) } else { Err(ChaosError::violation(violations.join("\n"))) }
        },
    )
}
