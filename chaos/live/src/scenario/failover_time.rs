//! Measures how long a lane goes without an ack when its leader is killed or paused, with default settings.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::cluster::DiskKind;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::quorum::{US_REGION, three_node_cluster_spec};
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

/// Measures failover after SIGKILL.
pub fn measure_failover_after_kill(options: RunOptions) -> ScenarioResult {
    measure_failover_time(options, Signal::KILL)
}

/// Measures failover after SIGSTOP.
pub fn measure_failover_after_pause(options: RunOptions) -> ScenarioResult {
    measure_failover_time(options, Signal::STOP)
}

fn measure_failover_time(options: RunOptions, signal: Signal) -> ScenarioResult {
    let action_label = if signal == Signal::KILL { "killed" } else { "stopped" };
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::Plain),
        PublishLoad::default(),
        |harness| {
            // For each fault: how long acknowledgements stalled, and whether the affected node was running the placement
            // driver.
            let mut stalls_with_driver_flag: Vec<(Duration, bool)> = Vec::new();
            for round in 0..options.repeat_count(20, 3) {
                let leadership = harness.wait_healthy()?;
                let driver_node = harness.cluster.placement_driver_node(US_REGION)?;
                let busiest_leader = leadership
                    .node_leading_most_shards()
                    .ok_or_else(|| ChaosError::violation("nobody leads"))?;
                let victim = if round % 4 == 3 { driver_node } else { busiest_leader };
                // Wait so that the previous fault does not affect this measurement.
                std::thread::sleep(Duration::from_millis(1000));
                harness.sleep_random(500);
                let fault_injected_at = harness.recorder.elapsed();
                let started = Instant::now();
                harness.cluster.node_mut(victim).signal(signal);
                harness.log_fault(format!(
                    "{} ({} shards{}): {action_label}",
                    harness.cluster.node(victim).name,
                    leadership.shards_led_by(victim).len(),
                    if victim == driver_node { ", drives placement" } else { "" }
                ));
                let stall_duration = harness.wait_acks_resume(fault_injected_at, RECOVERY_TIMEOUT)?;
                harness.log_ack_stall("acks in all lanes again", stall_duration);
                stalls_with_driver_flag.push((stall_duration, victim == driver_node));
                if signal == Signal::KILL {
                    harness.cluster.node_mut(victim).wait_for_exit(Duration::from_secs(10))?;
                    harness.restart(&[victim])?;
                } else {
                    // Keep the node paused until the other nodes have had time to declare it dead.
                    std::thread::sleep(Duration::from_secs(4).saturating_sub(started.elapsed()));
                    harness.cluster.node_mut(victim).signal(Signal::CONT);
                }
            }
            for (label, driver_filter) in
                [("all", None), ("driving placement too", Some(true)), ("not driving", Some(false))]
            {
                let selected_stalls = stalls_with_driver_flag.iter().filter(|(_, was_driver)| {
                    driver_filter.is_none_or(|driver_filter| driver_filter == *was_driver)
                });
                let mut selected_stalls: Vec<Duration> =
                    selected_stalls.map(|(stall_duration, _)| *stall_duration).collect();
                selected_stalls.sort_unstable();
                if let (Some(median), Some(max)) =
                    (selected_stalls.get(selected_stalls.len() / 2), selected_stalls.last())
                {
                    harness.log_step(format!(
                        "{action_label}, {label}: {} times, without an ack: median {:.2} s, at most {:.2} s",
                        selected_stalls.len(),
                        median.as_secs_f64(),
                        max.as_secs_f64()
                    ));
                }
            }
            Ok(())
        },
    )
}
