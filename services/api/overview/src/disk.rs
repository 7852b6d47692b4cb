//! Tracks a node's disk usage and forecasts when the disk will be full.

use std::collections::VecDeque;

use meridian_types::Timestamp;
use meridian_wire::v1::NodeUsage;

/// Maximum age of the samples used for a disk-full forecast. The samples must span at least `MIN_FORECAST_HISTORY_MS`,
/// because usage grows in steps as volume files are preallocated.
const FORECAST_WINDOW_MS: u64 = 10 * 60_000;
const MIN_FORECAST_HISTORY_MS: u64 = 60_000;
/// The forecast ignores the samples taken within this time of the first one, because a starting node preallocates
/// files.
const FORECAST_WARM_UP_MS: u64 = 2 * 60_000;

/// A node's disk usage, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Capacity of the file system that holds the data.
    pub capacity_bytes: u64,
    /// Free space on that file system.
    pub free_bytes: u64,
    /// Size of the node's index.
    pub index_bytes: u64,
}

/// Recent samples of a node's disk usage.
#[derive(Debug, Default)]
pub struct DiskSamples {
    first_sample_at: Option<Timestamp>,
    latest_usage_and_event_bytes: Option<(DiskUsage, u64)>,
    free_bytes_history: VecDeque<(Timestamp, u64)>,
}

impl DiskSamples {
    /// Records a sample. `event_bytes` is the space used by events.
    pub fn record_sample(&mut self, now: Timestamp, disk: DiskUsage, event_bytes: u64) {
        self.latest_usage_and_event_bytes = Some((disk, event_bytes));
        if now.0.saturating_sub(self.first_sample_at.get_or_insert(now).0) >= FORECAST_WARM_UP_MS {
            self.free_bytes_history.push_back((now, disk.free_bytes));
        }
        while self
            .free_bytes_history
            .front()
            .is_some_and(|(sampled_at, _)| now.0.saturating_sub(sampled_at.0) > FORECAST_WINDOW_MS)
        {
            self.free_bytes_history.pop_front();
        }
    }

    /// Fills in the disk fields of `usage`. Returns `None` before the first sample.
    pub fn fill_disk_fields(&self, usage: NodeUsage) -> Option<NodeUsage> {
        let (disk, event_bytes) = self.latest_usage_and_event_bytes?;
        Some(NodeUsage {
            disk_bytes: disk.capacity_bytes,
            disk_free_bytes: disk.free_bytes,
            stored_bytes: event_bytes.saturating_add(disk.index_bytes),
            full_in_ms: ms_until_full(self.free_bytes_history.iter().copied()),
            ..usage
        })
    }
}

/// Extrapolates the time until the disk is full, counted from the last sample. Returns `None` if free space is not
/// shrinking or the samples span too little time.
fn ms_until_full(mut samples: impl DoubleEndedIterator<Item = (Timestamp, u64)>) -> Option<u64> {
    let (now, free) = samples.next_back()?;
    let (sampled_at, earlier_free_bytes) = samples.next()?;
    let elapsed_ms =
        now.0.checked_sub(sampled_at.0).filter(|elapsed_ms| *elapsed_ms >= MIN_FORECAST_HISTORY_MS)?;
    let consumed_bytes = earlier_free_bytes.checked_sub(free).filter(|consumed_bytes| *consumed_bytes > 0)?;
    u64::try_from(u128::from(free) * u128::from(elapsed_ms) / u128::from(consumed_bytes)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn free_space_samples(free_samples: &[(u64, u64)]) -> impl DoubleEndedIterator<Item = (Timestamp, u64)> {
        free_samples.iter().map(|(minute, free_samples)| (Timestamp(minute * 60_000), free_samples * GIB))
    }

    #[test]
    fn extrapolates_time_until_full() {
        assert_eq!(
            ms_until_full(free_space_samples(&[(0, 100), (3, 98), (5, 90)])),
            Some(45 * 60_000),
            "10 GiB in 5 minutes"
        );
        assert_eq!(ms_until_full(free_space_samples(&[(0, 90), (5, 90)])), None, "it does not grow");
        assert_eq!(ms_until_full(free_space_samples(&[(0, 90), (5, 95)])), None, "something was deleted");
        assert_eq!(ms_until_full(free_space_samples(&[(0, 10), (5, 0)])), Some(0));
        assert_eq!(ms_until_full(free_space_samples(&[(5, 90)])), None);
        assert_eq!(
            ms_until_full([(Timestamp(0), GIB), (Timestamp(59_999), 0)].into_iter()),
            None,
            "a moment"
        );
    }

    #[test]
    fn retains_only_recent_samples() {
        let (mut disk, mut free_bytes) = (DiskSamples::default(), 1_000 * GIB);
        assert_eq!(disk.fill_disk_fields(NodeUsage::default()), None);
        for sample in 0..600 {
            // The disk fills for an hour, then stays constant.
            if sample < 360 {
                free_bytes -= GIB;
            }
            let disk_usage = DiskUsage { capacity_bytes: 1_000 * GIB, free_bytes, index_bytes: 5 };
            disk.record_sample(Timestamp(sample * 10_000), disk_usage, 7);
            let usage = disk.fill_disk_fields(NodeUsage::default()).unwrap();
            assert_eq!(usage.full_in_ms.is_some(), (18..419).contains(&sample), "{sample}");
            assert_eq!((usage.disk_free_bytes, usage.stored_bytes), (free_bytes, 12));
        }
        assert_eq!(disk.free_bytes_history.len(), 61);
    }
}
