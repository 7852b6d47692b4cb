//! A disk under the eyes of a test, which hears what is done to it: to count, to refuse, or to hold up.

use std::io;
use std::sync::Arc;

use super::{Disk, DiskFile};

/// What a test hears. Whatever it does not care about passes.
pub trait Watch: Send + Sync + 'static {
    /// A file is about to be opened or made.
    ///
    /// # Errors
    /// It is not; the caller gets this.
    fn opens(&self) -> io::Result<()> {
        Ok(())
    }

    /// A file was closed.
    fn closed(&self) {}

    /// So many bytes are about to be read past every cache.
    fn reads_uncached(&self, _bytes: usize) {}

    /// A file is about to be synced.
    fn syncs(&self) {}
}

/// See the module.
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
    /// Puts itself over a disk.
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
