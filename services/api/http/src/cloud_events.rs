//! Converts CloudEvents 1.0 from the HTTP binding and the JSON format to the binary mode of the Kafka binding.
//!
//! An event's value is then its data alone, so contracts and search treat it like any other value.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::HeaderMap;
use http::header::CONTENT_TYPE;
use meridian_batch::{DELIVER_AT_HEADER, parse_rfc3339};
use meridian_wire::v1;
use percent_encoding::percent_decode;

use crate::json::object_fields;

pub(crate) const HTTP_HEADER_PREFIX: &str = "ce-";
pub(crate) const MEDIA_TYPE_PREFIX: &str = "application/cloudevents";
const CONTENT_TYPE_ATTRIBUTE: &str = "datacontenttype";
const DELIVERY_TIME_ATTRIBUTE: &str = "deliverat";

/// Returns a content type in lower case and without its parameters.
pub(crate) fn media_type(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Decodes the headers of a request in binary mode. The request's body is the event's value.
pub(crate) fn decode_binary_event(headers: &HeaderMap) -> Result<v1::Event, String> {
    let mut attributes = BTreeMap::new();
    for (header, value) in headers {
        let (name, value) = match header.as_str().strip_prefix(HTTP_HEADER_PREFIX) {
            Some(CONTENT_TYPE_ATTRIBUTE) => return Err(format!("{header} is not allowed; use Content-Type")),
            Some(name) => (name, percent_decode(&unquote(value.as_bytes())).collect::<Vec<u8>>()),
            None if header == CONTENT_TYPE => (CONTENT_TYPE_ATTRIBUTE, value.as_bytes().to_vec()),
            None => continue,
        };
        let value = String::from_utf8(value)
            .map_err(|_| format!("invalid {header}: expected percent-encoded UTF-8"))?;
        if attributes.insert(name.to_owned(), value).is_some() {
            return Err(format!("{header} occurs twice; remove one"));
        }
    }
    to_kafka_event(attributes, None)
}

/// Decodes a header value if it is a quoted string (RFC 9110, section 5.6.4).
pub(crate) fn unquote(value: &[u8]) -> Vec<u8> {
    let [b'"', quoted @ .., b'"'] = value else { return value.to_vec() };
    let mut bytes = quoted.iter().copied();
    std::iter::from_fn(|| bytes.next().and_then(|byte| if byte == b'\\' { bytes.next() } else { Some(byte) }))
        .collect()
}

pub(crate) fn decode_structured_event(json: &str) -> Result<v1::Event, String> {
    let (mut attributes, mut data, mut binary_data) = (BTreeMap::<String, String>::new(), None, None);
    for field in object_fields(json)? {
        match field.name.as_str() {
            "data" => data = Some(field),
            _ if field.is_null() => {}
            "data_base64" => binary_data = Some(field.base64_bytes()?),
            _ if matches!(field.json, "true" | "false") || field.json.parse::<i64>().is_ok() => {
                attributes.insert(field.name, field.json.to_owned());
            }
            _ => {
                let value = field.parse("a string, an integer or a boolean")?;
                attributes.insert(field.name, value);
            }
        }
    }
    let Some(data) = data else { return to_kafka_event(attributes, binary_data) };
    if binary_data.is_some() {
        return Err("expected only one of data and data_base64".to_owned());
    }
    let content_type =
        attributes.entry(CONTENT_TYPE_ATTRIBUTE.to_owned()).or_insert_with(|| "application/json".to_owned());
    let media_type = media_type(content_type);
    let value = if media_type.ends_with("/json") || media_type.ends_with("+json") {
        data.json_bytes()
    } else {
        data.parse::<String>("a string, because datacontenttype is not JSON")?.into()
    };
    to_kafka_event(attributes, Some(value))
}

fn to_kafka_event(attributes: BTreeMap<String, String>, value: Option<Bytes>) -> Result<v1::Event, String> {
    for name in ["specversion", "id", "source", "type"] {
        if attributes.get(name).is_none_or(String::is_empty) {
            return Err(format!("the attribute {name:?} is missing; set specversion, id, source and type"));
        }
    }
    let key = attributes.get("partitionkey").cloned().map(Bytes::from);
    let mut headers = Vec::new();
    for (name, value) in attributes {
        check_attribute(&name, &value)?;
        let key = match name.as_str() {
            CONTENT_TYPE_ATTRIBUTE => "content-type".to_owned(),
            DELIVERY_TIME_ATTRIBUTE => DELIVER_AT_HEADER.to_owned(),
            _ => format!("ce_{name}"),
        };
        headers.push(v1::Header { key, value: Some(value.into()) });
    }
    Ok(v1::Event { key, value, headers, ..v1::Event::default() })
}

/// Rejects an attribute that would make the event unreadable for a consumer's SDK.
fn check_attribute(name: &str, value: &str) -> Result<(), String> {
    let expected = match name {
        "specversion" if value != "1.0" => "\"1.0\"",
        "time" if parse_rfc3339(value.as_bytes()).is_none() => {
            "an RFC 3339 time, such as 2026-06-15T12:00:00Z"
        }
        "subject" | "dataschema" | CONTENT_TYPE_ATTRIBUTE if value.is_empty() => "a non-empty string",
        CONTENT_TYPE_ATTRIBUTE if media_type(value).starts_with(MEDIA_TYPE_PREFIX) => {
            "data that is not itself a CloudEvent"
        }
        "" | "data" => "another name",
        _ if !name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()) => {
            "a name of lower-case letters and digits"
        }
        _ => return Ok(()),
    };
    Err(format!("invalid attribute {name:?}: expected {expected}"))
}
