//! Measures the acknowledgement latency, throughput and failover time of a tenant with `--survive region`, and of Kafka
//! stretched over the same three regions.
//!
//! The regions are those of the ordered stream suite.

mod failover;
mod latency;
mod load;
mod throughput;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use meridian_sdk::v1;
use tokio::time::sleep;

use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::figures::BenchSuite;
use crate::kafka::StretchedCluster;
use crate::measure::BenchRunner;
use crate::meridian::MeridianCluster;
use crate::ordered::{REGIONS, ROUND_TRIP_MS, StreamKind, node_specs, start_cluster};
use crate::plan::{KafkaFlushPolicy, KafkaTuning, SystemUnderTest};

/// Kafka's benchmarks come last, because they share a cluster. Its throughput loads warm it up for the others.
const BENCHMARK_NAMES: [&str; 7] = [
    "latency",
    "throughput",
    "failover",
    "failover-10000",
    "kafka-throughput",
    "kafka-latency",
    "kafka-failover",
];
const ROUND_TRIP: Duration = Duration::from_millis(ROUND_TRIP_MS);
const STREAM: &str = StreamKind::Home.name();
const TRIALS: u64 = 3;
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the benchmarks in `selected_names` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a node misbehaves.
pub async fn measure(scale: f64, selected_names: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let needs_kafka =
        selected_names.is_empty() || selected_names.iter().any(|name| name.starts_with("kafka-"));
    let system =
        needs_kafka.then_some(SystemUnderTest::Kafka(KafkaFlushPolicy::Default, KafkaTuning::Throughput));
    let mut figures =
        BenchSuite::new(scale, selected_names, &BENCHMARK_NAMES, system.as_slice(), dir).await?;
    let mut kafka = None;
    for name in figures.selected_names.clone() {
        eprintln!("{name}");
        let (bench, scale) = (figures.bench_runner(), figures.scale);
        let new_figures = match name {
            "latency" => Box::pin(latency::measure(&bench, scale)).await?,
            "throughput" => Box::pin(throughput::measure(&bench, scale)).await?,
            "failover" => Box::pin(failover::measure(&bench, scale, 1)).await?,
            "failover-10000" => Box::pin(failover::measure(&bench, scale, 10_000)).await?,
            "kafka-failover" => Box::pin(failover::measure_kafka(&bench, scale, kafka.take())).await?,
            _ => {
                let cluster = reuse_or_start_kafka(&bench, kafka.take()).await?;
                let cluster = kafka.insert(cluster);
                if name == "kafka-latency" {
                    Box::pin(latency::measure_kafka(&bench, scale, cluster)).await?
                } else {
                    Box::pin(throughput::measure_kafka(&bench, scale, cluster)).await?
                }
            }
        };
        figures.add(new_figures);
    }
    if let Some(cluster) = kafka {
        cluster.remove().await?;
    }
    Ok(figures.finish())
}

/// Starts a cluster in which [`STREAM`] is a home stream that is mirrored asynchronously.
async fn start_asynchronous_cluster(bench: &BenchRunner<'_>) -> Result<MeridianCluster, BenchError> {
    Box::pin(start_cluster(bench, &node_specs()?, &[StreamKind::Home])).await
}

/// Starts a cluster in which the tenant of [`STREAM`] survives the loss of a region, and waits until it is in sync.
async fn start_surviving_cluster(bench: &BenchRunner<'_>) -> Result<MeridianCluster, BenchError> {
    let cluster = start_asynchronous_cluster(bench).await?;
    let survival = v1::Survival { goal: v1::survival::Goal::Region.into(), ..Default::default() };
    let request = v1::SetSurvivalRequest {
        tenant: "default".to_owned(),
        survival: Some(survival),
        home: REGIONS[0].to_owned(),
    };
    Box::pin(cluster.regions()[0].client.admin().set_survival(request)).await?;
    Box::pin(wait_for_catalog_handover(&cluster)).await?;
    Ok(cluster)
}

/// Waits until the catalog's leader has left the home, which happens a few seconds after the setting is stored.
async fn wait_for_catalog_handover(cluster: &MeridianCluster) -> Result<(), BenchError> {
    let started = Instant::now();
    while started.elapsed() < DEFAULT_STEP_TIMEOUT {
        let topology = cluster.regions()[0].client.admin().topology().await?;
        if topology.catalog_leader.is_some_and(|leader| leader != topology.node) {
            return Ok(());
        }
        sleep(LEADER_POLL_INTERVAL).await;
    }
    Err(BenchError::other("the catalog's leader did not leave the home region"))
}

/// Returns whether the home of [`STREAM`] has left the first region, according to the second region.
async fn has_failed_over(cluster: &MeridianCluster) -> Result<bool, BenchError> {
    let home = Box::pin(cluster.regions()[1].client.admin().home_region(STREAM)).await?;
    Ok(home.as_deref() != Some(REGIONS[0]))
}

/// Fails if the home has moved by itself, which invalidates a measurement.
async fn verify_home(cluster: &MeridianCluster) -> Result<(), BenchError> {
    if has_failed_over(cluster).await? {
        return Err(BenchError::other("the home failed over under load, although it was running"));
    }
    Ok(())
}

async fn reuse_or_start_kafka(
    bench: &BenchRunner<'_>,
    running: Option<StretchedCluster>,
) -> Result<StretchedCluster, BenchError> {
    match running {
        Some(cluster) => Ok(cluster),
        None => {
            Box::pin(StretchedCluster::start(bench.binaries.kafka_jars()?, ROUND_TRIP, bench.cluster_dir))
                .await
        }
    }
}
