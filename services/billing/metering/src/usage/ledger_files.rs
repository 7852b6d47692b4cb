//! The ledger's snapshot and archive in the node's data directory. All functions block.
//!
//! Both files are caches of `system/usage`, so a failure to read or write them is logged but fails no request.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use meridian_files::{FileReadAccess, replace_file_atomically};
use meridian_ledger::{Ledger, LedgerArchive};

#[derive(Clone)]
pub(super) struct LedgerFiles {
    snapshot_path: PathBuf,
    archive_path: PathBuf,
    /// Identifies the usage stream and this release. Another release may count the same frames differently, for
    /// example because it does not know a kind of frame.
    stream_and_release_id: String,
}

impl LedgerFiles {
    pub fn new(data_dir: &Path, stream: &str) -> Self {
        Self {
            snapshot_path: data_dir.join("ledger-snapshot"),
            archive_path: data_dir.join("ledger-archive"),
            stream_and_release_id: format!("release {} for {stream}", env!("CARGO_PKG_VERSION")),
        }
    }

    /// Returns the saved ledger, or an empty one if there is no usable snapshot.
    pub fn load_or_create(&self) -> Ledger {
        self.load().unwrap_or_else(|error| {
            if self.snapshot_path.exists() {
                tracing::info!(%error, "ignoring the ledger snapshot; reading the usage stream from the start");
            }
            self.delete_and_create_empty()
        })
    }

    fn load(&self) -> io::Result<Ledger> {
        let archive = LedgerArchive::new(OpenOptions::new().read(true).write(true).open(&self.archive_path)?);
        Ledger::from_snapshot(&fs::read(&self.snapshot_path)?, &self.stream_and_release_id, &archive)
            .map_err(io::Error::other)
    }

    /// Deletes the snapshot and archive files, and returns an empty ledger. A ledger that has the old archive open can
    /// still read it.
    pub fn delete_and_create_empty(&self) -> Ledger {
        for path in [&self.snapshot_path, &self.archive_path] {
            let _ = fs::remove_file(path);
        }
        let mut options = OpenOptions::new();
        empty_ledger(options.read(true).write(true).create_new(true).mode(0o600).open(&self.archive_path))
    }

    /// Saves a snapshot of `ledger`, and returns its size in bytes.
    pub fn save(&self, ledger: &Ledger) -> io::Result<usize> {
        let snapshot = ledger.snapshot(&self.stream_and_release_id)?;
        File::open(&self.archive_path)?.sync_data()?;
        replace_file_atomically(&self.snapshot_path, &snapshot, FileReadAccess::Owner).inspect_err(|_| {
            // The disk may be full, so do not keep the partial file.
            let _ = fs::remove_file(self.snapshot_path.with_extension("part"));
        })?;
        Ok(snapshot.len())
    }
}

/// Returns an empty ledger whose archive is deleted when the ledger is dropped.
pub(super) fn temporary_ledger(data_dir: &Path) -> Ledger {
    empty_ledger(tempfile::tempfile_in(data_dir))
}

fn empty_ledger(archive_file: io::Result<File>) -> Ledger {
    archive_file.map(|file| Ledger::with_archive(LedgerArchive::new(file))).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot create the ledger's archive in the data directory; old months stay in memory");
        Ledger::default()
    })
}

/// Counts the applied frames, and moves old data to a ledger's archive at intervals during a long read.
#[derive(Default)]
pub(super) struct ArchivingSchedule {
    applied_bytes: usize,
}

impl ArchivingSchedule {
    /// The bytes of usage frames to apply between attempts to archive old data. Each attempt visits all streams.
    const APPLIED_BYTES_BETWEEN_ARCHIVING: usize = 16 << 20;

    /// Records that `bytes` of frames are about to be applied. Returns whether to archive afterwards.
    pub fn add_bytes_and_check_due(&mut self, bytes: usize) -> bool {
        self.applied_bytes += bytes;
        let is_due = self.applied_bytes >= Self::APPLIED_BYTES_BETWEEN_ARCHIVING;
        if is_due {
            self.applied_bytes = 0;
        }
        is_due
    }
}

pub(super) fn archive_old_data(ledger: &mut Ledger) {
    if let Err(error) = ledger.archive_old_data() {
        tracing::warn!(%error, "cannot write the ledger's archive in the data directory; old months stay in memory");
    }
}
