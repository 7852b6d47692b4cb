//! Defines the discrepancies that billing reconciliation finds when two sources count the same usage differently. A
//! stored discrepancy contains only IDs, which are resolved to names at query time.

use std::collections::VecDeque;

use meridian_types::{NodeId, StreamId, TenantId, Timestamp};

use crate::codec::{persist_enum, persist_newtype, persist_struct};

/// Maximum number of usage discrepancies that a region keeps. The oldest is dropped first.
const MAX_RETAINED_DISCREPANCIES: usize = 10_000;

/// The reconciliation check that found a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReconciliationCheck {
    /// Compares the ingress bytes that gateways counted with the bytes stored in the log.
    GatewayIngress,
    /// Compares the usage recorded for a lane in its origin region with the usage recorded for its mirrors.
    MirroredUsage,
    /// Checks that no node's usage reports are missing.
    MissingReports,
}

impl ReconciliationCheck {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::GatewayIngress => "gateways",
            Self::MirroredUsage => "regions",
            Self::MissingReports => "reports",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UsageDiscrepancy {
    pub check: ReconciliationCheck,
    pub occurred_at: Timestamp,
    pub stream: Option<(TenantId, StreamId)>,
    pub node: Option<NodeId>,
    pub message: String,
    /// Whether the difference has no known explanation.
    pub is_unexplained: bool,
}

impl UsageDiscrepancy {
    pub fn unexplained(check: ReconciliationCheck, occurred_at: Timestamp, message: String) -> Self {
        Self { check, occurred_at, stream: None, node: None, message, is_unexplained: true }
    }

    pub fn explained(check: ReconciliationCheck, at: Timestamp, message: String) -> Self {
        Self { is_unexplained: false, ..Self::unexplained(check, at, message) }
    }
}

/// The most recent usage discrepancies, oldest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RecentDiscrepancies(VecDeque<UsageDiscrepancy>);

impl RecentDiscrepancies {
    pub fn push(&mut self, difference: UsageDiscrepancy) {
        if self.0.len() == MAX_RETAINED_DISCREPANCIES {
            self.0.pop_front();
        }
        self.0.push_back(difference);
    }

    pub fn iter(&self) -> impl Iterator<Item = &UsageDiscrepancy> {
        self.0.iter()
    }
}

persist_enum!(ReconciliationCheck { GatewayIngress = 0, MirroredUsage = 1, MissingReports = 2 });
persist_struct!(UsageDiscrepancy { check, occurred_at, stream, node, message, is_unexplained });
persist_newtype!(RecentDiscrepancies);
