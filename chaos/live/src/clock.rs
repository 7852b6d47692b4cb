//! Skews a node's wall clock with libfaketime, controlled through a file.

use std::path::{Path, PathBuf};

use crate::error::{ChaosError, Context as _};

/// Install locations on Debian and its derivatives.
const LIBFAKETIME_PATHS: [&str; 3] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
];

/// A fake wall clock for processes started with its [`env_vars`](FakeClock::env_vars). Their monotonic clock is
/// unaffected, as on a real machine whose clock is stepped.
#[derive(Debug)]
pub struct FakeClock {
    libfaketime_path: PathBuf,
    offset_file: PathBuf,
}

impl FakeClock {
    /// Creates a clock with no offset, controlled through `file`.
    ///
    /// # Errors
    /// Returns [`ChaosError::ScenarioSkipped`] without libfaketime.
    pub fn new(file: &Path) -> Result<Self, ChaosError> {
        let libfaketime_path = LIBFAKETIME_PATHS.iter().map(PathBuf::from).find(|path| path.exists());
        let libfaketime_path = libfaketime_path
            .ok_or_else(|| ChaosError::ScenarioSkipped("this machine has no libfaketime".to_owned()))?;
        let clock = Self { libfaketime_path, offset_file: file.to_owned() };
        clock.set_offset(0)?;
        Ok(clock)
    }

    /// Sets the offset from real time. Processes see it within a second.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_offset(&self, seconds: i64) -> Result<(), ChaosError> {
        // Replace the file atomically, so that readers see either the old or the new offset.
        let temp_path = self.offset_file.with_extension("new");
        std::fs::write(&temp_path, format!("{seconds:+}\n")).context(temp_path.display())?;
        std::fs::rename(&temp_path, &self.offset_file).context(self.offset_file.display())
    }

    /// Returns the environment variables that make a process use this clock.
    pub fn env_vars(&self) -> Vec<(&'static str, PathBuf)> {
        vec![
            ("LD_PRELOAD", self.libfaketime_path.clone()),
            ("FAKETIME_TIMESTAMP_FILE", self.offset_file.clone()),
            ("FAKETIME_CACHE_DURATION", "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
        ]
    }
}
