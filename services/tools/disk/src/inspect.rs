//! Read-only inspection of a data directory, for diagnosing a node that does not start.
//!
//! Reports the contents of each subdirectory, or the reason that startup would reject it. It also works while the node
//! is running.

mod contents;
mod index;
mod sealed_files;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::StateMachine;
use meridian_metadata::catalog::StreamRow;
use meridian_metadata::placement::Placement;
use meridian_node::data_dir::{self, DataDirLayout};
use meridian_node::lock::LockError;
use meridian_storage::ReadOnlyDisk;
use meridian_types::{Boot, Incarnation, Origin, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId};
use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, access};

pub use meridian_metadata::catalog::Catalog;
pub use meridian_metadata::{StoreError, StoredRaftGroup};
pub use meridian_node::data_dir::LostSubdirectory;
pub use meridian_shard::ShardOpenPlan;
pub use meridian_storage::index::IndexError;
pub use meridian_storage::record::VolumeRecord;
pub use meridian_storage::volume::{list_file_numbers, scan_file};
pub use meridian_storage::{
    DamageKind, DiskIdentity, IdentityError, ScannedEntry, ScannedRound, VolumeDamage, VolumeError,
};

pub use self::contents::{FileSummary, LaneContents, ShardContents, VolumeContents};
pub use self::index::InspectedIndex;
pub use self::sealed_files::FinishedFilesReport;
pub use self::volume::InspectedVolume;

/// Maximum number of attempts to read data that a running node may be modifying.
const MAX_READ_ATTEMPTS: usize = 5;
const READ_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// An error that prevents a directory from being inspected.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    #[error("directory {} does not exist", .0.display())]
    NotFound(PathBuf),
    /// The path is the parent of several nodes' data directories, not a data directory itself.
    #[error("{} contains several nodes; pass the directory of one of them: {}", dir.display(), node_dirs.join(", "))]
    SeveralNodes {
        dir: PathBuf,
        /// Paths of the nodes' directories.
        node_dirs: Vec<String>,
    },
    /// The directory contains unrelated files.
    #[error("{} is not a node's data directory: it has no `volume` subdirectory", .0.display())]
    NotDataDir(PathBuf),
    /// The directory contains no node data.
    #[error(
        "{}: this directory contains no node data. For a new node, run `meridian format`. If the node \
         lost its disk, it must rejoin as a new node: give it a new id",
        .0.display()
    )]
    EmptyDir(PathBuf),
    /// The volume is missing, and the rest of the data directory cannot be read without it.
    #[error("{}: {subdirectory}", dir.display())]
    LostSubdirectory { dir: PathBuf, subdirectory: LostSubdirectory },
    #[error("permission denied for {}: run the command as the node's user, or as root", .0.display())]
    PermissionDenied(PathBuf),
    /// The disk identity is unreadable, and nothing else can be read without it.
    #[error("{}: {source}", dir.display())]
    UnreadableIdentity { dir: PathBuf, source: IdentityError },
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// Disk usage of a data directory, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Size of the volume, including preallocated and quarantined files.
    pub volume_bytes: u64,
    pub index_bytes: u64,
    /// Combined size of the catalog and placement Raft logs.
    pub raft_log_bytes: u64,
    /// Available space on the file system.
    pub free_bytes: u64,
    /// Total size of the file system.
    pub capacity_bytes: u64,
}

/// A read-only view of a data directory.
pub struct DataDirInspector {
    pub root: PathBuf,
    /// The process that has locked the directory. If set, the data may change while it is read.
    pub lock_holder: Option<String>,
    /// Whether the directory is marked as belonging to a removed node.
    pub is_node_removed: bool,
    pub identity: DiskIdentity,
    /// The boot counter: how many times the node has started.
    pub boot_count: Result<Boot, IdentityError>,
    pub disk_usage: DiskUsage,
    volume: Arc<ReadOnlyDisk>,
    layout: DataDirLayout,
}

/// The result of reading each part of a data directory.
pub struct DataDirContents {
    pub index: Result<InspectedIndex, IndexError>,
    /// Raft groups that the node had joined but whose data is missing.
    pub lost_subdirectories: Vec<LostSubdirectory>,
    /// The stored catalog, or `None` if there is none. Startup creates a missing catalog, unless `lost_subdirectories` lists the
    /// catalog as lost.
    pub catalog: Result<Option<StoredRaftGroup<Catalog>>, StoreError>,
    /// The stored placement, or `None` if there is none. Startup creates a missing placement store, unless `lost_subdirectories`
    /// lists that store as lost.
    pub placement: Result<Option<StoredRaftGroup<Placement>>, StoreError>,
    pub volume: Result<InspectedVolume, VolumeError>,
    /// The state in which startup would open each shard.
    pub shard_startup_states: BTreeMap<ShardId, ShardOpenPlan>,
}

impl DataDirInspector {
    /// Opens a data directory for inspection.
    ///
    /// # Errors
    /// Fails with an [`InspectError`] if `root` is missing, unreadable or not a data directory, or if its volume is
    /// missing.
    pub fn open(root: &Path) -> Result<Self, InspectError> {
        let to_io_error = |source| InspectError::Io { path: root.to_owned(), source };
        let layout = DataDirLayout::new(root.to_owned());
        if !root.is_dir() {
            return Err(permission_error(root).unwrap_or_else(|| InspectError::NotFound(root.to_owned())));
        }
        if !layout.volume_dir.is_dir() {
            return Err(permission_error(root).unwrap_or_else(|| diagnose_non_data_dir(root)));
        }
        let disk_usage = DiskUsage::measure(&layout)?;
        let volume = ReadOnlyDisk::open(&layout.volume_dir).map_err(to_io_error)?;
        let identity = match DiskIdentity::read(&volume) {
            Ok(identity) => identity,
            Err(IdentityError::NotFormatted) => return Err(missing_volume_error(root)),
            Err(source) => return Err(InspectError::UnreadableIdentity { dir: root.to_owned(), source }),
        };
        Ok(Self {
            root: root.to_owned(),
            lock_holder: find_lock_holder(root)?,
            is_node_removed: data_dir::has_removed_marker(root),
            identity,
            boot_count: DiskIdentity::last_boot_count(&volume),
            disk_usage,
            volume: Arc::new(volume),
            layout,
        })
    }

    /// Read-only access to the volume's directory.
    pub fn volume(&self) -> &ReadOnlyDisk {
        &self.volume
    }

    /// Reads the stored catalog.
    pub fn catalog(&self) -> Result<Option<StoredRaftGroup<Catalog>>, StoreError> {
        self.read_raft_group(&self.layout.catalog_dir)
    }

    /// Reads the whole directory. `on_progress` receives the number of volume bytes read since its previous call.
    ///
    /// # Errors
    /// The directory or its lock cannot be checked.
    pub fn read_contents(&mut self, on_progress: &dyn Fn(u64)) -> Result<DataDirContents, InspectError> {
        // Read the index before the volume. Otherwise the index could refer to writes made after the volume was read.
        let index = self.read_with_retry(|| InspectedIndex::read(&self.layout.index_dir), Result::is_ok);
        let catalog = self.catalog();
        let lost_subdirectories = self.lost_raft_groups(&catalog)?;
        let local_region = catalog.as_ref().ok().and_then(|catalog| {
            local_origin_and_shard_count(&catalog.as_ref()?.state_machine, &self.identity)
        });
        let incarnation = local_region.map_or(Incarnation(1), |(origin, _)| origin.incarnation);
        let placement = self.read_raft_group(&self.layout.placement_dir(incarnation));
        // If the index is unusable, substitute an empty one so that the whole volume is read. A node does the same at
        // startup after its damaged index is removed.
        let empty_index = InspectedIndex::default();
        let stored_index = index.as_ref().unwrap_or(&empty_index);
        let volume = self.read_with_retry(
            || InspectedVolume::read(&self.volume, stored_index, on_progress),
            |volume| volume.as_ref().is_ok_and(|volume| !is_last_file_damaged(volume)),
        );
        let shard_open_plans = volume
            .as_ref()
            .map(|volume| compute_shard_startup_states(volume, stored_index, local_region))
            .unwrap_or_default();
        // Check the lock again, because the node may have started during the read.
        self.lock_holder = self.lock_holder.take().or(find_lock_holder(&self.root)?);
        Ok(DataDirContents {
            index,
            lost_subdirectories,
            catalog,
            placement,
            volume,
            shard_startup_states: shard_open_plans,
        })
    }

    fn lost_raft_groups(
        &self,
        catalog: &Result<Option<StoredRaftGroup<Catalog>>, StoreError>,
    ) -> Result<Vec<LostSubdirectory>, InspectError> {
        let to_io_error = |source| InspectError::Io { path: self.root.clone(), source };
        let mut lost_group_dirs =
            data_dir::lost_raft_group_dirs(&self.root, &*self.volume).map_err(to_io_error)?;
        // An empty catalog counts as lost if the node has joined a cluster. An earlier start may have created the
        // empty catalog after the real one went missing.
        let is_catalog_empty = catalog.as_ref().is_ok_and(|stored_catalog| {
            stored_catalog.as_ref().is_none_or(|group| group.applied_entry_count == 0)
        });
        if is_catalog_empty
            && !lost_group_dirs.contains(&LostSubdirectory::Catalog)
            && data_dir::has_joined_cluster(&*self.volume).map_err(to_io_error)?
        {
            lost_group_dirs.push(LostSubdirectory::Catalog);
        }
        Ok(lost_group_dirs)
    }

    pub(crate) fn read_raft_group<M: StateMachine>(
        &self,
        dir: &Path,
    ) -> Result<Option<StoredRaftGroup<M>>, StoreError> {
        let read_group = || StoredRaftGroup::read(dir, self.identity.node, self.identity.disk);
        self.read_with_retry(read_group, Result::is_ok)
    }

    /// Retries `read` while a node is running, because files may be deleted or half written during the read. Real
    /// damage persists across attempts.
    fn read_with_retry<T>(&self, mut read: impl FnMut() -> T, is_ok: impl Fn(&T) -> bool) -> T {
        let mut result = read();
        for _ in 1..MAX_READ_ATTEMPTS {
            if self.lock_holder.is_none() || is_ok(&result) {
                break;
            }
            std::thread::sleep(READ_RETRY_INTERVAL);
            result = read();
        }
        result
    }
}

/// The name and current incarnation of each region in the catalog.
pub fn region_names(catalog: &Catalog) -> BTreeMap<RegionId, (String, Incarnation)> {
    catalog.regions().map(|region| (region.id, (region.name.to_string(), region.incarnation))).collect()
}

/// The name of each stream in the catalog, prefixed with its tenant unless that is the default one.
pub fn stream_names(catalog: &Catalog) -> BTreeMap<StreamId, String> {
    let name = |stream: &StreamRow| {
        let tenant = catalog.tenant(stream.tenant).filter(|tenant| tenant.id != TenantId::DEFAULT);
        tenant.map_or_else(|| stream.name.to_string(), |tenant| format!("{}/{}", tenant.name, stream.name))
    };
    catalog.streams().map(|stream| (stream.id, name(stream))).collect()
}

impl DiskUsage {
    /// Measures the disk usage, and checks that all files are readable.
    fn measure(layout: &DataDirLayout) -> Result<Self, InspectError> {
        let to_io_error = |source| InspectError::Io { path: layout.root.clone(), source };
        let fs_stats = statvfs(&layout.root).map_err(|error| to_io_error(error.into()))?;
        let mut raft_log_bytes = total_size_on_disk(&layout.catalog_dir)?;
        for entry in std::fs::read_dir(&layout.root).map_err(to_io_error)? {
            let entry = entry.map_err(to_io_error)?;
            // Each incarnation of the region has its own placement directory.
            if entry.file_name().to_string_lossy().starts_with("placement") {
                raft_log_bytes += total_size_on_disk(&entry.path())?;
            }
        }
        Ok(Self {
            volume_bytes: total_size_on_disk(&layout.volume_dir)?,
            index_bytes: total_size_on_disk(&layout.index_dir)?,
            raft_log_bytes,
            free_bytes: fs_stats.blocks_available().saturating_mul(fs_stats.fragment_size()),
            capacity_bytes: fs_stats.blocks().saturating_mul(fs_stats.fragment_size()),
        })
    }
}

/// Total size of the files under `path`, or 0 if it does not exist.
fn total_size_on_disk(path: &Path) -> Result<u64, InspectError> {
    let Ok(metadata) = path.symlink_metadata() else { return Ok(0) };
    if let Some(error) = permission_error(path) {
        return Err(error);
    }
    if !path.is_dir() {
        return Ok(metadata.len());
    }
    let to_io_error = |source| InspectError::Io { path: path.to_owned(), source };
    let mut size_bytes = 0;
    for entry in std::fs::read_dir(path).map_err(to_io_error)? {
        size_bytes += total_size_on_disk(&entry.map_err(to_io_error)?.path())?;
    }
    Ok(size_bytes)
}

/// Returns an error if the current user may not read `path`.
fn permission_error(path: &Path) -> Option<InspectError> {
    let required_access =
        if path.is_dir() { AccessFlags::R_OK | AccessFlags::X_OK } else { AccessFlags::R_OK };
    matches!(access(path, required_access), Err(nix::errno::Errno::EACCES))
        .then(|| InspectError::PermissionDenied(path.to_owned()))
}

/// Chooses the error that best describes a directory without a volume.
fn diagnose_non_data_dir(root: &Path) -> InspectError {
    let entry_names: Vec<String> = std::fs::read_dir(root)
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .collect();
    let mut node_dirs: Vec<String> = entry_names
        .iter()
        .map(|name| root.join(name))
        .filter(|dir| dir.is_dir() && data_dir::is_node_dir(dir))
        .map(|dir| dir.display().to_string())
        .collect();
    node_dirs.sort();
    if !node_dirs.is_empty() {
        return InspectError::SeveralNodes { dir: root.to_owned(), node_dirs };
    }
    // A new file system contains only `lost+found`.
    let is_empty = entry_names.iter().all(|name| name == "lost+found");
    if is_empty || data_dir::is_node_dir(root) {
        return missing_volume_error(root);
    }
    InspectError::NotDataDir(root.to_owned())
}

/// The error for a node's directory without a volume, which distinguishes an unformatted directory from a lost volume.
fn missing_volume_error(root: &Path) -> InspectError {
    let dir = root.to_owned();
    match data_dir::non_volume_subdirs(root) {
        Ok(parts) if parts.is_empty() => InspectError::EmptyDir(dir),
        Ok(_) => InspectError::LostSubdirectory { dir, subdirectory: LostSubdirectory::Volume },
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => InspectError::PermissionDenied(dir),
        Err(source) => InspectError::Io { path: dir, source },
    }
}

fn find_lock_holder(root: &Path) -> Result<Option<String>, InspectError> {
    data_dir::describe_data_dir_lock_holder(root).map_err(|error| match error {
        LockError::Io { dir, source } if source.kind() == io::ErrorKind::PermissionDenied => {
            InspectError::PermissionDenied(dir)
        }
        other => InspectError::Io { path: root.to_owned(), source: io::Error::other(other) },
    })
}

/// Whether the last file is damaged. On a running node, this may just be a write in progress.
fn is_last_file_damaged(volume: &InspectedVolume) -> bool {
    let last_file_number = volume.contents.files.last().map(|file| file.file_number);
    volume.full_recovery_result.damage.iter().any(|damage| Some(damage.file_number) == last_file_number)
}

/// The current origin and shard count of the node's region.
fn local_origin_and_shard_count(catalog: &Catalog, identity: &DiskIdentity) -> Option<(Origin, u16)> {
    let region = catalog.region(catalog.node(identity.node)?.region)?;
    Some((region.origin(), region.shard_count))
}

/// Computes how a starting node would open each shard. Covers the shards of `local_region` and every shard found in the
/// volume or the index.
fn compute_shard_startup_states(
    volume: &InspectedVolume,
    index: &InspectedIndex,
    local_region: Option<(Origin, u16)>,
) -> BTreeMap<ShardId, ShardOpenPlan> {
    let recovery = &volume.startup_recovery_result;
    let local_shards = local_region.into_iter().flat_map(|(origin, shards)| {
        (0..shards).map(move |shard_no| ShardId { origin, no: ShardNo(shard_no) })
    });
    let shards: BTreeSet<ShardId> = local_shards
        .chain(recovery.shards.keys().copied())
        .chain(index.last_applied_frames.keys().copied())
        .chain(recovery.epoch_promises.keys().copied())
        .collect();
    let plan_shard_open = |shard: ShardId| {
        let applied_seq = index.last_applied_frames.get(&shard).map_or(Seq::ZERO, |mark| mark.seq);
        let promised_epoch =
            recovery.epoch_promises.get(&shard).map(|promise| promise.epoch).unwrap_or_default();
        let is_past_incarnation = local_region
            .is_some_and(|(origin, _)| ShardOpenPlan::is_past_incarnation(shard, origin, promised_epoch));
        (
            shard,
            ShardOpenPlan::new(
                recovery.shards.get(&shard),
                applied_seq,
                recovery.has_unidentified_damage,
                is_past_incarnation,
            ),
        )
    };
    shards.into_iter().map(plan_shard_open).collect()
}
