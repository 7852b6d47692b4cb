//! Tracks the disk's sync latency over the last few minutes.
//!
//! Samples come from the volume's rounds. If there are too few, the disk is probed on request with small writes to a
//! temporary file. The volume itself is never touched.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use meridian_wire::v1;
use parking_lot::Mutex;

/// Samples older than twice this interval are discarded.
const TURNED_AFTER: Duration = Duration::from_secs(5 * 60);
/// With fewer samples, the 99th percentile is not meaningful.
const ENOUGH: u64 = 50;
const MEASURED_WITHIN: Duration = Duration::from_secs(2);
/// Bytes written before each probe sync.
const BLOCK: usize = 4096;
/// Longer syncs are recorded as this value.
const LONGEST: u64 = 60_000_000;

/// Recent disk sync latencies.
#[derive(Default)]
pub(crate) struct DiskSyncs {
    looks: Mutex<Looks>,
    measuring: Mutex<()>,
}

/// The samples of the current and the previous period.
struct Looks {
    turned: Instant,
    now: Stretch,
    before: Stretch,
}

#[derive(Clone)]
struct Stretch {
    took: Histogram<u32>,
    is_measured: bool,
}

impl Default for Stretch {
    fn default() -> Self {
        // Two significant digits are precise enough, and use 10 KiB.
        let took = Histogram::new_with_bounds(1, LONGEST, 2);
        Self { took: took.unwrap_or_else(|_| unreachable!("the histogram bounds are valid")), is_measured: false }
    }
}

impl Default for Looks {
    fn default() -> Self {
        Self { turned: Instant::now(), now: Stretch::default(), before: Stretch::default() }
    }
}

impl Looks {
    fn turn(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.turned);
        if passed < TURNED_AFTER {
            return;
        }
        let ended = std::mem::take(&mut self.now);
        self.before = if passed < 2 * TURNED_AFTER { ended } else { Stretch::default() };
        self.turned = now;
    }

    fn note(&mut self, now: Instant, took: Duration, is_measured: bool) {
        self.turn(now);
        self.now.took.saturating_record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1));
        self.now.is_measured |= is_measured;
    }

    fn tell(&mut self, now: Instant) -> Option<v1::DiskSyncs> {
        self.turn(now);
        let mut all = self.now.took.clone();
        // This cannot fail, because both histograms have the same bounds.
        let _ = all.add(&self.before.took);
        (!all.is_empty()).then(|| v1::DiskSyncs {
            count: all.len(),
            median_us: all.value_at_quantile(0.5),
            p99_us: all.value_at_quantile(0.99),
            measured: self.now.is_measured || self.before.is_measured,
        })
    }
}

impl DiskSyncs {
    /// Records the latency of one volume sync.
    pub fn note(&self, took: Duration) {
        self.looks.lock().note(Instant::now(), took, false);
    }

    /// Returns the median and 99th percentile, or `None` if there were no recent syncs.
    pub fn tell(&self) -> Option<v1::DiskSyncs> {
        self.looks.lock().tell(Instant::now())
    }

    /// Probes the disk with small synced writes in `dir`, unless there are enough samples. Blocks for a few seconds at
    /// most.
    ///
    /// # Errors
    /// A write or sync fails.
    pub fn measure(&self, folder: &Path) -> io::Result<()> {
        // Concurrent callers wait, and then reuse this probe's samples.
        let _alone = self.measuring.lock();
        let known = self.tell().map_or(0, |known| known.count);
        if known >= ENOUGH {
            return Ok(());
        }
        // The file is unnamed, so nothing is left behind even after a crash.
        let file = tempfile::tempfile_in(folder)?;
        sync(&file)?;
        let begun = Instant::now();
        for _ in known..ENOUGH {
            let took = sync(&file)?;
            self.looks.lock().note(Instant::now(), took, true);
            if begun.elapsed() > MEASURED_WITHIN {
                break;
            }
        }
        Ok(())
    }
}

/// Overwrites one block and times the sync. Overwriting matches the volume, whose files are preallocated.
fn sync(file: &File) -> io::Result<Duration> {
    file.write_all_at(&[0x5a; BLOCK], 0)?;
    let begun = Instant::now();
    file.sync_data()?;
    Ok(begun.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_long_ago_is_forgotten() {
        let (mut looks, begun) = (Looks::default(), Instant::now());
        let minute = |minute: u32| begun + Duration::from_secs(60) * minute;
        for _ in 0..98 {
            looks.note(minute(1), Duration::from_millis(1), false);
        }
        looks.note(minute(6), Duration::from_millis(70), false);
        looks.note(minute(6), Duration::from_millis(70), false);
        let told = looks.tell(minute(7)).unwrap();
        assert_eq!((told.count, told.measured), (100, false));
        assert!((990..=1_010).contains(&told.median_us) && told.p99_us > 69_000, "{told:?}");
        assert_eq!(looks.tell(minute(12)).unwrap().count, 2, "the first minute is over");
        assert_eq!(looks.tell(minute(30)), None);
        looks.note(minute(31), Duration::from_secs(3_600), false);
        assert!(looks.tell(minute(31)).unwrap().p99_us >= LONGEST, "no longer than that, and not lost");
    }

    #[test]
    fn a_quiet_disk_is_measured_once_and_nothing_is_left_there() {
        let folder = tempfile::tempdir().unwrap();
        let syncs = DiskSyncs::default();
        assert_eq!(syncs.tell(), None);
        syncs.measure(folder.path()).unwrap();
        let told = syncs.tell().unwrap();
        assert!(told.measured && told.count > 0 && told.p99_us >= told.median_us, "{told:?}");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);

        let busy = DiskSyncs::default();
        (0..ENOUGH).for_each(|_| busy.note(Duration::from_millis(1)));
        busy.measure(Path::new("nowhere")).expect("no probe is needed with enough samples");
        assert!(!busy.tell().unwrap().measured);
        assert!(DiskSyncs::default().measure(Path::new("nowhere")).is_err());
    }
}
