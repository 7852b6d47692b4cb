//! Locates the binary under test: `MERIDIAN_BIN`, or else the one next to this program, which is built if missing.

use std::path::{Path, PathBuf};

use crate::error::{ChaosError, Context as _};
use crate::locate::locate_meridian;

/// Returns the path of the `meridian` binary.
///
/// # Errors
/// Fails if it is missing and cannot be built.
pub fn find_or_build_meridian() -> Result<PathBuf, ChaosError> {
    locate_meridian(|binary| !binary.exists()).context("cannot build the meridian binary")
}

/// Hard-links the binary into `dir`, so that a concurrent rebuild does not affect the cluster.
///
/// # Errors
/// Fails if there is no binary.
pub fn hard_link_binary(dir: &Path) -> Result<PathBuf, ChaosError> {
    let (binary, link) = (find_or_build_meridian()?, dir.join("meridian"));
    match std::fs::hard_link(&binary, &link) {
        Ok(()) => Ok(link),
        // A hard link cannot cross file systems, so use the original binary.
        Err(_) => Ok(binary),
    }
}
