//! Compresses records in the same formats as Kafka's Java client.

use std::io::{self, Write};

use flate2::write::GzEncoder;
use lz4_flex::block::{CompressTable, compress_into_with_table, get_maximum_output_size};

use crate::{BatchError, Codec};

/// The header of the Java snappy library: a magic, version 1 and minimum compatible version 1.
pub(crate) const XERIAL_SNAPPY_HEADER: [u8; 16] = *b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
/// The uncompressed block size of the Java snappy library.
const XERIAL_SNAPPY_BLOCK_BYTES: usize = 32 * 1024;
/// The default compression level of both the `zstd` tool and Kafka.
const ZSTD_LEVEL: i32 = 3;

/// The header of an LZ4 frame with independent blocks of at most 64 KiB and no content checksums: magic, FLG, BD, and
/// the checksum of the last two.
pub(crate) const LZ4_HEADER: [u8; 7] = [0x04, 0x22, 0x4d, 0x18, 0x60, 0x40, 0x82];
/// The maximum uncompressed size of an LZ4 block.
pub(crate) const MAX_LZ4_BLOCK_BYTES: usize = 64 * 1024;
/// The bit in a block's length that marks the block as uncompressed.
pub(crate) const LZ4_UNCOMPRESSED_FLAG: u32 = 1 << 31;
/// Records larger than this are compressed only if a sample of them compresses well.
const MIN_BYTES_FOR_COMPRESSIBILITY_TEST: usize = 16 * 1024;
/// The number of pieces, and the bytes per piece, that are sampled from a batch to test whether it is compressible.
///
/// Each piece is long enough to show repetition between small records. The pieces are spread evenly, so that one large
/// record does not determine the result for the whole batch.
const SAMPLE_CHUNK_COUNT_AND_SIZE: (usize, usize) = (4, 1024);

/// Returns `header_bytes` zero bytes followed by the compressed `records`, or `None` if compression saves too little.
/// The result is deterministic.
pub(crate) fn compress_leaving_header_space(
    header_bytes: usize,
    codec: Codec,
    records: &[u8],
) -> Result<Option<Vec<u8>>, BatchError> {
    if codec == Codec::None
        || records.len() > MIN_BYTES_FOR_COMPRESSIBILITY_TEST
            && !is_compressible(codec, &take_compression_sample(records))?
    {
        return Ok(None);
    }
    let mut compressed = vec![0; header_bytes];
    compress(codec, records, &mut compressed)?;
    if !is_compression_worthwhile(compressed.len() - header_bytes, records.len()) {
        return Ok(None);
    }
    compressed.shrink_to_fit();
    Ok(Some(compressed))
}

fn is_compressible(codec: Codec, sample: &[u8]) -> Result<bool, BatchError> {
    let mut compressed = Vec::new();
    compress(codec, sample, &mut compressed)?;
    Ok(is_compression_worthwhile(compressed.len(), sample.len()))
}

/// Whether compression saves at least a sixteenth of the size. A smaller saving is not worth the time to compress and
/// decompress.
const fn is_compression_worthwhile(compressed_len: usize, original_len: usize) -> bool {
    compressed_len <= original_len - original_len.div_ceil(16)
}

fn take_compression_sample(records: &[u8]) -> Vec<u8> {
    let (pieces, piece_bytes) = SAMPLE_CHUNK_COUNT_AND_SIZE;
    let stride = records.len() / pieces;
    let mut sample = Vec::with_capacity(pieces * piece_bytes);
    for piece in 0..pieces {
        // Sample the middle of each quarter, because the first record may be atypical.
        let piece_start = piece * stride + (stride - piece_bytes) / 2;
        sample.extend_from_slice(&records[piece_start..piece_start + piece_bytes]);
    }
    sample
}

/// Appends the compressed `records` to `out`. `codec` must not be [`Codec::None`].
pub(crate) fn compress(codec: Codec, records: &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    let result = match codec {
        Codec::None => out.write_all(records),
        Codec::Gzip => compress_gzip(records, out),
        Codec::Snappy => compress_snappy(records, out),
        Codec::Lz4 => compress_lz4(records, out),
        Codec::Zstd => zstd::bulk::compress(records, ZSTD_LEVEL).map(|bytes| out.extend_from_slice(&bytes)),
    };
    result.map_err(|error| BatchError::Compress { codec, reason: error.to_string() })
}

fn compress_gzip(records: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    let mut encoder = GzEncoder::new(out, flate2::Compression::default());
    encoder.write_all(records)?;
    encoder.finish().map(|_| ())
}

fn compress_snappy(records: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    let mut encoder = snap::raw::Encoder::new();
    out.extend_from_slice(&XERIAL_SNAPPY_HEADER);
    for block in records.chunks(XERIAL_SNAPPY_BLOCK_BYTES) {
        let compressed_block = encoder.compress_vec(block)?;
        out.extend_from_slice(&(compressed_block.len() as u32).to_be_bytes());
        out.extend_from_slice(&compressed_block);
    }
    Ok(())
}

/// Writes the LZ4 frame directly, because the library's encoder makes an extra copy of both input and output.
fn compress_lz4(records: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    let mut hash_table = CompressTable::default();
    out.extend_from_slice(&LZ4_HEADER);
    for block in records.chunks(MAX_LZ4_BLOCK_BYTES) {
        let length_position = out.len();
        let block_start = length_position + 4;
        out.resize(block_start + get_maximum_output_size(block.len()), 0);
        let compressed_len = compress_into_with_table(block, &mut out[block_start..], &mut hash_table)
            .map_err(io::Error::other)?;
        let block_length_field = if compressed_len < block.len() {
            out.truncate(block_start + compressed_len);
            compressed_len as u32
        } else {
            out.truncate(block_start);
            out.extend_from_slice(block);
            block.len() as u32 | LZ4_UNCOMPRESSED_FLAG
        };
        out[length_position..block_start].copy_from_slice(&block_length_field.to_le_bytes());
    }
    out.extend_from_slice(&[0; 4]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;
    use crate::decompress::decompress;

    fn random_bytes(len: usize) -> Vec<u8> {
        let mut random_data = vec![0; len];
        StdRng::seed_from_u64(7).fill_bytes(&mut random_data);
        random_data
    }

    fn repeated_json(len: usize) -> Vec<u8> {
        let json_line = br#"{"order":17,"state":"paid"}"#;
        json_line.iter().copied().cycle().take(len).collect()
    }

    #[test]
    fn codecs_round_trip_at_block_boundaries() {
        for bytes in [
            1,
            13,
            MAX_LZ4_BLOCK_BYTES - 1,
            MAX_LZ4_BLOCK_BYTES,
            MAX_LZ4_BLOCK_BYTES + 1,
            3 * MAX_LZ4_BLOCK_BYTES + 5,
        ] {
            for records in [
                repeated_json(bytes),
                random_bytes(bytes),
                [repeated_json(bytes), random_bytes(bytes)].concat(),
            ] {
                for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
                    let mut compressed = Vec::new();
                    compress(codec, &records, &mut compressed).unwrap();
                    assert_eq!(decompress(codec, &compressed, 1 << 20).unwrap(), records, "{codec} {bytes}");
                }
            }
        }
    }

    #[test]
    fn lz4_frame_matches_library_encoder() {
        use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
        let frame_info = FrameInfo::new().block_size(BlockSize::Max64KB).block_mode(BlockMode::Independent);
        let mut encoder = FrameEncoder::with_frame_info(frame_info, Vec::new());
        encoder.write_all(&random_bytes(100)).unwrap();
        // Otherwise the encoder knows the content's size, and adds that optional field to the header.
        encoder.flush().unwrap();
        let mut actual_frame = Vec::new();
        compress_lz4(&random_bytes(100), &mut actual_frame).unwrap();
        assert_eq!(encoder.finish().unwrap(), actual_frame);
    }

    #[test]
    fn compresses_only_compressible_records() {
        for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
            for bytes in
                [100, MIN_BYTES_FOR_COMPRESSIBILITY_TEST, MIN_BYTES_FOR_COMPRESSIBILITY_TEST + 1, 200_000]
            {
                assert_eq!(
                    compress_leaving_header_space(61, codec, &random_bytes(bytes)),
                    Ok(None),
                    "{codec} {bytes}"
                );
            }
            for bytes in
                [600, MIN_BYTES_FOR_COMPRESSIBILITY_TEST, MIN_BYTES_FOR_COMPRESSIBILITY_TEST + 1, 200_000]
            {
                let compressed =
                    compress_leaving_header_space(61, codec, &repeated_json(bytes)).unwrap().unwrap();
                assert_eq!(compressed[..61], [0; 61]);
                assert_eq!(decompress(codec, &compressed[61..], 1 << 20).unwrap(), repeated_json(bytes));
            }
        }
        assert_eq!(compress_leaving_header_space(61, Codec::None, &repeated_json(600)), Ok(None));
    }

    #[test]
    fn one_incompressible_record_does_not_disable_compression() {
        let records = [repeated_json(60_000), random_bytes(30_000), repeated_json(60_000)].concat();
        assert!(compress_leaving_header_space(61, Codec::Lz4, &records).unwrap().is_some());
    }
}
