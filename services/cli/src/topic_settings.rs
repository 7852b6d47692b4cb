//! The options of `stream create` and `stream update` that correspond to Kafka topic settings.

use clap::Args;
use meridian_sdk::v1::StreamSettings;
use meridian_terminal::human;
use meridian_types::limits::BATCH_BYTES;
use meridian_types::settings::{CleanupPolicy, MaxMessageBytes, Setting};

/// Options for a stream's event size limit and Kafka cleanup policy.
#[derive(Debug, Args)]
pub struct KafkaTopicArgs {
    /// Maximum size of an event, such as 5MiB. Default: 1MiB; at most 8MiB. For Kafka producers, this also limits the
    /// batch size. A value below 1MiB applies only to Kafka producers.
    #[arg(long, value_name = "SIZE", value_parser = parse_max_message_bytes)]
    max_message_bytes: Option<u64>,
    /// Kafka's cleanup policy: `delete`, `compact` or `compact,delete`. With `compact`, Kafka producers must set a key.
    /// Events are never compacted, and the stream's retention applies with every policy.
    #[arg(long, value_name = "POLICY", value_parser = parse_cleanup_policy)]
    cleanup_policy: Option<CleanupPolicy>,
}

impl KafkaTopicArgs {
    /// Applies the options that were given. They are sent as labels, which nodes of every release accept.
    pub fn apply(&self, settings: &mut StreamSettings) {
        if let Some(bytes) = self.max_message_bytes {
            MaxMessageBytes(bytes).set(&mut settings.labels);
        }
        if let Some(policy) = self.cleanup_policy {
            policy.set(&mut settings.labels);
        }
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
    fn rejects_sizes_that_cannot_take_effect() {
        assert_eq!(parse_max_message_bytes("8MiB"), Ok(BATCH_BYTES as u64));
        assert!(parse_max_message_bytes("9MiB").unwrap_err().contains("at most 8MiB"));
        assert!(parse_max_message_bytes("0").is_err());
    }
}
