//! The line-by-line trace of a simulation run. The lines are always hashed, so that runs can be compared, but are
//! stored only on request.

use std::fmt::{self, Write as _};

use xxhash_rust::xxh3::Xxh3;

/// The log of one simulation run, with a running hash. The hash covers every byte of the log, so two runs with the same
/// hash behaved identically.
pub struct Trace {
    hasher: Xxh3,
    line_buffer: String,
    stored_lines: Option<Vec<String>>,
}

impl Trace {
    /// Creates an empty trace, which stores its lines if `store_lines` is set.
    pub fn new(store_lines: bool) -> Self {
        Self { hasher: Xxh3::new(), line_buffer: String::new(), stored_lines: store_lines.then(Vec::new) }
    }

    /// Adds a line stamped with the simulated time.
    pub fn write_line(&mut self, now_us: u64, message: fmt::Arguments<'_>) {
        self.line_buffer.clear();
        let _ = write!(self.line_buffer, "{:>5}.{:06} ", now_us / 1_000_000, now_us % 1_000_000);
        let _ = self.line_buffer.write_fmt(message);
        self.hasher.update(self.line_buffer.as_bytes());
        self.hasher.update(b"\n");
        if let Some(lines) = &mut self.stored_lines {
            lines.push(self.line_buffer.clone());
        }
    }

    /// Returns the hash of all lines so far.
    pub fn hash(&self) -> u128 {
        self.hasher.digest128()
    }

    /// Returns the stored lines, or nothing if storing was disabled.
    pub fn into_lines(self) -> Vec<String> {
        self.stored_lines.unwrap_or_default()
    }
}
