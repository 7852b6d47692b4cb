//! Converts between Kafka's tiered storage configuration and a stream's local retention.
//!
//! Only the local retention labels make a stream tiered. Earlier releases stored Kafka's keys without applying them, so
//! a stored `remote.storage.enable=true` must not start uploads.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::settings::{Labels, LocalRetention, LocalRetentionBytes, Setting as _, TieringPolicy};
use meridian_wire::v1;

pub(super) const REMOTE_STORAGE_ENABLE_KEY: &str = "remote.storage.enable";
pub(super) const LOCAL_RETENTION_MS_KEY: &str = "local.retention.ms";
pub(super) const LOCAL_RETENTION_BYTES_KEY: &str = "local.retention.bytes";
pub(super) const COPY_DISABLE_KEY: &str = "remote.log.copy.disable";
pub(super) const DELETE_ON_DISABLE_KEY: &str = "remote.log.delete.on.disable";
/// Kafka's default local retention, which means "the same as the total retention".
const SAME_AS_TOTAL: i64 = -2;

type ConfigValues = BTreeMap<String, String>;

fn is_true(configs: &ConfigValues, name: &str) -> bool {
    configs.get(name).is_some_and(|value| value == "true")
}

fn local_limit(configs: &ConfigValues, name: &str) -> Option<u64> {
    configs.get(name)?.parse::<u64>().ok().filter(|limit| *limit < i64::MAX.cast_unsigned())
}

fn requested_policy(configs: &ConfigValues) -> Option<TieringPolicy> {
    (is_true(configs, REMOTE_STORAGE_ENABLE_KEY) && !is_true(configs, COPY_DISABLE_KEY)).then(|| {
        TieringPolicy {
            max_local_age: local_limit(configs, LOCAL_RETENTION_MS_KEY).map(Duration::from_millis),
            max_local_bytes_per_lane: local_limit(configs, LOCAL_RETENTION_BYTES_KEY),
        }
    })
}

/// Corrects the stored `configs`, so that they describe the local retention in `labels`.
pub(super) fn read_tiering_configs(labels: &Labels, configs: &mut ConfigValues) {
    let Some(policy) = TieringPolicy::from_labels(labels) else {
        if requested_policy(configs).is_some() {
            configs.remove(REMOTE_STORAGE_ENABLE_KEY);
        }
        return;
    };
    configs.insert(REMOTE_STORAGE_ENABLE_KEY.to_owned(), "true".to_owned());
    if is_true(configs, COPY_DISABLE_KEY) {
        configs.remove(COPY_DISABLE_KEY);
    }
    for (name, limit) in [
        (LOCAL_RETENTION_MS_KEY, policy.max_local_age.map(|age| age.as_millis())),
        (LOCAL_RETENTION_BYTES_KEY, policy.max_local_bytes_per_lane.map(u128::from)),
    ] {
        if let Some(limit) = limit {
            configs.insert(name.to_owned(), limit.to_string());
        } else if local_limit(configs, name).is_some() {
            configs.remove(name);
        }
    }
}

/// Whether the local retention labels store this value, so that it needs no label of its own.
pub(super) fn is_stored_as_local_retention(configs: &ConfigValues, name: &str) -> bool {
    requested_policy(configs).is_some()
        && match name {
            LOCAL_RETENTION_MS_KEY | LOCAL_RETENTION_BYTES_KEY => local_limit(configs, name).is_some(),
            _ => name == REMOTE_STORAGE_ENABLE_KEY,
        }
}

/// Stores the local retention of `configs` in `settings`, which must already have the new total retention. As in Kafka,
/// the local limits are checked only while tiering is enabled.
pub(super) fn write_tiering_configs(
    previous: &ConfigValues,
    configs: &ConfigValues,
    settings: &mut v1::StreamSettings,
) -> Result<(), String> {
    let (old_policy, policy) = (TieringPolicy::from_labels(&settings.labels), requested_policy(configs));
    if is_true(previous, REMOTE_STORAGE_ENABLE_KEY)
        && !is_true(configs, REMOTE_STORAGE_ENABLE_KEY)
        && is_true(configs, DELETE_ON_DISABLE_KEY)
    {
        return Err(format!(
            "{DELETE_ON_DISABLE_KEY}=true is not supported: uploaded events stay readable after tiering is \
             disabled. Remove the setting, and delete the events with DeleteRecords or a shorter retention"
        ));
    }
    for (name, total_name, total) in [
        (LOCAL_RETENTION_MS_KEY, "retention.ms", settings.retention_ms),
        (LOCAL_RETENTION_BYTES_KEY, "retention.bytes", settings.retention_bytes),
    ] {
        let is_changed = [name, total_name].into_iter().any(|key| configs.get(key) != previous.get(key));
        if let Some(value) = configs.get(name)
            && policy.is_some()
            && (is_changed || old_policy.is_none())
            && !is_valid_local_limit(value, total)
        {
            return Err(format!(
                "invalid value {value:?} for {name}: expected at most {total_name}, or {SAME_AS_TOTAL} to use {total_name}"
            ));
        }
    }
    if policy == old_policy {
        return Ok(());
    }
    settings.labels.retain(|key, _| !TieringPolicy::LABELS.contains(&key.as_str()));
    if let Some(policy) = policy {
        policy.max_local_age.map_or(LocalRetention::TOTAL, LocalRetention).set(&mut settings.labels);
        if let Some(bytes) = policy.max_local_bytes_per_lane {
            LocalRetentionBytes(bytes).set(&mut settings.labels);
        }
    }
    Ok(())
}

fn is_valid_local_limit(value: &str, total: Option<u64>) -> bool {
    match value.parse::<i64>() {
        Ok(SAME_AS_TOTAL) => true,
        Ok(-1) => total.is_none(),
        Ok(limit @ 0..) => total.is_none_or(|total| limit.cast_unsigned() <= total),
        _ => false,
    }
}
