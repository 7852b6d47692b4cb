//! Checks the sealed (completely written) files of a running node's volume for damage and missing files.
//!
//! Files that are being written or recycled must not be reported as damaged, so the check says nothing about the last
//! file, shards or recovery.

use std::io;
use std::ops::RangeInclusive;

use super::{files, scan};
use crate::aligned::BLOCK;
use crate::disk::{FolderMoved, ReadOnlyDisk};
use crate::identity::DiskIdentity;
use crate::volume::{
    Damage, DamageKind, FileHeaderError, ScannedEntry, ScannedFile, VolumeError, file_name, released_by,
};

/// The result of checking a volume's sealed files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finished {
    /// Number of files read.
    pub files: usize,
    /// Total size of the files read.
    pub bytes: u64,
    pub damage: Vec<Damage>,
    /// Ranges of files that are missing although they were never released.
    pub missing: Vec<RangeInclusive<u64>>,
}

/// The position after a file's last round.
struct End {
    file: u64,
    at: u64,
    next_round: u64,
}

impl Finished {
    /// Checks all sealed files. `on_progress` receives the bytes read since its last call.
    ///
    /// # Errors
    /// Fails if a file is unreadable or from a newer version.
    pub fn read(disk: &ReadOnlyDisk, read: &dyn Fn(u64)) -> Result<Self, VolumeError> {
        let list = || {
            let failed =
                |source| VolumeError::Io { action: "list", name: "the data directory".into(), source };
            files(disk).map_err(failed)
        };
        let secret = DiskIdentity::read(disk)?.secret;
        let (mut found, mut before) = (Self::default(), None);
        let numbers = list()?;
        for number in &numbers {
            let name = file_name(*number);
            let scanned = match scan(disk, &secret, *number) {
                Ok(scanned) => scanned,
                Err(error) if error.kind() == io::ErrorKind::NotFound && !FolderMoved::is_why(&error) => {
                    continue;
                }
                Err(source) => return Err(VolumeError::Io { action: "read", name, source }),
            };
            if let Err(FileHeaderError::Newer(version)) = scanned.header {
                return Err(VolumeError::Newer { name, what: format!("on-disk format {version}") });
            }
            // A file is started only after all earlier rounds are synced.
            if let (Some(End { file, at, next_round }), Ok(header)) = (before.take(), &scanned.header)
                && file + 1 == *number
            {
                found.lost(file, at, next_round, header.first_round);
            }
            if Some(number) == numbers.last() {
                break;
            }
            before = found.file(*number, &scanned);
            let bytes = scanned.header.map_or(0, |header| header.len);
            found.files += 1;
            found.bytes += bytes;
            read(bytes);
        }
        // A file released during the scan may already have been reused, so ignore its damage.
        let there = list()?;
        found.damage.retain(|damage| there.contains(&damage.file));
        // A file is removed only after a newer header lists it as released, so all files absent from the first listing
        // are covered by now.
        let released = released_by(disk, &secret, &there);
        let mut next = 1;
        for number in numbers {
            found.missing.extend(released.others(next, number));
            next = number.saturating_add(1);
        }
        Ok(found)
    }

    /// Records a file's damage and returns where its rounds end, or `None` if its round numbers are unknown.
    fn file(&mut self, number: u64, scanned: &ScannedFile) -> Option<End> {
        let header = scanned.header.as_ref().ok();
        if header.is_none() {
            self.damage.push(Damage { file: number, at: 0, what: DamageKind::FileHeader });
        }
        let first = scanned.rounds.first().map(|round| round.header.number);
        let mut end = End {
            file: number,
            at: BLOCK as u64,
            next_round: header.map(|header| header.first_round).or(first)?,
        };
        for round in &scanned.rounds {
            let header = &round.header;
            self.lost(number, end.at, end.next_round, header.number);
            if !round.is_whole {
                let damaged = round.entries.iter().filter_map(|entry| match entry {
                    ScannedEntry::Frame { header, is_whole: false, .. } => {
                        Some((header.shard_id(), header.seq))
                    }
                    _ => None,
                });
                let (frames, hidden) = (damaged.collect(), round.hidden() > 0);
                let what = DamageKind::Round { number: header.number, frames, hidden };
                self.damage.push(Damage { file: number, at: header.at, what });
            }
            end = End { file: number, at: round.end(), next_round: header.number + 1 };
        }
        Some(end)
    }

    /// Records the rounds `first..next` as lost, if there are any.
    fn lost(&mut self, file: u64, at: u64, first: u64, next: u64) {
        if first < next {
            self.damage.push(Damage { file, at, what: DamageKind::Rounds { first, last: next - 1 } });
        }
    }
}
