//! Compares a compacted table with one that has had ten times as many updates.

use std::time::{Duration, Instant};

use meridian_sdk::{Event, PublisherOptions};

use super::{
    SMALL_VALUE_BYTES, STREAM, ratio, read_stream, start_node, stream_settings, time_read, wait_for,
};
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::measure::BenchRunner;
use crate::pace::EventGenerator;
use crate::plan::{PARTITIONS_PER_STREAM, TargetBound};
use crate::text::format_count;

const KEYS: u64 = 1_000;
const BASELINE_UPDATES: u64 = 100_000;
const READS: usize = 201;
const NODE_SETTINGS: &str = "[storage]\nretention_check_every = '1s'\ndropped_leaves_within = '5s'\n";
/// Longer than `dropped_leaves_within`, two checks of up to 6 s, and the 10 s for which a released file stays readable.
const SETTLING_TIME: Duration = Duration::from_secs(35);

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let updates = scale.scale_count(BASELINE_UPDATES).max(2 * KEYS);
    let baseline = Box::pin(measure_table(bench, updates)).await?;
    let table = Box::pin(measure_table(bench, 10 * updates)).await?;
    let figure = |index: usize, what: &str, unit: &str| {
        let [keys, more, fewer] = [KEYS, 10 * updates, updates].map(format_count);
        let label = format!("{what} of {keys} keys after {more} updates, compared with {fewer}");
        ratio(&label, [table[index], baseline[index]], unit, TargetBound::AtMost(1.5))
    };
    Ok(vec![figure(0, "volume size", "KiB"), figure(1, "median read time", "ms")])
}

/// Returns the volume's size in KiB, and the read time in milliseconds.
async fn measure_table(bench: &BenchRunner<'_>, updates: u64) -> Result<[f64; 2], BenchError> {
    let cluster = start_node(bench, NODE_SETTINGS).await?;
    let labels = [("kafka.cleanup.policy", "compact"), ("kafka.max.compaction.lag.ms", "1000")];
    cluster.create_stream_with_settings(STREAM, stream_settings(PARTITIONS_PER_STREAM, &labels)).await?;
    let (client, values) = (&cluster.regions()[0].client, EventGenerator::new(SMALL_VALUE_BYTES));
    let publisher = client.publisher(STREAM, PublisherOptions::default()).await?;
    for index in 0..updates {
        let event = Event::new(values.value_without_header(index)).with_key(format!("key-{}", index % KEYS));
        drop(publisher.send(event).await?);
    }
    publisher.flush().await?;
    drop(publisher);
    wait_for("log compaction", async || Ok(read_stream(client, None).await? <= KEYS)).await?;
    let (mut volume_bytes, mut shrank_at) = (0.0, Instant::now());
    wait_for("volume compaction", async || {
        let bytes = cluster.metric_sum("meridian_volume_size_bytes").await?;
        if bytes < std::mem::replace(&mut volume_bytes, bytes) {
            shrank_at = Instant::now();
        }
        Ok(shrank_at.elapsed() > SETTLING_TIME)
    })
    .await?;
    let mut seconds = Vec::new();
    for _ in 0..READS {
        seconds.push(time_read(client, None, KEYS).await?);
    }
    seconds.sort_by(f64::total_cmp);
    cluster.shutdown().await?;
    Ok([volume_bytes / 1024.0, seconds[READS / 2] * 1000.0])
}
