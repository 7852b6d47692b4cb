//! Hybrid logical clocks (Kulkarni et al., "Logical Physical Clocks", 2014).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Timestamp;

/// A hybrid logical clock (HLC) time: 48 bits of milliseconds since 1970, and a 16-bit counter. It increases within a
/// shard, even across leader changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Hlc(pub u64);

impl Hlc {
    /// A time before every event.
    pub const ZERO: Self = Self(0);

    /// Returns the first HLC time of the given millisecond.
    pub const fn at(time: Timestamp) -> Self {
        Self(time.0 << 16)
    }

    /// Returns the wall-clock part, in milliseconds.
    pub const fn time(self) -> Timestamp {
        Timestamp(self.0 >> 16)
    }

    /// Returns the HLC time of the next frame: `max(now, self + 1)`, so that it increases even if the clock does not
    /// (invariant 7 in docs/internals/invariants.md).
    #[must_use]
    pub fn tick(self, now: Timestamp) -> Self {
        Self::at(now).max(Self(self.0 + 1))
    }
}

impl fmt::Display for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> 16, self.0 & 0xffff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn increases_when_clock_stalls_or_goes_back() {
        let first_hlc = Hlc::ZERO.tick(Timestamp(1_000));
        let stalled_clock_hlc = first_hlc.tick(Timestamp(1_000));
        let rewound_clock_hlc = stalled_clock_hlc.tick(Timestamp(10));
        assert!(first_hlc < stalled_clock_hlc && stalled_clock_hlc < rewound_clock_hlc);
        assert_eq!(rewound_clock_hlc.time(), Timestamp(1_000));
    }
}
