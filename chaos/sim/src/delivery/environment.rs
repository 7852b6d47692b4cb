//! State shared by the group and queue simulations: randomness, time, the stream and the checkers.

use std::fmt;
use std::time::{Duration, Instant};

use meridian_coordination::group::CurrentTime;
use meridian_coordination::stored::GroupId;
use meridian_types::{Cursor, Lane, Origin, Partition, RegionId, StreamId, TenantId, Timestamp};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt as _, SeedableRng as _};

use crate::check::{Invariant, InvariantCheckers};
use crate::coverage::Coverage;
use crate::trace::Trace;

pub const STREAM: StreamId = StreamId(1);
/// Wall-clock time at the start of a simulation run, in Unix milliseconds.
const START_TIME_MS: u64 = 1_800_000_000_000;
const MAX_PARTITIONS: u32 = 6;

/// The environment in which the group and the queue run.
pub struct DeliverySimEnvironment<'a> {
    pub rng: Rng,
    pub step_count: u64,
    pub now_ms: u64,
    /// Whether fault injection has stopped.
    pub faults_stopped: bool,
    pub partition_count: u32,
    /// Current end of the stream.
    pub stream_end: Cursor,
    /// Time at which the coordinator's clock last jumped forward.
    pub last_clock_jump_ms: Option<u64>,
    /// The coordinator's wall-clock time at simulated time 0.
    wall_clock_offset_ms: u64,
    has_jumping_clock: bool,
    /// Instant that represents simulated time 0. Its value is arbitrary, because the cores only use differences between
    /// instants.
    base_instant: Instant,
    pub checkers: InvariantCheckers,
    pub coverage: &'a mut Coverage,
    trace: &'a mut Trace,
}

impl<'a> DeliverySimEnvironment<'a> {
    pub fn new(seed: u64, trace: &'a mut Trace, coverage: &'a mut Coverage) -> Self {
        let mut rng = Rng::seed_from_u64(!seed);
        Self {
            partition_count: rng.random_range(1..4),
            has_jumping_clock: rng.random_ratio(1, 3),
            rng,
            step_count: 0,
            now_ms: 0,
            faults_stopped: false,
            stream_end: Cursor::start(STREAM),
            last_clock_jump_ms: None,
            wall_clock_offset_ms: START_TIME_MS,
            base_instant: Instant::now() + Duration::from_secs(24 * 3600),
            checkers: InvariantCheckers::default(),
            coverage,
            trace,
        }
    }

    /// Advances time. May also add events or a partition, or make the clock jump.
    pub fn tick(&mut self, faults_stopped: bool) {
        (self.step_count, self.faults_stopped) = (self.step_count + 1, faults_stopped);
        self.now_ms += self.rng.random_range(1..30);
        if self.partition_count < MAX_PARTITIONS && self.should_inject_fault(800) {
            self.partition_count += 1;
            self.coverage.record_hit("delivery: the stream gets a partition");
        }
        if self.should_inject_fault(15) {
            let Lane { origin, partition, .. } = self.random_lane();
            let event_count = self.rng.random_range(1..4);
            self.stream_end.set(origin, partition, self.stream_end.next(origin, partition).plus(event_count));
        }
        if self.has_jumping_clock && self.should_inject_fault(500) {
            let old_clock_base_ms = self.wall_clock_offset_ms;
            self.wall_clock_offset_ms = START_TIME_MS + self.rng.random_range(0..20_000);
            self.last_clock_jump_ms = (self.wall_clock_offset_ms > old_clock_base_ms)
                .then_some(self.now_ms)
                .or(self.last_clock_jump_ms);
            self.coverage.record_hit("delivery: the clock jumps");
        }
    }

    /// Returns true with probability 1 / `one_in`.
    pub fn one_in_chance(&mut self, one_in: u32) -> bool {
        self.rng.random_ratio(1, one_in)
    }

    /// Like `one_in_chance`, but always false once faults have stopped.
    pub fn should_inject_fault(&mut self, one_in: u32) -> bool {
        !self.faults_stopped && self.one_in_chance(one_in)
    }

    pub fn random_lane(&mut self) -> Lane {
        let partition = Partition(self.rng.random_range(0..self.partition_count));
        lanes_of(partition)[self.rng.random_range(0..2)]
    }

    /// Returns the coordinator's monotonic and wall-clock time.
    pub fn current_times(&self) -> CurrentTime {
        CurrentTime {
            instant: self.base_instant + Duration::from_millis(self.now_ms),
            wall_time: Timestamp(self.wall_clock_offset_ms + self.now_ms),
        }
    }

    /// Converts an instant to simulated milliseconds.
    pub fn to_simulated_ms(&self, instant: Instant) -> u64 {
        u64::try_from((instant - self.base_instant).as_millis()).unwrap_or(u64::MAX)
    }

    pub fn log(&mut self, message: fmt::Arguments<'_>) {
        self.trace.write_line(self.now_ms * 1000, message);
    }

    pub fn record_result(&mut self, invariant: Invariant, result: Result<(), String>) {
        if let Err(message) = &result {
            self.log(format_args!("BREACH of {invariant}: {message}"));
        }
        self.checkers.record_result(invariant, result);
    }
}

/// Returns a partition's lanes, one for each of the two publishing regions.
pub fn lanes_of(partition: Partition) -> [Lane; 2] {
    [1, 2].map(|region| Lane { stream: STREAM, partition, origin: Origin::first(RegionId(region)) })
}

pub fn group_id(name: &str) -> GroupId {
    GroupId { tenant: TenantId::DEFAULT, name: name.to_owned(), stream: STREAM }
}
