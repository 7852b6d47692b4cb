//! Saves the region's list of gaps (offset ranges that were deleted before they could be mirrored). The list has its
//! own file, so that it survives a rebuild of the index.
//!
//! The file is read before the links start and rewritten for each new gap. I/O errors are only logged: the list stays
//! in memory, and the region's other nodes also have it.

use std::io;
use std::path::Path;

use meridian_files::{FileReadAccess, replace_file_atomically};
use meridian_region::GapRegistry;

const GAPS_FILE: &str = "gaps";

/// Loads the saved gaps into `gaps`, and registers the callback that saves changes.
pub(super) fn load_gaps_and_persist_changes(gaps: &GapRegistry, data_dir: &Path) {
    let path = data_dir.join(GAPS_FILE);
    let saved_bytes = match std::fs::read(&path) {
        Ok(saved_bytes) => saved_bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            tracing::error!(path = %path.display(), %error, "failed to read the region's list of gaps");
            return;
        }
    };
    let save_gaps = move |bytes: &[u8]| {
        if let Err(error) = replace_file_atomically(&path, bytes, FileReadAccess::SystemDefault) {
            tracing::error!(path = %path.display(), %error, "failed to save the region's list of gaps");
        }
    };
    gaps.open(&saved_bytes, Box::new(save_gaps));
}
