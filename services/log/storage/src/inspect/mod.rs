//! Inspects a node's volume and index read-only, to diagnose a node that does not start.
//!
//! The directories may be in use by another process. Inspection changes nothing and applies only recovery's rules, so
//! it reports what a start would find.

mod contents;
mod index;
mod sealed_files;

use std::cell::RefCell;
use std::io;
use std::sync::Arc;

use meridian_types::{Seq, ShardId};

pub use contents::{FileSummary, LaneContents, ShardContents, VolumeContents};
pub use index::InspectedIndex;
pub use sealed_files::FinishedFilesReport;

use crate::aligned::{AlignedBuf, BLOCK_BYTES};
use crate::disk::{Disk, ReadOnlyDisk};
use crate::identity::{DiskIdentity, VolumeCrcSecret};
use crate::volume::{
    RecoveredVolume, ScannedFile, VolumeError, parse_volume_file_number, recover_volume_read_only,
    volume_file_name,
};

/// The result of reading a whole volume.
#[derive(Debug)]
pub struct InspectedVolume {
    pub contents: VolumeContents,
    /// Recovery result of a normal start, which skips files that the index fully covers.
    pub startup_recovery_result: RecoveredVolume,
    /// The result of a recovery that reads every volume file.
    pub full_recovery_result: RecoveredVolume,
}

impl InspectedVolume {
    /// Reads a volume. The caller must read `index` first, so that the index is not ahead of the volume if a node is
    /// writing both. `on_progress` receives the number of bytes read since its last call.
    ///
    /// # Errors
    /// Fails if a starting node would reject the volume.
    pub fn read(
        disk: &Arc<ReadOnlyDisk>,
        index: &InspectedIndex,
        on_progress: &dyn Fn(u64),
    ) -> Result<Self, VolumeError> {
        let secret = DiskIdentity::read(&**disk)?.crc_secret;
        let applied_seq_of =
            |shard: ShardId| index.last_applied_frames.get(&shard).map_or(Seq::ZERO, |mark| mark.seq);
        let run_survey = |replay_point| {
            let contents = RefCell::new(VolumeContents::default());
            let on_file_read = |file_no, bytes: &[u8]| {
                contents.borrow_mut().add_file(file_no, bytes, &secret, &index.last_applied_frames);
                on_progress(bytes.len() as u64);
            };
            let recovered = recover_volume_read_only(disk, replay_point, &applied_seq_of, &on_file_read)?;
            Ok::<_, VolumeError>((recovered, contents.into_inner()))
        };
        let (startup_recovery_result, contents) = run_survey(index.replay_point.as_ref())?;
        if startup_recovery_result.skipped_file_count == 0 {
            return Ok(Self {
                contents,
                full_recovery_result: startup_recovery_result.clone(),
                startup_recovery_result,
            });
        }
        let (full_recovery_result, contents) = run_survey(None)?;
        Ok(Self { contents, startup_recovery_result, full_recovery_result })
    }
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
    file.read_at_uncached(bytes.bytes_mut(), 0)?;
    Ok(ScannedFile::parse(bytes.bytes(), secret, file_no))
}
