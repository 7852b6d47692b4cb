//! Decompresses records, up to a size cap.
//!
//! Allocation grows with the bytes actually decompressed and stops at the cap, whatever size a stream declares.

use std::io::{self, BufRead, Read};

use flate2::bufread::GzDecoder;
use lz4_flex::block::{DecompressError, decompress_into};
use lz4_flex::frame::FrameDecoder;
use zstd::stream::read::Decoder as ZstdDecoder;

use crate::compress::{LZ4_BLOCK_BYTES, LZ4_HEADER, LZ4_STORED, XERIAL_HEADER};
use crate::{BatchError, Codec};

/// Log2 of the largest Zstandard window that the decoder will allocate: 8 MiB, which `zstd -19` needs.
const ZSTD_WINDOW_LOG: u32 = 23;
/// The start of every LZ4 frame.
const LZ4_MAGIC: [u8; 4] = 0x184D_2204_u32.to_le_bytes();
/// The bits of an LZ4 frame's FLG byte for the version and for independent blocks.
const LZ4_VERSION_AND_INDEPENDENT: u8 = 0b1110_0000;
/// The required LZ4 FLG bits: version 01 and independent blocks.
const LZ4_EXPECTED_FLAGS: u8 = 0b0110_0000;
/// An upper bound on snappy's expansion ratio: a 64-byte copy is encoded in 3 bytes.
const MAX_SNAPPY_EXPANSION: usize = 22;

/// Decompresses the records in `bytes`. `codec` must not be [`Codec::None`].
pub(crate) fn decompress(codec: Codec, bytes: &[u8], cap: usize) -> Result<Vec<u8>, BatchError> {
    match codec {
        Codec::None => {
            debug_assert!(false, "nothing to decompress");
            Ok(bytes.to_vec())
        }
        Codec::Gzip => {
            let mut decoder = GzDecoder::new(bytes);
            let records = read_capped(codec, &mut decoder, bytes.len(), cap)?;
            reject_trailing_bytes(codec, decoder.into_inner(), records)
        }
        Codec::Snappy => snappy(bytes, cap),
        Codec::Lz4 => lz4(bytes, cap),
        Codec::Zstd => {
            let decode_error = |error: io::Error| invalid(codec, error);
            let mut decoder = ZstdDecoder::with_buffer(bytes).map_err(decode_error)?.single_frame();
            decoder.window_log_max(ZSTD_WINDOW_LOG).map_err(decode_error)?;
            let records = read_capped(codec, &mut decoder, bytes.len(), cap)?;
            reject_trailing_bytes(codec, decoder.finish(), records)
        }
    }
}

fn invalid(codec: Codec, reason: impl ToString) -> BatchError {
    BatchError::Decompress { codec, reason: reason.to_string() }
}

fn reject_trailing_bytes(codec: Codec, rest: &[u8], records: Vec<u8>) -> Result<Vec<u8>, BatchError> {
    if rest.is_empty() { Ok(records) } else { Err(BatchError::CompressedTail { codec, bytes: rest.len() }) }
}

/// Reads `decoder` to the end, and fails as soon as the output exceeds `max_bytes`.
fn read_capped(
    codec: Codec,
    decoder: &mut impl Read,
    compressed: usize,
    cap: usize,
) -> Result<Vec<u8>, BatchError> {
    let mut records = Vec::new();
    let mut filled = 0;
    // Start at four times the compressed size, which is enough for most batches to need only one allocation.
    let mut next_size = compressed.saturating_mul(4).clamp(512, 1024 * 1024).min(cap);
    loop {
        if filled == records.len() {
            if filled == cap {
                break;
            }
            records.reserve_exact(next_size - filled);
            records.resize(next_size, 0);
            next_size = next_size.saturating_mul(2).min(cap);
        }
        match decoder.read(&mut records[filled..]) {
            Ok(0) => {
                records.truncate(filled);
                return Ok(records);
            }
            Ok(read) => filled += read,
            Err(error) => return Err(invalid(codec, error)),
        }
    }
    // The output has reached `max_bytes`, so the compressed data must end here. This last read also verifies its
    // trailer.
    match decoder.read(&mut [0]) {
        Ok(0) => Ok(records),
        Ok(_) => Err(BatchError::Uncompressed { limit: cap }),
        Err(error) => Err(invalid(codec, error)),
    }
}

fn snappy(bytes: &[u8], cap: usize) -> Result<Vec<u8>, BatchError> {
    let mut records = Vec::new();
    // Raw snappy cannot start with this header, which would encode a copy of bytes that do not exist yet.
    let Some(mut blocks) = bytes.strip_prefix(&XERIAL_HEADER) else {
        snappy_block(bytes, &mut records, cap)?;
        return Ok(records);
    };
    while !blocks.is_empty() {
        let truncated = || invalid(Codec::Snappy, "truncated inside a block");
        let (length, rest) = blocks.split_first_chunk().ok_or_else(truncated)?;
        let length = u32::from_be_bytes(*length) as usize;
        let (block, rest) = rest.split_at_checked(length).ok_or_else(truncated)?;
        snappy_block(block, &mut records, cap)?;
        blocks = rest;
    }
    Ok(records)
}

/// Appends one decompressed block of raw snappy.
fn snappy_block(block: &[u8], records: &mut Vec<u8>, cap: usize) -> Result<(), BatchError> {
    let claimed = snap::raw::decompress_len(block).map_err(|error| invalid(Codec::Snappy, error))?;
    let filled = records.len();
    if claimed > cap - filled {
        return Err(BatchError::Uncompressed { limit: cap });
    }
    // The decoder needs a buffer of the declared length, so reject an impossible length before allocating it.
    if claimed > block.len().saturating_mul(MAX_SNAPPY_EXPANSION) {
        return Err(invalid(
            Codec::Snappy,
            format_args!("{} compressed bytes cannot expand to the declared {claimed} bytes", block.len()),
        ));
    }
    if records.capacity() - filled < claimed {
        let doubled = records.capacity().saturating_mul(2).min(cap);
        records.reserve_exact(doubled.max(filled + claimed) - filled);
    }
    records.resize(filled + claimed, 0);
    snap::raw::Decoder::new()
        .decompress(block, &mut records[filled..])
        .map_err(|error| invalid(Codec::Snappy, error))?;
    Ok(())
}

fn lz4(bytes: &[u8], cap: usize) -> Result<Vec<u8>, BatchError> {
    if let Some(blocks) = bytes.strip_prefix(&LZ4_HEADER) {
        return lz4_blocks(blocks, cap);
    }
    // Accept only the frames that Kafka can read. This excludes legacy frames, skippable frames and dependent blocks.
    let header = bytes.strip_prefix(&LZ4_MAGIC).and_then(|rest| rest.first());
    match header {
        Some(flg) if flg & LZ4_VERSION_AND_INDEPENDENT == LZ4_EXPECTED_FLAGS => {}
        Some(_) => return Err(invalid(Codec::Lz4, "not a version 1 frame of independent blocks")),
        None => return Err(invalid(Codec::Lz4, "missing LZ4 frame header")),
    }
    let mut decoder = FrameDecoder::new(EofTracker { rest: bytes, hit_eof: false });
    let records = read_capped(Codec::Lz4, &mut decoder, bytes.len(), cap)?;
    let EofTracker { rest, hit_eof } = decoder.into_inner();
    // Reject a frame without an end mark, which the decoder would accept if it ends between two blocks.
    if hit_eof {
        return Err(invalid(Codec::Lz4, "truncated before the end mark"));
    }
    reject_trailing_bytes(Codec::Lz4, rest, records)
}

/// Decompresses the blocks and end mark of a frame with the header that Meridian and Kafka write. Unlike the library's
/// decoder, this writes directly into the output buffer.
fn lz4_blocks(mut bytes: &[u8], cap: usize) -> Result<Vec<u8>, BatchError> {
    let truncated = || invalid(Codec::Lz4, "truncated before the end mark");
    let mut records = Vec::new();
    // The number of decompressed bytes in `records`. The bytes after them are zeroed spare space.
    let mut filled = 0;
    loop {
        let (length, rest) = bytes.split_first_chunk().ok_or_else(truncated)?;
        let length = u32::from_le_bytes(*length);
        if length == 0 {
            records.truncate(filled);
            return reject_trailing_bytes(Codec::Lz4, rest, records);
        }
        let (stored, length) = (length & LZ4_STORED != 0, (length & !LZ4_STORED) as usize);
        // Reject oversized blocks, and also empty uncompressed blocks, because Kafka would treat those as the end mark
        // and miss the rest of the batch.
        if length > LZ4_BLOCK_BYTES || length == 0 {
            return Err(invalid(Codec::Lz4, format_args!("invalid block of {length} bytes")));
        }
        let (block, rest) = rest.split_at_checked(length).ok_or_else(truncated)?;
        let available = LZ4_BLOCK_BYTES.min(cap - filled);
        // Zero the space once rather than per block, because there may be many one-byte blocks.
        if records.len() < filled + available {
            if records.capacity() < filled + available {
                let doubled = records.capacity().saturating_mul(2).min(cap);
                records.reserve_exact(doubled.max(filled + available) - records.len());
            }
            records.resize(filled + available, 0);
        }
        if stored {
            if block.len() > available {
                return Err(BatchError::Uncompressed { limit: cap });
            }
            records[filled..filled + block.len()].copy_from_slice(block);
            filled += block.len();
        } else {
            let written = decompress_into(block, &mut records[filled..filled + available]).map_err(
                |error| match error {
                    DecompressError::OutputTooSmall { .. } if available < LZ4_BLOCK_BYTES => {
                        BatchError::Uncompressed { limit: cap }
                    }
                    error => invalid(Codec::Lz4, error),
                },
            )?;
            filled += written;
        }
        bytes = rest;
    }
}

/// A reader that records whether a read hit the end of the input.
struct EofTracker<'a> {
    rest: &'a [u8],
    hit_eof: bool,
}

impl Read for EofTracker<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let available = self.fill_buf()?;
        let read = available.len().min(buf.len());
        buf[..read].copy_from_slice(&available[..read]);
        self.consume(read);
        self.hit_eof |= read == 0 && !buf.is_empty();
        Ok(read)
    }
}

impl BufRead for EofTracker<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        Ok(self.rest)
    }

    fn consume(&mut self, read: usize) {
        self.rest = &self.rest[read..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(blocks: &[(u32, &[u8])]) -> Vec<u8> {
        let mut frame = LZ4_HEADER.to_vec();
        for (length, block) in blocks {
            frame.extend_from_slice(&length.to_le_bytes());
            frame.extend_from_slice(block);
        }
        frame
    }

    #[test]
    fn lz4_enforces_cap_and_end_mark() {
        let good = frame(&[(3 | LZ4_STORED, b"abc"), (2 | LZ4_STORED, b"de"), (0, b"")]);
        assert_eq!(lz4(&good, 5), Ok(b"abcde".to_vec()));
        assert_eq!(lz4(&good, 4), Err(BatchError::Uncompressed { limit: 4 }));
        for cut in LZ4_HEADER.len()..good.len() {
            assert!(matches!(lz4(&good[..cut], 5), Err(BatchError::Decompress { .. })), "{cut}");
        }
        let tail = [&good[..], b"x"].concat();
        assert_eq!(lz4(&tail, 5), Err(BatchError::CompressedTail { codec: Codec::Lz4, bytes: 1 }));
        let large = frame(&[(LZ4_BLOCK_BYTES as u32 + 1, &[0; LZ4_BLOCK_BYTES + 1])]);
        assert!(matches!(lz4(&large, 1 << 20), Err(BatchError::Decompress { .. })));
        // Test a compressed block that exceeds the cap by one byte, and one that exceeds the block size.
        let zeros = |bytes| lz4_flex::block::compress(&vec![0; bytes]);
        let block = zeros(1000);
        let single_block = frame(&[(block.len() as u32, &block), (0, b"")]);
        assert_eq!(lz4(&single_block, 1000), Ok(vec![0; 1000]));
        assert_eq!(lz4(&single_block, 999), Err(BatchError::Uncompressed { limit: 999 }));
        let block = zeros(LZ4_BLOCK_BYTES + 1);
        let oversized = frame(&[(block.len() as u32, &block), (0, b"")]);
        assert!(matches!(lz4(&oversized, 1 << 20), Err(BatchError::Decompress { .. })));
    }
}
