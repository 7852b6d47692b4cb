//! The kinds of metered usage and their units.

use std::fmt;
use std::str::FromStr;

use meridian_types::listed;

/// Usage in its meter's own unit: bytes, byte-seconds, stream-seconds or requests.
pub type UsageQuantity = u128;

/// A kind of usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Meter {
    /// Bytes that were published and committed.
    Ingress,
    /// Bytes that were sent to readers.
    Egress,
    /// Bytes that a region fetched from another.
    Transfer,
    /// Bytes that a region stores on its nodes, multiplied by seconds.
    Storage,
    /// Stream-seconds: the number of streams in a region, multiplied by how long they exist.
    Streams,
    Requests,
    /// Bytes that a region retains only in its bucket, multiplied by seconds.
    TieredStorage,
}

/// An unknown meter name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown meter {0:?}; valid meters are {all}", all = listed(Meter::ALL))]
pub struct UnknownMeterError(String);

impl Meter {
    /// All meters in display order, indexed by `meter as usize`.
    pub const ALL: [Self; 7] = [
        Self::Ingress,
        Self::Egress,
        Self::Transfer,
        Self::Storage,
        Self::Streams,
        Self::Requests,
        Self::TieredStorage,
    ];

    /// Returns the name used in files, commands and the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
            Self::Transfer => "transfer",
            Self::Storage => "storage",
            Self::TieredStorage => "tiered_storage",
            Self::Streams => "streams",
            Self::Requests => "requests",
        }
    }

    /// Returns the name of the base unit.
    pub const fn unit_name(self) -> &'static str {
        match self {
            Self::Ingress | Self::Egress | Self::Transfer => "bytes",
            Self::Storage | Self::TieredStorage => "byte-seconds",
            Self::Streams => "stream-seconds",
            Self::Requests => "requests",
        }
    }

    /// Formats a rounded quantity: `1.5 GiB`, `12.0 MiB-hours`, `0.5 stream-hours` or `1200` (requests).
    pub fn format_human(self, quantity: UsageQuantity) -> String {
        match self {
            Self::Ingress | Self::Egress | Self::Transfer => format_bytes(quantity),
            Self::Storage | Self::TieredStorage => {
                format!("{}-hours", format_bytes(quantity.div_ceil(3_600)))
            }
            Self::Streams if (1..180).contains(&quantity) => "<0.1 stream-hours".to_owned(),
            Self::Streams => format!("{} stream-hours", format_with_one_decimal(quantity, 3_600)),
            Self::Requests => quantity.to_string(),
        }
    }
}

fn format_bytes(count: UsageQuantity) -> String {
    const BYTE_UNIT_NAMES: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    match (1..=BYTE_UNIT_NAMES.len()).rev().find(|power| count >> (10 * power) > 0) {
        Some(power) => {
            format!("{} {}", format_with_one_decimal(count, 1 << (10 * power)), BYTE_UNIT_NAMES[power - 1])
        }
        None => format!("{count} B"),
    }
}

fn format_with_one_decimal(count: UsageQuantity, unit: UsageQuantity) -> String {
    let tenths = count / unit * 10 + (count % unit * 10 + unit / 2) / unit;
    format!("{}.{}", tenths / 10, tenths % 10)
}

impl fmt::Display for Meter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Meter {
    type Err = UnknownMeterError;

    fn from_str(text: &str) -> Result<Self, UnknownMeterError> {
        Self::ALL
            .into_iter()
            .find(|meter| meter.as_str() == text)
            .ok_or_else(|| UnknownMeterError(text.to_owned()))
    }
}
