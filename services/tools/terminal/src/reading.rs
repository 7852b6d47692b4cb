//! Shows the progress of a verification on stderr: a bar on a terminal, or a line every few seconds otherwise.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use meridian_sdk::verify::Progress;
use parking_lot::Mutex;

use crate::human;

const LINE_EVERY: Duration = Duration::from_secs(5);

/// A progress display for a verification.
pub struct Reading {
    bar: Option<ProgressBar>,
    begun: Instant,
    said: Mutex<Instant>,
}

impl Default for Reading {
    fn default() -> Self {
        Self::new()
    }
}

impl Reading {
    /// Starts the display.
    pub fn new() -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new(0);
            if let Ok(style) =
                ProgressStyle::with_template("{elapsed_precise} [{wide_bar}] {percent:>3}% {msg}")
            {
                bar.set_style(style.progress_chars("=> "));
            }
            bar
        });
        let now = Instant::now();
        Self { bar, begun: now, said: Mutex::new(now) }
    }

    /// Shows the progress of a stream's verification.
    pub fn show(&self, progress: Progress) {
        self.show_part(progress.events, progress.of, progress.bytes);
    }

    /// Reports that `done` of `total` units are complete and `bytes` have been read.
    pub fn show_part(&self, done: u64, of: u64, bytes: u64) {
        let rate = bytes as f64 / self.begun.elapsed().as_secs_f64().max(0.001);
        let message = format!("{} read, {}/s", human::bytes(bytes), human::bytes(rate as u64));
        if let Some(bar) = &self.bar {
            bar.set_length(of);
            bar.set_position(done.min(of));
            bar.set_message(message);
            return;
        }
        let mut said = self.said.lock();
        if said.elapsed() >= LINE_EVERY {
            *said = Instant::now();
            eprintln!("{}% verified: {message}", percent(done, of));
        }
    }

    /// Removes the progress bar.
    pub fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Clamps to 100, because the last frame can extend past the compared range.
fn percent(done: u64, of: u64) -> u64 {
    (done.saturating_mul(100) / of.max(1)).min(100)
}
