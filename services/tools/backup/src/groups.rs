//! Saves the consumer groups and work queues of all regions, and recreates them on a restored stream.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Admin, Client, GroupScope, Latest, Reason, SdkError, StartFrom, v1};
use meridian_types::{Cursor, Lane, Offset, Partition};
use tokio::time::{Instant, sleep};

use crate::BackupError;
use crate::archive::Archive;
use crate::dead_letters::{ExactStream, find_dead_letters, restore_jobs_from_letters};
use crate::group_mark::{mark_of, read_mark, write_mark};
use crate::group_progress::{GroupProgressTranslator, MissingJobCounter, RestoredProgress};
use crate::manifest::{GroupEntry, StreamEntry};
use crate::merge::MergedBatches;
use crate::schema_id_shift::SchemaIdShift;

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
    /// The queues of compacted streams with unfinished jobs that the backup may lack, with the most that it can lack.
    pub missing_jobs_by_queue: BTreeMap<String, u64>,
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
#[derive(Clone, Copy)]
pub(crate) struct GroupRestore<'a> {
    pub archive: &'a Archive,
    pub stream_entry: &'a StreamEntry,
    /// The stream's new name.
    pub stream_name: &'a str,
    /// A client of the region that restored the events, for the stream's tenant.
    pub client: &'a Client,
    /// The clients through which groups are restored, keyed by the name of the group's region in the backup.
    pub region_clients: &'a BTreeMap<String, Client>,
    /// The streams of this restore that have kept their offsets.
    pub exact_streams: &'a [ExactStream<'a>],
    pub id_shift: Option<&'a SchemaIdShift>,
    pub existing_group_policy: ExistingGroupPolicy,
    /// Precedes the mark of each group that is recreated.
    pub mark_prefix: &'a str,
    pub idle_timeout: Duration,
}

/// Maps restored events to their offsets in the new stream.
struct RestoredOffsets {
    stream_end: Latest,
    /// The number of restored events in each partition. The restored events are at the end of their lane.
    restored_event_counts: BTreeMap<Partition, u64>,
}

impl RestoredOffsets {
    fn translate(&self, group: &GroupEntry, saved: &GroupProgressTranslator) -> RestoredProgress {
        let origin = self.stream_end.confirmed;
        let mut progress = RestoredProgress {
            // A lane without restored events has nothing to consume: it is empty, or was emptied before the restore.
            position: self.stream_end.cursor.clone(),
            jobs: saved.restored_jobs.clone(),
            orphaned_dead_letter_count: saved.orphaned_dead_letter_count(),
            ..RestoredProgress::new(self.stream_end.cursor.stream)
        };
        for &partition in self.restored_event_counts.keys() {
            let offset = self.offset_of_event(partition, saved.first_unhandled_index(partition));
            progress.position.set(origin, partition, offset);
        }
        for partition in group.state.committed_partitions.iter().copied().map(Partition) {
            progress.committed.set(origin, partition, progress.position.next(origin, partition));
        }
        for (partition, range) in saved.handled_ranges_after_position() {
            let [first, next] =
                [range.start, range.end].map(|number| self.offset_of_event(partition, number).0);
            progress.handled.push(v1::OffsetRange { lane: Some(self.lane(partition).into()), first, next });
        }
        for job in &mut progress.jobs {
            job.origin = Some(origin.into());
            job.offset = self.offset_of_event(Partition(job.partition), job.offset).0;
        }
        progress
    }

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
        let (groups, end) = (&self.stream_entry.groups, stream_end.cursor.clone());
        let progress = match self.exact_streams.iter().find(|stream| stream.id == end.stream) {
            Some(stream) => Box::pin(self.exact_progress(*stream)).await?,
            None => Box::pin(self.merged_progress(stream_end)).await?,
        };
        let missing_job_counts = Box::pin(self.count_missing_jobs()).await?;
        let mut unavailable_regions: BTreeMap<&str, String> = BTreeMap::new();
        let admin = self.client.admin();
        let interrupted = Box::pin(read_mark(&admin, self.stream_name)).await?;
        for (index, (group, progress)) in groups.iter().zip(&progress).enumerate() {
            let mut step = *self;
            if interrupted.as_ref().is_some_and(|mark| mark.ends_with(&mark_of(group))) {
                step.existing_group_policy = ExistingGroupPolicy::Overwrite;
            }
            let (tenant, region) = (&self.stream_entry.tenant, group.region.as_str());
            let group_description =
                format!("group {} of {tenant}/{} in region {region}", group.name, self.stream_name);
            let is_global = group.settings().scope() == v1::GroupScope::Global;
            let result = match (self.region_clients.get(region), unavailable_regions.get(region)) {
                // Restore a global group in this region, whichever region it came from, because the group moves
                // automatically to the region where its members run.
                _ if is_global => step.restore(self.client, group, progress, &end, outcome).await,
                (Some(client), None) => step.restore(client, group, progress, &end, outcome).await,
                (Some(_), Some(reason)) => Err(BackupError::InvalidInput(reason.clone())),
                (None, _) => Err(BackupError::InvalidInput(
                    "the cluster has no reachable nodes in the group's region".to_owned(),
                )),
            };
            match result {
                Ok(None) => {}
                Ok(Some((redelivered_count, orphaned_dead_letter_count))) => {
                    outcome.restored_count += 1;
                    if let Some(&count) = missing_job_counts.get(&index).filter(|count| **count > 0) {
                        outcome.missing_jobs_by_queue.insert(group_description.clone(), count);
                    }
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
        Ok(Box::pin(write_mark(&admin, self.stream_name, None)).await?)
    }

    /// Returns how many jobs log compaction may have removed from each queue, by the queue's index among the groups. The
    /// restored queue cannot count them, because the new stream has no compaction history.
    async fn count_missing_jobs(&self) -> Result<BTreeMap<usize, u64>, BackupError> {
        let (entry, mut counters) = (self.stream_entry, BTreeMap::new());
        for (index, group) in entry.groups.iter().enumerate() {
            if entry.is_compacting && group.settings().queue.is_some() {
                counters.insert(index, MissingJobCounter::new(&group.state, entry));
            }
        }
        if counters.values().any(|counter| counter.count > 0) {
            let mut batches = MergedBatches::new(self.archive, entry);
            while let Some(batch) = batches.next().await? {
                for counter in counters.values_mut() {
                    counter.add_batch(batch.lane, batch.base_offset.0..batch.end_offset().0);
                }
            }
        }
        Ok(counters.into_iter().map(|(index, counter)| (index, counter.count)).collect())
    }

    async fn exact_progress(&self, stream: ExactStream<'_>) -> Result<Vec<RestoredProgress>, BackupError> {
        let mut progress = Vec::new();
        for group in &self.stream_entry.groups {
            let saved = GroupProgressTranslator::for_exact_restore(&group.state, stream);
            let (dead_events, queue) = (saved.dead_events(), group.settings().queue.unwrap_or_default());
            let dead_letter_stream = self.exact_streams.iter().find(|other| {
                other.entry.tenant == stream.entry.tenant && other.entry.name == queue.dead_letters
            });
            let mut found = None;
            if let Some(other) = dead_letter_stream.filter(|_| !dead_events.is_empty()) {
                found =
                    Some(find_dead_letters(self.archive, (stream, &group.name), *other, &dead_events).await?);
            }
            let (letters, events) = found.unzip();
            progress.push(RestoredProgress {
                letters,
                ..saved.to_exact_progress(&group.state, stream, &events.unwrap_or_default())
            });
        }
        Ok(progress)
    }

    async fn merged_progress(&self, stream_end: Latest) -> Result<Vec<RestoredProgress>, BackupError> {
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
        Ok(groups
            .iter()
            .zip(&progress)
            .map(|(group, saved)| restored_offsets.translate(group, saved))
            .collect())
    }

    /// Restores one consumer group or work queue. Returns how many already handled events it will receive again and
    /// how many dead letters it cannot redrive, or `None` if it already exists and was left unchanged.
    async fn restore(
        &self,
        client: &Client,
        group: &GroupEntry,
        progress: &RestoredProgress,
        end: &Cursor,
        outcome: &mut RestoredGroups,
    ) -> Result<Option<(u64, usize)>, BackupError> {
        wait_until_mirrored(client, self.stream_name, end, self.idle_timeout).await?;
        let (admin, stream, name, settings) =
            (client.admin(), self.stream_name, &group.name, group.settings());
        let current_filter = match admin.get_group(stream, name).await {
            Ok(_) if self.existing_group_policy == ExistingGroupPolicy::Keep => return Ok(None),
            Ok(current) => Some(current.filter),
            Err(SdkError::Refused(error)) if error.reason == Reason::GroupNotFound => None,
            Err(error) => return Err(error.into()),
        };
        let group_exists = current_filter.is_some();
        let new_filter = Some(settings.filter.as_str())
            .filter(|saved| *saved != current_filter.as_deref().unwrap_or_default());
        let start_position = || StartFrom::Cursor(progress.position.clone());
        if group_exists {
            admin.reset_group(stream, name, start_position(), false).await?;
        }
        let restores_settings = !group_exists || self.existing_group_policy == ExistingGroupPolicy::Overwrite;
        if restores_settings {
            let mark = format!("{}{}", self.mark_prefix, mark_of(group));
            Box::pin(write_mark(&self.client.admin(), stream, Some(mark))).await?;
            let scope = (settings.scope() == v1::GroupScope::Global).then_some(GroupScope::Global);
            if let Some(mut queue) = settings.queue.clone() {
                if stream != self.stream_entry.name {
                    // Clear the dead-letter stream's name, so that the restored queue does not share that stream with
                    // the original queue, which may still use it.
                    queue.dead_letters.clear();
                }
                Box::pin(admin.put_filtered_queue(stream, name, queue, start_position(), new_filter)).await?;
            } else if !group_exists {
                Box::pin(admin.create_filtered_group(
                    stream,
                    name,
                    start_position(),
                    scope,
                    &settings.filter,
                ))
                .await?;
            } else if let Some(filter) = new_filter {
                Box::pin(admin.set_group_filter(stream, name, filter)).await?;
            }
            // A new consumer group was created with its scope, so skip `set_group_scope`, which nodes of release 0.2.0
            // do not support.
            if let Some(scope) = scope.filter(|_| group_exists || settings.queue.is_some()) {
                admin.set_group_scope(stream, name, scope).await?;
            }
        }
        let by_topic = settings.subscription.as_ref().is_some_and(|topics| !topics.origins.is_empty());
        let redelivered_count = match settings.queue {
            Some(_) => self.restore_jobs(&admin, name, progress).await?,
            None => self.restore_positions(&admin, name, progress, by_topic).await?,
        };
        let mut orphaned_count = progress.orphaned_dead_letter_count;
        let exact = self.exact_streams.iter().find(|exact| exact.id == end.stream);
        if let Some(&exact) = exact.filter(|_| !progress.jobs_without_events.is_empty()) {
            let jobs = progress.jobs_without_events.clone();
            let restore = restore_jobs_from_letters(
                self.archive,
                (client, stream),
                (exact, group),
                self.exact_streams,
                self.id_shift,
                jobs,
            );
            match Box::pin(restore).await {
                Ok(count) => orphaned_count -= count,
                Err(error) => outcome.failure_messages.push(format!(
                    "restored queue {name} of stream {stream} without some dead letters: {error}. Fix the cause, \
                     delete the queue, and run the same command again"
                )),
            }
        }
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
        Ok(Some((redelivered_count, orphaned_count)))
    }

    /// Flags a consumer group's restored events as possible redeliveries. Also commits its positions, because Kafka
    /// consumers see only committed positions.
    async fn restore_positions(
        &self,
        admin: &Admin,
        group: &str,
        progress: &RestoredProgress,
        by_topic: bool,
    ) -> Result<u64, BackupError> {
        // A `RestoreQueue` request without jobs sets the flag. Nodes before 0.4.0 reject it for a consumer group.
        match Box::pin(admin.restore_jobs_from_letters(self.stream_name, group, &[])).await {
            Err(SdkError::Refused(error)) if error.reason == Reason::InvalidArgument => {}
            Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => {}
            result => _ = result?,
        }
        if progress.committed.lanes().next().is_some()
            && !admin
                .commit_positions(
                    self.stream_name,
                    group,
                    &progress.committed,
                    progress.notes.clone(),
                    by_topic,
                )
                .await?
        {
            return Err(BackupError::InvalidInput("the group has active members; stop them".to_owned()));
        }
        Ok(progress.handled.iter().map(|range| range.next - range.first).sum())
    }

    async fn restore_jobs(
        &self,
        admin: &Admin,
        queue: &str,
        progress: &RestoredProgress,
    ) -> Result<u64, SdkError> {
        // The letters come first, because they replace the queue's record of its dead-letter stream.
        if let Some(letters) = &progress.letters {
            Box::pin(admin.restore_dead_letters(self.stream_name, queue, letters.clone())).await?;
        }
        let repeated_count =
            admin.restore_queue(self.stream_name, queue, &progress.handled, &progress.jobs).await?;
        Ok(repeated_count + progress.omitted_handled_count)
    }
}

/// Waits until the region of `client` has the restored events up to `end`. A work queue in that region must read
/// those events to write its dead letters.
pub(crate) async fn wait_until_mirrored(
    client: &Client,
    stream_name: &str,
    end: &Cursor,
    idle_timeout: Duration,
) -> Result<(), BackupError> {
    let (mut deadline, mut last_seen) = (Instant::now() + idle_timeout, None);
    loop {
        match client.latest(stream_name).await.map_err(BackupError::from) {
            Ok(latest) if latest.cursor.has_reached(end) => return Ok(()),
            Ok(latest) if last_seen.as_ref() != Some(&latest) => {
                (deadline, last_seen) = (Instant::now() + idle_timeout, Some(latest));
            }
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
        if Instant::now() >= deadline {
            return Err(BackupError::Stalled(
                "timed out waiting for the restored events to be mirrored".to_owned(),
            ));
        }
        sleep(MIRRORING_POLL_INTERVAL).await;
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
