//! Saves the consumer groups and work queues of all regions, and recreates them on a restored stream.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Admin, Client, GroupScope, Latest, Reason, SdkError, StartFrom, v1};
use meridian_types::{Cursor, Lane, Offset, Partition};
use tokio::time::{Instant, sleep};

use crate::BackupError;
use crate::archive::Archive;
use crate::group_progress::GroupProgressTranslator;
use crate::manifest::{GroupEntry, StreamEntry};
use crate::merge::MergedBatches;

const MAX_CONCURRENT_GROUP_READS: usize = 16;
const MIRRORING_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the groups of a tenant, by stream name. Returns `None` if the nodes' release cannot export groups.
pub(crate) async fn export_groups(
    admin: &Admin,
    topology: &v1::GetTopologyResponse,
) -> Result<Option<HashMap<String, Vec<GroupEntry>>>, BackupError> {
    let mut group_keys = BTreeSet::new();
    for region in topology.regions.iter().chain(&topology.removed_regions) {
        for group in admin.list_groups_of_region(&region.name).await? {
            group_keys.insert((group.stream.unwrap_or_default().stream, group.group, group.active_region));
        }
    }
    let group_state_requests = group_keys.into_iter().map(|(stream, name, region)| async move {
        match admin.group_state(&stream, &name, &region).await {
            Ok(state) => Ok(Some((stream, GroupEntry { name, region, state }))),
            Err(SdkError::Refused(error))
                if matches!(error.reason, Reason::GroupNotFound | Reason::StreamNotFound) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    });
    let results: Vec<_> =
        match stream::iter(group_state_requests).buffered(MAX_CONCURRENT_GROUP_READS).try_collect().await {
            Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => return Ok(None),
            results => results?,
        };
    let mut groups: HashMap<String, Vec<GroupEntry>> = HashMap::new();
    for (stream, group) in
        results.into_iter().flatten().filter(|(_, group)| can_group_still_run(group, &topology.regions))
    {
        groups.entry(stream).or_default().push(group);
    }
    Ok(Some(groups))
}

/// Whether the group can still run. A regional group ends with its region, but a global group moves to another.
fn can_group_still_run(group: &GroupEntry, live_regions: &[v1::Region]) -> bool {
    group.settings().scope() == v1::GroupScope::Global
        || live_regions.iter().any(|region| region.name == group.region)
}

/// The outcome of restoring groups and queues.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoredGroups {
    /// The number of groups and queues that were restored.
    pub restored_count: usize,
    /// The groups that will receive already handled events again, with the number of such events.
    pub redelivered_events_by_group: BTreeMap<String, u64>,
    /// The queues with dead letters that cannot be redriven because the backup lacks their events, with the number of
    /// such dead letters.
    pub orphaned_dead_letters_by_queue: BTreeMap<String, usize>,
    /// A message for each group that was not fully restored, with the reason.
    pub failure_messages: Vec<String>,
}

/// The action to take if a group already exists on the restored stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExistingGroupPolicy {
    /// Leave the group unchanged, because the stream was complete before this restore and the group may have advanced.
    Keep,
    /// Set only the group's position. The stream existed before the restore, so the user chose the group's settings.
    SetPosition,
    /// Replace the group's position and settings, because a running consumer created it with defaults on the newly
    /// restored stream.
    Overwrite,
}

/// A restored stream whose groups are to be recreated.
pub(crate) struct GroupRestore<'a> {
    pub archive: &'a Archive,
    pub stream_entry: &'a StreamEntry,
    /// The stream's new name.
    pub stream_name: &'a str,
    /// A client of the region that restored the events, for the stream's tenant.
    pub client: &'a Client,
    /// The clients through which groups are restored, keyed by the name of the group's region in the backup.
    pub region_clients: &'a BTreeMap<String, Client>,
    pub existing_group_policy: ExistingGroupPolicy,
    pub idle_timeout: Duration,
}

/// Maps restored events to their offsets in the new stream.
struct RestoredOffsets {
    stream_end: Latest,
    /// The number of restored events in each partition. The restored events are at the end of their lane.
    restored_event_counts: BTreeMap<Partition, u64>,
}

impl RestoredOffsets {
    fn offset_of_event(&self, partition: Partition, number: u64) -> Offset {
        let end = self.stream_end.cursor.next(self.stream_end.confirmed, partition);
        Offset(
            end.0.saturating_sub(self.restored_event_counts.get(&partition).copied().unwrap_or(0)) + number,
        )
    }

    fn lane(&self, partition: Partition) -> Lane {
        Lane { stream: self.stream_end.cursor.stream, partition, origin: self.stream_end.confirmed }
    }
}

impl GroupRestore<'_> {
    /// Restores the stream's groups. `stream_end` is the end of the stream after its events were restored.
    pub async fn run(&self, stream_end: Latest, outcome: &mut RestoredGroups) -> Result<(), BackupError> {
        let groups = &self.stream_entry.groups;
        let mut progress: Vec<GroupProgressTranslator> =
            groups.iter().map(|group| GroupProgressTranslator::new(&group.state)).collect();
        let mut restored_offsets = RestoredOffsets { stream_end, restored_event_counts: BTreeMap::new() };
        let mut batches = MergedBatches::new(self.archive, self.stream_entry);
        while let Some(batch) = batches.next().await? {
            let restored_count =
                restored_offsets.restored_event_counts.entry(batch.lane.partition).or_default();
            for group in &mut progress {
                group.add_batch(batch.lane, batch.base_offset.0..batch.end_offset().0, *restored_count);
            }
            *restored_count += u64::from(batch.event_count);
        }
        let mut unavailable_regions: BTreeMap<&str, String> = BTreeMap::new();
        for (group, progress) in groups.iter().zip(&progress) {
            let (tenant, region) = (&self.stream_entry.tenant, group.region.as_str());
            let group_description =
                format!("group {} of {tenant}/{} in region {region}", group.name, self.stream_name);
            let is_global = group.settings().scope() == v1::GroupScope::Global;
            let result = match (self.region_clients.get(region), unavailable_regions.get(region)) {
                // Restore a global group in this region, whichever region it came from, because the group moves
                // automatically to the region where its members run.
                _ if is_global => {
                    self.restore(self.client, group, progress, &restored_offsets, outcome).await
                }
                (Some(client), None) => {
                    self.restore(client, group, progress, &restored_offsets, outcome).await
                }
                (Some(_), Some(reason)) => Err(BackupError::InvalidInput(reason.clone())),
                (None, _) => Err(BackupError::InvalidInput(
                    "the cluster has no nodes in the group's region".to_owned(),
                )),
            };
            match result {
                Ok(None) => {}
                Ok(Some(redelivered_count)) => {
                    outcome.restored_count += 1;
                    let orphaned_dead_letter_count = progress.orphaned_dead_letter_count();
                    outcome.orphaned_dead_letters_by_queue.extend(
                        (orphaned_dead_letter_count > 0)
                            .then(|| (group_description.clone(), orphaned_dead_letter_count)),
                    );
                    outcome
                        .redelivered_events_by_group
                        .extend((redelivered_count > 0).then_some((group_description, redelivered_count)));
                }
                Err(error) => {
                    if matches!(
                        error,
                        BackupError::Stalled(_) | BackupError::Client(SdkError::Unreachable { .. })
                    ) {
                        unavailable_regions.insert(region, error.to_string());
                    }
                    outcome.failure_messages.push(format!(
                        "cannot restore {group_description}: {error}. Fix the cause, delete the group if it exists, \
                         and run the same command again"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Restores one consumer group or work queue. Returns how many already handled events it will receive again, or
    /// `None` if it already exists and was left unchanged.
    async fn restore(
        &self,
        client: &Client,
        group: &GroupEntry,
        progress: &GroupProgressTranslator,
        offsets: &RestoredOffsets,
        outcome: &mut RestoredGroups,
    ) -> Result<Option<u64>, BackupError> {
        self.wait_until_mirrored(client, &offsets.stream_end.cursor).await?;
        let (admin, stream, name, settings) =
            (client.admin(), self.stream_name, &group.name, group.settings());
        let group_exists = match admin.get_group(stream, name).await {
            Ok(_) if self.existing_group_policy == ExistingGroupPolicy::Keep => return Ok(None),
            Ok(_) => true,
            Err(SdkError::Refused(error)) if error.reason == Reason::GroupNotFound => false,
            Err(error) => return Err(error.into()),
        };
        // Default each lane's position to the end of the stream, because a lane without restored events has nothing to
        // consume: the lane is empty, or was emptied before the restore.
        let mut cursor = offsets.stream_end.cursor.clone();
        for &partition in offsets.restored_event_counts.keys() {
            cursor.set(
                offsets.stream_end.confirmed,
                partition,
                offsets.offset_of_event(partition, progress.first_unhandled_index(partition)),
            );
        }
        let start_position = || StartFrom::Cursor(cursor.clone());
        if group_exists {
            admin.reset_group(stream, name, start_position(), false).await?;
        }
        let restores_settings = !group_exists || self.existing_group_policy == ExistingGroupPolicy::Overwrite;
        if restores_settings {
            let scope = (settings.scope() == v1::GroupScope::Global).then_some(GroupScope::Global);
            if let Some(mut queue) = settings.queue.clone() {
                if stream != self.stream_entry.name {
                    // Clear the dead-letter stream's name, so that the restored queue does not share that stream with
                    // the original queue, which may still use it.
                    queue.dead_letters.clear();
                }
                admin.put_queue(stream, name, queue, start_position()).await?;
            } else if !group_exists {
                admin.create_group(stream, name, start_position(), scope).await?;
            }
            // A new consumer group was created with its scope, so skip `set_group_scope`, which nodes of release 0.2.0
            // do not support.
            if let Some(scope) = scope.filter(|_| group_exists || settings.queue.is_some()) {
                admin.set_group_scope(stream, name, scope).await?;
            }
        }
        let redelivered_count = match settings.queue {
            Some(_) => self.restore_jobs(&admin, name, progress, offsets).await?,
            None => self.restore_positions(&admin, group, progress, offsets, &cursor).await?,
        };
        // The new cluster may have too few regions, which must not cost the group its positions.
        if settings.majority_lease
            && restores_settings
            && let Err(error) = Box::pin(admin.set_group_majority_lease(stream, name, true)).await
        {
            outcome.failure_messages.push(format!(
                "restored group {name} of stream {stream} without its majority lease: {error}"
            ));
        }
        // Enable deletion protection last, so that a group whose restore has failed can be deleted.
        if settings.deletion_protection && restores_settings {
            admin.set_group_deletion_protection(stream, name, true).await?;
        }
        Ok(Some(redelivered_count))
    }

    /// Commits the positions of a consumer group, because Kafka consumers see only committed positions.
    async fn restore_positions(
        &self,
        admin: &Admin,
        group: &GroupEntry,
        progress: &GroupProgressTranslator,
        offsets: &RestoredOffsets,
        cursor: &Cursor,
    ) -> Result<u64, BackupError> {
        let mut committed_cursor = Cursor::start(cursor.stream);
        for partition in group.state.committed_partitions.iter().copied().map(Partition) {
            let origin = offsets.stream_end.confirmed;
            committed_cursor.set(origin, partition, cursor.next(origin, partition));
        }
        if committed_cursor.lanes().next().is_some()
            && !admin.set_positions(self.stream_name, &group.name, &committed_cursor, Vec::new()).await?
        {
            return Err(BackupError::InvalidInput("the group has active members; stop them".to_owned()));
        }
        Ok(progress.handled_ranges_after_position().map(|(_, range)| range.end - range.start).sum())
    }

    async fn restore_jobs(
        &self,
        admin: &Admin,
        queue: &str,
        progress: &GroupProgressTranslator,
        offsets: &RestoredOffsets,
    ) -> Result<u64, SdkError> {
        let mut handled_offset_ranges = Vec::new();
        for (partition, range) in progress.handled_ranges_after_position() {
            let [first, next] =
                [range.start, range.end].map(|number| offsets.offset_of_event(partition, number).0);
            handled_offset_ranges.push(v1::OffsetRange {
                lane: Some(offsets.lane(partition).into()),
                first,
                next,
            });
        }
        let mut jobs = progress.restored_jobs.clone();
        for job in &mut jobs {
            job.origin = Some(offsets.stream_end.confirmed.into());
            job.offset = offsets.offset_of_event(Partition(job.partition), job.offset).0;
        }
        admin.restore_queue(self.stream_name, queue, &handled_offset_ranges, &jobs).await
    }

    /// Waits until the region of `client` has the restored events up to `end`. A work queue in that region must read
    /// those events to write its dead letters.
    async fn wait_until_mirrored(&self, client: &Client, end: &Cursor) -> Result<(), BackupError> {
        let (mut deadline, mut last_seen) = (Instant::now() + self.idle_timeout, None);
        loop {
            match client.latest(self.stream_name).await.map_err(BackupError::from) {
                Ok(latest) if latest.cursor.has_reached(end) => return Ok(()),
                Ok(latest) if last_seen.as_ref() != Some(&latest) => {
                    (deadline, last_seen) = (Instant::now() + self.idle_timeout, Some(latest));
                }
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
            if Instant::now() >= deadline {
                return Err(BackupError::Stalled(
                    "timed out waiting for the restored events to reach the group's region".to_owned(),
                ));
            }
            sleep(MIRRORING_POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_global_groups_outlive_their_region() {
        let regions = [v1::Region { name: "us".into(), ..Default::default() }];
        let is_saved = |region: &str, is_global: bool| {
            let mut settings = v1::StoredGroup::default();
            if is_global {
                settings.set_scope(v1::GroupScope::Global);
            }
            let state = v1::GroupState { settings: Some(settings), ..Default::default() };
            can_group_still_run(
                &GroupEntry { name: "billing".into(), region: region.into(), state },
                &regions,
            )
        };
        assert_eq!([is_saved("us", false), is_saved("eu", false), is_saved("eu", true)], [true, false, true]);
    }
}
