//! Chooses the CPU priority of the cleaner's scans. A low priority protects publishes, but saturated cores can starve it.

use std::ops::Range;

/// Scans must be this many times faster than the volume's writes, because a file can be scanned twice and is then
/// rewritten. The I/O scheduler's pauses alone allow a factor of four.
const MIN_SCAN_TO_WRITE_RATIO: u64 = 3;
/// After a slow scan, the normal priority lasts for this multiple of the bytes that were written during it.
const NORMAL_PRIORITY_FACTOR: u64 = 16;

/// Measures time as the total bytes written to the volume.
#[derive(Debug, Default)]
pub(crate) struct ScanPriority {
    normal_until: u64,
}

impl ScanPriority {
    pub fn is_low(&self, written_bytes: u64) -> bool {
        written_bytes >= self.normal_until
    }

    /// Records a scan of `scanned_bytes`, during which the volume's writes advanced over `written`.
    pub fn record_scan(&mut self, scanned_bytes: u64, written: Range<u64>) {
        let written_bytes = written.end.saturating_sub(written.start);
        if written_bytes * MIN_SCAN_TO_WRITE_RATIO > scanned_bytes {
            self.normal_until = self.normal_until.max(written.end + written_bytes * NORMAL_PRIORITY_FACTOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: u64 = 1000;

    /// Scans 1,000 files, each once it is written. A scan lasts for `cost(is_low, file)` bytes of writes. Returns the
    /// largest backlog in files, and the number of scans at normal priority.
    fn simulate(cost: impl Fn(bool, u64) -> u64) -> (u64, u64) {
        let (mut priority, mut written, mut largest_backlog, mut normal_scans) =
            (ScanPriority::default(), 0, 0, 0);
        for file in 0..1000 {
            let start = u64::max(written, (file + 1) * FILE_BYTES);
            let is_low = priority.is_low(start);
            written = start + cost(is_low, file);
            priority.record_scan(FILE_BYTES, start..written);
            largest_backlog = largest_backlog.max(written / FILE_BYTES - file);
            normal_scans += u64::from(!is_low);
        }
        (largest_backlog, normal_scans)
    }

    #[test]
    fn starved_scans_leave_the_backlog_of_only_one_slow_scan() {
        for slow_files in [1, 3, 20] {
            let (largest_backlog, _) =
                simulate(|is_low, _| if is_low { slow_files * FILE_BYTES } else { FILE_BYTES / 2 });
            assert_eq!(largest_backlog, slow_files + 1);
        }
    }

    #[test]
    fn scans_that_the_scheduler_paces_keep_their_low_priority() {
        assert_eq!(simulate(|_, _| FILE_BYTES / 4), (1, 0));
    }

    #[test]
    fn priority_drops_again_after_a_slow_scan() {
        let (_, normal_scans) = simulate(|_, file| if file == 0 { FILE_BYTES } else { 0 });
        assert_eq!(normal_scans, NORMAL_PRIORITY_FACTOR);
    }
}
