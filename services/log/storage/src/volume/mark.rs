//! Stores `volume.mark`: what recovery must know even if the end of the volume is destroyed.
//!
//! No field ever decreases, and the rounds and files that the mark names were synced first. An outdated mark, such as
//! one that release 0.3.0 has ignored, is therefore still true. The file has the same block twice, little endian:
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 8 | `MRDNMRK1`, or `MRDNMRK2` if an end marker is required |
//! | 8 | 8 each | the numbers in [`VolumeMark`], in order |
//! | 48 | 4 | crc32c of bytes 0..48 |
//!
//! The file is overwritten in place. Each copy fits in one sector, so a torn write leaves it either old or new.

use std::io;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use meridian_types::Boot;
use meridian_types::checksum::crc32c;
use parking_lot::Mutex;

use crate::aligned::BLOCK_BYTES;
use crate::disk::Disk;

pub(super) const MARK_FILE: &str = "volume.mark";
const PARTIAL_MARK_FILE: &str = "volume.mark.part";
const MARK_MAGIC: &[u8; 8] = b"MRDNMRK1";
const MARK_MAGIC_WITH_END_MARKER: &[u8; 8] = b"MRDNMRK2";
const MARK_CRC_POSITION: usize = 48;

/// The contents of `volume.mark`. Zero means "none" in every field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct VolumeMark {
    /// The high-water mark: a non-empty round that was synced.
    pub synced_round_number: u64,
    /// A file whose header and name are synced.
    pub file_number: u64,
    /// A file whose unused space has only zeros and end markers.
    pub zeroed_file_number: u64,
    /// See [`RecoveredVolume::min_sure_boot`](super::RecoveredVolume::min_sure_boot).
    pub min_sure_boot: u64,
    /// The highest boot number that the node may have reported to its placement group.
    pub reported_boot: u64,
    /// Whether a volume that does not end with an end marker may have lost its last writes.
    pub requires_end_marker: bool,
}

impl VolumeMark {
    /// Returns an empty mark if there is no file, and `None` if no copy in the file is readable.
    pub fn read(disk: &dyn Disk) -> Option<Self> {
        let file = match disk.open(MARK_FILE) {
            Ok(file) => file,
            Err(error) => return (error.kind() == io::ErrorKind::NotFound).then(Self::default),
        };
        [0, BLOCK_BYTES as u64].into_iter().find_map(|byte_offset| {
            let mut block = [0; BLOCK_BYTES];
            file.read_at(&mut block, byte_offset).ok()?;
            Self::decode(&block)
        })
    }

    fn decode(block: &[u8; BLOCK_BYTES]) -> Option<Self> {
        let mut fields = block
            .strip_prefix(MARK_MAGIC.as_slice())
            .or_else(|| block.strip_prefix(MARK_MAGIC_WITH_END_MARKER.as_slice()))?;
        let mark = Self {
            synced_round_number: fields.get_u64_le(),
            file_number: fields.get_u64_le(),
            zeroed_file_number: fields.get_u64_le(),
            min_sure_boot: fields.get_u64_le(),
            reported_boot: fields.get_u64_le(),
            requires_end_marker: block.starts_with(MARK_MAGIC_WITH_END_MARKER),
        };
        (fields.get_u32_le() == crc32c(&block[..MARK_CRC_POSITION])).then_some(mark)
    }

    fn encode(&self) -> Vec<u8> {
        let mut block =
            if self.requires_end_marker { MARK_MAGIC_WITH_END_MARKER } else { MARK_MAGIC }.to_vec();
        block.put_u64_le(self.synced_round_number);
        block.put_u64_le(self.file_number);
        block.put_u64_le(self.zeroed_file_number);
        block.put_u64_le(self.min_sure_boot);
        block.put_u64_le(self.reported_boot);
        let crc = crc32c(&block);
        block.put_u32_le(crc);
        block.resize(BLOCK_BYTES, 0);
        block
    }
}

/// Writes `volume.mark` from any thread. The volume's writer waits for such a write only when it starts a file.
pub struct VolumeMarkFile {
    disk: Arc<dyn Disk>,
    latest: Mutex<VolumeMark>,
    /// The last mark that this process synced. Locked during a write.
    synced: Mutex<Option<VolumeMark>>,
}

impl std::fmt::Debug for VolumeMarkFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VolumeMarkFile").field("latest", &self.latest).finish_non_exhaustive()
    }
}

impl VolumeMarkFile {
    pub(super) fn new(disk: Arc<dyn Disk>, mark: VolumeMark) -> Self {
        Self { disk, latest: Mutex::new(mark), synced: Mutex::new(None) }
    }

    /// Opens the mark of a volume that is closed.
    pub fn open(disk: Arc<dyn Disk>) -> Self {
        let mark = VolumeMark::read(&*disk).unwrap_or_default();
        Self::new(disk, mark)
    }

    /// Notes in memory that the volume always has an end marker from now on. Requires
    /// [`Volume::enable_end_markers`](super::Volume::enable_end_markers), and feature level 14, because release 0.3.0
    /// writes none.
    pub fn require_end_marker(&self) {
        self.latest.lock().requires_end_marker = true;
    }

    /// Returns the number of the last non-empty round that is known to be synced.
    pub fn synced_round_number(&self) -> u64 {
        self.latest.lock().synced_round_number
    }

    /// Notes a synced round in memory. `round_number` is `None` for an empty round, whose loss is harmless.
    pub(super) fn note_round(&self, round_number: Option<u64>, file_number: u64, may_have_stale_data: bool) {
        let mut mark = self.latest.lock();
        mark.synced_round_number = round_number.unwrap_or(mark.synced_round_number);
        mark.file_number = file_number;
        if !may_have_stale_data {
            mark.zeroed_file_number = file_number;
        }
    }

    /// Returns the highest boot number that the placement group can know, unless the disk was rolled back.
    pub fn reported_boot(&self) -> Boot {
        Boot(self.latest.lock().reported_boot)
    }

    /// Raises [`Self::reported_boot`] in memory.
    pub fn note_reported_boot(&self, boot: Boot) {
        let mut mark = self.latest.lock();
        mark.reported_boot = mark.reported_boot.max(boot.0);
    }

    /// Notes in memory that writes of boots up to `last_boot` are lost. Once this is stored, all replicas are unsure
    /// at the next start.
    pub fn note_rollback(&self, last_boot: Boot) {
        let mut mark = self.latest.lock();
        mark.min_sure_boot = mark.min_sure_boot.max(last_boot.0 + 1);
        mark.reported_boot = mark.reported_boot.max(last_boot.0);
    }

    /// Writes and syncs the mark if it has changed.
    ///
    /// # Errors
    /// Any I/O error. The call can be repeated, because it writes the whole file.
    pub fn store(&self) -> io::Result<()> {
        let mut synced = self.synced.lock();
        let mark = *self.latest.lock();
        if *synced == Some(mark) {
            return Ok(());
        }
        let (file, is_new) = match self.disk.open(MARK_FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (self.disk.create(PARTIAL_MARK_FILE)?, true)
            }
            result => (result?, false),
        };
        file.write_at(&mark.encode().repeat(2), 0)?;
        file.sync_data()?;
        if is_new {
            self.disk.rename(PARTIAL_MARK_FILE, MARK_FILE)?;
        }
        if is_new || synced.is_none() {
            self.disk.sync_dir()?;
        }
        *synced = Some(mark);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_layout_is_stable() {
        let mark = VolumeMark {
            synced_round_number: 1,
            file_number: 2,
            zeroed_file_number: 3,
            min_sure_boot: 4,
            reported_boot: 5,
            requires_end_marker: false,
        };
        let mut block = b"MRDNMRK1".to_vec();
        block.extend((1..=5u64).flat_map(u64::to_le_bytes));
        let crc = crc32c(&block);
        block.extend(crc.to_le_bytes());
        block.resize(BLOCK_BYTES, 0);
        assert_eq!(mark.encode(), block);
        assert_eq!(VolumeMark::decode(block.first_chunk().unwrap()), Some(mark));
    }
}
