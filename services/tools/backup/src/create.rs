//! Creates an incremental backup. Copies the batches added since the previous backup, in their stored form, and writes
//! a manifest that lists both the new batches and those of earlier backups.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Reason, SdkError, StartFrom, StoredItem, v1};
use meridian_types::{Clock as _, Cursor, Lane, Offset, RegionId, StreamId, SystemClock, TenantName};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

use crate::archive::{Archive, PacksByStream};
use crate::billing::Terms;
use crate::extents::{LaneRanges, LaneStarts};
use crate::manifest::{
    AccessControl, GrantEntry, LaneEntry, Manifest, PackEntry, StreamEntry, USAGE_STREAM, encode_settings,
};
use crate::other_regions::{OtherRegion, TrimmedStream};
use crate::pack::{LaneGap, LaneKey, LanePosition, LanePositions, PackBuilder, PackIndex, SealedPack};
use crate::previous::PreviousBackup;
use crate::{
    BackupError, BackupLocation, BackupProgress, ProgressCallback, StreamEventCount, filled_gaps, groups,
    join_task,
};

/// The number of streams that are queried concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// The advice given when there is no intact backup to build on.
const FULL_BACKUP_HINT: &str = "Run `meridian backup create --full` to create a full backup";
/// The reason reported for events that are left out of a backup because a stalled transaction blocks them.
const STALLED_TRANSACTION_REASON: &str = "the events are blocked by a transaction whose region is unreachable; back up again once the region is \
 reachable, or after `meridian transaction skip`";
const OPEN_TRANSACTION_REASON: &str =
    "the events are blocked by an open transaction; back up again once it has ended";
/// The reason reported if only a full backup can fill a gap in an earlier backup without losing other events.
const UNFILLED_GAP_REASON: &str = "this backup is incomplete: an earlier backup missed some events, and only a full backup can add them. \
 Run `meridian backup create --full`. Keep the earlier backups, because they contain events that the \
 cluster no longer stores";
const UNCHECKED_GAP_REASON: &str =
    "cannot check whether the events missing from an earlier backup are now available; run the command again";

/// A summary of a newly created backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSummary {
    /// The backup's number in its location.
    pub backup_number: u64,
    /// The cluster's id.
    pub cluster_uuid: String,
    /// The number of streams in the backup.
    pub stream_count: usize,
    /// The number of consumer groups and work queues in the backup.
    pub group_count: usize,
    /// The number of streams that this client cannot see. They are carried over from the last backup that could read
    /// them.
    pub inaccessible_stream_count: usize,
    /// The total number of events in the backup.
    pub event_count: u64,
    /// The number of events that the previous backup did not have.
    pub new_event_count: u64,
    /// The size of the new events' batches, in bytes.
    pub new_bytes: u64,
    /// Descriptions of what the backup omits, and why. Gaps that the previous backup already had are not repeated.
    pub omissions: Vec<String>,
    /// The number of streams whose backup is missing events that the cluster has, or may have. `omissions` has the
    /// details.
    pub incomplete_stream_count: usize,
    /// The streams in the previous backup that have since been deleted from the cluster.
    pub deleted_streams: Vec<StreamEventCount>,
    /// For each other region, the number of events that the region still retains but that are too old to be in this
    /// backup.
    pub older_events_by_region: BTreeMap<String, Vec<StreamEventCount>>,
    /// The regions that did not respond when asked whether they retain events that are too old to be in this backup.
    pub unreachable_regions: Vec<String>,
}

/// Backs up the catalog and all streams that this client can see. Copies only new events, unless `is_full_backup` is
/// set. Other entries of the previous backup are carried over unless they were deleted from the cluster. `idle_timeout`
/// limits the time without progress.
///
/// # Errors
/// [`BackupError`] if the backup fails. The next run reuses the packs stored so far.
pub async fn create(
    location: &BackupLocation,
    client: &Client,
    is_full_backup: bool,
    idle_timeout: Duration,
    on_progress: ProgressCallback<'_>,
) -> Result<BackupSummary, BackupError> {
    let begun_at_ms = SystemClock.now().0;
    let topology = client.admin().topology().await?;
    let archive = Archive::open_or_create(location, &topology.cluster_uuid).await?;
    let mut previous_backup = PreviousBackup::new(archive.find_backup(None).await?);
    let backup_number = previous_backup.number + 1;
    let stored_packs = archive.list_packs().await?;

    let regions: BTreeMap<RegionId, String> = topology
        .regions
        .iter()
        .filter_map(|region| Some((RegionId(region.id.try_into().ok()?), region.name.clone())))
        .collect();
    let (access, access_as_of) = match read_access_control(client).await? {
        Some(access) => (Some(access), None),
        None => previous_backup.access_and_backup_number.take().unzip(),
    };
    let billing_terms = Box::pin(Terms::read(
        client,
        idle_timeout,
        previous_backup.number,
        previous_backup.billing_config.take(),
    ))
    .await?;
    let mut tenants: BTreeSet<String> = list_user_tenants(client).await?.into_iter().collect();
    let mut listed_streams = Vec::new();
    // Start from the previous backup's share group settings, so that a tenant that these credentials cannot see keeps
    // its settings.
    let mut share_groups = std::mem::take(&mut previous_backup.share_groups);
    for tenant in &tenants {
        let client = tenant_client(client, tenant, idle_timeout)?;
        let streams = client.admin().list_streams().await?;
        share_groups
            .insert(tenant.clone(), Box::pin(crate::share_groups::read_settings(&client.admin())).await?);
        listed_streams.extend(streams.into_iter().map(|stream| (client.clone(), tenant.clone(), stream)));
    }
    let system_client = tenant_client(client, TenantName::system().as_str(), idle_timeout)?;
    let mut omission_messages: Vec<String> = Vec::new();
    match find_usage_stream(&system_client).await? {
        Some((row, true)) => listed_streams.push((system_client, TenantName::system().to_string(), row)),
        Some((_, false)) => omission_messages.push(
            "usage and invoices: the credentials do not have permission to read system/usage".to_owned(),
        ),
        None => {}
    }
    let listed_stream_ids = listed_streams.iter().map(|(_, _, row)| StreamId(row.id)).collect();
    let (inaccessible_entries, mut deleted_streams) = classify_unlisted_streams(
        previous_backup.number,
        previous_backup.take_unlisted_streams(&listed_stream_ids),
        client,
        idle_timeout,
    )
    .await?;
    for incremental_base_entry in &inaccessible_entries {
        if let Some(missing_pack_message) = archive.find_missing_pack(incremental_base_entry, &stored_packs) {
            let (tenant, name) = (&incremental_base_entry.tenant, &incremental_base_entry.name);
            return Err(BackupError::Damaged(format!(
                "{missing_pack_message}. These credentials cannot access {tenant}/{name}, so the stream cannot be copied \
                 again. Run `meridian backup create --full` with credentials that can access the stream"
            )));
        }
    }
    tenants.extend(
        inaccessible_entries
            .iter()
            .filter(|incremental_base_entry| !incremental_base_entry.is_usage_stream())
            .map(|incremental_base_entry| incremental_base_entry.tenant.clone()),
    );
    tenants.extend(billing_terms.iter().flat_map(Terms::tenants).cloned());
    if access_as_of.is_some() {
        // Keep the previous backup's tenants, because the grants copied from that backup refer to those tenants.
        tenants.extend(std::mem::take(&mut previous_backup.tenants));
    }

    share_groups.retain(|tenant, groups| tenants.contains(tenant) && !groups.is_empty());

    let mut summary = BackupSummary {
        backup_number,
        cluster_uuid: topology.cluster_uuid.clone(),
        ..BackupSummary::default()
    };
    let total_streams = listed_streams.len();
    let mut streams: Vec<StreamEntry> = Vec::with_capacity(total_streams + inaccessible_entries.len());
    let mut trimmed_streams = Vec::new();
    let stream_ends = listed_streams.into_iter().map(|(client, tenant, row)| async move {
        let name = row.name.clone().unwrap_or_default().stream;
        let (task_client, task_name) = (client.clone(), name.clone());
        let stream_end = join_task(tokio::spawn(async move { task_client.latest(&task_name).await })).await;
        (client, tenant, row, name, stream_end)
    });
    let mut stream_ends = std::pin::pin!(stream::iter(stream_ends).buffered(MAX_CONCURRENT_REQUESTS));
    while let Some((client, tenant, row, name, stream_end)) = stream_ends.next().await {
        let id = StreamId(row.id);
        let previous_entry = previous_backup.streams.remove(&id);
        let incremental_base_entry = previous_entry.as_ref().filter(|_| !is_full_backup);
        let mut copier =
            StreamCopier::new(&archive, id, backup_number, incremental_base_entry, &stored_packs).await?;
        let mut unfilled_gap_reason = None;
        let copied_entry = async {
            let stream_end = stream_end?.cursor;
            if stream_end.stream != id {
                return Ok(None);
            }
            let mut report_progress = |events: u64, bytes: u64| {
                let (events, bytes) = (summary.new_event_count + events, summary.new_bytes + bytes);
                on_progress(BackupProgress {
                    completed_streams: streams.len(),
                    total_streams,
                    events,
                    bytes,
                });
            };
            if let Some(earlier) = incremental_base_entry {
                match Box::pin(filled_gaps::find_filled_gaps(&client, earlier, &stream_end, idle_timeout))
                    .await
                {
                    None => unfilled_gap_reason = Some(UNCHECKED_GAP_REASON),
                    Some(filled_lane_gaps) if filled_lane_gaps.is_empty() => {}
                    Some(filled_lane_gaps) => {
                        let mut gap_filling_copier = Box::pin(StreamCopier::for_recopy(
                            &archive,
                            backup_number,
                            earlier,
                            &filled_lane_gaps,
                        ))
                        .await?;
                        Box::pin(gap_filling_copier.copy_until(
                            &client,
                            &name,
                            &stream_end,
                            &regions,
                            idle_timeout,
                            &mut report_progress,
                        ))
                        .await?;
                        if Box::pin(gap_filling_copier.can_replace_earlier_entry()).await? {
                            copier = gap_filling_copier;
                            return Ok(Some(stream_end));
                        }
                        unfilled_gap_reason = Some(UNFILLED_GAP_REASON);
                    }
                }
            }
            copier
                .copy_until(&client, &name, &stream_end, &regions, idle_timeout, &mut report_progress)
                .await?;
            Ok::<_, BackupError>(Some(stream_end))
        };
        let stream_end = match copied_entry.await {
            Ok(stream_end) => stream_end,
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(error),
        };
        let Some(mut stream_end) = stream_end else {
            // The stream was deleted. If its name has been reused, the next backup covers the new stream.
            deleted_streams.extend(previous_entry.as_ref().map(StreamEntry::event_count));
            continue;
        };
        summary.new_event_count += copier.copied_events;
        summary.new_bytes += copier.copied_bytes;
        let settings = row.settings.unwrap_or_default();
        let reported_gap_count = copier.reported_gap_count;
        let mut copied_entry = copier.finish(&tenant, &name, &settings).await?;
        copied_entry.groups =
            previous_entry.as_ref().map(|previous_entry| previous_entry.groups.clone()).unwrap_or_default();
        omission_messages.extend(copied_entry.omissions(reported_gap_count, &regions));
        omission_messages
            .extend(unfilled_gap_reason.map(|reason| format!("{}: {reason}", copied_entry.qualified_name())));
        summary.incomplete_stream_count +=
            usize::from(unfilled_gap_reason.is_some() || !copied_entry.deferred.is_empty());
        for LaneGap { lane, first, .. } in &copied_entry.deferred {
            stream_end.set(lane.origin(), lane.partition, *first);
        }
        let retained_ranges = LaneRanges::from_entry(&copied_entry);
        if !retained_ranges.all_start_at_zero(&stream_end) {
            trimmed_streams.push(TrimmedStream {
                client,
                tenant,
                name,
                retained_ranges,
                end_cursor: stream_end,
            });
        }
        streams.push(copied_entry);
        on_progress(BackupProgress {
            completed_streams: streams.len(),
            total_streams,
            events: summary.new_event_count,
            bytes: summary.new_bytes,
        });
    }

    // Save the groups after the events, so that the saved positions are recent and few events are redelivered after a
    // restore.
    let tenants_with_streams: BTreeSet<String> = streams
        .iter()
        .filter(|incremental_base_entry| !incremental_base_entry.is_usage_stream())
        .map(|incremental_base_entry| incremental_base_entry.tenant.clone())
        .collect();
    for tenant in tenants_with_streams {
        let admin = tenant_client(client, &tenant, idle_timeout)?.admin();
        let Some(mut saved_groups) =
            Box::pin(groups::export_groups(&admin, regions.values().cloned().collect())).await?
        else {
            omission_messages.push(format!(
                "the groups and queues of tenant {tenant} (to include them, upgrade all nodes to release 0.3.0)"
            ));
            continue;
        };
        for incremental_base_entry in
            streams.iter_mut().filter(|incremental_base_entry| incremental_base_entry.tenant == tenant)
        {
            incremental_base_entry.groups =
                saved_groups.remove(&incremental_base_entry.name).unwrap_or_default();
        }
    }

    summary.inaccessible_stream_count = inaccessible_entries
        .iter()
        .filter(|incremental_base_entry| !incremental_base_entry.is_usage_stream())
        .count();
    streams.extend(inaccessible_entries);
    let manifest = Manifest {
        number: backup_number,
        cluster: topology.cluster_uuid.clone(),
        region: topology.region.clone(),
        begun_at_ms,
        ended_at_ms: SystemClock.now().0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        regions,
        tenants: tenants.into_iter().collect(),
        access,
        access_as_of,
        terms: billing_terms,
        share_groups,
        streams,
    };
    archive.commit_backup(&manifest).await?;
    summary.stream_count = manifest.streams.len();
    summary.group_count =
        manifest.streams.iter().map(|incremental_base_entry| incremental_base_entry.groups.len()).sum();
    summary.event_count = manifest.streams.iter().map(StreamEntry::events).sum();
    summary.omissions = manifest.permission_omissions().chain(omission_messages).collect();
    summary.deleted_streams = deleted_streams;
    if !trimmed_streams.is_empty() {
        for region in OtherRegion::list_from_topology(&topology) {
            let older_events = region.count_older_events(&trimmed_streams).await;
            match older_events {
                Some(older_events) if older_events.is_empty() => {}
                Some(older_events) => {
                    summary.older_events_by_region.insert(region.name, older_events);
                }
                None => summary.unreachable_regions.push(region.name),
            }
        }
    }
    Ok(summary)
}

/// Returns a client of the same nodes for the streams of `tenant`.
pub(crate) fn tenant_client(
    client: &Client,
    tenant: &str,
    idle_timeout: Duration,
) -> Result<Client, BackupError> {
    let tenant = TenantName::new(tenant).map_err(SdkError::from)?;
    Ok(client.with_options(ClientOptions { tenant, retry_for: idle_timeout, ..ClientOptions::default() })?)
}

/// Returns the stream system/usage if this client can see it, and whether the client may read it.
async fn find_usage_stream(system_client: &Client) -> Result<Option<(v1::Stream, bool)>, BackupError> {
    let admin = system_client.admin();
    if !admin.list_tenants().await?.iter().any(|tenant| tenant.name == TenantName::system().as_str()) {
        return Ok(None);
    }
    let is_usage_stream =
        |row: &v1::Stream| row.name.as_ref().is_some_and(|name| name.stream == USAGE_STREAM);
    let Some(row) = admin.list_streams().await?.into_iter().find(is_usage_stream) else { return Ok(None) };
    let resource = format!("{}/{USAGE_STREAM}", TenantName::system());
    Ok(Some((row, admin.check_access(None, "consume", &resource).await?.allowed)))
}

/// Lists the tenants that a restore creates, which are all except `system`.
async fn list_user_tenants(client: &Client) -> Result<Vec<String>, BackupError> {
    let mut tenants: Vec<String> =
        client.admin().list_tenants().await?.into_iter().map(|tenant| tenant.name).collect();
    tenants.retain(|tenant| *tenant != TenantName::system().as_str());
    Ok(tenants)
}

/// Classifies the streams that are in the previous backup but missing from the cluster's current stream list. Returns
/// the streams that may still exist, and the streams that were deleted.
async fn classify_unlisted_streams(
    previous_backup_number: u64,
    unlisted_entries: Vec<StreamEntry>,
    client: &Client,
    idle_timeout: Duration,
) -> Result<(Vec<StreamEntry>, Vec<StreamEventCount>), BackupError> {
    let lookups = unlisted_entries.into_iter().map(|entry| async move {
        let client = tenant_client(client, &entry.tenant, idle_timeout)?;
        let stream_lookup_result = client.admin().get_stream(&entry.name).await.map_err(BackupError::from);
        let event_count = entry.event_count();
        Ok::<_, BackupError>((
            PreviousBackup::carry_forward_stream(previous_backup_number, entry, stream_lookup_result)?,
            event_count,
        ))
    });
    let results: Vec<(Option<StreamEntry>, StreamEventCount)> =
        stream::iter(lookups).buffered(MAX_CONCURRENT_REQUESTS).try_collect().await?;
    let (mut inaccessible_entries, mut deleted_streams) = (Vec::new(), Vec::new());
    for (carried_entry, event_count) in results {
        match carried_entry {
            Some(entry) => inaccessible_entries.push(entry),
            None => deleted_streams.push(event_count),
        }
    }
    Ok((inaccessible_entries, deleted_streams))
}

/// Reads service accounts, grants and home tenants. Returns `None` if this client lacks permission.
async fn read_access_control(client: &Client) -> Result<Option<AccessControl>, BackupError> {
    let admin = client.admin();
    let accounts = match admin.list_service_accounts().await {
        Ok(accounts) => accounts,
        Err(SdkError::Refused(error)) if error.reason == Reason::PermissionDenied => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let grants = admin.list_grants().await?.into_iter();
    let home_tenants = match admin.list_home_tenants().await {
        // Older nodes have no home tenants.
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Vec::new(),
        home_tenants => home_tenants?,
    };
    let to_home_entry = |v1::HomeTenant { principal, tenant, automatic }| {
        (principal, crate::manifest::HomeRegionEntry { tenant, automatic })
    };
    Ok(Some(AccessControl {
        home_tenants: home_tenants.into_iter().map(to_home_entry).collect(),
        service_accounts: accounts.into_iter().map(|account| (account.name, account.description)).collect(),
        grants: grants
            .map(|v1::Grant { principal, role, resource }| GrantEntry { principal, role, resource })
            .collect(),
    }))
}

/// Copies one stream into packs.
struct StreamCopier<'a> {
    archive: &'a Archive,
    stream_id: StreamId,
    /// The number of the backup that is being created.
    backup_number: u64,
    positions: LanePositions,
    lane_start_offsets: LaneStarts,
    packs: Vec<PackEntry>,
    gaps: Vec<LaneGap>,
    /// The number of entries in `gaps` that an earlier backup has reported.
    reported_gap_count: usize,
    deferred_ranges: Vec<LaneGap>,
    /// The earlier backup's entry for this stream, set only if the stream is being copied again to fill a gap.
    entry_being_recopied: Option<&'a StreamEntry>,
    /// True if the cluster has deleted events that the earlier backup has.
    has_lost_events: bool,
    pack_builder: PackBuilder,
    /// The upload of the previous pack, which runs while the next one fills.
    pending_write: Option<JoinHandle<Result<(), BackupError>>>,
    copied_events: u64,
    copied_bytes: u64,
}

impl<'a> StreamCopier<'a> {
    /// Resumes where the previous backup ended, or where an interrupted run of this backup stopped.
    async fn new(
        archive: &'a Archive,
        id: StreamId,
        backup: u64,
        previous: Option<&StreamEntry>,
        stored_packs: &PacksByStream,
    ) -> Result<Self, BackupError> {
        if let Some(missing_pack_message) =
            previous.and_then(|previous| archive.find_missing_pack(previous, stored_packs))
        {
            return Err(BackupError::Damaged(format!("{missing_pack_message}. {FULL_BACKUP_HINT}")));
        }
        let mut copier = Self::from_entry(archive, id, backup, previous);
        for (entry, index) in
            archive.resumable_packs(id, backup, copier.last_pack_hash(), stored_packs).await?
        {
            copier.add_pack(entry, index);
        }
        Ok(copier)
    }

    fn from_entry(
        archive: &'a Archive,
        stream_id: StreamId,
        backup_number: u64,
        previous: Option<&StreamEntry>,
    ) -> Self {
        Self {
            archive,
            stream_id,
            backup_number,
            positions: previous.map(StreamEntry::positions).unwrap_or_default(),
            lane_start_offsets: previous.map(LaneStarts::from_entry).unwrap_or_default(),
            packs: previous.map(|previous| previous.packs.clone()).unwrap_or_default(),
            gaps: previous.map(|previous| previous.lacking.clone()).unwrap_or_default(),
            reported_gap_count: previous.map_or(0, |previous| previous.lacking.len()),
            deferred_ranges: Vec::new(),
            entry_being_recopied: None,
            has_lost_events: false,
            pack_builder: PackBuilder::default(),
            pending_write: None,
            copied_events: 0,
            copied_bytes: 0,
        }
    }

    /// Creates a copier that copies part of the stream again to fill gaps. The packs of `earlier` are reused until the
    /// first pack that records a gap in `filled_lane_gaps`.
    async fn for_recopy(
        archive: &'a Archive,
        backup: u64,
        earlier: &'a StreamEntry,
        filled_lane_gaps: &[LaneGap],
    ) -> Result<Self, BackupError> {
        let mut copier = Self {
            entry_being_recopied: Some(earlier),
            ..Self::from_entry(archive, earlier.id, backup, None)
        };
        let (mut is_reused, mut start_positions) = (true, BTreeMap::<LaneKey, Offset>::new());
        for entry in &earlier.packs {
            let pack_index = archive.read_index(earlier.id, entry).await?.ok_or_else(|| {
                BackupError::Damaged(format!(
                    "cannot read a backup file of stream {}. {FULL_BACKUP_HINT}",
                    earlier.qualified_name()
                ))
            })?;
            is_reused &= !pack_index.lacking.iter().any(|gap| filled_lane_gaps.contains(gap));
            if is_reused {
                copier.add_pack(entry.clone(), pack_index);
                continue;
            }
            let gaps = pack_index.lacking.iter().map(|gap| (gap.lane, gap.first));
            for (lane, from) in gaps.chain(pack_index.lanes.iter().map(|part| (part.lane, part.from))) {
                start_positions.entry(lane).and_modify(|start| *start = from.min(*start)).or_insert(from);
            }
        }
        copier.reported_gap_count = copier.gaps.len();
        // If a lane appears only in the packs being replaced, read it from its original start. Any events that the
        // cluster has deleted since then are detected as a gap.
        let start_positions = LanePositions(
            start_positions
                .into_iter()
                .map(|(lane, next)| (lane, LanePosition { next, events: 0 }))
                .collect(),
        );
        copier.pack_builder.set_lane_starts(&start_positions.cursor(earlier.id), &copier.positions);
        for (lane, start) in start_positions.0 {
            copier.lane_start_offsets.record_start(lane, start.next);
            copier.positions.0.entry(lane).or_insert(start);
        }
        Ok(copier)
    }

    /// Returns whether the new copy of the stream has every event of the earlier backup's copy, and can therefore
    /// replace that copy. Only events beyond the earlier copy's count are reported as newly copied.
    async fn can_replace_earlier_entry(&mut self) -> Result<bool, BackupError> {
        let Some(earlier) = self.entry_being_recopied.filter(|_| !self.has_lost_events) else {
            return Ok(false);
        };
        if !self.pack_builder.is_empty() {
            self.flush_pack().await?;
        }
        let events: u64 = self.positions.0.values().map(|reached| reached.events).sum();
        self.copied_events = events.saturating_sub(earlier.events());
        let is_lane_fully_recopied = |entry: &LaneEntry| {
            let (new_position, old_position) = (self.positions.0.get(&entry.lane), entry.reached);
            new_position.is_some_and(|new_position| {
                new_position.next >= old_position.next && new_position.events >= old_position.events
            })
        };
        Ok(earlier.lanes.iter().all(is_lane_fully_recopied))
    }

    /// Returns the BLAKE3 hash of the last pack.
    fn last_pack_hash(&self) -> Option<&str> {
        self.packs.last().map(|pack| pack.blake3.as_str())
    }

    fn add_pack(&mut self, entry: PackEntry, index: PackIndex) {
        self.positions.advance(&index.lanes);
        index.lanes.iter().for_each(|part| self.lane_start_offsets.record_start(part.lane, part.from));
        self.gaps.extend(index.lacking);
        self.packs.push(entry);
    }

    /// Fails if the last pack of an earlier backup is corrupt. Packs before it are only checked by `verify`.
    async fn check_last_pack(&self) -> Result<(), BackupError> {
        let Some(last_pack) = self.packs.last().filter(|pack| pack.backup < self.backup_number) else {
            return Ok(());
        };
        match self.archive.check_pack(self.stream_id, last_pack).await? {
            Some(mismatch) => Err(BackupError::Damaged(format!("{mismatch}. {FULL_BACKUP_HINT}"))),
            None => Ok(()),
        }
    }

    /// Copies the new events up to `end`.
    async fn copy_until(
        &mut self,
        client: &Client,
        name: &str,
        end: &Cursor,
        regions: &BTreeMap<RegionId, String>,
        idle_timeout: Duration,
        on_progress: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<(), BackupError> {
        let has_new_events = |(lane, next): &(Lane, Offset)| {
            let copied_position = self.positions.0.get(&(*lane).into());
            *next > copied_position.map_or(Offset::ZERO, |copied_position| copied_position.next)
        };
        let mut pending_lane_ends: HashMap<Lane, Offset> = end.lanes().filter(has_new_events).collect();
        if pending_lane_ends.is_empty() {
            return Ok(());
        }
        self.check_last_pack().await?;
        let mut is_first_read = self.positions.0.is_empty();
        let from = match is_first_read {
            true => StartFrom::Start,
            false => StartFrom::Cursor(self.positions.cursor(self.stream_id)),
        };
        if !is_first_read {
            // Record offset 0 as the start of each lane that is not in the cursor. Such a lane is read from offset 0,
            // even if its first events were aborted.
            for lane in pending_lane_ends.keys().map(|lane| LaneKey::from(*lane)) {
                if !self.positions.0.contains_key(&lane) {
                    self.lane_start_offsets.record_start(lane, Offset::ZERO);
                }
            }
        }
        let options = ConsumerOptions { from, timeout: idle_timeout, ..ConsumerOptions::default() };
        let mut consumer = client.consumer(name, options)?;
        let mut last_progress_at = Instant::now();
        while !pending_lane_ends.is_empty() && !self.has_lost_events {
            let Ok(item) = timeout_at(last_progress_at + idle_timeout, consumer.next_batch()).await else {
                let open_transactions = Box::pin(timeout(idle_timeout, client.open_transactions(name))).await;
                let open_transactions = open_transactions.ok().and_then(Result::ok).unwrap_or_default();
                return match self.defer_open_transactions(&open_transactions, &mut pending_lane_ends) {
                    true => Ok(()),
                    false => Err(stalled_error(name, &pending_lane_ends, regions, idle_timeout)),
                };
            };
            let item = item?;
            let is_batch = matches!(item, StoredItem::Batch(_));
            if let StoredItem::Mark(mark) = &item {
                let stalled_transactions = consumer.stalled_transactions().borrow().clone();
                self.defer_stalled_lanes(&stalled_transactions, &mark.cursor, &mut pending_lane_ends);
            }
            if self.add_item(item, &mut pending_lane_ends) {
                last_progress_at = Instant::now();
            }
            if is_batch {
                on_progress(self.copied_events, self.copied_bytes);
            }
            // Record each lane's start offset now, because the region reports the start offsets only once. Without a
            // recorded position, the next backup would read the lane from offset 0.
            if std::mem::take(&mut is_first_read)
                && let Some(cursor) = consumer.cursor()
            {
                self.pack_builder.set_lane_starts(cursor, &self.positions);
                cursor
                    .lanes()
                    .for_each(|(lane, first)| self.lane_start_offsets.record_start(lane.into(), first));
            }
            if self.pack_builder.is_full() {
                self.flush_pack().await?;
                // Do not count the upload time against the timeout.
                last_progress_at = Instant::now();
            }
        }
        Ok(())
    }

    /// Stops waiting for each lane whose read has reached a stalled transaction, and records the lane's remaining range
    /// as deferred.
    fn defer_stalled_lanes(
        &mut self,
        stalled_transactions: &[v1::StalledTransaction],
        read_cursor: &Cursor,
        pending_lane_ends: &mut HashMap<Lane, Offset>,
    ) {
        for stall in stalled_transactions {
            let Some(Ok(lane)) = stall.lane.as_ref().map(Lane::try_from) else { continue };
            let transaction_start = Offset(stall.first);
            if read_cursor.next(lane.origin, lane.partition) >= transaction_start
                && let Some(next) = pending_lane_ends.remove(&lane)
            {
                self.deferred_ranges.push(LaneGap {
                    lane: lane.into(),
                    first: transaction_start,
                    next,
                    reason: STALLED_TRANSACTION_REASON.to_owned(),
                });
            }
        }
    }

    /// Defers all unfinished lanes to the next backup if an open transaction blocks one of them, because the other
    /// lanes may share keys with the blocked lane. Returns whether lanes were deferred.
    fn defer_open_transactions(
        &mut self,
        open_transactions: &[(Lane, Offset)],
        pending_lane_ends: &mut HashMap<Lane, Offset>,
    ) -> bool {
        let waits_for_open_transaction = open_transactions
            .iter()
            .any(|(lane, first)| pending_lane_ends.get(lane).is_some_and(|end| first < end));
        if waits_for_open_transaction {
            let to_deferred_range = |(lane, next): (Lane, Offset)| LaneGap {
                lane: lane.into(),
                first: Offset::ZERO,
                next,
                reason: OPEN_TRANSACTION_REASON.to_owned(),
            };
            self.deferred_ranges.extend(pending_lane_ends.drain().map(to_deferred_range));
        }
        waits_for_open_transaction
    }

    /// Adds a consumed batch, gap or cursor update to the pack. Returns whether the copy made progress, which is false
    /// for a cursor update and for a batch of a completed lane.
    fn add_item(&mut self, item: StoredItem, pending_lane_ends: &mut HashMap<Lane, Offset>) -> bool {
        match item {
            StoredItem::Batch(batch) => {
                let is_lane_pending = pending_lane_ends.contains_key(&batch.lane);
                self.copied_events += u64::from(batch.events);
                self.copied_bytes += batch.bytes.len() as u64;
                self.pack_builder.add_batch(&batch, &self.positions);
                advance_lane(pending_lane_ends, batch.lane, batch.base.plus(u64::from(batch.events)));
                is_lane_pending
            }
            StoredItem::Gap(gap) => {
                self.has_lost_events |= self
                    .entry_being_recopied
                    .is_some_and(|earlier| filled_gaps::overlaps_backed_up_events(earlier, &gap));
                advance_lane(pending_lane_ends, gap.lane, gap.next);
                self.pack_builder.add_gap(gap, &self.positions);
                true
            }
            StoredItem::Mark(mark) => {
                mark.cursor.lanes().for_each(|(lane, next)| advance_lane(pending_lane_ends, lane, next));
                self.pack_builder.advance_to(&mark.cursor, &self.positions);
                false
            }
        }
    }

    /// Seals the current pack and starts uploading it. At most one upload is in flight.
    async fn flush_pack(&mut self) -> Result<(), BackupError> {
        self.wait_for_write().await?;
        let previous_pack_hash = self.last_pack_hash().map(str::to_owned);
        let SealedPack { index, blake3_hash, header_and_batches } =
            std::mem::take(&mut self.pack_builder).seal(self.stream_id, previous_pack_hash);
        let entry = PackEntry {
            backup: self.backup_number,
            blake3: blake3_hash.to_hex().to_string(),
            bytes: header_and_batches.iter().map(|part| part.len() as u64).sum(),
        };
        let (archive, id, pack_entry) = (self.archive.clone(), self.stream_id, entry.clone());
        self.add_pack(entry, index);
        self.pending_write =
            Some(tokio::spawn(async move { archive.write_pack(id, &pack_entry, header_and_batches).await }));
        Ok(())
    }

    async fn wait_for_write(&mut self) -> Result<(), BackupError> {
        match self.pending_write.take() {
            Some(pending_write) => join_task(pending_write).await,
            None => Ok(()),
        }
    }

    async fn finish(
        mut self,
        tenant: &str,
        name: &str,
        settings: &v1::StreamSettings,
    ) -> Result<StreamEntry, BackupError> {
        if !self.pack_builder.is_empty() {
            self.flush_pack().await?;
        }
        self.wait_for_write().await?;
        let lanes = self.positions.0.iter().map(|(&lane, &next_offset_to_copy)| LaneEntry {
            lane,
            reached: next_offset_to_copy,
            first: self.lane_start_offsets.start_after_gaps(lane, &self.gaps),
        });
        let lanes: Vec<LaneEntry> = lanes.collect();
        let mut deferred_ranges = std::mem::take(&mut self.deferred_ranges);
        // A range that was deferred because of an open transaction may have been read since, if the transaction ended
        // while other lanes were read. Keep only the parts that are still unread.
        deferred_ranges.retain_mut(|gap| {
            let next_offset_to_copy = self
                .positions
                .0
                .get(&gap.lane)
                .map_or(Offset::ZERO, |next_offset_to_copy| next_offset_to_copy.next);
            gap.first = gap.first.max(next_offset_to_copy);
            gap.first < gap.next
        });
        deferred_ranges.sort_by_key(|gap| gap.lane);
        Ok(StreamEntry {
            id: self.stream_id,
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            partitions: settings.partitions,
            settings: encode_settings(settings),
            lanes,
            packs: self.packs,
            lacking: self.gaps,
            deferred: deferred_ranges,
            as_of: None,
            groups: Vec::new(),
        })
    }
}

/// Removes `lane` from `pending_lane_ends` if `next` has reached its end.
fn advance_lane(pending_lane_ends: &mut HashMap<Lane, Offset>, lane: Lane, next: Offset) {
    if pending_lane_ends.get(&lane).is_some_and(|end| next >= *end) {
        pending_lane_ends.remove(&lane);
    }
}

/// Builds the timeout error for lanes that have unread events but deliver none, although no open transaction blocks
/// them.
fn stalled_error(
    name: &str,
    pending_lane_ends: &HashMap<Lane, Offset>,
    regions: &BTreeMap<RegionId, String>,
    idle_timeout: Duration,
) -> BackupError {
    let lane = pending_lane_ends.keys().min().map(|lane| {
        let region = regions.get(&lane.origin.region).cloned().unwrap_or_else(|| lane.origin.to_string());
        format!("partition {} from {region}", lane.partition)
    });
    BackupError::Stalled(format!(
        "timed out reading stream {name}: no event arrived for {} s, although {} has more events. Check \
         `meridian shard list`, then run the command again to resume",
        idle_timeout.as_secs(),
        lane.unwrap_or_default()
    ))
}

#[cfg(test)]
#[path = "create_tests.rs"]
mod tests;
