//! Types that describe a benchmark: the system, topology, workload, timings and targets.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Partitions per stream, in systems that have them. This is the default of `meridian stream create`.
pub const PARTITIONS_PER_STREAM: u32 = 4;
/// Default size of an event's value.
pub const VALUE_BYTES: usize = 1024;
/// Maximum number of unacknowledged events when events are sent without batching. NATS clients allow 4,000 by default,
/// but JetStream was fastest with 1,024 on the benchmark hardware.
pub const MAX_IN_FLIGHT_EVENTS: usize = 1024;

/// A system under test and its configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SystemUnderTest {
    /// Meridian, which always syncs an event before acknowledging it.
    Meridian(SecurityMode),
    /// NATS JetStream.
    JetStream(JetStreamSyncMode),
    /// Apache Kafka with MirrorMaker 2.
    Kafka(FlushPolicy, Tuning),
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
    Lazy,
    /// On every write (`sync_interval: always`).
    Always,
}

/// When Kafka syncs its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FlushPolicy {
    /// Kafka's default: the operating system decides when to flush the log.
    Default,
    /// `log.flush.interval.messages=1`.
    EachMessage,
}

/// The tuning goal of MirrorMaker and the Kafka clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tuning {
    /// Small batches, sent immediately.
    Latency,
    /// Large batches.
    Throughput,
}

impl SystemUnderTest {
    /// Returns the name used in tables and records.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Meridian(SecurityMode::Off) => "meridian",
            Self::Meridian(SecurityMode::On) => "meridian-secure",
            Self::JetStream(JetStreamSyncMode::Lazy) => "jetstream-lazy",
            Self::JetStream(JetStreamSyncMode::Always) => "jetstream-always",
            Self::Kafka(FlushPolicy::Default, Tuning::Latency) => "kafka-latency",
            Self::Kafka(FlushPolicy::Default, Tuning::Throughput) => "kafka-throughput",
            Self::Kafka(FlushPolicy::EachMessage, Tuning::Latency) => "kafka-latency-flush",
            Self::Kafka(FlushPolicy::EachMessage, Tuning::Throughput) => "kafka-throughput-flush",
        }
    }
}

/// The layout of regions and nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    /// One region with one node, without mirroring.
    SingleNode,
    /// One region with three nodes. An event is acknowledged once two of them have it.
    ThreeNodes,
    /// Two single-node regions on loopback, where the second mirrors the first.
    TwoRegions,
    /// Two regions in separate network namespaces, connected by the WAN relay.
    Wan(WanLink),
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
            Self::SingleNode | Self::ThreeNodes => &["us"],
            Self::TwoRegions | Self::Wan(_) => &["us", "eu"],
        }
    }

    pub const fn has_mirror(self) -> bool {
        self.regions().len() > 1
    }

    /// Returns the minimum network delay between the regions.
    pub fn one_way_delay(self) -> Duration {
        match self {
            Self::Wan(link) => link.round_trip() / 2,
            Self::SingleNode | Self::ThreeNodes | Self::TwoRegions => Duration::ZERO,
        }
    }
}

/// How a client groups events into requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BatchMode {
    /// One individually acknowledged message per event. Meridian uses `PublishBatches` with single-event batches.
    Single,
    /// One unary `Publish` call per event. Only Meridian supports this.
    UnaryCall,
    /// The client's default batching. JetStream uses its batched ingest.
    Batched,
    /// Batches of about this many bytes.
    SizedBatches(usize),
}

/// The work that a case measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Publishes events, and reads them if the load has readers.
    Publish(PublishLoad),
    /// Mirrors a backlog of this many events.
    CatchUp(u64),
    /// Measures recovery: restarts a killed (SIGKILL) node whose volume has this many bytes.
    Recover(u64),
    /// Reads a file of this many bytes sequentially. This is the baseline for recovery.
    ReadFile(u64),
    /// Copies a file of this many bytes. This is the baseline for catch-up.
    CopyFile(u64),
    /// Writes blocks of this size over a zero-filled file, with an fdatasync after each. This is the baseline for
    /// publishing.
    Append(usize),
}

/// The parameters of a publish load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishLoad {
    pub batching: BatchMode,
    pub value_bytes: usize,
    /// Fixed rate in events per second. `None` sends as fast as acks allow.
    pub target_rate: Option<u64>,
    /// Maximum number of unacknowledged events. `None` leaves it to the client's limits.
    pub max_in_flight: Option<usize>,
    /// Number of events after which to stop. `None` stops when the measured period ends.
    pub max_events: Option<u64>,
    /// Number of consumers in the last region, each of which reads every event.
    pub reader_count: usize,
    pub preload: Preload,
}

/// Streams or data created before a load starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preload {
    Nothing,
    /// This many idle streams.
    Streams(u64),
    /// This many bytes of events, published to a stream other than the measured one.
    Bytes(u64),
}

impl PublishLoad {
    /// Returns a full-speed load without readers.
    pub const fn at_full_speed(batching: BatchMode, max_in_flight: Option<usize>) -> Self {
        Self {
            batching,
            value_bytes: VALUE_BYTES,
            target_rate: None,
            max_in_flight,
            max_events: None,
            reader_count: 0,
            preload: Preload::Nothing,
        }
    }

    /// Returns a fixed-rate load of single events with one reader.
    pub const fn paced(rate: u64) -> Self {
        Self { target_rate: Some(rate), reader_count: 1, ..Self::at_full_speed(BatchMode::Single, None) }
    }
}

/// One system running one workload, shown as one line of a benchmark's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Case {
    /// Name that is unique within the benchmark.
    pub name: String,
    pub system: SystemUnderTest,
    pub topology: Topology,
    pub workload: Workload,
}

/// A named benchmark: cases that are measured in alternation, and their targets.
#[derive(Clone, Debug, PartialEq)]
pub struct Benchmark {
    /// The name accepted by `--only`.
    pub name: &'static str,
    /// Description shown in the report.
    pub title: &'static str,
    /// The cases, in the order in which each repetition runs them.
    pub cases: Vec<Case>,
    pub targets: Vec<Target>,
    /// Whether `make bench` includes this benchmark. `make bench-full` runs all of them.
    pub in_short_run: bool,
}

impl Benchmark {
    /// Keeps only the selected cases, and drops the performance targets that refer to a removed case.
    pub fn retain(&mut self, is_selected: impl Fn(&Case) -> bool) {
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
pub struct Target {
    pub metric: Metric,
    /// Name of the case that is evaluated.
    pub evaluated_case: &'static str,
    /// Name of the baseline case, or `None` if the bound is absolute.
    pub baseline_case: Option<&'static str>,
    pub bound: TargetBound,
}

/// The quantity that a target compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Events per second.
    EventRate,
    /// Bytes per second.
    ByteRate,
    /// Events processed per second of CPU time that the server used.
    RatePerCpu,
    /// Server CPU time per event.
    CpuPerEvent,
    /// Median time from an event's scheduled send time to its ack.
    AckP50,
    /// 99th percentile of the time from an event's scheduled send time to its ack.
    AckP99,
    /// Median time from an event's due time until it is read in the other region.
    LagP50,
    /// 99th percentile of the time from an event's due time until it is read in the other region.
    LagP99,
    /// Median lag minus the one-way network delay, in milliseconds.
    LagAboveNetworkDelay,
    /// Highest peak memory of any node.
    PeakMemory,
    /// Elapsed time.
    Seconds,
    /// Bytes read from disk.
    DiskBytesRead,
}

/// The limit that a benchmark target sets on a measured value, or on its ratio to or difference from a baseline.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TargetBound {
    AtLeast(f64),
    AtMost(f64),
    /// The measured value may exceed the baseline by at most this amount, in the metric's unit.
    MaxAboveBaseline(f64),
}

impl TargetBound {
    /// Returns the value to check against this bound: `measured - baseline` for `MaxAboveBaseline`, otherwise `measured
    /// / baseline`. Returns `None` for a ratio if `baseline` is not positive.
    pub fn compare(self, measured: f64, baseline: f64) -> Option<f64> {
        match self {
            Self::MaxAboveBaseline(_) => Some(measured - baseline),
            Self::AtLeast(_) | Self::AtMost(_) => (baseline > 0.0).then(|| measured / baseline),
        }
    }

    pub fn is_met(self, value: f64) -> bool {
        match self {
            Self::AtLeast(bound) => value >= bound,
            Self::AtMost(bound) | Self::MaxAboveBaseline(bound) => value <= bound,
        }
    }
}

/// The durations and repetitions of a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BenchTimings {
    /// Unmeasured time at the start of each load.
    pub warm_up_period: Duration,
    /// Measured time of each load.
    pub measured_period: Duration,
    /// Time spent on each raw machine measurement (disk, TCP, memory copy, CRC).
    pub limit_probe_duration: Duration,
    /// Number of times that each case is run.
    pub repetitions: usize,
}

impl BenchTimings {
    /// Timings of `make bench-full`.
    pub const FULL: Self = Self {
        warm_up_period: Duration::from_secs(3),
        measured_period: Duration::from_secs(10),
        limit_probe_duration: Duration::from_secs(2),
        repetitions: 5,
    };
    /// The timings that `make bench` uses.
    pub const SHORT: Self = Self {
        warm_up_period: Duration::from_secs(1),
        measured_period: Duration::from_secs(4),
        limit_probe_duration: Duration::from_secs(1),
        repetitions: 3,
    };
    /// Timings of `--quick`, for a smoke test.
    pub const QUICK: Self = Self {
        warm_up_period: Duration::from_millis(500),
        measured_period: Duration::from_secs(2),
        limit_probe_duration: Duration::from_millis(400),
        repetitions: 1,
    };
}
