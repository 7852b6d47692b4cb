//! Tracks the disk's fsync latency over the last few minutes.
//!
//! Samples come from the volume's writes. If there are too few, the disk is probed on request with small writes to a
//! temporary file, never to the volume.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use meridian_wire::v1;
use parking_lot::Mutex;

/// Length of one sample period. Latency samples are kept for the current and the previous period.
const SAMPLE_PERIOD_LENGTH: Duration = Duration::from_secs(5 * 60);
/// Minimum number of latency samples for a meaningful 99th percentile.
const MIN_LATENCY_SAMPLES: u64 = 50;
const MAX_SYNC_PROBE_DURATION: Duration = Duration::from_secs(2);
/// Bytes written before each probe sync.
const SYNC_PROBE_WRITE_BYTES: usize = 4096;
/// Highest sync latency that the histogram records. Higher latencies are clamped to this value.
const MAX_RECORDED_LATENCY_US: u64 = 60_000_000;

/// Recent disk sync latencies.
#[derive(Default)]
pub(crate) struct DiskSyncLatencies {
    samples: Mutex<RollingLatencySamples>,
    probe_lock: Mutex<()>,
}

/// Disk sync latencies in two consecutive periods: the current period and the previous one.
struct RollingLatencySamples {
    rotated_at: Instant,
    current_period: LatencySamplePeriod,
    previous_period: LatencySamplePeriod,
}

#[derive(Clone)]
struct LatencySamplePeriod {
    latencies: Histogram<u32>,
    has_probe_samples: bool,
}

impl Default for LatencySamplePeriod {
    fn default() -> Self {
        // Two significant digits are precise enough, and keep the histogram at 10 KiB.
        let latencies = Histogram::new_with_bounds(1, MAX_RECORDED_LATENCY_US, 2);
        Self {
            latencies: latencies.unwrap_or_else(|_| unreachable!("the histogram bounds are valid")),
            has_probe_samples: false,
        }
    }
}

impl Default for RollingLatencySamples {
    fn default() -> Self {
        Self {
            rotated_at: Instant::now(),
            current_period: LatencySamplePeriod::default(),
            previous_period: LatencySamplePeriod::default(),
        }
    }
}

impl RollingLatencySamples {
    fn rotate_if_due(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.rotated_at);
        if elapsed < SAMPLE_PERIOD_LENGTH {
            return;
        }
        let finished_period = std::mem::take(&mut self.current_period);
        self.previous_period =
            if elapsed < 2 * SAMPLE_PERIOD_LENGTH { finished_period } else { LatencySamplePeriod::default() };
        self.rotated_at = now;
    }

    fn record(&mut self, now: Instant, latency: Duration, is_probed: bool) {
        self.rotate_if_due(now);
        self.current_period
            .latencies
            .saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).max(1));
        self.current_period.has_probe_samples |= is_probed;
    }

    fn summary(&mut self, now: Instant) -> Option<v1::DiskSyncs> {
        self.rotate_if_due(now);
        let mut merged_latencies = self.current_period.latencies.clone();
        // This cannot fail, because both histograms have the same bounds.
        let _ = merged_latencies.add(&self.previous_period.latencies);
        (!merged_latencies.is_empty()).then(|| v1::DiskSyncs {
            count: merged_latencies.len(),
            median_us: merged_latencies.value_at_quantile(0.5),
            p99_us: merged_latencies.value_at_quantile(0.99),
            measured: self.current_period.has_probe_samples || self.previous_period.has_probe_samples,
        })
    }
}

impl DiskSyncLatencies {
    /// Records the latency of one volume sync.
    pub fn record(&self, latency: Duration) {
        self.samples.lock().record(Instant::now(), latency, false);
    }

    /// Returns the median and 99th percentile, or `None` if there were no recent syncs.
    pub fn latency_summary(&self) -> Option<v1::DiskSyncs> {
        self.samples.lock().summary(Instant::now())
    }

    /// Probes the disk with small synced writes in `dir`, unless there are enough samples. Blocks for a few seconds at
    /// most.
    ///
    /// # Errors
    /// A write or sync fails.
    pub fn probe_if_too_few_samples(&self, dir: &Path) -> io::Result<()> {
        // Concurrent callers wait, and then reuse this probe's samples.
        let _guard = self.probe_lock.lock();
        let existing_sample_count = self.latency_summary().map_or(0, |summary| summary.count);
        if existing_sample_count >= MIN_LATENCY_SAMPLES {
            return Ok(());
        }
        // The file is unnamed, so nothing is left behind even after a crash.
        let file = tempfile::tempfile_in(dir)?;
        measure_sync(&file)?;
        let start = Instant::now();
        for _ in existing_sample_count..MIN_LATENCY_SAMPLES {
            let latency = measure_sync(&file)?;
            self.samples.lock().record(Instant::now(), latency, true);
            if start.elapsed() > MAX_SYNC_PROBE_DURATION {
                break;
            }
        }
        Ok(())
    }
}

/// Overwrites one block and times the fsync. It overwrites rather than appends, as the volume does with its
/// preallocated files.
fn measure_sync(file: &File) -> io::Result<Duration> {
    file.write_all_at(&[0x5a; SYNC_PROBE_WRITE_BYTES], 0)?;
    let start = Instant::now();
    file.sync_data()?;
    Ok(start.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_samples_expire() {
        let (mut samples, start) = (RollingLatencySamples::default(), Instant::now());
        let at_minute = |minute: u32| start + Duration::from_secs(60) * minute;
        for _ in 0..98 {
            samples.record(at_minute(1), Duration::from_millis(1), false);
        }
        samples.record(at_minute(6), Duration::from_millis(70), false);
        samples.record(at_minute(6), Duration::from_millis(70), false);
        let summary = samples.summary(at_minute(7)).unwrap();
        assert_eq!((summary.count, summary.measured), (100, false));
        assert!((990..=1_010).contains(&summary.median_us) && summary.p99_us > 69_000, "{summary:?}");
        assert_eq!(samples.summary(at_minute(12)).unwrap().count, 2, "the first minute is over");
        assert_eq!(samples.summary(at_minute(30)), None);
        samples.record(at_minute(31), Duration::from_secs(3_600), false);
        assert!(
            samples.summary(at_minute(31)).unwrap().p99_us >= MAX_RECORDED_LATENCY_US,
            "no longer than that, and not lost"
        );
    }

    #[test]
    fn probes_idle_disk_and_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let syncs = DiskSyncLatencies::default();
        assert_eq!(syncs.latency_summary(), None);
        syncs.probe_if_too_few_samples(dir.path()).unwrap();
        let summary = syncs.latency_summary().unwrap();
        assert!(summary.measured && summary.count > 0 && summary.p99_us >= summary.median_us, "{summary:?}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

        let busy_disk = DiskSyncLatencies::default();
        (0..MIN_LATENCY_SAMPLES).for_each(|_| busy_disk.record(Duration::from_millis(1)));
        busy_disk
            .probe_if_too_few_samples(Path::new("nowhere"))
            .expect("no probe is needed with enough samples");
        assert!(!busy_disk.latency_summary().unwrap().measured);
        assert!(DiskSyncLatencies::default().probe_if_too_few_samples(Path::new("nowhere")).is_err());
    }
}
