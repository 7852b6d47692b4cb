//! CRC-32C for bulk data: batches, frame payloads and rounds.
//!
//! The implementation uses carry-less vector multiplication where the CPU has it, which is faster on long inputs than
//! the CRC instruction alone.

use crc_fast::{CrcAlgorithm, Digest};

/// Returns the CRC-32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    // CRC-32/ISCSI is the catalogue name of CRC-32C.
    crc_fast::crc32_iscsi(bytes)
}

/// Extends a checksum: given the CRC-32C `crc` of some data, returns the CRC-32C of that data followed by `bytes`.
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bitwise_crc32c(bytes: &[u8]) -> u32 {
        let shift = |crc: u32, _| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
        !bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
    }

    #[test]
    fn matches_definition_at_any_length_and_alignment() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        let data: Vec<u8> =
            (0..70_000u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for len in (0..1_100).chain([4_096, 65_537]) {
            let bytes = &data[len % 67..][..len];
            let (head, tail) = bytes.split_at(len / 3);
            let expected = bitwise_crc32c(bytes);
            assert_eq!(crc32c(bytes), expected, "{len} bytes");
            assert_eq!(crc32c_append(crc32c(head), tail), expected, "{len} bytes in two parts");
        }
    }
}
