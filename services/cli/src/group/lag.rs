//! How far a group is behind, as it is printed. Pure.

use std::time::Duration;

use meridian_sdk::v1::GroupLag;
use meridian_terminal::human;
use serde::Serialize;

/// What was not handled.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Lag {
    pub events: u64,
    pub bytes: u64,
    /// How long ago the oldest of them was stored.
    seconds: f64,
    /// Null: it does not shrink, or that is not known yet.
    gone_in_seconds: Option<f64>,
}

impl From<Option<GroupLag>> for Lag {
    fn from(lag: Option<GroupLag>) -> Self {
        let lag = lag.unwrap_or_default();
        let seconds = |ms: u64| ms as f64 / 1000.0;
        Self {
            events: lag.events,
            bytes: lag.bytes,
            seconds: seconds(lag.oldest_ms),
            gone_in_seconds: lag.gone_in_ms.map(seconds),
        }
    }
}

impl Lag {
    /// What is still to be handled, and how long that will take.
    pub fn told(self) -> String {
        if self.events == 0 {
            return "none: all events stored in this region are processed".to_owned();
        }
        let gone = match self.gone_in_seconds {
            Some(seconds) => format!("estimated to catch up in {}", span(seconds)),
            None => "catch-up time unknown (the lag is steady, growing or not yet measured)".to_owned(),
        };
        let (events, bytes) = (human::events(self.events), human::bytes(self.bytes));
        format!("{events}, {bytes}, oldest stored {} ago; {gone}", span(self.seconds))
    }

    /// For how long the oldest of it has waited, for a table.
    pub fn age(self) -> String {
        if self.events > 0 { span(self.seconds) } else { "-".to_owned() }
    }

    /// When it will be gone, for a table.
    pub fn gone_in(self) -> String {
        self.gone_in_seconds.filter(|_| self.events > 0).map_or_else(|| "-".to_owned(), span)
    }
}

fn span(seconds: f64) -> String {
    human::about(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
}
