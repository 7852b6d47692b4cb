//! Types that describe a benchmark: the system, topology, workload, timings and targets.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Partitions per stream, in systems that have them. This is the default of `meridian stream create`.
pub const PARTITIONS_PER_STREAM: u32 = 4;
/// Default size of an event's value.
pub const VALUE_BYTES: usize = 1024;
/// Maximum number of unacknowledged events when events are sent without batching. NATS clients allow 4,000 by default,
/// but JetStream was fastest with 1,024 on the benchmark hardware.
pub const MAX_IN_FLIGHT_EVENTS: usize = 1024;
/// Bytes of the stream that each node retains in a steady-state trial.
pub const STEADY_STATE_RETENTION_BYTES: u64 = 1 << 30;
/// Default measured time of a steady-state trial.
pub const STEADY_STATE_MEASURED_PERIOD: Duration = Duration::from_secs(60);

/// A system under test and its configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SystemUnderTest {
    /// Meridian, which always syncs an event before acknowledging it.
    Meridian(SecurityMode),
    /// NATS JetStream.
    JetStream(JetStreamSyncMode),
    /// Apache Kafka, with MirrorMaker 2 if there are two regions.
    Kafka(KafkaFlushPolicy, KafkaTuning),
}

/// Whether Meridian uses TLS and authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SecurityMode {
    /// Plaintext without authentication, the default on loopback.
    Off,
    /// TLS for client and peer connections, and an API key on each call, as in `meridian dev --secure`.
    On,
}

/// When JetStream syncs its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum JetStreamSyncMode {
    /// Syncs every two minutes (JetStream's default), so an acknowledged message may exist only in memory.
    #[serde(rename = "Lazy")]
    Periodic,
    /// Syncs on every write (`sync_interval: always`).
    Always,
}

/// When Kafka syncs its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KafkaFlushPolicy {
    /// Kafka's default: the operating system decides when to flush the log.
    Default,
    /// Flushes after every message (`log.flush.interval.messages=1`).
    EachMessage,
}

/// The tuning goal of MirrorMaker and the Kafka clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KafkaTuning {
    /// Small batches, sent immediately.
    Latency,
    /// Large batches.
    Throughput,
    /// Large batches, compressed with LZ4.
    Compression,
}

impl SystemUnderTest {
    /// Returns the name used on the command line and in records.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Meridian(SecurityMode::Off) => "meridian",
            Self::Meridian(SecurityMode::On) => "meridian-secure",
            Self::JetStream(JetStreamSyncMode::Periodic) => "jetstream-lazy",
            Self::JetStream(JetStreamSyncMode::Always) => "jetstream-always",
            Self::Kafka(KafkaFlushPolicy::Default, KafkaTuning::Latency) => "kafka-latency",
            Self::Kafka(KafkaFlushPolicy::Default, KafkaTuning::Throughput) => "kafka-throughput",
            Self::Kafka(KafkaFlushPolicy::Default, KafkaTuning::Compression) => "kafka-lz4",
            Self::Kafka(KafkaFlushPolicy::EachMessage, KafkaTuning::Latency) => "kafka-latency-flush",
            Self::Kafka(KafkaFlushPolicy::EachMessage, _) => "kafka-throughput-flush",
        }
    }

    /// Returns the name used in the report.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Meridian(SecurityMode::Off) => "Meridian",
            Self::Meridian(SecurityMode::On) => "Meridian, TLS and API key",
            Self::JetStream(JetStreamSyncMode::Periodic) => "JetStream",
            Self::JetStream(JetStreamSyncMode::Always) => "JetStream, fsync",
            Self::Kafka(KafkaFlushPolicy::Default, _) => "Kafka",
            Self::Kafka(KafkaFlushPolicy::EachMessage, _) => "Kafka, fsync",
        }
    }
}

/// The layout of regions and nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    /// One region with one node, without mirroring.
    SingleNode,
    /// One node on a FUSE disk, which is limited to this many operations per second, if given.
    SingleNodeOnFuseDisk(Option<u32>),
    /// One region with three nodes, each of which stores every event.
    ThreeNodes,
    /// Like `ThreeNodes`, but JetStream and Kafka use TLS. Meridian's TLS depends on its [`SecurityMode`].
    ThreeNodesWithTls,
    /// Two single-node regions on loopback, where the second mirrors the first.
    TwoRegions,
    /// Two regions in separate network namespaces, connected by the WAN simulator.
    TwoRegionsOverWan(WanLink),
}

/// The simulated network link between two regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WanLink {
    pub round_trip_ms: u64,
    /// Packet loss in each direction, in parts per million.
    pub loss_ppm: u32,
}

impl WanLink {
    pub const fn round_trip(self) -> Duration {
        Duration::from_millis(self.round_trip_ms)
    }
}

impl Topology {
    /// Returns the region names. Events are published in the first and mirrored to the second, if there is one.
    pub const fn regions(self) -> &'static [&'static str] {
        match self {
            Self::SingleNode | Self::SingleNodeOnFuseDisk(_) | Self::ThreeNodes | Self::ThreeNodesWithTls => {
                &["us"]
            }
            Self::TwoRegions | Self::TwoRegionsOverWan(_) => &["us", "eu"],
        }
    }

    pub const fn has_mirror(self) -> bool {
        self.regions().len() > 1
    }

    /// Returns the number of nodes, each of which stores every event.
    pub const fn node_count(self) -> usize {
        match self {
            Self::ThreeNodes | Self::ThreeNodesWithTls => 3,
            _ => self.regions().len(),
        }
    }

    /// Returns the minimum network delay between the regions.
    pub fn one_way_delay(self) -> Duration {
        match self {
            Self::TwoRegionsOverWan(link) => link.round_trip() / 2,
            Self::SingleNode
            | Self::SingleNodeOnFuseDisk(_)
            | Self::ThreeNodes
            | Self::ThreeNodesWithTls
            | Self::TwoRegions => Duration::ZERO,
        }
    }
}

/// How a client groups events into requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BatchMode {
    /// One individually acknowledged message per event. Meridian uses `PublishBatches` with single-event batches.
    OneEventPerMessage,
    /// One unary `Publish` call per event. Only Meridian supports this.
    UnaryCall,
    /// The client's default batching. JetStream uses its batched ingest.
    Batched,
    /// Batches of about this many bytes.
    TargetBatchBytes(usize),
}

/// The work that a case measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Publishes events, and reads them if the load has readers.
    Publish(PublishLoad),
    /// Produces with librdkafka at full speed, and then consumes the events.
    KafkaProduceThenConsume,
    /// Mirrors a backlog of this many events.
    MirrorBacklog(u64),
    /// Restarts a killed (SIGKILL) node that stores this many bytes.
    RecoverAfterKill(u64, IndexOnRestart),
    /// Reads a file of this many bytes sequentially. This is the baseline for recovery.
    ReadFile(u64),
    /// Copies a file of this many bytes. This is the baseline for catch-up.
    CopyFile(u64),
    /// Writes blocks of this size sequentially, with an fdatasync after each. This is the baseline for publishing.
    WriteFile(usize, DiskWriteMode),
}

/// Whether a node's index is kept or deleted before the node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexOnRestart {
    Kept,
    Deleted,
}

/// Whether a disk baseline overwrites a file or appends to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskWriteMode {
    /// Overwrites an existing file, so that a sync changes no file system metadata.
    Overwrite,
    /// Appends to a growing file.
    Append,
}

/// The values of the published events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventValueSource {
    /// A `ValueHeader` followed by incompressible bytes.
    RandomWithHeader,
    /// Incompressible bytes without a `ValueHeader`, so the load generator copies nothing. The load cannot have
    /// readers.
    RandomWithoutHeader,
    /// Real flights in JSON. They have no `ValueHeader`, so the load cannot have readers.
    FlightDataset,
    /// The given values, repeated in order. They have no `ValueHeader`, so the load cannot have readers.
    RotatingList(&'static [Bytes]),
}

/// The parameters of a publish load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishLoad {
    pub batching: BatchMode,
    pub value_source: EventValueSource,
    /// The size of each event value, or the average size if the values come from a dataset.
    pub value_bytes: usize,
    /// Fixed rate in events per second. `None` sends as fast as acks allow.
    pub target_events_per_sec: Option<u64>,
    /// Maximum number of unacknowledged events. `None` leaves it to the client's limits.
    pub max_in_flight: Option<usize>,
    /// Number of events after which to stop. `None` stops when the measured period ends.
    pub max_events: Option<u64>,
    /// Number of events after which the load ends early, so that it fits on the disk.
    pub max_events_fitting_disk: u64,
    /// Number of consumers in the last region, each of which reads every event.
    pub reader_count: usize,
    pub preload: Preload,
    /// Whether the load is measured in a steady state: with retention, after a long warm-up and for a long time.
    pub is_steady_state: bool,
}

/// Streams or data created before a load starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preload {
    Nothing,
    /// This many idle streams.
    IdleStreams(u64),
    /// This many bytes of events, published to a stream other than the measured one.
    BytesInOtherStream(u64),
}

impl PublishLoad {
    /// Returns a full-speed load without readers.
    pub const fn at_full_speed(batching: BatchMode, max_in_flight: Option<usize>) -> Self {
        Self {
            batching,
            value_source: EventValueSource::RandomWithHeader,
            value_bytes: VALUE_BYTES,
            target_events_per_sec: None,
            max_in_flight,
            max_events: None,
            max_events_fitting_disk: u64::MAX,
            reader_count: 0,
            preload: Preload::Nothing,
            is_steady_state: false,
        }
    }

    /// Returns a fixed-rate load of single events with one reader.
    pub const fn at_fixed_rate(rate: u64) -> Self {
        Self {
            target_events_per_sec: Some(rate),
            reader_count: 1,
            ..Self::at_full_speed(BatchMode::OneEventPerMessage, None)
        }
    }
}

/// One system running one workload, shown as one line of a benchmark's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BenchmarkCase {
    /// Name that is unique within the benchmark.
    pub name: String,
    pub system: SystemUnderTest,
    pub topology: Topology,
    pub workload: Workload,
}

impl BenchmarkCase {
    /// Returns the name used in the report.
    pub fn label(&self) -> String {
        match self.workload {
            Workload::WriteFile(bytes, DiskWriteMode::Overwrite) => {
                format!("disk, overwriting {} KiB", bytes >> 10)
            }
            Workload::WriteFile(_, DiskWriteMode::Append) => "disk, fresh space".to_owned(),
            Workload::ReadFile(_) => "disk, sequential read".to_owned(),
            Workload::CopyFile(_) => "disk, file copy".to_owned(),
            _ => match self.name.strip_prefix(self.system.name()) {
                Some(variant) => format!("{}{}", self.system.label(), variant.replacen('-', ", ", 1)),
                None => self.name.clone(),
            },
        }
    }

    /// Returns whether the case measures the disk without a server.
    pub const fn is_disk_baseline(&self) -> bool {
        matches!(self.workload, Workload::WriteFile(..) | Workload::ReadFile(_) | Workload::CopyFile(_))
    }

    /// Returns whether the case publishes at a fixed rate.
    pub const fn has_fixed_rate(&self) -> bool {
        matches!(self.workload, Workload::Publish(PublishLoad { target_events_per_sec: Some(_), .. }))
    }

    pub const fn is_steady_state(&self) -> bool {
        matches!(self.workload, Workload::Publish(PublishLoad { is_steady_state: true, .. }))
    }
}

/// A named benchmark: cases that are measured in alternation, and their targets.
#[derive(Clone, Debug, PartialEq)]
pub struct Benchmark {
    /// The name accepted by `--only`.
    pub name: &'static str,
    /// Description shown in the report.
    pub title: &'static str,
    /// The cases, in the order in which each repetition runs them.
    pub cases: Vec<BenchmarkCase>,
    pub targets: Vec<PerformanceTarget>,
    /// The benchmark's share of the time of `make bench`, or `None` if only `--full` or `--steady` runs it.
    pub time_budget: Option<Duration>,
}

impl Benchmark {
    pub fn is_steady_state(&self) -> bool {
        self.cases.iter().any(BenchmarkCase::is_steady_state)
    }

    /// Returns whether the cases are the points of a curve of end-to-end latency against throughput.
    pub fn is_latency_curve(&self) -> bool {
        self.cases.iter().any(|case| case.is_steady_state() && case.has_fixed_rate())
    }

    /// Keeps only the selected cases, and drops the performance targets that refer to a removed case.
    pub fn retain_cases(&mut self, is_selected: impl Fn(&BenchmarkCase) -> bool) {
        self.cases.retain(is_selected);
        let case_names: Vec<&str> = self.cases.iter().map(|case| case.name.as_str()).collect();
        self.targets.retain(|target| {
            case_names.contains(&target.evaluated_case)
                && target.baseline_case.is_none_or(|theirs| case_names.contains(&theirs))
        });
    }
}

/// A performance target for one case, usually relative to another.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PerformanceTarget {
    pub metric: Metric,
    /// Name of the case that is evaluated.
    pub evaluated_case: &'static str,
    /// Name of the baseline case, or `None` if the bound is absolute.
    pub baseline_case: Option<&'static str>,
    /// The limit that the measurement must meet, or `None` if it is only reported.
    pub bound: Option<TargetBound>,
}

/// A quantity that the report shows, or that a target compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Events per second.
    EventRate,
    /// Events consumed per second, after all were published.
    ConsumeRate,
    /// Bytes of values per second.
    ValueByteRate,
    /// Bytes of values per second, summed over all nodes that store them.
    StoredByteRate,
    /// Bytes per second that the disk wrote, including framing, indexes and preallocation.
    DiskByteRate,
    /// Write operations per second of the disk.
    DiskWriteIops,
    /// Server CPU time per event.
    CpuPerEvent,
    CpuPerConsumedEvent,
    /// The idle share of the machine's CPU time.
    IdleCpu,
    /// Median time from an event's scheduled send time to its ack.
    AckLatencyP50,
    /// 99th percentile of the time from an event's scheduled send time to its ack.
    AckLatencyP99,
    /// Median time from an event's due time until it is read in the other region.
    DeliveryLatencyP50,
    /// 99th percentile of the time from an event's due time until it is read in the other region.
    DeliveryLatencyP99,
    /// Median lag minus the one-way network delay, in milliseconds.
    DeliveryLatencyAboveNetworkDelay,
    /// Highest peak memory of any node.
    PeakMemory,
    /// Elapsed time.
    ElapsedSecs,
    /// Bytes read from disk.
    DiskBytesRead,
}

/// The limit that a benchmark target sets on a measured value, or on its ratio to a baseline.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TargetBound {
    AtLeast(f64),
    AtMost(f64),
}

impl TargetBound {
    pub fn is_met(self, value: f64) -> bool {
        match self {
            Self::AtLeast(bound) => value >= bound,
            Self::AtMost(bound) => value <= bound,
        }
    }
}

impl std::fmt::Display for TargetBound {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::AtLeast(bound) => write!(formatter, "≥ {bound}"),
            Self::AtMost(bound) => write!(formatter, "≤ {bound}"),
        }
    }
}

/// The durations and repetitions of a run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct BenchTimings {
    /// Unmeasured time at the start of each load.
    pub warm_up_period: Duration,
    /// Measured time of each load.
    pub measured_period: Duration,
    /// Time spent on each measurement of the disk's write rate.
    #[serde(rename = "limit_probe_duration")]
    pub disk_measurement_duration: Duration,
    /// Number of times that each case is run.
    pub repetitions: usize,
}

impl BenchTimings {
    /// The timings of `make bench` and `make bench-full`.
    pub const STANDARD: Self = Self {
        warm_up_period: Duration::from_secs(1),
        measured_period: Duration::from_secs(3),
        disk_measurement_duration: Duration::from_secs(1),
        repetitions: 3,
    };
    /// Timings of `--quick`, for tuning and smoke tests.
    pub const QUICK: Self = Self {
        warm_up_period: Duration::from_millis(500),
        measured_period: Duration::from_secs(2),
        disk_measurement_duration: Duration::from_millis(400),
        repetitions: 1,
    };
}
