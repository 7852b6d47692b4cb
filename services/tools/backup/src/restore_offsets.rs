//! Plans whether a stream keeps its offsets, and where such a restore continues.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::{Admin, v1};
use meridian_types::feature_level::FeatureLevel;
use meridian_types::{Clock as _, Lane, NodeId, Offset, Origin, StreamId, SystemClock};
use meridian_wire::parse_origin;
use tokio::time::timeout;

use super::limits::{lacks_catalog_quorum, regions_to_end_restore};
use super::{
    ExistingEvents, RestoreOptions, RestoreTarget, StreamRestorePlan, StreamRestoreState, find_stream,
};
use crate::BackupError;
use crate::cluster_settings::find_paused_link;
use crate::cut_reader::{LaneOffsets, any_event, summarise_cut};
use crate::eras::{era_after_backup, max_era};
use crate::exact_restore::ExactRestore;
use crate::group_mark::has_pending_groups;
use crate::homes::is_ordered_stream;
use crate::manifest::{Manifest, StreamEntry};
use crate::origin_map::{OriginMap, OriginMapper};
use crate::restored_order::{exceeds_final_cuts, last_stream_era, restored_order};

const REGION_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A shard rejects a batch from the future. The client's retries outlast this much.
const MAX_CLOCK_LEAD_MS: u64 = 2_000;
/// The backup id in the source of a merged stream, which has an era but no placed lanes.
const MERGED_BACKUP_ID: &str = "merged";

pub(super) struct ExactPlanner<'a> {
    manifest: &'a Manifest,
    topology: &'a v1::GetTopologyResponse,
    cluster_time_ms: u64,
    options: &'a RestoreOptions,
    links: &'a [v1::LinkSettings],
    pub unreachable_regions: BTreeSet<String>,
}

impl<'a> ExactPlanner<'a> {
    pub async fn new(
        admin: &Admin,
        manifest: &'a Manifest,
        topology: &'a v1::GetTopologyResponse,
        options: &'a RestoreOptions,
        links: &'a [v1::LinkSettings],
    ) -> Self {
        let probes: Vec<_> = topology
            .regions
            .iter()
            .map(|region| name_if_unreachable(admin, topology, &region.name))
            .collect();
        let unreachable_regions = join_all(probes).await.into_iter().flatten().collect();
        // Not all credentials may read a node's clock.
        let condition = Box::pin(admin.node()).await.ok().and_then(|node| node.condition);
        let node_time_ms = condition.map(|condition| condition.answered_at_ms).filter(|time| *time > 0);
        let cluster_time_ms = node_time_ms.unwrap_or_else(|| SystemClock.now().0);
        Self { manifest, topology, cluster_time_ms, options, links, unreachable_regions }
    }

    /// Plans to keep the offsets of a stream that has `settings` and is stored in `regions`. `earlier` is the source
    /// that an earlier run recorded. The error is the reason why the offsets cannot be kept.
    fn plan(
        &self,
        entry: &StreamEntry,
        settings: &v1::StreamSettings,
        regions: &[String],
        earlier: Option<&v1::StreamSource>,
    ) -> Result<ExactRestore, String> {
        let Self { manifest, topology, unreachable_regions, .. } = self;
        if topology.active_feature_level < FeatureLevel::V0_4.number() {
            return Err("the cluster's upgrade to release 0.4.0 is not finalised".to_owned());
        }
        let era = self.era_of_new_events(entry, settings)?;
        let mut writers = BTreeMap::new();
        for region in &topology.regions {
            if regions.contains(&region.name)
                && region.state() != v1::RegionState::Draining
                && let Ok(origin) =
                    parse_origin(Some(&v1::Origin { region: region.id, incarnation: region.incarnation }))
            {
                writers.insert(region.name.clone(), origin);
            }
        }
        let lanes_with_events = entry.lanes.iter().filter(|lane| lane.end_position.event_count > 0);
        let with_events: BTreeSet<Origin> = lanes_with_events.map(|lane| lane.lane.origin()).collect();
        let mut others: BTreeSet<Origin> =
            entry.restored_lanes().iter().map(|lane| lane.lane.origin()).collect();
        let handled_ranges = entry.groups.iter().flat_map(|group| &group.state.handled);
        others.extend(
            handled_ranges.filter_map(|range| parse_origin(range.lane.as_ref()?.origin.as_ref()).ok()),
        );
        let mut mapper = OriginMapper {
            backup_regions: &manifest.regions,
            backup_region: &manifest.region,
            local_region: &topology.region,
            writers,
            unreachable_regions,
        };
        let recorded = earlier.map(recorded_origins).unwrap_or_default();
        let origins = match (mapper.extend(recorded.clone(), &with_events, &others), &settings.home) {
            (Err(reason), Some(home)) => {
                // Stream offsets are the same in all regions, so the home can take another region's lanes.
                mapper.writers.retain(|region, _| *region == home.region);
                mapper.extend(recorded, &with_events, &others).map_err(|_| reason)?
            }
            (result, _) => result?,
        };
        let order = restored_order(entry, settings, &origins)?;
        let mut earlier_sources = Vec::new();
        if let Some(saved) = &entry.restored_from {
            earlier_sources.push(v1::StreamSource { earlier: Vec::new(), ..saved.0.clone() });
            earlier_sources.extend_from_slice(&saved.0.earlier);
        }
        let source = v1::StreamSource {
            cluster_uuid: manifest.cluster_id.clone(),
            stream_id: entry.id.0,
            origins: origins
                .iter()
                .map(|(&source, &target)| v1::OriginMapping {
                    source: Some(source.into()),
                    target: Some(target.into()),
                })
                .collect(),
            era: earlier.map_or(0, |earlier| earlier.era).max(era),
            past_partition_counts: entry.past_partition_counts.clone(),
            // A run with other ids must not continue this one.
            backup: match self.options.schema_id_increment {
                Some(increment) => format!("{}+{increment}", backup_id(manifest)),
                None => backup_id(manifest),
            },
            earlier: earlier_sources,
        };
        Ok(ExactRestore { source, origins, order, stored_ends: LaneOffsets::new() })
    }

    fn era_of_new_events(&self, entry: &StreamEntry, settings: &v1::StreamSettings) -> Result<u32, String> {
        let last_era =
            entry.lanes.iter().map(|lane| lane.end_position.next_offset.era()).fold(entry.era, u32::max);
        let last_era = last_stream_era(entry, last_era, self.manifest.regions.len());
        if last_era >= max_era(self.topology, settings.home.is_some()) {
            return Err("earlier restores have used up the stream's offsets".to_owned());
        }
        Ok(era_after_backup(last_era, self.topology, settings.home.is_some()))
    }

    /// Plans a restore without lanes, which moves a stream whose lanes cannot be placed to a later era before it is
    /// merged. Every position from the source then precedes the merged events. A stream that has gained partitions
    /// needs one before any merge, to record its past partition counts.
    pub async fn plan_merge_source(
        &self,
        target: &RestoreTarget<'_>,
        stream: &StreamRestorePlan,
        existing: Option<&v1::Stream>,
        regions: &[String],
        tenants: &[v1::Tenant],
    ) -> Result<Option<v1::StreamSource>, BackupError> {
        let (entry, settings) =
            (target.stream_entry, stream.existing_settings.as_ref().unwrap_or(&stream.settings));
        let is_unused = stream.state.needs_events() && stream.existing_events == ExistingEvents::default();
        if !is_unused || self.topology.active_feature_level < FeatureLevel::V0_4.number() {
            return Ok(None);
        }
        // The era must not need a majority that the merge itself does not need.
        let reachable = regions.iter().filter(|region| !self.unreachable_regions.contains(*region)).count();
        let has_majority = reachable >= regions_to_end_restore(stream, tenants, regions.len())
            && (existing.is_none() || !lacks_catalog_quorum(&self.unreachable_regions, self.topology));
        let is_forced = !self.options.merges_lanes && self.plan(entry, settings, regions, None).is_err();
        let starts_era = (is_forced || !entry.past_partition_counts.is_empty())
            && has_majority
            && existing.is_none_or(|row| row.restored_from.is_none())
            // Release 0.3.0 merges a home stream in its order, which can keep its Kafka offsets.
            && (entry.order.is_some() || !entry.is_home_stream());
        let is_needed = starts_era || existing.is_some_and(|row| row.restoring);
        let resource = format!("{}/{}", stream.tenant, stream.name);
        if !is_needed
            || (existing.is_some()
                && !Box::pin(target.client.admin().check_access(None, "manage-streams", &resource))
                    .await?
                    .allowed)
        {
            return Ok(None);
        }
        Ok(self.era_of_new_events(entry, settings).ok().map(|era| v1::StreamSource {
            cluster_uuid: self.manifest.cluster_id.clone(),
            stream_id: entry.id.0,
            era,
            // Readers need these to return each key's events in order.
            past_partition_counts: entry
                .past_partition_counts
                .iter()
                .copied()
                .filter(|count| *count < settings.partitions)
                .collect(),
            backup: MERGED_BACKUP_ID.to_owned(),
            ..Default::default()
        }))
    }

    /// Plans the restore of a stream into which no lanes were placed. `Ok(None)` means that it needs no events.
    pub async fn plan_first_run(
        &self,
        target: &RestoreTarget<'_>,
        stream: &StreamRestorePlan,
        existing_id: Option<StreamId>,
        regions: &[String],
    ) -> Result<Result<Option<ExactRestore>, String>, BackupError> {
        let entry = target.stream_entry;
        let is_original =
            existing_id == Some(entry.id) && self.topology.cluster_uuid == self.manifest.cluster_id;
        if is_original && (stream.event_count == 0 || stream.state == StreamRestoreState::FullyRestored) {
            return Ok(Ok(None));
        }
        if self.options.merges_lanes {
            return Ok(Err("--merge is set".to_owned()));
        }
        if stream.existing_events != ExistingEvents::default() {
            return Ok(Err("the stream has already had events, or an earlier run merged it".to_owned()));
        }
        let settings = stream.existing_settings.as_ref().unwrap_or(&stream.settings);
        let plan = self.plan(entry, settings, regions, None);
        if let (Ok(exact), Some(id)) = (&plan, existing_id) {
            if exact.would_misread_cursors(id) {
                return Ok(Err("the stream has the same id as in the backup, but its regions do not; delete it, so that the restore creates it".to_owned()));
            }
            let resource = format!("{}/{}", stream.tenant, stream.name);
            if !Box::pin(target.client.admin().check_access(None, "manage-streams", &resource)).await?.allowed
            {
                return Ok(Err("the credentials lack the manage-streams permission".to_owned()));
            }
        }
        if let Some(home) = &settings.home
            && home.region != self.topology.region
        {
            return Ok(Err(format!("the stream's home is region {}", home.region)));
        }
        if plan.is_ok() {
            let newest_ms = match entry.newest_batch_ms {
                Some(time) => time,
                None => summarise_cut(target.archive, entry, None).await?.newest_batch_ms,
            };
            let lead_ms = newest_ms.saturating_sub(self.cluster_time_ms);
            if lead_ms > MAX_CLOCK_LEAD_MS {
                return Ok(Err(format!(
                    "its newest event is {} s ahead of the cluster's clock",
                    lead_ms / 1000
                )));
            }
        }
        // The order must not name events that the restore cannot supply.
        if plan.is_ok()
            && (is_ordered_stream(settings) || entry.segments().len() > 1)
            && let Some(damage) = summarise_cut(target.archive, entry, None).await?.damage
        {
            return Ok(Err(damage));
        }
        if let Ok(exact) = &plan {
            if let Some(reason) = self.find_paused_link_to_local_region(entry, exact) {
                return Ok(Err(reason));
            }
            if !self.options.keeps_offsets
                && settings.home.is_none()
                && Box::pin(self.is_topic_merge(target)).await?
            {
                return Ok(Err("--as merges the regions of a keyed stream that still exists; add --keep-offsets to keep them apart".to_owned()));
            }
        }
        Ok(plan.map(Some))
    }

    /// Whether the command is the way to merge a keyed stream's regional Kafka topics that release 0.3.0 documents. That
    /// never gave the right order after partitions were added.
    async fn is_topic_merge(&self, target: &RestoreTarget<'_>) -> Result<bool, BackupError> {
        let (entry, Self { manifest, topology, .. }) = (target.stream_entry, self);
        let has_other_regions = entry.lanes.iter().any(|lane| {
            lane.end_position.event_count > 0
                && manifest.regions.get(&lane.lane.region) != Some(&topology.region)
        });
        if target.stream_name == entry.name
            || topology.cluster_uuid != manifest.cluster_id
            || !has_other_regions
            || !entry.past_partition_counts.is_empty()
        {
            return Ok(false);
        }
        // The credentials need no permission on the original.
        let is_deleted = Box::pin(find_stream(target.client, &entry.name))
            .await
            .is_ok_and(|original| original.is_none_or(|original| original.id != entry.id.0));
        Ok(!is_deleted && any_event(target.archive, entry, |event| event.key.is_some()).await?)
    }

    /// This region trims the restored lanes and sets positions in them, so it must mirror them.
    fn find_paused_link_to_local_region(&self, entry: &StreamEntry, exact: &ExactRestore) -> Option<String> {
        find_paused_link(self.links, &exact.written_regions(entry, self.topology), &self.topology.region)
    }

    /// Inspects a stream into which an earlier run placed lanes. Returns `None` for other streams, and for one that has
    /// deleted restored events, which can only be restored in place.
    pub async fn resume(
        &self,
        target: &RestoreTarget<'_>,
        stream: &v1::Stream,
        regions: &[String],
        is_dead_letter_stream: bool,
    ) -> Result<Option<(StreamRestoreState, ExactRestore)>, BackupError> {
        let RestoreTarget { archive, stream_entry: entry, client, stream_name: name, .. } = *target;
        let conflict = |reason: &str| {
            Ok(Some((StreamRestoreState::Conflict(reason.to_owned()), ExactRestore::default())))
        };
        let (Some(earlier), Some(settings)) = (&stream.restored_from, &stream.settings) else {
            return Ok(None);
        };
        if earlier.cluster_uuid != self.manifest.cluster_id || earlier.stream_id != entry.id.0 {
            return if stream.restoring {
                conflict("the stream is being restored from another stream's backup")
            } else {
                Ok(None)
            };
        }
        if earlier.backup == MERGED_BACKUP_ID
            || settings.partitions != entry.partitions
            || !regions.contains(&self.topology.region)
        {
            return Ok(None);
        }
        let (admin, id) = (client.admin(), StreamId(stream.id));
        let mut ends = Box::pin(client.latest(name)).await?.cursor;
        let mut starts = BTreeMap::new();
        for kept in Box::pin(admin.retention(name, None)).await?.lanes {
            if let Some(Ok(lane)) = kept.lane.as_ref().map(Lane::try_from) {
                starts.insert(lane, Offset(kept.kept_from));
            }
        }
        let mut exact = match self.plan(entry, settings, regions, Some(earlier)) {
            Ok(exact) => exact,
            Err(reason) if stream.restoring => {
                return conflict(&format!("the interrupted restore cannot continue: {reason}"));
            }
            Err(_) => return Ok(None),
        };
        let (cut_ends, placed_origins) = (exact.end_cursor(id, entry), recorded_origins(earlier));
        if stream.restoring && settings.home.is_some() {
            // The order can be ahead of the lanes.
            ends = meridian_types::Cursor::start(id);
        }
        for saved in entry.restored_lanes() {
            let Some(lane) = exact.target_lane(id, saved.lane) else { continue };
            if ends.next(lane.origin, lane.partition) < entry.cut_end(saved.lane)
                && placed_origins.contains_key(&saved.lane.origin())
            {
                // Ask the lane's region, because this region's mirror may lag.
                let end = Box::pin(admin.place_batches(name, lane, Offset::ZERO, Vec::new())).await?;
                ends.advance(lane.origin, lane.partition, end);
            }
            exact.stored_ends.insert(saved.lane, ends.next(lane.origin, lane.partition));
        }
        let summary = summarise_cut(archive, entry, Some(&exact.stored_ends)).await?;
        let has_deleted_events = summary.lanes.iter().any(|(key, stored)| {
            exact
                .target_lane(id, *key)
                .and_then(|lane| starts.get(&lane))
                .is_some_and(|start| *start > stored.first_offset)
        });
        if has_deleted_events && !stream.restoring {
            return Ok(None);
        }
        let is_complete = !stream.restoring && ends.has_reached(&cut_ends);
        // Restored queues append to their dead-letter streams, which must not block a second run. Nor must
        // publishes to a stream that opened before its groups were restored.
        let may_have_more_events = is_complete && (is_dead_letter_stream || has_pending_groups(settings));
        if !may_have_more_events && !cut_ends.has_reached(&ends) {
            return conflict("the stream already contains other events");
        }
        if !is_complete && let Some(reason) = self.find_paused_link_to_local_region(entry, &exact) {
            return conflict(&reason);
        }
        if earlier.backup != exact.source.backup {
            if exceeds_final_cuts(stream, entry, &exact.stored_ends) {
                return conflict(
                    "the ordered stream cannot be extended, because `--survive region` has made its order final",
                );
            }
            if target.id_shift.is_some() || earlier.backup.contains('+') {
                return conflict(
                    "the stream was restored from another backup, or with another --shift-schema-ids",
                );
            }
            // A hole cannot be filled later, so both backups must have the same events up to the stored ends.
            let is_prefix = match find_entry(target, &earlier.backup).await? {
                Some(other) => {
                    summarise_cut(archive, &other, Some(&exact.stored_ends)).await?.lanes == summary.lanes
                }
                None => false,
            };
            if !is_prefix {
                return conflict(
                    "the stream was restored from another backup, which this backup does not continue",
                );
            }
        }
        let state = match (is_complete, summary.damage) {
            (true, None) => StreamRestoreState::FullyRestored,
            (true, Some(reason)) => StreamRestoreState::Damaged(reason),
            (false, _) => {
                StreamRestoreState::PartlyRestored(summary.lanes.values().map(|lane| lane.event_count).sum())
            }
        };
        Ok(Some((state, exact)))
    }
}

async fn name_if_unreachable(
    admin: &Admin,
    topology: &v1::GetTopologyResponse,
    region: &str,
) -> Option<String> {
    let nodes: Vec<NodeId> =
        topology.nodes.iter().filter(|node| node.region == region).map(|node| NodeId(node.id)).collect();
    if region == topology.region || nodes.is_empty() {
        return None;
    }
    let admin = admin.at(nodes);
    let response = timeout(REGION_RESPONSE_TIMEOUT, Box::pin(admin.topology())).await;
    (!matches!(response, Ok(Ok(_)))).then(|| region.to_owned())
}

/// Identifies a backup among those of all locations.
fn backup_id(manifest: &Manifest) -> String {
    format!("{}/{}/{}", manifest.backup_number, manifest.region, manifest.begun_at_ms)
}

/// Returns the target's stream in the backup with this id, if the location still has that backup.
async fn find_entry(target: &RestoreTarget<'_>, id: &str) -> Result<Option<StreamEntry>, BackupError> {
    let number = id.split_once('/').and_then(|(number, _)| number.parse().ok());
    match target.archive.require_backup(number).await {
        Ok(manifest) if backup_id(&manifest) == id => {
            Ok(manifest.streams.into_iter().find(|entry| entry.id == target.stream_entry.id))
        }
        Err(error @ BackupError::Store { .. }) => Err(error),
        _ => Ok(None),
    }
}

fn recorded_origins(source: &v1::StreamSource) -> OriginMap {
    let parse = |pair: &v1::OriginMapping| {
        parse_origin(pair.source.as_ref()).ok().zip(parse_origin(pair.target.as_ref()).ok())
    };
    source.origins.iter().filter_map(parse).collect()
}
