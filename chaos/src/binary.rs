//! Locates the `meridian` binary: `MERIDIAN_BIN` if set, otherwise this checkout's, built on demand.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::locate::locate_meridian;

/// Returns the path of the `meridian` binary.
///
/// # Panics
/// The build fails.
pub fn meridian_binary_path() -> &'static Path {
    static BINARY_PATH: OnceLock<PathBuf> = OnceLock::new();
    // Always build: Cargo updates a binary only for its own package's tests.
    BINARY_PATH.get_or_init(|| locate_meridian(|_| true).expect("the meridian binary can be built"))
}
