//! Defines every benchmark (one row of the results table) and its performance targets.

use crate::plan::Metric::{
    AckP50, AckP99, ByteRate, CpuPerEvent, DiskBytesRead, EventRate, LagAboveNetworkDelay, LagP50, LagP99,
    PeakMemory, RatePerCpu, Seconds,
};
use crate::plan::SystemUnderTest::{JetStream, Kafka};
use crate::plan::TargetBound::{AtLeast, AtMost, MaxAboveBaseline};
use crate::plan::{
    BatchMode, Benchmark, Case, FlushPolicy, JetStreamSyncMode, MAX_IN_FLIGHT_EVENTS, Metric, Preload,
    PublishLoad, SecurityMode, SystemUnderTest, Target, TargetBound, Topology, Tuning, VALUE_BYTES, WanLink,
    Workload,
};
use crate::text::format_count;

const MERIDIAN_INSECURE: SystemUnderTest = SystemUnderTest::Meridian(SecurityMode::Off);
const MERIDIAN_SECURE: SystemUnderTest = SystemUnderTest::Meridian(SecurityMode::On);
const JETSTREAM_LAZY_SYNC: SystemUnderTest = JetStream(JetStreamSyncMode::Lazy);
const JETSTREAM_SYNC_ALWAYS: SystemUnderTest = JetStream(JetStreamSyncMode::Always);
const KAFKA_TUNED_FOR_THROUGHPUT: SystemUnderTest = Kafka(FlushPolicy::Default, Tuning::Throughput);
const KAFKA_LATENCY: SystemUnderTest = Kafka(FlushPolicy::Default, Tuning::Latency);
const KAFKA_THROUGHPUT_FSYNC_EACH: SystemUnderTest = Kafka(FlushPolicy::EachMessage, Tuning::Throughput);
const KAFKA_LATENCY_FLUSH: SystemUnderTest = Kafka(FlushPolicy::EachMessage, Tuning::Latency);

const GIB: u64 = 1 << 30;
const BACKLOG_EVENTS: u64 = 1_000_000;
const MEGABYTE: usize = 1_000_000;

/// The names of the benchmarks in which Meridian is also measured with TLS and an API key.
const SECURE_BENCHMARK_NAMES: [&str; 3] = ["mirror-batched", "alone-single", "lag-5000"];

/// Returns all benchmarks, in the order in which they are measured.
pub fn all_benchmarks() -> Vec<Benchmark> {
    let mut benchmarks = mirror_benchmarks();
    benchmarks.extend(single_region_benchmarks());
    benchmarks.extend(lag_benchmarks());
    benchmarks.extend(catch_up_benchmarks());
    benchmarks.extend(event_size_benchmarks());
    benchmarks.extend(wan_benchmarks());
    benchmarks.push(wan_lag_benchmark());
    benchmarks.extend(growth_benchmarks());
    benchmarks.push(recovery_benchmark());
    benchmarks.iter_mut().filter(|row| SECURE_BENCHMARK_NAMES.contains(&row.name)).for_each(add_secure_case);
    benchmarks
}

/// Inserts a copy of the benchmark's plaintext Meridian case that uses TLS and an API key. Also adds targets that limit
/// the overhead relative to the plaintext case.
fn add_secure_case(row: &mut Benchmark) {
    let Some(plain) = row.cases.iter().position(|case| case.system == MERIDIAN_INSECURE) else { return };
    let (name, topology, workload) =
        (MERIDIAN_SECURE.name(), row.cases[plain].topology, row.cases[plain].workload);
    row.cases.insert(plain + 1, build_case(name, MERIDIAN_SECURE, topology, workload));
    let overhead_target =
        |metric, bound| target(metric, MERIDIAN_SECURE.name(), MERIDIAN_INSECURE.name(), bound);
    let is_paced = matches!(workload, Workload::Publish(load) if load.target_rate.is_some());
    row.targets.extend(match is_paced {
        // The rate is fixed, so compare latency.
        true => vec![
            overhead_target(AckP50, MaxAboveBaseline(0.2)),
            overhead_target(LagP50, MaxAboveBaseline(0.2)),
        ],
        // At full speed, latency is mostly queueing time, which depends on the event rate. Compare the event rate
        // instead of the latency.
        false => vec![overhead_target(EventRate, AtLeast(0.9))],
    });
}

fn build_case(name: &str, system: SystemUnderTest, topology: Topology, workload: Workload) -> Case {
    Case { name: name.to_owned(), system, topology, workload }
}

/// Returns one case per system with the same workload, named after the system.
fn cases_for(systems: &[SystemUnderTest], topology: Topology, workload: Workload) -> Vec<Case> {
    systems.iter().map(|system| build_case(system.name(), *system, topology, workload)).collect()
}

const fn target(
    metric: Metric,
    evaluated_case: &'static str,
    theirs: &'static str,
    bound: TargetBound,
) -> Target {
    Target { metric, evaluated_case, baseline_case: Some(theirs), bound }
}

const fn meridian_comparison_target(metric: Metric, theirs: &'static str, bound: TargetBound) -> Target {
    target(metric, "meridian", theirs, bound)
}

fn mirror_benchmarks() -> Vec<Benchmark> {
    let batched_workload = Workload::Publish(PublishLoad::at_full_speed(BatchMode::Batched, None));
    let unbatched_workload =
        Workload::Publish(PublishLoad::at_full_speed(BatchMode::Single, Some(MAX_IN_FLIGHT_EVENTS)));
    let batches_of_64k =
        Workload::Publish(PublishLoad::at_full_speed(BatchMode::SizedBatches(64 << 10), None));
    let mut batched_cases = cases_for(&[MERIDIAN_INSECURE], Topology::TwoRegions, batched_workload);
    // JetStream clients do not batch by default, so measure JetStream twice: with individual messages, and with
    // batches.
    batched_cases.extend(cases_for(&[JETSTREAM_LAZY_SYNC], Topology::TwoRegions, unbatched_workload));
    let batched_ingest =
        Workload::Publish(PublishLoad::at_full_speed(BatchMode::Batched, Some(MAX_IN_FLIGHT_EVENTS)));
    batched_cases.push(build_case(
        "jetstream-lazy-batched",
        JETSTREAM_LAZY_SYNC,
        Topology::TwoRegions,
        batched_ingest,
    ));
    batched_cases.extend(cases_for(&[KAFKA_TUNED_FOR_THROUGHPUT], Topology::TwoRegions, batched_workload));
    let systems = [
        MERIDIAN_INSECURE,
        KAFKA_TUNED_FOR_THROUGHPUT,
        KAFKA_LATENCY,
        KAFKA_THROUGHPUT_FSYNC_EACH,
        KAFKA_LATENCY_FLUSH,
    ];
    vec![
        Benchmark {
            name: "mirror-batched",
            title: "Publish 1 KiB events, batched by each client at its defaults, with a live mirror",
            cases: batched_cases,
            targets: vec![
                meridian_comparison_target(EventRate, "jetstream-lazy", AtLeast(6.0)),
                meridian_comparison_target(EventRate, "jetstream-lazy-batched", AtLeast(6.0)),
                meridian_comparison_target(CpuPerEvent, "jetstream-lazy", AtMost(0.25)),
                meridian_comparison_target(EventRate, "kafka-throughput", AtLeast(5.0)),
                meridian_comparison_target(RatePerCpu, "kafka-throughput", AtLeast(5.0)),
                meridian_comparison_target(PeakMemory, "jetstream-lazy", AtMost(0.5)),
            ],
            in_short_run: true,
        },
        Benchmark {
            name: "mirror-64k",
            title: "Publish 1 KiB events, about 64 KiB a batch (Kafka: its client's batch.size), with a live mirror",
            cases: vec![
                build_case("meridian", MERIDIAN_INSECURE, Topology::TwoRegions, batches_of_64k),
                build_case(
                    "jetstream-lazy-batched",
                    JETSTREAM_LAZY_SYNC,
                    Topology::TwoRegions,
                    batched_ingest,
                ),
                build_case("kafka-64k", KAFKA_TUNED_FOR_THROUGHPUT, Topology::TwoRegions, batches_of_64k),
            ],
            targets: vec![],
            in_short_run: false,
        },
        Benchmark {
            name: "mirror-kafka",
            title: "The same with Kafka in each of its settings",
            cases: cases_for(&systems, Topology::TwoRegions, batched_workload),
            targets: vec![
                meridian_comparison_target(EventRate, "kafka-throughput", AtLeast(5.0)),
                meridian_comparison_target(EventRate, "kafka-latency", AtLeast(5.0)),
                meridian_comparison_target(RatePerCpu, "kafka-throughput", AtLeast(5.0)),
                meridian_comparison_target(RatePerCpu, "kafka-latency", AtLeast(5.0)),
            ],
            in_short_run: false,
        },
        Benchmark {
            name: "mirror-single",
            title: "Publish 1 KiB events, one a message, 1,024 under way, with a live mirror",
            cases: cases_for(
                &[MERIDIAN_INSECURE, JETSTREAM_LAZY_SYNC, JETSTREAM_SYNC_ALWAYS],
                Topology::TwoRegions,
                unbatched_workload,
            ),
            targets: vec![
                meridian_comparison_target(EventRate, "jetstream-lazy", AtLeast(2.0)),
                meridian_comparison_target(EventRate, "jetstream-always", AtLeast(60.0)),
                meridian_comparison_target(PeakMemory, "jetstream-lazy", AtMost(0.5)),
            ],
            in_short_run: true,
        },
    ]
}

fn single_region_benchmarks() -> Vec<Benchmark> {
    let make_single_event_workload =
        |window| Workload::Publish(PublishLoad::at_full_speed(BatchMode::Single, Some(window)));
    let megabyte_batch_load = PublishLoad::at_full_speed(BatchMode::SizedBatches(MEGABYTE), None);
    vec![
        Benchmark {
            name: "alone-single",
            title: "Publish 1 KiB events, one a message, 1,024 under way, no mirror",
            cases: cases_for(
                &[MERIDIAN_INSECURE, JETSTREAM_LAZY_SYNC, JETSTREAM_SYNC_ALWAYS],
                Topology::SingleNode,
                make_single_event_workload(MAX_IN_FLIGHT_EVENTS),
            ),
            targets: vec![
                meridian_comparison_target(EventRate, "jetstream-always", AtLeast(60.0)),
                meridian_comparison_target(EventRate, "jetstream-lazy", AtLeast(1.5)),
            ],
            in_short_run: false,
        },
        Benchmark {
            name: "alone-megabyte",
            title: "Publish 1 KiB events, about 1 MB a batch, no mirror",
            cases: vec![
                build_case(
                    "meridian",
                    MERIDIAN_INSECURE,
                    Topology::SingleNode,
                    Workload::Publish(megabyte_batch_load),
                ),
                build_case("disk", MERIDIAN_INSECURE, Topology::SingleNode, Workload::Append(1 << 20)),
            ],
            targets: vec![meridian_comparison_target(ByteRate, "disk", AtLeast(0.6))],
            in_short_run: false,
        },
        Benchmark {
            name: "alone-sync",
            title: "Publish 1 KiB events one after the other, each acknowledged before the next",
            cases: cases_for(
                &[MERIDIAN_INSECURE, JETSTREAM_SYNC_ALWAYS, JETSTREAM_LAZY_SYNC],
                Topology::SingleNode,
                make_single_event_workload(1),
            ),
            targets: vec![meridian_comparison_target(AckP50, "jetstream-always", AtMost(0.8))],
            in_short_run: true,
        },
        Benchmark {
            name: "alone-call",
            title: "Publish 1 KiB events by the unary call, 64 under way, no mirror",
            cases: cases_for(
                &[MERIDIAN_INSECURE],
                Topology::SingleNode,
                Workload::Publish(PublishLoad::at_full_speed(BatchMode::UnaryCall, Some(64))),
            ),
            targets: vec![],
            in_short_run: false,
        },
        Benchmark {
            name: "three-nodes",
            title: "A region of three nodes beside one: SDK batches, no mirror",
            cases: vec![
                build_case(
                    "three nodes",
                    MERIDIAN_INSECURE,
                    Topology::ThreeNodes,
                    Workload::Publish(PublishLoad::at_full_speed(BatchMode::Batched, None)),
                ),
                build_case(
                    "one node",
                    MERIDIAN_INSECURE,
                    Topology::SingleNode,
                    Workload::Publish(PublishLoad::at_full_speed(BatchMode::Batched, None)),
                ),
            ],
            targets: vec![target(EventRate, "three nodes", "one node", AtLeast(0.0))],
            in_short_run: false,
        },
    ]
}

/// Returns the case that publishes to Kafka at a fixed `rate`. Kafka cannot sustain the benchmarks' rates with one
/// event per request, so its client batches events, but with no linger delay.
fn paced_kafka_case(topology: Topology, rate: u64) -> Case {
    let load = PublishLoad { batching: BatchMode::Batched, ..PublishLoad::paced(rate) };
    build_case(KAFKA_LATENCY.name(), KAFKA_LATENCY, topology, Workload::Publish(load))
}

fn lag_benchmarks() -> Vec<Benchmark> {
    let build_benchmark = |name, title, rate, in_short_run, targets| {
        let mut cases = cases_for(
            &[MERIDIAN_INSECURE, JETSTREAM_LAZY_SYNC],
            Topology::TwoRegions,
            Workload::Publish(PublishLoad::paced(rate)),
        );
        cases.push(paced_kafka_case(Topology::TwoRegions, rate));
        Benchmark { name, title, cases, targets, in_short_run }
    };
    let high_rate_targets = || {
        vec![
            meridian_comparison_target(LagP99, "jetstream-lazy", AtMost(0.5)),
            meridian_comparison_target(PeakMemory, "jetstream-lazy", AtMost(0.5)),
        ]
    };
    vec![
        build_benchmark(
            "lag-1000",
            "1,000 events a second, one a message, read in the other region",
            1_000,
            false,
            vec![],
        ),
        build_benchmark(
            "lag-5000",
            "5,000 events a second, one a message, read in the other region",
            5_000,
            true,
            vec![
                meridian_comparison_target(AckP50, "jetstream-lazy", AtMost(1.7)),
                meridian_comparison_target(AckP99, "jetstream-lazy", AtMost(1.0)),
                meridian_comparison_target(LagP50, "jetstream-lazy", AtMost(1.5)),
                meridian_comparison_target(LagP99, "jetstream-lazy", AtMost(0.8)),
                meridian_comparison_target(LagP50, "kafka-latency", AtMost(0.1)),
                meridian_comparison_target(PeakMemory, "jetstream-lazy", AtMost(0.5)),
            ],
        ),
        build_benchmark(
            "lag-20000",
            "20,000 events a second, one a message, read in the other region",
            20_000,
            false,
            high_rate_targets(),
        ),
        build_benchmark(
            "lag-50000",
            "50,000 events a second, one a message, read in the other region",
            50_000,
            false,
            high_rate_targets(),
        ),
    ]
}

fn catch_up_benchmarks() -> Vec<Benchmark> {
    let mut catch_up_cases = cases_for(
        &[MERIDIAN_INSECURE, JETSTREAM_LAZY_SYNC, KAFKA_TUNED_FOR_THROUGHPUT],
        Topology::TwoRegions,
        Workload::CatchUp(BACKLOG_EVENTS),
    );
    let backlog_bytes = BACKLOG_EVENTS * VALUE_BYTES as u64;
    catch_up_cases.push(build_case(
        "copying a file",
        MERIDIAN_INSECURE,
        Topology::SingleNode,
        Workload::CopyFile(backlog_bytes),
    ));
    vec![Benchmark {
        name: "catch-up",
        title: "Mirror a backlog of 1,000,000 events of 1 KiB",
        cases: catch_up_cases,
        // A catch-up reads and writes each byte on the same disk, so the speed of copying a file is an upper bound on
        // its rate.
        targets: vec![
            meridian_comparison_target(EventRate, "jetstream-lazy", AtLeast(4.0)),
            meridian_comparison_target(EventRate, "copying a file", AtLeast(0.0)),
        ],
        in_short_run: false,
    }]
}

fn event_size_benchmarks() -> Vec<Benchmark> {
    let build_benchmark = |name, title, value_bytes, window| Benchmark {
        name,
        title,
        cases: cases_for(
            &[MERIDIAN_INSECURE, JETSTREAM_LAZY_SYNC],
            Topology::TwoRegions,
            Workload::Publish(PublishLoad {
                value_bytes,
                ..PublishLoad::at_full_speed(BatchMode::Single, Some(window))
            }),
        ),
        targets: vec![],
        in_short_run: false,
    };
    vec![
        build_benchmark(
            "size-100",
            "Publish events of 100 bytes, one a message, with a live mirror",
            100,
            MAX_IN_FLIGHT_EVENTS,
        ),
        build_benchmark(
            "size-10k",
            "Publish events of 10 KiB, one a message, with a live mirror",
            10 << 10,
            MAX_IN_FLIGHT_EVENTS,
        ),
        build_benchmark(
            "size-64k",
            "Publish events of 64 KiB, one a message, with a live mirror",
            64 << 10,
            256,
        ),
        // Leave room for the key and headers within 1 MiB, the maximum event size and JetStream's default limit.
        build_benchmark(
            "size-1m",
            "Publish events of almost 1 MiB, one a message, with a live mirror",
            (1 << 20) - 4096,
            16,
        ),
    ]
}

fn wan_benchmarks() -> Vec<Benchmark> {
    let wan_topology = |round_trip_ms, loss_ppm| Topology::Wan(WanLink { round_trip_ms, loss_ppm });
    let fixed_rate_cases = |link| {
        let mut cases = cases_for(
            &[MERIDIAN_INSECURE, JETSTREAM_LAZY_SYNC],
            link,
            Workload::Publish(PublishLoad::paced(5_000)),
        );
        cases.push(paced_kafka_case(link, 5_000));
        cases
    };
    let max_rate_workload = Workload::Publish(PublishLoad {
        reader_count: 1,
        ..PublishLoad::at_full_speed(BatchMode::Batched, None)
    });
    vec![
        Benchmark {
            name: "wan-80-lag",
            title: "5,000 events a second, one a message, read over 80 ms of round trip",
            cases: fixed_rate_cases(wan_topology(80, 0)),
            targets: vec![Target {
                metric: LagAboveNetworkDelay,
                evaluated_case: "meridian",
                baseline_case: None,
                bound: AtMost(1.5),
            }],
            in_short_run: false,
        },
        Benchmark {
            name: "wan-throughput",
            title: "SDK batches as fast as they go, mirrored through the WAN relay",
            cases: vec![
                build_case("no delay", MERIDIAN_INSECURE, wan_topology(0, 0), max_rate_workload),
                build_case("80 ms", MERIDIAN_INSECURE, wan_topology(80, 0), max_rate_workload),
                build_case(
                    "150 ms, 0.1 % lost",
                    MERIDIAN_INSECURE,
                    wan_topology(150, 1_000),
                    max_rate_workload,
                ),
            ],
            targets: vec![
                target(EventRate, "80 ms", "no delay", AtLeast(0.9)),
                target(EventRate, "150 ms, 0.1 % lost", "no delay", AtLeast(0.7)),
            ],
            in_short_run: false,
        },
        Benchmark {
            name: "wan-150-lag",
            title: "5,000 events a second, one a message, read over 150 ms of round trip with 0.1 % loss",
            cases: fixed_rate_cases(wan_topology(150, 1_000)),
            targets: vec![],
            in_short_run: false,
        },
    ]
}

/// Covers the combinations of rate, delay and loss that [`wan_benchmarks`] omits.
fn wan_lag_benchmark() -> Benchmark {
    let mut cases = Vec::new();
    for (round_trip_ms, loss_ppm) in [(80, 0), (80, 1_000), (150, 0), (150, 1_000)] {
        for rate in [1_000, 5_000, 20_000, 50_000] {
            if rate == 5_000 && matches!((round_trip_ms, loss_ppm), (80, 0) | (150, 1_000)) {
                continue;
            }
            let loss_label = if loss_ppm > 0 { ", 0.1 % lost" } else { "" };
            let link = Topology::Wan(WanLink { round_trip_ms, loss_ppm });
            for system in [MERIDIAN_INSECURE, JETSTREAM_LAZY_SYNC] {
                let name =
                    format!("{}, {round_trip_ms} ms{loss_label}, {}/s", system.name(), format_count(rate));
                cases.push(build_case(&name, system, link, Workload::Publish(PublishLoad::paced(rate))));
            }
        }
    }
    Benchmark {
        name: "wan-lag",
        title: "Events at other rates, one a message, read over other lines",
        cases,
        targets: vec![],
        in_short_run: false,
    }
}

fn growth_benchmarks() -> Vec<Benchmark> {
    let paced_workload = |reader_count, preload| {
        Workload::Publish(PublishLoad { reader_count, preload, ..PublishLoad::paced(5_000) })
    };
    let single_node_case = |name, reader_count, preload| {
        build_case(name, MERIDIAN_INSECURE, Topology::SingleNode, paced_workload(reader_count, preload))
    };
    vec![
        Benchmark {
            name: "growth-streams",
            title: "5,000 events a second beside many streams, almost all idle",
            cases: vec![
                single_node_case("10 streams", 0, Preload::Streams(9)),
                single_node_case("100,000 streams", 0, Preload::Streams(99_999)),
            ],
            targets: vec![target(AckP99, "100,000 streams", "10 streams", AtMost(1.2))],
            in_short_run: false,
        },
        Benchmark {
            name: "growth-consumers",
            title: "5,000 events a second, read by many consumers",
            cases: vec![
                single_node_case("1 consumer", 1, Preload::Nothing),
                single_node_case("10 consumers", 10, Preload::Nothing),
                single_node_case("100 consumers", 100, Preload::Nothing),
            ],
            targets: vec![target(AckP99, "100 consumers", "1 consumer", AtMost(5.0))],
            in_short_run: false,
        },
        Benchmark {
            name: "growth-volume",
            title: "5,000 events a second onto a large volume",
            cases: vec![
                single_node_case("an empty volume", 0, Preload::Nothing),
                single_node_case("20 GB", 0, Preload::Bytes(20_000_000_000)),
            ],
            targets: vec![target(AckP99, "20 GB", "an empty volume", AtMost(1.2))],
            in_short_run: false,
        },
    ]
}

fn recovery_benchmark() -> Benchmark {
    Benchmark {
        name: "recovery",
        title: "Ready again after SIGKILL, with a volume of 10 GiB",
        cases: vec![
            build_case("meridian", MERIDIAN_INSECURE, Topology::SingleNode, Workload::Recover(10 * GIB)),
            build_case(
                "reading it once",
                MERIDIAN_INSECURE,
                Topology::SingleNode,
                Workload::ReadFile(10 * GIB),
            ),
        ],
        targets: vec![
            target(Seconds, "meridian", "reading it once", AtMost(1.5)),
            // The index is intact, so recovery rereads only the end of the volume that the persisted index does not
            // cover.
            target(DiskBytesRead, "meridian", "reading it once", AtMost(0.25)),
        ],
        in_short_run: false,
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
            assert_eq!(cases.len(), row.cases.len(), "{}", row.name);
            for target in &row.targets {
                assert!(cases.contains(target.evaluated_case), "{}: {}", row.name, target.evaluated_case);
                assert!(target.baseline_case.is_none_or(|theirs| cases.contains(theirs)), "{}", row.name);
            }
        }
    }

    #[test]
    fn secure_case_uses_same_load_as_plain() {
        let benchmarks = all_benchmarks();
        for name in SECURE_BENCHMARK_NAMES {
            let row = benchmarks.iter().find(|row| row.name == name).expect(name);
            let find_case = |system| row.cases.iter().find(|case| case.system == system).expect(name);
            let (plain, secure) = (find_case(MERIDIAN_INSECURE), find_case(MERIDIAN_SECURE));
            assert_eq!((plain.topology, plain.workload), (secure.topology, secure.workload), "{name}");
            let subject_and_baseline = (MERIDIAN_SECURE.name(), Some(MERIDIAN_INSECURE.name()));
            assert!(
                row.targets
                    .iter()
                    .any(|target| (target.evaluated_case, target.baseline_case) == subject_and_baseline),
                "{name}"
            );
        }
    }
}
