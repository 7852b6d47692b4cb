//! An append-only file of records, which holds the parts of a ledger that are rarely read.
//!
//! A record's checksum is stored with the reference to it, not in the file. A record from any other file therefore
//! fails the check, just as a corrupt one does.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, io};

use xxhash_rust::xxh3::xxh3_64;

trait ArchiveFile: io::Read + io::Write + io::Seek + Send {}

impl<F: io::Read + io::Write + io::Seek + Send> ArchiveFile for F {}

struct ArchiveState {
    file: Mutex<Box<dyn ArchiveFile>>,
    is_damaged: AtomicBool,
}

/// The file to which a ledger moves old months and invoices. Clones share the file.
#[derive(Clone)]
pub struct LedgerArchive(Arc<ArchiveState>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordLocation {
    pub offset: u64,
    pub length: usize,
    pub checksum: u64,
}

impl LedgerArchive {
    /// Uses `file`, which may already contain records.
    pub fn new(file: impl io::Read + io::Write + io::Seek + Send + 'static) -> Self {
        Self(Arc::new(ArchiveState { file: Mutex::new(Box::new(file)), is_damaged: AtomicBool::new(false) }))
    }

    pub(crate) fn append(&self, record: &[u8]) -> io::Result<RecordLocation> {
        let mut file = self.0.file.lock().unwrap_or_else(PoisonError::into_inner);
        let offset = file.seek(io::SeekFrom::End(0))?;
        file.write_all(record)?;
        Ok(RecordLocation { offset, length: record.len(), checksum: xxh3_64(record) })
    }

    /// Returns `None` if the record is unreadable or does not match its checksum.
    pub(crate) fn read(&self, location: RecordLocation) -> Option<Vec<u8>> {
        let mut record = vec![0; location.length];
        let mut file = self.0.file.lock().unwrap_or_else(PoisonError::into_inner);
        file.seek(io::SeekFrom::Start(location.offset)).ok()?;
        file.read_exact(&mut record).ok()?;
        (xxh3_64(&record) == location.checksum).then_some(record)
    }

    pub(crate) fn mark_damaged(&self) {
        self.0.is_damaged.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.0.is_damaged.load(Ordering::SeqCst)
    }
}

impl fmt::Debug for LedgerArchive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Archive")
    }
}

impl PartialEq for LedgerArchive {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
