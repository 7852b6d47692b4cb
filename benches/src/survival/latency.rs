//! Compares the acknowledgement latency under a light load with the measured round trip between regions.

use std::io;
use std::net::Ipv4Addr;
use std::time::Instant;

use meridian_wan::WanConnector;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::load::{LoadOutcome, ProducerLoad};
use super::{ROUND_TRIP, start_surviving_cluster};
use crate::error::{BenchError, wrap_io_error};
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::kafka::StretchedCluster;
use crate::latency::Latencies;
use crate::measure::BenchRunner;
use crate::ordered::{format_latency, require_latency_quantiles};
use crate::plan::{BatchMode, BenchTimings, KafkaTuning, PublishLoad, TargetBound};

const LOADS: [(&str, PublishLoad); 2] = [
    ("one event at a time", PublishLoad::at_full_speed(BatchMode::Batched, Some(1))),
    ("100 events/s", PublishLoad::at_fixed_rate(100)),
];
const MEASURED_SECS: f64 = 10.0;
const ROUND_TRIP_SAMPLES: usize = 11;

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut figures = Vec::new();
    for (name, load) in LOADS {
        let cluster = start_surviving_cluster(bench).await?;
        let outcome = Box::pin(single_producer_load(bench, scale, load).run(cluster)).await?;
        let label = format!("Meridian, {name}");
        figures.push(compare_with_round_trip(&label, &outcome, Some(TargetBound::AtMost(1.1))).await?);
    }
    Ok(figures)
}

pub async fn measure_kafka(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    cluster: &StretchedCluster,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut figures = Vec::new();
    for (index, (name, load)) in LOADS.into_iter().enumerate() {
        let (load, topic) = (single_producer_load(bench, scale, load), format!("latency-{index}"));
        let outcome = Box::pin(load.run_on_kafka(cluster, &topic, KafkaTuning::Latency)).await?;
        figures.push(compare_with_round_trip(&format!("Kafka, {name}"), &outcome, None).await?);
    }
    Ok(figures)
}

fn single_producer_load(bench: &BenchRunner<'_>, scale: WorkloadScale, load: PublishLoad) -> ProducerLoad {
    let timings = BenchTimings { measured_period: scale.scaled_duration(MEASURED_SECS), ..bench.timings };
    ProducerLoad { producers: 1, load_per_producer: load, timings }
}

async fn compare_with_round_trip(
    label: &str,
    outcome: &LoadOutcome,
    target_bound: Option<TargetBound>,
) -> Result<BenchMeasurement, BenchError> {
    let round_trips = measure_round_trips().await.map_err(wrap_io_error("measure the round trip"))?;
    let round_trips = require_latency_quantiles(&round_trips)?;
    let acks = require_latency_quantiles(&outcome.ack_latencies)?;
    Ok(BenchMeasurement {
        label: format!("{label}: ack p50; the measured round trip"),
        measured_text: format_latency(&acks),
        baseline_text: format_latency(&round_trips),
        value_checked_against_target: acks.p50_micros as f64 / round_trips.p50_micros as f64,
        target_bound,
    })
}

/// Echoes single bytes over the simulated WAN, whose timers make a round trip slightly longer than configured.
async fn measure_round_trips() -> io::Result<Latencies> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let mut client = WanConnector::new(ROUND_TRIP).connect(&listener.local_addr()?.to_string(), None).await?;
    let (mut server, _) = listener.accept().await?;
    server.set_nodelay(true)?;
    let mut round_trips = Latencies::new();
    for _ in 0..ROUND_TRIP_SAMPLES {
        let started = Instant::now();
        client.write_u8(0).await?;
        let byte = server.read_u8().await?;
        server.write_u8(byte).await?;
        client.read_u8().await?;
        round_trips.record(started.elapsed());
    }
    Ok(round_trips)
}
