//! Parses and formats durations and sizes, such as `10GiB`, in resource specs. Also has helpers that normalise other
//! spec values.
//!
//! Deserialisation accepts any text, because one invalid Kubernetes resource must not fail the operator's whole listing.

use std::borrow::Cow;
use std::fmt;

use meridian_types::{StreamName, parse_byte_quantity, parse_duration};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::error::Error;

/// The text for `u64::MAX`. In a region's retention settings, it removes the limit that the stream sets.
const UNLIMITED: &str = "unlimited";
const TIME_UNITS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];
const SIZE_UNITS: [(&str, u64); 8] = [
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("B", 1),
];

/// A duration, such as `30s`, `1h30m` or `7d`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct DurationText(pub String);

/// A number of bytes, such as `65536`, `10GiB` or `10Gi`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct ByteSizeText(pub String);

/// Formats a value in the largest unit that divides it. The last unit must be 1.
fn format_in_largest_exact_unit(value: u64, units: &[(&str, u64)]) -> String {
    match units.iter().find(|(_, factor)| value.is_multiple_of(*factor) && (value > 0 || *factor == 1)) {
        Some((unit, factor)) if value != u64::MAX => format!("{}{unit}", value / factor),
        _ => UNLIMITED.to_owned(),
    }
}

impl DurationText {
    pub(crate) fn from_millis(millis: u64) -> Self {
        Self(format_in_largest_exact_unit(millis, &TIME_UNITS))
    }

    pub(crate) fn parse_millis(text: &str) -> Result<u64, String> {
        match text.trim() {
            UNLIMITED | "forever" => Ok(u64::MAX),
            text => u64::try_from(parse_duration(text)?.as_millis())
                .map_err(|_| format!("{text:?} is out of range")),
        }
    }
}

impl ByteSizeText {
    pub(crate) fn from_bytes(bytes: u64) -> Self {
        Self(format_in_largest_exact_unit(bytes, &SIZE_UNITS))
    }

    pub(crate) fn parse_bytes(text: &str) -> Result<u64, String> {
        match text.trim() {
            UNLIMITED | "all" | "none" => Ok(u64::MAX),
            text => parse_byte_quantity(text.strip_suffix("/s").unwrap_or(text)),
        }
    }
}

impl<'de> Deserialize<'de> for ByteSizeText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct SizeVisitor;

        impl de::Visitor<'_> for SizeVisitor {
            type Value = ByteSizeText;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a size such as 65536 or 10GiB")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<ByteSizeText, E> {
                Ok(ByteSizeText(text.to_owned()))
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<ByteSizeText, E> {
                Ok(ByteSizeText(number.to_string()))
            }

            fn visit_f64<E: de::Error>(self, number: f64) -> Result<ByteSizeText, E> {
                Ok(ByteSizeText(number.to_string()))
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<ByteSizeText, E> {
                Ok(ByteSizeText(number.to_string()))
            }
        }

        deserializer.deserialize_any(SizeVisitor)
    }
}

impl JsonSchema for ByteSizeText {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Size".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "x-kubernetes-int-or-string": true })
    }
}

/// Accepts a list or map whose entries were all removed, which YAML reads as null.
pub(crate) fn null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::<T>::deserialize(from).map(Option::unwrap_or_default)
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns `None` for the type's default value.
pub(crate) fn none_if_default<T: Default + PartialEq>(value: T) -> Option<T> {
    (!is_default(&value)).then_some(value)
}

/// Validates the name of a stream or group in the named field of a spec.
pub(crate) fn check_stream_or_group_name(field: &str, name: &str) -> Result<(), Error> {
    StreamName::new(name).map(drop).map_err(|error| Error::invalid_field(field, error))
}

pub(crate) fn sorted_unique(mut names: Vec<String>) -> Vec<String> {
    names.sort();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_one_canonical_spelling() {
        let canonical =
            |text: &str| DurationText::parse_millis(text).ok().map(|ms| DurationText::from_millis(ms).0);
        for (text, expected) in [
            ("168h", "7d"),
            ("1h30m0s", "90m"),
            ("5 min", "5m"),
            ("0s", "0ms"),
            ("unlimited", "unlimited"),
            ("forever", "unlimited"),
            ("1.5h", "90m"),
            ("31536000001ms", "31536000001ms"),
        ] {
            assert_eq!(canonical(text).as_deref(), Some(expected), "{text}");
        }
        for text in ["", "7", "d", "1.5.1h", "-1s", "1h30", "7 days", "99999999999999999d"] {
            assert_eq!(canonical(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_accept_numbers_and_kubernetes_suffixes() {
        let canonical = |json: &str| {
            let size: ByteSizeText = serde_json::from_str(json).unwrap();
            ByteSizeText::parse_bytes(&size.0).map(|bytes| ByteSizeText::from_bytes(bytes).0)
        };
        for (json, expected) in [
            ("1048576", "1MiB"),
            (r#""10Gi""#, "10GiB"),
            (r#""10MB""#, "10MB"),
            ("0", "0B"),
            (r#""1.5Gi""#, "1536MiB"),
            (r#""1Pi""#, "1024TiB"),
            (r#""2e6""#, "2MB"),
            ("2e6", "2MB"),
            (r#""all""#, "unlimited"),
            (r#""1MiB/s""#, "1MiB"),
        ] {
            assert_eq!(canonical(json).as_deref(), Ok(expected));
        }
        assert!(canonical("-1").unwrap_err().starts_with("invalid size"));
    }
}
