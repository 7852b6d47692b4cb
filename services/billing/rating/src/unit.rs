//! What a price is for: how much of a meter a GiB or a stream-month is.

use std::fmt;

use crate::calendar::Month;
use crate::exact::{decimal, scaled};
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
enum Span {
    Hour,
    Day,
    Month,
}

impl Span {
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

/// So much of a meter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unit {
    scale: Scale,
    span: Option<Span>,
}

impl Unit {
    /// The unit of that name, if the meter has it. A plural is the same.
    pub fn parse(meter: Meter, text: &str) -> Option<Self> {
        let (scales, name, span): (&[Scale], _, _) = match meter {
            Meter::Ingress | Meter::Egress | Meter::Transfer => (&BYTES, text, None),
            Meter::Requests => (&REQUESTS, text, None),
            Meter::Storage | Meter::Streams => {
                let (name, span) = text.split_once('-')?;
                let span = Span::ALL.into_iter().find(|one| one.as_str() == singular(span))?;
                (if meter == Meter::Storage { &BYTES } else { &STREAMS }, name, Some(span))
            }
        };
        let scale = scales.iter().find(|(known, _)| singular(known) == singular(name))?;
        Some(Self { scale: *scale, span })
    }

    /// What a meter without a price is shown in.
    pub fn usual(meter: Meter) -> Self {
        match meter {
            Meter::Ingress | Meter::Egress | Meter::Transfer => Self { scale: GIB, span: None },
            Meter::Storage => Self { scale: GIB, span: Some(Span::Month) },
            Meter::Streams => Self { scale: STREAMS[0], span: Some(Span::Hour) },
            Meter::Requests => Self { scale: REQUESTS[0], span: None },
        }
    }

    /// Those that a meter has, in words.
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

    /// How much one is, in that month.
    pub fn size(self, month: Month) -> Counted {
        self.scale.1 * self.span.map_or(1, |span| span.seconds(month))
    }

    /// How many that is, for people: cut after 6 decimals, or after 12 where it is below a thousandth.
    pub fn quantity(self, counted: Counted, month: Month) -> String {
        let size = self.size(month);
        let places = if counted < size / 1_000 { 12 } else { 6 };
        decimal(counted / size, scaled(counted % size, 10u128.pow(places), size), places)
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
