//! The options of `stream create` and `stream update` that correspond to Kafka topic settings.

use clap::Args;
use meridian_sdk::v1::StreamSettings;
use meridian_terminal::human;
use meridian_types::settings::{CleanupPolicy, MaxMessageBytes, Setting};

/// The event size limit and the cleanup policy.
#[derive(Debug, Args)]
pub struct TopicSettings {
    /// Allow events up to this size, such as 5MiB, instead of 1 MiB. At most about 8 MiB. Also limits the batches of
    /// Kafka producers.
    #[arg(long, value_name = "SIZE", value_parser = human::parse_bytes)]
    max_message_bytes: Option<u64>,
    /// Kafka's cleanup policy: `delete`, `compact` or `compact,delete`. With `compact`, Kafka producers must set a key.
    /// Events are never compacted.
    #[arg(long, value_name = "POLICY")]
    cleanup_policy: Option<CleanupPolicy>,
}

impl TopicSettings {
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
