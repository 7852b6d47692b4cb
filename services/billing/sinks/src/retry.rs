//! When a sink tries again, and what it says meanwhile.

use std::time::Duration;

use meridian_types::{Clock as _, SystemClock};
use tokio::time::{Instant, sleep};

use crate::error::SinkError;
use crate::state::{StateFile, Trouble};

/// A receiver that asks for a longer pause is asked again after this.
const LONGEST_ASKED: Duration = Duration::from_secs(3600);

/// How a run goes.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// End with what the region holds now, or once a sink has failed for so long. None: go on for ever.
    pub once: Option<Duration>,
    /// How often the region is asked for more.
    pub look_every: Duration,
    /// The longest pause after one failure. It doubles with each.
    pub first_pause: Duration,
    /// Up to this.
    pub longest_pause: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self { once: None, look_every: seconds(5), first_pause: seconds(1), longest_pause: seconds(300) }
    }
}

impl Pace {
    /// Between half of the step and all of it, so that those who failed together do not come back together.
    fn pause(&self, failures: u32, random: u8) -> Duration {
        let half = self.first_pause.saturating_mul(1 << failures.min(20)).min(self.longest_pause) / 2;
        half + half * u32::from(random) / 255
    }
}

/// What a run tells of a sink. Texts may have a receiver's words, and no secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// A try has failed.
    Failed {
        /// What it came to.
        why: String,
        /// When the next one is.
        again_in: Duration,
    },
    /// It gets on again.
    Recovered,
    /// Records were refused for good, and are kept in a file.
    SetAside {
        /// How many.
        records: usize,
        /// The id of the first.
        first: String,
        /// What was wrong with that.
        why: String,
    },
    /// Something else that its operator should know.
    Note(String),
}

/// The failures of one sink.
pub(crate) struct Retry<'a> {
    pub sink: &'a str,
    pub state: &'a StateFile,
    pub pace: Pace,
    pub listener: &'a dyn Fn(&str, News),
    /// Since when, and how many in a row.
    pub failing: Option<(Instant, u32)>,
}

impl Retry<'_> {
    pub fn tell(&self, news: News) {
        (self.listener)(self.sink, news);
    }

    /// Notes a failure, and waits until it is time for the next try.
    pub async fn failed(&mut self, error: SinkError, asked: Option<Duration>) -> Result<(), SinkError> {
        let (since, failures) = self.failing.unwrap_or((Instant::now(), 0));
        self.failing = Some((since, failures.saturating_add(1)));
        let why = error.to_string();
        self.state.change(self.sink, |state| {
            let since = state.trouble.as_ref().map_or_else(|| SystemClock.now(), |trouble| trouble.since);
            state.trouble = Some(Trouble { since, why: why.clone() });
        })?;
        let mut random = [u8::MAX];
        // Without randomness the pause is whole.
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
