//! The layout, formatting and locking of a node's data directory.
//!
//! Only [`format`] creates an identity, and only in an empty directory. An empty directory for a known node id means a
//! lost disk, and silently reinitialising it would lose acknowledged data. The same applies to each subdirectory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use meridian_files::{Readers, replace};
use meridian_storage::disk::{Disk, RealDisk};
use meridian_storage::identity::{DiskIdentity, IdentityError};
use meridian_storage::volume::file_number;
use meridian_types::{Incarnation, NodeId};

use crate::config::NodeConfig;
use crate::lock::{FolderLock, LockError};
use crate::owner_key;

/// Recovery advice for a Raft group whose directory is missing.
const WITHOUT_GROUP: &str = "Restore the directory exactly as it was when the node last stopped; an older backup is not safe. If you \
 cannot restore it, add a node with a new id, and keep this data directory until the new node has all \
 events";

/// A subdirectory that is missing from an otherwise populated data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LostPart {
    #[error(
        "the `volume` directory is missing or empty. This directory stores all of the node's events. If \
         the directory is on a separate disk, mount the disk. If the directory was moved, move it back. \
         If the data is lost, the node must rejoin as a new node: give it a new id and an empty data \
         directory"
    )]
    Volume,
    /// The catalog's Raft group.
    #[error(
        "the `catalog` directory is missing or empty. It stores the cluster's identity and this node's \
         Raft votes. {WITHOUT_GROUP}"
    )]
    Catalog,
    /// The placement's Raft group.
    #[error(
        "the `placement` directory is missing or empty. It stores the region's shard leaders and this \
         node's Raft votes. {WITHOUT_GROUP}"
    )]
    Placement,
}

/// An error from opening or formatting a data directory.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    /// The directory contains no node data.
    #[error(
        "{}: this directory contains no node data. If this is the cluster's first start, run `meridian \
         format --config {}`. If node {node} lost its disk, it must rejoin as a new node: give it a new \
         id",
        folder.display(),
        config.display()
    )]
    Unformatted {
        folder: PathBuf,
        /// Path of the node's configuration file.
        config: PathBuf,
        node: NodeId,
    },
    /// A required subdirectory is missing.
    #[error("{}: {part}", folder.display())]
    Lost {
        folder: PathBuf,
        part: LostPart,
    },
    /// The disk identity is unreadable or does not match the configuration.
    #[error("{}: {source}", folder.display())]
    Identity {
        folder: PathBuf,
        source: IdentityError,
    },
    /// The node was removed from its cluster.
    #[error(
        "{}: node {node} was permanently removed from its cluster; delete this directory, and use a new \
         id for a new node",
        folder.display()
    )]
    Removed {
        folder: PathBuf,
        node: NodeId,
    },
    /// The node belongs to a second bootstrap of its cluster (split brain).
    #[error(
        "{}: split brain: this node stopped because an earlier cluster with the same UUID exists. To \
         start this node anyway, stop or isolate all nodes of the earlier cluster, and delete {}",
        folder.display(),
        folder.join(SUPERSEDED).display()
    )]
    Superseded {
        folder: PathBuf,
    },
    /// The directory to be formatted is not empty.
    #[error("{} is not empty and may contain another node's data; use an empty directory for a new node", folder.display())]
    NotEmpty {
        folder: PathBuf,
    },
    /// The directory cannot be locked.
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("{}: {source}", folder.display())]
    Io {
        folder: PathBuf,
        source: io::Error,
    },
}

/// The paths in a node's data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The data directory itself.
    pub root: PathBuf,
    /// The volume, which is the source of truth.
    pub volume: PathBuf,
    /// The index, which is derived from the volume.
    pub index: PathBuf,
    /// The catalog's Raft log and state.
    pub catalog: PathBuf,
    /// The Raft log and state of the region's placement.
    pub placement: PathBuf,
}

impl Layout {
    pub fn of(config: &NodeConfig) -> Self {
        Self::at(config.data_dir())
    }

    pub fn at(root: PathBuf) -> Self {
        let at = |name| root.join(name);
        Self {
            volume: at("volume"),
            index: at("index"),
            catalog: at("catalog"),
            placement: at("placement"),
            root,
        }
    }

    /// The placement directory for one incarnation of the region. Each has its own, so that earlier ones stay
    /// unchanged.
    pub fn placement_of(&self, incarnation: Incarnation) -> PathBuf {
        match incarnation.0 {
            1 => self.placement.clone(),
            later => self.root.join(format!("placement-{later}")),
        }
    }
}

const LOCK: &str = "node.lock";
/// Marker file that exists once the node has learnt of its removal.
const REMOVED: &str = "removed";
/// Marker file that exists once the node has discovered an earlier bootstrap of its cluster.
const SUPERSEDED: &str = "superseded";
/// Temporary name of an index that is being deleted.
const DISCARDED: &str = "index.discarded";

/// A node's data directory, exclusively locked until this value is dropped.
pub struct Folder {
    pub layout: Layout,
    /// The cluster, node and disk that the directory belongs to.
    pub identity: DiskIdentity,
    /// Access to the volume's directory.
    pub disk: Arc<dyn Disk>,
    _lock: FolderLock,
}

impl Folder {
    /// Locks and validates the data directory of a node that is about to start. Writes only lock files.
    ///
    /// # Errors
    /// The directory is unformatted, incomplete, another node's, from a newer release, or locked by another process.
    pub fn take(config: &NodeConfig) -> Result<Self, FolderError> {
        let layout = Layout::of(config);
        if is_removed(&layout.root) {
            return Err(FolderError::Removed { folder: layout.root, node: config.node.id });
        }
        if !layout.volume.is_dir() {
            return Err(without_volume(config, &layout));
        }
        let (lock, disk) = take(&layout)?;
        let identity = match DiskIdentity::load(&disk, config.cluster.uuid, config.node.id) {
            Ok(identity) => identity,
            Err(IdentityError::Absent) => return Err(without_volume(config, &layout)),
            Err(source) => return Err(FolderError::Identity { folder: layout.root, source }),
        };
        let lost = lost_groups(&layout.root, &disk).map_err(io(&layout.root))?;
        if let Some(part) = lost.first() {
            return Err(FolderError::Lost { folder: layout.root, part: *part });
        }
        Ok(Self { layout, identity, disk: Arc::new(disk), _lock: lock })
    }
}

impl Folder {
    /// Deletes the index so that the next start rebuilds it. Returns whether there was an index.
    ///
    /// # Errors
    /// An I/O operation fails.
    pub fn discard_index(&self) -> Result<bool, FolderError> {
        let (index, aside) = (&self.layout.index, self.layout.root.join(DISCARDED));
        if aside.exists() {
            std::fs::remove_dir_all(&aside).map_err(io(&aside))?;
        }
        if !index.exists() {
            return Ok(false);
        }
        // Rename first, because a partly deleted index would look damaged.
        std::fs::rename(index, &aside).map_err(io(index))?;
        std::fs::File::open(&self.layout.root)
            .and_then(|root| root.sync_all())
            .map_err(io(&self.layout.root))?;
        std::fs::remove_dir_all(&aside).map_err(io(&aside))?;
        Ok(true)
    }

    /// Records the node's permanent removal, so that later starts fail without contacting the cluster.
    ///
    /// # Errors
    /// The marker file cannot be written.
    pub fn note_removed(&self) -> io::Result<()> {
        let text = format!(
            "Node {} was removed from its cluster. This directory can be deleted.\n",
            self.identity.node
        );
        replace(&self.layout.root.join(REMOVED), text.as_bytes(), Readers::All)
    }

    /// Records that the node discovered an earlier bootstrap of its cluster, so that it does not serve after a restart.
    ///
    /// # Errors
    /// The marker file cannot be written.
    pub fn note_superseded(&self) -> io::Result<()> {
        let text = "An earlier cluster with the same UUID exists. This node will not start while this file exists.\n";
        replace(&self.layout.root.join(SUPERSEDED), text.as_bytes(), Readers::All)
    }

    /// Rejects a directory on which [`DataDir::mark_superseded`] was called.
    ///
    /// # Errors
    /// [`DataDirError::Superseded`].
    pub fn check_not_superseded(&self) -> Result<(), FolderError> {
        if self.layout.root.join(SUPERSEDED).exists() {
            return Err(FolderError::Superseded { folder: self.layout.root.clone() });
        }
        Ok(())
    }
}

/// Whether the data directory is marked as belonging to a removed node.
pub fn is_removed(folder: &Path) -> bool {
    folder.join(REMOVED).exists()
}

/// Describes the process that has locked the data directory, if any. Writes nothing.
///
/// # Errors
/// The lock file cannot be read.
pub fn holder(folder: &Path) -> Result<Option<String>, LockError> {
    FolderLock::holder(folder, LOCK)
}

/// Whether `dir` contains a node's configuration, lock file or volume.
pub fn is_of_node(folder: &Path) -> bool {
    ["node.toml", LOCK, "volume"].iter().any(|name| folder.join(name).exists())
}

/// The sorted names of the non-empty index, catalog and placement directories.
///
/// # Errors
/// The directories cannot be read.
pub fn parts_beside_volume(root: &Path) -> io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut parts = Vec::new();
    for entry in entries {
        let entry = entry?;
        // The node creates only UTF-8 names.
        let Ok(name) = entry.file_name().into_string() else { continue };
        // Each incarnation of the region has its own placement directory.
        let is_part = name == "index" || name == "catalog" || name.starts_with("placement");
        if is_part && entry.path().is_dir() && !is_empty(&entry.path())? {
            parts.push(name);
        }
    }
    parts.sort();
    Ok(parts)
}

/// Whether the node has joined its cluster and region. It creates no volume files before then.
///
/// # Errors
/// The volume's directory cannot be listed.
pub fn has_joined(volume: &dyn Disk) -> io::Result<bool> {
    Ok(volume.list()?.iter().any(|name| file_number(name).is_some()))
}

/// Returns the Raft groups that the node had joined but whose data is missing. Starting would recreate them and lose
/// the node's votes.
///
/// # Errors
/// The directories cannot be read.
pub fn lost_groups(root: &Path, volume: &dyn Disk) -> io::Result<Vec<LostPart>> {
    if !has_joined(volume)? {
        return Ok(Vec::new());
    }
    let parts = parts_beside_volume(root)?;
    let mut groups = vec![(LostPart::Catalog, "catalog"), (LostPart::Placement, "placement")];
    groups.retain(|(_, name)| !parts.iter().any(|part| part.starts_with(name)));
    Ok(groups.into_iter().map(|(group, _)| group).collect())
}

/// Reads the disk identity without locking, so the node may be running.
///
/// # Errors
/// The directory is unformatted, has lost its volume, or belongs to another node.
pub fn identity(config: &NodeConfig) -> Result<DiskIdentity, FolderError> {
    let layout = Layout::of(config);
    let found =
        DiskIdentity::peek(&layout.volume).and_then(|found| found.of(config.cluster.uuid, config.node.id));
    match found {
        Ok(identity) => Ok(identity),
        Err(IdentityError::Absent) => Err(without_volume(config, &layout)),
        Err(source) => Err(FolderError::Identity { folder: layout.root, source }),
    }
}

/// Initialises a new node's data directory. Only formatted nodes can bootstrap a cluster. If authentication is
/// required, a founder also gets the first owner key.
///
/// # Errors
/// The directory already contains node data, or an I/O operation fails.
pub fn format(config: &NodeConfig) -> Result<DiskIdentity, FolderError> {
    let layout = Layout::of(config);
    let parts = parts_beside_volume(&layout.root).map_err(io(&layout.root))?;
    if let Some(part) = parts.first() {
        return Err(FolderError::NotEmpty { folder: layout.root.join(part) });
    }
    if is_removed(&layout.root) {
        return Err(FolderError::NotEmpty { folder: layout.root });
    }
    std::fs::create_dir_all(&layout.root).map_err(io(&layout.root))?;
    let (_lock, disk) = take(&layout)?;
    let identity = DiskIdentity::format(&disk, config.cluster.uuid, config.node.id)
        .map_err(|source| FolderError::Identity { folder: layout.root.clone(), source })?;
    if config.auth.required && config.is_founder() {
        owner_key::make(config).map_err(io(&layout.root))?;
    }
    Ok(identity)
}

/// Whether the directory has been initialised by [`format`].
///
/// # Errors
/// The directory is another node's, damaged, in use or incomplete, or an I/O operation fails.
pub fn is_formatted(config: &NodeConfig) -> Result<bool, FolderError> {
    match Folder::take(config) {
        Ok(_) => Ok(true),
        Err(FolderError::Unformatted { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

fn take(layout: &Layout) -> Result<(FolderLock, RealDisk), FolderError> {
    let lock = FolderLock::acquire(&layout.root, LOCK)?;
    let disk = RealDisk::open(&layout.volume).map_err(io(&layout.volume))?;
    Ok((lock, disk))
}

/// The error for a directory without a volume, which distinguishes an unformatted directory from a lost volume.
fn without_volume(config: &NodeConfig, layout: &Layout) -> FolderError {
    let folder = layout.root.clone();
    match parts_beside_volume(&folder) {
        Ok(parts) if parts.is_empty() => {
            FolderError::Unformatted { folder, config: config.file.clone(), node: config.node.id }
        }
        Ok(_) => FolderError::Lost { folder, part: LostPart::Volume },
        Err(source) => FolderError::Io { folder, source },
    }
}

fn is_empty(folder: &Path) -> io::Result<bool> {
    Ok(std::fs::read_dir(folder)?.next().is_none())
}

fn io(folder: &Path) -> impl FnOnce(io::Error) -> FolderError {
    let folder = folder.to_owned();
    move |source| FolderError::Io { folder, source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests_support::config_of_node;

    #[test]
    fn a_folder_is_formatted_once_and_then_taken_by_its_node_alone() {
        let dir = tempfile::tempdir().unwrap();
        let config = config_of_node(1, &dir.path().join("us-1"));
        let error = Folder::take(&config).err().unwrap().to_string();
        assert!(error.contains("no node data") && error.contains("meridian format"), "{error}");
        assert!(!dir.path().join("us-1").exists(), "a refusal writes nothing");

        assert!(matches!(identity(&config), Err(FolderError::Unformatted { .. })));
        assert!(!is_formatted(&config).unwrap());
        let made = format(&config).unwrap();
        assert!(is_formatted(&config).unwrap());
        assert!(matches!(format(&config), Err(FolderError::Identity { .. })), "never a second time");

        let folder = Folder::take(&config).unwrap();
        assert_eq!(folder.identity, made);
        assert!(matches!(Folder::take(&config), Err(FolderError::Lock(LockError::InUse { .. }))));
        assert_eq!(identity(&config).unwrap(), made, "also while its node runs");
        drop(folder);

        let mut other = config.clone();
        other.node.id = NodeId(2);
        let error = Folder::take(&other).err().unwrap().to_string();
        assert!(error.contains("belongs to node 1"), "{error}");
        assert!(identity(&other).unwrap_err().to_string().contains("belongs to node 1"));
        other = config.clone();
        other.cluster.uuid = meridian_types::ClusterUuid(uuid::Uuid::from_u128(9));
        let error = Folder::take(&other).err().unwrap().to_string();
        assert!(error.contains("belongs to cluster"), "{error}");
        assert!(Folder::take(&config).is_ok(), "refusals left it as it was");
    }

    #[test]
    fn a_removed_node_is_refused_without_asking_anybody() {
        let dir = tempfile::tempdir().unwrap();
        let config = config_of_node(1, dir.path());
        format(&config).unwrap();
        let folder = Folder::take(&config).unwrap();
        assert!(!is_removed(dir.path()));
        folder.note_removed().unwrap();
        drop(folder);
        assert!(is_removed(dir.path()));
        assert!(matches!(Folder::take(&config), Err(FolderError::Removed { .. })));
        std::fs::remove_dir_all(Layout::of(&config).volume).unwrap();
        assert!(matches!(Folder::take(&config), Err(FolderError::Removed { .. })));
        assert!(matches!(format(&config), Err(FolderError::NotEmpty { .. })), "it would never start");
    }

    /// Creates the data directory of a node that has served, with a file in each subdirectory.
    fn used(config: &NodeConfig) -> Layout {
        format(config).unwrap();
        let layout = Layout::of(config);
        std::fs::write(layout.volume.join(meridian_storage::volume::file_name(1)), "x").unwrap();
        for part in [&layout.index, &layout.catalog, &layout.placement] {
            std::fs::create_dir_all(part).unwrap();
            std::fs::write(part.join("CURRENT"), "x").unwrap();
        }
        assert!(Folder::take(config).is_ok());
        layout
    }

    #[test]
    fn a_lost_volume_is_not_made_anew_beside_any_other_part() {
        for kept in ["index", "catalog", "placement", "placement-2"] {
            let dir = tempfile::tempdir().unwrap();
            let config = config_of_node(1, dir.path());
            let layout = used(&config);
            std::fs::rename(&layout.placement, layout.placement_of(Incarnation(2))).unwrap();
            std::fs::create_dir(&layout.placement).unwrap();
            std::fs::write(layout.placement.join("anchor"), "x").unwrap();
            for part in ["volume", "index", "catalog", "placement", "placement-2"] {
                if part != kept {
                    std::fs::remove_dir_all(dir.path().join(part)).unwrap();
                }
            }
            // An empty `volume` directory simulates an unmounted disk.
            for is_there in [false, true] {
                if is_there {
                    std::fs::create_dir(&layout.volume).unwrap();
                }
                for error in [Folder::take(&config).err().unwrap(), identity(&config).unwrap_err()] {
                    assert!(
                        matches!(error, FolderError::Lost { part: LostPart::Volume, .. }),
                        "{kept}: {error}"
                    );
                }
                assert!(is_formatted(&config).is_err(), "{kept}");
                assert!(matches!(format(&config), Err(FolderError::NotEmpty { .. })), "{kept}");
            }
        }
    }

    #[test]
    fn a_volume_without_its_identity_is_not_called_empty() {
        let dir = tempfile::tempdir().unwrap();
        let config = config_of_node(1, dir.path());
        std::fs::remove_file(used(&config).volume.join("volume.meta")).unwrap();
        for error in [Folder::take(&config).err().unwrap(), identity(&config).unwrap_err()] {
            assert!(error.to_string().contains("volume.meta is missing"), "{error}");
        }
    }

    #[test]
    fn a_lost_raft_group_is_not_made_anew() {
        for (part, name) in [(LostPart::Catalog, "catalog"), (LostPart::Placement, "placement")] {
            let dir = tempfile::tempdir().unwrap();
            let config = config_of_node(1, dir.path());
            let layout = used(&config);
            std::fs::remove_dir_all(dir.path().join(name)).unwrap();
            let error = Folder::take(&config).err().unwrap();
            assert!(matches!(error, FolderError::Lost { part: found, .. } if found == part), "{error}");
            assert!(error.to_string().contains(name), "{error}");
            // A node that has not joined its cluster yet has no Raft data to lose.
            std::fs::remove_file(layout.volume.join(meridian_storage::volume::file_name(1))).unwrap();
            assert!(Folder::take(&config).is_ok());
        }
    }
}
