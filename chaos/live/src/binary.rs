//! Locates the binary under test: `MERIDIAN_BIN`, or else the one next to this program, which is built if missing.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::error::{ChaosError, Context as _};

/// Returns the path of the `meridian` binary.
///
/// # Errors
/// Fails if it is missing and cannot be built.
pub fn find_or_build_meridian() -> Result<PathBuf, ChaosError> {
    if let Some(path) = std::env::var_os("MERIDIAN_BIN") {
        return Ok(path.into());
    }
    let current_exe = std::env::current_exe().context("this program's own path")?;
    // The executable is TARGET/PROFILE/NAME, or TARGET/PROFILE/deps/NAME-HASH for a test.
    let dir = current_exe.ancestors().skip(1).find(|dir| !dir.ends_with("deps"));
    let dir =
        dir.ok_or_else(|| ChaosError::harness_failure("this executable is not in a build directory"))?;
    let binary = dir.join("meridian");
    if !binary.exists() {
        build_meridian_binary(dir)?;
    }
    Ok(binary)
}

fn build_meridian_binary(dir: &Path) -> Result<(), ChaosError> {
    let profile = dir.file_name().and_then(|name| name.to_str()).unwrap_or("debug");
    let profile = if profile == "debug" { "dev" } else { profile };
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let status = Command::new(cargo)
        .args(["build", "--quiet", "--locked", "--bin", "meridian", "--profile", profile])
        // Also build `meridian-workspace-hack`, so that dependencies get the same features as in a workspace build and
        // are not recompiled.
        .args(["-p", "meridian-cli", "-p", "meridian-workspace-hack"])
        .status()
        .context("cargo build")?;
    if status.success() {
        Ok(())
    } else {
        Err(ChaosError::harness_failure(format!("the binary cannot be built ({status})")))
    }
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
