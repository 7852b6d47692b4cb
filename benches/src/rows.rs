//! Defines every benchmark and its performance targets.

use std::time::Duration;

use crate::flights;
use crate::plan::Metric::{
    AckLatencyP50, AckLatencyP99, ConsumeRate, DeliveryLatencyAboveNetworkDelay, DeliveryLatencyP99,
    DiskBytesRead, ElapsedSecs, EventRate, StoredByteRate, ValueByteRate,
};
use crate::plan::SystemUnderTest::{JetStream, Kafka, Meridian};
use crate::plan::TargetBound::{AtLeast, AtMost};
use crate::plan::Topology::{SingleNode, SingleNodeOnFuseDisk, ThreeNodes, ThreeNodesWithTls, TwoRegions};
use crate::plan::{
    BatchMode, Benchmark, BenchmarkCase, DiskWriteMode, EventValueSource, IndexOnRestart, JetStreamSyncMode,
    KafkaFlushPolicy, KafkaTuning, MAX_IN_FLIGHT_EVENTS, Metric, PerformanceTarget, Preload, PublishLoad,
    SecurityMode, SystemUnderTest, TargetBound, Topology, VALUE_BYTES, WanLink, Workload,
};

/// The names of the cases that measure the disk's overwrite and append rates.
pub const DISK_OVERWRITE_CASE_NAME: &str = "disk";
pub const DISK_APPEND_CASE_NAME: &str = "disk-fresh";

const MERIDIAN: SystemUnderTest = Meridian(SecurityMode::Off);
const MERIDIAN_SECURE: SystemUnderTest = Meridian(SecurityMode::On);
const JETSTREAM: SystemUnderTest = JetStream(JetStreamSyncMode::Periodic);
const JETSTREAM_FSYNC: SystemUnderTest = JetStream(JetStreamSyncMode::Always);
const KAFKA: SystemUnderTest = Kafka(KafkaFlushPolicy::Default, KafkaTuning::Throughput);
const KAFKA_FSYNC: SystemUnderTest = Kafka(KafkaFlushPolicy::EachMessage, KafkaTuning::Throughput);
const KAFKA_LZ4: SystemUnderTest = Kafka(KafkaFlushPolicy::Default, KafkaTuning::Compression);
const KAFKA_TUNED_FOR_LATENCY: SystemUnderTest = Kafka(KafkaFlushPolicy::Default, KafkaTuning::Latency);

pub const BATCHED_LOAD: PublishLoad = PublishLoad {
    value_source: EventValueSource::RandomWithoutHeader,
    ..PublishLoad::at_full_speed(BatchMode::Batched, None)
};
pub const UNBATCHED_LOAD: PublishLoad = PublishLoad {
    batching: BatchMode::OneEventPerMessage,
    max_in_flight: Some(MAX_IN_FLIGHT_EVENTS),
    ..BATCHED_LOAD
};
/// The default limit of NATS clients. With 1 KiB events, it is close to what Meridian's client has in flight.
pub const NATS_MAX_IN_FLIGHT: usize = 4_000;
const BYTES_PER_GIB: u64 = 1 << 30;
const BACKLOG_EVENTS: u64 = 1_000_000;
/// The offered rates of the latency curve, in events per second.
const LATENCY_CURVE_RATES: [u64; 5] = [10_000, 50_000, 100_000, 200_000, 400_000];

/// Returns all benchmarks, in the order in which they are measured.
pub fn all_benchmarks() -> Vec<Benchmark> {
    [
        kafka_comparisons(),
        standard_benchmarks_without_kafka(),
        full_run_benchmarks(),
        wan_benchmarks(),
        scalability_benchmarks(),
        steady_state_benchmarks(),
    ]
    .concat()
}

fn named_case(name: &str, system: SystemUnderTest, topology: Topology, workload: Workload) -> BenchmarkCase {
    BenchmarkCase { name: name.to_owned(), system, topology, workload }
}

/// Returns one case per system with the same workload, named after the system.
fn cases_for_systems(
    systems: &[SystemUnderTest],
    topology: Topology,
    workload: Workload,
) -> Vec<BenchmarkCase> {
    systems.iter().map(|system| named_case(system.name(), *system, topology, workload)).collect()
}

fn publish_cases(systems: &[SystemUnderTest], topology: Topology, load: PublishLoad) -> Vec<BenchmarkCase> {
    cases_for_systems(systems, topology, Workload::Publish(load))
}

/// Returns cases that use JetStream's batched ingest, which NATS clients do not use by default.
fn batched_ingest_cases(
    systems: &[SystemUnderTest],
    topology: Topology,
    load: PublishLoad,
    in_flight: usize,
) -> Vec<BenchmarkCase> {
    let mut cases = publish_cases(systems, topology, PublishLoad { max_in_flight: Some(in_flight), ..load });
    cases.iter_mut().for_each(|case| case.name += "-batched");
    cases
}

fn cases_for_disk_workload(name: &str, workload: Workload) -> Vec<BenchmarkCase> {
    vec![named_case(name, MERIDIAN, SingleNode, workload)]
}

fn disk_baseline_cases() -> Vec<BenchmarkCase> {
    let limit = |name, space| cases_for_disk_workload(name, Workload::WriteFile(1 << 20, space));
    [
        limit(DISK_OVERWRITE_CASE_NAME, DiskWriteMode::Overwrite),
        limit(DISK_APPEND_CASE_NAME, DiskWriteMode::Append),
    ]
    .concat()
}

/// Returns a comparison of the case `meridian` with `baseline`.
fn meridian_vs_baseline_target(
    baseline: &'static str,
    metric: Metric,
    bound: Option<TargetBound>,
) -> PerformanceTarget {
    PerformanceTarget { metric, evaluated_case: MERIDIAN.name(), baseline_case: Some(baseline), bound }
}

fn target_between_cases(
    evaluated_case: &'static str,
    baseline: &'static str,
    metric: Metric,
    bound: TargetBound,
) -> PerformanceTarget {
    PerformanceTarget { evaluated_case, ..meridian_vs_baseline_target(baseline, metric, Some(bound)) }
}

/// Returns a benchmark that only `make bench-full` runs.
fn full_run_only_benchmark(
    name: &'static str,
    title: &'static str,
    cases: Vec<BenchmarkCase>,
    targets: Vec<PerformanceTarget>,
) -> Benchmark {
    Benchmark { name, title, cases, targets, time_budget: None }
}

fn mirror_benchmark(jetstream_systems: &[SystemUnderTest], kafka_systems: &[SystemUnderTest]) -> Benchmark {
    Benchmark {
        name: "mirror-batched",
        title: "Batched 1 KiB events with a live mirror",
        cases: [
            publish_cases(&[MERIDIAN, MERIDIAN_SECURE], TwoRegions, BATCHED_LOAD),
            publish_cases(&[JETSTREAM], TwoRegions, UNBATCHED_LOAD),
            batched_ingest_cases(jetstream_systems, TwoRegions, BATCHED_LOAD, MAX_IN_FLIGHT_EVENTS),
            publish_cases(kafka_systems, TwoRegions, BATCHED_LOAD),
            disk_baseline_cases(),
        ]
        .concat(),
        targets: vec![
            meridian_vs_baseline_target(KAFKA.name(), EventRate, Some(AtLeast(3.5))),
            meridian_vs_baseline_target(DISK_OVERWRITE_CASE_NAME, StoredByteRate, None),
            meridian_vs_baseline_target(JETSTREAM.name(), EventRate, Some(AtLeast(7.0))),
            meridian_vs_baseline_target("jetstream-lazy-batched", EventRate, None),
            target_between_cases(MERIDIAN_SECURE.name(), MERIDIAN.name(), EventRate, AtLeast(0.95)),
        ],
        time_budget: Some(Duration::from_secs(240)),
    }
}

fn three_node_benchmark() -> Benchmark {
    Benchmark {
        name: "three-nodes",
        title: "Three nodes in one region",
        cases: [
            publish_cases(&[MERIDIAN], ThreeNodes, BATCHED_LOAD),
            batched_ingest_cases(&[JETSTREAM, JETSTREAM_FSYNC], ThreeNodes, BATCHED_LOAD, NATS_MAX_IN_FLIGHT),
            publish_cases(&[KAFKA, KAFKA_FSYNC], ThreeNodes, BATCHED_LOAD),
        ]
        .concat(),
        targets: [KAFKA.name(), KAFKA_FSYNC.name(), "jetstream-lazy-batched", "jetstream-always-batched"]
            .map(|baseline| {
                meridian_vs_baseline_target(
                    baseline,
                    EventRate,
                    (baseline == KAFKA.name()).then_some(AtLeast(2.5)),
                )
            })
            .to_vec(),
        time_budget: Some(Duration::from_secs(190)),
    }
}

fn megabyte_benchmark() -> Benchmark {
    let megabyte_batches = PublishLoad { batching: BatchMode::TargetBatchBytes(1_000_000), ..BATCHED_LOAD };
    Benchmark {
        name: "alone-megabyte",
        title: "1 MB batches on one node",
        cases: [publish_cases(&[MERIDIAN], SingleNode, megabyte_batches), disk_baseline_cases()].concat(),
        targets: vec![
            meridian_vs_baseline_target(DISK_OVERWRITE_CASE_NAME, StoredByteRate, Some(AtLeast(0.8))),
            meridian_vs_baseline_target(DISK_APPEND_CASE_NAME, StoredByteRate, None),
        ],
        time_budget: Some(Duration::from_secs(45)),
    }
}

/// The benchmarks of `make bench` that need Kafka. They are ordered so that the first three share one Kafka warm-up.
fn kafka_comparisons() -> Vec<Benchmark> {
    let flights = PublishLoad {
        value_source: EventValueSource::FlightDataset,
        value_bytes: flights::AVERAGE_FLIGHT_EVENT_BYTES,
        ..BATCHED_LOAD
    };
    vec![
        mirror_benchmark(&[JETSTREAM], &[KAFKA]),
        Benchmark {
            name: "flights",
            title: "Compressible real events with a live mirror",
            cases: [
                publish_cases(&[MERIDIAN], TwoRegions, flights),
                batched_ingest_cases(&[JETSTREAM], TwoRegions, flights, NATS_MAX_IN_FLIGHT),
                publish_cases(&[KAFKA_LZ4], TwoRegions, flights),
            ]
            .concat(),
            targets: vec![
                meridian_vs_baseline_target(KAFKA_LZ4.name(), EventRate, None),
                meridian_vs_baseline_target("jetstream-lazy-batched", EventRate, None),
            ],
            time_budget: Some(Duration::from_secs(65)),
        },
        Benchmark {
            name: "kafka-clients",
            title: "Kafka clients",
            cases: cases_for_systems(&[MERIDIAN, KAFKA], SingleNode, Workload::KafkaProduceThenConsume),
            targets: vec![
                meridian_vs_baseline_target(KAFKA.name(), EventRate, Some(AtLeast(1.25))),
                meridian_vs_baseline_target(KAFKA.name(), ConsumeRate, Some(AtLeast(1.1))),
            ],
            time_budget: Some(Duration::from_secs(70)),
        },
        three_node_benchmark(),
    ]
}

/// The benchmarks of `make bench` that do not need Kafka.
fn standard_benchmarks_without_kafka() -> Vec<Benchmark> {
    let paced = Workload::Publish(PublishLoad { reader_count: 0, ..PublishLoad::at_fixed_rate(5_000) });
    vec![
        Benchmark {
            name: "mirror-single",
            title: "One event per message with a live mirror",
            cases: publish_cases(&[MERIDIAN, JETSTREAM], TwoRegions, UNBATCHED_LOAD),
            targets: vec![meridian_vs_baseline_target(JETSTREAM.name(), EventRate, Some(AtLeast(2.5)))],
            time_budget: Some(Duration::from_secs(45)),
        },
        megabyte_benchmark(),
        Benchmark {
            name: "lag-5000",
            title: "Latency at 5,000 events per second",
            cases: [
                publish_cases(&[MERIDIAN, JETSTREAM], TwoRegions, PublishLoad::at_fixed_rate(5_000)),
                cases_for_disk_workload("disk-4k", Workload::WriteFile(4 << 10, DiskWriteMode::Overwrite)),
            ]
            .concat(),
            targets: vec![meridian_vs_baseline_target(JETSTREAM.name(), AckLatencyP99, Some(AtMost(2.0)))],
            time_budget: Some(Duration::from_secs(45)),
        },
        Benchmark {
            name: "iops-3000",
            title: "5,000 events per second on a disk limited to 3,000 IOPS",
            cases: vec![
                named_case("meridian", MERIDIAN, SingleNodeOnFuseDisk(Some(3_000)), paced),
                named_case("meridian-unlimited", MERIDIAN, SingleNodeOnFuseDisk(None), paced),
            ],
            targets: vec![meridian_vs_baseline_target("meridian-unlimited", AckLatencyP99, None)],
            time_budget: Some(Duration::from_secs(40)),
        },
        Benchmark {
            name: "index-rebuild",
            title: "Start-up without an index",
            cases: [
                cases_for_systems(
                    &[MERIDIAN],
                    SingleNode,
                    Workload::RecoverAfterKill(4 * BYTES_PER_GIB, IndexOnRestart::Deleted),
                ),
                cases_for_disk_workload("disk-read", Workload::ReadFile(2 * BYTES_PER_GIB)),
            ]
            .concat(),
            targets: vec![meridian_vs_baseline_target("disk-read", ValueByteRate, Some(AtLeast(0.5)))],
            time_budget: Some(Duration::from_secs(50)),
        },
    ]
}

fn full_run_benchmarks() -> Vec<Benchmark> {
    let lag = |name, title, rate, bound| {
        // Kafka cannot sustain these rates with one event per request, so its client batches, without lingering.
        let kafka_load = PublishLoad { batching: BatchMode::Batched, ..PublishLoad::at_fixed_rate(rate) };
        let cases = [
            publish_cases(&[MERIDIAN, JETSTREAM], TwoRegions, PublishLoad::at_fixed_rate(rate)),
            publish_cases(&[KAFKA_TUNED_FOR_LATENCY], TwoRegions, kafka_load),
        ];
        full_run_only_benchmark(
            name,
            title,
            cases.concat(),
            vec![meridian_vs_baseline_target(JETSTREAM.name(), DeliveryLatencyP99, bound)],
        )
    };
    let size = |name, title, value_bytes, in_flight| {
        let load = PublishLoad { value_bytes, max_in_flight: Some(in_flight), ..UNBATCHED_LOAD };
        full_run_only_benchmark(name, title, publish_cases(&[MERIDIAN, JETSTREAM], TwoRegions, load), vec![])
    };
    let one_at_a_time = PublishLoad { max_in_flight: Some(1), ..UNBATCHED_LOAD };
    vec![
        full_run_only_benchmark(
            "alone-single",
            "One event per message on one node",
            publish_cases(
                &[MERIDIAN, MERIDIAN_SECURE, JETSTREAM, JETSTREAM_FSYNC],
                SingleNode,
                UNBATCHED_LOAD,
            ),
            vec![
                meridian_vs_baseline_target(JETSTREAM.name(), EventRate, Some(AtLeast(1.5))),
                target_between_cases(MERIDIAN_SECURE.name(), MERIDIAN.name(), EventRate, AtLeast(0.9)),
            ],
        ),
        full_run_only_benchmark(
            "alone-sync",
            "One event in flight at a time",
            publish_cases(&[MERIDIAN, JETSTREAM, JETSTREAM_FSYNC], SingleNode, one_at_a_time),
            vec![meridian_vs_baseline_target(JETSTREAM_FSYNC.name(), AckLatencyP50, Some(AtMost(0.8)))],
        ),
        full_run_only_benchmark(
            "alone-call",
            "Unary calls, 64 in flight",
            publish_cases(
                &[MERIDIAN],
                SingleNode,
                PublishLoad::at_full_speed(BatchMode::UnaryCall, Some(64)),
            ),
            vec![],
        ),
        lag("lag-1000", "Latency at 1,000 events per second", 1_000, None),
        lag("lag-20000", "Latency at 20,000 events per second", 20_000, Some(AtMost(0.5))),
        lag("lag-50000", "Latency at 50,000 events per second", 50_000, Some(AtMost(0.5))),
        full_run_only_benchmark(
            "catch-up",
            "Mirroring a backlog of 1,000,000 events",
            [
                cases_for_systems(
                    &[MERIDIAN, JETSTREAM, KAFKA],
                    TwoRegions,
                    Workload::MirrorBacklog(BACKLOG_EVENTS),
                ),
                // Catching up reads and writes each byte on the same disk, so it cannot be faster than copying a file.
                cases_for_disk_workload("disk-copy", Workload::CopyFile(BACKLOG_EVENTS * VALUE_BYTES as u64)),
            ]
            .concat(),
            vec![
                meridian_vs_baseline_target(JETSTREAM.name(), EventRate, Some(AtLeast(4.0))),
                meridian_vs_baseline_target("disk-copy", EventRate, None),
            ],
        ),
        size("size-100", "100 B events with a live mirror", 100, MAX_IN_FLIGHT_EVENTS),
        size("size-10k", "10 KiB events with a live mirror", 10 << 10, MAX_IN_FLIGHT_EVENTS),
        size("size-64k", "64 KiB events with a live mirror", 64 << 10, 256),
        // Leave room for the key and headers within 1 MiB, the maximum event size and JetStream's default limit.
        size("size-1m", "1 MiB events with a live mirror", (1 << 20) - 4096, 16),
        full_run_only_benchmark(
            "recovery",
            "Start-up after SIGKILL with 10 GiB stored",
            [
                cases_for_systems(
                    &[MERIDIAN],
                    SingleNode,
                    Workload::RecoverAfterKill(10 * BYTES_PER_GIB, IndexOnRestart::Kept),
                ),
                cases_for_disk_workload("disk-read", Workload::ReadFile(10 * BYTES_PER_GIB)),
            ]
            .concat(),
            // Recovery should read far less than the whole volume: only the end, which the persisted index does not
            // cover.
            vec![
                meridian_vs_baseline_target("disk-read", ElapsedSecs, Some(AtMost(1.5))),
                meridian_vs_baseline_target("disk-read", DiskBytesRead, Some(AtMost(0.25))),
            ],
        ),
    ]
}

fn wan_benchmarks() -> Vec<Benchmark> {
    let wan = |round_trip_ms, loss_ppm| Topology::TwoRegionsOverWan(WanLink { round_trip_ms, loss_ppm });
    let paced = |link| publish_cases(&[MERIDIAN, JETSTREAM], link, PublishLoad::at_fixed_rate(5_000));
    let full_speed = |name, link| {
        named_case(
            name,
            MERIDIAN,
            link,
            Workload::Publish(PublishLoad {
                reader_count: 1,
                value_source: EventValueSource::RandomWithHeader,
                ..BATCHED_LOAD
            }),
        )
    };
    vec![
        full_run_only_benchmark(
            "wan-80-lag",
            "5,000 events per second over an 80 ms round trip",
            paced(wan(80, 0)),
            vec![PerformanceTarget {
                baseline_case: None,
                ..meridian_vs_baseline_target("", DeliveryLatencyAboveNetworkDelay, Some(AtMost(1.5)))
            }],
        ),
        full_run_only_benchmark(
            "wan-150-lag",
            "5,000 events per second over a 150 ms round trip with 0.1 % loss",
            paced(wan(150, 1_000)),
            vec![],
        ),
        full_run_only_benchmark(
            "wan-throughput",
            "Batched events over a simulated WAN",
            vec![
                full_speed("no delay", wan(0, 0)),
                full_speed("80 ms", wan(80, 0)),
                full_speed("150 ms, 0.1 % lost", wan(150, 1_000)),
            ],
            vec![
                target_between_cases("80 ms", "no delay", EventRate, AtLeast(0.9)),
                target_between_cases("150 ms, 0.1 % lost", "no delay", EventRate, AtLeast(0.7)),
            ],
        ),
    ]
}

fn scalability_benchmarks() -> Vec<Benchmark> {
    let case = |name, reader_count, preload| {
        let load = PublishLoad { reader_count, preload, ..PublishLoad::at_fixed_rate(5_000) };
        named_case(name, MERIDIAN, SingleNode, Workload::Publish(load))
    };
    vec![
        full_run_only_benchmark(
            "growth-streams",
            "5,000 events per second with many idle streams",
            vec![
                case("10 streams", 0, Preload::IdleStreams(9)),
                case("100,000 streams", 0, Preload::IdleStreams(99_999)),
            ],
            vec![target_between_cases("100,000 streams", "10 streams", AckLatencyP99, AtMost(1.2))],
        ),
        full_run_only_benchmark(
            "growth-consumers",
            "5,000 events per second with many consumers",
            vec![
                case("1 consumer", 1, Preload::Nothing),
                case("10 consumers", 10, Preload::Nothing),
                case("100 consumers", 100, Preload::Nothing),
            ],
            vec![target_between_cases("100 consumers", "1 consumer", AckLatencyP99, AtMost(5.0))],
        ),
        full_run_only_benchmark(
            "growth-volume",
            "5,000 events per second on a large volume",
            vec![
                case("empty volume", 0, Preload::Nothing),
                case("10 GiB", 0, Preload::BytesInOtherStream(10 * BYTES_PER_GIB)),
            ],
            vec![target_between_cases("10 GiB", "empty volume", AckLatencyP99, AtMost(1.2))],
        ),
    ]
}

/// Returns `benchmark` under a new name, with each of its loads measured in a steady state.
fn in_steady_state(name: &'static str, title: &'static str, mut benchmark: Benchmark) -> Benchmark {
    for case in &mut benchmark.cases {
        if let Workload::Publish(load) = &mut case.workload {
            load.is_steady_state = true;
        }
    }
    Benchmark { name, title, time_budget: None, ..benchmark }
}

/// The benchmarks that `--steady` adds.
fn steady_state_benchmarks() -> Vec<Benchmark> {
    let mut mirror = mirror_benchmark(&[JETSTREAM, JETSTREAM_FSYNC], &[KAFKA, KAFKA_FSYNC]);
    for baseline in [KAFKA_FSYNC.name(), "jetstream-always-batched"] {
        mirror.targets.push(meridian_vs_baseline_target(baseline, EventRate, None));
    }
    vec![
        in_steady_state("steady-mirror", "Steady state: batched 1 KiB events with a live mirror", mirror),
        in_steady_state(
            "steady-three-nodes",
            "Steady state: three nodes in one region",
            three_node_benchmark(),
        ),
        in_steady_state("steady-megabyte", "Steady state: 1 MB batches on one node", megabyte_benchmark()),
        latency_curve_benchmark(),
    ]
}

fn latency_curve_benchmark() -> Benchmark {
    let kafka_fsync = Kafka(KafkaFlushPolicy::EachMessage, KafkaTuning::Latency);
    let mut cases = Vec::new();
    for rate in LATENCY_CURVE_RATES {
        for system in [MERIDIAN_SECURE, JETSTREAM, JETSTREAM_FSYNC, KAFKA_TUNED_FOR_LATENCY, kafka_fsync] {
            let load = PublishLoad {
                batching: BatchMode::Batched,
                // JetStream's client has no limit of its own, and an overloaded server rejects messages.
                max_in_flight: matches!(system, JetStream(_)).then_some(NATS_MAX_IN_FLIGHT),
                is_steady_state: true,
                ..PublishLoad::at_fixed_rate(rate)
            };
            let name = format!("{}-{rate}", system.name());
            cases.push(named_case(&name, system, ThreeNodesWithTls, Workload::Publish(load)));
        }
    }
    Benchmark {
        name: "latency-curve",
        title: "Steady state: end-to-end latency by throughput, on three nodes with TLS",
        cases,
        targets: Vec::new(),
        time_budget: None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_and_targets_refer_to_cases() {
        let benchmarks = all_benchmarks();
        let names: BTreeSet<_> = benchmarks.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), benchmarks.len());
        for row in &benchmarks {
            let cases: BTreeSet<_> = row.cases.iter().map(|case| case.name.as_str()).collect();
            let labels: BTreeSet<_> = row.cases.iter().map(BenchmarkCase::label).collect();
            assert_eq!((cases.len(), labels.len()), (row.cases.len(), row.cases.len()), "{}", row.name);
            for target in &row.targets {
                assert!(cases.contains(target.evaluated_case), "{}: {}", row.name, target.evaluated_case);
                assert!(target.baseline_case.is_none_or(|theirs| cases.contains(theirs)), "{}", row.name);
            }
        }
    }

    #[test]
    fn secure_case_uses_same_load_as_plain() {
        let benchmarks = all_benchmarks();
        for name in ["mirror-batched", "alone-single"] {
            let row = benchmarks.iter().find(|row| row.name == name).expect(name);
            let find_case = |system| row.cases.iter().find(|case| case.system == system).expect(name);
            let (plain, secure) = (find_case(MERIDIAN), find_case(MERIDIAN_SECURE));
            assert_eq!((plain.topology, plain.workload), (secure.topology, secure.workload), "{name}");
            let pair = (MERIDIAN_SECURE.name(), Some(MERIDIAN.name()));
            assert!(
                row.targets.iter().any(|target| (target.evaluated_case, target.baseline_case) == pair),
                "{name}"
            );
        }
    }

    #[test]
    fn steady_state_comparisons_have_peers_with_and_without_sync() {
        for row in steady_state_benchmarks().iter().filter(|row| row.name != "steady-megabyte") {
            assert!(
                row.cases.iter().all(|case| case.is_steady_state() || case.is_disk_baseline()),
                "{}",
                row.name
            );
            for peer in ["JetStream", "JetStream, fsync", "Kafka", "Kafka, fsync"] {
                assert!(row.cases.iter().any(|case| case.system.label() == peer), "{}: {peer}", row.name);
            }
        }
    }

    #[test]
    fn time_budgets_leave_a_margin_within_15_minutes() {
        let total: Duration = all_benchmarks().iter().filter_map(|row| row.time_budget).sum();
        assert!(total <= Duration::from_secs(13 * 60 + 30), "{total:?}");
    }
}
