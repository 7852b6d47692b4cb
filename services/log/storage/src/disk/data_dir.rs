//! Detects that the data directory was moved or deleted while in use, so that the error is not mistaken for a missing
//! file. It does this by keeping the directory open.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The directory is no longer at the path where it was opened. Its contents may still be intact.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} was moved or deleted while this process was running: move it back, or stop the process and \
     restart it with the new location",
    .0.display()
)]
pub struct DirectoryMovedError(pub PathBuf);

impl DirectoryMovedError {
    /// Returns whether an I/O error was caused by a moved directory.
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}

/// The path and open handle of a disk's directory.
#[derive(Debug)]
pub(super) struct DataDir {
    dir: PathBuf,
    handle: File,
}

impl DataDir {
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        let handle = File::open(&dir)?;
        Ok(Self { dir, handle })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Syncs the directory, which makes changes to file names durable.
    pub fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    /// Wraps a `NotFound` error in [`DirectoryMovedError`] if the directory itself is missing.
    pub fn annotate_error(&self, error: io::Error) -> io::Error {
        if error.kind() == io::ErrorKind::NotFound && !self.is_at_original_path() {
            return io::Error::new(io::ErrorKind::NotFound, DirectoryMovedError(self.dir.clone()));
        }
        error
    }

    fn is_at_original_path(&self) -> bool {
        let file_id_of = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        match (fs::metadata(&self.dir), self.handle.metadata()) {
            (Ok(path_metadata), Ok(handle_metadata)) => {
                file_id_of(path_metadata) == file_id_of(handle_metadata)
            }
            _ => false,
        }
    }
}
