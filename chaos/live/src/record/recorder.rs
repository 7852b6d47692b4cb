//! Records the history in memory and in a JSON Lines file.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::{ChaosError, Context as _};
use crate::record::{HistoryEntry, HistoryEntryKind};

/// A shared handle to the history, which is cheap to clone.
#[derive(Clone, Debug)]
pub struct HistoryRecorder {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    started_at: Instant,
    history_path: PathBuf,
    history: Mutex<History>,
    ack_count: AtomicU64,
}

#[derive(Debug)]
struct History {
    file: BufWriter<File>,
    entries: Vec<HistoryEntry>,
    /// The first error from writing the file.
    write_error: Option<String>,
}

impl HistoryRecorder {
    /// Starts a history that is written to `path`.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(path: &Path) -> Result<Self, ChaosError> {
        let file = BufWriter::new(File::create(path).context(path.display())?);
        let history = Mutex::new(History { file, entries: Vec::new(), write_error: None });
        let ack_count = AtomicU64::new(0);
        Ok(Self {
            inner: Arc::new(Inner {
                started_at: Instant::now(),
                history_path: path.to_owned(),
                history,
                ack_count,
            }),
        })
    }

    /// Appends an entry with the current time.
    pub fn record(&self, kind: HistoryEntryKind) {
        let mut history = self.inner.history.lock();
        // Read the time under the lock, so that timestamps never decrease.
        let elapsed_micros = self.inner.started_at.elapsed().as_micros() as u64;
        if matches!(kind, HistoryEntryKind::PublishAcked { .. }) {
            self.inner.ack_count.fetch_add(1, Ordering::Relaxed);
        }
        let entry = HistoryEntry { elapsed_micros, kind };
        let line = serde_json::to_vec(&entry).map_err(std::io::Error::from);
        let result =
            line.and_then(|line| history.file.write_all(&line).and_then(|()| history.file.write_all(b"\n")));
        if let Err(error) = result {
            history.write_error.get_or_insert_with(|| error.to_string());
        }
        history.entries.push(entry);
    }

    /// Returns the time since the history started.
    pub fn elapsed(&self) -> Duration {
        self.inner.started_at.elapsed()
    }

    /// Returns the number of acks so far, over all publishers.
    pub fn ack_count(&self) -> u64 {
        self.inner.ack_count.load(Ordering::Relaxed)
    }

    /// Counts the entries that match `predicate`.
    pub fn count_entries(&self, predicate: impl Fn(&HistoryEntryKind) -> bool) -> u64 {
        self.inner.history.lock().entries.iter().filter(|entry| predicate(&entry.kind)).count() as u64
    }

    /// Flushes the file and returns all entries so far.
    ///
    /// # Errors
    /// Fails if any write to the file failed.
    pub fn entries(&self) -> Result<Vec<HistoryEntry>, ChaosError> {
        let mut history = self.inner.history.lock();
        history.file.flush().context(self.inner.history_path.display())?;
        match &history.write_error {
            None => Ok(history.entries.clone()),
            Some(error) => {
                Err(ChaosError::harness_failure(format!("{}: {error}", self.inner.history_path.display())))
            }
        }
    }
}
