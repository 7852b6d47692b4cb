//! Shows publishing progress on stderr: a bar on a terminal, or a line every few seconds otherwise.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use meridian_ingest::InputSource;
use meridian_sdk::Reason;
use meridian_terminal::human;

use super::NO_MAJORITY_ADVICE;
use super::stats::PublishStats;

const NON_TERMINAL_PRINT_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait before telling the user that publishing has not started, because no event has the `--key-field` or
/// `--time-field` yet.
const INPUT_BUFFERING_NOTICE_DELAY: Duration = Duration::from_secs(2);
/// If no event is acknowledged for this long, a short notice is printed.
const PUBLISH_STALL_NOTICE_DELAY: Duration = Duration::from_secs(8);
/// How long to retry before printing troubleshooting advice. An automatic failover normally ends well before this.
const PUBLISH_STALL_ADVICE_DELAY: Duration = Duration::from_secs(30);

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
    /// Time of the first error since the last acknowledgement.
    retrying_since: Option<Instant>,
    reported_stall: StallLevel,
}

/// How much the user is told about a stall. Each level is reported at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum StallLevel {
    Silent,
    Notice,
    Advice,
}

impl StallLevel {
    /// Both times are needed, because idle input also lengthens the time since the last acknowledgement.
    fn after(since_last_ack: Duration, since_first_error: Duration) -> Self {
        if since_first_error >= PUBLISH_STALL_ADVICE_DELAY {
            Self::Advice
        } else if since_last_ack >= PUBLISH_STALL_NOTICE_DELAY {
            Self::Notice
        } else {
            Self::Silent
        }
    }

    /// Summarises the error that is normal during an election or a failover, unless the stall has outlasted those.
    fn describe_error(self, error: &str) -> &str {
        if self < Self::Advice && error.contains(Reason::NotLeader.as_str()) {
            "the stream's leader or home region is unavailable"
        } else {
            error
        }
    }

    fn notice(self, error: &str) -> String {
        let cause = self.describe_error(error);
        if self == Self::Advice {
            format!(
                "the cluster is not acknowledging events ({cause}); retrying. Note that {NO_MAJORITY_ADVICE}"
            )
        } else {
            format!("{cause}; retrying")
        }
    }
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
            retrying_since: None,
            reported_stall: StallLevel::Silent,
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
            self.retrying_since = None;
        }
        let events_per_second = events as f64 / self.started_at.elapsed().as_secs_f64().max(0.001);
        let mut message = format!(
            "{}, {}/s",
            human::format_event_count(events),
            human::format_count(events_per_second as u64)
        );
        if let Some(last_error) = last_error {
            let since_first_error = self.retrying_since.get_or_insert_with(Instant::now).elapsed();
            let level = StallLevel::after(self.acked_count_and_changed_at.1.elapsed(), since_first_error);
            if level > self.reported_stall {
                self.reported_stall = level;
                self.print_notice(&level.notice(last_error));
            }
            message += &format!(" (retrying: {})", level.describe_error(last_error));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_waits_until_a_failover_should_have_ended() {
        let level = |ack, error| StallLevel::after(Duration::from_secs(ack), Duration::from_secs(error));
        assert_eq!(level(7, 7), StallLevel::Silent);
        assert_eq!(level(15, 15), StallLevel::Notice);
        assert_eq!(level(600, 1), StallLevel::Notice, "the input was idle");
        assert_eq!(level(30, 30), StallLevel::Advice);
    }

    #[test]
    fn first_notice_is_short_and_advice_has_the_error() {
        let error = meridian_sdk::ApiError::new(Reason::NotLeader, "no leader").to_string();
        assert_eq!(
            StallLevel::Notice.notice(&error),
            "the stream's leader or home region is unavailable; retrying"
        );
        assert_eq!(StallLevel::Notice.notice("connection refused"), "connection refused; retrying");
        let advice = StallLevel::Advice.notice(&error);
        assert!(advice.contains(&error) && advice.ends_with(NO_MAJORITY_ADVICE), "{advice}");
    }
}
