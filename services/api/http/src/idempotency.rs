//! Converts a request with idempotency keys to a `PublishOnceRequest`.

use http::HeaderMap;
use meridian_wire::v1;

use crate::cloud_events::unquote;
use crate::error::HttpError;

const MAX_KEY_BYTES: usize = 256;

/// The gRPC request that an HTTP request becomes.
#[derive(Debug, PartialEq)]
pub(crate) enum PublishCall {
    Publish(v1::PublishRequest),
    PublishOnce(v1::PublishOnceRequest, KeyScope),
}

/// The part of a request that an idempotency key identifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyScope {
    Event,
    /// Every event has the key from the `Idempotency-Key` header.
    Batch,
}

impl PublishCall {
    /// `request` has no events yet. An event without a key has an empty one.
    pub fn new(
        request: v1::PublishRequest,
        mut events: Vec<v1::IdempotentEvent>,
        header_key: Option<String>,
    ) -> Result<Self, HttpError> {
        let keyed_count = events.iter().filter(|event| !event.idempotency_key.is_empty()).count();
        let scope = match (header_key, keyed_count) {
            (None, 0) => {
                let events = events.into_iter().filter_map(|event| event.event).collect();
                return Ok(Self::Publish(v1::PublishRequest { events, ..request }));
            }
            (None, _) if keyed_count == events.len() => KeyScope::Event,
            (None, _) => {
                return Err(HttpError::bad_request(
                    "only some events have an idempotency_key; set it on all events of the request, or on none",
                ));
            }
            (Some(key), 0) => {
                events.iter_mut().for_each(|event| event.idempotency_key.clone_from(&key));
                KeyScope::Batch
            }
            (Some(_), _) => {
                return Err(HttpError::bad_request(
                    "the request has both an Idempotency-Key header and idempotency_key fields; use only one kind",
                ));
            }
        };
        let v1::PublishRequest { stream, durability, deadline_ms, stream_id, .. } = request;
        Ok(Self::PublishOnce(
            v1::PublishOnceRequest { stream, events, durability, deadline_ms, stream_id },
            scope,
        ))
    }
}

/// Returns the value of `Idempotency-Key`. The IETF draft quotes it, but most clients do not.
pub(crate) fn parse_key_header(headers: &HeaderMap) -> Result<Option<String>, String> {
    match Vec::from_iter(headers.get_all("idempotency-key"))[..] {
        [] => Ok(None),
        [value] => {
            check_key("Idempotency-Key", String::from_utf8(unquote(value.as_bytes())).unwrap_or_default())
                .map(Some)
        }
        _ => Err("Idempotency-Key occurs twice; remove one".to_owned()),
    }
}

pub(crate) fn check_key(name: &str, key: String) -> Result<String, String> {
    if (1..=MAX_KEY_BYTES).contains(&key.len()) {
        return Ok(key);
    }
    Err(format!("invalid {name}: expected 1 to {MAX_KEY_BYTES} bytes of UTF-8"))
}
