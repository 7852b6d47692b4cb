//! Retry backoff for sinks, and the events that they report.

use std::time::Duration;

use meridian_types::{Clock as _, SystemClock};
use tokio::time::{Instant, sleep};

use crate::error::SinkError;
use crate::state::{SinkFailure, StateFile};

/// The upper limit on a delay requested by a receiver.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);

/// Timing options for a run.
#[derive(Clone, Copy, Debug)]
pub struct RunOptions {
    /// If set, the run ends when it has caught up, or when a sink has been failing for this long. If `None`, it runs
    /// for ever.
    pub once: Option<Duration>,
    /// The interval between checks for new frames.
    pub poll_interval: Duration,
    /// The maximum delay after the first failure. It doubles with each further failure.
    pub initial_backoff: Duration,
    /// The upper limit on the doubled delay.
    pub max_backoff: Duration,
}

impl Default for RunOptions {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self { once: None, poll_interval: seconds(5), initial_backoff: seconds(1), max_backoff: seconds(300) }
    }
}

impl RunOptions {
    /// Returns a jittered delay between half the step and the full step, so that sinks which failed together do not
    /// retry together.
    fn backoff(&self, failures: u32, random: u8) -> Duration {
        let half = self.initial_backoff.saturating_mul(1 << failures.min(20)).min(self.max_backoff) / 2;
        half + half * u32::from(random) / 255
    }
}

/// An event that a run reports about a sink. Messages may quote a receiver, but never contain secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SinkEvent {
    /// An attempt failed and will be retried.
    Failed {
        reason: String,
        /// The delay until the next attempt.
        retry_in: Duration,
    },
    /// The sink is making progress again.
    Recovered,
    /// Records were permanently rejected and stored in a file.
    SetAside {
        /// The number of records.
        records: usize,
        first_id: String,
        /// The reason that the first record was rejected.
        reason: String,
    },
    /// Any other information for the operator.
    Note(String),
}

/// Tracks the failures and backoff of one sink.
pub(crate) struct Retry<'a> {
    pub sink: &'a str,
    pub state: &'a StateFile,
    pub options: RunOptions,
    pub listener: &'a dyn Fn(&str, SinkEvent),
    /// The start and the count of the current run of consecutive failures.
    pub failing: Option<(Instant, u32)>,
}

impl Retry<'_> {
    pub fn notify(&self, event: SinkEvent) {
        (self.listener)(self.sink, event);
    }

    /// Records a failure and sleeps until the next attempt is due.
    pub async fn back_off(
        &mut self,
        error: SinkError,
        retry_after: Option<Duration>,
    ) -> Result<(), SinkError> {
        let (since, failures) = self.failing.unwrap_or((Instant::now(), 0));
        self.failing = Some((since, failures.saturating_add(1)));
        let reason = error.to_string();
        self.state.update_sink(self.sink, |state| {
            let since = state.trouble.as_ref().map_or_else(|| SystemClock.now(), |failure| failure.since);
            state.trouble = Some(SinkFailure { since, why: reason.clone() });
        })?;
        let mut random = [u8::MAX];
        // If randomness is unavailable, the full delay is used.
        let _ = aws_lc_rs::rand::fill(&mut random);
        let retry_in =
            self.options.backoff(failures, random[0]) + retry_after.unwrap_or_default().min(MAX_RETRY_AFTER);
        if self.options.once.is_some_and(|timeout| since.elapsed() + retry_in > timeout) {
            return Err(error);
        }
        self.notify(SinkEvent::Failed { reason, retry_in });
        sleep(retry_in).await;
        Ok(())
    }

    pub fn record_success(&mut self) -> Result<(), SinkError> {
        if self.failing.take().is_some() {
            self.notify(SinkEvent::Recovered);
        }
        self.state.update_sink(self.sink, |state| state.trouble = None)
    }
}
