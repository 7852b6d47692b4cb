//! Measures a node's background CPU use with 100,000 streams, each with one event and a week of retention.

use std::time::Duration;

use tokio::time::sleep;

use super::{BenchMeasurement, WorkloadScale, start_cluster};
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::TargetBound;
use crate::scale::publish_to_idle_streams;
use crate::usage::CpuSnapshot;

const STREAM_COUNT: u64 = 100_000;
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut cluster = Cluster::Meridian(start_cluster(bench, scale).await?);
    bench.wait_until_idle(&cluster).await?;
    let baseline_cores = measure_idle_cpu_usage(&cluster, scale).await?;
    let streams = scale.scale_count(STREAM_COUNT);
    let meridian_cluster = cluster.as_meridian()?;
    meridian_cluster.create_idle_streams(streams, Some(WEEK)).await?;
    publish_to_idle_streams(meridian_cluster, streams).await?;
    bench.wait_until_idle(&cluster).await?;
    let idle_cores_with_retention = measure_idle_cpu_usage(&cluster, scale).await?;
    cluster.shutdown().await?;
    Ok(vec![BenchMeasurement {
        label: format!("cores in the background, {streams} streams with retention; compared with none"),
        measured_text: format!("{:.2} %", idle_cores_with_retention * 100.0),
        baseline_text: format!("{:.2} %", baseline_cores * 100.0),
        value_checked_against_target: idle_cores_with_retention,
        target_bound: Some(TargetBound::AtMost(0.02)),
    }])
}

async fn measure_idle_cpu_usage(cluster: &Cluster, scale: WorkloadScale) -> Result<f64, BenchError> {
    let cpu_before = CpuSnapshot::capture(&cluster.node_processes())?;
    sleep(scale.scaled_duration(60.0)).await;
    let usage = cpu_before.usage_until_now(&cluster.node_processes())?;
    Ok(usage.server_cpu_secs() / usage.elapsed.as_secs_f64())
}
