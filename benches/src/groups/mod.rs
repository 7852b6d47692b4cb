//! Measures the overhead of consumer groups and their rebalance and failover times.
//!
//! Only committed work is counted, and every cluster is stopped afterwards.

mod busy;
mod commits;
mod idle;
mod members;
mod rebalance;
mod takeover;

use std::path::PathBuf;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, BenchSuite, WorkloadScale};
use crate::measure::BenchRunner;
use crate::plan::{SecurityMode, SystemUnderTest, TargetBound, Topology};
use crate::site;

const BENCHMARK_NAMES: [&str; 5] = ["commits", "rebalance", "takeover", "idle", "busy"];

/// Runs the benchmarks named in `only` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a node misbehaves.
pub async fn measure(scale: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let mut figures = BenchSuite::new(scale, only, &BENCHMARK_NAMES, &[], dir).await?;
    for name in figures.selected_names.clone() {
        eprintln!("{name}");
        let (bench, scale) = (figures.bench_runner(), figures.scale);
        let measured_figures = match name {
            "commits" => Box::pin(commits::measure(&bench, scale)).await?,
            "rebalance" => Box::pin(rebalance::measure(&bench, scale)).await?,
            "takeover" => Box::pin(takeover::measure(&bench)).await?,
            "busy" => Box::pin(busy::measure(&bench)).await?,
            _ => Box::pin(idle::measure(&bench, scale)).await?,
        };
        figures.add(measured_figures);
    }
    Ok(figures.finish())
}

/// Starts a Meridian cluster with one node per region.
async fn start_cluster(bench: &BenchRunner<'_>, topology: Topology) -> Result<Cluster, BenchError> {
    let system = SystemUnderTest::Meridian(SecurityMode::Off);
    Cluster::start(
        system,
        topology,
        &site::loopback_sites(topology),
        bench.binaries,
        bench.cluster_dir.to_path_buf(),
    )
    .await
}

/// Builds a report figure that checks `elapsed` against `max_secs` and has no baseline.
fn duration_measurement(label: String, elapsed: Duration, max_secs: f64) -> BenchMeasurement {
    let elapsed_secs = elapsed.as_secs_f64();
    BenchMeasurement {
        label,
        measured_text: format!("{elapsed_secs:.2} s"),
        baseline_text: "–".to_owned(),
        value_checked_against_target: elapsed_secs,
        target_bound: Some(TargetBound::AtMost(max_secs)),
    }
}
