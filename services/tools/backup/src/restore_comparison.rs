//! Compares the events of a restore's target stream with the events in the backup.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use meridian_batch::Event as BatchEvent;
use meridian_sdk::{ConsumerOptions, Item, SdkError, StartFrom, v1};
use meridian_types::{Cursor, Lane, Offset, Partition};
use tokio::time::{Instant, timeout_at};

use super::{
    EventCountByPartition, ExistingEvents, RestoreTarget, StreamRestoreState, events_by_partition,
    other_region_conflict_message,
};
use crate::cut_reader::summarise_cut;
use crate::group_mark::has_pending_groups;
use crate::merge::{MergedBatches, decode_records};
use crate::other_regions::{OtherRegion, TrimmedStream};
use crate::pack::LaneKey;
use crate::residency::wrong_region_message;
use crate::{BackupError, BackupProgress, ProgressCallback};

/// A target stream's state, settings and existing events.
type TargetInspection = (StreamRestoreState, Option<v1::StreamSettings>, ExistingEvents);

impl RestoreTarget<'_> {
    pub(super) async fn inspect(
        &self,
        stream: Option<&v1::Stream>,
        progress: &mut BackupProgress,
        on_progress: ProgressCallback<'_>,
    ) -> Result<TargetInspection, BackupError> {
        let Some(stream) = stream else {
            return Ok((StreamRestoreState::Missing, None, ExistingEvents::default()));
        };
        let settings = stream.settings.clone().unwrap_or_default();
        let (cluster_partitions, backup_partitions) = (settings.partitions, self.stream_entry.partitions);
        let (state, event_counts) = match cluster_partitions == backup_partitions {
            true => self.compare_with_backup(progress, on_progress).await?,
            false => {
                let reason = format!(
                    "the stream has {cluster_partitions} partitions in the cluster but {backup_partitions} in the backup"
                );
                (StreamRestoreState::Conflict(reason), ExistingEvents::default())
            }
        };
        let state = match state {
            StreamRestoreState::Conflict(reason) if has_pending_groups(&settings) => {
                StreamRestoreState::Conflict(format!(
                    "{reason}, and an interrupted restore has not restored its groups; if nothing was published to it \
                 since, delete it first"
                ))
            }
            state => state,
        };
        Ok((state, Some(settings), event_counts))
    }

    /// Compares the stream's retained events with the backup. Events that the stream has deleted count as missing, so
    /// that a restore can undo a mistaken trim or retention setting.
    async fn compare_with_backup(
        &self,
        progress: &mut BackupProgress,
        on_progress: ProgressCallback<'_>,
    ) -> Result<(StreamRestoreState, ExistingEvents), BackupError> {
        let conflict_result =
            |reason: String| Ok((StreamRestoreState::Conflict(reason), ExistingEvents::default()));
        let stream_end = self.client.latest(self.stream_name).await;
        if let Some(allowed) = stream_end.as_ref().err().and_then(SdkError::allowed_regions) {
            return conflict_result(wrong_region_message(&allowed));
        }
        let stream_end = stream_end?;
        if stream_end.cursor.lanes().all(|(_, next)| next == Offset::ZERO) {
            return Ok((StreamRestoreState::Empty, ExistingEvents::default()));
        }
        // Take each lane's start offset from its retention status, not from what is stored, because events that are
        // about to be deleted may still be on disk.
        let lane_retention = self.client.admin().retention(self.stream_name, None).await?.lanes;
        let lane_retention = lane_retention
            .into_iter()
            .filter_map(|retention| Some((Lane::try_from(retention.lane.as_ref()?).ok()?, retention)));
        let lane_retention: HashMap<Lane, v1::KeptLane> = lane_retention.collect();
        let first_retained_offset =
            |lane: &Lane| Offset(lane_retention.get(lane).map_or(0, |retention| retention.kept_from));
        let lanes: Vec<(Lane, Offset, Offset)> = stream_end
            .cursor
            .lanes()
            .map(|(lane, next)| (lane, first_retained_offset(&lane).min(next), next))
            .collect();
        let has_other_origin = |lane: Lane| lane.origin != stream_end.confirmed;
        if lanes.iter().any(|(lane, first, next)| first < next && has_other_origin(*lane)) {
            let has_local_events =
                lanes.iter().any(|(lane, first, next)| first < next && !has_other_origin(*lane));
            let remote_lanes_with_events = lane_retention.iter().filter(|(lane, retention)| {
                retention.kept_from < retention.next && lane.origin.region != stream_end.confirmed.region
            });
            let other_regions: BTreeSet<&str> =
                remote_lanes_with_events.map(|(_, retention)| retention.origin_region.as_str()).collect();
            return conflict_result(other_region_conflict_message(has_local_events, &other_regions));
        }
        let deleted_event_count: u64 =
            lanes.iter().map(|(_, first, _)| first.count_since(Offset::ZERO)).sum();
        if deleted_event_count > 0
            && let Some(reason) = self.find_conflict_in_other_regions(&stream_end.cursor, &lanes).await?
        {
            return conflict_result(reason);
        }
        let existing_counts = lanes.iter().filter(|(_, first, next)| first < next);
        let existing_counts: EventCountByPartition =
            existing_counts.map(|(lane, first, next)| (lane.partition, next.count_since(*first))).collect();
        let backup_event_counts = events_by_partition(self.stream_entry);
        if existing_counts.is_empty() {
            let stream_state = if backup_event_counts.is_empty() {
                StreamRestoreState::FullyRestored
            } else {
                StreamRestoreState::Empty
            };
            return Ok((
                stream_state,
                ExistingEvents { counts_by_partition: existing_counts, deleted_event_count },
            ));
        }
        let has_more_than_backup = existing_counts.iter().any(|(partition, events)| {
            backup_event_counts.get(partition).is_none_or(|backup_count| events > backup_count)
        });
        if has_more_than_backup {
            return conflict_result("the stream already contains other events".to_owned());
        }
        let mut from = Cursor::start(stream_end.cursor.stream);
        lanes.iter().for_each(|(lane, first, _)| from.set(lane.origin, lane.partition, *first));
        // Start by comparing only the first event of each partition, which usually finds a conflict without reading
        // everything.
        let first_event_only_counts: EventCountByPartition =
            existing_counts.keys().map(|partition| (*partition, 1)).collect();
        for events in [&first_event_only_counts, &existing_counts] {
            let expected_digests = match self.backup_digests(events, progress, on_progress).await {
                Err(BackupError::Damaged(reason)) => {
                    return Ok((StreamRestoreState::Damaged(reason), ExistingEvents::default()));
                }
                expected_digests => expected_digests?,
            };
            if self.cluster_digests(events, &from).await? != expected_digests {
                return conflict_result("the stream already contains other events".to_owned());
            }
        }
        let stream_state = if existing_counts == backup_event_counts
            || existing_counts == self.count_events_in_cut().await?
        {
            StreamRestoreState::FullyRestored
        } else {
            StreamRestoreState::PartlyRestored(existing_counts.values().sum())
        };
        Ok((stream_state, ExistingEvents { counts_by_partition: existing_counts, deleted_event_count }))
    }

    /// Counts the events to restore in each partition. The manifest's counts include the events outside the cut.
    async fn count_events_in_cut(&self) -> Result<EventCountByPartition, BackupError> {
        let summary = summarise_cut(self.archive, self.stream_entry, None).await?;
        if summary.damage.is_some() {
            return Ok(events_by_partition(self.stream_entry));
        }
        let mut counts = EventCountByPartition::new();
        for (key, lane) in summary.lanes {
            *counts.entry(key.partition).or_default() += lane.event_count;
        }
        Ok(counts)
    }

    /// Returns the cursor just after the restored events. Returns `None` if this region's lanes do not start with all
    /// of the backup's events.
    pub(super) async fn find_restored_end_cursor(
        &self,
        progress: &mut BackupProgress,
        on_progress: ProgressCallback<'_>,
    ) -> Result<Option<Cursor>, BackupError> {
        let (stream_end, backup_counts) =
            (self.client.latest(self.stream_name).await?, self.count_events_in_cut().await?);
        let (local_origin, mut from) = (stream_end.confirmed, stream_end.cursor);
        let lane_retention = self.client.admin().retention(self.stream_name, None).await?.lanes;
        let lacks_events = backup_counts.iter().any(|(partition, events)| {
            from.next(local_origin, *partition).count_since(Offset::ZERO) < *events
        });
        if lacks_events
            || lane_retention.iter().any(|lane| Offset(lane.kept_from).count_since(Offset::ZERO) > 0)
        {
            return Ok(None);
        }
        let mut end_cursor = Cursor::start(from.stream);
        for (&partition, &events) in &backup_counts {
            let era = from.next(local_origin, partition).era();
            from.set(local_origin, partition, Offset::ZERO);
            end_cursor.set(local_origin, partition, Offset(events).advanced_to_era(era));
        }
        let backup_digests = match self.backup_digests(&backup_counts, progress, on_progress).await {
            Err(BackupError::Damaged(_)) => return Ok(None),
            digests => digests?,
        };
        Ok((self.cluster_digests(&backup_counts, &from).await? == backup_digests).then_some(end_cursor))
    }

    /// Checks that the restore would not duplicate events in another region. Returns a conflict message if another
    /// region may still have events that this region deleted.
    async fn find_conflict_in_other_regions(
        &self,
        end: &Cursor,
        lanes: &[(Lane, Offset, Offset)],
    ) -> Result<Option<String>, BackupError> {
        let retained_ranges =
            lanes.iter().map(|(lane, first, next)| (LaneKey::from(*lane), (*first, *next))).collect();
        let trimmed_streams = [TrimmedStream {
            client: self.client.clone(),
            tenant: self.stream_entry.tenant.clone(),
            name: self.stream_name.to_owned(),
            retained_ranges,
            end_cursor: end.clone(),
        }];
        let topology = self.client.admin().topology().await?;
        for region in OtherRegion::list_from_topology(&topology) {
            let older_events = region.count_older_events(&trimmed_streams).await;
            match older_events.as_deref() {
                None => {
                    let name = &region.name;
                    return Ok(Some(format!(
                        "cannot check whether region {name} still stores events of this stream"
                    )));
                }
                Some([older_events, ..]) => {
                    let (name, events) = (&region.name, older_events.event_count);
                    return Ok(Some(format!(
                        "{events} events of the stream were deleted in this region, but region {name} \
                         still stores them"
                    )));
                }
                Some([]) => {}
            }
        }
        Ok(None)
    }

    /// Hashes the events in the cluster, starting at `from`, and returns one digest per partition. `event_counts` gives
    /// the number of events to hash in each partition.
    async fn cluster_digests(
        &self,
        event_counts: &EventCountByPartition,
        from: &Cursor,
    ) -> Result<Vec<blake3::Hash>, BackupError> {
        let from = StartFrom::Cursor(from.clone());
        let options = ConsumerOptions { from, timeout: self.idle_timeout, ..ConsumerOptions::default() };
        let mut consumer = self.client.consumer(self.stream_name, options)?;
        let mut prefix_hasher = LeadingEventsHasher::new(event_counts);
        let mut last_progress_at = Instant::now();
        while !prefix_hasher.is_complete() {
            let Ok(item) = timeout_at(last_progress_at + self.idle_timeout, consumer.next()).await else {
                // A timeout means that some of the events were deleted during the read. Return an empty list of
                // digests, so that the comparison with the backup fails.
                return Ok(Vec::new());
            };
            if let Item::Event(event) = item? {
                last_progress_at = Instant::now();
                let (key, value, headers) = (event.key, event.value, event.headers);
                let timestamp = event.timestamp;
                prefix_hasher
                    .hash_if_in_prefix(event.lane.partition, &BatchEvent { key, value, headers, timestamp });
            }
        }
        Ok(prefix_hasher.digests())
    }

    /// Returns one digest per partition, over the partition's first events in the backup. `event_counts` gives the
    /// number of events to hash in each partition.
    async fn backup_digests(
        &self,
        event_counts: &EventCountByPartition,
        progress: &mut BackupProgress,
        on_progress: ProgressCallback<'_>,
    ) -> Result<Vec<blake3::Hash>, BackupError> {
        let mut prefix_hasher = LeadingEventsHasher::new(event_counts);
        let mut batches = MergedBatches::new(self.archive, self.stream_entry);
        while !prefix_hasher.is_complete()
            && let Some(batch) = batches.next().await?
        {
            let partition = batch.lane.partition;
            for mut record in decode_records(batch)? {
                if let Some(shift) = self.id_shift {
                    shift.apply(&mut record.event)?;
                }
                progress.processed_events +=
                    u64::from(prefix_hasher.hash_if_in_prefix(partition, &record.event));
            }
            on_progress(*progress);
        }
        Ok(prefix_hasher.digests())
    }
}

/// Hashes a given number of leading events in each partition.
struct LeadingEventsHasher {
    partition_hashers: BTreeMap<Partition, (u64, blake3::Hasher)>,
}

impl LeadingEventsHasher {
    fn new(event_counts: &EventCountByPartition) -> Self {
        let partition_hashers =
            event_counts.iter().map(|(partition, events)| (*partition, (*events, blake3::Hasher::new())));
        Self { partition_hashers: partition_hashers.collect() }
    }

    fn is_complete(&self) -> bool {
        self.partition_hashers.values().all(|(remaining, _)| *remaining == 0)
    }

    /// Adds an event to its partition's hash. Returns `false`, without hashing the event, if all events of that
    /// partition's prefix are already hashed.
    fn hash_if_in_prefix(&mut self, partition: Partition, event: &BatchEvent) -> bool {
        let Some((remaining, hasher)) =
            self.partition_hashers.get_mut(&partition).filter(|(remaining, _)| *remaining > 0)
        else {
            return false;
        };
        *remaining -= 1;
        let mut hash_field = |bytes: Option<&[u8]>| {
            let length = bytes.map_or(u64::MAX, |bytes| bytes.len() as u64);
            hasher.update(&length.to_le_bytes()).update(bytes.unwrap_or_default());
        };
        hash_field(Some(&event.timestamp.0.to_le_bytes()));
        hash_field(event.key.as_deref());
        hash_field(event.value.as_deref());
        hash_field(Some(&(event.headers.len() as u64).to_le_bytes()));
        for header in &event.headers {
            hash_field(Some(header.key.as_bytes()));
            hash_field(header.value.as_deref());
        }
        true
    }

    fn digests(&self) -> Vec<blake3::Hash> {
        self.partition_hashers.values().map(|(_, hasher)| hasher.finalize()).collect()
    }
}
