//! A pool of spare volume files, zeroed in advance so that later writes overwrite existing blocks and their fsync
//! changes no file metadata.
//!
//! Zeroing saves 60 to 100 µs per sync (`fallocate` alone measured slower than a plain append). That matters for small
//! writes, but zeros cost as much disk bandwidth as data. Zeroing therefore pauses while writes are large, unless the
//! disk is slow on unwritten blocks ([`ZeroingBenefitEstimator`]). If no spare file is ready, a new one is only preallocated, so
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

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::error::WriteError;
use super::file_cache::is_out_of_descriptors;
use super::file_header::volume_file_name;
use super::fill_rate::VolumeWriteRate;
use super::reserve::SpaceReserve;
use super::zeroing::ZeroingBenefitEstimator;
use crate::aligned::AlignedBuf;
use crate::disk::{Disk, is_disk_full_error};

const SPARE_FILE_PREFIX: &str = "stock-";
const PARTIAL_FILE_SUFFIX: &str = ".part";
/// Name suffix of a recycled file, which may still contain old events.
const RECYCLED_FILE_SUFFIX: &str = "-used";
/// Recycled files may occupy at most the disk's free space divided by this value.
const MIN_FREE_BYTES_PER_RECYCLED_BYTE: u64 = 8;
/// Bytes zeroed per write; small enough not to delay the volume's own writes.
const ZEROED_BYTES_PER_WRITE: u64 = 256 * 1024;
/// Number of bytes of a spare file that are zeroed between two syncs. This is also the size of each write while a
/// caller is waiting for the file.
const ZEROED_BYTES_PER_SYNC: u64 = 1024 * 1024;
/// Sets how early the next spare file should be fully zeroed: while 1/N of the current volume file is still unwritten.
const ZEROING_HEAD_START_DIVISOR: u64 = 4;
/// Size from which a round (one write and fsync) counts as large.
const MIN_LARGE_ROUND_BYTES: u64 = 256 * 1024;
/// Number of consecutive small rounds after which zeroing resumes. Heavy writes include some small rounds.
const SMALL_ROUNDS_TO_RESUME_ZEROING: u64 = 8;
/// Zeroing of spare files pauses while the volume's writes are large. This is the interval between checks of whether
/// zeroing can resume.
const PAUSED_ZEROING_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Free space, in files, that the writer needs to create a file while another is being zeroed: one file each, and one
/// more so that the disk does not count as full afterwards.
const MIN_FREE_FILES_FOR_PARALLEL_CREATION: u64 = 3;

/// The spare files, shared by the volume and the thread that refills the pool.
pub struct SpareFilePool {
    disk: Arc<dyn Disk>,
    file_bytes: u64,
    space_reserve: SpaceReserve,
    target_spare_files: usize,
    ready_files: Mutex<VecDeque<String>>,
    /// Maximum number of recycled files in `ready_files`.
    max_recycled_files: AtomicUsize,
    reused_file_count: AtomicU64,
    file_taken_signal: Condvar,
    /// The number of volume files that have become full since startup.
    filled_file_count: AtomicU64,
    files_filled_before_last_release: AtomicU64,
    /// Serialises file creation, because creating two files at once would need twice the space on a nearly full disk.
    file_creation_lock: Mutex<()>,
    next_file_id: AtomicU64,
    is_disk_full: AtomicBool,
    has_recent_large_rounds: AtomicBool,
    consecutive_small_rounds: AtomicU64,
    /// Bytes written to the volume since startup.
    written_bytes: AtomicU64,
    bytes_left_in_current_file: AtomicU64,
    /// Whether the current volume file is believed to have been filled with zeros in advance, not merely preallocated.
    is_current_file_zeroed: AtomicBool,
    zeroing_benefit_estimator: Mutex<ZeroingBenefitEstimator>,
    /// Whether a caller is waiting for the file being zeroed. Zeroing then runs at full speed.
    is_spare_file_awaited: AtomicBool,
    is_stopped: AtomicBool,
}

/// The way in which a new file's space is allocated.
#[derive(Clone, Copy)]
enum AllocationMethod {
    /// Fills the file with zeros, pausing so that the writes take at most this percentage of the elapsed time.
    WriteZeros(u32),
    /// Asks the file system to preallocate the space.
    Preallocate,
}

impl SpareFilePool {
    /// Opens the pool, and keeps the existing spare files that are complete and have the right size. Deletes all other
    /// spare files, including recycled files, which may hold old events.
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
            let spare_file_id = name_suffix
                .trim_end_matches(PARTIAL_FILE_SUFFIX)
                .trim_end_matches(RECYCLED_FILE_SUFFIX)
                .parse::<u64>();
            next_id = next_id.max(spare_file_id.map_or(0, |n| n + 1));
            // A spare file loses its `.part` suffix only after a sync, so its contents need no check. Check its
            // length, because the configured file size may have changed.
            if is_recycled_file(&name) {
                disk.erase(&name)?;
            } else if !name_suffix.ends_with(PARTIAL_FILE_SUFFIX) && disk.open(&name)?.len()? == file_bytes {
                ready_files.push_back(name);
            } else {
                disk.remove(&name)?;
            }
        }
        let space_reserve = SpaceReserve::open(Arc::clone(&disk), reserve_bytes, file_bytes / 2)?;
        Ok(Self {
            disk,
            file_bytes,
            space_reserve,
            target_spare_files,
            ready_files: Mutex::new(ready_files),
            max_recycled_files: AtomicUsize::new(0),
            reused_file_count: AtomicU64::new(0),
            file_taken_signal: Condvar::new(),
            filled_file_count: AtomicU64::new(0),
            files_filled_before_last_release: AtomicU64::new(0),
            file_creation_lock: Mutex::new(()),
            next_file_id: AtomicU64::new(next_id),
            is_disk_full: AtomicBool::new(false),
            has_recent_large_rounds: AtomicBool::new(false),
            consecutive_small_rounds: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            bytes_left_in_current_file: AtomicU64::new(0),
            is_current_file_zeroed: AtomicBool::new(true),
            zeroing_benefit_estimator: Mutex::default(),
            is_spare_file_awaited: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
        })
    }

    /// Creates zero-filled spare files until the pool is full or [`SpareFilePool::stop`] is called. If `duty_percent` is
    /// below 100, zeroing is throttled: it runs for at most that percentage of the time, and its pace follows the
    /// volume's write rate.
    pub fn fill(&self, duty_percent: u32) -> Result<(), WriteError> {
        while self.ready_files.lock().len() < self.target_spare_files {
            match self.add_zeroed_file(duty_percent) {
                Err(WriteError::Fatal(error)) if error.kind() == io::ErrorKind::Interrupted => break,
                result => result?,
            }
        }
        Ok(())
    }

    /// Creates a zeroed file if the pool is empty. Zeroing is not throttled, because this runs at startup, when it
    /// cannot delay any write.
    pub fn ensure_one_spare_file(&self) -> Result<(), WriteError> {
        if self.ready_files.lock().is_empty() { self.add_zeroed_file(100) } else { Ok(()) }
    }

    /// Takes a spare file, creating one immediately if the pool is empty.
    pub fn take_spare_file(&self) -> Result<String, WriteError> {
        loop {
            // On a nearly full disk, wait for the file that is being zeroed. Competing with it for the remaining space
            // would report a full disk just before that file becomes ready.
            let is_empty = self.ready_files.lock().is_empty();
            let is_nearly_full =
                is_empty && !self.has_room_for_files(MIN_FREE_FILES_FOR_PARALLEL_CREATION)?;
            let creation_guard = is_nearly_full.then(|| self.hurry_zeroing_and_lock());
            let ready_file = self.ready_files.lock().pop_front();
            if let Some(name) = ready_file {
                self.file_taken_signal.notify_all();
                self.is_current_file_zeroed.store(true, Ordering::Relaxed);
                if is_nearly_full {
                    self.is_disk_full.store(!self.has_room_for_files(1)?, Ordering::Release);
                }
                return Ok(name);
            }
            match self.create_file(AllocationMethod::Preallocate) {
                Err(WriteError::Fatal(error)) if error.kind() == io::ErrorKind::Unsupported => {
                    drop(creation_guard);
                    self.add_zeroed_file(100)?
                }
                Ok(name) => {
                    // Check now whether another file would fit, because no background zeroing is running to detect a
                    // full disk.
                    self.is_disk_full.store(!self.has_room_for_files(1)?, Ordering::Release);
                    self.is_current_file_zeroed.store(false, Ordering::Relaxed);
                    return Ok(name);
                }
                Err(error) => {
                    // Resume the background zeroing thread. After a large write the thread pauses until the next small
                    // write, which would never happen on a full disk.
                    self.has_recent_large_rounds.store(false, Ordering::Relaxed);
                    return Err(error);
                }
            }
        }
    }

    /// Creates a file in reserved disk space, so that compaction can run on a full disk. Fails if less than
    /// `min_spare_bytes` would remain. The file keeps its `.part` suffix, so that a restart deletes the file instead of
    /// using it as a spare.
    pub fn borrow_from_reserve(&self, min_spare_bytes: u64) -> Result<String, WriteError> {
        let id = self.next_file_id.fetch_add(1, Ordering::Relaxed);
        let partial_name = format!("{SPARE_FILE_PREFIX}{id:010}{PARTIAL_FILE_SUFFIX}");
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
        match self.space_reserve.lend_space(self.file_bytes, min_spare_bytes, create_borrowed_file) {
            Ok(()) => Ok(partial_name),
            Err(error) => {
                let _ = self.disk.remove(&partial_name);
                Err(if is_disk_full_error(&error) { WriteError::NoSpace } else { WriteError::Fatal(error) })
            }
        }
    }

    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    pub fn record_file_filled(&self) {
        self.filled_file_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of volume files that have become full since startup.
    pub fn filled_file_count(&self) -> u64 {
        self.filled_file_count.load(Ordering::Relaxed)
    }

    /// Updates the maximum number of recycled files in the pool. The limit is the number of volume files filled since
    /// compaction last released files, minus `target_spare_files`.
    pub fn update_recycle_limit(&self) {
        let filled_file_count = self.filled_file_count();
        let newly_filled_count = filled_file_count
            - self.files_filled_before_last_release.swap(filled_file_count, Ordering::Relaxed);
        self.max_recycled_files
            .store((newly_filled_count as usize).saturating_sub(self.target_spare_files), Ordering::Relaxed);
    }

    /// Adds a released file to the pool if it will be needed soon and has no readers; otherwise deletes it.
    pub fn recycle(&self, number: u64, has_no_readers: bool) -> io::Result<()> {
        let name = volume_file_name(number);
        let should_reuse = has_no_readers && self.should_recycle(&name)?;
        let result = if should_reuse { self.recycle_as_spare(&name) } else { self.disk.erase(&name) };
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn should_recycle(&self, name: &str) -> io::Result<bool> {
        let recycled_count = self.ready_files.lock().iter().filter(|name| is_recycled_file(name)).count();
        if recycled_count >= self.max_recycled_files.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let required_bytes = MIN_FREE_BYTES_PER_RECYCLED_BYTE * (recycled_count as u64 + 1) * self.file_bytes;
        let len = self.disk.open(name).and_then(|file| file.len());
        Ok(len.is_ok_and(|len| len == self.file_bytes)
            && self.space_reserve.has_room_beyond_reserve(required_bytes)?)
    }

    fn recycle_as_spare(&self, name: &str) -> io::Result<()> {
        let id = self.next_file_id.fetch_add(1, Ordering::Relaxed);
        let spare_name = format!("{SPARE_FILE_PREFIX}{id:010}{RECYCLED_FILE_SUFFIX}");
        self.disk.rename(name, &spare_name)?;
        // Sync the rename now. Otherwise a crash could leave the file under both its old name and the name that it
        // gets when it is reused.
        self.disk.sync_dir()?;
        self.ready_files.lock().push_front(spare_name);
        self.reused_file_count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the pool's recycled files, because they may still hold old events. Call this when the files will not be
    /// reused soon.
    pub fn remove_recycled_files(&self) -> Result<(), WriteError> {
        self.max_recycled_files.store(0, Ordering::Relaxed);
        let mut ready_files = self.ready_files.lock();
        let (recycled_files, zeroed_files): (VecDeque<String>, _) =
            ready_files.drain(..).partition(|name| is_recycled_file(name));
        *ready_files = zeroed_files;
        drop(ready_files);
        recycled_files.iter().try_for_each(|name| self.disk.erase(name)).map_err(WriteError::Fatal)
    }

    /// Returns the number of files recycled since startup.
    pub fn recycled_file_count(&self) -> u64 {
        self.reused_file_count.load(Ordering::Relaxed)
    }

    /// Returns the bytes written to the volume since startup.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Records a volume write of `bytes`. `remaining_bytes` is the space that the file had left before the write.
    pub fn record_round_write(&self, bytes: u64, elapsed: Duration, remaining_bytes: u64) {
        if bytes >= MIN_LARGE_ROUND_BYTES {
            self.consecutive_small_rounds.store(0, Ordering::Relaxed);
            self.has_recent_large_rounds.store(true, Ordering::Relaxed);
            self.zeroing_benefit_estimator.lock().record_round(
                self.is_current_file_zeroed.load(Ordering::Relaxed),
                bytes,
                elapsed,
            );
        } else if self.consecutive_small_rounds.fetch_add(1, Ordering::Relaxed) + 1
            >= SMALL_ROUNDS_TO_RESUME_ZEROING
        {
            self.has_recent_large_rounds.store(false, Ordering::Relaxed);
        }
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes_left_in_current_file.store(remaining_bytes.saturating_sub(bytes), Ordering::Relaxed);
    }

    /// Records that the volume has nothing to write, so that zeroing resumes.
    pub fn record_volume_idle(&self) {
        self.has_recent_large_rounds.store(false, Ordering::Relaxed);
    }

    /// Returns an unused file to the pool. A file borrowed from the reserve is deleted instead.
    pub fn put_back(&self, name: String) {
        if name.ends_with(PARTIAL_FILE_SUFFIX) {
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
            self.file_taken_signal.wait_for(&mut ready_files, timeout);
        }
        ready_files.len() < self.target_spare_files
    }

    pub fn space_reserve(&self) -> &SpaceReserve {
        &self.space_reserve
    }

    /// Stops background filling. The next process removes any partial file left behind.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.has_recent_large_rounds.store(false, Ordering::Relaxed);
        self.file_taken_signal.notify_all();
    }

    /// Returns how many bytes must be freed before the volume can take `bytes` more.
    pub fn space_shortfall_bytes(&self, bytes: u64) -> io::Result<u64> {
        let ready_file_bytes = self.ready_files.lock().len() as u64 * self.file_bytes;
        let missing_bytes =
            self.space_reserve.space_shortfall_bytes(bytes.saturating_sub(ready_file_bytes))?;
        // If file creation ran out of space, report a shortfall of at least `bytes`. A disk quota may have been
        // reached, which the file system's free space does not show.
        Ok(if self.is_exhausted() { missing_bytes.max(bytes) } else { missing_bytes })
    }

    /// Returns whether the pool is empty and the last attempt to create a file ran out of space.
    pub fn is_exhausted(&self) -> bool {
        self.is_disk_full.load(Ordering::Acquire) && self.ready_files.lock().is_empty()
    }

    fn has_room_for_files(&self, count: u64) -> Result<bool, WriteError> {
        self.space_reserve.has_room_beyond_reserve(count * self.file_bytes).map_err(WriteError::Fatal)
    }

    /// Takes `file_creation_lock`. The background zeroing thread, which may hold the lock while it pauses, is told to
    /// finish its file at full speed.
    fn hurry_zeroing_and_lock(&self) -> MutexGuard<'_, ()> {
        self.has_recent_large_rounds.store(false, Ordering::Relaxed);
        self.is_spare_file_awaited.store(true, Ordering::Relaxed);
        let guard = self.file_creation_lock.lock();
        self.is_spare_file_awaited.store(false, Ordering::Relaxed);
        guard
    }

    fn add_zeroed_file(&self, duty_percent: u32) -> Result<(), WriteError> {
        let _guard =
            if duty_percent == 100 { self.hurry_zeroing_and_lock() } else { self.file_creation_lock.lock() };
        if self.ready_files.lock().len() >= self.target_spare_files.max(1) {
            return Ok(()); // Another thread has created a spare file in the meantime.
        }
        let name = self.create_file(AllocationMethod::WriteZeros(duty_percent))?;
        self.ready_files.lock().push_back(name);
        Ok(())
    }

    fn create_file(&self, method: AllocationMethod) -> Result<String, WriteError> {
        let id = self.next_file_id.fetch_add(1, Ordering::Relaxed);
        let name = format!("{SPARE_FILE_PREFIX}{id:010}");
        let partial_name = format!("{name}{PARTIAL_FILE_SUFFIX}");
        let result =
            self.allocate_file(&partial_name, method).and_then(|()| self.disk.rename(&partial_name, &name));
        match result {
            Ok(()) => {
                self.is_disk_full.store(false, Ordering::Release);
                Ok(name)
            }
            Err(error) => {
                let is_out_of_space = is_disk_full_error(&error);
                if is_out_of_space
                    && self
                        .disk
                        .available_bytes()
                        .is_ok_and(|remaining_bytes| remaining_bytes >= self.file_bytes)
                {
                    self.space_reserve.record_quota_detected();
                }
                // Delete the partial file to free its space.
                let _ = self.disk.remove(&partial_name);
                self.is_disk_full.store(is_out_of_space, Ordering::Release);
                // Running out of file descriptors is temporary too.
                let is_transient = is_out_of_space || is_out_of_descriptors(&error);
                Err(if is_transient { WriteError::NoSpace } else { WriteError::Fatal(error) })
            }
        }
    }

    fn allocate_file(&self, name: &str, method: AllocationMethod) -> io::Result<()> {
        if !self.space_reserve.has_room_beyond_reserve(self.file_bytes)? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        // Clear `is_disk_full` before zeroing, because rate-limited zeroing can take seconds.
        self.is_disk_full.store(false, Ordering::Release);
        let file = self.disk.create(name)?;
        match method {
            AllocationMethod::WriteZeros(duty_percent) => self.write_zeros(name, duty_percent),
            AllocationMethod::Preallocate => {
                file.allocate(self.file_bytes)?;
                file.sync_data()
            }
        }
    }

    fn write_zeros(&self, name: &str, duty_percent: u32) -> io::Result<()> {
        // Bypass the page cache, since the zeros are never read.
        let file = self.disk.open_uncached(name)?;
        let chunk_bytes = if duty_percent < 100 { ZEROED_BYTES_PER_WRITE } else { ZEROED_BYTES_PER_SYNC }
            .min(self.file_bytes);
        let zeros = AlignedBuf::zeroed(chunk_bytes as usize);
        let mut fill_rate = VolumeWriteRate::default();
        let (mut zeroed_bytes, mut last_written, mut last_sample_at) =
            (0, self.written_bytes.load(Ordering::Relaxed), Instant::now());
        while zeroed_bytes < self.file_bytes {
            let start = Instant::now();
            let write_bytes = chunk_bytes.min(self.file_bytes - zeroed_bytes);
            file.write_at(&zeros.bytes()[..write_bytes as usize], zeroed_bytes)?;
            zeroed_bytes += write_bytes;
            if zeroed_bytes.is_multiple_of(ZEROED_BYTES_PER_SYNC) || zeroed_bytes == self.file_bytes {
                file.sync_data()?;
            }
            let elapsed = start.elapsed();
            self.zeroing_benefit_estimator.lock().record_zeroing(write_bytes, elapsed);
            if duty_percent >= 100
                || zeroed_bytes == self.file_bytes
                || self.is_spare_file_awaited.load(Ordering::Relaxed)
            {
                continue;
            }
            let remaining_bytes = self.bytes_left_in_current_file.load(Ordering::Relaxed)
                + self.ready_files.lock().len() as u64 * self.file_bytes;
            let remaining_bytes =
                remaining_bytes.saturating_sub(self.file_bytes / ZEROING_HEAD_START_DIVISOR);
            thread::sleep(fill_rate.pause_after_zeroing_chunk(
                write_bytes,
                elapsed,
                self.file_bytes - zeroed_bytes,
                remaining_bytes,
                duty_percent,
            ));
            let written_bytes = self.written_bytes.load(Ordering::Relaxed);
            fill_rate.record(written_bytes - last_written, last_sample_at.elapsed());
            (last_written, last_sample_at) = (written_bytes, Instant::now());
            self.wait_until_zeroing_worthwhile(self.file_bytes - zeroed_bytes)?;
            if self.is_stopped.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        Ok(())
    }

    /// Pauses the zero-filling of a new file while the volume's writes are too large to benefit from a zero-filled
    /// file. After a pause, checks that the disk still has space for `missing_bytes`.
    fn wait_until_zeroing_worthwhile(&self, missing_bytes: u64) -> io::Result<()> {
        let should_zero_now = || {
            !self.has_recent_large_rounds.load(Ordering::Relaxed)
                || self.zeroing_benefit_estimator.lock().is_worthwhile()
        };
        if should_zero_now() {
            return Ok(());
        }
        while !should_zero_now() {
            thread::sleep(PAUSED_ZEROING_POLL_INTERVAL);
        }
        // Other files may have used up the free disk space during the pause.
        if self.space_reserve.has_room_beyond_reserve(missing_bytes)? {
            Ok(())
        } else {
            Err(io::ErrorKind::StorageFull.into())
        }
    }
}

/// Returns whether a spare file is recycled, and so may contain old events.
pub(super) fn is_recycled_file(name: &str) -> bool {
    name.ends_with(RECYCLED_FILE_SUFFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    const FILE: u64 = 4 << 20;

    /// Returns a pool whose background thread has paused for large rounds after zeroing part of a file. The thread
    /// refills the pool until that fails.
    fn pool_with_paused_zeroing(
        disk: &SimDisk,
    ) -> (Arc<SpareFilePool>, thread::JoinHandle<Result<(), WriteError>>) {
        let pool = Arc::new(SpareFilePool::open(Arc::new(disk.clone()), FILE, 0, 1).unwrap());
        pool.record_round_write(MIN_LARGE_ROUND_BYTES, Duration::ZERO, FILE);
        let fill_thread = thread::spawn({
            let pool = pool.clone();
            move || loop {
                pool.wait_until_below_target(PAUSED_ZEROING_POLL_INTERVAL);
                pool.fill(50)?;
            }
        });
        while disk.used_bytes() < ZEROED_BYTES_PER_WRITE {
            thread::sleep(PAUSED_ZEROING_POLL_INTERVAL);
        }
        (pool, fill_thread)
    }

    #[test]
    fn disk_is_not_full_while_the_last_file_is_being_zeroed() {
        let disk = SimDisk::new(1);
        let (pool, fill_thread) = pool_with_paused_zeroing(&disk);
        disk.set_capacity(FILE + ZEROED_BYTES_PER_WRITE / 2);
        pool.take_spare_file().expect("the partly zeroed file fits");
        assert!(matches!(fill_thread.join().unwrap(), Err(WriteError::NoSpace)));
        assert!(pool.is_exhausted());
    }

    #[test]
    fn detects_full_disk_early_with_large_rounds() {
        let disk = SimDisk::new(1);
        let (pool, fill_thread) = pool_with_paused_zeroing(&disk);
        disk.set_capacity(ZEROED_BYTES_PER_WRITE + 2 * FILE);
        pool.take_spare_file().unwrap();
        assert!(!pool.is_exhausted(), "one more fits");
        pool.take_spare_file().unwrap();
        assert!(pool.is_exhausted(), "the last one that fits is in use");
        assert!(matches!(pool.take_spare_file(), Err(WriteError::NoSpace)));
        assert!(matches!(fill_thread.join().unwrap(), Err(WriteError::NoSpace)));
        assert_eq!(disk.used_bytes(), 2 * FILE);
    }

    #[test]
    fn clears_full_flag_before_next_file_is_ready() {
        let disk = SimDisk::new(1);
        let pool = Arc::new(SpareFilePool::open(Arc::new(disk.clone()), 16 * FILE, 0, 1).unwrap());
        disk.set_capacity(FILE);
        assert!(matches!(pool.fill(50), Err(WriteError::NoSpace)));
        assert!(pool.is_exhausted());
        disk.set_capacity(u64::MAX);
        let filler = thread::spawn({
            let pool = Arc::clone(&pool);
            move || pool.fill(50)
        });
        while disk.used_bytes() == 0 {
            thread::sleep(PAUSED_ZEROING_POLL_INTERVAL);
        }
        assert!(!pool.is_exhausted() && pool.ready_files.lock().is_empty());
        pool.stop();
        filler.join().unwrap().unwrap();
    }

    #[test]
    fn waiting_caller_or_stop_lifts_zeroing_rate_limit() {
        let disk = SimDisk::new(1);
        let pool = Arc::new(SpareFilePool::open(Arc::new(disk.clone()), 16 * FILE, 0, 1).unwrap());
        let spawn_filler = |pool: &Arc<SpareFilePool>| {
            let (pool, used_bytes) = (Arc::clone(pool), disk.used_bytes());
            let filler = thread::spawn(move || pool.fill(50));
            while disk.used_bytes() == used_bytes {
                thread::sleep(PAUSED_ZEROING_POLL_INTERVAL);
            }
            filler
        };
        let start = Instant::now();
        let first_filler_thread = spawn_filler(&pool);
        pool.ensure_one_spare_file().unwrap();
        first_filler_thread.join().unwrap().unwrap();
        pool.take_spare_file().unwrap();
        let second_filler = spawn_filler(&pool);
        pool.stop();
        second_filler.join().unwrap().unwrap();
        // `ensure_one_spare_file` and `stop` must cut short the pauses in filling a file. With the pauses, each file would
        // take eight seconds.
        assert!(start.elapsed() < Duration::from_secs(6), "{:?}", start.elapsed());
        assert_eq!(disk.used_bytes(), 16 * FILE, "what is half made is gone");
    }
}
