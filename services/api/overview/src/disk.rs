//! Tracks a node's disk usage and forecasts when the disk will be full.

use std::collections::VecDeque;

use meridian_types::Timestamp;
use meridian_wire::v1::NodeUsage;

/// The history used for a forecast. A minimum span is needed because volume files are allocated whole and ahead of use.
const FORECAST_FROM_MS: u64 = 10 * 60_000;
const FORECAST_NEEDS_MS: u64 = 60_000;

/// A node's disk usage, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUse {
    /// Capacity of the file system that holds the data.
    pub size: u64,
    /// Free space on that file system.
    pub free: u64,
    /// Size of the node's index.
    pub index: u64,
}

/// Recent samples of a node's disk usage.
#[derive(Debug, Default)]
pub struct DiskLooks {
    last: Option<(DiskUse, u64)>,
    free: VecDeque<(Timestamp, u64)>,
}

impl DiskLooks {
    /// Records a sample. `event_bytes` is the space used by events.
    pub fn note(&mut self, now: Timestamp, disk: DiskUse, events: u64) {
        // Leave the first sample out of the forecast, because a starting node preallocates files.
        if self.last.replace((disk, events)).is_some() {
            self.free.push_back((now, disk.free));
        }
        while self.free.front().is_some_and(|(at, _)| now.0.saturating_sub(at.0) > FORECAST_FROM_MS) {
            self.free.pop_front();
        }
    }

    /// Fills in the disk fields of `usage`. Returns `None` before the first sample.
    pub fn tell(&self, usage: NodeUsage) -> Option<NodeUsage> {
        let (disk, events) = self.last?;
        Some(NodeUsage {
            disk_bytes: disk.size,
            disk_free_bytes: disk.free,
            stored_bytes: events.saturating_add(disk.index),
            full_in_ms: full_in(self.free.iter().copied()),
            ..usage
        })
    }
}

/// Extrapolates the time until the disk is full, counted from the last sample. Returns `None` if free space is not
/// shrinking or the samples span too little time.
fn full_in(mut looks: impl DoubleEndedIterator<Item = (Timestamp, u64)>) -> Option<u64> {
    let (now, free) = looks.next_back()?;
    let (at, before) = looks.next()?;
    let passed = now.0.checked_sub(at.0).filter(|passed| *passed >= FORECAST_NEEDS_MS)?;
    let taken = before.checked_sub(free).filter(|taken| *taken > 0)?;
    u64::try_from(u128::from(free) * u128::from(passed) / u128::from(taken)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn looks(free: &[(u64, u64)]) -> impl DoubleEndedIterator<Item = (Timestamp, u64)> {
        free.iter().map(|(minute, free)| (Timestamp(minute * 60_000), free * GIB))
    }

    #[test]
    fn a_disk_is_full_when_as_much_is_taken_on() {
        assert_eq!(full_in(looks(&[(0, 100), (3, 98), (5, 90)])), Some(45 * 60_000), "10 GiB in 5 minutes");
        assert_eq!(full_in(looks(&[(0, 90), (5, 90)])), None, "it does not grow");
        assert_eq!(full_in(looks(&[(0, 90), (5, 95)])), None, "something was deleted");
        assert_eq!(full_in(looks(&[(0, 10), (5, 0)])), Some(0));
        assert_eq!(full_in(looks(&[(5, 90)])), None);
        assert_eq!(full_in([(Timestamp(0), GIB), (Timestamp(59_999), 0)].into_iter()), None, "a moment");
    }

    #[test]
    fn only_the_last_minutes_count_and_no_more_is_kept() {
        let (mut disk, mut free) = (DiskLooks::default(), 1_000 * GIB);
        assert_eq!(disk.tell(NodeUsage::default()), None);
        for look in 0..600 {
            // The disk fills for an hour, then stays constant.
            if look < 360 {
                free -= GIB;
            }
            let used = DiskUse { size: 1_000 * GIB, free, index: 5 };
            disk.note(Timestamp(look * 10_000), used, 7);
            let usage = disk.tell(NodeUsage::default()).unwrap();
            assert_eq!(usage.full_in_ms.is_some(), (7..419).contains(&look), "{look}");
            assert_eq!((usage.disk_free_bytes, usage.stored_bytes), (free, 12));
        }
        assert_eq!(disk.free.len(), 61);
    }
}
