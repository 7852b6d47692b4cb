//! Benchmarks the links between regions: bandwidth limits, stream priorities, compression and how fast a new region
//! joins.
//!
//! Bytes are counted outside the links, by a proxy or in the destination's lanes. Every benchmark ends by verifying that
//! the regions store the same events.

mod compression;
mod join;
mod limit;
mod priority;
mod proxy;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use meridian_sdk::v1::LinkUpdate;
use tokio::time::sleep;

pub use self::join::{TmpfsDir, ack_latencies_during, set_idle_scheduling_policy};
pub use self::proxy::Proxy;
use crate::DEFAULT_STEP_TIMEOUT;
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::figures::BenchSuite;
use crate::measure::BenchRunner;
use crate::meridian::{MeridianCluster, NodeSpec};
use crate::plan::SecurityMode;
use crate::site::RegionSite;

const BENCHMARK_NAMES: [&str; 4] = ["join", "limit", "priority", "compression"];
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Index of eu, the region at the end of the measured link.
const DESTINATION_REGION_INDEX: usize = 1;

/// Runs the benchmarks in `selected_names` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a node misbehaves.
pub async fn measure(scale: f64, selected_names: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let mut figures = BenchSuite::new(scale, selected_names, &BENCHMARK_NAMES, &[], dir).await?;
    for name in figures.selected_names.clone() {
        eprintln!("{name}");
        let (bench, scale) = (figures.bench_runner(), figures.scale);
        let new_figures = match name {
            "join" => Box::pin(join::measure(&bench, scale)).await?,
            "limit" => Box::pin(limit::measure(&bench, scale)).await?,
            "priority" => Box::pin(priority::measure(&bench, scale)).await?,
            _ => Box::pin(compression::measure(&bench, scale)).await?,
        };
        figures.add(new_figures);
    }
    Ok(figures.finish())
}

/// Starts a cluster with one node for each entry of `node_regions`, and appends `settings` to each `node.toml`. The
/// other nodes reach the first one through the returned proxy.
async fn start_behind_proxy(
    bench: &BenchRunner<'_>,
    node_regions: &[&'static str],
    settings: &str,
) -> Result<(Cluster, Proxy), BenchError> {
    let mut specs = Vec::new();
    for (id, region) in (1..).zip(node_regions) {
        let mut spec = NodeSpec::new(&RegionSite::on_loopback(region), id, SecurityMode::Off)?;
        settings.clone_into(&mut spec.extra_config_toml);
        specs.push(spec);
    }
    let proxy = Proxy::start(specs[0].peer_address()).await?;
    specs[0].peer_proxy_address = Some(proxy.address);
    let (binary, dir) = (bench.binaries.meridian_path(), bench.cluster_dir.to_path_buf());
    let cluster = MeridianCluster::start_nodes(binary, SecurityMode::Off, &specs, dir).await?;
    Ok((Cluster::Meridian(cluster), proxy))
}

/// Changes the link from us to eu.
async fn update_link(cluster: &MeridianCluster, update: LinkUpdate) -> Result<(), BenchError> {
    cluster.regions()[DESTINATION_REGION_INDEX].client.admin().update_link("us", "eu", update).await?;
    Ok(())
}

async fn set_link_paused(cluster: &MeridianCluster, is_paused: bool) -> Result<(), BenchError> {
    update_link(cluster, LinkUpdate { paused: Some(is_paused), ..LinkUpdate::default() }).await
}

/// Waits until a region stores at least `events` events of a stream, and returns how many it stores.
async fn wait_until_stored(
    cluster: &MeridianCluster,
    region: usize,
    stream: &str,
    events: u64,
) -> Result<u64, BenchError> {
    let (mut last_count, mut last_progress) = (0, Instant::now());
    loop {
        let count = cluster.stored_event_count(region, stream).await?;
        if count >= events {
            return Ok(count);
        }
        if count > last_count {
            (last_count, last_progress) = (count, Instant::now());
        } else if last_progress.elapsed() > DEFAULT_STEP_TIMEOUT {
            let name = cluster.regions()[region].name;
            return Err(BenchError::other(format!(
                "{name} is stuck at {count} of {events} events of {stream}"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the bytes per second of `stream` that the destination stores while `work` runs, and the result of `work`.
async fn mirrored_bytes_per_sec_during<T>(
    cluster: &MeridianCluster,
    stream: &str,
    work: impl Future<Output = T>,
) -> Result<(f64, T), BenchError> {
    let sample = async || {
        let lanes = cluster.regions()[DESTINATION_REGION_INDEX].client.admin().list_lanes(stream).await?;
        Ok::<_, BenchError>((lanes.iter().map(|lane| lane.bytes).sum::<u64>(), Instant::now()))
    };
    let (start_bytes, started_at) = sample().await?;
    let result = work.await;
    let (end_bytes, ended_at) = sample().await?;
    Ok((end_bytes.saturating_sub(start_bytes) as f64 / (ended_at - started_at).as_secs_f64(), result))
}

/// Returns the Meridian cluster inside `cluster`. Unlike `as_meridian`, this needs no mutable borrow.
fn expect_meridian_cluster(cluster: &Cluster) -> &MeridianCluster {
    match cluster {
        Cluster::Meridian(cluster) => cluster,
        Cluster::JetStream(_) | Cluster::Kafka(_) => unreachable!("this suite starts only Meridian"),
    }
}
