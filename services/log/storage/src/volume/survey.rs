//! What a start would find in a volume, for whoever only looks at it.
//!
//! In: a folder to which nothing can be written. Out: what recovery makes of it. Must never have a rule of its own: a start goes by the same
//! ones.

use std::sync::Arc;

use meridian_types::{Seq, ShardId};

use super::error::VolumeError;
use super::file::{FileHeader, file_name, file_number};
use super::recovery::{Recovered, Recovery};
use super::released::Released;
use super::replay_point::ReplayPoint;
use crate::disk::{Disk, ReadOnlyDisk};
use crate::identity::{DiskIdentity, Secret, VOLUME_MADE};

/// What is in a volume's folder.
pub(super) struct Found {
    /// Whose it is.
    pub identity: DiskIdentity,
    /// It has had volume files.
    pub made: bool,
    /// The numbers of those that are there, rising.
    pub numbers: Vec<u64>,
    /// Those that are there and were released.
    pub gone: Vec<u64>,
    /// What was released.
    pub released: Released,
}

impl Found {
    /// Refuses a folder that has lost its files.
    pub fn on(disk: &dyn Disk) -> Result<Self, VolumeError> {
        let identity = DiskIdentity::read(disk)?;
        let names = disk.list().map_err(|source| VolumeError::Io {
            action: "list",
            name: "the data directory".into(),
            source,
        })?;
        let made = names.iter().any(|name| name == VOLUME_MADE);
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| file_number(name)).collect();
        numbers.sort_unstable();
        if made && numbers.is_empty() {
            return Err(VolumeError::Lost);
        }
        let released = released_by(disk, &identity.secret, &numbers);
        let (gone, numbers) = numbers.into_iter().partition(|number| released.has_file(*number));
        Ok(Self { identity, made, numbers, gone, released })
    }
}

/// Recovers a volume as [`Volume::open_at`](super::Volume::open_at) does, and leaves it as it is. The `onlooker` sees the number and the bytes of
/// each file that is read, in their order.
///
/// # Errors
/// Those for which a start would refuse it.
pub fn survey(
    disk: &Arc<ReadOnlyDisk>,
    replay_point: Option<&ReplayPoint>,
    applied_from: &dyn Fn(ShardId) -> Seq,
    onlooker: &dyn Fn(u64, &[u8]),
) -> Result<Recovered, VolumeError> {
    let disk: Arc<dyn Disk> = disk.clone();
    let Found { identity, numbers, released, .. } = Found::on(&*disk)?;
    let secret = &identity.secret;
    let outcome = Recovery::run(&disk, secret, &numbers, &released, replay_point, applied_from, onlooker)?;
    Ok(outcome.recovered)
}

/// What the newest header says that can be read.
pub(crate) fn released_by(disk: &dyn Disk, secret: &Secret, numbers: &[u64]) -> Released {
    let read = |number: &u64| FileHeader::read(&*disk.open(&file_name(*number)).ok()?, secret, *number);
    numbers.iter().rev().find_map(read).map(|header| header.released).unwrap_or_default()
}
