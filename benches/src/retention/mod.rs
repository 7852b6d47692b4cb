//! Measures the cost of retention against the raw disk, the same node without retention, or JetStream.
//!
//! Only stored events are counted, and every cluster is stopped afterwards.

mod idle;
mod mirror;
mod settling;
mod start;
mod turnover;

use std::path::{Path, PathBuf};

use crate::error::{BenchError, io};
use crate::figures::{Figure, Figures, Part};
use crate::measure::Bench;
use crate::meridian::World;
use crate::plan::{Place, Security, Sync, System};
use crate::site::Site;

const MIRROR: &str = "mirror";
const NAMES: [&str; 5] = ["turnover", "settling", MIRROR, "idle", "start"];
/// Counts the volume files that were recycled, whether already reused or still waiting.
const REUSED: &str = "meridian_volume_reused_files_total";
/// Smallest `storage.file_bytes` that a node accepts.
const LEAST_FILE: f64 = 16.0;

/// Returns storage settings that scale the file size and retention check interval with the workload.
fn settings(part: Part) -> String {
    if part.0 >= 1.0 {
        return String::new();
    }
    let (file, every) = ((64.0 * part.0).max(LEAST_FILE) as u64, part.time(10.0).as_millis());
    format!("\n[storage]\nfile_bytes = \"{file}MiB\"\nretention_check_every = \"{every}ms\"\n")
}

/// Runs the benchmarks named in `only` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a node misbehaves.
pub async fn measure(part: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let is_beside_a_peer = only.is_empty() || only.iter().any(|name| name == MIRROR);
    let peers: &[System] = if is_beside_a_peer { &[System::JetStream(Sync::Lazy)] } else { &[] };
    let mut figures = Figures::begin(part, only, &NAMES, peers, dir).await?;
    for name in figures.names.clone() {
        eprintln!("{name}");
        let (bench, part) = (figures.bench(), figures.part);
        let measured = match name {
            "turnover" => Box::pin(turnover::measure(&bench, part)).await?,
            "settling" => Box::pin(settling::measure(&bench, part)).await?,
            MIRROR => Box::pin(mirror::measure(&bench, part)).await?,
            "idle" => Box::pin(idle::measure(&bench, part)).await?,
            _ => Box::pin(start::measure(&bench, part)).await?,
        };
        figures.add(measured);
    }
    Ok(figures.end())
}

/// Starts a single-node cluster.
async fn world(bench: &Bench<'_>, part: Part) -> Result<World, BenchError> {
    let (sites, dir) = ([Site::loopback("us")], bench.dir.to_path_buf());
    let settings = settings(part);
    World::start_with(bench.tools.meridian(), Security::Off, Place::Alone, &sites, dir, &settings).await
}

/// Returns the disk space used by the volume's files, excluding preallocated ones.
fn volume_bytes(data: &Path) -> Result<u64, BenchError> {
    use std::os::unix::fs::MetadataExt as _;
    let mut bytes = 0;
    for entry in std::fs::read_dir(data.join("volume")).map_err(io("read the volume's folder"))? {
        let entry = entry.map_err(io("read the volume's folder"))?;
        // Skip a file that is deleted concurrently.
        if entry.file_name().to_string_lossy().ends_with(".rounds")
            && let Ok(found) = entry.metadata()
        {
            bytes += found.blocks() * 512;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_has_small_files_and_the_whole_has_the_defaults() {
        assert_eq!(settings(Part(1.0)), "");
        let settings = settings(Part(0.05));
        assert!(settings.contains("\"16MiB\"") && settings.contains("\"1000ms\""), "{settings}");
    }
}
