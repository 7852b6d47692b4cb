//! Fault 36: the leader crashes after its followers have synced but before its own sync. It must not lead again without
//! a new election, and acknowledged events must survive.

use std::time::{Duration, Instant};

use crate::cluster::DiskKind;
use crate::disk::{BlockedSyncOutcome, PowerLossMode};
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::power::VOLUME_FILE_PATTERN;
use crate::scenario::producers::block_volume_sync;
use crate::scenario::quorum::{US_REGION, three_node_cluster_spec};
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

const SYNC_BLOCK_DURATION: Duration = Duration::from_millis(600);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::PowerLossFs),
        PublishLoad::default(),
        |harness| {
            for round in 0..options.repeat_count(6, 2) {
                let leadership = harness.wait_healthy()?;
                let leader = leadership
                    .node_leading_most_shards()
                    .ok_or_else(|| ChaosError::violation("nobody leads"))?;
                let (name, led_before) =
                    (harness.cluster.node(leader).name.clone(), leadership.shards_led_by(leader));
                block_volume_sync(harness, leader)?;
                let acks_before_wait = harness.count_region_acks("us");
                std::thread::sleep(SYNC_BLOCK_DURATION);
                let acks_while_sync_blocked = harness.count_region_acks("us") - acks_before_wait;
                let unsynced_bytes =
                    harness.cluster.node(leader).power_loss_fs()?.unsynced_bytes(VOLUME_FILE_PATTERN);
                let fault_time = harness.recorder.elapsed();
                harness.cluster.node_mut(leader).signal(rustix::process::Signal::KILL);
                harness
                    .cluster
                    .node(leader)
                    .power_loss_fs()?
                    .release_syncs(BlockedSyncOutcome::SucceedWithoutSync);
                harness.cluster.node_mut(leader).wait_for_exit(Duration::from_secs(30))?;
                // Cut the power only in even rounds. In odd rounds, the node restarts with its unsynced writes still in
                // the page cache.
                if round % 2 == 0 {
                    harness
                        .cluster
                        .node(leader)
                        .power_loss_fs()?
                        .lose_power(PowerLossMode::AllUnsyncedData)?;
                }
                harness.log_fault(format!(
                "{name} leads {} shards and dies before its own sync of {unsynced_bytes} bytes; {acks_while_sync_blocked} acks came meanwhile",
                led_before.len()
            ));
                harness.cluster.launch(leader)?;
                let deadline = Instant::now() + Duration::from_secs(4);
                while Instant::now() < deadline {
                    let currently_led_shards =
                        harness.cluster.query_shard_leadership(US_REGION)?.shards_led_by(leader);
                    let stale_leadership = currently_led_shards.iter().find(|(shard, epoch)| {
                        led_before.get(shard).is_some_and(|old_epoch| old_epoch >= epoch)
                    });
                    if let Some((shard, epoch)) = stale_leadership {
                        return Err(ChaosError::violation(format!(
                            "{name} leads shard {shard} in epoch {epoch} again, as before it died"
                        )));
                    }
                    std::thread::sleep(Duration::from_millis(100));
                }
                let stall_duration = harness.wait_acks_resume(fault_time, RECOVERY_TIMEOUT)?;
                harness.log_ack_stall("the leader died", stall_duration);
                harness.cluster.wait_all_ready()?;
            }
            Ok(())
        },
    )
}
