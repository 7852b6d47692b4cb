//! Fault 20: a long WAN outage. Every region must keep working alone, and afterwards all regions must store
//! byte-identical events.

use std::time::Duration;

use crate::cluster::ClusterSpec;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Length of the WAN outage, scaled down from an hour.
const WAN_OUTAGE_DURATION: Duration = Duration::from_secs(90);
const SHORT_RUN_WAN_OUTAGE_DURATION: Duration = Duration::from_secs(10);

pub fn run(options: RunOptions) -> ScenarioResult {
    let load = PublishLoad { padding_bytes: 1000, ..PublishLoad::default() };
    ScenarioHarness::run(options, ClusterSpec::default(), load, |harness| {
        let outage_duration =
            if options.is_short_run { SHORT_RUN_WAN_OUTAGE_DURATION } else { WAN_OUTAGE_DURATION };
        harness.cluster.wan_simulator.update_all_links(|profile| profile.is_up = false);
        harness.log_fault("the WAN is down");
        std::thread::sleep(outage_duration);
        for region in harness.cluster.regions().to_vec() {
            harness.wait_for_region_acks(&region, 10, Duration::from_secs(5))?;
        }
        harness.cluster.wan_simulator.update_all_links(|profile| profile.is_up = true);
        harness.log_step("the WAN is back");
        std::thread::sleep(Duration::from_secs(5));
        harness.check_memory_bound()
    })
}

impl ScenarioHarness {
    /// Checks invariant 8: no node's resident memory exceeds the bound that it reports.
    pub(super) fn check_memory_bound(&self) -> Result<(), ChaosError> {
        for index in 0..self.cluster.node_count() {
            let node = self.cluster.node(index);
            let memory_bound_bytes = self.cluster.metric_sum(index, "meridian_memory_bound_bytes", "");
            let (Some(resident_bytes), Some(memory_bound_bytes)) =
                (node.resident_bytes(), memory_bound_bytes)
            else {
                continue;
            };
            self.log_step(format!(
                "{} holds {} of {} MiB",
                node.name,
                resident_bytes >> 20,
                memory_bound_bytes as u64 >> 20
            ));
            if resident_bytes as f64 > memory_bound_bytes {
                return Err(ChaosError::violation(format!(
                    "{} holds {resident_bytes} bytes, bounded by {memory_bound_bytes}",
                    node.name
                )));
            }
        }
        Ok(())
    }
}
