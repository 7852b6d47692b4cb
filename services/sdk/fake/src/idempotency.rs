//! Publishes events with idempotency keys on the fake bus (the in-memory test server).

use meridian_batch::{
    BatchBuilder, BatchLimits, Codec, DELIVER_AT_HEADER, Event, Header, TRACEPARENT_HEADER, TRACESTATE_HEADER,
};
use meridian_types::settings::{IdempotencyWindow, Setting as _};
use meridian_types::{Timestamp, partition_for_key};
use meridian_wire::v1::event_result::Result as Outcome;
use meridian_wire::{ApiError, Reason, v1};

use super::region::{IdempotencyKeyUse, RegionState};

/// The headers in which a repeat may differ from the first event.
const PER_ATTEMPT_HEADERS: [&str; 4] = [TRACEPARENT_HEADER, TRACESTATE_HEADER, "ce_time", DELIVER_AT_HEADER];

/// Stores the events whose keys are new.
pub(super) fn publish_once(
    state: &mut RegionState,
    request: v1::PublishOnceRequest,
    now_ms: u64,
) -> Result<v1::PublishResponse, ApiError> {
    let v1::PublishOnceRequest { stream: stream_ref, events, durability, stream_id, .. } = request;
    let stream = state.stream_with_id(stream_ref.as_ref(), stream_id)?;
    let (stream_id, partition_count) = (stream.id(), stream.partition_count());
    let window =
        stream.metadata.settings.as_ref().and_then(|settings| IdempotencyWindow::get(&settings.labels));
    let window_ms = window.unwrap_or(IdempotencyWindow::MAX).0.as_millis() as u64;
    let mut publish_event = |v1::IdempotentEvent { idempotency_key, event }| {
        let (key, event) = ((stream_id, idempotency_key), event.unwrap_or_default());
        let mut content = v1::Event { timestamp_ms: None, ..event.clone() };
        content.headers.retain(|header| !PER_ATTEMPT_HEADERS.contains(&header.key.as_str()));
        if let Some(first) =
            state.idempotency_keys.get(&key).filter(|first| now_ms < first.stored_at_ms + window_ms)
        {
            if first.content == content {
                return Ok((first.position.clone(), true));
            }
            let message =
                format!("idempotency key {:?} was used for a different event; use a new key", key.1);
            return Err(
                ApiError::new(Reason::InvalidArgument, message).with("cause", "idempotency_key_reused")
            );
        }
        let by_key = event.key.as_ref().map(|key| partition_for_key(key, partition_count).0);
        let request = v1::PublishBatchesRequest {
            stream: stream_ref.clone(),
            partition: event.partition.or(by_key).unwrap_or(0),
            batch: encode_event(event, now_ms)?,
            durability,
            ..v1::PublishBatchesRequest::default()
        };
        // The error's event index refers to the batch, not to the request.
        let published =
            state.publish(&request, now_ms).map_err(|error| ApiError::new(error.reason, error.message))?;
        let position = published.first.unwrap_or_default();
        state
            .idempotency_keys
            .insert(key, IdempotencyKeyUse { content, position: position.clone(), stored_at_ms: now_ms });
        Ok::<_, ApiError>((position, false))
    };
    let results = events.into_iter().map(|event| match publish_event(event) {
        Ok((position, duplicate)) => v1::EventResult { result: Some(Outcome::Position(position)), duplicate },
        Err(error) => v1::EventResult { result: Some(Outcome::Error(error.into())), duplicate: false },
    });
    Ok(v1::PublishResponse { results: results.collect() })
}

fn encode_event(event: v1::Event, now_ms: u64) -> Result<bytes::Bytes, ApiError> {
    let v1::Event { key, value, headers, timestamp_ms, .. } = event;
    let headers = headers.into_iter().map(|header| Header { key: header.key, value: header.value }).collect();
    let event = Event { key, value, headers, timestamp: Timestamp(timestamp_ms.unwrap_or(now_ms)) };
    let mut batch = BatchBuilder::new(Codec::None).with_limits(BatchLimits::FOR_STORED_BATCHES);
    let batch = batch.push(&event).and_then(|()| batch.build());
    batch.map_err(|error| ApiError::new(Reason::BadBatch, error.to_string()))
}
