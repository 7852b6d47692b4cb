//! Measures a node's start-up time on a full volume, with and without rebuilding the index. The baseline is the time to
//! read a file sequentially.

use std::time::Instant;

use tokio::time::sleep;

use super::{Figure, WorkloadScale, start_cluster, volume_bytes};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::cluster::Cluster;
use crate::disk_baseline::{self, drop_page_cache};
use crate::error::{BenchError, wrap_io_error};
use crate::measure::BenchRunner;
use crate::plan::{TargetBound, VALUE_BYTES};
use crate::text::format_mib;

const STREAM: &str = "stored";
const STORED_GIB: f64 = 10.0;
/// Size of the file that is read to measure the disk's baseline read speed.
const BASELINE_FILE_GIB: f64 = 2.0;

pub async fn measure(bench: &BenchRunner<'_>, scale: WorkloadScale) -> Result<Vec<Figure>, BenchError> {
    let cold_read_rate =
        disk_baseline::measure_cold_read(bench.dir, scale.scale_gib_to_bytes(BASELINE_FILE_GIB).max(1 << 20))
            .await?;
    let mut cluster = Cluster::Meridian(start_cluster(bench, scale).await?);
    cluster.create_stream(STREAM).await?;
    let events = scale.scale_gib_to_bytes(STORED_GIB) / VALUE_BYTES as u64;
    bench.fill_stream(&cluster, STREAM, events).await?;
    bench.wait_until_idle(&cluster).await?;
    let meridian = cluster.as_meridian()?;
    let stored_bytes = volume_bytes(&meridian.first_node().data_dir())? as f64;
    let mut startup_secs = [0.0; 2];
    for (without_index, startup_secs) in [false, true].into_iter().zip(&mut startup_secs) {
        meridian.first_node().kill().await?;
        if without_index {
            let index_dir = meridian.first_node().data_dir().join("index");
            std::fs::remove_dir_all(index_dir).map_err(wrap_io_error("remove the index"))?;
        }
        tokio::task::spawn_blocking(drop_page_cache).await?;
        let started = Instant::now();
        meridian.first_node().restart(bench.binaries.meridian_path())?;
        meridian.first_node().wait_until_ready_within(10 * DEFAULT_STEP_TIMEOUT).await?;
        // The node serves events while it is still replaying, so wait until it has all of them.
        while meridian.stored_count(0, STREAM).await? < events {
            if started.elapsed() > 10 * DEFAULT_STEP_TIMEOUT {
                return Err(BenchError::other("events are gone after a start"));
            }
            sleep(std::time::Duration::from_millis(5)).await;
        }
        *startup_secs = started.elapsed().as_secs_f64();
    }
    cluster.shutdown().await?;
    let [start_secs, rebuild_secs] = startup_secs;
    let format_rate = |bytes: f64| format!("{} MiB/s", format_mib(bytes));
    Ok(vec![
        Figure {
            label: format!("start with {} MiB, beside reading all of it", format_mib(stored_bytes)),
            measured_text: format!("{start_secs:.2} s"),
            baseline_text: format!("{:.2} s", stored_bytes / cold_read_rate.bytes),
            checked_value: start_secs / (stored_bytes / cold_read_rate.bytes),
            target_bound: None,
        },
        Figure {
            label: "start without an index, beside a file that is read once".to_owned(),
            measured_text: format_rate(stored_bytes / rebuild_secs),
            baseline_text: format_rate(cold_read_rate.bytes),
            checked_value: stored_bytes / rebuild_secs / cold_read_rate.bytes,
            target_bound: Some(TargetBound::AtLeast(0.5)),
        },
    ])
}
