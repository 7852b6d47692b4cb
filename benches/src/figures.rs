//! Collects the results of the standalone suites (retention, groups, queues, Kafka listener, billing, links,
//! schemas, ordered streams and region survival) into a table.

use std::path::PathBuf;
use std::time::Duration;

use crate::error::{BenchError, wrap_io_error};
use crate::measure::BenchRunner;
use crate::plan::{BenchTimings, SystemUnderTest, TargetBound};
use crate::text::Table;
use crate::tools::Binaries;

const BYTES_PER_GIB: f64 = (1_u64 << 30) as f64;

/// The fraction of the full workload size to run, in (0, 1].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WorkloadScale(pub f64);

impl WorkloadScale {
    /// Scales `gib` GiB and returns the result in bytes.
    pub fn scale_gib_to_bytes(self, gib: f64) -> u64 {
        (gib * BYTES_PER_GIB * self.0) as u64
    }

    /// Scales a count, to a minimum of one.
    pub fn scale_count(self, full_count: u64) -> u64 {
        ((full_count as f64 * self.0) as u64).max(1)
    }

    /// Multiplies `seconds` by the workload scale. The result is at least one second, because clocks and counters are
    /// too coarse for shorter measurements.
    pub fn scaled_duration(self, seconds: f64) -> Duration {
        Duration::from_secs_f64((seconds * self.0).max(1.0))
    }
}

/// One measured result and its baseline.
#[derive(Clone, Debug, PartialEq)]
pub struct BenchMeasurement {
    pub label: String,
    /// The measured value, formatted with its unit.
    pub measured_text: String,
    /// The formatted value that the measurement is compared with, such as the result for the bare hardware, or for the
    /// same node without the feature.
    pub baseline_text: String,
    /// The number checked against `bound`, usually the ratio of the measurement to its baseline.
    pub value_checked_against_target: f64,
    /// The target that `value_checked_against_target` must meet, if there is one.
    pub target_bound: Option<TargetBound>,
}

impl BenchMeasurement {
    pub fn misses_target(&self) -> bool {
        self.target_bound.is_some_and(|bound| !bound.is_met(self.value_checked_against_target))
    }

    fn into_table_cells(self) -> Vec<String> {
        let value_text = format!("{:.3}", self.value_checked_against_target);
        let value_text = if self.misses_target() { format!("**{value_text}**") } else { value_text };
        let bound = self.target_bound.map(|bound| bound.to_string()).unwrap_or_default();
        vec![self.label, self.measured_text, self.baseline_text, value_text, bound]
    }
}

/// The selected benchmarks of a suite and their results so far.
pub struct BenchSuite {
    /// Names of the selected benchmarks.
    pub selected_names: Vec<&'static str>,
    pub scale: WorkloadScale,
    binaries: Binaries,
    timings: BenchTimings,
    run_dir: PathBuf,
    cluster_dir: PathBuf,
    table: Table,
    failed_names: Vec<&'static str>,
}

impl BenchSuite {
    /// Selects the benchmarks in `only` (all of `known_names` if it is empty), fetches the binaries for `systems` and
    /// creates `dir`.
    ///
    /// # Errors
    /// Fails if a name is unknown or the scale is out of range.
    pub async fn new(
        scale: f64,
        only: &[String],
        known_names: &[&'static str],
        systems: &[SystemUnderTest],
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        if !(scale > 0.0 && scale <= 1.0) {
            return Err(BenchError::other(format!(
                "invalid scale {scale}: expected a number above 0 and at most 1"
            )));
        }
        if let Some(unknown_name) = only.iter().find(|name| !known_names.contains(&name.as_str())) {
            let message =
                format!("unknown benchmark {unknown_name}: expected one of {}", known_names.join(", "));
            return Err(BenchError::other(message));
        }
        let is_selected = |name: &&'static str| only.is_empty() || only.iter().any(|only| only == *name);
        let selected_names = known_names.iter().copied().filter(is_selected).collect();
        let systems = systems.to_vec();
        let binaries = tokio::task::spawn_blocking(move || Binaries::build_or_fetch(&systems)).await??;
        std::fs::create_dir_all(&dir)
            .map_err(wrap_io_error(format!("create the directory {}", dir.display())))?;
        let dir = dir.canonicalize().map_err(wrap_io_error("find the directory"))?;
        let scale = WorkloadScale(scale);
        let timings = BenchTimings {
            warm_up_period: scale.scaled_duration(3.0),
            measured_period: scale.scaled_duration(30.0),
            disk_measurement_duration: scale.scaled_duration(2.0),
            repetitions: 1,
        };
        let (cluster_dir, table) = (
            dir.join("cluster"),
            Table::new(&["measurement", "result", "baseline", "checked value", "target"]),
        );
        Ok(Self {
            selected_names,
            scale,
            binaries,
            timings,
            run_dir: dir,
            cluster_dir,
            table,
            failed_names: Vec::new(),
        })
    }

    pub fn bench_runner(&self) -> BenchRunner<'_> {
        BenchRunner { binaries: &self.binaries, timings: self.timings, cluster_dir: &self.cluster_dir }
    }

    /// Logs the figures and appends them to the table.
    pub fn add(&mut self, figures: Vec<BenchMeasurement>) {
        for figure in figures {
            eprintln!("  {}: {} (baseline: {})", figure.label, figure.measured_text, figure.baseline_text);
            self.table.add_row(figure.into_table_cells());
        }
    }

    /// Logs and remembers a benchmark's failure, so that the suite can continue.
    pub fn record_outcome(&mut self, name: &'static str, outcome: Result<(), BenchError>) {
        if let Err(error) = outcome {
            eprintln!("  FAILED: {error}");
            self.failed_names.push(name);
        }
    }

    /// Like [`BenchSuite::finish`], but returns the table in an error if a benchmark has failed.
    pub fn finish_or_fail(self) -> Result<String, BenchError> {
        let (failed, table) = (self.failed_names.join(", "), self.finish());
        if failed.is_empty() {
            return Ok(table);
        }
        Err(BenchError::other(format!("{failed} failed: see FAILED above. The other results are:\n{table}")))
    }

    /// Returns the table as Markdown.
    pub fn finish(self) -> String {
        let _ = std::fs::remove_dir(self.run_dir);
        self.table.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_applies_to_bytes_and_counts() {
        assert_eq!(
            (WorkloadScale(0.5).scale_gib_to_bytes(1.0), WorkloadScale(0.001).scale_count(100)),
            (1 << 29, 1)
        );
    }

    #[test]
    fn figure_that_misses_its_target_is_bold() {
        let figure_with_value = |value_checked_against_target| BenchMeasurement {
            label: "w".into(),
            measured_text: "1".into(),
            baseline_text: "2".into(),
            value_checked_against_target,
            target_bound: Some(TargetBound::AtMost(1.3)),
        };
        assert_eq!(figure_with_value(1.2).into_table_cells(), ["w", "1", "2", "1.200", "≤ 1.3"]);
        assert_eq!(figure_with_value(1.4).into_table_cells()[3], "**1.400**");
    }
}
