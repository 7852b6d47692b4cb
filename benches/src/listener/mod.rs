//! Compares Meridian's Kafka listener, which syncs every event, with a warmed-up Kafka broker that has default
//! settings. The same Kafka clients run against each server in turn.
//!
//! A run that loses or duplicates an event produces no result.

mod comparisons;
mod connections;
mod fan_out;
mod raw_client;
mod test_server;
mod turns;

use std::path::{Path, PathBuf};

use self::comparisons::KafkaComparison;
pub use self::test_server::TestServer;
use crate::disk_baseline::{self, PAGE_CACHE_WARM_UP_BYTES};
use crate::error::{BenchError, wrap_io_error};
use crate::figures::BenchSuite;
use crate::kafka::{BrokerClient, KafkaDeployment, KafkaOptions};
use crate::meridian::MeridianCluster;
use crate::plan::{DiskWriteMode, KafkaFlushPolicy, KafkaTuning, SecurityMode, SystemUnderTest, Topology};
use crate::site::{self, RegionSite};

const CONNECTIONS_BENCHMARK_NAME: &str = "connections";
const BENCHMARK_NAMES: [&str; 4] = [CONNECTIONS_BENCHMARK_NAME, "latency", "tools", "fan-out"];
const KAFKA_OPTIONS: KafkaOptions =
    KafkaOptions { flush_policy: KafkaFlushPolicy::Default, tuning: KafkaTuning::Throughput };
/// Maximum warm-up time in seconds, for Meridian and for Kafka. Meridian's is short because it has no JIT compiler to
/// warm up.
const MERIDIAN_AND_KAFKA_MAX_WARM_UP_SECS: [f64; 2] = [1.0, 50.0];

/// Runs the benchmarks named in `only` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a server misbehaves.
pub async fn measure(scale: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let needs_kafka = only.is_empty() || only.iter().any(|name| name != CONNECTIONS_BENCHMARK_NAME);
    let compared_system =
        needs_kafka.then_some(SystemUnderTest::Kafka(KAFKA_OPTIONS.flush_policy, KAFKA_OPTIONS.tuning));
    let mut figures = BenchSuite::new(scale, only, &BENCHMARK_NAMES, compared_system.as_slice(), dir).await?;
    let (dir, sites) =
        (figures.bench_runner().cluster_dir.to_owned(), site::loopback_sites(Topology::SingleNode));

    connections::raise_open_file_limit()?;
    let binary = figures.bench_runner().binaries.meridian_path();
    let (cluster, listener) = start_node(binary, &sites[0], dir.join("meridian")).await?;
    let meridian_server = TestServer::new("meridian", &listener, cluster.node_processes(), &dir);
    // Measure the memory per connection first. After another benchmark, new connections could reuse the memory that it
    // freed, which would hide their cost.
    if figures.selected_names.contains(&CONNECTIONS_BENCHMARK_NAME) {
        eprintln!("{CONNECTIONS_BENCHMARK_NAME}");
        let figure = connections::measure(&meridian_server, figures.scale).await?;
        figures.add(vec![figure]);
    }
    if needs_kafka {
        Box::pin(compare_with_kafka(&mut figures, meridian_server, &sites, &dir)).await?;
    }
    drop(listener);
    cluster.shutdown().await?;
    std::fs::remove_dir(&dir).map_err(wrap_io_error("remove the servers' directory"))?;
    Ok(figures.finish())
}

/// Starts one Meridian node with a Kafka listener, and returns a client of that listener.
///
/// # Errors
/// Fails if the node does not start.
pub async fn start_node(
    binary: &Path,
    site: &RegionSite,
    dir: PathBuf,
) -> Result<(MeridianCluster, BrokerClient), BenchError> {
    let address = site.free_addresses(1)?[0];
    // Without security, `[listen]` is the last table of `node.toml`, so the appended line becomes part of that table.
    let setting = format!("kafka = \"{address}\"\n");
    let sites = std::slice::from_ref(site);
    let cluster = MeridianCluster::start_with_settings(
        binary,
        SecurityMode::Off,
        Topology::SingleNode,
        sites,
        dir,
        &setting,
    )
    .await?;
    Ok((cluster, BrokerClient::new(address)?))
}

/// Runs the comparisons. Both servers stay up throughout, so that Kafka is warmed up only once.
async fn compare_with_kafka(
    figures: &mut BenchSuite,
    meridian_server: TestServer<'_>,
    sites: &[RegionSite],
    dir: &Path,
) -> Result<(), BenchError> {
    let (scale, jars) = (figures.scale, figures.bench_runner().binaries.kafka_jars()?.to_owned());
    eprintln!("warming up, and measuring what the disk can do");
    disk_baseline::warm_up_page_cache(dir, scale.scale_count(PAGE_CACHE_WARM_UP_BYTES)).await?;
    let small_writes =
        disk_baseline::measure_writes(dir, 4 << 10, DiskWriteMode::Overwrite, scale.scaled_duration(1.0));
    let small_writes = small_writes.await?.ack_latency.unwrap_or_default();
    let kafka = KafkaDeployment::start(&jars, KAFKA_OPTIONS, sites, 1, None, dir.join("kafka")).await?;
    let meridian_and_kafka_servers =
        [meridian_server, TestServer::new("kafka", kafka.broker_client(0)?, kafka.node_processes(), dir)];
    for (server, seconds) in meridian_and_kafka_servers.iter().zip(MERIDIAN_AND_KAFKA_MAX_WARM_UP_SECS) {
        server.warm_up(scale.scaled_duration(seconds)).await?;
    }
    let comparisons = KafkaComparison { meridian_and_kafka_servers, scale };
    for name in figures.selected_names.clone().into_iter().filter(|name| *name != CONNECTIONS_BENCHMARK_NAME)
    {
        eprintln!("{name}");
        figures.add(match name {
            "latency" => comparisons.compare_latency(&small_writes).await?,
            "fan-out" => Box::pin(fan_out::measure(&comparisons.meridian_and_kafka_servers, scale)).await?,
            _ => comparisons.compare_perf_tools(&kafka.perf_tools(&sites[0], &jars)).await?,
        });
    }
    kafka.shutdown().await
}
