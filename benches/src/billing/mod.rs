//! Measures the overhead of metering and quotas, and how accurately quotas are enforced.
//!
//! A comparison alternates between the runs of its two variants.

mod decision;
mod ledger_age;
mod metering;
mod neighbour;
mod rating;
mod region;

use std::path::PathBuf;

use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, BenchSuite, WorkloadScale};
use crate::measure::BenchRunner;
use crate::plan::{BenchTimings, SecurityMode, SystemUnderTest, Topology};
use crate::site;

const BENCHMARK_NAMES: [&str; 6] = ["metering", "neighbour", "region", "decision", "rating", "ledger"];

/// Runs the benchmarks in `selected_names` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a node misbehaves.
pub async fn measure(scale: f64, selected_names: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let mut figures = BenchSuite::new(scale, selected_names, &BENCHMARK_NAMES, &[], dir).await?;
    for name in figures.selected_names.clone() {
        eprintln!("{name}");
        let (bench, scale) = (figures.bench_runner(), figures.scale);
        let new_figures = match name {
            "metering" => Box::pin(metering::measure(&bench, scale)).await?,
            "neighbour" => Box::pin(neighbour::measure(&bench, scale)).await?,
            "region" => Box::pin(region::measure(&bench, scale)).await?,
            "decision" => tokio::task::spawn_blocking(move || decision::measure(scale)).await?,
            "ledger" => {
                let dir = bench.cluster_dir.with_extension(name);
                tokio::task::spawn_blocking(move || ledger_age::measure(scale, &dir)).await??
            }
            _ => tokio::task::spawn_blocking(move || rating::measure(scale)).await??,
        };
        figures.add(new_figures);
    }
    Ok(figures.finish())
}

/// Starts a single-region cluster in its own directory.
async fn start_cluster(
    bench: &BenchRunner<'_>,
    topology: Topology,
    name: &str,
) -> Result<Cluster, BenchError> {
    let (system, dir) =
        (SystemUnderTest::Meridian(SecurityMode::Off), bench.cluster_dir.with_extension(name));
    Cluster::start(system, topology, &site::loopback_sites(topology), bench.binaries, dir).await
}

/// Returns the timings of one repetition of a benchmark. `scale` shortens the measured period but not the warm-up.
fn repetition_timings(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    warm_up_secs: f64,
    measured_secs: f64,
) -> BenchTimings {
    BenchTimings {
        warm_up_period: std::time::Duration::from_secs_f64(warm_up_secs),
        measured_period: scale.scaled_duration(measured_secs),
        ..bench.timings
    }
}

/// Returns the order in which to run two compared variants in repetition `turn`. It alternates so that drift affects
/// both equally.
fn alternating_run_order(turn: u64) -> [usize; 2] {
    if turn.is_multiple_of(2) { [0, 1] } else { [1, 0] }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    crate::results::median(values.collect()).unwrap_or(f64::NAN)
}
