//! Lists the global consumer groups and queues that are active in a region, and moves them to this region for
//! `FailOverRegion`. A move is an ordinary takeover that does not wait for a client to connect here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join_all;
use meridian_coordination::group::Group;
use meridian_coordination::stored::{GroupId, all_groups_key_prefix, decode_group};
use meridian_metadata::catalog::RegionRow;
use meridian_reads::residency::stores_tenant;
use meridian_reads::state_rows::StateRowQuery;
use meridian_types::{Cursor, RegionId, ShardId, TenantId};
use meridian_wire::v1::ask_group_request::Ask;
use meridian_wire::v1::ask_group_response::Answer;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::group_service::unexpected_response_error;
use crate::home_failover::was_home_just_force_moved_from;
use crate::lookup::GroupRecord;
use crate::manager::GroupManager;
use crate::protection::{is_group_record_superseded, scan_groups};

const GROUP_MOVE_TIMEOUT: Duration = Duration::from_secs(10);
const MOVE_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a planned move waits after a queue's last worker request, so that the last acknowledgements are mirrored.
const MIN_QUEUE_IDLE_MS_BEFORE_MOVE: u64 = 3000;

/// A global consumer group or queue, with its stored record from the region in which it is active.
pub struct ActiveGlobalGroup {
    pub id: GroupId,
    record: GroupRecord,
}

/// The result of a group's move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupMoveOutcome {
    Moved,
    /// The group still has members in the old region, and moves by itself when they are gone. This is not a failure,
    /// because stopped consumers can stay members until their sessions time out, as those of Kafka Streams do.
    Pending,
}

enum MoveAttempt {
    Finished(GroupMoveOutcome),
    /// The reason why the move is unfinished.
    RetryWithReason(String),
}

/// Returns the global groups and queues that are active in `region`, according to this region's logs and mirrors.
///
/// # Errors
/// SHARD_UNREACHABLE if a shard that may store a group cannot be read.
pub async fn list_active_groups(
    manager: &GroupManager,
    region: RegionId,
) -> Result<Vec<ActiveGlobalGroup>, ApiError> {
    let (catalog, local_region) = (manager.catalog().state(), manager.shard_host().local_origin().region);
    let mut tenants: BTreeSet<TenantId> = catalog.streams().map(|stream| stream.tenant).collect();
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
        groups.entry(id).or_default().push(record);
    }
    let active_groups = groups.into_iter().filter_map(|(id, records)| {
        let record = records.iter().find(|record| {
            record.shard.origin.region == region
                && record.stored_group.scope() == v1::GroupScope::Global
                && !record.stored_group.deleted
                && !is_group_record_superseded(record, &records)
        })?;
        Some(ActiveGlobalGroup { id, record: record.clone() })
    });
    Ok(active_groups.collect())
}

impl ActiveGlobalGroup {
    /// Predicts the result of moving the group to this region without force.
    pub async fn preview_move(&self, manager: &GroupManager, from: &RegionRow) -> GroupMoveOutcome {
        match manager.group_status_in(from.id, &self.id).await {
            Some(status) if !status.group.members.is_empty() => GroupMoveOutcome::Pending,
            _ => GroupMoveOutcome::Moved,
        }
    }

    /// Makes this region take over the group from `from`. Also succeeds if the group has meanwhile been deleted or
    /// taken over by a third region. A forced move does not wait for the group's last commits to be mirrored.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED if the takeover does not happen in time.
    pub async fn move_here(
        &self,
        manager: &GroupManager,
        from: &RegionRow,
        is_forced: bool,
    ) -> Result<GroupMoveOutcome, ApiError> {
        let (deadline, mut obstacle) = (Instant::now() + GROUP_MOVE_TIMEOUT, String::new());
        while Instant::now() < deadline {
            obstacle = match self.try_move_here(manager, from, is_forced).await {
                Ok(MoveAttempt::Finished(result)) => return Ok(result),
                Ok(MoveAttempt::RetryWithReason(obstacle)) => obstacle,
                Err(error) if error.reason == Reason::GroupNotFound => return Ok(GroupMoveOutcome::Moved),
                Err(error) if error.reason.is_passing() => error.message,
                Err(error) => return Err(error),
            };
            tokio::time::sleep(MOVE_RETRY_INTERVAL).await;
        }
        Err(ApiError::new(Reason::DeadlineExceeded, format!("the move timed out: {obstacle}")))
    }

    async fn try_move_here(
        &self,
        manager: &GroupManager,
        from: &RegionRow,
        is_forced: bool,
    ) -> Result<MoveAttempt, ApiError> {
        if self.has_left_region(manager, from).await? {
            return Ok(MoveAttempt::Finished(GroupMoveOutcome::Moved));
        }
        let name = &from.name;
        let follows_home = self.record.stored_group.queue.is_none()
            && was_home_just_force_moved_from(manager, self.id.stream, from.id);
        match manager.group_status_in(from.id, &self.id).await {
            // Leave the group in the old region while it has members there, because they would take it back within
            // seconds.
            Some(status) if !status.group.members.is_empty() && !follows_home => {
                return Ok(MoveAttempt::Finished(GroupMoveOutcome::Pending));
            }
            _ if is_forced => {}
            Some(status) => {
                if !self.are_commits_mirrored(manager, &status.group).await? {
                    return Ok(MoveAttempt::RetryWithReason(format!(
                        "its last commits in region {name} have not been mirrored; check `meridian lag`, or \
                         use --force to process those events again"
                    )));
                }
            }
            None => {
                return Ok(MoveAttempt::RetryWithReason(format!(
                    "its coordinator in region {name} does not respond; try again, or use --force"
                )));
            }
        }
        // An empty update changes nothing, but like any write, it makes the coordinator consider a takeover.
        manager
            .call_coordinator(&self.id, Vec::new(), Ask::Update(v1::UpdateGroupRequest::default()))
            .await?;
        Ok(if self.has_left_region(manager, from).await? {
            MoveAttempt::Finished(GroupMoveOutcome::Moved)
        } else {
            MoveAttempt::RetryWithReason(format!("it is still active in region {name}; try again"))
        })
    }

    /// Returns whether the group is no longer active in `from`.
    async fn has_left_region(&self, manager: &GroupManager, from: &RegionRow) -> Result<bool, ApiError> {
        let answer = manager.call_coordinator(&self.id, Vec::new(), Ask::Get(v1::GetGroupRequest::default()));
        let active_region = match answer.await? {
            Answer::Group(response) => response.group.unwrap_or_default().active_region,
            other => return Err(unexpected_response_error(&other)),
        };
        if active_region != manager.local_node().region.as_str() {
            return Ok(active_region != from.name.as_str());
        }
        // Check the log too, because the coordinator may not have noticed yet that `from` took the group from it.
        let shard = manager.shard_of_group(&self.id);
        let query = StateRowQuery { key_prefix: self.id.group_key(), after_key: None, max_rows_per_shard: 1 };
        let rows = manager.reads().read_rows_from_leaders([shard].into(), &query).await?;
        let stored_group = rows.first().and_then(|(_, rows)| decode_group(&rows.first()?.value));
        let local_record = stored_group.map(|stored_group| GroupRecord { shard, stored_group });
        Ok(local_record.is_some_and(|record| record.precedence() > self.record.precedence()))
    }

    /// Returns whether this region has mirrored the commits listed in `report`, the group's status in its active
    /// region. The status omits a queue's acknowledgements, so they are assumed to be mirrored once the queue has been
    /// idle for `MIN_QUEUE_IDLE_MS_BEFORE_MOVE`, or if its idle time is unknown (zero).
    async fn are_commits_mirrored(
        &self,
        manager: &GroupManager,
        report: &v1::Group,
    ) -> Result<bool, ApiError> {
        if report.queue.is_some() {
            return Ok(!(1..MIN_QUEUE_IDLE_MS_BEFORE_MOVE).contains(&report.queue_idle_ms));
        }
        let shard = self.record.shard;
        let query = StateRowQuery { key_prefix: self.id.group_key(), after_key: None, max_rows_per_shard: 1 };
        let rows = manager.reads().read_rows([shard], &query).await?;
        let stored_group = rows.first().and_then(|(_, rows)| decode_group(&rows.first()?.value));
        let positions = manager.scan_state_rows(self.id.positions_key_prefix(), shard).await?;
        let mirrored =
            stored_group.and_then(|stored| Group::from_rows(&stored, &positions, std::time::Instant::now()));
        let (Some(mirrored), Ok(reported)) = (mirrored, Cursor::from_bytes(&report.cursor)) else {
            return Ok(false);
        };
        // Compare in both directions, because a commit or a reset can move a position backwards.
        let mirrored = mirrored.resume_cursor(|_| true);
        Ok(mirrored.has_reached(&reported) && reported.has_reached(&mirrored))
    }
}
