//! Tests clock errors (fault 13 in `docs/internals/invariants.md`). Clocks run ten minutes ahead or behind and jump
//! back, and one clock is ten years ahead. The invariants must hold, and retention must not delete recent events.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use meridian_sdk::v1::StreamSettings;
use rand::RngExt as _;
use rustix::process::Signal;

use crate::cluster::ClusterSpec;
use crate::error::{ChaosError, Context as _};
use crate::record::{HistoryEntryKind, PublishLoad};
use crate::scenario::harness::STREAM;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

const CLOCK_OFFSETS_SECS: [i64; 8] = [600, 0, -600, 600, -30, 30, -600, 0];
const TEN_YEARS_SECS: i64 = 3652 * 24 * 3600;
const WEEK_MS: u64 = 7 * 24 * 3600 * 1000;
/// Node settings that make the retention check run several times during `WAIT_FOR_RETENTION_CHECKS`.
const FREQUENT_RETENTION_CHECK_SETTINGS: &[(&str, &str)] = &[("retention_check_every", "200ms")];
const WAIT_FOR_RETENTION_CHECKS: Duration = Duration::from_millis(1500);
/// Message that a node logs when a retention check finds that its clock has jumped.
const CLOCK_JUMP_MESSAGE: &str = "the system clock jumped forward";
/// Timeout for each wait in these scenarios, long enough for a busy machine.
const SCENARIO_STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Steps each node's clock in turn, with occasional restarts.
pub fn run(options: RunOptions) -> ScenarioResult {
    let spec = ClusterSpec { has_fake_clocks: true, ..ClusterSpec::default() };
    ScenarioHarness::run(options, spec, PublishLoad::default(), |harness| {
        for (round, offset_secs) in
            (0..options.repeat_count(16, 3) as usize).zip(CLOCK_OFFSETS_SECS.into_iter().cycle())
        {
            let victim = round % harness.cluster.node_count();
            harness.cluster.node(victim).clock()?.set_offset(offset_secs)?;
            harness.log_fault(format!(
                "the clock of {} is {offset_secs:+} s off",
                harness.cluster.node(victim).name
            ));
            std::thread::sleep(Duration::from_millis(1500 + harness.rng.random_range(0..1500)));
            if round == 0 {
                wait_for_skewed_timestamp(harness, offset_secs)?;
            }
            // Sometimes restart the node, to test the replay of data that was written with a different clock offset.
            if harness.rng.random_bool(0.3) {
                harness.cluster.kill(&[victim])?;
                harness.restart(&[victim])?;
            }
            harness.wait_for_more_acks(30)?;
        }
        Ok(())
    })
}

/// Sets a clock ten years ahead, across restarts, and then corrects it. With a week of retention, no region may delete
/// an event.
pub fn set_clock_ten_years_ahead(options: RunOptions) -> ScenarioResult {
    let spec = ClusterSpec {
        has_fake_clocks: true,
        storage_settings: FREQUENT_RETENTION_CHECK_SETTINGS,
        ..ClusterSpec::default()
    };
    ScenarioHarness::run(options, spec, PublishLoad::default(), |harness| {
        set_one_week_retention(harness)?;
        for victim in 0..options.repeat_count(3, 1) as usize {
            let (name, region) = (harness.node_name(victim), harness.cluster.regions()[victim].clone());
            harness.cluster.node(victim).clock()?.set_offset(TEN_YEARS_SECS)?;
            harness.log_fault(format!("the clock of {name} is ten years ahead"));
            if victim == 0 {
                wait_for_skewed_timestamp(harness, TEN_YEARS_SECS)?;
            }
            // The node logs this in its first retention check with the wrong clock.
            harness.wait_for_log(victim, 0, CLOCK_JUMP_MESSAGE)?;
            harness.wait_for_region_acks(&region, 30, SCENARIO_STEP_TIMEOUT)?;
            harness.check_nothing_trimmed()?;

            // Stop gracefully first, so that the index is flushed. Before its first index flush, a killed node's only
            // record of the time is its newest event.
            harness.cluster.node_mut(victim).signal(Signal::TERM);
            harness.cluster.node_mut(victim).wait_for_exit(SCENARIO_STEP_TIMEOUT)?;
            harness.restart(&[victim])?;
            harness.wait_for_region_acks(&region, 30, SCENARIO_STEP_TIMEOUT)?;
            // Also restart a second node, whose clock is correct but which has events from ten years ahead.
            let victims = [victim, (victim + 1) % harness.cluster.node_count()];
            harness.cluster.kill(&victims)?;
            harness.restart(&victims)?;
            harness.wait_for_region_acks(&region, 30, SCENARIO_STEP_TIMEOUT)?;
            std::thread::sleep(WAIT_FOR_RETENTION_CHECKS);
            harness.check_nothing_trimmed()?;

            harness.cluster.node(victim).clock()?.set_offset(0)?;
            harness.log_step(format!("the clock of {name} is right again"));
            std::thread::sleep(WAIT_FOR_RETENTION_CHECKS);
            harness.wait_for_region_acks(&region, 30, SCENARIO_STEP_TIMEOUT)?;
            harness.check_nothing_trimmed()?;
        }
        Ok(())
    })
}

fn set_one_week_retention(harness: &ScenarioHarness) -> Result<(), ChaosError> {
    let endpoints = harness.cluster.endpoints(1);
    harness.cluster.client_runtime.run(async move {
        let admin = crate::cluster::build_client(endpoints, SCENARIO_STEP_TIMEOUT)?.admin();
        let stream = admin.get_stream(STREAM).await.context("the stream")?;
        let settings = StreamSettings { retention_ms: Some(WEEK_MS), ..stream.settings.unwrap_or_default() };
        admin.update_stream(STREAM, settings, stream.version).await.context("its retention")?;
        Ok(())
    })?
}

/// Verifies the fault injection by waiting for an event stamped with the skewed clock.
fn wait_for_skewed_timestamp(harness: &ScenarioHarness, offset_secs: i64) -> Result<(), ChaosError> {
    let started = Instant::now();
    loop {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).context("the clock")?.as_millis() as i64;
        let entries = harness.recorder.entries()?;
        let timestamps = entries.iter().filter_map(|entry| match entry.kind {
            HistoryEntryKind::PublishAcked { hlc, .. } => Some((hlc >> 16) as i64),
            _ => None,
        });
        let latest_timestamp_ms = timestamps.max().unwrap_or_default();
        if latest_timestamp_ms - now > (offset_secs - 30) * 1000 {
            return Ok(());
        }
        if started.elapsed() > SCENARIO_STEP_TIMEOUT {
            let ahead_ms = latest_timestamp_ms - now;
            return Err(ChaosError::harness_failure(format!(
                "a clock {offset_secs} s ahead stamps {ahead_ms} ms ahead"
            )));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}
