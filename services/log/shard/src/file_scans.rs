//! Scans several of the files that await compaction at once.
//!
//! Each read of a scan depends on the previous one, and waits behind the volume's writes. A single scan is therefore
//! slower than a busy writer, although it reads little.

use std::collections::HashMap;
use std::thread;

use meridian_storage::{ScannedFile, VolumeReader, lower_thread_priority};

/// The lowest and highest limit on concurrent scans.
const CONCURRENT_SCAN_BOUNDS: (usize, usize) = (8, 32);
/// The write rate that one scan keeps up with on a saturated disk, in bytes per second, with a margin.
const WRITE_RATE_PER_SCAN: f64 = 16e6;
/// Limits the memory of the waiting results. A file with more entries is scanned when its turn comes.
const MAX_ENTRIES_SCANNED_AHEAD: usize = 8192;

/// The scans of sealed files that were made ahead of their turn. `None` if the scan must be repeated.
#[derive(Default)]
pub(crate) struct FileScans(HashMap<u64, Option<ScannedFile>>);

impl FileScans {
    /// Scans the files of `queue` from `file` on, unless that file was scanned ahead. Returns its scan, if that is complete.
    pub fn take(
        &mut self,
        volume: &VolumeReader,
        file: u64,
        queue: &[u64],
        is_urgent: bool,
    ) -> Option<ScannedFile> {
        let limit = concurrent_scan_limit(volume.scheduler().write_bytes_per_sec());
        let files: Vec<u64> = queue.iter().copied().skip_while(|other| *other != file).take(limit).collect();
        if !self.0.contains_key(&file) && files.len() > 1 {
            thread::scope(|scope| {
                let spawn_scan = |file: u64| {
                    let scan = move || {
                        if !is_urgent {
                            lower_thread_priority();
                        }
                        volume.scan_up_to(file, MAX_ENTRIES_SCANNED_AHEAD).ok().flatten()
                    };
                    Some((
                        file,
                        thread::Builder::new().name("volume-scan".into()).spawn_scoped(scope, scan).ok()?,
                    ))
                };
                let scans: Vec<_> = files.into_iter().filter_map(spawn_scan).collect();
                self.0 = scans.into_iter().map(|(file, scan)| (file, scan.join().ok().flatten())).collect();
            });
        }
        self.0.remove(&file).flatten()
    }

    /// Returns the number of complete scans that are waiting.
    pub fn count(&self) -> usize {
        self.0.values().flatten().count()
    }

    /// Returns whether a complete scan of `file` is waiting.
    pub fn has_scan(&self, file: u64) -> bool {
        self.0.get(&file).is_some_and(Option::is_some)
    }
}

/// Only heavy writes raise the limit, because more scans also delay publishes more.
fn concurrent_scan_limit(write_bytes_per_sec: f64) -> usize {
    let (min, max) = CONCURRENT_SCAN_BOUNDS;
    ((write_bytes_per_sec / WRITE_RATE_PER_SCAN) as usize).clamp(min, max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heavy_writes_allow_more_scans() {
        assert_eq!([0.0, 100e6, 320e6, 5e9].map(concurrent_scan_limit), [8, 8, 20, 32]);
    }
}
