//! Measures how long a node with a large volume takes to become ready after SIGKILL.

use std::time::Instant;

use crate::cluster::Cluster;
use crate::disk_baseline::drop_page_cache;
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::{Security, System, Topology, VALUE_BYTES};
use crate::record::Outcome;
use crate::site::Site;
use crate::usage::{CpuSnapshot, disk_bytes_read};

const STREAM: &str = "stored";

/// Fills a volume, kills the node and restarts it.
///
/// # Errors
/// Fails if the node does not restart or has lost acknowledged events.
pub async fn measure_recovery(bench: &BenchRunner<'_>, bytes: u64) -> Result<Outcome, BenchError> {
    let dir = bench.dir.to_path_buf();
    let (system, sites) = (System::Meridian(Security::Off), [Site::loopback("us")]);
    let cluster = Cluster::start(system, Topology::SingleNode, &sites, bench.tools, dir).await?;
    let events = bytes / VALUE_BYTES as u64;
    cluster.create_stream(STREAM).await?;
    bench.fill(&cluster, STREAM, events).await?;
    let Cluster::Meridian(mut meridian) = cluster else {
        return Err(BenchError::other("only Meridian's recovery is measured"));
    };
    meridian.first_node().kill().await?;
    let note = tokio::task::spawn_blocking(drop_page_cache).await?;
    let started = Instant::now();
    meridian.first_node().restart(bench.tools.meridian())?;
    meridian.first_node().wait_until_ready().await?;
    let seconds = started.elapsed().as_secs_f64();
    let node = [meridian.first_node().node_process()];
    let usage = CpuSnapshot::before_start(&node)?.usage(&node)?;
    let read = Some(disk_bytes_read(node[0].pid)?);
    meridian.verify(STREAM, events).await?;
    meridian.shutdown().await?;
    let bytes = bytes as f64 / seconds;
    Ok(Outcome { events, bytes, seconds: Some(seconds), read, usage, note, ..Outcome::default() })
}
