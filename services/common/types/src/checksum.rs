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

/// Returns the CRC-32C of two consecutive parts, given their CRCs and the length of the second.
///
/// The CRC libraries square a matrix for each bit of the length, which is much slower.
pub fn crc32c_combine(first_crc: u32, second_crc: u32, second_len: usize) -> u32 {
    // Each byte of the second part multiplies the first CRC by x^8.
    let (mut crc, mut factor, mut len) = (first_crc, 1 << 23, second_len);
    while len > 0 {
        if len & 1 == 1 {
            crc = multiply_polynomials(crc, factor);
        }
        (factor, len) = (multiply_polynomials(factor, factor), len >> 1);
    }
    crc ^ second_crc
}

/// Multiplies modulo the polynomial of CRC-32C. The highest bit is the coefficient of x^0.
fn multiply_polynomials(left: u32, mut right: u32) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut product = 0;
    for bit in (0..32).rev() {
        product ^= right * ((left >> bit) & 1);
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
    }
    product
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
            assert_eq!(
                crc32c_combine(crc32c(head), crc32c(tail), tail.len()),
                expected,
                "{len} bytes combined"
            );
        }
    }
}
