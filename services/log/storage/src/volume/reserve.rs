//! Reserves disk space so that index flushes and Raft logs can continue when the disk is full.
//!
//! Any process can take free space, so most of the reserve is held in placeholder files (reserve files). They are
//! deleted one at a time when the disk is full, and recreated when space returns. A reserve file is deleted only after
//! the process that is filling the disk has run out of space; otherwise that process would take the freed space too.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::aligned::BLOCK_BYTES;
use crate::disk::{Disk, is_disk_full_error};

const RESERVE_FILE_PREFIX: &str = "reserve-";
/// Temporary file used to test an allocation, because free-space figures ignore quotas.
const ALLOCATION_TEST_FILE: &str = "reserve-probe";
/// The number of equal parts into which the disk reserve is split. `RESERVE_FILES_LEFT_AS_FREE_SPACE` parts are left as free space, and the
/// other parts are preallocated files.
const RESERVE_FILE_SIZE_DIVISOR: u64 = 8;
const RESERVE_FILES_LEFT_AS_FREE_SPACE: u64 = 2;
/// The disk counts as full when its free space is less than the size of one reserve file divided by this number.
const DISK_FULL_THRESHOLD_DIVISOR: u64 = 8;
/// Interval between free-space checks while the free space is ample: about `AMPLE_FREE_SPACE_RESERVE_MULTIPLE` times the reserve or
/// more.
const AMPLE_SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const LOW_SPACE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const AMPLE_FREE_SPACE_RESERVE_MULTIPLE: u64 = 8;
/// Space needed before the volume opens: the boot counter, and the databases' startup writes.
const MIN_STARTUP_FREE_BYTES: u64 = 32 << 20;

/// Disk space held back for writes that must succeed on a full disk.
pub struct SpaceReserve {
    disk: Arc<dyn Disk>,
    total_bytes: u64,
    reserve_file_bytes: u64,
    /// Number of existing reserve files, which are numbered from zero.
    reserve_file_count: AtomicU64,
    /// Held while creating or deleting reserve files, and while writing into the space freed by deleting a reserve
    /// file.
    resize_lock: Mutex<()>,
    /// The file system does not support preallocation.
    preallocation_unsupported: AtomicBool,
    /// Whether a disk quota appears to apply, because the disk rejected a write despite reporting enough free space.
    is_disk_quota_detected: AtomicBool,
    is_stopped: Mutex<bool>,
    stop_signal: Condvar,
}

/// What to do with the reserved disk space after a check of the free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReserveAction {
    Allocate,
    Release,
    Wait,
}

impl SpaceReserve {
    /// Adopts existing reserve files, and creates missing ones if there is space. If `max_piece_bytes` limits the size
    /// of the files, the rest of the reserve is left as free disk space.
    pub fn open(disk: Arc<dyn Disk>, total_bytes: u64, max_piece_bytes: u64) -> io::Result<Self> {
        let reserve_file_bytes = (total_bytes / RESERVE_FILE_SIZE_DIVISOR).min(max_piece_bytes)
            / BLOCK_BYTES as u64
            * BLOCK_BYTES as u64;
        let piece_names = list_reserve_files(&*disk)?;
        let is_piece_complete = |number: &u64| {
            let name = reserve_file_name(*number);
            reserve_file_bytes > 0
                && piece_names.contains(&name)
                && disk.open(&name).and_then(|file| file.len()).is_ok_and(|len| len == reserve_file_bytes)
        };
        let piece_count = (0..RESERVE_FILE_SIZE_DIVISOR - RESERVE_FILES_LEFT_AS_FREE_SPACE)
            .take_while(is_piece_complete)
            .count() as u64;
        for name in piece_names
            .iter()
            .filter(|name| !(0..piece_count).any(|number| reserve_file_name(number) == **name))
        {
            disk.remove(name)?;
        }
        let reserve = Self {
            disk,
            total_bytes,
            reserve_file_bytes,
            reserve_file_count: AtomicU64::new(piece_count),
            resize_lock: Mutex::default(),
            preallocation_unsupported: AtomicBool::new(false),
            is_disk_quota_detected: AtomicBool::new(false),
            is_stopped: Mutex::default(),
            stop_signal: Condvar::new(),
        };
        reserve.recreate_reserve_files()?;
        Ok(reserve)
    }

    /// Returns whether the disk has room for `bytes` more of volume data in addition to the whole reserve.
    pub fn has_room_beyond_reserve(&self, bytes: u64) -> io::Result<bool> {
        self.recreate_reserve_files()?;
        let piece_count = self.reserve_file_count.load(Ordering::Acquire);
        let is_reserve_complete = piece_count == self.target_reserve_file_count()
            || self.preallocation_unsupported.load(Ordering::Relaxed);
        Ok(is_reserve_complete
            && self.disk.available_bytes()?
                >= bytes.saturating_add(self.total_bytes - piece_count * self.reserve_file_bytes))
    }

    /// Returns how many bytes must be freed on the disk to fit both `bytes` of new data and the part of the reserve
    /// that is not allocated.
    pub fn space_shortfall_bytes(&self, bytes: u64) -> io::Result<u64> {
        let allocated_bytes = self.reserve_file_count.load(Ordering::Acquire) * self.reserve_file_bytes;
        Ok(bytes
            .saturating_add(self.total_bytes - allocated_bytes)
            .saturating_sub(self.disk.available_bytes()?))
    }

    /// Records that the file system seems to enforce a disk quota, because a write failed although free space was
    /// reported.
    pub fn record_quota_detected(&self) {
        self.is_disk_quota_detected.store(true, Ordering::Relaxed);
    }

    /// Runs `write`, first deleting a reserve file if the disk is full. No reserve file is recreated while `write`
    /// runs.
    pub fn with_reserve_if_full<T>(&self, write: impl FnOnce() -> T) -> T {
        let _guard = self.resize_lock.lock();
        if self.reserve_file_count.load(Ordering::Relaxed) > 0 && !self.can_allocate(self.reserve_file_bytes)
        {
            self.release_last_reserve_file();
        }
        write()
    }

    /// Deletes reserve files until `bytes` fit on the disk, then runs `write`, which is expected to free more space
    /// than it uses. Fails without deleting anything if the free space and the reserve would then total less than
    /// `min_spare_bytes`.
    pub fn lend_space<T>(
        &self,
        bytes: u64,
        min_spare_bytes: u64,
        write: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let _guard = self.resize_lock.lock();
        let obtainable_bytes = self
            .disk
            .available_bytes()?
            .saturating_add(self.reserve_file_count.load(Ordering::Relaxed) * self.reserve_file_bytes);
        if obtainable_bytes < bytes.saturating_add(min_spare_bytes) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        while self.reserve_file_count.load(Ordering::Relaxed) > 0 && !self.can_allocate(bytes) {
            self.release_last_reserve_file();
        }
        write()
    }

    /// Deletes and recreates reserve files as needed until [`SpaceReserve::stop`] is called.
    pub fn run_maintenance_loop(&self) {
        if self.reserve_file_bytes == 0 {
            return;
        }
        let mut was_exhausted = false;
        loop {
            let poll_interval = self.poll_interval();
            let mut stopped = self.is_stopped.lock();
            if !*stopped {
                self.stop_signal.wait_for(&mut stopped, poll_interval);
            }
            if *stopped {
                return;
            }
            drop(stopped);
            let Ok(available_bytes) = self.disk.available_bytes() else { continue };
            match self.next_action(available_bytes, was_exhausted) {
                ReserveAction::Release => {
                    let _guard = self.resize_lock.lock();
                    self.release_last_reserve_file();
                }
                // Ignore errors, because the volume writer will hit the same disk fault and end the process.
                ReserveAction::Allocate => _ = self.recreate_reserve_files(),
                ReserveAction::Wait => {}
            }
            was_exhausted = self.is_disk_full(available_bytes);
        }
    }

    /// Stops [`SpaceReserve::run_maintenance_loop`].
    pub fn stop(&self) {
        *self.is_stopped.lock() = true;
        self.stop_signal.notify_all();
    }

    fn target_reserve_file_count(&self) -> u64 {
        if self.reserve_file_bytes > 0 {
            RESERVE_FILE_SIZE_DIVISOR - RESERVE_FILES_LEFT_AS_FREE_SPACE
        } else {
            0
        }
    }

    fn is_disk_full(&self, available_bytes: u64) -> bool {
        available_bytes < self.reserve_file_bytes / DISK_FULL_THRESHOLD_DIVISOR
    }

    /// Decides whether to delete or recreate a reserve file. A reserve file is deleted only if the disk is full at two
    /// consecutive checks, so that a process that is still filling the disk does not take the freed space too.
    fn next_action(&self, available_bytes: u64, was_exhausted: bool) -> ReserveAction {
        let piece_count = self.reserve_file_count.load(Ordering::Acquire);
        if piece_count > 0 && was_exhausted && self.is_disk_full(available_bytes) {
            ReserveAction::Release
        } else if piece_count < self.target_reserve_file_count()
            && available_bytes >= (RESERVE_FILES_LEFT_AS_FREE_SPACE + 1) * self.reserve_file_bytes
        {
            ReserveAction::Allocate
        } else {
            ReserveAction::Wait
        }
    }

    fn poll_interval(&self) -> Duration {
        let has_ample_space = self.disk.available_bytes().is_ok_and(|available_bytes| {
            available_bytes / AMPLE_FREE_SPACE_RESERVE_MULTIPLE >= self.total_bytes
        });
        if has_ample_space { AMPLE_SPACE_POLL_INTERVAL } else { LOW_SPACE_POLL_INTERVAL }
    }

    /// Recreates missing reserve files, as long as the disk's remaining free space is at least `RESERVE_FILES_LEFT_AS_FREE_SPACE` times the
    /// size of one reserve file.
    fn recreate_reserve_files(&self) -> io::Result<()> {
        // Do nothing if another thread is using the space of a deleted reserve file.
        let Some(_guard) = self.resize_lock.try_lock() else { return Ok(()) };
        while self.next_action(self.disk.available_bytes()?, false) == ReserveAction::Allocate
            && !self.preallocation_unsupported.load(Ordering::Relaxed)
            && self.can_allocate((RESERVE_FILES_LEFT_AS_FREE_SPACE + 1) * self.reserve_file_bytes)
        {
            let piece_count = self.reserve_file_count.load(Ordering::Relaxed);
            match self.allocate(&reserve_file_name(piece_count), self.reserve_file_bytes) {
                Ok(()) => self.reserve_file_count.store(piece_count + 1, Ordering::Release),
                Err(error) if is_disk_full_error(&error) => break,
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    self.preallocation_unsupported.store(true, Ordering::Relaxed);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns whether `bytes` bytes of disk space are available. If the file system has a quota, this also allocates a
    /// probe file of that size to be sure.
    fn can_allocate(&self, bytes: u64) -> bool {
        self.disk.available_bytes().is_ok_and(|available_bytes| available_bytes >= bytes)
            && (!self.is_disk_quota_detected.load(Ordering::Relaxed)
                || self
                    .allocate(ALLOCATION_TEST_FILE, bytes)
                    .and_then(|()| self.disk.remove(ALLOCATION_TEST_FILE))
                    .is_ok())
    }

    /// Creates a preallocated file, and removes it on failure.
    fn allocate(&self, name: &str, bytes: u64) -> io::Result<()> {
        let result = self.disk.create(name).and_then(|file| file.allocate(bytes));
        result.inspect_err(|_| _ = self.disk.remove(name))
    }

    fn release_last_reserve_file(&self) {
        let Some(last_piece) = self.reserve_file_count.load(Ordering::Relaxed).checked_sub(1) else { return };
        match self.disk.remove(&reserve_file_name(last_piece)) {
            Ok(()) => {
                self.reserve_file_count.store(last_piece, Ordering::Release);
                tracing::warn!(
                    given_up = self.reserve_file_bytes,
                    left = last_piece * self.reserve_file_bytes,
                    "the disk is full, so the node released part of its reserved space; free some space soon"
                );
            }
            Err(error) => {
                tracing::warn!(%error, "the disk is full, and the node failed to release its reserved space")
            }
        }
    }
}

/// Deletes reserve files until the disk has enough free space for startup. The volume must not be open.
pub fn release_reserve_for_startup(disk: &dyn Disk) -> io::Result<()> {
    let mut reserve_pieces = list_reserve_files(disk)?;
    while disk.available_bytes()? < MIN_STARTUP_FREE_BYTES
        && let Some(last_piece) = reserve_pieces.pop()
    {
        disk.remove(&last_piece)?;
    }
    Ok(())
}

fn reserve_file_name(number: u64) -> String {
    format!("{RESERVE_FILE_PREFIX}{number}")
}

/// Returns the names of the reserve files, sorted.
fn list_reserve_files(disk: &dyn Disk) -> io::Result<Vec<String>> {
    let mut piece_names = disk.list()?;
    piece_names.retain(|name| name.starts_with(RESERVE_FILE_PREFIX));
    piece_names.sort();
    Ok(piece_names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    const RESERVE_PART_BYTES: u64 = 4 * BLOCK_BYTES as u64;
    const RESERVE_BYTES: u64 = RESERVE_FILE_SIZE_DIVISOR * RESERVE_PART_BYTES;

    fn open_reserve(disk: &SimDisk) -> SpaceReserve {
        SpaceReserve::open(Arc::new(disk.clone()), RESERVE_BYTES, RESERVE_BYTES).unwrap()
    }

    #[test]
    fn index_can_write_on_full_disk() {
        let disk = SimDisk::new(1);
        disk.set_capacity(2 * RESERVE_BYTES);
        let reserve = open_reserve(&disk);
        assert_eq!(
            disk.used_bytes(),
            (RESERVE_FILE_SIZE_DIVISOR - RESERVE_FILES_LEFT_AS_FREE_SPACE) * RESERVE_PART_BYTES
        );
        assert!(reserve.has_room_beyond_reserve(RESERVE_BYTES).unwrap());
        assert!(!reserve.has_room_beyond_reserve(RESERVE_BYTES + 1).unwrap());
        assert_eq!(
            [0, RESERVE_BYTES, RESERVE_BYTES + 1].map(|bytes| reserve.space_shortfall_bytes(bytes).unwrap()),
            [0, 0, 1]
        );
        // Another process fills the disk.
        let other_file = disk.create("other").unwrap();
        let available_bytes = disk.available_bytes().unwrap();
        other_file.write_at(&vec![1; available_bytes as usize], 0).unwrap();
        assert!(is_disk_full_error(&other_file.write_at(&[1], available_bytes).unwrap_err()));
        assert!(!reserve.has_room_beyond_reserve(0).unwrap());
        for piece in 1..=RESERVE_FILE_SIZE_DIVISOR - RESERVE_FILES_LEFT_AS_FREE_SPACE {
            reserve.with_reserve_if_full(|| {
                assert_eq!(disk.available_bytes().unwrap(), RESERVE_PART_BYTES);
                // The deleted reserve file is not recreated while its space is in use.
                assert!(!reserve.has_room_beyond_reserve(0).unwrap());
                let index_table_file = disk.create(&format!("table-{piece}")).unwrap();
                index_table_file.write_at(&vec![2; RESERVE_PART_BYTES as usize], 0).unwrap();
            });
        }
        assert_eq!(disk.available_bytes().unwrap(), 0);
        assert_eq!(reserve.space_shortfall_bytes(1).unwrap(), RESERVE_BYTES + 1);
        reserve.with_reserve_if_full(|| {});
        disk.remove("other").unwrap();
        assert!(reserve.has_room_beyond_reserve(0).unwrap(), "made again");
        assert_eq!(
            open_reserve(&disk).reserve_file_count.load(Ordering::Relaxed),
            RESERVE_FILE_SIZE_DIVISOR - RESERVE_FILES_LEFT_AS_FREE_SPACE,
            "and found by the next process"
        );
    }

    #[test]
    fn releases_piece_only_after_disk_stays_full() {
        let disk = SimDisk::new(1);
        let reserve = open_reserve(&disk);
        let few_free_bytes = RESERVE_PART_BYTES / DISK_FULL_THRESHOLD_DIVISOR - 1;
        assert_eq!(reserve.next_action(few_free_bytes, false), ReserveAction::Wait);
        assert_eq!(reserve.next_action(few_free_bytes, true), ReserveAction::Release);
        assert_eq!(reserve.next_action(RESERVE_PART_BYTES, true), ReserveAction::Wait);
        reserve.release_last_reserve_file();
        // A deleted reserve file is recreated only when more space is free than its deletion released.
        assert_eq!(reserve.next_action(few_free_bytes + RESERVE_PART_BYTES, false), ReserveAction::Wait);
        assert_eq!(
            reserve.next_action((RESERVE_FILES_LEFT_AS_FREE_SPACE + 1) * RESERVE_PART_BYTES, false),
            ReserveAction::Allocate
        );
        reserve.reserve_file_count.store(0, Ordering::Relaxed);
        assert_eq!(reserve.next_action(0, true), ReserveAction::Wait, "nothing is left to be given up");
    }

    #[test]
    fn frees_space_for_startup_on_full_disk() {
        let disk = SimDisk::new(1);
        drop(open_reserve(&disk));
        disk.set_capacity(disk.used_bytes() + MIN_STARTUP_FREE_BYTES);
        release_reserve_for_startup(&disk).unwrap();
        assert_eq!(
            disk.used_bytes(),
            (RESERVE_FILE_SIZE_DIVISOR - RESERVE_FILES_LEFT_AS_FREE_SPACE) * RESERVE_PART_BYTES,
            "there is room"
        );
        disk.set_capacity(disk.used_bytes() + MIN_STARTUP_FREE_BYTES - 2 * RESERVE_PART_BYTES);
        release_reserve_for_startup(&disk).unwrap();
        assert_eq!(disk.available_bytes().unwrap(), MIN_STARTUP_FREE_BYTES);
        assert_eq!(
            open_reserve(&disk).reserve_file_count.load(Ordering::Relaxed),
            RESERVE_FILE_SIZE_DIVISOR - RESERVE_FILES_LEFT_AS_FREE_SPACE,
            "then it is made again"
        );
    }

    /// The file system's free-space figures ignore disk quotas, so once a quota is detected the reserve must test for
    /// space by allocating.
    #[test]
    fn probes_free_space_under_quota() {
        let disk = SimDisk::new(1);
        let reserve = open_reserve(&disk);
        disk.set_quota(disk.used_bytes());
        reserve.with_reserve_if_full(|| {});
        assert_eq!(
            reserve.reserve_file_count.load(Ordering::Relaxed),
            RESERVE_FILE_SIZE_DIVISOR - RESERVE_FILES_LEFT_AS_FREE_SPACE,
            "nobody knows yet"
        );
        assert!(is_disk_full_error(&reserve.allocate("volume", RESERVE_BYTES).unwrap_err()));
        reserve.record_quota_detected();
        reserve.with_reserve_if_full(|| {});
        assert_eq!(
            reserve.reserve_file_count.load(Ordering::Relaxed),
            RESERVE_FILE_SIZE_DIVISOR - RESERVE_FILES_LEFT_AS_FREE_SPACE - 1
        );
        assert!(!reserve.has_room_beyond_reserve(0).unwrap(), "nor is it taken back");
        disk.set_quota(u64::MAX);
        assert!(reserve.has_room_beyond_reserve(0).unwrap());
    }
}
