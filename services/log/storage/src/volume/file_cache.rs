//! Tracks a volume's files for readers and keeps a bounded number of them open.
//!
//! A node has one file per 64 MiB, so keeping all files open would exceed the file descriptor limit at a few terabytes.
//! Running out of descriptors is never treated as data corruption.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::{Mutex, RwLock};

use super::file_header::volume_file_name;
use crate::disk::{Disk, DiskFile};

/// The cache of open files uses 1/32 of the file descriptor limit, clamped to `MIN_OPEN_FILES` and `MAX_OPEN_FILES`.
/// The share is small because reopening a file takes only microseconds, whereas a connection is rejected if no
/// descriptor is free.
const ALLOWED_FDS_PER_CACHED_FILE: u64 = 32;
const MIN_OPEN_FILES: u64 = 16;
const MAX_OPEN_FILES: u64 = 128;

/// The files of a volume, by number.
pub(super) struct VolumeFiles {
    files_by_number: RwLock<BTreeMap<u64, Arc<VolumeFile>>>,
    /// Files removed since this process started.
    removed_files: RwLock<BTreeSet<u64>>,
    cache: Arc<OpenFileCache>,
}

impl VolumeFiles {
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        let max_descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
        let max_open_files =
            (max_descriptors / ALLOWED_FDS_PER_CACHED_FILE).clamp(MIN_OPEN_FILES, MAX_OPEN_FILES) as usize;
        Self {
            files_by_number: RwLock::default(),
            removed_files: RwLock::default(),
            cache: Arc::new(OpenFileCache { disk, max_open_files, open_files: Mutex::default() }),
        }
    }

    /// Registers a file whose first `synced_len` bytes are durable.
    pub fn add(&self, file_number: u64, synced_len: u64) {
        let file = VolumeFile {
            file_number,
            synced_len: AtomicU64::new(synced_len),
            is_removed: AtomicBool::new(false),
            cache: Arc::clone(&self.cache),
        };
        self.files_by_number.write().insert(file_number, Arc::new(file));
    }

    /// Unregisters a volume file that compaction has released. Reads in progress fail with `NotFound`. Returns `true` if the
    /// file has no readers and can be reused.
    pub fn remove(&self, number: u64) -> bool {
        self.removed_files.write().insert(number);
        let file = self.files_by_number.write().remove(&number);
        file.iter().for_each(|file| file.is_removed.store(true, Ordering::SeqCst));
        let has_no_readers = file.is_some_and(|file| Arc::into_inner(file).is_some());
        self.cache.open_files.lock().retain(|(file_number, _)| *file_number != number);
        has_no_readers
    }

    /// Whether the file was removed since this process started.
    pub fn was_removed(&self, number: u64) -> bool {
        self.removed_files.read().contains(&number)
    }

    /// Returns each file's number and synced length in ascending order. The last is the current file.
    pub fn synced_lengths(&self) -> Vec<(u64, u64)> {
        self.files_by_number.read().values().map(|file| (file.file_number(), file.synced_len())).collect()
    }

    pub fn get(&self, number: u64) -> Option<Arc<VolumeFile>> {
        self.files_by_number.read().get(&number).cloned()
    }

    /// Returns the file that is being written.
    pub fn current_file(&self) -> Option<Arc<VolumeFile>> {
        self.files_by_number.read().last_key_value().map(|(_, file)| Arc::clone(file))
    }

    /// Returns the total synced length of all files.
    pub fn synced_bytes(&self) -> u64 {
        self.files_by_number.read().values().map(|file| file.synced_len()).sum()
    }

    /// Returns the cache of open read handles. The cache can also open files that have not been added to this
    /// `VolumeFiles`.
    pub fn cache(&self) -> &Arc<OpenFileCache> {
        &self.cache
    }
}

/// A volume file as readers see it.
pub(super) struct VolumeFile {
    file_number: u64,
    /// Length in bytes of the file's durable prefix. The writer advances it after each sync.
    synced_len: AtomicU64,
    is_removed: AtomicBool,
    cache: Arc<OpenFileCache>,
}

impl VolumeFile {
    pub fn file_number(&self) -> u64 {
        self.file_number
    }

    pub fn synced_len(&self) -> u64 {
        self.synced_len.load(Ordering::Acquire)
    }

    pub fn set_synced_len(&self, synced_len: u64) {
        self.synced_len.store(synced_len, Ordering::Release);
    }

    /// Opens the file by name, because a cached handle still works after the file was deleted.
    pub fn check_exists(&self) -> io::Result<()> {
        self.cache.disk.open(&volume_file_name(self.file_number)).map(drop)
    }

    /// Fills `buf` with the file's bytes, starting at `byte_offset`. Behaves like [`DiskFile::read_at`].
    pub fn read_at(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
        self.cache.get(self.file_number)?.read_at(buf, byte_offset)?;
        self.check_not_removed()
    }

    /// Fills `buf` from `byte_offset`, bypassing the page cache. See [`DiskFile::read_at_uncached`].
    pub fn read_at_uncached(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
        let file = self.cache.get(self.file_number)?;
        // An uncached read may open an extra descriptor.
        self.cache.retry_on_fd_limit(|| file.read_at_uncached(buf, byte_offset))?;
        self.check_not_removed()
    }

    /// Call this after a read. [`Disk::erase`] may have zeroed the bytes, which must not count as damage.
    fn check_not_removed(&self) -> io::Result<()> {
        if self.is_removed.load(Ordering::SeqCst) { Err(io::ErrorKind::NotFound.into()) } else { Ok(()) }
    }
}

/// An LRU cache of read handles to volume files.
pub(super) struct OpenFileCache {
    disk: Arc<dyn Disk>,
    max_open_files: usize,
    /// Open files, most recently used last.
    open_files: Mutex<VecDeque<(u64, Arc<dyn DiskFile>)>>,
}

impl OpenFileCache {
    /// Returns a handle to the file, opening it if necessary.
    pub fn get(&self, number: u64) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.touch(number) {
            return Ok(file);
        }
        let file = self.retry_on_fd_limit(|| self.disk.open(&volume_file_name(number)))?;
        let mut lru = self.open_files.lock();
        lru.push_back((number, Arc::clone(&file)));
        let evicted_file = if lru.len() > self.max_open_files { lru.pop_front() } else { None };
        // An evicted file stays open until its last reader drops it.
        drop(lru);
        drop(evicted_file);
        Ok(file)
    }

    fn touch(&self, number: u64) -> Option<Arc<dyn DiskFile>> {
        let mut lru = self.open_files.lock();
        let index = lru.iter().rposition(|(file_number, _)| *file_number == number)?;
        let entry = lru.remove(index)?;
        let file = Arc::clone(&entry.1);
        lru.push_back(entry);
        Some(file)
    }

    /// Runs `open`. If the process is out of descriptors, closes the cached files and retries once.
    pub fn retry_on_fd_limit<T>(&self, mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        match open() {
            Err(error) if is_out_of_descriptors(&error) => {
                let evicted_files = std::mem::take(&mut *self.open_files.lock());
                tracing::warn!(closed = evicted_files.len(), %error, "too many open files; closed cached files to continue. Raise the open file limit");
                drop(evicted_files);
                open()
            }
            other => other,
        }
    }
}

/// Returns whether the process or system is out of file descriptors, which is not a disk fault.
pub(super) fn is_out_of_descriptors(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| [Errno::EMFILE, Errno::ENFILE].contains(&Errno::from_raw(code)))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use crate::disk::{DiskObserver, ObservedDisk, SimDisk};

    /// Simulates a limit on open files.
    struct FdLimit {
        open_count: AtomicUsize,
        limit: usize,
    }

    impl DiskObserver for FdLimit {
        fn before_open(&self) -> io::Result<()> {
            if self.open_count.load(Ordering::Relaxed) >= self.limit {
                return Err(Errno::EMFILE.into());
            }
            self.open_count.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }

        fn on_close(&self) {
            self.open_count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn read_of_a_removed_file_returns_no_bytes_that_may_be_erased() {
        let disk = SimDisk::new(1);
        disk.create(&volume_file_name(1)).unwrap().write_at(&[7; 8], 0).unwrap();
        let files = VolumeFiles::new(Arc::new(disk));
        files.add(1, 8);
        let file = files.get(1).unwrap();
        assert!(!files.remove(1), "the file has a reader");
        for result in [file.read_at(&mut [0; 8], 0), file.read_at_uncached(&mut [0; 8], 0)] {
            assert_eq!(result.map_err(|error| error.kind()), Err(io::ErrorKind::NotFound));
        }
    }

    #[test]
    fn reads_more_files_than_fd_limit() {
        for (max_open_files, max_descriptors) in [(4, 1000), (50, 4), (4, 1)] {
            let disk = SimDisk::new(1);
            for number in 0..40u64 {
                disk.create(&volume_file_name(number)).unwrap().write_at(&number.to_le_bytes(), 0).unwrap();
            }
            let fd_limit = Arc::new(FdLimit { open_count: AtomicUsize::new(0), limit: max_descriptors });
            let disk = Arc::new(ObservedDisk::new(Arc::new(disk), fd_limit.clone()));
            let files = VolumeFiles::new(disk.clone());
            let files = VolumeFiles {
                cache: Arc::new(OpenFileCache { disk, max_open_files, open_files: Mutex::default() }),
                ..files
            };
            for number in 0..40 {
                files.add(number, 8);
            }
            assert_eq!(fd_limit.open_count.load(Ordering::Relaxed), 0, "nothing is opened before it is read");
            for number in (0..40).chain([39, 38, 39, 0, 7, 0]) {
                let mut buf = [0; 8];
                files.get(number).unwrap().read_at(&mut buf, 0).unwrap();
                assert_eq!(u64::from_le_bytes(buf), number);
                assert!(fd_limit.open_count.load(Ordering::Relaxed) <= max_open_files.min(max_descriptors));
            }
            // The most recently used files are still open.
            let open_files: Vec<u64> =
                files.cache.open_files.lock().iter().map(|(number, _)| *number).collect();
            assert_eq!(open_files.last(), Some(&0));
            assert!(max_open_files < 4 || max_descriptors < 4 || open_files.contains(&7), "{open_files:?}");
        }
    }
}
