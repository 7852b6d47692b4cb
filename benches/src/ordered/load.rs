//! Publishes one load in every region at once, and reads the events of all regions.
//!
//! A run fails unless each reader receives every event exactly once. For an ordered stream, it also fails unless all
//! readers receive each partition in the same order.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use meridian_sdk::types::Partition;
use tokio::time::timeout;

use super::{REGIONS, StreamKind, node_specs, start_cluster};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::AckTracker;
use crate::cluster::BenchPublisher;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::load::publish;
use crate::measure::BenchRunner;
use crate::meridian::{Reader, SdkPublisher, StreamingPublisher};
use crate::pace::ValueHeader;
use crate::plan::{BatchMode, PublishLoad};
use crate::read::ReceivedEventSet;
use crate::usage::{CpuSnapshot, print_phase_for_profiler};

/// The load of each region's publisher, and the regions that read.
pub struct MultiRegionLoad<'a> {
    pub publish_load: PublishLoad,
    pub events_per_region: u64,
    /// The regions that read the stream, as indexes into [`REGIONS`].
    pub reading_regions: &'a [usize],
}

pub struct LoadOutcome {
    /// The number of events from all regions, divided by the time until every reader had received them all.
    pub events_per_sec: f64,
    pub server_cpu_secs_per_event: f64,
    /// Acknowledgement latencies of all regions.
    pub ack_latencies: Latencies,
    /// Latencies from publishing to reading, indexed by reader and then by publishing region.
    pub delivery_latencies: Vec<Vec<Latencies>>,
}

struct ReadOutcome {
    /// Latencies from publishing to reading, indexed by publishing region.
    delivery_latencies: Vec<Latencies>,
    /// A hash of the order of each partition's events.
    event_order_hashes: BTreeMap<Partition, u64>,
}

/// Runs `load` against a stream of `kind` in a new cluster.
pub async fn run(
    bench: &BenchRunner<'_>,
    kind: StreamKind,
    load: &MultiRegionLoad<'_>,
) -> Result<LoadOutcome, BenchError> {
    let cluster = start_cluster(bench, &node_specs()?, &[kind]).await?;
    let (stream, timings, events) = (kind.name(), bench.timings, load.events_per_region);
    let publish_load = PublishLoad { max_events: Some(events), ..load.publish_load };
    let (mut trackers, mut publishers) = (Vec::new(), Vec::new());
    for region in cluster.regions() {
        let tracker = Arc::new(AckTracker::new(timings, publish_load.max_in_flight));
        let sender = if publish_load.batching == BatchMode::OneEventPerMessage {
            BenchPublisher::Streaming(StreamingPublisher::new(region, stream, Arc::clone(&tracker)).await?)
        } else {
            BenchPublisher::Sdk(SdkPublisher::new(region, stream, None, Arc::clone(&tracker)).await?)
        };
        publishers.push(publish(sender, publish_load, timings, Arc::clone(&tracker)));
        trackers.push(tracker);
    }
    let mut readers = Vec::new();
    for &region in load.reading_regions {
        let reader = Reader::new(&cluster.regions()[region], stream).await?;
        readers.push(tokio::spawn(read_all(reader, trackers.clone(), events, timings.warm_up_period)));
    }

    let nodes = cluster.node_processes();
    print_phase_for_profiler(stream, &nodes);
    let (cpu_before, started) = (CpuSnapshot::capture(&nodes)?, Instant::now());
    let publish_stats = try_join_all(publishers).await?;
    let reads = timeout(DEFAULT_STEP_TIMEOUT, try_join_all(readers))
        .await
        .map_err(|_| BenchError::other(format!("the {stream} stream was not read to its end in time")))??;
    let (elapsed, usage) = (started.elapsed(), cpu_before.usage_until_now(&nodes)?);
    print_phase_for_profiler("end", &[]);

    let reads = reads.into_iter().collect::<Result<Vec<_>, _>>()?;
    if kind == StreamKind::Ordered
        && reads.iter().any(|read| read.event_order_hashes != reads[0].event_order_hashes)
    {
        return Err(BenchError::other("two regions read the ordered stream in different orders"));
    }
    cluster.shutdown().await?;
    let mut ack_latencies = Latencies::new();
    publish_stats.iter().for_each(|stats| ack_latencies.merge(&stats.ack_latency));
    let total_events = events as f64 * REGIONS.len() as f64;
    Ok(LoadOutcome {
        events_per_sec: total_events / elapsed.as_secs_f64(),
        server_cpu_secs_per_event: usage.server_cpu_secs() / total_events,
        ack_latencies,
        delivery_latencies: reads.into_iter().map(|read| read.delivery_latencies).collect(),
    })
}

/// Reads `events_per_region` events of each region. An event's send time is relative to its region's `AckTracker`
/// clock.
async fn read_all(
    mut reader: Reader,
    trackers: Vec<Arc<AckTracker>>,
    events_per_region: u64,
    warm_up_period: Duration,
) -> Result<ReadOutcome, BenchError> {
    let mut received = REGIONS.map(|_| ReceivedEventSet::default());
    let mut delivery_latencies = vec![Latencies::new(); REGIONS.len()];
    let mut hashers = BTreeMap::<Partition, DefaultHasher>::new();
    for _ in 0..events_per_region * REGIONS.len() as u64 {
        let event = reader.next_event().await?;
        let region = usize::from(event.lane.origin.region.0) - 1;
        let stamp = event.value.as_deref().and_then(ValueHeader::parse);
        let stamp = stamp
            .filter(|stamp| stamp.index < events_per_region)
            .ok_or_else(|| BenchError::other("an event was read that the benchmark did not publish"))?;
        received[region].record_received(stamp.index)?;
        (region, stamp.index).hash(hashers.entry(event.lane.partition).or_default());
        if stamp.scheduled_send_time >= warm_up_period {
            delivery_latencies[region]
                .record(trackers[region].clock().now().saturating_sub(stamp.scheduled_send_time));
        }
    }
    let event_order_hashes =
        hashers.into_iter().map(|(partition, hasher)| (partition, hasher.finish())).collect();
    Ok(ReadOutcome { delivery_latencies, event_order_hashes })
}
