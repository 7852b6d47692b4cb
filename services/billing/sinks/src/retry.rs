//! Retry backoff for sinks, and the events that they report.

use std::time::Duration;

use meridian_types::{Clock as _, SystemClock};
use tokio::time::{Instant, sleep};

use crate::error::SinkError;
use crate::state::{StateFile, Trouble};

/// The upper limit on a delay requested by a receiver.
const LONGEST_ASKED: Duration = Duration::from_secs(3600);

/// Timing options for a run.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// If set, the run ends when it has caught up, or when a sink has been failing for this long. If `None`, it runs
    /// for ever.
    pub once: Option<Duration>,
    /// The interval between checks for new frames.
    pub look_every: Duration,
    /// The maximum delay after the first failure. It doubles with each further failure.
    pub first_pause: Duration,
    /// The upper limit on the doubled delay.
    pub longest_pause: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self { once: None, look_every: seconds(5), first_pause: seconds(1), longest_pause: seconds(300) }
    }
}

impl Pace {
    /// Returns a jittered delay between half the step and the full step, so that sinks which failed together do not
    /// retry together.
    fn pause(&self, failures: u32, random: u8) -> Duration {
        let half = self.first_pause.saturating_mul(1 << failures.min(20)).min(self.longest_pause) / 2;
        half + half * u32::from(random) / 255
    }
}

/// An event that a run reports about a sink. Messages may quote a receiver, but never contain secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// An attempt failed and will be retried.
    Failed {
        why: String,
        /// The delay until the next attempt.
        again_in: Duration,
    },
    /// The sink is making progress again.
    Recovered,
    /// Records were permanently rejected and stored in a file.
    SetAside {
        /// The number of records.
        records: usize,
        first: String,
        /// The reason that the first record was rejected.
        why: String,
    },
    /// Any other information for the operator.
    Note(String),
}

/// Tracks the failures and backoff of one sink.
pub(crate) struct Retry<'a> {
    pub sink: &'a str,
    pub state: &'a StateFile,
    pub pace: Pace,
    pub listener: &'a dyn Fn(&str, News),
    /// The start and the count of the current run of consecutive failures.
    pub failing: Option<(Instant, u32)>,
}

impl Retry<'_> {
    pub fn tell(&self, news: News) {
        (self.listener)(self.sink, news);
    }

    /// Records a failure and sleeps until the next attempt is due.
    pub async fn failed(&mut self, error: SinkError, asked: Option<Duration>) -> Result<(), SinkError> {
        let (since, failures) = self.failing.unwrap_or((Instant::now(), 0));
        self.failing = Some((since, failures.saturating_add(1)));
        let why = error.to_string();
        self.state.change(self.sink, |state| {
            let since = state.trouble.as_ref().map_or_else(|| SystemClock.now(), |trouble| trouble.since);
            state.trouble = Some(Trouble { since, why: why.clone() });
        })?;
        let mut random = [u8::MAX];
        // If randomness is unavailable, the full delay is used.
        let _ = aws_lc_rs::rand::fill(&mut random);
        let again_in = self.pace.pause(failures, random[0]) + asked.unwrap_or_default().min(LONGEST_ASKED);
        if self.pace.once.is_some_and(|timeout| since.elapsed() + again_in > timeout) {
            return Err(error);
        }
        self.tell(News::Failed { why, again_in });
        sleep(again_in).await;
        Ok(())
    }

    pub fn succeeded(&mut self) -> Result<(), SinkError> {
        if self.failing.take().is_some() {
            self.tell(News::Recovered);
        }
        self.state.change(self.sink, |state| state.trouble = None)
    }
}
