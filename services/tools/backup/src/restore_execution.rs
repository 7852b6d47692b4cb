//! Executes a restore plan: restores tenants, permissions, schemas, events, groups, billing, the audit log and links, in
//! that order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::Event as BatchEvent;
use meridian_sdk::{Client, Event, PublisherOptions, v1};
use meridian_types::{Cursor, Offset, StreamId};

use super::copies::find_missing_copies;
use super::forecast::reachable_region_clients;
use super::{RestorePlan, RestoreTarget, StreamRestorePlan, StreamRestoreState, find_stream_settings};
use crate::audit_restore::{RESTORED_AUDIT_STREAM, restore_audit_log};
use crate::billing::BillingConfig;
use crate::clients::tenant_client;
use crate::contract_suspension::{resume_contract_enforcement, suspend_contract_enforcement};
use crate::cut_reader::CutReader;
use crate::dead_letters::ExactStream;
use crate::exact_restore::{ExactRestore, PlacedLanes};
use crate::group_mark::{ALL_GROUPS_MARK, read_mark, write_mark};
use crate::groups::{ExistingGroupPolicy, GroupRestore, RestoredGroups, wait_until_mirrored};
use crate::key_order::KeyOrderedPublisher;
use crate::manifest::StreamEntry;
use crate::merge::{MergedBatches, decode_records};
use crate::schema_restore::restore_contract;
use crate::size_limit::SizeLimitOverride;
use crate::tenant_settings::restore_tenant_settings;
use crate::usage::{InvoiceHistory, InvoiceNumbers, LastInvoicedMonth};
use crate::{BackupError, BackupProgress, ProgressCallback, StreamProblem, homes, in_place, survival};

/// The outcome of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreSummary {
    /// The number of restored streams, including those that were already complete.
    pub stream_count: usize,
    /// The number of restored streams whose events have their original offsets.
    pub exact_stream_count: usize,
    /// The number of events that this run published.
    pub published_event_count: u64,
    /// The streams that were left unchanged because of a conflict.
    pub skipped_streams: Vec<StreamProblem>,
    /// The streams that were not fully restored because the backup is damaged.
    pub damaged_streams: Vec<StreamProblem>,
    /// The streams that were not fully restored because an event exceeded the stream's size limit and the limit could
    /// not be raised.
    pub oversized_event_streams: Vec<StreamProblem>,
    /// One message for each billing resource, setting or contract that the cluster refused to restore.
    pub rejection_messages: Vec<String>,
    /// Warnings that do not make the restore incomplete.
    pub warnings: Vec<String>,
    /// The outcome for consumer groups and work queues.
    pub groups: RestoredGroups,
    /// The last used invoice numbers, from which the cluster continues numbering. `None` if the restore did not set
    /// them.
    pub last_invoice_numbers: Option<InvoiceNumbers>,
    /// The last month that the backed-up cluster invoiced, by organisation.
    pub last_invoiced_months: BTreeMap<String, LastInvoicedMonth>,
}

/// A failure that stops the restore of one stream, but not of the others.
enum StreamFailure {
    BackupDamaged(String),
    EventTooLarge(String),
}

/// Lists the conflicts, and suggests a remedy that deletes no data.
fn conflict_message(conflicts: &[String], has_several_streams: bool, is_name_taken: bool) -> String {
    let advice = if has_several_streams {
        "Add --missing-only to skip these streams and restore the others"
    } else if is_name_taken {
        "Restore the stream under another name with --stream and --as"
    } else {
        "Resolve this conflict, and run the command again"
    };
    format!(
        "cannot restore: the backup conflicts with the cluster's streams or regions; nothing was changed.\n{}\n{advice}",
        conflicts.join("\n")
    )
}

/// Executes the restore plan. Calling this again resumes an interrupted restore. `regions` must have a client for each
/// of the [`RestorePlan::regions_to_connect`] that exists in the cluster.
///
/// # Errors
/// [`BackupError`]. If a stream has a conflict and the plan does not skip conflicts, the call fails without changing
/// anything. A stream that is damaged in the backup, or that rejects a large event, is not an error: it is reported in
/// the summary, and the other streams are restored.
pub async fn execute_restore(
    plan: &RestorePlan,
    client: &Client,
    regions: &BTreeMap<String, Client>,
    idle_timeout: Duration,
    on_progress: ProgressCallback<'_>,
) -> Result<RestoreSummary, BackupError> {
    let mut conflicts = Vec::new();
    for stream in &plan.streams {
        if let StreamRestoreState::Conflict(reason) = &stream.state {
            conflicts.push(format!("{}/{}: {reason}", stream.tenant, stream.name));
        }
    }
    if !conflicts.is_empty() && !plan.skips_conflicting_streams {
        let is_name_taken = plan.streams.iter().any(|stream| stream.existing_settings.is_some());
        let message = conflict_message(&conflicts, plan.streams.len() > 1, is_name_taken);
        return Err(BackupError::InvalidInput(message));
    }
    if let Some(message) = plan.schemas.conflict_message() {
        return Err(BackupError::InvalidInput(message));
    }
    let admin = client.admin();
    // The shard count applies only to streams that are created afterwards.
    let shard_rejection = Box::pin(plan.manifest.cluster_settings.restore_shard_count(&admin)).await?;
    let existing_tenants: Vec<String> =
        admin.list_tenants().await?.into_iter().map(|tenant| tenant.name).collect();
    let billing_tenants: BTreeSet<&String> =
        plan.manifest.billing_config.iter().flat_map(BillingConfig::tenants).collect();
    for tenant in &plan.manifest.tenants {
        let is_tenant_needed = plan.manifest.access_control.is_some()
            || billing_tenants.contains(tenant)
            || plan.manifest.share_groups.contains_key(tenant)
            || plan.manifest.tenant_settings.contains_key(tenant)
            || plan.schemas.changes_tenant(tenant)
            || plan.streams.iter().any(|stream| stream.tenant == *tenant);
        if let Some(regions) = plan.tenants_to_restrict.get(tenant).filter(|_| is_tenant_needed) {
            Box::pin(admin.create_restricted_tenant(tenant, regions)).await?;
        } else if is_tenant_needed && !existing_tenants.contains(tenant) {
            admin.create_tenant(tenant).await?;
        }
    }
    let mut rejection_messages = Box::pin(restore_tenant_settings(&admin, &plan.manifest)).await?;
    if let Some(access) = &plan.manifest.access_control {
        for (account, description) in &access.service_account_descriptions {
            admin.create_service_account(account, description).await?;
        }
        // Keep existing home tenants, because changing one would move running clients to another tenant.
        let home_tenants =
            if access.home_tenants.is_empty() { vec![] } else { admin.list_home_tenants().await? };
        let has_home_tenant = |account: &str| home_tenants.iter().any(|home| home.principal == account);
        // Restore home tenants before grants. Otherwise the order of the grants would determine each principal's
        // automatic home tenant.
        for (principal, home) in access.home_tenants.iter().filter(|(account, _)| !has_home_tenant(account)) {
            admin.set_home_tenant(v1::HomeTenant { principal: principal.clone(), ..home.0.clone() }).await?;
        }
        for grant in &access.grants {
            admin.create_grant(grant.0.clone()).await?;
        }
    }
    rejection_messages.extend(Box::pin(plan.schemas.run(client, idle_timeout)).await?);
    rejection_messages.extend(shard_rejection);
    rejection_messages.extend_from_slice(&plan.skipped_tenant_messages);
    let mut summary = RestoreSummary { rejection_messages, ..RestoreSummary::default() };
    let (mut streams_with_groups, mut restored_ends) = (Vec::new(), Vec::new());
    let (mut exact_streams, mut streams_to_open) = (Vec::new(), Vec::new());
    for (stream, stream_entry) in plan.streams.iter().zip(&plan.manifest.streams) {
        let new_finding = |reason: &String| StreamProblem {
            stream: format!("{}/{}", stream.tenant, stream.name),
            message: reason.clone(),
        };
        let stream_count_before = summary.stream_count;
        match &stream.state {
            StreamRestoreState::Conflict(reason) => summary.skipped_streams.push(new_finding(reason)),
            StreamRestoreState::Damaged(reason) => summary.damaged_streams.push(new_finding(reason)),
            StreamRestoreState::Unsupported(reason) => {
                summary
                    .rejection_messages
                    .push(format!("{}/{} is skipped: {reason}", stream.tenant, stream.name));
            }
            StreamRestoreState::FullyRestored => {
                let client = tenant_client(client, &stream.tenant, idle_timeout)?;
                Box::pin(resume_contract_enforcement(&client, &stream.tenant, &stream.name)).await?;
                summary.stream_count += 1;
            }
            StreamRestoreState::Missing
            | StreamRestoreState::Empty
            | StreamRestoreState::PartlyRestored(_) => {
                let client = tenant_client(client, &stream.tenant, idle_timeout)?;
                let total_streams = plan.streams.len();
                let mut progress = BackupProgress {
                    completed_streams: summary.stream_count,
                    total_streams,
                    processed_events: summary.published_event_count,
                    processed_bytes: 0,
                };
                let target = RestoreTarget {
                    archive: &plan.archive,
                    stream_entry,
                    client: &client,
                    stream_name: &stream.name,
                    id_shift: plan.schemas.id_shift.as_ref(),
                    idle_timeout,
                };
                let mut size_limit_override =
                    SizeLimitOverride::new(&client, &stream.tenant, &stream.name, idle_timeout);
                let may_have_contract = stream.state != StreamRestoreState::Missing
                    && stream.event_count > 0
                    && stream.exact.is_none();
                if may_have_contract {
                    Box::pin(suspend_contract_enforcement(&client, &stream.tenant, &stream.name)).await?;
                }
                let publish_result = match &stream.exact {
                    Some(exact) => {
                        Box::pin(place_missing_events(
                            &target,
                            stream,
                            exact,
                            &mut summary,
                            &mut progress,
                            on_progress,
                        ))
                        .await
                    }
                    None => {
                        Box::pin(publish_missing_events(
                            &target,
                            stream,
                            &mut size_limit_override,
                            &mut summary,
                            &mut progress,
                            on_progress,
                        ))
                        .await
                    }
                };
                // Restore the stream's original event size limit even after a failure. Otherwise the next run would
                // mistake the temporarily raised limit for the original one.
                Box::pin(size_limit_override.restore_original_limit()).await?;
                if may_have_contract {
                    Box::pin(resume_contract_enforcement(&client, &stream.tenant, &stream.name)).await?;
                }
                summary.published_event_count = progress.processed_events;
                match publish_result? {
                    Some(StreamFailure::BackupDamaged(reason)) => {
                        summary.damaged_streams.push(new_finding(&reason))
                    }
                    Some(StreamFailure::EventTooLarge(reason)) => {
                        summary.oversized_event_streams.push(new_finding(&reason))
                    }
                    None => summary.stream_count += 1,
                }
            }
        }
        // Restore the contract after the events, because old events may violate it.
        let is_left_unchanged =
            plan.skips_conflicting_streams && stream.state == StreamRestoreState::FullyRestored;
        if summary.stream_count > stream_count_before && !is_left_unchanged {
            let client = tenant_client(client, &stream.tenant, idle_timeout)?;
            summary
                .rejection_messages
                .extend(Box::pin(restore_contract(&client, stream_entry, &stream.name)).await?);
        }
        if summary.stream_count > stream_count_before {
            let client = tenant_client(client, &stream.tenant, idle_timeout)?;
            summary
                .rejection_messages
                .extend(Box::pin(find_missing_copies(&client, stream, idle_timeout)).await?);
            let mut end = client.latest(&stream.name).await?;
            if let Some(exact) = &stream.exact {
                let id = end.cursor.stream;
                end.cursor = exact.end_cursor(id, stream_entry);
                exact_streams.push(ExactStream { id, entry: stream_entry, plan: exact });
                if stream.state.needs_events() && opens_after_groups(stream, stream_entry) {
                    streams_to_open.push((
                        phase_client(&client, &stream.tenant, idle_timeout)?.admin(),
                        &stream.name,
                        end.cursor.clone(),
                        exact.order.clone(),
                    ));
                }
            }
            if let Some(cursor) = &stream.restored_end_cursor {
                end.cursor = cursor.clone();
            }
            restored_ends.push((stream.tenant.as_str(), stream.name.as_str(), end.cursor.clone()));
            if !stream_entry.groups.is_empty() {
                streams_with_groups.push((stream, stream_entry, end));
            }
        }
    }
    summary.exact_stream_count = exact_streams.len();
    let regions = Box::pin(reachable_region_clients(plan, client, regions)).await;
    // Restore groups after all streams, because a queue writes to its dead-letter stream.
    for (stream, stream_entry, end) in streams_with_groups {
        let to_tenant_client = |client| tenant_client(client, &stream.tenant, idle_timeout);
        let mut clients = BTreeMap::new();
        for (region, client) in &regions {
            clients.insert(region.clone(), to_tenant_client(client)?);
        }
        let (archive, stream_name, client) =
            (&plan.archive, stream.name.as_str(), &to_tenant_client(client)?);
        let group_restore = GroupRestore {
            archive,
            stream_entry,
            stream_name,
            client,
            region_clients: &clients,
            exact_streams: &exact_streams,
            id_shift: plan.schemas.id_shift.as_ref(),
            existing_group_policy: stream.existing_group_policy(),
            mark_prefix: if stream.existing_group_policy() == ExistingGroupPolicy::Keep {
                ""
            } else {
                ALL_GROUPS_MARK
            },
            idle_timeout,
        };
        Box::pin(group_restore.run(end, &mut summary.groups)).await?;
    }
    for (admin, name, ends, order) in streams_to_open {
        Box::pin(admin.end_stream_restore(name, &ends, order)).await?;
    }
    // Restore this setting after the streams, because only existing streams can be excluded from it.
    summary
        .rejection_messages
        .extend(Box::pin(survival::restore_survival(client, &plan.manifest, idle_timeout)).await?);
    // Restore billing after the events, so that no quota throttles the restore. In a cluster that is not metering yet, this also
    // avoids billing the restored events a second time.
    if let Some(terms) = &plan.manifest.billing_config {
        summary.rejection_messages.extend(Box::pin(terms.put(&admin)).await?);
    }
    for (tenant, groups) in &plan.manifest.share_groups {
        let admin = tenant_client(client, tenant, idle_timeout)?.admin();
        summary
            .rejection_messages
            .extend(Box::pin(crate::share_groups::restore_share_group_settings(&admin, groups)).await?);
    }
    if let Some(usage) = &plan.usage_stream {
        let mut invoice_history = InvoiceHistory::default();
        match Box::pin(invoice_history.restore(&plan.archive, usage, &admin)).await {
            Ok(numbers) => summary.last_invoice_numbers = numbers,
            Err(error) => {
                summary.rejection_messages.push(format!("cannot restore the billing state: {error}"))
            }
        }
        summary.last_invoiced_months = invoice_history.last_invoiced_months;
    }
    for entry in plan.manifest.audit_logs() {
        let system_client = tenant_client(client, &entry.tenant, idle_timeout)?;
        match Box::pin(restore_audit_log(
            &plan.archive,
            entry,
            &plan.cluster_uuid,
            &system_client,
            idle_timeout,
        ))
        .await
        {
            Ok(()) if entry.total_events() == 0 => {}
            Ok(()) => {
                let end = Box::pin(system_client.latest(RESTORED_AUDIT_STREAM)).await?.cursor;
                restored_ends.push((entry.tenant.as_str(), RESTORED_AUDIT_STREAM, end));
            }
            Err(error) => summary.rejection_messages.push(format!("cannot restore the audit log: {error}")),
        }
    }
    // Restore links last, so that no bandwidth limit or pause holds back the restored events.
    let mut settings = plan.manifest.cluster_settings.clone();
    for link in std::mem::take(&mut settings.links) {
        let (origin, region) = (&link.origin, &link.region);
        if link.paused
            && let Err(error) =
                Box::pin(wait_for_link(client, &regions, &link, &restored_ends, idle_timeout)).await
        {
            summary.rejection_messages.push(format!(
                "cannot restore the paused link from {origin} to {region}: {error}; run the command again"
            ));
        } else {
            settings.links.push(link);
        }
    }
    summary.rejection_messages.extend(Box::pin(settings.restore_links(&admin)).await?);
    Ok(summary)
}

/// Waits until a link has carried the restored events. `ends` has each stream's tenant, name and end.
async fn wait_for_link(
    client: &Client,
    regions: &BTreeMap<String, Client>,
    link: &v1::LinkSettings,
    ends: &[(&str, &str, Cursor)],
    idle_timeout: Duration,
) -> Result<(), BackupError> {
    let destination = regions
        .get(&link.region)
        .ok_or_else(|| BackupError::Stalled(format!("region {} is unreachable", link.region)))?;
    let topology = Box::pin(client.admin().topology()).await?;
    let origin = topology.regions.iter().find(|region| region.name == link.origin).map(|region| region.id);
    for (tenant, name, end) in ends {
        let mut carried = Cursor::start(end.stream);
        for (lane, next) in end.lanes().filter(|(lane, _)| Some(u32::from(lane.origin.region.0)) == origin) {
            carried.set(lane.origin, lane.partition, next);
        }
        let destination = tenant_client(destination, tenant, idle_timeout)?;
        match Box::pin(wait_until_mirrored(&destination, name, &carried, idle_timeout)).await {
            // The region does not store the stream.
            Err(BackupError::Client(error)) if error.allowed_regions().is_some() => {}
            result => result?,
        }
    }
    Ok(())
}

/// Whether an exact restore stays unfinished until the stream's groups are restored, so that the next run sets their
/// positions if this one is killed. The groups of a home stream need its order, which only the end of the restore sets.
fn opens_after_groups(stream: &StreamRestorePlan, entry: &StreamEntry) -> bool {
    !entry.groups.is_empty() && stream.existing_settings.as_ref().unwrap_or(&stream.settings).home.is_none()
}

async fn create_missing_stream(
    client: &Client,
    entry: &StreamEntry,
    stream: &StreamRestorePlan,
    summary: &mut RestoreSummary,
) -> Result<Option<StreamFailure>, BackupError> {
    if stream.state != StreamRestoreState::Missing {
        return Ok(None);
    }
    let source = &stream.settings.dead_letters_of;
    if !source.is_empty() && Box::pin(find_stream_settings(client, source)).await?.is_none() {
        return Ok(Some(StreamFailure::BackupDamaged(format!(
            "the stream follows the regions of stream {source}, which was not restored; restore {source} \
             first, or restore this stream under another name with --stream and --as"
        ))));
    }
    let (admin, name) = (client.admin(), stream.name.as_str());
    let mut settings = stream.settings.clone();
    // The restored events are kept until the operator reapplies the limits.
    (settings.retention_ms, settings.retention_bytes) = (None, None);
    settings.region_retention.clear();
    loop {
        let rejection =
            match Box::pin(homes::create_stream(&admin, (&stream.tenant, name), settings.clone())).await {
                Err(meridian_sdk::SdkError::Refused(error)) if homes::is_ordered_stream(&stream.settings) => {
                    return Ok(Some(StreamFailure::BackupDamaged(format!(
                        "cannot create the ordered stream: {error}"
                    ))));
                }
                result => result?,
            };
        let created = Box::pin(admin.get_stream(name)).await?;
        let would_misread_cursors = match &stream.exact {
            Some(exact) => exact.would_misread_cursors(StreamId(created.id)),
            None => created.id == entry.id.0 && crate::eras::merge_changes_lane_offsets(entry),
        };
        if !would_misread_cursors
            || Box::pin(client.latest(name)).await?.cursor.lanes().any(|(_, end)| end > Offset::ZERO)
        {
            summary.rejection_messages.extend(rejection);
            return Ok(None);
        }
        // Create the empty stream again, which gives it another id.
        let unprotected =
            v1::StreamSettings { deletion_protection: Some(false), ..created.settings.unwrap_or_default() };
        Box::pin(admin.update_stream(name, unprotected, created.version)).await?;
        Box::pin(admin.delete_stream(name)).await?;
    }
}

/// Stores the batches that the target stream does not have yet, at their original offsets.
async fn place_missing_events(
    target: &RestoreTarget<'_>,
    stream: &StreamRestorePlan,
    exact: &ExactRestore,
    summary: &mut RestoreSummary,
    progress: &mut BackupProgress,
    on_progress: ProgressCallback<'_>,
) -> Result<Option<StreamFailure>, BackupError> {
    let RestoreTarget { archive, stream_entry, client, stream_name: name, idle_timeout, id_shift } = *target;
    let mut reader = CutReader::new(archive, stream_entry);
    reader.id_shift = id_shift;
    let first_pack = reader.next_pack().await?;
    if let Some(reason) = &reader.damage {
        // Fail before creating the stream, because an empty stream would look as if it had been restored.
        return Ok(Some(StreamFailure::BackupDamaged(format!(
            "{reason}; none of the stream's events were restored"
        ))));
    }
    if let Some(failure) = Box::pin(create_missing_stream(client, stream_entry, stream, summary)).await? {
        return Ok(Some(failure));
    }
    let (admin, events_before) = (client.admin(), progress.processed_events);
    let phase_admin = phase_client(client, &stream.tenant, idle_timeout)?.admin();
    let PlacedLanes { starts, ends } = Box::pin(exact.place_lanes(
        (&admin, &phase_admin, name),
        stream_entry,
        &mut reader,
        first_pack,
        progress,
        on_progress,
    ))
    .await?;
    let claim =
        crate::eras::claim_eras(archive, &admin, (&stream.tenant, name), stream_entry, exact.source.era);
    summary.warnings.extend(Box::pin(claim).await?);
    let is_intact = reader.damage.is_none();
    if is_intact && exact.order.is_empty() && opens_after_groups(stream, stream_entry) {
        if starts.lanes().next().is_some() {
            Box::pin(wait_until_mirrored(client, name, &starts, idle_timeout)).await?;
            Box::pin(admin.trim_stream(name, &starts)).await?;
        }
    } else {
        if is_intact {
            Box::pin(mark_groups_pending(target, stream)).await?;
            // The stream must not open without its contract. The caller tries again, and reports a rejection.
            Box::pin(restore_contract(client, stream_entry, name)).await?;
        }
        // The events before a damaged file become readable too. Another backup can still add the rest.
        Box::pin(phase_admin.trim_and_end_stream_restore(name, &starts, &ends, exact.order.clone())).await?;
    }
    let mut restored_count = progress.processed_events - events_before;
    if let StreamRestoreState::PartlyRestored(count) = stream.state {
        restored_count += count;
    }
    Ok(reader.damage.map(|reason| {
        StreamFailure::BackupDamaged(format!(
            "{reason}; only the first {restored_count} of {} events were restored",
            stream.event_count
        ))
    }))
}

/// Tells the next run that the groups still need their positions, although the stream may be complete by then.
async fn mark_groups_pending(
    target: &RestoreTarget<'_>,
    stream: &StreamRestorePlan,
) -> Result<(), BackupError> {
    let (admin, name) = (target.client.admin(), target.stream_name);
    if !target.stream_entry.groups.is_empty()
        && stream.existing_group_policy() != ExistingGroupPolicy::Keep
        && Box::pin(read_mark(&admin, name)).await?.is_none()
    {
        Box::pin(write_mark(&admin, name, Some(ALL_GROUPS_MARK.to_owned()))).await?;
    }
    Ok(())
}

/// Returns a client for beginning and ending a restore. In those calls, the node waits for mirrors and for regions
/// that are down, which can take longer than `idle_timeout`.
fn phase_client(client: &Client, tenant: &str, idle_timeout: Duration) -> Result<Client, BackupError> {
    const MIN_PHASE_TIMEOUT: Duration = Duration::from_secs(30);
    tenant_client(client, tenant, idle_timeout.max(MIN_PHASE_TIMEOUT))
}

/// Publishes the backup's events that the target stream does not have yet. Returns `None` on success, or the reason why
/// some events could not be restored.
async fn publish_missing_events(
    target: &RestoreTarget<'_>,
    stream: &StreamRestorePlan,
    size_limit: &mut SizeLimitOverride<'_>,
    summary: &mut RestoreSummary,
    progress: &mut BackupProgress,
    on_progress: ProgressCallback<'_>,
) -> Result<Option<StreamFailure>, BackupError> {
    let RestoreTarget { archive, stream_entry, client, idle_timeout, .. } = *target;
    let mut batches = MergedBatches::new(archive, stream_entry);
    let mut next_batch = batches.next().await;
    if let Err(BackupError::Damaged(reason)) = &next_batch {
        // Fail before creating the stream, because an empty stream would look as if it had been restored.
        return Ok(Some(StreamFailure::BackupDamaged(format!(
            "{reason}; none of the stream's events were restored"
        ))));
    }
    let (admin, name) = (client.admin(), (stream.tenant.as_str(), stream.name.as_str()));
    if let Some(failure) = Box::pin(create_missing_stream(client, stream_entry, stream, summary)).await? {
        return Ok(Some(failure));
    }
    if let Some(source) = &stream.merge_source {
        let phase_admin = phase_client(client, &stream.tenant, idle_timeout)?.admin();
        let ends = Cursor::start(StreamId(Box::pin(admin.get_stream(&stream.name)).await?.id));
        Box::pin(phase_admin.begin_stream_restore(&stream.name, source.clone())).await?;
        let claim = Box::pin(crate::eras::claim_eras(archive, &admin, name, stream_entry, source.era));
        summary.warnings.extend(claim.await?);
        Box::pin(phase_admin.end_stream_restore(&stream.name, &ends, Bytes::new())).await?;
    }
    Box::pin(mark_groups_pending(target, stream)).await?;
    let home = stream.existing_settings.as_ref().unwrap_or(&stream.settings).home.as_ref();
    let term = Box::pin(homes::check_home_unchanged(&admin, name, home, None)).await?;
    let options = PublisherOptions { progress_timeout: idle_timeout, ..PublisherOptions::default() };
    let publisher = client.publisher(&stream.name, options).await?;
    let mut events_to_skip = stream.existing_events.counts_by_partition.clone();
    let mut restored_count: u64 = events_to_skip.values().sum();
    let format_partial_restore = |reason: &str, restored_count: u64| {
        format!("{reason}; only the first {restored_count} of {} events were restored", stream.event_count)
    };
    let max_event_bytes = publisher.event_bytes();
    let mut ordered_publisher = KeyOrderedPublisher::new(&publisher);
    let damage_reason = loop {
        let decoded_batch = next_batch
            .and_then(|batch| batch.map(|batch| Ok((batch.lane, decode_records(batch)?))).transpose());
        let (partition, events) = match decoded_batch {
            Ok(Some((lane, records))) => (lane.partition, records.map(|record| record.event)),
            Ok(None) => break None,
            Err(BackupError::Damaged(reason)) => break Some(reason),
            Err(error) => return Err(error),
        };
        for mut event in events {
            if let Some(remaining) = events_to_skip.get_mut(&partition).filter(|remaining| **remaining > 0) {
                *remaining -= 1;
                continue;
            }
            if let Some(shift) = target.id_shift {
                shift.apply(&mut event)?;
            }
            let event_bytes = event.payload_bytes();
            progress.processed_bytes += event_bytes as u64;
            let BatchEvent { key, value, headers, timestamp } = event;
            let (timestamp, partition) = (Some(timestamp), Some(partition));
            let event = Event { key, value, headers, timestamp, partition };
            if event_bytes <= max_event_bytes {
                ordered_publisher.send(event).await?;
            } else {
                publisher.flush().await?;
                ordered_publisher.wait_for_key_order(&event).await?;
                match Box::pin(size_limit.publish(&event)).await? {
                    Ok(ack) => ordered_publisher.record_ack(ack),
                    Err(reason) => {
                        return Ok(Some(StreamFailure::EventTooLarge(format_partial_restore(
                            &reason,
                            restored_count,
                        ))));
                    }
                }
            }
            progress.processed_events += 1;
            restored_count += 1;
            if progress.processed_events.is_multiple_of(1000) {
                on_progress(*progress);
            }
        }
        next_batch = batches.next().await;
    };
    publisher.flush().await?;
    if let Some(reason) = damage_reason {
        return Ok(Some(StreamFailure::BackupDamaged(format_partial_restore(&reason, restored_count))));
    }
    Box::pin(homes::check_home_unchanged(&admin, name, home, term)).await?;
    let end_cursor = client.latest(&stream.name).await?.cursor;
    let stored_events = end_cursor
        .lanes()
        .map(|(_, offset)| offset.count_since(Offset::ZERO))
        .sum::<u64>()
        .saturating_sub(stream.existing_events.deleted_event_count);
    if stored_events != restored_count {
        return Err(BackupError::InvalidInput(format!(
            "another client published to {}/{} during the restore: the stream has {stored_events} events, but the \
             backup has {}. Stop all publishers, then restore the stream under another name with \
             --stream and --as",
            stream.tenant, stream.name, restored_count
        )));
    }
    let deleted_event_count = stream.existing_events.deleted_event_count;
    if deleted_event_count > 0
        && let Err(error) = Box::pin(in_place::mark_restored(&admin, &stream.name, deleted_event_count)).await
    {
        summary.warnings.push(format!(
            "cannot label {}/{} as restored: {error}. Run `meridian backup create --full`, because an incremental \
             backup would contain its events twice",
            stream.tenant, stream.name
        ));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflict_advice_deletes_no_data() {
        let message = conflict_message(
            &["default/inv: the stream already contains other events".to_owned()],
            true,
            true,
        );
        assert!(
            message.contains("--missing-only") && !message.to_lowercase().contains("delete"),
            "{message}"
        );
        assert!(conflict_message(&[], false, true).contains("--as"));
        assert!(!conflict_message(&[], false, false).contains("--as"));
    }
}
