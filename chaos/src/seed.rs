//! Gives tests reproducible random seeds, and prints messages that the test runner does not capture.

use std::io::Write as _;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// Writes a line to stderr, bypassing the test harness's output capture.
pub fn print_uncaptured_line(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Reports that a test cannot run on this machine. `make test` counts these lines.
///
/// # Panics
/// In CI, where no test may be skipped.
pub fn report_skipped_test(test_name: &str, reason: &str) {
    let in_ci = std::env::var("CI").is_ok_and(|ci| ci == "true");
    assert!(!in_ci, "{test_name} cannot run, and in CI nothing is skipped: {reason}");
    print_uncaptured_line(&format!("SKIPPED: {test_name}: {reason}"));
}

/// The seed of a randomised test. The same seed repeats the test's choices, but not the scheduling of its processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed(pub u64);

impl Seed {
    /// Reads `MERIDIAN_SEED` or picks a random seed, and prints it.
    ///
    /// # Panics
    /// `MERIDIAN_SEED` is not a number.
    pub fn for_test(test_name: &str) -> Self {
        let seed = match std::env::var("MERIDIAN_SEED") {
            Ok(text) => text.parse().unwrap_or_else(|_| panic!("MERIDIAN_SEED={text} is not a number")),
            Err(_) => rand::rng().random_range(0..1_000_000_000),
        };
        print_uncaptured_line(&format!("{test_name}: MERIDIAN_SEED={seed}"));
        Self(seed)
    }

    pub fn rng(self) -> StdRng {
        StdRng::seed_from_u64(self.0)
    }
}
