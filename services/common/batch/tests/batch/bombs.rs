//! Tests that decompression bombs are rejected with the size cap error and are never held in memory.
#![cfg(target_os = "linux")]

use std::io::{self, Read, Write};
use std::process::Command;

use crate::common::raw_batch;
use meridian_batch::{BatchError, BatchLimits, Codec, validate_batch};

/// The environment variable that marks the child process in which the test runs alone.
const ISOLATED_CHILD_ENV_VAR: &str = "MERIDIAN_TEST_ISOLATED";
const GIB: u64 = 1 << 30;
const LIMITS: BatchLimits = BatchLimits::DEFAULT;
/// The memory that rejecting a decompression bomb may use: enough for the records up to the size limit, the decoder's
/// window and buffer growth.
const MAX_MEMORY_GROWTH_BYTES: u64 = 40 << 20;

fn proc_status_bytes(field: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
}

/// Runs `work` and returns by how many bytes the process's peak memory use exceeded its use before the call.
fn peak_memory_growth(work: impl FnOnce()) -> u64 {
    // Reset the peak to the current usage (proc(5), clear_refs), or an earlier peak would hide this one.
    std::fs::write("/proc/self/clear_refs", "5").unwrap();
    let initial_rss = proc_status_bytes("VmRSS:");
    work();
    proc_status_bytes("VmHWM:").saturating_sub(initial_rss)
}

fn write_zeros(out: &mut impl Write, byte_count: u64) {
    io::copy(&mut io::repeat(0).take(byte_count), out).unwrap();
}

fn gzip_bomb() -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    write_zeros(&mut encoder, GIB);
    encoder.finish().unwrap()
}

fn lz4_bomb(block: lz4_flex::frame::BlockSize) -> Vec<u8> {
    let frame = lz4_flex::frame::FrameInfo::new().block_size(block);
    let mut encoder = lz4_flex::frame::FrameEncoder::with_frame_info(frame, Vec::new());
    write_zeros(&mut encoder, GIB);
    encoder.finish().unwrap()
}

fn zstd_bomb() -> Vec<u8> {
    let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), 1).unwrap();
    write_zeros(&mut encoder, GIB);
    encoder.finish().unwrap()
}

/// Builds a Snappy bomb of only 128 MiB, because Snappy compresses at most 20:1 and the result must fit in a batch.
fn snappy_bomb() -> Vec<u8> {
    let mut block = snap::raw::Encoder::new().compress_vec(&vec![0; 1 << 20]).unwrap();
    block.splice(..0, (block.len() as u32).to_be_bytes());
    [&b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01"[..], &block.repeat(128)].concat()
}

#[test]
fn bombs_and_forged_lengths_use_bounded_memory() {
    use lz4_flex::frame::BlockSize;
    // Rerun this test alone in a child process, because memory is measured for the whole process.
    if std::env::var_os(ISOLATED_CHILD_ENV_VAR).is_none() {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "bombs::bombs_and_forged_lengths_use_bounded_memory"])
            .env(ISOLATED_CHILD_ENV_VAR, "1")
            .output()
            .unwrap();
        let child_stdout = String::from_utf8_lossy(&output.stdout);
        assert!(
            child_stdout.contains("ok. 1 passed"),
            "{child_stdout}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        return;
    }
    let bombs = [
        (Codec::Gzip, gzip_bomb()),
        (Codec::Snappy, snappy_bomb()),
        (Codec::Lz4, lz4_bomb(BlockSize::Max4MB)),
        // LZ4 frames with 64 KiB blocks need their own test case. Kafka and Meridian write that block size, so it has
        // a separate decoding path.
        (Codec::Lz4, lz4_bomb(BlockSize::Max64KB)),
        (Codec::Zstd, zstd_bomb()),
    ];
    let forged_streams: [(Codec, &[u8]); 7] = [
        // An empty uncompressed LZ4 block, which Kafka treats as the end of the frame.
        (Codec::Lz4, b"\x04\x22\x4d\x18\x60\x40\x82\0\0\0\x80\0\0\0\0"),
        // Two raw Snappy streams that declare 4 GiB − 1 of content: one is six bytes long, and the other has trailing
        // data.
        (Codec::Snappy, b"\xff\xff\xff\xff\x0f\0"),
        (
            Codec::Snappy,
            b"\xff\xff\xff\xff\x0f\0aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
        ),
        // Two framed Snappy streams: one has a block length of 4 GiB − 1, and the other declares 7 MiB of content.
        (Codec::Snappy, b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01\xff\xff\xff\xff\0"),
        (Codec::Snappy, b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01\0\0\0\x05\x80\x80\xc0\x03\0"),
        // Two Zstandard frames: one declares a 2 GiB decoding window, and the other a single segment of 2 TiB.
        (Codec::Zstd, b"\x28\xb5\x2f\xfd\x00\xa8\x01\x00\x00"),
        (Codec::Zstd, b"\x28\xb5\x2f\xfd\xe0\0\0\0\0\0\x02\0\0\x01\x00\x00"),
    ];
    let growth_bytes = peak_memory_growth(|| {
        for (codec, bomb) in &bombs {
            assert!(bomb.len() + 61 < LIMITS.max_batch_bytes, "{codec}: {} bytes", bomb.len());
            let batch = raw_batch(i16::from(codec.id()), 1, bomb);
            let size_limit_error = BatchError::Uncompressed { limit: LIMITS.max_uncompressed_bytes };
            assert_eq!(validate_batch(&batch, &LIMITS), Err(size_limit_error), "{codec}");
        }
    });
    assert!(growth_bytes < MAX_MEMORY_GROWTH_BYTES, "the bombs took {growth_bytes} bytes");

    let growth_bytes = peak_memory_growth(|| {
        for (codec, forged) in forged_streams {
            let error = validate_batch(&raw_batch(i16::from(codec.id()), 1, forged), &LIMITS).unwrap_err();
            assert!(
                matches!(error, BatchError::Decompress { .. } | BatchError::Uncompressed { .. }),
                "{codec}: {error:?}"
            );
        }
        // Records that declare a huge count or length must be rejected without allocating memory for that size.
        for records in [&[0xfe, 0xff, 0xff, 0xff, 0x0f][..], &[12, 0, 0, 0, 1, 0xfe, 0xff, 0xff, 0xff, 0x0f]]
        {
            assert!(validate_batch(&raw_batch(0, LIMITS.max_events as i32, records), &LIMITS).is_err());
        }
    });
    assert!(growth_bytes < 1 << 20, "the lies took {growth_bytes} bytes");

    // Verify that the measurement detects a real allocation.
    let growth_bytes = peak_memory_growth(|| assert!(vec![1u8; 64 << 20].iter().all(|byte| *byte == 1)));
    assert!(growth_bytes > MAX_MEMORY_GROWTH_BYTES, "64 MiB were held, {growth_bytes} bytes were seen");
}
