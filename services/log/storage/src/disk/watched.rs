//! Wraps a disk with hooks, so that tests can count, fail or delay its operations.

use std::io;
use std::sync::Arc;

use super::{Disk, DiskFile};

/// Hooks for disk operations. Each does nothing by default.
pub trait Watch: Send + Sync + 'static {
    /// Called before a file is opened or created.
    ///
    /// # Errors
    /// An error prevents the open, and is returned to the caller.
    fn opens(&self) -> io::Result<()> {
        Ok(())
    }

    /// Called when a file is closed, or when opening it failed.
    fn closed(&self) {}

    /// Called before a read that bypasses all caches, with its size in bytes.
    fn reads_uncached(&self, _bytes: usize) {}

    /// Called before a file is synced.
    fn syncs(&self) {}
}

/// A [`Disk`] that reports its operations to a [`DiskObserver`].
#[derive(Clone)]
pub struct WatchedDisk {
    disk: Arc<dyn Disk>,
    watch: Arc<dyn Watch>,
}

struct WatchedFile {
    file: Arc<dyn DiskFile>,
    watch: Arc<dyn Watch>,
}

impl WatchedDisk {
    pub fn new(disk: Arc<dyn Disk>, watch: Arc<dyn Watch>) -> Self {
        Self { disk, watch }
    }

    fn watched(&self, open: impl FnOnce() -> io::Result<Arc<dyn DiskFile>>) -> io::Result<Arc<dyn DiskFile>> {
        self.watch.opens()?;
        let file = open().inspect_err(|_| self.watch.closed())?;
        Ok(Arc::new(WatchedFile { file, watch: self.watch.clone() }))
    }
}

impl Disk for WatchedDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.watched(|| self.disk.open(name))
    }

    fn open_uncached(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.watched(|| self.disk.open_uncached(name))
    }

    fn open_for_rounds(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.watched(|| self.disk.open_for_rounds(name))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.watched(|| self.disk.create(name))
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

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }

    fn available(&self) -> io::Result<u64> {
        self.disk.available()
    }
}

impl Drop for WatchedFile {
    fn drop(&mut self) {
        self.watch.closed();
    }
}

impl DiskFile for WatchedFile {
    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<()> {
        self.file.read_at(buf, at)
    }

    fn read_at_uncached(&self, buf: &mut [u8], at: u64) -> io::Result<()> {
        self.watch.reads_uncached(buf.len());
        self.file.read_at_uncached(buf, at)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.file.write_at(bytes, at)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.watch.syncs();
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}
