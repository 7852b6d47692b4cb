//! Tests events against the conditions of a search. Performs no I/O.

use std::sync::Arc;

use meridian_enforcement::EventPart;
use meridian_filter::{
    Evaluation, Filter, FilterInput, MAX_COST_PER_EVENT, SchemaDecodeResult, stored_part,
    with_borrowed_record,
};
use meridian_schema::decoder::Decoder;
use meridian_types::Partition;
use meridian_wire::v1::search_condition::{Comparison, Target as TargetKind};
use meridian_wire::{ApiError, Reason, v1};

use crate::json_path::JsonPath;
use crate::payload::{LazyPayload, MatchResult, decode_payload};
use crate::predicate::Predicate;

const MAX_CONDITIONS: usize = 16;
const MAX_CONDITION_TEXT_BYTES: usize = 4096;

/// The conditions, the filter, the decoders and the time range of a search.
#[derive(Debug)]
pub(crate) struct EventMatcher {
    conditions: Vec<SearchCondition>,
    pub filter: Option<Arc<Filter>>,
    key_decoder: Decoder,
    value_decoder: Decoder,
    from_ms: u64,
    to_ms: Option<u64>,
}

#[derive(Debug)]
enum SearchCondition {
    Key(Predicate),
    Value(Predicate),
    Header(String, Predicate),
    JsonField(JsonPath, Predicate),
    Any { key: Box<Predicate>, value: Box<Predicate>, header: Predicate },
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
        let key_decoder = decoder_from_wire(request.key_decoder).map_err(invalid)?;
        let value_decoder = decoder_from_wire(request.value_decoder).map_err(invalid)?;
        let conditions = request.conditions.iter().enumerate().map(|(index, condition)| {
            SearchCondition::new(condition, key_decoder, value_decoder)
                .map_err(|fault| invalid(format!("condition {}: {fault}", index + 1)))
        });
        Ok(Self {
            conditions: conditions.collect::<Result<_, _>>()?,
            filter: None,
            key_decoder,
            value_decoder,
            from_ms,
            to_ms,
        })
    }

    /// Evaluates whether an event meets all conditions and the filter.
    pub fn evaluate(
        &self,
        event: &v1::StoredEvent,
        partition: Partition,
        decode_with_schema: impl Fn(EventPart) -> SchemaDecodeResult,
    ) -> Evaluation {
        let by_conditions = self.matches(event, &decode_with_schema);
        let Some(filter) = self.filter.as_ref().filter(|_| by_conditions != Ok(false)) else {
            return Evaluation { result: by_conditions.map_err(Into::into), cost: 0 };
        };
        let mut evaluation = with_borrowed_record(event, |record| {
            let decode = |part| {
                let decoder = if part == EventPart::Key { self.key_decoder } else { self.value_decoder };
                decode_payload(stored_part(record, part).unwrap_or_default(), decoder, || {
                    decode_with_schema(part)
                })
            };
            filter.matches(FilterInput { record, partition, decode_with_schema: &decode }, MAX_COST_PER_EVENT)
        });
        if let (Err(error), Ok(true)) = (by_conditions, &evaluation.result) {
            evaluation.result = Err(error.into());
        }
        evaluation
    }

    /// Returns whether an event meets all conditions.
    ///
    /// # Errors
    /// The result depends on a key or value that cannot be decoded.
    fn matches(
        &self,
        event: &v1::StoredEvent,
        decode_with_schema: impl Fn(EventPart) -> SchemaDecodeResult,
    ) -> MatchResult {
        if event.timestamp_ms < self.from_ms || self.to_ms.is_some_and(|to_ms| event.timestamp_ms >= to_ms) {
            return Ok(false);
        }
        let key =
            LazyPayload::new(EventPart::Key, event.key.as_deref(), self.key_decoder, &decode_with_schema);
        let value = LazyPayload::new(
            EventPart::Value,
            event.value.as_deref(),
            self.value_decoder,
            &decode_with_schema,
        );
        let mut result = Ok(true);
        for condition in &self.conditions {
            match condition.matches(&key, &value, &event.headers) {
                Ok(false) => return Ok(false),
                outcome => result = result.and(outcome),
            }
        }
        result
    }
}

fn decoder_from_wire(number: i32) -> Result<Decoder, String> {
    use v1::PayloadDecoder as Wire;
    Ok(match Wire::try_from(number).map_err(|_| format!("this node does not support decoder {number}"))? {
        Wire::Unspecified => Decoder::Auto,
        Wire::Text => Decoder::Text,
        Wire::Json => Decoder::Json,
        Wire::Schema => Decoder::Schema,
        Wire::Hex => Decoder::Hex,
        Wire::Base64 => Decoder::Base64,
        Wire::Short => Decoder::Short,
        Wire::Int => Decoder::Int,
        Wire::Long => Decoder::Long,
        Wire::Float => Decoder::Float,
        Wire::Double => Decoder::Double,
        Wire::Uuid => Decoder::Uuid,
    })
}

impl SearchCondition {
    fn new(
        condition: &v1::SearchCondition,
        key_decoder: Decoder,
        value_decoder: Decoder,
    ) -> Result<Self, String> {
        let (name, text) = (&condition.name, &condition.text);
        if let Some(len) = [name.len(), text.len()].into_iter().find(|len| *len > MAX_CONDITION_TEXT_BYTES) {
            return Err(format!(
                "its name or text has {len} bytes, but the limit is {MAX_CONDITION_TEXT_BYTES}"
            ));
        }
        let comparison = Comparison::try_from(condition.comparison)
            .map_err(|_| format!("this node does not support comparison {}", condition.comparison))?;
        let predicate = |decoder: Decoder| Predicate::new(comparison, text, decoder);
        let has_fields =
            matches!(value_decoder, Decoder::Auto | Decoder::Text | Decoder::Json | Decoder::Schema);
        Ok(match condition.target() {
            TargetKind::Key => Self::Key(predicate(key_decoder).require_possible_with(key_decoder)?),
            TargetKind::Value => Self::Value(predicate(value_decoder).require_possible_with(value_decoder)?),
            TargetKind::Any => Self::Any {
                key: Box::new(predicate(key_decoder)),
                value: Box::new(predicate(value_decoder)),
                header: predicate(Decoder::Auto),
            },
            TargetKind::Header if name.is_empty() => return Err("the header name is missing".to_owned()),
            TargetKind::Header => Self::Header(name.clone(), predicate(Decoder::Auto)),
            TargetKind::Field if !has_fields => {
                return Err(format!(
                    "a value has no fields with the decoder {value_decoder}; choose auto, json or schema"
                ));
            }
            TargetKind::Field => {
                let path = JsonPath::parse(name).map_err(|fault| {
                    format!(
                        "invalid field path `{name}`: {fault}. Use a path such as customer.id or items[0].sku"
                    )
                })?;
                Self::JsonField(path, predicate(value_decoder))
            }
            TargetKind::Unspecified => {
                return Err("the target must be the key, the value, a header, a field or any part".to_owned());
            }
        })
    }

    fn matches(&self, key: &LazyPayload<'_>, value: &LazyPayload<'_>, headers: &[v1::Header]) -> MatchResult {
        let accepts_value = |test: &Predicate, header: &v1::Header| {
            header
                .value
                .as_deref()
                .map_or(matches!(test, Predicate::Exists), |data| test.accepts_stored(data))
        };
        match self {
            Self::Key(test) => key.satisfies(test),
            Self::Value(test) => value.satisfies(test),
            Self::Header(name, test) => {
                Ok(headers.iter().any(|header| header.key == *name && accepts_value(test, header)))
            }
            Self::JsonField(path, test) => value.has_field(path, test),
            Self::Any { key: key_test, value: value_test, header: test } => {
                if headers
                    .iter()
                    .any(|header| test.accepts_bytes(header.key.as_bytes()) || accepts_value(test, header))
                {
                    return Ok(true);
                }
                match key.satisfies(key_test) {
                    Ok(true) => Ok(true),
                    in_key => value
                        .satisfies(value_test)
                        .and_then(|in_value| if in_value { Ok(true) } else { in_key }),
                }
            }
        }
    }
}

#[cfg(test)]
#[path = "matcher_tests.rs"]
mod tests;
