//! Types that describe a benchmark: the system, topology, workload, timings and targets.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Partitions per stream, in systems that have them. This is the default of `meridian stream create`.
pub const PARTITIONS: u32 = 4;
/// Default size of an event's value.
pub const VALUE_BYTES: usize = 1024;
/// Maximum unacknowledged events when each is sent on its own. NATS clients allow 4,000 by default, but JetStream was
/// fastest with 1,024 on this kind of machine.
pub const WINDOW: usize = 1024;

/// A system under test and its configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum System {
    /// Meridian, which always syncs an event before acknowledging it.
    Meridian(Security),
    /// NATS JetStream.
    JetStream(Sync),
    /// Apache Kafka with MirrorMaker 2.
    Kafka(Flush, Tuned),
}

/// Whether Meridian uses TLS and authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Security {
    /// Plaintext without authentication, the default on loopback.
    Off,
    /// TLS for client and peer connections, and an API key on each call, as in `meridian dev --secure`.
    On,
}

/// When JetStream syncs its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Sync {
    /// Every two minutes (the default), so an acknowledged message may exist only in memory.
    Lazy,
    /// On every write (`sync_interval: always`).
    Always,
}

/// When Kafka syncs its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Flush {
    /// Left to the operating system, which is the default.
    Default,
    /// `log.flush.interval.messages=1`.
    EachMessage,
}

/// The tuning goal of MirrorMaker and the Kafka clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tuned {
    /// Small batches, sent immediately.
    Latency,
    /// Large batches.
    Throughput,
}

impl System {
    /// Returns the name used in tables and records.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Meridian(Security::Off) => "meridian",
            Self::Meridian(Security::On) => "meridian-secure",
            Self::JetStream(Sync::Lazy) => "jetstream-lazy",
            Self::JetStream(Sync::Always) => "jetstream-always",
            Self::Kafka(Flush::Default, Tuned::Latency) => "kafka-latency",
            Self::Kafka(Flush::Default, Tuned::Throughput) => "kafka-throughput",
            Self::Kafka(Flush::EachMessage, Tuned::Latency) => "kafka-latency-flush",
            Self::Kafka(Flush::EachMessage, Tuned::Throughput) => "kafka-throughput-flush",
        }
    }
}

/// The layout of regions and nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// One region with one node, without mirroring.
    Alone,
    /// One region with three nodes. An event is acknowledged once two of them have it.
    Trio,
    /// Two single-node regions on loopback, where the second mirrors the first.
    Two,
    /// Two regions in separate network namespaces, connected by the WAN relay.
    Wan(Line),
}

/// The simulated network link between two regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Line {
    pub round_trip_ms: u64,
    /// Packet loss in each direction, in parts per million.
    pub lost_of_million: u32,
}

impl Line {
    pub const fn round_trip(self) -> Duration {
        Duration::from_millis(self.round_trip_ms)
    }
}

impl Place {
    /// Returns the region names. Events are published in the first and mirrored to the second, if there is one.
    pub const fn regions(self) -> &'static [&'static str] {
        match self {
            Self::Alone | Self::Trio => &["us"],
            Self::Two | Self::Wan(_) => &["us", "eu"],
        }
    }

    pub const fn mirrors(self) -> bool {
        self.regions().len() > 1
    }

    /// Returns the minimum network delay between the regions.
    pub fn one_way(self) -> Duration {
        match self {
            Self::Wan(line) => line.round_trip() / 2,
            Self::Alone | Self::Trio | Self::Two => Duration::ZERO,
        }
    }
}

/// How a client groups events into requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Shape {
    /// One individually acknowledged message per event. Meridian uses `PublishBatches` with single-event batches.
    Single,
    /// One unary `Publish` call per event. Only Meridian supports this.
    Call,
    /// The client's default batching. JetStream uses its batched ingest.
    Batched,
    /// Batches of about this many bytes.
    Batches(usize),
}

/// The work that a case measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Publishes events, and reads them if the load has readers.
    Publish(Publish),
    /// Mirrors a backlog of this many events.
    CatchUp(u64),
    /// Restarts after SIGKILL on a volume of this many bytes.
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
pub struct Publish {
    pub shape: Shape,
    pub size: usize,
    /// Events per second in an open loop. `None` sends as fast as acks allow.
    pub pace: Option<u64>,
    /// Maximum number of unacknowledged events. `None` leaves it to the client's limits.
    pub window: Option<usize>,
    /// Number of events after which to stop. `None` stops when the measured period ends.
    pub most: Option<u64>,
    /// Number of consumers in the last region, each of which reads every event.
    pub readers: usize,
    pub before: Before,
}

/// Streams or data created before a load starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Before {
    Nothing,
    /// This many idle streams.
    Streams(u64),
    /// This many bytes in another stream.
    Bytes(u64),
}

impl Publish {
    /// Returns a full-speed load without readers.
    pub const fn max(shape: Shape, window: Option<usize>) -> Self {
        Self { shape, size: VALUE_BYTES, pace: None, window, most: None, readers: 0, before: Before::Nothing }
    }

    /// Returns a fixed-rate load of single events with one reader.
    pub const fn paced(rate: u64) -> Self {
        Self { pace: Some(rate), readers: 1, ..Self::max(Shape::Single, None) }
    }
}

/// One system running one workload, shown as one line of a row's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Case {
    /// Name that is unique within the row.
    pub name: String,
    pub system: System,
    pub place: Place,
    pub work: Work,
}

/// A named benchmark: cases that are measured in alternation, and their targets.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    /// The name accepted by `--only`.
    pub name: &'static str,
    /// Description shown in the report.
    pub title: &'static str,
    /// The cases, in the order in which each turn runs them.
    pub cases: Vec<Case>,
    pub figures: Vec<Figure>,
    /// Whether `make bench` includes this row. `make bench-full` runs all rows.
    pub quick: bool,
}

impl Row {
    /// Keeps only the selected cases, and the targets that refer only to them.
    pub fn retain(&mut self, is_wanted: impl Fn(&Case) -> bool) {
        self.cases.retain(is_wanted);
        let names: Vec<&str> = self.cases.iter().map(|case| case.name.as_str()).collect();
        self.figures.retain(|figure| {
            names.contains(&figure.ours) && figure.theirs.is_none_or(|theirs| names.contains(&theirs))
        });
    }
}

/// A performance target for one case, usually relative to another.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Figure {
    pub measure: Measure,
    /// Name of the case that is evaluated.
    pub ours: &'static str,
    /// Name of the baseline case, or `None` if the bound is absolute.
    pub theirs: Option<&'static str>,
    pub bound: Bound,
}

/// The quantity that a target compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Events per second.
    Rate,
    /// Bytes per second.
    Bytes,
    /// Events per second of server CPU time.
    RatePerCpu,
    /// Server CPU time per event.
    Cpu,
    /// Median time from an event's due time to its ack.
    AckP50,
    /// 99th percentile of the time from an event's due time to its ack.
    AckP99,
    /// Median time from an event's due time until it is read in the other region.
    LagP50,
    /// 99th percentile of the time from an event's due time until it is read in the other region.
    LagP99,
    /// Median lag minus the one-way network delay, in milliseconds.
    AboveOneWay,
    /// Highest peak memory of any node.
    Memory,
    /// Elapsed time.
    Seconds,
    /// Bytes read from disk.
    Read,
}

/// A limit on a ratio, value or difference.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Bound {
    AtLeast(f64),
    AtMost(f64),
    /// At most this much above the baseline, in the metric's unit.
    Above(f64),
}

impl Bound {
    /// Returns the ratio or difference that this bound applies to, or `None` if the divisor is not positive.
    pub fn compare(self, ours: f64, theirs: f64) -> Option<f64> {
        match self {
            Self::Above(_) => Some(ours - theirs),
            Self::AtLeast(_) | Self::AtMost(_) => (theirs > 0.0).then(|| ours / theirs),
        }
    }

    pub fn holds(self, value: f64) -> bool {
        match self {
            Self::AtLeast(bound) => value >= bound,
            Self::AtMost(bound) | Self::Above(bound) => value <= bound,
        }
    }
}

/// The durations and repetitions of a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spans {
    /// Unmeasured time at the start of each load.
    pub warm: Duration,
    /// Measured time of each load.
    pub counted: Duration,
    /// Time spent measuring each machine limit.
    pub limit: Duration,
    /// Number of times that each case is run.
    pub turns: usize,
}

impl Spans {
    /// Timings of `make bench-full`.
    pub const FULL: Self = Self {
        warm: Duration::from_secs(3),
        counted: Duration::from_secs(10),
        limit: Duration::from_secs(2),
        turns: 5,
    };
    /// Timings of `make bench`.
    pub const SHORT: Self = Self {
        warm: Duration::from_secs(1),
        counted: Duration::from_secs(4),
        limit: Duration::from_secs(1),
        turns: 3,
    };
    /// Timings of `--quick`, for a smoke test.
    pub const QUICK: Self = Self {
        warm: Duration::from_millis(500),
        counted: Duration::from_secs(2),
        limit: Duration::from_millis(400),
        turns: 1,
    };
}
