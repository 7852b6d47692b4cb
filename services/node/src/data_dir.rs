//! The layout, formatting and locking of a node's data directory.
//!
//! Only formatting creates an identity, and only in an empty directory. An empty directory for a known node id means a
//! lost disk, and silently reinitialising the directory would lose acknowledged data. For the same reason, a lost
//! subdirectory is never silently reinitialised.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use meridian_access::ApiKey;
use meridian_files::{FileReadAccess, replace_file_atomically};
use meridian_storage::disk::{Disk, ReadOnlyDisk, RealDisk};
use meridian_storage::identity::{DiskIdentity, IdentityError};
use meridian_storage::volume::parse_volume_file_number;
use meridian_types::{DiskUuid, Incarnation, NodeId};

use crate::config::NodeConfig;
use crate::lock::{DirLock, LockError};
use crate::owner_key;

/// Recovery advice for a Raft group whose directory is missing.
const LOST_RAFT_GROUP_ADVICE: &str = "Restore the directory exactly as it was when the node last stopped; an older backup is not safe. If you \
 cannot restore it, add a node with a new id, and keep this data directory until the new node has all \
 events";

/// A subdirectory that is missing from an otherwise populated data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LostSubdirectory {
    #[error(
        "the `volume` directory is missing or empty. This directory stores all of the node's events. If \
         the directory is on a separate disk, mount the disk. If the directory was moved, move it back. \
         If the data is lost, the node must rejoin as a new node: give it a new id and an empty data \
         directory"
    )]
    Volume,
    /// The directory of the catalog's Raft group.
    #[error(
        "the `catalog` directory is missing or empty. It stores the cluster's identity and this node's \
         Raft votes. {LOST_RAFT_GROUP_ADVICE}"
    )]
    Catalog,
    /// The directory of the shard placement Raft group.
    #[error(
        "the `placement` directory is missing or empty. It stores the region's shard leaders and this \
         node's Raft votes. {LOST_RAFT_GROUP_ADVICE}"
    )]
    Placement,
}

/// An error from opening or formatting a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The directory contains no node data.
    #[error(
        "{}: this directory contains no node data. If this is the cluster's first start, run `meridian \
         format --config {}`. If node {node} lost its disk, it must rejoin as a new node: give it a new \
         id",
        dir.display(),
        config_path.display()
    )]
    Unformatted {
        dir: PathBuf,
        /// Path of the node's configuration file.
        config_path: PathBuf,
        node: NodeId,
    },
    /// A required subdirectory is missing.
    #[error("{}: {subdirectory}", dir.display())]
    SubdirectoryLost { dir: PathBuf, subdirectory: LostSubdirectory },
    /// The disk identity is unreadable or does not match the configuration.
    #[error("{}: {source}", dir.display())]
    Identity { dir: PathBuf, source: IdentityError },
    /// The node was removed from its cluster.
    #[error(
        "{}: node {node} was permanently removed from its cluster; delete this directory, and use a new \
         id for a new node",
        dir.display()
    )]
    NodeRemoved { dir: PathBuf, node: NodeId },
    /// The node belongs to a second bootstrap of its cluster (split brain).
    #[error(
        "{}: split brain: this node stopped because an earlier cluster with the same UUID exists. To \
         start this node anyway, stop or isolate all nodes of the earlier cluster, and delete {}",
        dir.display(),
        dir.join(SUPERSEDED_MARKER_FILE).display()
    )]
    Superseded { dir: PathBuf },
    /// The directory to be formatted is not empty.
    #[error("{} is not empty and may contain another node's data; use an empty directory for a new node", dir.display())]
    NotEmpty { dir: PathBuf },
    /// The directory cannot be locked.
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("{}: {source}", dir.display())]
    Io { dir: PathBuf, source: io::Error },
}

/// The paths in a node's data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDirLayout {
    /// The data directory itself.
    pub root: PathBuf,
    /// The directory of the volume, which stores the node's events.
    pub volume_dir: PathBuf,
    /// The directory of the index, which can be rebuilt from the volume.
    pub index_dir: PathBuf,
    /// The catalog's Raft log and state.
    pub catalog_dir: PathBuf,
    /// The Raft log and state of the region's placement.
    pub placement: PathBuf,
}

impl DataDirLayout {
    pub fn from_config(config: &NodeConfig) -> Self {
        Self::new(config.data_dir())
    }

    pub fn new(root: PathBuf) -> Self {
        let subdir_path = |name| root.join(name);
        Self {
            volume_dir: subdir_path("volume"),
            index_dir: subdir_path("index"),
            catalog_dir: subdir_path("catalog"),
            placement: subdir_path("placement"),
            root,
        }
    }

    /// The placement directory for one incarnation of the region. Incarnations use separate directories, so that
    /// earlier ones stay unchanged.
    pub fn placement_dir(&self, incarnation: Incarnation) -> PathBuf {
        match incarnation.0 {
            1 => self.placement.clone(),
            number => self.root.join(format!("placement-{number}")),
        }
    }
}

const LOCK_FILE: &str = "node.lock";
/// Marker file that exists once the node has learnt of its removal.
const REMOVED_MARKER_FILE: &str = "removed";
/// Marker file that prevents the node from starting, to avoid a split brain. It is written when the node discovers an
/// earlier cluster with the same UUID.
const SUPERSEDED_MARKER_FILE: &str = "superseded";
/// Marks a directory that was formatted automatically. It may bootstrap a cluster only if `cluster.founding_disks`
/// lists its disk.
const AUTO_FORMATTED_MARKER_FILE: &str = "formatted-if-empty";
/// Temporary name of an index that is being deleted.
const DISCARDED_INDEX_DIR: &str = "index.discarded";

/// A node's data directory, exclusively locked until this value is dropped.
pub struct DataDir {
    pub layout: DataDirLayout,
    /// The cluster, node and disk that the directory belongs to.
    pub identity: DiskIdentity,
    /// Access to the volume's directory.
    pub volume_disk: Arc<dyn Disk>,
    _lock: DirLock,
}

impl DataDir {
    /// Locks and validates the data directory of a node that is about to start. Writes only lock files.
    ///
    /// # Errors
    /// The directory is unformatted, incomplete, another node's, from a newer release, or locked by another process.
    pub fn open(config: &NodeConfig) -> Result<Self, DataDirError> {
        let layout = DataDirLayout::from_config(config);
        if has_removed_marker(&layout.root) {
            return Err(DataDirError::NodeRemoved { dir: layout.root, node: config.node.id });
        }
        if !layout.volume_dir.is_dir() {
            return Err(missing_volume_error(config, &layout));
        }
        let (lock, disk) = lock_dir_and_open_volume(&layout)?;
        let identity = match DiskIdentity::read_and_check_owner(&disk, config.cluster.uuid, config.node.id) {
            Ok(identity) => identity,
            Err(IdentityError::NotFormatted) => return Err(missing_volume_error(config, &layout)),
            Err(source) => return Err(DataDirError::Identity { dir: layout.root, source }),
        };
        let lost_groups = lost_raft_group_dirs(&layout.root, &disk).map_err(io_error_mapper(&layout.root))?;
        if let Some(part) = lost_groups.first() {
            return Err(DataDirError::SubdirectoryLost { dir: layout.root, subdirectory: *part });
        }
        let disk = disk.overwriting_deleted(config.storage.overwrite_deleted == Some(true));
        Ok(Self { layout, identity, volume_disk: Arc::new(disk), _lock: lock })
    }
}

impl DataDir {
    /// Deletes the index so that the next start rebuilds it. Returns whether there was an index.
    ///
    /// # Errors
    /// An I/O operation fails.
    pub fn discard_index(&self) -> Result<bool, DataDirError> {
        let (index, discarded_dir) = (&self.layout.index_dir, self.layout.root.join(DISCARDED_INDEX_DIR));
        if discarded_dir.exists() {
            std::fs::remove_dir_all(&discarded_dir).map_err(io_error_mapper(&discarded_dir))?;
        }
        if !index.exists() {
            return Ok(false);
        }
        // Rename first, because a partly deleted index would look damaged.
        std::fs::rename(index, &discarded_dir).map_err(io_error_mapper(index))?;
        std::fs::File::open(&self.layout.root)
            .and_then(|root| root.sync_all())
            .map_err(io_error_mapper(&self.layout.root))?;
        std::fs::remove_dir_all(&discarded_dir).map_err(io_error_mapper(&discarded_dir))?;
        Ok(true)
    }

    /// Records the node's permanent removal, so that later starts fail without contacting the cluster.
    ///
    /// # Errors
    /// The marker file cannot be written.
    pub fn mark_removed(&self) -> io::Result<()> {
        let marker_text = format!(
            "Node {} was removed from its cluster. This directory can be deleted.\n",
            self.identity.node
        );
        replace_file_atomically(
            &self.layout.root.join(REMOVED_MARKER_FILE),
            marker_text.as_bytes(),
            FileReadAccess::SystemDefault,
        )
    }

    /// Records that the node found an earlier cluster with the same UUID, so that the node refuses to start again.
    ///
    /// # Errors
    /// Fails if the marker file cannot be written.
    pub fn mark_superseded(&self) -> io::Result<()> {
        let marker_text = "An earlier cluster with the same UUID exists. This node will not start while this file exists.\n";
        replace_file_atomically(
            &self.layout.root.join(SUPERSEDED_MARKER_FILE),
            marker_text.as_bytes(),
            FileReadAccess::SystemDefault,
        )
    }

    /// Checks that this node has not discovered an earlier bootstrap of its cluster, which [`DataDir::mark_superseded`]
    /// records.
    ///
    /// # Errors
    /// [`DataDirError::Superseded`] if the directory is marked as superseded.
    pub fn check_not_superseded(&self) -> Result<(), DataDirError> {
        if self.layout.root.join(SUPERSEDED_MARKER_FILE).exists() {
            return Err(DataDirError::Superseded { dir: self.layout.root.clone() });
        }
        Ok(())
    }
}

/// Whether the data directory is marked as belonging to a removed node.
pub fn has_removed_marker(dir: &Path) -> bool {
    dir.join(REMOVED_MARKER_FILE).exists()
}

/// Describes the process that has locked the data directory, if any. Writes nothing.
///
/// # Errors
/// The lock file cannot be read.
pub fn describe_data_dir_lock_holder(dir: &Path) -> Result<Option<String>, LockError> {
    DirLock::describe_lock_holder(dir, LOCK_FILE)
}

/// Whether `dir` contains a node's configuration, lock file or volume.
pub fn is_node_dir(dir: &Path) -> bool {
    ["node.toml", LOCK_FILE, "volume"].iter().any(|name| dir.join(name).exists())
}

/// The sorted names of the non-empty index, catalog and placement directories.
///
/// # Errors
/// The directories cannot be read.
pub fn non_volume_subdirs(root: &Path) -> io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut subdirs = Vec::new();
    for entry in entries {
        let entry = entry?;
        // Skip non-UTF-8 names, because the node never creates them.
        let Ok(name) = entry.file_name().into_string() else { continue };
        // Each incarnation of the region has its own placement directory.
        let is_known_subdir = name == "index" || name == "catalog" || name.starts_with("placement");
        if is_known_subdir && entry.path().is_dir() && !is_dir_empty(&entry.path())? {
            subdirs.push(name);
        }
    }
    subdirs.sort();
    Ok(subdirs)
}

/// Whether the node has joined its cluster and region, which is true once any volume file exists.
pub fn has_joined_cluster(volume: &dyn Disk) -> io::Result<bool> {
    Ok(volume.list()?.iter().any(|name| parse_volume_file_number(name).is_some()))
}

/// Returns the Raft groups that the node had joined but whose data is missing. The node must not start, because
/// recreating these groups would lose its votes.
pub fn lost_raft_group_dirs(root: &Path, volume: &dyn Disk) -> io::Result<Vec<LostSubdirectory>> {
    if !has_joined_cluster(volume)? {
        return Ok(Vec::new());
    }
    let subdirs = non_volume_subdirs(root)?;
    let mut lost_groups =
        vec![(LostSubdirectory::Catalog, "catalog"), (LostSubdirectory::Placement, "placement")];
    lost_groups.retain(|(_, name)| !subdirs.iter().any(|part| part.starts_with(name)));
    Ok(lost_groups.into_iter().map(|(group, _)| group).collect())
}

/// Reads the disk identity without locking, so the node may be running.
///
/// # Errors
/// The directory is unformatted, has lost its volume, or belongs to another node.
pub fn read_identity(config: &NodeConfig) -> Result<DiskIdentity, DataDirError> {
    let layout = DataDirLayout::from_config(config);
    let stored_identity = DiskIdentity::read_without_locking(&layout.volume_dir)
        .and_then(|stored_identity| stored_identity.check_owner(config.cluster.uuid, config.node.id));
    match stored_identity {
        Ok(identity) => Ok(identity),
        Err(IdentityError::NotFormatted) => Err(missing_volume_error(config, &layout)),
        Err(source) => Err(DataDirError::Identity { dir: layout.root, source }),
    }
}

/// Initialises a new node's data directory. Only formatted nodes can bootstrap a cluster. If authentication is
/// required, a founder also gets the first owner key.
///
/// # Errors
/// The directory already contains node data, or an I/O operation fails.
pub fn format_data_dir(config: &NodeConfig) -> Result<DiskIdentity, DataDirError> {
    format_with_options(config, &FormatOptions::default())
}

/// Options for a non-default [`format_data_dir`].
#[derive(Default)]
pub struct FormatOptions {
    /// Whether the directory is being formatted automatically because it is empty. Such a directory may replace a
    /// founder's lost disk, so [`check_disk_may_bootstrap_cluster`] restricts it.
    pub is_auto_format: bool,
    /// The cluster's first owner key, to use instead of a generated one.
    pub first_owner_key: Option<ApiKey>,
}

/// Like [`format_data_dir`]. The identity is written last, so an interrupted call leaves an unformatted directory.
///
/// # Errors
/// The directory already contains node data, or an I/O operation fails.
pub fn format_with_options(
    config: &NodeConfig,
    options: &FormatOptions,
) -> Result<DiskIdentity, DataDirError> {
    let layout = DataDirLayout::from_config(config);
    let subdirs = non_volume_subdirs(&layout.root).map_err(io_error_mapper(&layout.root))?;
    if let Some(part) = subdirs.first() {
        return Err(DataDirError::NotEmpty { dir: layout.root.join(part) });
    }
    if has_removed_marker(&layout.root) {
        return Err(DataDirError::NotEmpty { dir: layout.root });
    }
    std::fs::create_dir_all(&layout.root).map_err(io_error_mapper(&layout.root))?;
    let (_lock, disk) = lock_dir_and_open_volume(&layout)?;
    let to_identity_error = |source| DataDirError::Identity { dir: layout.root.clone(), source };
    match DiskIdentity::read(&disk) {
        Err(IdentityError::NotFormatted) => {}
        Ok(_) => return Err(to_identity_error(IdentityError::DirectoryNotEmpty("volume.meta".to_owned()))),
        Err(source) => return Err(to_identity_error(source)),
    }
    write_marker_and_owner_key_files(config, options).map_err(io_error_mapper(&layout.root))?;
    DiskIdentity::format_disk(&disk, config.cluster.uuid, config.node.id).map_err(to_identity_error)
}

/// Writes the auto-format marker and the owner key as `options` require, replacing any files left by an interrupted
/// format.
fn write_marker_and_owner_key_files(config: &NodeConfig, options: &FormatOptions) -> io::Result<()> {
    let marker = config.data_dir().join(AUTO_FORMATTED_MARKER_FILE);
    if options.is_auto_format {
        let text = "This disk bootstraps a cluster only if cluster.founding_disks lists it.\n";
        replace_file_atomically(&marker, text.as_bytes(), FileReadAccess::SystemDefault)?;
    } else if marker.exists() {
        std::fs::remove_file(&marker)?;
    }
    owner_key::discard_pending_owner_keys(config)?;
    match &options.first_owner_key {
        Some(key) => owner_key::stage_first_owner_key(config, key),
        None if config.auth.required && config.is_founder() => owner_key::create_owner_key(config),
        None => Ok(()),
    }
}

/// Returns the identity of a formatted directory, or `None` if the directory has no node data. Neither locks nor
/// writes, so it also works on a full disk and while the node runs.
///
/// # Errors
/// The directory is another node's, a removed node's, damaged or incomplete.
pub fn find_identity(config: &NodeConfig) -> Result<Option<DiskIdentity>, DataDirError> {
    let DataDirLayout { root, volume_dir, .. } = DataDirLayout::from_config(config);
    if has_removed_marker(&root) {
        return Err(DataDirError::NodeRemoved { dir: root, node: config.node.id });
    }
    let identity = match read_identity(config) {
        Err(DataDirError::Unformatted { .. }) => return Ok(None),
        identity => identity?,
    };
    let lost_groups = ReadOnlyDisk::open(&volume_dir).and_then(|disk| lost_raft_group_dirs(&root, &disk));
    match lost_groups.map_err(io_error_mapper(&root))?.first() {
        Some(part) => Err(DataDirError::SubdirectoryLost { dir: root, subdirectory: *part }),
        None => Ok(Some(identity)),
    }
}

/// Checks that `cluster.founding_disks` lets `disk` bootstrap a cluster. If the value loaded at startup does not,
/// rereads the configuration file, so that a waiting founder needs no restart.
///
/// # Errors
/// The message for the node's log, if the disk must not bootstrap a cluster.
pub(crate) fn check_disk_may_bootstrap_cluster(config: &NodeConfig, disk: DiskUuid) -> Result<(), String> {
    let listed_disks = &config.cluster.founding_disks;
    let is_unattended = config.data_dir().join(AUTO_FORMATTED_MARKER_FILE).try_exists().unwrap_or(true);
    if listed_disks.contains(&disk) || (listed_disks.is_empty() && !is_unattended) {
        return Ok(());
    }
    let advice = match NodeConfig::load(&config.file) {
        Ok(reloaded) if reloaded.cluster.founding_disks.contains(&disk) => return Ok(()),
        Ok(_) => format!(
            "If this is the cluster's first start, list the disk in {}. If this node lost its disk, do not list \
             the new one: replace the node with one that has a new id",
            config.file.display()
        ),
        Err(error) => error.to_string(),
    };
    Err(format!("waiting for cluster.founding_disks to list this node's disk, {disk}. {advice}"))
}

/// Whether the directory has been initialised by [`format_data_dir`].
///
/// # Errors
/// The directory is another node's, damaged, in use or incomplete, or an I/O operation fails.
pub fn is_formatted(config: &NodeConfig) -> Result<bool, DataDirError> {
    match DataDir::open(config) {
        Ok(_) => Ok(true),
        Err(DataDirError::Unformatted { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

fn lock_dir_and_open_volume(layout: &DataDirLayout) -> Result<(DirLock, RealDisk), DataDirError> {
    let lock = DirLock::acquire(&layout.root, LOCK_FILE)?;
    let disk = RealDisk::open(&layout.volume_dir).map_err(io_error_mapper(&layout.volume_dir))?;
    Ok((lock, disk))
}

/// The error for a directory without a volume, which distinguishes an unformatted directory from a lost volume.
fn missing_volume_error(config: &NodeConfig, layout: &DataDirLayout) -> DataDirError {
    let dir = layout.root.clone();
    match non_volume_subdirs(&dir) {
        Ok(subdirs) if subdirs.is_empty() => {
            DataDirError::Unformatted { dir, config_path: config.file.clone(), node: config.node.id }
        }
        Ok(_) => DataDirError::SubdirectoryLost { dir, subdirectory: LostSubdirectory::Volume },
        Err(source) => DataDirError::Io { dir, source },
    }
}

fn is_dir_empty(dir: &Path) -> io::Result<bool> {
    Ok(std::fs::read_dir(dir)?.next().is_none())
}

fn io_error_mapper(dir: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let dir = dir.to_owned();
    move |source| DataDirError::Io { dir, source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests_support::node_config;

    #[test]
    fn formats_once_and_opens_only_for_its_node() {
        let dir = tempfile::tempdir().unwrap();
        let config = node_config(1, &dir.path().join("us-1"));
        let error = DataDir::open(&config).err().unwrap().to_string();
        assert!(error.contains("no node data") && error.contains("meridian format"), "{error}");
        assert!(!dir.path().join("us-1").exists(), "a refusal writes nothing");

        assert!(matches!(read_identity(&config), Err(DataDirError::Unformatted { .. })));
        assert!(!is_formatted(&config).unwrap());
        let formatted_identity = format_data_dir(&config).unwrap();
        assert!(is_formatted(&config).unwrap());
        assert!(
            matches!(format_data_dir(&config), Err(DataDirError::Identity { .. })),
            "never a second time"
        );

        let data_dir = DataDir::open(&config).unwrap();
        assert_eq!(data_dir.identity, formatted_identity);
        assert!(matches!(DataDir::open(&config), Err(DataDirError::Lock(LockError::InUse { .. }))));
        assert_eq!(read_identity(&config).unwrap(), formatted_identity, "also while its node runs");
        drop(data_dir);

        let mut other_config = config.clone();
        other_config.node.id = NodeId(2);
        let error = DataDir::open(&other_config).err().unwrap().to_string();
        assert!(error.contains("belongs to node 1"), "{error}");
        assert!(read_identity(&other_config).unwrap_err().to_string().contains("belongs to node 1"));
        other_config = config.clone();
        other_config.cluster.uuid = meridian_types::ClusterUuid(uuid::Uuid::from_u128(9));
        let error = DataDir::open(&other_config).err().unwrap().to_string();
        assert!(error.contains("belongs to cluster"), "{error}");
        assert!(DataDir::open(&config).is_ok(), "refusals left it as it was");
    }

    fn format_unattended(config: &NodeConfig) -> DiskIdentity {
        format_with_options(config, &FormatOptions { is_auto_format: true, first_owner_key: None }).unwrap()
    }

    #[test]
    fn finds_identity_only_in_its_own_directory() {
        let dir = tempfile::tempdir().unwrap();
        let config = node_config(1, dir.path());
        std::fs::create_dir(dir.path().join("lost+found")).unwrap();
        assert_eq!(find_identity(&config).unwrap(), None);
        let identity = format_unattended(&config);
        let _running_node = DataDir::open(&config).unwrap();
        assert_eq!(find_identity(&config).unwrap(), Some(identity));
        let error = find_identity(&node_config(2, dir.path())).unwrap_err().to_string();
        assert!(error.contains("belongs to node 1"), "{error}");
    }

    #[test]
    fn unattended_disk_founds_only_while_listed() {
        let dir = tempfile::tempdir().unwrap();
        let config = node_config(1, dir.path());
        let disk = format_unattended(&config).disk;
        let save_with_disks = |disks: Vec<DiskUuid>| {
            let mut edited = config.clone();
            edited.cluster.founding_disks = disks;
            std::fs::write(&config.file, edited.to_toml().unwrap()).unwrap();
            edited
        };
        for disks in [vec![], vec![DiskUuid::default()]] {
            let message = check_disk_may_bootstrap_cluster(&save_with_disks(disks), disk).unwrap_err();
            assert!(message.contains(&disk.to_string()) && message.contains("first start"), "{message}");
        }
        std::fs::write(&config.file, "[node").unwrap();
        assert!(check_disk_may_bootstrap_cluster(&config, disk).unwrap_err().contains("TOML"));
        let listing_config = save_with_disks(vec![disk]);
        assert_eq!(check_disk_may_bootstrap_cluster(&config, disk), Ok(()), "the file is reread");

        std::fs::remove_dir_all(dir.path().join("volume")).unwrap();
        let new_disk = format_unattended(&listing_config).disk;
        assert!(
            check_disk_may_bootstrap_cluster(&listing_config, new_disk).is_err(),
            "the listed disk was lost"
        );
    }

    #[test]
    fn manually_formatted_disk_founds_unless_others_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = node_config(1, dir.path());
        let disk = format_data_dir(&config).unwrap().disk;
        assert_eq!(check_disk_may_bootstrap_cluster(&config, disk), Ok(()));
        config.cluster.founding_disks = vec![DiskUuid::default()];
        assert!(check_disk_may_bootstrap_cluster(&config, disk).is_err());
    }

    #[test]
    fn interrupted_format_is_redone_from_scratch() {
        let dir = tempfile::tempdir().unwrap();
        let config = node_config(1, dir.path());
        let first_owner_key = Some(ApiKey::new(meridian_access::KeyId(1), [1; 32]));
        format_with_options(&config, &FormatOptions { is_auto_format: true, first_owner_key }).unwrap();
        // Undo the last step of formatting, which is the rename of the identity file.
        let volume = DataDirLayout::from_config(&config).volume_dir;
        std::fs::rename(volume.join("volume.meta"), volume.join("volume.meta.part")).unwrap();
        assert_eq!(find_identity(&config).unwrap(), None);
        let disk = format_data_dir(&config).unwrap().disk;
        assert_eq!(check_disk_may_bootstrap_cluster(&config, disk), Ok(()));
        assert!(!owner_key::has_pending_owner_key(&config));
    }

    #[test]
    fn rejects_directory_of_removed_node() {
        let dir = tempfile::tempdir().unwrap();
        let config = node_config(1, dir.path());
        format_data_dir(&config).unwrap();
        let data_dir = DataDir::open(&config).unwrap();
        assert!(!has_removed_marker(dir.path()));
        data_dir.mark_removed().unwrap();
        drop(data_dir);
        assert!(has_removed_marker(dir.path()));
        assert!(matches!(DataDir::open(&config), Err(DataDirError::NodeRemoved { .. })));
        std::fs::remove_dir_all(DataDirLayout::from_config(&config).volume_dir).unwrap();
        assert!(matches!(DataDir::open(&config), Err(DataDirError::NodeRemoved { .. })));
        assert!(matches!(find_identity(&config), Err(DataDirError::NodeRemoved { .. })));
        assert!(
            matches!(format_data_dir(&config), Err(DataDirError::NotEmpty { .. })),
            "it would never start"
        );
    }

    /// Creates a data directory that looks as if a node has run in it, with a file in each subdirectory.
    fn populate_data_dir(config: &NodeConfig) -> DataDirLayout {
        format_data_dir(config).unwrap();
        let layout = DataDirLayout::from_config(config);
        std::fs::write(layout.volume_dir.join(meridian_storage::volume::volume_file_name(1)), "x").unwrap();
        for part in [&layout.index_dir, &layout.catalog_dir, &layout.placement] {
            std::fs::create_dir_all(part).unwrap();
            std::fs::write(part.join("CURRENT"), "x").unwrap();
        }
        assert!(DataDir::open(config).is_ok());
        layout
    }

    #[test]
    fn does_not_recreate_lost_volume() {
        for remaining_subdir in ["index", "catalog", "placement", "placement-2"] {
            let dir = tempfile::tempdir().unwrap();
            let config = node_config(1, dir.path());
            let layout = populate_data_dir(&config);
            std::fs::rename(&layout.placement, layout.placement_dir(Incarnation(2))).unwrap();
            std::fs::create_dir(&layout.placement).unwrap();
            std::fs::write(layout.placement.join("anchor"), "x").unwrap();
            for part in ["volume", "index", "catalog", "placement", "placement-2"] {
                if part != remaining_subdir {
                    std::fs::remove_dir_all(dir.path().join(part)).unwrap();
                }
            }
            // An empty `volume` directory simulates an unmounted disk.
            for volume_dir_exists in [false, true] {
                if volume_dir_exists {
                    std::fs::create_dir(&layout.volume_dir).unwrap();
                }
                for error in [DataDir::open(&config).err().unwrap(), read_identity(&config).unwrap_err()] {
                    assert!(
                        matches!(
                            error,
                            DataDirError::SubdirectoryLost { subdirectory: LostSubdirectory::Volume, .. }
                        ),
                        "{remaining_subdir}: {error}"
                    );
                }
                assert!(
                    is_formatted(&config).is_err() && find_identity(&config).is_err(),
                    "{remaining_subdir}"
                );
                assert!(
                    matches!(format_data_dir(&config), Err(DataDirError::NotEmpty { .. })),
                    "{remaining_subdir}"
                );
            }
        }
    }

    #[test]
    fn reports_missing_identity_file() {
        let dir = tempfile::tempdir().unwrap();
        let config = node_config(1, dir.path());
        std::fs::remove_file(populate_data_dir(&config).volume_dir.join("volume.meta")).unwrap();
        for error in [DataDir::open(&config).err().unwrap(), read_identity(&config).unwrap_err()] {
            assert!(error.to_string().contains("volume.meta is missing"), "{error}");
        }
    }

    #[test]
    fn does_not_recreate_lost_raft_group() {
        for (part, name) in
            [(LostSubdirectory::Catalog, "catalog"), (LostSubdirectory::Placement, "placement")]
        {
            let dir = tempfile::tempdir().unwrap();
            let config = node_config(1, dir.path());
            let layout = populate_data_dir(&config);
            std::fs::remove_dir_all(dir.path().join(name)).unwrap();
            let error = DataDir::open(&config).err().unwrap();
            assert!(
                matches!(error, DataDirError::SubdirectoryLost { subdirectory: stored_identity, .. } if stored_identity == part),
                "{error}"
            );
            assert!(error.to_string().contains(name), "{error}");
            assert_eq!(find_identity(&config).unwrap_err().to_string(), error.to_string());
            // A node that has not joined its cluster yet has no Raft data to lose.
            std::fs::remove_file(layout.volume_dir.join(meridian_storage::volume::volume_file_name(1)))
                .unwrap();
            assert!(DataDir::open(&config).is_ok());
        }
    }
}
