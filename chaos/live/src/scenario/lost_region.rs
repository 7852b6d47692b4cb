//! Fault 21: a region is cut off from the others, keeps accepting publishes and then goes down, while the other regions
//! continue. After the region returns, all the events that it had not yet mirrored must reach the other regions.

use std::time::Duration;

use crate::cluster::ClusterSpec;
use crate::record::PublishLoad;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(options, ClusterSpec::default(), PublishLoad::default(), |harness| {
        for round in 0..options.repeat_count(3, 1) {
            let victim = round as usize % harness.cluster.node_count();
            let region = harness.cluster.regions()[victim].clone();
            let region_number = harness.cluster.node(victim).region_and_node_number().0;
            harness.cluster.wan_simulator.update_region_links(region_number, |profile| profile.is_up = false);
            harness.log_step(format!("{region} is cut off"));
            // Publish while partitioned, so that no other region has these events when the victim goes down.
            harness.wait_for_region_acks(&region, 200, Duration::from_secs(20))?;
            harness.cluster.kill(&[victim])?;
            harness.log_fault(format!("{region} is lost"));
            harness.cluster.wan_simulator.update_region_links(region_number, |profile| profile.is_up = true);
            for other_region in
                harness.cluster.regions().to_vec().iter().filter(|other_region| **other_region != region)
            {
                harness.wait_for_region_acks(other_region, 100, Duration::from_secs(20))?;
            }
            std::thread::sleep(Duration::from_secs(if options.is_short_run { 2 } else { 15 }));
            harness.restart(&[victim])?;
            harness.log_step(format!("{region} is back"));
            harness.wait_for_region_acks(&region, 50, Duration::from_secs(60))?;
        }
        Ok(())
    })
}
