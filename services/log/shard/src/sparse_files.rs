//! Selects the volume files that are worth compacting although their frames are live.
//!
//! Only padding starts a compaction. Unwritten space does not, because each release seals a file early, and compaction
//! would then never end. Underfilled files are merged along with padded ones.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use meridian_storage::volume::FileDensity;
use meridian_storage::{VolumeReader, lower_thread_priority};

const MAX_ESTIMATES_PER_PASS: usize = 256;
const MAX_SCANS_PER_PASS: usize = 4;
/// The padding that starts a compaction, in files. The release that follows can waste almost one file.
const MIN_PADDING_IN_FILES: u64 = 2;
/// A pass leaves one underfilled file, so merging two reduces their number.
const MAX_UNDERFILLED_FILES_PER_PASS: usize = 2;
const UNREADABLE_FILE_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// The density of each sealed file (`None` if it was unreadable), and the time of its measurement.
#[derive(Default)]
pub(crate) struct SparseFiles(BTreeMap<u64, (Option<FileDensity>, Instant)>);

impl SparseFiles {
    /// Measures some of the files that are not measured yet, newest first. Blocks, and returns how many it had to scan.
    pub fn measure(&mut self, volume: &VolumeReader, is_low_priority: bool) -> usize {
        let files: Vec<u64> = volume.file_numbers_and_lengths().into_iter().map(|(file, _)| file).collect();
        self.0.retain(|file, (density, measured_at)| {
            files.binary_search(file).is_ok()
                && (density.is_some() || measured_at.elapsed() < UNREADABLE_FILE_RETRY_DELAY)
        });
        let unmeasured: Vec<&[u64]> = files
            .windows(2)
            .rev()
            .filter(|pair| !self.0.contains_key(&pair[0]))
            .take(MAX_ESTIMATES_PER_PASS)
            .collect();
        let mut scan_count = 0;
        for pair in unmeasured {
            let density = FileDensity::estimate(volume, pair[0], pair[1]).or_else(|| {
                scan_count += 1;
                match is_low_priority {
                    true => scan_at_low_priority(volume, pair[0]),
                    false => FileDensity::scan(volume, pair[0]),
                }
            });
            self.0.insert(pair[0], (density, Instant::now()));
            if scan_count == MAX_SCANS_PER_PASS {
                break;
            }
        }
        scan_count
    }

    /// Returns the written length of a file that was sealed early. After a restart, the volume may not know it.
    pub fn underfilled_length(&self, file: u64) -> Option<u64> {
        match self.0.get(&file)? {
            (Some(FileDensity::Underfilled { written_bytes }), _) => Some(*written_bytes),
            _ => None,
        }
    }

    /// Returns whether a padded file has waited for `max_age`, and is therefore reclaimed even on its own.
    pub fn is_overdue(&self, file: u64, max_age: Duration) -> bool {
        self.0.get(&file).is_some_and(|(density, measured_at)| {
            matches!(density, Some(FileDensity::Padded { .. })) && measured_at.elapsed() >= max_age
        })
    }

    /// Returns the underfilled files and the padded files to compact now, each with the emptiest first.
    pub fn select(
        &self,
        file_bytes: u64,
        max_age: Duration,
        is_eligible: impl Fn(u64) -> bool,
    ) -> [Vec<u64>; 2] {
        let (mut padded, mut underfilled, mut padding_bytes) = (Vec::new(), Vec::new(), 0_u64);
        for (&file, &(density, _)) in self.0.iter().filter(|(file, _)| is_eligible(**file)) {
            match density {
                Some(FileDensity::Padded { reclaimable_bytes }) => {
                    padding_bytes += reclaimable_bytes;
                    padded.push((Reverse(reclaimable_bytes), file));
                }
                Some(FileDensity::Underfilled { written_bytes }) => underfilled.push((written_bytes, file)),
                Some(FileDensity::Dense) | None => {}
            }
        }
        if padding_bytes < MIN_PADDING_IN_FILES * file_bytes
            && !padded.iter().any(|(_, file)| self.is_overdue(*file, max_age))
        {
            return Default::default();
        }
        padded.sort_unstable();
        underfilled.sort_unstable();
        [
            underfilled.into_iter().take(MAX_UNDERFILLED_FILES_PER_PASS).map(|(_, file)| file).collect(),
            padded.into_iter().map(|(_, file)| file).collect(),
        ]
    }
}

fn scan_at_low_priority(volume: &VolumeReader, file: u64) -> Option<FileDensity> {
    let scan = || {
        lower_thread_priority();
        FileDensity::scan(volume, file)
    };
    thread::scope(|scope| scope.spawn(scan).join()).ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(densities: &[FileDensity], max_age: Duration) -> Vec<u64> {
        let files = (1_u64..).zip(densities).map(|(file, density)| (file, (Some(*density), Instant::now())));
        SparseFiles(files.collect()).select(100, max_age, |_| true).concat()
    }

    #[test]
    fn only_padding_starts_a_compaction() {
        let padded = FileDensity::Padded { reclaimable_bytes: 90 };
        let underfilled = FileDensity::Underfilled { written_bytes: 5 };
        assert!(select(&[underfilled; 9], Duration::ZERO).is_empty());
        assert!(select(&[padded, padded, underfilled], Duration::MAX).is_empty());
        assert_eq!(select(&[padded, FileDensity::Dense], Duration::ZERO), [1]);
        assert_eq!(select(&[padded, padded, padded, underfilled], Duration::MAX), [4, 1, 2, 3]);
    }
}
