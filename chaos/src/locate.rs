//! Finds or builds the `meridian` binary. `meridian-chaos-live` also compiles this file.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns `MERIDIAN_BIN`, or else the binary of this program's profile, which is built first if `needs_build` holds.
pub fn locate_meridian(needs_build: fn(&Path) -> bool) -> io::Result<PathBuf> {
    if let Some(path) = std::env::var_os("MERIDIAN_BIN") {
        return Ok(path.into());
    }
    let current_exe = std::env::current_exe()?;
    // The executable is TARGET/PROFILE/NAME, or TARGET/PROFILE/deps/NAME-HASH for a test.
    let dir = current_exe.ancestors().skip(1).find(|dir| !dir.ends_with("deps"));
    let dir = dir.ok_or_else(|| io::Error::other("this executable is not in a build directory"))?;
    let binary = dir.join("meridian");
    if !needs_build(&binary) {
        return Ok(binary);
    }
    let profile = dir.file_name().and_then(|name| name.to_str()).unwrap_or("debug");
    let profile = if profile == "debug" { "dev" } else { profile };
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let status = Command::new(cargo)
        .args(["build", "--quiet", "--locked", "--bin", "meridian", "--profile", profile])
        // `meridian-workspace-hack` selects the features of a workspace build, so that no dependency is rebuilt.
        .args(["-p", "meridian-cli", "-p", "meridian-workspace-hack"])
        .status()?;
    if status.success() {
        Ok(binary)
    } else {
        Err(io::Error::other(format!("cargo build failed ({status})")))
    }
}
