//! Discrepancies between usage counts. They are stored with ids, which are resolved to names when queried.

use std::collections::VecDeque;

use meridian_types::{NodeId, StreamId, TenantId, Timestamp};

/// Maximum number of usage discrepancies that a region keeps. The oldest is dropped first.
const MAX_DIFFERENCES: usize = 10_000;

/// The reconciliation check that found a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Check {
    /// Compares the ingress bytes that gateways counted with the bytes stored in the log.
    Gateways,
    /// Compares a lane with its mirrors.
    Regions,
    /// Checks that no node's usage reports are missing.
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
    /// Whether the difference has no known explanation.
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

/// The most recent differences, oldest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Differences(VecDeque<Difference>);

impl Differences {
    pub fn push(&mut self, difference: Difference) {
        if self.0.len() == MAX_DIFFERENCES {
            self.0.pop_front();
        }
        self.0.push_back(difference);
    }

    pub fn iter(&self) -> impl Iterator<Item = &Difference> {
        self.0.iter()
    }
}
