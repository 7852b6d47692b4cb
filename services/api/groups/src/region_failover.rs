//! Lists the global consumer groups and queues that are active in a region, and moves them to another region without
//! waiting for a client to connect there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join_all, try_join_all};
use meridian_coordination::group::Group;
use meridian_coordination::stored::{GroupId, all_groups_key_prefix, decode_group};
use meridian_metadata::catalog::RegionRow;
use meridian_reads::log_ends::SURVEY_TIMEOUT;
use meridian_reads::residency::stores_tenant;
use meridian_reads::state_rows::StateRowQuery;
use meridian_types::{Cursor, Origin, RegionId, ShardId, TenantId};
use meridian_wire::v1::ask_group_request::Ask;
use meridian_wire::v1::ask_group_response::Answer;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, timeout};

use crate::group_service::unexpected_response_error;
use crate::lookup::{GroupRecord, group_row_query, is_group_record_superseded};
use crate::manager::GroupManager;
use crate::protection::scan_groups;
use crate::routing::build_coordinator_request;

/// Maximum number of groups that are moved concurrently. It is high because a move mostly waits for another region.
pub const MAX_CONCURRENT_GROUP_MOVES: usize = 256;
const GROUP_MOVE_TIMEOUT: Duration = Duration::from_secs(10);
const MOVE_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Below feature level 14, how long a planned move waits after a queue's last worker request.
const MIN_QUEUE_IDLE_MS_BEFORE_MOVE: u64 = 3000;

/// A global consumer group or queue, with its stored record from the region in which it is active.
pub struct ActiveGlobalGroup {
    pub id: GroupId,
    pub(crate) record: GroupRecord,
}

/// The result of a group's move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupMoveOutcome {
    Moved,
    /// The group still has members in the old region, and moves by itself when they are gone. This is not a failure,
    /// because stopped consumers can stay members until their sessions time out, as those of Kafka Streams do.
    Pending,
}

fn blocked_by(obstacle: String) -> v1::MoveGroupResponse {
    v1::MoveGroupResponse { pending: false, obstacle }
}

/// Returns the global groups and queues that are active in `region`, according to this region's logs and mirrors. A
/// group whose handover is unfinished counts for both its regions. Groups that move with a failover domain are omitted.
///
/// # Errors
/// SHARD_UNREACHABLE if a shard that may store a group cannot be read.
pub async fn list_active_groups(
    manager: &GroupManager,
    region: RegionId,
) -> Result<Vec<ActiveGlobalGroup>, ApiError> {
    let (catalog, local_region) = (manager.catalog().state(), manager.shard_host().local_origin().region);
    let mut tenants: BTreeSet<TenantId> = catalog.tenants_with_streams().collect();
    tenants.retain(|tenant| stores_tenant(&catalog, local_region, *tenant));
    let mut shards: BTreeSet<ShardId> = BTreeSet::new();
    for tenant in tenants {
        shards.extend(catalog.regions().flat_map(|row| catalog.group_state_shards(row.id, tenant)));
    }
    let scans: Vec<_> =
        shards.into_iter().map(|shard| scan_groups(manager, all_groups_key_prefix(), shard)).collect();
    let scanned = try_join_all(scans).await?;
    let mut groups: BTreeMap<GroupId, Vec<GroupRecord>> = BTreeMap::new();
    for (id, record) in scanned.into_iter().flatten() {
        if !catalog.has_unused_copy(record.shard, id.tenant, &id.name) {
            groups.entry(id).or_default().push(record);
        }
    }
    groups.retain(|id, _| catalog.domain_of(id.stream).is_none());
    let active_groups = groups.into_iter().filter_map(|(id, records)| {
        let record = records.iter().find(|record| {
            (record.shard.origin.region == region || record.handed_over_to() == Some(region))
                && record.stored_group.scope() == v1::GroupScope::Global
                && !record.stored_group.deleted
                && !is_group_record_superseded(record, &records)
        })?;
        Some(ActiveGlobalGroup { id, record: record.clone() })
    });
    Ok(active_groups.collect())
}

impl ActiveGlobalGroup {
    /// Predicts the result of [`Self::move_to`].
    ///
    /// # Errors
    /// NOT_READY if the copy of the group in `to` is incomplete.
    pub async fn preview_move(
        &self,
        manager: &GroupManager,
        (from, to): (&RegionRow, &RegionRow),
        is_forced: bool,
    ) -> Result<GroupMoveOutcome, ApiError> {
        let (reads, query) = (manager.reads(), &group_row_query(&self.id));
        let read = |node| {
            Box::pin(timeout(SURVEY_TIMEOUT, reads.read_replica(Some(node), self.record.shard, query)))
        };
        let replicas = join_all(reads.nodes_in(|region| region == to.id).into_iter().map(read)).await;
        if let Some(replica) =
            replicas.into_iter().flatten().flatten().max_by_key(|replica| replica.is_complete)
        {
            replica.check_complete(&manager.catalog().state(), to.origin())?;
        }
        if is_forced {
            return Ok(GroupMoveOutcome::Moved);
        }
        let group = if from.id == manager.shard_host().local_origin().region {
            local_group_status(manager, &self.id).await.ok()
        } else {
            manager.group_status_in(from.id, &self.id).await.map(|status| status.group)
        };
        Ok(match group {
            Some(group) if !group.members.is_empty() => GroupMoveOutcome::Pending,
            _ => GroupMoveOutcome::Moved,
        })
    }

    pub(crate) fn follows_home_here(&self, manager: &GroupManager, old_home: RegionId) -> bool {
        self.record.follows_home_here(manager, self.id.stream, old_home)
    }

    /// Moves the group between any two regions. Also succeeds if the group has meanwhile been deleted or taken over by a
    /// third region. A forced move does not wait for the group's last commits to be mirrored.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED if the takeover does not happen in time.
    pub async fn move_to(
        &self,
        manager: &GroupManager,
        (from, to): (RegionId, RegionId),
        is_forced: bool,
    ) -> Result<GroupMoveOutcome, ApiError> {
        let origin = self.record.shard.origin;
        let request = v1::MoveGroupRequest {
            from: Some(if origin.region == from { origin } else { Origin::first(from) }.into()),
            min_term: self.record.min_term_in(from),
            force: is_forced,
        };
        let deadline = Instant::now() + GROUP_MOVE_TIMEOUT;
        loop {
            let response = Box::pin(self.attempt_move(manager, to, request)).await;
            let has_time = Instant::now() < deadline;
            if response.pending {
                // The coordinator may learn of a forced move of the home later than this node.
                if !has_time || self.record.is_queue() || !self.follows_home_here(manager, from) {
                    return Ok(GroupMoveOutcome::Pending);
                }
            } else if response.obstacle.is_empty() {
                return Ok(GroupMoveOutcome::Moved);
            } else if !has_time {
                let message = format!("the move timed out: {}", response.obstacle);
                return Err(ApiError::new(Reason::DeadlineExceeded, message));
            }
            tokio::time::sleep(MOVE_RETRY_INTERVAL).await;
        }
    }

    async fn attempt_move(
        &self,
        manager: &GroupManager,
        to: RegionId,
        request: v1::MoveGroupRequest,
    ) -> v1::MoveGroupResponse {
        if to == manager.shard_host().local_origin().region {
            return attempt_move_here(manager, &self.id, request).await;
        }
        let nodes = manager.reads().nodes_in(|region| region == to);
        let request = build_coordinator_request(&self.id, Ask::MoveGroup(request));
        match manager.query_nodes_until_answered(nodes, request).await {
            Some(Answer::GroupMove(response)) => response,
            _ => blocked_by(
                "the new region is unreachable or runs an older release; connect to it and repeat the failover".to_owned(),
            ),
        }
    }
}

/// Makes one attempt to move a group to this region.
pub(crate) async fn attempt_move_here(
    manager: &GroupManager,
    id: &GroupId,
    request: v1::MoveGroupRequest,
) -> v1::MoveGroupResponse {
    let result = if manager.supports_handovers() {
        manager.call_coordinator(id, Vec::new(), Ask::MoveGroup(request)).boxed().await
    } else {
        move_without_handover(manager, id, request).boxed().await.map(Answer::GroupMove)
    };
    match result {
        Ok(Answer::GroupMove(response)) => response,
        Ok(other) => blocked_by(unexpected_response_error(&other).message),
        Err(error) if error.reason == Reason::GroupNotFound => v1::MoveGroupResponse::default(),
        Err(error) => blocked_by(error.message),
    }
}

async fn local_group_status(manager: &GroupManager, id: &GroupId) -> Result<v1::Group, ApiError> {
    match manager.call_coordinator(id, Vec::new(), Ask::Get(v1::GetGroupRequest::default())).await? {
        Answer::Group(response) => Ok(response.group.unwrap_or_default()),
        other => Err(unexpected_response_error(&other)),
    }
}

/// Attempts a move below feature level 14, where either coordinator may run release 0.3.0.
async fn move_without_handover(
    manager: &GroupManager,
    id: &GroupId,
    request: v1::MoveGroupRequest,
) -> Result<v1::MoveGroupResponse, ApiError> {
    let (catalog, origin) = (manager.catalog().state(), meridian_wire::parse_origin(request.from.as_ref())?);
    let (Some(from), Some(shard)) =
        (catalog.region(origin.region), catalog.shard_of_group(origin, id.tenant, &id.name))
    else {
        return Err(manager.not_ready_error());
    };
    let name = &from.name;
    let not_mirrored = blocked_by(format!(
        "its last commits in region {name} have not been mirrored; check `meridian lag`, or use --force to \
             process those events again"
    ));
    let record = manager.read_group_record(id, shard.into()).await?;
    let Some(record) = record.filter(|record| record.term() >= request.min_term) else {
        return Ok(not_mirrored);
    };
    if has_left_region(manager, id, &record, from).await? {
        return Ok(v1::MoveGroupResponse::default());
    }
    match manager.group_status_in(from.id, id).await {
        // Leave the group in the old region while it has members there, because they would take it back within
        // seconds.
        Some(status)
            if !status.group.members.is_empty() && !record.follows_home_here(manager, id.stream, from.id) =>
        {
            return Ok(v1::MoveGroupResponse { pending: true, obstacle: String::new() });
        }
        _ if request.force => {}
        Some(status) => {
            if !are_commits_mirrored(manager, id, &record, &status.group).await? {
                return Ok(not_mirrored);
            }
        }
        None => {
            return Ok(blocked_by(format!(
                "its coordinator in region {name} does not respond; try again, or use --force"
            )));
        }
    }
    // An empty update changes nothing, but like any write, it makes the coordinator consider a takeover.
    manager.call_coordinator(id, Vec::new(), Ask::Update(v1::UpdateGroupRequest::default())).await?;
    Ok(if has_left_region(manager, id, &record, from).await? {
        v1::MoveGroupResponse::default()
    } else {
        blocked_by(format!("it is still active in region {name}; try again"))
    })
}

/// Returns whether the group is no longer active in `from`, whose log has `record`.
async fn has_left_region(
    manager: &GroupManager,
    id: &GroupId,
    record: &GroupRecord,
    from: &RegionRow,
) -> Result<bool, ApiError> {
    let active_region = local_group_status(manager, id).await?.active_region;
    if active_region != manager.local_node().region.as_str() {
        return Ok(active_region != from.name.as_str());
    }
    // Check the log too, because the coordinator may not have noticed yet that `from` took the group from it.
    let shard = manager.shard_of_group(id);
    let query = StateRowQuery { key_prefix: id.group_key(), after_key: None, max_rows_per_shard: 1 };
    let rows = manager.reads().read_rows_from_leaders([shard].into(), &query).await?;
    let stored_group = rows.first().and_then(|(_, rows)| decode_group(&rows.first()?.value));
    Ok(stored_group.is_some_and(|stored_group| !GroupRecord { shard, stored_group }.is_superseded_by(record)))
}

/// Returns whether this region has mirrored the commits listed in `report`, the group's status in its active
/// region. The status omits a queue's acknowledgements, so they are assumed to be mirrored once the queue has been
/// idle for `MIN_QUEUE_IDLE_MS_BEFORE_MOVE`, or if its idle time is unknown (zero).
async fn are_commits_mirrored(
    manager: &GroupManager,
    id: &GroupId,
    record: &GroupRecord,
    report: &v1::Group,
) -> Result<bool, ApiError> {
    if report.queue.is_some() {
        return Ok(!(1..MIN_QUEUE_IDLE_MS_BEFORE_MOVE).contains(&report.queue_idle_ms));
    }
    let positions = manager.scan_state_rows(id.positions_key_prefix(), record.shard).await?;
    let mirrored = Group::from_rows(&record.stored_group, &positions, std::time::Instant::now());
    let (Some(mirrored), Ok(reported)) = (mirrored, Cursor::from_bytes(&report.cursor)) else {
        return Ok(false);
    };
    // Compare in both directions, because a commit or a reset can move a position backwards.
    let mirrored = mirrored.resume_cursor(|_| true);
    Ok(mirrored.has_reached(&reported) && reported.has_reached(&mirrored))
}
