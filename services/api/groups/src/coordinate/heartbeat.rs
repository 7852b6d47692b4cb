//! Handles the heartbeats of a consumer group's members, and responds with their assignments.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use meridian_coordination::domain_terms::stored_domain_term;
use meridian_coordination::group::{Group, Heartbeat, TimeAndPartitionHlcs};
use meridian_coordination::kafka::stored::PROXY_MEMBER_INSTANCE_ID;
use meridian_coordination::queue_settings::saturating_millis;
use meridian_coordination::subscription::{OriginFilter, Reader};
use meridian_types::{Cursor, Hlc, Partition, ShardId};
use meridian_wire::{ApiError, Reason, v1};

use super::filter::check_member_filter;
use super::{GroupRequestContext, MAX_GLOBAL_GROUP_POLL_WAIT, colocation};
use crate::content_keys::find_filter_key;
use crate::domain::wait_for_catalog;
use crate::errors::{commit_error_to_api, group_not_found_error, invalid_argument, not_leader_error};
use crate::lookup::{GroupRecord, wait_until_commits_applied};
use crate::tenant_fence::{copy_target, tenant_moving_error};
use crate::tenant_move::leader_replica;

/// Maximum number of members per group. Every membership change writes the full member list to the log.
const MAX_GROUP_MEMBERS: usize = 1000;

/// The result of applying a member's heartbeat.
enum HeartbeatOutcome {
    /// This region is on standby, because the group is active in the named region. Also returned, with an empty name,
    /// when a member leaves a group that does not exist.
    Standby(String),
    /// The group is active in this region. `is_new_member` is set if the member has just joined.
    Active { is_new_member: bool, is_global: bool },
}

impl GroupRequestContext<'_> {
    fn apply_heartbeat(
        &self,
        heartbeat: Heartbeat,
        request: &v1::HeartbeatRequest,
    ) -> Result<HeartbeatOutcome, ApiError> {
        let origins = OriginFilter::from_wire(&request.subscribed_origins);
        // Leave room to increment the value.
        let received_hlc = Hlc(request.received_hlc.min(u64::MAX - 1));
        let mut state = self.state()?;
        // Track departures even while the group is active elsewhere, because this region may take over soon.
        if !state.departed_members.accept_heartbeat(&heartbeat, Instant::now()) {
            let message = format!(
                "member {} has left the group: use a new random UUID each time a member joins",
                heartbeat.member_id
            );
            return Err(invalid_argument(message));
        }
        if let Some(region) = self.remote_active_region_name(&state) {
            return Ok(HeartbeatOutcome::Standby(region));
        }
        if state.group.is_none() && heartbeat.is_leaving {
            return Ok(HeartbeatOutcome::Standby(String::new()));
        }
        if state.group.is_none() && heartbeat.generation > 0 {
            // The member belonged to a group that has been deleted. Do not recreate the group here, because the client
            // must choose the new group's start position.
            return Err(group_not_found_error(&self.id));
        }
        let (group, existed) =
            self.get_or_create_group(&mut state, request.scope(), Reason::InvalidArgument)?;
        check_member_filter(&self.id, &group.filter, request)?;
        if group.members.len() >= MAX_GROUP_MEMBERS
            && !heartbeat.is_leaving
            && !group.members.contains_key(&heartbeat.member_id)
        {
            let message = format!("the group has reached its limit of {MAX_GROUP_MEMBERS} members");
            return Err(ApiError::new(Reason::Overloaded, message).with("limit", MAX_GROUP_MEMBERS));
        }
        let (is_global, is_leaving) = (group.is_global, heartbeat.is_leaving);
        // The member may have read events that this node does not store, or has not applied yet.
        let (now, last_hlc) = (self.manager.now(), |partition| self.latest_hlc(partition).max(received_hlc));
        let outcome = group
            .on_heartbeat(heartbeat, self.partition_count, TimeAndPartitionHlcs { now, last_hlc: &last_hlc })
            .map_err(|fenced| {
                let message = format!(
                    "this member was fenced by another process with the same instance id ({}); to run both \
                 processes, give each a unique instance id",
                    fenced.replaced_by
                );
                ApiError::new(Reason::GroupMemberFenced, message)
            })?;
        self.start_partition_increase_watch(group);
        let is_kafka = group.members.values().all(|member| member.instance_name == PROXY_MEMBER_INSTANCE_ID);
        if outcome.has_group_changed || !existed {
            self.coordinator.persist_group(&self.id, &mut state, &self.group_cell);
        }
        if !is_leaving {
            self.record_reader(
                &mut state,
                if is_kafka { Reader::KafkaMembers(origins) } else { Reader::Native },
            );
        }
        Ok(HeartbeatOutcome::Active { is_new_member: outcome.is_new_member, is_global })
    }

    pub(super) async fn heartbeat(
        &self,
        request: v1::HeartbeatRequest,
    ) -> Result<v1::HeartbeatResponse, ApiError> {
        let known_generation = request.generation;
        let mut group_changed = self.group_cell.membership_changed.subscribe();
        let (heartbeat, wait) = parse_heartbeat(&request);
        let (member, is_leaving, timeout) =
            (heartbeat.member_id.clone(), heartbeat.is_leaving, heartbeat.session_timeout);
        // With a short session, leave time for forwarding and confirming the response.
        let wait = if self.is_covered() { wait.min(timeout / 6) } else { wait };
        let (is_new, is_global) = match self.apply_heartbeat(heartbeat, &request)? {
            HeartbeatOutcome::Standby(region) => {
                if known_generation > 0 && !is_leaving {
                    let _ =
                        tokio::time::timeout(wait.min(MAX_GLOBAL_GROUP_POLL_WAIT), group_changed.changed())
                            .await;
                }
                return Ok(self.standby_response(region, timeout));
            }
            HeartbeatOutcome::Active { is_new_member, is_global } => (is_new_member, is_global),
        };
        let must_respond_immediately = known_generation == 0 || is_leaving || is_new;
        let deadline =
            tokio::time::Instant::now() + if is_global { wait.min(MAX_GLOBAL_GROUP_POLL_WAIT) } else { wait };
        let mut catalog = self.manager.catalog().watch_applied_entry_count();
        loop {
            // Mark the group and catalog watches as seen before reading the state, so that no later change is missed.
            group_changed.borrow_and_update();
            catalog.borrow_and_update();
            let (response, ticket) = {
                let state = self.state()?;
                if let Some(region) = self.remote_active_region_name(&state) {
                    return Ok(self.standby_response(region, timeout));
                }
                let Some(group) = &state.group else { return Err(group_not_found_error(&self.id)) };
                let has_update =
                    must_respond_immediately || !group.is_assignment_current(&member, known_generation);
                let is_wait_over = tokio::time::Instant::now() >= deadline || self.has_new_partitions();
                (
                    (has_update || is_wait_over).then(|| self.assignment_response(group, &member, timeout)),
                    state.last_write_ticket,
                )
            };
            if let Some(response) = response {
                // Before returning the assignment, wait until it is committed and confirm leadership. Otherwise a new
                // coordinator might not know the assignment, or might have changed it.
                self.wait_until_write_committed(ticket).await?;
                if !response.partitions.is_empty() {
                    self.coordinator.confirm_leadership().await.map_err(commit_error_to_api)?;
                }
                return Ok(response);
            }
            tokio::select! {
                _ = tokio::time::timeout_at(deadline, group_changed.changed()) => {}
                Ok(()) = catalog.changed() => {}
            }
            if self.coordinator.row_writer.has_failed() {
                return Err(not_leader_error());
            }
        }
    }

    /// Lets a member keep the partitions that it holds while its tenant's state is copied. This changes no row, because
    /// the next coordinator restarts all sessions when it loads the group.
    pub(super) async fn renew_paused_session(
        &self,
        request: &v1::HeartbeatRequest,
    ) -> Result<v1::HeartbeatResponse, ApiError> {
        let (manager, shard) = (self.manager, self.coordinator.shard_leader.id);
        let timeout = Duration::from_millis(request.session_timeout_ms);
        // The move may not have unloaded the group yet.
        if let Some(mut state) = self.group_cell.lock()
            && let Some(group) = &mut state.group
            && let Some(member) = group.members.get_mut(request.member.as_str())
        {
            member.last_heartbeat = Instant::now();
        }
        let wait = Duration::from_millis(request.wait_ms).min(timeout / 6).min(MAX_GLOBAL_GROUP_POLL_WAIT);
        let resumption = wait_for_catalog(manager, || copy_target(manager, self.id.tenant).is_none());
        let _ = tokio::time::timeout(wait, resumption).await;

        let record = self.read_paused_record().await?;
        let region = record.active_region(shard.origin.region);
        if region != shard.origin.region {
            return Ok(self.standby_response(self.region_name(region), timeout));
        }
        let positions = manager.scan_state_rows(self.id.positions_key_prefix(), shard).await?;
        let mut group = Group::from_rows(&record.stored_group, &positions, Instant::now())
            .filter(|group| record.shard == shard && group.members.contains_key(request.member.as_str()))
            .ok_or_else(tenant_moving_error)?;
        if let Some(key_id) = group.filter.missing_key_id() {
            group.filter.decrypt(&Box::pin(find_filter_key(manager, &self.id, key_id)).await?);
        }
        let has_standbys = group.is_global && !self.is_covered();
        if has_standbys {
            // Another region may have taken over during a gap in the lease since the member's last heartbeat.
            if group.majority_lease
                && manager.catalog().home_lease_held_since().is_none_or(|since| since.elapsed() < timeout)
            {
                return Err(tenant_moving_error());
            }
            // Keep the regions that are not paused from taking over. One member's heartbeats are enough for that.
            if request.holds.iter().any(|held| held.partition == 0) {
                let (manager, id) = (manager.clone(), self.id.clone());
                tokio::spawn(async move { manager.query_group_statuses(&id, true).await });
            }
        }
        let mut response = self.assignment_response(&group, &request.member, timeout);
        // The rows do not say which revocations are current, so the member gets all changes after the pause.
        response.generation = request.generation;
        let held: BTreeSet<u32> = request.holds.iter().map(|held| held.partition).collect();
        for assigned in &mut response.partitions {
            assigned.give_up = !held.contains(&assigned.partition);
            if has_standbys {
                // Paused regions cannot confirm that they are on standby.
                assigned.repeated_before_hlc = u64::MAX;
            }
        }
        Ok(response)
    }

    /// Confirms leadership, and returns the group's newest record unless the tenant's pause has ended.
    async fn read_paused_record(&self) -> Result<GroupRecord, ApiError> {
        let (manager, id, leader) = (self.manager, &self.id, &self.coordinator.shard_leader);
        let target = copy_target(manager, id.tenant).ok_or_else(tenant_moving_error)?;
        self.wait_until_write_committed(self.coordinator.row_writer.last_queued_ticket()).await?;
        wait_until_commits_applied(leader).await?;
        let record = match self.group_cell.domain_term {
            Some(term) => {
                let record = manager.read_group_record(id, leader.id.into()).await?;
                record.filter(|record| stored_domain_term(&record.stored_group) == term)
            }
            None => manager.find_group(id).await?,
        };
        // This node's catalog may have missed the switch. Loading the copy starts a new generation there.
        let target = ShardId { no: target.shard_of_group(id.tenant, &id.name), ..leader.id };
        let replica = leader_replica(manager, target)?;
        let copy = manager.read_group_record(id, replica).await?;
        let version = |record: &GroupRecord| {
            (record.precedence(), record.stored_group.deleted, record.stored_group.generation)
        };
        record
            .filter(|record| copy.is_none_or(|copy| version(&copy) <= version(record)))
            .ok_or_else(tenant_moving_error)
    }

    /// Returns whether the stream has gained partitions since the heartbeat request arrived. If so, the request stops
    /// waiting for an assignment change, because the member's subscription waits for the member's next heartbeat.
    fn has_new_partitions(&self) -> bool {
        let catalog = self.manager.catalog().state();
        catalog.stream(self.id.stream).is_some_and(|row| row.settings.partitions > self.partition_count)
    }

    fn standby_response(&self, active_region: String, timeout: Duration) -> v1::HeartbeatResponse {
        v1::HeartbeatResponse {
            stream_id: self.id.stream.0,
            generation: 1,
            cursor: Cursor::start(self.id.stream).to_bytes().into(),
            next_within_ms: heartbeat_interval_ms(timeout, true),
            active_region,
            stream_partitions: self.partition_count,
            ..v1::HeartbeatResponse::default()
        }
    }

    fn assignment_response(&self, group: &Group, member: &str, timeout: Duration) -> v1::HeartbeatResponse {
        let assignment = group.assignment(member);
        let partitions: BTreeSet<Partition> =
            assignment.iter().map(|assignment| assignment.partition).collect();
        let assigned_partitions = assignment.iter().map(|assignment| v1::AssignedPartition {
            partition: assignment.partition.0,
            epoch: assignment.epoch,
            give_up: assignment.is_revoked,
            repeated_before_hlc: assignment.possible_redelivery_before.0,
            repeated_region: assignment.other_serving_region.map_or(0, |region| u32::from(region.0)),
        });
        v1::HeartbeatResponse {
            stream_id: self.id.stream.0,
            generation: group.generation,
            partitions: assigned_partitions.collect(),
            cursor: group.member_cursor(|partition| partitions.contains(&partition)).to_bytes().into(),
            next_within_ms: heartbeat_interval_ms(timeout, group.is_global),
            active_region: String::new(),
            // The partition count that this assignment was made for. The stream may have gained partitions since the
            // request arrived.
            stream_partitions: group.partition_ownership.len() as u32,
            assignment_units: group.assignment_unit_count() as u32,
            filter: group.filter.to_wire(),
        }
    }

    /// Starts the task that lets a group spread newly added partitions over its members, if that task is needed.
    fn start_partition_increase_watch(&self, group: &mut Group) {
        if group.members.len() > 1
            && group.partition_colocation.oldest_increase().is_some()
            && !group.partition_colocation.is_watch_task_running
        {
            group.partition_colocation.is_watch_task_running = true;
            let manager = self.manager.for_internal_caller();
            tokio::spawn(colocation::run_partition_increase_watch(
                manager,
                self.coordinator.clone(),
                self.group_cell.clone(),
                self.id.clone(),
            ));
        }
    }
}

/// Returns the heartbeat interval for members. The interval is shorter for global groups, so that members learn quickly
/// when the group may also be active in another region.
fn heartbeat_interval_ms(session_timeout: Duration, is_global: bool) -> u64 {
    saturating_millis(if is_global {
        MAX_GLOBAL_GROUP_POLL_WAIT.min(session_timeout / 3)
    } else {
        session_timeout / 3
    })
}

/// Splits a request into the heartbeat and its long-poll timeout. The service has already validated the durations.
fn parse_heartbeat(request: &v1::HeartbeatRequest) -> (Heartbeat, Duration) {
    let requested_wait = Duration::from_millis(request.wait_ms);
    let heartbeat = Heartbeat {
        member_id: request.member.as_str().into(),
        instance_name: request.instance.clone(),
        client_host: request.host.clone(),
        session_timeout: Duration::from_millis(request.session_timeout_ms),
        partitions_held: request.holds.iter().map(|held| Partition(held.partition)).collect(),
        uncommitted_partitions: request.uncommitted_partitions.iter().copied().map(Partition).collect(),
        generation: request.generation,
        is_leaving: request.leaves,
    };
    let max_wait = heartbeat.session_timeout / 3;
    (heartbeat, requested_wait.min(max_wait))
}
