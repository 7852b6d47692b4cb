//! Saves the records that a sink must retry later, in JSON Lines files next to the sinks' state file. One file holds
//! rejected records. Another holds the usage of tenants that have no organisation yet.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::SinkError;
use crate::record::UnresolvedExportRecord;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeferredRecord {
    pub id: String,
    #[serde(rename = "why")]
    pub reason: String,
    #[serde(rename = "entry")]
    pub unresolved_record: UnresolvedExportRecord,
}

pub(crate) struct RetryFile {
    pub path: PathBuf,
}

impl RetryFile {
    pub fn for_rejected_records(state_path: &Path, sink: &str) -> Self {
        Self { path: state_path.with_added_extension(format!("{sink}.refused")) }
    }

    pub fn for_ownerless_usage(state_path: &Path, sink: &str) -> Self {
        Self { path: state_path.with_added_extension(format!("{sink}.unassigned")) }
    }

    /// Returns an empty temporary retry file, which collects the records that fail again and then replaces `self`.
    pub fn create_replacement(&self) -> Result<Self, SinkError> {
        // Keep the `.anew` extension of earlier releases, so that their leftover temporary files are removed too.
        let replacement = Self { path: self.path.with_added_extension("anew") };
        replacement.remove().map_err(|error| replacement.file_error(&error))?;
        Ok(replacement)
    }

    pub fn replace_with(&self, replacement: &Self) -> Result<(), SinkError> {
        match fs::rename(&replacement.path, &self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => self.remove(),
            renamed => renamed,
        }
        .map_err(|error| self.file_error(&error))
    }

    fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.path)
            .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    }

    /// Appends the records and syncs them to disk.
    pub fn append_if_any(&self, records: &[DeferredRecord]) -> Result<(), SinkError> {
        if records.is_empty() {
            Ok(())
        } else {
            self.append(records).map_err(|error| self.file_error(&error))
        }
    }

    fn append(&self, records: &[DeferredRecord]) -> io::Result<()> {
        if !self.path.try_exists()? {
            meridian_files::replace_file_atomically(&self.path, b"", meridian_files::FileReadAccess::Owner)?;
        }
        let mut file = OpenOptions::new().read(true).append(true).open(&self.path)?;
        let (mut lines, mut last_byte) = (Vec::new(), *b"\n");
        if file.metadata()?.len() > 0 {
            file.seek(SeekFrom::End(-1))?;
            file.read_exact(&mut last_byte)?;
        }
        // Terminate a partial line left by a crash.
        if last_byte != *b"\n" {
            lines.push(b'\n');
        }
        for record in records {
            serde_json::to_writer(&mut lines, record)?;
            lines.push(b'\n');
        }
        file.write_all(&lines)?;
        file.sync_all()
    }

    /// Reads the records lazily, because there may be millions. Skips a line that a crash cut short, because that
    /// record will be read from the usage stream again.
    pub fn read(&self) -> Result<impl Iterator<Item = Result<DeferredRecord, SinkError>> + use<>, SinkError> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            file => Some(file.map_err(|error| self.file_error(&error))?),
        };
        let path = self.path.clone();
        let lines = file.into_iter().flat_map(|file| BufReader::new(file).split(b'\n'));
        Ok(lines.filter_map(move |line| match line.map(|line| serde_json::from_slice(&line)) {
            Ok(Ok(record)) => Some(Ok(record)),
            Ok(Err(error)) if error.is_eof() => None,
            Ok(Err(error)) => Some(Err(SinkError::InvalidInput(format!(
                "{}: invalid line; fix or delete it: {error}",
                path.display()
            )))),
            Err(error) => Some(Err(SinkError::from_file_error(&path, &error))),
        }))
    }

    fn file_error(&self, error: &io::Error) -> SinkError {
        SinkError::from_file_error(&self.path, error)
    }
}
