//! The settings of a work queue, with their defaults and validation.

use std::time::Duration;

use meridian_types::StreamName;
use meridian_wire::v1;

const LEASE: (u64, u64) = (1_000, 12 * 3_600_000);
const LEASE_DEFAULT: u64 = 30_000;
const TRIES_MOST: u32 = 1_000;
const TRIES_DEFAULT: u32 = 5;
/// Maximum delay before an event's first try or a retry.
pub(crate) const WAIT_MOST: u64 = 15 * 60_000;
const RETRY_DEFAULT: u64 = 1_000;

/// Validated settings of a work queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub lease: Duration,
    pub max_tries: u32,
    /// Name of the stream that receives permanently failed events.
    pub dead_letters: String,
    pub ordered_by_key: bool,
    pub retry_after: Duration,
    pub delay: Duration,
}

/// Validates a lease duration in milliseconds. `field` names the setting in the error.
pub fn check_lease(millis: u64, what: &str) -> Result<(), String> {
    let (least, most) = LEASE;
    if (least..=most).contains(&millis) {
        return Ok(());
    }
    Err(format!("invalid value {millis} for {what}: expected {least} to {most} (1 s to 12 h)"))
}

/// Validates the maximum number of delivery attempts. `name` is the setting that the error names.
pub fn check_tries(tries: u32, name: &str) -> Result<(), String> {
    if tries <= TRIES_MOST {
        return Ok(());
    }
    Err(format!("invalid value {tries} for {name}: expected at most {TRIES_MOST}"))
}

/// Validates a delivery or retry delay in milliseconds. `field` names the setting in the error.
pub fn check_wait(millis: u64, what: &str) -> Result<(), String> {
    if millis <= WAIT_MOST {
        return Ok(());
    }
    Err(format!("invalid value {millis} for {what}: expected at most {WAIT_MOST} (15 min)"))
}

/// The default dead-letter stream. The queue's part has no dots, so queues of different streams never get the same name.
pub fn usual_dead_letters(stream: &StreamName, queue: &str) -> String {
    old_dead_letters(stream, &queue.replace('.', "_"))
}

/// Returns the default dead-letter stream of release 0.2.0.
pub fn old_dead_letters(stream: &StreamName, queue: &str) -> String {
    format!("{stream}.{queue}.dead")
}

/// Fills in the defaults of the requested settings and validates them.
///
/// # Errors
/// A message for the user if a setting is invalid.
pub fn complete(
    asked: v1::QueueSettings,
    stream: &StreamName,
    queue: &str,
) -> Result<v1::QueueSettings, String> {
    let or = |asked: u64, otherwise| if asked == 0 { otherwise } else { asked };
    let mut settings = asked;
    settings.lease_ms = or(settings.lease_ms, LEASE_DEFAULT);
    check_lease(settings.lease_ms, "lease_ms")?;
    if settings.max_tries == 0 {
        settings.max_tries = TRIES_DEFAULT;
    }
    check_tries(settings.max_tries, "max_tries")?;
    settings.retry_after_ms = or(settings.retry_after_ms, RETRY_DEFAULT);
    check_wait(settings.retry_after_ms, "retry_after_ms")?;
    check_wait(settings.delay_ms, "delay_ms")?;
    let is_chosen = !settings.dead_letters.is_empty();
    if !is_chosen {
        settings.dead_letters = usual_dead_letters(stream, queue);
    }
    if let Err(error) = StreamName::new(settings.dead_letters.as_str()) {
        let advice = if is_chosen { "" } else { "; specify a stream in dead_letters" };
        return Err(format!("invalid dead-letter stream: {error}{advice}"));
    }
    if settings.dead_letters == stream.as_str() {
        return Err(format!(
            "dead_letters must not be the queue's own stream {stream}: failed events would be redelivered endlessly"
        ));
    }
    Ok(settings)
}

impl Settings {
    /// Converts settings that [`resolve`] has returned.
    pub fn of(settings: &v1::QueueSettings) -> Self {
        Self {
            lease: Duration::from_millis(settings.lease_ms),
            max_tries: settings.max_tries,
            dead_letters: settings.dead_letters.clone(),
            ordered_by_key: settings.ordered_by_key,
            retry_after: Duration::from_millis(settings.retry_after_ms),
            delay: Duration::from_millis(settings.delay_ms),
        }
    }

    /// Converts the settings to their wire form.
    pub fn to_message(&self) -> v1::QueueSettings {
        v1::QueueSettings {
            lease_ms: millis(self.lease),
            max_tries: self.max_tries,
            dead_letters: self.dead_letters.clone(),
            ordered_by_key: self.ordered_by_key,
            retry_after_ms: millis(self.retry_after),
            delay_ms: millis(self.delay),
        }
    }

    /// Returns the delay before the next try of an event that has been tried `tries` times.
    pub fn retry_in(&self, tries: u32) -> Duration {
        let doubled = self.retry_after.saturating_mul(1 << tries.saturating_sub(1).min(20));
        doubled.min(Duration::from_millis(WAIT_MOST))
    }
}

pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn completed(asked: v1::QueueSettings) -> Result<v1::QueueSettings, String> {
        complete(asked, &StreamName::new("orders").unwrap(), "billing")
    }

    #[test]
    fn what_is_not_said_has_its_default() {
        let settings = completed(v1::QueueSettings::default()).unwrap();
        assert_eq!((settings.lease_ms, settings.max_tries, settings.retry_after_ms), (30_000, 5, 1_000));
        assert_eq!((settings.dead_letters.as_str(), settings.delay_ms), ("orders.billing.dead", 0));
        assert_eq!(Settings::of(&settings).to_message(), settings);
        assert_eq!(completed(settings.clone()), Ok(settings), "completed settings stay as they are");
    }

    #[test]
    fn queues_of_different_streams_have_different_dead_letters() {
        let default = |stream, queue| usual_dead_letters(&StreamName::new(stream).unwrap(), queue);
        assert_eq!(default("orders.eu", "jobs"), "orders.eu.jobs.dead");
        assert_eq!(default("orders", "eu.jobs"), "orders.eu_jobs.dead");
    }

    #[test]
    fn what_cannot_be_is_refused() {
        let with = |change: fn(&mut v1::QueueSettings)| {
            let mut settings = v1::QueueSettings::default();
            change(&mut settings);
            completed(settings)
        };
        assert!(with(|settings| settings.lease_ms = 999).unwrap_err().contains("lease_ms"));
        assert!(with(|settings| settings.max_tries = 1_001).unwrap_err().contains("max_tries"));
        assert!(with(|settings| settings.retry_after_ms = 900_001).unwrap_err().contains("retry_after_ms"));
        assert!(with(|settings| settings.delay_ms = 900_001).unwrap_err().contains("delay_ms"));
        assert!(with(|settings| settings.dead_letters = "a/b".into()).is_err());
        assert!(with(|settings| settings.dead_letters = "orders".into()).unwrap_err().contains("own stream"));
        let long = "q".repeat(240);
        let error = complete(v1::QueueSettings::default(), &StreamName::new("orders").unwrap(), &long);
        assert!(error.unwrap_err().contains("specify a stream in dead_letters"));
    }

    #[test]
    fn each_retry_waits_twice_as_long_up_to_a_quarter_of_an_hour() {
        let settings = Settings::of(&completed(v1::QueueSettings::default()).unwrap());
        let waits = [1, 2, 3, 11, 1_000].map(|tries| settings.retry_in(tries).as_secs());
        assert_eq!(waits, [1, 2, 4, 900, 900]);
    }
}
