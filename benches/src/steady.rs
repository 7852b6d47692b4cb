//! Measures a publish load in a steady state: retention deletes events as fast as they arrive, and the rate has
//! levelled off.

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::error::{BenchError, wrap_io_error};
use crate::measure::BenchRunner;
use crate::plan::{BenchTimings, PublishLoad, STEADY_STATE_RETENTION_BYTES, Topology};
use crate::record::CaseOutcome;
use crate::text::format_number;
use crate::warm::{MAX_WARM_UP_LOADS, has_levelled_off};

/// Makes Meridian check retention as often as Kafka does here. At the default of 10 s, a full-speed load would need
/// much more disk space.
pub const MERIDIAN_SETTINGS: &str = "\n[storage]\nretention_check_every = \"1s\"\n";
/// Each warm-up load is measured for the trial's measured period divided by this number: 5 s by default.
const WARM_UP_LOADS_PER_MEASURED_PERIOD: u32 = 12;
/// A fixed-rate load warms up for its measured period divided by this number: 15 s by default.
const FIXED_RATE_WARM_UPS_PER_MEASURED_PERIOD: u32 = 4;
/// A warm-up that is too slow to reach the retention limit ends after this many loads.
const MIN_WARM_UP_LOADS: usize = 6;
/// Interval between checks of the free disk space.
const DISK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A trial fails at this share of its disk budget. The rest is for what is written until the servers are killed.
const MAX_DISK_BUDGET_FRACTION: f64 = 0.9;

/// Warms up and measures `load` on an empty stream that retains `STEADY_STATE_RETENTION_BYTES`.
///
/// # Errors
/// Fails if an event is lost or duplicated, or if the trial is about to use more than `max_disk_bytes`.
pub async fn measure(
    bench: &BenchRunner<'_>,
    cluster: &Cluster,
    topology: Topology,
    load: PublishLoad,
    stream: &str,
    max_disk_bytes: u64,
) -> Result<CaseOutcome, BenchError> {
    let max_used_bytes = (max_disk_bytes as f64 * MAX_DISK_BUDGET_FRACTION) as u64;
    let min_free_bytes = free_disk_bytes(bench.run_dir())?.saturating_sub(max_used_bytes);
    let mut trial = Box::pin(warm_up_and_measure(bench, cluster, topology, load, stream));
    while free_disk_bytes(bench.run_dir())? >= min_free_bytes {
        tokio::select! {
            outcome = &mut trial => return outcome,
            () = sleep(DISK_POLL_INTERVAL) => {}
        }
    }
    Err(BenchError::other(format!(
        "stream {stream} used {:.1} GB of disk space before retention freed enough: raise --disk-gb",
        max_used_bytes as f64 / 1e9
    )))
}

async fn warm_up_and_measure(
    bench: &BenchRunner<'_>,
    cluster: &Cluster,
    topology: Topology,
    load: PublishLoad,
    stream: &str,
) -> Result<CaseOutcome, BenchError> {
    if load.target_events_per_sec.is_some() {
        // A fixed rate is level by definition, and its reader needs one load that starts on an empty stream.
        let warm_up_period = bench.timings.measured_period / FIXED_RATE_WARM_UPS_PER_MEASURED_PERIOD;
        let bench = BenchRunner { timings: BenchTimings { warm_up_period, ..bench.timings }, ..*bench };
        return bench.measure_publish(cluster, topology, load, (stream, 0)).await;
    }
    let measured_period = bench.timings.measured_period / WARM_UP_LOADS_PER_MEASURED_PERIOD;
    let warm_up = BenchRunner { timings: BenchTimings { measured_period, ..bench.timings }, ..*bench };
    let (mut events, mut rates) = (0, Vec::new());
    while can_still_turn_over(rates.len(), events, load) && unsteady_reason(&rates, events, load).is_some() {
        let outcome =
            Box::pin(warm_up.measure_phase("warm-up", cluster, topology, load, (stream, events))).await?;
        events += outcome.total_events;
        rates.push(outcome.sustained_events_per_sec());
        eprintln!("  warming up: {} events/s", format_number(outcome.sustained_events_per_sec()));
    }
    let outcome = bench.measure_publish(cluster, topology, load, (stream, events)).await?;
    let invalid_reason = unsteady_reason(&rates, events, load);
    Ok(CaseOutcome { invalid_reason, warm_up_load_events: events, warm_up_load_rates: rates, ..outcome })
}

/// Returns whether a warm-up has loads left, and is fast enough to write twice the retention limit with them.
fn can_still_turn_over(loads: usize, events: u64, load: PublishLoad) -> bool {
    loads < MIN_WARM_UP_LOADS
        || (loads < MAX_WARM_UP_LOADS
            && has_turned_over(events * MAX_WARM_UP_LOADS as u64 / loads as u64, load))
}

/// Returns why a warm-up with these rates and this many events has not reached a steady state, or `None` if it has.
fn unsteady_reason(rates: &[f64], events: u64, load: PublishLoad) -> Option<String> {
    if !has_levelled_off(rates) {
        let rates: Vec<String> = rates.iter().copied().map(format_number).collect();
        return Some(format!(
            "the rate did not level off, with warm-up loads of {} events/s",
            rates.join("; ")
        ));
    }
    (!has_turned_over(events, load))
        .then(|| "the warm-up wrote less than twice the retention limit".to_owned())
}

/// Returns whether `events` events are twice the retention limit, so that every partition has started to delete.
pub fn has_turned_over(events: u64, load: PublishLoad) -> bool {
    events * load.value_bytes as u64 >= 2 * STEADY_STATE_RETENTION_BYTES
}

/// Returns the space that is available on the file system of `dir`.
///
/// # Errors
/// Fails if `dir` does not exist.
pub fn free_disk_bytes(dir: &Path) -> Result<u64, BenchError> {
    let file_system =
        rustix::fs::statvfs(dir).map_err(|error| wrap_io_error("read the free disk space")(error.into()))?;
    Ok(file_system.f_bavail.saturating_mul(file_system.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::BatchMode;

    #[test]
    fn warm_up_ends_early_if_retention_is_out_of_reach() {
        let load = PublishLoad::at_full_speed(BatchMode::Batched, None);
        let progress = [(0, 0), (5, 1), (6, 500_000), (6, 510_000), (MAX_WARM_UP_LOADS, 9_000_000)];
        assert_eq!(
            progress.map(|(loads, events)| can_still_turn_over(loads, events, load)),
            [true, true, false, true, false]
        );
    }

    #[test]
    fn steady_state_needs_a_level_rate_and_active_retention() {
        let (load, events) = (PublishLoad::at_full_speed(BatchMode::Batched, None), 2 << 20);
        assert_eq!(unsteady_reason(&[100.0; 6], events, load), None);
        assert_eq!(
            unsteady_reason(&[100.0; 6], events - 1, load).as_deref(),
            Some("the warm-up wrote less than twice the retention limit")
        );
        assert_eq!(
            unsteady_reason(&[100.0, 200.0], events, load).as_deref(),
            Some("the rate did not level off, with warm-up loads of 100; 200 events/s")
        );
    }
}
