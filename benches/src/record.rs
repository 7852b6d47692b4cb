//! Stores results as one JSON line per case and turn, so that an interrupted run can resume and runs can be compared.

use std::fs::{File, OpenOptions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{BenchError, io};
use crate::latency::Quantiles;
use crate::usage::Usage;

/// The result of one repetition of one benchmark case.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CaseRecord {
    /// The git commit that was measured.
    pub commit: String,
    /// Time at which the case finished.
    pub when: String,
    /// Name of the benchmark.
    pub row: String,
    /// Name of the case within the benchmark.
    pub case: String,
    /// Which repetition of the case this is, starting at 1.
    pub turn: usize,
    /// Length of the measured period, in seconds.
    pub counted: f64,
    /// The outcome, or the error message if the case failed.
    pub result: Result<Outcome, String>,
}

/// The measurements of one case.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// Total events, including the warm-up. Each region was verified to have this many.
    pub events: u64,
    /// Events acknowledged per second during the measured period.
    pub rate: f64,
    /// Events per second over the whole load, until the second region had all of them.
    pub mirrored: Option<f64>,
    /// Value bytes per second.
    pub bytes: f64,
    /// Time from an event's due time (its send time in a closed loop) to its ack.
    pub ack: Option<Quantiles>,
    /// Time from an event's due time until a reader in the last region received it.
    pub lag: Option<Quantiles>,
    /// Median lag minus the one-way network delay, in microseconds.
    pub above_one_way: Option<u64>,
    /// Seconds from the last ack until the readers had received everything.
    pub drained: Option<f64>,
    /// How late events were sent compared with their schedule, in a fixed-rate load.
    pub late: Option<Quantiles>,
    /// Achieved send rate as a fraction of the target rate.
    pub held: Option<f64>,
    /// Elapsed seconds, for workloads that are measured by duration.
    pub seconds: Option<f64>,
    /// Bytes read from disk during the case.
    pub read: Option<u64>,
    /// Seconds of warm-up until the rate stopped rising.
    #[serde(default)]
    pub warmed: Option<f64>,
    /// The I/O mode that Meridian used for large write rounds (one write and fsync).
    #[serde(default)]
    pub way: Option<String>,
    /// CPU and memory used.
    pub usage: Usage,
    /// Reason why the offered load differed from the intended one, if it did.
    pub invalid: Option<String>,
    /// A caveat to show in the report.
    pub note: Option<String>,
}

impl Outcome {
    /// Returns the sustained events per second: the lower of the ack rate and the mirror rate.
    pub fn sustained_rate(&self) -> f64 {
        self.mirrored.map_or(self.rate, |mirrored| self.rate.min(mirrored))
    }
}

/// A JSON Lines file of records.
#[derive(Debug)]
pub struct RecordFile {
    path: PathBuf,
    records: Vec<CaseRecord>,
}

impl RecordFile {
    /// Opens or creates the file. A truncated last line is discarded, so that its case is measured again.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn open(path: &Path) -> Result<Self, BenchError> {
        let mut parsed_records = Vec::new();
        if let Ok(file) = File::open(path) {
            let lines: Vec<String> =
                BufReader::new(file).lines().collect::<Result<_, _>>().map_err(io("read the records"))?;
            for (index, line) in lines.iter().enumerate() {
                match serde_json::from_str(line) {
                    Ok(record) => parsed_records.push(record),
                    Err(_) if index + 1 == lines.len() => {}
                    Err(error) => {
                        let message = format!("{} line {}: {error}; remove it", path.display(), index + 1);
                        return Err(BenchError::other(message));
                    }
                }
            }
        }
        let records = Self { path: path.to_owned(), records: parsed_records };
        records.write_all()?;
        Ok(records)
    }

    pub fn all(&self) -> &[CaseRecord] {
        &self.records
    }

    /// Returns whether this turn of a case has a record, successful or not, for the same commit and duration.
    pub fn contains(&self, commit: &str, row: &str, case: &str, turn: usize, measured_secs: f64) -> bool {
        self.records.iter().any(|record| {
            (record.commit.as_str(), record.row.as_str(), record.case.as_str(), record.turn, record.counted)
                == (commit, row, case, turn, measured_secs)
        })
    }

    /// Appends a record to the file immediately.
    ///
    /// # Errors
    /// Fails if it cannot be written.
    pub fn add(&mut self, record: CaseRecord) -> Result<(), BenchError> {
        let mut file =
            OpenOptions::new().append(true).open(&self.path).map_err(io("open the file of records"))?;
        writeln!(file, "{}", to_json_line(&record)?).map_err(io("write a record"))?;
        self.records.push(record);
        Ok(())
    }

    fn write_all(&self) -> Result<(), BenchError> {
        if let Some(dir) = self.path.parent() {
            std::fs::create_dir_all(dir).map_err(io("create the records directory"))?;
        }
        let lines: Vec<String> = self.records.iter().map(to_json_line).collect::<Result<_, _>>()?;
        let text: String = lines.into_iter().map(|line| line + "\n").collect();
        std::fs::write(&self.path, text).map_err(io(format!("write {}", self.path.display())))
    }
}

fn to_json_line(record: &CaseRecord) -> Result<String, BenchError> {
    serde_json::to_string(record).map_err(|error| BenchError::other(format!("a record has no text: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(turn: usize) -> CaseRecord {
        let text = |text: &str| text.to_owned();
        let (commit, when, row, case) = (text("c"), text("now"), text("r"), text("meridian"));
        CaseRecord { commit, when, row, case, turn, counted: 1.0, result: Ok(Outcome::default()) }
    }

    #[test]
    fn resumes_after_last_complete_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/records.jsonl");
        let mut records = RecordFile::open(&path).unwrap();
        records.add(record(1)).unwrap();
        records.add(CaseRecord { result: Err("refused".to_owned()), ..record(2) }).unwrap();
        let mut text = std::fs::read_to_string(&path).unwrap();
        text += "{\"commit\":\"c\",";
        std::fs::write(&path, text).unwrap();
        let mut reopened = RecordFile::open(&path).unwrap();
        assert_eq!(reopened.all(), records.all());
        assert!(
            reopened.contains("c", "r", "meridian", 2, 1.0)
                && !reopened.contains("c", "r", "meridian", 3, 1.0)
        );
        assert!(!reopened.contains("d", "r", "meridian", 1, 1.0), "of other code");
        assert!(!reopened.contains("c", "r", "meridian", 1, 2.0), "for another time");
        reopened.add(record(3)).unwrap();
        assert_eq!(RecordFile::open(&path).unwrap().all().len(), 3);
        std::fs::write(&path, "x\ny\n").unwrap();
        assert!(RecordFile::open(&path).is_err());
    }
}
