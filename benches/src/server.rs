//! Locates the server binary: either `MERIDIAN_BIN`, or a build with this program's profile.

use std::path::PathBuf;
use std::process::Command;

use crate::error::{BenchError, wrap_io_error};

/// The profile that this program was built with.
pub const CURRENT_BUILD_PROFILE: BuildProfile =
    if cfg!(debug_assertions) { BuildProfile::Dev } else { BuildProfile::Release };

/// A cargo profile of this workspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BuildProfile {
    Dev,
    Release,
}

impl BuildProfile {
    /// Returns the cargo flag that selects this profile.
    pub const fn cargo_flag(self) -> Option<&'static str> {
        match self {
            Self::Dev => None,
            Self::Release => Some("--release"),
        }
    }
}

/// A `meridian` executable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerBinary {
    pub path: PathBuf,
    /// The build profile, or `None` if the binary came from `MERIDIAN_BIN`.
    pub profile: Option<BuildProfile>,
}

impl ServerBinary {
    /// Returns the binary that `MERIDIAN_BIN` names, or builds one.
    pub fn find() -> Result<Self, BenchError> {
        if let Some(path) = std::env::var_os("MERIDIAN_BIN") {
            let path = PathBuf::from(path).canonicalize().map_err(wrap_io_error(
                "find the file that MERIDIAN_BIN names; name a `meridian`, or unset it",
            ))?;
            return Ok(Self { path, profile: None });
        }
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut build_command = Command::new(cargo);
        build_command
            .args(["build", "--locked", "-p", "meridian-cli", "--bin", "meridian"])
            .args(CURRENT_BUILD_PROFILE.cargo_flag());
        let status = build_command
            .status()
            .map_err(wrap_io_error("run cargo; name a binary by MERIDIAN_BIN instead"))?;
        if !status.success() {
            return Err(BenchError::other("cargo could not build `meridian`: see above"));
        }
        // Cargo puts both executables in the same directory.
        let current_exe = std::env::current_exe().map_err(wrap_io_error("find this program's own file"))?;
        let path = current_exe.with_file_name("meridian");
        if !path.is_file() {
            return Err(BenchError::other(
                "there is no `meridian` beside this program: run it by `make bench` or `cargo run`, or set MERIDIAN_BIN",
            ));
        }
        Ok(Self { path, profile: Some(CURRENT_BUILD_PROFILE) })
    }
}
