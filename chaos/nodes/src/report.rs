//! The report that a run passes to its supervisor.

use std::collections::BTreeMap;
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
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.workload.map_or(Ok(()), |(workload, kind)| write!(f, "{workload:?} on {kind:?}: "))?;
        write!(f, "{}", self.violation)
    }
}

impl From<Violation> for Failure {
    fn from(violation: Violation) -> Self {
        Self { violation, workload: None }
    }
}
