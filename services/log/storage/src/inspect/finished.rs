//! The files of a volume that its node has finished writing, while it runs.
//!
//! In: a volume's folder, whoever writes there. Out: what is damaged in these files, and which are not there. Must never take for damage what is
//! being written, or given back meanwhile: so nothing is said of the last file, of shards, and of what a start would find.

use std::io;
use std::ops::RangeInclusive;

use super::{files, scan};
use crate::aligned::BLOCK;
use crate::disk::{FolderMoved, ReadOnlyDisk};
use crate::identity::DiskIdentity;
use crate::volume::{
    Damage, DamageKind, FileHeaderError, ScannedEntry, ScannedFile, VolumeError, file_name, released_by,
};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finished {
    /// How many files were read.
    pub files: usize,
    /// Their bytes.
    pub bytes: u64,
    /// What is damaged in them.
    pub damage: Vec<Damage>,
    /// Files between them that are not there, though nobody has given them back.
    pub missing: Vec<RangeInclusive<u64>>,
}

/// Where the rounds of a file end.
struct End {
    file: u64,
    at: u64,
    next_round: u64,
}

impl Finished {
    /// Reads them. `read` hears how many bytes were read since it was called last.
    ///
    /// # Errors
    /// They cannot be read, or are of a newer version.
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
            // A file is begun once all rounds before it are synced.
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
        // The bytes of one that was given back may be in use again, for another.
        let there = list()?;
        found.damage.retain(|damage| there.contains(&damage.file));
        // A file goes once the header of a newer one says so: whatever had gone as they were listed first is named by now.
        let released = released_by(disk, &secret, &there);
        let mut next = 1;
        for number in numbers {
            found.missing.extend(released.others(next, number));
            next = number.saturating_add(1);
        }
        Ok(found)
    }

    /// Takes in a file. None: nothing in it tells which rounds it had.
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

    /// Rounds that are missing where the next one is `next`.
    fn lost(&mut self, file: u64, at: u64, first: u64, next: u64) {
        if first < next {
            self.damage.push(Damage { file, at, what: DamageKind::Rounds { first, last: next - 1 } });
        }
    }
}
