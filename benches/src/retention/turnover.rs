//! Benchmarks size-based retention. Publishes ten times the retention limit, and measures the volume's final size,
//! write amplification and throughput.

use std::time::{Duration, Instant};

use meridian_sdk::v1::StreamSettings;
use tokio::time::sleep;

use super::{BenchMeasurement, REUSED_FILES_METRIC, WorkloadScale, start_cluster, volume_disk_usage_bytes};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::cluster::Cluster;
use crate::disk_baseline;
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::{BatchMode, DiskWriteMode, PARTITIONS_PER_STREAM, PublishLoad, TargetBound, VALUE_BYTES};
use crate::text::format_mib;
use crate::usage::disk_bytes_written;

const STREAM: &str = "turned-over";
const RETAINED_DATA_GIB: f64 = 1.0;
const WRITTEN_TO_RETAINED_RATIO: u64 = 10;
const BATCH_BYTES: usize = 1_000_000;
/// Time for which a released file stays on disk for readers.
const FILE_DELETION_GRACE_PERIOD: Duration = Duration::from_secs(10);

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let disk = disk_baseline::measure_writes(
        bench.cluster_dir,
        1 << 20,
        DiskWriteMode::Overwrite,
        bench.timings.disk_measurement_duration,
    )
    .await?;
    let mut cluster = Cluster::Meridian(start_cluster(bench, scale).await?);
    let live_bytes = scale.scale_gib_to_bytes(RETAINED_DATA_GIB);
    let settings = StreamSettings {
        partitions: PARTITIONS_PER_STREAM,
        retention_bytes: Some(live_bytes / u64::from(PARTITIONS_PER_STREAM)),
        ..StreamSettings::default()
    };
    cluster.as_meridian()?.regions()[0].client.admin().create_stream(STREAM, settings).await?;
    let node = cluster.as_meridian()?.first_node().node_process();
    let initial_written_bytes = disk_bytes_written(node.pid)?;
    let events = WRITTEN_TO_RETAINED_RATIO * live_bytes / VALUE_BYTES as u64;
    let load = PublishLoad {
        max_events: Some(events),
        ..PublishLoad::at_full_speed(BatchMode::TargetBatchBytes(BATCH_BYTES), None)
    };
    let load_outcome = bench.send_load(&cluster, STREAM, load, bench.timings).await?;
    let published_bytes = (load_outcome.total_ack_count * VALUE_BYTES as u64) as f64;
    let bytes_per_sec = published_bytes / load_outcome.time_to_last_ack.as_secs_f64();

    // Wait until the volume stops shrinking: its size must not drop during three retention checks, each followed by
    // the grace period for releasing files.
    let meridian = cluster.as_meridian()?;
    let (quiet_period, started) =
        ((scale.scaled_duration(10.0) + FILE_DELETION_GRACE_PERIOD) * 3, Instant::now());
    let (mut disk_bytes, mut last_shrink) = (u64::MAX, Instant::now());
    while last_shrink.elapsed() < quiet_period && started.elapsed() < 10 * DEFAULT_STEP_TIMEOUT {
        sleep(quiet_period / 30).await;
        let current_bytes = volume_disk_usage_bytes(&meridian.first_node().data_dir())?;
        if current_bytes < disk_bytes {
            (disk_bytes, last_shrink) = (current_bytes, Instant::now());
        }
    }
    let disk_bytes = volume_disk_usage_bytes(&meridian.first_node().data_dir())?;
    let written_bytes = (disk_bytes_written(node.pid)? - initial_written_bytes) as f64;
    let lanes = meridian.regions()[0].client.admin().list_lanes(STREAM).await?;
    let live_bytes: u64 = lanes.iter().map(|lane| lane.bytes).sum();
    let reused_file_count = meridian.first_node().fetch_metric(REUSED_FILES_METRIC).await?;
    cluster.shutdown().await?;

    let build_figure = |label: &str, ours: f64, baseline: f64, bound| BenchMeasurement {
        label: label.to_owned(),
        measured_text: format!("{} MiB", format_mib(ours)),
        baseline_text: format!("{} MiB", format_mib(baseline)),
        value_checked_against_target: ours / baseline.max(1.0),
        target_bound: Some(bound),
    };
    let rate_label = format!(
        "published a second, compared with what the disk writes and syncs; {reused_file_count} files reused"
    );
    Ok(vec![
        build_figure(
            "volume, compared with its live bytes",
            disk_bytes as f64,
            live_bytes as f64,
            TargetBound::AtMost(1.3),
        ),
        build_figure(
            "written, compared with what was published",
            written_bytes,
            published_bytes,
            TargetBound::AtMost(2.0),
        ),
        build_figure(&rate_label, bytes_per_sec, disk.value_bytes_per_sec, TargetBound::AtLeast(0.6)),
    ])
}
