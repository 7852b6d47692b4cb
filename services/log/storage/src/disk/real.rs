//! Implements [`Disk`] on the local file system.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, OFlag, PosixFadviseAdvice, fallocate, posix_fadvise};
use nix::sys::statfs::{self, FsType, fstatfs};
use nix::sys::statvfs::statvfs;
use parking_lot::{Mutex, RwLock};

use super::data_dir::DataDir;
use super::io_mode::{IoMode, IoModeChange, IoModeSelector};
use super::{Disk, DiskFile, write_zeros};
use crate::aligned::{AlignedBuf, BLOCK_BYTES, round_up_to_block};

const LOCK_FILE: &str = "volume.lock";

/// A directory on the local file system, locked against other processes until this value is dropped.
#[derive(Debug)]
pub struct RealDisk {
    data_dir: Arc<DataDir>,
    // Kept open only for its lock, which the OS releases when the process exits, even on `kill -9`.
    lock_file: File,
    io_mode_state: Arc<SharedIoModeState>,
    overwrites_deleted: bool,
}

/// State shared by all descriptors that choose between direct and buffered I/O.
#[derive(Debug, Default)]
struct SharedIoModeState {
    selector: Mutex<IoModeSelector>,
    /// Direct writes take this lock in shared mode, and buffered writes take it exclusively. One folio (a group of
    /// pages in the page cache) can span two adjacent rounds. If a buffered write dirties the folio during a direct
    /// write to it, Linux fails the next fsync.
    write_lock: RwLock<()>,
}

impl RealDisk {
    /// Opens and locks a directory, creating it if necessary.
    ///
    /// # Errors
    /// `WouldBlock` if another process holds the lock, or another I/O error.
    pub fn open(dir: impl AsRef<Path>) -> io::Result<Self> {
        let dir = dir.as_ref().to_path_buf();
        fs::create_dir_all(&dir)?;
        let lock_file =
            OpenOptions::new().create(true).truncate(false).write(true).open(dir.join(LOCK_FILE))?;
        lock_file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::new(
                io::ErrorKind::WouldBlock,
                format!(
                    "{} is in use by another process: stop that process, or use another directory",
                    dir.display()
                ),
            ),
            TryLockError::Error(error) => error,
        })?;
        // Sync the parent, so that the directory's own entry is durable too.
        if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            File::open(parent)?.sync_all()?;
        }
        let data_dir = Arc::new(DataDir::open(dir)?);
        Ok(Self { data_dir, lock_file, io_mode_state: Arc::default(), overwrites_deleted: false })
    }

    /// Makes [`Disk::erase`] and [`DiskFile::zero_range`] write zeros. Otherwise they change only the file system's
    /// metadata, and the old bytes stay on the device.
    #[must_use]
    pub fn overwriting_deleted(mut self, overwrites_deleted: bool) -> Self {
        self.overwrites_deleted = overwrites_deleted;
        self
    }

    fn overwrite(&self, name: &str) -> io::Result<()> {
        let file = self.open_uncached(name)?;
        file.zero_range(0, file.len()?)?;
        file.sync_data()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.data_dir.dir().join(name)
    }

    fn open_file(&self, options: &OpenOptions, name: &str) -> io::Result<RealFile> {
        let path = self.path(name);
        let file = options.open(&path).map_err(|error| self.data_dir.annotate_error(error))?;
        Ok(RealFile {
            data_dir: Arc::clone(&self.data_dir),
            path,
            file,
            direct_writer: None,
            write_timer: None,
            overwrites_deleted: self.overwrites_deleted,
        })
    }

    fn open_direct(
        &self,
        name: &str,
        io_modes: Option<Arc<SharedIoModeState>>,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let buffered = self.open_file(OpenOptions::new().read(true).write(true), name)?;
        let direct_writer = if is_direct_io_safe(fstatfs(&buffered.file)?.filesystem_type()) {
            match OpenOptions::new().write(true).custom_flags(OFlag::O_DIRECT.bits()).open(&buffered.path) {
                Ok(file) => Some(DirectWriter { file, is_direct_io_unsupported: AtomicBool::new(false) }),
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => None,
                Err(error) => return Err(error),
            }
        } else {
            None
        };
        let write_timer =
            io_modes.map(|state| WriteTimer { io_mode_state: state, unsynced_write: Mutex::default() });
        Ok(Arc::new(RealFile { direct_writer, write_timer, ..buffered }))
    }

    pub fn dir(&self) -> &Path {
        self.data_dir.dir()
    }
}

impl Drop for RealDisk {
    fn drop(&mut self) {
        // Unlock explicitly. Closing the file is not enough, because a forked child shares the lock until the child
        // calls `exec`.
        let _ = self.lock_file.unlock();
    }
}

impl Disk for RealDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(self.open_file(OpenOptions::new().read(true).write(true), name)?))
    }

    fn open_uncached(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open_direct(name, None)
    }

    fn open_for_synced_writes(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open_direct(name, Some(Arc::clone(&self.io_mode_state)))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(
            self.open_file(OpenOptions::new().read(true).write(true).create(true).truncate(true), name)?,
        ))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        list_files(&self.data_dir)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to)).map_err(|error| self.data_dir.annotate_error(error))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name)).map_err(|error| self.data_dir.annotate_error(error))
    }

    fn erase(&self, name: &str) -> io::Result<()> {
        // Remove the file in any case, or a full or damaged disk could never free its space.
        if self.overwrites_deleted
            && let Err(error) = self.overwrite(name)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::error!(file = name, %error, "cannot overwrite a file before deleting it, so its events may stay in free disk blocks; wipe the disk when you retire it");
        }
        self.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.data_dir.sync()
    }

    fn available_bytes(&self) -> io::Result<u64> {
        available_bytes(&self.data_dir)
    }
}

/// Returns the sorted names of the directory's files, without the lock file.
pub(super) fn list_files(data_dir: &DataDir) -> io::Result<Vec<String>> {
    let mut file_names = Vec::new();
    for entry in fs::read_dir(data_dir.dir()).map_err(|error| data_dir.annotate_error(error))? {
        // A name that is not UTF-8 cannot be one of our files.
        if let Ok(name) = entry?.file_name().into_string()
            && name != LOCK_FILE
        {
            file_names.push(name);
        }
    }
    file_names.sort();
    Ok(file_names)
}

/// Returns the free space on the directory's file system.
pub(super) fn available_bytes(data_dir: &DataDir) -> io::Result<u64> {
    let fs_stats = statvfs(data_dir.dir()).map_err(|error| data_dir.annotate_error(error.into()))?;
    Ok(fs_stats.blocks_available().saturating_mul(fs_stats.fragment_size()))
}

struct RealFile {
    data_dir: Arc<DataDir>,
    path: PathBuf,
    file: File,
    direct_writer: Option<DirectWriter>,
    /// Times each write and fsync. `None` unless the file was opened with `open_for_synced_writes`.
    write_timer: Option<WriteTimer>,
    overwrites_deleted: bool,
}

/// Times each round (one write and fsync), and feeds the result to the I/O mode selector.
struct WriteTimer {
    io_mode_state: Arc<SharedIoModeState>,
    /// The mode, size and start time of the write that is not yet synced.
    unsynced_write: Mutex<Option<(IoMode, usize, Instant)>>,
}

impl WriteTimer {
    fn record_sync(&self) {
        let Some((mode, bytes, started)) = self.unsynced_write.lock().take() else { return };
        let mode_change = self.io_mode_state.selector.lock().record_write(mode, bytes, started.elapsed());
        if let Some(IoModeChange {
            is_for_large_writes,
            mode,
            mb_per_sec,
            other_mode_mb_per_sec: other_mb_per_sec,
        }) = mode_change
        {
            let (rounds, way) = (if is_for_large_writes { "large" } else { "small" }, mode.name());
            let (mb_per_sec, other_mb_per_sec) = (mb_per_sec.round(), other_mb_per_sec.round());
            tracing::debug!(
                rounds,
                way,
                mb_per_sec,
                other_mb_per_sec,
                "switched to the faster I/O mode for this disk (rates in MB/s)"
            );
        }
    }
}

/// A file handle for writes that bypass the page cache.
struct DirectWriter {
    file: File,
    /// Set once the OS has rejected a direct write because the device's blocks are larger than `BLOCK_BYTES`.
    is_direct_io_unsupported: AtomicBool,
}

impl DirectWriter {
    fn can_write(&self, bytes: &[u8], byte_offset: u64) -> bool {
        is_aligned_for_direct_io(bytes, byte_offset) && !self.is_direct_io_unsupported.load(Ordering::Relaxed)
    }

    /// Writes with direct I/O. Returns `None` if that is not possible, and the caller must then write all the bytes
    /// with buffered I/O.
    fn write(&self, bytes: &[u8], byte_offset: u64) -> Option<io::Result<()>> {
        if !self.can_write(bytes, byte_offset) {
            return None;
        }
        match self.file.write_all_at(bytes, byte_offset) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.is_direct_io_unsupported.store(true, Ordering::Relaxed);
                tracing::warn!(%error, "this file system does not support direct I/O with {BLOCK_BYTES}-byte blocks; using less \
                 efficient buffered I/O");
                None
            }
            other => Some(other),
        }
    }
}

/// Fills `buf` from a file, bypassing the page cache where possible.
pub(super) fn read_uncached(
    data_dir: &DataDir,
    path: &Path,
    file: &File,
    buf: &mut [u8],
    byte_offset: u64,
) -> io::Result<()> {
    match read_direct(data_dir, path, buf, byte_offset) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            // The file system does not support O_DIRECT, as with tmpfs and some network file systems. Evict the
            // range's clean pages from the page cache instead, and then read normally.
            let (from, len) = (byte_offset as i64, buf.len() as i64);
            posix_fadvise(file, from, len, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
            file.read_exact_at(buf, byte_offset)
        }
        other => other,
    }
}

/// Reads whole aligned blocks with O_DIRECT. Fails with `InvalidInput` if the file system does not support it.
fn read_direct(data_dir: &DataDir, path: &Path, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
    // Open the O_DIRECT descriptor on demand. That saves descriptors, and costs little compared with a disk read.
    let direct_file = OpenOptions::new().read(true).custom_flags(OFlag::O_DIRECT.bits()).open(path);
    let direct_file = direct_file.map_err(|error| data_dir.annotate_error(error))?;
    if is_aligned_for_direct_io(buf, byte_offset) {
        return read_blocks(&direct_file, buf, byte_offset);
    }
    let block_start = byte_offset / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
    let skip_bytes = (byte_offset - block_start) as usize;
    let mut blocks = AlignedBuf::zeroed(round_up_to_block((skip_bytes + buf.len()) as u64) as usize);
    read_blocks(&direct_file, blocks.bytes_mut(), block_start)?;
    buf.copy_from_slice(&blocks.bytes()[skip_bytes..skip_bytes + buf.len()]);
    Ok(())
}

/// Returns whether direct I/O is safe on this type of file system. Local file systems are safe. On others, a direct
/// write may complete after its process has died, and overwrite the next process's data.
fn is_direct_io_safe(fs_type: FsType) -> bool {
    const ZFS_SUPER_MAGIC: FsType = FsType(0x2fc1_2fc1);
    [
        // This magic number also identifies ext2 and ext3.
        statfs::EXT4_SUPER_MAGIC,
        statfs::XFS_SUPER_MAGIC,
        statfs::BTRFS_SUPER_MAGIC,
        statfs::F2FS_SUPER_MAGIC,
        ZFS_SUPER_MAGIC,
        statfs::OVERLAYFS_SUPER_MAGIC,
        statfs::TMPFS_MAGIC,
        // FUSE is safe because the kernel waits for the daemon to finish a write, even if the writing process dies.
        statfs::FUSE_SUPER_MAGIC,
    ]
    .contains(&fs_type)
}

/// Returns whether the buffer address, length and offset are aligned for direct I/O.
fn is_aligned_for_direct_io(bytes: &[u8], byte_offset: u64) -> bool {
    let is_block_multiple = |value: u64| value.is_multiple_of(BLOCK_BYTES as u64);
    is_block_multiple(byte_offset)
        && is_block_multiple(bytes.len() as u64)
        && bytes.as_ptr().align_offset(BLOCK_BYTES) == 0
}

/// Like `read_exact_at`, but a short read must end at a block boundary, so that the next read is aligned.
fn read_blocks(file: &File, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
    let mut bytes_read = 0;
    while bytes_read < buf.len() {
        match file.read_at(&mut buf[bytes_read..], byte_offset + bytes_read as u64) {
            Ok(n) if n == 0 || n % BLOCK_BYTES != 0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(n) => bytes_read += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl RealFile {
    fn preallocate(&self, flags: FallocateFlags, byte_offset: u64, len: u64) -> io::Result<()> {
        let to_i64 = |bytes: u64| i64::try_from(bytes).map_err(|_| io::ErrorKind::StorageFull);
        let (byte_offset, len) = (to_i64(byte_offset)?, to_i64(len)?);
        loop {
            return match fallocate(&self.file, flags, byte_offset, len) {
                Ok(()) => Ok(()),
                Err(Errno::EINTR) => continue,
                Err(Errno::EOPNOTSUPP | Errno::ENOSYS | Errno::EINVAL) => {
                    Err(io::ErrorKind::Unsupported.into())
                }
                Err(error) => Err(error.into()),
            };
        }
    }
}

impl DiskFile for RealFile {
    fn read_at(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, byte_offset)
    }

    fn read_at_uncached(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
        read_uncached(&self.data_dir, &self.path, &self.file, buf, byte_offset)
    }

    fn write_at(&self, bytes: &[u8], byte_offset: u64) -> io::Result<()> {
        let usable_direct_writer =
            self.direct_writer.as_ref().filter(|writer| writer.can_write(bytes, byte_offset));
        let mut io_mode = IoMode::Direct;
        let _write_guards =
            self.write_timer.as_ref().filter(|_| usable_direct_writer.is_some()).map(|timer| {
                io_mode = timer.io_mode_state.selector.lock().choose_mode(bytes.len());
                let write_lock = &timer.io_mode_state.write_lock;
                let guards = match io_mode {
                    IoMode::Direct => (Some(write_lock.read()), None),
                    IoMode::Buffered => (None, Some(write_lock.write())),
                };
                *timer.unsynced_write.lock() = Some((io_mode, bytes.len(), Instant::now()));
                guards
            });
        let usable_direct_writer = usable_direct_writer
            .filter(|_| io_mode == IoMode::Direct)
            .and_then(|writer| writer.write(bytes, byte_offset));
        usable_direct_writer.unwrap_or_else(|| self.file.write_all_at(bytes, byte_offset))
    }

    fn write_untimed_at(&self, bytes: &[u8], byte_offset: u64) -> io::Result<()> {
        let (Some(writer), Some(timer)) = (&self.direct_writer, &self.write_timer) else {
            return self.write_at(bytes, byte_offset);
        };
        let io_mode = timer.io_mode_state.selector.lock().preferred_mode_for_large_writes();
        if io_mode == IoMode::Direct {
            let _guard = timer.io_mode_state.write_lock.read();
            if let Some(result) = writer.write(bytes, byte_offset) {
                return result;
            }
        }
        let _guard = timer.io_mode_state.write_lock.write();
        self.file.write_all_at(bytes, byte_offset)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.preallocate(FallocateFlags::empty(), 0, len)
    }

    fn zero_range(&self, byte_offset: u64, len: u64) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        let flags = FallocateFlags::FALLOC_FL_ZERO_RANGE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        if !self.overwrites_deleted {
            match self.preallocate(flags, byte_offset, len) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
                result => return result,
            }
        }
        write_zeros(byte_offset, len, |zeros, byte_offset| self.write_at(zeros, byte_offset))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()?;
        if let Some(timer) = &self.write_timer {
            timer.record_sync();
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }
}
