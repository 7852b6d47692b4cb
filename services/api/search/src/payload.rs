//! Decodes an event's key or value when a condition needs it, and tests the result. Performs no I/O.
//!
//! A test fails, instead of returning `false`, if a match could be hidden in bytes that cannot be decoded.

use std::cell::{Cell, OnceCell};

use meridian_enforcement::EventPart;
use meridian_filter::{DecodeError, DecodeFault, SchemaDecodeResult};
use meridian_schema::JsonVariants;
use meridian_schema::decoder::{Decoder, as_json};

use crate::json_path::JsonPath;
use crate::predicate::{Predicate, is_binary};

pub(crate) type MatchResult = Result<bool, DecodeError>;

/// The key or the value of an event. It is decoded at most once.
pub(crate) struct LazyPayload<'a> {
    part: EventPart,
    data: Option<&'a [u8]>,
    decoder: Decoder,
    decode_with_schema: &'a dyn Fn(EventPart) -> SchemaDecodeResult,
    decoded: OnceCell<SchemaDecodeResult>,
}

impl<'a> LazyPayload<'a> {
    pub fn new(
        part: EventPart,
        data: Option<&'a [u8]>,
        decoder: Decoder,
        decode_with_schema: &'a dyn Fn(EventPart) -> SchemaDecodeResult,
    ) -> Self {
        Self { part, data, decoder, decode_with_schema, decoded: OnceCell::new() }
    }

    /// Tests the whole payload.
    pub fn satisfies(&self, test: &Predicate) -> MatchResult {
        let Some(data) = self.data else { return Ok(false) };
        match self.decoder {
            _ if matches!(test, Predicate::Exists) => return Ok(true),
            Decoder::Text => return Ok(test.accepts_bytes(data)),
            Decoder::Auto if test.accepts_stored(data) => return Ok(true),
            _ => {}
        }
        match self.decode(data) {
            Ok(Some(json)) => Ok(test.accepts_json(&json.displayed)
                || json.spellings.iter().any(|json| test.accepts_generated_json(json))),
            // Binary text is meant for the stored bytes, which have been tested.
            _ if self.decoder == Decoder::Auto && test.has_binary_text() => Ok(false),
            Ok(None) if is_binary(data) => Err(self.error(DecodeFault::Binary)),
            Ok(None) => Ok(false),
            Err(fault) => Err(self.error(*fault)),
        }
    }

    /// Tests the values at `path`. A tombstone and an empty payload have no fields.
    pub fn has_field(&self, path: &JsonPath, test: &Predicate) -> MatchResult {
        let Some(data) = self.data else { return Ok(false) };
        let fault = match self.decode(data) {
            Ok(Some(json)) => return Ok(any_variant_has_field(json, path, test)),
            Ok(None) => DecodeFault::RejectedByDecoder(Decoder::Json),
            Err(fault) if self.decoder == Decoder::Auto => *fault,
            Err(fault) => return Err(self.error(*fault)),
        };
        let text = str::from_utf8(data).unwrap_or_default();
        // Finding the field proves that the JSON is valid, which saves parsing it again.
        let is_found = Cell::new(false);
        let is_match = path.any_value_matches(&[text.strip_prefix('\u{feff}').unwrap_or(text)], &|value| {
            is_found.set(true);
            test.accepts_json(value)
        });
        if is_found.get() || data.is_empty() || as_json(data).is_some() {
            return Ok(is_match);
        }
        Err(self.error(fault))
    }

    fn decode(&self, data: &[u8]) -> &SchemaDecodeResult {
        self.decoded
            .get_or_init(|| decode_payload(data, self.decoder, || (self.decode_with_schema)(self.part)))
    }

    fn error(&self, fault: DecodeFault) -> DecodeError {
        DecodeError { part: self.part, fault }
    }
}

/// Converts a key or value to JSON. Returns `None` if the stored bytes are to be used.
pub(crate) fn decode_payload(
    data: &[u8],
    decoder: Decoder,
    decode_with_schema: impl FnOnce() -> SchemaDecodeResult,
) -> SchemaDecodeResult {
    let json = match decoder {
        Decoder::Auto => return decode_with_schema(),
        Decoder::Text => return Ok(None),
        Decoder::Schema => decode_with_schema()?,
        decoder => decoder.to_json(data).map(JsonVariants::from),
    };
    json.map(Some).ok_or(DecodeFault::RejectedByDecoder(decoder))
}

fn any_variant_has_field(json: &JsonVariants, path: &JsonPath, test: &Predicate) -> bool {
    let spellings: Vec<&str> = json.spellings.iter().map(String::as_str).collect();
    // Union tags can be part of a path, but are not text of the value.
    let accepts_scalar = |value: &str| !value.starts_with(['{', '[']) && test.accepts_json(value);
    path.any_value_matches(&[json.displayed.as_str()], &|value| test.accepts_json(value))
        || path.any_value_matches(&spellings, &|value| test.accepts_generated_json(value))
        || path.any_value_matches(json.with_union_tags.as_deref().as_slice(), &accepts_scalar)
}
