//! Measures the billing ledger's start-up time and memory after one month of usage, and after ten months.
//!
//! The workload is that of the rating benchmark, with 1,000 tenants that are invoiced every month. Start-up is the time
//! to load the snapshot file. Memory is the estimate that a node adds to its memory bound. The baseline is a ledger
//! without an archive that replays every usage frame, excluding the time to read the frames from disk.

use std::fs::{self, File};
use std::path::Path;
use std::time::Instant;

use meridian_ledger::{Ledger, LedgerArchive};
use meridian_rating::Month;
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::v1::usage_frame::Frame;

use super::rating::{LedgerBuilder, STREAMS_PER_TENANT, to_bench_error};
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::plan::TargetBound;

const SIMULATED_MONTHS: usize = 10;
const SNAPSHOT_LOAD_REPETITIONS: usize = 9;
const SNAPSHOT_SOURCE_NAME: &str = "the benchmark";

/// A ledger's start-up time and memory use. Each pair is the value with a snapshot, then the value without one.
struct LedgerStartUpAndMemory {
    start_up_ms_with_and_without_snapshot: [f64; 2],
    memory_mib_with_and_without_snapshot: [f64; 2],
}

/// # Errors
/// Fails if `dir` is not writable, or if a restored ledger drafts another invoice than the baseline.
pub fn measure(scale: WorkloadScale, dir: &Path) -> Result<Vec<BenchMeasurement>, BenchError> {
    fs::create_dir_all(dir).map_err(to_bench_error)?;
    let tenants = scale.scale_count(1_000);
    let costs = measure_start_up_and_memory(tenants, dir);
    let _ = fs::remove_dir_all(dir);
    let costs = costs?;
    let figures =
        |name: &str, unit: &str, max_growth: f64, value: fn(&LedgerStartUpAndMemory) -> [f64; 2]| {
            let [young, old] = [value(&costs[0]), value(&costs[1])];
            let figure = |age: &str, [measured, baseline]: [f64; 2], target_bound| BenchMeasurement {
                label: format!("the ledger's {name} with {tenants} tenants, {age}"),
                measured_text: format!("{measured:.1} {unit}"),
                baseline_text: format!("{baseline:.1} {unit} without a snapshot"),
                value_checked_against_target: measured / young[0],
                target_bound,
            };
            [
                figure("after one month", young, None),
                figure("after ten months, compared with one", old, Some(TargetBound::AtMost(max_growth))),
            ]
        };
    let start_up = figures("start-up time", "ms", 1.5, |costs| costs.start_up_ms_with_and_without_snapshot);
    Ok([start_up, figures("memory", "MiB", 1.25, |costs| costs.memory_mib_with_and_without_snapshot)]
        .concat())
}

/// Returns a ledger's start-up time and memory use after the first simulated month and after the last.
fn measure_start_up_and_memory(tenants: u64, dir: &Path) -> Result<Vec<LedgerStartUpAndMemory>, BenchError> {
    let archive_file = File::options().read(true).write(true).create_new(true).open(dir.join("archive"));
    let archive = LedgerArchive::new(archive_file.map_err(to_bench_error)?);
    let mut builder = LedgerBuilder::with_untimed_ledger(Ledger::with_archive(archive.clone()));
    let mut month: Month = "2026-01".parse().map_err(to_bench_error)?;
    let (start, streams, mut hours, mut costs) = (month.start(), tenants * STREAMS_PER_TENANT, 0, Vec::new());
    builder.apply_initial_facts(start.0, streams)?;
    for age in 1..=SIMULATED_MONTHS {
        for _ in 0..month.day_count() * 24 {
            builder.apply_hour_of_usage(start, hours, streams)?;
            hours += 1;
        }
        seal_invoices(&mut builder, tenants, month)?;
        month = month.next();
        let ledger =
            builder.untimed_ledger.as_mut().ok_or_else(|| to_bench_error("the second ledger is missing"))?;
        ledger.archive_old_data().map_err(to_bench_error)?;
        if age == 1 || age == SIMULATED_MONTHS {
            let snapshot_path = dir.join("snapshot");
            fs::write(&snapshot_path, ledger.snapshot(SNAPSHOT_SOURCE_NAME).map_err(to_bench_error)?)
                .map_err(to_bench_error)?;
            let (restored, load_ms) = load_snapshot(&snapshot_path, &archive)?;
            let draft = |ledger: &Ledger| {
                meridian_invoice::draft_invoice(ledger, tenants, month).map_err(to_bench_error)
            };
            if draft(&restored)? != draft(&builder.ledger)? {
                return Err(to_bench_error(format!(
                    "the restored ledger drafts another invoice for {month}"
                )));
            }
            costs.push(LedgerStartUpAndMemory {
                start_up_ms_with_and_without_snapshot: [
                    load_ms,
                    builder.total_apply_time.as_secs_f64() * 1e3,
                ],
                memory_mib_with_and_without_snapshot: [&restored, &builder.ledger]
                    .map(|ledger| ledger.estimated_memory_bytes() as f64 / 1_048_576.0),
            });
        }
    }
    Ok(costs)
}

fn seal_invoices(builder: &mut LedgerBuilder, tenants: u64, month: Month) -> Result<(), BenchError> {
    let mut facts = Vec::new();
    for id in 1..=tenants {
        let number = builder.ledger.billing_history().last_applied_fact_number() + id;
        let draft = meridian_invoice::draft_invoice(&builder.ledger, id, month).map_err(to_bench_error)?;
        let invoice = v1::Invoice {
            number: format!("INV-{number:06}"),
            ..meridian_invoice::seal_invoice(draft, month.end(), false)
        };
        facts.push(v1::BillingFact { number, at_ms: month.end().0, fact: Some(Fact::Invoice(invoice)) });
    }
    builder.apply_frame(Frame::Facts(v1::BillingFacts { facts }))
}

/// Returns the restored ledger, and the shortest time in milliseconds that loading it took.
fn load_snapshot(path: &Path, archive: &LedgerArchive) -> Result<(Ledger, f64), BenchError> {
    let (mut ledger, mut shortest_ms) = (Ledger::default(), f64::INFINITY);
    for _ in 0..SNAPSHOT_LOAD_REPETITIONS {
        drop(ledger);
        let started = Instant::now();
        ledger =
            Ledger::from_snapshot(&fs::read(path).map_err(to_bench_error)?, SNAPSHOT_SOURCE_NAME, archive)
                .map_err(to_bench_error)?;
        shortest_ms = shortest_ms.min(started.elapsed().as_secs_f64() * 1e3);
    }
    Ok((ledger, shortest_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_two_tenants() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(measure(WorkloadScale(0.002), &dir.path().join("ledger")).unwrap().len(), 4);
    }
}
