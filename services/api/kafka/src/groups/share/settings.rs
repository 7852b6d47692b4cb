//! Reads and updates the settings of a share group's queues.
//!
//! Each queue belongs to a stream, but a share group's configuration names no stream. Settings made before the group
//! has a queue are therefore stored in the catalog as the group's *preset*: the initial settings of its new queues.
//! Below feature level 13, the preset is stored as a placeholder queue on [`SHARE_GROUP_STATE_STREAM`] instead. An existing
//! placeholder queue is still read and updated after an upgrade.

use meridian_types::StreamName;
use meridian_wire::{ApiError, Reason, v1};

use crate::Caller;
use crate::groups::native_groups::{get_queue, group_stream_name, list_queues, stream_ref};
use crate::topic::internal::SHARE_GROUP_STATE_STREAM;

/// How long to wait for all nodes to learn of the newly created `SHARE_GROUP_STATE_STREAM`.
const CREATE_STREAM_TIMEOUT_MS: u64 = 2000;

/// Returns the stream and settings of each visible queue with this name.
///
/// # Errors
/// The name is invalid, or a backend call fails.
pub(crate) async fn list_queue_settings<C: Caller>(
    caller: &C,
    name: &str,
) -> Result<Vec<(String, v1::QueueSettings)>, ApiError> {
    let name =
        StreamName::new(name).map_err(|error| ApiError::new(Reason::InvalidArgument, error.to_string()))?;
    let mut settings_by_stream = Vec::new();
    for queue_summary in list_queues(caller, name.as_str()).await? {
        let settings =
            get_queue(caller, group_stream_name(&queue_summary), &name).await?.and_then(|queue| queue.queue);
        settings_by_stream
            .extend(settings.map(|settings| (group_stream_name(&queue_summary).to_owned(), settings)));
    }
    Ok(settings_by_stream)
}

/// Sets the settings of the queue `name` on each of the given streams.
///
/// # Errors
/// The error of the first call that fails.
pub(super) async fn put_queue_settings<C: Caller>(
    caller: &C,
    name: &str,
    entries: Vec<(String, v1::QueueSettings)>,
) -> Result<(), ApiError> {
    for (stream, settings) in entries {
        let (stream, group, settings) = (Some(stream_ref(&stream)), name.to_owned(), Some(settings));
        let request = v1::PutQueueRequest { stream, group, settings, ..Default::default() };
        caller.call_rpc(request).await?;
    }
    Ok(())
}

/// Returns the group's preset (the initial settings of its new queues) from the catalog, if it has one.
///
/// # Errors
/// The errors of `ListShareGroupSettings`.
pub(crate) async fn load_share_group_settings<C: Caller>(
    caller: &C,
    name: &StreamName,
) -> Result<Option<v1::QueueSettings>, ApiError> {
    let request = v1::ListShareGroupSettingsRequest { tenant: String::new(), group: name.to_string() };
    let catalog_preset = caller.call_rpc(request).await?.settings.pop();
    Ok(catalog_preset.map(|row| v1::QueueSettings {
        lease_ms: row.lease_ms,
        max_tries: row.max_tries,
        ..Default::default()
    }))
}

/// Returns the stream and default settings of the placeholder queue of a share group that has no queues yet.
/// The stream is `SHARE_GROUP_STATE_STREAM`, which is created if necessary.
///
/// # Errors
/// Fails if `CreateStream` fails.
pub(crate) async fn prepare_queue_for_settings<C: Caller>(
    caller: &C,
) -> Result<(String, v1::QueueSettings), ApiError> {
    if caller.cached_stream(SHARE_GROUP_STATE_STREAM).is_none() {
        let settings = Some(v1::StreamSettings { partitions: 1, ..Default::default() });
        let request = v1::CreateStreamRequest {
            stream: Some(stream_ref(SHARE_GROUP_STATE_STREAM)),
            settings,
            timeout_ms: CREATE_STREAM_TIMEOUT_MS,
        };
        caller.call_rpc(request).await?;
    }
    Ok((SHARE_GROUP_STATE_STREAM.to_owned(), v1::QueueSettings::default()))
}

/// Returns the preset settings with which a share group's new queues are created, or `None` if the group has no preset
/// that the client can see.
///
/// # Errors
/// The backend is temporarily unavailable.
pub(super) async fn initial_queue_settings<C: Caller>(
    caller: &C,
    name: &StreamName,
) -> Result<Option<v1::QueueSettings>, ApiError> {
    let catalog_preset = load_share_group_settings(caller, name).await?;
    if catalog_preset.is_some() || caller.cached_stream(SHARE_GROUP_STATE_STREAM).is_none() {
        return Ok(catalog_preset);
    }
    let placeholder_settings = match get_queue(caller, SHARE_GROUP_STATE_STREAM, name).await {
        Ok(placeholder_settings) => placeholder_settings.and_then(|group| group.queue),
        Err(error) if error.reason.is_passing() => return Err(error),
        Err(_) => None,
    };
    // Do not inherit the dead-letter stream, because each queue has its own.
    Ok(placeholder_settings.map(|settings| v1::QueueSettings { dead_letters: String::new(), ..settings }))
}
