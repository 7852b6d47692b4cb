//! An exclusive lock on a directory.
//!
//! The operating system releases the lock when its holder exits, even on SIGKILL. The lock file contains the holder's
//! process id, which is used only in error messages.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};

/// An error from locking a directory.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process holds the lock.
    #[error("{} is in use by {holder}: stop that process first, or use another directory", dir.display())]
    InUse {
        dir: PathBuf,
        /// A description of the process that holds the lock, with its id if known.
        holder: String,
    },
    #[error("cannot lock {}: {source}", dir.display())]
    Io { dir: PathBuf, source: io::Error },
}

/// Locks a directory until dropped.
#[derive(Debug)]
pub struct DirLock {
    // Kept open only to hold the lock.
    file: File,
}

impl DirLock {
    /// Locks the existing directory `dir`, using the lock file `name`.
    ///
    /// # Errors
    /// The lock is already held, possibly by this process, or an I/O operation fails.
    pub fn acquire(dir: &Path, name: &str) -> Result<Self, LockError> {
        let to_io_error = |source| LockError::Io { dir: dir.to_owned(), source };
        let path = dir.join(name);
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(path)
            .map_err(to_io_error)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(LockError::InUse { dir: dir.to_owned(), holder: describe_lock_holder(file) });
            }
            Err(TryLockError::Error(error)) => return Err(to_io_error(error)),
        }
        file.set_len(0).map_err(to_io_error)?;
        file.rewind().map_err(to_io_error)?;
        // The id is optional. A node on a full disk must get the lock before it may release its reserved space.
        let _ = file.write_all(std::process::id().to_string().as_bytes());
        Ok(Self { file })
    }

    /// Describes the lock's holder, if there is one. Creates and writes nothing.
    ///
    /// # Errors
    /// An I/O operation fails.
    pub fn describe_lock_holder(dir: &Path, name: &str) -> Result<Option<String>, LockError> {
        let to_io_error = |source| LockError::Io { dir: dir.to_owned(), source };
        let file = match File::open(dir.join(name)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(to_io_error(error)),
        };
        match file.try_lock_shared() {
            // Unlock immediately, because a concurrent `acquire` fails while this shared lock is held.
            Ok(()) => file.unlock().map(|()| None).map_err(to_io_error),
            Err(TryLockError::WouldBlock) => Ok(Some(describe_lock_holder(file))),
            Err(TryLockError::Error(error)) => Err(to_io_error(error)),
        }
    }
}

/// Describes the process that holds the lock, using the process ID in the lock file.
fn describe_lock_holder(file: File) -> String {
    let mut pid_text = String::new();
    let has_pid = file.take(32).read_to_string(&mut pid_text).is_ok() && !pid_text.trim().is_empty();
    if has_pid { format!("process {}", pid_text.trim()) } else { "another process".to_owned() }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Unlock explicitly, because a forked child keeps the file open, and so locked, until it calls `exec`.
        let _ = self.file.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive_and_reports_holder() {
        let dir = tempfile::tempdir().unwrap();
        let first_lock = DirLock::acquire(dir.path(), "x.lock").unwrap();
        let error = DirLock::acquire(dir.path(), "x.lock").unwrap_err().to_string();
        assert!(error.contains(&format!("in use by process {}", std::process::id())), "{error}");
        let query_lock_holder = || DirLock::describe_lock_holder(dir.path(), "x.lock").unwrap();
        assert_eq!(query_lock_holder(), Some(format!("process {}", std::process::id())));
        drop(first_lock);
        assert_eq!(query_lock_holder(), None);
        DirLock::acquire(dir.path(), "x.lock").unwrap();
    }
}
