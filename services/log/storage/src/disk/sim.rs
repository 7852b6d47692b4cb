//! Simulates a disk in memory, with lost and torn writes, I/O errors and limited space, all driven by a seed.
//!
//! The model works on 512-byte sectors:
//! - Writes go to a page cache. [`DiskFile::sync_data`] makes them durable, and [`Disk::sync_dir`] does so for names.
//! - [`SimDisk::lose_power`] keeps any subset of the unsynced sectors and name changes.
//! - [`SimDisk::kill`] ends the process. The page cache survives, unsynced.
//! - [`SimDisk::crash_at`] places either event in the middle of the n-th operation.
//! - A failed fsync ([`SimDisk::fail_sync`]) leaves pages that are readable but not on disk, as on Linux.
//! - A failed write ([`SimDisk::fail_write`]) leaves any prefix of its bytes, as direct I/O can.
//! - Tests can set a capacity ([`SimDisk::set_capacity`]) or a quota ([`SimDisk::set_quota`]), flip bits
//!   ([`SimDisk::flip_bits`]) and lose files ([`SimDisk::lose_file`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

use super::{Disk, DiskFile};

const SECTOR_BYTES: usize = 512;

/// How much unsynced data survives a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerLoss {
    /// All unsynced data is lost.
    KeepNone,
    /// All unsynced data survives, because the disk wrote out its cache in time.
    KeepAll,
    /// Each sector and name change survives at random, with a new probability for each power loss.
    KeepRandom,
}

/// A simulated disk. Clones share the same state.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

struct State {
    rng: Rng,
    /// Incremented at each restart, which invalidates the file handles of the previous process.
    generation: u64,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    name_changes: Vec<NameChange>,
    files: BTreeMap<u64, Content>,
    next_file: u64,
    capacity: u64,
    quota: u64,
    ops: u64,
    crash_at: Option<u64>,
    crashed: bool,
    syncs_until_failure: Option<u64>,
    writes_until_failure: Option<u64>,
}

enum NameChange {
    Set(String, u64),
    Rename(String, String, u64),
    Remove(String),
}

#[derive(Default)]
struct Content {
    /// The contents as the process reads them, including unsynced writes.
    cache: Vec<u8>,
    /// The contents that survive a power loss.
    durable: Vec<u8>,
    /// Writes since the last sync, in order.
    unsynced: Vec<(usize, Vec<u8>)>,
    /// Sectors that a failed fsync did not write. They are clean in the cache, but not on the disk.
    lost_sectors: BTreeSet<usize>,
}

impl SimDisk {
    /// Creates an empty disk whose random behaviour derives from `seed`.
    pub fn new(seed: u64) -> Self {
        let state = State {
            rng: Rng::seed_from_u64(seed),
            generation: 0,
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            name_changes: Vec::new(),
            files: BTreeMap::new(),
            next_file: 0,
            capacity: u64::MAX,
            quota: u64::MAX,
            ops: 0,
            crash_at: None,
            crashed: false,
            syncs_until_failure: None,
            writes_until_failure: None,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Simulates a power loss and a reboot. All files must be reopened.
    pub fn lose_power(&self, loss: PowerLoss) {
        let mut state = self.state.lock();
        let state = &mut *state;
        let keep_probability = match loss {
            PowerLoss::KeepNone => 0.0,
            PowerLoss::KeepAll => 1.0,
            PowerLoss::KeepRandom => [0.0, 0.05, 0.5, 0.95, 1.0][state.rng.random_range(0..5)],
        };
        for content in state.files.values_mut() {
            content.persist_some(&mut state.rng, keep_probability);
            content.cache = content.durable.clone();
            content.unsynced.clear();
            content.lost_sectors.clear();
        }
        for change in std::mem::take(&mut state.name_changes) {
            if state.rng.random_bool(keep_probability) {
                change.apply(&mut state.durable_names);
            }
        }
        state.names = state.durable_names.clone();
        let linked_files: BTreeSet<u64> = state.names.values().copied().collect();
        state.files.retain(|file, _| linked_files.contains(file));
        state.restart();
    }

    /// Simulates killing the process. Its unsynced writes stay in the page cache.
    pub fn kill(&self) {
        self.state.lock().restart();
    }

    /// Returns the number of mutating operations so far.
    pub fn ops(&self) -> u64 {
        self.state.lock().ops
    }

    /// Crashes during operation `op`, as counted by [`SimDisk::ops`]. That operation is partly done, and all later ones
    /// fail until [`SimDisk::lose_power`] or [`SimDisk::kill`].
    pub fn crash_at(&self, op: u64) {
        self.state.lock().crash_at = Some(op);
    }

    /// Whether the point given to [`SimDisk::crash_at`] was reached.
    pub fn crashed(&self) -> bool {
        self.state.lock().crashed
    }

    /// Makes a data sync fail with EIO after `after_successes` successful ones. The unsynced pages stay readable and
    /// are marked clean.
    pub fn fail_sync(&self, after: u64) {
        self.state.lock().syncs_until_failure = Some(after);
    }

    /// Makes a write fail with EIO after `after_successes` successful ones. A random prefix of its data is written.
    pub fn fail_write(&self, after: u64) {
        self.state.lock().writes_until_failure = Some(after);
    }

    /// Sets the maximum total size of all files.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity = bytes;
    }

    /// Like [`SimDisk::set_capacity`], but [`Disk::available`] does not reflect the limit.
    pub fn set_quota(&self, bytes: u64) {
        self.state.lock().quota = bytes;
    }

    /// Returns the total size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.state.lock().used_bytes()
    }

    /// Flips the bits of `mask` in one byte, both on the disk and in the cache. Returns whether the byte exists.
    pub fn flip_bits(&self, name: &str, offset: u64, mask: u8) -> bool {
        let mut state = self.state.lock();
        let offset = offset as usize;
        state.content_mut(name).is_some_and(|content| {
            let mut found = false;
            for bytes in [&mut content.cache, &mut content.durable] {
                if let Some(byte) = bytes.get_mut(offset) {
                    *byte ^= mask;
                    found = true;
                }
            }
            found
        })
    }

    /// Zeroes a range both on the disk and in the cache, to simulate a write that the disk confirmed but dropped.
    pub fn zero(&self, name: &str, offset: u64, len: u64) {
        let mut state = self.state.lock();
        if let Some(content) = state.content_mut(name) {
            for bytes in [&mut content.cache, &mut content.durable] {
                let end = bytes.len().min((offset + len) as usize);
                bytes[(offset as usize).min(end)..end].fill(0);
            }
        }
    }

    /// Removes a file permanently. Returns whether it existed.
    pub fn lose_file(&self, name: &str) -> bool {
        let mut state = self.state.lock();
        state.durable_names.remove(name);
        state.names.remove(name).is_some()
    }

    /// Returns a file's contents as a process would read them.
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        self.state.lock().content_mut(name).map(|content| content.cache.clone())
    }

    fn file(&self, state: &State, file: u64) -> Arc<dyn DiskFile> {
        Arc::new(SimFile { state: Arc::clone(&self.state), generation: state.generation, file })
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        f.debug_struct("SimDisk")
            .field("ops", &state.ops)
            .field("names", &state.names)
            .finish_non_exhaustive()
    }
}

impl State {
    fn restart(&mut self) {
        self.generation += 1;
        self.crash_at = None;
        self.crashed = false;
        self.syncs_until_failure = None;
        self.writes_until_failure = None;
    }

    fn used_bytes(&self) -> u64 {
        self.names.values().filter_map(|file| self.files.get(file)).map(|c| c.cache.len() as u64).sum()
    }

    fn content_mut(&mut self, name: &str) -> Option<&mut Content> {
        let file = self.names.get(name)?;
        self.files.get_mut(file)
    }

    fn check_alive(&self) -> io::Result<()> {
        if self.crashed { Err(io::Error::other("simulated crash")) } else { Ok(()) }
    }

    /// Counts an operation. Returns `Ok(true)` if the crash hits this operation, which must then be only partly done.
    fn begin_op(&mut self) -> io::Result<bool> {
        self.check_alive()?;
        self.ops += 1;
        self.crashed = self.crash_at.is_some_and(|crash_op| self.ops >= crash_op);
        Ok(self.crashed)
    }

    /// Counts an all-or-nothing operation. If the crash hits it, it takes effect with probability one half.
    fn begin_atomic_op(&mut self) -> io::Result<()> {
        if self.begin_op()? && self.rng.random_bool(0.5) { self.check_alive() } else { Ok(()) }
    }

    fn change_name(&mut self, change: NameChange) -> io::Result<()> {
        change.apply(&mut self.names);
        self.name_changes.push(change);
        self.check_alive()
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Set(name, file) => {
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

impl Content {
    /// Makes each sector of each unsynced write durable with the given probability, in write order.
    fn persist_some(&mut self, rng: &mut Rng, keep_probability: f64) {
        for (offset, bytes) in &self.unsynced {
            for (sector, part) in sectors(*offset, bytes) {
                if rng.random_bool(keep_probability) {
                    write_into(&mut self.durable, sector, part);
                }
            }
        }
    }

    fn sync(&mut self) {
        for (offset, bytes) in std::mem::take(&mut self.unsynced) {
            write_into(&mut self.durable, offset, &bytes);
        }
    }

    fn fail_sync(&mut self, rng: &mut Rng) {
        for (offset, bytes) in std::mem::take(&mut self.unsynced) {
            for (position, part) in sectors(offset, &bytes) {
                if rng.random_bool(0.5) {
                    write_into(&mut self.durable, position, part);
                    self.lost_sectors.remove(&(position / SECTOR_BYTES));
                } else {
                    self.lost_sectors.insert(position / SECTOR_BYTES);
                }
            }
        }
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        write_into(&mut self.cache, offset, bytes);
        for (position, _) in sectors(offset, bytes) {
            self.lost_sectors.remove(&(position / SECTOR_BYTES));
        }
        self.unsynced.push((offset, bytes.to_vec()));
    }
}

/// Splits a write at sector boundaries, and returns each part with its offset.
fn sectors(offset: usize, bytes: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut consumed = 0;
    std::iter::from_fn(move || {
        let position = offset + consumed;
        let len = (SECTOR_BYTES - position % SECTOR_BYTES).min(bytes.len() - consumed);
        let part = &bytes[consumed..consumed + len];
        consumed += len;
        (len > 0).then_some((position, part))
    })
}

fn write_into(target: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if target.len() < offset + bytes.len() {
        target.resize(offset + bytes.len(), 0);
    }
    target[offset..offset + bytes.len()].copy_from_slice(bytes);
}

impl Disk for SimDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let state = self.state.lock();
        state.check_alive()?;
        let file = *state.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.file(&state, file))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.begin_atomic_op()?;
        let file = state.next_file;
        state.next_file += 1;
        state.files.insert(file, Content::default());
        state.change_name(NameChange::Set(name.to_owned(), file))?;
        Ok(self.file(&state, file))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        state.check_alive()?;
        Ok(state.names.keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_atomic_op()?;
        let file = *state.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        state.change_name(NameChange::Rename(from.to_owned(), to.to_owned(), file))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_atomic_op()?;
        if !state.names.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change_name(NameChange::Remove(name.to_owned()))
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_atomic_op()?;
        state.durable_names = state.names.clone();
        state.name_changes.clear();
        state.check_alive()
    }

    fn available(&self) -> io::Result<u64> {
        let state = self.state.lock();
        state.check_alive()?;
        Ok(state.capacity.saturating_sub(state.used_bytes()))
    }
}

struct SimFile {
    state: Arc<Mutex<State>>,
    generation: u64,
    file: u64,
}

impl SimFile {
    fn with_content<T>(
        &self,
        action: impl FnOnce(&mut State, &mut Content) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.state.lock();
        state.check_alive()?;
        if state.generation != self.generation {
            return Err(io::Error::other("a handle of a process that has ended"));
        }
        // Remove the content during the call, so that it and the rest of the state can both be borrowed mutably. An
        // unlinked file lives on while it is open, as on Unix.
        let mut content = state.files.remove(&self.file).unwrap_or_default();
        let result = action(&mut state, &mut content);
        state.files.insert(self.file, content);
        result
    }
}

fn read(source: &[u8], buf: &mut [u8], offset: usize) -> io::Result<()> {
    let bytes = source.get(offset..offset + buf.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
    buf.copy_from_slice(bytes);
    Ok(())
}

/// Counts down, and returns whether this operation is the one that must fail.
fn should_fail(countdown: &mut Option<u64>) -> bool {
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
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.with_content(|_, content| read(&content.cache, buf, offset as usize))
    }

    fn read_at_uncached(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.with_content(|_, content| {
            read(&content.cache, buf, offset as usize)?;
            let (from, to) = (offset as usize, offset as usize + buf.len());
            for sector in content.lost_sectors.range(from / SECTOR_BYTES..to.div_ceil(SECTOR_BYTES)) {
                for position in (sector * SECTOR_BYTES).max(from)..((sector + 1) * SECTOR_BYTES).min(to) {
                    buf[position - from] = content.durable.get(position).copied().unwrap_or(0);
                }
            }
            Ok(())
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.with_content(|state, content| {
            let offset = offset as usize;
            let growth = (offset + bytes.len()).saturating_sub(content.cache.len()) as u64;
            // Add this file's size, because `with_content` has temporarily removed it from the state.
            let used = state.used_bytes() + content.cache.len() as u64;
            let free_bytes = state.capacity.min(state.quota).saturating_sub(used);
            if state.begin_op()? {
                let partial_len = state.rng.random_range(0..=bytes.len());
                content.write(offset, &bytes[..partial_len]);
                return state.check_alive();
            }
            if should_fail(&mut state.writes_until_failure) {
                let partial_len = state.rng.random_range(0..=bytes.len());
                content.write(offset, &bytes[..partial_len]);
                return Err(io::Error::other("simulated EIO"));
            }
            if growth > free_bytes {
                content.write(offset, &bytes[..bytes.len() - (growth - free_bytes) as usize]);
                let is_quota = state.quota < state.capacity;
                let error_kind =
                    if is_quota { io::ErrorKind::QuotaExceeded } else { io::ErrorKind::StorageFull };
                return Err(error_kind.into());
            }
            content.write(offset, bytes);
            Ok(())
        })
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.write_at(&vec![0; len as usize], 0)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with_content(|state, content| {
            if state.begin_op()? {
                content.persist_some(&mut state.rng, 0.5);
                return state.check_alive();
            }
            if should_fail(&mut state.syncs_until_failure) {
                content.fail_sync(&mut state.rng);
                return Err(io::Error::other("simulated EIO"));
            }
            content.sync();
            Ok(())
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.with_content(|_, content| Ok(content.cache.len() as u64))
    }
}
