//! Provides read-only access to a volume directory, even while another process uses it.
//!
//! It never locks, creates, writes or syncs anything. Unsynced data is read as if it were durable.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::data_dir::DataDir;
use super::real::{available_bytes, list_files, read_uncached};
use super::{Disk, DiskFile};

/// A [`Disk`] that rejects all modifications and takes no lock.
#[derive(Debug)]
pub struct ReadOnlyDisk {
    data_dir: Arc<DataDir>,
}

impl ReadOnlyDisk {
    /// Opens an existing directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened.
    pub fn open(dir: impl AsRef<Path>) -> io::Result<Self> {
        Ok(Self { data_dir: Arc::new(DataDir::open(dir.as_ref().to_path_buf())?) })
    }
}

fn read_only_error<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.data_dir.dir().join(name);
        let file = File::open(&path).map_err(|error| self.data_dir.annotate_error(error))?;
        Ok(Arc::new(ReadOnlyFile { data_dir: Arc::clone(&self.data_dir), path, file }))
    }

    fn create(&self, _: &str) -> io::Result<Arc<dyn DiskFile>> {
        read_only_error()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        list_files(&self.data_dir)
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        read_only_error()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        read_only_error()
    }

    fn sync_dir(&self) -> io::Result<()> {
        Ok(())
    }

    fn available_bytes(&self) -> io::Result<u64> {
        available_bytes(&self.data_dir)
    }
}

struct ReadOnlyFile {
    data_dir: Arc<DataDir>,
    path: PathBuf,
    file: File,
}

impl DiskFile for ReadOnlyFile {
    fn read_at(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, byte_offset)
    }

    fn read_at_uncached(&self, buf: &mut [u8], byte_offset: u64) -> io::Result<()> {
        read_uncached(&self.data_dir, &self.path, &self.file, buf, byte_offset)
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        read_only_error()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        read_only_error()
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }
}
