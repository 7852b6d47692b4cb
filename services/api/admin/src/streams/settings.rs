//! Validates the stream settings in a request. Performs no I/O.

use std::time::Duration;

use meridian_metadata::catalog::{Catalog, ShardPooling, StreamSettings};
use meridian_types::limits::PARTITIONS;
use meridian_types::settings::{
    CleanupPolicy, DeleteRetention, GroupChanges, IdempotencyWindow, Labels, LocalRetention,
    LocalRetentionBytes, LogCompaction, MaxCompactionLag, MaxMessageBytes, MinCompactionLag,
    OnRegionsTimeout, Setting, SkipStalledAfter, TieringPolicy,
};
use meridian_types::{RegionName, format_bytes, format_exact_duration, listed};
use meridian_wire::{ApiError, Reason, v1};

/// Minimum retention time. A smaller value usually means that the caller mistook the unit.
const MIN_RETENTION_MS: u64 = 60_000;

/// Validates requested settings and converts them to their catalog form.
///
/// # Errors
/// BAD_PARTITION_COUNT or INVALID_ARGUMENT if a setting is invalid.
pub(crate) fn parse_settings(
    settings: Option<v1::StreamSettings>,
    catalog: &Catalog,
) -> Result<StreamSettings, ApiError> {
    let regions: Vec<&RegionName> = catalog.regions().map(|row| &row.name).collect();
    // A retention override may still name a removed region, so validate against all regions. `min_regions` counts only
    // active regions.
    let settings = validate_settings(settings, &regions)?;
    let active_regions = catalog.active_regions().count();
    if settings.min_regions as usize > active_regions {
        return Err(invalid_argument(format!(
            "min_regions {} exceeds the number of active regions ({active_regions}); lower min_regions, or wait \
             for joining regions (see `meridian region list`)",
            settings.min_regions
        )));
    }
    Ok(settings)
}

fn validate_settings(
    settings: Option<v1::StreamSettings>,
    regions: &[&RegionName],
) -> Result<StreamSettings, ApiError> {
    let mut settings =
        settings.ok_or_else(|| invalid_argument("invalid request: the `settings` field is required"))?;
    if settings.partitions == 0 || settings.partitions > PARTITIONS {
        return Err(ApiError::new(
            Reason::BadPartitionCount,
            format!("a stream must have 1 to {PARTITIONS} partitions, not {}", settings.partitions),
        )
        .with("limit", PARTITIONS));
    }
    check_retention_limits(settings.retention_ms, settings.retention_bytes)?;
    for (region, retention) in &settings.region_retention {
        if !regions.iter().any(|name| name.as_str() == region) {
            let message = format!(
                "unknown region {region:?} in region_retention; the regions are: {}",
                listed(regions)
            );
            return Err(invalid_argument(message));
        }
        if retention.retention_ms.is_none() && retention.retention_bytes.is_none() {
            let message = format!(
                "region_retention has no limit for {region}: specify a limit, or omit the region to use \
                 the stream's retention"
            );
            return Err(invalid_argument(message));
        }
        check_retention_limits(retention.retention_ms, retention.retention_bytes)?;
    }
    if settings.min_regions as usize > regions.len() {
        let message = format!(
            "min_regions {} exceeds the number of regions in the cluster ({}); lower min_regions",
            settings.min_regions,
            listed(regions)
        );
        return Err(invalid_argument(message));
    }
    store_settings_as_labels(&mut settings)?;
    MaxMessageBytes::validate(&settings.labels).map_err(invalid_argument)?;
    SkipStalledAfter::validate(&settings.labels).map_err(invalid_argument)?;
    OnRegionsTimeout::validate(&settings.labels).map_err(invalid_argument)?;
    GroupChanges::validate(&settings.labels).map_err(invalid_argument)?;
    LogCompaction::validate(&settings.labels).map_err(invalid_argument)?;
    IdempotencyWindow::validate(&settings.labels).map_err(invalid_argument)?;
    ShardPooling::validate(&settings.labels).map_err(invalid_argument)?;
    check_local_retention(&settings).map_err(invalid_argument)?;
    Ok(settings.try_into()?)
}

/// A region's override may be below the local retention. That region then deletes events before it would evict them.
fn check_local_retention(settings: &v1::StreamSettings) -> Result<(), String> {
    LocalRetention::validate(&settings.labels)?;
    LocalRetentionBytes::validate(&settings.labels)?;
    let policy = TieringPolicy::from_labels(&settings.labels).unwrap_or_default();
    let ages = policy.max_local_age.zip(settings.retention_ms.map(Duration::from_millis));
    let [local, total] = match (ages, policy.max_local_bytes_per_lane.zip(settings.retention_bytes)) {
        (Some((local, total)), _) if local > total => [local, total].map(format_exact_duration),
        (_, Some((local, total))) if local > total => [local, total].map(format_bytes),
        _ => return Ok(()),
    };
    Err(format!(
        "the local retention ({local}) exceeds the stream's retention ({total}), which covers both the disks and the \
         bucket; lower the local retention, or raise the retention"
    ))
}

/// Stores a field in its label, and validates it. A label without its field stays unchecked, as in earlier releases.
fn store_field<S: Setting>(field: Option<S>, labels: &mut Labels) -> Result<(), ApiError> {
    let Some(setting) = field else { return Ok(()) };
    setting.set(labels);
    S::validate(labels).map_err(invalid_argument)
}

/// Copies the input-only fields into the stream labels that store them. Responses omit those fields.
/// Otherwise, if a client edited those labels and wrote the settings back, the stale fields would override the edit.
fn store_settings_as_labels(settings: &mut v1::StreamSettings) -> Result<(), ApiError> {
    store_field(settings.max_message_bytes.map(MaxMessageBytes), &mut settings.labels)?;
    store_field(settings.log_compaction.map(LogCompaction), &mut settings.labels)?;
    store_field(settings.delete_retention_ms.map(DeleteRetention), &mut settings.labels)?;
    store_field(settings.min_compaction_lag_ms.map(MinCompactionLag), &mut settings.labels)?;
    store_field(settings.max_compaction_lag_ms.map(MaxCompactionLag), &mut settings.labels)?;
    store_field(
        settings.local_retention_ms.map(Duration::from_millis).map(LocalRetention),
        &mut settings.labels,
    )?;
    store_field(settings.local_retention_bytes.map(LocalRetentionBytes), &mut settings.labels)?;
    store_field(
        settings.idempotency_window_ms.map(Duration::from_millis).map(IdempotencyWindow),
        &mut settings.labels,
    )?;
    let (compact, delete) = match v1::CleanupPolicy::try_from(settings.cleanup_policy) {
        Ok(v1::CleanupPolicy::Unspecified) => return Ok(()),
        Ok(v1::CleanupPolicy::Delete) => (false, true),
        Ok(v1::CleanupPolicy::Compact) => (true, false),
        Ok(v1::CleanupPolicy::CompactDelete) => (true, true),
        Err(_) => {
            let unknown_policy = settings.cleanup_policy;
            return Err(invalid_argument(format!(
                "invalid value {unknown_policy} for cleanup_policy: expected DELETE, COMPACT or COMPACT_DELETE"
            )));
        }
    };
    CleanupPolicy { compact, delete }.set(&mut settings.labels);
    Ok(())
}

fn check_retention_limits(retention_ms: Option<u64>, bytes: Option<u64>) -> Result<(), ApiError> {
    if let Some(retention_ms) = retention_ms.filter(|retention_ms| *retention_ms < MIN_RETENTION_MS) {
        return Err(invalid_argument(format!(
            "a retention of {} is less than a minute: use 1m or longer, or no limit to retain events indefinitely. To \
             delete existing events, trim the stream. In the API, retention_ms is at least {MIN_RETENTION_MS}, such as \
             604800000 for 7 days",
            format_exact_duration(Duration::from_millis(retention_ms))
        )));
    }
    if bytes == Some(0) {
        return Err(invalid_argument(
            "a retention size of 0 would retain nothing: specify the size to retain per lane, or no limit. In the API, \
             retention_bytes is a number such as 10737418240 for 10 GiB",
        ));
    }
    Ok(())
}

fn invalid_argument(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::InvalidArgument, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_retention_with_advice() {
        let eu = RegionName::new("eu").unwrap();
        let validate_retention = |retention_ms: Option<u64>,
                                  bytes: Option<u64>,
                                  regions: &[(&str, Option<u64>)]| {
            let to_region_retention = |(name, retention_ms): &(&str, Option<u64>)| {
                let retention = v1::RegionRetention { retention_ms: *retention_ms, retention_bytes: None };
                ((*name).to_owned(), retention)
            };
            let settings = v1::StreamSettings {
                partitions: 1,
                retention_ms,
                retention_bytes: bytes,
                region_retention: regions.iter().map(to_region_retention).collect(),
                ..v1::StreamSettings::default()
            };
            validate_settings(Some(settings), &[&eu]).map_err(|error| error.message)
        };
        for (retention_ms, bytes, regions, advice) in [
            (Some(0), None, &[][..], "at least 60000"),
            (Some(59_999), None, &[], "604800000 for 7 days"),
            (None, Some(0), &[], "10737418240 for 10 GiB"),
            (None, None, &[("mars", Some(60_000))], "the regions are: eu"),
            (None, None, &[("eu", None)], "omit the region"),
            (None, None, &[("eu", Some(7))], "at least 60000"),
        ] {
            let message = validate_retention(retention_ms, bytes, regions).unwrap_err();
            assert!(message.contains(advice), "{message}");
        }
        assert!(
            validate_retention(Some(60_000), Some(1), &[("eu", Some(u64::MAX))]).unwrap().has_retention()
        );
        assert!(!validate_retention(None, None, &[]).unwrap().has_retention());
        let settings_with_min_regions =
            |min_regions| v1::StreamSettings { partitions: 1, min_regions, ..Default::default() };
        assert_eq!(validate_settings(Some(settings_with_min_regions(1)), &[&eu]).unwrap().min_regions, 1);
        assert!(
            validate_settings(Some(settings_with_min_regions(2)), &[&eu])
                .unwrap_err()
                .message
                .contains("number of regions in the cluster (eu)")
        );
    }

    #[test]
    fn skip_stalled_label_must_be_milliseconds() {
        let accepts_label_value = |value: &str| {
            let labels = [(SkipStalledAfter::LABEL.to_owned(), value.to_owned())].into();
            validate_settings(Some(v1::StreamSettings { partitions: 1, labels, ..Default::default() }), &[])
                .is_ok()
        };
        assert_eq!(["5000", "4999", "20m", ""].map(accepts_label_value), [true, false, false, false]);
    }

    #[test]
    fn compaction_fields_are_validated_but_released_labels_are_not() {
        let validate = |label: &str, max_compaction_lag_ms| {
            let labels = [(label.to_owned(), "30d".to_owned())].into();
            let settings =
                v1::StreamSettings { partitions: 1, labels, max_compaction_lag_ms, ..Default::default() };
            validate_settings(Some(settings), &[]).map(|settings| settings.labels[label].clone())
        };
        assert_eq!(validate(MaxCompactionLag::LABEL, None).unwrap(), "30d");
        assert_eq!(validate(MaxCompactionLag::LABEL, Some(5)).unwrap(), "5");
        assert!(validate(MaxCompactionLag::LABEL, Some(0)).unwrap_err().message.contains("expected 1 to"));
        assert!(validate(LogCompaction::LABEL, None).unwrap_err().message.contains("on or off"));
    }

    #[test]
    fn local_retention_is_at_most_the_total() {
        let validate = |local_retention_ms, local_retention_bytes| {
            let settings = v1::StreamSettings {
                partitions: 1,
                retention_ms: Some(60_000),
                retention_bytes: Some(9),
                local_retention_ms,
                local_retention_bytes,
                ..Default::default()
            };
            validate_settings(Some(settings), &[]).map_err(|error| error.message)
        };
        assert_eq!(validate(Some(60_000), Some(9)).unwrap().labels.len(), 2);
        assert!(validate(Some(u64::MAX / 2), Some(0)).is_ok());
        assert!(
            validate(Some(120_000), None).unwrap_err().contains("(2m) exceeds the stream's retention (1m)")
        );
        assert!(validate(None, Some(10)).unwrap_err().contains("exceeds"));
        assert!(validate(Some(u64::MAX), None).unwrap_err().contains("expected 0 to"));
    }

    #[test]
    fn idempotency_window_is_one_second_to_one_day() {
        let validate = |label: &str, idempotency_window_ms| {
            let labels = [(IdempotencyWindow::LABEL.to_owned(), label.to_owned())].into();
            let settings =
                v1::StreamSettings { partitions: 1, labels, idempotency_window_ms, ..Default::default() };
            validate_settings(Some(settings), &[])
                .ok()
                .map(|settings| settings.labels[IdempotencyWindow::LABEL].clone())
        };
        assert_eq!(validate("1000", None).as_deref(), Some("1000"));
        assert_eq!(validate("1000", Some(86_400_000)).as_deref(), Some("86400000"));
        assert_eq!(
            [validate("1h", None), validate("999", None), validate("1000", Some(86_400_001))],
            [None, None, None]
        );
    }

    #[test]
    fn shard_pooling_label_must_be_auto_or_always() {
        let accepts_label_value = |value: &str| {
            let labels = [(ShardPooling::LABEL.to_owned(), value.to_owned())].into();
            validate_settings(Some(v1::StreamSettings { partitions: 1, labels, ..Default::default() }), &[])
                .is_ok()
        };
        assert_eq!(["auto", "always", "on"].map(accepts_label_value), [true, true, false]);
    }

    #[test]
    fn message_size_label_must_be_bytes() {
        let accepts_label_value = |value: &str| {
            let labels = [(MaxMessageBytes::LABEL.to_owned(), value.to_owned())].into();
            validate_settings(Some(v1::StreamSettings { partitions: 1, labels, ..Default::default() }), &[])
        };
        assert!(accepts_label_value("10485760").is_ok());
        assert!(accepts_label_value("5MiB").unwrap_err().message.contains("5242880 for 5 MiB"));
    }
}
