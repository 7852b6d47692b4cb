//! Derives a stream's settings from a topic's configuration, and lists the settings that are not copied.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_sdk::v1;
use meridian_types::limits::MESSAGE_BYTES_LABEL;
use meridian_types::settings::{
    CleanupPolicy, CompactionPolicy, Labels, LocalRetention, LocalRetentionBytes, Setting, TieringPolicy,
};

use crate::kafka::TopicConfig;

/// The shortest retention that a stream can have.
pub(crate) const MIN_RETENTION_MS: u64 = 60_000;
/// Kafka's two defaults for `max.message.bytes`: the first since version 2.5, the second before. A stream's default
/// limit is about the same, so a topic with either value needs no size limit label.
const KAFKA_DEFAULT_MAX_MESSAGE_BYTES: [&str; 2] = ["1048588", "1000012"];

/// Returns the local retention of a topic that uploads to remote storage.
fn tiering_labels(configs: &TopicConfig) -> Labels {
    let is_true = |name: &str| configs.get(name).is_some_and(|value| value == "true");
    let limit = |name: &str| configs.get(name)?.parse::<u64>().ok();
    let mut labels = Labels::new();
    if is_true("remote.storage.enable") && !is_true("remote.log.copy.disable") {
        let age = limit("local.retention.ms").map(Duration::from_millis);
        age.map_or(LocalRetention::TOTAL, LocalRetention).set(&mut labels);
        if let Some(bytes) = limit("local.retention.bytes") {
            LocalRetentionBytes(bytes).set(&mut labels);
        }
    }
    labels
}

/// Derives stream settings with the topic's size limit, retention, tiering and compaction settings. A topic that is
/// only compacted gets unlimited retention.
pub(crate) fn stream_settings_from_topic_config(
    partitions: u32,
    configs: &TopicConfig,
) -> v1::StreamSettings {
    let policy_list = configs.get("cleanup.policy");
    let policy = CleanupPolicy::from_list(policy_list);
    let retention_limit = |name: &str| configs.get(name)?.parse::<u64>().ok().filter(|_| policy.delete);
    // Keep the compaction policy as a label, because Kafka Connect and Kafka Streams check that their topics are
    // compacted.
    let compaction_label = policy_list
        .filter(|_| policy.compact)
        .map(|policy_list| (CleanupPolicy::LABEL.to_owned(), policy_list.clone()));
    let compaction_settings = CompactionPolicy::LABELS.into_iter().filter_map(|key| {
        let label = (key.to_owned(), configs.get(key.strip_prefix("kafka.")?)?.clone());
        let is_default =
            CompactionPolicy::from_labels(&[label.clone()].into()) == CompactionPolicy::default();
        (policy.compact && !is_default).then_some(label)
    });
    let max_bytes = configs
        .get("max.message.bytes")
        .filter(|bytes| !KAFKA_DEFAULT_MAX_MESSAGE_BYTES.contains(&bytes.as_str()));
    let max_bytes = max_bytes.map(|bytes| (MESSAGE_BYTES_LABEL.to_owned(), bytes.clone()));
    v1::StreamSettings {
        partitions,
        retention_ms: retention_limit("retention.ms")
            .filter(|ms| *ms < i64::MAX.cast_unsigned())
            .map(|ms| ms.max(MIN_RETENTION_MS)),
        retention_bytes: retention_limit("retention.bytes").map(|bytes| bytes.max(1)),
        labels: compaction_label
            .into_iter()
            .chain(max_bytes)
            .chain(compaction_settings)
            .chain(tiering_labels(configs))
            .collect(),
        ..v1::StreamSettings::default()
    }
}

/// Returns the settings of a topic that `stream` does not apply. Kafka's defaults are listed only if they would have
/// been copied to a new stream.
pub(crate) fn dropped_topic_settings(
    mut configs: TopicConfig,
    overridden: &BTreeSet<String>,
    stream: &v1::StreamSettings,
) -> TopicConfig {
    let derived = stream_settings_from_topic_config(stream.partitions, &configs);
    let is_compacted = derived.labels.contains_key(CleanupPolicy::LABEL);
    let [tiering, actual_tiering] = [&derived.labels, &stream.labels].map(TieringPolicy::from_labels);
    configs.retain(|name, value| {
        let is_limit_dropped = |actual: Option<u64>, copied: Option<u64>| {
            let in_kafka = value.parse::<u64>().ok().filter(|limit| *limit < i64::MAX.cast_unsigned());
            actual != in_kafka
                && (actual != copied || (overridden.contains(name) && actual != value.parse::<u64>().ok()))
        };
        let label = format!("kafka.{name}");
        match name.as_str() {
            "cleanup.policy" => is_compacted && !CleanupPolicy::effective(&stream.labels, false).compact,
            "retention.ms" => is_limit_dropped(stream.retention_ms, derived.retention_ms),
            "retention.bytes" => is_limit_dropped(stream.retention_bytes, derived.retention_bytes),
            "max.message.bytes" => {
                stream.labels.get(MESSAGE_BYTES_LABEL) != derived.labels.get(MESSAGE_BYTES_LABEL)
            }
            "remote.storage.enable" if tiering.is_some() => actual_tiering.is_none(),
            "local.retention.ms" | "local.retention.bytes"
                if tiering.is_some() && tiering == actual_tiering =>
            {
                false
            }
            _ if is_compacted && CompactionPolicy::LABELS.contains(&label.as_str()) => stream
                .labels
                .get(&label)
                .map_or(derived.labels.contains_key(&label), |actual| *actual != *value),
            _ => overridden.contains(name),
        }
    });
    configs
}
