//! Simulates a disk in memory, with lost and torn writes, I/O errors and limited space, all driven by a seed.
//!
//! The model works on 512-byte sectors:
//! - Writes go to a page cache. [`DiskFile::sync_data`] makes them durable, and [`Disk::sync_dir`] does so for names.
//! - [`SimDisk::lose_power`] keeps any subset of the unsynced sectors and name changes.
//! - [`SimDisk::kill`] ends the process. The page cache survives, unsynced.
//! - [`SimDisk::crash_at_operation`] places either event in the middle of the n-th operation.
//! - A failed fsync ([`SimDisk::fail_sync_after`]) leaves pages that are readable but not on disk, as on Linux. It also fails
//!   the next fsync of each other open descriptor of the file.
//! - A failed write ([`SimDisk::fail_write_after`]) leaves any prefix of its bytes, as direct I/O can.
//! - Tests can set a capacity ([`SimDisk::set_capacity`]) or a quota ([`SimDisk::set_quota`]), flip bits
//!   ([`SimDisk::flip_bits`]) and lose files ([`SimDisk::lose_file`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

use super::{Disk, DiskFile};

const SECTOR_BYTES: usize = 512;

/// How much unsynced data survives a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerLossMode {
    /// All unsynced data is lost.
    KeepNone,
    /// All unsynced data survives, because the disk wrote out its cache in time.
    KeepAll,
    /// Each unsynced sector write and file name change survives at random. The survival probability is drawn anew for
    /// each power loss.
    KeepRandom,
}

/// A simulated disk. Clones share the same state.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<SimDiskState>>,
}

struct SimDiskState {
    rng: Rng,
    /// Incremented at each restart, which invalidates the file handles of the previous process.
    process_generation: u64,
    file_ids_by_name: BTreeMap<String, u64>,
    durable_file_ids: BTreeMap<String, u64>,
    unsynced_name_changes: Vec<DirectoryChange>,
    files: BTreeMap<u64, SimFileContent>,
    next_file_id: u64,
    capacity_bytes: u64,
    quota_bytes: u64,
    op_count: u64,
    crash_at_op: Option<u64>,
    has_crashed: bool,
    syncs_until_failure: Option<u64>,
    writes_until_failure: Option<u64>,
    writes_until_no_space: Option<u64>,
}

enum DirectoryChange {
    Create(String, u64),
    Rename(String, String, u64),
    Remove(String),
}

#[derive(Default)]
struct SimFileContent {
    /// The contents as the process reads them, including unsynced writes.
    cached_bytes: Vec<u8>,
    /// The contents that survive a power loss.
    durable_bytes: Vec<u8>,
    /// Writes since the last sync, in order.
    unsynced_writes: Vec<(usize, Vec<u8>)>,
    /// Sectors that a failed fsync did not write. The page cache marks them as clean, although their data never reached
    /// the disk.
    sectors_lost_by_failed_sync: BTreeSet<usize>,
    failed_sync_count: u64,
}

impl SimDisk {
    /// Creates an empty disk whose random behaviour derives from `seed`.
    pub fn new(seed: u64) -> Self {
        let state = SimDiskState {
            rng: Rng::seed_from_u64(seed),
            process_generation: 0,
            file_ids_by_name: BTreeMap::new(),
            durable_file_ids: BTreeMap::new(),
            unsynced_name_changes: Vec::new(),
            files: BTreeMap::new(),
            next_file_id: 0,
            capacity_bytes: u64::MAX,
            quota_bytes: u64::MAX,
            op_count: 0,
            crash_at_op: None,
            has_crashed: false,
            syncs_until_failure: None,
            writes_until_failure: None,
            writes_until_no_space: None,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Simulates a power loss and a reboot. All files must be reopened.
    pub fn lose_power(&self, loss: PowerLossMode) {
        let mut state = self.state.lock();
        let state = &mut *state;
        let keep_probability = match loss {
            PowerLossMode::KeepNone => 0.0,
            PowerLossMode::KeepAll => 1.0,
            PowerLossMode::KeepRandom => [0.0, 0.05, 0.5, 0.95, 1.0][state.rng.random_range(0..5)],
        };
        for content in state.files.values_mut() {
            content.persist_random_sectors(&mut state.rng, keep_probability);
            content.cached_bytes = content.durable_bytes.clone();
            content.unsynced_writes.clear();
            content.sectors_lost_by_failed_sync.clear();
        }
        for change in std::mem::take(&mut state.unsynced_name_changes) {
            if state.rng.random_bool(keep_probability) {
                change.apply(&mut state.durable_file_ids);
            }
        }
        state.file_ids_by_name = state.durable_file_ids.clone();
        let linked_files: BTreeSet<u64> = state.file_ids_by_name.values().copied().collect();
        state.files.retain(|file, _| linked_files.contains(file));
        state.restart();
    }

    /// Simulates killing the process. Its unsynced writes stay in the page cache.
    pub fn kill(&self) {
        self.state.lock().restart();
    }

    /// Returns the number of mutating operations so far.
    pub fn op_count(&self) -> u64 {
        self.state.lock().op_count
    }

    /// Crashes during operation `op`, as counted by [`SimDisk::op_count`]. That operation is partly done, and all later
    /// ones fail until [`SimDisk::lose_power`] or [`SimDisk::kill`].
    pub fn crash_at_operation(&self, op: u64) {
        self.state.lock().crash_at_op = Some(op);
    }

    /// Whether the simulated crash scheduled with [`SimDisk::crash_at_operation`] has happened.
    pub fn has_crashed(&self) -> bool {
        self.state.lock().has_crashed
    }

    /// Makes a data sync fail with EIO after `after_successes` successful ones. The unsynced pages stay readable and
    /// are marked clean.
    pub fn fail_sync_after(&self, after_successes: u64) {
        self.state.lock().syncs_until_failure = Some(after_successes);
    }

    /// Lets the next `after_successes` writes succeed, and makes the following write fail with EIO. The failing write
    /// still stores a random prefix of its data.
    pub fn fail_write_after(&self, after_successes: u64) {
        self.state.lock().writes_until_failure = Some(after_successes);
    }

    /// Like [`SimDisk::fail_write_after`], but with ENOSPC. A copy-on-write file system or a thinly provisioned disk can run
    /// out of space on an overwrite.
    pub fn fail_write_with_no_space(&self, after_successes: u64) {
        self.state.lock().writes_until_no_space = Some(after_successes);
    }

    /// Sets the maximum total size of all files.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity_bytes = bytes;
    }

    /// Like [`SimDisk::set_capacity`], but [`Disk::available_bytes`] does not reflect the limit.
    pub fn set_quota(&self, bytes: u64) {
        self.state.lock().quota_bytes = bytes;
    }

    /// Returns the total size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.state.lock().used_bytes()
    }

    /// Flips the bits of `mask` in one byte, both on the disk and in the cache. Returns whether the byte exists.
    pub fn flip_bits(&self, name: &str, byte_offset: u64, mask: u8) -> bool {
        let mut state = self.state.lock();
        let byte_offset = byte_offset as usize;
        state.content_mut(name).is_some_and(|content| {
            let mut byte_exists = false;
            for bytes in [&mut content.cached_bytes, &mut content.durable_bytes] {
                if let Some(byte) = bytes.get_mut(byte_offset) {
                    *byte ^= mask;
                    byte_exists = true;
                }
            }
            byte_exists
        })
    }

    /// Zeroes a range both on the disk and in the cache, to simulate a write that the disk confirmed but dropped.
    pub fn zero_range(&self, name: &str, byte_offset: u64, len: u64) {
        let mut state = self.state.lock();
        if let Some(content) = state.content_mut(name) {
            for bytes in [&mut content.cached_bytes, &mut content.durable_bytes] {
                let end_position = bytes.len().min((byte_offset + len) as usize);
                bytes[(byte_offset as usize).min(end_position)..end_position].fill(0);
            }
        }
    }

    /// Removes a file permanently. Returns whether it existed.
    pub fn lose_file(&self, name: &str) -> bool {
        let mut state = self.state.lock();
        state.durable_file_ids.remove(name);
        state.file_ids_by_name.remove(name).is_some()
    }

    /// Returns a file's contents as a process would read them.
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        self.state.lock().content_mut(name).map(|content| content.cached_bytes.clone())
    }

    fn new_handle(&self, state: &SimDiskState, file_id: u64) -> Arc<dyn DiskFile> {
        let failed_syncs = state.files.get(&file_id).map_or(0, |content| content.failed_sync_count);
        Arc::new(SimFile {
            state: Arc::clone(&self.state),
            process_generation: state.process_generation,
            file_id,
            reported_sync_failure_count: AtomicU64::new(failed_syncs),
        })
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        f.debug_struct("SimDisk")
            .field("ops", &state.op_count)
            .field("names", &state.file_ids_by_name)
            .finish_non_exhaustive()
    }
}

impl SimDiskState {
    fn restart(&mut self) {
        self.process_generation += 1;
        self.crash_at_op = None;
        self.has_crashed = false;
        self.syncs_until_failure = None;
        self.writes_until_failure = None;
        self.writes_until_no_space = None;
    }

    fn used_bytes(&self) -> u64 {
        self.file_ids_by_name
            .values()
            .filter_map(|file| self.files.get(file))
            .map(|c| c.cached_bytes.len() as u64)
            .sum()
    }

    fn content_mut(&mut self, name: &str) -> Option<&mut SimFileContent> {
        let file = self.file_ids_by_name.get(name)?;
        self.files.get_mut(file)
    }

    fn check_alive(&self) -> io::Result<()> {
        if self.has_crashed { Err(io::Error::other("simulated crash")) } else { Ok(()) }
    }

    /// Counts an operation. Returns `Ok(true)` if the crash hits this operation, which must then be only partly done.
    fn count_op_and_check_crash(&mut self) -> io::Result<bool> {
        self.check_alive()?;
        self.op_count += 1;
        self.has_crashed = self.crash_at_op.is_some_and(|crash_op| self.op_count >= crash_op);
        Ok(self.has_crashed)
    }

    /// Counts an atomic disk operation. If the simulated crash happens during the operation, the operation takes effect
    /// with probability one half.
    fn count_atomic_op_and_check_crash(&mut self) -> io::Result<()> {
        if self.count_op_and_check_crash()? && self.rng.random_bool(0.5) {
            self.check_alive()
        } else {
            Ok(())
        }
    }

    fn apply_name_change(&mut self, change: DirectoryChange) -> io::Result<()> {
        change.apply(&mut self.file_ids_by_name);
        self.unsynced_name_changes.push(change);
        self.check_alive()
    }
}

impl DirectoryChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Create(name, file) => {
                names.insert(name.clone(), *file);
            }
            Self::Rename(from, to, file) => {
                names.remove(from);
                names.insert(to.clone(), *file);
            }
            Self::Remove(name) => {
                names.remove(name);
            }
        }
    }
}

impl SimFileContent {
    /// Makes each sector of each unsynced write durable with the given probability, in write order.
    fn persist_random_sectors(&mut self, rng: &mut Rng, keep_probability: f64) {
        for (byte_offset, bytes) in &self.unsynced_writes {
            for (sector, part) in split_into_sectors(*byte_offset, bytes) {
                if rng.random_bool(keep_probability) {
                    write_bytes_at(&mut self.durable_bytes, sector, part);
                }
            }
        }
    }

    fn sync(&mut self) {
        for (byte_offset, bytes) in std::mem::take(&mut self.unsynced_writes) {
            write_bytes_at(&mut self.durable_bytes, byte_offset, &bytes);
        }
    }

    fn fail_sync(&mut self, rng: &mut Rng) {
        for (byte_offset, bytes) in std::mem::take(&mut self.unsynced_writes) {
            for (position, part) in split_into_sectors(byte_offset, &bytes) {
                if rng.random_bool(0.5) {
                    write_bytes_at(&mut self.durable_bytes, position, part);
                    self.sectors_lost_by_failed_sync.remove(&(position / SECTOR_BYTES));
                } else {
                    self.sectors_lost_by_failed_sync.insert(position / SECTOR_BYTES);
                }
            }
        }
    }

    fn write(&mut self, byte_offset: usize, bytes: &[u8]) {
        write_bytes_at(&mut self.cached_bytes, byte_offset, bytes);
        for (position, _) in split_into_sectors(byte_offset, bytes) {
            self.sectors_lost_by_failed_sync.remove(&(position / SECTOR_BYTES));
        }
        self.unsynced_writes.push((byte_offset, bytes.to_vec()));
    }
}

/// Splits a write at sector boundaries, and returns each part with its offset.
fn split_into_sectors(byte_offset: usize, bytes: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut consumed_bytes = 0;
    std::iter::from_fn(move || {
        let part_offset = byte_offset + consumed_bytes;
        let part_len = (SECTOR_BYTES - part_offset % SECTOR_BYTES).min(bytes.len() - consumed_bytes);
        let part = &bytes[consumed_bytes..consumed_bytes + part_len];
        consumed_bytes += part_len;
        (part_len > 0).then_some((part_offset, part))
    })
}

fn write_bytes_at(target: &mut Vec<u8>, byte_offset: usize, bytes: &[u8]) {
    if target.len() < byte_offset + bytes.len() {
        target.resize(byte_offset + bytes.len(), 0);
    }
    target[byte_offset..byte_offset + bytes.len()].copy_from_slice(bytes);
}

impl Disk for SimDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let state = self.state.lock();
        state.check_alive()?;
        let file = *state.file_ids_by_name.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.new_handle(&state, file))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.count_atomic_op_and_check_crash()?;
        let file = state.next_file_id;
        state.next_file_id += 1;
        state.files.insert(file, SimFileContent::default());
        state.apply_name_change(DirectoryChange::Create(name.to_owned(), file))?;
        Ok(self.new_handle(&state, file))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        state.check_alive()?;
        Ok(state.file_ids_by_name.keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_atomic_op_and_check_crash()?;
        let file = *state.file_ids_by_name.get(from).ok_or(io::ErrorKind::NotFound)?;
        state.apply_name_change(DirectoryChange::Rename(from.to_owned(), to.to_owned(), file))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_atomic_op_and_check_crash()?;
        if !state.file_ids_by_name.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.apply_name_change(DirectoryChange::Remove(name.to_owned()))
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_atomic_op_and_check_crash()?;
        state.durable_file_ids = state.file_ids_by_name.clone();
        state.unsynced_name_changes.clear();
        state.check_alive()
    }

    fn available_bytes(&self) -> io::Result<u64> {
        let state = self.state.lock();
        state.check_alive()?;
        Ok(state.capacity_bytes.saturating_sub(state.used_bytes()))
    }
}

struct SimFile {
    state: Arc<Mutex<SimDiskState>>,
    process_generation: u64,
    file_id: u64,
    /// Number of the file's failed syncs that this descriptor need not report: those that it has already reported, and
    /// those from before it was opened.
    reported_sync_failure_count: AtomicU64,
}

impl SimFile {
    fn with_content<T>(
        &self,
        action: impl FnOnce(&mut SimDiskState, &mut SimFileContent) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.state.lock();
        state.check_alive()?;
        if state.process_generation != self.process_generation {
            return Err(io::Error::other(
                "cannot use the file handle: the simulated process that opened it has exited",
            ));
        }
        // Take the content out of the state while `action` runs, so that both can be borrowed mutably. An unlinked
        // file's content remains available while the file is open, as on Unix.
        let mut content = state.files.remove(&self.file_id).unwrap_or_default();
        let result = action(&mut state, &mut content);
        state.files.insert(self.file_id, content);
        result
    }
}

fn read_bytes_at(source: &[u8], buf: &mut [u8], byte_offset: usize) -> io::Result<()> {
    let bytes = source.get(byte_offset..byte_offset + buf.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
    buf.copy_from_slice(bytes);
    Ok(())
}

/// Counts one operation against `countdown`, the number of operations left before an injected failure. Returns whether
/// this operation must fail.
fn count_down_to_failure(countdown: &mut Option<u64>) -> bool {
    *countdown = match *countdown {
        Some(0) => {
            *countdown = None;
            return true;
        }
        remaining => remaining.map(|remaining| remaining - 1),
    };
    false
}

impl DiskFile for SimFile {
    fn read_at(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
        self.with_content(|_, content| read_bytes_at(&content.cached_bytes, buf, byte_offset as usize))
    }

    fn read_at_uncached(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
        self.with_content(|_, content| {
            read_bytes_at(&content.cached_bytes, buf, byte_offset as usize)?;
            let (from, to) = (byte_offset as usize, byte_offset as usize + buf.len());
            for sector in
                content.sectors_lost_by_failed_sync.range(from / SECTOR_BYTES..to.div_ceil(SECTOR_BYTES))
            {
                for position in (sector * SECTOR_BYTES).max(from)..((sector + 1) * SECTOR_BYTES).min(to) {
                    buf[position - from] = content.durable_bytes.get(position).copied().unwrap_or(0);
                }
            }
            Ok(())
        })
    }

    fn write_at(&self, bytes: &[u8], byte_offset: u64) -> io::Result<()> {
        self.with_content(|state, content| {
            let byte_offset = byte_offset as usize;
            let growth_bytes = (byte_offset + bytes.len()).saturating_sub(content.cached_bytes.len()) as u64;
            // Add this file's size, because `with_content` has temporarily removed it from the state.
            let used_bytes = state.used_bytes() + content.cached_bytes.len() as u64;
            let free_bytes = state.capacity_bytes.min(state.quota_bytes).saturating_sub(used_bytes);
            if state.count_op_and_check_crash()? {
                let partial_write_len = state.rng.random_range(0..=bytes.len());
                content.write(byte_offset, &bytes[..partial_write_len]);
                return state.check_alive();
            }
            if count_down_to_failure(&mut state.writes_until_failure) {
                let partial_write_len = state.rng.random_range(0..=bytes.len());
                content.write(byte_offset, &bytes[..partial_write_len]);
                return Err(io::Error::other("simulated EIO"));
            }
            if count_down_to_failure(&mut state.writes_until_no_space) {
                let partial_write_len = state.rng.random_range(0..=bytes.len());
                content.write(byte_offset, &bytes[..partial_write_len]);
                return Err(io::ErrorKind::StorageFull.into());
            }
            if growth_bytes > free_bytes {
                content.write(byte_offset, &bytes[..bytes.len() - (growth_bytes - free_bytes) as usize]);
                let is_limited_by_quota = state.quota_bytes < state.capacity_bytes;
                let error_kind = if is_limited_by_quota {
                    io::ErrorKind::QuotaExceeded
                } else {
                    io::ErrorKind::StorageFull
                };
                return Err(error_kind.into());
            }
            content.write(byte_offset, bytes);
            Ok(())
        })
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.write_at(&vec![0; len as usize], 0)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with_content(|state, content| {
            if state.count_op_and_check_crash()? {
                content.persist_random_sectors(&mut state.rng, 0.5);
                return state.check_alive();
            }
            if count_down_to_failure(&mut state.syncs_until_failure) {
                content.fail_sync(&mut state.rng);
                content.failed_sync_count += 1;
            }
            content.sync();
            if self.reported_sync_failure_count.swap(content.failed_sync_count, Ordering::Relaxed)
                != content.failed_sync_count
            {
                return Err(io::Error::other("simulated EIO"));
            }
            Ok(())
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.with_content(|_, content| Ok(content.cached_bytes.len() as u64))
    }
}
