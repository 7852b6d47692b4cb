//! What metering and quotas cost, and how well quotas hold.
//!
//! Flows in: which part of the sizes is wanted. Flows out: a table. Must never compare what was not measured in turns.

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

/// Measures the figures of these names, or all, in a new folder. The page.
///
/// # Errors
/// There is no such figure; or a node does not do what it should.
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

/// One region, in a folder of its own.
async fn cluster(bench: &Bench<'_>, place: Place, name: &str) -> Result<Cluster, BenchError> {
    let (system, dir) = (System::Meridian(Security::Off), bench.dir.with_extension(name));
    Cluster::start(system, place, &site::loopback(place), bench.tools, dir).await
}

/// A turn that counts for so many seconds, after so many that do not.
fn turn(bench: &Bench<'_>, part: Part, warm: f64, counted: f64) -> Spans {
    Spans { warm: std::time::Duration::from_secs_f64(warm), counted: part.time(counted), ..bench.spans }
}

/// Whether the second of two goes first in a turn, so that what drifts meets both alike.
fn order(turn: u64) -> [usize; 2] {
    if turn.is_multiple_of(2) { [0, 1] } else { [1, 0] }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    crate::results::median(values.collect()).unwrap_or(f64::NAN)
}
