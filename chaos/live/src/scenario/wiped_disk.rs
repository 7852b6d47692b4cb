//! Fault 16: a node returns under its old ID with an empty disk, and then with a newly formatted one. It must be
//! rejected both times.

use std::time::{Duration, Instant};

use crate::cluster::ClusterSpec;
use crate::error::{ChaosError, Context as _};
use crate::record::PublishLoad;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Time for which the rejected node is watched to confirm that it does not serve.
const NOT_SERVING_CHECK_DURATION: Duration = Duration::from_secs(12);

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(options, ClusterSpec::default(), PublishLoad::default(), |harness| {
        for victim in 0..options.repeat_count(3, 1) as usize {
            harness.wait_for_more_acks(30)?;
            harness.cluster.kill(&[victim])?;
            let (data_dir, name) =
                (harness.cluster.node(victim).data_dir(), harness.cluster.node(victim).name.clone());
            let backup_dir = data_dir.with_extension("aside");
            std::fs::rename(&data_dir, &backup_dir).context(data_dir.display())?;
            for is_formatted in [false, true] {
                std::fs::create_dir_all(&data_dir).context(data_dir.display())?;
                if is_formatted {
                    harness.cluster.format_node_data_dir(victim)?;
                }
                harness
                    .log_fault(format!("{name} starts on a disk that is wiped, formatted: {is_formatted}"));
                check_node_cannot_rejoin(harness, victim)?;
                std::fs::remove_dir_all(&data_dir).context(data_dir.display())?;
            }
            std::fs::rename(&backup_dir, &data_dir).context(data_dir.display())?;
            harness.log_step(format!("{name} has its own disk again"));
            harness.restart(&[victim])?;
        }
        Ok(())
    })
}

/// Starts the node and checks that it either exits or never becomes ready.
fn check_node_cannot_rejoin(harness: &mut ScenarioHarness, victim: usize) -> Result<(), ChaosError> {
    harness.cluster.launch(victim)?;
    let deadline = Instant::now() + NOT_SERVING_CHECK_DURATION;
    while Instant::now() < deadline && harness.cluster.node_mut(victim).is_running() {
        if matches!(harness.cluster.admin_get(victim, "/readyz"), Ok((200, _))) {
            let name = &harness.cluster.node(victim).name;
            return Err(ChaosError::violation(format!("{name} serves under its old id with another disk")));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    harness.log_step(format!(
        "it was refused ({:?}): {}",
        harness.cluster.node(victim).last_exit_status(),
        harness.cluster.node(victim).log_tail().lines().last().unwrap_or_default()
    ));
    harness.cluster.kill(&[victim])
}
