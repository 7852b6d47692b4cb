//! Measures whether consumers that read the same backlog at the same time share the server's work.
//!
//! The consumers read only batch headers, so that the server is the bottleneck.

use std::time::Instant;

use futures::future::try_join_all;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{FetchRequest, TopicName};
use kafka_protocol::protocol::StrBytes;
use meridian_batch::BatchView;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::raw_client::{self, check_error_code, codec_error};
use super::test_server::TestServer;
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::plan::{PARTITIONS_PER_STREAM, TargetBound, VALUE_BYTES};
use crate::text::{format_mib, format_number};
use crate::usage::disk_bytes_read;

/// Three times the default of `limits.tail_bytes`.
const BACKLOG_BYTES: u64 = 96 << 20;
const EVENTS_PER_BATCH: [u64; 3] = [1, 16, 256];
const CONSUMER_COUNTS: [usize; 2] = [1, 100];
const PRODUCERS_PER_PARTITION: u64 = 16;
/// The last version that identifies topics by name.
const FETCH_API_VERSION: i16 = 12;
/// The Java consumer's default for `max.partition.fetch.bytes`.
const PARTITION_FETCH_BYTES: i32 = 1 << 20;
/// The Java consumer's default for `fetch.max.wait.ms`.
const FETCH_MAX_WAIT_MS: i32 = 500;
/// Size of a batch's base offset and length fields, which its length excludes.
const BATCH_PREFIX_BYTES: usize = 12;
const BYTES_PER_MIB: f64 = (1 << 20) as f64;

/// A topic whose partitions all have the same number of events.
#[derive(Clone)]
struct Backlog {
    topic: TopicName,
    events_per_partition: i64,
    total_bytes: u64,
}

/// Compares Meridian with Kafka for each batch size and number of consumers.
pub async fn measure(
    [meridian, kafka]: &[TestServer<'_>; 2],
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut figures = Vec::new();
    for events_per_batch in EVENTS_PER_BATCH {
        let meridian_backlog = produce_backlog(meridian, events_per_batch, scale).await?;
        let kafka_backlog = produce_backlog(kafka, events_per_batch, scale).await?;
        for consumers in CONSUMER_COUNTS {
            let (meridian_rate, measured_text) =
                measure_reads(meridian, &meridian_backlog, consumers).await?;
            let (kafka_rate, baseline_text) = measure_reads(kafka, &kafka_backlog, consumers).await?;
            figures.push(BenchMeasurement {
                label: format!(
                    "delivery of {} MiB in {} KiB batches to {consumers} {}, compared with Kafka",
                    format_mib(meridian_backlog.total_bytes as f64),
                    events_per_batch * VALUE_BYTES as u64 / 1024,
                    if consumers == 1 { "consumer" } else { "consumers" }
                ),
                measured_text,
                baseline_text,
                value_checked_against_target: meridian_rate / kafka_rate,
                // A single consumer's read is too short to be more than a reference.
                target_bound: (consumers > 1).then_some(TargetBound::AtLeast(1.0)),
            });
        }
    }
    Ok(figures)
}

async fn produce_backlog(
    server: &TestServer<'_>,
    events_per_batch: u64,
    scale: WorkloadScale,
) -> Result<Backlog, BenchError> {
    let topic_name = server.new_topic().await?;
    let topic = TopicName(StrBytes::from_string(topic_name.clone()));
    let batch = raw_client::build_batch(events_per_batch)?;
    let producers = PRODUCERS_PER_PARTITION * u64::from(PARTITIONS_PER_STREAM);
    let batches_per_producer =
        scale.scale_count(BACKLOG_BYTES / (producers * events_per_batch * VALUE_BYTES as u64));
    let (topic, batch) = (&topic, &batch);
    let run_producer = |producer_index| async move {
        let mut connection = raw_client::connect(server.broker.address, topic).await?;
        for _ in 0..batches_per_producer {
            raw_client::produce(&mut connection, topic, producer_index, batch.clone()).await?;
        }
        Ok::<(), BenchError>(())
    };
    try_join_all((0..producers).map(run_producer)).await?;
    let events_per_producer = batches_per_producer * events_per_batch;
    server.verify_and_sync(&topic_name, producers * events_per_producer).await?;
    Ok(Backlog {
        topic: topic.clone(),
        events_per_partition: (PRODUCERS_PER_PARTITION * events_per_producer).cast_signed(),
        total_bytes: producers * batches_per_producer * batch.len() as u64,
    })
}

/// Runs consumers that each read the whole backlog. Returns the delivered MiB per second, and the text for the report.
async fn measure_reads(
    server: &TestServer<'_>,
    backlog: &Backlog,
    consumers: usize,
) -> Result<(f64, String), BenchError> {
    let mut connections = Vec::new();
    for _ in 0..consumers {
        connections.push(raw_client::connect(server.broker.address, &backlog.topic).await?);
    }
    let total_disk_bytes =
        || server.nodes.iter().map(|node| disk_bytes_read(node.pid)).sum::<Result<u64, _>>();
    let disk_bytes_before = total_disk_bytes()?;
    let ((), usage) = server.run_measuring_resource_usage(run_consumers(connections, backlog)).await?;
    let disk_bytes = total_disk_bytes()? - disk_bytes_before;
    let delivered_mib = backlog.total_bytes as f64 * consumers as f64 / BYTES_PER_MIB;
    let mib_per_sec = delivered_mib / usage.elapsed.as_secs_f64();
    let text = format!(
        "{} MiB/s ({} µs of CPU per MiB; disk reads {:.2} × the backlog)",
        format_number(mib_per_sec),
        format_number(usage.server_cpu_secs() * 1e6 / delivered_mib),
        disk_bytes as f64 / backlog.total_bytes as f64
    );
    Ok((mib_per_sec, text))
}

async fn run_consumers(connections: Vec<TcpStream>, backlog: &Backlog) -> Result<(), BenchError> {
    let mut consumers = JoinSet::new();
    for connection in connections {
        consumers.spawn(consume(connection, backlog.clone()));
    }
    while let Some(result) = consumers.join_next().await {
        result??;
    }
    Ok(())
}

/// Fetches every partition from offset 0 to the end of the backlog.
async fn consume(mut connection: TcpStream, backlog: Backlog) -> Result<(), BenchError> {
    let first_fetch = FetchPartition::default().with_partition_max_bytes(PARTITION_FETCH_BYTES);
    let mut unfinished: Vec<_> =
        (0..PARTITIONS_PER_STREAM).map(|index| first_fetch.clone().with_partition(index as i32)).collect();
    let mut last_progress = Instant::now();
    while let Some(first) = unfinished.first() {
        if last_progress.elapsed() > DEFAULT_STEP_TIMEOUT {
            return Err(BenchError::other(format!(
                "a consumer of partition {} stalled at offset {} of {}",
                first.partition, first.fetch_offset, backlog.events_per_partition
            )));
        }
        let topic =
            FetchTopic::default().with_topic(backlog.topic.clone()).with_partitions(unfinished.clone());
        let request = FetchRequest::default()
            .with_min_bytes(1)
            .with_max_wait_ms(FETCH_MAX_WAIT_MS)
            .with_topics(vec![topic]);
        let response = raw_client::send_request(&mut connection, FETCH_API_VERSION, &request).await?;
        check_error_code("Fetch", Some(response.error_code))?;
        for fetch in &mut unfinished {
            let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
            let data = partitions.find(|data| data.partition_index == fetch.partition);
            check_error_code("Fetch", data.map(|data| data.error_code))?;
            let records = data.and_then(|data| data.records.as_deref()).unwrap_or_default();
            let next_offset = offset_after_batches(records, fetch.fetch_offset)?;
            if next_offset > fetch.fetch_offset {
                (fetch.fetch_offset, last_progress) = (next_offset, Instant::now());
            }
        }
        unfinished.retain(|fetch| fetch.fetch_offset != backlog.events_per_partition);
    }
    Ok(())
}

/// Checks that the batches are contiguous from `next_offset`, and returns the offset after the last whole batch. Kafka
/// may end a response with part of a batch.
fn offset_after_batches(mut records: &[u8], mut next_offset: i64) -> Result<i64, BenchError> {
    while let Some(&[.., a, b, c, d]) = records.first_chunk::<BATCH_PREFIX_BYTES>() {
        let batch_bytes = BATCH_PREFIX_BYTES + u32::from_be_bytes([a, b, c, d]) as usize;
        let Some((batch, rest)) = records.split_at_checked(batch_bytes) else { break };
        let batch = BatchView::new(batch).map_err(codec_error)?;
        let base_offset = batch.base_offset().0.cast_signed();
        if base_offset != next_offset {
            return Err(BenchError::other(format!(
                "a consumer expected offset {next_offset}, but received offset {base_offset}"
            )));
        }
        next_offset += i64::from(batch.records_count());
        records = rest;
    }
    Ok(next_offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds batches of two events with these base offsets.
    fn batches_at(base_offsets: [i64; 2]) -> Vec<u8> {
        let batch = raw_client::build_batch(2).unwrap();
        base_offsets.map(|offset| [&offset.to_be_bytes()[..], &batch[8..]].concat()).concat()
    }

    #[test]
    fn advances_past_whole_batches_only() {
        let records = batches_at([4, 6]);
        for (length, expected) in
            [(0, 4), (records.len() / 2 + 5, 6), (records.len() - 1, 6), (records.len(), 8)]
        {
            assert_eq!(offset_after_batches(&records[..length], 4).unwrap(), expected, "{length} bytes");
        }
    }

    #[test]
    fn rejects_missing_and_repeated_offsets() {
        for base_offsets in [[5, 7], [4, 7], [4, 4]] {
            assert!(offset_after_batches(&batches_at(base_offsets), 4).is_err(), "{base_offsets:?}");
        }
    }
}
