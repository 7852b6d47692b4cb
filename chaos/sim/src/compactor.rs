//! Compacts the volume files of a simulated process in the same order as the production retention thread, but one step
//! at a time.

use meridian_storage::compaction::{CompactionError, CompactionStep, FileCompactionPlan};
use meridian_storage::index::{CompactionResult, Index};
use meridian_storage::{FrameLocation, Volume, VolumeEntry};
use meridian_types::{Seq, ShardId};

/// Maximum bytes rewritten in one compaction step.
const MAX_COMPACTION_STEP_BYTES: usize = 6_000;

/// Moves live frames out of files, so that the files can be released.
#[derive(Debug, Default)]
pub struct SimCompactor {
    /// Volume files still to be compacted in this retention pass.
    pub files_to_compact: Vec<u64>,
    /// The number of the file being compacted, and its compaction plan.
    current_compaction: Option<(u64, FileCompactionPlan)>,
    /// The current step, which is written to the volume and then recorded in the index.
    current_step: Option<CompactionStep>,
    /// Files that are compacted but not yet released, each with the number of its last write round.
    pub compacted_files_to_release: Vec<(u64, u64)>,
}

impl SimCompactor {
    /// Returns the next entries that compaction must rewrite, with their shard, or `None` if no file is left to
    /// compact.
    ///
    /// # Errors
    /// A file cannot be compacted. The file is left unchanged.
    pub fn next_compaction_entries(
        &mut self,
        index: &Index,
        volume: &Volume,
    ) -> Result<Option<(ShardId, Vec<VolumeEntry>)>, CompactionError> {
        let reader = volume.reader();
        loop {
            if let Some((file, mut compaction)) = self.current_compaction.take() {
                if let Some(mut step) = compaction.next_step(&reader, MAX_COMPACTION_STEP_BYTES)? {
                    let shard_entries = (step.shard, std::mem::take(&mut step.entries));
                    (self.current_compaction, self.current_step) = (Some((file, compaction)), Some(step));
                    return Ok(Some(shard_entries));
                }
                self.compacted_files_to_release.push((file, compaction.last_write_round()));
            }
            let Some(file) = self.files_to_compact.pop() else { return Ok(None) };
            if let Ok(Some(scanned_file)) = reader.scan(file) {
                self.current_compaction = FileCompactionPlan::plan(
                    &scanned_file,
                    &volume.log_ends(),
                    &|_| Seq(u64::MAX),
                    index,
                    &reader,
                )?
                .map(|compaction| (file, compaction));
            }
        }
    }

    /// Completes the current step, whose entries were synced at `locations`, and returns the update for the index.
    pub fn finish_step(&mut self, locations: &[Option<FrameLocation>]) -> Option<CompactionResult> {
        Some(self.current_step.take()?.into_result(locations))
    }
}
