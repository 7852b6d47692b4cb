//! Defines every benchmark (a "row") and its performance targets.

use std::time::Duration;

use crate::flights;
use crate::plan::Metric::{
    AckP50, AckP99, ByteRate, ConsumeRate, DiskBytesRead, EventRate, LagAboveNetworkDelay, LagP99, Seconds,
    StoredByteRate,
};
use crate::plan::SystemUnderTest::{JetStream, Kafka, Meridian};
use crate::plan::TargetBound::{AtLeast, AtMost};
use crate::plan::Topology::{FuseDisk, SingleNode, ThreeNodes, TwoRegions};
use crate::plan::{
    BatchMode, Benchmark, Case, DiskSpace, FlushPolicy, Index, JetStreamSyncMode, MAX_IN_FLIGHT_EVENTS,
    Metric, Preload, PublishLoad, SecurityMode, SystemUnderTest, Target, TargetBound, Topology, Tuning,
    VALUE_BYTES, Values, WanLink, Workload,
};

/// The names of the cases that measure the disk's two write limits.
pub const DISK_OVERWRITTEN: &str = "disk";
pub const DISK_FRESH: &str = "disk-fresh";

const MERIDIAN: SystemUnderTest = Meridian(SecurityMode::Off);
const MERIDIAN_SECURE: SystemUnderTest = Meridian(SecurityMode::On);
const JETSTREAM: SystemUnderTest = JetStream(JetStreamSyncMode::Lazy);
const JETSTREAM_FSYNC: SystemUnderTest = JetStream(JetStreamSyncMode::Always);
const KAFKA: SystemUnderTest = Kafka(FlushPolicy::Default, Tuning::Throughput);
const KAFKA_FSYNC: SystemUnderTest = Kafka(FlushPolicy::EachMessage, Tuning::Throughput);
const KAFKA_LZ4: SystemUnderTest = Kafka(FlushPolicy::Default, Tuning::Compression);
const KAFKA_LATENCY: SystemUnderTest = Kafka(FlushPolicy::Default, Tuning::Latency);

const BATCHED: PublishLoad =
    PublishLoad { values: Values::Unstamped, ..PublishLoad::at_full_speed(BatchMode::Batched, None) };
const UNBATCHED: PublishLoad =
    PublishLoad { batching: BatchMode::Single, max_in_flight: Some(MAX_IN_FLIGHT_EVENTS), ..BATCHED };
/// The default limit of NATS clients. With 1 KiB events, it is close to what Meridian's client has in flight.
const NATS_MAX_IN_FLIGHT: usize = 4_000;
const GIB: u64 = 1 << 30;
const BACKLOG_EVENTS: u64 = 1_000_000;

/// Returns all benchmarks, in the order in which they are measured.
pub fn all_benchmarks() -> Vec<Benchmark> {
    [
        kafka_comparisons(),
        other_standard_benchmarks(),
        extra_benchmarks(),
        wan_benchmarks(),
        growth_benchmarks(),
    ]
    .concat()
}

fn named_case(name: &str, system: SystemUnderTest, topology: Topology, workload: Workload) -> Case {
    Case { name: name.to_owned(), system, topology, workload }
}

/// Returns one case per system with the same workload, named after the system.
fn cases(systems: &[SystemUnderTest], topology: Topology, workload: Workload) -> Vec<Case> {
    systems.iter().map(|system| named_case(system.name(), *system, topology, workload)).collect()
}

fn publishing(systems: &[SystemUnderTest], topology: Topology, load: PublishLoad) -> Vec<Case> {
    cases(systems, topology, Workload::Publish(load))
}

/// Returns cases that use JetStream's batched ingest, which NATS clients do not use by default.
fn batched_ingest(
    systems: &[SystemUnderTest],
    topology: Topology,
    load: PublishLoad,
    in_flight: usize,
) -> Vec<Case> {
    let mut cases = publishing(systems, topology, PublishLoad { max_in_flight: Some(in_flight), ..load });
    cases.iter_mut().for_each(|case| case.name += "-batched");
    cases
}

fn disk_case(name: &str, workload: Workload) -> Vec<Case> {
    vec![named_case(name, MERIDIAN, SingleNode, workload)]
}

fn disk_limits() -> Vec<Case> {
    let limit = |name, space| disk_case(name, Workload::WriteFile(1 << 20, space));
    [limit(DISK_OVERWRITTEN, DiskSpace::Overwritten), limit(DISK_FRESH, DiskSpace::Fresh)].concat()
}

/// Returns a comparison of the case `meridian` with `baseline`.
fn against(baseline: &'static str, metric: Metric, bound: Option<TargetBound>) -> Target {
    Target {
        metric,
        evaluated_case: MERIDIAN.name(),
        baseline_case: Some(baseline),
        bound,
        is_alternative: false,
    }
}

fn between(
    evaluated_case: &'static str,
    baseline: &'static str,
    metric: Metric,
    bound: TargetBound,
) -> Target {
    Target { evaluated_case, ..against(baseline, metric, Some(bound)) }
}

/// Returns a benchmark that only `make bench-full` runs.
fn extra(name: &'static str, title: &'static str, cases: Vec<Case>, targets: Vec<Target>) -> Benchmark {
    Benchmark { name, title, cases, targets, time_budget: None }
}

/// The benchmarks of `make bench` that need Kafka. In this order, the first three share one warm-up.
fn kafka_comparisons() -> Vec<Benchmark> {
    let flights = PublishLoad { values: Values::Flights, value_bytes: flights::AVERAGE_BYTES, ..BATCHED };
    vec![
        Benchmark {
            name: "mirror-batched",
            title: "Batched 1 KiB events with a live mirror",
            cases: [
                publishing(&[MERIDIAN, MERIDIAN_SECURE], TwoRegions, BATCHED),
                publishing(&[JETSTREAM], TwoRegions, UNBATCHED),
                batched_ingest(&[JETSTREAM], TwoRegions, BATCHED, MAX_IN_FLIGHT_EVENTS),
                publishing(&[KAFKA], TwoRegions, BATCHED),
                disk_limits(),
            ]
            .concat(),
            targets: vec![
                against(KAFKA.name(), EventRate, Some(AtLeast(3.0))),
                Target {
                    is_alternative: true,
                    ..against(DISK_OVERWRITTEN, StoredByteRate, Some(AtLeast(0.8)))
                },
                against(JETSTREAM.name(), EventRate, Some(AtLeast(7.0))),
                against("jetstream-lazy-batched", EventRate, None),
                between(MERIDIAN_SECURE.name(), MERIDIAN.name(), EventRate, AtLeast(0.95)),
            ],
            time_budget: Some(Duration::from_secs(240)),
        },
        Benchmark {
            name: "flights",
            title: "Compressible real events with a live mirror",
            cases: [
                publishing(&[MERIDIAN], TwoRegions, flights),
                batched_ingest(&[JETSTREAM], TwoRegions, flights, NATS_MAX_IN_FLIGHT),
                publishing(&[KAFKA_LZ4], TwoRegions, flights),
            ]
            .concat(),
            targets: vec![
                against(KAFKA_LZ4.name(), EventRate, None),
                against("jetstream-lazy-batched", EventRate, None),
            ],
            time_budget: Some(Duration::from_secs(65)),
        },
        Benchmark {
            name: "kafka-clients",
            title: "Kafka clients",
            cases: cases(&[MERIDIAN, KAFKA], SingleNode, Workload::KafkaClients),
            targets: vec![
                against(KAFKA.name(), EventRate, Some(AtLeast(2.0))),
                against(KAFKA.name(), ConsumeRate, Some(AtLeast(1.2))),
            ],
            time_budget: Some(Duration::from_secs(70)),
        },
        Benchmark {
            name: "three-nodes",
            title: "Three nodes in one region",
            cases: [
                publishing(&[MERIDIAN], ThreeNodes, BATCHED),
                batched_ingest(&[JETSTREAM, JETSTREAM_FSYNC], ThreeNodes, BATCHED, NATS_MAX_IN_FLIGHT),
                publishing(&[KAFKA, KAFKA_FSYNC], ThreeNodes, BATCHED),
            ]
            .concat(),
            targets: [KAFKA.name(), KAFKA_FSYNC.name(), "jetstream-lazy-batched", "jetstream-always-batched"]
                .map(|baseline| against(baseline, EventRate, None))
                .to_vec(),
            time_budget: Some(Duration::from_secs(190)),
        },
    ]
}

/// The other benchmarks of `make bench`.
fn other_standard_benchmarks() -> Vec<Benchmark> {
    let megabyte_batches = PublishLoad { batching: BatchMode::SizedBatches(1_000_000), ..BATCHED };
    let paced = Workload::Publish(PublishLoad { reader_count: 0, ..PublishLoad::paced(5_000) });
    vec![
        Benchmark {
            name: "mirror-single",
            title: "One event per message with a live mirror",
            cases: publishing(&[MERIDIAN, JETSTREAM], TwoRegions, UNBATCHED),
            targets: vec![against(JETSTREAM.name(), EventRate, Some(AtLeast(2.5)))],
            time_budget: Some(Duration::from_secs(45)),
        },
        Benchmark {
            name: "alone-megabyte",
            title: "1 MB batches on one node",
            cases: [publishing(&[MERIDIAN], SingleNode, megabyte_batches), disk_limits()].concat(),
            targets: vec![
                against(DISK_OVERWRITTEN, StoredByteRate, Some(AtLeast(0.8))),
                against(DISK_FRESH, StoredByteRate, None),
            ],
            time_budget: Some(Duration::from_secs(45)),
        },
        Benchmark {
            name: "lag-5000",
            title: "Latency at 5,000 events per second",
            cases: [
                publishing(&[MERIDIAN, JETSTREAM], TwoRegions, PublishLoad::paced(5_000)),
                disk_case("disk-4k", Workload::WriteFile(4 << 10, DiskSpace::Overwritten)),
            ]
            .concat(),
            targets: vec![against(JETSTREAM.name(), AckP99, Some(AtMost(1.5)))],
            time_budget: Some(Duration::from_secs(45)),
        },
        Benchmark {
            name: "iops-3000",
            title: "5,000 events per second on a disk limited to 3,000 IOPS",
            cases: vec![
                named_case("meridian", MERIDIAN, FuseDisk(Some(3_000)), paced),
                named_case("meridian-unlimited", MERIDIAN, FuseDisk(None), paced),
            ],
            targets: vec![against("meridian-unlimited", AckP99, None)],
            time_budget: Some(Duration::from_secs(40)),
        },
        Benchmark {
            name: "index-rebuild",
            title: "Start-up without an index",
            cases: [
                cases(&[MERIDIAN], SingleNode, Workload::Recover(4 * GIB, Index::Deleted)),
                disk_case("disk-read", Workload::ReadFile(2 * GIB)),
            ]
            .concat(),
            targets: vec![against("disk-read", ByteRate, Some(AtLeast(0.5)))],
            time_budget: Some(Duration::from_secs(50)),
        },
    ]
}

fn extra_benchmarks() -> Vec<Benchmark> {
    let lag = |name, title, rate, bound| {
        // Kafka cannot sustain these rates with one event per request, so its client batches, without lingering.
        let kafka_load = PublishLoad { batching: BatchMode::Batched, ..PublishLoad::paced(rate) };
        let cases = [
            publishing(&[MERIDIAN, JETSTREAM], TwoRegions, PublishLoad::paced(rate)),
            publishing(&[KAFKA_LATENCY], TwoRegions, kafka_load),
        ];
        extra(name, title, cases.concat(), vec![against(JETSTREAM.name(), LagP99, bound)])
    };
    let size = |name, title, value_bytes, in_flight| {
        let load = PublishLoad { value_bytes, max_in_flight: Some(in_flight), ..UNBATCHED };
        extra(name, title, publishing(&[MERIDIAN, JETSTREAM], TwoRegions, load), vec![])
    };
    let one_at_a_time = PublishLoad { max_in_flight: Some(1), ..UNBATCHED };
    vec![
        extra(
            "alone-single",
            "One event per message on one node",
            publishing(&[MERIDIAN, MERIDIAN_SECURE, JETSTREAM, JETSTREAM_FSYNC], SingleNode, UNBATCHED),
            vec![
                against(JETSTREAM.name(), EventRate, Some(AtLeast(1.5))),
                between(MERIDIAN_SECURE.name(), MERIDIAN.name(), EventRate, AtLeast(0.9)),
            ],
        ),
        extra(
            "alone-sync",
            "One event in flight at a time",
            publishing(&[MERIDIAN, JETSTREAM, JETSTREAM_FSYNC], SingleNode, one_at_a_time),
            vec![against(JETSTREAM_FSYNC.name(), AckP50, Some(AtMost(0.8)))],
        ),
        extra(
            "alone-call",
            "Unary calls, 64 in flight",
            publishing(&[MERIDIAN], SingleNode, PublishLoad::at_full_speed(BatchMode::UnaryCall, Some(64))),
            vec![],
        ),
        lag("lag-1000", "Latency at 1,000 events per second", 1_000, None),
        lag("lag-20000", "Latency at 20,000 events per second", 20_000, Some(AtMost(0.5))),
        lag("lag-50000", "Latency at 50,000 events per second", 50_000, Some(AtMost(0.5))),
        extra(
            "catch-up",
            "Mirroring a backlog of 1,000,000 events",
            [
                cases(&[MERIDIAN, JETSTREAM, KAFKA], TwoRegions, Workload::CatchUp(BACKLOG_EVENTS)),
                // A catch-up reads and writes each byte on the same disk, so copying a file is an upper bound.
                disk_case("disk-copy", Workload::CopyFile(BACKLOG_EVENTS * VALUE_BYTES as u64)),
            ]
            .concat(),
            vec![
                against(JETSTREAM.name(), EventRate, Some(AtLeast(4.0))),
                against("disk-copy", EventRate, None),
            ],
        ),
        size("size-100", "100 B events with a live mirror", 100, MAX_IN_FLIGHT_EVENTS),
        size("size-10k", "10 KiB events with a live mirror", 10 << 10, MAX_IN_FLIGHT_EVENTS),
        size("size-64k", "64 KiB events with a live mirror", 64 << 10, 256),
        // Leave room for the key and headers within 1 MiB, the maximum event size and JetStream's default limit.
        size("size-1m", "1 MiB events with a live mirror", (1 << 20) - 4096, 16),
        extra(
            "recovery",
            "Start-up after SIGKILL with 10 GiB stored",
            [
                cases(&[MERIDIAN], SingleNode, Workload::Recover(10 * GIB, Index::Kept)),
                disk_case("disk-read", Workload::ReadFile(10 * GIB)),
            ]
            .concat(),
            // Recovery rereads only the end of the volume, which the persisted index does not cover.
            vec![
                against("disk-read", Seconds, Some(AtMost(1.5))),
                against("disk-read", DiskBytesRead, Some(AtMost(0.25))),
            ],
        ),
    ]
}

fn wan_benchmarks() -> Vec<Benchmark> {
    let wan = |round_trip_ms, loss_ppm| Topology::Wan(WanLink { round_trip_ms, loss_ppm });
    let paced = |link| publishing(&[MERIDIAN, JETSTREAM], link, PublishLoad::paced(5_000));
    let full_speed = |name, link| {
        named_case(
            name,
            MERIDIAN,
            link,
            Workload::Publish(PublishLoad { reader_count: 1, values: Values::Random, ..BATCHED }),
        )
    };
    vec![
        extra(
            "wan-80-lag",
            "5,000 events per second over an 80 ms round trip",
            paced(wan(80, 0)),
            vec![Target { baseline_case: None, ..against("", LagAboveNetworkDelay, Some(AtMost(1.5))) }],
        ),
        extra(
            "wan-150-lag",
            "5,000 events per second over a 150 ms round trip with 0.1 % loss",
            paced(wan(150, 1_000)),
            vec![],
        ),
        extra(
            "wan-throughput",
            "Batched events over a simulated WAN",
            vec![
                full_speed("no delay", wan(0, 0)),
                full_speed("80 ms", wan(80, 0)),
                full_speed("150 ms, 0.1 % lost", wan(150, 1_000)),
            ],
            vec![
                between("80 ms", "no delay", EventRate, AtLeast(0.9)),
                between("150 ms, 0.1 % lost", "no delay", EventRate, AtLeast(0.7)),
            ],
        ),
    ]
}

fn growth_benchmarks() -> Vec<Benchmark> {
    let case = |name, reader_count, preload| {
        let load = PublishLoad { reader_count, preload, ..PublishLoad::paced(5_000) };
        named_case(name, MERIDIAN, SingleNode, Workload::Publish(load))
    };
    vec![
        extra(
            "growth-streams",
            "5,000 events per second with many idle streams",
            vec![
                case("10 streams", 0, Preload::Streams(9)),
                case("100,000 streams", 0, Preload::Streams(99_999)),
            ],
            vec![between("100,000 streams", "10 streams", AckP99, AtMost(1.2))],
        ),
        extra(
            "growth-consumers",
            "5,000 events per second with many consumers",
            vec![
                case("1 consumer", 1, Preload::Nothing),
                case("10 consumers", 10, Preload::Nothing),
                case("100 consumers", 100, Preload::Nothing),
            ],
            vec![between("100 consumers", "1 consumer", AckP99, AtMost(5.0))],
        ),
        extra(
            "growth-volume",
            "5,000 events per second on a large volume",
            vec![case("empty volume", 0, Preload::Nothing), case("10 GiB", 0, Preload::Bytes(10 * GIB))],
            vec![between("10 GiB", "empty volume", AckP99, AtMost(1.2))],
        ),
    ]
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
            let labels: BTreeSet<_> = row.cases.iter().map(Case::label).collect();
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
    fn time_budgets_leave_a_margin_within_15_minutes() {
        let total: Duration = all_benchmarks().iter().filter_map(|row| row.time_budget).sum();
        assert!(total <= Duration::from_secs(13 * 60 + 30), "{total:?}");
    }
}
