//! Schedules events and stamps each value with its due time, so that a reader can compute its latency.
//!
//! Times are relative to the start of the load. Publisher and reader run in this process and share one monotonic clock.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

/// Number of distinct keys, enough to use every partition. Events with the same key stay in order.
const KEY_COUNT: u64 = 1000;
/// Size of the pool of incompressible bytes from which values are sliced.
const RANDOM_POOL_BYTES: usize = 1 << 20;
const MAX_VALUE_BYTES: usize = 1 << 20;

/// Computes when each event is due to be sent, at a fixed rate.
#[derive(Clone, Copy, Debug)]
pub struct SendSchedule {
    events_per_sec: u64,
}

impl SendSchedule {
    pub const fn new(events_per_sec: u64) -> Self {
        Self { events_per_sec }
    }

    /// Returns the due time of event `index`, relative to the start. It is computed from the index so that rounding
    /// errors do not accumulate.
    pub fn scheduled_send_time(self, index: u64) -> Duration {
        let nanos = u128::from(index) * 1_000_000_000 / u128::from(self.events_per_sec);
        Duration::from_nanos(nanos as u64)
    }
}

/// A monotonic clock that counts from the start of a load.
#[derive(Clone, Copy, Debug)]
pub struct LoadClock {
    start: Instant,
}

impl LoadClock {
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
pub struct ValueHeader {
    /// Position of the event in the load, starting at 0.
    pub index: u64,
    /// When the event was scheduled to be sent, or when it was sent in a full-speed load.
    pub scheduled_send_time: Duration,
}

impl ValueHeader {
    /// Encoded size of a value header.
    pub const ENCODED_BYTES: usize = 16;

    /// Reads the header from an event value, or returns `None` if the value is too short.
    pub fn parse(value: &[u8]) -> Option<Self> {
        let (index, after_index) = value.split_first_chunk::<8>()?;
        let (nanos, _) = after_index.split_first_chunk::<8>()?;
        Some(Self {
            index: u64::from_le_bytes(*index),
            scheduled_send_time: Duration::from_nanos(u64::from_le_bytes(*nanos)),
        })
    }
}

/// Incompressible bytes from which values are sliced. Slices of static data need no reference count.
static RANDOM_BYTE_POOL: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut pool = vec![0; RANDOM_POOL_BYTES + MAX_VALUE_BYTES];
    StdRng::seed_from_u64(1).fill_bytes(&mut pool);
    pool
});
static EVENT_KEYS: LazyLock<Vec<String>> =
    LazyLock::new(|| (0..KEY_COUNT).map(|key| format!("key-{key:03}")).collect());

/// Generates the keys and values of events.
#[derive(Clone, Debug)]
pub struct EventGenerator {
    random_byte_pool: &'static [u8],
    keys: &'static [String],
    value_bytes: usize,
}

impl EventGenerator {
    /// Creates a deterministic generator of values of `value_bytes` bytes, clamped between the header size and 1 MiB.
    pub fn new(value_bytes: usize) -> Self {
        let value_bytes = value_bytes.clamp(ValueHeader::ENCODED_BYTES, MAX_VALUE_BYTES);
        Self { random_byte_pool: &RANDOM_BYTE_POOL, keys: &EVENT_KEYS, value_bytes }
    }

    /// Returns an event value that starts with the header `stamp`.
    pub fn value(&self, stamp: ValueHeader) -> Bytes {
        let mut value = Vec::with_capacity(self.value_bytes);
        value.extend_from_slice(&stamp.index.to_le_bytes());
        value.extend_from_slice(&(stamp.scheduled_send_time.as_nanos() as u64).to_le_bytes());
        value.extend_from_slice(&self.value_without_header(stamp.index)[ValueHeader::ENCODED_BYTES..]);
        value.into()
    }

    /// Returns the value of event `index` without a `ValueHeader`.
    pub fn value_without_header(&self, index: u64) -> Bytes {
        // A prime stride gives each event a different, unaligned slice of the pool.
        let byte_offset = (index.wrapping_mul(7919) % RANDOM_POOL_BYTES as u64) as usize;
        Bytes::from_static(&self.random_byte_pool[byte_offset..byte_offset + self.value_bytes])
    }

    /// Returns the key of event `index`.
    pub fn key(&self, index: u64) -> Bytes {
        Bytes::from_static(self.keys[(index % KEY_COUNT) as usize].as_bytes())
    }
}

/// Returns a unique key for event `index`. Like random UUIDs, consecutive keys share no prefix.
pub fn idempotency_key(index: u64) -> String {
    // Multiplication by an odd number is a bijection.
    format!("{:032x}", u128::from(index + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

pub fn time_since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_times_do_not_drift() {
        let schedule = SendSchedule::new(3);
        assert_eq!(schedule.scheduled_send_time(0), Duration::ZERO);
        assert_eq!(schedule.scheduled_send_time(3_000_000_000), Duration::from_secs(1_000_000_000));
        assert!(
            schedule.scheduled_send_time(29) < Duration::from_secs(10)
                && schedule.scheduled_send_time(30) >= Duration::from_secs(10)
        );
    }

    #[test]
    fn event_value_encodes_index_and_due_time() {
        let events = EventGenerator::new(1024);
        let stamp = ValueHeader { index: 77, scheduled_send_time: Duration::from_micros(1_234_567) };
        let value = events.value(stamp);
        assert_eq!(value.len(), 1024);
        assert_eq!(ValueHeader::parse(&value), Some(stamp));
        assert_eq!(ValueHeader::parse(&value[..ValueHeader::ENCODED_BYTES - 1]), None);
        assert_eq!(EventGenerator::new(0).value(stamp).len(), ValueHeader::ENCODED_BYTES);
        let other_value = events.value(ValueHeader { index: 78, ..stamp });
        assert_ne!(value[ValueHeader::ENCODED_BYTES..], other_value[ValueHeader::ENCODED_BYTES..]);
    }
}
