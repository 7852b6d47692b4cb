//! Locates the binary under test: `MERIDIAN_BIN`, or else the one next to this program, which is built if missing.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::trouble::{Context as _, Trouble};

/// Returns the path of the `meridian` binary.
///
/// # Errors
/// Fails if it is missing and cannot be built.
pub fn meridian() -> Result<PathBuf, Trouble> {
    if let Some(named) = std::env::var_os("MERIDIAN_BIN") {
        return Ok(named.into());
    }
    let own = std::env::current_exe().context("this program's own path")?;
    // The executable is TARGET/PROFILE/NAME, or TARGET/PROFILE/deps/NAME-HASH for a test.
    let folder = own.ancestors().skip(1).find(|folder| !folder.ends_with("deps"));
    let folder = folder.ok_or_else(|| Trouble::tool("this program lies in no build folder"))?;
    let binary = folder.join("meridian");
    if !binary.exists() {
        build(folder)?;
    }
    Ok(binary)
}

fn build(folder: &Path) -> Result<(), Trouble> {
    let profile = folder.file_name().and_then(|name| name.to_str()).unwrap_or("debug");
    let profile = if profile == "debug" { "dev" } else { profile };
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let built = Command::new(cargo)
        .args(["build", "--quiet", "--locked", "--bin", "meridian", "--profile", profile])
        // The second package selects the dependency features of a workspace build, so that nothing is rebuilt.
        .args(["-p", "meridian-cli", "-p", "meridian-workspace-hack"])
        .status()
        .context("cargo build")?;
    if built.success() { Ok(()) } else { Err(Trouble::tool(format!("the binary cannot be built ({built})"))) }
}

/// Hard-links the binary into `dir`, so that a concurrent rebuild does not affect the cluster.
///
/// # Errors
/// Fails if there is no binary.
pub fn pinned(folder: &Path) -> Result<PathBuf, Trouble> {
    let (binary, pin) = (meridian()?, folder.join("meridian"));
    match std::fs::hard_link(&binary, &pin) {
        Ok(()) => Ok(pin),
        // Linking fails across file systems, so use the original.
        Err(_) => Ok(binary),
    }
}
