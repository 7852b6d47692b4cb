//! Handles requests on the coordinator of a group, which is the leader of the shard that stores it.
//!
//! A response is sent only after the state that it reports is committed and, in a failover domain, confirmed.

mod adoption;
mod all_regions;
mod colocation;
mod commit;
mod dry_run;
mod failover;
mod filter;
pub(crate) mod handover;
mod heartbeat;
mod inherit;
pub(crate) mod journalled_commits;
mod queue;
mod reset_and_delete;
mod restore;
mod takeover;
mod update;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use meridian_coordination::domain_terms::first_group_term;
use meridian_coordination::group::{CurrentTime, Group, TimeAndPartitionHlcs};
use meridian_coordination::group_filter::GroupFilter;
use meridian_coordination::queue::Queue;
use meridian_coordination::queue_settings::saturating_millis;
use meridian_coordination::stored::GroupId;
use meridian_coordination::subscription::{OriginFilter, Reader, changed_subscription};
use meridian_gateway::gateway::dry_run::DryRun;
use meridian_region::LeaderLocation;
use meridian_shard::ShardHandle;
use meridian_types::{Cursor, Hlc, Partition, StreamName};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;

use self::adoption::adopt_group;
use self::all_regions::is_absence_unconfirmed;
use self::journalled_commits::{align_with_cuts, apply_journalled_commit, undo_excluded_commits};
use super::errors::{
    CLIENT_RETRY_DELAY, commit_error_to_api, group_not_found_error, home_unavailable_error, invalid_argument,
    is_temporary, not_a_queue_error, not_consumer_group_error, not_leader_error,
};
use super::lookup::wait_until_commits_applied;
use super::queue::handle::QueueHandle;
use super::routing::{DELETED_TERM_KEY, find_active_region};
use crate::content_keys::{encryption_key, handle_content_key_request};
use crate::domain::{active_term, confirm_queued_rows};
use crate::kafka_membership::read_or_replace_kafka_membership;
use crate::lag::{committed_origins, has_topic_per_origin, lag_origins};
use crate::majority_lease::{check_majority_lease, needs_majority_lease};
use crate::manager::GroupManager;
use crate::runtime::coordinator::{ActiveRegion, Coordinator, GroupCell, GroupState, QueueState};
use crate::runtime::row_writer::{CommitError, WriteTicket};
use crate::tenant_fence::{check_serves_tenant, copy_target, load_tenant_fences, while_serving_tenant};

/// The maximum duration of a long poll for a global group. It is short because the coordinator checks the group's
/// status in other regions only between polls.
const MAX_GLOBAL_GROUP_POLL_WAIT: Duration = Duration::from_secs(1);

/// The context of one request to a group on its coordinator.
struct GroupRequestContext<'a> {
    manager: &'a GroupManager,
    coordinator: Arc<Coordinator>,
    group_cell: Arc<GroupCell>,
    id: GroupId,
    start_cursor: Cursor,
    /// See [`Group::first_retained`]. Set only if this request creates or resets a consumer group.
    first_retained: Option<Cursor>,
    /// The filter that this request sets, or gives to a group that it creates.
    requested_filter: Option<GroupFilter>,
    stream_name: StreamName,
    partition_count: u32,
    previous_partition_counts: Vec<u32>,
}

fn active_in_other_region_error(region: &str) -> ApiError {
    let message = format!(
        "the group or queue is active in region {region}: send the request to that region (in the CLI, use \
         --region {region})"
    );
    ApiError::new(Reason::GroupInUse, message).with("region", region)
}

/// Checks that an existing group has the requested scope, if one is requested.
fn check_scope_matches(
    id: &GroupId,
    is_group_global: bool,
    scope: v1::GroupScope,
    reason: Reason,
) -> Result<(), ApiError> {
    let is_global = scope == v1::GroupScope::Global;
    if scope != v1::GroupScope::Unspecified && is_group_global != is_global {
        let scope_name = |is_global| if is_global { "global" } else { "region" };
        let remedy = match is_global {
            true => "make the group global with `meridian group update --scope global`",
            false => "omit the scope, or use another name",
        };
        let message = format!(
            "group {} has scope {}, not {}; {remedy}",
            id.name,
            scope_name(is_group_global),
            scope_name(is_global)
        );
        return Err(ApiError::new(reason, message));
    }
    Ok(())
}

impl GroupManager {
    /// Answers a request in place of the coordinator. Boxed, because it sends requests to the coordinator itself.
    pub(crate) fn answer_in_dry_run<'a>(
        &'a self,
        state: &'a DryRun,
        id: &'a GroupId,
        request: v1::AskGroupRequest,
    ) -> BoxFuture<'a, Result<Answer, ApiError>> {
        Box::pin(dry_run::answer(self, state, id, request))
    }

    pub(crate) fn now(&self) -> CurrentTime {
        CurrentTime { instant: Instant::now(), wall_time: self.clock().now() }
    }

    /// Handles a request as the group's coordinator.
    ///
    /// # Errors
    /// NOT_LEADER if another node is the coordinator.
    pub(crate) async fn handle_as_coordinator(
        &self,
        id: GroupId,
        request: v1::AskGroupRequest,
    ) -> Result<Answer, ApiError> {
        let domain_term = active_term(self, &id)?;
        // A replaced transaction coordinator must not overwrite the offsets that its successor has committed.
        if matches!(request.ask, Some(Ask::CommitOfTransaction(_) | Ask::JournalledCommit(_)))
            && (request.transaction_term != domain_term
                || request
                    .transaction_move_count
                    .is_some_and(|count| count != self.catalog().state().tenant_move_count(id.tenant)))
        {
            return Err(ApiError { reason: Reason::NotReady, ..home_unavailable_error() });
        }
        if request.domain_term != 0 && domain_term != Some(request.domain_term) {
            return Err(home_unavailable_error());
        }
        let shard = self.shard_of_request(&id, &request)?;
        let LeaderLocation::Local(leader) = self.region().leader_location(shard) else {
            return Err(not_leader_error());
        };
        let coordinator = self.coordinators().for_shard(&leader).ok_or_else(not_leader_error)?;
        // The answer is used only within this term of the domain, so it need not survive a cut.
        let is_term_query = domain_term.is_some()
            && matches!(&request.ask, Some(Ask::JournalledCommit(commit)) if commit.positions.is_empty());
        let ticket_at_start = domain_term.map(|_| coordinator.row_writer.last_queued_ticket());
        let is_in_stream_shard = matches!(request.ask, Some(Ask::ContentKey(_)));
        let only_renews_session = matches!(&request.ask, Some(Ask::Heartbeat(heartbeat)) if heartbeat.generation > 0 && !heartbeat.leaves)
            && copy_target(self, id.tenant).is_some();
        let operation = Box::pin(self.run_operation(
            coordinator.clone(),
            id.clone(),
            domain_term,
            request,
            only_renews_session,
        ));
        let result = if is_in_stream_shard || only_renews_session {
            operation.await
        } else {
            while_serving_tenant(self, &coordinator, id.tenant, &id.name, operation).await
        };
        let needs_confirmation = match &result {
            // The queue confirms leases itself, so that it can release them if that fails.
            Ok(Answer::Received(response)) => response.events.is_empty(),
            Ok(Answer::Transaction(response)) => !response.is_confirmed,
            Ok(_) => !is_term_query,
            Err(error) => !is_temporary(error),
        };
        if needs_confirmation {
            // Only a confirmed write from after the request's arrival proves that no other home had newer state.
            if let Some(ticket) = ticket_at_start {
                coordinator.row_writer.ensure_write_after(ticket);
            }
            confirm_queued_rows(self, &coordinator, &id, domain_term).await?;
        }
        result
    }

    async fn run_operation(
        &self,
        coordinator: Arc<Coordinator>,
        id: GroupId,
        domain_term: Option<u64>,
        request: v1::AskGroupRequest,
        only_renews_session: bool,
    ) -> Result<Answer, ApiError> {
        let is_known_member = matches!(&request.ask, Some(Ask::Heartbeat(heartbeat_request)) if heartbeat_request.generation > 0);
        let is_leaving =
            matches!(&request.ask, Some(Ask::Heartbeat(heartbeat_request)) if heartbeat_request.leaves);
        let is_read_only = matches!(
            request.ask,
            Some(Ask::Get(_) | Ask::QueuedEvent(_) | Ask::ScheduledEvents(_) | Ask::ConfirmActive(_))
        );
        let is_move = matches!(request.ask, Some(Ask::HandOver(_) | Ask::MoveGroup(_)));
        if coordinator.row_writer.is_backlogged() && !is_known_member && !is_read_only {
            return Err(commit_error_to_api(CommitError::TimedOut));
        }
        if let Some(Ask::Transaction(call)) = &request.ask {
            return Box::pin(self.handle_transaction_request(&coordinator, id.tenant, call))
                .await
                .map(Answer::Transaction);
        }
        if let Some(Ask::ContentKey(copy)) = &request.ask {
            return Box::pin(handle_content_key_request(self, &coordinator, &id, copy))
                .await
                .map(Answer::ContentKey);
        }
        if let Some(Ask::KafkaMembership(request)) = &request.ask {
            return Box::pin(read_or_replace_kafka_membership(self, &coordinator, &id, request))
                .await
                .map(Answer::KafkaMembership);
        }
        if matches!(&request.ask, Some(Ask::Heartbeat(heartbeat_request)) if heartbeat_request.generation == 0 && !heartbeat_request.leaves)
        {
            coordinator.memory_budget.check_room_for_group()?;
        }
        let state = self.catalog().state();
        let stream_name = state.stream(id.stream).ok_or_else(|| {
            ApiError::new(
                Reason::StreamNotFound,
                "cannot find the group's stream: either the stream was deleted, or it was just created \
                 and the group coordinator has not learned of it yet",
            )
            .retry_after(CLIENT_RETRY_DELAY)
        })?;
        let start_cursor = match &request.start[..] {
            [] => Cursor::start(id.stream),
            bytes => Cursor::from_bytes(bytes)
                .map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?,
        };
        let group_cell = coordinator.group_cell(&id, domain_term).await.map_err(commit_error_to_api)?;
        let partition_count = stream_name.settings.partitions;
        let (stream_name, previous_partition_counts) =
            (stream_name.name.clone(), stream_name.past_partition_counts.clone());
        let mut call = GroupRequestContext {
            manager: self,
            coordinator,
            group_cell,
            id,
            start_cursor,
            first_retained: None,
            requested_filter: None,
            stream_name,
            partition_count,
            previous_partition_counts,
        };
        if only_renews_session && let Some(Ask::Heartbeat(heartbeat)) = &request.ask {
            return Box::pin(call.renew_paused_session(heartbeat)).await.map(Answer::Heartbeat);
        }
        call.group_cell
            .state
            .get_or_try_init(|| Box::pin(call.load_group_state(&call.coordinator.shard_leader)))
            .await?;
        // A leaving member neither waits for unreachable regions nor triggers a takeover.
        if !call.is_covered() && !is_leaving && !call.restart_takeover_timeout(request.works_in)? {
            Box::pin(call.check_failover(!is_read_only && !is_move)).await?;
        }
        let operation = request.ask.ok_or_else(|| {
            ApiError::new(Reason::InvalidArgument, "the request does not specify an operation")
        })?;
        call.requested_filter = filter::filter_to_store(&call, &operation).await?;
        Box::pin(call.inherit_from_deleted_stream(&operation)).await?;
        if !matches!(operation, Ask::Reset(_) | Ask::Delete(_)) {
            undo_excluded_commits(&call).await?;
        }
        match &operation {
            Ask::Heartbeat(heartbeat_request) if !heartbeat_request.leaves => {
                let may_create_global =
                    heartbeat_request.generation == 0 && heartbeat_request.scope() == v1::GroupScope::Global;
                call.query_regions_before_activation(may_create_global).await?;
            }
            Ask::Create(create) => {
                call.query_regions_before_activation(create.scope() == v1::GroupScope::Global).await?;
            }
            // A query from another region has no `stream`, and must not cause further queries.
            Ask::Get(v1::GetGroupRequest { stream: None, .. })
            | Ask::Heartbeat(_)
            | Ask::HandOver(_)
            | Ask::MoveGroup(_) => {}
            _ if call.state()?.group.is_none() => call.query_regions_before_activation(false).await?,
            _ => {}
        }
        filter::decrypt_filter_for(&call, &operation).await?;
        if needs_majority_lease(&operation) {
            check_majority_lease(self, &call.id, &call.group_cell)?;
        }
        if call.state()?.queue_state.is_some() {
            // After a restart, the queue's tasks may not be running yet.
            call.queue_handle()?.start_background_tasks(false)?;
            match operation {
                Ask::Heartbeat(_) | Ask::Commit(_) => {
                    return Err(not_consumer_group_error(&call.id, Reason::InvalidArgument));
                }
                Ask::Create(_) => return Err(not_consumer_group_error(&call.id, Reason::GroupExists)),
                _ => {}
            }
        }
        call.first_retained = Box::pin(call.find_first_retained(&operation)).await?;
        match operation {
            Ask::Heartbeat(heartbeat) => call.heartbeat(heartbeat).await.map(Answer::Heartbeat),
            Ask::Commit(commit) => call.commit(&commit).await.map(Answer::Commit),
            Ask::CommitOfTransaction(commit) => {
                call.commit_transactional(&commit, request.transaction_leader_epoch).await.map(Answer::Commit)
            }
            Ask::JournalledCommit(commit) => {
                apply_journalled_commit(&call, commit, request.transaction_leader_epoch)
                    .await
                    .map(Answer::GroupTerm)
            }
            Ask::Transaction(_) | Ask::KafkaMembership(_) | Ask::ContentKey(_) | Ask::RewriteShard(_) => {
                Err(invalid_argument("invalid request: this operation must not specify a stream"))
            }
            Ask::Create(create) => call.create(&create).await.map(Answer::Group),
            Ask::Update(update) => Box::pin(call.update_group(&update)).await.map(Answer::Updated),
            // Query other regions only if `stream` is set. A query from another region leaves `stream` unset, and must
            // not trigger further remote queries.
            Ask::Get(get) => {
                if !request.check_unused_for.is_empty() {
                    Box::pin(call.check_may_rewind(&request.check_unused_for)).await?;
                }
                call.describe_group(get.stream.is_some()).await.map(Answer::Group)
            }
            Ask::Reset(reset) => call
                .reset(reset.dry_run)
                .await
                .map(|previous_cursor| Answer::Before(previous_cursor.to_bytes().into())),
            Ask::Delete(_) => call.delete().await.map(Answer::Deleted),
            Ask::PutQueue(put) => {
                call.put_queue(Some(put.settings.unwrap_or_default())).await.map(Answer::PutQueue)
            }
            Ask::Receive(receive) => Box::pin(call.receive_from_queue(receive)).await.map(Answer::Received),
            Ask::Settle(settle) => Box::pin(call.settle_leases(&settle)).await.map(Answer::Settled),
            Ask::QueuedEvent(event) => {
                Box::pin(call.queue_handle()?.look_up_event(&event)).await.map(Answer::QueuedEvent)
            }
            Ask::ScheduledEvents(list) => Box::pin(call.queue_handle()?.list_scheduled_events(list.limit))
                .await
                .map(Answer::ScheduledEvents),
            Ask::Redrive(redrive) => {
                Box::pin(call.queue_handle_for_jobs().await?.redrive(&redrive)).await.map(Answer::Redriven)
            }
            Ask::RestoreQueue(state) => {
                Box::pin(restore::restore_state(&call, &state)).await.map(Answer::QueueRestored)
            }
            Ask::HandOver(request) => Box::pin(call.hand_over(request)).await.map(Answer::Handover),
            // The group moves with its domain.
            Ask::MoveGroup(_) if call.is_covered() => Ok(Answer::GroupMove(v1::MoveGroupResponse::default())),
            Ask::MoveGroup(request) => Box::pin(call.move_group(request)).await.map(Answer::GroupMove),
            Ask::ConfirmActive(_) => call.confirm_active().await.map(Answer::Active),
        }
    }
}

impl GroupRequestContext<'_> {
    /// Whether a failover domain covers the group. It is then global, and has no standby regions.
    fn is_covered(&self) -> bool {
        self.group_cell.domain_term.is_some()
    }

    /// Loads the group's state from the logs.
    async fn load_group_state(&self, leader: &ShardHandle) -> Result<Mutex<GroupState>, ApiError> {
        self.coordinator.memory_budget.check_room_for_group()?;
        wait_until_commits_applied(leader).await?;
        let (manager, local_region) = (self.manager, self.manager.shard_host().local_origin().region);
        load_tenant_fences(manager, &self.coordinator).await?;
        check_serves_tenant(&manager.catalog().state(), &self.coordinator, self.id.tenant, &self.id.name)?;
        let group_record = match self.group_cell.domain_term {
            Some(term) => Box::pin(adopt_group(self, term)).await?,
            None => manager.find_group(&self.id).await?,
        };
        let logs_read_at = Instant::now();
        let Some(group_record) = group_record else {
            return Ok(Mutex::new(GroupState::new(None, 0, ActiveRegion::Local)));
        };
        let (term, region) = (group_record.term(), group_record.active_region(local_region));
        if region != local_region {
            let active_region = if group_record.stored_group.deleted {
                ActiveRegion::Local
            } else {
                ActiveRegion::Remote(region, Instant::now())
            };
            return Ok(Mutex::new(GroupState::new(None, term, active_region)));
        }
        let mut region_votes = BTreeMap::new();
        if group_record.stored_group.scope == i32::from(v1::GroupScope::Global) && !self.is_covered() {
            let statuses = manager.query_group_statuses(&self.id, false).await;
            // Another region may have taken over the group while this region was down.
            if let Some((other_region, _)) = find_active_region(&statuses, v1::GroupScope::Global) {
                return Ok(Mutex::new(GroupState::new(
                    None,
                    term,
                    ActiveRegion::Remote(other_region, Instant::now()),
                )));
            }
            region_votes = failover::active_region_votes(&statuses, &manager.local_node().region.to_string());
        }
        let positions = manager.scan_state_rows(self.id.positions_key_prefix(), group_record.shard).await?;
        let mut group = Group::from_rows(&group_record.stored_group, &positions, Instant::now());
        if let Some(group) = group.as_mut().filter(|_| group_record.shard != leader.id)
            && !Box::pin(align_with_cuts(self, group, group_record.shard.origin)).await?
        {
            return Err(not_leader_error());
        }
        if group.is_none() && !group_record.stored_group.deleted {
            let message = "cannot load the group: this node's release does not support the format of the group's \
             stored state; upgrade the node";
            return Err(ApiError::new(Reason::Internal, message));
        }
        let queue_state = match &group {
            Some(group) => self.load_queue(group, group_record.shard.into()).await?,
            None => None,
        };
        let mut state = GroupState::new(group, term, ActiveRegion::Local);
        state.queue_state = queue_state;
        // The rows of a takeover may have been mirrored while a query to the other regions was timing out.
        state.mirrored_rows_checked_at = logs_read_at;
        if let Some(group) = &mut state.group {
            let (now, last_hlc) = (manager.now(), |partition| self.latest_hlc(partition));
            group.on_region_votes(&region_votes, TimeAndPartitionHlcs { now, last_hlc: &last_hlc });
            self.apply_partition_increase(group);
            group.start_new_generation(self.partition_count, now);
            if group.home_term == 0 {
                self.record_home_term(group);
            }
            if group_record.shard == leader.id {
                self.coordinator.persist_group(&self.id, &mut state, &self.group_cell);
            } else {
                self.persist_all_rows(&mut state);
            }
        }
        Ok(Mutex::new(state))
    }

    /// Writes a group that was loaded from another log, or has a new term, to this shard's log as one change.
    fn persist_all_rows(&self, state: &mut GroupState) {
        let Some(group) = &state.group else { return };
        let partitions = group.committed_positions.keys();
        let mut rows: Vec<_> =
            partitions.filter_map(|partition| group.positions_row(&self.id, *partition)).collect();
        if let Some(queue_state) = &mut state.queue_state {
            rows.extend(queue_state.queue.take_changed_rows(&self.id));
        }
        // The main row comes last, because the group's other rows are looked up in the log that has the main row.
        rows.push(group.encode_row(&self.id));
        self.coordinator.row_writer.enqueue(rows);
        self.coordinator.persist_group(&self.id, state, &self.group_cell);
    }

    fn state(&self) -> Result<parking_lot::MutexGuard<'_, GroupState>, ApiError> {
        let mut state = self.group_cell.lock().ok_or_else(not_leader_error)?;
        state.partition_count = self.partition_count;
        if let Some(group) = &mut state.group {
            self.apply_partition_increase(group);
        }
        Ok(state)
    }

    fn apply_partition_increase(&self, group: &mut Group) {
        if !self.previous_partition_counts.is_empty() {
            group.record_partition_increase(
                self.partition_count,
                &self.previous_partition_counts,
                self.manager.clock().now(),
            );
        }
    }

    /// Stores the origins that the group reads, if `reader` changes them.
    fn record_reader(&self, state: &mut GroupState, mut reader: Reader) {
        let (Some(group), catalog) = (&mut state.group, self.manager.catalog().state()) else { return };
        match &mut reader {
            // A Kafka subscription can remain from before a conversion.
            Reader::Native if group.subscription.is_some() => {}
            _ if !has_topic_per_origin(&catalog, group) => return,
            Reader::KafkaStandalone if !group.members.is_empty() => return,
            Reader::KafkaMembers(origins) | Reader::ShareMember(origins) => {
                // Requests must not be able to enlarge the group's row without limit.
                origins.0.retain(|origin| {
                    catalog.region(origin.region).is_some_and(|row| *origin <= row.origin())
                });
            }
            Reader::Native | Reader::KafkaStandalone => {}
        }
        let changed = changed_subscription(group.subscription.as_ref(), reader, || committed_origins(group));
        if changed.is_some() {
            group.subscription = changed;
            self.coordinator.persist_group(&self.id, state, &self.group_cell);
        }
    }

    fn latest_hlc(&self, partition: Partition) -> Hlc {
        self.coordinator.latest_hlc_reader.hlc_upper_bound(self.id.stream, partition)
    }

    async fn wait_until_write_committed(&self, ticket: WriteTicket) -> Result<(), ApiError> {
        self.coordinator.row_writer.wait_committed(ticket).await.map_err(commit_error_to_api)
    }

    /// Returns the first retained offsets, if `operation` starts a consumer group at the earliest event and some events
    /// have been deleted.
    async fn find_first_retained(&self, operation: &Ask) -> Result<Option<Cursor>, ApiError> {
        let start = match operation {
            Ask::Heartbeat(join) if join.generation == 0 && self.state()?.group.is_none() => &join.start,
            Ask::Create(create) if self.state()?.group.is_none() => &create.start,
            Ask::Reset(reset) if !reset.dry_run && self.state()?.queue_state.is_none() => &reset.to,
            _ => return Ok(None),
        };
        // Even an empty cursor is a position, such as that of a restored group that had not committed yet.
        let is_cursor =
            matches!(start, Some(v1::GroupStart { from: Some(v1::group_start::From::Cursor(_)) }));
        if is_cursor || self.start_cursor.lanes().next().is_some() {
            return Ok(None);
        }
        // An unreachable shard must not keep the group from starting. Members then report the deleted events as gaps.
        let Ok(retained) = self.manager.advance_to_retained_events(&self.start_cursor).await else {
            return Ok(None);
        };
        // An unreachable region may retain events that all others have deleted. Only a trim applies to every region.
        let (reads, catalog) = (self.manager.reads(), self.manager.catalog().state());
        let is_incomplete = catalog.nodes().any(|node| reads.unreachable_nodes().contains(node.id));
        let mut start = self.start_cursor.clone();
        for (lane, first_offset) in retained.lanes() {
            let first_offset = if is_incomplete { reads.first_untrimmed_offset(lane) } else { first_offset };
            start.set(lane.origin, lane.partition, first_offset);
        }
        Ok((start != self.start_cursor).then_some(start))
    }

    /// Returns the group, creating it if necessary, and whether it already existed.
    fn get_or_create_group<'a>(
        &self,
        state: &'a mut GroupState,
        scope: v1::GroupScope,
        reason: Reason,
    ) -> Result<(&'a mut Group, bool), ApiError> {
        debug_assert_eq!(
            state.active_region,
            ActiveRegion::Local,
            "a group is created or used only in its active region"
        );
        let scope = if self.is_covered() { v1::GroupScope::Global } else { scope };
        let is_global = scope == v1::GroupScope::Global;
        let group_existed = state.group.is_some();
        if is_absence_unconfirmed(self, state) {
            return Err(not_leader_error());
        }
        let min_term = self.group_cell.domain_term.map_or(0, first_group_term);
        let (term, now) = (min_term.max(state.term + 1), self.manager.clock().now());
        let group =
            state.group.get_or_insert_with(|| Group::new(term, is_global, now, self.start_cursor.clone()));
        self.apply_partition_increase(group);
        if !group_existed {
            self.record_home_term(group);
            group.is_provisional = state.may_exist_elsewhere && self.manager.supports_handovers();
            if !is_global {
                group.min_term = state.deleted_global_term.min(state.term);
            }
            group.first_retained.clone_from(&self.first_retained);
            group.filter = self.requested_filter.clone().unwrap_or_default();
        }
        check_scope_matches(&self.id, group.is_global, scope, reason)?;
        Ok((group, group_existed))
    }

    async fn create(&self, request: &v1::CreateGroupRequest) -> Result<v1::CreateGroupResponse, ApiError> {
        let (response, ticket) = {
            let mut state = self.state()?;
            if let Some(region) = self.remote_active_region_name(&state) {
                return Err(active_in_other_region_error(&region));
            }
            let (group, existed) =
                self.get_or_create_group(&mut state, request.scope(), Reason::GroupExists)?;
            filter::check_filter_matches(&self.id, &group.filter, &request.filter, Reason::GroupExists)?;
            if !existed {
                self.coordinator.persist_group(&self.id, &mut state, &self.group_cell);
            }
            (v1::CreateGroupResponse { group: self.describe(&state), existed }, state.last_write_ticket)
        };
        self.wait_until_write_committed(ticket).await?;
        Ok(response)
    }

    async fn describe_group(&self, may_query_remote: bool) -> Result<v1::CreateGroupResponse, ApiError> {
        if may_query_remote && let Ok(queue_handle) = self.queue_handle() {
            Box::pin(queue_handle.refresh_lost_and_dead_letter_counts()).await;
        }
        let (mut group, ticket, active_region, term) = {
            let state = self.state()?;
            (self.describe(&state), state.last_write_ticket, state.active_region, state.term)
        };
        self.wait_until_write_committed(ticket).await?;
        if let ActiveRegion::Remote(region, _) = active_region
            && may_query_remote
        {
            let status =
                self.manager.group_status_in(region, &self.id).await.filter(|status| status.is_active);
            group = match (status, group) {
                (Some(status), _) => Some(status.group),
                (None, Some(group)) => Some(Box::pin(self.with_mirrored_state(group)).await?),
                (None, None) => None,
            };
        }
        let Some(group) = group else {
            if may_query_remote && is_absence_unconfirmed(self, &*self.state()?) {
                return Err(not_leader_error());
            }
            let error = group_not_found_error(&self.id);
            return Err(if may_query_remote || term == 0 {
                error
            } else {
                error.with(DELETED_TERM_KEY, term)
            });
        };
        Ok(v1::CreateGroupResponse { group: Some(group), existed: true })
    }

    /// Fills in a group's settings and progress from the mirrored log. A standby region uses this while the active
    /// region is unreachable.
    async fn with_mirrored_state(&self, group: v1::Group) -> Result<v1::Group, ApiError> {
        let Ok(Some(group_record)) = self.manager.find_group(&self.id).await else { return Ok(group) };
        // A Kafka consumer would reset its offsets if it got none.
        let rows = self.manager.scan_state_rows(self.id.positions_key_prefix(), group_record.shard).await?;
        let Some(mut stored) = Group::from_rows(&group_record.stored_group, &rows, Instant::now()) else {
            return Ok(group);
        };
        if Box::pin(align_with_cuts(self, &mut stored, group_record.shard.origin)).await.is_err() {
            return Ok(group);
        }
        let group = v1::Group {
            cursor: stored.resume_cursor(|_| true).to_bytes().into(),
            created_ms: stored.created_at.0,
            committed_ms: stored.last_commit_time().0,
            committed: commit::committed_positions(&stored),
            deletion_protection: stored.deletion_protection,
            majority_lease: stored.majority_lease,
            filter: stored.filter.stored().to_owned(),
            subscribed_origins: lag_origins(&self.manager.catalog().state(), &stored).to_wire(),
            ..group
        };
        Ok(match self.load_queue(&stored, group_record.shard.into()).await {
            Ok(Some(queue_state)) => with_queue_details(group, &queue_state.queue, self.manager),
            _ => v1::Group { queue: group_record.stored_group.queue, ..group },
        })
    }

    /// Returns a handle to the work queue. Fails if the group is missing, not a queue, or active in another region.
    fn queue_handle(&self) -> Result<QueueHandle, ApiError> {
        let state = self.state()?;
        if let Some(region) = self.remote_active_region_name(&state) {
            return Err(active_in_other_region_error(&region));
        }
        let group = state.group.as_ref().ok_or_else(|| group_not_found_error(&self.id))?;
        let queue_state = state.queue_state.as_ref().ok_or_else(|| not_a_queue_error(&self.id))?;
        Ok(QueueHandle {
            manager: self.manager.for_internal_caller(),
            coordinator: self.coordinator.clone(),
            group_cell: self.group_cell.clone(),
            id: self.id.clone(),
            ownership_term: queue_state.queue.term,
            created_at: group.created_at,
        })
    }

    /// Like [`Self::queue_handle`], for a request that can add a job or an error text. The queue of a restricted stream
    /// first gets a content key.
    async fn queue_handle_for_jobs(&self) -> Result<QueueHandle, ApiError> {
        let handle = self.queue_handle()?;
        let lacks_key =
            |state: &QueueState| state.queue.term == handle.ownership_term && !state.queue.has_content_key();
        let needs_key = self.state()?.queue_state.as_ref().is_some_and(lacks_key);
        if needs_key && let Some(key) = encryption_key(self.manager, &self.id).await? {
            let mut state = self.state()?;
            if let Some(queue_state) = &mut state.queue_state
                && lacks_key(queue_state)
            {
                queue_state.queue.start_encrypting(key);
            }
        }
        Ok(handle)
    }

    /// Builds the API description of the group from the coordinator's state.
    fn describe(&self, state: &GroupState) -> Option<v1::Group> {
        if let Some(active_region) = self.remote_active_region_name(state) {
            let scope = v1::GroupScope::Global.into();
            return Some(v1::Group { scope, active_region, ..v1::Group::default() });
        }
        let group = state.group.as_ref()?;
        let partition_count = |id: &str| {
            group
                .partition_ownership
                .iter()
                .filter(|ownership| ownership.owner.as_deref() == Some(id))
                .count()
        };
        let members = group.members.iter().map(|(id, member)| v1::GroupMember {
            member: id.to_string(),
            instance: member.instance_name.clone(),
            host: member.client_host.clone(),
            silent_ms: saturating_millis(member.last_heartbeat.elapsed()),
            partitions: partition_count(id) as u32,
        });
        let partitions =
            (0..).zip(&group.partition_ownership).map(|(partition, ownership)| v1::GroupPartition {
                partition,
                member: ownership.owner.as_deref().unwrap_or_default().to_owned(),
                lag: None,
            });
        let description = v1::Group {
            scope: if group.is_global { v1::GroupScope::Global } else { v1::GroupScope::Region }.into(),
            active_region: self.manager.local_node().region.to_string(),
            members: members.collect(),
            partitions: partitions.collect(),
            cursor: group.resume_cursor(|_| true).to_bytes().into(),
            generation: group.generation,
            created_ms: group.created_at.0,
            committed_ms: group.last_commit_time().0,
            committed: commit::committed_positions(group),
            deletion_protection: group.deletion_protection,
            majority_lease: group.majority_lease,
            filter: group.filter.stored().to_owned(),
            subscribed_origins: lag_origins(&self.manager.catalog().state(), group).to_wire(),
            ..v1::Group::default()
        };
        Some(match &state.queue_state {
            Some(queue_state) => with_queue_details(description, &queue_state.queue, self.manager),
            None => description,
        })
    }
}

/// Adds a work queue's fields to a group description, overriding those that differ for queues.
fn with_queue_details(group: v1::Group, queue: &Queue, manager: &GroupManager) -> v1::Group {
    let members = queue::workers_as_members(queue, group.scope() == v1::GroupScope::Global);
    let origins = OriginFilter::from_wire(&group.subscribed_origins);
    // Use each partition's `lag` field to report how many events after the cursor are already settled. The requesting
    // node subtracts that number from the queue's lag.
    let settled_counts =
        queue.settled_counts_after_cursor(&origins).into_iter().map(|(partition, events)| {
            v1::GroupPartition {
                partition: partition.0,
                lag: Some(v1::GroupLag { events, ..v1::GroupLag::default() }),
                ..v1::GroupPartition::default()
            }
        });
    v1::Group {
        members,
        partitions: settled_counts.collect(),
        cursor: queue.cursor_past_deleted_events().to_bytes().into(),
        queue: Some(queue.settings.to_message()),
        queue_counts: Some(queue.counts(|stream| manager.catalog().state().is_stream_deleted(stream))),
        queue_idle_ms: saturating_millis(queue.idle_time(manager.now())),
        ..group
    }
}
