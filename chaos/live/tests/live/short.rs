//! Runs short versions of selected scenarios, and verifies that the checks detect real data loss.

use std::time::Instant;

use meridian_chaos_live::cluster::{ClusterSpec, DiskKind};
use meridian_chaos_live::disk::PowerLossMode;
use meridian_chaos_live::error::ChaosError;
use meridian_chaos_live::record::PublishLoad;
use meridian_chaos_live::runner::{RunStatus, run_once};
use meridian_chaos_live::scenario::{RunOptions, ScenarioHarness, all_scenarios};
use meridian_chaos_live::{print_uncaptured_line, unwrap_or_skip};
use rand::RngExt as _;

fn assert_scenario_passes(name: &str) {
    let scenario = all_scenarios()
        .into_iter()
        .find(|scenario| scenario.name == name)
        .expect("the scenario is in the catalogue");
    let seed = std::env::var("MERIDIAN_SEED").ok().and_then(|text| text.parse().ok());
    let seed = seed.unwrap_or_else(|| rand::rng().random_range(0..1_000_000_000));
    print_uncaptured_line(&format!("{name}: MERIDIAN_SEED={seed}"));
    let result = run_once(&scenario, RunOptions { seed, is_short_run: true }, 1);
    let verdict = match result.status {
        RunStatus::Ok => Ok(result.verdict),
        RunStatus::Skipped(reason) => Err(ChaosError::ScenarioSkipped(reason)),
        RunStatus::Failed(message) => Err(ChaosError::GuaranteeViolation(message)),
    };
    let Some(verdict) = unwrap_or_skip(name, verdict) else { return };
    assert!(verdict.injected_fault_count > 0 && verdict.acked_event_count > 0, "{verdict:?}");
    assert_eq!((verdict.lost_event_count, verdict.duplicate_event_count), (0, 0));
}

#[test]
fn power_loss_after_acks() {
    assert_scenario_passes("01-power-loss-after-ack");
}

#[test]
fn torn_tail() {
    assert_scenario_passes("07-torn-tail");
}

#[test]
fn survives_power_loss_during_compaction() {
    assert_scenario_passes("08-power-while-settling");
}

#[test]
fn sync_failure() {
    assert_scenario_passes("09-sync-error");
}

#[test]
fn survives_clock_steps() {
    assert_scenario_passes("13-clock");
}

#[test]
fn clock_ten_years_ahead() {
    assert_scenario_passes("13-clock-ten-years-ahead");
}

#[test]
fn producer_retry_scenario_passes() {
    assert_scenario_passes("17-retry");
}

#[test]
fn region_loss() {
    assert_scenario_passes("21-region-lost");
}

#[test]
fn kill_before_sync() {
    assert_scenario_passes("37-kill-before-sync");
}

/// A disk that ignores syncs loses acknowledged events whatever Meridian does, so the harness must report a failure.
#[test]
fn detects_disk_that_ignores_syncs() {
    let spec = ClusterSpec { disk: DiskKind::PowerLossFs, ..ClusterSpec::default() };
    let started = Instant::now();
    let result = ScenarioHarness::run(
        RunOptions { seed: 1, is_short_run: true },
        spec,
        PublishLoad::default(),
        |harness| {
            harness.keep_logs_on_failure = false;
            let all_nodes: Vec<usize> = (0..harness.cluster.node_count()).collect();
            for index in &all_nodes {
                // This includes `volume.mark`, which would otherwise reveal the loss and stop all publishes.
                harness.cluster.node(*index).power_loss_fs()?.ignore_syncs("volume/volume");
            }
            harness.wait_for_more_acks(300)?;
            harness.cluster.kill(&all_nodes)?;
            for index in &all_nodes {
                harness.cluster.node(*index).power_loss_fs()?.lose_power(PowerLossMode::AllUnsyncedData)?;
            }
            harness.log_fault("every disk lied, and lost power");
            harness.restart(&all_nodes)?;
            harness.wait_for_more_acks(1)
        },
    );
    let summary = match result {
        Ok(verdict) => format!(
            "{} lost, first of {} breaches: {:?}",
            verdict.lost_event_count,
            verdict.violations.len(),
            verdict.violations.first()
        ),
        Err(ChaosError::GuaranteeViolation(message)) => format!("refused: {message}"),
        Err(error) => {
            unwrap_or_skip::<()>("detects_disk_that_ignores_syncs", Err(error));
            return;
        }
    };
    assert!(!summary.starts_with("0 lost"), "nothing was found: {summary}");
    print_uncaptured_line(&format!("a disk that lies, after {:.1?}: {summary}", started.elapsed()));
}
