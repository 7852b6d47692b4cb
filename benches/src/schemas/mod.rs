//! Measures the cost of payload validation, and the memory that the schema registry needs.

mod orders;

use std::hint::black_box;
use std::path::PathBuf;
use std::time::Instant;

use meridian_schema::Format;
use meridian_schema::framing::Payload;
use meridian_sdk::{Client, Event, PublisherOptions, v1};

use self::orders::{AVRO_SCHEMA, OrderDataset};
use crate::cluster::Cluster;
use crate::disk_baseline::sync_file_system;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, BenchSuite, WorkloadScale};
use crate::measure::BenchRunner;
use crate::plan::{
    BatchMode, BenchTimings, EventValueSource, PublishLoad, SecurityMode, SystemUnderTest, TargetBound,
    Topology,
};
use crate::results::median;
use crate::site;
use crate::text::{format_count, format_mib};
use crate::usage::resident_bytes;

const BENCHMARK_NAMES: [&str; 3] = ["validate", "mirror", "memory"];
const STREAM: &str = "orders";
const VALIDATION_REPETITIONS: usize = 9;
/// Number of times that each generated order is validated in one repetition.
const VALIDATIONS_PER_ORDER: u64 = 400;
const MIRROR_BENCHMARK_REPETITIONS: u64 = 4;
/// A load ends early at this number of events, which take about 10 GB in two regions.
const MAX_EVENTS_PER_LOAD: u64 = 5_000_000;
const SCHEMA_COUNT: u64 = 100_000;
const SCHEMAS_PER_IMPORT: usize = 200;

/// Runs the benchmarks in `selected_names` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a node misbehaves.
pub async fn measure(scale: f64, selected_names: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let mut figures = BenchSuite::new(scale, selected_names, &BENCHMARK_NAMES, &[], dir).await?;
    let formats = orders::generate_order_datasets()?;
    for name in figures.selected_names.clone() {
        eprintln!("{name}");
        let (bench, scale) = (figures.bench_runner(), figures.scale);
        let new_figures: Vec<BenchMeasurement> = match name {
            "validate" => formats.iter().map(|orders| measure_validation(orders, scale)).collect(),
            "mirror" => {
                let mut ratios = Vec::new();
                for orders in &formats {
                    ratios.push(Box::pin(measure_validation_overhead(&bench, orders, scale)).await?);
                }
                ratios
            }
            _ => vec![Box::pin(measure_registry_memory(&bench, scale)).await?],
        };
        figures.add(new_figures);
    }
    Ok(figures.finish())
}

fn measure_validation(orders: &OrderDataset, scale: WorkloadScale) -> BenchMeasurement {
    let passes = scale.scale_count(VALIDATIONS_PER_ORDER);
    let measure_turn = |_| {
        let started = Instant::now();
        for value in (0..passes).flat_map(|_| orders.event_values) {
            let payload = Payload::parse(black_box(value), None);
            assert!(payload.is_ok_and(|payload| orders.schema.validate(&payload).is_ok()));
        }
        started.elapsed().as_secs_f64() * 1e6 / (passes as f64 * orders.event_values.len() as f64)
    };
    let micros = median((0..VALIDATION_REPETITIONS).map(measure_turn).collect()).unwrap_or(f64::NAN);
    let format = orders.schema.format();
    BenchMeasurement {
        label: format!("time to validate a 1 KiB event, {format}"),
        measured_text: format!("{micros:.2} µs"),
        baseline_text: String::new(),
        value_checked_against_target: micros,
        target_bound: Some(TargetBound::AtMost(if format == Format::Json { 10.0 } else { 2.0 })),
    }
}

/// Compares the rates with and without validation. Each format has its own baseline, because they compress differently.
async fn measure_validation_overhead(
    bench: &BenchRunner<'_>,
    orders: &OrderDataset,
    scale: WorkloadScale,
) -> Result<BenchMeasurement, BenchError> {
    let (format, mut turns) = (orders.schema.format(), Vec::new());
    for turn in 0..scale.scale_count(MIRROR_BENCHMARK_REPETITIONS) {
        let mut rates = [0.0; 2];
        // Alternate which variant runs first, so that drift in the machine's speed affects both equally.
        for validates in [turn % 2 == 1, turn % 2 == 0] {
            rates[usize::from(validates)] =
                Box::pin(measure_mirroring_throughput(bench, orders, validates)).await?;
        }
        eprintln!("  {format}, events/s without and with validation: {rates:.0?}");
        turns.push(rates);
    }
    let median_of =
        |value: fn(&[f64; 2]) -> f64| median(turns.iter().map(value).collect()).unwrap_or(f64::NAN);
    Ok(BenchMeasurement {
        label: format!("mirrored events/s with and without validation, {format}"),
        measured_text: format_count(median_of(|rates| rates[1]) as u64),
        baseline_text: format_count(median_of(|rates| rates[0]) as u64),
        value_checked_against_target: median_of(|rates| rates[1] / rates[0]),
        target_bound: Some(TargetBound::AtLeast(0.7)),
    })
}

/// Runs the load of `mirror-batched` on a new cluster, and returns the events per second.
async fn measure_mirroring_throughput(
    bench: &BenchRunner<'_>,
    orders: &OrderDataset,
    validates: bool,
) -> Result<f64, BenchError> {
    let bench = BenchRunner { timings: BenchTimings::STANDARD, ..*bench };
    let mut cluster = Box::pin(start_cluster(&bench, Topology::TwoRegions)).await?;
    cluster.create_stream(STREAM).await?;
    if validates {
        Box::pin(enable_validation(&cluster.as_meridian()?.regions()[0].client, orders)).await?;
    }
    sync_file_system(bench.run_dir()).await?;
    let load = PublishLoad {
        value_source: EventValueSource::RotatingList(orders.event_values),
        max_events_fitting_disk: MAX_EVENTS_PER_LOAD,
        ..PublishLoad::at_full_speed(BatchMode::Batched, None)
    };
    let outcome = Box::pin(bench.measure_publish(&cluster, Topology::TwoRegions, load, (STREAM, 0))).await?;
    cluster.verify_event_count(STREAM, outcome.total_events).await?;
    cluster.shutdown().await?;
    Ok(outcome.sustained_events_per_sec())
}

/// Registers the schema and enforces it. Fails unless a truncated order is then rejected.
async fn enable_validation(client: &Client, orders: &OrderDataset) -> Result<(), BenchError> {
    let (admin, subject, schema) =
        (client.admin(), format!("{STREAM}-value"), Some(orders.definition.clone()));
    admin.register_schema(v1::RegisterSchemaRequest { subject, schema, ..Default::default() }).await?;
    let value_enforcement = v1::SchemaEnforcement::Payload.into();
    admin.put_stream_contract(STREAM, v1::StreamContract { value_enforcement, ..Default::default() }).await?;
    let publisher = client.publisher(STREAM, PublisherOptions::default()).await?;
    let truncated = orders.event_values[0].slice(..orders.event_values[0].len() - 1);
    match publisher.send(Event::new(truncated)).await?.await {
        Ok(_) => Err(BenchError::other("a truncated event was accepted although payloads are validated")),
        Err(_) => Ok(()),
    }
}

/// Imports different Avro schemas, each under its own subject, and measures the growth of the node's resident memory.
async fn measure_registry_memory(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<BenchMeasurement, BenchError> {
    let mut cluster = Box::pin(start_cluster(bench, Topology::SingleNode)).await?;
    cluster.create_stream(STREAM).await?;
    let (admin, pid) = (cluster.as_meridian()?.regions()[0].client.admin(), cluster.node_processes()[0].pid);
    let bytes_before = resident_bytes(pid)? as f64;
    let version_with_id = |id: &u32| v1::SchemaVersion {
        subject: format!("orders-{id}-value"),
        version: 1,
        id: *id,
        schema: Some(v1::SchemaDefinition {
            text: AVRO_SCHEMA.replace("Order", &format!("Order{id}")),
            ..Default::default()
        }),
        ..Default::default()
    };
    let ids: Vec<u32> = (1..=scale.scale_count(SCHEMA_COUNT) as u32).collect();
    let mut imported = 0;
    for chunk in ids.chunks(SCHEMAS_PER_IMPORT) {
        let versions = chunk.iter().map(version_with_id).collect();
        let request = v1::ImportSchemasRequest { versions, ..Default::default() };
        imported += u64::from(admin.import_schemas(request).await?.imported);
    }
    bench.wait_until_idle(&cluster).await?;
    let bytes_after = resident_bytes(pid)? as f64;
    cluster.shutdown().await?;
    Ok(BenchMeasurement {
        label: format!("a node's memory with {} schemas and with none", format_count(imported)),
        measured_text: format!("{} MiB", format_mib(bytes_after)),
        baseline_text: format!("{} MiB", format_mib(bytes_before)),
        value_checked_against_target: (bytes_after - bytes_before) / f64::from(1 << 20),
        target_bound: Some(TargetBound::AtMost(200.0)),
    })
}

async fn start_cluster(bench: &BenchRunner<'_>, topology: Topology) -> Result<Cluster, BenchError> {
    let (system, sites) = (SystemUnderTest::Meridian(SecurityMode::Off), site::loopback_sites(topology));
    Cluster::start(system, topology, &sites, bench.binaries, bench.cluster_dir.to_owned()).await
}
