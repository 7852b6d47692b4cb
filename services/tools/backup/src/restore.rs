//! Restores a backup into streams that contain nothing else.
//!
//! An *exact* restore places the backup's lanes at their original offsets. Where that is impossible, a *merging* restore
//! publishes the events again. If a stream's events are a prefix of the backup, an earlier restore was interrupted, and
//! this one continues in the same way, so that no event is stored twice.
//!
//! This file plans the restore, and `execution` applies the plan.

#[path = "restore_comparison.rs"]
mod comparison;
#[path = "restore_copies.rs"]
mod copies;
#[path = "restore_execution.rs"]
mod execution;
#[path = "restore_forecast.rs"]
mod forecast;
#[path = "restore_limits.rs"]
mod limits;
#[path = "restore_offsets.rs"]
mod offsets;
#[path = "restore_tiering.rs"]
mod tiering;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use meridian_sdk::{Client, v1};
use meridian_types::feature_level::FeatureLevel;
use meridian_types::{Cursor, Partition, StreamId};

pub use self::execution::{RestoreSummary, execute_restore};
pub use self::forecast::forecast_rejections;
use self::offsets::ExactPlanner;
use self::tiering::adapt_tiered_streams;
use crate::archive::Archive;
use crate::billing::{BillingConfig, BillingRestoreCounts};
use crate::clients::tenant_client;
use crate::cluster_settings::{
    ClusterSettings, find_paused_link, read_links, read_replication_factors, replication_notes,
};
use crate::compaction::{compaction_conflict, keep_compaction_off};
use crate::cut_reader::summarise_cut;
use crate::exact_restore::ExactRestore;
use crate::group_mark::has_pending_groups;
use crate::groups::ExistingGroupPolicy;
use crate::manifest::{Manifest, StreamEntry, TenantRegions};
use crate::residency::RestoreRegions;
use crate::schema_id_shift::SchemaIdShift;
use crate::schema_restore::SchemaRestorePlan;
use crate::{BackupError, BackupLocation, BackupProgress, ProgressCallback, homes, survival};

/// Selects what to restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// The backup's number, or `None` for the latest.
    pub backup_number: Option<u64>,
    /// Restore only this tenant.
    pub tenant: Option<String>,
    /// Restore only this stream.
    pub stream: Option<String>,
    /// A new name for the selected stream.
    pub new_stream_name: Option<String>,
    /// Restore only missing streams, and leave existing streams and permissions unchanged.
    pub restores_only_missing_streams: bool,
    /// Restore no schemas, schema settings or stream contracts.
    pub skips_schemas: bool,
    /// Add this to the ids of the selected stream's schemas, in the registry and in its events.
    pub schema_id_increment: Option<u32>,
    /// Read all backup files, so that the plan shows the damage that its execution would find.
    pub checks_files: bool,
    /// Publish the events of all regions in the restoring region, with new offsets.
    pub merges_lanes: bool,
    /// Keep the lanes even of a renamed copy that would be merged by default.
    pub keeps_offsets: bool,
}

/// The changes that a restore would make.
pub struct RestorePlan {
    /// The plan for each selected stream.
    pub streams: Vec<StreamRestorePlan>,
    /// The backup's number.
    pub backup_number: u64,
    /// The id of the backed-up cluster.
    pub cluster_uuid: String,
    /// The number of service accounts to restore.
    pub service_account_count: usize,
    /// The number of grants to restore.
    pub grant_count: usize,
    /// The numbers of organisations, quotas, budgets and rate cards to restore.
    pub billing_counts: BillingRestoreCounts,
    /// Warnings about the rate cards to restore.
    pub billing_warnings: Vec<String>,
    /// The outcome for the cluster's settings and the audit log, and warnings about reused offsets and quotas.
    pub cluster_notes: Vec<String>,
    pub schemas: SchemaRestorePlan,
    /// The number of consumer groups and work queues in the selected streams.
    pub group_count: usize,
    /// Messages that describe which events of the selected streams are missing from the backup, and why.
    pub gap_messages: Vec<String>,
    /// Describes how the backup may be inconsistent.
    pub inconsistencies: Vec<String>,
    /// Names the compacted streams that may lack keys or revive deleted ones. They are restored nevertheless.
    pub compaction_faults: Vec<String>,
    /// The regions of the regional groups, and the destinations of the links to pause.
    pub regions_to_connect: BTreeSet<String>,
    /// Whether conflicting streams are skipped instead of failing the restore.
    pub skips_conflicting_streams: bool,
    /// A message for each tenant that is skipped because the cluster lacks its regions.
    pub skipped_tenant_messages: Vec<String>,
    /// A message for each group or setting that the cluster will reject because of its regions.
    pub expected_rejection_messages: Vec<String>,
    /// The links that have settings in the cluster.
    own_links: Vec<v1::LinkSettings>,
    tenants_to_restrict: TenantRegions,
    archive: Archive,
    /// The manifest, filtered to the selected entries.
    manifest: Manifest,
    /// The backup's entry for the stream `system/usage`. Set if the restore is into another cluster that must continue
    /// the invoice numbering.
    usage_stream: Option<StreamEntry>,
}

/// The changes that a restore would make to one stream.
#[derive(Clone, Debug, PartialEq)]
pub struct StreamRestorePlan {
    pub tenant: String,
    /// The stream's name after the restore.
    pub name: String,
    /// The number of events in the backup.
    pub event_count: u64,
    /// Whether some of those events had been trimmed in the cluster by the time of the backup.
    pub has_trimmed_events: bool,
    /// The stream's settings in the backup. The stream is created without the retention settings.
    pub settings: v1::StreamSettings,
    /// The stream's current state in the cluster.
    pub state: StreamRestoreState,
    /// The stream's settings in the cluster, if it exists.
    pub existing_settings: Option<v1::StreamSettings>,
    /// Why the stream's events get new offsets, if they do.
    pub renumbering_reason: Option<String>,
    exact: Option<ExactRestore>,
    /// Set if a merge must first move the stream to a later era.
    merge_source: Option<v1::StreamSource>,
    existing_events: ExistingEvents,
    /// The cursor after the restored events. Set only for a dead-letter stream that has received more dead letters
    /// since it was restored.
    restored_end_cursor: Option<Cursor>,
}

impl StreamRestorePlan {
    /// Whether this run or an earlier one supplies the stream's events.
    pub fn is_filled_from_backup(&self) -> bool {
        self.state.is_restorable() && (self.exact.is_some() || self.renumbering_reason.is_some())
    }

    /// Returns the regions in which the restore stores the stream's events.
    fn written_regions(&self, entry: &StreamEntry, topology: &v1::GetTopologyResponse) -> Vec<String> {
        match &self.exact {
            Some(exact) => exact.written_regions(entry, topology),
            None if self.event_count == 0 => Vec::new(),
            None => vec![topology.region.clone()],
        }
    }

    fn existing_group_policy(&self) -> ExistingGroupPolicy {
        match self.state {
            StreamRestoreState::Missing => ExistingGroupPolicy::Overwrite,
            StreamRestoreState::Empty | StreamRestoreState::PartlyRestored(_) if self.event_count > 0 => {
                ExistingGroupPolicy::SetPosition
            }
            _ if self.existing_settings.as_ref().is_some_and(has_pending_groups) => {
                ExistingGroupPolicy::SetPosition
            }
            _ => ExistingGroupPolicy::Keep,
        }
    }
}

/// The events that a target stream already has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ExistingEvents {
    /// The number of events in each partition.
    counts_by_partition: EventCountByPartition,
    /// The number of earlier events that were deleted.
    deleted_event_count: u64,
}

type EventCountByPartition = BTreeMap<Partition, u64>;

/// The state of a restore's target stream, compared with the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamRestoreState {
    /// The stream does not exist.
    Missing,
    /// The stream exists and has no events.
    Empty,
    /// The stream already has the first events of the backup. The value is their count.
    PartlyRestored(u64),
    /// The stream has all events of the backup.
    FullyRestored,
    /// The stream cannot be restored into, for the given reason.
    Conflict(String),
    /// The backup is corrupt, for the given reason.
    Damaged(String),
    /// The stream is skipped because the cluster's regions cannot hold it, for the given reason.
    Unsupported(String),
}

impl StreamRestoreState {
    pub fn needs_events(&self) -> bool {
        matches!(self, Self::Missing | Self::Empty | Self::PartlyRestored(_))
    }

    fn is_restorable(&self) -> bool {
        self.needs_events() || *self == Self::FullyRestored
    }

    /// Changes a restorable state to `Conflict` if `is_emptied` is set, or else to `Damaged` if a pack is missing.
    ///
    /// `is_emptied` means that retention or a trim deleted the stream's events and the user did not select the stream
    /// by name. `missing_pack` describes the missing file.
    fn downgrade_if_unrestorable(self, is_emptied: bool, missing_pack: Option<String>) -> Self {
        match (self, missing_pack) {
            // Do not restore deleted events by default. The deletion was probably intentional, and the stream's
            // readers do not expect the events to reappear.
            (Self::Missing | Self::Empty | Self::PartlyRestored(_), _) if is_emptied => Self::Conflict(
                "retention or a trim deleted this stream's events from the cluster; to restore the \
                 events anyway, select the stream with --stream NAME"
                    .to_owned(),
            ),
            (Self::Missing | Self::Empty | Self::PartlyRestored(_), Some(missing_pack)) => {
                Self::Damaged(missing_pack)
            }
            (state, _) => state,
        }
    }
}

/// Compares the backup with the cluster and plans the restore, without changing anything.
///
/// # Errors
/// [`BackupError`], for example if the backup or the cluster cannot be read.
pub async fn plan_restore(
    location: &BackupLocation,
    client: &Client,
    options: &RestoreOptions,
    idle_timeout: Duration,
    on_progress: ProgressCallback<'_>,
) -> Result<RestorePlan, BackupError> {
    let archive = Archive::open(location).await?;
    let mut manifest = archive.require_backup(options.backup_number).await?;
    let usage_entry = manifest.streams.extract_if(.., |stream_entry| stream_entry.is_usage_stream()).next();
    let is_full_restore =
        options.tenant.is_none() && options.stream.is_none() && !options.restores_only_missing_streams;
    let topology = client.admin().topology().await?;
    let is_other_cluster = topology.cluster_uuid != manifest.cluster_id;
    // Treat a stream that has no events in the backup as missing from the backup, unless the user chose that backup by
    // number.
    let has_stream = |manifest: &Manifest, name: &str| {
        let is_restore_candidate = |stream_entry: &StreamEntry| {
            options.backup_number.is_some() || !events_by_partition(stream_entry).is_empty()
        };
        manifest
            .streams
            .iter()
            .any(|stream_entry| stream_entry.name == name && is_restore_candidate(stream_entry))
    };
    if let Some(name) = options.stream.as_ref().filter(|name| !has_stream(&manifest, name)) {
        // The stream was probably deleted before this backup, and perhaps recreated. Look for an earlier backup that
        // has it.
        let missing_item_phrase = if manifest.has_stream(name) { "no events of stream" } else { "no stream" };
        let earlier_backup_numbers = archive
            .backup_numbers()
            .await?
            .into_iter()
            .rev()
            .filter(|number| *number < manifest.backup_number);
        let mut earlier_manifests = std::pin::pin!(archive.manifests(earlier_backup_numbers));
        while let Some(earlier_manifest) = earlier_manifests.next().await {
            if let Some(Manifest { backup_number: number, .. }) =
                earlier_manifest.ok().filter(|earlier_manifest| has_stream(earlier_manifest, name))
            {
                return Err(BackupError::InvalidInput(format!(
                    "backup {} in {} has {missing_item_phrase} {name}; to restore the stream from backup {number}, add \
                     --backup {number}",
                    manifest.backup_number,
                    location.name()
                )));
            }
        }
    }
    filter_manifest(&mut manifest, options, location.name())?;
    // Restore dead-letter streams last, because each inherits its regions from its source stream.
    manifest.streams.sort_by_cached_key(|entry| {
        entry.settings().is_ok_and(|settings| !settings.dead_letters_of.is_empty())
    });
    let regions =
        Box::pin(RestoreRegions::read(client, &topology, &manifest.tenant_regions, idle_timeout)).await?;
    let mut skipped_tenant_messages = limits::remove_unsupported_tenants(&mut manifest, &regions);
    if options.stream.is_some() || options.restores_only_missing_streams {
        skipped_tenant_messages.clear();
        // Of a tenant's settings, a partial restore sets only the lock, and only if it restricts the tenant.
        manifest.tenant_settings.retain(|tenant, saved| {
            saved.0 = v1::Tenant { regions_locked: saved.0.regions_locked, ..Default::default() };
            regions.tenants_to_restrict.contains_key(tenant)
                && manifest.streams.iter().any(|entry| entry.tenant == *tenant)
        });
    }
    let own_links = Box::pin(read_links(&client.admin())).await?.unwrap_or_default();
    let exact_planner =
        Box::pin(ExactPlanner::new(&client.admin(), &manifest, &topology, options, &own_links)).await;
    let tenants = Box::pin(client.admin().list_tenants()).await?;
    let mut schemas = SchemaRestorePlan::default();
    if let Some(increment) = options.schema_id_increment {
        Box::pin(schemas.shift_ids(increment, &archive, &manifest)).await?;
    }
    let stored_packs = archive.list_packs().await?;
    let mut streams: Vec<StreamRestorePlan> = Vec::with_capacity(manifest.streams.len());
    let mut progress = BackupProgress { total_streams: manifest.streams.len(), ..BackupProgress::default() };
    let mut dead_letter_streams = BTreeSet::new();
    let (mut era_warnings, mut expected_rejection_messages) = (Vec::new(), Vec::new());
    let unreachable = &exact_planner.unreachable_regions;
    for stream_entry in &manifest.streams {
        let queues = stream_entry.groups.iter().filter_map(|group| group.settings().queue);
        dead_letter_streams.extend(queues.map(|queue| (stream_entry.tenant.clone(), queue.dead_letters)));
    }
    for stream_entry in &manifest.streams {
        let client = tenant_client(client, &stream_entry.tenant, idle_timeout)?;
        let name = options.new_stream_name.clone().unwrap_or_else(|| stream_entry.name.clone());
        let target = RestoreTarget {
            archive: &archive,
            stream_entry,
            client: &client,
            stream_name: &name,
            id_shift: schemas.id_shift.as_ref(),
            idle_timeout,
        };
        let existing = Box::pin(find_stream(&client, &name)).await?;
        let is_dead_letter_stream =
            dead_letter_streams.contains(&(stream_entry.tenant.clone(), name.clone()));
        let mut resumed = None;
        if let Some(stream) = &existing
            && let Some(settings) = &stream.settings
        {
            let stream_regions = regions.regions_of(&stream_entry.tenant, settings);
            resumed = Box::pin(exact_planner.resume(&target, stream, &stream_regions, is_dead_letter_stream))
                .await?;
        }
        let (resumed_state, exact) = resumed.unzip();
        let (mut state, existing_settings, existing_events) = match resumed_state {
            Some(state) => (
                state,
                existing.as_ref().and_then(|stream| stream.settings.clone()),
                ExistingEvents::default(),
            ),
            None => Box::pin(target.inspect(existing.as_ref(), &mut progress, on_progress)).await?,
        };
        let mut restored_end_cursor = None;
        // Restored queues append to their dead-letter streams, and those new events must not block a second run of the
        // restore. A dead-letter stream therefore counts as complete if it starts with the backup's events.
        if matches!(state, StreamRestoreState::Conflict(_))
            && is_dead_letter_stream
            && exact.is_none()
            && let Some(end) = Box::pin(target.find_restored_end_cursor(&mut progress, on_progress)).await?
        {
            (state, restored_end_cursor) = (StreamRestoreState::FullyRestored, Some(end));
        }
        let is_emptied = existing_events.deleted_event_count > 0 && options.stream.is_none();
        let mut state = state
            .downgrade_if_unrestorable(is_emptied, archive.find_missing_pack(stream_entry, &stored_packs));
        progress.completed_streams += 1;
        let mut settings = stream_entry.settings().map_err(|reason| {
            BackupError::Damaged(format!("cannot read the settings of {}: {reason}", stream_entry.name))
        })?;
        keep_compaction_off(stream_entry, &mut settings);
        let (tenant, event_count) = (stream_entry.tenant.clone(), stream_entry.events_in_cut());
        if state == StreamRestoreState::Missing
            && settings.dead_letters_of.is_empty()
            && let Err(reason) = regions.check_stream_regions(&tenant, &settings)
        {
            state = StreamRestoreState::Unsupported(reason);
        }
        let source_name = settings.dead_letters_of.clone();
        let mut source_settings = None;
        if state == StreamRestoreState::Missing && !source_name.is_empty() {
            source_settings = Box::pin(find_stream_settings(&client, &source_name)).await?;
            let is_source = |plan: &StreamRestorePlan| plan.tenant == tenant && plan.name == source_name;
            let source_state = streams.iter().position(is_source).map(|index| &streams[index].state);
            if let Some(StreamRestoreState::Unsupported(_)) = source_state {
                state = StreamRestoreState::Unsupported(format!(
                    "the stream follows the regions of stream {source_name}, which is skipped"
                ));
            } else if source_settings.is_none() && source_state.is_none() {
                settings.dead_letters_of.clear();
                if options.new_stream_name.is_none() {
                    state = StreamRestoreState::Conflict(format!(
                        "the stream follows the regions of stream {source_name}, which does not exist; restore \
                         {source_name} first"
                    ));
                }
            }
        }
        if state.needs_events()
            && let Err(reason) = regions
                .adapt_stream_settings(
                    &tenant,
                    &mut settings,
                    existing_settings.as_ref().or(source_settings.as_ref()),
                )
                .and_then(|()| {
                    homes::set_home_to_local_region(
                        &topology.region,
                        &mut settings,
                        existing_settings.as_ref(),
                    )
                })
        {
            state = StreamRestoreState::Conflict(reason);
        }
        if matches!(state, StreamRestoreState::Empty | StreamRestoreState::PartlyRestored(_))
            && existing_settings.as_ref().is_some_and(homes::is_ordered_stream)
        {
            let stream = Box::pin(client.admin().get_stream(&name)).await?;
            if let Some(reason) = homes::converted_stream_conflict(&topology.region, &stream) {
                state = StreamRestoreState::Conflict(reason);
            }
        }
        if state.needs_events()
            && event_count > 0
            && let Some(reason) = existing.as_ref().and_then(|row| compaction_conflict(stream_entry, row))
        {
            state = StreamRestoreState::Conflict(reason);
        }
        if let Some(source) = source_settings {
            (settings.regions, settings.priority) = (source.regions, source.priority);
        }
        let stream_regions = regions.regions_of(&tenant, existing_settings.as_ref().unwrap_or(&settings));
        // An override that the existing stream has too is needed to compare their retention.
        settings.region_retention.retain(|region, _| {
            stream_regions.contains(region)
                || existing_settings.as_ref().is_some_and(|own| own.region_retention.contains_key(region))
        });
        if state == StreamRestoreState::Missing {
            if let Err(reason) = regions.check_min_regions(&tenant, &settings) {
                state = StreamRestoreState::Unsupported(reason);
            } else if homes::is_ordered_stream(&settings)
                && stream_regions.len() > 1
                && !limits::survives_region_loss(&topology)
            {
                state = StreamRestoreState::Unsupported(
                    "an ordered stream in two regions needs a witness; add one with `meridian region add`"
                        .to_owned(),
                );
            } else if let Err(reason) =
                survival::adapt_new_stream(&tenants, &tenant, &topology.region, unreachable, &mut settings)
            {
                state = StreamRestoreState::Conflict(reason);
            }
        }
        let mut stream = StreamRestorePlan {
            tenant,
            name: name.clone(),
            event_count,
            has_trimmed_events: stream_entry.has_trimmed_events,
            settings,
            state,
            existing_settings,
            renumbering_reason: None,
            exact,
            merge_source: None,
            existing_events,
            restored_end_cursor,
        };
        if stream.exact.is_none() && stream.restored_end_cursor.is_none() && stream.state.is_restorable() {
            let existing_id = existing.as_ref().map(|existing| StreamId(existing.id));
            match Box::pin(exact_planner.plan_first_run(&target, &stream, existing_id, &stream_regions))
                .await?
            {
                Ok(exact) => stream.exact = exact,
                Err(reason) => {
                    let source = Box::pin(exact_planner.plan_merge_source(
                        &target,
                        &stream,
                        existing.as_ref(),
                        &stream_regions,
                        &tenants,
                    ))
                    .await?;
                    (stream.renumbering_reason, stream.merge_source) = (Some(reason), source);
                    era_warnings.extend(limits::find_lost_key_order(
                        &stream,
                        stream_entry,
                        existing.as_ref(),
                    ));
                }
            }
        }
        if stream.state.needs_events() {
            let origins = stream.written_regions(stream_entry, &topology);
            let required = limits::required_region_count(&stream, &tenants, stream_regions.len());
            if let Some(reason) = limits::find_blocking_pause(&own_links, &origins, &stream_regions, required)
            {
                stream.state = StreamRestoreState::Conflict(reason);
            } else if stream.exact.is_some() || event_count > 0 {
                let required = required.max(limits::required_voter_count(&stream, stream_regions.len()));
                let mut receivers = stream_regions.clone();
                receivers.retain(|region| find_paused_link(&own_links, &origins, region).is_none());
                if let Some(reason) = limits::find_lost_quorum(unreachable, &receivers, required) {
                    expected_rejection_messages
                        .push(format!("the restore would stop at {}/{name}: {reason}", stream.tenant));
                }
            }
        }
        if let Some(source) =
            stream.exact.as_mut().map(|exact| &mut exact.source).or(stream.merge_source.as_mut())
            && existing.as_ref().is_none_or(|existing| existing.restored_from.is_none())
        {
            let full_name = format!("{}/{name}", stream.tenant);
            let first = archive.first_unclaimed_era(&full_name).await?;
            let has_home = stream.existing_settings.as_ref().unwrap_or(&stream.settings).home.is_some();
            era_warnings.extend(crate::eras::skip_claimed_eras(
                &mut source.era,
                first,
                &topology,
                (&full_name, has_home),
            ));
        }
        if options.checks_files && stream.state.needs_events() {
            let summary = summarise_cut(&archive, stream_entry, None).await?;
            progress.processed_events += summary.event_count;
            on_progress(progress);
            match summary.damage {
                Some(reason) => {
                    stream.state =
                        StreamRestoreState::Damaged(format!("{reason}; only earlier events can be restored"))
                }
                None => stream.event_count = summary.event_count,
            }
        }
        streams.push(stream);
    }
    let changes_catalog = |stream: &StreamRestorePlan| {
        stream.state == StreamRestoreState::Missing || (stream.state.needs_events() && stream.exact.is_some())
    };
    if streams.iter().any(changes_catalog) && limits::lacks_catalog_quorum(unreachable, &topology) {
        expected_rejection_messages.push(
            "the restore would stop, because the catalog has no majority; bring the unreachable regions back first".to_owned(),
        );
    }
    let find_down_region = |tenant: &str| {
        regions.regions_of(tenant, &Default::default()).into_iter().find(|name| unreachable.contains(name))
    };
    expected_rejection_messages.extend(limits::expected_rejections(
        &manifest,
        &streams,
        &tenants,
        &topology,
        find_down_region,
    ));
    for (tenant, saved) in std::mem::take(&mut manifest.schemas) {
        let to_restore = streams
            .iter()
            .zip(&manifest.streams)
            .filter(|(plan, _)| plan.tenant == tenant && plan.state.needs_events());
        if options.skips_schemas {
            let client = tenant_client(client, &tenant, idle_timeout)?;
            let entries = to_restore.map(|(_, entry)| entry).collect();
            Box::pin(schemas.check_skipped_tenant(&client, &tenant, saved, &archive, entries)).await;
            continue;
        }
        let is_partial = options.stream.is_some() || options.restores_only_missing_streams;
        let only_for: Option<Vec<_>> = is_partial.then(|| to_restore.map(|(_, entry)| entry).collect());
        if only_for.as_ref().is_none_or(|entries| !entries.is_empty()) {
            let client = tenant_client(client, &tenant, idle_timeout)?;
            Box::pin(schemas.add_tenant(&client, &tenant, saved, &archive, only_for)).await?;
        }
    }
    if options.skips_schemas {
        manifest.streams.iter_mut().for_each(|entry| entry.contract = None);
    }
    if !is_full_restore || !is_other_cluster {
        // The backed-up cluster still has its settings, and any difference is a later decision.
        manifest.cluster_settings = ClusterSettings::default();
        manifest.replication_factors.clear();
        (manifest.audit, manifest.restored_audit) = (None, None);
    }
    let mut cluster_notes = Vec::new();
    if !manifest.cluster_settings.is_empty() {
        let admin = client.admin();
        cluster_notes = manifest.cluster_settings.retain_restorable(&topology, &own_links);
        if !manifest.cluster_settings.is_empty()
            && !Box::pin(admin.check_access(None, "operate", "cluster")).await?.allowed
        {
            expected_rejection_messages.push(
                "cannot restore link settings or the shard count: that needs the operator role".to_owned(),
            );
        }
    }
    if let (Some(name), [stream], [entry]) = (&options.new_stream_name, &streams[..], &manifest.streams[..])
        && !options.keeps_offsets
        && stream.state.needs_events()
        && stream.settings.home.is_none()
        && stream.written_regions(entry, &topology).iter().any(|region| *region != topology.region)
    {
        cluster_notes
            .push(format!("{name} keeps one Kafka topic for each region; --merge would combine them"));
    }
    cluster_notes.extend(era_warnings);
    let new_streams = streams.iter_mut().filter(|stream| stream.state == StreamRestoreState::Missing);
    let new_settings: Vec<_> = new_streams.map(|stream| &mut stream.settings).collect();
    cluster_notes.extend(
        Box::pin(adapt_tiered_streams(&client.admin(), topology.active_feature_level, new_settings)).await,
    );
    if !manifest.replication_factors.is_empty() {
        let current = Box::pin(read_replication_factors(&client.admin(), &topology)).await;
        cluster_notes.extend(replication_notes(&manifest.replication_factors, &manifest.region, &current));
    }
    if options.checks_files {
        let quotas = Box::pin(forecast::list_quotas(client)).await?;
        let (rejections, warnings) = limits::check_byte_quotas(
            &quotas,
            &limits::bytes_by_tenant(&manifest, &streams),
            topology.regions.len(),
        );
        expected_rejection_messages.extend(rejections);
        cluster_notes.extend(warnings);
    }
    if !manifest.audit_logs().is_empty() {
        let note = if topology.active_feature_level >= FeatureLevel::V0_4.number()
            && Box::pin(client.admin().check_access(None, "manage-access", "cluster")).await?.allowed
        {
            "the backup has an audit log; once it is restored, read it with `meridian audit --restored`"
        } else {
            (manifest.audit, manifest.restored_audit) = (None, None);
            "the audit log is not restored, because that needs the owner role and a finalised upgrade to 0.4.0; read it \
             with `meridian backup audit`"
        };
        cluster_notes.push(note.to_owned());
    }
    if let Some(terms) = manifest.billing_config.take() {
        manifest.billing_config = Some(Box::pin(terms.missing_from_cluster(client, idle_timeout)).await?);
    }
    let billing_warnings = manifest
        .billing_config
        .iter()
        .flat_map(|terms| terms.unknown_region_warnings(&topology.regions))
        .collect();
    let access = manifest.access_control.as_ref();
    let iter_groups = || manifest.streams.iter().flat_map(|stream_entry| &stream_entry.groups);
    let regional_groups = iter_groups().filter(|group| group.settings().scope() != v1::GroupScope::Global);
    let paused_links = manifest.cluster_settings.links.iter().filter(|link| link.paused);
    let regions_to_connect = regional_groups
        .map(|group| group.region.clone())
        .chain(paused_links.map(|link| link.region.clone()))
        .collect();
    let restored = manifest.streams.iter().zip(&streams).filter(|(_, plan)| plan.state.is_restorable());
    let compaction_faults = restored
        .filter_map(|(entry, _)| {
            let fault = crate::consistency::unchecked_compaction_fault(entry, None)?;
            Some(format!("{}: {fault}", entry.qualified_name()))
        })
        .collect();
    Ok(RestorePlan {
        streams,
        compaction_faults,
        group_count: iter_groups().count(),
        gap_messages: manifest.gap_messages(),
        inconsistencies: crate::consistency::inconsistency_messages(&manifest.streams),
        regions_to_connect,
        own_links,
        usage_stream: usage_entry.filter(|_| is_full_restore && is_other_cluster),
        backup_number: manifest.backup_number,
        cluster_uuid: manifest.cluster_id.clone(),
        service_account_count: access.map_or(0, |access| access.service_account_descriptions.len()),
        grant_count: access.map_or(0, |access| access.grants.len()),
        billing_counts: manifest.billing_config.as_ref().map(BillingConfig::count).unwrap_or_default(),
        billing_warnings,
        cluster_notes,
        schemas,
        skips_conflicting_streams: options.restores_only_missing_streams,
        skipped_tenant_messages,
        expected_rejection_messages,
        tenants_to_restrict: regions.tenants_to_restrict,
        archive,
        manifest,
    })
}

/// Returns the settings of a stream in the cluster, or `None` if there is no such stream.
async fn find_stream_settings(
    client: &Client,
    stream: &str,
) -> Result<Option<v1::StreamSettings>, BackupError> {
    Ok(find_stream(client, stream).await?.and_then(|stream| stream.settings))
}

async fn find_stream(client: &Client, stream: &str) -> Result<Option<v1::Stream>, BackupError> {
    match client.admin().get_stream(stream).await.map_err(BackupError::from) {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

/// Removes the entries that `options` does not select.
fn filter_manifest(
    manifest: &mut Manifest,
    options: &RestoreOptions,
    location: &str,
) -> Result<(), BackupError> {
    let matches_tenant = |tenant: &str| options.tenant.as_ref().is_none_or(|options| options == tenant);
    let matches_stream = |entry: &StreamEntry| {
        matches_tenant(&entry.tenant) && options.stream.as_ref().is_none_or(|name| *name == entry.name)
    };
    let input_error = |message| Err(BackupError::InvalidInput(message));
    let backup_number = manifest.backup_number;
    if let Some(tenant) = options.tenant.as_ref().filter(|tenant| !manifest.tenants.contains(tenant)) {
        let tenant_list = manifest.tenants.join(", ");
        return input_error(format!(
            "backup {backup_number} in {location} has no tenant {tenant}; available tenants: {tenant_list}"
        ));
    }
    manifest.tenants.retain(|tenant| matches_tenant(tenant));
    manifest.tenant_regions.retain(|tenant, _| matches_tenant(tenant));
    manifest.share_groups.retain(|tenant, _| matches_tenant(tenant));
    manifest.tenant_settings.retain(|tenant, _| matches_tenant(tenant));
    manifest.schemas.retain(|tenant, _| matches_tenant(tenant));
    if let Some(name) = &options.stream {
        let tenants: Vec<&str> = manifest
            .streams
            .iter()
            .filter(|entry| matches_stream(entry))
            .map(|entry| entry.tenant.as_str())
            .collect();
        match &tenants[..] {
            [] => return input_error(format!("backup {backup_number} in {location} has no stream {name}")),
            [_] => {}
            matching_tenants => {
                let matching_tenants = matching_tenants.join(", ");
                return input_error(format!(
                    "stream {name} exists in several tenants: add --tenant with one of {matching_tenants}"
                ));
            }
        }
    } else if options.new_stream_name.is_some() {
        return input_error("only a single stream can be renamed: select it with --stream".to_owned());
    }
    manifest.streams.retain(matches_stream);
    if options.stream.is_some() || options.restores_only_missing_streams {
        // Do not restore permissions or billing in a partial restore, because they apply to a whole tenant and could
        // bring back entries that were removed since.
        manifest.access_control = None;
        manifest.billing_config = None;
        manifest.share_groups.clear();
    }
    if let Some(tenant) = &options.tenant {
        manifest.billing_config = manifest.billing_config.take().map(|terms| terms.of_tenant(tenant));
    }
    if let (Some(tenant), Some(access)) = (&options.tenant, &mut manifest.access_control) {
        access.retain_tenant(tenant);
    }
    Ok(())
}

/// A stream in the cluster, and the backed-up stream to restore into it.
struct RestoreTarget<'a> {
    archive: &'a Archive,
    stream_entry: &'a StreamEntry,
    client: &'a Client,
    stream_name: &'a str,
    id_shift: Option<&'a SchemaIdShift>,
    idle_timeout: Duration,
}

/// Counts a backup's events in each partition, over all regions.
fn events_by_partition(entry: &StreamEntry) -> EventCountByPartition {
    let mut events = EventCountByPartition::new();
    for lane in entry.lanes.iter().filter(|lane| lane.end_position.event_count > 0) {
        *events.entry(lane.lane.partition).or_default() += lane.end_position.event_count;
    }
    events
}

/// Returns the conflict message for a stream that has events from other regions. `has_local_events` is set if the
/// stream also has events from this region.
fn other_region_conflict_message(has_local_events: bool, other_regions: &BTreeSet<&str>) -> String {
    let mut other_regions = other_regions.iter();
    match (has_local_events, other_regions.next(), other_regions.next()) {
        (false, Some(region), None) => format!(
            "the stream is not empty: it has events that were published in region {region}. If a restore \
             was interrupted in that region, resume it with --region {region}"
        ),
        _ => "the stream is not empty: it has events that were published in another region".to_owned(),
    }
}

#[cfg(test)]
#[path = "restore_tests.rs"]
mod tests;
