//! Wraps a disk with hooks, so that tests can count, fail or delay its operations.

use std::io;
use std::sync::Arc;

use super::{Disk, DiskFile};

/// Hooks for disk operations. Each does nothing by default.
pub trait DiskObserver: Send + Sync + 'static {
    /// Called before a file is opened or created.
    ///
    /// # Errors
    /// An error prevents the open, and is returned to the caller.
    fn before_open(&self) -> io::Result<()> {
        Ok(())
    }

    /// Called when a file is closed, or when opening it failed.
    fn on_close(&self) {}

    /// Called before a read that bypasses all caches, with its size in bytes.
    fn before_uncached_read(&self, _bytes: usize) {}

    /// Called before a file is synced.
    fn before_sync(&self) {}
}

/// A [`Disk`] that reports its operations to a [`DiskObserver`].
#[derive(Clone)]
pub struct ObservedDisk {
    disk: Arc<dyn Disk>,
    observer: Arc<dyn DiskObserver>,
}

struct ObservedFile {
    file: Arc<dyn DiskFile>,
    observer: Arc<dyn DiskObserver>,
}

impl ObservedDisk {
    pub fn new(disk: Arc<dyn Disk>, observer: Arc<dyn DiskObserver>) -> Self {
        Self { disk, observer }
    }

    fn open_observed(
        &self,
        open: impl FnOnce() -> io::Result<Arc<dyn DiskFile>>,
    ) -> io::Result<Arc<dyn DiskFile>> {
        self.observer.before_open()?;
        let file = open().inspect_err(|_| self.observer.on_close())?;
        Ok(Arc::new(ObservedFile { file, observer: self.observer.clone() }))
    }
}

impl Disk for ObservedDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open_observed(|| self.disk.open(name))
    }

    fn open_uncached(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open_observed(|| self.disk.open_uncached(name))
    }

    fn open_for_synced_writes(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open_observed(|| self.disk.open_for_synced_writes(name))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open_observed(|| self.disk.create(name))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn erase(&self, name: &str) -> io::Result<()> {
        self.disk.erase(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }

    fn available_bytes(&self) -> io::Result<u64> {
        self.disk.available_bytes()
    }
}

impl Drop for ObservedFile {
    fn drop(&mut self) {
        self.observer.on_close();
    }
}

impl DiskFile for ObservedFile {
    fn read_at(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
        self.file.read_at(buf, byte_offset)
    }

    fn read_at_uncached(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
        self.observer.before_uncached_read(buf.len());
        self.file.read_at_uncached(buf, byte_offset)
    }

    fn write_at(&self, bytes: &[u8], byte_offset: u64) -> io::Result<()> {
        self.file.write_at(bytes, byte_offset)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.observer.before_sync();
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}
