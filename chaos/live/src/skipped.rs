//! Reports tests that cannot run on this host, so that they are never skipped silently.

use std::io::Write as _;

use crate::error::ChaosError;

/// Prints a line to stderr, bypassing the test harness's output capture.
pub fn print_uncaptured_line(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Unwraps `result`, or prints a `SKIPPED` line and returns `None` if the host lacks a prerequisite.
///
/// # Panics
/// Panics on any other error, and on a skip when `CI=true`.
pub fn unwrap_or_skip<T>(test: &str, result: Result<T, ChaosError>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(ChaosError::ScenarioSkipped(reason)) => {
            let in_ci = std::env::var("CI").is_ok_and(|ci| ci == "true");
            assert!(!in_ci, "{test} cannot run, and in CI nothing is skipped: {reason}");
            print_uncaptured_line(&format!("SKIPPED: {test}: {reason}"));
            None
        }
        Err(error) => panic!("{test}: {error}"),
    }
}
