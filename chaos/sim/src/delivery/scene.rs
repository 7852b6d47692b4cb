//! State shared by the group and queue simulations: randomness, time, the stream and the checkers.

use std::fmt;
use std::time::{Duration, Instant};

use meridian_coordination::group::Now;
use meridian_coordination::stored::GroupId;
use meridian_types::{Cursor, Lane, Origin, Partition, RegionId, StreamId, TenantId, Timestamp};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt as _, SeedableRng as _};

use crate::check::{Law, Laws};
use crate::coverage::Coverage;
use crate::trace::Trace;

pub const STREAM: StreamId = StreamId(1);
/// Wall-clock time at the start of a history, in Unix milliseconds.
const BEGINS: u64 = 1_800_000_000_000;
const MOST_PARTITIONS: u32 = 6;

/// The environment in which the group and the queue run.
pub struct Scene<'a> {
    pub rng: Rng,
    pub step: u64,
    pub now: u64,
    /// Whether fault injection has stopped.
    pub is_calm: bool,
    pub partitions: u32,
    /// Current end of the stream.
    pub end: Cursor,
    /// Time at which the coordinator's clock last jumped forward.
    pub set_ahead: Option<u64>,
    /// The coordinator's wall-clock time at simulated time 0.
    clock: u64,
    has_jumping_clock: bool,
    /// Instant that represents simulated time 0. Its value is arbitrary, because the cores only use differences between
    /// instants.
    zero: Instant,
    pub laws: Laws,
    pub met: &'a mut Coverage,
    trace: &'a mut Trace,
}

impl<'a> Scene<'a> {
    pub fn new(seed: u64, trace: &'a mut Trace, met: &'a mut Coverage) -> Self {
        let mut rng = Rng::seed_from_u64(!seed);
        Self {
            partitions: rng.random_range(1..4),
            has_jumping_clock: rng.random_ratio(1, 3),
            rng,
            step: 0,
            now: 0,
            is_calm: false,
            end: Cursor::start(STREAM),
            set_ahead: None,
            clock: BEGINS,
            zero: Instant::now() + Duration::from_secs(24 * 3600),
            laws: Laws::default(),
            met,
            trace,
        }
    }

    /// Advances time. May also add events or a partition, or make the clock jump.
    pub fn tick(&mut self, is_calm: bool) {
        (self.step, self.is_calm) = (self.step + 1, is_calm);
        self.now += self.rng.random_range(1..30);
        if self.partitions < MOST_PARTITIONS && self.fault(800) {
            self.partitions += 1;
            self.met.met("delivery: the stream gets a partition");
        }
        if self.fault(15) {
            let Lane { origin, partition, .. } = self.some_lane();
            let events = self.rng.random_range(1..4);
            self.end.set(origin, partition, self.end.next(origin, partition).plus(events));
        }
        if self.has_jumping_clock && self.fault(500) {
            let before = self.clock;
            self.clock = BEGINS + self.rng.random_range(0..20_000);
            self.set_ahead = (self.clock > before).then_some(self.now).or(self.set_ahead);
            self.met.met("delivery: the clock jumps");
        }
    }

    /// Returns true with probability 1 / `one_in`.
    pub fn chance(&mut self, times: u32) -> bool {
        self.rng.random_ratio(1, times)
    }

    /// Like `chance`, but always false once faults have stopped.
    pub fn fault(&mut self, times: u32) -> bool {
        !self.is_calm && self.chance(times)
    }

    pub fn some_lane(&mut self) -> Lane {
        let partition = Partition(self.rng.random_range(0..self.partitions));
        lanes_of(partition)[self.rng.random_range(0..2)]
    }

    /// The coordinator's clocks.
    pub fn clocks(&self) -> Now {
        Now { instant: self.zero + Duration::from_millis(self.now), time: Timestamp(self.clock + self.now) }
    }

    /// Converts an instant to simulated milliseconds.
    pub fn time_of(&self, instant: Instant) -> u64 {
        u64::try_from((instant - self.zero).as_millis()).unwrap_or(u64::MAX)
    }

    pub fn say(&mut self, what: fmt::Arguments<'_>) {
        self.trace.line(self.now * 1000, what);
    }

    pub fn judge(&mut self, law: Law, verdict: Result<(), String>) {
        if let Err(what) = &verdict {
            self.say(format_args!("BREACH of {law}: {what}"));
        }
        self.laws.judge(law, verdict);
    }
}

/// Returns a partition's lanes, one for each of the two publishing regions.
pub fn lanes_of(partition: Partition) -> [Lane; 2] {
    [1, 2].map(|region| Lane { stream: STREAM, partition, origin: Origin::first(RegionId(region)) })
}

pub fn group_id(name: &str) -> GroupId {
    GroupId { tenant: TenantId::DEFAULT, name: name.to_owned(), stream: STREAM }
}
