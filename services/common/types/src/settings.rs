//! Typed stream settings, and the one place where each is parsed and validated.
//!
//! The settings are stored as stream labels, so clients, backups and nodes of every release preserve them.

mod compaction;
mod tiering;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

pub use compaction::{
    CompactionPolicy, DeleteRetention, IMPORT_REGION_LABEL, LogCompaction, MaxCompactionLag,
    MinCleanableDirtyRatio, MinCompactionLag,
};
pub use tiering::{LocalRetention, LocalRetentionBytes, TieringPolicy};

use crate::Timestamp;

/// The labels of a stream.
pub type Labels = BTreeMap<String, String>;

/// A stream setting that is stored as a label. A parse error describes the expected value.
pub trait Setting: Copy + PartialEq + fmt::Display + FromStr<Err = &'static str> {
    /// The key of the label in which this setting is stored.
    const LABEL: &'static str;

    /// Returns the setting, or `None` if its label is absent or invalid.
    fn get(labels: &Labels) -> Option<Self> {
        labels.get(Self::LABEL)?.parse().ok()
    }

    /// Stores the setting in its label. If the label already parses to this value, its text is left unchanged, so that
    /// Terraform sees no drift.
    fn set(self, labels: &mut Labels) {
        if Self::get(labels) != Some(self) {
            labels.insert(Self::LABEL.to_owned(), self.to_string());
        }
    }

    /// Validates the label, if it is present.
    ///
    /// # Errors
    /// Returns a message that names the label and the expected value.
    fn validate(labels: &Labels) -> Result<(), String> {
        let Some(value) = labels.get(Self::LABEL) else { return Ok(()) };
        let invalid_value_message =
            |expected| format!("invalid value {value:?} for label {}: {expected}", Self::LABEL);
        value.parse::<Self>().map(drop).map_err(invalid_value_message)
    }
}

/// Kafka's `max.message.bytes`, as configured. See [`crate::limits::event_bytes`] for the resulting event size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MaxMessageBytes(pub u64);

impl Setting for MaxMessageBytes {
    const LABEL: &'static str = "kafka.max.message.bytes";
}

impl FromStr for MaxMessageBytes {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self).map_err(|_| "expected a number of bytes, such as 5242880 for 5 MiB")
    }
}

impl fmt::Display for MaxMessageBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Kafka's `cleanup.policy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleanupPolicy {
    /// Whether the policy includes `compact`. Kafka producers must then set a key. See also [`LogCompaction::applies`].
    pub compact: bool,
    /// Whether `retention.ms`, `retention.bytes` and DeleteRecords apply.
    pub delete: bool,
}

impl CleanupPolicy {
    /// Parses a comma-separated `cleanup.policy` value, which defaults to `delete`. Unknown entries are ignored,
    /// because the label accepts any text.
    pub fn from_list(policy_list: Option<&String>) -> Self {
        let has_policy = |policy| {
            policy_list.map_or("delete", String::as_str).split(',').any(|entry| entry.trim() == policy)
        };
        Self { compact: has_policy("compact"), delete: has_policy("delete") }
    }

    /// Returns the policy that applies to a stream. A retention limit implies `delete`.
    pub fn effective(labels: &Labels, has_retention: bool) -> Self {
        let policy = Self::from_list(labels.get(Self::LABEL));
        Self { delete: policy.delete || has_retention, ..policy }
    }
}

impl Setting for CleanupPolicy {
    const LABEL: &'static str = "kafka.cleanup.policy";
}

impl FromStr for CleanupPolicy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.split(',').try_fold(Self { compact: false, delete: false }, |policy, entry| match entry.trim() {
            "compact" => Ok(Self { compact: true, ..policy }),
            "delete" => Ok(Self { delete: true, ..policy }),
            _ => Err("expected delete, compact or both"),
        })
    }
}

impl fmt::Display for CleanupPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.compact, self.delete) {
            (true, true) => "compact,delete",
            (true, false) => "compact",
            (false, _) => "delete",
        })
    }
}

/// The length of a metering window, which is a setting of the stream `system/usage`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MeteringWindow(u64);

impl MeteringWindow {
    const INVALID_LENGTH_MESSAGE: &'static str =
        "expected a whole number of seconds that divides an hour, such as 10 s, 5 min or 1 h";

    /// Validates a length in milliseconds.
    ///
    /// # Errors
    /// The length must be whole seconds and divide an hour, so that no window spans two days.
    pub fn from_millis(ms: u64) -> Result<Self, &'static str> {
        let is_valid = ms.is_multiple_of(1000) && 3_600_000_u64.is_multiple_of(ms);
        is_valid.then_some(Self(ms)).ok_or(Self::INVALID_LENGTH_MESSAGE)
    }

    /// Returns the metering window's length in milliseconds.
    pub const fn as_millis(self) -> u64 {
        self.0
    }
}

impl Setting for MeteringWindow {
    const LABEL: &'static str = "window.ms";
}

impl FromStr for MeteringWindow {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map_or(Err(Self::INVALID_LENGTH_MESSAGE), Self::from_millis)
    }
}

impl fmt::Display for MeteringWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// How long a transaction may stall a stream before it is skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkipStalledAfter(pub Duration);

impl Setting for SkipStalledAfter {
    const LABEL: &'static str = "meridian.skip-stalled-transactions-after-ms";
}

impl FromStr for SkipStalledAfter {
    type Err = &'static str;

    /// Parses milliseconds. Values below 5,000 are invalid, because a transaction never counts as stalled in its first
    /// 5 s.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse() {
            Ok(ms @ 5_000..) => Ok(Self(Duration::from_millis(ms))),
            _ => Err("expected at least 5000 milliseconds, such as 1200000 for 20 minutes"),
        }
    }
}

impl fmt::Display for SkipStalledAfter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.as_millis())
    }
}

/// The result of a publish that too few regions have stored by its deadline. Either way, the events stay stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnRegionsTimeout {
    /// Success, with the number of missing regions. This is the default.
    Acknowledge,
    /// A retriable error.
    Fail,
}

impl Setting for OnRegionsTimeout {
    const LABEL: &'static str = "meridian.on-regions-timeout";
}

impl FromStr for OnRegionsTimeout {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "acknowledge" => Ok(Self::Acknowledge),
            "fail" => Ok(Self::Fail),
            _ => Err("expected fail or acknowledge"),
        }
    }
}

impl fmt::Display for OnRegionsTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Acknowledge => "acknowledge",
            Self::Fail => "fail",
        })
    }
}

/// The regions that must take part when a stream's group or queue is created, rewound or deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupChanges {
    /// Those that respond in time. This is the default.
    Reachable,
    /// All that store the stream. Otherwise the request fails.
    AllRegions,
}

impl Setting for GroupChanges {
    const LABEL: &'static str = "meridian.group-changes";
}

impl FromStr for GroupChanges {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "reachable" => Ok(Self::Reachable),
            "all-regions" => Ok(Self::AllRegions),
            _ => Err("expected all-regions or reachable"),
        }
    }
}

impl fmt::Display for GroupChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Reachable => "reachable",
            Self::AllRegions => "all-regions",
        })
    }
}

/// How long a stream remembers an idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdempotencyWindow(pub Duration);

impl IdempotencyWindow {
    /// The longest window, which is also the default.
    pub const MAX: Self = Self(Duration::from_secs(24 * 60 * 60));

    /// Returns the time of the oldest key that is still remembered.
    pub fn start(self, now: Timestamp) -> Timestamp {
        Timestamp(now.0.saturating_sub(self.0.as_millis() as u64))
    }
}

impl Default for IdempotencyWindow {
    fn default() -> Self {
        Self::MAX
    }
}

impl Setting for IdempotencyWindow {
    const LABEL: &'static str = "meridian.idempotency-window-ms";
}

impl FromStr for IdempotencyWindow {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse().map(Duration::from_millis) {
            Ok(window) if (Duration::from_secs(1)..=Self::MAX.0).contains(&window) => Ok(Self(window)),
            _ => Err("expected 1000 to 86400000 milliseconds (1 second to 24 hours)"),
        }
    }
}

impl fmt::Display for IdempotencyWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single_label(key: &str, value: &str) -> Labels {
        [(key.to_owned(), value.to_owned())].into()
    }

    #[test]
    fn settings_use_stable_label_keys_and_values() {
        fn labels_for(setting: impl Setting) -> Labels {
            let mut labels = Labels::new();
            setting.set(&mut labels);
            labels
        }
        assert_eq!(labels_for(MaxMessageBytes(5)), single_label("kafka.max.message.bytes", "5"));
        let compact_and_delete = CleanupPolicy { compact: true, delete: true };
        assert_eq!(labels_for(compact_and_delete), single_label("kafka.cleanup.policy", "compact,delete"));
        assert_eq!(labels_for(LogCompaction(false)), single_label("meridian.log-compaction", "off"));
        assert_eq!(labels_for(OnRegionsTimeout::Fail), single_label("meridian.on-regions-timeout", "fail"));
        assert_eq!(
            labels_for(GroupChanges::AllRegions),
            single_label("meridian.group-changes", "all-regions")
        );
        assert_eq!(labels_for(DeleteRetention(5)), single_label("kafka.delete.retention.ms", "5"));
        assert_eq!(labels_for(MinCompactionLag(5)), single_label("kafka.min.compaction.lag.ms", "5"));
        assert_eq!(labels_for(MaxCompactionLag(5)), single_label("kafka.max.compaction.lag.ms", "5"));
        assert_eq!(
            labels_for(LocalRetention(Duration::from_secs(5))),
            single_label("meridian.local-retention-ms", "5000")
        );
        assert_eq!(labels_for(LocalRetentionBytes(5)), single_label("meridian.local-retention-bytes", "5"));
        assert_eq!(
            labels_for(IdempotencyWindow::MAX),
            single_label("meridian.idempotency-window-ms", "86400000")
        );
        assert_eq!(labels_for(MeteringWindow(10_000)), single_label("window.ms", "10000"));
        assert_eq!(
            labels_for(SkipStalledAfter(Duration::from_secs(5))),
            single_label("meridian.skip-stalled-transactions-after-ms", "5000")
        );
    }

    #[test]
    fn setting_same_value_keeps_original_label_text() {
        let mut labels = single_label(CleanupPolicy::LABEL, "delete, compact");
        CleanupPolicy { compact: true, delete: true }.set(&mut labels);
        assert_eq!(labels[CleanupPolicy::LABEL], "delete, compact");
    }

    #[test]
    fn effective_cleanup_policy_ignores_unknown_entries_and_adds_delete_for_retention() {
        let labels = single_label(CleanupPolicy::LABEL, "compact,other");
        assert_eq!(CleanupPolicy::get(&labels), None);
        assert_eq!(CleanupPolicy::effective(&labels, false).to_string(), "compact");
        assert_eq!(CleanupPolicy::effective(&labels, true).to_string(), "compact,delete");
        assert!(CleanupPolicy::effective(&Labels::new(), false).delete);
    }

    #[test]
    fn a_metering_window_is_whole_seconds_that_divide_an_hour() {
        let is_valid = |ms| MeteringWindow::from_millis(ms).is_ok();
        assert_eq!([0, 500, 1000, 7000, 3_600_000].map(is_valid), [false, false, true, false, true]);
    }
}
