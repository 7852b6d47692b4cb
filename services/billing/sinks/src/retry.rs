//! Retries a sink's failed exports with backoff. Also defines `SinkEvent`, the notifications that a running sink sends
//! to its caller.

use std::time::Duration;

use meridian_types::{Clock as _, SystemClock};
use tokio::time::{Instant, sleep};

use crate::error::SinkError;
use crate::state::{SinkFailure, StateFile};

/// The upper limit on a delay requested by a receiver.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);

/// The polling and retry timing of `meridian sink run`.
#[derive(Clone, Copy, Debug)]
pub struct SinkRunOptions {
    /// If set, `run` returns once every sink has either caught up or been failing for this long. If `None`, `run`
    /// continues indefinitely.
    pub run_once_retry_timeout: Option<Duration>,
    /// The interval between polls of the usage stream for new frames.
    pub poll_interval: Duration,
    /// The backoff after the first failure, before jitter. The backoff doubles with each further failure.
    pub initial_backoff: Duration,
    /// The upper limit on the exponential retry delay.
    pub max_backoff: Duration,
}

impl Default for SinkRunOptions {
    fn default() -> Self {
        let from_secs = Duration::from_secs;
        Self {
            run_once_retry_timeout: None,
            poll_interval: from_secs(5),
            initial_backoff: from_secs(1),
            max_backoff: from_secs(300),
        }
    }
}

impl SinkRunOptions {
    /// Returns a random delay between 50% and 100% of the exponential backoff, so that sinks which failed together do
    /// not retry together.
    fn backoff(&self, failure_count: u32, jitter_byte: u8) -> Duration {
        let half_backoff =
            self.initial_backoff.saturating_mul(1 << failure_count.min(20)).min(self.max_backoff) / 2;
        half_backoff + half_backoff * u32::from(jitter_byte) / 255
    }
}

/// A notification to the operator about one sink. Messages may quote the receiving service's response, but never
/// contain secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SinkEvent {
    /// A delivery attempt failed and will be retried.
    Failed {
        reason: String,
        /// The delay until the next attempt.
        retry_in: Duration,
    },
    /// The sink is making progress again.
    Recovered,
    /// The receiving service rejected some records permanently, and they were saved to the sink's retry file.
    RecordsRejected {
        /// The number of rejected records.
        record_count: usize,
        first_record_id: String,
        /// The reason that the first record was rejected.
        reason: String,
    },
    /// Any other information for the operator.
    Notice(String),
}

/// Tracks the failures and backoff of one sink.
pub(crate) struct RetryTracker<'a> {
    pub sink_name: &'a str,
    pub state_file: &'a StateFile,
    pub options: SinkRunOptions,
    pub listener: &'a dyn Fn(&str, SinkEvent),
    /// The time of the first failure since the last success, and the number of failures since then.
    pub failing_since_and_count: Option<(Instant, u32)>,
}

impl RetryTracker<'_> {
    pub fn notify(&self, event: SinkEvent) {
        (self.listener)(self.sink_name, event);
    }

    /// Records a failure and sleeps until the next attempt is due.
    pub async fn back_off(
        &mut self,
        error: SinkError,
        retry_after: Option<Duration>,
    ) -> Result<(), SinkError> {
        let (failing_since, failure_count) = self.failing_since_and_count.unwrap_or((Instant::now(), 0));
        self.failing_since_and_count = Some((failing_since, failure_count.saturating_add(1)));
        let reason = error.to_string();
        self.state_file.update_sink(self.sink_name, |state| {
            let failing_since = state
                .ongoing_failure
                .as_ref()
                .map_or_else(|| SystemClock.now(), |failure| failure.failing_since);
            state.ongoing_failure = Some(SinkFailure { failing_since, last_error: reason.clone() });
        })?;
        let mut jitter_byte = [u8::MAX];
        // If the random generator fails, `jitter_byte` stays at its maximum, which selects the full backoff delay.
        let _ = aws_lc_rs::rand::fill(&mut jitter_byte);
        let retry_in = self.options.backoff(failure_count, jitter_byte[0])
            + retry_after.unwrap_or_default().min(MAX_RETRY_AFTER);
        if self
            .options
            .run_once_retry_timeout
            .is_some_and(|timeout| failing_since.elapsed() + retry_in > timeout)
        {
            return Err(error);
        }
        self.notify(SinkEvent::Failed { reason, retry_in });
        sleep(retry_in).await;
        Ok(())
    }

    pub fn record_success(&mut self) -> Result<(), SinkError> {
        if self.failing_since_and_count.take().is_some() {
            self.notify(SinkEvent::Recovered);
        }
        self.state_file.update_sink(self.sink_name, |state| state.ongoing_failure = None)
    }
}
