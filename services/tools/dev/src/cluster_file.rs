//! `cluster.json`, which lists the addresses of a local cluster's nodes.

use std::path::{Path, PathBuf};

use meridian_files::{FileReadAccess, replace_file_atomically};
use meridian_types::{NodeId, RegionName, ZoneName};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::error::io_error;
use super::{DevError, DevEvent};

/// The contents of `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// The regions, in the order that the user listed them.
    pub regions: Vec<ClusterRegion>,
    /// In a secure cluster, the path of the CA certificate, relative to this file's directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<PathBuf>,
    /// In a secure cluster, the path of the owner's API key, relative to this file's directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_key_file: Option<PathBuf>,
}

/// A region's entry in `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRegion {
    pub name: RegionName,
    pub nodes: Vec<ClusterNode>,
}

/// A node's entry in `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNode {
    pub id: NodeId,
    /// The node's name, such as `us-1`.
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<ZoneName>,
    /// Address of the client listener.
    pub endpoint: String,
    /// Address of the admin listener.
    #[serde(rename = "admin")]
    pub admin_address: String,
    /// Address of the Kafka listener, if it is enabled.
    #[serde(rename = "kafka", default, skip_serializing_if = "Option::is_none")]
    pub kafka_address: Option<String>,
    /// URL of the schema registry's REST API, if it is enabled.
    #[serde(rename = "schema_registry", default, skip_serializing_if = "Option::is_none")]
    pub schema_registry_address: Option<String>,
    pub pid: u32,
    /// The directory that contains the node's `node.toml`.
    pub dir: String,
}

impl ClusterFile {
    /// Writes `cluster.json` to `path` atomically.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, path: &Path) -> Result<(), DevError> {
        let json_bytes = serde_json::to_vec_pretty(self).map_err(|e| io_error(path)(e.into()))?;
        replace_file_atomically(path, &json_bytes, FileReadAccess::SystemDefault).map_err(io_error(path))
    }

    /// Reads and parses the file.
    ///
    /// # Errors
    /// The file cannot be read or is malformed.
    pub fn read(path: &Path) -> Result<Self, DevError> {
        let text = std::fs::read(path).map_err(io_error(path))?;
        serde_json::from_slice(&text).map_err(|e| io_error(path)(e.into()))
    }

    pub(super) fn set_pid(&mut self, id: NodeId, pid: u32) {
        for node in self.regions.iter_mut().flat_map(|r| &mut r.nodes).filter(|n| n.id == id) {
            node.pid = pid;
        }
    }
}

/// Keeps `cluster.json` on disk in sync with its in-memory contents.
#[derive(Debug)]
pub(super) struct ClusterFileWriter {
    path: PathBuf,
    /// The file's contents, and whether `publish` has been called. Nothing is written before `publish`, because the
    /// file's presence signals that the cluster is up.
    contents_and_published_flag: Mutex<(ClusterFile, bool)>,
    events: mpsc::UnboundedSender<DevEvent>,
}

impl ClusterFileWriter {
    /// Creates a writer that writes nothing until [`ClusterFileWriter::publish`] is called.
    pub(super) fn new(path: PathBuf, file: ClusterFile, events: mpsc::UnboundedSender<DevEvent>) -> Self {
        Self { path, contents_and_published_flag: Mutex::new((file, false)), events }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the current contents.
    pub(super) fn contents(&self) -> ClusterFile {
        self.contents_and_published_flag.lock().0.clone()
    }

    pub(super) fn set_pid(&self, id: NodeId, pid: u32) {
        self.update(|file| file.set_pid(id, pid));
    }

    /// Replaces the regions and their nodes. Nodes that remain keep their process IDs.
    pub(super) fn set_regions(&self, regions: Vec<ClusterRegion>) {
        self.update(|file| {
            for node in std::mem::replace(&mut file.regions, regions).iter().flat_map(|region| &region.nodes)
            {
                file.set_pid(node.id, node.pid);
            }
        });
    }

    fn update(&self, change: impl FnOnce(&mut ClusterFile)) {
        let mut inner = self.contents_and_published_flag.lock();
        change(&mut inner.0);
        if inner.1
            && let Err(error) = inner.0.write(&self.path)
        {
            let _ = self.events.send(DevEvent::ClusterFileError { error: error.to_string() });
        }
    }

    pub(super) fn publish(&self) -> Result<(), DevError> {
        let mut inner = self.contents_and_published_flag.lock();
        inner.1 = true;
        inner.0.write(&self.path)
    }
}
