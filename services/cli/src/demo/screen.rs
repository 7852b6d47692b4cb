//! Shows the demo's progress: a progress bar and a line per region on a terminal, or periodic lines otherwise.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use meridian_terminal::human;
use parking_lot::Mutex;

const NON_TERMINAL_PRINT_INTERVAL: Duration = Duration::from_secs(2);

/// The demo's progress display on stderr.
pub struct ProgressDisplay {
    bars: MultiProgress,
    is_terminal: bool,
    display_state: Mutex<Option<ProgressDisplayState>>,
}

struct ProgressDisplayState {
    total_events: u64,
    acked_events_bar: ProgressBar,
    region_bars: Vec<ProgressBar>,
    last_printed_at: Instant,
}

impl ProgressDisplay {
    pub fn new() -> Self {
        Self {
            bars: MultiProgress::new(),
            is_terminal: std::io::stderr().is_terminal(),
            display_state: Mutex::new(None),
        }
    }

    /// Prints a permanent line above the progress bars.
    pub fn println(&self, text: impl AsRef<str>) {
        if self.is_terminal {
            // Ignore errors, since a closed terminal should not stop the demo.
            let _ = self.bars.println(text);
        } else {
            eprintln!("{}", text.as_ref());
        }
    }

    /// Shows the progress bars.
    pub fn start_progress(&self, total_events: u64, region_bars: &[&str]) {
        let style_from_template = |template: &str| {
            let progress_style = ProgressStyle::with_template(template);
            progress_style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> ")
        };
        let acked_events_bar = self.bars.add(ProgressBar::new(total_events));
        acked_events_bar.set_style(style_from_template("{elapsed_precise} [{wide_bar}] {percent:>3}% {msg}"));
        let region_bars = region_bars.iter().map(|_| {
            let line = self.bars.add(ProgressBar::new_spinner());
            line.set_style(style_from_template("  {msg}"));
            line
        });
        let region_bars = region_bars.collect();
        *self.display_state.lock() = Some(ProgressDisplayState {
            total_events,
            acked_events_bar,
            region_bars,
            last_printed_at: Instant::now(),
        });
    }

    /// Updates the acknowledged event count and the status line of each region.
    pub fn update(&self, acked_events: u64, region_statuses: Vec<String>) {
        let mut inner = self.display_state.lock();
        let Some(inner) = inner.as_mut() else { return };
        let message = format!("{} acknowledged", human::format_event_count(acked_events));
        if self.is_terminal {
            inner.acked_events_bar.set_position(acked_events);
            inner.acked_events_bar.set_message(message);
            for (bar, row) in inner.region_bars.iter().zip(region_statuses) {
                bar.set_message(row);
            }
        } else if inner.last_printed_at.elapsed() >= NON_TERMINAL_PRINT_INTERVAL {
            inner.last_printed_at = Instant::now();
            eprintln!("{:>3}% {message}", acked_events * 100 / inner.total_events.max(1));
            for row in region_statuses {
                eprintln!("      {row}");
            }
        }
    }

    /// Removes the progress bars.
    pub fn finish(&self) {
        if let Some(inner) = self.display_state.lock().take() {
            inner.acked_events_bar.finish_and_clear();
            for bar in inner.region_bars {
                bar.finish_and_clear();
            }
        }
    }
}
