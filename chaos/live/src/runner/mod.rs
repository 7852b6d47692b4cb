//! Runs scenarios in sequence, persists their results and prints a summary table. An interrupted scenario never counts
//! as done.

mod result;
mod state;
mod table;

use std::time::Instant;

pub use result::{RunStatus, ScenarioRunResult};
pub use state::RunLog;
pub use table::render_results_table;

use crate::error::ChaosError;
use crate::scenario::{RunOptions, Scenario};

const MAX_PRINTED_VIOLATIONS: usize = 12;

/// Runs one scenario once.
pub fn run_once(scenario: &Scenario, run: RunOptions, repetition: u32) -> ScenarioRunResult {
    let started = Instant::now();
    let (verdict, status) = match (scenario.run)(run) {
        Ok(verdict) if verdict.violations.is_empty() => (verdict, RunStatus::Ok),
        Ok(verdict) => {
            let summary = summarise_violations(&verdict.violations);
            (verdict, RunStatus::Failed(summary))
        }
        Err(ChaosError::ScenarioSkipped(reason)) => (Default::default(), RunStatus::Skipped(reason)),
        Err(error) => (Default::default(), RunStatus::Failed(error.to_string())),
    };
    let elapsed_seconds = started.elapsed().as_secs_f64();
    ScenarioRunResult {
        scenario: scenario.name.to_owned(),
        repetition,
        seed: run.seed,
        duration_secs: elapsed_seconds,
        verdict,
        status,
    }
}

/// Formats the first `MAX_PRINTED_VIOLATIONS` violations, because a missing lane causes one violation per event. The
/// run's recorded history has the full data.
fn summarise_violations(violations: &[String]) -> String {
    let mut lines: Vec<String> = violations.iter().take(MAX_PRINTED_VIOLATIONS).cloned().collect();
    if violations.len() > MAX_PRINTED_VIOLATIONS {
        lines.push(format!("and {} more", violations.len() - MAX_PRINTED_VIOLATIONS));
    }
    lines.join("\n")
}
