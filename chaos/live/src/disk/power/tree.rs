//! The state and operations of the power-loss file system, independent of FUSE: names, page caches and open files.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use rand::Rng;

use super::faults::{SyncFaults, SyncOutcome};
use super::iops_limit::IopsLimit;
use super::names::{DirectoryEntryTable, TRASH_DIR};
use super::page_cache::{BackingStore, PageCache, UnsyncedBlockLoss};

/// FUSE's inode number for the root, regardless of the backing inode.
pub const ROOT_INODE: u64 = 1;

/// A file that is open or has unsynced data. All its handles share one page cache.
#[derive(Debug)]
pub struct CachedFile {
    inode: u64,
    file: File,
    page_cache: Mutex<PageCache>,
}

/// The state of one mounted file system.
#[derive(Debug)]
pub struct FileSystemState {
    directory_entries: Mutex<DirectoryEntryTable>,
    files_by_inode: Mutex<HashMap<u64, Arc<CachedFile>>>,
    files_by_handle: Mutex<HashMap<u64, Arc<CachedFile>>>,
    next_handle: AtomicU64,
    sync_count: AtomicU64,
    /// Fault rules applied to syncs.
    pub faults: SyncFaults,
    pub iops_limit: Mutex<Option<IopsLimit>>,
}

struct BackingFile<'a>(&'a File);

impl BackingStore for BackingFile<'_> {
    fn read(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let mut bytes_read = 0;
        while bytes_read < buf.len() {
            match self.0.read_at(&mut buf[bytes_read..], offset + bytes_read as u64)? {
                0 => break,
                read => bytes_read += read,
            }
        }
        Ok(())
    }

    fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&mut self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.sync_data()
    }
}

fn not_found_error() -> io::Error {
    // ENOENT. The kernel needs an errno, which an `ErrorKind` alone does not carry.
    io::Error::from_raw_os_error(2)
}

impl FileSystemState {
    /// Creates a tree over the backing directory `root`.
    pub fn new(root: &Path) -> io::Result<Self> {
        Ok(Self {
            directory_entries: Mutex::new(DirectoryEntryTable::new(root)?),
            files_by_inode: Mutex::default(),
            files_by_handle: Mutex::default(),
            next_handle: AtomicU64::new(1),
            sync_count: AtomicU64::new(0),
            faults: SyncFaults::default(),
            iops_limit: Mutex::default(),
        })
    }

    pub fn path(&self, inode: u64) -> io::Result<PathBuf> {
        if inode == ROOT_INODE {
            return Ok(PathBuf::new());
        }
        self.directory_entries.lock().path(inode).ok_or_else(not_found_error)
    }

    /// Resolves `path` against the backing directory.
    pub fn backing_path(&self, path: &Path) -> PathBuf {
        self.directory_entries.lock().backing_path(path)
    }

    /// Returns the path of `name` in the directory `parent`.
    pub fn child_path(&self, parent: u64, name: &Path) -> io::Result<PathBuf> {
        if parent == ROOT_INODE && name == Path::new(TRASH_DIR) {
            return Err(not_found_error());
        }
        Ok(self.path(parent)?.join(name))
    }

    /// Returns the metadata and visible length of `name` in `parent`.
    pub fn lookup(&self, parent: u64, name: &Path) -> io::Result<(fs::Metadata, u64)> {
        let path = self.child_path(parent, name)?;
        let (inode, metadata) = self.directory_entries.lock().register(&path)?;
        Ok((self.file_len_with_unsynced_writes(inode, &metadata), metadata))
            .map(|(len, metadata)| (metadata, len))
    }

    /// Returns an inode's metadata, and its length including writes that are only in the simulated page cache.
    pub fn metadata(&self, inode: u64) -> io::Result<(fs::Metadata, u64)> {
        let cached_file = self.files_by_inode.lock().get(&inode).cloned();
        let metadata = match &cached_file {
            Some(cached_file) => cached_file.file.metadata()?,
            None => fs::symlink_metadata(self.backing_path(&self.path(inode)?))?,
        };
        let len = self.file_len_with_unsynced_writes(inode, &metadata);
        Ok((metadata, len))
    }

    fn file_len_with_unsynced_writes(&self, inode: u64, metadata: &fs::Metadata) -> u64 {
        let cached_file = self.files_by_inode.lock().get(&inode).cloned();
        cached_file.map_or(metadata.len(), |cached_file| cached_file.page_cache.lock().len())
    }

    /// Opens a file and returns its handle.
    pub fn open(&self, inode: u64, truncate: bool) -> io::Result<u64> {
        let cached_file = self.cached_file(inode)?;
        if truncate {
            cached_file.page_cache.lock().set_len(0);
        }
        Ok(self.new_handle(cached_file))
    }

    /// Creates and opens a file.
    pub fn create(&self, parent: u64, name: &Path, mode: u32) -> io::Result<(u64, fs::Metadata)> {
        let path = self.child_path(parent, name)?;
        let file = {
            let mut names = self.directory_entries.lock();
            let backing_path = names.backing_path(&path);
            let file =
                OpenOptions::new().read(true).write(true).create_new(true).mode(mode).open(backing_path)?;
            names.record_create(&path);
            names.register(&path)?;
            file
        };
        let metadata = file.metadata()?;
        let cached_file =
            CachedFile { inode: metadata.ino(), file, page_cache: Mutex::new(PageCache::new(0)) };
        let cached_file = Arc::new(cached_file);
        // The inode number may be reused from a deleted file, so replace any old entry.
        self.files_by_inode.lock().insert(metadata.ino(), Arc::clone(&cached_file));
        Ok((self.new_handle(cached_file), metadata))
    }

    /// Closes a handle. The page cache is kept while it has unsynced data.
    pub fn close(&self, handle: u64) {
        let Some(cached_file) = self.files_by_handle.lock().remove(&handle) else { return };
        let mut caches = self.files_by_inode.lock();
        let inode = cached_file.inode;
        // Two references mean that only `files_by_inode` and this function hold the file, so no handle is open.
        if Arc::strong_count(&cached_file) <= 2 && cached_file.page_cache.lock().is_synced() {
            caches.remove(&inode);
        }
    }

    fn new_handle(&self, cached_file: Arc<CachedFile>) -> u64 {
        let handle = self.next_handle.fetch_add(1, Ordering::Relaxed);
        self.files_by_handle.lock().insert(handle, cached_file);
        handle
    }

    fn file_of_handle(&self, handle: u64) -> io::Result<Arc<CachedFile>> {
        self.files_by_handle.lock().get(&handle).cloned().ok_or_else(not_found_error)
    }

    fn cached_file(&self, inode: u64) -> io::Result<Arc<CachedFile>> {
        let backing_path = self.backing_path(&self.path(inode)?);
        let mut caches = self.files_by_inode.lock();
        if let Some(cached_file) = caches.get(&inode) {
            return Ok(Arc::clone(cached_file));
        }
        let file = OpenOptions::new().read(true).write(true).open(backing_path)?;
        let page_cache = Mutex::new(PageCache::new(file.metadata()?.len()));
        let cached_file = Arc::new(CachedFile { inode, file, page_cache });
        caches.insert(inode, Arc::clone(&cached_file));
        Ok(cached_file)
    }

    pub fn read(&self, handle: u64, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let cached_file = self.file_of_handle(handle)?;
        let page_cache = cached_file.page_cache.lock();
        page_cache.read(&BackingFile(&cached_file.file), offset, len)
    }

    /// Writes to the page cache, and also syncs if `dsync` (O_DSYNC) is set.
    pub fn write(&self, handle: u64, bytes: &[u8], offset: u64, dsync: bool) -> io::Result<()> {
        let cached_file = self.file_of_handle(handle)?;
        cached_file.page_cache.lock().write(&BackingFile(&cached_file.file), bytes, offset)?;
        if dsync { self.sync(handle) } else { Ok(()) }
    }

    /// Truncates or extends a file in the page cache.
    pub fn set_len(&self, inode: u64, len: u64) -> io::Result<()> {
        let cached_file = self.cached_file(inode)?;
        cached_file.page_cache.lock().set_len(len);
        Ok(())
    }

    /// Extends the file to at least `len` bytes, like fallocate.
    pub fn extend_to(&self, handle: u64, len: u64) -> io::Result<()> {
        let cached_file = self.file_of_handle(handle)?;
        let mut page_cache = cached_file.page_cache.lock();
        if page_cache.len() < len {
            page_cache.set_len(len);
        }
        Ok(())
    }

    /// Changes permissions. The change is durable immediately.
    pub fn set_mode(&self, inode: u64, mode: u32) -> io::Result<()> {
        fs::set_permissions(self.backing_path(&self.path(inode)?), fs::Permissions::from_mode(mode))
    }

    /// Returns the path of an open file, for matching against the fault rules.
    pub fn path_of_handle(&self, handle: u64) -> PathBuf {
        let inode = self.files_by_handle.lock().get(&handle).map(|cached_file| cached_file.inode);
        inode.and_then(|inode| self.directory_entries.lock().path(inode)).unwrap_or_default()
    }

    /// Syncs a file, subject to the fault rules.
    pub fn sync(&self, handle: u64) -> io::Result<()> {
        let cached_file = self.file_of_handle(handle)?;
        let dirty_bytes = cached_file.page_cache.lock().dirty_bytes();
        let stall = self
            .iops_limit
            .lock()
            .as_mut()
            .map(|limit| limit.record_sync_and_get_delay(dirty_bytes, Instant::now()));
        std::thread::sleep(stall.unwrap_or_default());
        let outcome = self.faults.await_outcome(&self.path_of_handle(handle));
        self.sync_count.fetch_add(1, Ordering::Relaxed);
        let mut page_cache = cached_file.page_cache.lock();
        match outcome {
            SyncOutcome::Proceed => page_cache.sync(&mut BackingFile(&cached_file.file)),
            SyncOutcome::Fail => {
                page_cache.fail_sync();
                // 5 is EIO.
                Err(io::Error::from_raw_os_error(5))
            }
            SyncOutcome::SucceedWithoutSync => Ok(()),
        }
    }

    /// Makes a directory's entries durable.
    pub fn sync_dir(&self, inode: u64) -> io::Result<()> {
        let path = self.path(inode)?;
        if self.faults.await_outcome(&path) == SyncOutcome::Fail {
            return Err(io::Error::from_raw_os_error(5));
        }
        let deleted_inodes = self.directory_entries.lock().sync(&path)?;
        self.evict_cached_files(&deleted_inodes);
        Ok(())
    }

    fn evict_cached_files(&self, inodes: &[u64]) {
        let mut caches = self.files_by_inode.lock();
        for inode in inodes {
            caches.remove(inode);
        }
    }

    pub fn create_dir(&self, parent: u64, name: &Path, mode: u32) -> io::Result<fs::Metadata> {
        let path = self.child_path(parent, name)?;
        let mut names = self.directory_entries.lock();
        fs::create_dir(names.backing_path(&path))?;
        fs::set_permissions(names.backing_path(&path), fs::Permissions::from_mode(mode))?;
        names.record_create(&path);
        names.register(&path).map(|(_, metadata)| metadata)
    }

    /// Removes a file or an empty directory.
    pub fn remove(&self, parent: u64, name: &Path, is_dir: bool) -> io::Result<()> {
        let path = self.child_path(parent, name)?;
        let mut names = self.directory_entries.lock();
        if is_dir { names.remove_dir(&path) } else { names.remove_file(&path) }
    }

    /// Renames an entry, replacing any existing file.
    pub fn rename(&self, from: (u64, &Path), to: (u64, &Path)) -> io::Result<()> {
        let (from, to) = (self.child_path(from.0, from.1)?, self.child_path(to.0, to.1)?);
        self.directory_entries.lock().rename(&from, &to)
    }

    /// Returns the unsynced bytes of files whose path contains `pattern`.
    pub fn unsynced_bytes(&self, pattern: &str) -> u64 {
        let cached_files: Vec<_> = self.files_by_inode.lock().values().cloned().collect();
        let file_names = self.directory_entries.lock();
        let matches_pattern = |cached_file: &&Arc<CachedFile>| {
            file_names.path(cached_file.inode).is_some_and(|path| path.to_string_lossy().contains(pattern))
        };
        cached_files
            .iter()
            .filter(matches_pattern)
            .map(|cached_file| cached_file.page_cache.lock().dirty_bytes())
            .sum()
    }

    /// Returns the number of file syncs so far.
    pub fn sync_count(&self) -> u64 {
        self.sync_count.load(Ordering::Relaxed)
    }

    /// Simulates a power loss. Unsynced changes to file names are reverted before file contents, so that a file whose
    /// name was never synced is simply dropped.
    pub fn lose_power<R: Rng>(&self, mut rng: Option<&mut R>) -> io::Result<()> {
        let deleted_inodes = self.directory_entries.lock().lose_power()?;
        self.evict_cached_files(&deleted_inodes);
        let mut caches = self.files_by_inode.lock();
        let mut files: Vec<_> = caches.values().cloned().collect();
        // Sort so that the same seed gives the same result.
        files.sort_by_key(|cached_file| cached_file.inode);
        for cached_file in files {
            let loss = match &mut rng {
                Some(rng) => UnsyncedBlockLoss::Partial(&mut **rng),
                None => UnsyncedBlockLoss::All,
            };
            cached_file.page_cache.lock().lose_power(&mut BackingFile(&cached_file.file), loss)?;
        }
        let open_files = self.files_by_handle.lock();
        caches.retain(|inode, _| open_files.values().any(|open| open.inode == *inode));
        Ok(())
    }
}
