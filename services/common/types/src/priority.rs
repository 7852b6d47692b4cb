//! The priority of a stream on the links between regions.

use std::fmt;
use std::str::FromStr;

/// Decides a stream's share of a saturated link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// For bulk data that can wait.
    Low,
    /// The default.
    #[default]
    Normal,
    /// For data that must not wait behind a backlog.
    High,
}

impl Priority {
    /// Returns this priority's relative share of a link's bandwidth. The share is never zero, so no stream starves.
    pub const fn weight(self) -> u32 {
        match self {
            Self::Low => 1,
            Self::Normal => 8,
            Self::High => 64,
        }
    }
}

impl fmt::Display for Priority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Low => "low",
            Self::Normal => "normal",
            Self::High => "high",
        })
    }
}

impl FromStr for Priority {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "low" => Ok(Self::Low),
            "normal" => Ok(Self::Normal),
            "high" => Ok(Self::High),
            _ => Err("expected low, normal or high"),
        }
    }
}
