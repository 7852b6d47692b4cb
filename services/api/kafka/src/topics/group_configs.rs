//! Maps a share group's Kafka configuration to the settings of its queues.

use kafka_protocol::ResponseError;
use kafka_protocol::protocol::StrBytes;
use meridian_coordination::queue_settings::{check_lease_duration, check_max_tries};
use meridian_wire::{Reason, v1};

use super::TopicError;
use super::settings::{CONFIG_OPERATION_DELETE, CONFIG_OPERATION_SET, ConfigEntry, ConfigType};
use super::stream_catalog::{call_or_validate, stream_ref};
use crate::groups::{list_queue_settings, load_share_group_settings, prepare_queue_for_settings};
use crate::topic::internal::SHARE_GROUP_STATE_STREAM;
use crate::{Caller, group_ids};

const OFFSET_RESET_CONFIG: &str = "share.auto.offset.reset";
const LOCK_DURATION_CONFIG: &str = "share.record.lock.duration.ms";
const DELIVERY_LIMIT_CONFIG: &str = "share.delivery.count.limit";
const ISOLATION_LEVEL_CONFIG: &str = "share.isolation.level";
/// The only supported offset reset policy for new queues.
const EARLIEST_RESET_POLICY: &str = "earliest";
/// The only isolation level that queues support.
const READ_COMMITTED: &str = "read_committed";

/// Returns a share group's configuration. If the group has several queues, the values come from the first.
pub(super) async fn describe_share_group_config<C: Caller>(
    caller: &C,
    id: &str,
) -> Result<Vec<ConfigEntry>, TopicError> {
    let name = group_ids::parse_group_name(id)?;
    let queue = match list_queue_settings(caller, name.as_str()).await?.into_iter().next() {
        Some((_, settings)) => Some(settings),
        None => load_share_group_settings(caller, &name).await?,
    };
    let definitions = [
        (
            OFFSET_RESET_CONFIG,
            ConfigType::Text,
            EARLIEST_RESET_POLICY,
            None,
            "A new share group starts at the earliest retained event.",
        ),
        (
            ISOLATION_LEVEL_CONFIG,
            ConfigType::Text,
            READ_COMMITTED,
            None,
            "A share group receives only committed events.",
        ),
        (
            LOCK_DURATION_CONFIG,
            ConfigType::Int,
            "30000",
            queue.as_ref().map(|queue| queue.lease_ms),
            "Lease duration of the group's queues, in milliseconds.",
        ),
        (
            DELIVERY_LIMIT_CONFIG,
            ConfigType::Int,
            "5",
            queue.as_ref().map(|queue| queue.max_tries.into()),
            "Maximum number of delivery attempts before an event moves to the dead-letter queue.",
        ),
    ];
    let entries = definitions.into_iter().map(|(name, kind, default_value, value, documentation)| {
        let value = value
            .filter(|value: &u64| *value > 0)
            .map_or_else(|| default_value.to_owned(), |value| value.to_string());
        ConfigEntry {
            name,
            kind,
            is_explicitly_set: value != default_value,
            value,
            default: Some(default_value.to_owned()),
            documentation,
        }
    });
    Ok(entries.collect())
}

/// Applies `(key, operation, value)` changes to a share group. With `replace_all`, keys that are not listed revert to
/// their defaults.
pub(super) async fn alter_group_configs<C: Caller>(
    caller: &C,
    id: &str,
    changes: &[(StrBytes, i8, Option<StrBytes>)],
    replace_all: bool,
    validate_only: bool,
) -> Result<(), TopicError> {
    let invalid_config_error = |message| TopicError::new(ResponseError::InvalidConfig, message);
    let mut queue_changes = if replace_all {
        QueueSettingsChanges { lease_ms: Some(0), max_tries: Some(0) }
    } else {
        QueueSettingsChanges::default()
    };
    for (key, operation, value) in changes {
        queue_changes.record_change(key, *operation, value.as_deref()).map_err(invalid_config_error)?;
    }
    if queue_changes == QueueSettingsChanges::default() {
        return Ok(());
    }
    let name = group_ids::parse_group_name(id)?;
    let mut queues = list_queue_settings(caller, name.as_str()).await?;
    let preset_settings = load_share_group_settings(caller, &name).await?;
    let sets_nonzero_value =
        [queue_changes.lease_ms, queue_changes.max_tries].into_iter().flatten().any(|number| number > 0);
    let needs_initial_settings = queues.is_empty() && preset_settings.is_none() && sets_nonzero_value;
    // The group's initial queue settings are normally stored in the catalog. A client that lacks permission for that
    // can store the settings in a placeholder queue instead, which needs a grant on `SHARE_GROUP_STATE_STREAM`.
    let may_use_placeholder_queue =
        needs_initial_settings && caller.cached_stream(SHARE_GROUP_STATE_STREAM).is_some();
    if needs_initial_settings || preset_settings.is_some() {
        let mut preset_settings = preset_settings.unwrap_or_default();
        queue_changes.apply_to(&mut preset_settings);
        let v1::QueueSettings { lease_ms, max_tries, .. } = preset_settings;
        let settings = Some(v1::ShareGroupSettings { group: name.to_string(), lease_ms, max_tries });
        let request = v1::PutShareGroupSettingsRequest { tenant: String::new(), settings };
        let result = call_or_validate(caller, request, validate_only).await.map(drop);
        let reason = result.as_ref().err().map(|error| error.reason);
        let (is_denied, has_old_nodes) =
            (reason == Some(Reason::PermissionDenied), reason == Some(Reason::CatalogRefused));
        let result = if needs_initial_settings && has_old_nodes || may_use_placeholder_queue && is_denied {
            if validate_only && caller.cached_stream(SHARE_GROUP_STATE_STREAM).is_none() {
                // A validation must not create the placeholder's stream.
                return Ok(());
            }
            prepare_queue_for_settings(caller).await.map(|placeholder| queues.push(placeholder))
        } else if is_denied && !queues.is_empty() {
            // The client may not store the preset (the settings for the group's future queues). Ignore the denial,
            // because the client can still change the group's existing queues.
            Ok(())
        } else {
            result
        };
        result.map_err(|mut error| {
            if needs_initial_settings {
                error.message = format!(
                    "cannot store the settings of share group {id}, which has not subscribed to a topic yet. \
                     Start a member first, or use `meridian queue create STREAM {name}`. Cause: {}",
                    error.message
                );
            }
            TopicError::from_settings_error(error)
        })?;
    }
    for (stream, mut settings) in queues {
        queue_changes.apply_to(&mut settings);
        let (stream, group, settings) = (Some(stream_ref(&stream)), name.to_string(), Some(settings));
        let request = v1::PutQueueRequest { stream, group, settings, ..Default::default() };
        call_or_validate(caller, request, validate_only).await.map_err(TopicError::from_settings_error)?;
    }
    Ok(())
}

/// Changes to queue settings. `None` keeps a value, and 0 restores its default.
#[derive(Debug, Default, PartialEq, Eq)]
struct QueueSettingsChanges {
    lease_ms: Option<u32>,
    max_tries: Option<u32>,
}

impl QueueSettingsChanges {
    fn record_change(&mut self, config_key: &str, operation: i8, value: Option<&str>) -> Result<(), String> {
        let value = match operation {
            CONFIG_OPERATION_SET => {
                Some(value.ok_or_else(|| format!("{config_key} requires a value"))?.trim())
            }
            CONFIG_OPERATION_DELETE => None,
            _ => return Err(format!("{config_key} is not a list: it can only be set or deleted")),
        };
        let parse_number = |check: fn(u32, &str) -> Result<(), String>| match value.map(str::parse::<u32>) {
            None => Ok(Some(0)),
            Some(Ok(number)) if number > 0 => check(number, config_key).map(|()| Some(number)),
            Some(_) => Err(format!("{config_key} must be an integer above 0")),
        };
        match config_key {
            LOCK_DURATION_CONFIG => {
                self.lease_ms = parse_number(|ms, config_key| check_lease_duration(ms.into(), config_key))?
            }
            DELIVERY_LIMIT_CONFIG => self.max_tries = parse_number(check_max_tries)?,
            OFFSET_RESET_CONFIG
                if value.is_none_or(|value| value.eq_ignore_ascii_case(EARLIEST_RESET_POLICY)) => {}
            OFFSET_RESET_CONFIG => {
                let advice = "kafka-share-groups --reset-offsets, or `meridian queue create --from`";
                return Err(format!(
                    "a new share group always starts at the {EARLIEST_RESET_POLICY} event. To start elsewhere, use \
                     {advice}. A queue created with `meridian queue create` ignores the share group's \
                     settings, so also pass --max-tries (instead of {DELIVERY_LIMIT_CONFIG}) and --lease \
                     (instead of {LOCK_DURATION_CONFIG})"
                ));
            }
            ISOLATION_LEVEL_CONFIG
                if value.is_none_or(|value| value.eq_ignore_ascii_case(READ_COMMITTED)) => {}
            ISOLATION_LEVEL_CONFIG => {
                return Err(format!(
                    "{config_key} is always {READ_COMMITTED}; use a consumer group to read uncommitted events"
                ));
            }
            _ => {
                return Err(format!(
                    "cannot set {config_key} on a group: only {LOCK_DURATION_CONFIG} and {DELIVERY_LIMIT_CONFIG} can be set"
                ));
            }
        }
        Ok(())
    }

    fn apply_to(&self, settings: &mut v1::QueueSettings) {
        settings.lease_ms = self.lease_ms.map_or(settings.lease_ms, u64::from);
        settings.max_tries = self.max_tries.unwrap_or(settings.max_tries);
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::{ApiError, decode_message};

    use super::*;
    use crate::fake::FakeBackend;

    #[tokio::test]
    async fn validate_only_needs_the_permission_of_the_change() {
        for is_allowed in [true, false] {
            let backend = FakeBackend::default();
            backend.on_rpc(|_: v1::ListGroupsRequest| {
                let stream = Some(v1::StreamRef { stream: "orders".into(), ..Default::default() });
                let groups = vec![v1::GroupSummary { stream, is_queue: true, ..Default::default() }];
                Ok(v1::ListGroupsResponse { groups, ..Default::default() })
            });
            backend.on_rpc(|_: v1::GetGroupRequest| {
                let group = v1::Group { queue: Some(Default::default()), ..Default::default() };
                Ok(v1::GetGroupResponse { group: Some(group) })
            });
            backend.on_rpc(|_: v1::ListShareGroupSettingsRequest| Ok(Default::default()));
            backend.on_rpc(move |request: v1::ValidateChangesRequest| {
                let put: v1::PutQueueRequest = decode_message(request.changes[0].request.clone())?;
                assert_eq!((put.stream, put.group.as_str()), (Some(stream_ref("orders")), "mails"));
                let refusal = (!is_allowed).then(|| ApiError::new(Reason::PermissionDenied, "denied").into());
                Ok(v1::ValidateChangesResponse {
                    results: vec![v1::ChangeResult { refusal, ..Default::default() }],
                })
            });
            let changes = [(LOCK_DURATION_CONFIG.into(), CONFIG_OPERATION_SET, Some("15000".into()))];
            let result = alter_group_configs(&backend.caller(), "mails", &changes, false, true).await;
            assert_eq!(result.is_ok(), is_allowed);
            assert!(!backend.called_rpc_paths().iter().any(|path| path.ends_with("/PutQueue")));
        }
    }

    #[tokio::test]
    async fn creates_placeholder_queue_only_with_old_nodes() {
        for has_old_nodes in [false, true] {
            let backend = FakeBackend::default();
            backend.on_rpc(|_: v1::ListGroupsRequest| Ok(Default::default()));
            backend.on_rpc(|_: v1::ListShareGroupSettingsRequest| Ok(Default::default()));
            backend.on_rpc(|_: v1::CreateStreamRequest| Ok(Default::default()));
            backend.on_rpc(|_: v1::PutQueueRequest| Ok(Default::default()));
            backend.on_rpc(move |request: v1::PutShareGroupSettingsRequest| {
                assert_eq!(request.settings.unwrap().lease_ms, 15_000);
                if has_old_nodes {
                    return Err(ApiError::new(Reason::CatalogRefused, "upgrade the node"));
                }
                Ok(v1::PutShareGroupSettingsResponse { changed: true })
            });
            let changes = [(LOCK_DURATION_CONFIG.into(), CONFIG_OPERATION_SET, Some("15000".into()))];
            alter_group_configs(&backend.caller(), "mails", &changes, false, false).await.unwrap();
            assert_eq!(
                backend.called_rpc_paths().iter().any(|path| path.ends_with("/PutQueue")),
                has_old_nodes
            );
        }
    }

    #[test]
    fn accepts_only_supported_queue_settings() {
        let mut queue_changes = QueueSettingsChanges::default();
        let invalid_config_error = [
            (OFFSET_RESET_CONFIG, "latest"),
            (LOCK_DURATION_CONFIG, "0"),
            (LOCK_DURATION_CONFIG, "999"),
            (DELIVERY_LIMIT_CONFIG, "1001"),
            (DELIVERY_LIMIT_CONFIG, "many"),
            (ISOLATION_LEVEL_CONFIG, "read_uncommitted"),
            ("other", "x"),
        ];
        for (key, value) in invalid_config_error {
            assert!(queue_changes.record_change(key, CONFIG_OPERATION_SET, Some(value)).is_err(), "{key}");
        }
        for (key, value) in [(OFFSET_RESET_CONFIG, "earliest"), (ISOLATION_LEVEL_CONFIG, "read_committed")] {
            assert_eq!(
                (queue_changes.record_change(key, CONFIG_OPERATION_SET, Some(value)), &queue_changes),
                (Ok(()), &QueueSettingsChanges::default())
            );
        }
        queue_changes.record_change(LOCK_DURATION_CONFIG, CONFIG_OPERATION_SET, Some("15000")).unwrap();
        queue_changes.record_change(DELIVERY_LIMIT_CONFIG, CONFIG_OPERATION_DELETE, None).unwrap();
        let mut settings = v1::QueueSettings { max_tries: 9, delay_ms: 7, ..Default::default() };
        queue_changes.apply_to(&mut settings);
        assert_eq!((settings.lease_ms, settings.max_tries, settings.delay_ms), (15_000, 0, 7));
    }

    #[test]
    fn offset_reset_error_names_queue_create_flags() {
        let message = QueueSettingsChanges::default()
            .record_change(OFFSET_RESET_CONFIG, CONFIG_OPERATION_SET, Some("latest"))
            .unwrap_err();
        for part in [
            "queue create --from",
            "--max-tries (instead of share.delivery",
            "--lease (instead of share.record",
        ] {
            assert!(message.contains(part), "{message}");
        }
    }
}
