//! Tests of the conversion between topic configurations and stream settings.

use meridian_types::limits::BATCH_BYTES;
use meridian_types::settings::TieringPolicy;

use super::*;

#[test]
fn clamps_low_retention_but_reports_requested_value() {
    let requested = configs(&[(RETENTION_MS_KEY, "1000"), (RETENTION_BYTES_KEY, "0")]);
    let mut settings = v1::StreamSettings::default();
    write_topic_configs(&requested, &mut settings).unwrap();
    assert_eq!((settings.retention_ms, settings.retention_bytes), (Some(60_000), Some(1)));
    assert_eq!(read_topic_configs(&settings), requested);
    settings.retention_ms = Some(90_000);
    assert_eq!(read_topic_configs(&settings)[RETENTION_MS_KEY], "90000");
}

fn configs(entries: &[(&str, &str)]) -> ConfigValues {
    entries.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn settings_with(entries: &[(&str, &str)]) -> Result<v1::StreamSettings, String> {
    let labels = [("team", "shop"), ("kafka.segment.ms", "7"), ("kafka.own", "x")];
    let mut settings = v1::StreamSettings { partitions: 3, labels: configs(&labels), ..Default::default() };
    write_topic_configs(&configs(entries), &mut settings)?;
    assert_eq!(settings.labels.get("team").map(String::as_str), Some("shop"));
    assert_eq!(settings.labels.get("kafka.own").map(String::as_str), Some("x"));
    Ok(settings)
}

#[test]
fn configs_round_trip() {
    for entries in [
        &[][..],
        &[("retention.ms", "604800000"), ("segment.bytes", "1073741824")],
        &[("retention.ms", "-1"), ("retention.bytes", "1000"), ("compression.type", "lz4")],
        &[("cleanup.policy", "compact"), ("retention.ms", "604800000"), ("min.cleanable.dirty.ratio", "0.1")],
        &[("cleanup.policy", "compact,delete"), ("retention.ms", "604800000")],
    ] {
        assert_eq!(read_topic_configs(&settings_with(entries).unwrap()), configs(entries));
    }
}

#[test]
fn retention_applies_unless_compact_only() {
    let effective_limit =
        |entries: &[(&str, &str)]| settings_with(entries).map(|settings| settings.retention_ms);
    let one_week_retention = ("retention.ms", "604800000");
    assert_eq!(effective_limit(&[one_week_retention]), Ok(Some(604_800_000)));
    assert_eq!(effective_limit(&[one_week_retention, ("cleanup.policy", "compact")]), Ok(None));
    assert_eq!(
        effective_limit(&[one_week_retention, ("cleanup.policy", "compact,delete")]),
        Ok(Some(604_800_000))
    );
    assert_eq!(effective_limit(&[("retention.ms", "-1")]), Ok(None));
    // If a retention time is later set on a compacted stream, the cleanup policy becomes `compact,delete`.
    let mut compacted_settings = settings_with(&[("cleanup.policy", "compact")]).unwrap();
    compacted_settings.retention_ms = Some(60_000);
    let config_entries = configs(&[("cleanup.policy", "compact,delete"), ("retention.ms", "60000")]);
    assert_eq!(read_topic_configs(&compacted_settings), config_entries);
}

#[test]
fn compaction_configs_reach_the_policy() {
    let lags = |min| settings_with(&[("min.compaction.lag.ms", min), (MAX_COMPACTION_LAG_KEY, "7")]);
    let policy = |min| CompactionPolicy::from_labels(&lags(min).unwrap().labels);
    assert_eq!((policy("5").min_lag.as_millis(), policy("5").max_lag.unwrap().as_millis()), (5, 7));
    assert_eq!(policy("-1").min_lag, CompactionPolicy::FOREVER, "earlier releases accepted it");
    assert!(lags("8").unwrap_err().contains("at least min.compaction.lag.ms"));
}

#[test]
fn only_an_explicit_deletion_drops_an_opt_out() {
    let mut settings = settings_with(&[(LOG_COMPACTION_KEY, "off"), ("flush.ms", "9")]).unwrap();
    assert_eq!(LogCompaction::get(&settings.labels), Some(LogCompaction(false)));
    let mut entries = configs_after_reset(&settings);
    assert_eq!(entries, configs(&[(LOG_COMPACTION_KEY, "off")]));
    apply_config_change(&mut entries, LOG_COMPACTION_KEY, CONFIG_OPERATION_DELETE, None).unwrap();
    write_topic_configs(&entries, &mut settings).unwrap();
    assert_eq!(LogCompaction::get(&settings.labels), None);
}

#[test]
fn idempotency_window_is_validated_and_survives_a_reset() {
    let settings = settings_with(&[(IDEMPOTENCY_WINDOW_KEY, "5000")]).unwrap();
    assert_eq!(IdempotencyWindow::get(&settings.labels).map(|window| window.0.as_secs()), Some(5));
    assert_eq!(configs_after_reset(&settings), configs(&[(IDEMPOTENCY_WINDOW_KEY, "5000")]));
    assert!(settings_with(&[(IDEMPOTENCY_WINDOW_KEY, "5")]).unwrap_err().contains("1 second to 24 hours"));
}

#[test]
fn becoming_compact_only_removes_regional_retention() {
    for (old, new, is_removed) in
        [("delete", "compact", true), ("compact", "compact", false), ("delete", "compact,delete", false)]
    {
        let mut settings = settings_with(&[(CLEANUP_POLICY_KEY, old)]).unwrap();
        settings.region_retention.entry("eu".to_owned()).or_default().retention_ms = Some(60_000);
        write_topic_configs(&configs(&[(CLEANUP_POLICY_KEY, new)]), &mut settings).unwrap();
        assert_eq!(settings.region_retention.is_empty(), is_removed, "{old} to {new}");
    }
}

#[test]
fn rejects_unsupported_values_with_reason() {
    for (name, value, reason) in [
        ("segment.byte", "1", "unknown topic configuration"),
        ("segment.bytes", "many", "expected a 32-bit integer"),
        ("cleanup.policy", "drop", "delete, compact or both"),
        ("cleanup.policy", "", "delete, compact or both"),
        ("message.timestamp.type", "LogAppendTime", "that the producer set"),
        ("max.message.bytes", "-1", "a number of bytes"),
        ("compression.type", "brotli", "lz4 or zstd"),
        ("message.timestamp.after.max.ms", "-1", "0 or more"),
        ("max.compaction.lag.ms", "0", "expected 1 to"),
        ("meridian.log-compaction", "true", "on or off"),
        ("remote.storage.enable", "yes", "true or false"),
        ("min.insync.replicas", "3", "a majority"),
    ] {
        let error = settings_with(&[(name, value)]).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn single_node_accepts_and_reports_two_insync_replicas() {
    let entries = describe_topic_config(&settings_with(&[(MIN_INSYNC_REPLICAS_KEY, "2")]).unwrap(), 1);
    let entry = entries.iter().find(|entry| entry.name == MIN_INSYNC_REPLICAS_KEY).unwrap();
    assert_eq!((entry.value.as_str(), entry.default.as_deref()), ("2", Some("1")));
}

#[test]
fn legacy_values_do_not_block_changes_and_are_hidden() {
    let labels = configs(&[("kafka.max.message.bytes", "10485760"), ("kafka.remote.storage.enable", "true")]);
    let mut settings = v1::StreamSettings { labels, ..Default::default() };
    let mut entries = read_topic_configs(&settings);
    apply_config_change(&mut entries, RETENTION_MS_KEY, CONFIG_OPERATION_SET, Some("60000")).unwrap();
    write_topic_configs(&entries, &mut settings).unwrap();
    let config_entries = describe_topic_config(&settings, 3);
    let find_config_value =
        |name| config_entries.iter().find(|item| item.name == name).map(|item| item.value.as_str());
    assert_eq!(
        (find_config_value(MAX_MESSAGE_BYTES_KEY), find_config_value(REMOTE_STORAGE_ENABLE_KEY)),
        (Some("8388608"), None)
    );
}

#[test]
fn caps_max_message_bytes_but_stores_requested_value() {
    for (configured_value, effective_limit) in [("1000", 1000), ("10485760", BATCH_BYTES)] {
        let settings = settings_with(&[(MAX_MESSAGE_BYTES_KEY, configured_value)]).unwrap();
        assert_eq!(message_bytes(&settings.labels), Some(effective_limit));
        assert_eq!(read_topic_configs(&settings)[MAX_MESSAGE_BYTES_KEY], configured_value);
    }
}

#[test]
fn applies_incremental_operations() {
    let mut entries = configs(&[("flush.ms", "9")]);
    let mut apply_change = |name, operation, value| apply_config_change(&mut entries, name, operation, value);
    apply_change("cleanup.policy", CONFIG_OPERATION_APPEND, Some("compact")).unwrap();
    apply_change("retention.ms", CONFIG_OPERATION_SET, Some(" 60000 ")).unwrap();
    apply_change("flush.ms", CONFIG_OPERATION_DELETE, None).unwrap();
    assert!(apply_change("flush.ms", CONFIG_OPERATION_APPEND, Some("1")).unwrap_err().contains("not a list"));
    assert!(apply_change("flush.ms", CONFIG_OPERATION_SET, None).unwrap_err().contains("requires a value"));
    assert!(apply_change("flush", CONFIG_OPERATION_DELETE, None).is_err());
    assert_eq!(entries, configs(&[("cleanup.policy", "delete,compact"), ("retention.ms", "60000")]));
    super::apply_config_change(&mut entries, "cleanup.policy", CONFIG_OPERATION_APPEND, Some("delete"))
        .unwrap();
    assert_eq!(entries["cleanup.policy"], "delete,compact");
    super::apply_config_change(&mut entries, "cleanup.policy", CONFIG_OPERATION_SUBTRACT, Some("delete"))
        .unwrap();
    assert_eq!(entries["cleanup.policy"], "compact");
}

#[test]
fn describes_explicit_and_default_values() {
    let settings = settings_with(&[("retention.ms", "60000"), ("flush.ms", "9")]).unwrap();
    let config_entries = describe_topic_config(&settings, 3);
    let look_up_config = |name| {
        config_entries
            .iter()
            .find(|item| item.name == name)
            .map(|item| (item.value.as_str(), item.is_explicitly_set))
    };
    assert_eq!(look_up_config("retention.ms"), Some(("60000", true)));
    assert_eq!(look_up_config("flush.ms"), Some(("9", true)));
    assert_eq!(look_up_config("cleanup.policy"), Some(("delete", false)));
    assert_eq!(look_up_config("min.insync.replicas"), Some(("2", false)));
    assert_eq!(look_up_config("segment.ms"), None);
    assert!(CONFIG_DEFS.is_sorted_by_key(|definition| definition.name));
    assert_eq!(look_up_config("max.message.bytes"), Some(("1048588", false)));
}

#[test]
fn derives_topic_rules_from_labels() {
    let derive_rules = |entries: &[(&str, &str)]| topic_rules(&settings_with(entries).unwrap().labels);
    assert_eq!(
        derive_rules(&[
            (CLEANUP_POLICY_KEY, "delete"),
            (COMPRESSION_TYPE_KEY, "producer"),
            (TIMESTAMP_BEFORE_MAX_KEY, UNLIMITED_CONFIG_VALUE)
        ]),
        TopicRules::default()
    );
    assert!(
        derive_rules(&[(CLEANUP_POLICY_KEY, "compact")]).is_compacted
            && derive_rules(&[(CLEANUP_POLICY_KEY, "delete, compact")]).is_compacted
    );
    assert_eq!(derive_rules(&[(COMPRESSION_TYPE_KEY, "uncompressed")]).codec, Some(Codec::None));
    let time_limited_rules =
        derive_rules(&[(TIMESTAMP_DIFFERENCE_MAX_KEY, "9"), (TIMESTAMP_AFTER_MAX_KEY, "5")]);
    assert_eq!(
        (time_limited_rules.max_timestamp_age_ms, time_limited_rules.max_timestamp_ahead_ms),
        (Some(9), Some(5))
    );
}

const ENABLE_TIERING: (&str, &str) = (REMOTE_STORAGE_ENABLE_KEY, "true");

fn local_limits(settings: &v1::StreamSettings) -> Option<(Option<u128>, Option<u64>)> {
    let policy = TieringPolicy::from_labels(&settings.labels)?;
    Some((policy.max_local_age.map(|age| age.as_millis()), policy.max_local_bytes_per_lane))
}

fn alter_configs(settings: &mut v1::StreamSettings, changes: &[(&str, &str)]) -> Result<(), String> {
    let mut entries = read_topic_configs(settings);
    entries.extend(configs(changes));
    write_topic_configs(&entries, settings)
}

#[test]
fn tiering_configs_set_the_local_retention_and_round_trip() {
    let (ms, bytes) = (LOCAL_RETENTION_MS_KEY, LOCAL_RETENTION_BYTES_KEY);
    for (entries, expected) in [
        (&[ENABLE_TIERING][..], Some((None, None))),
        (&[ENABLE_TIERING, (ms, "-2"), (bytes, "-1")], Some((None, None))),
        (&[ENABLE_TIERING, (ms, "0"), (bytes, "7"), (RETENTION_BYTES_KEY, "7")], Some((Some(0), Some(7)))),
        (&[ENABLE_TIERING, (ms, "5"), (CLEANUP_POLICY_KEY, "compact")], Some((Some(5), None))),
        (&[ENABLE_TIERING, (ms, "5"), (COPY_DISABLE_KEY, "true")], None),
        (&[(REMOTE_STORAGE_ENABLE_KEY, "false"), (ms, "-9"), (DELETE_ON_DISABLE_KEY, "true")], None),
        (&[(bytes, "8"), (RETENTION_BYTES_KEY, "7")], None),
    ] {
        let settings = settings_with(entries).unwrap();
        assert_eq!((local_limits(&settings), read_topic_configs(&settings)), (expected, configs(entries)));
    }
    for value in ["8", "-1", "-3"] {
        let error = settings_with(&[ENABLE_TIERING, (bytes, value), (RETENTION_BYTES_KEY, "7")]).unwrap_err();
        assert!(error.contains("at most retention.bytes"), "{error}");
    }
}

#[test]
fn stored_tiering_configs_apply_only_after_a_client_enables_tiering() {
    let labels = configs(&[("kafka.remote.storage.enable", "true"), ("kafka.local.retention.ms", "5")]);
    let mut settings = v1::StreamSettings { labels, ..Default::default() };
    let disable = (REMOTE_STORAGE_ENABLE_KEY, "false");
    for change in [("segment.ms", "1"), ENABLE_TIERING, disable, ENABLE_TIERING] {
        alter_configs(&mut settings, &[change]).unwrap();
        assert_eq!(local_limits(&settings), (change == ENABLE_TIERING).then_some((Some(5), None)));
    }
    let error = alter_configs(&mut settings, &[disable, (DELETE_ON_DISABLE_KEY, "true")]).unwrap_err();
    assert!(error.contains("stay readable"), "{error}");
}

#[test]
fn local_retention_overrides_stored_configs_and_survives_other_changes() {
    let local_retention = ("meridian.local-retention-bytes", "7");
    let labels = configs(&[
        local_retention,
        ("kafka.local.retention.ms", "5"),
        ("kafka.remote.log.copy.disable", "true"),
    ]);
    let mut settings = v1::StreamSettings { labels, ..Default::default() };
    assert_eq!(read_topic_configs(&settings), configs(&[ENABLE_TIERING, (LOCAL_RETENTION_BYTES_KEY, "7")]));
    alter_configs(&mut settings, &[(RETENTION_MS_KEY, "60000")]).unwrap();
    assert_eq!(settings.labels, configs(&[local_retention]));
}
