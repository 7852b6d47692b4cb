//! Persists one line per completed scenario run, so that an interrupted session can resume.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use crate::error::{ChaosError, Context as _};
use crate::runner::ScenarioRunResult;

/// The completed runs and the file that stores them.
#[derive(Debug)]
pub struct RunLog {
    path: PathBuf,
    /// Results in completion order.
    pub completed_runs: Vec<ScenarioRunResult>,
}

impl RunLog {
    /// Opens the file, keeping its results only if `resume` is set.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn open(path: &Path, resume: bool) -> Result<Self, ChaosError> {
        let mut completed_runs = Vec::new();
        if resume && path.exists() {
            let text = std::fs::read_to_string(path).context(path.display())?;
            // Ignore a line that the interruption truncated, so that its run is repeated.
            completed_runs = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        }
        if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            std::fs::create_dir_all(dir).context(dir.display())?;
        }
        let run_log = Self { path: path.to_owned(), completed_runs };
        let lines: Result<String, ChaosError> = run_log.completed_runs.iter().map(to_json_line).collect();
        std::fs::write(path, lines?).context(path.display())?;
        Ok(run_log)
    }

    /// Discards all results.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn reset(self) -> Result<Self, ChaosError> {
        Self::open(&self.path, false)
    }

    /// Returns whether this repetition of `scenario` has completed.
    pub fn contains(&self, scenario: &str, repetition: u32) -> bool {
        self.completed_runs.iter().any(|run| run.scenario == scenario && run.repetition == repetition)
    }

    /// Appends a result and syncs the file.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn add(&mut self, run: ScenarioRunResult) -> Result<(), ChaosError> {
        let mut file = OpenOptions::new().append(true).open(&self.path).context(self.path.display())?;
        file.write_all(to_json_line(&run)?.as_bytes()).context(self.path.display())?;
        file.sync_data().context(self.path.display())?;
        self.completed_runs.push(run);
        Ok(())
    }
}

fn to_json_line(run: &ScenarioRunResult) -> Result<String, ChaosError> {
    Ok(serde_json::to_string(run).context("a result")? + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::RunStatus;

    #[test]
    fn resumes_completed_runs_and_ignores_torn_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let run = |repetition| ScenarioRunResult {
            scenario: "01".to_owned(),
            repetition,
            seed: 7,
            duration_secs: 1.0,
            verdict: Default::default(),
            status: RunStatus::Skipped("no root".to_owned()),
        };
        let mut run_log = RunLog::open(&path, false).unwrap();
        run_log.add(run(1)).unwrap();
        run_log.add(run(2)).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, &text[..text.len() - 9]).unwrap();
        let run_log = RunLog::open(&path, true).unwrap();
        assert!(run_log.contains("01", 1) && !run_log.contains("01", 2));
        assert!(!run_log.reset().unwrap().contains("01", 1));
        assert!(!RunLog::open(&path, true).unwrap().contains("01", 1));
    }
}
