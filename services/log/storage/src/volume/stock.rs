//! A pool of spare volume files, zeroed in advance so that a round overwrites existing blocks and its sync changes no
//! metadata.
//!
//! Zeroing saves 60 to 100 µs per sync (`fallocate` alone measured slower than a plain append). That matters for small
//! rounds, but zeros cost as much disk bandwidth as data. Zeroing therefore pauses while rounds are large, unless the
//! disk is slow on unwritten blocks ([`ZeroingBenefit`]). If no file is ready, one is only preallocated, so a round
//! never waits for a whole file.
//!
//! Released files are already written, so they are recycled at the rate at which files fill, and the rest are deleted.
//! Their old contents count as free space ([`FileHeader`](super::FileHeader)) and are erased soon, since they may hold
//! deleted events.
//!
//! A file from the pool is fully allocated and synced, and has no readers and no valid rounds.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::error::WriteError;
use super::file::file_name;
use super::files::is_out_of_files;
use super::pace::FillRate;
use super::reserve::Reserve;
use super::zeroing::ZeroingBenefit;
use crate::aligned::AlignedBuf;
use crate::disk::{Disk, is_full};

const READY: &str = "stock-";
const PART: &str = ".part";
/// Name suffix of a recycled file, which may still contain old events.
const USED: &str = "-used";
/// Recycled files take at most 1/8 of the disk's free space.
const USED_PART: u64 = 8;
/// Bytes zeroed per write; small enough not to delay a round.
const CHUNK: u64 = 256 * 1024;
/// Bytes zeroed between syncs, and per write when a caller is waiting for the file.
const SYNCED: u64 = 1024 * 1024;
/// The next file should be ready while a quarter of a file is still unwritten.
const SPARE: u64 = 4;
/// Size from which a round counts as large.
const LARGE_ROUND: u64 = 256 * 1024;
/// Interval at which paused zeroing checks whether rounds are still large.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// The spare files, shared by the volume and the thread that refills the pool.
pub struct Stock {
    disk: Arc<dyn Disk>,
    file_bytes: u64,
    reserve: Reserve,
    target: usize,
    ready: Mutex<VecDeque<String>>,
    /// Maximum number of recycled files in `ready`.
    used_wanted: AtomicUsize,
    reused: AtomicU64,
    taken: Condvar,
    /// Number of files filled since startup.
    filled: AtomicU64,
    filled_before: AtomicU64,
    /// Serialises file creation; two at once would only double the shortfall on a full disk.
    making: Mutex<()>,
    next: AtomicU64,
    full: AtomicBool,
    busy: AtomicBool,
    /// Bytes of rounds written since startup.
    written: AtomicU64,
    left: AtomicU64,
    /// Whether the current file is believed to be prewritten.
    over_zeros: AtomicBool,
    zeroing: Mutex<ZeroingBenefit>,
    /// A caller is waiting for the file being zeroed, so pacing is off.
    awaited: AtomicBool,
    over: AtomicBool,
}

/// The way in which a new file's space is allocated.
#[derive(Clone, Copy)]
enum Making {
    /// Writes zeros, for at most this percentage of the time.
    Zeros(u32),
    /// Asks the file system to preallocate the space.
    Room,
}

impl Stock {
    /// Adopts complete spare files of the right size. Deletes the others, including recycled ones that may hold old
    /// events.
    pub fn open(disk: Arc<dyn Disk>, file_bytes: u64, reserve_bytes: u64, target: usize) -> io::Result<Self> {
        let mut ready = VecDeque::new();
        let mut next = 0;
        for name in disk.list()? {
            let Some(rest) = name.strip_prefix(READY) else { continue };
            let number = rest.trim_end_matches(PART).trim_end_matches(USED).parse::<u64>();
            next = next.max(number.map_or(0, |n| n + 1));
            // A file loses its `.part` suffix only after a sync, so only the length needs checking: the configured
            // file size may have changed.
            if !rest.ends_with(PART) && !rest.ends_with(USED) && disk.open(&name)?.len()? == file_bytes {
                ready.push_back(name);
            } else {
                disk.remove(&name)?;
            }
        }
        let reserve = Reserve::open(Arc::clone(&disk), reserve_bytes, file_bytes / 2)?;
        Ok(Self {
            disk,
            file_bytes,
            reserve,
            target,
            ready: Mutex::new(ready),
            used_wanted: AtomicUsize::new(0),
            reused: AtomicU64::new(0),
            taken: Condvar::new(),
            filled: AtomicU64::new(0),
            filled_before: AtomicU64::new(0),
            making: Mutex::new(()),
            next: AtomicU64::new(next),
            full: AtomicBool::new(false),
            busy: AtomicBool::new(false),
            written: AtomicU64::new(0),
            left: AtomicU64::new(0),
            over_zeros: AtomicBool::new(true),
            zeroing: Mutex::default(),
            awaited: AtomicBool::new(false),
            over: AtomicBool::new(false),
        })
    }

    /// Creates files until the pool is full. With `duty_percent` below 100, writing is limited to that share of the
    /// time and paced to demand, until [`FilePool::stop`].
    pub fn fill(&self, duty: u32) -> Result<(), WriteError> {
        while self.ready.lock().len() < self.target {
            match self.make(duty) {
                Err(WriteError::Fatal(error)) if error.kind() == io::ErrorKind::Interrupted => break,
                made => made?,
            }
        }
        Ok(())
    }

    /// Creates a zeroed file at full speed if the pool is empty. Used at startup, when no round is waiting.
    pub fn make_first(&self) -> Result<(), WriteError> {
        if self.ready.lock().is_empty() { self.make(100) } else { Ok(()) }
    }

    /// Takes a spare file, creating one immediately if the pool is empty.
    pub fn take(&self) -> Result<String, WriteError> {
        loop {
            if let Some(name) = self.ready.lock().pop_front() {
                self.taken.notify_all();
                self.over_zeros.store(true, Ordering::Relaxed);
                return Ok(name);
            }
            match self.make_named(Making::Room) {
                Err(WriteError::Fatal(error)) if error.kind() == io::ErrorKind::Unsupported => {
                    self.make(100)?
                }
                Ok(name) => {
                    // No file is being prepared, so check now whether this is the last one that fits.
                    let fits = self.reserve.leaves_room_for(self.file_bytes).map_err(WriteError::Fatal)?;
                    self.full.store(!fits, Ordering::Release);
                    self.over_zeros.store(false, Ordering::Relaxed);
                    return Ok(name);
                }
                Err(error) => {
                    // No round is written until there is space, so wake a filler that is waiting for small rounds.
                    self.busy.store(false, Ordering::Relaxed);
                    return Err(error);
                }
            }
        }
    }

    /// Creates a file from the reserve for compaction on a full disk, if `spare` bytes would remain. It keeps its
    /// `.part` suffix, so the next process deletes it instead of using it as a spare.
    pub fn lend(&self, spare: u64) -> Result<String, WriteError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let part = format!("{READY}{id:010}{PART}");
        let make = || {
            let file = self.disk.create(&part)?;
            match file.allocate(self.file_bytes) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    file.write_at(AlignedBuf::zeroed(self.file_bytes as usize).bytes(), 0)?;
                }
                allocated => allocated?,
            }
            file.sync_data()
        };
        match self.reserve.lend(self.file_bytes, spare, make) {
            Ok(()) => Ok(part),
            Err(error) => {
                let _ = self.disk.remove(&part);
                Err(if is_full(&error) { WriteError::NoSpace } else { WriteError::Fatal(error) })
            }
        }
    }

    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    pub fn file_filled(&self) {
        self.filled.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of files filled since startup.
    pub fn filled(&self) -> u64 {
        self.filled.load(Ordering::Relaxed)
    }

    /// Called when files are released. Allows recycling as many files as were filled since the last release, minus
    /// those zeroed in advance anyway.
    pub fn files_released(&self) {
        let filled = self.filled();
        let since = filled - self.filled_before.swap(filled, Ordering::Relaxed);
        self.used_wanted.store((since as usize).saturating_sub(self.target), Ordering::Relaxed);
    }

    /// Adds a released file to the pool if it will be needed soon and `is_unread`; otherwise deletes it.
    pub fn give_back(&self, number: u64, is_unread: bool) -> io::Result<()> {
        let name = file_name(number);
        let is_kept = is_unread && self.is_wanted(&name)?;
        let done = if is_kept { self.reuse(&name) } else { self.disk.remove(&name) };
        match done {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    fn is_wanted(&self, name: &str) -> io::Result<bool> {
        let used = self.ready.lock().iter().filter(|name| has_leftovers(name)).count();
        if used >= self.used_wanted.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let room = USED_PART * (used as u64 + 1) * self.file_bytes;
        let len = self.disk.open(name).and_then(|file| file.len());
        Ok(len.is_ok_and(|len| len == self.file_bytes) && self.reserve.leaves_room_for(room)?)
    }

    fn reuse(&self, name: &str) -> io::Result<()> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let stocked = format!("{READY}{id:010}{USED}");
        self.disk.rename(name, &stocked)?;
        // Without this sync, a crash could leave the file under both its old and its next name.
        self.disk.sync_dir()?;
        self.ready.lock().push_front(stocked);
        self.reused.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the recycled files, which may hold old events, when they are not needed soon.
    pub fn forget_used(&self) -> Result<(), WriteError> {
        self.used_wanted.store(0, Ordering::Relaxed);
        let mut ready = self.ready.lock();
        let (used, others): (VecDeque<String>, _) = ready.drain(..).partition(|name| has_leftovers(name));
        *ready = others;
        drop(ready);
        used.iter().try_for_each(|name| self.disk.remove(name)).map_err(WriteError::Fatal)
    }

    /// Returns the number of files recycled since startup.
    pub fn reused(&self) -> u64 {
        self.reused.load(Ordering::Relaxed)
    }

    /// Returns the bytes of rounds written since startup.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Records a round of `bytes`, written to a file that had `remaining` bytes free before it.
    pub fn wrote_round(&self, bytes: u64, took: Duration, left: u64) {
        let is_large = bytes >= LARGE_ROUND;
        if is_large {
            self.zeroing.lock().wrote_round(self.over_zeros.load(Ordering::Relaxed), bytes, took);
        }
        self.busy.store(is_large, Ordering::Relaxed);
        self.written.fetch_add(bytes, Ordering::Relaxed);
        self.left.store(left.saturating_sub(bytes), Ordering::Relaxed);
    }

    /// Returns an unused file to the pool. A file borrowed from the reserve is deleted instead.
    pub fn put_back(&self, name: String) {
        if name.ends_with(PART) {
            // If this fails, the next start removes the file.
            let _ = self.disk.remove(&name);
        } else {
            self.ready.lock().push_front(name);
        }
    }

    /// Waits up to `timeout` for the pool to fall below its target. Returns whether it is below.
    pub fn wait_until_short(&self, timeout: Duration) -> bool {
        let mut ready = self.ready.lock();
        if ready.len() >= self.target {
            self.taken.wait_for(&mut ready, timeout);
        }
        ready.len() < self.target
    }

    pub fn reserve(&self) -> &Reserve {
        &self.reserve
    }

    /// Stops background filling. The next process removes any partial file left behind.
    pub fn end(&self) {
        self.over.store(true, Ordering::Relaxed);
        self.busy.store(false, Ordering::Relaxed);
        self.taken.notify_all();
    }

    /// Returns how many bytes must be freed before the volume can take `bytes` more.
    pub fn missing_room(&self, bytes: u64) -> io::Result<u64> {
        let ready = self.ready.lock().len() as u64 * self.file_bytes;
        let missing = self.reserve.missing_room(bytes.saturating_sub(ready))?;
        // Free-space figures do not reflect quotas.
        Ok(if self.is_exhausted() { missing.max(bytes) } else { missing })
    }

    /// Returns whether the pool is empty and the last attempt to create a file ran out of space.
    pub fn is_exhausted(&self) -> bool {
        self.full.load(Ordering::Acquire) && self.ready.lock().is_empty()
    }

    fn make(&self, duty: u32) -> Result<(), WriteError> {
        if duty == 100 {
            // Hurry the background filler, which may hold the lock while it waits for small rounds.
            self.busy.store(false, Ordering::Relaxed);
            self.awaited.store(true, Ordering::Relaxed);
        }
        let _one = self.making.lock();
        if duty == 100 {
            self.awaited.store(false, Ordering::Relaxed);
        }
        if self.ready.lock().len() >= self.target.max(1) {
            return Ok(()); // another thread created it in the meantime
        }
        let name = self.make_named(Making::Zeros(duty))?;
        self.ready.lock().push_back(name);
        Ok(())
    }

    fn make_named(&self, making: Making) -> Result<String, WriteError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let name = format!("{READY}{id:010}");
        let part = format!("{name}{PART}");
        let made = self.write_whole(&part, making).and_then(|()| self.disk.rename(&part, &name));
        match made {
            Ok(()) => {
                self.full.store(false, Ordering::Release);
                Ok(name)
            }
            Err(error) => {
                let full = is_full(&error);
                if full && self.disk.available().is_ok_and(|left| left >= self.file_bytes) {
                    self.reserve.was_misled();
                }
                // Delete the partial file to free its space.
                let _ = self.disk.remove(&part);
                self.full.store(full, Ordering::Release);
                // Running out of file descriptors is temporary too.
                let passes = full || is_out_of_files(&error);
                Err(if passes { WriteError::NoSpace } else { WriteError::Fatal(error) })
            }
        }
    }

    fn write_whole(&self, name: &str, making: Making) -> io::Result<()> {
        if !self.reserve.leaves_room_for(self.file_bytes)? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        // Clear the flag now, because paced zeroing can take seconds.
        self.full.store(false, Ordering::Release);
        let file = self.disk.create(name)?;
        match making {
            Making::Zeros(duty) => self.write_zeros(name, duty),
            Making::Room => {
                file.allocate(self.file_bytes)?;
                file.sync_data()
            }
        }
    }

    fn write_zeros(&self, name: &str, duty: u32) -> io::Result<()> {
        // Bypass the page cache, since the zeros are never read.
        let file = self.disk.open_uncached(name)?;
        let chunk = if duty < 100 { CHUNK } else { SYNCED }.min(self.file_bytes);
        let zeros = AlignedBuf::zeroed(chunk as usize);
        let mut filling = FillRate::default();
        let (mut at, mut seen, mut since) = (0, self.written.load(Ordering::Relaxed), Instant::now());
        while at < self.file_bytes {
            let begun = Instant::now();
            let len = chunk.min(self.file_bytes - at);
            file.write_at(&zeros.bytes()[..len as usize], at)?;
            at += len;
            if at.is_multiple_of(SYNCED) || at == self.file_bytes {
                file.sync_data()?;
            }
            let took = begun.elapsed();
            self.zeroing.lock().wrote_zeros(len, took);
            if duty >= 100 || at == self.file_bytes || self.awaited.load(Ordering::Relaxed) {
                continue;
            }
            let left = self.left.load(Ordering::Relaxed) + self.ready.lock().len() as u64 * self.file_bytes;
            let left = left.saturating_sub(self.file_bytes / SPARE);
            thread::sleep(filling.pause(len, took, self.file_bytes - at, left, duty));
            let written = self.written.load(Ordering::Relaxed);
            filling.wrote(written - seen, since.elapsed());
            (seen, since) = (written, Instant::now());
            self.wait_until_worth_it(self.file_bytes - at)?;
            if self.over.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        Ok(())
    }

    /// Waits while rounds are large and zeroing does not pay, then checks again that `missing` bytes fit.
    fn wait_until_worth_it(&self, missing: u64) -> io::Result<()> {
        let is_worth_it = || !self.busy.load(Ordering::Relaxed) || self.zeroing.lock().pays();
        if is_worth_it() {
            return Ok(());
        }
        while !is_worth_it() {
            thread::sleep(LOOK_EVERY);
        }
        // Other files may have used the space in the meantime.
        if self.reserve.leaves_room_for(missing)? { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }
}

/// Returns whether a spare file is recycled, and so may contain old events.
pub(super) fn has_leftovers(name: &str) -> bool {
    name.ends_with(USED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    const FILE: u64 = 4 << 20;

    #[test]
    fn a_full_disk_is_seen_ahead_though_rounds_are_large() {
        let disk = SimDisk::new(1);
        let stock = Arc::new(Stock::open(Arc::new(disk.clone()), FILE, 0, 1).unwrap());
        stock.wrote_round(LARGE_ROUND, Duration::ZERO, FILE);
        let ahead = std::thread::spawn({
            let stock = stock.clone();
            move || stock.fill(50)
        });
        while disk.used() < CHUNK {
            std::thread::sleep(LOOK_EVERY);
        }
        disk.set_capacity(CHUNK + 2 * FILE);
        stock.take().unwrap();
        assert!(!stock.is_exhausted(), "one more fits");
        stock.take().unwrap();
        assert!(stock.is_exhausted(), "the last one that fits is in use");
        // No small round arrives to wake the filler, but its partial file is still removed.
        assert!(matches!(stock.take(), Err(WriteError::NoSpace)));
        assert!(matches!(ahead.join().unwrap(), Err(WriteError::NoSpace)));
        assert_eq!(disk.used(), 2 * FILE);
    }

    #[test]
    fn a_disk_that_has_room_again_is_not_called_full_until_a_file_is_ready() {
        let disk = SimDisk::new(1);
        let stock = Arc::new(Stock::open(Arc::new(disk.clone()), 16 * FILE, 0, 1).unwrap());
        disk.set_capacity(FILE);
        assert!(matches!(stock.fill(50), Err(WriteError::NoSpace)));
        assert!(stock.is_exhausted());
        disk.set_capacity(u64::MAX);
        let ahead = thread::spawn({
            let stock = Arc::clone(&stock);
            move || stock.fill(50)
        });
        while disk.used() == 0 {
            thread::sleep(LOOK_EVERY);
        }
        assert!(!stock.is_exhausted() && stock.ready.lock().is_empty());
        stock.end();
        ahead.join().unwrap().unwrap();
    }

    #[test]
    fn who_waits_for_a_file_and_who_ends_does_not_wait_for_its_pace() {
        let disk = SimDisk::new(1);
        let stock = Arc::new(Stock::open(Arc::new(disk.clone()), 16 * FILE, 0, 1).unwrap());
        let ahead = |stock: &Arc<Stock>| {
            let (stock, used) = (Arc::clone(stock), disk.used());
            let ahead = thread::spawn(move || stock.fill(50));
            while disk.used() == used {
                thread::sleep(LOOK_EVERY);
            }
            ahead
        };
        let begun = Instant::now();
        let one = ahead(&stock);
        stock.make_first().unwrap();
        one.join().unwrap().unwrap();
        stock.take().unwrap();
        let next = ahead(&stock);
        stock.end();
        next.join().unwrap().unwrap();
        // With pacing, each file would take eight seconds.
        assert!(begun.elapsed() < Duration::from_secs(6), "{:?}", begun.elapsed());
        assert_eq!(disk.used(), 16 * FILE, "what is half made is gone");
    }
}
