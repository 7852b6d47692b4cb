//! Measures start-up on a full volume, with and without rebuilding the index, against one sequential file read.

use std::time::Instant;

use tokio::time::sleep;

use super::{Figure, Scale, start_cluster, volume_bytes};
use crate::DEFAULT_TIMEOUT;
use crate::cluster::Cluster;
use crate::disk_baseline::{self, drop_page_cache};
use crate::error::{BenchError, io};
use crate::measure::Bench;
use crate::plan::{Bound, VALUE_BYTES};
use crate::text::mib;

const STREAM: &str = "stored";
const STORED_GIB: f64 = 10.0;
/// File size that is enough to measure the disk's read speed.
const READ_GIB: f64 = 2.0;

pub async fn measure(bench: &Bench<'_>, scale: Scale) -> Result<Vec<Figure>, BenchError> {
    let disk = disk_baseline::read_once(bench.dir, scale.bytes(READ_GIB).max(1 << 20)).await?;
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
            let index = meridian.first_node().data_dir().join("index");
            std::fs::remove_dir_all(index).map_err(io("remove the index"))?;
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
    let format_rate = |bytes: f64| format!("{} MiB/s", mib(bytes));
    Ok(vec![
        Figure {
            label: format!("start with {} MiB, beside reading all of it", mib(stored_bytes)),
            ours: format!("{start_secs:.2} s"),
            baseline: format!("{:.2} s", stored_bytes / disk.bytes),
            value: start_secs / (stored_bytes / disk.bytes),
            bound: None,
        },
        Figure {
            label: "start without an index, beside a file that is read once".to_owned(),
            ours: format_rate(stored_bytes / rebuild_secs),
            baseline: format_rate(disk.bytes),
            value: stored_bytes / rebuild_secs / disk.bytes,
            bound: Some(Bound::AtLeast(0.5)),
        },
    ])
}
