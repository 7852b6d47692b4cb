//! Checks quota enforcement across a region: compares the quota with the total traffic that three nodes admit.

use meridian_sdk::v1::Quota;

use super::{BenchMeasurement, WorkloadScale, repetition_timings, start_cluster};
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::{BatchMode, MAX_IN_FLIGHT_EVENTS, PublishLoad, TargetBound, Topology};
use crate::text::format_count;

const STREAM: &str = "orders";
const QUOTA_BYTES_PER_SEC: u64 = 4 << 20;
const QUOTA_REQUESTS_PER_SEC: u64 = 2_000;

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut cluster = start_cluster(bench, Topology::ThreeNodes, "trio").await?;
    cluster.create_stream(STREAM).await?;
    let admin = cluster.as_meridian()?.regions()[0].client.admin();
    let (timings, unlimited_quota) =
        (repetition_timings(bench, scale, 3.0, 15.0), Quota { tenant: "default".into(), ..Quota::default() });
    let measured_secs = timings.measured_period.as_secs_f64();

    // The client sends each batch to its partition's leader, so all three nodes share the load and this quota.
    admin
        .put_quota(Quota { ingress_bytes_per_second: Some(QUOTA_BYTES_PER_SEC), ..unlimited_quota.clone() })
        .await?;
    let batched_stats = bench
        .send_load(
            &cluster,
            STREAM,
            PublishLoad::at_full_speed(BatchMode::Batched, Some(4 * MAX_IN_FLIGHT_EVENTS)),
            timings,
        )
        .await?;
    let stored_bytes = cluster.as_meridian()?.metric_sum("meridian_published_bytes_total").await?;
    let bytes_per_sec = batched_stats.acks_in_measured_period as f64 * stored_bytes
        / batched_stats.total_ack_count.max(1) as f64
        / measured_secs;

    admin.put_quota(Quota { requests_per_second: Some(QUOTA_REQUESTS_PER_SEC), ..unlimited_quota }).await?;
    let unbatched_stats = bench
        .send_load(
            &cluster,
            STREAM,
            PublishLoad::at_full_speed(BatchMode::OneEventPerMessage, Some(MAX_IN_FLIGHT_EVENTS)),
            timings,
        )
        .await?;
    cluster.shutdown().await?;
    Ok(vec![
        compare_rate_with_quota(
            "bytes a second that three nodes take together",
            bytes_per_sec,
            QUOTA_BYTES_PER_SEC,
        ),
        compare_rate_with_quota(
            "requests a second, all at one of the three",
            unbatched_stats.acks_in_measured_period as f64 / measured_secs,
            QUOTA_REQUESTS_PER_SEC,
        ),
    ])
}

fn compare_rate_with_quota(label: &str, admitted_rate: f64, limit: u64) -> BenchMeasurement {
    BenchMeasurement {
        label: format!("{label}; compared with the limit, and how far from it"),
        measured_text: format_count(admitted_rate as u64),
        baseline_text: format_count(limit),
        value_checked_against_target: (admitted_rate / limit as f64 - 1.0).abs(),
        target_bound: Some(TargetBound::AtMost(0.1)),
    }
}
