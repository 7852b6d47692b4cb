//! Shows publishing progress on stderr: a bar on a terminal, or a line every few seconds otherwise.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use meridian_ingest::Input;
use meridian_terminal::human;

use super::ELSEWHERE;
use super::tally::Tally;

const LINE_EVERY: Duration = Duration::from_secs(5);
/// Delay before explaining that events are buffered until one has the requested field.
const SILENCE: Duration = Duration::from_secs(2);
/// Time without an acknowledgement after which advice is printed.
const STANDSTILL: Duration = Duration::from_secs(8);

pub struct Progress {
    bar: Option<ProgressBar>,
    size: Option<u64>,
    position: Arc<AtomicU64>,
    /// Whether events are being buffered. `None` once that has been reported.
    holds_back: Option<Arc<AtomicBool>>,
    begun: Instant,
    said: Instant,
    /// The acknowledged event count and the time at which it last changed.
    moved: (u64, Instant),
    is_advised: bool,
}

impl Progress {
    pub fn new(input: &Input) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let (bar, template) = match input.size {
                Some(size) => (ProgressBar::new(size), "{elapsed_precise} [{wide_bar}] {percent:>3}% {msg}"),
                None => (ProgressBar::new_spinner(), "{elapsed_precise} {spinner} {msg}"),
            };
            if let Ok(style) = ProgressStyle::with_template(template) {
                bar.set_style(style.progress_chars("=> "));
            }
            bar
        });
        let now = Instant::now();
        let holds_back = Some(Arc::clone(&input.holds_back));
        let position = Arc::clone(&input.position);
        let moved = (0, now);
        Self { bar, size: input.size, position, holds_back, begun: now, said: now, moved, is_advised: false }
    }

    pub fn show(&mut self, tally: &Tally, trouble: Option<&str>) {
        let holds_back = self.holds_back.as_ref().is_some_and(|holds| holds.load(Ordering::Relaxed));
        if holds_back && self.begun.elapsed() >= SILENCE {
            self.holds_back = None;
            self.say(
                "publishing has not started, because no event so far has the requested field; use \
                 --allow-missing to publish events without the field",
            );
        }
        let events = tally.acknowledged();
        if events != self.moved.0 {
            self.moved = (events, Instant::now());
        }
        if let Some(trouble) = trouble.filter(|_| !self.is_advised && self.moved.1.elapsed() >= STANDSTILL) {
            self.is_advised = true;
            self.say(&format!(
                "the cluster is not acknowledging events ({trouble}); retrying. Note that {ELSEWHERE}"
            ));
        }
        let rate = events as f64 / self.begun.elapsed().as_secs_f64().max(0.001);
        let mut message = format!("{}, {}/s", human::events(events), human::count(rate as u64));
        if let Some(trouble) = trouble {
            message += &format!(" (retrying: {trouble})");
        }
        let position = self.position.load(Ordering::Relaxed);
        if let Some(bar) = &self.bar {
            bar.set_position(position);
            bar.set_message(message);
        } else if self.said.elapsed() >= LINE_EVERY {
            self.said = Instant::now();
            match self.size.filter(|size| *size > 0) {
                Some(size) => eprintln!("acknowledged {message}; {}% read", position * 100 / size),
                None => eprintln!("acknowledged {message}"),
            }
        }
    }

    /// Prints a message, above the progress bar if there is one.
    fn say(&self, text: &str) {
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
