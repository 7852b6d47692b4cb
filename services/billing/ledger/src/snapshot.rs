//! Saves and restores a ledger, so that a reader of the usage stream need not start from the first frame.
//!
//! ```text
//! "MERLEDGR" | format: u32 | XXH3 of the body: u64 | body: source, archive marker, ledger        (little endian)
//! ```
//!
//! The archive marker refers to the archive's newest record. Reading that record proves that the archive belongs to
//! this snapshot and is not truncated. Other records are checked when they are read.

use std::io;

use meridian_wire::v1;
use xxhash_rust::xxh3::xxh3_64;

use crate::archive::LedgerArchive;
use crate::archived::Archived;
use crate::codec::{LedgerDecoder, Persist};
use crate::ledger::Ledger;

const MAGIC: &[u8] = b"MERLEDGR";
/// The version of the snapshot and its archive. Increment it when the encoding or the effect of a frame changes.
pub const SNAPSHOT_FORMAT_VERSION: u32 = 3;

/// The reason that a snapshot cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error("the snapshot is corrupt")]
    Corrupt,
    #[error("the snapshot has format {0}, but this release reads formats 2 to {SNAPSHOT_FORMAT_VERSION}")]
    UnsupportedFormat(u32),
    #[error("the snapshot was written by {0}")]
    DifferentStreamOrRelease(String),
    #[error("the archive is truncated or belongs to another snapshot")]
    ArchiveMismatch,
}

impl Ledger {
    /// Encodes the ledger. `source` identifies the usage stream and the code that read it. Sync the archive before
    /// storing the result.
    ///
    /// # Errors
    /// The ledger has no archive, or the archive is damaged or cannot be written.
    pub fn snapshot(&self, source: &str) -> io::Result<Vec<u8>> {
        let archive = self.archive.as_ref().filter(|archive| !archive.is_damaged());
        let archive =
            archive.ok_or_else(|| io::Error::other("the ledger's archive is missing or damaged"))?;
        let mut snapshot = [MAGIC, &SNAPSHOT_FORMAT_VERSION.to_le_bytes()[..], &[0; 8][..]].concat();
        let header_length = snapshot.len();
        (source.to_owned(), Archived::store(archive, &self.applied_cut())?).persist(&mut snapshot);
        self.persist(&mut snapshot);
        let checksum = xxh3_64(&snapshot[header_length..]);
        snapshot[header_length - 8..header_length].copy_from_slice(&checksum.to_le_bytes());
        Ok(snapshot)
    }

    /// Restores a ledger from a snapshot of `source` and its archive. Before using the ledger, check each lane with
    /// [`Ledger::matches_last_applied_frame`].
    ///
    /// # Errors
    /// The snapshot cannot be used, so the ledger must be built from the first frame.
    pub fn from_snapshot(
        snapshot: &[u8],
        source: &str,
        archive: &LedgerArchive,
    ) -> Result<Self, SnapshotError> {
        let header = snapshot.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk::<4>);
        let (format, rest) = header.ok_or(SnapshotError::Corrupt)?;
        let format = u32::from_le_bytes(*format);
        if !(2..=SNAPSHOT_FORMAT_VERSION).contains(&format) {
            return Err(SnapshotError::UnsupportedFormat(format));
        }
        let (snapshot_source, marker, ledger): (String, Archived<v1::UsageCut>, Self) = rest
            .split_first_chunk::<8>()
            .filter(|(checksum, body)| u64::from_le_bytes(**checksum) == xxh3_64(body))
            .and_then(|(_, body)| LedgerDecoder::restore_snapshot(body, archive, format == 2))
            .ok_or(SnapshotError::Corrupt)?;
        if snapshot_source != source {
            return Err(SnapshotError::DifferentStreamOrRelease(snapshot_source));
        }
        if marker.load() != ledger.applied_cut() {
            return Err(SnapshotError::ArchiveMismatch);
        }
        Ok(ledger)
    }
}
