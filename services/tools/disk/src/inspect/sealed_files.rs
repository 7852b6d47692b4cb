//! Checks the sealed (completely written) files of a running node's volume for damage and missing files.
//!
//! Files that are being written or recycled must not be reported as damaged. The check therefore skips the last file,
//! and does not report the state of shards or predict the outcome of recovery.

use std::io;
use std::ops::RangeInclusive;

use meridian_storage::disk::DirectoryMovedError;
use meridian_storage::volume::{
    FileHeaderError, list_file_numbers, read_released_files, scan_file, volume_file_name,
};
use meridian_storage::{
    BLOCK_BYTES, DamageKind, DiskIdentity, ReadOnlyDisk, ScannedEntry, ScannedFile, VolumeDamage, VolumeError,
};

/// The result of checking a volume's sealed files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FinishedFilesReport {
    /// Number of files read.
    pub file_count: usize,
    /// Total size of the files read.
    pub total_bytes: u64,
    pub damage: Vec<VolumeDamage>,
    /// Ranges of files that are missing although they were never released.
    pub missing_files: Vec<RangeInclusive<u64>>,
}

/// The position after a file's last write round.
struct LastRoundEnd {
    file_number: u64,
    byte_offset: u64,
    next_round_number: u64,
}

impl FinishedFilesReport {
    /// Checks all sealed files. `on_progress` receives the bytes read since its last call.
    ///
    /// # Errors
    /// Fails if a file is unreadable or from a newer version.
    pub fn read(disk: &ReadOnlyDisk, on_progress: &dyn Fn(u64)) -> Result<Self, VolumeError> {
        let list_file_numbers = || {
            let to_list_error =
                |source| VolumeError::Io { action: "list", file_name: "the data directory".into(), source };
            list_file_numbers(disk).map_err(to_list_error)
        };
        let secret = DiskIdentity::read(disk)?.crc_secret;
        let (mut report, mut prev_end) = (Self::default(), None);
        let file_numbers = list_file_numbers()?;
        for number in &file_numbers {
            let file_name = volume_file_name(*number);
            let scanned_file = match scan_file(disk, &secret, *number) {
                Ok(scanned_file) => scanned_file,
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound
                        && !DirectoryMovedError::is_cause_of(&error) =>
                {
                    continue;
                }
                Err(source) => return Err(VolumeError::Io { action: "read", file_name, source }),
            };
            if let Err(FileHeaderError::NewerFormat(version)) = scanned_file.header {
                return Err(VolumeError::NewerFormat {
                    file_name,
                    detail: format!("on-disk format {version}"),
                });
            }
            // Report any write rounds missing between the previous file and this one, because a file is started only
            // after all earlier rounds are synced.
            if let (Some(LastRoundEnd { file_number, byte_offset, next_round_number }), Ok(header)) =
                (prev_end.take(), &scanned_file.header)
                && file_number + 1 == *number
            {
                report.record_lost_rounds(
                    file_number,
                    byte_offset,
                    next_round_number,
                    header.first_round_number,
                );
            }
            if Some(number) == file_numbers.last() {
                break;
            }
            prev_end = report.check_file(*number, &scanned_file);
            let bytes = scanned_file.header.map_or(0, |header| header.file_len_bytes);
            report.file_count += 1;
            report.total_bytes += bytes;
            on_progress(bytes);
        }
        let existing_files = list_file_numbers()?;
        // Read the list of released files last. A file is removed only after a newer file header lists it as released,
        // so the list then includes every file that was removed before the scan.
        let released_files = read_released_files(disk, &secret, &existing_files);
        // A released file may have been reused or overwritten during the scan, so ignore its damage.
        report.damage.retain(|damage| {
            existing_files.contains(&damage.file_number) && !released_files.has_file(damage.file_number)
        });
        let mut next_file_number = 1;
        for number in file_numbers {
            report.missing_files.extend(released_files.unreleased_files(next_file_number, number));
            next_file_number = number.saturating_add(1);
        }
        Ok(report)
    }

    /// Records a file's damage, and returns the position after its last write round. `None` if the file's round numbers
    /// are unknown.
    fn check_file(&mut self, number: u64, scanned_file: &ScannedFile) -> Option<LastRoundEnd> {
        let header = scanned_file.header.as_ref().ok();
        if header.is_none() {
            self.damage.push(VolumeDamage {
                file_number: number,
                byte_offset: 0,
                kind: DamageKind::DamagedFileHeader,
            });
        }
        let first_round = scanned_file.rounds.first().map(|round| round.header.round_number);
        let mut data_end = LastRoundEnd {
            file_number: number,
            byte_offset: BLOCK_BYTES as u64,
            next_round_number: header.map(|header| header.first_round_number).or(first_round)?,
        };
        for round in &scanned_file.rounds {
            let header = &round.header;
            self.record_lost_rounds(
                number,
                data_end.byte_offset,
                data_end.next_round_number,
                header.round_number,
            );
            if !round.is_intact {
                let damaged_frames = round.entries.iter().filter_map(|entry| match entry {
                    ScannedEntry::Frame { header, is_intact: false, .. } => {
                        Some((header.shard_id(), header.seq))
                    }
                    _ => None,
                });
                let (frames, has_unidentified_entries) =
                    (damaged_frames.collect(), round.unreadable_entry_count() > 0);
                let kind = DamageKind::DamagedRound {
                    round_number: header.round_number,
                    damaged_frames: frames,
                    has_unidentified_entries,
                };
                self.damage.push(VolumeDamage { file_number: number, byte_offset: header.byte_offset, kind });
            }
            data_end = LastRoundEnd {
                file_number: number,
                byte_offset: round.end_byte(),
                next_round_number: header.round_number + 1,
            };
        }
        Some(data_end)
    }

    /// Records the write rounds numbered `first..next` as lost, unless that range is empty.
    fn record_lost_rounds(&mut self, file_number: u64, byte_offset: u64, first_round_number: u64, next: u64) {
        if first_round_number < next {
            self.damage.push(VolumeDamage {
                file_number,
                byte_offset,
                kind: DamageKind::UnreadableRounds { first_round_number, last_round_number: next - 1 },
            });
        }
    }
}
