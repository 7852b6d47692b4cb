//! A node's data folder as it lies there, for people whose node does not start.
//!
//! In: a folder, whoever has it. Out: what is in each part of it, or for what reason a start would refuse that part. Must never change anything.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::Machine;
use meridian_metadata::catalog::StreamRow;
use meridian_metadata::placement::Placement;
use meridian_node::folder::{self, Layout};
use meridian_node::lock::LockError;
use meridian_storage::ReadOnlyDisk;
use meridian_types::{Boot, Incarnation, Origin, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId};
use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, access};

pub use meridian_metadata::catalog::Catalog;
pub use meridian_metadata::{StoreError, StoredGroup};
pub use meridian_node::folder::LostPart;
pub use meridian_shard::Opening;
pub use meridian_storage::index::IndexError;
pub use meridian_storage::inspect::{
    FileContents, Finished, LaneContents, StoredIndex, StoredVolume, files, scan,
};
pub use meridian_storage::record::Record;
pub use meridian_storage::{
    Damage, DamageKind, DiskIdentity, IdentityError, ScannedEntry, ScannedRound, VolumeError,
};

/// So often a part that a running node writes to is read again, if something seems to be wrong with it.
const TRIES: usize = 5;
const PAUSE: Duration = Duration::from_millis(100);

/// Why there is nothing to look at.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// No such folder.
    #[error("directory {} does not exist", .0.display())]
    NoFolder(PathBuf),
    /// One of these is meant.
    #[error("{} contains several nodes; pass the directory of one of them: {}", folder.display(), nodes.join(", "))]
    SeveralNodes {
        /// Which folder.
        folder: PathBuf,
        /// Their folders.
        nodes: Vec<String>,
    },
    /// Of something else.
    #[error("{} is not a node's data directory: it has no `volume` subdirectory", .0.display())]
    Other(PathBuf),
    /// Nothing of a node is in it.
    #[error(
        "{}: this directory contains no node data. For a new node, run `meridian format`. If the node \
         lost its disk, it must rejoin as a new node: give it a new id",
        .0.display()
    )]
    Empty(PathBuf),
    /// The part of it is gone by which the others are read.
    #[error("{}: {part}", folder.display())]
    Lost {
        /// Which folder.
        folder: PathBuf,
        /// Which part.
        part: LostPart,
    },
    /// Somebody else's.
    #[error("permission denied for {}: run the command as the node's user, or as root", .0.display())]
    Denied(PathBuf),
    /// Whose it is cannot be told, and without that nothing can be read.
    #[error("{}: {source}", folder.display())]
    Identity {
        /// Which folder.
        folder: PathBuf,
        /// Why not.
        source: IdentityError,
    },
    /// The disk fails.
    #[error("{}: {source}", path.display())]
    Io {
        /// Which file or folder.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
}

/// The room that the parts of a folder take, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// The volume, with what is made ahead and set aside.
    pub volume: u64,
    /// The index.
    pub index: u64,
    /// The logs of both Raft groups.
    pub raft: u64,
    /// What the disk has left.
    pub free: u64,
    /// What it holds in all.
    pub disk: u64,
}

/// A data folder.
pub struct DataFolder {
    /// Where it is.
    pub root: PathBuf,
    /// Who has it; it may have changed while it was read.
    pub holder: Option<String>,
    /// Its node knows that it was removed.
    pub is_removed: bool,
    /// Whose it is.
    pub identity: DiskIdentity,
    /// How often its node has started.
    pub boots: Result<Boot, IdentityError>,
    /// What its parts take.
    pub room: Room,
    volume: Arc<ReadOnlyDisk>,
    layout: Layout,
}

/// What is in the parts of a data folder.
pub struct Parts {
    /// The index.
    pub index: Result<StoredIndex, IndexError>,
    /// Raft groups that the node was in, and of which it has nothing.
    pub lost: Vec<LostPart>,
    /// The catalog; none: a start makes it, if it is not lost.
    pub catalog: Result<Option<StoredGroup<Catalog>>, StoreError>,
    /// The region's placement; none: the same.
    pub placement: Result<Option<StoredGroup<Placement>>, StoreError>,
    /// The volume.
    pub volume: Result<StoredVolume, VolumeError>,
    /// What a start would open each shard with.
    pub openings: BTreeMap<ShardId, Opening>,
}

impl DataFolder {
    /// Looks at a folder.
    ///
    /// # Errors
    /// [`InspectError`].
    pub fn open(root: &Path) -> Result<Self, InspectError> {
        let io = |source| InspectError::Io { path: root.to_owned(), source };
        let layout = Layout::at(root.to_owned());
        if !root.is_dir() {
            return Err(refused(root).unwrap_or_else(|| InspectError::NoFolder(root.to_owned())));
        }
        if !layout.volume.is_dir() {
            return Err(refused(root).unwrap_or_else(|| what_else(root)));
        }
        let room = Room::of(&layout)?;
        let volume = ReadOnlyDisk::open(&layout.volume).map_err(io)?;
        let identity = match DiskIdentity::read(&volume) {
            Ok(identity) => identity,
            Err(IdentityError::Absent) => return Err(without_volume(root)),
            Err(source) => return Err(InspectError::Identity { folder: root.to_owned(), source }),
        };
        Ok(Self {
            root: root.to_owned(),
            holder: holder(root)?,
            is_removed: folder::is_removed(root),
            identity,
            boots: DiskIdentity::last_boot(&volume),
            room,
            volume: Arc::new(volume),
            layout,
        })
    }

    /// The volume's folder.
    pub fn volume(&self) -> &ReadOnlyDisk {
        &self.volume
    }

    /// The catalog that it holds, if that can be read.
    pub fn catalog(&self) -> Result<Option<StoredGroup<Catalog>>, StoreError> {
        self.group(&self.layout.catalog)
    }

    /// Reads all of it. `read` hears how many bytes of the volume were read since it was called last.
    ///
    /// # Errors
    /// Who has the folder cannot be told.
    pub fn read(&mut self, read: &dyn Fn(u64)) -> Result<Parts, InspectError> {
        // The index first: it must not be ahead of the volume.
        let index = self.settled(|| StoredIndex::read(&self.layout.index), Result::is_ok);
        let catalog = self.catalog();
        let lost = self.lost_groups(&catalog)?;
        let home = catalog.as_ref().ok().and_then(|catalog| home(&catalog.as_ref()?.machine, &self.identity));
        let incarnation = home.map_or(Incarnation(1), |(origin, _)| origin.incarnation);
        let placement = self.group(&self.layout.placement_of(incarnation));
        // Without an index a start reads the whole volume, as one does after a damaged index was moved away.
        let none = StoredIndex::default();
        let known = index.as_ref().unwrap_or(&none);
        let volume = self.settled(
            || StoredVolume::read(&self.volume, known, read),
            |volume| volume.as_ref().is_ok_and(|volume| !is_damaged_at_end(volume)),
        );
        let openings = volume.as_ref().map(|volume| openings(volume, known, home)).unwrap_or_default();
        // It may have been started meanwhile.
        self.holder = self.holder.take().or(holder(&self.root)?);
        Ok(Parts { index, lost, catalog, placement, volume, openings })
    }

    fn lost_groups(
        &self,
        catalog: &Result<Option<StoredGroup<Catalog>>, StoreError>,
    ) -> Result<Vec<LostPart>, InspectError> {
        let io = |source| InspectError::Io { path: self.root.clone(), source };
        let mut lost = folder::lost_groups(&self.root, &*self.volume).map_err(io)?;
        // One that a start has made in the place of a lost one knows no cluster.
        let is_blank =
            catalog.as_ref().is_ok_and(|found| found.as_ref().is_none_or(|group| group.applied == 0));
        if is_blank && !lost.contains(&LostPart::Catalog) && folder::has_joined(&*self.volume).map_err(io)? {
            lost.push(LostPart::Catalog);
        }
        Ok(lost)
    }

    fn group<M: Machine>(&self, folder: &Path) -> Result<Option<StoredGroup<M>>, StoreError> {
        let read = || StoredGroup::read(folder, self.identity.node, self.identity.disk);
        self.settled(read, Result::is_ok)
    }

    /// Beside a running node a file may go, or be half written, while it is read. What is wrong with it then is so again if it is damage.
    fn settled<T>(&self, mut read: impl FnMut() -> T, is_well: impl Fn(&T) -> bool) -> T {
        let mut found = read();
        for _ in 1..TRIES {
            if self.holder.is_none() || is_well(&found) {
                break;
            }
            std::thread::sleep(PAUSE);
            found = read();
        }
        found
    }
}

/// The regions of a catalog: their names, and the incarnations that write now.
pub fn regions(catalog: &Catalog) -> BTreeMap<RegionId, (String, Incarnation)> {
    catalog.regions().map(|region| (region.id, (region.name.to_string(), region.incarnation))).collect()
}

/// The streams of a catalog by name, which has the tenant's before it where that is not the default one.
pub fn streams(catalog: &Catalog) -> BTreeMap<StreamId, String> {
    let name = |stream: &StreamRow| {
        let tenant = catalog.tenant(stream.tenant).filter(|tenant| tenant.id != TenantId::DEFAULT);
        tenant.map_or_else(|| stream.name.to_string(), |tenant| format!("{}/{}", tenant.name, stream.name))
    };
    catalog.streams().map(|stream| (stream.id, name(stream))).collect()
}

impl Room {
    /// Also whether all of it can be read.
    fn of(layout: &Layout) -> Result<Self, InspectError> {
        let io = |source| InspectError::Io { path: layout.root.clone(), source };
        let disk = statvfs(&layout.root).map_err(|error| io(error.into()))?;
        let mut raft = bytes(&layout.catalog)?;
        for entry in std::fs::read_dir(&layout.root).map_err(io)? {
            let entry = entry.map_err(io)?;
            // Each incarnation of the region has one.
            if entry.file_name().to_string_lossy().starts_with("placement") {
                raft += bytes(&entry.path())?;
            }
        }
        Ok(Self {
            volume: bytes(&layout.volume)?,
            index: bytes(&layout.index)?,
            raft,
            free: disk.blocks_available().saturating_mul(disk.fragment_size()),
            disk: disk.blocks().saturating_mul(disk.fragment_size()),
        })
    }
}

/// How many bytes the files of a folder have; none, where it is not there.
fn bytes(path: &Path) -> Result<u64, InspectError> {
    let Ok(found) = path.symlink_metadata() else { return Ok(0) };
    if let Some(error) = refused(path) {
        return Err(error);
    }
    if !path.is_dir() {
        return Ok(found.len());
    }
    let io = |source| InspectError::Io { path: path.to_owned(), source };
    let mut sum = 0;
    for entry in std::fs::read_dir(path).map_err(io)? {
        sum += bytes(&entry.map_err(io)?.path())?;
    }
    Ok(sum)
}

/// Whether this user may not read it.
fn refused(path: &Path) -> Option<InspectError> {
    let needed = if path.is_dir() { AccessFlags::R_OK | AccessFlags::X_OK } else { AccessFlags::R_OK };
    matches!(access(path, needed), Err(nix::errno::Errno::EACCES))
        .then(|| InspectError::Denied(path.to_owned()))
}

/// What a folder without a volume is.
fn what_else(root: &Path) -> InspectError {
    let names: Vec<String> = std::fs::read_dir(root)
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .collect();
    let mut nodes: Vec<String> = names
        .iter()
        .map(|name| root.join(name))
        .filter(|folder| folder.is_dir() && folder::is_of_node(folder))
        .map(|folder| folder.display().to_string())
        .collect();
    nodes.sort();
    if !nodes.is_empty() {
        return InspectError::SeveralNodes { folder: root.to_owned(), nodes };
    }
    // What a new file system has by itself.
    let is_empty = names.iter().all(|name| name == "lost+found");
    if is_empty || folder::is_of_node(root) {
        return without_volume(root);
    }
    InspectError::Other(root.to_owned())
}

/// Why there is nothing to look at in a node's folder that has no volume: it never had one, or has lost it.
fn without_volume(root: &Path) -> InspectError {
    let folder = root.to_owned();
    match folder::parts_beside_volume(root) {
        Ok(parts) if parts.is_empty() => InspectError::Empty(folder),
        Ok(_) => InspectError::Lost { folder, part: LostPart::Volume },
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => InspectError::Denied(folder),
        Err(source) => InspectError::Io { path: folder, source },
    }
}

fn holder(root: &Path) -> Result<Option<String>, InspectError> {
    folder::holder(root).map_err(|error| match error {
        LockError::Io { folder, source } if source.kind() == io::ErrorKind::PermissionDenied => {
            InspectError::Denied(folder)
        }
        other => InspectError::Io { path: root.to_owned(), source: io::Error::other(other) },
    })
}

/// A node that runs may be about to write what seems to be damaged.
fn is_damaged_at_end(volume: &StoredVolume) -> bool {
    let last = volume.contents.files.last().map(|file| file.number);
    volume.all.damage.iter().any(|damage| Some(damage.file) == last)
}

/// What the node's region writes as, and in how many shards.
fn home(catalog: &Catalog, identity: &DiskIdentity) -> Option<(Origin, u16)> {
    let region = catalog.region(catalog.node(identity.node)?.region)?;
    Some((region.origin(), region.shards))
}

/// As a start does it: each shard that is written here, or of which anything is known.
fn openings(
    volume: &StoredVolume,
    index: &StoredIndex,
    home: Option<(Origin, u16)>,
) -> BTreeMap<ShardId, Opening> {
    let start = &volume.start;
    let own = home
        .into_iter()
        .flat_map(|(origin, shards)| (0..shards).map(move |no| ShardId { origin, no: ShardNo(no) }));
    let shards: BTreeSet<ShardId> = own
        .chain(start.shards.keys().copied())
        .chain(index.marks.keys().copied())
        .chain(start.promises.keys().copied())
        .collect();
    let opening = |shard: ShardId| {
        let applied = index.marks.get(&shard).map_or(Seq::ZERO, |mark| mark.seq);
        let promised = start.promises.get(&shard).map(|promise| promise.epoch).unwrap_or_default();
        let is_past = home.is_some_and(|(origin, _)| Opening::is_past(shard, origin, promised));
        (shard, Opening::of(start.shards.get(&shard), applied, start.hidden, is_past))
    };
    shards.into_iter().map(opening).collect()
}
