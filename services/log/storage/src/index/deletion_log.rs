//! Records how far each lane is deleted, in a file beside the volume, so that deletions outlive the index.
//!
//! The file is a sequence of blocks. A block holds whole records, followed by zeros, and is never overwritten. A lane's
//! last valid record applies. Records are big-endian:
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 16 | the lane's [key](keys::lane_key) |
//! | 16 | 8 | [`LaneDeletion::before_offset`] |
//! | 24 | 8 | [`LaneDeletion::shard_hlc`] |
//! | 32 | 4 | crc32c of bytes 0..32 |

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;

use meridian_types::{Hlc, Lane, Offset};
use parking_lot::{Mutex, RwLock};

use super::keys;
use crate::aligned::BLOCK_BYTES;
use crate::disk::{Disk, DiskFile};
use crate::{FrameHeader, FrameKind};

/// The number in the name is the format version.
pub(super) const DELETION_LOG_FILE: &str = "deletions-1";
const EXPIRY_LOG_FILE: &str = "expiries-1";
const RECORD_BYTES: usize = 36;
/// The file is rewritten once it exceeds twice the size of its current records by this many bytes.
const MAX_EXCESS_BYTES: usize = 256 * 1024;

/// The deleted prefix of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneDeletion {
    pub lane: Lane,
    /// Frames that end at or before this offset are deleted.
    pub before_offset: Offset,
    /// The HLC of the shard's last applied frame at the time of the deletion. No later frame is deleted.
    pub shard_hlc: Hlc,
}

impl LaneDeletion {
    pub fn encode_all(deletions: &[Self]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for block in deletions.chunks(BLOCK_BYTES / RECORD_BYTES) {
            bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
            for deletion in block {
                let start = bytes.len();
                bytes.extend(keys::lane_key(deletion.lane));
                bytes.extend(deletion.before_offset.0.to_be_bytes());
                bytes.extend(deletion.shard_hlc.0.to_be_bytes());
                let crc = crc32c::crc32c(&bytes[start..]);
                bytes.extend(crc.to_be_bytes());
            }
        }
        bytes
    }

    /// Decodes the valid records, and skips torn or corrupt ones.
    pub fn decode_all(bytes: &[u8]) -> Vec<Self> {
        bytes
            .chunks(BLOCK_BYTES)
            .flat_map(|block| block.chunks(RECORD_BYTES))
            .filter_map(Self::decode)
            .collect()
    }

    fn decode(record: &[u8]) -> Option<Self> {
        let (fields, crc) = record.split_last_chunk::<4>()?;
        let (key, hlc) = fields.split_last_chunk::<8>()?;
        let (lane, offset) = keys::parse_lane_and_number_key(key).ok()?;
        let deletion = Self { lane, before_offset: Offset(offset), shard_hlc: Hlc(u64::from_be_bytes(*hlc)) };
        (crc32c::crc32c(fields) == u32::from_be_bytes(*crc)).then_some(deletion)
    }
}

/// The deletions of all lanes. A deletion becomes visible only once it is synced.
#[derive(Default)]
pub struct DeletionLog {
    is_expiry_log: bool,
    by_lane: RwLock<HashMap<Lane, LaneDeletion>>,
    writer: Mutex<DeletionLogWriter>,
}

#[derive(Default)]
struct DeletionLogWriter {
    /// `None` if deletions are kept only in memory.
    disk: Option<Arc<dyn Disk>>,
    /// `None` at startup and after an error, when the file must be replaced because its end may not be durable.
    file_and_len: Option<(Arc<dyn DiskFile>, usize)>,
}

impl DeletionLog {
    pub(super) fn for_expiries() -> Self {
        Self { is_expiry_log: true, ..Self::default() }
    }

    fn file_name(&self) -> &'static str {
        if self.is_expiry_log { EXPIRY_LOG_FILE } else { DELETION_LOG_FILE }
    }

    pub fn all(&self) -> Vec<LaneDeletion> {
        let mut deletions: Vec<LaneDeletion> = self.by_lane.read().values().copied().collect();
        deletions.sort_unstable_by_key(|deletion| deletion.lane);
        deletions
    }

    pub(super) fn load(&self, disk: Arc<dyn Disk>) -> io::Result<()> {
        match disk.open(self.file_name()) {
            Ok(file) => {
                // A killed process may have left records only in the page cache.
                file.sync_data()?;
                disk.sync_dir()?;
                let mut bytes = vec![0; file.len()? as usize];
                file.read_at(&mut bytes, 0)?;
                self.insert(&LaneDeletion::decode_all(&bytes));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        self.writer.lock().disk = Some(disk);
        Ok(())
    }

    /// Returns the offset before which the lane is deleted. It can exceed the lane's end while a replica catches up.
    pub fn deleted_before(&self, lane: Lane) -> Offset {
        self.by_lane.read().get(&lane).map_or(Offset::ZERO, |deletion| deletion.before_offset)
    }

    /// Returns the deletion that includes the frame's events, if any.
    pub fn covering(&self, header: &FrameHeader) -> Option<LaneDeletion> {
        self.overlapping(header).filter(|deletion| {
            header.next_offset() <= deletion.before_offset && header.hlc <= deletion.shard_hlc
        })
    }

    fn overlapping(&self, header: &FrameHeader) -> Option<LaneDeletion> {
        if header.kind != FrameKind::Events {
            return None;
        }
        self.by_lane
            .read()
            .get(&header.stored_lane())
            .copied()
            .filter(|deletion| header.base_offset < deletion.before_offset)
    }

    /// Durably records the deletions that extend their lane's deleted prefix, with one write.
    ///
    /// # Errors
    /// Any I/O error. The call can be repeated.
    pub fn record(&self, deletions: &[LaneDeletion]) -> io::Result<()> {
        let mut writer = self.writer.lock();
        let mut deletions = deletions.to_vec();
        deletions.retain(|deletion| deletion.before_offset > self.deleted_before(deletion.lane));
        deletions.sort_by_key(|deletion| deletion.before_offset);
        if deletions.is_empty() { Ok(()) } else { self.write(&mut writer, &deletions) }
    }

    /// Returns whether a frame that is about to be applied is deleted. If a sole replica has lost the end of its log,
    /// a new frame can reuse deleted offsets. The deletion is then shortened, so that no later start trims that frame.
    pub(super) fn reconcile(&self, header: &FrameHeader) -> io::Result<bool> {
        let Some(deletion) = self.overlapping(header) else { return Ok(false) };
        if header.hlc <= deletion.shard_hlc {
            return Ok(header.next_offset() <= deletion.before_offset);
        }
        let shortened = LaneDeletion { before_offset: header.previous_end(), ..deletion };
        self.write(&mut self.writer.lock(), &[shortened]).map(|()| false)
    }

    fn write(&self, writer: &mut DeletionLogWriter, deletions: &[LaneDeletion]) -> io::Result<()> {
        if let Some(disk) = &writer.disk {
            let max_len = 2 * RECORD_BYTES * self.by_lane.read().len() + MAX_EXCESS_BYTES;
            let file_and_len = match writer.file_and_len.take().filter(|(_, len)| *len < max_len) {
                Some((file, len)) => {
                    let len = append_records(&*file, len, deletions)?;
                    (file, len)
                }
                None => {
                    let all: BTreeMap<Lane, LaneDeletion> = self
                        .by_lane
                        .read()
                        .values()
                        .chain(deletions)
                        .map(|deletion| (deletion.lane, *deletion))
                        .collect();
                    let all: Vec<LaneDeletion> = all.into_values().collect();
                    let temporary_file = format!("{}.tmp", self.file_name());
                    let len = append_records(&*disk.create(&temporary_file)?, 0, &all)?;
                    disk.rename(&temporary_file, self.file_name())?;
                    disk.sync_dir()?;
                    (disk.open(self.file_name())?, len)
                }
            };
            writer.file_and_len = Some(file_and_len);
        }
        self.insert(deletions);
        Ok(())
    }

    fn insert(&self, deletions: &[LaneDeletion]) {
        self.by_lane.write().extend(deletions.iter().map(|deletion| (deletion.lane, *deletion)));
    }
}

/// Appends and syncs whole blocks. Returns the file's new length.
fn append_records(file: &dyn DiskFile, len: usize, deletions: &[LaneDeletion]) -> io::Result<usize> {
    let mut bytes = LaneDeletion::encode_all(deletions);
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    file.write_at(&bytes, len as u64)?;
    file.sync_data()?;
    Ok(len + bytes.len())
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, StreamId};

    use super::*;
    use crate::disk::SimDisk;

    fn deletion(stream: u64, offset: u64) -> LaneDeletion {
        let lane =
            Lane { stream: StreamId(stream), partition: Partition(2), origin: Origin::from_u32(0x1_0001) };
        LaneDeletion { lane, before_offset: Offset(offset), shard_hlc: Hlc(5) }
    }

    fn open(disk: &SimDisk) -> DeletionLog {
        let log = DeletionLog::default();
        log.load(Arc::new(disk.clone())).unwrap();
        log
    }

    #[test]
    fn record_encoding_is_stable() {
        let mut bytes = [1_u64, 0x2_0001_0001, 4, 5].map(u64::to_be_bytes).concat();
        let crc = crc32c::crc32c(&bytes);
        bytes.extend(crc.to_be_bytes());
        assert_eq!(LaneDeletion::encode_all(&[deletion(1, 4)]), bytes);
        assert_eq!(LaneDeletion::decode_all(&bytes), [deletion(1, 4)]);
        bytes[16] ^= 1;
        assert!(LaneDeletion::decode_all(&bytes).is_empty());
    }

    #[test]
    fn many_lanes_take_few_writes_and_bounded_space() {
        let disk = SimDisk::new(1);
        let log = open(&disk);
        for offset in 1..=8 {
            log.record(&(0..10_000).map(|stream| deletion(stream, offset)).collect::<Vec<_>>()).unwrap();
        }
        assert!(disk.op_count() < 100 && disk.contents(DELETION_LOG_FILE).unwrap().len() < 1_500_000);
        let log = open(&disk);
        assert!((0..10_000).all(|stream| log.deleted_before(deletion(stream, 0).lane) == Offset(8)));
    }

    #[test]
    fn write_can_be_repeated_after_a_full_disk() {
        let (disk, lane) = (SimDisk::new(1), deletion(1, 0).lane);
        let log = open(&disk);
        log.record(&[deletion(1, 4)]).unwrap();
        disk.set_capacity(disk.used_bytes());
        assert!(log.record(&[deletion(1, 9)]).is_err());
        assert_eq!(log.deleted_before(lane), Offset(4));
        disk.set_capacity(u64::MAX);
        log.record(&[deletion(1, 9), deletion(1, 6)]).unwrap();
        assert_eq!(open(&disk).deleted_before(lane), Offset(9));
    }
}
