//! The options of `stream create` and `stream update` that are stored as labels. Most correspond to Kafka topic
//! settings.

use clap::Args;
use meridian_sdk::v1::StreamSettings;
use meridian_terminal::human;
use meridian_types::limits::BATCH_BYTES;
use meridian_types::parse_duration;
use meridian_types::settings::{
    CleanupPolicy, CompactionPolicy, DeleteRetention, IdempotencyWindow, Labels, LocalRetention,
    LocalRetentionBytes, LogCompaction, MaxCompactionLag, MaxMessageBytes, MinCleanableDirtyRatio,
    MinCompactionLag, Setting,
};

/// Options for a stream's event size limit, cleanup policy, log compaction, tiering and idempotency window.
#[derive(Debug, Args)]
pub struct KafkaTopicArgs {
    /// Maximum size of an event, such as 5MiB. Default: 1MiB; at most 8MiB. For Kafka producers, this also limits the
    /// batch size. A value below 1MiB applies only to Kafka producers.
    #[arg(long, value_name = "SIZE", value_parser = parse_max_message_bytes)]
    max_message_bytes: Option<u64>,
    /// Kafka's cleanup policy: `delete`, `compact` or `compact,delete`. With `compact`, log compaction removes superseded
    /// events, and Kafka producers must set a key. The stream's retention applies with every policy.
    #[arg(long, value_name = "POLICY", value_parser = parse_cleanup_policy)]
    cleanup_policy: Option<CleanupPolicy>,
    /// Whether the policy `compact` removes events. Default: `on`, unless the stream was imported from Kafka, or created
    /// before the upgrade to release 0.4.0 was finalised.
    #[arg(long, value_name = "on|off")]
    log_compaction: Option<LogCompaction>,
    /// How long a tombstone stays readable after log compaction first covers it. Default: 1d.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_setting::<DeleteRetention>)]
    delete_retention: Option<DeleteRetention>,
    /// Do not compact events that are younger than this. Default: 0s.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_setting::<MinCompactionLag>)]
    min_compaction_lag: Option<MinCompactionLag>,
    /// Start log compaction when an uncompacted event reaches this age. Default: `forever`.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_setting::<MaxCompactionLag>)]
    max_compaction_lag: Option<MaxCompactionLag>,
    /// Start log compaction when this share of the stream's bytes is uncompacted, from 0 to 1. Default: 0.5.
    #[arg(long, value_name = "RATIO")]
    min_cleanable_dirty_ratio: Option<MinCleanableDirtyRatio>,
    /// Turn on tiered storage: upload events to each region's bucket, and keep them on the disks only for this long, such
    /// as 1d. `--retention` is then the total. With `forever`, only that total applies.
    #[arg(long, value_name = "TIME", value_parser = parse_duration_setting::<LocalRetention>)]
    local_retention: Option<LocalRetention>,
    /// Turn on tiered storage, and keep only this much of each lane on the disks, such as 10GiB or `all`.
    #[arg(long, value_name = "SIZE", value_parser = parse_local_retention_bytes)]
    local_retention_bytes: Option<LocalRetentionBytes>,
    /// How long the stream remembers an idempotency key, from 1s to 24h. Default: 24h.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_setting::<IdempotencyWindow>)]
    idempotency_window: Option<IdempotencyWindow>,
}

impl KafkaTopicArgs {
    /// Applies the options that were given. They are sent as labels, which nodes of every release accept.
    pub fn apply(&self, settings: &mut StreamSettings) {
        fn store(option: Option<impl Setting>, labels: &mut Labels) {
            if let Some(setting) = option {
                setting.set(labels);
            }
        }
        let labels = &mut settings.labels;
        store(self.max_message_bytes.map(MaxMessageBytes), labels);
        store(self.cleanup_policy, labels);
        store(self.log_compaction, labels);
        store(self.delete_retention, labels);
        store(self.min_compaction_lag, labels);
        store(self.max_compaction_lag, labels);
        store(self.min_cleanable_dirty_ratio, labels);
        store(self.local_retention, labels);
        store(self.local_retention_bytes, labels);
        store(self.idempotency_window, labels);
    }
}

/// Parses a duration, or `forever`, into a setting whose label holds milliseconds.
fn parse_duration_setting<S: Setting>(text: &str) -> Result<S, String> {
    let duration = if text == "forever" { CompactionPolicy::FOREVER } else { parse_duration(text)? };
    duration.as_millis().to_string().parse::<S>().map_err(str::to_owned)
}

fn parse_local_retention_bytes(text: &str) -> Result<LocalRetentionBytes, String> {
    if text == "all" {
        Ok(LocalRetentionBytes::TOTAL)
    } else {
        human::parse_bytes(text).map(LocalRetentionBytes)
    }
}

fn parse_max_message_bytes(text: &str) -> Result<u64, String> {
    match human::parse_bytes(text)? {
        0 => Err(format!(
            "expected at least 1 byte; to reset the limit, pass --remove-label {}",
            MaxMessageBytes::LABEL
        )),
        bytes if bytes > BATCH_BYTES as u64 => Err("expected at most 8MiB".to_owned()),
        bytes => Ok(bytes),
    }
}

fn parse_cleanup_policy(text: &str) -> Result<CleanupPolicy, &'static str> {
    text.parse().map_err(|_| "expected `delete`, `compact` or `compact,delete`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_compaction_lags() {
        let parse = |text| parse_duration_setting::<MaxCompactionLag>(text).ok().map(|lag| lag.0);
        assert_eq!(["2s", "forever", "0s", "-1"].map(parse), [Some(2000), Some(u64::MAX / 2), None, None]);
    }

    #[test]
    fn parses_idempotency_windows() {
        let parse =
            |text| parse_duration_setting::<IdempotencyWindow>(text).ok().map(|window| window.0.as_secs());
        assert_eq!(["1s", "1d", "25h", "forever"].map(parse), [Some(1), Some(86_400), None, None]);
    }

    #[test]
    fn rejects_sizes_that_cannot_take_effect() {
        assert_eq!(parse_max_message_bytes("8MiB"), Ok(BATCH_BYTES as u64));
        assert!(parse_max_message_bytes("9MiB").unwrap_err().contains("at most 8MiB"));
        assert!(parse_max_message_bytes("0").is_err());
    }
}
