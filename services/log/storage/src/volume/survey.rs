//! Lists a volume's directory and runs recovery read-only, with the same rules as a real start.

use std::sync::Arc;

use meridian_types::{Seq, ShardId};

use super::error::VolumeError;
use super::file::{FileHeader, file_name, file_number};
use super::recovery::{Recovered, Recovery};
use super::released::Released;
use super::replay_point::ReplayPoint;
use crate::disk::{Disk, ReadOnlyDisk};
use crate::identity::{DiskIdentity, Secret, VOLUME_MADE};

/// The files found in a volume's directory.
pub(super) struct Found {
    pub identity: DiskIdentity,
    /// Whether the marker shows that the directory has had volume files.
    pub made: bool,
    /// Numbers of the unreleased files, in ascending order.
    pub numbers: Vec<u64>,
    /// Released files that still exist.
    pub gone: Vec<u64>,
    pub released: Released,
}

impl Found {
    /// Lists the directory. Fails if it has lost all its volume files.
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

/// Recovers a volume like [`Volume::open_at`](super::Volume::open_at), without changing it. `on_file` receives the
/// number and contents of each file read, in order.
///
/// # Errors
/// Fails whenever a start would reject the volume.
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

/// Returns the released files listed in the newest readable header.
pub(crate) fn released_by(disk: &dyn Disk, secret: &Secret, numbers: &[u64]) -> Released {
    let read = |number: &u64| FileHeader::read(&*disk.open(&file_name(*number)).ok()?, secret, *number);
    numbers.iter().rev().find_map(read).map(|header| header.released).unwrap_or_default()
}
