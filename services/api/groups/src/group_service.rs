//! The RPCs of GroupService.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_access::Resource;
use meridian_coordination::stored::{
    GroupId, decode_group, group_name_key_prefix, positions_commit_time_ms, tenant_groups_key_prefix,
};
use meridian_coordination::subscription::OriginFilter;
use meridian_gateway::cursors::parse_stream_cursor;
use meridian_metadata::catalog::{FeatureLevel, StreamRow, survives_region_loss};
use meridian_types::{
    Cursor, NodeId, Partition, Principal, RegionId, ShardId, StreamId, StreamName, TenantId, Timestamp,
    counted,
};
use meridian_wire::{ApiError, NODE_METADATA_KEY, Reason, v1};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;
use v1::consequence::Kind;
use v1::group_start::From;

use super::errors::{invalid_argument, parse_group_name};
use super::lag::subtract_settled_events;
use super::lookup::{GroupRecord, current_record, record_to_adopt};
use crate::content_keys::{ContentReader, encrypt_notes};
use crate::domain::is_covered;
use crate::fallback::{check_fallback, known_fallback_source};
use crate::manager::GroupManager;
use meridian_gateway::quorum::check_quorum;
use meridian_gateway::subscribe::event_filter::compile_filter;
use meridian_gateway::subscribe::latest::latest_cursor;
use meridian_reads::acknowledged_ends::extents_for_seek;
use meridian_reads::residency::stores_stream;
use meridian_reads::state_rows::StateRowQuery;

/// Maximum length of a member id, instance id or host name.
const MAX_MEMBER_NAME_BYTES: usize = 255;
/// Maximum size of the metadata that is committed with a position.
const MAX_OFFSET_METADATA_BYTES: usize = 4096;
/// Minimum and maximum session timeout.
const SESSION_TIMEOUT_RANGE_MS: (u64, u64) = (1_000, 1_800_000);
const DEFAULT_SESSION_TIMEOUT_MS: u64 = 10_000;
const MAX_PAGE_SIZE: usize = 1000;
/// Number of groups to read from a shard per page. A stored group lists all its members and partitions, and a page must
/// fit into one message.
const GROUP_ROWS_PER_PAGE: usize = 200;
/// Maximum number of groups whose positions are read concurrently.
const MAX_CONCURRENT_POSITION_READS: usize = 16;

/// Implements GroupService.
pub struct GroupApi(pub GroupManager);

/// A group's ID and its stream's catalog row, resolved after the caller was authorized to access the group.
pub struct ResolvedGroup {
    pub id: GroupId,
    pub stream_row: Arc<StreamRow>,
}

pub fn unexpected_response_error(response: &Answer) -> ApiError {
    ApiError::new(
        Reason::Internal,
        format!("internal error: unexpected response from the group coordinator: {response:?}"),
    )
}

/// Checks that a group or queue can store the filter `text`, unless that is empty.
pub(crate) async fn check_filter(manager: &GroupManager, text: &str) -> Result<(), ApiError> {
    if Box::pin(compile_filter(manager.gateway(), text)).await?.is_some() {
        // This only checks the level, which stays below 14 until the upgrade is finalised.
        Box::pin(manager.gateway().raise_feature_level(FeatureLevel::V0_4)).await?;
    }
    Ok(())
}

impl GroupApi {
    pub async fn resolve_group(
        &self,
        stream: Option<&v1::StreamRef>,
        group: &str,
    ) -> Result<ResolvedGroup, ApiError> {
        let name = parse_group_name(group)?;
        let (Principal { tenant, tenant_name }, stream_row) = self.0.gateway().resolve_stream(stream).await?;
        self.0.gateway().authorize(&Resource::ConsumerGroup(
            tenant_name,
            stream_row.name.clone(),
            name.clone(),
        ))?;
        self.0.check_stores_stream(&stream_row)?;
        Ok(ResolvedGroup { id: GroupId { tenant, name: name.into(), stream: stream_row.id }, stream_row })
    }

    /// Returns the encoded cursor at which a group starts. It covers every existing lane, or is empty for the earliest
    /// position.
    pub(super) async fn start_cursor(
        &self,
        row: &StreamRow,
        start: Option<&v1::GroupStart>,
    ) -> Result<Vec<u8>, ApiError> {
        let cursor = match start.and_then(|start| start.from.as_ref()) {
            None | Some(From::Earliest(_)) => return Ok(Vec::new()),
            Some(From::Latest(_)) => latest_cursor(self.0.gateway(), row).await?,
            Some(From::TimeMs(_)) if self.0.gateway().is_proposed_stream(row.id) => return Ok(Vec::new()),
            Some(From::TimeMs(time)) => {
                let mut cursor = Cursor::start(row.id);
                for extent in extents_for_seek(self.0.reads(), row, Some(Timestamp(*time))).await? {
                    cursor.set(extent.lane.origin, extent.lane.partition, extent.offset_at_time);
                }
                cursor
            }
            Some(From::Cursor(bytes)) => parse_stream_cursor(&self.0.catalog().state(), row, bytes)?,
        };
        Ok(cursor.to_bytes())
    }

    async fn handle_heartbeat(
        &self,
        mut request: v1::HeartbeatRequest,
    ) -> Result<v1::HeartbeatResponse, ApiError> {
        self.0.check_ready()?;
        for (field, text) in
            [("member", &request.member), ("instance", &request.instance), ("host", &request.host)]
        {
            if text.len() > MAX_MEMBER_NAME_BYTES {
                return Err(invalid_argument(format!(
                    "{field} is too long: {} bytes, and the limit is {MAX_MEMBER_NAME_BYTES}",
                    text.len()
                )));
            }
        }
        if request.member.is_empty() {
            return Err(invalid_argument(
                "the request does not specify a member id: use a new random UUID each time a member joins",
            ));
        }
        if !request.filter.is_empty() && !request.applies_filter {
            return Err(invalid_argument("a heartbeat with a filter must also set applies_filter"));
        }
        if request.session_timeout_ms == 0 {
            request.session_timeout_ms = DEFAULT_SESSION_TIMEOUT_MS;
        }
        let (min, max) = SESSION_TIMEOUT_RANGE_MS;
        if !(min..=max).contains(&request.session_timeout_ms) {
            let message = format!(
                "invalid value {} for session_timeout_ms: expected {min} to {max}",
                request.session_timeout_ms
            );
            return Err(invalid_argument(message));
        }
        let ResolvedGroup { id, stream_row } =
            self.resolve_group(request.stream.as_ref(), &request.group).await?;
        check_quorum(&self.0, id.stream, self.0.shard_of_group(&id))?;
        let is_joining = request.generation == 0 && !request.leaves;
        let start_cursor = if is_joining {
            self.start_cursor(&stream_row, request.start.as_ref()).await?
        } else {
            Vec::new()
        };
        if is_joining {
            check_filter(&self.0, &request.filter).await?;
            self.0.gateway().require_feature_level(FeatureLevel::ConsumerGroups).await?;
        }
        let response = match self.0.call_coordinator(&id, start_cursor, Ask::Heartbeat(request.clone())).await
        {
            Err(error) if error.reason == Reason::GroupNotFound => {
                let start_cursor = self.start_cursor(&stream_row, request.start.as_ref()).await?;
                self.0.gateway().require_feature_level(FeatureLevel::ConsumerGroups).await?;
                check_filter(&self.0, &request.filter).await?;
                let join_request = v1::HeartbeatRequest { generation: 0, ..request };
                self.0.call_coordinator(&id, start_cursor, Ask::Heartbeat(join_request)).await?
            }
            response => response?,
        };
        match response {
            Answer::Heartbeat(response) => Ok(response),
            other => Err(unexpected_response_error(&other)),
        }
    }

    async fn handle_commit(&self, mut request: v1::CommitRequest) -> Result<v1::CommitResponse, ApiError> {
        self.0.check_ready()?;
        if let Some(size) =
            request.notes.iter().map(|note| note.note.len()).find(|len| *len > MAX_OFFSET_METADATA_BYTES)
        {
            let message = format!(
                "the offset metadata in `notes` is too long: {size} bytes, and the limit is {MAX_OFFSET_METADATA_BYTES}"
            );
            return Err(invalid_argument(message).with("limit_bytes", MAX_OFFSET_METADATA_BYTES));
        }
        let ResolvedGroup { id, stream_row } =
            self.resolve_group(request.stream.as_ref(), &request.group).await?;
        let cursor_stream = Cursor::from_bytes(&request.cursor).map(|cursor| cursor.stream).ok();
        if cursor_stream.is_some_and(|cursor_stream| {
            self.0
                .catalog()
                .state()
                .deleted_streams_with_same_name(&stream_row)
                .any(|deleted| deleted == cursor_stream)
        }) {
            // The stream was deleted and recreated without the member noticing, so report all the member's partitions
            // as lost.
            return Ok(v1::CommitResponse {
                lost: request.holds.iter().map(|assignment| assignment.partition).collect(),
            });
        }
        parse_cursor(&stream_row, &request.cursor)?;
        self.0.gateway().check_disk_space(self.0.shard_of_group(&id))?;
        let notes: Vec<&mut String> = request.notes.iter_mut().map(|entry| &mut entry.note).collect();
        encrypt_notes(&self.0, &id, notes).await?;
        match self.0.call_coordinator(&id, Vec::new(), Ask::Commit(request)).await? {
            Answer::Commit(response) => Ok(response),
            other => Err(unexpected_response_error(&other)),
        }
    }

    async fn handle_create(
        &self,
        request: v1::CreateGroupRequest,
        fallback_from: Option<String>,
    ) -> Result<v1::CreateGroupResponse, ApiError> {
        self.0.check_ready()?;
        let ResolvedGroup { id, stream_row } =
            self.resolve_group(request.stream.as_ref(), &request.group).await?;
        let start_cursor = self.start_cursor(&stream_row, request.start.as_ref()).await?;
        check_filter(&self.0, &request.filter).await?;
        self.0.gateway().raise_feature_level(FeatureLevel::ConsumerGroups).await?;
        let (stream, is_global) = (request.stream.clone(), request.scope() == v1::GroupScope::Global);
        if !is_global && let Some(endpoint) = &fallback_from {
            Box::pin(check_fallback(&self.0, &id, endpoint, false)).await?;
        }
        match self.0.call_coordinator(&id, start_cursor, Ask::Create(request)).await? {
            Answer::Group(mut response) => {
                if let Some(group) = &mut response.group {
                    ContentReader::new(&self.0, id.stream).decrypt_group(group).await?;
                }
                if is_global && !response.existed {
                    self.0.wait_for_group_propagation(&id).await;
                }
                let group = response.group.map(|group| v1::Group { stream, group: id.name, ..group });
                Ok(v1::CreateGroupResponse { group, ..response })
            }
            other => Err(unexpected_response_error(&other)),
        }
    }

    async fn handle_update(
        &self,
        request: v1::UpdateGroupRequest,
    ) -> Result<v1::UpdateGroupResponse, ApiError> {
        self.0.check_ready()?;
        let ResolvedGroup { id, .. } = self.resolve_group(request.stream.as_ref(), &request.group).await?;
        // Read the group first, to find out whether the request changes anything. A request that changes nothing must
        // not raise the feature level, because that rules out a downgrade.
        let current_group =
            match self.0.call_coordinator(&id, Vec::new(), Ask::Get(v1::GetGroupRequest::default())).await? {
                Answer::Group(response) => response.group.unwrap_or_default(),
                other => return Err(unexpected_response_error(&other)),
            };
        let changes_scope = ![v1::GroupScope::Unspecified, current_group.scope()].contains(&request.scope());
        let new_protection =
            request.deletion_protection.filter(|requested| *requested != current_group.deletion_protection);
        if !changes_scope
            && new_protection.is_none()
            && request.majority_lease.is_none()
            && request.filter.is_none()
        {
            return Ok(v1::UpdateGroupResponse { changed: false });
        }
        check_filter(&self.0, request.filter()).await?;
        if request.majority_lease == Some(true) && !current_group.majority_lease {
            if !survives_region_loss(&self.0.catalog().state()) {
                return Err(invalid_argument(format!(
                    "group or queue {} cannot use a majority lease: the cluster has fewer than three regions and \
                     witnesses; add a region or a witness with `meridian region add`",
                    id.name
                )));
            }
            // This only checks the level, which stays below 14 until the upgrade is finalised.
            self.0.gateway().raise_feature_level(FeatureLevel::V0_4).await?;
        }
        if new_protection == Some(true) {
            self.0.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
        }
        if changes_scope && request.scope() == v1::GroupScope::Global {
            self.0.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
        }
        match self.0.call_coordinator(&id, Vec::new(), Ask::Update(request)).await? {
            Answer::Updated(response) => {
                if response.changed && changes_scope {
                    self.0.wait_for_group_propagation(&id).await;
                }
                Ok(response)
            }
            other => Err(unexpected_response_error(&other)),
        }
    }

    /// Returns the region of the node that a call is addressed to, unless that is this region.
    fn remote_target_region(&self, metadata: &MetadataMap) -> Result<Option<RegionId>, ApiError> {
        let Some(value) = metadata.get(NODE_METADATA_KEY) else { return Ok(None) };
        let id = value.to_str().ok().and_then(|text| text.parse().ok()).map(NodeId);
        let region = id.and_then(|id| Some(self.0.catalog().state().node(id)?.region)).ok_or_else(|| {
            invalid_argument(format!(
                "invalid value {value:?} for {NODE_METADATA_KEY}: expected the id of a node"
            ))
        })?;
        Ok((region != self.0.shard_host().local_origin().region).then_some(region))
    }

    /// Returns a group as the coordinator in another region reports it.
    async fn remote_group(&self, region: RegionId, id: &GroupId) -> Result<v1::Group, ApiError> {
        let region_name = self.0.catalog().state().region(region).map(|row| row.name.to_string());
        let (name, region_name) = (&id.name, region_name.unwrap_or_default());
        match self.0.query_group_status(region, id, 0).await {
            Ok(Some(status)) if status.term_at_deletion.is_none() => Ok(status.group),
            Ok(_) => {
                Err(ApiError::new(Reason::GroupNotFound, format!("region {region_name} has no group {name}")))
            }
            Err(_) => Err(ApiError::new(
                Reason::NodeUnreachable,
                format!("cannot get group {name}: region {region_name} is unreachable; check `meridian lag`"),
            )),
        }
    }

    async fn handle_get(
        &self,
        request: Request<v1::GetGroupRequest>,
    ) -> Result<v1::GetGroupResponse, ApiError> {
        self.0.check_ready()?;
        let (metadata, _, request) = request.into_parts();
        let ResolvedGroup { id, stream_row } =
            self.resolve_group(request.stream.as_ref(), &request.group).await?;
        let remote_region = self.remote_target_region(&metadata)?.filter(|_| !is_covered(&self.0, &id));
        let mut group = match remote_region {
            Some(region) => Box::pin(self.remote_group(region, &id)).await?,
            None => match self.0.call_coordinator(&id, Vec::new(), Ask::Get(request.clone())).await? {
                Answer::Group(response) => response.group.unwrap_or_default(),
                other => return Err(unexpected_response_error(&other)),
            },
        };
        ContentReader::new(&self.0, id.stream).decrypt_group(&mut group).await?;
        let cursor = if group.cursor.is_empty() {
            Cursor::start(stream_row.id)
        } else {
            parse_cursor(&stream_row, &group.cursor)?
        };
        let origins = OriginFilter::from_wire(&group.subscribed_origins);
        let (mut by_partition, mut lag) = self.0.group_lag(&stream_row, &cursor, &origins).await?;
        if group.queue.is_some() {
            for settled in &group.partitions {
                let events = settled.lag.as_ref().map_or(0, |lag| lag.events);
                if let Some(partition_lag) = by_partition.get_mut(&Partition(settled.partition)) {
                    subtract_settled_events(partition_lag, events);
                }
                subtract_settled_events(&mut lag, events);
            }
            lag.events += group.queue_counts.as_ref().map_or(0, |counts| counts.redriven + counts.due);
        }
        // Estimate the catch-up time only for this region's groups, because the estimator would mix up groups with the
        // same id in different regions.
        if remote_region.is_none() {
            lag.gone_in_ms =
                self.0.catch_up_estimator().record_lag_and_estimate_ms(&id, lag.events, Instant::now());
        }
        let mut stored_partitions: BTreeMap<u32, v1::GroupPartition> =
            group.partitions.into_iter().map(|partition| (partition.partition, partition)).collect();
        let partitions = (0..stream_row.settings.partitions).map(|partition| {
            let lag = by_partition.remove(&Partition(partition)).unwrap_or_default();
            let stored_partitions = stored_partitions.remove(&partition).unwrap_or_default();
            v1::GroupPartition { partition, lag: Some(lag), ..stored_partitions }
        });
        let partitions = partitions.collect();
        let (stream, lag) = (request.stream, Some(lag));
        Ok(v1::GetGroupResponse {
            group: Some(v1::Group { stream, group: id.name, partitions, lag, ..group }),
        })
    }

    async fn handle_list(&self, request: &v1::ListGroupsRequest) -> Result<v1::ListGroupsResponse, ApiError> {
        self.0.check_ready()?;
        let stream = request.stream.clone().unwrap_or_default();
        let principal = self.0.gateway().authorize_tenant(&stream.tenant)?;
        self.0.check_stores_tenant(principal.tenant)?;
        let stream_filter = match stream.stream.as_str() {
            "" => None,
            _ => Some(self.0.gateway().resolve_stream(request.stream.as_ref()).await?.1.id),
        };
        let after_key = match request.page_token.as_str() {
            "" => None,
            token => Some(parse_page_token(principal.tenant, token)?),
        };
        let page_size = if request.page_size == 0 {
            MAX_PAGE_SIZE
        } else {
            MAX_PAGE_SIZE.min(request.page_size as usize)
        };
        let name = match request.group.as_str() {
            "" => None,
            name => Some(parse_group_name(name)?),
        };
        let (state, listed_region) = (self.0.catalog().state(), self.0.region_or_local(&request.region)?.id);
        // If a group name is given, read only that name's shard: in each region, all groups with the same name are in one
        // shard.
        let may_have_name = |shard: &ShardId| {
            name.as_ref().is_none_or(|name| {
                state.shard_of_group(shard.origin, principal.tenant, name.as_str()) == Some(*shard)
            })
        };
        let shards = state.regions().flat_map(|region| state.group_state_shards(region.id, principal.tenant));
        let shards: BTreeSet<ShardId> = shards.filter(may_have_name).collect();
        let key_prefix = match &name {
            None => tenant_groups_key_prefix(principal.tenant),
            Some(name) => group_name_key_prefix(principal.tenant, name.as_str()),
        };
        let query = StateRowQuery { key_prefix, after_key, max_rows_per_shard: GROUP_ROWS_PER_PAGE };
        let rows = Box::pin(self.0.reads().read_rows_from_leaders(shards, &query)).await?;
        // If a shard returned a full page, it may have more groups, so the listing is complete only up to that page's
        // last key.
        let last_complete_key = rows
            .iter()
            .filter(|(_, rows)| rows.len() == query.max_rows_per_shard)
            .filter_map(|(_, rows)| rows.last())
            .map(|row| row.key.clone())
            .min();
        let mut groups: BTreeMap<Vec<u8>, Vec<GroupRecord>> = BTreeMap::new();
        for (shard, shard_rows) in rows {
            for row in shard_rows
                .into_iter()
                .filter(|row| last_complete_key.as_ref().is_none_or(|last_key| row.key <= *last_key))
            {
                let Some(stored_group) = decode_group(&row.value) else { continue };
                groups.entry(row.key.to_vec()).or_default().push(GroupRecord { shard, stored_group });
            }
        }
        let mut summaries: Vec<(Vec<u8>, v1::GroupSummary)> = Vec::new();
        let (mut resume_key, mut locations) =
            (last_complete_key.map(|last_key| last_key.to_vec()), Vec::new());
        for (key, records) in groups {
            let Some(id) = GroupId::from_group_key(&key)
                .filter(|id| stream_filter.is_none_or(|stream_id| stream_id == id.stream))
            else {
                continue;
            };
            let home = state.domain_of(id.stream).map(|domain| domain.home);
            let record = match home {
                Some(_) => record_to_adopt(&state, &id, &records).cloned(),
                None => current_record(listed_region, &records),
            };
            let Some(record) = record else { continue };
            let Some(row) = state.stream(id.stream).filter(|_| !record.stored_group.deleted) else {
                continue;
            };
            // Skip the group if the listed region or this region does not store its stream. When a region stops storing
            // a stream, its regional groups are lost, and a global group continues in another region.
            if !stores_stream(&state, listed_region, row) || self.0.check_stores_stream(row).is_err() {
                continue;
            }
            let Ok(name) = StreamName::new(id.name.as_str()) else { continue };
            if !self.0.gateway().can_see(&Resource::ConsumerGroup(
                principal.tenant_name.clone(),
                row.name.clone(),
                name,
            )) {
                continue;
            }
            if summaries.len() == page_size {
                resume_key = summaries.last().map(|(key, _)| key.clone());
                break;
            }
            let region =
                state.region(home.unwrap_or(record.shard.origin).region).map(|row| row.name.to_string());
            let stream =
                v1::StreamRef { tenant: principal.tenant_name.to_string(), stream: row.name.to_string() };
            let summary = v1::GroupSummary {
                stream: Some(stream),
                group: id.name.clone(),
                scope: if home.is_some() { v1::GroupScope::Global.into() } else { record.stored_group.scope },
                active_region: region.unwrap_or_default(),
                members: record.stored_group.members.len() as u32,
                committed_ms: 0,
                is_queue: record.stored_group.queue.is_some(),
            };
            summaries.push((key, summary));
            locations.push((id, record.shard));
        }
        let commit_times_ms = futures::stream::iter(locations).map(|(id, shard)| async move {
            let positions = self.0.position_rows(&id, shard).await?;
            Ok::<u64, ApiError>(
                positions.iter().filter_map(positions_commit_time_ms).max().unwrap_or_default(),
            )
        });
        let commit_times_ms: Vec<u64> =
            commit_times_ms.buffered(MAX_CONCURRENT_POSITION_READS).try_collect().await?;
        summaries
            .iter_mut()
            .zip(commit_times_ms)
            .for_each(|((_, group), time_ms)| group.committed_ms = time_ms);
        let next_page_token = resume_key
            .and_then(|key| GroupId::from_group_key(&key))
            .map(encode_page_token)
            .unwrap_or_default();
        Ok(v1::ListGroupsResponse {
            groups: summaries.into_iter().map(|(_, group)| group).collect(),
            next_page_token,
        })
    }

    async fn handle_reset(&self, request: v1::ResetGroupRequest) -> Result<v1::ResetGroupResponse, ApiError> {
        self.0.check_ready()?;
        let ResolvedGroup { id, stream_row } =
            self.resolve_group(request.stream.as_ref(), &request.group).await?;
        if request.to.as_ref().is_none_or(|to| to.from.is_none()) {
            return Err(invalid_argument("the request does not specify a position to reset the group to"));
        }
        let new_cursor = match self.start_cursor(&stream_row, request.to.as_ref()).await? {
            start if start.is_empty() => Cursor::start(stream_row.id),
            start => parse_cursor(&stream_row, &start)?,
        };
        let group =
            match self.0.call_coordinator(&id, Vec::new(), Ask::Get(v1::GetGroupRequest::default())).await {
                Ok(Answer::Group(response)) => response.group.unwrap_or_default(),
                _ => v1::Group::default(),
            };
        let origins = OriginFilter::from_wire(&group.subscribed_origins);
        // Count redriven dead letters and scheduled events as skipped, because a reset discards them. Do not count them
        // for a reset to the start of the stream, which delivers those events again.
        let counts = group.queue_counts.unwrap_or_default();
        let scheduled_count = counts.scheduled + counts.due;
        let is_start = new_cursor.lanes().all(|(_, next)| next.0 == 0);
        let discarded_count = if is_start { 0 } else { counts.redriven + scheduled_count };
        let old_cursor =
            match self.0.call_coordinator(&id, new_cursor.to_bytes(), Ask::Reset(request)).await? {
                Answer::Before(old_cursor) => parse_cursor(&stream_row, &old_cursor)?,
                other => return Err(unexpected_response_error(&other)),
            };
        let (again, skipped) = if self.0.gateway().is_proposed_stream(id.stream) {
            (0, 0)
        } else {
            // `old_cursor` stops at the first scheduled event, which the queue has already read past.
            let read_cursor = if scheduled_count > 0 {
                parse_cursor(&stream_row, &group.cursor)?
            } else {
                old_cursor.clone()
            };
            Box::pin(self.0.count_reset_events(&stream_row, read_cursor, new_cursor.clone(), &origins))
                .await?
        };
        for (verb, count) in [("skip", skipped + discarded_count), ("repeat", again)] {
            if count > 0 {
                let effect = format!("{verb} up to {}", counted(count, "event"));
                self.0.report_consequence(&id, group.queue.is_some(), Kind::GuaranteeWeakened, &effect);
            }
        }
        let (old_cursor, new_cursor) = (old_cursor.to_bytes().into(), new_cursor.to_bytes().into());
        Ok(v1::ResetGroupResponse {
            before: old_cursor,
            after: new_cursor,
            again,
            skipped: skipped + discarded_count,
        })
    }

    async fn handle_delete(
        &self,
        request: v1::DeleteGroupRequest,
    ) -> Result<v1::DeleteGroupResponse, ApiError> {
        self.0.check_ready()?;
        let ResolvedGroup { id, .. } = self.resolve_group(request.stream.as_ref(), &request.group).await?;
        match self.0.call_coordinator(&id, Vec::new(), Ask::Delete(request)).await? {
            Answer::Deleted(_) => Ok(v1::DeleteGroupResponse {}),
            other => Err(unexpected_response_error(&other)),
        }
    }
}

/// Encodes the last group of a page as the page token.
fn encode_page_token(id: GroupId) -> String {
    format!("{}/{}", id.stream, id.name)
}

fn parse_page_token(tenant: TenantId, token: &str) -> Result<Vec<u8>, ApiError> {
    let id = token.split_once('/').and_then(|(stream, name)| {
        Some(GroupId { tenant, name: name.to_owned(), stream: StreamId(stream.parse().ok()?) })
    });
    Ok(id
        .ok_or_else(|| {
            invalid_argument("invalid page_token: use the token from the previous ListGroups response")
        })?
        .group_key())
}

/// Parses a cursor and checks that it belongs to the stream `row`.
fn parse_cursor(row: &StreamRow, bytes: &[u8]) -> Result<Cursor, ApiError> {
    let cursor =
        Cursor::from_bytes(bytes).map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?;
    if cursor.stream != row.id {
        let message = format!(
            "the cursor belongs to another stream: the cursor has stream id {}, but stream {} has id {}",
            cursor.stream, row.name, row.id
        );
        return Err(ApiError::new(Reason::BadCursor, message));
    }
    Ok(cursor)
}

#[tonic::async_trait]
impl v1::group_service_server::GroupService for GroupApi {
    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatResponse>, Status> {
        self.0.gateway().to_grpc_response(self.handle_heartbeat(request.into_inner()).await)
    }

    async fn commit(
        &self,
        request: Request<v1::CommitRequest>,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        self.0.gateway().to_grpc_response(self.handle_commit(request.into_inner()).await)
    }

    async fn create_group(
        &self,
        request: Request<v1::CreateGroupRequest>,
    ) -> Result<Response<v1::CreateGroupResponse>, Status> {
        let fallback_from = known_fallback_source(&self.0, request.metadata());
        self.0.gateway().to_grpc_response(self.handle_create(request.into_inner(), fallback_from).await)
    }

    async fn check_filter(
        &self,
        request: Request<v1::CheckFilterRequest>,
    ) -> Result<Response<v1::CheckFilterResponse>, Status> {
        self.0.check_ready()?;
        let result = check_filter(&self.0, &request.get_ref().filter).await;
        self.0.gateway().to_grpc_response(result.map(|()| v1::CheckFilterResponse {}))
    }

    async fn update_group(
        &self,
        request: Request<v1::UpdateGroupRequest>,
    ) -> Result<Response<v1::UpdateGroupResponse>, Status> {
        self.0.gateway().to_grpc_response(self.handle_update(request.into_inner()).await)
    }

    async fn get_group(
        &self,
        request: Request<v1::GetGroupRequest>,
    ) -> Result<Response<v1::GetGroupResponse>, Status> {
        self.0.gateway().to_grpc_response(self.handle_get(request).await)
    }

    async fn list_groups(
        &self,
        request: Request<v1::ListGroupsRequest>,
    ) -> Result<Response<v1::ListGroupsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.handle_list(request.get_ref()).await)
    }

    async fn reset_group(
        &self,
        request: Request<v1::ResetGroupRequest>,
    ) -> Result<Response<v1::ResetGroupResponse>, Status> {
        self.0.gateway().to_grpc_response(self.handle_reset(request.into_inner()).await)
    }

    async fn delete_group(
        &self,
        request: Request<v1::DeleteGroupRequest>,
    ) -> Result<Response<v1::DeleteGroupResponse>, Status> {
        self.0.gateway().to_grpc_response(self.handle_delete(request.into_inner()).await)
    }
}
