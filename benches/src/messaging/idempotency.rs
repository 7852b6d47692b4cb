//! Measures the publish rate with idempotency keys, compared with JetStream's message IDs, and the keys' memory.

use std::sync::Arc;
use std::time::Instant;

use meridian_sdk::{Event, PublisherOptions};

use super::load::{
    MAX_ADDED_MEMORY, SMALL_VALUE_BYTES, STREAM, added_memory, part_way_to, peak_memory_bytes,
    publish_events, start_node,
};
use crate::ack_tracker::{AckTracker, PublishStats};
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::measure::BenchRunner;
use crate::pace::{EventGenerator, idempotency_key};
use crate::plan::{
    BenchTimings, JetStreamSyncMode, PublishLoad, SecurityMode, SystemUnderTest, TargetBound, Topology,
};
use crate::results::median;
use crate::rows::{BATCHED_LOAD, NATS_MAX_IN_FLIGHT, UNBATCHED_LOAD};
use crate::text::{format_count, format_number};
use crate::{load, site};

const TRIALS: u64 = 3;
const KEY_COUNT: u64 = 10_000_000;
/// Number of keys that are published again, to check that the node remembers them.
const REPEATED_KEY_COUNT: u64 = 1_000;
const MERIDIAN: SystemUnderTest = SystemUnderTest::Meridian(SecurityMode::Off);
const JETSTREAM: SystemUnderTest = SystemUnderTest::JetStream(JetStreamSyncMode::Periodic);

#[derive(Clone, Copy)]
struct RateCase {
    system: SystemUnderTest,
    load: PublishLoad,
    has_keys: bool,
}

const RATE_CASES: [RateCase; 4] = [
    RateCase { system: MERIDIAN, load: BATCHED_LOAD, has_keys: true },
    RateCase { system: JETSTREAM, load: UNBATCHED_LOAD, has_keys: true },
    RateCase {
        system: JETSTREAM,
        load: PublishLoad { max_in_flight: Some(NATS_MAX_IN_FLIGHT), ..BATCHED_LOAD },
        has_keys: true,
    },
    RateCase { system: MERIDIAN, load: BATCHED_LOAD, has_keys: false },
];

pub async fn measure_rate(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    results: &mut Vec<BenchMeasurement>,
) -> Result<(), BenchError> {
    let timings = BenchTimings {
        warm_up_period: scale.scaled_duration(1.0),
        measured_period: scale.scaled_duration(2.0),
        ..bench.timings
    };
    let mut rates_by_case: [Vec<f64>; RATE_CASES.len()] = Default::default();
    for _ in 0..scale.scale_count(TRIALS) {
        for (case, rates) in RATE_CASES.into_iter().zip(&mut rates_by_case) {
            let rate = Box::pin(run_trial(bench, case, timings)).await?;
            let (system, batching) = (case.system.name(), case.load.batching);
            eprintln!("  {system}, {batching:?}, keys: {}: {} events/s", case.has_keys, format_number(rate));
            rates.push(rate);
        }
    }
    let [keyed, jetstream, jetstream_batched, unkeyed] =
        rates_by_case.map(|rates| median(rates).unwrap_or(f64::NAN));
    for (baseline_name, baseline, target_bound) in [
        ("JetStream with `Nats-Msg-Id`", jetstream, Some(TargetBound::AtLeast(2.0))),
        ("JetStream's batched ingest with `Nats-Msg-Id`", jetstream_batched, Some(TargetBound::AtLeast(2.0))),
        ("Meridian without keys", unkeyed, None),
    ] {
        results.push(BenchMeasurement {
            label: format!("events/s with idempotency keys; {baseline_name}"),
            measured_text: format_number(keyed),
            baseline_text: format_number(baseline),
            value_checked_against_target: keyed / baseline,
            target_bound,
        });
    }
    Ok(())
}

/// Returns the events per second that a new server acknowledges.
async fn run_trial(
    bench: &BenchRunner<'_>,
    case: RateCase,
    timings: BenchTimings,
) -> Result<f64, BenchError> {
    let (topology, dir) = (Topology::SingleNode, bench.cluster_dir.to_path_buf());
    let sites = site::loopback_sites(topology);
    let cluster = Box::pin(Cluster::start(case.system, topology, &sites, bench.binaries, dir)).await?;
    cluster.create_stream(STREAM).await?;
    let stats = Box::pin(send_load(&cluster, case, timings)).await?;
    if case.has_keys {
        // A new publisher starts with the same key, and treats a duplicate as a failure.
        let load = if case.system == JETSTREAM { UNBATCHED_LOAD } else { case.load };
        let repeat = RateCase { load: PublishLoad { max_events: Some(1), ..load }, ..case };
        match Box::pin(send_load(&cluster, repeat, timings)).await {
            Err(error) if error.to_string().contains("duplicate") => {}
            Err(error) => return Err(error),
            Ok(_) => return Err(BenchError::other(format!("{} stored a repeated key", case.system.name()))),
        }
    }
    cluster.verify_event_count(STREAM, stats.total_ack_count).await?;
    cluster.shutdown().await?;
    Ok(stats.acks_in_measured_period as f64 / timings.measured_period.as_secs_f64())
}

async fn send_load(
    cluster: &Cluster,
    case: RateCase,
    timings: BenchTimings,
) -> Result<PublishStats, BenchError> {
    let tracker = Arc::new(AckTracker::new(timings, case.load.max_in_flight));
    let mut sender = cluster.connect_publisher(STREAM, case.load.batching, Arc::clone(&tracker)).await?;
    if case.has_keys {
        sender.enable_idempotency_keys()?;
    }
    load::publish(sender, case.load, timings, tracker).await
}

/// If the keys cannot all be published well before `deadline`, measures fewer and checks no target.
pub async fn measure_memory(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    deadline: Instant,
    results: &mut Vec<BenchMeasurement>,
) -> Result<(), BenchError> {
    let events = EventGenerator::new(SMALL_VALUE_BYTES);
    let event_at = |index: u64| Event::new(events.value_without_header(index)).with_key(events.key(index));
    let keyed_event_at = |index: u64| event_at(index).with_idempotency_key(idempotency_key(index));

    let cluster = start_node(bench).await?;
    let (started_at, stop_at) = (Instant::now(), Some(part_way_to(deadline, 0.7)));
    let count =
        Box::pin(publish_events(&cluster, scale.scale_count(KEY_COUNT), stop_at, keyed_event_at)).await?;
    let rate = count as f64 / started_at.elapsed().as_secs_f64();
    let publisher = cluster.regions()[0].client.publisher(STREAM, PublisherOptions::default()).await?;
    let mut repeats = Vec::new();
    for index in (0..REPEATED_KEY_COUNT).map(|step| step * count / REPEATED_KEY_COUNT) {
        repeats.push((index, publisher.send(keyed_event_at(index)).await?));
    }
    for (index, delivery) in repeats {
        if !delivery.await?.duplicate {
            return Err(BenchError::other(format!("the node forgot idempotency key {index} of {count}")));
        }
    }
    drop(publisher);
    cluster.verify_event_count(STREAM, count).await?;
    let bytes = peak_memory_bytes(&cluster)?;
    cluster.shutdown().await?;

    let cluster = start_node(bench).await?;
    Box::pin(publish_events(&cluster, count, None, event_at)).await?;
    let label = format!(
        "peak memory with {} idempotency keys, published at {} events/s; the same events without keys",
        format_count(count),
        format_number(rate)
    );
    let target_bound = (count == KEY_COUNT).then_some(MAX_ADDED_MEMORY);
    results.push(added_memory(label, bytes, peak_memory_bytes(&cluster)?, target_bound));
    cluster.shutdown().await
}
