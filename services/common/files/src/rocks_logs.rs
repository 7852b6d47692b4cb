//! Detects write-ahead logs and manifests that would make RocksDB hang on open.
//!
//! One flipped bit can make a record look like one from a recycled log file, which Meridian never uses. RocksDB 11.8
//! then rereads that record for ever.

use std::path::{Path, PathBuf};
use std::{fs, io};

const ROCKSDB_LOG_BLOCK_BYTES: usize = 32 * 1024;
const ROCKSDB_RECORD_HEADER_BYTES: usize = 7;
/// The record types that only occur in recycled log files.
const RECYCLED_LOG_RECORD_TYPES: [u8; 6] = [5, 6, 7, 8, 11, 131];

/// Returns the first write-ahead log or manifest in `dir` that would make RocksDB hang. RocksDB hangs on a record whose
/// type is one of those reserved for recycled log files.
pub fn find_log_that_hangs_rocksdb(dir: &Path) -> io::Result<Option<PathBuf>> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !name.starts_with("MANIFEST-") && !name.ends_with(".log") {
            continue;
        }
        match fs::read(&path) {
            Ok(log) if log.chunks(ROCKSDB_LOG_BLOCK_BYTES).any(has_recycled_log_record) => {
                return Ok(Some(path));
            }
            Ok(_) => {}
            // Ignore a log file that a running RocksDB deleted after the directory was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Returns whether a block of a RocksDB log contains a record of a recyclable type. Like RocksDB, this ignores the rest
/// of the block after an invalid record.
fn has_recycled_log_record(mut block: &[u8]) -> bool {
    while let Some(&[_, _, _, _, length_low, length_high, record_type]) =
        block.first_chunk::<ROCKSDB_RECORD_HEADER_BYTES>()
    {
        if RECYCLED_LOG_RECORD_TYPES.contains(&record_type) {
            return true;
        }
        let record_len = usize::from(u16::from_le_bytes([length_low, length_high]));
        match block.get(ROCKSDB_RECORD_HEADER_BYTES + record_len..) {
            Some(rest) if (record_type, record_len) != (0, 0) => block = rest,
            _ => return false,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_log_record(record_type: u8, bytes: &[u8]) -> Vec<u8> {
        let record_len = (bytes.len() as u16).to_le_bytes();
        [&[9, 9, 9, 9, record_len[0], record_len[1], record_type][..], bytes].concat()
    }

    #[test]
    fn detects_record_that_would_hang_rocksdb() {
        let dir = tempfile::tempdir().unwrap();
        let write_file = |name: &str, bytes: &[u8]| fs::write(dir.path().join(name), bytes).unwrap();
        let valid_log =
            [encode_log_record(1, b"abc"), encode_log_record(2, &[5; 40]), encode_log_record(4, b"")]
                .concat();
        write_file("MANIFEST-000004", &valid_log);
        write_file("000007.log", &[&valid_log[..], &[0; 100]].concat());
        write_file("000008.log", &[&valid_log[..], &valid_log[..20]].concat());
        write_file("000009.sst", &encode_log_record(5, b""));
        assert_eq!(find_log_that_hangs_rocksdb(dir.path()).unwrap(), None);
        // Put the damage in the second block, as a complete record with one flipped type bit.
        let padding_bytes = ROCKSDB_LOG_BLOCK_BYTES - valid_log.len() - ROCKSDB_RECORD_HEADER_BYTES;
        let blocks = [
            &valid_log[..],
            &encode_log_record(1, &vec![0; padding_bytes]),
            &valid_log,
            &encode_log_record(1 ^ 4, b"abc"),
        ]
        .concat();
        write_file("000010.log", &blocks);
        assert_eq!(find_log_that_hangs_rocksdb(dir.path()).unwrap(), Some(dir.path().join("000010.log")));
    }
}
