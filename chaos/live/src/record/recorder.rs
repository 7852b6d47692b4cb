//! Records the history in memory and in a JSON Lines file.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::record::{Entry, What};
use crate::trouble::{Context as _, Trouble};

/// A shared handle to the history, which is cheap to clone.
#[derive(Clone, Debug)]
pub struct Recorder {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    begun: Instant,
    path: PathBuf,
    written: Mutex<Written>,
    acks: AtomicU64,
}

#[derive(Debug)]
struct Written {
    file: BufWriter<File>,
    entries: Vec<Entry>,
    /// The first error from writing the file.
    failed: Option<String>,
}

impl Recorder {
    /// Starts a history that is written to `path`.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn begin(path: &Path) -> Result<Self, Trouble> {
        let file = BufWriter::new(File::create(path).context(path.display())?);
        let written = Mutex::new(Written { file, entries: Vec::new(), failed: None });
        let acks = AtomicU64::new(0);
        Ok(Self { inner: Arc::new(Inner { begun: Instant::now(), path: path.to_owned(), written, acks }) })
    }

    /// Appends an entry with the current time.
    pub fn note(&self, what: What) {
        let mut written = self.inner.written.lock();
        // Read the time under the lock, so that timestamps never decrease.
        let at = self.inner.begun.elapsed().as_micros() as u64;
        if matches!(what, What::Ack { .. }) {
            self.inner.acks.fetch_add(1, Ordering::Relaxed);
        }
        let entry = Entry { at, what };
        let line = serde_json::to_vec(&entry).map_err(std::io::Error::from);
        let done =
            line.and_then(|line| written.file.write_all(&line).and_then(|()| written.file.write_all(b"\n")));
        if let Err(error) = done {
            written.failed.get_or_insert_with(|| error.to_string());
        }
        written.entries.push(entry);
    }

    /// Returns the time since the history started.
    pub fn elapsed(&self) -> Duration {
        self.inner.begun.elapsed()
    }

    /// Returns the number of acks so far, over all publishers.
    pub fn acks(&self) -> u64 {
        self.inner.acks.load(Ordering::Relaxed)
    }

    /// Counts the entries that match `predicate`.
    pub fn count(&self, wanted: impl Fn(&What) -> bool) -> u64 {
        self.inner.written.lock().entries.iter().filter(|entry| wanted(&entry.what)).count() as u64
    }

    /// Flushes the file and returns all entries so far.
    ///
    /// # Errors
    /// Fails if any write to the file failed.
    pub fn entries(&self) -> Result<Vec<Entry>, Trouble> {
        let mut written = self.inner.written.lock();
        written.file.flush().context(self.inner.path.display())?;
        match &written.failed {
            None => Ok(written.entries.clone()),
            Some(failed) => Err(Trouble::tool(format!("{}: {failed}", self.inner.path.display()))),
        }
    }
}
