//! Measures the overhead of metering and quotas, and how accurately quotas are enforced.
//!
//! Variants that are compared are always measured in alternation.

mod decision;
mod metering;
mod neighbour;
mod rating;
mod region;

use std::path::PathBuf;

use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::figures::{Figure, Figures, Part};
use crate::measure::Bench;
use crate::plan::{Place, Security, Spans, System};
use crate::site;

const NAMES: [&str; 5] = ["metering", "neighbour", "region", "decision", "rating"];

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
            "metering" => Box::pin(metering::measure(&bench, part)).await?,
            "neighbour" => Box::pin(neighbour::measure(&bench, part)).await?,
            "region" => Box::pin(region::measure(&bench, part)).await?,
            "decision" => tokio::task::spawn_blocking(move || decision::measure(part)).await?,
            _ => tokio::task::spawn_blocking(move || rating::measure(part)).await??,
        };
        figures.add(measured);
    }
    Ok(figures.end())
}

/// Starts a single-region cluster in its own directory.
async fn cluster(bench: &Bench<'_>, place: Place, name: &str) -> Result<Cluster, BenchError> {
    let (system, dir) = (System::Meridian(Security::Off), bench.dir.with_extension(name));
    Cluster::start(system, place, &site::loopback(place), bench.tools, dir).await
}

/// Returns the timings of one turn. Only the measured period is scaled.
fn turn(bench: &Bench<'_>, part: Part, warm: f64, counted: f64) -> Spans {
    Spans { warm: std::time::Duration::from_secs_f64(warm), counted: part.time(counted), ..bench.spans }
}

/// Returns the order of two variants in a turn. The order alternates so that drift affects both equally.
fn order(turn: u64) -> [usize; 2] {
    if turn.is_multiple_of(2) { [0, 1] } else { [1, 0] }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    crate::results::median(values.collect()).unwrap_or(f64::NAN)
}
