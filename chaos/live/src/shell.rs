//! Runs system programs such as `ip`, `nft` and `losetup`, and includes their stderr in errors.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::trouble::{Context as _, Trouble};

/// Searched instead of `PATH`, which may lack the sbin directories.
const FOLDERS: [&str; 6] = ["/usr/sbin", "/usr/bin", "/sbin", "/bin", "/usr/local/sbin", "/usr/local/bin"];

/// Returns the path of a program, if it is installed.
pub fn program(name: &str) -> Option<PathBuf> {
    FOLDERS.iter().map(|folder| Path::new(folder).join(name)).find(|path| path.exists())
}

/// Runs a program to completion and returns its stdout.
///
/// # Errors
/// Returns [`ChaosError::Skip`] if the program is not installed, and an error if it fails.
pub fn run(name: &str, arguments: &[&str]) -> Result<String, Trouble> {
    run_with_input(name, arguments, "")
}

/// Like [`run`], but writes `input` to the program's stdin.
///
/// # Errors
/// See [`run`].
pub fn run_with_input(name: &str, arguments: &[&str], input: &str) -> Result<String, Trouble> {
    let path = program(name).ok_or_else(|| Trouble::Skip(format!("this machine has no `{name}`")))?;
    let what = || format!("{name} {}", arguments.join(" "));
    let mut child = Command::new(path)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context(what())?;
    if let Some(mut stdin) = child.stdin.take() {
        // The program may have exited without reading. Its exit status reports any problem.
        let _ = stdin.write_all(input.as_bytes());
    }
    let ended = child.wait_with_output().context(what())?;
    if ended.status.success() {
        Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
    } else {
        let said = String::from_utf8_lossy(&ended.stderr);
        Err(Trouble::Tool(format!("{} failed ({}): {}", what(), ended.status, said.trim())))
    }
}
