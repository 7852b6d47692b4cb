//! The folder of a disk, for as long as a process has it: whether what is not found there is gone from it, or the folder itself is elsewhere.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The folder is not where it was opened. That says nothing about what is in it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} was moved or deleted while this process was running: move it back, or stop the process and \
     restart it with the new location",
    .0.display()
)]
pub struct FolderMoved(pub PathBuf);

impl FolderMoved {
    /// Whether an error of a disk is for this reason.
    pub fn is_why(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Home {
    dir: PathBuf,
    handle: File,
}

impl Home {
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        let handle = File::open(&dir)?;
        Ok(Self { dir, handle })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Makes names durable.
    pub fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    /// The error of a call by a file's name, which says so where the folder is what is missing.
    pub fn explain(&self, error: io::Error) -> io::Error {
        if error.kind() == io::ErrorKind::NotFound && !self.is_in_place() {
            return io::Error::new(io::ErrorKind::NotFound, FolderMoved(self.dir.clone()));
        }
        error
    }

    fn is_in_place(&self) -> bool {
        let is = |found: fs::Metadata| (found.dev(), found.ino());
        match (fs::metadata(&self.dir), self.handle.metadata()) {
            (Ok(there), Ok(here)) => is(there) == is(here),
            _ => false,
        }
    }
}
