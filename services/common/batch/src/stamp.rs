//! Writes the offset and epoch into a batch when a leader appends it.

use bytes::{Bytes, BytesMut};
use meridian_types::{LogEpoch, Offset};

use crate::layout::{BASE_OFFSET_POSITION, HEADER_BYTES, LEADER_EPOCH_POSITION};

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
