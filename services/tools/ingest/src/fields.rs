//! Extracts an event's key and timestamp from the fields of a JSON value.

use std::fmt;

use bytes::Bytes;
use meridian_terminal::timestamp;
use meridian_types::Timestamp;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// An error in an input value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InputValueError {
    /// The value is not valid UTF-8.
    #[error(
        "invalid UTF-8 at byte {0}; if the input is Windows-1252 or Latin-1, convert it with iconv -f \
         WINDOWS-1252 -t UTF-8"
    )]
    InvalidUtf8(usize),
    /// The value is not valid JSON.
    #[error("invalid JSON: {reason} (column {column})")]
    InvalidJson {
        /// The parser's error message.
        reason: String,
        /// Column of the error, counted from 1.
        column: usize,
    },
    /// The key field is an array or an object.
    #[error("field {0:?} cannot be used as a key: expected a string, a number, true, false or null")]
    InvalidKeyField(String),
    /// The value is not a valid event in the format of `consume --with-metadata`.
    #[error("invalid event (expected the format of consume --with-metadata): {0}")]
    InvalidEventJson(String),
    /// The time field is not a valid time.
    #[error("field {0:?}: {1}")]
    InvalidTimeField(String, String),
}

/// Names of the top-level JSON fields that provide the key and the timestamp.
#[derive(Clone, Debug, Default)]
pub struct KeyAndTimeFieldNames {
    /// Name of the key field.
    pub key_field: Option<String>,
    /// Name of the timestamp field.
    pub time_field: Option<String>,
}

/// The key and timestamp extracted from a value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyAndTimeFields {
    /// The event key: the contents of a string field, or the JSON text of a number or boolean. `None` if the field is
    /// null or missing.
    pub key: Option<Bytes>,
    /// The event's timestamp. `None` if the field is null or missing.
    pub event_time: Option<Timestamp>,
    /// Whether the key field is present, even if null.
    pub has_key: bool,
    /// Whether the time field is present, even if null.
    pub has_time: bool,
}

impl KeyAndTimeFieldNames {
    /// Extracts the fields from a JSON value. If a field occurs twice, the last occurrence wins.
    pub fn extract(&self, value: &[u8]) -> Result<KeyAndTimeFields, InputValueError> {
        let json_text = std::str::from_utf8(value)
            .map_err(|error| InputValueError::InvalidUtf8(error.valid_up_to() + 1))?;
        let field_names = [self.key_field.as_deref(), self.time_field.as_deref()];
        if field_names == [None; 2] {
            return Ok(KeyAndTimeFields::default());
        }
        let mut deserializer = serde_json::Deserializer::from_str(json_text);
        let [key, time] = KeyAndTimeFieldVisitor(field_names)
            .deserialize(&mut deserializer)
            .map_err(|error| value_error_from_json_error(&error))?;
        let mut field_values = KeyAndTimeFields {
            has_key: key.is_some(),
            has_time: time.is_some(),
            ..KeyAndTimeFields::default()
        };
        if let (Some(raw), Some(name)) = (key, &self.key_field) {
            field_values.key = raw_json_to_bytes(raw)?;
            if raw.get().starts_with(['{', '[']) {
                return Err(InputValueError::InvalidKeyField(name.clone()));
            }
        }
        if let (Some(raw), Some(name)) = (time, &self.time_field) {
            let to_time_error = |reason| InputValueError::InvalidTimeField(name.clone(), reason);
            let time_bytes = raw_json_to_bytes(raw)?;
            let parsed_time = time_bytes
                .map(|time_bytes| timestamp::parse_absolute_time(&String::from_utf8_lossy(&time_bytes)));
            field_values.event_time = parsed_time.transpose().map_err(to_time_error)?;
        }
        Ok(field_values)
    }
}

/// Converts a JSON value to bytes: the contents of a string, `None` for null, and the JSON text otherwise.
pub fn raw_json_to_bytes(raw: &RawValue) -> Result<Option<Bytes>, InputValueError> {
    match raw.get().as_bytes().first() {
        Some(b'"') => {
            let text = serde_json::from_str::<String>(raw.get());
            text.map(|text| Some(Bytes::from(text))).map_err(|error| value_error_from_json_error(&error))
        }
        Some(b'n') => Ok(None),
        _ => Ok(Some(Bytes::copy_from_slice(raw.get().as_bytes()))),
    }
}

/// Returns the field names of a JSON object, for error messages.
pub fn json_field_names(text: &[u8]) -> Vec<String> {
    let fields = serde_json::from_slice::<std::collections::BTreeMap<String, IgnoredAny>>(text);
    fields.map(|fields| fields.into_keys().collect()).unwrap_or_default()
}

/// Converts a JSON parser error to an `InputValueError`.
pub fn value_error_from_json_error(error: &serde_json::Error) -> InputValueError {
    let reason = json_error_reason(error);
    if error.is_data() {
        InputValueError::InvalidEventJson(reason)
    } else {
        InputValueError::InvalidJson { reason, column: error.column() }
    }
}

/// Returns the parser's error message without its position.
pub fn json_error_reason(error: &serde_json::Error) -> String {
    let text = error.to_string();
    match text.split(" at line ").next().unwrap_or(&text) {
        // Reword serde's message, which typically follows a trailing comma or a field name in single quotes.
        "key must be a string" => "expected a field name in double quotes".to_owned(),
        reason => reason.to_owned(),
    }
}

/// Raw JSON of the key and time fields.
type RawKeyAndTimeFields<'de> = [Option<&'de RawValue>; 2];

/// Accepts any JSON and captures two fields of the top-level object. The two names may be equal.
struct KeyAndTimeFieldVisitor<'a>([Option<&'a str>; 2]);

impl<'de> DeserializeSeed<'de> for KeyAndTimeFieldVisitor<'_> {
    type Value = RawKeyAndTimeFields<'de>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for KeyAndTimeFieldVisitor<'_> {
    type Value = RawKeyAndTimeFields<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = [None; 2];
        while let Some(matches) = map.next_key_seed(FieldNameMatcher(self.0))? {
            if matches == [false; 2] {
                map.next_value::<IgnoredAny>()?;
                continue;
            }
            let raw_value = map.next_value()?;
            for (field, _) in fields.iter_mut().zip(matches).filter(|(_, is_match)| *is_match) {
                *field = Some(raw_value);
            }
        }
        Ok(fields)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok([None; 2])
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self::Value, E> {
        Ok([None; 2])
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self::Value, E> {
        Ok([None; 2])
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self::Value, E> {
        Ok([None; 2])
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self::Value, E> {
        Ok([None; 2])
    }

    fn visit_str<E>(self, _: &str) -> Result<Self::Value, E> {
        Ok([None; 2])
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok([None; 2])
    }
}

/// Deserialises a JSON field name and reports, for each of two expected names, whether the field has that name.
struct FieldNameMatcher<'a>([Option<&'a str>; 2]);

impl<'de> DeserializeSeed<'de> for FieldNameMatcher<'_> {
    type Value = [bool; 2];

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<[bool; 2], D::Error> {
        json.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldNameMatcher<'_> {
    type Value = [bool; 2];

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field name")
    }

    fn visit_str<E>(self, name: &str) -> Result<[bool; 2], E> {
        Ok(self.0.map(|expected| expected == Some(name)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn extract_key(line: &[u8], field: Option<&str>) -> Result<Option<Bytes>, InputValueError> {
        KeyAndTimeFieldNames { key_field: field.map(str::to_owned), time_field: None }
            .extract(line)
            .map(|values| values.key)
    }

    fn extract_key_text(line: &str) -> Result<Option<String>, InputValueError> {
        extract_key(line.as_bytes(), Some("k"))
            .map(|key| key.map(|key| String::from_utf8(key.to_vec()).unwrap()))
    }

    fn expected_key(text: &str) -> Result<Option<String>, InputValueError> {
        Ok(Some(text.to_owned()))
    }

    #[test]
    fn extracts_key_from_field() {
        assert_eq!(extract_key_text(r#"{"a":1,"k":"N14228"}"#), expected_key("N14228"));
        assert_eq!(extract_key_text(r#"{"k":""}"#), expected_key(""));
        assert_eq!(extract_key_text(r#"{"k":"a\"b\u00e9\n"}"#), expected_key("a\"bé\n"));
        assert_eq!(extract_key_text(r#"{"k":true}"#), expected_key("true"));
        assert_eq!(extract_key_text(r#"{"k":null}"#), Ok(None));
        assert_eq!(extract_key_text(r#"{"a":{"k":1}}"#), Ok(None));
        assert_eq!(extract_key_text(r#"{"k":1,"k":2}"#), expected_key("2"));
        assert_eq!(extract_key_text(r#"{"\u006b":1}"#), expected_key("1"));
        assert_eq!(extract_key_text("  {\"k\" : 7 }\r"), expected_key("7"));
    }

    #[test]
    fn numeric_key_keeps_its_text() {
        for number in ["0", "-0", "1.0", "1.50", "1e3", "1E+3", "123456789012345678901234567890"] {
            assert_eq!(extract_key_text(&format!(r#"{{"k":{number}}}"#)), expected_key(number));
        }
    }

    #[test]
    fn non_objects_have_no_key() {
        for line in ["1", "-1", "1.5", "\"k\"", "null", "true", "[{\"k\":1}]", "{}"] {
            assert_eq!(extract_key_text(line), Ok(None), "{line}");
        }
    }

    #[test]
    fn rejects_array_or_object_as_key() {
        assert_eq!(extract_key_text(r#"{"k":[1]}"#), Err(InputValueError::InvalidKeyField("k".into())));
        assert_eq!(extract_key_text(r#"{"k":{}}"#), Err(InputValueError::InvalidKeyField("k".into())));
    }

    #[test]
    fn extracts_timestamp_from_field() {
        let extract_fields = |line: &str, key: Option<&str>| {
            let names =
                KeyAndTimeFieldNames { key_field: key.map(str::to_owned), time_field: Some("t".to_owned()) };
            names.extract(line.as_bytes())
        };
        for noon_text in [
            r#""2024-03-04T12:00:00Z""#,
            r#""2024-03-04 12:00""#,
            "1709553600",
            "1709553600000",
            "\"1709553600\"",
        ] {
            let result = extract_fields(&format!(r#"{{"k":1,"t":{noon_text}}}"#), Some("k")).unwrap();
            assert_eq!(
                (result.event_time, result.key),
                (Some(Timestamp(1_709_553_600_000)), Some(Bytes::from("1"))),
                "{noon_text}"
            );
        }
        assert_eq!(
            extract_fields(r#"{"t":5}"#, Some("t")).unwrap().key,
            Some(Bytes::from("5")),
            "one field for both"
        );
        let null_time = extract_fields(r#"{"t":null}"#, None).unwrap();
        assert!(
            null_time.event_time.is_none()
                && null_time.has_time
                && !extract_fields("{}", None).unwrap().has_time
        );
        for invalid_time in [r#""noon""#, "true", "{}", "-5"] {
            let result = extract_fields(&format!(r#"{{"t":{invalid_time}}}"#), None).unwrap_err().to_string();
            assert!(result.contains(r#"field "t""#), "{invalid_time}: {result}");
        }
    }

    #[test]
    fn rejects_invalid_utf8() {
        for field in [None, Some("k")] {
            assert_eq!(extract_key(b"{\"a\":\"\xff\"}", field), Err(InputValueError::InvalidUtf8(7)));
        }
    }

    #[test]
    fn deep_nesting_does_not_overflow_stack() {
        let unclosed_arrays = "[".repeat(200_000);
        assert!(extract_key_text(&unclosed_arrays).is_err());
        let nested_field = format!("{{\"a\":{}1{}}}", "[".repeat(100_000), "]".repeat(100_000));
        assert_eq!(extract_key_text(&nested_field), Ok(None));
    }

    proptest! {
        #[test]
        fn string_key_round_trips(text in ".*") {
            let line = serde_json::to_string(&serde_json::json!({ "a": 1, "k": text })).unwrap();
            prop_assert_eq!(extract_key_text(&line), expected_key(&text));
        }
    }
}
