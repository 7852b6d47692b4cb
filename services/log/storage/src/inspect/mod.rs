//! What lies on a node's disk, for people whose node does not start.
//!
//! In: the folders of a volume and of its index, whoever has them. Out: what is stored there, and what a start would find. Must never change
//! anything, and never judge by rules of its own: those are recovery's.

mod contents;
mod finished;
mod index;

use std::cell::RefCell;
use std::io;
use std::sync::Arc;

use meridian_types::{Seq, ShardId};

pub use contents::{Contents, FileContents, LaneContents, ShardContents};
pub use finished::Finished;
pub use index::StoredIndex;

use crate::aligned::{AlignedBuf, BLOCK};
use crate::disk::{Disk, ReadOnlyDisk};
use crate::identity::{DiskIdentity, Secret};
use crate::volume::{Recovered, ScannedFile, VolumeError, file_name, file_number, survey};

/// A volume, read to its end.
#[derive(Debug)]
pub struct StoredVolume {
    /// What is in it.
    pub contents: Contents,
    /// What a start would find: it passes files of which the index has everything.
    pub start: Recovered,
    /// What it would find if it passed none.
    pub all: Recovered,
}

impl StoredVolume {
    /// Reads a volume. `index` is to be read before, so that it is not ahead where a node writes both. `read` hears how many bytes were read
    /// since it was called last.
    ///
    /// # Errors
    /// Those for which a start would refuse it.
    pub fn read(
        disk: &Arc<ReadOnlyDisk>,
        index: &StoredIndex,
        read: &dyn Fn(u64),
    ) -> Result<Self, VolumeError> {
        let secret = DiskIdentity::read(&**disk)?.secret;
        let applied = |shard: ShardId| index.marks.get(&shard).map_or(Seq::ZERO, |mark| mark.seq);
        let look = |replay_point| {
            let contents = RefCell::new(Contents::default());
            let onlooker = |number, bytes: &[u8]| {
                contents.borrow_mut().add(number, bytes, &secret, &index.marks);
                read(bytes.len() as u64);
            };
            let recovered = survey(disk, replay_point, &applied, &onlooker)?;
            Ok::<_, VolumeError>((recovered, contents.into_inner()))
        };
        let (start, contents) = look(index.replay_point.as_ref())?;
        if start.files_passed == 0 {
            return Ok(Self { contents, all: start.clone(), start });
        }
        let (all, contents) = look(None)?;
        Ok(Self { contents, start, all })
    }
}

/// The numbers of the files of a volume, rising.
///
/// # Errors
/// The system's.
pub fn files(disk: &ReadOnlyDisk) -> io::Result<Vec<u64>> {
    let mut numbers: Vec<u64> = disk.list()?.iter().filter_map(|name| file_number(name)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Reads one file of a volume, entry by entry.
///
/// # Errors
/// The system's.
pub fn scan(disk: &ReadOnlyDisk, secret: &Secret, number: u64) -> io::Result<ScannedFile> {
    let file = disk.open(&file_name(number))?;
    let len = file.len()?;
    let mut bytes = AlignedBuf::zeroed((len - len % BLOCK as u64) as usize);
    file.read_at_uncached(bytes.bytes_mut(), 0)?;
    Ok(ScannedFile::of(bytes.bytes(), secret, number))
}
