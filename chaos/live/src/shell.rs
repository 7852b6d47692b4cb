//! Runs system programs such as `ip`, `nft` and `losetup`, and includes their stderr in errors.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::error::{ChaosError, Context as _};

/// The directories in which to look for programs. `PATH` is not used, because it may lack the sbin directories.
const PROGRAM_SEARCH_DIRS: [&str; 6] =
    ["/usr/sbin", "/usr/bin", "/sbin", "/bin", "/usr/local/sbin", "/usr/local/bin"];

/// Returns the path of a program, if it is installed.
pub fn find_program(name: &str) -> Option<PathBuf> {
    PROGRAM_SEARCH_DIRS.iter().map(|dir| Path::new(dir).join(name)).find(|path| path.exists())
}

/// Runs a program to completion and returns its stdout.
///
/// # Errors
/// Returns [`ChaosError::ScenarioSkipped`] if the program is not installed, and an error if it fails.
pub fn run_program(name: &str, arguments: &[&str]) -> Result<String, ChaosError> {
    run_program_with_input(name, arguments, "")
}

/// Like [`run_program`], but writes `input` to the program's stdin.
///
/// # Errors
/// The program is not installed, cannot be started or exits with a failure status.
pub fn run_program_with_input(name: &str, arguments: &[&str], input: &str) -> Result<String, ChaosError> {
    let path = find_program(name)
        .ok_or_else(|| ChaosError::ScenarioSkipped(format!("this machine has no `{name}`")))?;
    let command_line = || format!("{name} {}", arguments.join(" "));
    let mut child = Command::new(path)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context(command_line())?;
    if let Some(mut stdin) = child.stdin.take() {
        // The program may have exited without reading. Its exit status reports any problem.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().context(command_line())?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        let stderr = String::from_utf8_lossy(&output.stderr);
        Err(ChaosError::HarnessFailure(format!(
            "{} failed ({}): {}",
            command_line(),
            output.status,
            stderr.trim()
        )))
    }
}
