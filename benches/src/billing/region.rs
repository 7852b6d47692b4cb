//! Compares the traffic that a region's three nodes admit in total with the quota.

use meridian_sdk::v1::Quota;

use super::{Figure, Part, cluster, turn};
use crate::error::BenchError;
use crate::measure::Bench;
use crate::plan::{Bound, Place, Publish, Shape, WINDOW};
use crate::text::count;

const STREAM: &str = "orders";
const BYTES_A_SECOND: u64 = 4 << 20;
const REQUESTS_A_SECOND: u64 = 2_000;

pub async fn measure(bench: &Bench<'_>, part: Part) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = cluster(bench, Place::Trio, "trio").await?;
    cluster.create(STREAM).await?;
    let admin = cluster.meridian()?.regions()[0].client.admin();
    let (spans, none) =
        (turn(bench, part, 3.0, 15.0), Quota { tenant: "default".into(), ..Quota::default() });
    let seconds = spans.counted.as_secs_f64();

    // The client sends each batch to its partition's leader.
    admin.put_quota(Quota { ingress_bytes_per_second: Some(BYTES_A_SECOND), ..none.clone() }).await?;
    let spread = bench.send(&cluster, STREAM, Publish::max(Shape::Batched, Some(4 * WINDOW)), spans).await?;
    let stored = cluster.meridian()?.metric_of_all("meridian_published_bytes_total").await?;
    let bytes = spread.counted as f64 * stored / spread.total.max(1) as f64 / seconds;

    admin.put_quota(Quota { requests_per_second: Some(REQUESTS_A_SECOND), ..none }).await?;
    let single = bench.send(&cluster, STREAM, Publish::max(Shape::Single, Some(WINDOW)), spans).await?;
    cluster.end().await?;
    Ok(vec![
        against("bytes a second that three nodes take together", bytes, BYTES_A_SECOND),
        against(
            "requests a second, all at one of the three",
            single.counted as f64 / seconds,
            REQUESTS_A_SECOND,
        ),
    ])
}

fn against(what: &str, passed: f64, limit: u64) -> Figure {
    Figure {
        what: format!("{what}; beside the limit, and how far from it"),
        ours: count(passed as u64),
        beside: count(limit),
        value: (passed / limit as f64 - 1.0).abs(),
        bound: Some(Bound::AtMost(0.1)),
    }
}
