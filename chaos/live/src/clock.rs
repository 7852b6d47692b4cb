//! Skews a node's wall clock with libfaketime, controlled through a file.

use std::path::{Path, PathBuf};

use crate::trouble::{Context as _, Trouble};

/// Install locations on Debian and its derivatives.
const LIBRARIES: [&str; 3] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
];

/// The wall clock of processes started with its [`environment`](FakeClock::environment). Their monotonic clock is
/// unaffected, as on a real machine whose clock is stepped.
#[derive(Debug)]
pub struct Clock {
    library: PathBuf,
    file: PathBuf,
}

impl Clock {
    /// Creates a clock with no offset, controlled through `file`.
    ///
    /// # Errors
    /// Returns [`ChaosError::Skip`] without libfaketime.
    pub fn new(file: &Path) -> Result<Self, Trouble> {
        let library = LIBRARIES.iter().map(PathBuf::from).find(|path| path.exists());
        let library = library.ok_or_else(|| Trouble::Skip("this machine has no libfaketime".to_owned()))?;
        let this = Self { library, file: file.to_owned() };
        this.step(0)?;
        Ok(this)
    }

    /// Sets the offset from real time. Processes see it within a second.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn step(&self, seconds: i64) -> Result<(), Trouble> {
        // Replace the file atomically, so that readers see either the old or the new offset.
        let new = self.file.with_extension("new");
        std::fs::write(&new, format!("{seconds:+}\n")).context(new.display())?;
        std::fs::rename(&new, &self.file).context(self.file.display())
    }

    /// Returns the environment variables that make a process use this clock.
    pub fn environment(&self) -> Vec<(&'static str, PathBuf)> {
        vec![
            ("LD_PRELOAD", self.library.clone()),
            ("FAKETIME_TIMESTAMP_FILE", self.file.clone()),
            ("FAKETIME_CACHE_DURATION", "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
        ]
    }
}
