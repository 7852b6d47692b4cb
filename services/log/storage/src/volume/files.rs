//! Tracks a volume's files for readers and keeps a bounded number of them open.
//!
//! A node has one file per 64 MiB, so a few terabytes exceed the file descriptor limit. Running out of descriptors is
//! never treated as damage.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::{Mutex, RwLock};

use super::file::file_name;
use crate::disk::{Disk, DiskFile};

/// The cache uses 1/32 of the descriptor limit, within the bounds below. Reopening a file takes microseconds, whereas a
/// connection without a descriptor is rejected.
const PART: u64 = 32;
const LEAST: u64 = 16;
const MOST: u64 = 128;

/// The files of a volume, by number.
pub(super) struct Files {
    known: RwLock<BTreeMap<u64, Arc<VolumeFile>>>,
    /// Files removed since this process started.
    removed: RwLock<BTreeSet<u64>>,
    open: Arc<OpenFiles>,
}

impl Files {
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        let allowed = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
        let most = (allowed / PART).clamp(LEAST, MOST) as usize;
        Self {
            known: RwLock::default(),
            removed: RwLock::default(),
            open: Arc::new(OpenFiles { disk, most, held: Mutex::default() }),
        }
    }

    /// Registers a file whose first `synced` bytes are durable.
    pub fn add(&self, number: u64, synced: u64) {
        let file = VolumeFile { number, end: AtomicU64::new(synced), open: Arc::clone(&self.open) };
        self.known.write().insert(number, Arc::new(file));
    }

    /// Unregisters a released file; reads in progress complete. Returns whether it has no readers, and so can be
    /// reused.
    pub fn remove(&self, number: u64) -> bool {
        self.removed.write().insert(number);
        let file = self.known.write().remove(&number);
        let is_unread = file.is_some_and(|file| Arc::into_inner(file).is_some());
        self.open.held.lock().retain(|(of, _)| *of != number);
        is_unread
    }

    /// Whether a file was there, and was removed.
    pub fn was_removed(&self, number: u64) -> bool {
        self.removed.read().contains(&number)
    }

    /// Returns each file's number and synced length in ascending order. The last is the current file.
    pub fn all(&self) -> Vec<(u64, u64)> {
        self.known.read().values().map(|file| (file.number(), file.synced())).collect()
    }

    pub fn get(&self, number: u64) -> Option<Arc<VolumeFile>> {
        self.known.read().get(&number).cloned()
    }

    /// Returns the file that is being written.
    pub fn last(&self) -> Option<Arc<VolumeFile>> {
        self.known.read().last_key_value().map(|(_, file)| Arc::clone(file))
    }

    /// Returns the total synced length of all files.
    pub fn synced_bytes(&self) -> u64 {
        self.known.read().values().map(|file| file.synced()).sum()
    }

    /// Returns the cache of read handles, which also serves unregistered files.
    pub fn open(&self) -> &OpenFiles {
        &self.open
    }
}

/// A volume file as readers see it.
pub(super) struct VolumeFile {
    number: u64,
    /// The end of what is synced; moved by the writer after each sync.
    end: AtomicU64,
    open: Arc<OpenFiles>,
}

impl VolumeFile {
    pub fn number(&self) -> u64 {
        self.number
    }

    pub fn synced(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    pub fn set_synced(&self, end: u64) {
        self.end.store(end, Ordering::Release);
    }

    /// As [`DiskFile::read_at`].
    pub fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<()> {
        self.open.get(self.number)?.read_at(buf, at)
    }

    /// As [`DiskFile::read_at_uncached`].
    pub fn read_at_uncached(&self, buf: &mut [u8], at: u64) -> io::Result<()> {
        let file = self.open.get(self.number)?;
        // An uncached read may open an extra descriptor.
        self.open.sparing(|| file.read_at_uncached(buf, at))
    }
}

/// An LRU cache of read handles to volume files.
pub(super) struct OpenFiles {
    disk: Arc<dyn Disk>,
    most: usize,
    /// Open files, most recently used last.
    held: Mutex<VecDeque<(u64, Arc<dyn DiskFile>)>>,
}

impl OpenFiles {
    /// Returns a handle to the file, opening it if necessary.
    pub fn get(&self, number: u64) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.used(number) {
            return Ok(file);
        }
        let file = self.sparing(|| self.disk.open(&file_name(number)))?;
        let mut held = self.held.lock();
        held.push_back((number, Arc::clone(&file)));
        let closed = if held.len() > self.most { held.pop_front() } else { None };
        // An evicted file stays open until its last reader drops it.
        drop(held);
        drop(closed);
        Ok(file)
    }

    fn used(&self, number: u64) -> Option<Arc<dyn DiskFile>> {
        let mut held = self.held.lock();
        let at = held.iter().rposition(|(of, _)| *of == number)?;
        let found = held.remove(at)?;
        let file = Arc::clone(&found.1);
        held.push_back(found);
        Some(file)
    }

    /// Runs `open`. If the process is out of descriptors, closes the cached files and retries once.
    pub fn sparing<T>(&self, mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        match open() {
            Err(error) if is_out_of_files(&error) => {
                let closed = std::mem::take(&mut *self.held.lock());
                tracing::warn!(closed = closed.len(), %error, "too many open files; closed cached files to continue. Raise the open file limit");
                drop(closed);
                open()
            }
            other => other,
        }
    }
}

/// Returns whether the process or system is out of file descriptors, which is not a disk fault.
pub(super) fn is_out_of_files(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| [Errno::EMFILE, Errno::ENFILE].contains(&Errno::from_raw(code)))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use crate::disk::{SimDisk, Watch, WatchedDisk};

    /// Simulates a limit on open files.
    struct Few {
        open: AtomicUsize,
        allowed: usize,
    }

    impl Watch for Few {
        fn opens(&self) -> io::Result<()> {
            if self.open.load(Ordering::Relaxed) >= self.allowed {
                return Err(Errno::EMFILE.into());
            }
            self.open.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }

        fn closed(&self) {
            self.open.fetch_sub(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn more_files_are_read_than_may_be_open() {
        for (most, allowed) in [(4, 1000), (50, 4), (4, 1)] {
            let disk = SimDisk::new(1);
            for number in 0..40u64 {
                disk.create(&file_name(number)).unwrap().write_at(&number.to_le_bytes(), 0).unwrap();
            }
            let few = Arc::new(Few { open: AtomicUsize::new(0), allowed });
            let disk = Arc::new(WatchedDisk::new(Arc::new(disk), few.clone()));
            let files = Files::new(disk.clone());
            let files = Files { open: Arc::new(OpenFiles { disk, most, held: Mutex::default() }), ..files };
            for number in 0..40 {
                files.add(number, 8);
            }
            assert_eq!(few.open.load(Ordering::Relaxed), 0, "nothing is opened before it is read");
            for number in (0..40).chain([39, 38, 39, 0, 7, 0]) {
                let mut read = [0; 8];
                files.get(number).unwrap().read_at(&mut read, 0).unwrap();
                assert_eq!(u64::from_le_bytes(read), number);
                assert!(few.open.load(Ordering::Relaxed) <= most.min(allowed));
            }
            // The most recently used files are still open.
            let last: Vec<u64> = files.open.held.lock().iter().map(|(number, _)| *number).collect();
            assert_eq!(last.last(), Some(&0));
            assert!(most < 4 || allowed < 4 || last.contains(&7), "{last:?}");
        }
    }
}
