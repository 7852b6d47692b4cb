//! Inspects a node's volume read-only, to diagnose a node that does not start.
//!
//! The directory may be in use by another process. Inspection changes nothing and applies only recovery's rules, so
//! it reports what a start would find.

use std::cell::RefCell;
use std::sync::Arc;

use meridian_storage::volume::recover_volume_read_only;
use meridian_storage::{DiskIdentity, ReadOnlyDisk, RecoveredVolume, VolumeError};
use meridian_types::{Seq, ShardId};

use super::contents::VolumeContents;
use super::index::InspectedIndex;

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
