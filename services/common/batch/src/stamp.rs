//! Writes the offset and epoch into a batch when a leader appends it.

use bytes::{Bytes, BytesMut};
use meridian_types::{LogEpoch, Offset};

use crate::layout::{BASE_OFFSET_POSITION, HEADER_BYTES, LEADER_EPOCH_POSITION};
use crate::view::BatchView;

/// A partitionLeaderEpoch from this value up holds the revision of the stream's home. No log reaches such an epoch.
const HOME_REVISION_BASE: u32 = 1 << 30;

/// The partitionLeaderEpoch of a batch that a restore from a backup has placed. No log reaches this epoch.
pub const RESTORED_BATCH_EPOCH: LogEpoch = LogEpoch(HOME_REVISION_BASE - 1);

/// The partitionLeaderEpoch of a batch that another region has forwarded to its stream's home, until it is appended.
pub const FORWARDED_BATCH_EPOCH: LogEpoch = LogEpoch(HOME_REVISION_BASE - 2);

/// Whether a batch that is not stored yet was published in another region.
pub fn is_forwarded_batch(batch: &[u8]) -> bool {
    BatchView::new(batch).is_ok_and(|view| view.partition_leader_epoch() == FORWARDED_BATCH_EPOCH)
}

/// Whether a stored batch comes from a backup. Only a reader that knows of the restore can tell its order.
pub fn is_restored_batch(batch: &[u8]) -> bool {
    BatchView::new(batch).is_ok_and(|view| view.partition_leader_epoch() == RESTORED_BATCH_EPOCH)
}

/// Returns the partitionLeaderEpoch for a home stream's batch that is appended at this revision of its home.
pub fn epoch_for_home_revision(revision: u64) -> LogEpoch {
    LogEpoch(HOME_REVISION_BASE + revision.min(u64::from(HOME_REVISION_BASE - 1)) as u32)
}

/// Whether a stored batch was appended after this revision of its stream's home, which therefore cannot tell its
/// stream offset.
pub fn is_after_home_revision(batch: &[u8], revision: u64) -> bool {
    BatchView::new(batch).is_ok_and(|view| view.partition_leader_epoch() > epoch_for_home_revision(revision))
}

/// Writes baseOffset and partitionLeaderEpoch, which the batch's CRC does not cover.
///
/// # Panics
/// If `batch` is shorter than a header: only batches that were validated are appended.
pub fn set_offset_and_epoch(batch: &mut [u8], base_offset: Offset, leader_epoch: LogEpoch) {
    assert!(
        batch.len() >= HEADER_BYTES,
        "internal error: cannot assign offsets to a batch that is shorter than a batch header"
    );
    batch[BASE_OFFSET_POSITION..BASE_OFFSET_POSITION + 8].copy_from_slice(&base_offset.0.to_be_bytes());
    batch[LEADER_EPOCH_POSITION..LEADER_EPOCH_POSITION + 4].copy_from_slice(&leader_epoch.0.to_be_bytes());
}

/// Like [`set_offset_and_epoch`], for shared bytes. Modifies them in place if they are uniquely owned, and copies
/// them otherwise.
///
/// # Panics
/// If `batch` is shorter than a header.
#[must_use]
pub fn with_offset_and_epoch(batch: Bytes, base_offset: Offset, leader_epoch: LogEpoch) -> Bytes {
    let mut batch = batch.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
    set_offset_and_epoch(&mut batch, base_offset, leader_epoch);
    batch.freeze()
}
