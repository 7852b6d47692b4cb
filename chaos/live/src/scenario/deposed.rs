//! Tests the recovery of a deposed leader (faults 32 and 35).
//!
//! A leader is partitioned from its region, keeps accepting writes and is deposed. It rejoins with uncommitted frames,
//! which are truncated and replaced by the frames of the new epoch. The scenario then simulates a power loss.

use std::time::Duration;

use rand::RngExt as _;
use rustix::process::Signal;
use tokio::task::JoinHandle;

use crate::cluster::DiskKind;
use crate::disk::PowerLossMode;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::harness::PARTITIONS;
use crate::scenario::power::VOLUME_FILE_PATTERN;
use crate::scenario::quorum::{US_REGION, three_node_cluster_spec};
use crate::scenario::raw::RawGrpcClient;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Number of frames sent to each partition on the isolated leader. The number is chosen to exceed the frames that the
/// new leaders write during the isolation.
const STALE_FRAMES_PER_PARTITION: u64 = 300;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
const WAIT_FOR_IN_FLIGHT_ACKS: Duration = Duration::from_millis(300);
/// Sync delay that makes the gap between receiving a frame and persisting it observable.
const SLOW_SYNC_DELAY: Duration = Duration::from_millis(250);
/// Delay injected into each disk sync, so that the node always has a write in progress.
const NORMAL_SYNC_DELAY: Duration = Duration::from_millis(25);

/// A deposed leader and the publishes it accepted that never reached a majority.
struct DeposedLeader {
    old_leader: usize,
    pending_publishes: Vec<JoinHandle<Result<bool, ChaosError>>>,
}

impl DeposedLeader {
    /// Cuts the busiest leader off from the other nodes, but not from clients. Returns once new leaders acknowledge
    /// events in every lane.
    fn depose(harness: &mut ScenarioHarness) -> Result<Self, ChaosError> {
        let leadership = harness.wait_healthy()?;
        let old_leader =
            leadership.node_leading_most_shards().ok_or_else(|| ChaosError::violation("nobody leads"))?;
        for other in (0..harness.cluster.node_count()).filter(|other| *other != old_leader) {
            harness.cluster.block_traffic(old_leader, other)?;
            harness.cluster.block_traffic(other, old_leader)?;
        }
        // Wait out in-flight acks, so that they are not attributed to the new leaders.
        std::thread::sleep(WAIT_FOR_IN_FLIGHT_ACKS);
        let fault_time = harness.recorder.elapsed();
        let raw_client = RawGrpcClient::for_node(harness, old_leader)?;
        let mut pending_publishes = Vec::new();
        for partition in 0..PARTITIONS {
            pending_publishes.extend(raw_client.publish_concurrently(
                harness,
                partition,
                STALE_FRAMES_PER_PARTITION,
            )?);
        }
        harness.log_fault(format!(
            "{}, which leads {} shards, is cut off from its region and is given {} events",
            harness.node_name(old_leader),
            leadership.shards_led_by(old_leader).len(),
            pending_publishes.len()
        ));
        let ack_stall = harness.wait_acks_resume(fault_time, RECOVERY_TIMEOUT)?;
        harness.log_ack_stall("others lead", ack_stall);
        Ok(Self { old_leader, pending_publishes })
    }

    /// Waits for the publishes that the old leader accepted while it was cut off, and fails unless at least one was
    /// rejected. The invariant checks verify the acknowledged ones later.
    fn check_pending_publishes(self, harness: &ScenarioHarness) -> Result<(), ChaosError> {
        let (mut acked_count, mut rejected_count) = (0, 0);
        for publish in self.pending_publishes {
            if harness.cluster.client_runtime.join(publish)?? {
                acked_count += 1
            } else {
                rejected_count += 1
            }
        }
        harness.log_step(format!(
            "of what it took while it was cut off, {acked_count} were acknowledged, {rejected_count} were not"
        ));
        if rejected_count == 0 {
            return Err(ChaosError::harness_failure(
                "a node that was cut off had nothing that was never committed",
            ));
        }
        Ok(())
    }
}

/// Tests that a deposed leader's stale frames do not count as copies of the new epoch's frames at the same seqs (fault
/// 32).
///
/// The new leader needs the deposed node for its majority, and both nodes lose power at the first acknowledgement.
pub fn deposed_leader_with_stale_frames(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::PowerLossFs),
        PublishLoad::default(),
        |harness| {
            for _ in 0..options.repeat_count(5, 1) {
                let deposed_leader = DeposedLeader::depose(harness)?;
                let old_leader = deposed_leader.old_leader;
                let leadership = harness.cluster.query_shard_leadership(US_REGION)?;
                let other_nodes = harness.other_nodes(old_leader);
                let count_led_shards = |index: &usize| leadership.shards_led_by(*index).len();
                let new_leader = other_nodes
                    .iter()
                    .copied()
                    .max_by_key(count_led_shards)
                    .ok_or_else(|| ChaosError::harness_failure("no other node"))?;
                let third_node = other_nodes.iter().copied().find(|index| *index != new_leader);
                let third_node = third_node.ok_or_else(|| ChaosError::harness_failure("no third node"))?;
                harness.cluster.node_mut(third_node).signal(Signal::STOP);
                // Let in-flight messages arrive.
                std::thread::sleep(Duration::from_millis(700));
                harness
                    .cluster
                    .node(old_leader)
                    .power_loss_fs()?
                    .set_sync_delay(Some((VOLUME_FILE_PATTERN, SLOW_SYNC_DELAY)));
                harness.cluster.firewall.unblock_all()?;
                harness.log_fault(format!(
                    "{} stands still: {}, which was cut off, is back as the one that {} needs",
                    harness.node_name(third_node),
                    harness.node_name(old_leader),
                    harness.node_name(new_leader)
                ));
                harness.wait_next_ack("us", RECOVERY_TIMEOUT)?;
                harness.kill_and_abandon_syncs(&[new_leader, old_leader])?;
                let lost_bytes =
                    harness.cluster.node(old_leader).power_loss_fs()?.unsynced_bytes(VOLUME_FILE_PATTERN);
                harness.cluster.node(old_leader).power_loss_fs()?.set_sync_delay(None);
                let partial_loss = PowerLossMode::RandomUnsyncedBlocks(harness.rng.random());
                harness.cluster.node(new_leader).power_loss_fs()?.lose_power(partial_loss)?;
                harness
                    .cluster
                    .node(old_leader)
                    .power_loss_fs()?
                    .lose_power(PowerLossMode::AllUnsyncedData)?;
                let power_lost_at = harness.recorder.elapsed();
                harness.log_fault(format!(
                    "with the first ack both are gone, and {} has lost {lost_bytes} bytes",
                    harness.node_name(old_leader)
                ));
                harness.cluster.node_mut(third_node).signal(Signal::CONT);
                harness.cluster.launch(old_leader)?;
                harness.wait_acks_resume(power_lost_at, RECOVERY_TIMEOUT)?;
                harness.log_step(format!(
                    "acks after {:.2?}",
                    harness.recorder.elapsed().saturating_sub(power_lost_at)
                ));
                harness.restart(&[new_leader])?;
                deposed_leader.check_pending_publishes(harness)?;
            }
            Ok(())
        },
    )
}

/// Fault 35: after a power loss, replay must yield the frames that replaced a truncated tail, never the truncated
/// frames.
pub fn power_loss_after_truncation(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::PowerLossFs),
        PublishLoad::default(),
        |harness| {
            for round in 0..options.repeat_count(6, 1) {
                let deposed_leader = DeposedLeader::depose(harness)?;
                let old_leader = deposed_leader.old_leader;
                harness
                    .cluster
                    .node(old_leader)
                    .power_loss_fs()?
                    .set_sync_delay(Some((VOLUME_FILE_PATTERN, NORMAL_SYNC_DELAY)));
                harness.cluster.firewall.unblock_all()?;
                let max_pause_ms = if harness.rng.random_bool(0.5) { 400 } else { 2500 };
                harness.sleep_random(max_pause_ms);
                // In every other round, the whole region loses power.
                let nodes_losing_power =
                    if round % 2 == 0 { vec![old_leader] } else { harness.cluster.nodes_of(US_REGION) };
                harness.cut_power(&nodes_losing_power)?;
                harness.cluster.node(old_leader).power_loss_fs()?.set_sync_delay(None);
                let power_lost_at = harness.recorder.elapsed();
                harness.restart(&nodes_losing_power)?;
                harness.wait_acks_resume(power_lost_at, RECOVERY_TIMEOUT)?;
                deposed_leader.check_pending_publishes(harness)?;
            }
            Ok(())
        },
    )
}

impl ScenarioHarness {
    /// Waits for the next ack of the region's publisher, polling at a short interval.
    fn wait_next_ack(&self, region: &str, timeout: Duration) -> Result<(), ChaosError> {
        let (acks_before, deadline) = (self.count_region_acks(region), std::time::Instant::now() + timeout);
        while self.count_region_acks(region) == acks_before {
            if std::time::Instant::now() > deadline {
                return Err(ChaosError::violation(format!(
                    "{region} acknowledges nothing within {timeout:?}"
                )));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }
}
