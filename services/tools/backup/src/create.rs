//! Creates an incremental backup. Copies the batches added since the previous backup, in their stored form, and writes
//! a manifest that lists both the new batches and those of earlier backups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_resources::{JsonMessage, empty_if_unsupported};
use meridian_sdk::residency::{active_regions, is_stored_in};
use meridian_sdk::{Client, ClientOptions, Reason, SdkError, v1};
use meridian_types::feature_level::FeatureLevel;
use meridian_types::{Clock as _, RegionId, StreamId, SystemClock, TenantName};

use crate::archive::{Archive, PacksByStream};
use crate::audit::{AUDIT_STREAM, copy_audit_log};
use crate::audit_restore::RESTORED_AUDIT_STREAM;
use crate::billing::BillingConfig;
use crate::clients::{MAX_CONCURRENT_STREAM_QUERIES, tenant_client};
use crate::cluster_settings::{ClusterSettings, read_links, read_replication_factors};
use crate::compaction::{Horizon, HorizonHolds, is_compacting, was_compacted};
use crate::consistency::inconsistency_messages;
use crate::deleted_data::{DeletedData, find_deleted_data, mark_trimmed_streams};
use crate::divergence::has_diverged;
use crate::expiry::has_lost_events;
use crate::extents::LaneRanges;
use crate::manifest::{AccessControl, Base64Protobuf, Manifest, StreamEntry, USAGE_STREAM};
use crate::other_regions::{OtherRegion, TrimmedStream};
use crate::pack::LaneGap;
use crate::previous::carry_forward_stream;
use crate::saved_order::save_order;
use crate::staleness::{StaleItem, record_readers};
use crate::stream_copier::StreamCopier;
use crate::stream_cut::StreamCut;
use crate::tenant_cut::{TenantCut, copy_target, record_layout};
use crate::{
    BackupError, BackupLocation, BackupProgress, ProgressCallback, StreamEventCount, filled_gaps, homes,
    in_place, join_task, schemas,
};

const MAX_CONCURRENT_CUTS: usize = 32;
/// Longer than a node waits for unreachable regions before it returns a cut without them.
const MIN_CUT_TIMEOUT: Duration = Duration::from_secs(30);
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The reason reported if only a full backup can fill a gap in an earlier backup without losing other events.
const FULL_BACKUP_NEEDED_MESSAGE: &str = "this backup is incomplete: an earlier backup missed some events, and only a full backup can add them. \
 Run `meridian backup create --full`. Keep the earlier backups, because they contain events that the \
 cluster no longer stores";
const DIVERGED_MESSAGE: &str = "the cluster has other events than the previous backup at the same offsets, as after a disk \
 rollback, so the stream was copied again. Keep the earlier backups, because they contain events that the \
 cluster no longer stores";
const GAP_CHECK_FAILED_MESSAGE: &str =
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
    /// The number of schema versions in the backup.
    pub schema_count: usize,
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
    /// Describes how the backup may be inconsistent.
    pub inconsistencies: Vec<String>,
    /// The tenants with evidence of split transactions.
    pub tenants_with_failed_cuts: Vec<String>,
    /// The streams whose events were deleted, other than by a trim, before any backup copied them.
    pub streams_with_lost_events: Vec<String>,
    pub stale_items: Vec<StaleItem>,
    /// The streams in the previous backup that have since been deleted from the cluster.
    pub deleted_streams: Vec<StreamEventCount>,
    /// The trimmed and deleted streams whose deleted events are in this backup or an earlier one.
    pub deleted_data: Vec<DeletedData>,
    /// Why `deleted_data` is unknown, if it is.
    pub deleted_data_error: Option<String>,
    /// For each other region, the number of events that the region still retains but that are too old to be in this
    /// backup.
    pub events_older_than_backup_by_region: BTreeMap<String, Vec<StreamEventCount>>,
    /// The regions that did not respond when asked whether they retain events that are too old to be in this backup.
    pub unreachable_regions: Vec<String>,
}

/// Backs up the catalog and all streams that this client can see. Copies only new events, unless `is_full_backup` is
/// set. Other entries of the previous backup are carried over unless they were deleted from the cluster. `idle_timeout`
/// limits the time without progress.
///
/// # Errors
/// [`BackupError`] if the backup fails. The next run reuses the packs stored so far.
pub async fn create_backup(
    location: &BackupLocation,
    client: &Client,
    is_full_backup: bool,
    idle_timeout: Duration,
    on_progress: ProgressCallback<'_>,
) -> Result<BackupSummary, BackupError> {
    let begun_at_ms = SystemClock.now().0;
    let topology = client.admin().topology().await?;
    let archive = Archive::open_or_create(location, &topology.cluster_uuid).await?;
    let mut previous = archive.find_backup(None).await?.unwrap_or_default();
    let mut previous_streams: BTreeMap<StreamId, StreamEntry> =
        previous.streams.into_iter().map(|entry| (entry.id, entry)).collect();
    let backup_number = previous.backup_number + 1;
    let stored_packs = archive.list_packs().await?;

    let regions: BTreeMap<RegionId, String> = topology
        .regions
        .iter()
        .chain(&topology.removed_regions)
        .filter_map(|region| Some((RegionId(region.id.try_into().ok()?), region.name.clone())))
        .collect();
    let previous_access_source = previous.access_control_source_backup.unwrap_or(previous.backup_number);
    let (access, access_control_source_backup) = match read_access_control(client).await? {
        Some(access) => (Some(access), None),
        None => previous.access_control.map(|access| (access, previous_access_source)).unzip(),
    };
    let billing_terms =
        Box::pin(BillingConfig::read(client, idle_timeout, previous.backup_number, previous.billing_config))
            .await?;
    let (mut tenants, mut tenant_regions) = (BTreeSet::new(), previous.tenant_regions);
    let mut tenant_settings = previous.tenant_settings;
    let user_tenants = list_user_tenants(client).await?;
    let mut horizon_holds = HorizonHolds::default();
    let may_compact = topology.active_feature_level >= FeatureLevel::V0_4.number();
    for tenant in user_tenants.iter().filter(|_| may_compact) {
        let client = tenant_client(client, &tenant.name, idle_timeout)?;
        Box::pin(horizon_holds.hold_tenant(&client, &topology.region)).await?;
    }
    // The streams are listed afterwards, so that the list has every stream of the cuts.
    let mut cuts = Box::pin(take_cuts(client, &user_tenants, &topology, idle_timeout)).await?;
    for mut tenant in user_tenants {
        let name = std::mem::take(&mut tenant.name);
        tenant_regions.insert(name.clone(), active_regions(&std::mem::take(&mut tenant.regions)));
        tenant_settings.insert(name.clone(), Base64Protobuf(v1::Tenant { survival_status: None, ..tenant }));
        tenants.insert(name);
    }
    let mut listed_streams = Vec::new();
    // Start from the previous backup's share group settings, so that a tenant that these credentials cannot see keeps
    // its settings.
    let mut share_groups = previous.share_groups;
    for tenant in &tenants {
        let client = tenant_client(client, tenant, idle_timeout)?;
        let streams = client.admin().list_streams().await?;
        share_groups.insert(
            tenant.clone(),
            Box::pin(crate::share_groups::read_share_group_settings(&client.admin())).await?,
        );
        listed_streams.extend(streams.into_iter().map(|stream| (client.clone(), tenant.clone(), stream)));
    }
    let system_client = tenant_client(client, TenantName::system().as_str(), idle_timeout)?;
    let mut omission_messages: Vec<String> = Vec::new();
    match find_system_stream(&system_client, USAGE_STREAM).await? {
        Some((row, true)) => {
            listed_streams.push((system_client.clone(), TenantName::system().to_string(), row))
        }
        Some((_, false)) => omission_messages.push(
            "usage and invoices: the credentials do not have permission to read system/usage".to_owned(),
        ),
        None => {}
    }
    let listed_stream_ids: BTreeSet<StreamId> =
        listed_streams.iter().map(|(_, _, row)| StreamId(row.id)).collect();
    let mut unread_entries: Vec<StreamEntry> = Vec::new();
    for (_, tenant, row) in
        listed_streams.extract_if(.., |(_, _, row)| !is_stored_in(&row.regions, &topology.region))
    {
        let advice = if topology.nodes.iter().any(|node| is_stored_in(&row.regions, &node.region)) {
            "Back it up to another location, with --region"
        } else {
            // The previous backup has the last copy, which pruning would delete.
            let entry = previous_streams.remove(&StreamId(row.id));
            let entry = entry.filter(|entry| archive.find_missing_pack(entry, &stored_packs).is_none());
            unread_entries.extend(entry.map(|entry| entry.mark_carried_over_from(backup_number - 1)));
            "Its regions were removed, so only the events of earlier backups are kept"
        };
        omission_messages.push(format!(
            "{tenant}/{}: the stream is restricted to {}. {advice}",
            row.name.unwrap_or_default().stream,
            active_regions(&row.regions).join(", ")
        ));
    }
    let unlisted_entries: Vec<StreamEntry> =
        previous_streams.extract_if(.., |id, _| !listed_stream_ids.contains(id)).map(|row| row.1).collect();
    let (inaccessible_entries, mut deleted_streams) =
        classify_unlisted_streams(previous.backup_number, unlisted_entries, client, idle_timeout).await?;
    for entry in &inaccessible_entries {
        if let Some(missing_pack_message) = archive.find_missing_pack(entry, &stored_packs) {
            let (tenant, name) = (&entry.tenant, &entry.name);
            return Err(BackupError::Damaged(format!(
                "{missing_pack_message}. These credentials cannot access {tenant}/{name}, so the stream cannot be copied \
                 again. Run `meridian backup create --full` with credentials that can access the stream"
            )));
        }
    }
    tenants.extend(
        inaccessible_entries
            .iter()
            .filter(|entry| !entry.is_usage_stream())
            .map(|entry| entry.tenant.clone()),
    );
    tenants.extend(billing_terms.iter().flat_map(BillingConfig::tenants).cloned());
    if access_control_source_backup.is_some() {
        // Keep the previous backup's tenants, because the grants copied from that backup refer to those tenants.
        tenants.extend(previous.tenants);
    }

    share_groups.retain(|tenant, groups| tenants.contains(tenant) && !groups.is_empty());
    tenant_settings.retain(|tenant, saved| tenants.contains(tenant) && *saved != Base64Protobuf::default());
    tenant_regions.retain(|tenant, regions| tenants.contains(tenant) && !regions.is_empty());

    let mut summary = BackupSummary {
        backup_number,
        cluster_uuid: topology.cluster_uuid.clone(),
        ..BackupSummary::default()
    };
    let total_streams = listed_streams.len();
    let mut streams: Vec<StreamEntry> = Vec::with_capacity(total_streams + inaccessible_entries.len());
    let mut trimmed_streams = Vec::new();
    let mut unheld_stream_ids = BTreeSet::new();
    let stream_ends = listed_streams.into_iter().map(|(client, tenant, row)| async move {
        let name = row.name.clone().unwrap_or_default().stream;
        let (task_client, task_name) = (client.clone(), name.clone());
        let stream_end = join_task(tokio::spawn(async move { task_client.latest(&task_name).await })).await;
        (client, tenant, row, name, stream_end)
    });
    let mut stream_ends = std::pin::pin!(stream::iter(stream_ends).buffered(MAX_CONCURRENT_STREAM_QUERIES));
    while let Some((client, tenant, row, name, stream_end)) = stream_ends.next().await {
        let id = StreamId(row.id);
        let previous_entry = previous_streams.remove(&id);
        if row.restoring {
            omission_messages
                .push(format!("{tenant}/{name}: the stream is being restored; finish the restore first"));
            summary.incomplete_stream_count += 1;
            unread_entries.extend(previous_entry);
            continue;
        }
        let settings = row.settings.clone().unwrap_or_default();
        let horizon = Box::pin(Horizon::read(&client, &row)).await?;
        // A restore in place has appended copies of the previous backup's events.
        let mut incremental_base_entry = previous_entry
            .as_ref()
            .filter(|previous| !is_full_backup && !in_place::was_restored_since(previous, &settings))
            .filter(|previous| horizon.can_continue(previous));
        if let (Some(base), Ok(end)) = (incremental_base_entry, &stream_end)
            && archive.find_missing_pack(base, &stored_packs).is_none()
            && Box::pin(has_diverged(&archive, &client, base, &end.cursor, &horizon)).await?
        {
            omission_messages.push(format!("{tenant}/{name}: {DIVERGED_MESSAGE}"));
            summary.incomplete_stream_count += 1;
            incremental_base_entry = None;
        }
        if let Some((cut, base)) = cuts.get_mut(&tenant).zip(incremental_base_entry) {
            cut.build_on(base);
        }
        let mut cut = cuts.get(&tenant).and_then(|cut| cut.of_stream(id));
        // The packs of an interrupted run may have values whose tombstones have been purged since.
        let mut usable_packs = stored_packs.get(&id).cloned().unwrap_or_default();
        usable_packs.retain(|pack| pack.backup_number < backup_number || !horizon.has_purged());
        let usable_packs = PacksByStream::from([(id, usable_packs)]);
        let mut copier =
            StreamCopier::new(&archive, id, backup_number, incremental_base_entry, &usable_packs).await?;
        let mut unfilled_gap_reason = None;
        let copied_entry = async {
            let stream_end = stream_end?.cursor;
            if stream_end.stream != id {
                return Ok(None);
            }
            let stream_end =
                cut.as_ref().map(|cut| copy_target(cut, &row, &stream_end)).unwrap_or(stream_end);
            let mut report_progress = |events: u64, bytes: u64| {
                let (events, bytes) = (summary.new_event_count + events, summary.new_bytes + bytes);
                on_progress(BackupProgress {
                    completed_streams: streams.len(),
                    total_streams,
                    processed_events: events,
                    processed_bytes: bytes,
                });
            };
            if let Some(earlier) = incremental_base_entry {
                match Box::pin(filled_gaps::find_gaps_now_readable(
                    &client,
                    earlier,
                    &stream_end,
                    idle_timeout,
                ))
                .await
                {
                    None => unfilled_gap_reason = Some(GAP_CHECK_FAILED_MESSAGE),
                    Some(filled_lane_gaps) if filled_lane_gaps.is_empty() => {}
                    Some(_) if horizon.has_purged() => unfilled_gap_reason = Some(FULL_BACKUP_NEEDED_MESSAGE),
                    Some(filled_lane_gaps) => {
                        let mut gap_filling_copier = Box::pin(StreamCopier::for_filling_gaps(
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
                        unfilled_gap_reason = Some(FULL_BACKUP_NEEDED_MESSAGE);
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
            deleted_streams.extend(previous_entry.as_ref().map(StreamEntry::to_stream_event_count));
            continue;
        };
        if !is_compacting(&row) && !was_compacted(&row) {
            unheld_stream_ids.insert(id);
        }
        let added_events =
            copier.copied_events + incremental_base_entry.map_or(0, |earlier| earlier.events_outside_cut);
        summary.new_bytes += copier.copied_bytes;
        let reported_gap_count = copier.already_reported_gap_count;
        let mut copied_entry = copier.finish(&tenant, &name, &settings).await?;
        if let Some((cut, earlier)) = cut.as_mut().zip(incremental_base_entry) {
            let copied = earlier.lane_positions();
            cut.include_earlier(
                &earlier.cut.clone().unwrap_or_else(|| StreamCut::new(&copied.cursor(id))),
                &copied,
            );
        }
        copied_entry.cut = cut;
        copied_entry.is_compacting = is_compacting(&row);
        copied_entry.is_horizon_checked = true;
        copied_entry.events_outside_cut = Box::pin(archive.count_events_outside_cut(&copied_entry)).await?;
        summary.new_event_count += added_events.saturating_sub(copied_entry.events_outside_cut);
        record_layout(&mut copied_entry, &row);
        if let Some(home) = &row.home
            && topology.active_feature_level >= FeatureLevel::V0_4.number()
        {
            let admin = client.admin();
            let omission = Box::pin(save_order(
                (&archive, backup_number),
                &admin,
                &mut copied_entry,
                incremental_base_entry,
                home,
            ))
            .await?;
            omission_messages.extend(omission);
        }
        // The check covers the order too, because a purge merges an ordered stream's cuts.
        Box::pin(Horizon::read(&client, &row)).await?.check_copy(
            &horizon,
            &stream_end,
            &format!("{tenant}/{name}"),
        )?;
        horizon_holds.release(id);
        copied_entry.groups =
            previous_entry.as_ref().map(|previous_entry| previous_entry.groups.clone()).unwrap_or_default();
        copied_entry.may_have_late_events = row.home.as_ref().is_some_and(homes::may_have_late_events);
        if Box::pin(has_lost_events(&client, &copied_entry, previous_entry.as_ref())).await {
            summary.streams_with_lost_events.push(copied_entry.qualified_name());
        }
        omission_messages.extend(copied_entry.omissions(reported_gap_count, &regions));
        omission_messages
            .extend(unfilled_gap_reason.map(|reason| format!("{}: {reason}", copied_entry.qualified_name())));
        summary.incomplete_stream_count +=
            usize::from(unfilled_gap_reason.is_some() || !copied_entry.gaps_to_retry.is_empty());
        for LaneGap { lane, first_offset, .. } in &copied_entry.gaps_to_retry {
            stream_end.set(lane.origin(), lane.partition, *first_offset);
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
            processed_events: summary.new_event_count,
            processed_bytes: summary.new_bytes,
        });
    }

    let tenants_with_streams: BTreeSet<String> =
        streams.iter().filter(|entry| !entry.is_usage_stream()).map(|entry| entry.tenant.clone()).collect();
    for tenant in tenants_with_streams {
        let admin = tenant_client(client, &tenant, idle_timeout)?.admin();
        let mut cut = cuts.remove(&tenant).unwrap_or_default();
        if !cut.has_groups() {
            omission_messages.push(format!(
                "the groups and queues of tenant {tenant} (to include them, upgrade all nodes to release 0.3.0)"
            ));
        }
        // The packs can have events of partitions that were added during the copy.
        let rows: BTreeMap<StreamId, v1::Stream> =
            admin.list_streams().await?.into_iter().map(|row| (StreamId(row.id), row)).collect();
        let mut entries: Vec<_> = streams.iter_mut().filter(|entry| entry.tenant == tenant).collect();
        if cut.complete(&mut entries, &rows) {
            summary.tenants_with_failed_cuts.push(tenant.clone());
        }
        for entry in entries {
            if let Some(row) = rows.get(&entry.id) {
                record_layout(entry, row);
                if unheld_stream_ids.contains(&entry.id) && was_compacted(row) {
                    return Err(BackupError::Stalled(format!(
                        "cannot back up {}: log compaction was turned on during the backup; run the command again",
                        entry.qualified_name()
                    )));
                }
            }
            if entry.lanes.iter().any(|lane| lane.lane.partition.0 >= entry.partitions) {
                return Err(BackupError::Stalled(format!(
                    "cannot back up {}: the node does not list its new partitions yet; run the command again to resume",
                    entry.qualified_name()
                )));
            }
        }
    }
    // A failure of this check is reported, but must not prevent the backup.
    let trims = Box::pin(mark_trimmed_streams(client, &mut streams, idle_timeout))
        .await
        .map_err(|error| error.to_string());
    streams.extend(unread_entries);

    summary.inaccessible_stream_count =
        inaccessible_entries.iter().filter(|entry| !entry.is_usage_stream()).count();
    streams.extend(inaccessible_entries);
    let mut tenant_admins = Vec::new();
    for tenant in &tenants {
        tenant_admins.push((tenant.clone(), tenant_client(client, tenant, idle_timeout)?.admin()));
    }
    let schemas =
        Box::pin(schemas::back_up_schemas(tenant_admins, &mut streams, previous.schemas, is_full_backup))
            .await?;

    // Releases before 0.4.0 prune the packs of the audit log. It has no retention, so it is then copied again.
    let [mut audit, mut restored_audit] = [previous.audit, previous.restored_audit].map(|log| {
        log.filter(|entry| archive.find_missing_pack(entry, &stored_packs).is_none())
            .map(|entry| entry.mark_carried_over_from(backup_number - 1))
    });
    let mut is_audit_current = audit.is_some().then_some(false);
    for (name, log) in [(AUDIT_STREAM, &mut audit), (RESTORED_AUDIT_STREAM, &mut restored_audit)] {
        let Some((row, true)) = Box::pin(find_system_stream(&system_client, name)).await? else { continue };
        let base = log.as_ref().filter(|_| !is_full_backup);
        let reported_gap_count = base.map_or(0, |base| base.gaps.len());
        let (store, stream) = ((&archive, &stored_packs), (&system_client, row));
        let copied =
            Box::pin(copy_audit_log(store, stream, backup_number, base, &regions, idle_timeout)).await;
        if name == AUDIT_STREAM {
            is_audit_current = copied.is_ok().then_some(true);
        }
        match copied {
            Ok(entry) => {
                omission_messages.extend(entry.omissions(reported_gap_count, &regions));
                *log = Some(entry);
            }
            // The events are worth keeping without it.
            Err(error) => {
                omission_messages.push(format!("system/{name}: {error}"));
                summary.incomplete_stream_count += 1;
            }
        }
    }
    let replication_factors = Box::pin(read_replication_factors(&client.admin(), &topology)).await;
    let previous_links = previous.cluster_settings.links;
    let links = Box::pin(read_links(&client.admin())).await?;
    if links.is_none() {
        omission_messages
            .push("the current link settings: listing them requires a role on the cluster".to_owned());
    }
    let usage = streams.iter().find(|entry| entry.is_usage_stream());
    let items = [
        ("grants", access.is_some().then_some(access_control_source_backup.is_none())),
        ("billing", billing_terms.as_ref().and_then(BillingConfig::is_current)),
        ("usage", usage.map(|entry| entry.carried_over_from_backup.is_none())),
        ("links", (links.is_some() || !previous_links.is_empty()).then_some(links.is_some())),
        ("audit", is_audit_current),
    ];
    let principal = Box::pin(client.admin().who_am_i()).await?.principal;
    summary.stale_items = record_readers(&mut previous.readers, &principal, &items);
    let manifest = Manifest {
        backup_number,
        cluster_id: topology.cluster_uuid.clone(),
        region: topology.region.clone(),
        begun_at_ms,
        ended_at_ms: SystemClock.now().0,
        release_version: env!("CARGO_PKG_VERSION").to_owned(),
        regions,
        tenants: tenants.into_iter().collect(),
        tenant_regions,
        tenant_settings,
        access_control: access,
        access_control_source_backup,
        billing_config: billing_terms,
        share_groups,
        schemas,
        streams,
        audit,
        restored_audit,
        replication_factors,
        cluster_settings: ClusterSettings {
            links: links.unwrap_or(previous_links),
            grown_shard_count: topology.grown_shard_count,
        },
        readers: previous.readers,
    };
    archive.commit_backup(&manifest).await?;
    summary.stream_count = manifest.streams.len();
    summary.group_count = manifest.streams.iter().map(|entry| entry.groups.len()).sum();
    summary.schema_count = manifest.schemas.values().map(|registry| registry.versions.len()).sum();
    summary.event_count = manifest.streams.iter().map(StreamEntry::events_in_cut).sum();
    summary.omissions =
        manifest.permission_omissions().chain(omission_messages).chain(manifest.rewind_messages()).collect();
    summary.deleted_streams = deleted_streams;
    match trims {
        Ok(trims) => {
            let search = find_deleted_data(&archive, &stored_packs, &manifest, &trims, client, idle_timeout);
            match Box::pin(search).await {
                Ok(deleted_data) => summary.deleted_data = deleted_data,
                Err(error) => summary.deleted_data_error = Some(error.to_string()),
            }
        }
        Err(message) => summary.deleted_data_error = Some(message),
    }
    summary.inconsistencies = inconsistency_messages(&manifest.streams);
    if !trimmed_streams.is_empty() {
        for region in OtherRegion::list_from_topology(&topology) {
            let older_events = region.count_older_events(&trimmed_streams).await;
            match older_events {
                Some(older_events) if older_events.is_empty() => {}
                Some(older_events) => {
                    summary.events_older_than_backup_by_region.insert(region.name, older_events);
                }
                None => summary.unreachable_regions.push(region.name),
            }
        }
    }
    Ok(summary)
}

/// Takes the cut of each tenant that this region stores.
async fn take_cuts(
    client: &Client,
    tenants: &[v1::Tenant],
    topology: &v1::GetTopologyResponse,
    idle_timeout: Duration,
) -> Result<BTreeMap<String, TenantCut>, BackupError> {
    let mut cuts = Vec::new();
    for tenant in tenants.iter().filter(|tenant| is_stored_in(&tenant.regions, &topology.region)) {
        let timeout = idle_timeout.saturating_add(MIN_CUT_TIMEOUT);
        let options = ClientOptions {
            tenant: TenantName::new(tenant.name.as_str()).map_err(SdkError::from)?,
            attempt_timeout: timeout,
            retry_for: timeout.saturating_add(MIN_CUT_TIMEOUT),
            ..ClientOptions::default()
        };
        let admin = client.with_options(options)?.admin();
        let name = tenant.name.clone();
        cuts.push(
            async move { TenantCut::take(&admin, topology, idle_timeout).await.map(|cut| (name, cut)) },
        );
    }
    tokio::select! {
        biased;
        cuts = stream::iter(cuts).buffer_unordered(MAX_CONCURRENT_CUTS).try_collect() => cuts,
        error = Box::pin(wait_for_outage(client)) => Err(error.into()),
    }
}

/// Returns when an ordinary request fails. A cut has a longer timeout, which would also delay the report of an outage.
async fn wait_for_outage(client: &Client) -> SdkError {
    loop {
        tokio::time::sleep(OUTAGE_CHECK_INTERVAL).await;
        if let Err(error) = client.admin().topology().await {
            return error;
        }
    }
}

/// Returns a stream of tenant `system` if this client can see it, and whether the client may read it.
async fn find_system_stream(
    system_client: &Client,
    stream: &str,
) -> Result<Option<(v1::Stream, bool)>, BackupError> {
    let admin = system_client.admin();
    if !admin.list_tenants().await?.iter().any(|tenant| tenant.name == TenantName::system().as_str()) {
        return Ok(None);
    }
    let has_name = |row: &v1::Stream| row.name.as_ref().is_some_and(|name| name.stream == stream);
    let Some(row) = admin.list_streams().await?.into_iter().find(has_name) else { return Ok(None) };
    let resource = format!("{}/{stream}", TenantName::system());
    Ok(Some((row, admin.check_access(None, "consume", &resource).await?.allowed)))
}

/// Lists the tenants that a restore creates, which are all except `system`.
async fn list_user_tenants(client: &Client) -> Result<Vec<v1::Tenant>, BackupError> {
    let mut tenants = client.admin().list_tenants().await?;
    tenants.retain(|tenant| tenant.name != TenantName::system().as_str());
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
        let event_count = entry.to_stream_event_count();
        Ok::<_, BackupError>((
            carry_forward_stream(previous_backup_number, entry, stream_lookup_result)?,
            event_count,
        ))
    });
    let results: Vec<(Option<StreamEntry>, StreamEventCount)> =
        stream::iter(lookups).buffered(MAX_CONCURRENT_STREAM_QUERIES).try_collect().await?;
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
    let home_tenants = empty_if_unsupported(admin.list_home_tenants().await)?;
    Ok(Some(AccessControl {
        home_tenants: home_tenants.into_iter().map(|row| (row.principal.clone(), JsonMessage(row))).collect(),
        service_account_descriptions: accounts
            .into_iter()
            .map(|v1::ServiceAccount { name, description, created_at_ms: _ }| (name, description))
            .collect(),
        grants: grants.map(JsonMessage).collect(),
    }))
}

#[cfg(test)]
#[path = "create_tests.rs"]
mod tests;
