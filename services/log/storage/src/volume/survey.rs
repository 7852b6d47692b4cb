//! Inspects a volume without changing it: lists and scans its files, and runs recovery read-only with the same rules as
//! at node startup.

use std::io;
use std::sync::Arc;

use meridian_types::{Seq, ShardId};

use super::error::VolumeError;
use super::file_header::{FileHeader, parse_volume_file_number, volume_file_name};
use super::mark::VolumeMark;
use super::recovery::{RecoveredVolume, VolumeRecovery};
use super::released::ReleasedFiles;
use super::replay_point::ReplayPoint;
use super::scan::ScannedFile;
use crate::aligned::{AlignedBuf, BLOCK_BYTES};
use crate::disk::{Disk, ReadOnlyDisk};
use crate::identity::{DiskIdentity, VOLUME_CREATED_MARKER_FILE, VolumeCrcSecret};

/// The files found in a volume's directory.
pub(super) struct VolumeDirListing {
    pub identity: DiskIdentity,
    /// Whether a marker file shows that the directory has held volume files before.
    pub has_volume_marker: bool,
    /// Numbers of the volume files that compaction has not released, in ascending order.
    pub file_numbers: Vec<u64>,
    /// Numbers of the files that compaction has released but that are still on disk.
    pub files_awaiting_removal: Vec<u64>,
    pub released_files: ReleasedFiles,
}

impl VolumeDirListing {
    /// Lists the volume's directory. Fails if the directory once had volume files but now has none.
    pub fn read(disk: &dyn Disk) -> Result<Self, VolumeError> {
        let identity = DiskIdentity::read(disk)?;
        let file_names = disk.list().map_err(|source| VolumeError::Io {
            action: "list",
            file_name: "the data directory".into(),
            source,
        })?;
        let has_volume_marker = file_names.iter().any(|name| name == VOLUME_CREATED_MARKER_FILE);
        let mut file_numbers: Vec<u64> =
            file_names.iter().filter_map(|name| parse_volume_file_number(name)).collect();
        file_numbers.sort_unstable();
        if has_volume_marker && file_numbers.is_empty() {
            return Err(VolumeError::FilesMissing);
        }
        let released_files = read_released_files(disk, &identity.crc_secret, &file_numbers);
        let (files_awaiting_removal, file_numbers) =
            file_numbers.into_iter().partition(|number| released_files.has_file(*number));
        Ok(Self { identity, has_volume_marker, file_numbers, files_awaiting_removal, released_files })
    }
}

/// Runs the same recovery as [`Volume::open_from_replay_point`](super::Volume::open_from_replay_point), but does not
/// modify the volume. `on_file_read` receives the number and contents of each file read, in order.
///
/// # Errors
/// Fails whenever a starting node would reject the volume.
pub fn recover_volume_read_only(
    disk: &Arc<ReadOnlyDisk>,
    replay_point: Option<&ReplayPoint>,
    applied_seq_of: &dyn Fn(ShardId) -> Seq,
    on_file_read: &dyn Fn(u64, &[u8]),
) -> Result<RecoveredVolume, VolumeError> {
    let disk: Arc<dyn Disk> = disk.clone();
    let VolumeDirListing { identity, file_numbers, released_files, .. } = VolumeDirListing::read(&*disk)?;
    let secret = &identity.crc_secret;
    let recovery_outcome = VolumeRecovery::run(
        &disk,
        secret,
        &file_numbers,
        &released_files,
        replay_point,
        applied_seq_of,
        on_file_read,
    )?;
    Ok(recovery_outcome.recovered_volume)
}

/// Returns the number of a file that the volume should have but lacks.
///
/// # Errors
/// Fails if the directory or the volume's identity cannot be read, or if all files are missing.
pub fn find_missing_file(disk: &dyn Disk) -> Result<Option<u64>, VolumeError> {
    let VolumeDirListing { file_numbers, released_files, .. } = VolumeDirListing::read(disk)?;
    let marked_file = VolumeMark::read(disk).unwrap_or_default().file_number;
    let last_file = file_numbers.last().copied().unwrap_or(0);
    // Only the newest file lists all released files, so others may seem to be missing with it.
    if marked_file > last_file {
        return Ok(Some(marked_file));
    }
    let mut expected_files = released_files.unreleased_files(1, last_file).into_iter().flatten();
    Ok(expected_files.find(|file| file_numbers.binary_search(file).is_err()))
}

/// Returns the list of released files from the header of the newest volume file in `numbers` whose header is readable.
pub fn read_released_files(disk: &dyn Disk, secret: &VolumeCrcSecret, numbers: &[u64]) -> ReleasedFiles {
    let read_header =
        |number: &u64| FileHeader::read(&*disk.open(&volume_file_name(*number)).ok()?, secret, *number);
    numbers.iter().rev().find_map(read_header).map(|header| header.released_files).unwrap_or_default()
}

/// Returns the volume's file numbers in ascending order.
///
/// # Errors
/// Fails on an I/O error.
pub fn list_file_numbers(disk: &ReadOnlyDisk) -> io::Result<Vec<u64>> {
    let mut file_numbers: Vec<u64> =
        disk.list()?.iter().filter_map(|name| parse_volume_file_number(name)).collect();
    file_numbers.sort_unstable();
    Ok(file_numbers)
}

/// Reads every entry of one volume file.
///
/// # Errors
/// Fails on an I/O error.
pub fn scan_file(disk: &ReadOnlyDisk, secret: &VolumeCrcSecret, file_no: u64) -> io::Result<ScannedFile> {
    let file = disk.open(&volume_file_name(file_no))?;
    let file_len = file.len()?;
    let mut bytes = AlignedBuf::zeroed((file_len - file_len % BLOCK_BYTES as u64) as usize);
    crate::disk::read_around_bad_blocks(bytes.bytes_mut(), 0, &|part, start| {
        file.read_at_uncached(part, start)
    })?;
    Ok(ScannedFile::parse(bytes.bytes(), secret, file_no))
}
