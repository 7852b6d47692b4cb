//! Fault 9: a sync fails with EIO. The process must exit by itself and acknowledge nothing that it wrote afterwards.

use std::time::Duration;

use crate::cluster::{ClusterSpec, DiskKind};
use crate::disk::PowerLoss;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::{Harness, RunOptions, ScenarioResult};

/// Paths whose syncs fail: the event log and the catalog's log.
const SYNC_PATTERNS: [&str; 2] = ["volume/volume-", "catalog/"];
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

pub fn run(options: RunOptions) -> ScenarioResult {
    let spec = ClusterSpec { disk: DiskKind::PowerLoss, ..ClusterSpec::default() };
    Harness::run(options, spec, PublishLoad::default(), |harness| {
        for round in 0..options.rounds(6, 1) as usize {
            let victim = round % harness.cluster.node_count();
            let name = harness.cluster.node(victim).name.clone();
            harness.wait_acks(20)?;
            let failed_before = harness.cluster.node(victim).power_fs()?.failed_syncs();
            let pattern = SYNC_PATTERNS[(round / harness.cluster.node_count()) % SYNC_PATTERNS.len()];
            harness.cluster.node(victim).power_fs()?.fail_syncs(pattern, 1);
            harness.log_fault(format!("the next sync of {pattern} of {name} fails"));
            // Create a stream so that the catalog has something to write.
            let other_node = (victim + 1) % harness.cluster.node_count();
            harness.spawn_create_stream(other_node, &format!("probe-{round}"))?;
            let exit_result = harness.cluster.node_mut(victim).wait_exit(EXIT_TIMEOUT);
            if harness.cluster.node(victim).power_fs()?.failed_syncs() == failed_before {
                return Err(ChaosError::tool("no sync came that could fail"));
            }
            if let Err(error) = exit_result {
                harness.log_step(format!(
                    "the node is still running after a sync of {pattern} failed:\n{}",
                    harness.cluster.node(victim).log_tail()
                ));
                return Err(error);
            }
            harness.log_step(format!("{name} ended: {:?}", harness.cluster.node(victim).last_exit()));
            // The blocks of a failed sync exist only in the page cache, so drop them.
            harness.cluster.node(victim).power_fs()?.lose_power(PowerLoss::All)?;
            harness.restart(&[victim])?;
        }
        Ok(())
    })
}
