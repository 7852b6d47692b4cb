//! Provides read-only access to a volume directory, even while another process uses it.
//!
//! It never locks, creates, writes or syncs anything. Unsynced data is read as if it were durable.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::home::Home;
use super::real::{available, names, read_uncached};
use super::{Disk, DiskFile};

/// A [`Disk`] that rejects all modifications and takes no lock.
#[derive(Debug)]
pub struct ReadOnlyDisk {
    home: Arc<Home>,
}

impl ReadOnlyDisk {
    /// Opens an existing directory.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open(dir: impl AsRef<Path>) -> io::Result<Self> {
        Ok(Self { home: Arc::new(Home::open(dir.as_ref().to_path_buf())?) })
    }
}

fn refused<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.home.dir().join(name);
        let file = File::open(&path).map_err(|error| self.home.explain(error))?;
        Ok(Arc::new(ReadOnlyFile { home: Arc::clone(&self.home), path, file }))
    }

    fn create(&self, _: &str) -> io::Result<Arc<dyn DiskFile>> {
        refused()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        names(&self.home)
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        refused()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        refused()
    }

    fn sync_dir(&self) -> io::Result<()> {
        Ok(())
    }

    fn available(&self) -> io::Result<u64> {
        available(&self.home)
    }
}

struct ReadOnlyFile {
    home: Arc<Home>,
    path: PathBuf,
    file: File,
}

impl DiskFile for ReadOnlyFile {
    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, at)
    }

    fn read_at_uncached(&self, buf: &mut [u8], at: u64) -> io::Result<()> {
        read_uncached(&self.home, &self.path, &self.file, buf, at)
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        refused()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        refused()
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }
}
