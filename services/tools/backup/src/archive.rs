//! Lists, reads and writes the manifests and packs of one cluster's backups in a location.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use meridian_types::StreamId;
use serde::{Deserialize, Serialize};

use crate::manifest::{FORMAT, Manifest, PackEntry, StreamEntry, Unread, newer};
use crate::pack::{self, Contents, Pack};
use crate::{BackupError, Place, chain, started};

/// The file that identifies the cluster that the backups belong to.
const MARKER: &str = "meridian-backup.json";
const BACKUPS: &str = "backups";
const STREAMS: &str = "streams";
/// The size of the first read from a pack when only its index is needed.
const START: u64 = 64 * 1024;
/// The number of objects fetched concurrently, so that the next one downloads while one is processed.
const AHEAD: usize = 2;
/// The number of pack indexes that are read concurrently.
const AT_ONCE: usize = 16;

#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    format: u32,
    cluster: String,
}

/// The backups of one cluster.
#[derive(Clone)]
pub(crate) struct Archive {
    place: Place,
    pub cluster: String,
}

/// The packs present in a location, by stream.
pub(crate) type Packs = BTreeMap<StreamId, BTreeSet<PackEntry>>;

impl Archive {
    /// Opens the archive of `cluster`, or creates one if the location is empty.
    pub async fn of_cluster(place: &Place, cluster: &str) -> Result<Self, BackupError> {
        let name = place.name();
        let archive = match Self::find(place).await? {
            Some(archive) => archive,
            None => {
                if let Some(other) = place.any().await? {
                    let message = format!(
                        "cannot store backups in {name}: it is not a backup location and is not empty \
                         (it contains {other}); choose another location"
                    );
                    return Err(BackupError::Input(message));
                }
                let marker = Marker { format: FORMAT, cluster: cluster.to_owned() };
                let bytes = serde_json::to_vec(&marker).expect("a marker serialises to JSON");
                place.write_new(MARKER, bytes.into()).await?;
                Self { place: place.clone(), cluster: cluster.to_owned() }
            }
        };
        if archive.cluster == cluster {
            return Ok(archive);
        }
        Err(BackupError::Input(format!(
            "{name} contains backups of another cluster ({}), not of cluster {cluster}: choose another location",
            archive.cluster
        )))
    }

    /// Opens an existing archive.
    pub async fn open(place: &Place) -> Result<Self, BackupError> {
        let none =
            || BackupError::Input(format!("{} contains no backups: {MARKER} is missing", place.name()));
        Self::find(place).await?.ok_or_else(none)
    }

    async fn find(place: &Place) -> Result<Option<Self>, BackupError> {
        let Some(bytes) = place.read(MARKER).await? else { return Ok(None) };
        let unknown = |why: String| BackupError::Input(format!("{MARKER} in {}: {why}", place.name()));
        let marker: Marker = serde_json::from_slice(&bytes).map_err(|error| unknown(error.to_string()))?;
        if !(1..=FORMAT).contains(&marker.format) {
            return Err(unknown(newer(marker.format)));
        }
        Ok(Some(Self { place: place.clone(), cluster: marker.cluster }))
    }

    /// Returns the numbers of the completed backups in ascending order.
    pub async fn numbers(&self) -> Result<Vec<u64>, BackupError> {
        let found = self.place.list(BACKUPS).await?.into_iter();
        let mut numbers: Vec<u64> =
            found.filter_map(|(name, _)| name.strip_suffix(".json")?.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Reads the manifest of backup `number`, or of the latest backup. Returns `None` if there is no backup yet.
    pub async fn backup(&self, number: Option<u64>) -> Result<Option<Manifest>, BackupError> {
        let numbers = self.numbers().await?;
        if let Some(number) = number.filter(|number| !numbers.contains(number)) {
            let all: Vec<String> = numbers.iter().map(u64::to_string).collect();
            let message = format!(
                "{} has no backup {number}; available backups: {}",
                self.place.name(),
                all.join(", ")
            );
            return Err(BackupError::Input(message));
        }
        match number.or(numbers.last().copied()) {
            Some(number) => self.manifest(number).await.map(Some),
            None => Ok(None),
        }
    }

    async fn manifest(&self, number: u64) -> Result<Manifest, BackupError> {
        let name = manifest_name(number);
        let bytes = self.place.read(&name).await?.unwrap_or_default();
        let place = self.place.name();
        Manifest::read(&bytes).map_err(|why| match why {
            // If the file were removed, the packs that only it needs would be pruned.
            Unread::Newer(format) => BackupError::Input(format!(
                "{name} in {place}: {}. Do not remove the file; you can restore earlier backups with --backup",
                newer(format)
            )),
            Unread::Damaged(why) => BackupError::Damaged(format!(
                "{name} in {place} is damaged: {why}. The other backups are unaffected: select one with \
                 --backup. Before you create new backups in this location, move the damaged file to \
                 another directory"
            )),
        })
    }

    /// Reads the manifests of the given backups, in order.
    pub fn manifests<I: IntoIterator<Item = u64>>(
        &self,
        numbers: I,
    ) -> impl Stream<Item = Result<Manifest, BackupError>> + use<I> {
        let archive = self.clone();
        let read = move |number| {
            let archive = archive.clone();
            started(tokio::spawn(async move { archive.manifest(number).await }))
        };
        stream::iter(numbers).map(read).buffered(AHEAD)
    }

    /// Reads the manifest of backup `number`, or of the latest backup. Fails if there is no backup yet.
    pub async fn existing(&self, number: Option<u64>) -> Result<Manifest, BackupError> {
        let none = || {
            let name = self.place.name();
            BackupError::Input(format!(
                "{name} has no complete backup yet: run `meridian backup create` and let it finish"
            ))
        };
        self.backup(number).await?.ok_or_else(none)
    }

    /// Completes a backup by writing its manifest, which must be the backup's last write.
    pub async fn seal(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let (name, place) = (manifest_name(manifest.number), self.place.name());
        // The number may be free only because another backup took it and was pruned. This backup's packs may then be
        // gone too.
        let is_next = self.numbers().await?.last().is_none_or(|last| *last < manifest.number);
        if is_next && self.place.write_new(&name, manifest.to_bytes()).await? {
            return Ok(());
        }
        Err(BackupError::Input(format!(
            "cannot record this backup: another process has just created backup {} in {place}; run the \
             command again to back up newer data",
            manifest.number
        )))
    }

    /// Lists all packs, including those that belong to no completed backup.
    pub async fn packs(&self) -> Result<Packs, BackupError> {
        let mut packs = Packs::new();
        for (name, bytes) in self.place.list(STREAMS).await? {
            let Some((stream, pack)) = named(&name, bytes) else { continue };
            packs.entry(stream).or_default().insert(pack);
        }
        Ok(packs)
    }

    pub async fn write(
        &self,
        stream: StreamId,
        entry: &PackEntry,
        bytes: [Bytes; 2],
    ) -> Result<(), BackupError> {
        self.place.write(&pack_name(stream, entry), bytes.into()).await
    }

    /// Describes the first pack of `stream` that is missing from `stored`, if there is one.
    pub fn missing(&self, stream: &StreamEntry, there: &Packs) -> Option<String> {
        let there = there.get(&stream.id);
        let lost = stream.packs.iter().find(|pack| there.is_none_or(|there| !there.contains(pack)))?;
        let name = pack_name(stream.id, lost);
        Some(format!("{name} in {} is missing or truncated", self.place.name()))
    }

    /// Reads a pack and returns an error message if it differs from what was written.
    pub async fn altered(&self, stream: StreamId, entry: &PackEntry) -> Result<Option<String>, BackupError> {
        let (place, name, entry) = (self.place.clone(), pack_name(stream, entry), entry.clone());
        started(tokio::spawn(async move {
            let bytes = place.read(&name).await?;
            let altered = as_written(&entry, bytes).err();
            Ok::<_, BackupError>(altered.map(|why| format!("{name} in {}: {why}", place.name())))
        }))
        .await
    }

    /// Returns the packs that an interrupted run stored for this stream and backup, following the pack whose BLAKE3
    /// hash is `after`.
    pub async fn left_behind(
        &self,
        stream: StreamId,
        backup: u64,
        after: Option<&str>,
        there: &Packs,
    ) -> Result<Vec<(PackEntry, Contents)>, BackupError> {
        let read = |entry: PackEntry| {
            let archive = self.clone();
            started(tokio::spawn(async move {
                let contents = archive.contents(stream, &entry).await?;
                Ok::<_, BackupError>(contents.map(|contents| (entry, contents)))
            }))
        };
        let left = there.get(&stream).into_iter().flatten().filter(|entry| entry.backup == backup);
        let packs: Vec<Option<_>> =
            stream::iter(left.cloned().map(read)).buffered(AT_ONCE).try_collect().await?;
        // An unreadable pack is skipped, so its events are copied again.
        Ok(chain::longest(after, packs.into_iter().flatten().collect()))
    }

    /// Reads a pack's index without verifying it against the batches. Returns `None` if the object is not a pack.
    pub async fn contents(
        &self,
        stream: StreamId,
        entry: &PackEntry,
    ) -> Result<Option<Contents>, BackupError> {
        let name = pack_name(stream, entry);
        let mut start = self.place.read_start(&name, START).await?;
        let Ok(end) = pack::contents_end(&start) else { return Ok(None) };
        if end > start.len() {
            start = self.place.read_start(&name, end as u64).await?;
        }
        Ok(pack::contents(&start).ok())
    }

    /// Reads the packs of a stream in order. An inner error means that a pack is corrupt, or does not continue the
    /// previous one.
    pub fn read<'a>(
        &'a self,
        stream: &'a StreamEntry,
    ) -> impl Stream<Item = Result<Result<Pack, String>, BackupError>> + 'a {
        let before = iter::once(None).chain(stream.packs.iter().map(|entry| Some(entry.blake3.clone())));
        let read = move |(entry, after): (&'a PackEntry, Option<String>)| {
            let (place, stream, entry) = (self.place.clone(), stream.id, entry.clone());
            started(tokio::spawn(async move {
                let name = pack_name(stream, &entry);
                let bytes = place.read(&name).await?;
                Ok(checked(stream, &entry, after, bytes).map_err(|why| format!("{name}: {why}")))
            }))
        };
        stream::iter(stream.packs.iter().zip(before)).map(read).buffered(AHEAD)
    }

    /// Removes the manifests of `backups`, and then `packs`.
    pub async fn remove(&self, backups: &[u64], packs: &[(StreamId, PackEntry)]) -> Result<(), BackupError> {
        self.place.remove(backups.iter().map(|number| manifest_name(*number))).await?;
        self.place.remove(packs.iter().map(|(stream, entry)| pack_name(*stream, entry))).await
    }
}

fn checked(
    stream: StreamId,
    entry: &PackEntry,
    after: Option<String>,
    bytes: Option<Bytes>,
) -> Result<Pack, String> {
    let pack = Pack::read(&as_written(entry, bytes)?)?;
    if pack.contents.stream != stream {
        return Err("the pack belongs to another stream".to_owned());
    }
    if pack.contents.after != after {
        return Err(
            "the pack does not continue from the previous pack: events are missing between them".to_owned()
        );
    }
    Ok(pack)
}

/// Returns a pack's bytes if their length and hash match `entry`.
fn as_written(entry: &PackEntry, bytes: Option<Bytes>) -> Result<Bytes, String> {
    let bytes = bytes.ok_or("the file is missing")?;
    if bytes.len() as u64 != entry.bytes || blake3::hash(&bytes).to_hex().as_str() != entry.blake3 {
        return Err("the file has changed since it was written".to_owned());
    }
    Ok(bytes)
}

fn manifest_name(number: u64) -> String {
    format!("{BACKUPS}/{number:08}.json")
}

fn pack_name(stream: StreamId, entry: &PackEntry) -> String {
    format!("{STREAMS}/{stream}/{:08}-{}", entry.backup, entry.blake3)
}

/// Parses an object name under `streams/`.
fn named(name: &str, bytes: u64) -> Option<(StreamId, PackEntry)> {
    let (stream, pack) = name.split_once('/')?;
    let (backup, blake3) = pack.split_once('-')?;
    let entry = PackEntry { backup: backup.parse().ok()?, blake3: blake3.to_owned(), bytes };
    Some((StreamId(stream.parse().ok()?), entry))
}
