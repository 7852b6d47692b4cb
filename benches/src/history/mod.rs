//! Benchmarks log compaction against Kafka's cleaner, and tiered storage against SeaweedFS itself.

mod cleaner;
mod cold_reads;
mod store;
mod table;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use meridian_sdk::types::Partition;
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::{Client, ConsumerOptions, Item};
use tokio::time::{sleep, timeout};

use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, BenchSuite};
use crate::measure::BenchRunner;
use crate::meridian::MeridianCluster;
use crate::plan::{SecurityMode, SystemUnderTest, TargetBound, Topology};
use crate::site::loopback_sites;
use crate::text::format_number;

const BENCHMARK_NAMES: [&str; 4] = ["table", "cleaner", "cold", "partition"];
const STREAM: &str = "history";
const SMALL_VALUE_BYTES: usize = 100;
const BYTES_PER_MIB: f64 = (1 << 20) as f64;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const BACKGROUND_WORK_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs the benchmarks named in `only` (all if empty) in a new directory and returns a Markdown table.
pub async fn measure(scale: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let needs_kafka = only.is_empty() || only.iter().any(|name| name == "cleaner");
    let options = cleaner::KAFKA_OPTIONS;
    let kafka = needs_kafka.then_some(SystemUnderTest::Kafka(options.flush_policy, options.tuning));
    let mut suite = BenchSuite::new(scale, only, &BENCHMARK_NAMES, kafka.as_slice(), dir).await?;
    for name in suite.selected_names.clone() {
        eprintln!("{name}");
        let (bench, scale) = (&suite.bench_runner(), suite.scale);
        let figures = match name {
            "table" => Box::pin(table::measure(bench, scale)).await?,
            "cleaner" => Box::pin(cleaner::measure(bench, scale)).await?,
            "cold" => Box::pin(cold_reads::measure_rate_and_latency(bench, scale)).await?,
            _ => Box::pin(cold_reads::measure_one_partition(bench, scale)).await?,
        };
        suite.add(figures);
    }
    Ok(suite.finish())
}

async fn start_node(bench: &BenchRunner<'_>, settings: &str) -> Result<MeridianCluster, BenchError> {
    let (binary, dir) = (bench.binaries.meridian_path(), bench.cluster_dir.join("meridian"));
    let sites = loopback_sites(Topology::SingleNode);
    MeridianCluster::start_with_settings(
        binary,
        SecurityMode::Off,
        Topology::SingleNode,
        &sites,
        dir,
        settings,
    )
    .await
}

/// Empties the node's caches, and returns the memory that its allocator has kept.
async fn restart_node(bench: &BenchRunner<'_>, cluster: &mut MeridianCluster) -> Result<(), BenchError> {
    let node = cluster.first_node();
    node.restart_with_settings(bench.binaries.meridian_path(), &node.spec.extra_config_toml.clone()).await?;
    cluster.stored_event_count(0, STREAM).await.map(drop)
}

pub fn stream_settings(partitions: u32, labels: &[(&str, &str)]) -> StreamSettings {
    let labels = labels.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    StreamSettings { partitions, labels, ..StreamSettings::default() }
}

/// Reads the stream or one partition from its start, and returns the number of events.
async fn read_stream(client: &Client, partition: Option<Partition>) -> Result<u64, BenchError> {
    let (mut consumer, mut events) = (client.consumer(STREAM, ConsumerOptions::default())?, 0);
    if partition.is_some() {
        consumer = consumer.only_partitions(partition);
    }
    loop {
        while consumer.try_next().is_some() {
            events += 1;
        }
        let item = timeout(DEFAULT_STEP_TIMEOUT, consumer.next()).await;
        match item.map_err(|_| BenchError::other(format!("a reader stalled after {events} events")))?? {
            Item::Event(_) => events += 1,
            Item::Gap(gap) => return Err(BenchError::other(format!("a reader received a gap: {gap:?}"))),
            Item::Mark(mark) if mark.caught_up => return Ok(events),
            Item::Mark(_) => {}
        }
    }
}

/// Returns the seconds that a read takes. Fails unless it receives exactly `expected` events.
async fn time_read(client: &Client, partition: Option<Partition>, expected: u64) -> Result<f64, BenchError> {
    let started = Instant::now();
    match Box::pin(read_stream(client, partition)).await? {
        events if events == expected => Ok(started.elapsed().as_secs_f64()),
        events => Err(BenchError::other(format!("a reader received {events} events instead of {expected}"))),
    }
}

/// Returns the seconds until `is_done`.
async fn wait_for(
    what: &str,
    mut is_done: impl AsyncFnMut() -> Result<bool, BenchError>,
) -> Result<f64, BenchError> {
    let started = Instant::now();
    while !Box::pin(is_done()).await? {
        if started.elapsed() > BACKGROUND_WORK_TIMEOUT {
            return Err(BenchError::other(format!("{what} did not finish in {BACKGROUND_WORK_TIMEOUT:?}")));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(started.elapsed().as_secs_f64())
}

fn ratio(label: &str, [measured, baseline]: [f64; 2], unit: &str, target: TargetBound) -> BenchMeasurement {
    BenchMeasurement {
        label: label.to_owned(),
        measured_text: format!("{} {unit}", format_number(measured)),
        baseline_text: format!("{} {unit}", format_number(baseline)),
        value_checked_against_target: measured / baseline,
        target_bound: Some(target),
    }
}
