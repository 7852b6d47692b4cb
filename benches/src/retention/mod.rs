//! Benchmarks retention, scrubbing, backups and background work. Depending on the benchmark, the baseline is the raw
//! disk, the same node without the feature, or JetStream.
//!
//! The benchmarks count only events that were stored, and stop every cluster that they start.

mod background;
mod backup;
mod compaction;
mod idle;
mod mirror;
mod scrub;
mod turnover;

use std::path::{Path, PathBuf};

use crate::error::{BenchError, wrap_io_error};
use crate::figures::{BenchMeasurement, BenchSuite, WorkloadScale};
use crate::measure::BenchRunner;
use crate::meridian::MeridianCluster;
use crate::plan::{JetStreamSyncMode, SecurityMode, SystemUnderTest, Topology};
use crate::site::RegionSite;

const MIRROR_BENCHMARK_NAME: &str = "mirror";
const BENCHMARK_NAMES: [&str; 7] =
    ["turnover", "settling", MIRROR_BENCHMARK_NAME, "idle", "scrub", "backup", "background"];
/// The metric that counts recycled volume files, including those that are still waiting to be reused.
const REUSED_FILES_METRIC: &str = "meridian_volume_reused_files_total";
/// Smallest `storage.file_bytes` that a node accepts.
const MIN_VOLUME_FILE_MIB: f64 = 16.0;

/// Returns storage settings that scale the file size and retention check interval with the workload.
fn storage_settings(scale: WorkloadScale) -> String {
    if scale.0 >= 1.0 {
        return String::new();
    }
    let (file_mib, interval_ms) =
        ((64.0 * scale.0).max(MIN_VOLUME_FILE_MIB) as u64, scale.scaled_duration(10.0).as_millis());
    format!("\n[storage]\nfile_bytes = \"{file_mib}MiB\"\nretention_check_every = \"{interval_ms}ms\"\n")
}

/// Runs the benchmarks named in `only` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a node misbehaves.
pub async fn measure(scale: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let needs_baseline_system = only.is_empty() || only.iter().any(|name| name == MIRROR_BENCHMARK_NAME);
    let peer_systems: &[SystemUnderTest] =
        if needs_baseline_system { &[SystemUnderTest::JetStream(JetStreamSyncMode::Periodic)] } else { &[] };
    let mut figures = BenchSuite::new(scale, only, &BENCHMARK_NAMES, peer_systems, dir).await?;
    for name in figures.selected_names.clone() {
        eprintln!("{name}");
        let (bench, scale) = (figures.bench_runner(), figures.scale);
        let new_figures = match name {
            "turnover" => Box::pin(turnover::measure(&bench, scale)).await?,
            "settling" => Box::pin(compaction::measure(&bench, scale)).await?,
            MIRROR_BENCHMARK_NAME => Box::pin(mirror::measure(&bench, scale)).await?,
            "scrub" => Box::pin(scrub::measure(&bench, scale)).await?,
            "backup" => Box::pin(backup::measure(&bench, scale)).await?,
            "background" => Box::pin(background::measure(&bench, scale)).await?,
            _ => Box::pin(idle::measure(&bench, scale)).await?,
        };
        figures.add(new_figures);
    }
    Ok(figures.finish())
}

/// Starts a single-node cluster.
async fn start_cluster(bench: &BenchRunner<'_>, scale: WorkloadScale) -> Result<MeridianCluster, BenchError> {
    let (sites, dir) = ([RegionSite::on_loopback("us")], bench.cluster_dir.to_path_buf());
    let settings = storage_settings(scale);
    MeridianCluster::start_with_settings(
        bench.binaries.meridian_path(),
        SecurityMode::Off,
        Topology::SingleNode,
        &sites,
        dir,
        &settings,
    )
    .await
}

/// Returns the disk space used by the volume's files, excluding preallocated ones.
fn volume_disk_usage_bytes(data: &Path) -> Result<u64, BenchError> {
    use std::os::unix::fs::MetadataExt as _;
    let mut bytes = 0;
    for entry in
        std::fs::read_dir(data.join("volume")).map_err(wrap_io_error("read the volume's directory"))?
    {
        let entry = entry.map_err(wrap_io_error("read the volume's directory"))?;
        // Skip a file that is deleted concurrently.
        if entry.file_name().to_string_lossy().ends_with(".rounds")
            && let Ok(metadata) = entry.metadata()
        {
            bytes += metadata.blocks() * 512;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_scaled_run_overrides_storage_settings() {
        assert_eq!(storage_settings(WorkloadScale(1.0)), "");
        let settings = storage_settings(WorkloadScale(0.05));
        assert!(settings.contains("\"16MiB\"") && settings.contains("\"1000ms\""), "{settings}");
    }
}
