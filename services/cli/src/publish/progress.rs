//! Shows publishing progress on stderr: a bar on a terminal, or a line every few seconds otherwise.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use meridian_ingest::InputSource;
use meridian_terminal::human;

use super::NO_MAJORITY_ADVICE;
use super::stats::PublishStats;

const NON_TERMINAL_PRINT_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait before telling the user that publishing has not started, because no event has the `--key-field` or
/// `--time-field` yet.
const INPUT_BUFFERING_NOTICE_DELAY: Duration = Duration::from_secs(2);
/// If no event is acknowledged for this long, a notice with troubleshooting advice is printed.
const PUBLISH_STALL_NOTICE_DELAY: Duration = Duration::from_secs(8);

pub struct PublishProgress {
    bar: Option<ProgressBar>,
    input_size_bytes: Option<u64>,
    bytes_read: Arc<AtomicU64>,
    /// Whether input is being buffered until an event with the requested key or time field arrives. Set to `None` after
    /// the buffering has been reported to the user.
    is_buffering_input: Option<Arc<AtomicBool>>,
    started_at: Instant,
    last_printed_at: Instant,
    /// The acknowledged event count and the time at which it last changed.
    acked_count_and_changed_at: (u64, Instant),
    has_reported_stall: bool,
}

impl PublishProgress {
    pub fn new(input: &InputSource) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let (bar, template) = match input.size_bytes {
                Some(size) => (ProgressBar::new(size), "{elapsed_precise} [{wide_bar}] {percent:>3}% {msg}"),
                None => (ProgressBar::new_spinner(), "{elapsed_precise} {spinner} {msg}"),
            };
            if let Ok(style) = ProgressStyle::with_template(template) {
                bar.set_style(style.progress_chars("=> "));
            }
            bar
        });
        let now = Instant::now();
        let is_buffering_input = Some(Arc::clone(&input.is_buffering_until_field_found));
        let bytes_read = Arc::clone(&input.bytes_read);
        let acked_count_and_changed_at = (0, now);
        Self {
            bar,
            input_size_bytes: input.size_bytes,
            bytes_read,
            is_buffering_input,
            started_at: now,
            last_printed_at: now,
            acked_count_and_changed_at,
            has_reported_stall: false,
        }
    }

    pub fn update(&mut self, stats: &PublishStats, last_error: Option<&str>) {
        let is_buffering = self.is_buffering_input.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed));
        if is_buffering && self.started_at.elapsed() >= INPUT_BUFFERING_NOTICE_DELAY {
            self.is_buffering_input = None;
            self.print_notice(
                "publishing has not started: no event so far has the field named by --key-field or \
                 --time-field. Check the field name, or use --allow-missing to publish events without \
                 the field",
            );
        }
        let events = stats.acked_events();
        if events != self.acked_count_and_changed_at.0 {
            self.acked_count_and_changed_at = (events, Instant::now());
        }
        if let Some(last_error) = last_error.filter(|_| {
            !self.has_reported_stall
                && self.acked_count_and_changed_at.1.elapsed() >= PUBLISH_STALL_NOTICE_DELAY
        }) {
            self.has_reported_stall = true;
            self.print_notice(&format!(
                "the cluster is not acknowledging events ({last_error}); retrying. Note that {NO_MAJORITY_ADVICE}"
            ));
        }
        let events_per_second = events as f64 / self.started_at.elapsed().as_secs_f64().max(0.001);
        let mut message = format!(
            "{}, {}/s",
            human::format_event_count(events),
            human::format_count(events_per_second as u64)
        );
        if let Some(last_error) = last_error {
            message += &format!(" (retrying: {last_error})");
        }
        let bytes_read = self.bytes_read.load(Ordering::Relaxed);
        if let Some(bar) = &self.bar {
            bar.set_position(bytes_read);
            bar.set_message(message);
        } else if self.last_printed_at.elapsed() >= NON_TERMINAL_PRINT_INTERVAL {
            self.last_printed_at = Instant::now();
            match self.input_size_bytes.filter(|size| *size > 0) {
                Some(size) => eprintln!("acknowledged {message}; {}% read", bytes_read * 100 / size),
                None => eprintln!("acknowledged {message}"),
            }
        }
    }

    /// Prints a message, above the progress bar if there is one.
    fn print_notice(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.println(format!("meridian: {text}")),
            None => eprintln!("meridian: {text}"),
        }
    }

    pub fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
