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
use crate::figures::{Figure, Figures, Part};
use crate::measure::Bench;
use crate::plan::{Bound, Place, Security, System};
use crate::site;

const NAMES: [&str; 5] = ["commits", "rebalance", "takeover", "idle", "busy"];

/// Runs the benchmarks named in `only` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a node misbehaves.
pub async fn measure(part: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let mut figures = Figures::begin(part, only, &NAMES, &[], dir).await?;
    for name in figures.names.clone() {
        eprintln!("{name}");
        let (bench, part) = (figures.bench(), figures.part);
        let measured = match name {
            "commits" => Box::pin(commits::measure(&bench, part)).await?,
            "rebalance" => Box::pin(rebalance::measure(&bench, part)).await?,
            "takeover" => Box::pin(takeover::measure(&bench)).await?,
            "busy" => Box::pin(busy::measure(&bench)).await?,
            _ => Box::pin(idle::measure(&bench, part)).await?,
        };
        figures.add(measured);
    }
    Ok(figures.end())
}

/// Starts a Meridian cluster with one node per region.
async fn cluster(bench: &Bench<'_>, place: Place) -> Result<Cluster, BenchError> {
    let system = System::Meridian(Security::Off);
    Cluster::start(system, place, &site::loopback(place), bench.tools, bench.dir.to_path_buf()).await
}

/// Builds a figure for a duration in seconds that has no baseline.
fn seconds(what: String, took: Duration, most: f64) -> Figure {
    let took = took.as_secs_f64();
    Figure {
        what,
        ours: format!("{took:.2} s"),
        beside: "–".to_owned(),
        value: took,
        bound: Some(Bound::AtMost(most)),
    }
}
