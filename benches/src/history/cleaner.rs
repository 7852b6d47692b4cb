//! Compacts the same topic on Meridian and on Kafka. Every second key has two values, so both must rewrite their batches.

use std::sync::Arc;

use tokio::time::sleep;

use super::{
    BYTES_PER_MIB, POLL_INTERVAL, SMALL_VALUE_BYTES, STREAM, ratio, restart_node, start_node, time_read,
    wait_for,
};
use crate::ack_tracker::AckTracker;
use crate::disk_baseline::sync_file_system;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::kafka::{BatchingMode, BrokerClient, KafkaDeployment, KafkaOptions};
use crate::measure::BenchRunner;
use crate::pace::EventGenerator;
use crate::plan::{BenchTimings, KafkaFlushPolicy, KafkaTuning, TargetBound, Topology};
use crate::site::{RegionSite, loopback_sites};
use crate::text::format_count;
use crate::usage::{peak_resident_bytes, reset_peak_rss, resident_bytes};

pub const KAFKA_OPTIONS: KafkaOptions =
    KafkaOptions { flush_policy: KafkaFlushPolicy::Default, tuning: KafkaTuning::Throughput };
const KEYS: u64 = 20_000_000;
const MAX_MEMORY_MIB: f64 = 256.0;
/// Enough keys to reach every partition.
const SEGMENT_ROLLING_KEYS: u64 = 100;
const COMPACTING_CONFIGS: [(&str, &str); 3] =
    [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0"), ("max.compaction.lag.ms", "1")];

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let keys = scale.scale_count(KEYS).max(SEGMENT_ROLLING_KEYS);
    let (seconds, memory_mib) = Box::pin(compact_on_meridian(bench, keys)).await?;
    let kafka_seconds = Box::pin(compact_on_kafka(bench, keys)).await?;
    let label = format!("time to compact {} keys, compared with Kafka's cleaner", format_count(keys));
    Ok(vec![
        ratio(&label, [seconds, kafka_seconds], "s", TargetBound::AtMost(1.0)),
        ratio(
            "peak growth of the node's memory, compared with the budget",
            [memory_mib, MAX_MEMORY_MIB],
            "MiB",
            TargetBound::AtMost(1.0),
        ),
    ])
}

async fn publish(broker: &BrokerClient, keys: impl Iterator<Item = u64>) -> Result<(), BenchError> {
    let tracker = Arc::new(AckTracker::new(BenchTimings::QUICK, None));
    let (clock, values) = (tracker.clock(), EventGenerator::new(SMALL_VALUE_BYTES));
    let mut publisher =
        broker.connect_publisher(STREAM, KAFKA_OPTIONS.tuning, BatchingMode::Batched, tracker).await?;
    for key in keys {
        publisher.send(format!("key-{key}").into(), values.value_without_header(key), clock.now()).await?;
    }
    publisher.finish().await
}

/// Creates the topic without compaction, and returns its number of events.
async fn fill_topic(bench: &BenchRunner<'_>, broker: &BrokerClient, keys: u64) -> Result<u64, BenchError> {
    let events = keys + keys.div_ceil(2);
    broker.create_topic(STREAM, 1, KAFKA_OPTIONS.flush_policy).await?;
    publish(broker, (0..keys).chain((0..keys).step_by(2))).await?;
    broker.wait_until_stored(STREAM, events).await?;
    sync_file_system(bench.cluster_dir).await?;
    Ok(events)
}

/// Returns the seconds from the advance of the horizon to the end of the pass, and the growth of memory in MiB.
async fn compact_on_meridian(bench: &BenchRunner<'_>, keys: u64) -> Result<(f64, f64), BenchError> {
    let address = RegionSite::on_loopback("us").free_addresses(1)?[0];
    // The line continues the `[listen]` table.
    let mut cluster = start_node(bench, &format!("kafka = '{address}'\n")).await?;
    fill_topic(bench, &BrokerClient::new(address)?, keys).await?;
    restart_node(bench, &mut cluster).await?;
    let (broker, nodes) = (BrokerClient::new(address)?, cluster.node_processes());
    reset_peak_rss(&nodes)?;
    let idle_bytes = resident_bytes(nodes[0].pid)?;
    broker.replace_topic_configs(STREAM, &COMPACTING_CONFIGS).await?;
    let admin = cluster.regions()[0].client.admin();
    wait_for("the wait for a horizon", async || {
        Ok(admin.get_stream(STREAM).await?.compaction.is_some_and(|status| status.generation > 0))
    })
    .await?;
    let seconds = wait_for("log compaction", async || {
        Ok(cluster.metric_sum("meridian_log_compaction_runs_total").await? > 0.0)
    })
    .await?;
    let added_bytes = peak_resident_bytes(nodes[0].pid)?.saturating_sub(idle_bytes);
    let read_seconds = time_read(&cluster.regions()[0].client, None, keys).await?;
    eprintln!(
        "  Meridian compacted in {seconds:.1} s and {} MiB, and read the result in {read_seconds:.1} s",
        added_bytes >> 20
    );
    drop((broker, admin));
    cluster.shutdown().await?;
    Ok((seconds, added_bytes as f64 / BYTES_PER_MIB))
}

/// Returns the seconds that the cleaner works, without the time for which it sleeps first.
async fn compact_on_kafka(bench: &BenchRunner<'_>, keys: u64) -> Result<f64, BenchError> {
    let (sites, dir) = (loopback_sites(Topology::SingleNode), bench.cluster_dir.join("kafka"));
    let kafka =
        KafkaDeployment::start(bench.binaries.kafka_jars()?, KAFKA_OPTIONS, &sites, 1, None, dir.clone())
            .await?;
    let broker = kafka.broker_client(0)?;
    let events = fill_topic(bench, broker, keys).await?;
    // The cleaner skips a partition's active segment. The broker applies the new setting after it has confirmed it.
    broker.replace_topic_configs(STREAM, &[("segment.ms", "1")]).await?;
    sleep(40 * POLL_INTERVAL).await;
    publish(broker, keys..keys + SEGMENT_ROLLING_KEYS).await?;
    broker.replace_topic_configs(STREAM, &COMPACTING_CONFIGS).await?;
    let read = |path: &str| std::fs::read_to_string(dir.join(path)).unwrap_or_default();
    let first_line = format!("Beginning cleaning of log {STREAM}");
    wait_for("the wait for Kafka's cleaner", async || Ok(read("us-1.log").contains(&first_line))).await?;
    let seconds = wait_for("Kafka's cleaner", async || {
        Ok(cleaned_offsets(&read("us-1/cleaner-offset-checkpoint")) >= events)
    })
    .await?;
    kafka.shutdown().await?;
    Ok(seconds)
}

/// Sums the topic's offsets in a checkpoint file, whose entries are `TOPIC PARTITION OFFSET`.
fn cleaned_offsets(checkpoint: &str) -> u64 {
    checkpoint
        .lines()
        .filter_map(|line| line.strip_prefix(STREAM)?.rsplit_once(' ')?.1.parse::<u64>().ok())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_the_topic_in_a_checkpoint() {
        assert_eq!(cleaned_offsets("0\n3\nhistory 0 40\n__consumer_offsets 1 7\nhistory 3 2\n"), 42);
    }
}
