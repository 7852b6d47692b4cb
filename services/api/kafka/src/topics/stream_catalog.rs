//! Reads and updates the stream that backs a Kafka topic, as recorded in the catalog.

use meridian_wire::{ApiError, Reason, Rpc, v1};

use super::names::Topic;
use crate::Caller;

/// Builds a reference to a stream in the client's tenant.
pub(super) fn stream_ref(stream: &str) -> v1::StreamRef {
    v1::StreamRef { tenant: String::new(), stream: stream.to_owned() }
}

/// Returns a topic's stream and its settings.
///
/// # Errors
/// Any error of the `GetStream` call, or INTERNAL if the response has no settings.
pub(super) async fn get_stream<C: Caller>(
    caller: &C,
    topic: &Topic,
) -> Result<(v1::Stream, v1::StreamSettings), ApiError> {
    let request = v1::GetStreamRequest { stream: Some(stream_ref(topic.stream().name.as_str())) };
    let response = caller.call_rpc(request).await?;
    let mut stream = response.stream.unwrap_or_default();
    let settings = stream.settings.take();
    let settings = settings.ok_or_else(|| ApiError::new(Reason::Internal, "the stream has no settings"))?;
    Ok((stream, settings))
}

/// Builds the request that replaces the settings of a stream returned by `get_stream`, unless it has changed since.
pub(super) fn update_request(stream: v1::Stream, settings: v1::StreamSettings) -> v1::UpdateStreamRequest {
    v1::UpdateStreamRequest {
        stream: stream.name,
        settings: Some(settings),
        expected_version: stream.version,
        has_region_retention: true,
        has_min_regions: true,
    }
}

/// Makes a call, or its dry run.
pub(super) async fn call_or_validate<C: Caller, R: Rpc>(
    caller: &C,
    request: R,
    validate_only: bool,
) -> Result<R::Response, ApiError> {
    if !validate_only {
        return caller.call_rpc(request).await;
    }
    let changes = vec![v1::ProposedChange::new(&request)];
    let result = caller.call_rpc(v1::ValidateChangesRequest { changes }).await?.results.pop();
    result.ok_or_else(|| ApiError::new(Reason::Internal, "the dry run has no result"))?.response_to::<R>()
}
