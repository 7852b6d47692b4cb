//! Detects write-ahead logs and manifests that would make RocksDB hang on open.
//!
//! One flipped bit can make a record look like one from a recycled log file, which Meridian never uses. RocksDB 11.8
//! then rereads that record for ever.

use std::path::{Path, PathBuf};
use std::{fs, io};

const BLOCK: usize = 32 * 1024;
const HEADER: usize = 7;
/// The record types that only occur in recycled log files.
const OF_REUSED_FILES: [u8; 6] = [5, 6, 7, 8, 11, 131];

/// Returns the first log in `dir` that contains a recyclable record.
///
/// # Errors
/// Fails if the directory or a log in it cannot be read.
pub fn endless_rocks_log(folder: &Path) -> io::Result<Option<PathBuf>> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !name.starts_with("MANIFEST-") && !name.ends_with(".log") {
            continue;
        }
        match fs::read(&path) {
            Ok(log) if log.chunks(BLOCK).any(is_endless) => return Ok(Some(path)),
            Ok(_) => {}
            // The running process has deleted the log in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Scans a block as RocksDB does, skipping the rest after an invalid record.
fn is_endless(mut block: &[u8]) -> bool {
    while let Some(&[_, _, _, _, low, high, kind]) = block.first_chunk::<HEADER>() {
        if OF_REUSED_FILES.contains(&kind) {
            return true;
        }
        let length = usize::from(u16::from_le_bytes([low, high]));
        match block.get(HEADER + length..) {
            Some(rest) if (kind, length) != (0, 0) => block = rest,
            _ => return false,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u8, bytes: &[u8]) -> Vec<u8> {
        let length = (bytes.len() as u16).to_le_bytes();
        [&[9, 9, 9, 9, length[0], length[1], kind][..], bytes].concat()
    }

    #[test]
    fn a_record_that_rocksdb_would_read_for_ever_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| fs::write(folder.path().join(name), bytes).unwrap();
        let whole = [record(1, b"abc"), record(2, &[5; 40]), record(4, b"")].concat();
        write("MANIFEST-000004", &whole);
        write("000007.log", &[&whole[..], &[0; 100]].concat());
        write("000008.log", &[&whole[..], &whole[..20]].concat());
        write("000009.sst", &record(5, b""));
        assert_eq!(endless_rocks_log(folder.path()).unwrap(), None);
        // Put the damage in the second block, as a complete record with one flipped type bit.
        let rest = BLOCK - whole.len() - HEADER;
        let blocks = [&whole[..], &record(1, &vec![0; rest]), &whole, &record(1 ^ 4, b"abc")].concat();
        write("000010.log", &blocks);
        assert_eq!(endless_rocks_log(folder.path()).unwrap(), Some(folder.path().join("000010.log")));
    }
}
