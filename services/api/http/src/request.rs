//! Converts an HTTP request to a gRPC request: first its head, and then its body.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Method, StatusCode};
use meridian_types::limits::BATCH_BYTES;
use meridian_wire::{ApiError, MAX_PUBLISH_EVENTS, MAX_PUBLISH_HEADERS, Reason, v1};
use serde_json::value::RawValue;

use crate::cloud_events::{
    HTTP_HEADER_PREFIX, MEDIA_TYPE_PREFIX, decode_binary_event, decode_structured_event, media_type,
};
use crate::error::HttpError;
use crate::idempotency::{PublishCall, parse_key_header};
use crate::json::array_items;
use crate::json_events::decode_json_event;

pub(crate) const MAX_BODY_BYTES: usize = BATCH_BYTES;
pub(crate) const OPENAPI_PATH: &str = "/v1/openapi.json";

enum BodyFormat {
    Json,
    StructuredCloudEvent,
    CloudEventBatch,
    /// The body is this event's value.
    BinaryCloudEvent(Box<v1::Event>),
}

/// A publish request whose body has not been read.
pub(crate) struct PublishHead {
    request: v1::PublishRequest,
    idempotency_key: Option<String>,
    format: BodyFormat,
    pub content_length: Option<usize>,
}

impl PublishHead {
    pub fn parse(head: &Parts) -> Result<Self, HttpError> {
        let headers = &head.headers;
        if is_from_web_page(headers) {
            let message = "web pages cannot publish; send the request from a server, without the headers Origin and Sec-Fetch-Site";
            return Err(ApiError::new(Reason::PermissionDenied, message).into());
        }
        let stream =
            head.uri.path().strip_prefix("/v1/streams/").and_then(|rest| rest.strip_suffix("/events"));
        let Some(stream) = stream else {
            let message = format!(
                "unknown path: this port serves gRPC over HTTP/2, POST /v1/streams/STREAM/events and GET \
                 {OPENAPI_PATH}. The console, metrics and health checks are on the admin port"
            );
            return Err(HttpError::new(StatusCode::NOT_FOUND, message));
        };
        if head.method != Method::POST {
            return Err(HttpError::new(StatusCode::METHOD_NOT_ALLOWED, "unsupported method: expected POST"));
        }
        Ok(Self {
            request: parse_query(stream, head.uri.query().unwrap_or_default())
                .map_err(HttpError::bad_request)?,
            idempotency_key: parse_key_header(headers).map_err(HttpError::bad_request)?,
            format: body_format(headers)?,
            content_length: headers.get("content-length").and_then(|value| value.to_str().ok()?.parse().ok()),
        })
    }

    pub fn with_body(self, body: Bytes) -> Result<PublishCall, HttpError> {
        let invalid_json = |error: serde_json::Error| {
            HttpError::bad_request(format!("invalid JSON in the request body: {error}"))
        };
        let without_bom = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body[..]);
        let parse_body =
            || serde_json::from_slice::<&RawValue>(without_bom).map(RawValue::get).map_err(invalid_json);
        let decode_cloud_event = |json: &str| decode_structured_event(json).map(without_key);
        let events = match self.format {
            BodyFormat::Json => match parse_body()? {
                json if json.starts_with('[') => {
                    decode_events(&array_items(json).map_err(invalid_json)?, decode_json_event)?
                }
                json => decode_events(&[json], decode_json_event)?,
            },
            BodyFormat::StructuredCloudEvent => decode_events(&[parse_body()?], decode_cloud_event)?,
            BodyFormat::CloudEventBatch => {
                decode_events(&array_items(parse_body()?).map_err(invalid_json)?, decode_cloud_event)?
            }
            BodyFormat::BinaryCloudEvent(event) => {
                vec![without_key(v1::Event { value: (!body.is_empty()).then_some(body), ..*event })]
            }
        };
        PublishCall::new(self.request, events, self.idempotency_key)
    }
}

/// Browsers send `Origin` with every POST. This listener serves no pages, so even a matching origin is foreign: it
/// results from DNS rebinding.
pub(crate) fn is_from_web_page(headers: &HeaderMap) -> bool {
    headers.contains_key("origin") || headers.contains_key("sec-fetch-site")
}

fn without_key(event: v1::Event) -> v1::IdempotentEvent {
    v1::IdempotentEvent { idempotency_key: String::new(), event: Some(event) }
}

fn decode_events(
    items: &[&str],
    decode: fn(&str) -> Result<v1::IdempotentEvent, String>,
) -> Result<Vec<v1::IdempotentEvent>, HttpError> {
    if items.len() > MAX_PUBLISH_EVENTS {
        return Err(HttpError::too_large("events", MAX_PUBLISH_EVENTS));
    }
    let (mut events, mut header_count) = (Vec::new(), 0);
    for (index, json) in items.iter().enumerate() {
        let event = decode(json).map_err(|fault| {
            HttpError::bad_request(format!("event {index}: {fault}")).cause.with("event_index", index)
        })?;
        header_count += event.event.as_ref().map_or(0, |event| event.headers.len());
        if header_count > MAX_PUBLISH_HEADERS {
            return Err(HttpError::too_large("event headers", MAX_PUBLISH_HEADERS));
        }
        events.push(event);
    }
    Ok(events)
}

fn parse_query(stream: &str, query: &str) -> Result<v1::PublishRequest, String> {
    let (mut request, mut tenant, mut names) =
        (v1::PublishRequest::default(), String::new(), BTreeSet::new());
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        let number = value
            .parse::<NonZeroU32>()
            .map(NonZeroU32::get)
            .map_err(|_| format!("invalid value {value:?} for {name}: expected a positive integer"));
        match &*name {
            "tenant" => tenant = value.to_string(),
            "regions" => {
                request.durability =
                    Some(v1::Durability { level: v1::durability::Level::Regions.into(), regions: number? })
            }
            "deadline_ms" => request.deadline_ms = number?.into(),
            _ => {
                return Err(format!(
                    "unknown query parameter {name:?}: expected tenant, regions or deadline_ms"
                ));
            }
        }
        if value.is_empty() || !names.insert(name.clone()) {
            return Err(format!("the query parameter {name} is empty or repeated; give it one value"));
        }
    }
    Ok(v1::PublishRequest { stream: Some(v1::StreamRef { tenant, stream: stream.to_owned() }), ..request })
}

fn body_format(headers: &HeaderMap) -> Result<BodyFormat, HttpError> {
    let unsupported = |message: String| Err(HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    for (name, allowed) in [("content-encoding", "identity"), ("transfer-encoding", "chunked")] {
        if headers
            .get_all(name)
            .iter()
            .any(|value| !value.as_bytes().eq_ignore_ascii_case(allowed.as_bytes()))
        {
            return unsupported(format!("unsupported {name}: send the body uncompressed"));
        }
    }
    let content_type = headers
        .get("content-type")
        .map(|value| String::from_utf8_lossy(value.as_bytes()))
        .unwrap_or_default();
    let has_attributes = headers.keys().any(|name| name.as_str().starts_with(HTTP_HEADER_PREFIX));
    let format = match media_type(&content_type).as_str() {
        "application/cloudevents+json" => BodyFormat::StructuredCloudEvent,
        "application/cloudevents-batch+json" => BodyFormat::CloudEventBatch,
        // Also refused in binary mode, where it would mislabel the event's data.
        "application/x-www-form-urlencoded" => {
            return unsupported(format!(
                "unsupported Content-Type {content_type:?}, which is the default of `curl -d`: use `curl --json`, \
                 or set Content-Type"
            ));
        }
        other if has_attributes && !other.starts_with(MEDIA_TYPE_PREFIX) => {
            let event = decode_binary_event(headers)
                .map_err(|fault| HttpError::bad_request(format!("CloudEvent in ce- headers: {fault}")))?;
            return Ok(BodyFormat::BinaryCloudEvent(Box::new(event)));
        }
        "application/json" => BodyFormat::Json,
        _ => {
            return unsupported(format!(
                "unsupported Content-Type {content_type:?}: expected application/json, \
                 application/cloudevents+json, application/cloudevents-batch+json, or a CloudEvent in ce- headers"
            ));
        }
    };
    let parameters = content_type.to_ascii_lowercase().replace([' ', '\t', '"'], "");
    match parameters.split(';').find_map(|parameter| parameter.strip_prefix("charset=")) {
        None | Some("utf-8" | "utf8" | "us-ascii") => Ok(format),
        Some(charset) => unsupported(format!("unsupported charset {charset:?}: send JSON as UTF-8")),
    }
}
