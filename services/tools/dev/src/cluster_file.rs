//! `cluster.json`: how to reach a world's nodes.

use std::path::{Path, PathBuf};

use meridian_files::{Readers, replace};
use meridian_types::{NodeId, RegionName};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::error::io;
use super::{DevError, DevEvent};

/// The whole file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// In the order in which they were named.
    pub regions: Vec<ClusterRegion>,
    /// Of a secure world: the CA's certificate, from the file's own folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<PathBuf>,
    /// The same for the owner's API key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_key_file: Option<PathBuf>,
}

/// A region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRegion {
    /// Its name.
    pub name: RegionName,
    /// Its nodes.
    pub nodes: Vec<ClusterNode>,
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNode {
    /// Its number.
    pub id: NodeId,
    /// Its name, as in `us-1`.
    pub name: String,
    /// What clients dial.
    pub endpoint: String,
    /// What operators dial.
    pub admin: String,
    /// What clients of Kafka dial, if the node listens for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka: Option<String>,
    /// Its process.
    pub pid: u32,
    /// Its folder, with its `node.toml`.
    pub dir: String,
}

impl ClusterFile {
    /// Writes it whole or not at all.
    ///
    /// # Errors
    /// The disk's.
    pub fn write(&self, path: &Path) -> Result<(), DevError> {
        let text = serde_json::to_vec_pretty(self).map_err(|e| io(path)(e.into()))?;
        replace(path, &text, Readers::All).map_err(io(path))
    }

    /// Reads it.
    ///
    /// # Errors
    /// The disk's, or it is not of that form.
    pub fn read(path: &Path) -> Result<Self, DevError> {
        let text = std::fs::read(path).map_err(io(path))?;
        serde_json::from_slice(&text).map_err(|e| io(path)(e.into()))
    }

    /// Sets a node's process.
    pub(super) fn set_pid(&mut self, id: NodeId, pid: u32) {
        for node in self.regions.iter_mut().flat_map(|r| &mut r.nodes).filter(|n| n.id == id) {
            node.pid = pid;
        }
    }
}

/// `cluster.json`, as it is and on the disk.
#[derive(Debug)]
pub(super) struct ClusterFileWriter {
    path: PathBuf,
    /// Nobody is told of a world of which a part is not there yet.
    inner: Mutex<(ClusterFile, bool)>,
    events: mpsc::UnboundedSender<DevEvent>,
}

impl ClusterFileWriter {
    /// Writes nothing before [`ClusterFileWriter::publish`].
    pub(super) fn new(path: PathBuf, file: ClusterFile, events: mpsc::UnboundedSender<DevEvent>) -> Self {
        Self { path, inner: Mutex::new((file, false)), events }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// What it says now.
    pub(super) fn file(&self) -> ClusterFile {
        self.inner.lock().0.clone()
    }

    pub(super) fn set_pid(&self, id: NodeId, pid: u32) {
        let mut inner = self.inner.lock();
        inner.0.set_pid(id, pid);
        if inner.1
            && let Err(error) = inner.0.write(&self.path)
        {
            let _ = self.events.send(DevEvent::ClusterFile { error: error.to_string() });
        }
    }

    pub(super) fn publish(&self) -> Result<(), DevError> {
        let mut inner = self.inner.lock();
        inner.1 = true;
        inner.0.write(&self.path)
    }
}
