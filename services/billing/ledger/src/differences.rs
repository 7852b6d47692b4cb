//! Where counts do not agree: by ids, until somebody asks.

use std::collections::VecDeque;

use meridian_types::{NodeId, StreamId, TenantId, Timestamp};

/// How many a region keeps of those that were found while folding.
const KEPT: usize = 10_000;

/// What was compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Check {
    /// What gateways counted, with the log.
    Gateways,
    /// A lane with its copies.
    Regions,
    /// The frames that are there, with those that should be.
    Reports,
}

impl Check {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Gateways => "gateways",
            Self::Regions => "regions",
            Self::Reports => "reports",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Difference {
    pub check: Check,
    pub at: Timestamp,
    pub stream: Option<(TenantId, StreamId)>,
    pub node: Option<NodeId>,
    pub message: String,
    /// Nothing explains it.
    pub alarm: bool,
}

impl Difference {
    pub fn alarm(check: Check, at: Timestamp, message: String) -> Self {
        Self { check, at, stream: None, node: None, message, alarm: true }
    }

    pub fn explained(check: Check, at: Timestamp, message: String) -> Self {
        Self { alarm: false, ..Self::alarm(check, at, message) }
    }
}

/// The newest that were found, the oldest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Differences(VecDeque<Difference>);

impl Differences {
    pub fn push(&mut self, difference: Difference) {
        if self.0.len() == KEPT {
            self.0.pop_front();
        }
        self.0.push_back(difference);
    }

    pub fn iter(&self) -> impl Iterator<Item = &Difference> {
        self.0.iter()
    }
}
