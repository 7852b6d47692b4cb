//! Schedules events and stamps each value with its due time, so that a reader can compute its latency.
//!
//! Times are relative to the start of the load. Publisher and reader run in this process and share one monotonic clock.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

/// Number of distinct keys, enough to use every partition. Events with the same key stay in order.
const KEYS: u64 = 1000;
/// Size of the pool of incompressible bytes from which values are sliced.
const POOL_BYTES: usize = 1 << 20;

/// Computes when each event is due to be sent, at a fixed rate.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    rate: u64,
}

impl Pace {
    /// `rate` is in events per second.
    pub const fn new(rate: u64) -> Self {
        Self { rate }
    }

    /// Returns the due time of event `index`, relative to the start. It is computed from the index so that rounding
    /// errors do not accumulate.
    pub fn due(self, index: u64) -> Duration {
        let nanos = u128::from(index) * 1_000_000_000 / u128::from(self.rate);
        Duration::from_nanos(nanos as u64)
    }
}

/// A monotonic clock that counts from the start of a load.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    pub fn start() -> Self {
        Self { start: Instant::now() }
    }

    /// Returns the time since the start.
    pub fn now(self) -> Duration {
        self.start.elapsed()
    }

    /// Blocks the thread until `due`, or returns immediately if that has passed.
    pub fn sleep_until(self, due: Duration) {
        let wait = due.saturating_sub(self.now());
        if !wait.is_zero() {
            std::thread::sleep(wait);
        }
    }
}

/// The header at the start of each event value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// Position of the event in the load, starting at 0.
    pub index: u64,
    /// When the event was scheduled to be sent, or when it was sent in a full-speed load.
    pub due: Duration,
}

impl Stamp {
    /// Encoded size of a stamp.
    pub const BYTES: usize = 16;

    /// Reads the stamp from a value, or returns `None` if the value is too short.
    pub fn parse(value: &[u8]) -> Option<Self> {
        let (index, rest) = value.split_first_chunk::<8>()?;
        let (nanos, _) = rest.split_first_chunk::<8>()?;
        Some(Self {
            index: u64::from_le_bytes(*index),
            due: Duration::from_nanos(u64::from_le_bytes(*nanos)),
        })
    }
}

/// Generates the keys and values of events.
#[derive(Clone, Debug)]
pub struct EventGenerator {
    pool: Bytes,
    keys: Vec<Bytes>,
    size: usize,
}

impl EventGenerator {
    /// Creates a deterministic generator of values of `size` bytes, and at least [`EventStamp::BYTES`].
    pub fn new(size: usize) -> Self {
        let size = size.max(Stamp::BYTES);
        let mut pool = vec![0; POOL_BYTES + size];
        StdRng::seed_from_u64(1).fill_bytes(&mut pool);
        let keys = (0..KEYS).map(|key| format!("key-{key:03}").into()).collect();
        Self { pool: pool.into(), keys, size }
    }

    /// Returns a value that starts with `stamp`.
    pub fn value(&self, stamp: Stamp) -> Bytes {
        let mut value = Vec::with_capacity(self.size);
        value.extend_from_slice(&stamp.index.to_le_bytes());
        value.extend_from_slice(&(stamp.due.as_nanos() as u64).to_le_bytes());
        let rest = self.size - Stamp::BYTES;
        // A prime stride gives each event a different, unaligned slice of the pool.
        let offset = (stamp.index.wrapping_mul(7919) % POOL_BYTES as u64) as usize;
        value.extend_from_slice(&self.pool[offset..offset + rest]);
        value.into()
    }

    /// Returns the key of event `index`.
    pub fn key(&self, index: u64) -> Bytes {
        self.keys[(index % KEYS) as usize].clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_times_do_not_drift() {
        let pace = Pace::new(3);
        assert_eq!(pace.due(0), Duration::ZERO);
        assert_eq!(pace.due(3_000_000_000), Duration::from_secs(1_000_000_000));
        assert!(pace.due(29) < Duration::from_secs(10) && pace.due(30) >= Duration::from_secs(10));
    }

    #[test]
    fn value_carries_its_stamp() {
        let events = EventGenerator::new(1024);
        let stamp = Stamp { index: 77, due: Duration::from_micros(1_234_567) };
        let value = events.value(stamp);
        assert_eq!(value.len(), 1024);
        assert_eq!(Stamp::parse(&value), Some(stamp));
        assert_eq!(Stamp::parse(&value[..Stamp::BYTES - 1]), None);
        assert_eq!(EventGenerator::new(0).value(stamp).len(), Stamp::BYTES);
        let other = events.value(Stamp { index: 78, ..stamp });
        assert_ne!(value[Stamp::BYTES..], other[Stamp::BYTES..]);
    }
}
