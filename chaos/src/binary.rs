//! Locates the `meridian` binary: `MERIDIAN_BIN` if set, otherwise this checkout's, built on demand.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// Returns the path of the `meridian` binary.
///
/// # Panics
/// The build fails.
pub fn meridian_binary_path() -> &'static Path {
    static BINARY_PATH: OnceLock<PathBuf> = OnceLock::new();
    BINARY_PATH.get_or_init(|| std::env::var_os("MERIDIAN_BIN").map_or_else(build_binary, PathBuf::from))
}

/// Builds the binary in this test's profile, because Cargo builds a binary automatically only for its own package's
/// tests.
fn build_binary() -> PathBuf {
    let test_exe = std::env::current_exe().expect("the test executable has a path");
    // The test executable is at `TARGET/PROFILE/deps/NAME-HASH`.
    let profile_dir =
        test_exe.ancestors().nth(2).expect("the test executable is in the target directory").to_owned();
    let profile = profile_dir.file_name().and_then(|name| name.to_str()).unwrap_or("debug");
    let profile = if profile == "debug" { "dev" } else { profile };
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let status = Command::new(cargo)
        .args(["build", "--quiet", "--locked", "--bin", "meridian", "--profile", profile])
        // Building `meridian-workspace-hack` too selects the same dependency features as a workspace build, so that no
        // dependency is rebuilt.
        .args(["-p", "meridian-cli", "-p", "meridian-workspace-hack"])
        .status();
    assert!(
        status.as_ref().is_ok_and(std::process::ExitStatus::success),
        "the binary cannot be built: {status:?}"
    );
    profile_dir.join("meridian")
}
