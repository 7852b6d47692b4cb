//! Abstracts a disk as a directory of files, with real and simulated implementations.
//!
//! Implementations return the operating system's errors unchanged, and never retry or buffer. The caller decides which
//! errors are recoverable.

mod bad_blocks;
mod data_dir;
mod io_mode;
mod observed;
mod read_only;
mod real;
mod sim;

use std::io;
use std::sync::Arc;

pub(crate) use bad_blocks::read_around_bad_blocks;
pub use data_dir::DirectoryMovedError;
pub use observed::{DiskObserver, ObservedDisk};
pub use read_only::ReadOnlyDisk;
pub use real::RealDisk;
pub use sim::{PowerLossMode, SimDisk};

use crate::aligned::AlignedBuf;

const ZEROING_CHUNK_BYTES: u64 = 1024 * 1024;

/// Returns whether an error means that the disk is full or a quota is exceeded. Such an error is not a disk failure,
/// and ends once space is freed.
pub fn is_disk_full_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// A directory of files. All calls block.
pub trait Disk: Send + Sync + 'static {
    /// Opens an existing file.
    ///
    /// # Errors
    /// `NotFound`, or another I/O error.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Like [`Disk::open`], but for writing whole [blocks](crate::aligned::BLOCK_BYTES) from aligned memory.
    ///
    /// On local file systems, writes bypass the page cache, which avoids a copy and new pages. Other readers of the
    /// file still see the written data.
    ///
    /// # Errors
    /// Same as [`Disk::open`].
    fn open_uncached(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open(name)
    }

    /// Like [`Disk::open_uncached`], but uses direct or buffered I/O, whichever is faster on this disk for a write
    /// followed by a sync.
    ///
    /// # Errors
    /// Same as [`Disk::open`].
    fn open_for_synced_writes(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open_uncached(name)
    }

    /// Creates an empty file, replacing any existing one. Its name is durable after [`Disk::sync_dir`].
    ///
    /// # Errors
    /// Any I/O error.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Returns the names of all files.
    ///
    /// # Errors
    /// Any I/O error.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Renames a file, replacing any file with the new name. Durable after [`Disk::sync_dir`].
    ///
    /// # Errors
    /// Any I/O error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Durable after [`Disk::sync_dir`].
    ///
    /// # Errors
    /// Any I/O error.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Removes a file that may contain events. A disk may overwrite it first, so its open handles can then read zeros, and
    /// a crash can leave it partly zeroed.
    ///
    /// # Errors
    /// Same as [`Disk::remove`].
    fn erase(&self, name: &str) -> io::Result<()> {
        self.remove(name)
    }

    /// Syncs the directory, which makes changes to file names durable.
    ///
    /// # Errors
    /// Any I/O error, after which it is unknown what is durable.
    fn sync_dir(&self) -> io::Result<()>;

    /// Returns the free space in bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn available_bytes(&self) -> io::Result<u64>;
}

/// An open file. Offsets are absolute, and calls may come from several threads.
pub trait DiskFile: Send + Sync {
    /// Fills `buf` with the bytes at `byte_offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file is too short, or another I/O error.
    fn read_at(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()>;

    /// Fills `buf` with the bytes at `byte_offset`, bypassing the page cache where possible. The result may include
    /// unsynced bytes, so sync first to read only durable data.
    ///
    /// # Errors
    /// Same as [`DiskFile::read_at`].
    fn read_at_uncached(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `byte_offset`. Durable after [`DiskFile::sync_data`].
    ///
    /// # Errors
    /// An error that matches [`is_disk_full_error`], or another I/O error. Any part of the data may have been written.
    fn write_at(&self, bytes: &[u8], byte_offset: u64) -> io::Result<()>;

    /// Extends an empty file to `len` zero bytes, and preallocates the space. Durable after [`DiskFile::sync_data`].
    ///
    /// # Errors
    /// `Unsupported` if the file system cannot preallocate, an error that matches [`is_disk_full_error`], or another I/O
    /// error.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Zeroes whole blocks and keeps them allocated. Durable after [`DiskFile::sync_data`].
    ///
    /// # Errors
    /// Same as [`DiskFile::write_at`].
    fn zero_range(&self, byte_offset: u64, len: u64) -> io::Result<()> {
        write_zeros(byte_offset, len, |zero_buffer, byte_offset| self.write_at(zero_buffer, byte_offset))
    }

    /// Like [`DiskFile::write_at`], for a small write between large ones. It uses their I/O mode, because writes in
    /// different modes cannot overlap, and does not influence the choice of mode.
    ///
    /// # Errors
    /// Any I/O error.
    fn write_untimed_at(&self, bytes: &[u8], byte_offset: u64) -> io::Result<()> {
        self.write_at(bytes, byte_offset)
    }

    /// Makes the written data durable (fdatasync).
    ///
    /// # Errors
    /// Any I/O error. After an error, earlier writes may be lost even if a retry succeeds.
    fn sync_data(&self) -> io::Result<()>;

    /// Returns the file's length in bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the file is empty.
    ///
    /// # Errors
    /// Any I/O error.
    fn is_empty(&self) -> io::Result<bool> {
        self.len().map(|len| len == 0)
    }
}

fn write_zeros(byte_offset: u64, len: u64, write: impl Fn(&[u8], u64) -> io::Result<()>) -> io::Result<()> {
    let zero_buffer = AlignedBuf::zeroed(len.min(ZEROING_CHUNK_BYTES) as usize);
    let mut bytes_written = 0;
    while bytes_written < len {
        let chunk_len = (len - bytes_written).min(ZEROING_CHUNK_BYTES);
        write(&zero_buffer.bytes()[..chunk_len as usize], byte_offset + bytes_written)?;
        bytes_written += chunk_len;
    }
    Ok(())
}
