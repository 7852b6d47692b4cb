//! A pool of spare volume files, zeroed in advance so that later writes overwrite existing blocks and their fsync
//! changes no file metadata.
//!
//! Zeroing saves 60 to 100 µs per sync (`fallocate` alone measured slower than a plain append). That matters for small
//! writes, but zeros cost as much disk bandwidth as data. Zeroing therefore pauses while writes are large, unless the
//! disk is slow on unwritten blocks ([`ZeroingBenefit`]). If no spare file is ready, a new one is only preallocated, so
//! a write never waits for a whole file to be zeroed.
//!
//! Files released by compaction need no zeroing. The pool recycles them at the rate at which files fill, and deletes
//! the surplus. Their old contents count as free space ([`FileHeader`](super::FileHeader)) and are erased soon, since
//! they may hold deleted events.
//!
//! A file from the pool is fully allocated and synced, and has no readers and no valid data.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::error::WriteError;
use super::file_cache::is_out_of_descriptors;
use super::file_header::file_name;
use super::fill_rate::FillRate;
use super::reserve::Reserve;
use super::zeroing::ZeroingBenefit;
use crate::aligned::AlignedBuf;
use crate::disk::{Disk, is_disk_full};

const SPARE_FILE_PREFIX: &str = "stock-";
const PARTIAL_SUFFIX: &str = ".part";
/// Name suffix of a recycled file, which may still contain old events.
const RECYCLED_SUFFIX: &str = "-used";
/// Recycled files take at most 1/8 of the disk's free space.
const RECYCLED_SPACE_DIVISOR: u64 = 8;
/// Bytes zeroed per write; small enough not to delay the volume's own writes.
const ZERO_CHUNK_BYTES: u64 = 256 * 1024;
/// Bytes zeroed between syncs, and per write when a caller is waiting for the file.
const SYNC_INTERVAL_BYTES: u64 = 1024 * 1024;
/// Zeroing aims to finish the next spare file while 1/4 of a volume file is still left to write.
const READY_MARGIN_DIVISOR: u64 = 4;
/// Size from which a round (one write and fsync) counts as large.
const LARGE_ROUND_BYTES: u64 = 256 * 1024;
/// Interval at which paused zeroing checks whether the volume's writes are still large.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The spare files, shared by the volume and the thread that refills the pool.
pub struct FilePool {
    disk: Arc<dyn Disk>,
    file_bytes: u64,
    reserve: Reserve,
    target_spare_files: usize,
    ready_files: Mutex<VecDeque<String>>,
    /// Maximum number of recycled files in `ready_files`.
    recycle_limit: AtomicUsize,
    reused_files: AtomicU64,
    file_taken: Condvar,
    /// Number of files filled since startup.
    filled_files: AtomicU64,
    filled_at_last_release: AtomicU64,
    /// Serialises file creation, because creating two files at once would need twice the space on a nearly full disk.
    create_lock: Mutex<()>,
    next_file_id: AtomicU64,
    disk_full: AtomicBool,
    last_round_large: AtomicBool,
    /// Bytes written to the volume since startup.
    written_bytes: AtomicU64,
    bytes_left_in_file: AtomicU64,
    /// Whether the current volume file is believed to have been written in advance, not merely preallocated.
    current_is_zeroed: AtomicBool,
    zeroing_benefit: Mutex<ZeroingBenefit>,
    /// Whether a caller is waiting for the file being zeroed. Zeroing then runs at full speed.
    has_waiter: AtomicBool,
    stopped: AtomicBool,
}

/// The way in which a new file's space is allocated.
#[derive(Clone, Copy)]
enum Allocation {
    /// Writes zeros, for at most this percentage of the time.
    WriteZeros(u32),
    /// Asks the file system to preallocate the space.
    Preallocate,
}

impl FilePool {
    /// Adopts complete spare files of the right size. Deletes the others, including recycled ones that may hold old
    /// events.
    pub fn open(
        disk: Arc<dyn Disk>,
        file_bytes: u64,
        reserve_bytes: u64,
        target_spare_files: usize,
    ) -> io::Result<Self> {
        let mut ready_files = VecDeque::new();
        let mut next_id = 0;
        for name in disk.list()? {
            let Some(name_suffix) = name.strip_prefix(SPARE_FILE_PREFIX) else { continue };
            let spare_file_id =
                name_suffix.trim_end_matches(PARTIAL_SUFFIX).trim_end_matches(RECYCLED_SUFFIX).parse::<u64>();
            next_id = next_id.max(spare_file_id.map_or(0, |n| n + 1));
            // A file loses its `.part` suffix only after a sync, so only the length needs checking: the configured
            // file size may have changed.
            if !name_suffix.ends_with(PARTIAL_SUFFIX)
                && !name_suffix.ends_with(RECYCLED_SUFFIX)
                && disk.open(&name)?.len()? == file_bytes
            {
                ready_files.push_back(name);
            } else {
                disk.remove(&name)?;
            }
        }
        let reserve = Reserve::open(Arc::clone(&disk), reserve_bytes, file_bytes / 2)?;
        Ok(Self {
            disk,
            file_bytes,
            reserve,
            target_spare_files,
            ready_files: Mutex::new(ready_files),
            recycle_limit: AtomicUsize::new(0),
            reused_files: AtomicU64::new(0),
            file_taken: Condvar::new(),
            filled_files: AtomicU64::new(0),
            filled_at_last_release: AtomicU64::new(0),
            create_lock: Mutex::new(()),
            next_file_id: AtomicU64::new(next_id),
            disk_full: AtomicBool::new(false),
            last_round_large: AtomicBool::new(false),
            written_bytes: AtomicU64::new(0),
            bytes_left_in_file: AtomicU64::new(0),
            current_is_zeroed: AtomicBool::new(true),
            zeroing_benefit: Mutex::default(),
            has_waiter: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
        })
    }

    /// Creates spare files until the pool is full or [`FilePool::stop`] is called. If `duty_percent` is below 100,
    /// zeroing uses at most that share of the time and follows the volume's write rate.
    pub fn fill(&self, duty_percent: u32) -> Result<(), WriteError> {
        while self.ready_files.lock().len() < self.target_spare_files {
            match self.add_zeroed_file(duty_percent) {
                Err(WriteError::Fatal(error)) if error.kind() == io::ErrorKind::Interrupted => break,
                result => result?,
            }
        }
        Ok(())
    }

    /// Creates a zeroed file at full speed if the pool is empty. Used at startup, when no write is waiting.
    pub fn ensure_one_ready(&self) -> Result<(), WriteError> {
        if self.ready_files.lock().is_empty() { self.add_zeroed_file(100) } else { Ok(()) }
    }

    /// Takes a spare file, creating one immediately if the pool is empty.
    pub fn take(&self) -> Result<String, WriteError> {
        loop {
            if let Some(name) = self.ready_files.lock().pop_front() {
                self.file_taken.notify_all();
                self.current_is_zeroed.store(true, Ordering::Relaxed);
                return Ok(name);
            }
            match self.create_file(Allocation::Preallocate) {
                Err(WriteError::Fatal(error)) if error.kind() == io::ErrorKind::Unsupported => {
                    self.add_zeroed_file(100)?
                }
                Ok(name) => {
                    // Check now whether another file would fit, because no background zeroing is running to detect a
                    // full disk.
                    let next_file_fits =
                        self.reserve.leaves_room_for(self.file_bytes).map_err(WriteError::Fatal)?;
                    self.disk_full.store(!next_file_fits, Ordering::Release);
                    self.current_is_zeroed.store(false, Ordering::Relaxed);
                    return Ok(name);
                }
                Err(error) => {
                    // Resume the background zeroing thread. It pauses until the next small write, and a full disk
                    // allows no writes.
                    self.last_round_large.store(false, Ordering::Relaxed);
                    return Err(error);
                }
            }
        }
    }

    /// Creates a file from the reserve for compaction on a full disk, if `min_spare_bytes` would remain. It keeps its
    /// `.part` suffix, so the next process deletes it instead of using it as a spare.
    pub fn borrow_from_reserve(&self, min_spare_bytes: u64) -> Result<String, WriteError> {
        let id = self.next_file_id.fetch_add(1, Ordering::Relaxed);
        let partial_name = format!("{SPARE_FILE_PREFIX}{id:010}{PARTIAL_SUFFIX}");
        let create_borrowed_file = || {
            let file = self.disk.create(&partial_name)?;
            match file.allocate(self.file_bytes) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    file.write_at(AlignedBuf::zeroed(self.file_bytes as usize).bytes(), 0)?;
                }
                allocated => allocated?,
            }
            file.sync_data()
        };
        match self.reserve.lend_space(self.file_bytes, min_spare_bytes, create_borrowed_file) {
            Ok(()) => Ok(partial_name),
            Err(error) => {
                let _ = self.disk.remove(&partial_name);
                Err(if is_disk_full(&error) { WriteError::NoSpace } else { WriteError::Fatal(error) })
            }
        }
    }

    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    pub fn record_file_filled(&self) {
        self.filled_files.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of files filled since startup.
    pub fn filled_count(&self) -> u64 {
        self.filled_files.load(Ordering::Relaxed)
    }

    /// Limits recycling to the number of files filled since compaction last released files, minus `target_spare_files`.
    pub fn update_recycle_limit(&self) {
        let filled_file_count = self.filled_count();
        let newly_filled =
            filled_file_count - self.filled_at_last_release.swap(filled_file_count, Ordering::Relaxed);
        self.recycle_limit
            .store((newly_filled as usize).saturating_sub(self.target_spare_files), Ordering::Relaxed);
    }

    /// Adds a released file to the pool if it will be needed soon and has no readers; otherwise deletes it.
    pub fn recycle(&self, number: u64, has_no_readers: bool) -> io::Result<()> {
        let name = file_name(number);
        let should_reuse = has_no_readers && self.should_recycle(&name)?;
        let result = if should_reuse { self.reuse(&name) } else { self.disk.remove(&name) };
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn should_recycle(&self, name: &str) -> io::Result<bool> {
        let recycled_count = self.ready_files.lock().iter().filter(|name| is_recycled_file(name)).count();
        if recycled_count >= self.recycle_limit.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let required_bytes = RECYCLED_SPACE_DIVISOR * (recycled_count as u64 + 1) * self.file_bytes;
        let len = self.disk.open(name).and_then(|file| file.len());
        Ok(len.is_ok_and(|len| len == self.file_bytes) && self.reserve.leaves_room_for(required_bytes)?)
    }

    fn reuse(&self, name: &str) -> io::Result<()> {
        let id = self.next_file_id.fetch_add(1, Ordering::Relaxed);
        let spare_name = format!("{SPARE_FILE_PREFIX}{id:010}{RECYCLED_SUFFIX}");
        self.disk.rename(name, &spare_name)?;
        // Without this sync, a crash could leave the file under both its old and its next name.
        self.disk.sync_dir()?;
        self.ready_files.lock().push_front(spare_name);
        self.reused_files.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the recycled files, which may hold old events, when they are not needed soon.
    pub fn remove_recycled(&self) -> Result<(), WriteError> {
        self.recycle_limit.store(0, Ordering::Relaxed);
        let mut ready_files = self.ready_files.lock();
        let (recycled_files, zeroed_files): (VecDeque<String>, _) =
            ready_files.drain(..).partition(|name| is_recycled_file(name));
        *ready_files = zeroed_files;
        drop(ready_files);
        recycled_files.iter().try_for_each(|name| self.disk.remove(name)).map_err(WriteError::Fatal)
    }

    /// Returns the number of files recycled since startup.
    pub fn reused_count(&self) -> u64 {
        self.reused_files.load(Ordering::Relaxed)
    }

    /// Returns the bytes written to the volume since startup.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Records a volume write of `bytes`. `remaining_bytes` is the space that the file had left before the write.
    pub fn record_round(&self, bytes: u64, elapsed: Duration, remaining_bytes: u64) {
        let is_large = bytes >= LARGE_ROUND_BYTES;
        if is_large {
            self.zeroing_benefit.lock().record_round(
                self.current_is_zeroed.load(Ordering::Relaxed),
                bytes,
                elapsed,
            );
        }
        self.last_round_large.store(is_large, Ordering::Relaxed);
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes_left_in_file.store(remaining_bytes.saturating_sub(bytes), Ordering::Relaxed);
    }

    /// Returns an unused file to the pool. A file borrowed from the reserve is deleted instead.
    pub fn put_back(&self, name: String) {
        if name.ends_with(PARTIAL_SUFFIX) {
            // If this fails, the next start removes the file.
            let _ = self.disk.remove(&name);
        } else {
            self.ready_files.lock().push_front(name);
        }
    }

    /// Waits up to `timeout` for the pool to fall below its target. Returns whether it is below.
    pub fn wait_until_below_target(&self, timeout: Duration) -> bool {
        let mut ready_files = self.ready_files.lock();
        if ready_files.len() >= self.target_spare_files {
            self.file_taken.wait_for(&mut ready_files, timeout);
        }
        ready_files.len() < self.target_spare_files
    }

    pub fn reserve(&self) -> &Reserve {
        &self.reserve
    }

    /// Stops background filling. The next process removes any partial file left behind.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
        self.last_round_large.store(false, Ordering::Relaxed);
        self.file_taken.notify_all();
    }

    /// Returns how many bytes must be freed before the volume can take `bytes` more.
    pub fn shortfall_bytes(&self, bytes: u64) -> io::Result<u64> {
        let ready_bytes = self.ready_files.lock().len() as u64 * self.file_bytes;
        let missing_bytes = self.reserve.shortfall_bytes(bytes.saturating_sub(ready_bytes))?;
        // If file creation ran out of space, report at least `bytes`, because free-space figures do not reflect
        // quotas.
        Ok(if self.is_exhausted() { missing_bytes.max(bytes) } else { missing_bytes })
    }

    /// Returns whether the pool is empty and the last attempt to create a file ran out of space.
    pub fn is_exhausted(&self) -> bool {
        self.disk_full.load(Ordering::Acquire) && self.ready_files.lock().is_empty()
    }

    fn add_zeroed_file(&self, duty_percent: u32) -> Result<(), WriteError> {
        if duty_percent == 100 {
            // Hurry the background zeroing thread, which may hold `create_lock` while it is paused by large writes.
            self.last_round_large.store(false, Ordering::Relaxed);
            self.has_waiter.store(true, Ordering::Relaxed);
        }
        let _guard = self.create_lock.lock();
        if duty_percent == 100 {
            self.has_waiter.store(false, Ordering::Relaxed);
        }
        if self.ready_files.lock().len() >= self.target_spare_files.max(1) {
            return Ok(()); // another thread created it in the meantime
        }
        let name = self.create_file(Allocation::WriteZeros(duty_percent))?;
        self.ready_files.lock().push_back(name);
        Ok(())
    }

    fn create_file(&self, method: Allocation) -> Result<String, WriteError> {
        let id = self.next_file_id.fetch_add(1, Ordering::Relaxed);
        let name = format!("{SPARE_FILE_PREFIX}{id:010}");
        let partial_name = format!("{name}{PARTIAL_SUFFIX}");
        let result =
            self.allocate_file(&partial_name, method).and_then(|()| self.disk.rename(&partial_name, &name));
        match result {
            Ok(()) => {
                self.disk_full.store(false, Ordering::Release);
                Ok(name)
            }
            Err(error) => {
                let is_out_of_space = is_disk_full(&error);
                if is_out_of_space
                    && self
                        .disk
                        .available_bytes()
                        .is_ok_and(|remaining_bytes| remaining_bytes >= self.file_bytes)
                {
                    self.reserve.record_quota_detected();
                }
                // Delete the partial file to free its space.
                let _ = self.disk.remove(&partial_name);
                self.disk_full.store(is_out_of_space, Ordering::Release);
                // Running out of file descriptors is temporary too.
                let is_transient = is_out_of_space || is_out_of_descriptors(&error);
                Err(if is_transient { WriteError::NoSpace } else { WriteError::Fatal(error) })
            }
        }
    }

    fn allocate_file(&self, name: &str, method: Allocation) -> io::Result<()> {
        if !self.reserve.leaves_room_for(self.file_bytes)? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        // Clear `disk_full` before zeroing, because rate-limited zeroing can take seconds.
        self.disk_full.store(false, Ordering::Release);
        let file = self.disk.create(name)?;
        match method {
            Allocation::WriteZeros(duty_percent) => self.write_zeros(name, duty_percent),
            Allocation::Preallocate => {
                file.allocate(self.file_bytes)?;
                file.sync_data()
            }
        }
    }

    fn write_zeros(&self, name: &str, duty_percent: u32) -> io::Result<()> {
        // Bypass the page cache, since the zeros are never read.
        let file = self.disk.open_uncached(name)?;
        let chunk_bytes =
            if duty_percent < 100 { ZERO_CHUNK_BYTES } else { SYNC_INTERVAL_BYTES }.min(self.file_bytes);
        let zeros = AlignedBuf::zeroed(chunk_bytes as usize);
        let mut fill_rate = FillRate::default();
        let (mut zeroed_bytes, mut last_written, mut last_sample_at) =
            (0, self.written_bytes.load(Ordering::Relaxed), Instant::now());
        while zeroed_bytes < self.file_bytes {
            let start = Instant::now();
            let len = chunk_bytes.min(self.file_bytes - zeroed_bytes);
            file.write_at(&zeros.bytes()[..len as usize], zeroed_bytes)?;
            zeroed_bytes += len;
            if zeroed_bytes.is_multiple_of(SYNC_INTERVAL_BYTES) || zeroed_bytes == self.file_bytes {
                file.sync_data()?;
            }
            let elapsed = start.elapsed();
            self.zeroing_benefit.lock().record_zeroing(len, elapsed);
            if duty_percent >= 100
                || zeroed_bytes == self.file_bytes
                || self.has_waiter.load(Ordering::Relaxed)
            {
                continue;
            }
            let remaining_bytes = self.bytes_left_in_file.load(Ordering::Relaxed)
                + self.ready_files.lock().len() as u64 * self.file_bytes;
            let remaining_bytes = remaining_bytes.saturating_sub(self.file_bytes / READY_MARGIN_DIVISOR);
            thread::sleep(fill_rate.pause_after_chunk(
                len,
                elapsed,
                self.file_bytes - zeroed_bytes,
                remaining_bytes,
                duty_percent,
            ));
            let written_bytes = self.written_bytes.load(Ordering::Relaxed);
            fill_rate.record(written_bytes - last_written, last_sample_at.elapsed());
            (last_written, last_sample_at) = (written_bytes, Instant::now());
            self.wait_until_zeroing_pays(self.file_bytes - zeroed_bytes)?;
            if self.stopped.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        Ok(())
    }

    /// Pauses while the volume's writes are too large to benefit from zeroing. Then checks that the disk still has
    /// space for `missing_bytes`.
    fn wait_until_zeroing_pays(&self, missing_bytes: u64) -> io::Result<()> {
        let should_zero_now =
            || !self.last_round_large.load(Ordering::Relaxed) || self.zeroing_benefit.lock().is_worthwhile();
        if should_zero_now() {
            return Ok(());
        }
        while !should_zero_now() {
            thread::sleep(POLL_INTERVAL);
        }
        // Other files may have used the space in the meantime.
        if self.reserve.leaves_room_for(missing_bytes)? {
            Ok(())
        } else {
            Err(io::ErrorKind::StorageFull.into())
        }
    }
}

/// Returns whether a spare file is recycled, and so may contain old events.
pub(super) fn is_recycled_file(name: &str) -> bool {
    name.ends_with(RECYCLED_SUFFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    const FILE: u64 = 4 << 20;

    #[test]
    fn detects_full_disk_early_with_large_rounds() {
        let disk = SimDisk::new(1);
        let pool = Arc::new(FilePool::open(Arc::new(disk.clone()), FILE, 0, 1).unwrap());
        pool.record_round(LARGE_ROUND_BYTES, Duration::ZERO, FILE);
        let filler = std::thread::spawn({
            let pool = pool.clone();
            move || pool.fill(50)
        });
        while disk.used_bytes() < ZERO_CHUNK_BYTES {
            std::thread::sleep(POLL_INTERVAL);
        }
        disk.set_capacity(ZERO_CHUNK_BYTES + 2 * FILE);
        pool.take().unwrap();
        assert!(!pool.is_exhausted(), "one more fits");
        pool.take().unwrap();
        assert!(pool.is_exhausted(), "the last one that fits is in use");
        // No small round arrives to wake the filler, but its partial file is still removed.
        assert!(matches!(pool.take(), Err(WriteError::NoSpace)));
        assert!(matches!(filler.join().unwrap(), Err(WriteError::NoSpace)));
        assert_eq!(disk.used_bytes(), 2 * FILE);
    }

    #[test]
    fn clears_full_flag_before_next_file_is_ready() {
        let disk = SimDisk::new(1);
        let pool = Arc::new(FilePool::open(Arc::new(disk.clone()), 16 * FILE, 0, 1).unwrap());
        disk.set_capacity(FILE);
        assert!(matches!(pool.fill(50), Err(WriteError::NoSpace)));
        assert!(pool.is_exhausted());
        disk.set_capacity(u64::MAX);
        let filler = thread::spawn({
            let pool = Arc::clone(&pool);
            move || pool.fill(50)
        });
        while disk.used_bytes() == 0 {
            thread::sleep(POLL_INTERVAL);
        }
        assert!(!pool.is_exhausted() && pool.ready_files.lock().is_empty());
        pool.stop();
        filler.join().unwrap().unwrap();
    }

    #[test]
    fn waiter_and_stop_bypass_pacing() {
        let disk = SimDisk::new(1);
        let pool = Arc::new(FilePool::open(Arc::new(disk.clone()), 16 * FILE, 0, 1).unwrap());
        let filler = |pool: &Arc<FilePool>| {
            let (pool, used_bytes) = (Arc::clone(pool), disk.used_bytes());
            let filler = thread::spawn(move || pool.fill(50));
            while disk.used_bytes() == used_bytes {
                thread::sleep(POLL_INTERVAL);
            }
            filler
        };
        let start = Instant::now();
        let first_filler = filler(&pool);
        pool.ensure_one_ready().unwrap();
        first_filler.join().unwrap().unwrap();
        pool.take().unwrap();
        let second_filler = filler(&pool);
        pool.stop();
        second_filler.join().unwrap().unwrap();
        // With pacing, each file would take eight seconds.
        assert!(start.elapsed() < Duration::from_secs(6), "{:?}", start.elapsed());
        assert_eq!(disk.used_bytes(), 16 * FILE, "what is half made is gone");
    }
}
