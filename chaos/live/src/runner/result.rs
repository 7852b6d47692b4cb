//! The result of one scenario run.

use serde::{Deserialize, Serialize};

use crate::invariants::ScenarioVerdict;

/// Whether a run passed, failed or was skipped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunStatus {
    /// Every invariant held.
    Ok,
    /// An invariant was violated or the run failed with an error.
    Failed(String),
    /// The host lacks a prerequisite.
    Skipped(String),
}

/// One run of one scenario.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScenarioRunResult {
    /// Name of the scenario.
    pub scenario: String,
    /// Repetition number, starting at 1.
    #[serde(rename = "time")]
    pub repetition: u32,
    /// The random seed, for reproducing the run.
    pub seed: u64,
    /// Duration of the run.
    #[serde(rename = "seconds")]
    pub duration_secs: f64,
    pub verdict: ScenarioVerdict,
    #[serde(rename = "ended")]
    pub status: RunStatus,
}
