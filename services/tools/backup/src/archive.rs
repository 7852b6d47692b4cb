//! Lists, reads and writes the files of one cluster's backups: manifests (tables of contents) and packs (event data).

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use meridian_types::StreamId;
use serde::{Deserialize, Serialize};

use crate::manifest::{
    FORMAT_VERSION, Manifest, ManifestError, PackEntry, StreamEntry, newer_format_message,
};
use crate::pack::{self, Pack, PackIndex};
use crate::{BackupError, BackupLocation, chain, join_task};

/// The file that identifies the cluster that the backups belong to.
const MARKER_FILE: &str = "meridian-backup.json";
const BACKUPS_DIR: &str = "backups";
const RESTORES_DIR: &str = "restores";
const STREAMS_DIR: &str = "streams";
/// The size of the first read from a pack when only its index is needed.
const INITIAL_INDEX_READ_BYTES: u64 = 64 * 1024;
/// The number of objects fetched concurrently, so that the next one downloads while one is processed.
const MAX_CONCURRENT_OBJECT_READS: usize = 2;
/// The number of pack indexes that are read concurrently.
const MAX_CONCURRENT_INDEX_READS: usize = 16;

#[derive(Debug, Serialize, Deserialize)]
struct MarkerFile {
    #[serde(rename = "format")]
    format_version: u32,
    #[serde(rename = "cluster")]
    cluster_id: String,
}

/// The backups of one cluster.
#[derive(Clone)]
pub(crate) struct Archive {
    location: BackupLocation,
    pub cluster_id: String,
}

/// The packs present in a location, by stream.
pub(crate) type PacksByStream = BTreeMap<StreamId, BTreeSet<PackEntry>>;

impl Archive {
    /// Opens the archive of `cluster`, or creates one if the location is empty.
    pub async fn open_or_create(location: &BackupLocation, cluster: &str) -> Result<Self, BackupError> {
        let name = location.name();
        let archive = match Self::open_if_exists(location).await? {
            Some(archive) => archive,
            None => {
                if let Some(foreign_entry) = location.any_entry_name().await? {
                    let message = format!(
                        "cannot store backups in {name}: it already contains other files, such as \
                         {foreign_entry}; choose an empty location"
                    );
                    return Err(BackupError::InvalidInput(message));
                }
                let marker = MarkerFile { format_version: FORMAT_VERSION, cluster_id: cluster.to_owned() };
                let bytes = serde_json::to_vec(&marker).expect("a marker serialises to JSON");
                location.write_if_absent(MARKER_FILE, bytes.into()).await?;
                Self { location: location.clone(), cluster_id: cluster.to_owned() }
            }
        };
        if archive.cluster_id == cluster {
            return Ok(archive);
        }
        Err(BackupError::InvalidInput(format!(
            "{name} contains backups of another cluster ({}), not of cluster {cluster}: choose another location",
            archive.cluster_id
        )))
    }

    /// Opens an existing archive.
    pub async fn open(location: &BackupLocation) -> Result<Self, BackupError> {
        let not_found_error = || {
            BackupError::InvalidInput(format!(
                "{} contains no backups: {MARKER_FILE} is missing",
                location.name()
            ))
        };
        Self::open_if_exists(location).await?.ok_or_else(not_found_error)
    }

    async fn open_if_exists(location: &BackupLocation) -> Result<Option<Self>, BackupError> {
        let Some(bytes) = location.read(MARKER_FILE).await? else { return Ok(None) };
        let invalid_marker_error = |reason: String| {
            BackupError::InvalidInput(format!("{MARKER_FILE} in {}: {reason}", location.name()))
        };
        let marker: MarkerFile =
            serde_json::from_slice(&bytes).map_err(|error| invalid_marker_error(error.to_string()))?;
        if !(1..=FORMAT_VERSION).contains(&marker.format_version) {
            return Err(invalid_marker_error(newer_format_message(marker.format_version)));
        }
        Ok(Some(Self { location: location.clone(), cluster_id: marker.cluster_id }))
    }

    /// Returns the numbers of the completed backups in ascending order.
    pub async fn backup_numbers(&self) -> Result<Vec<u64>, BackupError> {
        let objects = self.location.list(BACKUPS_DIR).await?.into_iter();
        let mut backup_numbers: Vec<u64> =
            objects.filter_map(|(name, _)| name.strip_suffix(".json")?.parse().ok()).collect();
        backup_numbers.sort_unstable();
        Ok(backup_numbers)
    }

    /// Reads the manifest of backup `number`, or of the latest backup. Returns `None` if there is no backup yet.
    pub async fn find_backup(&self, number: Option<u64>) -> Result<Option<Manifest>, BackupError> {
        let numbers = self.backup_numbers().await?;
        if let Some(number) = number.filter(|number| !numbers.contains(number)) {
            let available_numbers: Vec<String> = numbers.iter().map(u64::to_string).collect();
            let message = format!(
                "{} has no backup {number}; available backups: {}",
                self.location.name(),
                available_numbers.join(", ")
            );
            return Err(BackupError::InvalidInput(message));
        }
        match number.or(numbers.last().copied()) {
            Some(number) => self.manifest(number).await.map(Some),
            None => Ok(None),
        }
    }

    async fn manifest(&self, number: u64) -> Result<Manifest, BackupError> {
        let name = manifest_name(number);
        let bytes = self.location.read(&name).await?.unwrap_or_default();
        let location = self.location.name();
        Manifest::from_bytes(&bytes).map_err(|reason| match reason {
            // Tell the user to keep the manifest. If the manifest were removed, pruning would delete the data files
            // (packs) that only this backup uses.
            ManifestError::NewerFormat(format) => BackupError::InvalidInput(format!(
                "{name} in {location}: {}. Do not remove the file; you can restore earlier backups with --backup",
                newer_format_message(format)
            )),
            ManifestError::Damaged(reason) => BackupError::Damaged(format!(
                "{name} in {location} is damaged: {reason}. The other backups are unaffected: select one with \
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
        let read_manifest = move |number| {
            let archive = archive.clone();
            join_task(tokio::spawn(async move { archive.manifest(number).await }))
        };
        stream::iter(numbers).map(read_manifest).buffered(MAX_CONCURRENT_OBJECT_READS)
    }

    /// Reads the manifest of backup `number`, or of the latest backup. Fails if there is no backup yet.
    pub async fn require_backup(&self, number: Option<u64>) -> Result<Manifest, BackupError> {
        let not_found_error = || {
            let name = self.location.name();
            BackupError::InvalidInput(format!(
                "{name} has no complete backup yet: run `meridian backup create` and let it finish"
            ))
        };
        self.find_backup(number).await?.ok_or_else(not_found_error)
    }

    /// Completes a backup by writing its manifest, which must be the backup's last write.
    pub async fn commit_backup(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let (name, location) = (manifest_name(manifest.backup_number), self.location.name());
        // Accept the backup only if its number is the highest so far. A lower number can be unused only because an
        // earlier backup with that number was pruned, and that pruning may also have deleted this backup's packs.
        let is_newest = self
            .backup_numbers()
            .await?
            .last()
            .is_none_or(|latest_number| *latest_number < manifest.backup_number);
        if is_newest && self.location.write_if_absent(&name, manifest.to_bytes()).await? {
            return Ok(());
        }
        Err(BackupError::InvalidInput(format!(
            "cannot record this backup: another process has just created backup {} in {location}; run the \
             command again to back up newer data",
            manifest.backup_number
        )))
    }

    /// Returns the first era above those that earlier restores into the stream `name` can have used.
    pub async fn first_unclaimed_era(&self, name: &str) -> Result<u32, BackupError> {
        let claims = self.location.list(&format!("{RESTORES_DIR}/{name}")).await?;
        Ok(claims.iter().filter_map(|(era, _)| era.parse::<u32>().ok()).max().unwrap_or(0).saturating_add(1))
    }

    /// Records that the offsets of `owner` can reach `last_era`. Returns false if another restore has claimed that era.
    pub async fn claim_eras(&self, name: &str, owner: &str, last_era: u32) -> Result<bool, BackupError> {
        self.location
            .write_if_absent(&format!("{RESTORES_DIR}/{name}/{last_era}"), owner.to_owned().into())
            .await
    }

    /// Lists all packs, including those that belong to no completed backup.
    pub async fn list_packs(&self) -> Result<PacksByStream, BackupError> {
        let mut packs = PacksByStream::new();
        for (name, bytes) in self.location.list(STREAMS_DIR).await? {
            let Some((stream, pack)) = parse_pack_name(&name, bytes) else { continue };
            packs.entry(stream).or_default().insert(pack);
        }
        Ok(packs)
    }

    pub async fn write_pack(
        &self,
        stream: StreamId,
        entry: &PackEntry,
        bytes: [Bytes; 2],
    ) -> Result<(), BackupError> {
        self.location.write(&pack_name(stream, entry), bytes.into()).await
    }

    /// Returns a message naming the first pack of `stream` that is missing from `stored_packs`, if there is one.
    pub fn find_missing_pack(&self, stream: &StreamEntry, stored_packs: &PacksByStream) -> Option<String> {
        let stored_packs = stored_packs.get(&stream.id);
        let missing_pack = stream
            .packs
            .iter()
            .find(|pack| stored_packs.is_none_or(|stored_packs| !stored_packs.contains(pack)))?;
        let name = pack_name(stream.id, missing_pack);
        Some(format!("{name} in {} is missing or truncated", self.location.name()))
    }

    /// Reads a pack and returns an error message if it differs from what was written.
    pub async fn find_pack_damage(
        &self,
        stream: StreamId,
        entry: &PackEntry,
    ) -> Result<Option<String>, BackupError> {
        let (location, name, entry) = (self.location.clone(), pack_name(stream, entry), entry.clone());
        join_task(tokio::spawn(async move {
            let bytes = location.read(&name).await?;
            let checksum_error = verify_checksum(&entry, bytes).err();
            Ok::<_, BackupError>(
                checksum_error.map(|reason| format!("{name} in {}: {reason}", location.name())),
            )
        }))
        .await
    }

    /// Returns the packs (data files) that an interrupted run left behind and that this backup of `stream` can reuse.
    /// The returned packs follow the pack whose BLAKE3 hash is `previous_hash`.
    pub async fn resumable_packs(
        &self,
        stream: StreamId,
        backup: u64,
        previous_hash: Option<&str>,
        stored_packs: &PacksByStream,
    ) -> Result<Vec<(PackEntry, PackIndex)>, BackupError> {
        let read_pack_index = |entry: PackEntry| {
            let archive = self.clone();
            join_task(tokio::spawn(async move {
                let index = archive.read_index(stream, &entry).await?;
                Ok::<_, BackupError>(index.map(|index| (entry, index)))
            }))
        };
        let leftover_packs =
            stored_packs.get(&stream).into_iter().flatten().filter(|entry| entry.backup_number == backup);
        let packs: Vec<Option<_>> = stream::iter(leftover_packs.cloned().map(read_pack_index))
            .buffered(MAX_CONCURRENT_INDEX_READS)
            .try_collect()
            .await?;
        // An unreadable pack is skipped, so its events are copied again.
        Ok(chain::longest_pack_chain(previous_hash, packs.into_iter().flatten().collect()))
    }

    /// Reads a pack's index without verifying it against the batches. Returns `None` if the object is not a pack.
    pub async fn read_index(
        &self,
        stream: StreamId,
        entry: &PackEntry,
    ) -> Result<Option<PackIndex>, BackupError> {
        let name = pack_name(stream, entry);
        let mut prefix = self.location.read_prefix(&name, INITIAL_INDEX_READ_BYTES).await?;
        let Ok(index_end_byte) = pack::index_end_byte(&prefix) else { return Ok(None) };
        if index_end_byte > prefix.len() {
            prefix = self.location.read_prefix(&name, index_end_byte as u64).await?;
        }
        Ok(pack::parse_pack_index(&prefix).ok())
    }

    /// Counts the packed events that a restore omits. Reads only the packs that the cut divides.
    pub async fn count_events_outside_cut(&self, stream: &StreamEntry) -> Result<u64, BackupError> {
        let Some(cut) = &stream.cut else { return Ok(0) };
        let (mut unread, mut count) = (stream.lane_positions().0, 0_u64);
        for (number, entry) in stream.packs.iter().enumerate().rev() {
            unread.retain(|lane, end| end.event_count > 0 && end.next_offset > cut.complete_below(*lane));
            if unread.is_empty() {
                break;
            }
            let name = pack_name(stream.id, entry);
            let damaged = |reason: String| {
                BackupError::Damaged(format!("{name}: {reason}. Run `meridian backup create --full`"))
            };
            let index = self
                .read_index(stream.id, entry)
                .await?
                .ok_or_else(|| damaged("cannot read the index".to_owned()))?;
            let mut divided_lanes = Vec::new();
            for part in &index.lane_segments {
                let Some(end) = unread.get_mut(&part.lane) else { continue };
                end.next_offset = part.start_offset;
                end.event_count = end.event_count.saturating_sub(part.event_count);
                if part.start_offset >= cut.end(part.lane) {
                    count += part.event_count;
                } else if part.event_count > 0 {
                    divided_lanes.push(part.lane);
                }
            }
            if divided_lanes.is_empty() {
                continue;
            }
            let pack = self.read_pack(stream, number).await?.map_err(damaged)?;
            for batch in pack.batches() {
                let batch = batch.map_err(damaged)?;
                if !stream.is_in_cut(batch.lane, &batch.bytes) && divided_lanes.contains(&batch.lane) {
                    count += u64::from(batch.event_count);
                }
            }
        }
        Ok(count)
    }

    /// Reads the pack at index `number` of the stream's packs. The inner `Result` reports damage.
    pub async fn read_pack(
        &self,
        stream: &StreamEntry,
        number: usize,
    ) -> Result<Result<Pack, String>, BackupError> {
        let entry = &stream.packs[number];
        let previous_hash = stream.packs[..number].last().map(|previous| previous.blake3.clone());
        let bytes = self.location.read(&pack_name(stream.id, entry)).await?;
        Ok(verify_and_parse_pack(stream.id, entry, previous_hash, bytes))
    }

    /// Reads the packs of a stream in order. The outer `Result` reports a failure to read from the backup location. The
    /// inner `Result` reports a pack that is corrupt or does not continue the previous pack.
    pub fn read_packs<'a>(
        &'a self,
        stream: &'a StreamEntry,
    ) -> impl Stream<Item = Result<Result<Pack, String>, BackupError>> + 'a {
        let predecessors =
            iter::once(None).chain(stream.packs.iter().map(|entry| Some(entry.blake3.clone())));
        let read_pack = move |(entry, previous_hash): (&'a PackEntry, Option<String>)| {
            let (location, stream, entry) = (self.location.clone(), stream.id, entry.clone());
            join_task(tokio::spawn(async move {
                let name = pack_name(stream, &entry);
                let bytes = location.read(&name).await?;
                Ok(verify_and_parse_pack(stream, &entry, previous_hash, bytes)
                    .map_err(|reason| format!("{name}: {reason}")))
            }))
        };
        stream::iter(stream.packs.iter().zip(predecessors))
            .map(read_pack)
            .buffered(MAX_CONCURRENT_OBJECT_READS)
    }

    /// Removes the manifests of `backups`, and then `packs`.
    pub async fn remove(&self, backups: &[u64], packs: &[(StreamId, PackEntry)]) -> Result<(), BackupError> {
        self.location.remove(backups.iter().map(|number| manifest_name(*number))).await?;
        self.location.remove(packs.iter().map(|(stream, entry)| pack_name(*stream, entry))).await
    }
}

fn verify_and_parse_pack(
    stream: StreamId,
    entry: &PackEntry,
    previous_hash: Option<String>,
    bytes: Option<Bytes>,
) -> Result<Pack, String> {
    let pack = Pack::read(&verify_checksum(entry, bytes)?)?;
    if pack.index.stream != stream {
        return Err("the backup file belongs to another stream".to_owned());
    }
    if pack.index.previous_pack_hash != previous_hash {
        return Err(
            "the backup is damaged: events are missing between this backup file and the previous file"
                .to_owned(),
        );
    }
    Ok(pack)
}

/// Returns a pack's bytes if their length and hash match `entry`.
fn verify_checksum(entry: &PackEntry, bytes: Option<Bytes>) -> Result<Bytes, String> {
    let bytes = bytes.ok_or("the file is missing")?;
    if bytes.len() as u64 != entry.size_bytes || blake3::hash(&bytes).to_hex().as_str() != entry.blake3 {
        return Err("the file has changed since it was written".to_owned());
    }
    Ok(bytes)
}

fn manifest_name(number: u64) -> String {
    format!("{BACKUPS_DIR}/{number:08}.json")
}

fn pack_name(stream: StreamId, entry: &PackEntry) -> String {
    format!("{STREAMS_DIR}/{stream}/{:08}-{}", entry.backup_number, entry.blake3)
}

/// Parses an object name under `streams/`.
fn parse_pack_name(name: &str, size_bytes: u64) -> Option<(StreamId, PackEntry)> {
    let (stream, pack) = name.split_once('/')?;
    let (backup, blake3) = pack.split_once('-')?;
    let entry = PackEntry { backup_number: backup.parse().ok()?, blake3: blake3.to_owned(), size_bytes };
    Some((StreamId(stream.parse().ok()?), entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_restore_claims_its_own_era() {
        let dir = tempfile::tempdir().unwrap();
        let location =
            BackupLocation::new(dir.path().to_str().unwrap(), std::time::Duration::from_secs(5)).unwrap();
        let archive = Archive::open_or_create(&location, "cluster").await.unwrap();
        assert_eq!(archive.first_unclaimed_era("shop/orders").await.unwrap(), 1);
        for (owner, is_claimed) in [("a", true), ("a", true), ("b", false)] {
            assert_eq!(archive.claim_eras("shop/orders", owner, 5).await.unwrap(), is_claimed);
        }
        assert_eq!(archive.first_unclaimed_era("shop/orders").await.unwrap(), 6);
    }
}
