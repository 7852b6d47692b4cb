//! Finds the events that were deleted from the cluster on purpose, but that a location's backups still contain.
//!
//! Trims and stream deletions count, and expiry does not. Keys that tombstones have deleted are not found, because that
//! would require reading every pack of a compacted stream.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Client, SdkError, v1};
use meridian_types::{Cursor, Lane, Offset, StreamId};

use crate::BackupError;
use crate::archive::{Archive, PacksByStream};
use crate::clients::{MAX_CONCURRENT_STREAM_QUERIES, tenant_client};
use crate::extents::lane_start_offset;
use crate::manifest::{Manifest, StreamEntry};
use crate::pack::LaneKey;
use crate::previous::is_stream_deleted;

/// A stream whose deleted events are still in a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedData {
    /// The stream's name as `TENANT/STREAM`.
    pub stream: String,
    pub cause: DeletionCause,
    /// The number of the latest backup that contains such events.
    pub backup_number: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionCause {
    Trim,
    StreamDeletion,
}

/// The offset before which trims have deleted each lane's events. Lanes without such events are absent.
#[derive(Debug, Default)]
pub(crate) struct TrimOffsets(BTreeMap<LaneKey, Offset>);

pub(crate) type TrimsByStream = BTreeMap<StreamId, TrimOffsets>;

impl TrimOffsets {
    fn from_retention(retention: &v1::GetRetentionResponse) -> Self {
        // Nodes before release 0.4.0 do not report trims.
        let Ok(trim) = Cursor::from_bytes(&retention.trimmed_before) else { return Self::default() };
        let mut offsets: BTreeMap<LaneKey, Offset> =
            trim.lanes().map(|(lane, offset)| (lane.into(), offset)).collect();
        // A trim deletes only whole batches, so the cluster can retain events before its cursor.
        for kept in &retention.lanes {
            if let Some(Ok(lane)) = kept.lane.as_ref().map(Lane::try_from)
                && let Some(offset) = offsets.get_mut(&LaneKey::from(lane))
            {
                *offset = Offset(offset.0.min(kept.first.max(kept.kept_from)));
            }
        }
        offsets.retain(|_, offset| *offset > Offset::ZERO);
        Self(offsets)
    }

    fn covers_events_of(&self, entry: &StreamEntry) -> bool {
        entry.lanes.iter().filter(|lane| lane.end_position.event_count > 0).any(|lane| {
            let start = lane_start_offset(lane, &entry.gaps);
            self.0.get(&lane.lane).is_some_and(|trim| trim.count_since(start) > 0)
        })
    }
}

/// Reads the trims of `entries`, and marks the entries that contain trimmed events.
pub(crate) async fn mark_trimmed_streams(
    client: &Client,
    entries: &mut [StreamEntry],
    idle_timeout: Duration,
) -> Result<TrimsByStream, BackupError> {
    let mut requests = Vec::new();
    for entry in entries.iter().filter(|entry| !entry.is_usage_stream()) {
        let client = tenant_client(client, &entry.tenant, idle_timeout)?;
        requests.push(read_trim_offsets(client, entry.id, entry.name.clone()));
    }
    let mut trims: TrimsByStream =
        stream::iter(requests).buffer_unordered(MAX_CONCURRENT_STREAM_QUERIES).try_collect().await?;
    trims.retain(|_, trim| !trim.0.is_empty());
    for entry in entries {
        entry.has_trimmed_events = trims.get(&entry.id).is_some_and(|trim| trim.covers_events_of(entry));
    }
    Ok(trims)
}

async fn read_trim_offsets(
    client: Client,
    id: StreamId,
    name: String,
) -> Result<(StreamId, TrimOffsets), BackupError> {
    let admin = client.admin();
    let trim = match Box::pin(admin.retention(&name, None)).await {
        Ok(retention) if retention.stream_id == id.0 => TrimOffsets::from_retention(&retention),
        // The next backup reports a stream that was deleted during this one.
        Ok(_) => TrimOffsets::default(),
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => TrimOffsets::default(),
        Err(error) => match BackupError::from(error) {
            error if error.is_not_found() => TrimOffsets::default(),
            error => return Err(error),
        },
    };
    Ok((id, trim))
}

/// Lists the streams whose deleted events are in the `latest` backup or an earlier one, sorted by name.
pub(crate) async fn find_deleted_data(
    archive: &Archive,
    stored_packs: &PacksByStream,
    latest: &Manifest,
    trims: &TrimsByStream,
    client: &Client,
    idle_timeout: Duration,
) -> Result<Vec<DeletedData>, BackupError> {
    let mut checks = Vec::new();
    for (entry, data) in Box::pin(search_backups(archive, stored_packs, latest, trims)).await? {
        let client = tenant_client(client, &entry.tenant, idle_timeout)?;
        checks.push(confirm_deletion(client, entry.id, entry.name, data));
    }
    let confirmed: Vec<Option<DeletedData>> =
        stream::iter(checks).buffered(MAX_CONCURRENT_STREAM_QUERIES).try_collect().await?;
    let mut found: Vec<DeletedData> = confirmed.into_iter().flatten().collect();
    found.sort_by(|a, b| a.stream.cmp(&b.stream));
    Ok(found)
}

/// Returns `None` if the stream may still exist. A backup also omits streams that are restricted to other regions.
async fn confirm_deletion(
    client: Client,
    id: StreamId,
    name: String,
    data: DeletedData,
) -> Result<Option<DeletedData>, BackupError> {
    if data.cause == DeletionCause::Trim {
        return Ok(Some(data));
    }
    let admin = client.admin();
    let lookup = Box::pin(admin.get_stream(&name)).await.map_err(BackupError::from);
    Ok(is_stream_deleted(id, lookup)?.then_some(data))
}

/// Returns the latest entry of each stream that has trimmed events, or that has events and is missing from `latest`.
async fn search_backups(
    archive: &Archive,
    stored_packs: &PacksByStream,
    latest: &Manifest,
    trims: &TrimsByStream,
) -> Result<Vec<(StreamEntry, DeletedData)>, BackupError> {
    let finding = |entry: StreamEntry, cause: DeletionCause, backup_number: u64| {
        let data = DeletedData { stream: entry.qualified_name(), cause, backup_number };
        (entry, data)
    };
    let mut found = Vec::new();
    // An earlier backup has other events only in packs that the latest does not use. Usually there are none, and no
    // manifest is read.
    let mut pending: BTreeSet<StreamId> = stored_packs.keys().copied().collect();
    for entry in latest.streams.iter().chain(&latest.audit).chain(&latest.restored_audit) {
        if entry.has_trimmed_events {
            found.push(finding(entry.clone(), DeletionCause::Trim, latest.backup_number));
        }
        if entry.has_trimmed_events || !trims.contains_key(&entry.id) || uses_all_packs(entry, stored_packs) {
            pending.remove(&entry.id);
        }
    }
    let mut numbers = archive.backup_numbers().await?;
    numbers.retain(|number| *number < latest.backup_number);
    numbers.reverse();
    let mut manifests = std::pin::pin!(archive.manifests(numbers));
    while !pending.is_empty() {
        let manifest = match manifests.next().await {
            None => break,
            // The backup has just been pruned, or cannot be restored.
            Some(Err(BackupError::Damaged(_))) => continue,
            Some(manifest) => manifest?,
        };
        for entry in manifest.streams {
            let (cause, has_deleted_events) = match trims.get(&entry.id) {
                Some(trim) => (DeletionCause::Trim, trim.covers_events_of(&entry)),
                None => (DeletionCause::StreamDeletion, entry.total_events() > 0),
            };
            if has_deleted_events && pending.remove(&entry.id) {
                found.push(finding(entry, cause, manifest.backup_number));
            }
        }
    }
    Ok(found)
}

fn uses_all_packs(entry: &StreamEntry, stored_packs: &PacksByStream) -> bool {
    let used: BTreeSet<_> = entry.packs.iter().collect();
    stored_packs.get(&entry.id).into_iter().flatten().all(|pack| used.contains(&pack))
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Partition, RegionId};

    use super::*;
    use crate::manifest::LaneEntry;
    use crate::pack::LanePosition;

    #[test]
    fn only_events_that_a_trim_has_deleted_count() {
        let id = StreamId(7);
        let lane = LaneKey { partition: Partition(0), region: RegionId(1), incarnation: Incarnation(1) };
        let is_covered = |trim: u64, cluster_start: u64, backup_start: u64, event_count: u64| {
            let mut cursor = Cursor::start(id);
            cursor.set(lane.origin(), lane.partition, Offset(trim));
            let kept = v1::KeptLane {
                lane: Some(lane.to_lane(id).into()),
                first: cluster_start,
                ..v1::KeptLane::default()
            };
            let retention = v1::GetRetentionResponse {
                trimmed_before: cursor.to_bytes().into(),
                lanes: vec![kept],
                ..v1::GetRetentionResponse::default()
            };
            let end_position = LanePosition { next_offset: Offset(10), event_count };
            let lanes = vec![LaneEntry { lane, end_position, first_offset: Some(Offset(backup_start)) }];
            let entry = StreamEntry { lanes, ..StreamEntry::default() };
            TrimOffsets::from_retention(&retention).covers_events_of(&entry)
        };
        assert!(is_covered(4, 4, 0, 10));
        assert!(!is_covered(4, 4, 4, 6), "the backup starts at the trim");
        assert!(!is_covered(0, 8, 0, 10), "the events have expired");
        assert!(!is_covered(4, 8, 4, 6), "the events after the trim have expired");
        assert!(!is_covered(5, 4, 4, 6), "the cluster retains the batch that contains the trim's cursor");
        assert!(!is_covered(4, 4, 0, 0), "the lane has only transaction markers");
    }
}
