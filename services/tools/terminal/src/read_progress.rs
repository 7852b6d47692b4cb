//! Shows the progress of `meridian verify` on stderr: a bar on a terminal, or a line every few seconds otherwise.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use meridian_sdk::verify::Progress;
use parking_lot::Mutex;

use crate::human;

const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

/// A progress display for a verification.
pub struct ReadProgress {
    bar: Option<ProgressBar>,
    started_at: Instant,
    last_printed_at: Mutex<Instant>,
}

impl Default for ReadProgress {
    fn default() -> Self {
        Self::new()
    }
}

impl ReadProgress {
    /// Starts the display.
    pub fn new() -> Self {
        let progress_bar = std::io::stderr().is_terminal().then(|| {
            let progress_bar = ProgressBar::new(0);
            if let Ok(style) =
                ProgressStyle::with_template("{elapsed_precise} [{wide_bar}] {percent:>3}% {msg}")
            {
                progress_bar.set_style(style.progress_chars("=> "));
            }
            progress_bar
        });
        let now = Instant::now();
        Self { bar: progress_bar, started_at: now, last_printed_at: Mutex::new(now) }
    }

    /// Shows the progress of a stream's verification.
    pub fn update(&self, progress: Progress) {
        self.set_progress(progress.events, progress.of, progress.bytes);
    }

    /// Shows that `completed_units` of `total_units` are done, and the read rate from `bytes_read`.
    pub fn set_progress(&self, completed_units: u64, total_units: u64, bytes_read: u64) {
        let bytes_per_sec = bytes_read as f64 / self.started_at.elapsed().as_secs_f64().max(0.001);
        let message = format!(
            "{} read, {}/s",
            human::format_bytes(bytes_read),
            human::format_bytes(bytes_per_sec as u64)
        );
        if let Some(bar) = &self.bar {
            bar.set_length(total_units);
            bar.set_position(completed_units.min(total_units));
            bar.set_message(message);
            return;
        }
        let mut last_printed_at = self.last_printed_at.lock();
        if last_printed_at.elapsed() >= PROGRESS_LINE_INTERVAL {
            *last_printed_at = Instant::now();
            eprintln!("{}% verified: {message}", percent_complete(completed_units, total_units));
        }
    }

    /// Removes the progress bar.
    pub fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Returns the completed percentage, capped at 100 because the last frame can extend past the verified range.
fn percent_complete(completed_units: u64, total_units: u64) -> u64 {
    (completed_units.saturating_mul(100) / total_units.max(1)).min(100)
}
