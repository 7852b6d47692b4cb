//! Tests a region whose only running replica has lost acknowledged events (fault 3). Two of three nodes are down, and
//! the third node's disk ignored syncs.
//!
//! The third node's shards must be unavailable, and nothing may be truncated in its region or in the mirror. Once the
//! other replicas return, there must be one history with all acknowledged events. One returning replica is enough,
//! unless the third node has detected its loss.

use std::time::Duration;

use rand::RngExt as _;

use crate::cluster::DiskKind;
use crate::disk::PowerLossMode;
use crate::error::ChaosError;
use crate::record::{PublishLoad, read_stream_from_region};
use crate::scenario::power::VOLUME_FILE_PATTERN;
use crate::scenario::quorum::{US_REGION, three_node_cluster_spec};
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Number of the mirror region.
const EU_REGION: u8 = 2;
const NO_ACK_CHECK_DURATION: Duration = Duration::from_secs(4);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::PowerLossFs),
        PublishLoad::default(),
        |harness| {
            for round in 0..options.repeat_count(6, 1) {
                // Alternate between the leader and a follower.
                let leader = harness.wait_for_node_leading_most_shards()?;
                let survivor = if round % 2 == 0 { leader } else { harness.other_nodes(leader)[0] };
                let other_nodes = harness.other_nodes(survivor);
                harness.cluster.node(survivor).power_loss_fs()?.ignore_syncs(VOLUME_FILE_PATTERN);
                harness.wait_for_region_acks("us", 60, Duration::from_secs(30))?;
                // Isolate the node whose disk ignores syncs, and wait until the other replicas have every event that the
                // node helped to acknowledge. This scenario does not test losing events on a majority of the replicas.
                harness.cluster.isolate_from_nodes_and_clients(survivor)?;
                harness.log_step(format!("the disk of {} lies; it is cut off", harness.node_name(survivor)));
                let isolated_at = harness.recorder.elapsed();
                harness.wait_acks_resume(isolated_at, RECOVERY_TIMEOUT)?;
                harness.cluster.kill(&[survivor, other_nodes[0], other_nodes[1]])?;
                harness.cluster.firewall.unblock_all()?;
                let lost_bytes =
                    harness.cluster.node(survivor).power_loss_fs()?.unsynced_bytes(VOLUME_FILE_PATTERN);
                if lost_bytes == 0 {
                    return Err(ChaosError::harness_failure("a disk that lies has nothing to lose"));
                }
                harness.cluster.node(survivor).power_loss_fs()?.lose_power(PowerLossMode::AllUnsyncedData)?;
                harness.cluster.node(survivor).power_loss_fs()?.stop_ignoring_syncs();
                let mirrored_before =
                    read_stream_from_region(&harness.cluster, EU_REGION, super::harness::STREAM)?;
                harness.log_fault(format!(
                    "{} and {} are gone; {}, the last one, has lost {lost_bytes} bytes of its tail",
                    harness.node_name(other_nodes[0]),
                    harness.node_name(other_nodes[1]),
                    harness.node_name(survivor)
                ));
                harness.cluster.launch(survivor)?;
                // Let in-flight acks arrive.
                std::thread::sleep(Duration::from_millis(500));
                harness.expect_no_acks(NO_ACK_CHECK_DURATION)?;
                if !harness.cluster.node_mut(survivor).is_running() {
                    return Err(ChaosError::violation(format!(
                        "it ended:\n{}",
                        harness.cluster.node(survivor).log_tail()
                    )));
                }
                let led_shards = harness.cluster.query_shard_leadership(US_REGION)?.shards_led_by(survivor);
                if !led_shards.is_empty() {
                    return Err(ChaosError::violation(format!(
                        "alone and without its tail it leads {led_shards:?}"
                    )));
                }
                let mirrored_lanes_after =
                    read_stream_from_region(&harness.cluster, EU_REGION, super::harness::STREAM)?;
                for (lane, rows) in &mirrored_before {
                    if !mirrored_lanes_after.get(lane).is_some_and(|current| current.starts_with(rows)) {
                        return Err(ChaosError::violation(format!(
                            "eu does not hold what it held of {lane}"
                        )));
                    }
                }
                // If the index was flushed while syncs were ignored, the surviving node knows that it lost data. Such a
                // node does not count in elections until a leader has repaired it, so restarting only one other node does
                // not give a majority.
                let metrics = harness
                    .corruption_metrics(survivor)
                    .ok_or_else(|| ChaosError::violation("it tells no metrics"))?;
                let first_to_restart = harness.rng.random_range(0..2);
                harness.cluster.launch(other_nodes[first_to_restart])?;
                let mut restarted_at = harness.recorder.elapsed();
                harness.log_step(format!("{} is back", harness.node_name(other_nodes[first_to_restart])));
                if metrics.in_doubt_shard_count > 0 {
                    harness.sleep_random(2_000);
                    harness.cluster.launch(other_nodes[1 - first_to_restart])?;
                    restarted_at = harness.recorder.elapsed();
                    harness
                        .log_step("the last one knows that it lost something, so the third is started too");
                }
                harness.wait_acks_resume(restarted_at, RECOVERY_TIMEOUT)?;
                harness.log_step(format!(
                    "acks after {:.2?}",
                    harness.recorder.elapsed().saturating_sub(restarted_at)
                ));
                if metrics.in_doubt_shard_count == 0 {
                    harness.cluster.launch(other_nodes[1 - first_to_restart])?;
                }
                harness.cluster.wait_all_ready()?;
                harness.wait_healthy()?;
            }
            Ok(())
        },
    )
}
