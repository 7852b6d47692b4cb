//! Encodes the *end marker*, which distinguishes the end of the volume from rounds that were wiped out.
//!
//! A marker is the block after the last round. It is synced with that round, and the next round overwrites it, so an
//! intact marker proves that no round was synced at its position. Release 0.3.0 takes it for free space.
//!
//! | offset | bytes | field, little endian and followed by zeros |
//! | --- | --- | --- |
//! | 0 | 8 | `ENDOFLOG` |
//! | 8 | 8 | offset of the marker in its file |
//! | 16 | 4 | crc32c of bytes 0..16, seeded like a round's |

use std::io;

use crate::aligned::{AlignedBuf, BLOCK_BYTES};
use crate::disk::DiskFile;
use crate::round::CrcSeed;

const END_MARKER_MAGIC: &[u8; 8] = b"ENDOFLOG";

pub(super) fn encode_end_marker(seed: CrcSeed, byte_offset: u64) -> [u8; BLOCK_BYTES] {
    let mut block = [0; BLOCK_BYTES];
    block[..8].copy_from_slice(END_MARKER_MAGIC);
    block[8..16].copy_from_slice(&byte_offset.to_le_bytes());
    let crc = seed.crc(&block[..16]);
    block[16..20].copy_from_slice(&crc.to_le_bytes());
    block
}

pub(super) fn starts_with_end_marker(bytes: &[u8], seed: CrcSeed, byte_offset: u64) -> bool {
    bytes.starts_with(&encode_end_marker(seed, byte_offset))
}

/// Zeroes and syncs blocks that have no acknowledged data. With `marker_seed`, the first block becomes an end marker.
pub(super) fn clear_durably(
    file: &dyn DiskFile,
    marker_seed: Option<CrcSeed>,
    mut byte_offset: u64,
    mut len: u64,
) -> io::Result<()> {
    if let Some(seed) = marker_seed.filter(|_| len >= BLOCK_BYTES as u64) {
        let mut block = AlignedBuf::with_capacity(BLOCK_BYTES);
        block.extend(&encode_end_marker(seed, byte_offset));
        file.write_untimed_at(block.bytes(), byte_offset)?;
        byte_offset += BLOCK_BYTES as u64;
        len -= BLOCK_BYTES as u64;
    }
    file.zero_range(byte_offset, len)?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::VolumeCrcSecret;

    #[test]
    fn end_marker_layout_is_stable() {
        let seed = |generation| CrcSeed::new(&VolumeCrcSecret([7; 16]), generation);
        let mut block = b"ENDOFLOG".to_vec();
        block.extend(8192u64.to_le_bytes());
        let crc = seed(1).crc(&block);
        block.extend(crc.to_le_bytes());
        block.resize(BLOCK_BYTES, 0);
        assert!(starts_with_end_marker(&block, seed(1), 8192));
        assert!(!starts_with_end_marker(&block, seed(2), 8192), "stale marker in a reused file");
        assert!(!starts_with_end_marker(&block, seed(1), 4096), "misdirected write");
    }
}
