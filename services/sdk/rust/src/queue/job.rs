//! The job that a queue handler receives, and the error that it can return.

use std::fmt::Display;
use std::ops::Deref;
use std::time::Duration;

use meridian_wire::v1;
use meridian_wire::v1::settlement::Outcome;
use tokio::sync::mpsc;

use crate::ConsumedEvent;
use crate::shell::millis;

/// Failure reasons are for human readers, and are truncated to this length.
const REASON: usize = 1000;
/// The longest retry delay that a queue accepts.
const LONGEST_DELAY: Duration = Duration::from_secs(15 * 60);

/// An event that is leased exclusively to this worker.
#[derive(Debug)]
pub struct Job {
    event: ConsumedEvent,
    /// The number of this delivery attempt, starting at 1.
    pub tries: u32,
    number: u64,
    longer: mpsc::UnboundedSender<(u64, Duration)>,
}

impl Job {
    pub(super) fn new(
        (event, tries): (ConsumedEvent, u32),
        number: u64,
        longer: mpsc::UnboundedSender<(u64, Duration)>,
    ) -> Self {
        Self { event, tries, number, longer }
    }

    /// Sets the handler's deadline to `time` from now, overriding the worker's `max_handling`.
    ///
    /// You do not need to extend the lease: the worker renews it while the handler runs.
    pub fn extend(&self, time: Duration) {
        // If the worker is gone, nothing waits for this handler any more.
        let _ = self.longer.send((self.number, time));
    }

    /// Returns the underlying event.
    pub fn into_event(self) -> ConsumedEvent {
        self.event
    }
}

impl Deref for Job {
    type Target = ConsumedEvent;

    fn deref(&self) -> &ConsumedEvent {
        &self.event
    }
}

/// A handler's error, which determines whether the event is retried or dead-lettered.
///
/// The `?` operator converts any error that implements [`Display`] into a `JobError` that retries the event.
// Must not implement `Display`, which would conflict with the blanket `From` implementation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobError {
    why: String,
    next: Next,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Next {
    Retry(Option<Duration>),
    Reject,
}

impl JobError {
    /// Retries the event after the queue's retry delay. After the maximum number of attempts, the event goes to the
    /// dead-letter stream.
    #[doc(alias = "nack")]
    pub fn retry(why: impl Display) -> Self {
        Self { why: why.to_string(), next: Next::Retry(None) }
    }

    /// Sends the event to the dead-letter stream immediately, without retries.
    #[doc(alias("dead_letter", "dlq"))]
    pub fn reject(why: impl Display) -> Self {
        Self { why: why.to_string(), next: Next::Reject }
    }

    /// Sets the delay before the retry, up to 15 min. Has no effect on an error created with [`JobError::reject`].
    #[must_use]
    pub fn after(mut self, time: Duration) -> Self {
        if let Next::Retry(after) = &mut self.next {
            *after = Some(time.min(LONGEST_DELAY));
        }
        self
    }

    /// Converts the error to the outcome that is reported to the queue.
    pub(super) fn outcome(self) -> Outcome {
        let reason = self.why.chars().take(REASON).collect();
        match self.next {
            Next::Reject => Outcome::Reject(reason),
            Next::Retry(after) => {
                Outcome::GiveBack(v1::GiveBack { delay_ms: after.map(millis), reason, untried: false })
            }
        }
    }
}

impl<E: Display> From<E> for JobError {
    fn from(error: E) -> Self {
        Self::retry(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_function_says_is_what_the_queue_is_told() {
        let back = |delay_ms, reason: &str| {
            Outcome::GiveBack(v1::GiveBack { delay_ms, reason: reason.to_owned(), untried: false })
        };
        let parsed = || -> Result<u32, JobError> { Ok("x".parse::<u32>()?) };
        assert_eq!(parsed().unwrap_err().outcome(), back(None, "invalid digit found in string"));
        let later = JobError::retry("busy").after(Duration::from_secs(2));
        assert_eq!(later.outcome(), back(Some(2000), "busy"));
        let too_late = JobError::retry("busy").after(Duration::MAX);
        assert_eq!(too_late.outcome(), back(Some(900_000), "busy"), "a queue refuses more");
        let rejected = JobError::reject("no image").after(Duration::from_secs(2));
        assert_eq!(rejected.outcome(), Outcome::Reject("no image".to_owned()));
        assert_eq!(JobError::retry("é".repeat(5000)).outcome(), back(None, &"é".repeat(REASON)));
    }
}
