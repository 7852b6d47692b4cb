//! Tests that a fenced leader stops acknowledging events (fault 38). One follower has missed the fence, and the leader
//! must not use that follower to form a majority.
//!
//! Follower F cannot reach placement driver D, and leader L is paused until D declares L dead. When L resumes,
//! placement has a majority again: L and D promise a new epoch, while F still follows L in the old epoch.

use std::time::Duration;

use rustix::process::Signal;

use crate::cluster::DiskKind;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::quorum::{US_REGION, three_node_cluster_spec};
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

const PAUSE_DURATION: Duration = Duration::from_millis(2500);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::Plain),
        PublishLoad::default(),
        |harness| {
            for _ in 0..options.repeat_count(6, 2) {
                let leadership = harness.wait_healthy()?;
                let driver_node = harness.cluster.placement_driver_node(US_REGION)?;
                let other_nodes = harness.other_nodes(driver_node);
                let count_led_shards = |index: &usize| leadership.shards_led_by(*index).len();
                let leader = other_nodes
                    .iter()
                    .copied()
                    .max_by_key(count_led_shards)
                    .ok_or_else(|| ChaosError::harness_failure("no other node"))?;
                let follower = other_nodes
                    .iter()
                    .copied()
                    .find(|index| *index != leader)
                    .ok_or_else(|| ChaosError::harness_failure("no third"))?;
                let initially_led_shards = leadership.shards_led_by(leader);
                harness.cluster.block_traffic(driver_node, follower)?;
                harness.cluster.block_traffic(follower, driver_node)?;
                let fault_time = harness.recorder.elapsed();
                harness.cluster.node_mut(leader).signal(Signal::STOP);
                harness.log_fault(format!(
                    "{}, which leads {} shards, stands still; {} cannot reach {}, which drives placement",
                    harness.node_name(leader),
                    initially_led_shards.len(),
                    harness.node_name(follower),
                    harness.node_name(driver_node)
                ));
                std::thread::sleep(PAUSE_DURATION);
                harness.cluster.node_mut(leader).signal(Signal::CONT);
                let resumed_at = harness.recorder.elapsed();
                harness.log_step(format!("{} resumes", harness.node_name(leader)));
                harness.wait_acks_resume(resumed_at, RECOVERY_TIMEOUT)?;
                let current_leadership = harness.cluster.query_shard_leadership(US_REGION)?;
                let current_epochs = current_leadership.latest_epoch_by_shard();
                let reelected_shards = initially_led_shards.iter().filter(|(shard, epoch)| {
                    current_epochs.get(shard).is_some_and(|current_epoch| current_epoch > epoch)
                });
                harness.log_step(format!(
                "acks in all lanes {:.2} s after that; {} of its {} shards in newer epochs, {} of them led by it; driven by {}",
                harness.recorder.elapsed().saturating_sub(resumed_at).as_secs_f64(),
                reelected_shards.count(),
                initially_led_shards.len(),
                current_leadership.shards_led_by(leader).len(),
                harness.node_name(harness.cluster.placement_driver_node(US_REGION)?),
            ));
                harness.sleep_random(1500);
                harness.cluster.firewall.unblock_all()?;
                let ack_stall_duration = harness.wait_acks_resume(fault_time, RECOVERY_TIMEOUT)?;
                harness.log_ack_stall("in all", ack_stall_duration);
            }
            Ok(())
        },
    )
}
