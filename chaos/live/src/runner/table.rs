//! Formats the summary table of scenario runs.

use std::fmt::Write as _;

use crate::runner::{RunStatus, ScenarioRunResult};

/// Failure reasons are truncated to this length. The run has already printed them in full.
const MAX_FAILURE_REASON_CHARS: usize = 120;

/// Returns one row per run, followed by the totals.
pub fn render_results_table(runs: &[ScenarioRunResult]) -> String {
    let mut text = format!(
        "{:<26} {:>8} {:>12} {:>6} {:>8} {:>7} {:>12} {:>7}  result\n",
        "fault", "injected", "acknowledged", "lost", "doubled", "reads", "longest gap", "took"
    );
    let (mut passed_count, mut failed_count, mut skipped_count) = (0, 0, 0);
    for run in runs {
        let result = match &run.status {
            RunStatus::Ok => {
                passed_count += 1;
                match run.verdict.accepted_loss_count {
                    0 => "OK".to_owned(),
                    accepted => format!("OK, {accepted} given up with the disks"),
                }
            }
            RunStatus::Failed(message) => {
                failed_count += 1;
                format!(
                    "FAILED: {}",
                    message
                        .lines()
                        .next()
                        .unwrap_or_default()
                        .chars()
                        .take(MAX_FAILURE_REASON_CHARS)
                        .collect::<String>()
                )
            }
            RunStatus::Skipped(reason) => {
                skipped_count += 1;
                format!("SKIPPED: {reason}")
            }
        };
        let verdict = &run.verdict;
        let _ = writeln!(
            text,
            "{:<26} {:>8} {:>12} {:>6} {:>8} {:>7} {:>10.2} s {:>5.0} s  {result}",
            run.scenario,
            verdict.injected_fault_count,
            verdict.acked_event_count,
            verdict.lost_event_count,
            verdict.duplicate_event_count,
            verdict.linearizable_read_count,
            verdict.longest_ack_gap_ms as f64 / 1000.0,
            run.duration_secs,
        );
    }
    let _ = writeln!(text, "{passed_count} passed, {failed_count} failed, {skipped_count} skipped");
    text
}
