//! Limits the operations per second of a simulated disk, as cloud providers do.
//!
//! Each 100 ms window has a quota of operations. Once it is used up, the disk stalls until the next window.

use std::time::{Duration, Instant};

const IOPS_WINDOWS_PER_SECOND: u32 = 10;
/// The largest write that counts as one operation.
const MAX_BYTES_PER_DISK_OPERATION: u64 = 256 << 10;

#[derive(Debug)]
pub struct IopsLimit {
    operations_per_window: u64,
    /// Start of the quota window that contains the latest operation. It is in the future while the disk stalls.
    window_start: Instant,
    operations_in_window: u64,
}

impl IopsLimit {
    pub fn new(iops: u32, now: Instant) -> Self {
        let operations_per_window = u64::from(iops / IOPS_WINDOWS_PER_SECOND).max(1);
        Self { operations_per_window, window_start: now, operations_in_window: 0 }
    }

    /// Counts the operations of a sync (writing `dirty_bytes`, plus one cache flush), and returns how long the sync
    /// must wait.
    pub fn record_sync_and_get_delay(&mut self, dirty_bytes: u64, now: Instant) -> Duration {
        let window = Duration::from_secs(1) / IOPS_WINDOWS_PER_SECOND;
        if now >= self.window_start + window {
            (self.window_start, self.operations_in_window) = (now, 0);
        }
        self.operations_in_window += dirty_bytes.div_ceil(MAX_BYTES_PER_DISK_OPERATION) + 1;
        while self.operations_in_window > self.operations_per_window {
            self.operations_in_window -= self.operations_per_window;
            self.window_start += window;
        }
        self.window_start.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalls_until_next_window_when_quota_is_used() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut limit = IopsLimit::new(40, start);
        let delays = [0, 10, 20, 30, 40].map(|at| limit.record_sync_and_get_delay(4096, start + ms(at)));
        assert_eq!(delays, [0, 0, 80, 70, 160].map(ms));
        // An idle disk saves up no quota, so these nine operations need three windows.
        assert_eq!(
            limit.record_sync_and_get_delay(8 * MAX_BYTES_PER_DISK_OPERATION, start + ms(5000)),
            ms(200)
        );
    }
}
