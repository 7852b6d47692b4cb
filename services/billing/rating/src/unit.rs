//! Pricing units, such as GiB or stream-month, and their size in a meter's base unit.

use std::fmt;

use crate::calendar::Month;
use crate::exact::{format_decimal, scaled};
use crate::meter::{Counted, Meter};

type Scale = (&'static str, Counted);

const GIB: Scale = ("GiB", 1 << 30);
const BYTES: [Scale; 12] = [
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
const STREAMS: [Scale; 1] = [("stream", 1)];
const REQUESTS: [Scale; 4] = [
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

    fn seconds(self, month: Month) -> Counted {
        match self {
            Self::Hour => 3_600,
            Self::Day => 86_400,
            Self::Month => 86_400 * month.length() as Counted,
        }
    }
}

/// The quantity of a meter that a price is quoted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unit {
    scale: Scale,
    span: Option<TimeUnit>,
}

impl Unit {
    /// Parses a unit name that is valid for `meter`. Plurals are accepted.
    pub fn parse(meter: Meter, text: &str) -> Option<Self> {
        let (scales, name, span): (&[Scale], _, _) = match meter {
            Meter::Ingress | Meter::Egress | Meter::Transfer => (&BYTES, text, None),
            Meter::Requests => (&REQUESTS, text, None),
            Meter::Storage | Meter::Streams => {
                let (name, span) = text.split_once('-')?;
                let span =
                    TimeUnit::ALL.into_iter().find(|candidate| candidate.as_str() == singular(span))?;
                (if meter == Meter::Storage { &BYTES } else { &STREAMS }, name, Some(span))
            }
        };
        let scale = scales.iter().find(|(scale_name, _)| singular(scale_name) == singular(name))?;
        Some(Self { scale: *scale, span })
    }

    /// Returns the display unit for a meter that has no price.
    pub fn default_for(meter: Meter) -> Self {
        match meter {
            Meter::Ingress | Meter::Egress | Meter::Transfer => Self { scale: GIB, span: None },
            Meter::Storage => Self { scale: GIB, span: Some(TimeUnit::Month) },
            Meter::Streams => Self { scale: STREAMS[0], span: Some(TimeUnit::Hour) },
            Meter::Requests => Self { scale: REQUESTS[0], span: None },
        }
    }

    /// Lists the valid units of `meter`, for error messages.
    pub(crate) fn choices(meter: Meter) -> &'static str {
        match meter {
            Meter::Ingress | Meter::Egress | Meter::Transfer => {
                "B, kB, MB, GB, TB, PB, KiB, MiB, GiB, TiB or PiB"
            }
            Meter::Storage => "a size and a time, such as GiB-hour, GB-day or TiB-month",
            Meter::Streams => "stream-hour, stream-day or stream-month",
            Meter::Requests => "requests, thousand requests, million requests or billion requests",
        }
    }

    /// Returns the size of one unit in `month`, in the meter's base unit.
    pub fn size(self, month: Month) -> Counted {
        self.scale.1 * self.span.map_or(1, |span| span.seconds(month))
    }

    /// Formats `counted` in this unit, truncated to 6 decimals, or to 12 if it is below a thousandth.
    pub fn quantity(self, counted: Counted, month: Month) -> String {
        let size = self.size(month);
        let places = if counted < size / 1_000 { 12 } else { 6 };
        format_decimal(counted / size, scaled(counted % size, 10u128.pow(places), size), places)
    }
}

fn singular(name: &str) -> &str {
    name.strip_suffix('s').unwrap_or(name)
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.scale.0)?;
        self.span.map_or(Ok(()), |span| write!(f, "-{}", span.as_str()))
    }
}
