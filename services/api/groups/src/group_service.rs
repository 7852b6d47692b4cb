//! The RPCs of GroupService.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_access::Resource;
use meridian_coordination::stored::{GroupId, committed_ms, groups_named, groups_of, read_group};
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::StreamRow;
use meridian_types::{
    Cursor, Partition, Principal, ShardId, StreamId, StreamName, TenantId, Timestamp, shard_of_group,
};
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;
use v1::group_start::From;

use super::find::Found;
use super::lag::moved;
use super::refusals::{group_name, invalid};
use crate::manager::GroupManager;
use meridian_gateway::subscribe::latest::latest;
use meridian_reads::kept_rows::Wanted;

/// Maximum length of a member id, instance id or host name.
const NAME_BYTES: usize = 255;
/// Maximum size of the metadata that is committed with a position.
const NOTE_BYTES: usize = 4096;
/// Minimum and maximum session timeout.
const SESSION: (u64, u64) = (1_000, 1_800_000);
const SESSION_DEFAULT: u64 = 10_000;
const PAGE: usize = 1000;
/// Groups read from a shard per page. Each row lists all members and partitions of its group, and a page must fit into
/// one message.
const ROWS: usize = 200;
/// Maximum number of groups whose positions are read concurrently.
const READS: usize = 16;

/// Implements GroupService.
pub struct Groups(pub GroupManager);

/// A group's id and its stream, resolved after the caller was authorized to read it.
pub struct Named {
    pub id: GroupId,
    pub row: Arc<StreamRow>,
}

pub fn unexpected(answer: &Answer) -> ApiError {
    ApiError::new(Reason::Internal, format!("unexpected response from the group coordinator: {answer:?}"))
}

impl Groups {
    pub async fn named(&self, stream: Option<&v1::StreamRef>, group: &str) -> Result<Named, ApiError> {
        let name = group_name(group)?;
        let (Principal { tenant, tenant_name }, row) = self.0.gateway().stream(stream).await?;
        self.0.gateway().may(&Resource::Group(tenant_name, row.name.clone(), name.clone()))?;
        Ok(Named { id: GroupId { tenant, name: name.into(), stream: row.id }, row })
    }

    /// Returns the encoded cursor at which a group starts. It covers every existing lane, or is empty for the earliest
    /// position.
    pub(super) async fn start(
        &self,
        row: &StreamRow,
        start: Option<&v1::GroupStart>,
    ) -> Result<Vec<u8>, ApiError> {
        let cursor = match start.and_then(|start| start.from.as_ref()) {
            None | Some(From::Earliest(_)) => return Ok(Vec::new()),
            Some(From::Latest(_)) => latest(self.0.gateway(), row).await?,
            Some(From::TimeMs(time)) => {
                let shards = self.0.reads().shards_of_stream(row);
                let mut cursor = Cursor::start(row.id);
                for extent in self.0.reads().extents(row.id, shards, Some(Timestamp(*time))).await? {
                    cursor.set(extent.lane.origin, extent.lane.partition, extent.at);
                }
                cursor
            }
            Some(From::Cursor(bytes)) => cursor_of(row, bytes)?,
        };
        Ok(cursor.to_bytes())
    }

    async fn hear(&self, mut request: v1::HeartbeatRequest) -> Result<v1::HeartbeatResponse, ApiError> {
        self.0.check_ready()?;
        for (what, text) in
            [("member", &request.member), ("instance", &request.instance), ("host", &request.host)]
        {
            if text.len() > NAME_BYTES {
                return Err(invalid(format!(
                    "{what} is too long: {} bytes, and the limit is {NAME_BYTES}",
                    text.len()
                )));
            }
        }
        if request.member.is_empty() {
            return Err(invalid(
                "the request does not specify a member id: use a new random UUID each time a member joins",
            ));
        }
        if request.session_timeout_ms == 0 {
            request.session_timeout_ms = SESSION_DEFAULT;
        }
        let (least, most) = SESSION;
        if !(least..=most).contains(&request.session_timeout_ms) {
            let message = format!(
                "invalid value {} for session_timeout_ms: expected {least} to {most}",
                request.session_timeout_ms
            );
            return Err(invalid(message));
        }
        let Named { id, row } = self.named(request.stream.as_ref(), &request.group).await?;
        let is_first = request.generation == 0 && !request.leaves;
        let start = if is_first { self.start(&row, request.start.as_ref()).await? } else { Vec::new() };
        if is_first {
            self.0.gateway().require_feature_level(FeatureLevel::Groups).await?;
        }
        let answer = match self.0.ask_group(&id, start, Ask::Heartbeat(request.clone())).await {
            Err(error) if error.reason == Reason::GroupNotFound => {
                let start = self.start(&row, request.start.as_ref()).await?;
                self.0.gateway().require_feature_level(FeatureLevel::Groups).await?;
                let first = v1::HeartbeatRequest { generation: 0, ..request };
                self.0.ask_group(&id, start, Ask::Heartbeat(first)).await?
            }
            answer => answer?,
        };
        match answer {
            Answer::Heartbeat(answer) => Ok(answer),
            other => Err(unexpected(&other)),
        }
    }

    async fn keep(&self, request: v1::CommitRequest) -> Result<v1::CommitResponse, ApiError> {
        self.0.check_ready()?;
        if let Some(long) = request.notes.iter().map(|note| note.note.len()).find(|len| *len > NOTE_BYTES) {
            let message = format!(
                "the offset metadata in `notes` is too long: {long} bytes, and the limit is {NOTE_BYTES}"
            );
            return Err(invalid(message).with("limit_bytes", NOTE_BYTES));
        }
        let Named { id, row } = self.named(request.stream.as_ref(), &request.group).await?;
        let of = Cursor::from_bytes(&request.cursor).map(|cursor| cursor.stream).ok();
        if of.is_some_and(|of| self.0.catalog().state().deleted_namesakes(&row).any(|before| before == of)) {
            // The member does not know yet that the stream was deleted and recreated.
            return Ok(v1::CommitResponse {
                lost: request.holds.iter().map(|held| held.partition).collect(),
            });
        }
        cursor_of(&row, &request.cursor)?;
        self.0.gateway().check_room(self.0.shard_of_group(&id))?;
        match self.0.ask_group(&id, Vec::new(), Ask::Commit(request)).await? {
            Answer::Commit(answer) => Ok(answer),
            other => Err(unexpected(&other)),
        }
    }

    async fn create(&self, request: v1::CreateGroupRequest) -> Result<v1::CreateGroupResponse, ApiError> {
        self.0.check_ready()?;
        let Named { id, row } = self.named(request.stream.as_ref(), &request.group).await?;
        let start = self.start(&row, request.start.as_ref()).await?;
        self.0.gateway().raise_feature_level(FeatureLevel::Groups).await?;
        let (stream, is_global) = (request.stream.clone(), request.scope() == v1::GroupScope::Global);
        match self.0.ask_group(&id, start, Ask::Create(request)).await? {
            Answer::Group(answer) => {
                if is_global && !answer.existed {
                    self.0.until_known_elsewhere(&id).await;
                }
                let group = answer.group.map(|group| v1::Group { stream, group: id.name, ..group });
                Ok(v1::CreateGroupResponse { group, ..answer })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn update(&self, request: v1::UpdateGroupRequest) -> Result<v1::UpdateGroupResponse, ApiError> {
        self.0.check_ready()?;
        let Named { id, .. } = self.named(request.stream.as_ref(), &request.group).await?;
        // Only a real change raises the feature level, which ends the possibility of a downgrade.
        let found = match self.0.ask_group(&id, Vec::new(), Ask::Get(v1::GetGroupRequest::default())).await? {
            Answer::Group(answer) => answer.group.unwrap_or_default(),
            other => return Err(unexpected(&other)),
        };
        let changes_scope = ![v1::GroupScope::Unspecified, found.scope()].contains(&request.scope());
        let protection = request.deletion_protection.filter(|wanted| *wanted != found.deletion_protection);
        if !changes_scope && protection.is_none() {
            return Ok(v1::UpdateGroupResponse { changed: false });
        }
        if protection == Some(true) {
            self.0.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
        }
        if changes_scope && request.scope() == v1::GroupScope::Global {
            self.0.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
        }
        match self.0.ask_group(&id, Vec::new(), Ask::Update(request)).await? {
            Answer::Updated(answer) => {
                if answer.changed && changes_scope {
                    self.0.until_known_elsewhere(&id).await;
                }
                Ok(answer)
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn get(&self, request: v1::GetGroupRequest) -> Result<v1::GetGroupResponse, ApiError> {
        self.0.check_ready()?;
        let Named { id, row } = self.named(request.stream.as_ref(), &request.group).await?;
        let group = match self.0.ask_group(&id, Vec::new(), Ask::Get(request.clone())).await? {
            Answer::Group(answer) => answer.group.unwrap_or_default(),
            other => return Err(unexpected(&other)),
        };
        let cursor =
            if group.cursor.is_empty() { Cursor::start(row.id) } else { cursor_of(&row, &group.cursor)? };
        let (mut by_partition, mut lag) = self.0.group_lag(&row, &cursor).await?;
        if group.queue.is_some() {
            for settled in &group.partitions {
                let events = settled.lag.as_ref().map_or(0, |lag| lag.events);
                if let Some(of) = by_partition.get_mut(&Partition(settled.partition)) {
                    count_off(of, events);
                }
                count_off(&mut lag, events);
            }
            lag.events += group.queue_counts.as_ref().map_or(0, |counts| counts.redriven);
        }
        lag.gone_in_ms = self.0.group_outlooks().see(&id, lag.events, Instant::now());
        let mut known: BTreeMap<u32, v1::GroupPartition> =
            group.partitions.into_iter().map(|partition| (partition.partition, partition)).collect();
        let partitions = (0..row.settings.partitions).map(|partition| {
            let lag = by_partition.remove(&Partition(partition)).unwrap_or_default();
            let known = known.remove(&partition).unwrap_or_default();
            v1::GroupPartition { partition, lag: Some(lag), ..known }
        });
        let partitions = partitions.collect();
        let (stream, lag) = (request.stream, Some(lag));
        Ok(v1::GetGroupResponse {
            group: Some(v1::Group { stream, group: id.name, partitions, lag, ..group }),
        })
    }

    async fn list(&self, request: &v1::ListGroupsRequest) -> Result<v1::ListGroupsResponse, ApiError> {
        self.0.check_ready()?;
        let stream = request.stream.clone().unwrap_or_default();
        let principal = self.0.gateway().admit(&stream.tenant)?;
        let only = match stream.stream.as_str() {
            "" => None,
            _ => Some(self.0.gateway().stream(request.stream.as_ref()).await?.1.id),
        };
        let after = match request.page_token.as_str() {
            "" => None,
            token => Some(key_of(principal.tenant, token)?),
        };
        let size = if request.page_size == 0 { PAGE } else { PAGE.min(request.page_size as usize) };
        let name = match request.group.as_str() {
            "" => None,
            name => Some(group_name(name)?),
        };
        let (state, home) = (self.0.catalog().state(), self.0.region_or_own(&request.region)?.id);
        let shards = state.regions().flat_map(|region| {
            // In each region, all groups with the same name are in one shard.
            let only =
                name.as_ref().map(|name| shard_of_group(principal.tenant, name.as_str(), region.shards));
            let all = region.origins().flat_map(|origin| region.shards_of(origin));
            all.filter(move |shard| only.is_none_or(|only| shard.no == only))
        });
        let prefix = match &name {
            None => groups_of(principal.tenant),
            Some(name) => groups_named(principal.tenant, name.as_str()),
        };
        let wanted = Wanted { prefix, after, limit: ROWS };
        let rows =
            Box::pin(self.0.reads().confirmed_rows(shards.collect::<BTreeSet<ShardId>>(), &wanted)).await?;
        // If a shard has more rows, the listing is complete only up to the last row that was read from it.
        let known_to = rows
            .iter()
            .filter(|(_, rows)| rows.len() == wanted.limit)
            .filter_map(|(_, rows)| rows.last())
            .map(|row| row.key.clone())
            .min();
        let mut groups: BTreeMap<Vec<u8>, Found> = BTreeMap::new();
        for (shard, rows) in rows {
            for row in rows.into_iter().filter(|row| known_to.as_ref().is_none_or(|last| row.key <= *last)) {
                let Some(stored) = read_group(&row.value) else { continue };
                let is_ours =
                    shard.origin.region == home || stored.scope == i32::from(v1::GroupScope::Global);
                let found = Found { shard, stored };
                if is_ours && groups.get(&row.key[..]).is_none_or(|best| best.rank() < found.rank()) {
                    groups.insert(row.key.to_vec(), found);
                }
            }
        }
        let mut listed: Vec<(Vec<u8>, v1::GroupSummary)> = Vec::new();
        let (mut more, mut places) = (known_to.map(|last| last.to_vec()), Vec::new());
        for (key, found) in groups {
            let Some(id) = GroupId::read(&key).filter(|id| only.is_none_or(|only| only == id.stream)) else {
                continue;
            };
            let Some(row) = state.stream(id.stream).filter(|_| !found.stored.deleted) else { continue };
            let Ok(name) = StreamName::new(id.name.as_str()) else { continue };
            if !self.0.gateway().sees(&Resource::Group(principal.tenant_name.clone(), row.name.clone(), name))
            {
                continue;
            }
            if listed.len() == size {
                more = listed.last().map(|(key, _)| key.clone());
                break;
            }
            let region = state.region(found.shard.origin.region).map(|row| row.name.to_string());
            let stream =
                v1::StreamRef { tenant: principal.tenant_name.to_string(), stream: row.name.to_string() };
            let summary = v1::GroupSummary {
                stream: Some(stream),
                group: id.name.clone(),
                scope: found.stored.scope,
                active_region: region.unwrap_or_default(),
                members: found.stored.members.len() as u32,
                committed_ms: 0,
                is_queue: found.stored.queue.is_some(),
            };
            listed.push((key, summary));
            places.push((id, found.shard));
        }
        let commits = futures::stream::iter(places).map(|(id, shard)| async move {
            let positions = self.0.positions_of(&id, shard).await?;
            Ok::<u64, ApiError>(positions.iter().filter_map(committed_ms).max().unwrap_or_default())
        });
        let commits: Vec<u64> = commits.buffered(READS).try_collect().await?;
        listed.iter_mut().zip(commits).for_each(|((_, group), at)| group.committed_ms = at);
        let next_page_token = more.and_then(|key| GroupId::read(&key)).map(token_of).unwrap_or_default();
        Ok(v1::ListGroupsResponse {
            groups: listed.into_iter().map(|(_, group)| group).collect(),
            next_page_token,
        })
    }

    async fn reset(&self, request: v1::ResetGroupRequest) -> Result<v1::ResetGroupResponse, ApiError> {
        self.0.check_ready()?;
        let Named { id, row } = self.named(request.stream.as_ref(), &request.group).await?;
        if request.to.as_ref().is_none_or(|to| to.from.is_none()) {
            return Err(invalid("the request does not specify a position to reset the group to"));
        }
        let after = match self.start(&row, request.to.as_ref()).await? {
            start if start.is_empty() => Cursor::start(row.id),
            start => cursor_of(&row, &start)?,
        };
        // Redriven dead letters lie before the cursor, and a reset discards them. A reset to the start delivers them
        // all again.
        let redriven = match self.0.ask_group(&id, Vec::new(), Ask::Get(v1::GetGroupRequest::default())).await
        {
            Ok(Answer::Group(answer)) if after.lanes().any(|(_, next)| next.0 > 0) => {
                answer.group.and_then(|group| group.queue_counts).map_or(0, |counts| counts.redriven)
            }
            _ => 0,
        };
        let before = match self.0.ask_group(&id, after.to_bytes(), Ask::Reset(request)).await? {
            Answer::Before(before) => cursor_of(&row, &before)?,
            other => return Err(unexpected(&other)),
        };
        let extents = self.0.readable_extents(&row, &[&before, &after]).await?;
        let (again, skipped) = moved(&extents, &before, &after);
        let (before, after) = (before.to_bytes().into(), after.to_bytes().into());
        Ok(v1::ResetGroupResponse { before, after, again, skipped: skipped + redriven })
    }

    async fn delete(&self, request: v1::DeleteGroupRequest) -> Result<v1::DeleteGroupResponse, ApiError> {
        self.0.check_ready()?;
        let Named { id, .. } = self.named(request.stream.as_ref(), &request.group).await?;
        match self.0.ask_group(&id, Vec::new(), Ask::Delete(request)).await? {
            Answer::Deleted(_) => Ok(v1::DeleteGroupResponse {}),
            other => Err(unexpected(&other)),
        }
    }
}

/// Subtracts from `lag` the events beyond a work queue's cursor that are already settled.
fn count_off(lag: &mut v1::GroupLag, settled: u64) {
    let events = lag.events.saturating_sub(settled);
    let bytes = u128::from(lag.bytes) * u128::from(events) / u128::from(lag.events.max(1));
    (lag.events, lag.bytes) = (events, u64::try_from(bytes).unwrap_or(u64::MAX));
    if events == 0 {
        lag.oldest_ms = 0;
    }
}

/// Encodes the last group of a page as the page token.
fn token_of(id: GroupId) -> String {
    format!("{}/{}", id.stream, id.name)
}

fn key_of(tenant: TenantId, token: &str) -> Result<Vec<u8>, ApiError> {
    let id = token.split_once('/').and_then(|(stream, name)| {
        Some(GroupId { tenant, name: name.to_owned(), stream: StreamId(stream.parse().ok()?) })
    });
    Ok(id
        .ok_or_else(|| invalid("invalid page_token: use the token from the previous ListGroups response"))?
        .group_key())
}

/// Parses a cursor and checks that it belongs to the stream `row`.
fn cursor_of(row: &StreamRow, bytes: &[u8]) -> Result<Cursor, ApiError> {
    let cursor =
        Cursor::from_bytes(bytes).map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?;
    if cursor.stream != row.id {
        let message = format!(
            "the cursor belongs to the stream with id {}, but stream {} has id {}",
            cursor.stream, row.name, row.id
        );
        return Err(ApiError::new(Reason::BadCursor, message));
    }
    Ok(cursor)
}

#[tonic::async_trait]
impl v1::group_service_server::GroupService for Groups {
    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatResponse>, Status> {
        self.0.gateway().answer(self.hear(request.into_inner()).await)
    }

    async fn commit(
        &self,
        request: Request<v1::CommitRequest>,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        self.0.gateway().answer(self.keep(request.into_inner()).await)
    }

    async fn create_group(
        &self,
        request: Request<v1::CreateGroupRequest>,
    ) -> Result<Response<v1::CreateGroupResponse>, Status> {
        self.0.gateway().answer(self.create(request.into_inner()).await)
    }

    async fn update_group(
        &self,
        request: Request<v1::UpdateGroupRequest>,
    ) -> Result<Response<v1::UpdateGroupResponse>, Status> {
        self.0.gateway().answer(self.update(request.into_inner()).await)
    }

    async fn get_group(
        &self,
        request: Request<v1::GetGroupRequest>,
    ) -> Result<Response<v1::GetGroupResponse>, Status> {
        self.0.gateway().answer(self.get(request.into_inner()).await)
    }

    async fn list_groups(
        &self,
        request: Request<v1::ListGroupsRequest>,
    ) -> Result<Response<v1::ListGroupsResponse>, Status> {
        self.0.gateway().answer(self.list(request.get_ref()).await)
    }

    async fn reset_group(
        &self,
        request: Request<v1::ResetGroupRequest>,
    ) -> Result<Response<v1::ResetGroupResponse>, Status> {
        self.0.gateway().answer(self.reset(request.into_inner()).await)
    }

    async fn delete_group(
        &self,
        request: Request<v1::DeleteGroupRequest>,
    ) -> Result<Response<v1::DeleteGroupResponse>, Status> {
        self.0.gateway().answer(self.delete(request.into_inner()).await)
    }
}
