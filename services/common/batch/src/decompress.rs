//! Decompresses records, up to a size cap.
//!
//! Allocation grows with the bytes actually decompressed and stops at the cap, whatever size a stream declares.

use std::io::{self, BufRead, Read};

use flate2::bufread::GzDecoder;
use lz4_flex::block::{DecompressError, decompress_into};
use lz4_flex::frame::FrameDecoder;
use zstd::stream::read::Decoder as ZstdDecoder;

use crate::compress::{LZ4_HEADER, LZ4_UNCOMPRESSED_FLAG, MAX_LZ4_BLOCK_BYTES, XERIAL_SNAPPY_HEADER};
use crate::{BatchError, Codec};

/// Log2 of the largest Zstandard window that the decoder will allocate: 8 MiB, which `zstd -19` needs.
const MAX_ZSTD_WINDOW_LOG: u32 = 23;
/// The start of every LZ4 frame.
const LZ4_MAGIC: [u8; 4] = 0x184D_2204_u32.to_le_bytes();
/// The bits of an LZ4 frame's FLG byte for the version and for independent blocks.
const LZ4_CHECKED_FLAGS_MASK: u8 = 0b1110_0000;
/// The required LZ4 FLG bits: version 01 and independent blocks.
const LZ4_EXPECTED_FLAGS: u8 = 0b0110_0000;
/// An upper bound on snappy's expansion ratio: a 64-byte copy is encoded in 3 bytes.
const MAX_SNAPPY_EXPANSION_RATIO: usize = 22;

/// Decompresses the records in `bytes`. `codec` must not be [`Codec::None`].
pub(crate) fn decompress(codec: Codec, bytes: &[u8], max_bytes: usize) -> Result<Vec<u8>, BatchError> {
    match codec {
        Codec::None => {
            debug_assert!(false, "nothing to decompress");
            Ok(bytes.to_vec())
        }
        Codec::Gzip => {
            let mut decoder = GzDecoder::new(bytes);
            let records = read_decompressed_with_limit(codec, &mut decoder, bytes.len(), max_bytes)?;
            reject_trailing_bytes(codec, decoder.into_inner(), records)
        }
        Codec::Snappy => decompress_snappy(bytes, max_bytes),
        Codec::Lz4 => decompress_lz4(bytes, max_bytes),
        Codec::Zstd => {
            let decode_error = |error: io::Error| decompress_error(codec, error);
            let mut decoder = ZstdDecoder::with_buffer(bytes).map_err(decode_error)?.single_frame();
            decoder.window_log_max(MAX_ZSTD_WINDOW_LOG).map_err(decode_error)?;
            let records = read_decompressed_with_limit(codec, &mut decoder, bytes.len(), max_bytes)?;
            reject_trailing_bytes(codec, decoder.finish(), records)
        }
    }
}

fn decompress_error(codec: Codec, reason: impl ToString) -> BatchError {
    BatchError::Decompress { codec, reason: reason.to_string() }
}

fn reject_trailing_bytes(
    codec: Codec,
    trailing_bytes: &[u8],
    records: Vec<u8>,
) -> Result<Vec<u8>, BatchError> {
    if trailing_bytes.is_empty() {
        Ok(records)
    } else {
        Err(BatchError::CompressedTail { codec, bytes: trailing_bytes.len() })
    }
}

/// Reads `decoder` to the end, and fails as soon as the output exceeds `max_bytes`.
fn read_decompressed_with_limit(
    codec: Codec,
    decoder: &mut impl Read,
    compressed_len: usize,
    max_bytes: usize,
) -> Result<Vec<u8>, BatchError> {
    let mut records = Vec::new();
    let mut filled_len = 0;
    // Start at four times the compressed size, which is enough for most batches to need only one allocation.
    let mut next_buffer_size = compressed_len.saturating_mul(4).clamp(512, 1024 * 1024).min(max_bytes);
    loop {
        if filled_len == records.len() {
            if filled_len == max_bytes {
                break;
            }
            records.reserve_exact(next_buffer_size - filled_len);
            records.resize(next_buffer_size, 0);
            next_buffer_size = next_buffer_size.saturating_mul(2).min(max_bytes);
        }
        match decoder.read(&mut records[filled_len..]) {
            Ok(0) => {
                records.truncate(filled_len);
                return Ok(records);
            }
            Ok(read) => filled_len += read,
            Err(error) => return Err(decompress_error(codec, error)),
        }
    }
    // The output has reached `max_bytes`, so the compressed data must end here. This last read also verifies its
    // trailer.
    match decoder.read(&mut [0]) {
        Ok(0) => Ok(records),
        Ok(_) => Err(BatchError::Uncompressed { limit: max_bytes }),
        Err(error) => Err(decompress_error(codec, error)),
    }
}

fn decompress_snappy(bytes: &[u8], max_bytes: usize) -> Result<Vec<u8>, BatchError> {
    let mut records = Vec::new();
    // Input without the Java library's header is raw Snappy. The two cannot be confused, because that header is not
    // valid raw Snappy.
    let Some(mut blocks) = bytes.strip_prefix(&XERIAL_SNAPPY_HEADER) else {
        decompress_snappy_block(bytes, &mut records, max_bytes)?;
        return Ok(records);
    };
    while !blocks.is_empty() {
        let truncated_input_error = || decompress_error(Codec::Snappy, "truncated inside a block");
        let (block_len, rest) = blocks.split_first_chunk().ok_or_else(truncated_input_error)?;
        let block_len = u32::from_be_bytes(*block_len) as usize;
        let (block, rest) = rest.split_at_checked(block_len).ok_or_else(truncated_input_error)?;
        decompress_snappy_block(block, &mut records, max_bytes)?;
        blocks = rest;
    }
    Ok(records)
}

/// Appends one decompressed block of raw snappy.
fn decompress_snappy_block(block: &[u8], records: &mut Vec<u8>, max_bytes: usize) -> Result<(), BatchError> {
    let declared_len =
        snap::raw::decompress_len(block).map_err(|error| decompress_error(Codec::Snappy, error))?;
    let filled_len = records.len();
    if declared_len > max_bytes - filled_len {
        return Err(BatchError::Uncompressed { limit: max_bytes });
    }
    // The decoder needs a buffer of the declared length, so reject an impossible length before allocating it.
    if declared_len > block.len().saturating_mul(MAX_SNAPPY_EXPANSION_RATIO) {
        return Err(decompress_error(
            Codec::Snappy,
            format_args!(
                "the data is corrupt: its header declares {declared_len} uncompressed bytes, too many \
                 for {} compressed bytes",
                block.len()
            ),
        ));
    }
    if records.capacity() - filled_len < declared_len {
        let doubled_capacity = records.capacity().saturating_mul(2).min(max_bytes);
        records.reserve_exact(doubled_capacity.max(filled_len + declared_len) - filled_len);
    }
    records.resize(filled_len + declared_len, 0);
    snap::raw::Decoder::new()
        .decompress(block, &mut records[filled_len..])
        .map_err(|error| decompress_error(Codec::Snappy, error))?;
    Ok(())
}

fn decompress_lz4(bytes: &[u8], max_bytes: usize) -> Result<Vec<u8>, BatchError> {
    if let Some(blocks) = bytes.strip_prefix(&LZ4_HEADER) {
        return decompress_lz4_blocks(blocks, max_bytes);
    }
    // Accept only the frames that Kafka can read. This excludes legacy frames, skippable frames and dependent blocks.
    let flags_byte = bytes.strip_prefix(&LZ4_MAGIC).and_then(|unread| unread.first());
    match flags_byte {
        Some(flg) if flg & LZ4_CHECKED_FLAGS_MASK == LZ4_EXPECTED_FLAGS => {}
        Some(_) => {
            return Err(decompress_error(
                Codec::Lz4,
                "unsupported LZ4 frame format; use frame version 1 with independent blocks, as Kafka requires",
            ));
        }
        None => return Err(decompress_error(Codec::Lz4, "missing LZ4 frame header")),
    }
    let mut decoder = FrameDecoder::new(EofTrackingReader { unread_bytes: bytes, hit_eof: false });
    let records = read_decompressed_with_limit(Codec::Lz4, &mut decoder, bytes.len(), max_bytes)?;
    let EofTrackingReader { unread_bytes: unread, hit_eof } = decoder.into_inner();
    // Reject an LZ4 frame without an end mark. The library's decoder would accept a frame that is cut off between two
    // blocks.
    if hit_eof {
        return Err(decompress_error(Codec::Lz4, "truncated before the end mark"));
    }
    reject_trailing_bytes(Codec::Lz4, unread, records)
}

/// Decompresses the part of an LZ4 frame that follows the header: the blocks and the end mark. The header must be the
/// one that Meridian and Kafka write. Unlike the library's decoder, this function writes directly into the output
/// buffer.
fn decompress_lz4_blocks(mut bytes: &[u8], max_bytes: usize) -> Result<Vec<u8>, BatchError> {
    let truncation_error = || decompress_error(Codec::Lz4, "truncated before the end mark");
    let mut records = Vec::new();
    // The number of decompressed bytes in `records`. The bytes after them are zeroed spare space.
    let mut filled_len = 0;
    loop {
        let (block_header, rest) = bytes.split_first_chunk().ok_or_else(truncation_error)?;
        let block_header = u32::from_le_bytes(*block_header);
        if block_header == 0 {
            records.truncate(filled_len);
            return reject_trailing_bytes(Codec::Lz4, rest, records);
        }
        let (is_uncompressed, block_len) =
            (block_header & LZ4_UNCOMPRESSED_FLAG != 0, (block_header & !LZ4_UNCOMPRESSED_FLAG) as usize);
        // Reject oversized blocks, and also empty uncompressed blocks, because Kafka would treat those as the end mark
        // and miss the rest of the batch.
        if block_len > MAX_LZ4_BLOCK_BYTES || block_len == 0 {
            return Err(decompress_error(Codec::Lz4, format_args!("invalid block of {block_len} bytes")));
        }
        let (block, rest) = rest.split_at_checked(block_len).ok_or_else(truncation_error)?;
        let max_block_len = MAX_LZ4_BLOCK_BYTES.min(max_bytes - filled_len);
        // Zero the space once rather than per block, because there may be many one-byte blocks.
        if records.len() < filled_len + max_block_len {
            if records.capacity() < filled_len + max_block_len {
                let doubled_capacity = records.capacity().saturating_mul(2).min(max_bytes);
                records.reserve_exact(doubled_capacity.max(filled_len + max_block_len) - records.len());
            }
            records.resize(filled_len + max_block_len, 0);
        }
        if is_uncompressed {
            if block.len() > max_block_len {
                return Err(BatchError::Uncompressed { limit: max_bytes });
            }
            records[filled_len..filled_len + block.len()].copy_from_slice(block);
            filled_len += block.len();
        } else {
            let written_len = decompress_into(block, &mut records[filled_len..filled_len + max_block_len])
                .map_err(|error| match error {
                    DecompressError::OutputTooSmall { .. } if max_block_len < MAX_LZ4_BLOCK_BYTES => {
                        BatchError::Uncompressed { limit: max_bytes }
                    }
                    error => decompress_error(Codec::Lz4, error),
                })?;
            filled_len += written_len;
        }
        bytes = rest;
    }
}

/// A reader that records whether a read hit the end of the input.
struct EofTrackingReader<'a> {
    unread_bytes: &'a [u8],
    hit_eof: bool,
}

impl Read for EofTrackingReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let available = self.fill_buf()?;
        let read_len = available.len().min(buf.len());
        buf[..read_len].copy_from_slice(&available[..read_len]);
        self.consume(read_len);
        self.hit_eof |= read_len == 0 && !buf.is_empty();
        Ok(read_len)
    }
}

impl BufRead for EofTrackingReader<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        Ok(self.unread_bytes)
    }

    fn consume(&mut self, byte_count: usize) {
        self.unread_bytes = &self.unread_bytes[byte_count..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lz4_frame(blocks: &[(u32, &[u8])]) -> Vec<u8> {
        let mut frame = LZ4_HEADER.to_vec();
        for (length, block) in blocks {
            frame.extend_from_slice(&length.to_le_bytes());
            frame.extend_from_slice(block);
        }
        frame
    }

    #[test]
    fn lz4_enforces_cap_and_end_mark() {
        let valid_frame =
            lz4_frame(&[(3 | LZ4_UNCOMPRESSED_FLAG, b"abc"), (2 | LZ4_UNCOMPRESSED_FLAG, b"de"), (0, b"")]);
        assert_eq!(decompress_lz4(&valid_frame, 5), Ok(b"abcde".to_vec()));
        assert_eq!(decompress_lz4(&valid_frame, 4), Err(BatchError::Uncompressed { limit: 4 }));
        for truncated_len in LZ4_HEADER.len()..valid_frame.len() {
            assert!(
                matches!(
                    decompress_lz4(&valid_frame[..truncated_len], 5),
                    Err(BatchError::Decompress { .. })
                ),
                "{truncated_len}"
            );
        }
        let with_trailing_byte = [&valid_frame[..], b"x"].concat();
        assert_eq!(
            decompress_lz4(&with_trailing_byte, 5),
            Err(BatchError::CompressedTail { codec: Codec::Lz4, bytes: 1 })
        );
        let large_block_frame = lz4_frame(&[(MAX_LZ4_BLOCK_BYTES as u32 + 1, &[0; MAX_LZ4_BLOCK_BYTES + 1])]);
        assert!(matches!(decompress_lz4(&large_block_frame, 1 << 20), Err(BatchError::Decompress { .. })));
        // Test two blocks: one that decompresses to one byte more than the caller's limit, and one that decompresses
        // to more than `MAX_LZ4_BLOCK_BYTES`.
        let compress_zeros = |bytes| lz4_flex::block::compress(&vec![0; bytes]);
        let block = compress_zeros(1000);
        let single_block_frame = lz4_frame(&[(block.len() as u32, &block), (0, b"")]);
        assert_eq!(decompress_lz4(&single_block_frame, 1000), Ok(vec![0; 1000]));
        assert_eq!(decompress_lz4(&single_block_frame, 999), Err(BatchError::Uncompressed { limit: 999 }));
        let block = compress_zeros(MAX_LZ4_BLOCK_BYTES + 1);
        let oversized_block_frame = lz4_frame(&[(block.len() as u32, &block), (0, b"")]);
        assert!(matches!(
            decompress_lz4(&oversized_block_frame, 1 << 20),
            Err(BatchError::Decompress { .. })
        ));
    }
}
