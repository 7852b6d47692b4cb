//! Lists the files and rounds that the volume must have, including missing files, and releases damaged files.

use std::ops::{Range, RangeInclusive};

use meridian_types::{Seq, ShardId};

use super::Volume;
use super::error::WriteError;
use super::recovery::{DamageKind, VolumeDamage};

/// Consecutive unreleased files and the rounds that were written to them.
///
/// A group is normally one file. A file whose header was lost before this process started joins the previous file,
/// because nothing tells where the rounds of one end and those of the other begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileGroup {
    pub files: RangeInclusive<u64>,
    /// The numbers of the synced rounds.
    pub rounds: Range<u64>,
    /// Whether the writer has moved on to a later file.
    pub is_sealed: bool,
}

impl FileGroup {
    pub fn first_file(&self) -> u64 {
        *self.files.start()
    }

    pub fn contains_damage(&self, damage: &VolumeDamage) -> bool {
        match damage.kind {
            // Recovery may report lost rounds at a neighbouring file.
            DamageKind::UnreadableRounds { first_round_number, last_round_number } => {
                first_round_number < self.rounds.end && self.rounds.start <= last_round_number
            }
            _ => self.files.contains(&damage.file_number),
        }
    }
}

impl Volume {
    /// Returns all unreleased files, oldest first, whether or not they exist on the disk.
    pub fn file_groups(&self) -> Vec<FileGroup> {
        let mut groups: Vec<FileGroup> = Vec::new();
        for run in self.released_files.unreleased_files(1, self.next_file_number) {
            let (mut first_file, last_file) = run.into_inner();
            let mut first_round = self.released_files.first_round_at_boundary(first_file).unwrap_or(1);
            let end_round =
                self.released_files.first_round_at_boundary(last_file + 1).unwrap_or(self.next_round_number);
            let later_files = self.first_round_by_file.range(first_file + 1..last_file + 1);
            for (file, round) in
                later_files.map(|(file, round)| (*file, *round)).chain([(last_file + 1, end_round)])
            {
                let is_sealed = file < self.next_file_number;
                groups.push(FileGroup {
                    files: first_file..=file - 1,
                    rounds: first_round..round,
                    is_sealed,
                });
                (first_file, first_round) = (file, round);
            }
        }
        groups
    }

    /// Continues in a new file.
    pub(crate) fn seal_current_file(&mut self) -> Result<(), WriteError> {
        self.check_no_fatal_error()?;
        let result = self.roll_file();
        self.record_error_if_fatal(result)
    }

    /// Like [`Volume::release_files`], for files that cannot be scanned. All their frames must be applied or truncated,
    /// and the flushed index must refer to none of them. Returns whether the files were released.
    pub(crate) fn release_damaged_files(
        &mut self,
        group: &FileGroup,
        applied: &[(ShardId, Seq)],
    ) -> Result<bool, WriteError> {
        self.check_no_fatal_error()?;
        if !group.is_sealed
            || !self.shards_that_may_have_lost_promise.is_empty()
            || !self.file_groups().contains(group)
        {
            return Ok(false);
        }
        let mut released = self.released_files.clone();
        for file in group.files.clone() {
            // The first file takes all rounds. The others merge into its range.
            let first_round = if file == group.first_file() { group.rounds.start } else { group.rounds.end };
            if !released.try_add_file(file, (first_round, group.rounds.end - 1)) {
                return Ok(false);
            }
        }
        self.persist_file_release(released, applied)?;
        self.first_round_by_file.retain(|file, _| !group.files.contains(file));
        Ok(true)
    }
}
