//! Scenario in which a disk sync fails with EIO (fault 9). The node's process must exit by itself, and must not
//! acknowledge anything written after the failure.

use std::time::Duration;

use crate::cluster::{ClusterSpec, DiskKind};
use crate::disk::PowerLossMode;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Paths whose syncs fail: the event log and the catalog's log.
const FAILING_SYNC_PATHS: [&str; 2] = ["volume/volume-", "catalog/"];
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

pub fn run(options: RunOptions) -> ScenarioResult {
    let spec = ClusterSpec { disk: DiskKind::PowerLossFs, ..ClusterSpec::default() };
    ScenarioHarness::run(options, spec, PublishLoad::default(), |harness| {
        for round in 0..options.repeat_count(6, 1) as usize {
            let victim_index = round % harness.cluster.node_count();
            let name = harness.cluster.node(victim_index).name.clone();
            harness.wait_for_more_acks(20)?;
            let sync_failures_before =
                harness.cluster.node(victim_index).power_loss_fs()?.injected_sync_failure_count();
            let file_pattern =
                FAILING_SYNC_PATHS[(round / harness.cluster.node_count()) % FAILING_SYNC_PATHS.len()];
            harness.cluster.node(victim_index).power_loss_fs()?.fail_syncs(file_pattern, 1);
            harness.log_fault(format!("the next sync of {file_pattern} of {name} fails"));
            // Create a stream so that the catalog has something to write.
            let other_node = (victim_index + 1) % harness.cluster.node_count();
            harness.spawn_create_stream(other_node, &format!("probe-{round}"))?;
            let exit_result = harness.cluster.node_mut(victim_index).wait_for_exit(EXIT_TIMEOUT);
            if harness.cluster.node(victim_index).power_loss_fs()?.injected_sync_failure_count()
                == sync_failures_before
            {
                return Err(ChaosError::harness_failure("no sync came that could fail"));
            }
            if let Err(error) = exit_result {
                harness.log_step(format!(
                    "the node is still running after a sync of {file_pattern} failed:\n{}",
                    harness.cluster.node(victim_index).log_tail()
                ));
                return Err(error);
            }
            harness.log_step(format!(
                "{name} ended: {:?}",
                harness.cluster.node(victim_index).last_exit_status()
            ));
            // The blocks of a failed sync exist only in the page cache, so drop them.
            harness.cluster.node(victim_index).power_loss_fs()?.lose_power(PowerLossMode::AllUnsyncedData)?;
            harness.restart(&[victim_index])?;
        }
        Ok(())
    })
}
