//! Measures start-up on a full volume, with and without rebuilding the index, against one sequential file read.

use std::time::Instant;

use tokio::time::sleep;

use super::{Figure, WorkloadScale, start_cluster, volume_bytes};
use crate::DEFAULT_TIMEOUT;
use crate::cluster::Cluster;
use crate::disk_baseline::{self, drop_page_cache};
use crate::error::{BenchError, io};
use crate::measure::BenchRunner;
use crate::plan::{Bound, VALUE_BYTES};
use crate::text::format_mib;

const STREAM: &str = "stored";
const STORED_GIB: f64 = 10.0;
/// File size that is enough to measure the disk's read speed.
const BASELINE_FILE_GIB: f64 = 2.0;

pub async fn measure(bench: &BenchRunner<'_>, scale: WorkloadScale) -> Result<Vec<Figure>, BenchError> {
    let disk_read =
        disk_baseline::measure_cold_read(bench.dir, scale.bytes(BASELINE_FILE_GIB).max(1 << 20)).await?;
    let mut cluster = Cluster::Meridian(start_cluster(bench, scale).await?);
    cluster.create_stream(STREAM).await?;
    let events = scale.bytes(STORED_GIB) / VALUE_BYTES as u64;
    bench.fill(&cluster, STREAM, events).await?;
    bench.wait_until_idle(&cluster).await?;
    let meridian = cluster.meridian()?;
    let stored_bytes = volume_bytes(&meridian.first_node().data_dir())? as f64;
    let mut seconds = [0.0; 2];
    for (without_index, seconds) in [false, true].into_iter().zip(&mut seconds) {
        meridian.first_node().kill().await?;
        if without_index {
            let index_dir = meridian.first_node().data_dir().join("index");
            std::fs::remove_dir_all(index_dir).map_err(io("remove the index"))?;
        }
        tokio::task::spawn_blocking(drop_page_cache).await?;
        let started = Instant::now();
        meridian.first_node().restart(bench.tools.meridian())?;
        meridian.first_node().wait_until_ready_timeout(10 * DEFAULT_TIMEOUT).await?;
        // The node serves events while it is still replaying, so wait until it has all of them.
        while meridian.stored_count(0, STREAM).await? < events {
            if started.elapsed() > 10 * DEFAULT_TIMEOUT {
                return Err(BenchError::other("events are gone after a start"));
            }
            sleep(std::time::Duration::from_millis(5)).await;
        }
        *seconds = started.elapsed().as_secs_f64();
    }
    cluster.shutdown().await?;
    let [start_secs, rebuild_secs] = seconds;
    let format_rate = |bytes: f64| format!("{} MiB/s", format_mib(bytes));
    Ok(vec![
        Figure {
            label: format!("start with {} MiB, beside reading all of it", format_mib(stored_bytes)),
            measured_text: format!("{start_secs:.2} s"),
            baseline_text: format!("{:.2} s", stored_bytes / disk_read.bytes),
            checked_value: start_secs / (stored_bytes / disk_read.bytes),
            bound: None,
        },
        Figure {
            label: "start without an index, beside a file that is read once".to_owned(),
            measured_text: format_rate(stored_bytes / rebuild_secs),
            baseline_text: format_rate(disk_read.bytes),
            checked_value: stored_bytes / rebuild_secs / disk_read.bytes,
            bound: Some(Bound::AtLeast(0.5)),
        },
    ])
}
