//! Measures how a cluster copes with more nodes and with very many streams.

mod balance;
mod moves;
mod streams;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use meridian_sdk::{Client, Event, PublisherOptions};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use crate::error::BenchError;
use crate::figures::BenchSuite;
use crate::latency::Latencies;
use crate::measure::BenchRunner;
use crate::meridian::{MeridianCluster, NodeSpec};
use crate::plan::SecurityMode;
use crate::site::RegionSite;
pub use streams::publish_to_idle_streams;

const BENCHMARK_NAMES: &[&str] = &["balance", "move", "restricted", "streams"];
const STREAM: &str = "measured";
const EVENT_BYTES: usize = 4096;
const EVENTS_PER_SECOND: f64 = 1_000.0;

/// Runs the benchmarks in `selected_names` (all if empty) in a new directory and returns a Markdown table.
///
/// A failed benchmark keeps its directory and does not stop the others. The error then includes the table.
pub async fn measure(scale: f64, selected_names: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let mut figures = BenchSuite::new(scale, selected_names, BENCHMARK_NAMES, &[], dir.clone()).await?;
    for name in figures.selected_names.clone() {
        eprintln!("{name}");
        let (cluster_dir, scale, mut results) = (dir.join(name), figures.scale, Vec::new());
        let bench = BenchRunner { cluster_dir: &cluster_dir, ..figures.bench_runner() };
        let outcome = match name {
            "balance" => Box::pin(balance::measure(&bench, scale, &mut results)).await,
            "move" => Box::pin(moves::measure_pause(&bench, scale, &mut results)).await,
            "restricted" => Box::pin(moves::measure_restricted(&bench, scale, &mut results)).await,
            _ => Box::pin(streams::measure(&bench, scale, &mut results)).await,
        };
        figures.add(results);
        figures.record_outcome(name, outcome);
    }
    figures.finish_or_fail()
}

/// Starts one node for each of `node_regions`.
pub async fn start_cluster(
    bench: &BenchRunner<'_>,
    node_regions: &[&'static str],
) -> Result<MeridianCluster, BenchError> {
    let specs = (1..)
        .zip(node_regions)
        .map(|(id, &region)| NodeSpec::new(&RegionSite::on_loopback(region), id, SecurityMode::Off));
    let specs = specs.collect::<Result<Vec<_>, _>>()?;
    let (binary, dir) = (bench.binaries.meridian_path(), bench.cluster_dir.to_path_buf());
    Box::pin(MeridianCluster::start_nodes(binary, SecurityMode::Off, &specs, dir)).await
}

/// Publishes keyed events to [`STREAM`] at a fixed rate until `work` ends, and returns their acknowledgement latencies.
async fn publish_during(
    client: &Client,
    events_per_second: f64,
    work: impl Future<Output = Result<(), BenchError>>,
) -> Result<Latencies, BenchError> {
    let publisher = client.publisher(STREAM, PublisherOptions::default()).await?;
    let mut random = StdRng::seed_from_u64(0);
    let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / events_per_second));
    let (mut work, mut acknowledgements) = (Box::pin(work), Vec::new());
    loop {
        tokio::select! {
            result = &mut work => break result?,
            _ = ticks.tick() => {}
        }
        let mut value = vec![0u8; EVENT_BYTES];
        random.fill_bytes(&mut value);
        let event = Event::new(Bytes::from(value)).with_key(acknowledgements.len().to_string());
        let (sent_at, acknowledgement) = (Instant::now(), publisher.send(event).await?);
        acknowledgements.push(tokio::spawn(async move { acknowledgement.await.map(|_| sent_at.elapsed()) }));
    }
    let mut latencies = Latencies::new();
    for latency in try_join_all(acknowledgements).await? {
        latencies.record(latency?);
    }
    Ok(latencies)
}

async fn publish_for(
    client: &Client,
    events_per_second: f64,
    duration: Duration,
) -> Result<Latencies, BenchError> {
    let wait = async {
        tokio::time::sleep(duration).await;
        Ok(())
    };
    Box::pin(publish_during(client, events_per_second, wait)).await
}
