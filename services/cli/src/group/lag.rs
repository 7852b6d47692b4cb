//! Formats a group's consumer lag.

use std::time::Duration;

use meridian_sdk::v1::GroupLag;
use meridian_terminal::human;
use serde::Serialize;

/// The events that a group has not processed yet.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ConsumerLag {
    pub events: u64,
    pub bytes: u64,
    /// Age of the oldest unprocessed event.
    #[serde(rename = "seconds")]
    oldest_event_age_seconds: f64,
    /// Estimated time to catch up. `None` if the lag is not shrinking or has not been measured yet.
    #[serde(rename = "gone_in_seconds")]
    catch_up_seconds: Option<f64>,
}

impl From<Option<GroupLag>> for ConsumerLag {
    fn from(lag: Option<GroupLag>) -> Self {
        let lag = lag.unwrap_or_default();
        let seconds = |ms: u64| ms as f64 / 1000.0;
        Self {
            events: lag.events,
            bytes: lag.bytes,
            oldest_event_age_seconds: seconds(lag.oldest_ms),
            catch_up_seconds: lag.gone_in_ms.map(seconds),
        }
    }
}

impl ConsumerLag {
    /// Describes the lag and the estimated time to catch up.
    pub fn describe(self) -> String {
        if self.events == 0 {
            return "none: all events stored in this region are processed".to_owned();
        }
        let catch_up_text = match self.catch_up_seconds {
            Some(seconds) => format!("estimated to catch up in {}", format_seconds(seconds)),
            None => "catch-up time unknown (the lag is steady, growing or not yet measured)".to_owned(),
        };
        let (events, bytes) = (human::format_event_count(self.events), human::format_bytes(self.bytes));
        format!(
            "{events}, {bytes}, oldest stored {} ago; {catch_up_text}",
            format_seconds(self.oldest_event_age_seconds)
        )
    }

    /// Formats the age of the oldest event as a table cell.
    pub fn format_age(self) -> String {
        if self.events > 0 { format_seconds(self.oldest_event_age_seconds) } else { "-".to_owned() }
    }

    /// Formats the estimated time to catch up as a table cell.
    pub fn format_catch_up_time(self) -> String {
        self.catch_up_seconds.filter(|_| self.events > 0).map_or_else(|| "-".to_owned(), format_seconds)
    }
}

fn format_seconds(seconds: f64) -> String {
    human::format_approx_duration(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
}
