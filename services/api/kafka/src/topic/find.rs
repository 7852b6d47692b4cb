//! Looks up topics by name, id or lane.

use std::sync::Arc;

use meridian_types::{Origin, StreamId};
use meridian_wire::{ApiError, Reason};
use uuid::Uuid;

use super::internal;
use super::names::{self, Topic};
use crate::{Caller, StreamView};

/// Looks up a topic by name. If this node's cache has no match, queries the catalog for a stream with exactly that
/// name.
///
/// # Errors
/// STREAM_NOT_FOUND or PERMISSION_DENIED, from [`Caller::stream`].
pub(crate) async fn topic_by_name<C: Caller>(caller: &C, name: &str) -> Result<Topic, ApiError> {
    if let Some(topic) = names::resolve_topic_name(name, |stream| caller.cached_stream(stream)) {
        return Ok(topic);
    }
    local_topic(name, caller.stream(name).await?)
}

/// Like [`topic_by_name`], but never waits for the catalog. Use it where clients repeatedly request names that do not
/// exist.
///
/// # Errors
/// As [`Caller::require_cached_stream`].
pub(crate) fn find_topic_in_local_catalog<C: Caller>(caller: &C, name: &str) -> Result<Topic, ApiError> {
    match names::resolve_topic_name(name, |stream| caller.cached_stream(stream)) {
        Some(topic) => Ok(topic),
        None => local_topic(name, caller.require_cached_stream(name)?),
    }
}

fn local_topic(name: &str, stream: Arc<StreamView>) -> Result<Topic, ApiError> {
    Topic::for_local_region(stream).ok_or_else(|| {
        ApiError::new(Reason::NotReady, format!("stream {name} is not writable in any region yet"))
    })
}

/// Looks up a topic by id. `None` corresponds to UNKNOWN_TOPIC_ID.
pub(crate) fn topic_by_id<C: Caller>(caller: &C, id: Uuid) -> Option<Topic> {
    let (stream, origin) = names::parse_topic_id(id)?;
    if stream == internal::INTERNAL_STREAM_ID {
        return names::resolve_topic_name(internal::INTERNAL_TOPIC_NAME, |stream| {
            caller.cached_stream(stream)
        })
        .filter(|topic| topic.id() == id);
    }
    topic_for_lane(caller, stream, origin).filter(|topic| topic.id() == id).or_else(|| {
        names::resolve_alias_id(id, caller.cached_stream_by_id(stream)?, |name| caller.cached_stream(name))
    })
}

/// Returns the topic for one origin's lanes. Returns `None` if the client may not see the stream, or if the topic is
/// mirrored and another stream has the same name as the topic.
pub(crate) fn topic_for_lane<C: Caller>(caller: &C, stream: StreamId, origin: Origin) -> Option<Topic> {
    let topic = Topic::for_origin(caller.cached_stream_by_id(stream)?, origin)?;
    let is_addressable = topic.is_writable_by_clients() || caller.cached_stream(&topic.name()).is_none();
    is_addressable.then_some(topic)
}
