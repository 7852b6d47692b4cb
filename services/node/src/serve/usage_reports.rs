//! Saves the usage reports that were not yet mirrored to another region when the node stopped, so that the next start
//! can send them again.
//!
//! ```text
//! "MERUSAGE" | version: u32 | for each report, the oldest first: length: u32 | UsageFrame        (little endian)
//! ```
//!
//! If saving or loading fails, the usage is not billed, and billing reconciliation reports this node. An unreadable
//! file is never modified, because the release that wrote it may be reinstalled.

use std::io;
use std::path::Path;

use meridian_files::{FileReadAccess, replace_file_atomically};

const USAGE_REPORTS_FILE: &str = "usage-reports";
const FILE_MAGIC: &[u8] = b"MERUSAGE";
const FORMAT_VERSION: u32 = 1;

/// Returns the usage reports saved at the last shutdown, or an empty buffer if there is no file.
pub(super) fn load_usage_reports(dir: &Path) -> io::Result<Vec<u8>> {
    let path = dir.join(USAGE_REPORTS_FILE);
    let bytes = match std::fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read?,
    };
    let header = bytes.strip_prefix(FILE_MAGIC).and_then(<[u8]>::split_first_chunk::<4>);
    let reason = match header.map(|(version, reports)| (u32::from_le_bytes(*version), reports)) {
        Some((FORMAT_VERSION, reports)) => return Ok(reports.to_vec()),
        Some((version, _)) => {
            format!(
                "has format {version}, but this release supports format {FORMAT_VERSION}; upgrade this node"
            )
        }
        None => "is damaged; delete the file".to_owned(),
    };
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("{} {reason}", path.display())))
}

/// Replaces the saved usage reports, or deletes the file if `reports` is empty.
pub(super) fn save_usage_reports(dir: &Path, reports: &[u8]) -> io::Result<()> {
    let (path, previous_reports) = (dir.join(USAGE_REPORTS_FILE), load_usage_reports(dir)?);
    if reports.is_empty() {
        return if previous_reports.is_empty() { Ok(()) } else { std::fs::remove_file(path) };
    }
    let bytes = [FILE_MAGIC, &FORMAT_VERSION.to_le_bytes()[..], reports].concat();
    replace_file_atomically(&path, &bytes[..], FileReadAccess::Owner)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn writes_expected_bytes_and_deletes_empty_file() {
        let (dir, reports) = (TempDir::new().unwrap(), b"\x03\0\0\0one");
        let (dir, file) = (dir.path(), dir.path().join("usage-reports"));
        save_usage_reports(dir, reports).unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), b"MERUSAGE\x01\0\0\0\x03\0\0\0one");
        assert_eq!(load_usage_reports(dir).unwrap(), reports);
        for _ in 0..2 {
            save_usage_reports(dir, &[]).unwrap();
            assert!(!file.exists() && load_usage_reports(dir).unwrap().is_empty());
        }
    }

    #[test]
    fn rejects_and_preserves_unreadable_file() {
        let dir = TempDir::new().unwrap();
        let (dir, file) = (dir.path(), dir.path().join(USAGE_REPORTS_FILE));
        for (text, expected) in [("MERUSAGE\x02\0\0\0new", "has format 2"), ("MERUSAGE\x01", "damaged")] {
            std::fs::write(&file, text).unwrap();
            assert!(load_usage_reports(dir).unwrap_err().to_string().contains(expected), "{expected}");
            assert!(save_usage_reports(dir, b"other").is_err() && save_usage_reports(dir, &[]).is_err());
            assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
        }
    }
}
