//! Saves each sink's export position and status in a state file. The file is replaced atomically, and locked so that
//! only one process uses it at a time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use meridian_files::FileReadAccess;
use meridian_types::Timestamp;
use serde::{Deserialize, Serialize};

use crate::config::SinksFileConfig;
use crate::error::SinkError;
use crate::position::ExportPosition;

const STATE_FILE_VERSION: u32 = 1;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StateFileContents {
    version: u32,
    #[serde(rename = "cluster")]
    cluster_uuid: Option<String>,
    /// The state of each sink, by name. Includes sinks that are no longer configured, because they may be added back.
    pub sinks: BTreeMap<String, SinkState>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SinkState {
    kind: String,
    pub position: ExportPosition,
    #[serde(rename = "sent")]
    pub sent_records: u64,
    #[serde(rename = "passed_over")]
    pub skipped_records: u64,
    /// All regions' usage before this time has been delivered.
    #[serde(rename = "through")]
    pub delivered_through: Timestamp,
    #[serde(rename = "trouble")]
    pub ongoing_failure: Option<SinkFailure>,
}

/// An ongoing failure of a sink.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkFailure {
    /// When the current run of consecutive failures began.
    #[serde(rename = "since")]
    pub failing_since: Timestamp,
    /// The error of the last delivery attempt. It may quote the receiving service's response.
    #[serde(rename = "why")]
    pub last_error: String,
}

impl StateFileContents {
    pub fn read(config: &SinksFileConfig) -> Result<Self, SinkError> {
        let path = &config.state_path;
        let to_invalid_file_error =
            |reason: String| SinkError::InvalidInput(format!("{}: {reason}", path.display()));
        let mut state = match std::fs::read(path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| {
                to_invalid_file_error(format!(
                    "the state file is corrupt or incompatible with this release ({error}); restore the \
                     file from a backup. If you delete the file instead, all usage records are sent again"
                ))
            })?,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Self { version: STATE_FILE_VERSION, ..Self::default() }
            }
            Err(error) => return Err(SinkError::from_file_error(path, &error)),
        };
        if state.version != STATE_FILE_VERSION {
            return Err(to_invalid_file_error(
                "the state file was written by a newer release; use that release".to_owned(),
            ));
        }
        for sink in &config.sinks {
            let initial_state = SinkState { kind: sink.kind.clone(), ..SinkState::default() };
            let kind = &state.sinks.entry(sink.name.clone()).or_insert(initial_state).kind;
            if *kind != sink.kind {
                return Err(to_invalid_file_error(format!(
                    "sink name {} was previously used for a sink of kind {kind}; give the new sink another name",
                    sink.name
                )));
            }
        }
        Ok(state)
    }

    /// Rejects a state file from another cluster, where its positions would be meaningless.
    pub fn check_cluster(&self, path: &Path, cluster: &str) -> Result<(), SinkError> {
        match &self.cluster_uuid {
            Some(owner) if owner != cluster => Err(SinkError::InvalidInput(format!(
                "state file {} belongs to cluster {owner}, but you are connected to cluster {cluster}; \
                 connect to the original cluster, or use another state file",
                path.display()
            ))),
            _ => Ok(()),
        }
    }
}

/// The locked state file, shared by all sinks in this process.
pub(crate) struct StateFile {
    path: PathBuf,
    state: RefCell<StateFileContents>,
    /// The lock that keeps other processes from using the state file. A separate file is locked, because the state file
    /// is replaced on every write.
    _lock: File,
}

impl StateFile {
    pub fn open(config: &SinksFileConfig) -> Result<Self, SinkError> {
        let path = config.state_path.with_added_extension("lock");
        let to_file_error = |error| SinkError::from_file_error(&path, &error);
        let lock =
            OpenOptions::new().create(true).truncate(false).write(true).open(&path).map_err(to_file_error)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => SinkError::InvalidInput(format!(
                "another `meridian sink run` is using {}; stop that process first",
                config.state_path.display()
            )),
            TryLockError::Error(error) => to_file_error(error),
        })?;
        Ok(Self {
            path: config.state_path.clone(),
            state: RefCell::new(StateFileContents::read(config)?),
            _lock: lock,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn bind_to_cluster(&self, cluster: &str) -> Result<(), SinkError> {
        self.state.borrow().check_cluster(&self.path, cluster)?;
        self.update_and_save(|state| state.cluster_uuid = Some(cluster.to_owned()))
    }

    pub fn position(&self, sink: &str) -> ExportPosition {
        self.state.borrow().sinks.get(sink).map(|sink| sink.position.clone()).unwrap_or_default()
    }

    pub fn update_sink(&self, sink: &str, change: impl FnOnce(&mut SinkState)) -> Result<(), SinkError> {
        self.update_and_save(|state| change(state.sinks.entry(sink.to_owned()).or_default()))
    }

    fn update_and_save(&self, change: impl FnOnce(&mut StateFileContents)) -> Result<(), SinkError> {
        let mut state = self.state.borrow().clone();
        change(&mut state);
        if state != *self.state.borrow() {
            let bytes = serde_json::to_vec_pretty(&state).map_err(std::io::Error::from);
            let write_result = bytes.and_then(|bytes| {
                meridian_files::replace_file_atomically(&self.path, &bytes, FileReadAccess::Owner)
            });
            write_result.map_err(|error| SinkError::from_file_error(&self.path, &error))?;
            self.state.replace(state);
        }
        Ok(())
    }
}
