//! Pricing units, such as GiB or stream-month, and their size in a meter's base unit.

use std::fmt;

use crate::calendar::Month;
use crate::exact::{format_decimal, scale_by_ratio};
use crate::meter::{Meter, UsageQuantity};

type UnitNameAndSize = (&'static str, UsageQuantity);

const GIB: UnitNameAndSize = ("GiB", 1 << 30);
const BYTE_UNITS: [UnitNameAndSize; 12] = [
    ("B", 1),
    ("kB", 1_000),
    ("KB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("PB", 1_000_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    GIB,
    ("TiB", 1 << 40),
    ("PiB", 1 << 50),
];
const STREAM_UNITS: [UnitNameAndSize; 1] = [("stream", 1)];
const REQUEST_UNITS: [UnitNameAndSize; 4] = [
    ("requests", 1),
    ("thousand requests", 1_000),
    ("million requests", 1_000_000),
    ("billion requests", 1_000_000_000),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TimeUnit {
    Hour,
    Day,
    Month,
}

impl TimeUnit {
    const ALL: [Self; 3] = [Self::Hour, Self::Day, Self::Month];

    fn as_str(self) -> &'static str {
        match self {
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Month => "month",
        }
    }

    fn seconds(self, month: Month) -> UsageQuantity {
        match self {
            Self::Hour => 3_600,
            Self::Day => 86_400,
            Self::Month => 86_400 * month.day_count() as UsageQuantity,
        }
    }
}

/// The quantity of a meter that a price is quoted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PricingUnit {
    name_and_size: UnitNameAndSize,
    time_unit: Option<TimeUnit>,
}

impl PricingUnit {
    /// Parses a unit name that is valid for `meter`. Plurals are accepted.
    pub fn parse(meter: Meter, text: &str) -> Option<Self> {
        let (definitions, name, time_unit): (&[UnitNameAndSize], _, _) = match meter {
            Meter::Ingress | Meter::Egress | Meter::Transfer => (&BYTE_UNITS, text, None),
            Meter::Requests => (&REQUEST_UNITS, text, None),
            Meter::Storage | Meter::TieredStorage | Meter::Streams => {
                let (name, time_unit) = text.split_once('-')?;
                let time_unit = TimeUnit::ALL
                    .into_iter()
                    .find(|candidate| candidate.as_str() == strip_plural_suffix(time_unit))?;
                (if meter == Meter::Streams { &STREAM_UNITS } else { &BYTE_UNITS }, name, Some(time_unit))
            }
        };
        let definition = definitions
            .iter()
            .find(|(scale_name, _)| strip_plural_suffix(scale_name) == strip_plural_suffix(name))?;
        Some(Self { name_and_size: *definition, time_unit })
    }

    /// Returns the display unit for a meter that has no price.
    pub fn default_for(meter: Meter) -> Self {
        match meter {
            Meter::Ingress | Meter::Egress | Meter::Transfer => Self { name_and_size: GIB, time_unit: None },
            Meter::Storage | Meter::TieredStorage => {
                Self { name_and_size: GIB, time_unit: Some(TimeUnit::Month) }
            }
            Meter::Streams => Self { name_and_size: STREAM_UNITS[0], time_unit: Some(TimeUnit::Hour) },
            Meter::Requests => Self { name_and_size: REQUEST_UNITS[0], time_unit: None },
        }
    }

    /// Lists the valid units of `meter`, for error messages.
    pub(crate) fn valid_units_text(meter: Meter) -> &'static str {
        match meter {
            Meter::Ingress | Meter::Egress | Meter::Transfer => {
                "B, kB, MB, GB, TB, PB, KiB, MiB, GiB, TiB or PiB"
            }
            Meter::Storage | Meter::TieredStorage => {
                "a size and a time, such as GiB-hour, GB-day or TiB-month"
            }
            Meter::Streams => "stream-hour, stream-day or stream-month",
            Meter::Requests => "requests, thousand requests, million requests or billion requests",
        }
    }

    /// Returns the size of one unit in `month`, in the meter's base unit.
    pub fn size_in_base_units(self, month: Month) -> UsageQuantity {
        self.name_and_size.1 * self.time_unit.map_or(1, |span| span.seconds(month))
    }

    /// Formats the raw meter count `counted` in this unit. The result is truncated to 6 decimal places, or to 12 if the
    /// quantity is less than a thousandth of the unit.
    pub fn format_quantity(self, counted: UsageQuantity, month: Month) -> String {
        let unit_size = self.size_in_base_units(month);
        let decimal_places = if counted < unit_size / 1_000 { 12 } else { 6 };
        format_decimal(
            counted / unit_size,
            scale_by_ratio(counted % unit_size, 10u128.pow(decimal_places), unit_size),
            decimal_places,
        )
    }
}

fn strip_plural_suffix(name: &str) -> &str {
    name.strip_suffix('s').unwrap_or(name)
}

impl fmt::Display for PricingUnit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name_and_size.0)?;
        self.time_unit.map_or(Ok(()), |span| write!(f, "-{}", span.as_str()))
    }
}
