//! The files of a volume as readers see them, of which a bounded number is open.
//!
//! In: numbers of files, and how far each is synced. Out: bytes. A node has a file for each 64 MiB that it holds, so at some terabytes more
//! than a process may open. Must never take a lack of descriptors for damage.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::{Mutex, RwLock};

use super::file::file_name;
use crate::disk::{Disk, DiskFile};

/// This part of the descriptors that the process may have is for volume files that are read, within these bounds: to open one again takes
/// microseconds, and a connection that finds none left is refused.
const PART: u64 = 32;
const LEAST: u64 = 16;
const MOST: u64 = 128;

/// The files of a volume, by number.
pub(super) struct Files {
    known: RwLock<BTreeMap<u64, Arc<VolumeFile>>>,
    /// Those that were removed while this process runs.
    removed: RwLock<BTreeSet<u64>>,
    open: Arc<OpenFiles>,
}

impl Files {
    /// None yet.
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        let allowed = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
        let most = (allowed / PART).clamp(LEAST, MOST) as usize;
        Self {
            known: RwLock::default(),
            removed: RwLock::default(),
            open: Arc::new(OpenFiles { disk, most, held: Mutex::default() }),
        }
    }

    /// One more, of which so many bytes are synced.
    pub fn add(&self, number: u64, synced: u64) {
        let file = VolumeFile { number, end: AtomicU64::new(synced), open: Arc::clone(&self.open) };
        self.known.write().insert(number, Arc::new(file));
    }

    /// One that was released. Who reads from it still does so to the end. Whether nobody does: then its bytes may become others.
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

    /// All of them with how far they are synced, rising; the one that is written is the last.
    pub fn all(&self) -> Vec<(u64, u64)> {
        self.known.read().values().map(|file| (file.number(), file.synced())).collect()
    }

    /// One that was added.
    pub fn get(&self, number: u64) -> Option<Arc<VolumeFile>> {
        self.known.read().get(&number).cloned()
    }

    /// The one that is written.
    pub fn last(&self) -> Option<Arc<VolumeFile>> {
        self.known.read().last_key_value().map(|(_, file)| Arc::clone(file))
    }

    /// How many bytes are synced in all of them.
    pub fn synced_bytes(&self) -> u64 {
        self.known.read().values().map(|file| file.synced()).sum()
    }

    /// Those that are open to be read, added or not.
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
    /// Its number in the volume.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The end of what is synced.
    pub fn synced(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    /// What is before this is synced.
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
        // It may take a descriptor of its own.
        self.open.sparing(|| file.read_at_uncached(buf, at))
    }
}

/// The volume files that are open to be read: those that were used last.
pub(super) struct OpenFiles {
    disk: Arc<dyn Disk>,
    most: usize,
    /// The one that was used last is at the end.
    held: Mutex<VecDeque<(u64, Arc<dyn DiskFile>)>>,
}

impl OpenFiles {
    /// A file, opened if it is not open.
    pub fn get(&self, number: u64) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.used(number) {
            return Ok(file);
        }
        let file = self.sparing(|| self.disk.open(&file_name(number)))?;
        let mut held = self.held.lock();
        held.push_back((number, Arc::clone(&file)));
        let closed = if held.len() > self.most { held.pop_front() } else { None };
        // Whoever reads from it still closes it in the end.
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

    /// Does what takes a descriptor; where the process has none left, again once those here are closed.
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

/// Whether the process, or the machine, may open no more files for now: that says nothing about the disk.
pub(super) fn is_out_of_files(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| [Errno::EMFILE, Errno::ENFILE].contains(&Errno::from_raw(code)))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use crate::disk::{SimDisk, Watch, WatchedDisk};

    /// A process that may have so many files open.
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
            // What was used last is still open.
            let last: Vec<u64> = files.open.held.lock().iter().map(|(number, _)| *number).collect();
            assert_eq!(last.last(), Some(&0));
            assert!(most < 4 || allowed < 4 || last.contains(&7), "{last:?}");
        }
    }
}
