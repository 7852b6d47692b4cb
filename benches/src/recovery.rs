//! Measures how long a node with a large volume takes to serve all its events again after SIGKILL.

use std::time::Instant;

use crate::cluster::Cluster;
use crate::disk_baseline::evict_from_page_cache;
use crate::error::{BenchError, wrap_io_error};
use crate::measure::BenchRunner;
use crate::plan::{IndexOnRestart, VALUE_BYTES};
use crate::record::CaseOutcome;
use crate::usage::{CpuSnapshot, disk_bytes_read, print_phase_for_profiler};

/// Publishes `bytes` bytes to `stream`, kills the node, and restarts it with none of its files in the page cache.
///
/// # Errors
/// Fails if the node does not restart or has lost acknowledged events.
pub async fn measure_recovery(
    bench: &BenchRunner<'_>,
    cluster: &mut Cluster,
    stream: &str,
    bytes: u64,
    index: IndexOnRestart,
) -> Result<CaseOutcome, BenchError> {
    let total_events = bytes / VALUE_BYTES as u64;
    bench.fill_stream(cluster, stream, total_events).await?;
    let meridian = cluster.as_meridian()?;
    meridian.first_node().kill().await?;
    let data_dir = meridian.first_node().data_dir();
    if index == IndexOnRestart::Deleted {
        std::fs::remove_dir_all(data_dir.join("index")).map_err(wrap_io_error("remove the index"))?;
    }
    let eviction = tokio::task::spawn_blocking(move || evict_from_page_cache(&data_dir)).await?;
    eviction.map_err(wrap_io_error("evict the node's files from the page cache"))?;
    let started = Instant::now();
    meridian.first_node().restart(bench.binaries.meridian_path())?;
    let nodes = meridian.node_processes();
    print_phase_for_profiler("restart", &nodes);
    let cpu_before = CpuSnapshot::counting_from_node_start(&nodes)?;
    meridian.first_node().wait_until_ready().await?;
    // The node reports that it is ready before its replay has finished, so wait until it has all events.
    meridian.verify_event_count(stream, total_events).await?;
    let seconds = started.elapsed().as_secs_f64();
    print_phase_for_profiler("end", &[]);
    Ok(CaseOutcome {
        total_events,
        value_bytes_per_sec: bytes as f64 / seconds,
        elapsed_secs: Some(seconds),
        disk_bytes_read: Some(disk_bytes_read(nodes[0].pid)?),
        resource_usage: cpu_before.usage_until_now(&nodes)?,
        ..CaseOutcome::default()
    })
}
