//! Implements the anchor file, with which a node detects that its Raft log has lost entries. The file stores the vote
//! and the last, committed and snapshot log ids in two alternately written slots.
//!
//! ```text
//! slot 0 at 0, slot 1 at 4096, each 4096 bytes:
//!   0  magic "MRDNANCH"
//!   8  version, u32 LE
//!  12  length of the body, u32 LE
//!  16  crc32c of the whole slot with these 4 bytes zero, u32 LE
//!  20  body: protobuf RaftAnchor
//!  ..  zeros
//! ```
//!
//! Everything that varies is in a slot's first 512 bytes, which disks write atomically, and only one slot is written at
//! a time. So after any crash both slots are valid and their generations are consecutive. Anything else is damage, and
//! the node refuses to start rather than forget a vote.
//!
//! Data read at startup may exist only in the page cache. A sync would persist it after a process kill, but not after a
//! failed sync, because the kernel then marks the pages clean. Both slots are therefore rewritten before they are used.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use meridian_wire::v1::RaftAnchor;
use prost::Message as _;

use super::error::StoreError;

const ANCHOR_MAGIC: &[u8; 8] = b"MRDNANCH";
const ANCHOR_FORMAT_VERSION: u32 = 1;
const ANCHOR_SLOT_BYTES: usize = 4096;
const ANCHOR_SLOT_HEADER_BYTES: usize = 20;
const CRC_BYTE_RANGE: std::ops::Range<usize> = 16..20;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The open anchor file, which records the Raft vote and how much of the log must exist.
#[derive(Debug)]
pub(crate) struct AnchorFile {
    path: PathBuf,
    file: Box<dyn AnchorSlotFile>,
    anchor: RaftAnchor,
}

/// The operations on the anchor file. Tests substitute a fake file whose cached contents can differ from its contents
/// on disk.
trait AnchorSlotFile: fmt::Debug + Send + Sync {
    fn read(&self) -> io::Result<Vec<u8>>;
    fn write(&self, bytes: &[u8], byte_offset: u64) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
}

impl AnchorSlotFile for File {
    fn read(&self) -> io::Result<Vec<u8>> {
        // Read one extra byte to detect an oversized file.
        let mut bytes = vec![0; self.metadata()?.len().min(2 * ANCHOR_SLOT_BYTES as u64 + 1) as usize];
        self.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn write(&self, bytes: &[u8], byte_offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, byte_offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

impl AnchorFile {
    /// Creates and syncs the file atomically.
    pub(crate) fn create(path: &Path, mut anchor: RaftAnchor) -> Result<Self, StoreError> {
        let io_error_mapper = || StoreError::io(path);
        let temp_path = path.with_extension("new");
        let mut bytes = Vec::with_capacity(2 * ANCHOR_SLOT_BYTES);
        for generation in [0, 1] {
            anchor.generation = generation;
            bytes.extend_from_slice(&encode_anchor_slot(path, &anchor)?);
        }
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&temp_path)
            .map_err(io_error_mapper())?;
        file.write_all_at(&bytes, 0).map_err(io_error_mapper())?;
        file.sync_all().map_err(io_error_mapper())?;
        std::fs::rename(&temp_path, path).map_err(io_error_mapper())?;
        sync_parent_dir(path)?;
        Ok(Self { path: path.to_owned(), file: Box::new(file), anchor })
    }

    /// Opens the file. `None` if it does not exist.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, StoreError> {
        let io_error_mapper = || StoreError::io(path);
        let file = match OpenOptions::new().read(true).write(true).open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error_mapper()(error)),
        };
        Self::read(path, Box::new(file)).map(Some)
    }

    /// Reads the anchor's state without opening the file for writing, so that the call works while another process owns
    /// the store. Returns `None` if the file does not exist.
    pub(crate) fn read_without_write_access(path: &Path) -> Result<Option<RaftAnchor>, StoreError> {
        match File::open(path) {
            Ok(file) => Self::read(path, Box::new(file)).map(|anchor| Some(anchor.anchor)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StoreError::io(path)(error)),
        }
    }

    fn read(path: &Path, file: Box<dyn AnchorSlotFile>) -> Result<Self, StoreError> {
        let bytes = file.read().map_err(StoreError::io(path))?;
        if bytes.len() != 2 * ANCHOR_SLOT_BYTES {
            return Err(StoreError::damaged(
                path,
                format!("its size is not {} bytes", 2 * ANCHOR_SLOT_BYTES),
            ));
        }
        let slots = [
            decode_anchor_slot(path, &bytes[..ANCHOR_SLOT_BYTES])?,
            decode_anchor_slot(path, &bytes[ANCHOR_SLOT_BYTES..])?,
        ];
        for (slot, anchor) in slots.iter().enumerate() {
            if anchor.generation % 2 != slot as u64 {
                return Err(StoreError::damaged(
                    path,
                    format!("copy {slot} of the Raft state is stored at the wrong position in the file"),
                ));
            }
        }
        let [even_slot, odd_slot] = slots;
        if even_slot.generation.abs_diff(odd_slot.generation) != 1 {
            return Err(StoreError::damaged(
                path,
                format!(
                    "a write was lost (the file should contain two consecutive versions of the Raft \
                     state, but contains versions {} and {})",
                    even_slot.generation, odd_slot.generation
                ),
            ));
        }
        let anchor = if even_slot.generation > odd_slot.generation { even_slot } else { odd_slot };
        Ok(Self { path: path.to_owned(), file, anchor })
    }

    /// Rewrites both slots of the anchor file to make them durable, because their contents may exist only in the page
    /// cache. The older slot is written first, so that the two slots' write counters on disk stay consecutive.
    pub(crate) fn rewrite_slots(&self) -> Result<(), StoreError> {
        let slots = self.file.read().map_err(StoreError::io(&self.path))?;
        for generation in [self.anchor.generation + 1, self.anchor.generation] {
            let byte_offset = (generation % 2) as usize * ANCHOR_SLOT_BYTES;
            self.write_slot(&slots[byte_offset..byte_offset + ANCHOR_SLOT_BYTES], byte_offset as u64)?;
        }
        // Sync the directory too, in case the process that created the file was killed before syncing it.
        sync_parent_dir(&self.path)
    }

    fn write_slot(&self, slot: &[u8], byte_offset: u64) -> Result<(), StoreError> {
        // Keep the write's error kind, because a write that fails for lack of space can be retried.
        self.file.write(slot, byte_offset).map_err(StoreError::io(&self.path))?;
        self.file.sync().map_err(StoreError::failed_sync(&self.path))
    }

    pub(crate) fn anchor(&self) -> &RaftAnchor {
        &self.anchor
    }

    /// Applies `change` to the stored state and syncs the file. After any error but a full disk the process must
    /// exit, because the disk's contents are unknown.
    pub(crate) fn update(&mut self, change: impl FnOnce(&mut RaftAnchor)) -> Result<(), StoreError> {
        let mut next_state = self.anchor.clone();
        change(&mut next_state);
        if next_state == self.anchor {
            return Ok(());
        }
        next_state.generation = self.anchor.generation + 1;
        let slot = encode_anchor_slot(&self.path, &next_state)?;
        self.write_slot(&slot, (next_state.generation % 2) * ANCHOR_SLOT_BYTES as u64)?;
        self.anchor = next_state;
        Ok(())
    }
}

/// Syncs the parent directory of `path`, which makes renames and new files in it durable.
pub(crate) fn sync_parent_dir(path: &Path) -> Result<(), StoreError> {
    let dir = path.parent().unwrap_or(path);
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(StoreError::failed_sync(dir))
}

fn encode_anchor_slot(path: &Path, state: &RaftAnchor) -> Result<Vec<u8>, StoreError> {
    let encoded_state = state.encode_to_vec();
    if ANCHOR_SLOT_HEADER_BYTES + encoded_state.len() > SECTOR_BYTES {
        return Err(StoreError::Io {
            path: path.to_owned(),
            source: std::io::Error::other("internal error: the Raft state does not fit in one disk sector"),
        });
    }
    let mut slot = vec![0; ANCHOR_SLOT_BYTES];
    slot[..8].copy_from_slice(ANCHOR_MAGIC);
    slot[8..12].copy_from_slice(&ANCHOR_FORMAT_VERSION.to_le_bytes());
    slot[12..16].copy_from_slice(&(encoded_state.len() as u32).to_le_bytes());
    slot[ANCHOR_SLOT_HEADER_BYTES..ANCHOR_SLOT_HEADER_BYTES + encoded_state.len()]
        .copy_from_slice(&encoded_state);
    let crc = crc32c::crc32c(&slot);
    slot[CRC_BYTE_RANGE].copy_from_slice(&crc.to_le_bytes());
    Ok(slot)
}

fn decode_anchor_slot(path: &Path, slot: &[u8]) -> Result<RaftAnchor, StoreError> {
    let read_u32 = |byte_offset: usize| {
        u32::from_le_bytes([
            slot[byte_offset],
            slot[byte_offset + 1],
            slot[byte_offset + 2],
            slot[byte_offset + 3],
        ])
    };
    let damaged_error = |reason: &str| StoreError::damaged(path, reason);
    let mut slot_without_crc = slot.to_vec();
    slot_without_crc[CRC_BYTE_RANGE].fill(0);
    if &slot[..8] != ANCHOR_MAGIC || crc32c::crc32c(&slot_without_crc) != read_u32(CRC_BYTE_RANGE.start) {
        return Err(damaged_error("a slot fails its checksum"));
    }
    if read_u32(8) != ANCHOR_FORMAT_VERSION {
        return Err(StoreError::NewerVersion {
            path: path.to_owned(),
            detail: format!("anchor version {}", read_u32(8)),
        });
    }
    let body = slot
        .get(ANCHOR_SLOT_HEADER_BYTES..ANCHOR_SLOT_HEADER_BYTES + read_u32(12) as usize)
        .ok_or_else(|| damaged_error("a stored copy of the Raft state has an invalid length"))?;
    RaftAnchor::decode(body).map_err(|error| damaged_error(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use meridian_wire::v1::RaftVote;
    use parking_lot::Mutex;

    use super::*;

    fn vote(term: u64) -> Option<RaftVote> {
        Some(RaftVote { term, node: 1, committed: false })
    }

    #[test]
    fn reopened_anchor_has_latest_vote() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("anchor");
        assert!(AnchorFile::open(&path).unwrap().is_none());
        let mut anchor = AnchorFile::create(&path, RaftAnchor { node: 7, ..RaftAnchor::default() }).unwrap();
        for term in 1..5 {
            anchor.update(|state| state.vote = vote(term)).unwrap();
            let reopened_anchor = AnchorFile::open(&path).unwrap().unwrap();
            assert_eq!(reopened_anchor.anchor(), anchor.anchor());
            assert_eq!(reopened_anchor.anchor().vote, vote(term));
        }
    }

    /// Models a file behind the page cache. After a failed sync, the cache holds data that the disk lacks but treats it
    /// as clean.
    #[derive(Clone, Debug, Default)]
    struct FakeFile(Arc<Mutex<FakeFileState>>);

    #[derive(Debug, Default)]
    struct FakeFileState {
        cache: Vec<u8>,
        disk: Vec<u8>,
        dirty_sectors: BTreeSet<usize>,
        fail_next_sync: bool,
    }

    impl AnchorSlotFile for FakeFile {
        fn read(&self) -> io::Result<Vec<u8>> {
            Ok(self.0.lock().cache.clone())
        }

        fn write(&self, bytes: &[u8], byte_offset: u64) -> io::Result<()> {
            let state = &mut *self.0.lock();
            let byte_offset = byte_offset as usize;
            state.cache[byte_offset..byte_offset + bytes.len()].copy_from_slice(bytes);
            state.dirty_sectors.extend((byte_offset..byte_offset + bytes.len()).step_by(SECTOR_BYTES));
            Ok(())
        }

        fn sync(&self) -> io::Result<()> {
            let state = &mut *self.0.lock();
            let dirty_sectors = std::mem::take(&mut state.dirty_sectors);
            if std::mem::take(&mut state.fail_next_sync) {
                return Err(io::Error::other("EIO"));
            }
            for byte_offset in dirty_sectors {
                state.disk[byte_offset..byte_offset + SECTOR_BYTES]
                    .copy_from_slice(&state.cache[byte_offset..byte_offset + SECTOR_BYTES]);
            }
            Ok(())
        }
    }

    #[test]
    fn rewrite_persists_vote_after_failed_sync() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("anchor");
        let mut anchor = AnchorFile::create(&path, RaftAnchor { node: 7, ..RaftAnchor::default() }).unwrap();
        anchor.update(|state| state.vote = vote(1)).unwrap();
        for term in 2..4 {
            let bytes = std::fs::read(&path).unwrap();
            let file = FakeFile::default();
            *file.0.lock() = FakeFileState { cache: bytes.clone(), disk: bytes, ..FakeFileState::default() };
            let open_anchor = || AnchorFile::read(&path, Box::new(file.clone())).unwrap();

            file.0.lock().fail_next_sync = true;
            assert!(open_anchor().update(|state| state.vote = vote(term)).is_err(), "and the process ends");
            let reopened_anchor = open_anchor();
            assert_eq!(reopened_anchor.anchor().vote, vote(term), "the cache has it");
            reopened_anchor.rewrite_slots().unwrap();
            // Check that everything in the cache has reached the disk, because only the disk's contents survive a
            // power loss.
            let state = &mut *file.0.lock();
            assert_eq!(state.disk, state.cache);
            // Write another vote, so that the next iteration tests the file's other slot.
            anchor.update(|state| state.vote = vote(term)).unwrap();
        }
    }

    #[test]
    fn rejects_bit_flips_truncation_and_lost_writes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("anchor");
        let mut anchor = AnchorFile::create(&path, RaftAnchor { node: 7, ..RaftAnchor::default() }).unwrap();
        let mut file_versions = vec![std::fs::read(&path).unwrap()];
        for term in 1..5 {
            anchor.update(|state| state.vote = vote(term)).unwrap();
            file_versions.push(std::fs::read(&path).unwrap());
        }
        let intact_bytes = file_versions.last().unwrap().clone();
        let assert_damaged = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            assert!(matches!(AnchorFile::open(&path), Err(StoreError::Damaged { .. })));
            assert_eq!(std::fs::read(&path).unwrap(), bytes);
        };
        for byte_offset in 0..intact_bytes.len() {
            let mut corrupted_bytes = intact_bytes.clone();
            corrupted_bytes[byte_offset] ^= 1 << (byte_offset % 8);
            assert_damaged(&corrupted_bytes);
        }
        for length in [0, 1, ANCHOR_SLOT_BYTES, intact_bytes.len() - 1] {
            assert_damaged(&intact_bytes[..length]);
        }
        // Write 4 never reached the disk but write 5 did, so the slots hold writes 2 and 5.
        let mut lost_write_bytes = intact_bytes.clone();
        lost_write_bytes[..ANCHOR_SLOT_BYTES].copy_from_slice(&file_versions[1][..ANCHOR_SLOT_BYTES]);
        assert_damaged(&lost_write_bytes);
        let mut duplicated_slot_bytes = intact_bytes.clone();
        duplicated_slot_bytes.copy_within(..ANCHOR_SLOT_BYTES, ANCHOR_SLOT_BYTES);
        assert_damaged(&duplicated_slot_bytes);
    }

    #[test]
    fn rejects_anchor_with_newer_format_version() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("anchor");
        AnchorFile::create(&path, RaftAnchor::default()).unwrap();
        let mut bytes = std::fs::read(&path).unwrap();
        for slot in bytes.chunks_mut(ANCHOR_SLOT_BYTES) {
            slot[8..12].copy_from_slice(&2u32.to_le_bytes());
            slot[CRC_BYTE_RANGE].fill(0);
            let crc = crc32c::crc32c(slot);
            slot[CRC_BYTE_RANGE].copy_from_slice(&crc.to_le_bytes());
        }
        std::fs::write(&path, &bytes).unwrap();
        assert!(matches!(AnchorFile::open(&path), Err(StoreError::NewerVersion { .. })));
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
    }
}
