//! Tracks stray events: events that a region accepted for a deleted stream while the region was cut off from the
//! catalog. Stray events are retained, counted and listed until an operator decides what to do with them.
//!
//! The node that deletes a stream asks all other nodes to confirm the deletion, and records in the catalog which nodes
//! confirmed. For the lanes of the remaining nodes, it records the end offsets that it knew. Events beyond those
//! offsets were published later, or were unknown to whoever deleted the stream. A node that learns of the deletion late
//! checks its region for such events, and reports to the catalog once no event awaits the operator's decision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{self, Catalog, Command, RecordDeletionProgress, StreamDeletion, StreamRow};
use meridian_types::{Cursor, Lane, NodeId, Offset, RegionId, StreamId, TenantName, listed};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::admin::Admin;
use crate::stream_message::stream_to_wire;
use meridian_gateway::admission::resolve::no_pending_deletion_error;
use meridian_transport::pages::PageCapacity;

const CATALOG_PROPOSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for reading a stream's end offsets before the stream is deleted. If a lane's end stays unknown, the lane's
/// events count as stray events (accepted after the deletion).
const END_OFFSET_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How often this region is checked for stray events.
const STRAY_EVENT_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay between learning of a stream deletion and checking for stray events (events accepted after the deletion). The
/// delay lets in-flight publishes be stored, and lets the deleting node record which nodes confirmed the deletion.
const STRAY_EVENT_CHECK_DELAY: Duration = Duration::from_secs(10);
const MAX_LANES_PER_CATALOG_COMMAND: usize = 2000;
const MAX_PAGE_SIZE: u32 = 100;

/// The offsets `[start_offset, end_offset)` of events that a lane accepted after its stream was deleted.
struct StrayEventRange {
    lane: Lane,
    start_offset: Offset,
    end_offset: Offset,
}

impl Admin {
    /// Returns the lane end offsets of a stream that is about to be deleted.
    pub(crate) async fn end_offsets_before_deletion(&self, row: &StreamRow) -> Cursor {
        let mut end_offsets = Cursor::start(row.id);
        if self.is_dry_run() {
            return end_offsets;
        }
        let extents = self.reads().stored_lane_extents(row.id, self.reads().shards_of_stream(row), None);
        match tokio::time::timeout(END_OFFSET_LOOKUP_TIMEOUT, extents).await {
            Ok(Ok(extents)) => {
                extents.iter().for_each(|e| end_offsets.set(e.lane.origin, e.lane.partition, e.end_offset));
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, stream = %row.id, "failed to read the stream's end offsets")
            }
            Err(_) => tracing::warn!(stream = %row.id, "timed out reading the stream's end offsets"),
        }
        end_offsets
    }

    /// Raises the cluster's feature level so that stream deletions are tracked. Tries `Retention`, which also drops the
    /// events of deleted streams. If a node does not support that level, falls back to `StreamDeletionTracking`, which only records
    /// deletions.
    pub(crate) async fn enable_deletion_tracking(&self) {
        let result = match self.gateway().raise_feature_level(FeatureLevel::Retention).await {
            Err(error) if error.reason == Reason::CatalogRefused => {
                tracing::info!(%error, "cannot free the disk space of deleted streams until every node runs a release that \
                 supports this feature");
                self.gateway().raise_feature_level(FeatureLevel::StreamDeletionTracking).await
            }
            result => result,
        };
        if let Err(error) = result {
            tracing::info!(%error, "cannot track stream deletions yet");
        }
    }

    /// Records in the catalog which nodes have confirmed a stream's deletion. For the regions of the unconfirmed nodes,
    /// also records the end offset of each lane before the deletion. Retries continue in the background after this call
    /// returns.
    pub(crate) async fn record_deletion_acks(
        &self,
        stream: StreamId,
        unconfirmed_nodes: BTreeSet<NodeId>,
        end_offsets: Cursor,
    ) {
        let admin = self.clone();
        let task = tokio::spawn(async move {
            let state = admin.catalog().state();
            let Some(deletion) = state.stream_deletion(stream).cloned() else { return };
            if let Some(dry_run) = admin.gateway().dry_run() {
                let nodes = deletion.unconfirmed_nodes.keys().copied();
                dry_run.assumed_confirmations.lock().entry(deletion.stream.tenant).or_default().extend(nodes);
            }
            let regions: BTreeSet<_> = unconfirmed_nodes
                .iter()
                .filter_map(|node| deletion.unconfirmed_nodes.get(node))
                .copied()
                .collect();
            let lanes: Vec<_> =
                end_offsets.lanes().filter(|(lane, _)| regions.contains(&lane.origin.region)).collect();
            let confirmed_nodes = deletion
                .unconfirmed_nodes
                .keys()
                .copied()
                .filter(|node| !unconfirmed_nodes.contains(node))
                .collect();
            // Record the lanes' end offsets before recording which nodes have applied the deletion. Otherwise, all
            // events of a lane with no recorded end offset would count as accepted after the deletion.
            let end_offset_chunks = lanes
                .chunks(MAX_LANES_PER_CATALOG_COMMAND)
                .map(|lanes| (Vec::new(), Some(build_cursor(stream, lanes))));
            for (confirmed_nodes, stray_events_resolved_before) in
                end_offset_chunks.chain([(confirmed_nodes, None)])
            {
                let change = catalog::CatalogChange::RecordDeletionProgress(RecordDeletionProgress {
                    stream,
                    acked_nodes: confirmed_nodes,
                    stray_events_resolved_before,
                });
                while let Err(error) = admin.propose_deletion_settlement(change.clone()).await {
                    tracing::warn!(%error, %stream, "failed to record which nodes have applied a stream deletion; will retry");
                    if admin.is_draining() {
                        return;
                    }
                    tokio::time::sleep(STRAY_EVENT_CHECK_INTERVAL).await;
                }
            }
        });
        let _ = tokio::time::timeout(CATALOG_PROPOSAL_TIMEOUT, task).await;
    }

    /// In a dry run that has deleted a tenant's streams, fails if a real node would not have confirmed that. Only the
    /// tenant's deletion depends on it, so no other dry run waits for the probes.
    pub(crate) async fn check_assumed_confirmations(&self, name: &TenantName) -> Result<(), ApiError> {
        let state = self.catalog().state();
        let tenant = state.tenant_by_name(name).filter(|row| state.stream_count(row.id) == 0);
        let Some((dry_run, tenant)) = self.gateway().dry_run().zip(tenant) else { return Ok(()) };
        let mut nodes = dry_run.assumed_confirmations.lock().get(&tenant.id).cloned().unwrap_or_default();
        let probe = self.reads().catalog().nodes_reachable_from(self.local_node().node, nodes.clone());
        let reachable = probe.await.ok_or_else(|| self.not_ready_error())?;
        nodes.retain(|node| !reachable.contains(node));
        if nodes.is_empty() {
            return Ok(());
        }
        let message = format!(
            "tenant {name} has a deleted stream that is still retained, because these nodes are unreachable and \
             cannot confirm the deletion: {}; start or remove them first",
            listed(nodes)
        );
        Err(ApiError::new(Reason::CatalogRefused, message))
    }

    async fn propose_deletion_settlement(&self, change: catalog::CatalogChange) -> Result<(), ApiError> {
        let command = Command::new(self.clock().now(), change);
        self.catalog().propose(command, CATALOG_PROPOSAL_TIMEOUT).await??;
        Ok(())
    }

    /// Returns the ranges of events in this region that were accepted after `deletion`.
    async fn stray_event_ranges(
        &self,
        deletion: &StreamDeletion,
        local_origin_only: bool,
    ) -> Result<Vec<StrayEventRange>, ApiError> {
        let local_region = self.shard_host().local_origin().region;
        let state = self.catalog().state();
        let mut shards = self.reads().shards_of_stream(&deletion.stream);
        shards.retain(|shard| {
            deletion.may_have_stray_events(shard.origin.region)
                && (!local_origin_only
                    || should_check_stray_events_in(&state, local_region, shard.origin.region))
        });
        let extents = self.reads().stored_lane_extents(deletion.stream.id, shards, None).await?;
        let ranges_after_deletion = extents.into_iter().filter_map(|extent| {
            let first_stray_offset = deletion.first_stray_offset(extent.lane)?.max(extent.start_offset);
            (first_stray_offset < extent.end_offset).then_some(StrayEventRange {
                lane: extent.lane,
                start_offset: first_stray_offset,
                end_offset: extent.end_offset,
            })
        });
        Ok(ranges_after_deletion.collect())
    }

    pub(crate) async fn list_deletions(
        &self,
        request: &v1::ListDeletionsRequest,
    ) -> Result<v1::ListDeletionsResponse, ApiError> {
        let principal = self.gateway().authorize_tenant(&request.tenant)?;
        let invalid_token_error = |_| {
            ApiError::new(
                Reason::InvalidArgument,
                "invalid page_token: use the token from the previous ListDeletions response",
            )
        };
        let previous_page_end = match request.page_token.as_str() {
            "" => StreamId(0),
            token => StreamId(token.parse().map_err(invalid_token_error)?),
        };
        let page_size =
            if request.page_size == 0 { MAX_PAGE_SIZE } else { request.page_size.min(MAX_PAGE_SIZE) }
                as usize;
        let state = self.catalog().state();
        let rows = state
            .stream_deletions()
            .filter(|row| row.stream.tenant == principal.tenant && row.stream.id > previous_page_end);
        let (mut page, mut budget) = (v1::ListDeletionsResponse::default(), PageCapacity::new(page_size));
        let mut last_listed_stream = previous_page_end;
        for deletion in rows {
            // Skip the lookup of stray events if the page is already full.
            let row = if budget.is_full() {
                None
            } else {
                let stray_ranges = self.stray_event_ranges(deletion, false).await?;
                Some(deletion_to_wire(&state, principal.tenant_name.as_str(), deletion, &stray_ranges))
            };
            let Some(row) = row.filter(|row| budget.try_reserve(row)) else {
                page.next_page_token = last_listed_stream.0.to_string();
                break;
            };
            last_listed_stream = deletion.stream.id;
            page.deletions.push(row);
        }
        Ok(page)
    }

    pub(crate) async fn settle_deletion(
        &self,
        request: v1::SettleDeletionRequest,
    ) -> Result<v1::SettleDeletionResponse, ApiError> {
        let principal = self.gateway().authorize_tenant(&request.tenant)?;
        let stream = StreamId(request.stream_id);
        let row = self.gateway().deleted_stream(stream)?;
        if row.tenant != principal.tenant {
            return Err(no_pending_deletion_error(stream));
        }
        let mut lanes = Vec::new();
        for ranges_after_deletion in &request.strays {
            let lane = ranges_after_deletion.lane.as_ref().ok_or_else(|| {
                ApiError::new(
                    Reason::InvalidArgument,
                    "an entry in `strays` does not specify a lane; send the entries that ListDeletions returned",
                )
            })?;
            let lane = Lane::try_from(lane)?;
            if lane.stream != stream {
                let message = format!("lane {lane} does not belong to stream {stream}");
                return Err(ApiError::new(Reason::InvalidArgument, message));
            }
            lanes.push((lane, Offset(ranges_after_deletion.next)));
        }
        for lanes in lanes.chunks(MAX_LANES_PER_CATALOG_COMMAND) {
            let stray_events_resolved_before = Some(build_cursor(stream, lanes));
            let settlement =
                RecordDeletionProgress { stream, acked_nodes: vec![], stray_events_resolved_before };
            self.gateway().commit_change(catalog::CatalogChange::RecordDeletionProgress(settlement)).await?;
        }
        Ok(v1::SettleDeletionResponse {})
    }

    /// Periodically counts the events that this region accepted for a stream after its deletion. Confirms the deletion
    /// in the catalog once no such events are left. Never returns.
    pub async fn watch_deletions(self) {
        let mut deletion_seen_at: BTreeMap<StreamId, Instant> = BTreeMap::new();
        loop {
            tokio::time::sleep(STRAY_EVENT_CHECK_INTERVAL).await;
            let state = self.catalog().state();
            let pending_deletions: Vec<_> = state
                .stream_deletions()
                .map(|deletion| (deletion, self.nodes_represented_in_deletion(&state, deletion)))
                .filter(|(_, nodes)| !nodes.is_empty())
                .collect();
            deletion_seen_at.retain(|stream, _| {
                pending_deletions.iter().any(|(deletion, _)| deletion.stream.id == *stream)
            });
            if !self.is_ready() {
                continue;
            }
            let (mut stray_event_count, mut is_count_known) = (0, true);
            for (deletion, nodes) in pending_deletions {
                let stream = deletion.stream.id;
                if deletion_seen_at.entry(stream).or_insert_with(Instant::now).elapsed()
                    < STRAY_EVENT_CHECK_DELAY
                {
                    is_count_known = false;
                    continue;
                }
                match self.stray_event_ranges(deletion, true).await {
                    Ok(strays) if strays.is_empty() => {
                        let settlement = RecordDeletionProgress {
                            stream,
                            acked_nodes: nodes,
                            stray_events_resolved_before: None,
                        };
                        // A failure is retried on the next poll.
                        let _ = self
                            .propose_deletion_settlement(catalog::CatalogChange::RecordDeletionProgress(
                                settlement,
                            ))
                            .await;
                    }
                    Ok(strays) => {
                        stray_event_count += strays
                            .iter()
                            .map(|ranges_after_deletion| {
                                ranges_after_deletion
                                    .end_offset
                                    .count_since(ranges_after_deletion.start_offset)
                            })
                            .sum::<u64>()
                    }
                    Err(error) => {
                        tracing::debug!(%error, %stream, "failed to count the events that were published to a stream after it was deleted");
                        is_count_known = false;
                    }
                }
            }
            self.metrics().stray_events.set(is_count_known.then_some(stray_event_count));
        }
    }

    /// Returns the nodes on whose behalf this node confirms a stream deletion: itself, the removed nodes of its own
    /// region, and the nodes of removed regions.
    fn nodes_represented_in_deletion(&self, state: &Catalog, deletion: &StreamDeletion) -> Vec<NodeId> {
        let (local_node, local_region) = (self.local_node().node, self.shard_host().local_origin().region);
        let unconfirmed_nodes = deletion.unconfirmed_nodes.iter();
        let represented_entries = unconfirmed_nodes.filter(|(node, region)| {
            // This region can check for a removed region's stray events only if it stores the stream.
            let holders = state.regions_of(&deletion.stream);
            let can_check =
                **region == local_region || holders.is_empty() || holders.contains(&self.local_node().region);
            **node == local_node
                || can_check
                    && should_check_stray_events_in(state, local_region, **region)
                    && state.node(**node).is_none()
        });
        represented_entries.map(|(node, _)| *node).collect()
    }
}

/// Whether the nodes of `local_region` check the lanes of `region` for stray events.
fn should_check_stray_events_in(catalog: &Catalog, local_region: RegionId, region: RegionId) -> bool {
    region == local_region || catalog.region(region).is_some_and(|row| row.is_removed())
}

fn build_cursor(stream: StreamId, lanes: &[(Lane, Offset)]) -> Cursor {
    let mut cursor = Cursor::start(stream);
    lanes.iter().for_each(|(lane, next)| cursor.set(lane.origin, lane.partition, *next));
    cursor
}

fn deletion_to_wire(
    catalog: &Catalog,
    tenant: &str,
    deletion: &StreamDeletion,
    stray_ranges: &[StrayEventRange],
) -> v1::Deletion {
    let region = |id| catalog.region(id).map(|row| row.name.to_string()).unwrap_or_default();
    let stream_row = &deletion.stream;
    let unconfirmed_nodes = deletion.unconfirmed_nodes.iter();
    v1::Deletion {
        stream: Some(stream_to_wire(catalog, tenant, stream_row)),
        deleted_at_ms: deletion.deleted_at.0,
        unheard: unconfirmed_nodes
            .map(|(node, region_id)| v1::UnheardNode { id: node.0, region: region(*region_id) })
            .collect(),
        strays: stray_ranges
            .iter()
            .map(|ranges_after_deletion| v1::StrayEvents {
                lane: Some(ranges_after_deletion.lane.into()),
                origin_region: region(ranges_after_deletion.lane.origin.region),
                first: ranges_after_deletion.start_offset.0,
                next: ranges_after_deletion.end_offset.0,
            })
            .collect(),
        recreated_as: catalog.stream_by_name(stream_row.tenant, &stream_row.name).map_or(0, |row| row.id.0),
    }
}
