//! Parses the option values of the `meridian schema` commands, and converts them to and from API types.

use std::fmt;

use clap::ValueEnum;
use meridian_schema::Format;
use meridian_sdk::v1;

/// Defines an enum of the values of a command-line option, with conversions to and from the API enum that has the same
/// variant names.
macro_rules! option_values {
    ($name:ident = $api:ident { $($(#[$attribute:meta])* $variant:ident),+ $(,)? }) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
        pub enum $name {
            $($(#[$attribute])* $variant,)+
        }

        impl $name {
            pub fn from_api(value: i32) -> Option<Self> {
                Self::value_variants().iter().copied().find(|variant| variant.to_api() == value)
            }

            pub fn to_api(self) -> i32 {
                match self {
                    $(Self::$variant => v1::$api::$variant.into(),)+
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
            }
        }
    };
}

option_values!(
    SchemaFormat = SchemaFormat {
        Avro,
        #[value(alias = "proto")]
        Protobuf,
        #[value(alias = "json-schema")]
        Json,
    }
);

option_values!(
    Compatibility = SchemaCompatibility {
        None,
        Backward,
        #[value(alias = "backward_transitive")]
        BackwardTransitive,
        Forward,
        #[value(alias = "forward_transitive")]
        ForwardTransitive,
        Full,
        #[value(alias = "full_transitive")]
        FullTransitive,
    }
);

option_values!(CompatibilityPolicy = SchemaCompatibilityPolicy { Strict, Lenient });

option_values!(
    Mode = SchemaMode {
        #[value(alias = "readwrite")]
        ReadWrite,
        #[value(alias = "readonly")]
        ReadOnly,
        #[value(alias = "readonly_override")]
        ReadOnlyOverride,
        Import,
    }
);

option_values!(
    Enforcement = SchemaEnforcement {
        #[value(name = "off", alias = "none")]
        Unspecified,
        Id,
        Payload,
    }
);

impl SchemaFormat {
    pub fn of(definition: &v1::SchemaDefinition) -> Self {
        Self::from_api(definition.format).unwrap_or(Self::Avro)
    }
}

impl From<SchemaFormat> for Format {
    fn from(format: SchemaFormat) -> Self {
        match format {
            SchemaFormat::Avro => Self::Avro,
            SchemaFormat::Protobuf => Self::Protobuf,
            SchemaFormat::Json => Self::Json,
        }
    }
}

/// Parses a version number. `latest` gives 0, as in the API.
pub fn parse_version(text: &str) -> Result<u32, String> {
    match (text, text.parse::<u32>()) {
        ("latest", _) => Ok(0),
        (_, Ok(version @ 1..)) => Ok(version),
        _ => Err("expected a version number from 1, or latest".to_owned()),
    }
}

/// Parses `NAME=SUBJECT` or `NAME=SUBJECT@VERSION`.
pub fn parse_reference(text: &str) -> Result<v1::SchemaReference, String> {
    // Split at the last `=`, because the name may be a URL with a query.
    let (name, target) = text
        .rsplit_once('=')
        .filter(|(name, target)| !name.is_empty() && !target.is_empty())
        .ok_or("expected NAME=SUBJECT or NAME=SUBJECT@VERSION, such as shop.Address=address@2")?;
    let (subject, version) = target.rsplit_once('@').unwrap_or((target, "latest"));
    Ok(v1::SchemaReference {
        name: name.to_owned(),
        subject: subject.to_owned(),
        version: parse_version(version)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_references() {
        let parse = |text| parse_reference(text).map(|parsed| (parsed.name, parsed.subject, parsed.version));
        assert_eq!(parse("a.proto=common"), Ok(("a.proto".into(), "common".into(), 0)));
        assert_eq!(parse("x.json?v=1=:.test:x@12"), Ok(("x.json?v=1".into(), ":.test:x".into(), 12)));
        for invalid in ["common", "=common", "a=", "a=b@0", "a=b@new"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn accepts_the_spellings_of_the_rest_api() {
        assert_eq!(Compatibility::from_str("FULL_TRANSITIVE", true), Ok(Compatibility::FullTransitive));
        assert_eq!(Mode::from_str("READONLY", true), Ok(Mode::ReadOnly));
        assert_eq!(Enforcement::from_api(0).map(|value| value.to_string()), Some("off".to_owned()));
    }
}
