//! Reports tests that cannot run on this host, so that they are never skipped silently.

use std::io::Write as _;

use crate::trouble::Trouble;

/// Prints a line to stderr, bypassing the test harness's output capture.
pub fn say(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Unwraps `result`, or prints a `SKIPPED` line and returns `None` if the host lacks a prerequisite.
///
/// # Panics
/// Panics on any other error, and on a skip when `CI=true`.
pub fn or_skip<T>(test: &str, result: Result<T, Trouble>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(Trouble::Skip(reason)) => {
            let in_ci = std::env::var("CI").is_ok_and(|ci| ci == "true");
            assert!(!in_ci, "{test} cannot run, and in CI nothing is skipped: {reason}");
            say(&format!("SKIPPED: {test}: {reason}"));
            None
        }
        Err(trouble) => panic!("{test}: {trouble}"),
    }
}
