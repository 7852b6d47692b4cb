//! Measures how long a node with a large volume takes to become ready after SIGKILL.

use std::time::Instant;

use crate::cluster::Cluster;
use crate::disk_baseline::drop_page_cache;
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::{SecurityMode, SystemUnderTest, Topology, VALUE_BYTES};
use crate::record::CaseOutcome;
use crate::site::Site;
use crate::usage::{CpuSnapshot, disk_bytes_read};

const STREAM: &str = "stored";

/// Fills a volume, kills the node and restarts it.
///
/// # Errors
/// Fails if the node does not restart or has lost acknowledged events.
pub async fn measure_recovery(bench: &BenchRunner<'_>, bytes: u64) -> Result<CaseOutcome, BenchError> {
    let dir = bench.dir.to_path_buf();
    let (system, sites) = (SystemUnderTest::Meridian(SecurityMode::Off), [Site::loopback_sites("us")]);
    let cluster = Cluster::start(system, Topology::SingleNode, &sites, bench.binaries, dir).await?;
    let events = bytes / VALUE_BYTES as u64;
    cluster.create_stream(STREAM).await?;
    bench.fill_stream(&cluster, STREAM, events).await?;
    let Cluster::Meridian(mut meridian) = cluster else {
        return Err(BenchError::other("only Meridian's recovery is measured"));
    };
    meridian.first_node().kill().await?;
    let page_cache_note = tokio::task::spawn_blocking(drop_page_cache).await?;
    let started = Instant::now();
    meridian.first_node().restart(bench.binaries.meridian_path())?;
    meridian.first_node().wait_until_ready().await?;
    let recovery_seconds = started.elapsed().as_secs_f64();
    let node = [meridian.first_node().node_process()];
    let usage = CpuSnapshot::with_zero_node_ticks(&node)?.usage(&node)?;
    let read = Some(disk_bytes_read(node[0].pid)?);
    meridian.verify(STREAM, events).await?;
    meridian.shutdown().await?;
    let bytes_per_sec = bytes as f64 / recovery_seconds;
    Ok(CaseOutcome {
        events,
        bytes: bytes_per_sec,
        seconds: Some(recovery_seconds),
        read,
        usage,
        note: page_cache_note,
        ..CaseOutcome::default()
    })
}
