//! What a run reports to the process that supervises it.

use std::collections::BTreeMap;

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
    /// How the homes of the workload's streams have moved.
    pub moves: Vec<Move>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Move {
    Planned,
    Forced,
}

impl From<Violation> for Failure {
    fn from(violation: Violation) -> Self {
        Self { violation, workload: None, moves: Vec::new() }
    }
}
