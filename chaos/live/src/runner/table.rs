//! Formats the summary table of scenario runs.

use std::fmt::Write as _;

use crate::runner::{RunResult, RunStatus};

/// Failure reasons are truncated to this length. The run has already printed them in full.
const MAX_REASON_CHARS: usize = 120;

/// Returns one row per run, followed by the totals.
pub fn render_results_table(runs: &[RunResult]) -> String {
    let mut text = format!(
        "{:<26} {:>8} {:>12} {:>6} {:>8} {:>7} {:>12} {:>7}  result\n",
        "fault", "injected", "acknowledged", "lost", "doubled", "reads", "longest gap", "took"
    );
    let (mut passed_count, mut failed_count, mut skipped_count) = (0, 0, 0);
    for run in runs {
        let result = match &run.ended {
            RunStatus::Ok => {
                passed_count += 1;
                match run.verdict.given_up {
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
                        .take(MAX_REASON_CHARS)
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
            verdict.injected,
            verdict.acknowledged,
            verdict.lost,
            verdict.doubled,
            verdict.reads,
            verdict.silence_ms as f64 / 1000.0,
            run.seconds,
        );
    }
    let _ = writeln!(text, "{passed_count} passed, {failed_count} failed, {skipped_count} skipped");
    text
}
