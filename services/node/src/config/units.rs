//! Human-readable sizes and durations for `node.toml`, such as `64MiB` and `80ms`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An error from parsing a size or a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    #[error(
        "{0:?} is not a size; expected a whole number and a unit, such as 64MiB (units: B, KiB, MiB, GiB)"
    )]
    InvalidSize(String),
    #[error(
        "{0:?} is not a duration; expected a whole number and a unit, such as 80ms (units: us, ms, s, m, h)"
    )]
    InvalidDuration(String),
}

/// Splits `80ms` into 80 and `ms`.
fn split_number_and_unit(text: &str) -> Option<(u64, &str)> {
    let text = text.trim();
    let digit_count = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    Some((text[..digit_count].parse().ok()?, text[digit_count..].trim_start()))
}

/// A number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(extend("format" = "size"))]
pub struct ByteSize(pub u64);

impl ByteSize {
    /// Creates a size of `count` MiB.
    pub const fn from_mib(count: u64) -> Self {
        Self(count << 20)
    }

    /// The size in bytes.
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// The units in which sizes are printed, largest first.
const BYTES_PER_SIZE_UNIT: [(&str, u64); 4] =
    [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

impl FromStr for ByteSize {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        meridian_types::parse_bytes(text).map(Self).map_err(|_| UnitError::InvalidSize(text.to_owned()))
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, factor) in BYTES_PER_SIZE_UNIT {
            if self.0.is_multiple_of(factor) && (self.0 > 0 || factor == 1) {
                return write!(f, "{}{name}", self.0 / factor);
            }
        }
        Ok(())
    }
}

/// A duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(extend("format" = "duration"))]
pub struct ConfigDuration(pub Duration);

impl ConfigDuration {
    /// Creates a span of `count` milliseconds.
    pub const fn from_millis(count: u64) -> Self {
        Self(Duration::from_millis(count))
    }

    /// Truncates `duration` to whole milliseconds.
    pub fn truncated_to_millis(duration: Duration) -> Self {
        Self::from_millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }

    pub const fn get(self) -> Duration {
        self.0
    }
}

impl From<ConfigDuration> for Duration {
    fn from(span: ConfigDuration) -> Self {
        span.0
    }
}

const MICROS_PER_DURATION_UNIT: [(&str, u64); 5] =
    [("h", 3_600_000_000), ("m", 60_000_000), ("s", 1_000_000), ("ms", 1_000), ("us", 1)];

impl FromStr for ConfigDuration {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let error = || UnitError::InvalidDuration(text.to_owned());
        let (count, unit) = split_number_and_unit(text).ok_or_else(error)?;
        let (_, factor) =
            MICROS_PER_DURATION_UNIT.iter().find(|(name, _)| *name == unit).ok_or_else(error)?;
        count
            .checked_mul(*factor)
            .map(|total_micros| Self(Duration::from_micros(total_micros)))
            .ok_or_else(error)
    }
}

impl fmt::Display for ConfigDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let total_micros = u64::try_from(self.0.as_micros()).unwrap_or(u64::MAX);
        // Never print minutes or hours, so that `90s` is printed as it was written.
        for (name, factor) in &MICROS_PER_DURATION_UNIT[2..] {
            if total_micros.is_multiple_of(*factor) {
                return write!(f, "{}{name}", total_micros / factor);
            }
        }
        Ok(())
    }
}

macro_rules! impl_string_conversions {
    ($name:ident) => {
        impl TryFrom<String> for $name {
            type Error = UnitError;

            fn try_from(text: String) -> Result<Self, UnitError> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> String {
                value.to_string()
            }
        }
    };
}

impl_string_conversions!(ByteSize);
impl_string_conversions!(ConfigDuration);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_sizes() {
        for (text, bytes) in
            [("0B", 0), ("512B", 512), ("4KiB", 4096), ("64MiB", 64 << 20), ("3GiB", 3 << 30)]
        {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)));
            assert_eq!(ByteSize(bytes).to_string(), text);
        }
        assert_eq!(ByteSize(1500).to_string(), "1500B");
        assert_eq!("64 MiB".parse(), Ok(ByteSize::from_mib(64)));
        assert_eq!(["64", "64MB"].map(str::parse::<ByteSize>), [Ok(ByteSize(64)), Ok(ByteSize(64_000_000))]);
        for invalid_text in
            ["", "MiB", "64Mb", "-1KiB", "1.5GiB", "99999999999999999999B", "18446744073709551615KiB"]
        {
            assert!(invalid_text.parse::<ByteSize>().is_err(), "{invalid_text}");
        }
    }

    #[test]
    fn parses_and_formats_durations() {
        for (text, total_micros) in [("80ms", 80_000), ("150us", 150), ("2s", 2_000_000), ("90s", 90_000_000)]
        {
            assert_eq!(text.parse(), Ok(ConfigDuration(Duration::from_micros(total_micros))));
            assert_eq!(ConfigDuration(Duration::from_micros(total_micros)).to_string(), text);
        }
        assert_eq!("2m".parse::<ConfigDuration>().map(ConfigDuration::get), Ok(Duration::from_secs(120)));
        assert_eq!("1h".parse::<ConfigDuration>().map(ConfigDuration::get), Ok(Duration::from_secs(3600)));
        for invalid_text in ["", "80", "ms", "80 parsecs", "-1s", "1.5s", "18446744073709551615s"] {
            assert!(invalid_text.parse::<ConfigDuration>().is_err(), "{invalid_text}");
        }
    }
}
