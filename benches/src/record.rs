//! Stores results as one JSON line per repetition of each case, so that an interrupted run can resume and runs can be
//! compared.

use std::fs::{File, OpenOptions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{BenchError, wrap_io_error};
use crate::latency::LatencyQuantiles;
use crate::machine::MachineInfo;
use crate::plan::BenchTimings;
use crate::usage::{DiskWriteRate, ResourceUsage};

/// Everything that a report is made from.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunResults {
    pub machine: MachineInfo,
    /// The other systems' names and versions.
    #[serde(rename = "peers")]
    pub competitor_versions: Vec<String>,
    pub timings: BenchTimings,
    /// Reasons why the figures are not those of a complete run of a release build.
    pub warnings: Vec<String>,
    pub records: Vec<CaseRecord>,
    /// Duration of this invocation, excluding earlier parts of a resumed run.
    pub run_secs: f64,
}

/// The result of one repetition of one benchmark case.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CaseRecord {
    /// The git commit that was measured.
    #[serde(rename = "commit")]
    pub git_commit: String,
    /// Time at which the case finished.
    #[serde(rename = "when")]
    pub finished_at: String,
    /// Name of the benchmark.
    #[serde(rename = "row")]
    pub benchmark_name: String,
    /// Name of the case within the benchmark.
    #[serde(rename = "case")]
    pub case_name: String,
    /// Repetition number of the case, starting at 1.
    #[serde(rename = "turn")]
    pub repetition: usize,
    /// Length of the measured period, in seconds.
    #[serde(rename = "counted")]
    pub measured_secs: f64,
    /// The outcome, or the error message if the case failed.
    pub result: Result<CaseOutcome, String>,
}

/// The measurements of one case.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CaseOutcome {
    /// Total events, including the warm-up. Each region was verified to have these and `warm_up_load_events`.
    #[serde(rename = "events")]
    pub total_events: u64,
    /// Events of the separate loads that warmed up a steady-state trial.
    #[serde(default)]
    pub warm_up_load_events: u64,
    /// Sustained events per second in each of those loads.
    #[serde(default)]
    pub warm_up_load_rates: Vec<f64>,
    /// Events acknowledged per second during the measured period.
    #[serde(rename = "rate")]
    pub acked_events_per_sec: f64,
    /// Events per second, timed from the first ack until the second region had all events.
    #[serde(rename = "mirrored")]
    pub mirrored_events_per_sec: Option<f64>,
    /// Throughput in bytes of event values per second.
    #[serde(rename = "bytes")]
    pub value_bytes_per_sec: f64,
    /// Sustained bytes of values per second, summed over all nodes that store them.
    #[serde(rename = "stored")]
    pub stored_bytes_per_sec: Option<f64>,
    /// Events consumed per second, after all were published.
    #[serde(rename = "consumed")]
    pub consumed_events_per_sec: Option<f64>,
    /// Server CPU seconds per consumed event.
    #[serde(rename = "consume_cpu")]
    pub cpu_secs_per_consumed_event: Option<f64>,
    /// Disk writes during the load.
    #[serde(rename = "disk")]
    pub disk_write_rate: Option<DiskWriteRate>,
    /// Time from an event's scheduled send time to its ack. If the load has no fixed rate, the actual send time is
    /// used.
    #[serde(rename = "ack")]
    pub ack_latency: Option<LatencyQuantiles>,
    /// Time from an event's due time until a reader in the last region received it.
    #[serde(rename = "lag")]
    pub delivery_latency: Option<LatencyQuantiles>,
    /// Median lag minus the one-way network delay, in microseconds.
    #[serde(rename = "above_one_way")]
    pub latency_above_network_delay_micros: Option<u64>,
    /// Seconds from the last ack until the readers had received everything.
    #[serde(rename = "drained")]
    pub reader_catch_up_secs: Option<f64>,
    /// How late events were sent compared with their schedule, in a fixed-rate load.
    #[serde(rename = "late")]
    pub delay_behind_schedule: Option<LatencyQuantiles>,
    /// Achieved send rate as a fraction of the target rate.
    #[serde(rename = "held")]
    pub achieved_fraction_of_target_rate: Option<f64>,
    /// Elapsed seconds, for workloads that are measured by duration.
    #[serde(rename = "seconds")]
    pub elapsed_secs: Option<f64>,
    /// Bytes read from disk during the case.
    #[serde(rename = "read")]
    pub disk_bytes_read: Option<u64>,
    /// The I/O mode that Meridian used for large write rounds (one write and fsync).
    #[serde(rename = "way")]
    pub io_mode: Option<String>,
    /// CPU and memory used.
    #[serde(rename = "usage")]
    pub resource_usage: ResourceUsage,
    /// The lower of the CPU speeds before and after the trial. See [`crate::machine::measure_cpu_speed`].
    #[serde(rename = "cpu_speed")]
    pub min_cpu_speed_bytes_per_sec: Option<f64>,
    /// Reason why the offered load differed from the intended one, or why the trial was not in a steady state.
    #[serde(rename = "invalid")]
    pub invalid_reason: Option<String>,
    /// A caveat to show in the report.
    pub note: Option<String>,
}

impl CaseOutcome {
    /// Returns the sustained events per second: the lower of the ack rate and the mirror rate.
    pub fn sustained_events_per_sec(&self) -> f64 {
        self.mirrored_events_per_sec
            .map_or(self.acked_events_per_sec, |mirrored| self.acked_events_per_sec.min(mirrored))
    }
}

/// A JSON Lines file of records.
#[derive(Debug)]
pub struct CaseRecordFile {
    path: PathBuf,
    records: Vec<CaseRecord>,
}

impl CaseRecordFile {
    /// Opens or creates the file. A truncated last line is discarded, so that its case is measured again.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn open(path: &Path) -> Result<Self, BenchError> {
        let mut parsed_records = Vec::new();
        if let Ok(file) = File::open(path) {
            let lines: Vec<String> = BufReader::new(file)
                .lines()
                .collect::<Result<_, _>>()
                .map_err(wrap_io_error("read the records"))?;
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
        let record_file = Self { path: path.to_owned(), records: parsed_records };
        record_file.write_all()?;
        Ok(record_file)
    }

    /// Returns the successful record of repetition `turn` of a case, for the same commit and measurement duration.
    pub fn find(
        &self,
        commit: &str,
        row: &str,
        case: &str,
        turn: usize,
        measured_secs: f64,
    ) -> Option<&CaseRecord> {
        self.records.iter().filter(|record| record.result.is_ok()).find(|record| {
            (
                record.git_commit.as_str(),
                record.benchmark_name.as_str(),
                record.case_name.as_str(),
                record.repetition,
                record.measured_secs,
            ) == (commit, row, case, turn, measured_secs)
        })
    }

    /// Appends a record to the file immediately.
    ///
    /// # Errors
    /// Fails if it cannot be written.
    pub fn add(&mut self, record: CaseRecord) -> Result<(), BenchError> {
        let mut file = OpenOptions::new()
            .append(true)
            .open(&self.path)
            .map_err(wrap_io_error("open the file of records"))?;
        writeln!(file, "{}", to_json_line(&record)?).map_err(wrap_io_error("write a record"))?;
        self.records.push(record);
        Ok(())
    }

    fn write_all(&self) -> Result<(), BenchError> {
        if let Some(dir) = self.path.parent() {
            std::fs::create_dir_all(dir).map_err(wrap_io_error("create the records directory"))?;
        }
        let lines: Vec<String> = self.records.iter().map(to_json_line).collect::<Result<_, _>>()?;
        let text: String = lines.into_iter().map(|line| line + "\n").collect();
        std::fs::write(&self.path, text).map_err(wrap_io_error(format!("write {}", self.path.display())))
    }
}

fn to_json_line(record: &CaseRecord) -> Result<String, BenchError> {
    serde_json::to_string(record).map_err(|error| BenchError::other(format!("a record has no text: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_for_turn(repetition: usize) -> CaseRecord {
        let to_string = |text: &str| text.to_owned();
        let (git_commit, finished_at, benchmark_name, case_name) =
            (to_string("c"), to_string("now"), to_string("r"), to_string("meridian"));
        CaseRecord {
            git_commit,
            finished_at,
            benchmark_name,
            case_name,
            repetition,
            measured_secs: 1.0,
            result: Ok(CaseOutcome::default()),
        }
    }

    #[test]
    fn resumes_after_last_complete_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/records.jsonl");
        let mut records = CaseRecordFile::open(&path).unwrap();
        records.add(record_for_turn(1)).unwrap();
        records.add(CaseRecord { result: Err("refused".to_owned()), ..record_for_turn(2) }).unwrap();
        let mut text = std::fs::read_to_string(&path).unwrap();
        text += "{\"commit\":\"c\",";
        std::fs::write(&path, text).unwrap();
        let mut reopened = CaseRecordFile::open(&path).unwrap();
        assert_eq!(reopened.records, records.records);
        assert_eq!(reopened.find("c", "r", "meridian", 1, 1.0), Some(&record_for_turn(1)));
        assert_eq!(reopened.find("c", "r", "meridian", 2, 1.0), None, "a failed trial is repeated");
        assert_eq!(reopened.find("c", "r", "meridian", 3, 1.0), None);
        assert_eq!(reopened.find("d", "r", "meridian", 1, 1.0), None, "another commit");
        assert_eq!(reopened.find("c", "r", "meridian", 1, 2.0), None, "another duration");
        reopened.add(record_for_turn(3)).unwrap();
        assert_eq!(CaseRecordFile::open(&path).unwrap().records.len(), 3);
        std::fs::write(&path, "x\ny\n").unwrap();
        assert!(CaseRecordFile::open(&path).is_err());
    }
}
