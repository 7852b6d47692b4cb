//! Persists one line per completed scenario run, so that an interrupted session can resume.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use crate::runner::RunResult;
use crate::trouble::{Context as _, Trouble};

/// The completed runs and the file that stores them.
#[derive(Debug)]
pub struct State {
    path: PathBuf,
    /// Results in completion order.
    pub done: Vec<RunResult>,
}

impl State {
    /// Opens the file, keeping its results only if `resume` is set.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn open(path: &Path, resume: bool) -> Result<Self, Trouble> {
        let mut done = Vec::new();
        if resume && path.exists() {
            let text = std::fs::read_to_string(path).context(path.display())?;
            // Ignore a line that the interruption truncated, so that its run is repeated.
            done = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        }
        if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
            std::fs::create_dir_all(folder).context(folder.display())?;
        }
        let state = Self { path: path.to_owned(), done };
        let lines: Result<String, Trouble> = state.done.iter().map(line).collect();
        std::fs::write(path, lines?).context(path.display())?;
        Ok(state)
    }

    /// Discards all results.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn anew(self) -> Result<Self, Trouble> {
        Self::open(&self.path, false)
    }

    /// Returns whether this repetition of `scenario` has completed.
    pub fn has(&self, scenario: &str, time: u32) -> bool {
        self.done.iter().any(|run| run.scenario == scenario && run.time == time)
    }

    /// Appends a result and syncs the file.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn add(&mut self, run: RunResult) -> Result<(), Trouble> {
        let mut file = OpenOptions::new().append(true).open(&self.path).context(self.path.display())?;
        file.write_all(line(&run)?.as_bytes()).context(self.path.display())?;
        file.sync_data().context(self.path.display())?;
        self.done.push(run);
        Ok(())
    }
}

fn line(run: &RunResult) -> Result<String, Trouble> {
    Ok(serde_json::to_string(run).context("a result")? + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::Ended;

    #[test]
    fn what_was_done_is_known_again_and_a_torn_line_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        let run = |time| RunResult {
            scenario: "01".to_owned(),
            time,
            seed: 7,
            seconds: 1.0,
            verdict: Default::default(),
            ended: Ended::Skipped("no root".to_owned()),
        };
        let mut state = State::open(&path, false).unwrap();
        state.add(run(1)).unwrap();
        state.add(run(2)).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, &text[..text.len() - 9]).unwrap();
        let state = State::open(&path, true).unwrap();
        assert!(state.has("01", 1) && !state.has("01", 2));
        assert!(!state.anew().unwrap().has("01", 1));
        assert!(!State::open(&path, true).unwrap().has("01", 1));
    }
}
