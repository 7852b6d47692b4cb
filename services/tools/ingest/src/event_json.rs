//! The JSON form of an event with its metadata, which `consume --with-metadata` prints and `publish` accepts.

use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use meridian_sdk::{ConsumedEvent, Event, FilterFailure, Gap, Header};
use meridian_terminal::timestamp;
use meridian_types::{RegionId, Timestamp};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::fields::{InputValueError, raw_json_to_bytes, value_error_from_json_error};

/// Region names by ID.
pub type RegionNames = HashMap<RegionId, String>;

fn region_name(regions: &RegionNames, region: RegionId) -> &str {
    regions.get(&region).map_or("?", String::as_str)
}

/// An event in JSON output. A key or value that is not UTF-8 is printed in a `_base64` field.
#[derive(Serialize)]
pub struct EventJson<'a> {
    partition: u32,
    origin: &'a str,
    #[serde(skip_serializing_if = "is_first_incarnation")]
    incarnation: u16,
    offset: u64,
    /// The event's position in its partition. Only home streams and ordered streams have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream_offset: Option<u64>,
    /// Formatted as `milliseconds.counter`. It is a string because JSON readers that use doubles would lose precision.
    hlc: String,
    timestamp: u64,
    #[serde(flatten)]
    key: JsonEventKey<'a>,
    #[serde(flatten)]
    value: JsonEventValue<'a>,
    #[serde(flatten)]
    pub decoded: SchemaDecodedFields,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<HeaderJson<'a>>,
    /// Set when consuming in a group, if another member may already have processed the event.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_be_repeated: bool,
}

/// A key and a value as decoded with their registered schemas. They are printed in addition to the stored bytes, so that a
/// row can be republished unchanged.
#[derive(Default, Serialize)]
pub struct SchemaDecodedFields {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_schema_id: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_decoded: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_schema_id: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_decoded: Option<Box<RawValue>>,
}

#[derive(Serialize)]
enum JsonEventKey<'a> {
    #[serde(rename = "key")]
    Text(Option<&'a str>),
    #[serde(rename = "key_base64")]
    Base64(String),
}

#[derive(Serialize)]
enum JsonEventValue<'a> {
    #[serde(rename = "value")]
    Text(Option<&'a str>),
    #[serde(rename = "value_base64")]
    Base64(String),
}

#[derive(Serialize)]
struct HeaderJson<'a> {
    name: &'a str,
    #[serde(flatten)]
    value: JsonEventValue<'a>,
}

/// A range of lost offsets in JSON output.
#[derive(Serialize)]
pub struct GapJson<'a> {
    #[serde(rename = "gap")]
    is_gap: bool,
    partition: u32,
    origin: &'a str,
    #[serde(rename = "first")]
    first_offset: u64,
    #[serde(rename = "next")]
    next_offset: u64,
    reason: &'a str,
}

fn is_first_incarnation(incarnation: &u16) -> bool {
    *incarnation == 1
}

fn text_or_base64<'a, T>(
    bytes: Option<&'a [u8]>,
    from_text: impl FnOnce(Option<&'a str>) -> T,
    from_base64: impl FnOnce(String) -> T,
) -> T {
    match bytes.map(std::str::from_utf8) {
        None => from_text(None),
        Some(Ok(value)) => from_text(Some(value)),
        Some(Err(_)) => from_base64(BASE64.encode(bytes.unwrap_or_default())),
    }
}

impl<'a> EventJson<'a> {
    pub fn new(event: &'a ConsumedEvent, regions: &'a RegionNames) -> Self {
        let headers = event.headers.iter().map(|header| HeaderJson {
            name: &header.key,
            value: text_or_base64(header.value.as_deref(), JsonEventValue::Text, JsonEventValue::Base64),
        });
        Self {
            partition: event.lane.partition.0,
            origin: region_name(regions, event.lane.origin.region),
            incarnation: event.lane.origin.incarnation.0,
            offset: event.offset.0,
            stream_offset: None,
            hlc: event.hlc.to_string(),
            timestamp: event.timestamp.0,
            key: text_or_base64(event.key.as_deref(), JsonEventKey::Text, JsonEventKey::Base64),
            value: text_or_base64(event.value.as_deref(), JsonEventValue::Text, JsonEventValue::Base64),
            decoded: SchemaDecodedFields::default(),
            headers: headers.collect(),
            may_be_repeated: false,
        }
    }
}

impl<'a> GapJson<'a> {
    pub fn new(gap: &'a Gap, regions: &'a RegionNames) -> Self {
        Self {
            is_gap: true,
            partition: gap.lane.partition.0,
            origin: region_name(regions, gap.lane.origin.region),
            first_offset: gap.first.0,
            next_offset: gap.next.0,
            reason: &gap.reason,
        }
    }
}

/// The JSON row for events on which a filter could not be evaluated.
#[derive(Serialize)]
pub struct FilterFailureJson<'a> {
    filter_failure: bool,
    partition: u32,
    origin: &'a str,
    offsets: Vec<u64>,
    reason: &'a str,
}

impl<'a> FilterFailureJson<'a> {
    pub fn new(failure: &'a FilterFailure, regions: &'a RegionNames) -> Self {
        Self {
            filter_failure: true,
            partition: failure.lane.partition.0,
            origin: region_name(regions, failure.lane.origin.region),
            offsets: failure.offsets.iter().map(|offset| offset.0).collect(),
            reason: &failure.reason,
        }
    }
}

/// An event in JSON input. Position fields such as `partition` and `offset`, and the [`SchemaDecodedFields`], are accepted but
/// ignored.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct InputEventJson<'a> {
    partition: Option<IgnoredAny>,
    origin: Option<IgnoredAny>,
    incarnation: Option<IgnoredAny>,
    offset: Option<IgnoredAny>,
    stream_offset: Option<IgnoredAny>,
    hlc: Option<IgnoredAny>,
    #[serde(borrow, deserialize_with = "deserialize_raw_json")]
    timestamp: Option<&'a RawValue>,
    #[serde(borrow, deserialize_with = "deserialize_raw_json")]
    key: Option<&'a RawValue>,
    key_base64: Option<String>,
    #[serde(borrow, deserialize_with = "deserialize_raw_json")]
    value: Option<&'a RawValue>,
    value_base64: Option<String>,
    key_schema_id: Option<IgnoredAny>,
    key_decoded: Option<IgnoredAny>,
    value_schema_id: Option<IgnoredAny>,
    value_decoded: Option<IgnoredAny>,
    #[serde(borrow)]
    headers: Vec<InputHeaderJson<'a>>,
    may_be_repeated: Option<IgnoredAny>,
    #[serde(rename = "gap")]
    is_gap: bool,
    #[serde(rename = "first")]
    first_offset: Option<IgnoredAny>,
    #[serde(rename = "next")]
    next_offset: Option<IgnoredAny>,
    reason: Option<IgnoredAny>,
    filter_failure: bool,
    offsets: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a header object")]
struct InputHeaderJson<'a> {
    name: String,
    #[serde(borrow, default, deserialize_with = "deserialize_raw_json")]
    value: Option<&'a RawValue>,
    #[serde(default)]
    value_base64: Option<String>,
}

/// Captures the raw JSON, so that an explicit null differs from a missing field.
fn deserialize_raw_json<'de, D: Deserializer<'de>>(json: D) -> Result<Option<&'de RawValue>, D::Error> {
    <&RawValue>::deserialize(json).map(Some)
}

/// Returns whether `text` is a complete row of `consume --with-metadata` output.
pub fn is_event_json_with_metadata(text: &[u8]) -> bool {
    let Ok(row) = serde_json::from_slice::<InputEventJson<'_>>(text) else { return false };
    let has_event_fields = row.offset.is_some()
        && row.hlc.is_some()
        && row.timestamp.is_some()
        && row.key.is_some() != row.key_base64.is_some()
        && row.value.is_some() != row.value_base64.is_some();
    text.starts_with(b"{")
        && row.partition.is_some()
        && row.origin.is_some()
        && (has_event_fields || ((row.is_gap || row.filter_failure) && row.reason.is_some()))
}

/// Parses a row of `consume --with-metadata` output into an event, or returns `None` for a gap or a filter failure.
/// For a key or value, a JSON string gives its contents, null means absent, and other JSON is kept as text.
pub fn parse_event_json(text: &[u8]) -> Result<Option<Event>, InputValueError> {
    let text =
        std::str::from_utf8(text).map_err(|error| InputValueError::InvalidUtf8(error.valid_up_to() + 1))?;
    if !text.trim_start().starts_with('{') {
        return invalid_event_json_error("not a JSON object");
    }
    let row: InputEventJson<'_> =
        serde_json::from_str(text).map_err(|error| value_error_from_json_error(&error))?;
    if row.is_gap || row.filter_failure {
        return Ok(None);
    }
    if row.value.is_none() && row.value_base64.is_none() {
        return invalid_event_json_error(
            "missing field \"value\"; use \"value\":null for an event without a value",
        );
    }
    let headers = row.headers.into_iter().map(|header| {
        let value = decode_text_or_base64(header.value, header.value_base64)?;
        Ok(Header { key: header.name, value })
    });
    Ok(Some(Event {
        key: decode_text_or_base64(row.key, row.key_base64)?,
        value: decode_text_or_base64(row.value, row.value_base64)?,
        headers: headers.collect::<Result<_, InputValueError>>()?,
        timestamp: row.timestamp.map(parse_timestamp).transpose()?.flatten(),
        partition: None,
    }))
}

fn invalid_event_json_error<T>(reason: impl Into<String>) -> Result<T, InputValueError> {
    Err(InputValueError::InvalidEventJson(reason.into()))
}

fn decode_text_or_base64(
    text: Option<&RawValue>,
    base64: Option<String>,
) -> Result<Option<Bytes>, InputValueError> {
    match (text, base64) {
        (Some(_), Some(_)) => {
            invalid_event_json_error("a key or value is given both as text and in base64; use only one form")
        }
        (Some(text), None) => raw_json_to_bytes(text),
        (None, Some(base64)) => match BASE64.decode(&base64) {
            Ok(bytes) => Ok(Some(Bytes::from(bytes))),
            Err(error) => invalid_event_json_error(format!("invalid base64 {base64:?}: {error}")),
        },
        (None, None) => Ok(None),
    }
}

/// Parses a row's timestamp. A number is always in milliseconds, as `consume` prints it.
fn parse_timestamp(raw_json: &RawValue) -> Result<Option<Timestamp>, InputValueError> {
    if let Ok(ms) = raw_json.get().parse() {
        return Ok(Some(Timestamp(ms)));
    }
    let Some(text) = raw_json_to_bytes(raw_json)? else { return Ok(None) };
    match timestamp::parse_absolute_time(&String::from_utf8_lossy(&text)) {
        Ok(time) => Ok(Some(time)),
        Err(reason) => invalid_event_json_error(format!("field \"timestamp\": {reason}")),
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Hlc, Lane, Offset, Origin, Partition, StreamId};
    use proptest::prelude::*;

    use super::*;

    fn consumed_event(key: Option<&[u8]>, value: Option<&[u8]>, headers: Vec<Header>) -> ConsumedEvent {
        ConsumedEvent {
            lane: Lane { stream: StreamId(1), partition: Partition(2), origin: Origin::first(RegionId(3)) },
            offset: Offset(4),
            hlc: Hlc((5 << 16) | 6),
            timestamp: Timestamp(7),
            key: key.map(Bytes::copy_from_slice),
            value: value.map(Bytes::copy_from_slice),
            headers,
        }
    }

    fn to_json(event: &ConsumedEvent) -> String {
        let regions = RegionNames::from([(RegionId(3), "ap".to_owned())]);
        serde_json::to_string(&EventJson::new(event, &regions)).unwrap()
    }

    #[test]
    fn stream_offset_is_printed_and_ignored_on_input() {
        let (event, regions) = (consumed_event(None, Some(b"v"), Vec::new()), RegionNames::new());
        let row = EventJson { stream_offset: Some(9), ..EventJson::new(&event, &regions) };
        let text = serde_json::to_string(&row).unwrap();
        assert!(text.contains(r#""offset":4,"stream_offset":9,"#), "{text}");
        assert!(is_event_json_with_metadata(text.as_bytes()));
    }

    #[test]
    fn serialises_text_and_base64_fields() {
        let mut event = consumed_event(None, Some(br#"{"a":"b"}"#), vec![]);
        assert_eq!(
            to_json(&event),
            r#"{"partition":2,"origin":"ap","offset":4,"hlc":"5.6","timestamp":7,"key":null,"value":"{\"a\":\"b\"}"}"#
        );
        event.key = Some(Bytes::from_static(b"\xff"));
        event.value = None;
        event.headers.push(Header { key: "h".into(), value: Some(Bytes::from_static(b"v")) });
        event.lane.origin.incarnation.0 = 2;
        assert_eq!(
            to_json(&event),
            r#"{"partition":2,"origin":"ap","incarnation":2,"offset":4,"hlc":"5.6","timestamp":7,"key_base64":"/w==","value":null,"headers":[{"name":"h","value":"v"}]}"#
        );
    }

    #[test]
    fn republishes_stored_bytes_instead_of_decoded_fields() {
        let event = consumed_event(None, Some(b"\0\0\0\0\x09\xff"), vec![]);
        let regions = RegionNames::new();
        let mut row = EventJson::new(&event, &regions);
        row.decoded.value_schema_id = Some(9);
        row.decoded.value_decoded = RawValue::from_string(r#"{"a":1}"#.to_owned()).ok();
        let row = serde_json::to_string(&row).unwrap();
        assert!(row.ends_with(r#""value_schema_id":9,"value_decoded":{"a":1}}"#), "{row}");
        assert!(is_event_json_with_metadata(row.as_bytes()));
        assert_eq!(parse_event_json(row.as_bytes()).unwrap().unwrap().value, event.value);
    }

    #[test]
    fn parses_hand_written_rows() {
        let parse = |text: &str| parse_event_json(text.as_bytes()).map(Option::unwrap);
        let full_row = parse(
            r#"{"key":7,"value":{"a": 1},"timestamp":"2024-03-04T12:00:00Z","headers":[{"name":"h"},{"name":"h","value":""}]}"#,
        );
        let headers = [None, Some(Bytes::new())].map(|value| Header { key: "h".into(), value }).to_vec();
        let expected = Event {
            key: Some(Bytes::from("7")),
            value: Some(Bytes::from(r#"{"a": 1}"#)),
            headers,
            timestamp: Some(Timestamp(1_709_553_600_000)),
            partition: None,
        };
        assert_eq!(full_row, Ok(expected));
        assert_eq!(parse(r#"{"key":"a","value":null}"#), Ok(Event::default().with_key("a")));
        for (invalid_row, fragment) in [
            (r#"{"key":"a"}"#, "value"),
            (r#"{"value":1,"vlaue":2}"#, "vlaue"),
            (r#"{"value":1,"value_base64":"AA=="}"#, "base64"),
            (r#"{"value_base64":"?"}"#, "base64"),
            (r#"{"value":1,"timestamp":"noon"}"#, "timestamp"),
            ("[1]", "invalid event (expected the format of consume"),
        ] {
            let message = parse(invalid_row).unwrap_err().to_string();
            assert!(message.contains(fragment), "{invalid_row}: {message}");
        }
    }

    #[test]
    fn detects_metadata_lines_and_skips_gaps() {
        let event = consumed_event(Some(b"k"), None, vec![]);
        assert!(is_event_json_with_metadata(to_json(&event).as_bytes()));
        let regions = RegionNames::new();
        let mut row = EventJson::new(&event, &regions);
        row.may_be_repeated = true;
        let repeated_row = serde_json::to_string(&row).unwrap();
        assert!(
            repeated_row.ends_with(r#""may_be_repeated":true}"#)
                && is_event_json_with_metadata(repeated_row.as_bytes()),
            "{repeated_row}"
        );
        let gap = Gap { lane: event.lane, first: Offset(1), next: Offset(2), reason: "gone".into() };
        let gap = serde_json::to_string(&GapJson::new(&gap, &regions)).unwrap();
        assert!(is_event_json_with_metadata(gap.as_bytes()));
        assert_eq!(parse_event_json(gap.as_bytes()), Ok(None));
        for non_row in [r#"{"key":"a","value":1}"#, r#"{"partition":1,"origin":"ap","offset":2}"#, "1", "{}"]
        {
            assert!(!is_event_json_with_metadata(non_row.as_bytes()), "{non_row}");
        }
    }

    fn any_optional_bytes() -> impl Strategy<Value = Option<Vec<u8>>> {
        let text_strategy = ".{0,12}".prop_map(String::into_bytes);
        prop_oneof![
            Just(None),
            text_strategy.prop_map(Some),
            prop::collection::vec(any::<u8>(), 0..12).prop_map(Some)
        ]
    }

    proptest! {
        /// Publishing a printed row reproduces the same event.
        #[test]
        fn event_round_trips(
            key in any_optional_bytes(),
            value in any_optional_bytes(),
            headers in prop::collection::vec(("[a-c]|.{0,5}", any_optional_bytes()), 0..4),
            time in prop_oneof![any::<u64>(), 0..10_u64],
        ) {
            let headers: Vec<Header> =
                headers.into_iter().map(|(key, value)| Header { key, value: value.map(Bytes::from) }).collect();
            let mut event = consumed_event(key.as_deref(), value.as_deref(), headers);
            event.timestamp = Timestamp(time);
            let row = to_json(&event);
            prop_assert!(is_event_json_with_metadata(row.as_bytes()));
            let ConsumedEvent { key, value, headers, .. } = event;
            let expected = Event { key, value, headers, timestamp: Some(Timestamp(time)), partition: None };
            prop_assert_eq!(parse_event_json(row.as_bytes()), Ok(Some(expected)));
        }
    }
}
