//! The report that a run passes to its supervisor.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::plan::{StreamKind, Workload};
use crate::violation::Violation;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub failures: Vec<Failure>,
    /// The faults, operations and restarts, with their times.
    pub timeline: Vec<String>,
    /// How often each fault, operation and recovery path was reached.
    pub coverage: BTreeMap<String, u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Failure {
    pub violation: Violation,
    /// `None` if a node or an operation failed.
    pub workload: Option<(Workload, StreamKind)>,
    pub circumstances: BTreeSet<Circumstance>,
}

/// Something that happened to a workload, and that the plan alone does not show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Circumstance {
    /// The home of one of its streams was moved without a handover.
    ForcedMove,
    /// Another region took over its global group without a handover.
    ConsumersChangedRegion,
    /// Its group or queue passed over an event, for which the workload then waits in vain.
    EventSkipped,
}

impl Failure {
    pub fn follows(&self, circumstance: Circumstance) -> bool {
        self.circumstances.contains(&circumstance)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.workload.map_or(Ok(()), |(workload, kind)| write!(f, "{workload:?} on {kind:?}: "))?;
        write!(f, "{}", self.violation)?;
        self.circumstances.iter().try_for_each(|circumstance| write!(f, " [{circumstance:?}]"))
    }
}

impl From<Violation> for Failure {
    fn from(violation: Violation) -> Self {
        Self { violation, workload: None, circumstances: BTreeSet::new() }
    }
}
