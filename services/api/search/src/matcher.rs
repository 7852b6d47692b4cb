//! Tests events against the conditions of a search. Performs no I/O.

use std::cell::OnceCell;

use bytes::Bytes;
use meridian_enforcement::EventPart;
use meridian_wire::v1::search_condition::{Comparison, Target as TargetKind};
use meridian_wire::{ApiError, Reason, v1};

use crate::decimal::Decimal;
use crate::json_path::JsonPath;
use crate::substring::SubstringFinder;

const MAX_CONDITIONS: usize = 16;
const MAX_CONDITION_TEXT_BYTES: usize = 4096;

/// The conditions and the time range of a search.
#[derive(Debug)]
pub(crate) struct EventMatcher {
    conditions: Vec<SearchCondition>,
    from_ms: u64,
    to_ms: Option<u64>,
}

#[derive(Debug)]
struct SearchCondition {
    target: ConditionTarget,
    predicate: Predicate,
}

#[derive(Debug)]
enum ConditionTarget {
    Key,
    Value,
    Header(String),
    JsonField(JsonPath),
    Any,
}

#[derive(Debug)]
enum Predicate {
    Equals { text: Bytes, number: Option<Decimal> },
    Contains(SubstringFinder),
    Exists,
}

/// The key or the value of an event. It is decoded only if a condition needs that, and at most once.
struct LazyPayload<'a> {
    data: Option<&'a [u8]>,
    decode_to_json: &'a dyn Fn() -> Option<String>,
    json: OnceCell<Option<String>>,
}

impl EventMatcher {
    /// # Errors
    /// INVALID_ARGUMENT if a condition or the time range is invalid.
    pub fn new(request: &v1::SearchEventsRequest) -> Result<Self, ApiError> {
        let invalid = |message: String| ApiError::new(Reason::InvalidArgument, message);
        let (count, from_ms, to_ms) = (request.conditions.len(), request.from_ms.unwrap_or(0), request.to_ms);
        if count > MAX_CONDITIONS {
            return Err(invalid(format!(
                "the search has {count} conditions, but the limit is {MAX_CONDITIONS}"
            )));
        }
        if to_ms.is_some_and(|to_ms| to_ms < from_ms) {
            return Err(invalid(
                "invalid time range: it ends before it starts; swap the two times".to_owned(),
            ));
        }
        let conditions = request.conditions.iter().enumerate().map(|(index, condition)| {
            SearchCondition::new(condition)
                .map_err(|fault| invalid(format!("condition {}: {fault}", index + 1)))
        });
        Ok(Self { conditions: conditions.collect::<Result<_, _>>()?, from_ms, to_ms })
    }

    /// Returns whether an event meets all conditions. `decode` converts a part of the event to JSON, and returns `None`
    /// if the part has no registered schema.
    pub fn matches(&self, event: &v1::StoredEvent, decode: impl Fn(EventPart) -> Option<String>) -> bool {
        let (decode_key, decode_value) = (|| decode(EventPart::Key), || decode(EventPart::Value));
        let key =
            LazyPayload { data: event.key.as_deref(), decode_to_json: &decode_key, json: OnceCell::new() };
        let value = LazyPayload {
            data: event.value.as_deref(),
            decode_to_json: &decode_value,
            json: OnceCell::new(),
        };
        event.timestamp_ms >= self.from_ms
            && self.to_ms.is_none_or(|to_ms| event.timestamp_ms < to_ms)
            && self.conditions.iter().all(|condition| condition.matches(&key, &value, &event.headers))
    }
}

impl SearchCondition {
    fn new(condition: &v1::SearchCondition) -> Result<Self, String> {
        let (name, text) = (&condition.name, &condition.text);
        if let Some(len) = [name.len(), text.len()].into_iter().find(|len| *len > MAX_CONDITION_TEXT_BYTES) {
            return Err(format!(
                "its name or text has {len} bytes, but the limit is {MAX_CONDITION_TEXT_BYTES}"
            ));
        }
        let target = match condition.target() {
            TargetKind::Key => ConditionTarget::Key,
            TargetKind::Value => ConditionTarget::Value,
            TargetKind::Any => ConditionTarget::Any,
            TargetKind::Header if name.is_empty() => return Err("the header name is missing".to_owned()),
            TargetKind::Header => ConditionTarget::Header(name.clone()),
            TargetKind::Field => ConditionTarget::JsonField(JsonPath::parse(name).map_err(|fault| {
                format!(
                    "invalid field path `{name}`: {fault}. Use a path such as customer.id or items[0].sku"
                )
            })?),
            TargetKind::Unspecified => {
                return Err("the target must be the key, the value, a header, a field or any part".to_owned());
            }
        };
        let predicate = match Comparison::try_from(condition.comparison).ok() {
            Some(Comparison::Unspecified) => Predicate::Equals {
                text: text.clone(),
                number: str::from_utf8(text).ok().and_then(Decimal::parse),
            },
            Some(Comparison::Contains) => Predicate::Contains(SubstringFinder::new(text)),
            Some(Comparison::Exists) => Predicate::Exists,
            None => return Err(format!("this node does not support comparison {}", condition.comparison)),
        };
        Ok(Self { target, predicate })
    }

    fn matches(&self, key: &LazyPayload<'_>, value: &LazyPayload<'_>, headers: &[v1::Header]) -> bool {
        let test = &self.predicate;
        let accepts_header_value = |header: &v1::Header| {
            header.value.as_deref().map_or(matches!(test, Predicate::Exists), |data| test.accepts_bytes(data))
        };
        match &self.target {
            ConditionTarget::Key => key.satisfies(test),
            ConditionTarget::Value => value.satisfies(test),
            ConditionTarget::Header(name) => {
                headers.iter().any(|header| header.key == *name && accepts_header_value(header))
            }
            ConditionTarget::JsonField(path) => value
                .decoded_json()
                .or_else(|| str::from_utf8(value.data?).ok())
                .is_some_and(|json| path.any_value_matches(json, &|field: &str| test.accepts_json(field))),
            ConditionTarget::Any => {
                headers
                    .iter()
                    .any(|header| test.accepts_bytes(header.key.as_bytes()) || accepts_header_value(header))
                    || key.satisfies(test)
                    || value.satisfies(test)
            }
        }
    }
}

impl LazyPayload<'_> {
    fn decoded_json(&self) -> Option<&str> {
        self.json.get_or_init(self.decode_to_json).as_deref()
    }

    /// Tests the stored bytes, and also the decoded JSON, which is what the console shows.
    fn satisfies(&self, test: &Predicate) -> bool {
        self.data.is_some_and(|data| {
            test.accepts_bytes(data) || self.decoded_json().is_some_and(|json| test.accepts_json(json))
        })
    }
}

impl Predicate {
    fn accepts_bytes(&self, data: &[u8]) -> bool {
        match self {
            Self::Equals { text, .. } => text[..] == *data,
            Self::Contains(substring) => substring.is_found_in(data),
            Self::Exists => true,
        }
    }

    /// Tests a JSON string without its quotes and escapes, a number by its value, and anything else as text.
    fn accepts_json(&self, json: &str) -> bool {
        if json.starts_with('"')
            && let Ok(string) = serde_json::from_str::<String>(json)
        {
            return self.accepts_bytes(string.as_bytes());
        }
        match self {
            Self::Equals { number: Some(number), .. } => Decimal::parse(json).as_ref() == Some(number),
            _ => self.accepts_bytes(json.as_bytes()),
        }
    }
}

#[cfg(test)]
#[path = "matcher_tests.rs"]
mod tests;
