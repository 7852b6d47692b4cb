//! Checks that a link between regions keeps to its bandwidth limit. Measures how fast three nodes mirror a backlog in
//! three cases: a stable connection, repeated reconnects and a relay.

use std::time::{Duration, Instant};

use meridian_sdk::v1::{LinkUpdate, StreamSettings};
use tokio::time::sleep;

use super::{
    DESTINATION_REGION_INDEX, POLL_INTERVAL, expect_meridian_cluster, mirrored_bytes_per_sec_during,
    set_link_paused, start_behind_proxy, update_link, wait_until_stored,
};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::measure::BenchRunner;
use crate::meridian::MeridianCluster;
use crate::plan::{TargetBound, VALUE_BYTES};
use crate::text::format_count;

const STREAM: &str = "backlog";
/// Enough partitions for each of the destination's nodes to lead some.
const PARTITIONS: u32 = 24;
const LINK_LIMIT_BYTES_PER_SEC: u64 = 4 << 20;
const FORCED_RECONNECT_INTERVAL: Duration = Duration::from_secs(2);
/// Index of ap, which relays the events once us is down.
const RELAY_REGION_INDEX: usize = 2;

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let period = scale.scaled_duration(20.0);
    let (mut cluster, proxy) = start_behind_proxy(bench, &["us", "eu", "eu", "eu", "ap"], "").await?;
    let nodes = expect_meridian_cluster(&cluster);
    nodes
        .create_stream_with_settings(STREAM, StreamSettings { partitions: PARTITIONS, ..Default::default() })
        .await?;
    let limit = Some(LINK_LIMIT_BYTES_PER_SEC);
    update_link(nodes, LinkUpdate { max_bytes_per_second: limit, paused: Some(true), ..Default::default() })
        .await?;
    // The backlog must outlast the three measurements and the switch to the relay.
    let events = LINK_LIMIT_BYTES_PER_SEC * (4 * period.as_secs() + 20) / VALUE_BYTES as u64;
    bench.fill_stream(&cluster, STREAM, events).await?;
    wait_until_stored(nodes, RELAY_REGION_INDEX, STREAM, events).await?;

    set_link_paused(nodes, false).await?;
    let (steady_rate, ()) = mirrored_bytes_per_sec_during(nodes, STREAM, sleep(period)).await?;
    let cut_repeatedly = async {
        let started = Instant::now();
        while started.elapsed() < period {
            proxy.cut_connections();
            sleep(FORCED_RECONNECT_INTERVAL).await;
        }
    };
    let (reconnecting_rate, ()) = mirrored_bytes_per_sec_during(nodes, STREAM, cut_repeatedly).await?;
    cluster.as_meridian()?.first_node().kill().await?;
    wait_until_link_uses_relay(expect_meridian_cluster(&cluster)).await?;
    let (relayed_rate, ()) =
        mirrored_bytes_per_sec_during(expect_meridian_cluster(&cluster), STREAM, sleep(period)).await?;

    let origin = cluster.as_meridian()?.first_node();
    origin.restart(bench.binaries.meridian_path())?;
    origin.wait_until_ready().await?;
    update_link(expect_meridian_cluster(&cluster), LinkUpdate { remove_limit: true, ..Default::default() })
        .await?;
    cluster.verify_convergence(STREAM, events).await?;
    cluster.shutdown().await?;
    let reconnecting = format!("reconnecting every {} s", FORCED_RECONNECT_INTERVAL.as_secs());
    Ok(vec![
        compare_rate_with_link_limit("from the end of a pause", steady_rate),
        compare_rate_with_link_limit(&reconnecting, reconnecting_rate),
        compare_rate_with_link_limit("through a relay", relayed_rate),
    ])
}

async fn wait_until_link_uses_relay(cluster: &MeridianCluster) -> Result<(), BenchError> {
    let (admin, started) = (cluster.regions()[DESTINATION_REGION_INDEX].client.admin(), Instant::now());
    while !admin.lag().await?.inbound.iter().any(|link| link.origin == "us" && link.relay == "ap") {
        if started.elapsed() > DEFAULT_STEP_TIMEOUT {
            return Err(BenchError::other("eu did not switch to the relay"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn compare_rate_with_link_limit(condition: &str, rate: f64) -> BenchMeasurement {
    BenchMeasurement {
        label: format!("bytes/s that three nodes mirror, {condition}; the limit; the relative deviation"),
        measured_text: format_count(rate as u64),
        baseline_text: format_count(LINK_LIMIT_BYTES_PER_SEC),
        value_checked_against_target: (rate / LINK_LIMIT_BYTES_PER_SEC as f64 - 1.0).abs(),
        target_bound: Some(TargetBound::AtMost(0.1)),
    }
}
