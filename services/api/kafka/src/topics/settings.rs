//! Converts between a topic's Kafka configuration and its stream's settings.
//!
//! Retention maps to native settings. Everything else is stored in stream labels, such as `kafka.segment.bytes`. Each
//! setting is enforced, ignored because it only tunes Kafka's storage engine, or rejected.

use std::collections::BTreeMap;

use meridian_batch::Codec;
use meridian_types::limits::message_bytes;
use meridian_types::settings::{
    CleanupPolicy, CompactionPolicy, IdempotencyWindow, LogCompaction, MaxCompactionLag, MaxMessageBytes,
    Setting as _,
};
use meridian_wire::v1;

use super::tiering_configs::{
    COPY_DISABLE_KEY, DELETE_ON_DISABLE_KEY, LOCAL_RETENTION_BYTES_KEY, LOCAL_RETENTION_MS_KEY,
    REMOTE_STORAGE_ENABLE_KEY, is_stored_as_local_retention, read_tiering_configs, write_tiering_configs,
};
use crate::{ClusterInfo, TopicRules};

/// Key prefix of the stream labels that store Kafka settings.
const KAFKA_CONFIG_LABEL_PREFIX: &str = "kafka.";

/// Default partition count, the same as for `meridian stream create`.
pub(super) const DEFAULT_PARTITION_COUNT: u32 = 4;

/// The shortest retention that the backend accepts.
const MIN_RETENTION_MS: u64 = 60_000;

/// The highest accepted `min.insync.replicas`: a majority of three replicas. It does not depend on the region's size,
/// because a topic's configuration applies to all regions, and production scripts also run against a single node.
const MIN_INSYNC_REPLICAS_LIMIT: i64 = 2;

/// Explicitly set configuration values, by Kafka name.
pub(super) type ConfigValues = BTreeMap<String, String>;

/// The type of a configuration value (Kafka's `ConfigDef.Type`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConfigType {
    Boolean = 1,
    Text = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

/// The definition of a topic configuration key.
struct ConfigDef {
    name: &'static str,
    kind: ConfigType,
    /// The default value. If `None`, the key is reported only when it is set.
    default: Option<&'static str>,
    documentation: &'static str,
}

const fn define_config(
    name: &'static str,
    kind: ConfigType,
    default: Option<&'static str>,
    documentation: &'static str,
) -> ConfigDef {
    ConfigDef { name, kind, default, documentation }
}

const fn define_ignored_setting(name: &'static str, kind: ConfigType) -> ConfigDef {
    define_config(name, kind, None, "Tunes Kafka's storage engine. Has no effect in Meridian.")
}

/// Defines a durability setting that has no effect, because Meridian's guarantees are always at least as strong.
const fn define_no_op_durability_setting(name: &'static str) -> ConfigDef {
    define_config(
        name,
        ConfigType::Long,
        None,
        "Has no effect: Meridian syncs every event before acknowledging it.",
    )
}

const CLEANUP_POLICY_KEY: &str = "cleanup.policy";
const MIN_INSYNC_REPLICAS_KEY: &str = "min.insync.replicas";
const MAX_MESSAGE_BYTES_KEY: &str = "max.message.bytes";
const TIMESTAMP_TYPE_KEY: &str = "message.timestamp.type";
const COMPRESSION_TYPE_KEY: &str = "compression.type";
const TIMESTAMP_BEFORE_MAX_KEY: &str = "message.timestamp.before.max.ms";
const TIMESTAMP_AFTER_MAX_KEY: &str = "message.timestamp.after.max.ms";
const TIMESTAMP_DIFFERENCE_MAX_KEY: &str = "message.timestamp.difference.max.ms";
const MAX_COMPACTION_LAG_KEY: &str = "max.compaction.lag.ms";
const LOG_COMPACTION_KEY: &str = LogCompaction::LABEL;
const IDEMPOTENCY_WINDOW_KEY: &str = IdempotencyWindow::LABEL;
/// Meridian's own keys, whose labels have no prefix.
const MERIDIAN_KEYS: [&str; 2] = [IDEMPOTENCY_WINDOW_KEY, LOG_COMPACTION_KEY];
/// Kafka's value for "no limit".
const UNLIMITED_CONFIG_VALUE: &str = "9223372036854775807";
/// Kafka's default `max.message.bytes`: a batch with one event of about 1 MiB, which every stream accepts.
const DEFAULT_MAX_MESSAGE_BYTES: &str = "1048588";
const RETENTION_MS_KEY: &str = "retention.ms";
const RETENTION_BYTES_KEY: &str = "retention.bytes";

/// All Kafka topic configuration keys, sorted by name.
const CONFIG_DEFS: &[ConfigDef] = &[
    define_config(
        CLEANUP_POLICY_KEY,
        ConfigType::List,
        Some("delete"),
        "Whether to compact the log, delete events by retention, or both. See also meridian.log-compaction.",
    ),
    define_ignored_setting("compression.gzip.level", ConfigType::Int),
    define_ignored_setting("compression.lz4.level", ConfigType::Int),
    define_config(
        COMPRESSION_TYPE_KEY,
        ConfigType::Text,
        Some("producer"),
        "Compression codec for storing batches from Kafka producers. To keep the codec that the producer \
         chose, specify `producer`.",
    ),
    define_ignored_setting("compression.zstd.level", ConfigType::Int),
    define_config(
        "delete.retention.ms",
        ConfigType::Long,
        Some("86400000"),
        "Time in milliseconds that a tombstone stays readable after log compaction first covers it.",
    ),
    define_ignored_setting("file.delete.delay.ms", ConfigType::Long),
    define_no_op_durability_setting("flush.messages"),
    define_no_op_durability_setting("flush.ms"),
    define_ignored_setting("follower.replication.throttled.replicas", ConfigType::List),
    define_ignored_setting("index.interval.bytes", ConfigType::Int),
    define_ignored_setting("leader.replication.throttled.replicas", ConfigType::List),
    define_config(
        LOCAL_RETENTION_BYTES_KEY,
        ConfigType::Long,
        None,
        "Like retention.bytes, for the nodes' disks if the topic is tiered. Defaults to -2: the same limit.",
    ),
    define_config(
        LOCAL_RETENTION_MS_KEY,
        ConfigType::Long,
        None,
        "Like retention.ms, for the nodes' disks if the topic is tiered. Defaults to -2: the same limit.",
    ),
    define_config(
        MAX_COMPACTION_LAG_KEY,
        ConfigType::Long,
        Some(UNLIMITED_CONFIG_VALUE),
        "Age in milliseconds at which an uncompacted event starts log compaction.",
    ),
    define_config(
        MAX_MESSAGE_BYTES_KEY,
        ConfigType::Int,
        Some(DEFAULT_MAX_MESSAGE_BYTES),
        "Maximum batch size in bytes, capped at 8 MiB. If this is unset, a batch larger than the default \
         is accepted as long as none of its events exceeds 1 MiB.",
    ),
    define_config(
        IDEMPOTENCY_WINDOW_KEY,
        ConfigType::Long,
        None,
        "Time in milliseconds that the idempotency keys of native and HTTP publishers are remembered. Defaults to \
         86400000, the maximum.",
    ),
    define_config(
        LOG_COMPACTION_KEY,
        ConfigType::Text,
        None,
        "Whether cleanup.policy=compact removes events: on or off. Defaults to on, unless the topic was \
         imported, or created before the upgrade to release 0.4.0 was finalised.",
    ),
    define_ignored_setting("message.downconversion.enable", ConfigType::Boolean),
    define_ignored_setting("message.format.version", ConfigType::Text),
    define_config(
        TIMESTAMP_AFTER_MAX_KEY,
        ConfigType::Long,
        Some(UNLIMITED_CONFIG_VALUE),
        "Maximum time in milliseconds that an event's timestamp may be ahead of the node's clock.",
    ),
    define_config(
        TIMESTAMP_BEFORE_MAX_KEY,
        ConfigType::Long,
        Some(UNLIMITED_CONFIG_VALUE),
        "Maximum time in milliseconds that an event's timestamp may be behind the node's clock.",
    ),
    define_config(
        TIMESTAMP_DIFFERENCE_MAX_KEY,
        ConfigType::Long,
        None,
        "Default for message.timestamp.before.max.ms and message.timestamp.after.max.ms.",
    ),
    define_config(
        TIMESTAMP_TYPE_KEY,
        ConfigType::Text,
        Some("CreateTime"),
        "Always CreateTime: events keep the timestamp that the producer set.",
    ),
    define_config(
        "min.cleanable.dirty.ratio",
        ConfigType::Double,
        Some("0.5"),
        "Share of uncompacted bytes at which log compaction starts.",
    ),
    define_config(
        "min.compaction.lag.ms",
        ConfigType::Long,
        Some("0"),
        "Time in milliseconds that an event stays uncompacted after the cluster received it.",
    ),
    define_config(
        MIN_INSYNC_REPLICAS_KEY,
        ConfigType::Int,
        Some("1"),
        "Regardless of this value, an event is acknowledged once a majority of its replicas has synced \
         it to disk.",
    ),
    define_ignored_setting("preallocate", ConfigType::Boolean),
    define_config(
        COPY_DISABLE_KEY,
        ConfigType::Boolean,
        None,
        "Stops the uploads of a tiered topic, and suspends its local retention.",
    ),
    define_config(
        DELETE_ON_DISABLE_KEY,
        ConfigType::Boolean,
        None,
        "Must be false when tiering is disabled, because uploaded events stay readable.",
    ),
    define_config(
        REMOTE_STORAGE_ENABLE_KEY,
        ConfigType::Boolean,
        None,
        "Whether regions that have a bucket upload the events to it. Defaults to false.",
    ),
    define_config(
        RETENTION_BYTES_KEY,
        ConfigType::Long,
        Some("-1"),
        "Bytes to retain per partition for each publishing region, or -1 for no limit.",
    ),
    define_config(
        RETENTION_MS_KEY,
        ConfigType::Long,
        Some("-1"),
        "Time in milliseconds to retain an event after the cluster received it, or -1 for no limit.",
    ),
    define_config(
        "segment.bytes",
        ConfigType::Int,
        None,
        "Uncompacted bytes for which log compaction waits, capped at 1 MiB.",
    ),
    define_ignored_setting("segment.index.bytes", ConfigType::Int),
    define_ignored_setting("segment.jitter.ms", ConfigType::Long),
    define_config(
        "segment.ms",
        ConfigType::Long,
        None,
        "Maximum time in milliseconds that log compaction waits for segment.bytes.",
    ),
    define_ignored_setting("unclean.leader.election.enable", ConfigType::Boolean),
];

/// The operation codes in an IncrementalAlterConfigs request.
pub(super) const CONFIG_OPERATION_SET: i8 = 0;
pub(super) const CONFIG_OPERATION_DELETE: i8 = 1;
const CONFIG_OPERATION_APPEND: i8 = 2;
const CONFIG_OPERATION_SUBTRACT: i8 = 3;

fn find_config_def(name: &str) -> Result<&'static ConfigDef, String> {
    let definition = CONFIG_DEFS.iter().find(|definition| definition.name == name);
    definition.ok_or_else(|| format!("unknown topic configuration {name:?}"))
}

/// Returns the definition of the configuration that a stream label stores.
fn config_def_of_label(key: &str) -> Option<&'static ConfigDef> {
    let name = key.strip_prefix(KAFKA_CONFIG_LABEL_PREFIX).unwrap_or(key);
    find_config_def(name).ok().filter(|_| label_of_config(name) == key)
}

fn label_of_config(name: &str) -> String {
    if MERIDIAN_KEYS.contains(&name) { name.to_owned() } else { format!("{KAFKA_CONFIG_LABEL_PREFIX}{name}") }
}

fn validate_config_value(name: &str, value: &str) -> Result<(), String> {
    let invalid_value_error = |reason: &str| Err(format!("invalid value {value:?} for {name}: {reason}"));
    let (is_valid, expected) = match find_config_def(name)?.kind {
        ConfigType::Boolean => (value.parse::<bool>().is_ok(), "true or false"),
        ConfigType::Int => (value.parse::<i32>().is_ok(), "a 32-bit integer"),
        ConfigType::Long => (value.parse::<i64>().is_ok(), "an integer"),
        ConfigType::Double => (value.parse::<f64>().is_ok(), "a number"),
        ConfigType::Text | ConfigType::List => (true, "text"),
    };
    let numeric_value: i64 = value.parse().unwrap_or_default();
    match name {
        _ if !is_valid => invalid_value_error(&format!("expected {expected}")),
        CLEANUP_POLICY_KEY => value.parse::<CleanupPolicy>().map(drop).or_else(invalid_value_error),
        TIMESTAMP_TYPE_KEY if value != "CreateTime" => invalid_value_error(
            "only CreateTime is supported: events keep the timestamp that the producer set",
        ),
        MAX_MESSAGE_BYTES_KEY => value.parse::<MaxMessageBytes>().map(drop).or_else(invalid_value_error),
        COMPRESSION_TYPE_KEY if value != "producer" && parse_codec(value).is_none() => {
            invalid_value_error("expected producer, uncompressed, gzip, snappy, lz4 or zstd")
        }
        TIMESTAMP_BEFORE_MAX_KEY | TIMESTAMP_AFTER_MAX_KEY | TIMESTAMP_DIFFERENCE_MAX_KEY
            if numeric_value < 0 =>
        {
            invalid_value_error("expected 0 or more milliseconds")
        }
        MAX_COMPACTION_LAG_KEY => value.parse::<MaxCompactionLag>().map(drop).or_else(invalid_value_error),
        LOG_COMPACTION_KEY => value.parse::<LogCompaction>().map(drop).or_else(invalid_value_error),
        IDEMPOTENCY_WINDOW_KEY => value.parse::<IdempotencyWindow>().map(drop).or_else(invalid_value_error),
        MIN_INSYNC_REPLICAS_KEY if !(1..=MIN_INSYNC_REPLICAS_LIMIT).contains(&numeric_value) => {
            invalid_value_error(&format!(
                "expected 1 to {MIN_INSYNC_REPLICAS_LIMIT}. An event is acknowledged once a majority of its \
                 replicas has it. To wait for other regions, set min_regions on the stream"
            ))
        }
        _ => Ok(()),
    }
}

fn split_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim)
}

/// Parses a `compression.type` value that names a codec.
fn parse_codec(value: &str) -> Option<Codec> {
    let name = |codec: Codec| if codec == Codec::None { "uncompressed" } else { codec.name() };
    Codec::ALL.into_iter().find(|codec| name(*codec) == value)
}

/// Reads the rules for batches from Kafka producers (compaction, codec and timestamp limits) from a stream's labels.
pub fn topic_rules(labels: &BTreeMap<String, String>) -> TopicRules {
    let label_value = |name: &str| labels.get(&label_of_config(name)).map(String::as_str);
    let read_limit_ms =
        |name: &str| label_value(name).filter(|value| *value != UNLIMITED_CONFIG_VALUE)?.parse::<u64>().ok();
    TopicRules {
        is_compacted: CleanupPolicy::effective(labels, false).compact,
        codec: label_value(COMPRESSION_TYPE_KEY).and_then(parse_codec),
        max_timestamp_age_ms: read_limit_ms(TIMESTAMP_BEFORE_MAX_KEY)
            .or(read_limit_ms(TIMESTAMP_DIFFERENCE_MAX_KEY)),
        max_timestamp_ahead_ms: read_limit_ms(TIMESTAMP_AFTER_MAX_KEY)
            .or(read_limit_ms(TIMESTAMP_DIFFERENCE_MAX_KEY)),
    }
}

/// Returns a topic's cleanup policy. A limit in one region does not add `delete`, because a client that wrote the
/// configuration back would then activate an unused `retention.ms` in all regions.
pub(super) fn cleanup_policy(settings: &v1::StreamSettings) -> CleanupPolicy {
    CleanupPolicy::effective(&settings.labels, settings.retention_ms.or(settings.retention_bytes).is_some())
}

/// Raises a retention limit to the minimum that a stream supports. This is compatible with Kafka, which also keeps
/// events past the limit until its next retention check.
fn clamp_retention(name: &str, retention_limit: u64) -> u64 {
    retention_limit.max(if name == RETENTION_MS_KEY { MIN_RETENTION_MS } else { 1 })
}

/// Returns the explicitly set configuration of a stream's topic.
pub(super) fn read_topic_configs(settings: &v1::StreamSettings) -> ConfigValues {
    let label_configs = settings.labels.iter().filter_map(|(key, value)| {
        let definition = config_def_of_label(key)?;
        Some((definition.name.to_owned(), value.clone()))
    });
    let mut configs: ConfigValues = label_configs.collect();
    read_tiering_configs(&settings.labels, &mut configs);
    for (name, effective_limit) in
        [(RETENTION_MS_KEY, settings.retention_ms), (RETENTION_BYTES_KEY, settings.retention_bytes)]
    {
        let Some(effective_limit) = effective_limit else { continue };
        // If the requested retention was raised to the minimum, report the value that the client requested, not the
        // raised value.
        let requested_limit = configs.get(name).and_then(|value| value.parse().ok());
        let effective_limit = requested_limit
            .filter(|requested_limit| clamp_retention(name, *requested_limit) == effective_limit)
            .unwrap_or(effective_limit);
        configs.insert(name.to_owned(), effective_limit.min(i64::MAX.cast_unsigned()).to_string());
    }
    // Report the effective cleanup policy, which includes `delete` if a retention limit was set through a non-Kafka
    // API.
    let policy = cleanup_policy(settings);
    if policy != CleanupPolicy::from_list(configs.get(CLEANUP_POLICY_KEY)) {
        configs.insert(CLEANUP_POLICY_KEY.to_owned(), policy.to_string());
    }
    configs
}

/// Returns the values that survive a non-incremental AlterConfigs request. Kafka's tools do not know Meridian's own keys,
/// and dropping an opt-out would delete events.
pub(super) fn configs_after_reset(settings: &v1::StreamSettings) -> ConfigValues {
    read_topic_configs(settings)
        .into_iter()
        .filter(|(name, _)| MERIDIAN_KEYS.contains(&name.as_str()))
        .collect()
}

/// Replaces the topic configuration in `settings` with `configs`.
///
/// # Errors
/// A message that names the invalid value and what is expected.
pub(super) fn write_topic_configs(
    configs: &ConfigValues,
    settings: &mut v1::StreamSettings,
) -> Result<(), String> {
    // Validate only the changed values. A stored value that an earlier release accepted may now be invalid, and must
    // not block changes to other settings.
    let previous_configs = read_topic_configs(settings);
    let mut changed_configs =
        configs.iter().filter(|(name, value)| previous_configs.get(*name) != Some(*value));
    changed_configs.try_for_each(|(name, value)| validate_config_value(name, value))?;
    let retains_all = !CleanupPolicy::from_list(configs.get(CLEANUP_POLICY_KEY)).delete;
    // A topic that becomes compact-only loses its retention limits in every region.
    if retains_all && cleanup_policy(settings).delete {
        settings.region_retention.clear();
    }
    let retention_limit_of = |name: &str| {
        let limit: Option<i64> = configs.get(name).and_then(|value| value.parse().ok());
        limit.and_then(|limit| u64::try_from(limit).ok()).filter(|_| !retains_all)
    };
    let effective_limit = |name: &str| retention_limit_of(name).map(|limit| clamp_retention(name, limit));
    (settings.retention_ms, settings.retention_bytes) =
        (effective_limit(RETENTION_MS_KEY), effective_limit(RETENTION_BYTES_KEY));
    settings.labels.retain(|key, _| config_def_of_label(key).is_none());
    write_tiering_configs(&previous_configs, configs, settings)?;
    for (name, value) in configs.iter().filter(|(name, _)| !is_stored_as_local_retention(configs, name)) {
        let equals_effective_limit =
            retention_limit_of(name).is_some() && retention_limit_of(name) == effective_limit(name);
        if !matches!(name.as_str(), RETENTION_MS_KEY | RETENTION_BYTES_KEY) || !equals_effective_limit {
            settings.labels.insert(label_of_config(name), value.clone());
        }
    }
    if configs.get(MAX_COMPACTION_LAG_KEY) != previous_configs.get(MAX_COMPACTION_LAG_KEY) {
        CompactionPolicy::validate_lag_order(&settings.labels)?;
    }
    Ok(())
}

/// Applies one IncrementalAlterConfigs operation.
///
/// # Errors
/// If the key is unknown, the value is missing, or the operation does not suit the key's type.
pub(super) fn apply_config_change(
    configs: &mut ConfigValues,
    name: &str,
    operation: i8,
    value: Option<&str>,
) -> Result<(), String> {
    let definition = find_config_def(name)?;
    if operation == CONFIG_OPERATION_DELETE {
        configs.remove(name);
        return Ok(());
    }
    let value = value
        .ok_or_else(|| format!("{name} requires a value; to restore the default, delete the setting"))?;
    let value = match operation {
        CONFIG_OPERATION_SET => value.trim().to_owned(),
        CONFIG_OPERATION_APPEND | CONFIG_OPERATION_SUBTRACT if definition.kind == ConfigType::List => {
            let current_list =
                configs.get(name).map(String::as_str).or(definition.default).unwrap_or_default();
            let mut items: Vec<&str> = split_list(current_list).filter(|part| !part.is_empty()).collect();
            if operation == CONFIG_OPERATION_SUBTRACT {
                items.retain(|item| !split_list(value).any(|part| part == *item));
            } else {
                for part in split_list(value) {
                    if !items.contains(&part) {
                        items.push(part);
                    }
                }
            }
            items.join(",")
        }
        _ => return Err(format!("{name} is not a list: it can only be set or deleted")),
    };
    configs.insert(name.to_owned(), value);
    Ok(())
}

/// A configuration value as reported to clients.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ConfigEntry {
    pub name: &'static str,
    pub kind: ConfigType,
    pub value: String,
    /// Whether the value was set explicitly.
    pub is_explicitly_set: bool,
    pub default: Option<String>,
    pub documentation: &'static str,
}

/// Returns the configuration to report for a stream's topic.
pub(super) fn describe_topic_config(settings: &v1::StreamSettings, replica_count: usize) -> Vec<ConfigEntry> {
    let mut configs = read_topic_configs(settings);
    let config_entries = CONFIG_DEFS.iter().filter_map(|definition| {
        let default = match definition.name {
            MIN_INSYNC_REPLICAS_KEY => Some(majority(replica_count).to_string()),
            _ => definition.default.map(str::to_owned),
        };
        let explicit_value = match definition.name {
            MAX_MESSAGE_BYTES_KEY => message_bytes(&settings.labels).map(|bytes| bytes.to_string()),
            // The stored value may be invalid if an earlier release wrote it, or if it was set directly as a label.
            // Use the default in that case.
            name => configs.remove(name).filter(|value| validate_config_value(name, value).is_ok()),
        };
        let is_explicitly_set = explicit_value.is_some();
        let value = explicit_value.or_else(|| default.clone())?;
        Some(ConfigEntry {
            name: definition.name,
            kind: definition.kind,
            value,
            is_explicitly_set,
            default,
            documentation: definition.documentation,
        })
    });
    config_entries.collect()
}

/// Returns the read-only broker configuration that Kafka tools request. It describes the defaults for new topics.
pub(super) fn broker_configs(replica_count: usize, cluster: &ClusterInfo) -> Vec<ConfigEntry> {
    let to_owned_string = |text: &str| text.to_owned();
    let entries = [
        (
            "auto.create.topics.enable",
            ConfigType::Boolean,
            cluster.auto_create_topics.to_string(),
            "Set by kafka.auto_create_topics in node.toml.",
        ),
        (
            "compression.type",
            ConfigType::Text,
            to_owned_string("producer"),
            "Events are stored with the compression that the producer used.",
        ),
        (
            "default.replication.factor",
            ConfigType::Int,
            replica_count.to_string(),
            "Configured per region, not per topic.",
        ),
        (
            "delete.topic.enable",
            ConfigType::Boolean,
            to_owned_string("true"),
            "A principal that can manage a stream can delete its topic.",
        ),
        (
            "log.cleanup.policy",
            ConfigType::List,
            to_owned_string("delete"),
            "See the topic configuration cleanup.policy.",
        ),
        (
            "log.message.timestamp.type",
            ConfigType::Text,
            to_owned_string("CreateTime"),
            "See the topic configuration message.timestamp.type.",
        ),
        (
            "log.retention.bytes",
            ConfigType::Long,
            to_owned_string("-1"),
            "See the topic configuration retention.bytes.",
        ),
        (
            "log.retention.ms",
            ConfigType::Long,
            to_owned_string("-1"),
            "See the topic configuration retention.ms.",
        ),
        (
            "message.max.bytes",
            ConfigType::Int,
            to_owned_string(DEFAULT_MAX_MESSAGE_BYTES),
            "See the topic configuration max.message.bytes.",
        ),
        (
            MIN_INSYNC_REPLICAS_KEY,
            ConfigType::Int,
            majority(replica_count).to_string(),
            "See the topic configuration min.insync.replicas.",
        ),
        (
            "num.partitions",
            ConfigType::Int,
            DEFAULT_PARTITION_COUNT.to_string(),
            "Default partition count of new topics.",
        ),
        (
            "transaction.max.timeout.ms",
            ConfigType::Int,
            cluster.max_transaction_timeout_ms.to_string(),
            "Set by kafka.max_transaction_timeout in node.toml.",
        ),
    ];
    let config_entries = entries.into_iter().map(|(name, kind, value, documentation)| {
        let default = Some(value.clone());
        ConfigEntry { name, kind, value, is_explicitly_set: false, default, documentation }
    });
    config_entries.collect()
}

const fn majority(replica_count: usize) -> usize {
    replica_count / 2 + 1
}

#[cfg(test)]
#[path = "settings_tests.rs"]
mod tests;
