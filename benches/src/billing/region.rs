//! Compares the traffic that a region's three nodes admit in total with the quota.

use meridian_sdk::v1::Quota;

use super::{Figure, Scale, start_cluster, turn_timings};
use crate::error::BenchError;
use crate::measure::Bench;
use crate::plan::{BatchMode, Bound, PublishLoad, Topology, WINDOW};
use crate::text::count;

const STREAM: &str = "orders";
const BYTES_PER_SECOND: u64 = 4 << 20;
const REQUESTS_PER_SECOND: u64 = 2_000;

pub async fn measure(bench: &Bench<'_>, scale: Scale) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = start_cluster(bench, Topology::ThreeNodes, "trio").await?;
    cluster.create_stream(STREAM).await?;
    let admin = cluster.meridian()?.regions()[0].client.admin();
    let (timings, unlimited) =
        (turn_timings(bench, scale, 3.0, 15.0), Quota { tenant: "default".into(), ..Quota::default() });
    let seconds = timings.measured.as_secs_f64();

    // The load reaches all three nodes, because the client sends each batch to its partition's leader.
    admin.put_quota(Quota { ingress_bytes_per_second: Some(BYTES_PER_SECOND), ..unlimited.clone() }).await?;
    let spread = bench
        .send(&cluster, STREAM, PublishLoad::max_rate(BatchMode::Batched, Some(4 * WINDOW)), timings)
        .await?;
    let stored = cluster.meridian()?.metric_sum("meridian_published_bytes_total").await?;
    let bytes = spread.measured as f64 * stored / spread.total.max(1) as f64 / seconds;

    admin.put_quota(Quota { requests_per_second: Some(REQUESTS_PER_SECOND), ..unlimited }).await?;
    let single =
        bench.send(&cluster, STREAM, PublishLoad::max_rate(BatchMode::Single, Some(WINDOW)), timings).await?;
    cluster.shutdown().await?;
    Ok(vec![
        compare_to_limit("bytes a second that three nodes take together", bytes, BYTES_PER_SECOND),
        compare_to_limit(
            "requests a second, all at one of the three",
            single.measured as f64 / seconds,
            REQUESTS_PER_SECOND,
        ),
    ])
}

fn compare_to_limit(label: &str, admitted: f64, limit: u64) -> Figure {
    Figure {
        label: format!("{label}; beside the limit, and how far from it"),
        ours: count(admitted as u64),
        baseline: count(limit),
        value: (admitted / limit as f64 - 1.0).abs(),
        bound: Some(Bound::AtMost(0.1)),
    }
}
