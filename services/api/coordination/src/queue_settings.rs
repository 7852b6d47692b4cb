//! The settings of a work queue, with their defaults and validation.

use std::time::Duration;

use meridian_types::{StreamName, format_exact_duration};
use meridian_wire::v1;

const LEASE_DURATION_RANGE_MS: (u64, u64) = (1_000, 12 * 3_600_000);
const DEFAULT_LEASE_DURATION_MS: u64 = 30_000;
const MAX_CONFIGURABLE_TRIES: u32 = 1_000;
const DEFAULT_MAX_TRIES: u32 = 5;
/// Maximum delay before an event's first try or a retry.
pub(crate) const MAX_DELIVERY_DELAY_MS: u64 = 15 * 60_000;
const DEFAULT_RETRY_DELAY_MS: u64 = 1_000;

/// Validated settings of a work queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueSettings {
    pub lease_duration: Duration,
    pub max_tries: u32,
    /// Name of the stream that receives permanently failed events.
    pub dead_letter_stream: String,
    pub ordered_by_key: bool,
    pub base_retry_delay: Duration,
    pub delivery_delay: Duration,
}

/// Validates a lease duration in milliseconds. `field` names the setting in the error.
pub fn check_lease_duration(millis: u64, field: &str) -> Result<(), String> {
    let (min, max) = LEASE_DURATION_RANGE_MS;
    if (min..=max).contains(&millis) {
        return Ok(());
    }
    let lease = format_exact_duration(Duration::from_millis(millis));
    Err(format!("invalid lease of {lease}: expected 1s to 12h ({field} from {min} to {max})"))
}

/// Validates the maximum number of delivery attempts. `name` is the setting that the error names.
pub fn check_max_tries(tries: u32, name: &str) -> Result<(), String> {
    if tries <= MAX_CONFIGURABLE_TRIES {
        return Ok(());
    }
    Err(format!("invalid value {tries} for {name}: expected at most {MAX_CONFIGURABLE_TRIES}"))
}

/// Validates a delivery or retry delay in milliseconds. `field` names the setting in the error.
pub fn check_delivery_or_retry_delay(millis: u64, field: &str) -> Result<(), String> {
    if millis <= MAX_DELIVERY_DELAY_MS {
        return Ok(());
    }
    let delay = format_exact_duration(Duration::from_millis(millis));
    Err(format!("invalid delay of {delay}: expected at most 15m ({field} up to {MAX_DELIVERY_DELAY_MS})"))
}

/// Returns a queue's default dead-letter stream name. Dots in the queue name become underscores, so that queues of
/// different streams never get the same name.
pub fn default_dead_letter_stream_name(stream: &StreamName, queue: &str) -> String {
    legacy_dead_letter_stream_name(stream, &queue.replace('.', "_"))
}

/// Returns the default dead-letter stream of release 0.2.0.
pub fn legacy_dead_letter_stream_name(stream: &StreamName, queue: &str) -> String {
    format!("{stream}.{queue}.dead")
}

/// Fills in the defaults of the requested settings and validates them.
///
/// # Errors
/// A message for the user if a setting is invalid.
pub fn resolve_queue_settings(
    requested: v1::QueueSettings,
    stream: &StreamName,
    queue: &str,
) -> Result<v1::QueueSettings, String> {
    let default_if_zero = |requested: u64, default| if requested == 0 { default } else { requested };
    let mut settings = requested;
    settings.lease_ms = default_if_zero(settings.lease_ms, DEFAULT_LEASE_DURATION_MS);
    check_lease_duration(settings.lease_ms, "lease_ms")?;
    if settings.max_tries == 0 {
        settings.max_tries = DEFAULT_MAX_TRIES;
    }
    check_max_tries(settings.max_tries, "max_tries")?;
    settings.retry_after_ms = default_if_zero(settings.retry_after_ms, DEFAULT_RETRY_DELAY_MS);
    check_delivery_or_retry_delay(settings.retry_after_ms, "retry_after_ms")?;
    check_delivery_or_retry_delay(settings.delay_ms, "delay_ms")?;
    let has_explicit_dlq = !settings.dead_letters.is_empty();
    if !has_explicit_dlq {
        settings.dead_letters = default_dead_letter_stream_name(stream, queue);
    }
    if let Err(error) = StreamName::new(settings.dead_letters.as_str()) {
        let hint = if has_explicit_dlq { "" } else { "; specify a stream in dead_letters" };
        return Err(format!("invalid dead-letter stream: {error}{hint}"));
    }
    if settings.dead_letters == stream.as_str() {
        return Err(format!(
            "the dead-letter stream must not be the queue's own stream {stream}: failed events would be redelivered endlessly"
        ));
    }
    Ok(settings)
}

impl QueueSettings {
    /// Converts settings that [`resolve_queue_settings`] has returned.
    pub fn from_message(settings: &v1::QueueSettings) -> Self {
        Self {
            lease_duration: Duration::from_millis(settings.lease_ms),
            max_tries: settings.max_tries,
            dead_letter_stream: settings.dead_letters.clone(),
            ordered_by_key: settings.ordered_by_key,
            base_retry_delay: Duration::from_millis(settings.retry_after_ms),
            delivery_delay: Duration::from_millis(settings.delay_ms),
        }
    }

    /// Converts the settings to their wire form.
    pub fn to_message(&self) -> v1::QueueSettings {
        v1::QueueSettings {
            lease_ms: saturating_millis(self.lease_duration),
            max_tries: self.max_tries,
            dead_letters: self.dead_letter_stream.clone(),
            ordered_by_key: self.ordered_by_key,
            retry_after_ms: saturating_millis(self.base_retry_delay),
            delay_ms: saturating_millis(self.delivery_delay),
        }
    }

    /// Returns the delay before the next try of an event that has been tried `tries` times.
    pub fn retry_backoff(&self, tries: u32) -> Duration {
        let backoff = self.base_retry_delay.saturating_mul(1 << tries.saturating_sub(1).min(20));
        backoff.min(Duration::from_millis(MAX_DELIVERY_DELAY_MS))
    }
}

pub fn saturating_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve_for_test_queue(requested: v1::QueueSettings) -> Result<v1::QueueSettings, String> {
        resolve_queue_settings(requested, &StreamName::new("orders").unwrap(), "billing")
    }

    #[test]
    fn applies_defaults() {
        let settings = resolve_for_test_queue(v1::QueueSettings::default()).unwrap();
        assert_eq!((settings.lease_ms, settings.max_tries, settings.retry_after_ms), (30_000, 5, 1_000));
        assert_eq!((settings.dead_letters.as_str(), settings.delay_ms), ("orders.billing.dead", 0));
        assert_eq!(QueueSettings::from_message(&settings).to_message(), settings);
        assert_eq!(
            resolve_for_test_queue(settings.clone()),
            Ok(settings),
            "completed settings stay as they are"
        );
    }

    #[test]
    fn default_dead_letter_streams_do_not_collide() {
        let default =
            |stream, queue| default_dead_letter_stream_name(&StreamName::new(stream).unwrap(), queue);
        assert_eq!(default("orders.eu", "jobs"), "orders.eu.jobs.dead");
        assert_eq!(default("orders", "eu.jobs"), "orders.eu_jobs.dead");
    }

    #[test]
    fn rejects_invalid_settings() {
        let resolve_changed_settings = |change: fn(&mut v1::QueueSettings)| {
            let mut settings = v1::QueueSettings::default();
            change(&mut settings);
            resolve_for_test_queue(settings)
        };
        assert!(
            resolve_changed_settings(|settings| settings.lease_ms = 999).unwrap_err().contains("lease_ms")
        );
        assert!(
            resolve_changed_settings(|settings| settings.max_tries = 1_001)
                .unwrap_err()
                .contains("max_tries")
        );
        assert!(
            resolve_changed_settings(|settings| settings.retry_after_ms = 900_001)
                .unwrap_err()
                .contains("retry_after_ms")
        );
        assert!(
            resolve_changed_settings(|settings| settings.delay_ms = 900_001)
                .unwrap_err()
                .contains("delay_ms")
        );
        assert!(resolve_changed_settings(|settings| settings.dead_letters = "a/b".into()).is_err());
        assert!(
            resolve_changed_settings(|settings| settings.dead_letters = "orders".into())
                .unwrap_err()
                .contains("own stream")
        );
        let long_queue_name = "q".repeat(240);
        let error = resolve_queue_settings(
            v1::QueueSettings::default(),
            &StreamName::new("orders").unwrap(),
            &long_queue_name,
        );
        assert!(error.unwrap_err().contains("specify a stream in dead_letters"));
    }

    #[test]
    fn backoff_doubles_up_to_15_minutes() {
        let settings =
            QueueSettings::from_message(&resolve_for_test_queue(v1::QueueSettings::default()).unwrap());
        let backoff_secs = [1, 2, 3, 11, 1_000].map(|tries| settings.retry_backoff(tries).as_secs());
        assert_eq!(backoff_secs, [1, 2, 4, 900, 900]);
    }
}
