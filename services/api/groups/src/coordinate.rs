//! Handles requests on the coordinator of a group, which is the leader of the shard that stores it.
//!
//! A response is sent only after the state that it reports is committed.

mod colocation;
mod commit;
mod inherit;
mod protection;
mod queue;
mod scope;
mod standing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_coordination::group::{Group, Moment, Now, Sign};
use meridian_coordination::queue::Queue;
use meridian_coordination::queue_settings::{Settings, complete, millis};
use meridian_coordination::stored::{GroupId, deleted};
use meridian_region::Route;
use meridian_shard::ShardHandle;
use meridian_storage::KeptRow;
use meridian_types::{Cursor, Hlc, Partition, ShardId, StreamName};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;

use super::ask::DELETED_TERM;
use super::find::until_applied;
use super::queue::desk::Desk;
use super::refusals::{RETRY_AFTER, invalid, is_no_queue, is_queue, not_found, not_kept, not_leader};
use crate::kafka_membership::exchange;
use crate::manager::GroupManager;
use crate::queue::load::restore_queue;
use crate::runtime::coordinator::{Cell, Coordinator, Standing, State, Work};
use crate::runtime::keeper::{NotKept, Ticket};

/// Maximum number of members per group. Every membership change writes the full member list to the log.
const MEMBERS: usize = 1000;
/// Long-poll limit for global groups, because other regions are checked only between responses.
const GLOBAL_WAIT: Duration = Duration::from_secs(1);

/// The context of one request to a group on its coordinator.
struct Asked<'a> {
    manager: &'a GroupManager,
    coordinator: Arc<Coordinator>,
    cell: Arc<Cell>,
    id: GroupId,
    start: Cursor,
    stream: StreamName,
    partitions: u32,
    grown_from: Vec<u32>,
}

/// The result of applying a member's heartbeat.
enum Heard {
    /// The group is active in the named region. The name is empty if a member leaves a group that does not exist.
    StandsBy(String),
    /// The group is active in this region. `is_new` is set if the member has just joined.
    Has { is_new: bool, is_global: bool },
}

fn stands_by(region: &str) -> ApiError {
    let message = format!(
        "the group or queue is active in region {region}: send the request to that region (in the CLI, use \
         --region {region})"
    );
    ApiError::new(Reason::GroupInUse, message).with("region", region)
}

impl GroupManager {
    pub(crate) fn now(&self) -> Now {
        Now { instant: Instant::now(), time: self.clock().now() }
    }

    /// Handles a request as the group's coordinator.
    ///
    /// # Errors
    /// NOT_LEADER if another node is the coordinator.
    pub(crate) async fn coordinate(
        &self,
        id: GroupId,
        request: v1::AskGroupRequest,
    ) -> Result<Answer, ApiError> {
        let Route::Here(leader) = self.region().route(self.shard_of_group(&id)) else {
            return Err(not_leader());
        };
        let coordinator = self.coordinators().of(&leader).ok_or_else(not_leader)?;
        let is_known_member = matches!(&request.ask, Some(Ask::Heartbeat(sign)) if sign.generation > 0);
        let leaves = matches!(&request.ask, Some(Ask::Heartbeat(sign)) if sign.leaves);
        let only_looks = matches!(request.ask, Some(Ask::Get(_) | Ask::QueuedEvent(_)));
        if coordinator.keeper.is_behind() && !is_known_member && !only_looks {
            return Err(not_kept(NotKept::Late));
        }
        if let Some(Ask::Transaction(asked)) = &request.ask {
            return Box::pin(self.coordinate_transactions(&coordinator, id.tenant, asked))
                .await
                .map(Answer::Transaction);
        }
        if let Some(Ask::KafkaMembership(request)) = &request.ask {
            return Box::pin(exchange(self, &coordinator, &id, request)).await.map(Answer::KafkaMembership);
        }
        if matches!(&request.ask, Some(Ask::Heartbeat(sign)) if sign.generation == 0 && !sign.leaves) {
            coordinator.memory.check_for_groups()?;
        }
        let state = self.catalog().state();
        let stream = state.stream(id.stream).ok_or_else(|| {
            ApiError::new(
                Reason::StreamNotFound,
                "the stream was deleted, or the group coordinator has not seen the stream yet",
            )
            .retry_after(RETRY_AFTER)
        })?;
        let start = match &request.start[..] {
            [] => Cursor::start(id.stream),
            bytes => Cursor::from_bytes(bytes)
                .map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?,
        };
        let (cell, partitions) = (coordinator.cell(&id), stream.settings.partitions);
        let (stream, grown_from) = (stream.name.clone(), stream.grown_from.clone());
        let asked = Asked { manager: self, coordinator, cell, id, start, stream, partitions, grown_from };
        asked.cell.state.get_or_try_init(|| asked.load(&leader)).await?;
        // A leaving member neither waits for unreachable regions nor triggers a takeover.
        if !leaves && !asked.is_left_to(request.works_in)? {
            asked.look_elsewhere(only_looks).await?;
        }
        let ask = request.ask.ok_or_else(|| {
            ApiError::new(Reason::InvalidArgument, "the request does not specify an operation")
        })?;
        Box::pin(asked.inherit(&ask)).await?;
        match &ask {
            Ask::Heartbeat(sign) if !sign.leaves => {
                let may_make_it = sign.generation == 0 && sign.scope() == v1::GroupScope::Global;
                asked.look_before_work(may_make_it).await?;
            }
            Ask::Create(create) => {
                asked.look_before_work(create.scope() == v1::GroupScope::Global).await?;
            }
            _ => {}
        }
        if asked.state()?.work.is_some() {
            // After a restart, the queue's tasks may not be running yet.
            asked.desk()?.begin(false)?;
            match ask {
                Ask::Heartbeat(_) | Ask::Commit(_) => {
                    return Err(is_queue(&asked.id, Reason::InvalidArgument));
                }
                Ask::Create(_) => return Err(is_queue(&asked.id, Reason::GroupExists)),
                _ => {}
            }
        }
        match ask {
            Ask::Heartbeat(heartbeat) => asked.heartbeat(heartbeat).await.map(Answer::Heartbeat),
            Ask::Commit(commit) => asked.commit(&commit).await.map(Answer::Commit),
            Ask::CommitOfTransaction(commit) => {
                asked.commit_of_transaction(&commit).await.map(Answer::Commit)
            }
            Ask::Transaction(_) | Ask::KafkaMembership(_) => {
                Err(invalid("invalid request: this operation must not specify a stream"))
            }
            Ask::Create(create) => asked.create(&create).await.map(Answer::Group),
            Ask::Update(update) => Box::pin(asked.update(&update)).await.map(Answer::Updated),
            // A query from another region has no stream set, and must not trigger further remote queries.
            Ask::Get(get) => asked.get(get.stream.is_some()).await.map(Answer::Group),
            Ask::Reset(reset) => {
                asked.reset(reset.dry_run).await.map(|before| Answer::Before(before.to_bytes().into()))
            }
            Ask::Delete(_) => asked.delete().await.map(Answer::Deleted),
            Ask::PutQueue(put) => {
                asked.put_queue(Some(put.settings.unwrap_or_default())).await.map(Answer::PutQueue)
            }
            Ask::Receive(receive) => Box::pin(asked.receive(receive)).await.map(Answer::Received),
            Ask::Settle(settle) => Box::pin(asked.settle(&settle)).await.map(Answer::Settled),
            Ask::QueuedEvent(event) => Box::pin(asked.desk()?.look_up(&event)).await.map(Answer::QueuedEvent),
            Ask::Redrive(redrive) => Box::pin(asked.desk()?.redrive(&redrive)).await.map(Answer::Redriven),
            Ask::RestoreQueue(state) => {
                Box::pin(asked.desk()?.restore(&state)).await.map(Answer::QueueRestored)
            }
        }
    }
}

impl Asked<'_> {
    /// Loads the group's state from the logs.
    async fn load(&self, leader: &ShardHandle) -> Result<Mutex<State>, ApiError> {
        self.coordinator.memory.check_for_groups()?;
        until_applied(leader).await?;
        let (manager, home) = (self.manager, self.manager.host().home().region);
        let found = manager.find_group(&self.id).await?;
        let Some(found) = found else { return Ok(Mutex::new(State::new(None, 0, Standing::Here))) };
        let (term, region) = (found.term(), found.shard.origin.region);
        if region != home {
            let standing =
                if found.stored.deleted { Standing::Here } else { Standing::There(region, Instant::now()) };
            return Ok(Mutex::new(State::new(None, term, standing)));
        }
        let mut said = BTreeMap::new();
        if found.stored.scope == i32::from(v1::GroupScope::Global) {
            let words = manager.ask_regions(&self.id, false).await;
            // Another region may have taken the group over while this one was down.
            if let Some((other, _)) = standing::active(&words, v1::GroupScope::Global) {
                return Ok(Mutex::new(State::new(None, term, Standing::There(other, Instant::now()))));
            }
            said = standing::says(&words, &manager.me().region.to_string());
        }
        let positions = manager.rows_behind(self.id.positions_key(), found.shard).await?;
        let group = Group::of_rows(&found.stored, &positions, Instant::now());
        if group.is_none() && !found.stored.deleted {
            let message = "cannot load the group: this node's release does not support the format of the group's \
             stored state; upgrade the node";
            return Err(ApiError::new(Reason::Internal, message));
        }
        let work = match &group {
            Some(group) => self.load_queue(group, found.shard).await?,
            None => None,
        };
        let mut state = State::new(group, term, Standing::Here);
        state.work = work;
        if let Some(group) = &mut state.group {
            let (now, last) = (manager.now(), |partition| self.last_stored(partition));
            group.hear_regions(&said, Moment { now, last: &last });
            self.follow_growth(group);
            group.resume(self.partitions, now);
            // Write the group's row last: once it is in this log, the other rows are no longer looked up elsewhere.
            self.coordinator.keep_work(&self.id, &mut state);
            if found.shard == leader.id {
                self.coordinator.keep_group(&self.id, &mut state, &self.cell);
            } else {
                self.keep_all(&mut state);
            }
        }
        Ok(Mutex::new(state))
    }

    /// Loads the group's work queue, or returns `None` for a plain consumer group.
    async fn load_queue(&self, group: &Group, shard: ShardId) -> Result<Option<Work>, ApiError> {
        let Some(settings) = group.queue.clone() else { return Ok(None) };
        let begins = (settings, group.term, group.start.clone());
        let mut queue =
            restore_queue(self.manager, begins, &self.id, shard, &self.coordinator.memory).await?;
        if shard != self.manager.shard_of_group(&self.id) {
            queue.keep_all();
        }
        Ok(Some(Work::new(queue)))
    }

    /// Writes the group and all its positions to this shard's log, after they were loaded from another log.
    fn keep_all(&self, state: &mut State) {
        let Some(group) = &state.group else { return };
        let positions =
            group.positions.keys().filter_map(|partition| group.positions_row(&self.id, *partition));
        let positions: Vec<_> = positions.collect();
        self.coordinator.keeper.keep(positions);
        self.coordinator.keep_group(&self.id, state, &self.cell);
    }

    fn state(&self) -> Result<parking_lot::MutexGuard<'_, State>, ApiError> {
        let mut state = self.cell.lock().ok_or_else(not_leader)?;
        state.partitions = self.partitions;
        if let Some(group) = &mut state.group {
            self.follow_growth(group);
        }
        Ok(state)
    }

    fn follow_growth(&self, group: &mut Group) {
        if !self.grown_from.is_empty() {
            group.follow_growth(self.partitions, &self.grown_from, self.manager.clock().now());
        }
    }

    /// Starts the task that ends the colocation of added partitions, if the group needs one.
    fn watch_colocation(&self, group: &mut Group) {
        if group.members.len() > 1 && group.colocation.oldest().is_some() && !group.colocation.is_watched {
            group.colocation.is_watched = true;
            let manager = self.manager.as_node();
            tokio::spawn(colocation::watch(
                manager,
                self.coordinator.clone(),
                self.cell.clone(),
                self.id.clone(),
            ));
        }
    }

    fn last_stored(&self, partition: Partition) -> Hlc {
        self.coordinator.last_stored.of(self.id.stream, partition)
    }

    async fn until_kept(&self, ticket: Ticket) -> Result<(), ApiError> {
        self.coordinator.keeper.until_kept(ticket).await.map_err(not_kept)
    }

    /// Returns the group, creating it if necessary, and whether it already existed.
    fn group_or_new<'a>(
        &self,
        state: &'a mut State,
        scope: v1::GroupScope,
        reason: Reason,
    ) -> Result<(&'a mut Group, bool), ApiError> {
        let is_global = scope == v1::GroupScope::Global;
        let existed = state.group.is_some();
        let (term, now) = (state.term + 1, self.manager.clock().now());
        let group = state.group.get_or_insert_with(|| Group::new(term, is_global, now, self.start.clone()));
        self.follow_growth(group);
        if scope != v1::GroupScope::Unspecified && group.is_global != is_global {
            let name = |is_global| if is_global { "global" } else { "region" };
            let remedy = match is_global {
                true => "make the group global with `meridian group update --scope global`",
                false => "omit the scope, or use another name",
            };
            let message = format!(
                "group {} has scope {}, not {}; {remedy}",
                self.id.name,
                name(group.is_global),
                name(is_global)
            );
            return Err(ApiError::new(reason, message));
        }
        Ok((group, existed))
    }

    fn hear(&self, sign: Sign, scope: v1::GroupScope) -> Result<Heard, ApiError> {
        let mut state = self.state()?;
        // Track departures even while the group is active elsewhere, because this region may take over soon.
        if !state.departed.hear(&sign, Instant::now()) {
            let message = format!(
                "member {} has left the group: use a new random UUID each time a member joins",
                sign.member
            );
            return Err(invalid(message));
        }
        if let Some(region) = self.active_elsewhere(&state) {
            return Ok(Heard::StandsBy(region));
        }
        if state.group.is_none() && sign.leaves {
            return Ok(Heard::StandsBy(String::new()));
        }
        if state.group.is_none() && sign.knows > 0 {
            // The group was deleted while it had members. The caller decides where a new group starts.
            return Err(not_found(&self.id));
        }
        let (group, existed) = self.group_or_new(&mut state, scope, Reason::InvalidArgument)?;
        if group.members.len() >= MEMBERS && !sign.leaves && !group.members.contains_key(&sign.member) {
            let message = format!("the group has reached its limit of {MEMBERS} members");
            return Err(ApiError::new(Reason::Overloaded, message).with("limit", MEMBERS));
        }
        let is_global = group.is_global;
        let (now, last) = (self.manager.now(), |partition| self.last_stored(partition));
        let heard = group.hear(sign, self.partitions, Moment { now, last: &last }).map_err(|fenced| {
            let message = format!(
                "this member was fenced by another process with the same instance id ({}); to run both \
                 processes, give each a unique instance id",
                fenced.by
            );
            ApiError::new(Reason::GroupMemberFenced, message)
        })?;
        self.watch_colocation(group);
        if heard.changed || !existed {
            self.coordinator.keep_group(&self.id, &mut state, &self.cell);
        }
        Ok(Heard::Has { is_new: heard.joined, is_global })
    }

    async fn heartbeat(&self, request: v1::HeartbeatRequest) -> Result<v1::HeartbeatResponse, ApiError> {
        let known = request.generation;
        let (scope, mut changed) = (request.scope(), self.cell.changed.subscribe());
        let (sign, wait) = sign_of(request);
        let (member, leaves, timeout) = (sign.member.clone(), sign.leaves, sign.session_timeout);
        let (is_new, is_global) = match self.hear(sign, scope)? {
            Heard::StandsBy(region) => {
                if known > 0 && !leaves {
                    let _ = tokio::time::timeout(wait.min(GLOBAL_WAIT), changed.changed()).await;
                }
                return Ok(self.standing_by(region, timeout));
            }
            Heard::Has { is_new, is_global } => (is_new, is_global),
        };
        let must_answer = known == 0 || leaves || is_new;
        let until = tokio::time::Instant::now() + if is_global { wait.min(GLOBAL_WAIT) } else { wait };
        let mut catalog = self.manager.catalog().changed();
        loop {
            // Mark both as seen before reading the state, so that no later change is missed.
            changed.borrow_and_update();
            catalog.borrow_and_update();
            let (answer, ticket) = {
                let state = self.state()?;
                if let Some(region) = self.active_elsewhere(&state) {
                    return Ok(self.standing_by(region, timeout));
                }
                let Some(group) = &state.group else { return Err(not_found(&self.id)) };
                let has_news = must_answer || !group.is_known_to(&member, known);
                let is_over = tokio::time::Instant::now() >= until || self.has_grown();
                ((has_news || is_over).then(|| self.has(group, &member, timeout)), state.ticket)
            };
            if let Some(answer) = answer {
                // Never return an assignment that a new coordinator might not know, or might have changed.
                self.until_kept(ticket).await?;
                if !answer.partitions.is_empty() {
                    self.coordinator.until_confirmed().await.map_err(not_kept)?;
                }
                return Ok(answer);
            }
            tokio::select! {
                _ = tokio::time::timeout_at(until, changed.changed()) => {}
                Ok(()) = catalog.changed() => {}
            }
            if self.coordinator.keeper.has_failed() {
                return Err(not_leader());
            }
        }
    }

    /// Whether the stream has gained partitions since the request arrived. The member's subscription then waits for its
    /// next heartbeat.
    fn has_grown(&self) -> bool {
        let catalog = self.manager.catalog().state();
        catalog.stream(self.id.stream).is_some_and(|row| row.settings.partitions > self.partitions)
    }

    fn standing_by(&self, active_region: String, timeout: Duration) -> v1::HeartbeatResponse {
        v1::HeartbeatResponse {
            stream_id: self.id.stream.0,
            generation: 1,
            cursor: Cursor::start(self.id.stream).to_bytes().into(),
            next_within_ms: next_within_ms(timeout, true),
            active_region,
            stream_partitions: self.partitions,
            ..v1::HeartbeatResponse::default()
        }
    }

    fn has(&self, group: &Group, member: &str, timeout: Duration) -> v1::HeartbeatResponse {
        let its = group.of(member);
        let partitions: BTreeSet<Partition> = its.iter().map(|its| its.partition).collect();
        let assigned = its.iter().map(|its| v1::AssignedPartition {
            partition: its.partition.0,
            epoch: its.epoch,
            give_up: its.give_up,
            repeated_before_hlc: its.repeated_before.0,
            repeated_region: its.repeated_region.map_or(0, |region| u32::from(region.0)),
        });
        v1::HeartbeatResponse {
            stream_id: self.id.stream.0,
            generation: group.generation,
            partitions: assigned.collect(),
            cursor: group.cursor(|partition| partitions.contains(&partition)).to_bytes().into(),
            next_within_ms: next_within_ms(timeout, group.is_global),
            active_region: String::new(),
            // The count that this assignment was made for. The stream may have gained partitions since the request
            // arrived.
            stream_partitions: group.owned.len() as u32,
        }
    }

    async fn create(&self, request: &v1::CreateGroupRequest) -> Result<v1::CreateGroupResponse, ApiError> {
        let (answer, ticket) = {
            let mut state = self.state()?;
            if let Some(region) = self.active_elsewhere(&state) {
                return Err(stands_by(&region));
            }
            let (_, existed) = self.group_or_new(&mut state, request.scope(), Reason::GroupExists)?;
            if !existed {
                self.coordinator.keep_group(&self.id, &mut state, &self.cell);
            }
            (v1::CreateGroupResponse { group: self.shown(&state), existed }, state.ticket)
        };
        self.until_kept(ticket).await?;
        Ok(answer)
    }

    async fn get(&self, may_ask_on: bool) -> Result<v1::CreateGroupResponse, ApiError> {
        if may_ask_on && let Ok(desk) = self.desk() {
            Box::pin(desk.count_letters()).await;
        }
        let (mut group, ticket, standing, term) = {
            let state = self.state()?;
            (self.shown(&state), state.ticket, state.standing, state.term)
        };
        self.until_kept(ticket).await?;
        if let Standing::There(region, _) = standing
            && may_ask_on
        {
            let word = self.manager.group_seen_in(region, &self.id).await.filter(|word| word.is_active);
            group = match (word, group) {
                (Some(word), _) => Some(word.group),
                (None, Some(group)) => Some(Box::pin(self.with_replicated_state(group)).await),
                (None, None) => None,
            };
        }
        let Some(group) = group else {
            let error = not_found(&self.id);
            return Err(if may_ask_on || term == 0 { error } else { error.with(DELETED_TERM, term) });
        };
        Ok(v1::CreateGroupResponse { group: Some(group), existed: true })
    }

    /// Adds the replicated settings and progress to what a standby region knows while the active one is unreachable.
    async fn with_replicated_state(&self, group: v1::Group) -> v1::Group {
        let Ok(Some(found)) = self.manager.find_group(&self.id).await else { return group };
        let rows = self.manager.rows_behind(self.id.positions_key(), found.shard).await.unwrap_or_default();
        let Some(stored) = Group::of_rows(&found.stored, &rows, Instant::now()) else { return group };
        let group = v1::Group {
            cursor: stored.cursor(|_| true).to_bytes().into(),
            created_ms: stored.created.0,
            committed_ms: stored.committed().0,
            committed: commit::committed(&stored),
            deletion_protection: stored.deletion_protection,
            ..group
        };
        match self.load_queue(&stored, found.shard).await {
            Ok(Some(work)) => with_work(group, &work.queue, self.manager),
            _ => v1::Group { queue: found.stored.queue, ..group },
        }
    }

    /// Returns a handle to the work queue. Fails if the group is missing, not a queue, or active in another region.
    fn desk(&self) -> Result<Desk, ApiError> {
        let state = self.state()?;
        if let Some(region) = self.active_elsewhere(&state) {
            return Err(stands_by(&region));
        }
        let group = state.group.as_ref().ok_or_else(|| not_found(&self.id))?;
        let work = state.work.as_ref().ok_or_else(|| is_no_queue(&self.id))?;
        Ok(Desk {
            manager: self.manager.as_node(),
            coordinator: self.coordinator.clone(),
            cell: self.cell.clone(),
            id: self.id.clone(),
            term: work.queue.term,
            created: group.created,
        })
    }

    /// Creates a work queue or updates its settings. With `None`, an existing queue keeps its settings.
    async fn put_queue(&self, asked: Option<v1::QueueSettings>) -> Result<v1::PutQueueResponse, ApiError> {
        let is_change = asked.is_some();
        let settings = complete(asked.unwrap_or_default(), &self.stream, &self.id.name).map_err(invalid)?;
        let is_new = self.state()?.group.is_none();
        let start =
            if is_new { Box::pin(self.manager.queue_start(&self.start)).await? } else { self.start.clone() };
        let (existed, ticket) = {
            let mut guard = self.state()?;
            let state = &mut *guard;
            if let Some(region) = self.active_elsewhere(state) {
                return Err(stands_by(&region));
            }
            if state.group.is_some() && state.work.is_none() {
                return Err(is_no_queue(&self.id));
            }
            if let Some(work) = state.work.as_ref().filter(|_| !is_change) {
                let settings = Some(work.queue.settings.to_message());
                return Ok(v1::PutQueueResponse { settings, existed: true });
            }
            let (group, existed) =
                self.group_or_new(state, v1::GroupScope::Unspecified, Reason::InvalidArgument)?;
            if !existed {
                group.start = start;
            }
            let chosen = Settings::of(&settings);
            let (term, start) = (group.term, group.start.clone());
            group.queue = Some(chosen.clone());
            match &mut state.work {
                Some(work) => work.queue.set(chosen),
                None => state.work = Some(Work::new(Queue::new(chosen, term, start))),
            }
            self.coordinator.keep_group(&self.id, state, &self.cell);
            (existed, state.ticket)
        };
        self.cell.free.notify_one();
        self.until_kept(ticket).await?;
        Ok(v1::PutQueueResponse { settings: Some(settings), existed })
    }

    /// Builds the API description of the group from the coordinator's state.
    fn shown(&self, state: &State) -> Option<v1::Group> {
        if let Some(active_region) = self.active_elsewhere(state) {
            let scope = v1::GroupScope::Global.into();
            return Some(v1::Group { scope, active_region, ..v1::Group::default() });
        }
        let group = state.group.as_ref()?;
        let count = |id: &str| group.owned.iter().filter(|owned| owned.by.as_deref() == Some(id)).count();
        let members = group.members.iter().map(|(id, member)| v1::GroupMember {
            member: id.to_string(),
            instance: member.instance.clone(),
            host: member.host.clone(),
            silent_ms: millis(member.heard.elapsed()),
            partitions: count(id) as u32,
        });
        let partitions = (0..).zip(&group.owned).map(|(partition, owned)| v1::GroupPartition {
            partition,
            member: owned.by.as_deref().unwrap_or_default().to_owned(),
            lag: None,
        });
        let shown = v1::Group {
            scope: if group.is_global { v1::GroupScope::Global } else { v1::GroupScope::Region }.into(),
            active_region: self.manager.me().region.to_string(),
            members: members.collect(),
            partitions: partitions.collect(),
            cursor: group.cursor(|_| true).to_bytes().into(),
            generation: group.generation,
            created_ms: group.created.0,
            committed_ms: group.committed().0,
            committed: commit::committed(group),
            deletion_protection: group.deletion_protection,
            ..v1::Group::default()
        };
        Some(match &state.work {
            Some(work) => with_work(shown, &work.queue, self.manager),
            None => shown,
        })
    }

    /// Returns the group, or fails with GROUP_IN_USE if it has active members or workers.
    fn unused<'a>(&self, state: &'a mut State, what: &str) -> Result<&'a mut Group, ApiError> {
        if let Some(region) = self.active_elsewhere(state) {
            return Err(stands_by(&region));
        }
        if let Some(work) = &state.work {
            self.check_unused(&work.queue, what)?;
        }
        let group = state.group.as_mut().ok_or_else(|| not_found(&self.id))?;
        if group.members.is_empty() {
            return Ok(group);
        }
        let hosts: BTreeSet<&str> = group.members.values().map(|member| member.host.as_str()).collect();
        let hosts: Vec<&str> = hosts.into_iter().filter(|host| !host.is_empty()).take(5).collect();
        let at = if hosts.is_empty() { String::new() } else { format!(" (on {})", hosts.join(", ")) };
        let message = format!(
            "group {} has active members, {} in total{at}: stop them before you {what} the group. If a \
             member has crashed, wait for its session timeout",
            self.id.name,
            group.members.len()
        );
        Err(ApiError::new(Reason::GroupInUse, message))
    }

    fn check_unused(&self, queue: &Queue, what: &str) -> Result<(), ApiError> {
        let workers = queue.workers();
        let message = if !workers.is_empty() {
            let names: Vec<&str> =
                workers.keys().map(|name| &**name).filter(|name| !name.is_empty()).take(5).collect();
            let at = if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) };
            format!(
                "queue {1} has workers with leased events, {0} in total{at}: stop them before you {what} \
                 the queue. If a worker has crashed, wait for its leases to expire",
                workers.len(),
                self.id.name
            )
        } else if queue.has_dying() {
            format!("queue {} is still moving events to its dead-letter stream: try again", self.id.name)
        } else {
            return Ok(());
        };
        Err(ApiError::new(Reason::GroupInUse, message).retry_after(Duration::from_secs(1)))
    }

    /// Moves the group to the requested start position, and returns its previous cursor.
    async fn reset(&self, dry_run: bool) -> Result<Cursor, ApiError> {
        let moves_queue = !dry_run && self.state()?.work.is_some();
        let start = if moves_queue {
            Box::pin(self.manager.queue_start(&self.start)).await?
        } else {
            self.start.clone()
        };
        let (before, ticket) = {
            let mut state = self.state()?;
            let work = state.work.as_ref().map(|work| work.queue.cursor());
            if let Some(group) = state.group.as_ref().filter(|_| dry_run) {
                return Ok(work.unwrap_or_else(|| group.cursor(|_| true)));
            }
            let group = self.unused(&mut state, "reset")?;
            let before = work.unwrap_or_else(|| group.cursor(|_| true));
            group.begin_at(start.clone());
            let term = group.term;
            if let Some(work) = &mut state.work {
                *work = Work::new(work.queue.begin_at(term, start));
            }
            self.coordinator.keep_group(&self.id, &mut state, &self.cell);
            (before, state.ticket)
        };
        // Wake the waiting workers, so that they continue from the new position.
        self.cell.free.notify_waiters();
        self.until_kept(ticket).await?;
        Ok(before)
    }

    async fn delete(&self) -> Result<bool, ApiError> {
        self.check_unprotected(self.state()?.group.as_ref())?;
        self.check_nobody_waits().await?;
        let before = {
            let mut state = self.state()?;
            self.unused(&mut state, "delete")?;
            state.ticket
        };
        self.until_kept(before).await?;
        let others = self.other_rows().await?;
        let ticket = {
            let mut state = self.state()?;
            self.check_unprotected(state.group.as_ref())?;
            let group = self.unused(&mut state, "delete")?;
            let (term, is_global) = (group.rank(), group.is_global);
            (state.group, state.work, state.term) = (None, None, term);
            // Write the tombstone first: a group that lost only its positions would start over.
            let mut rows = vec![deleted(&self.id, term, is_global)];
            rows.extend(others.into_iter().map(|key| KeptRow { key, value: Bytes::new() }));
            state.ticket = self.coordinator.keeper.keep(rows);
            state.ticket
        };
        self.until_kept(ticket).await?;
        Ok(true)
    }

    /// Fails if a worker is waiting, because it would recreate the queue and reprocess the stream from the start.
    /// Allows a second for the node to notice a worker that has just stopped.
    async fn check_nobody_waits(&self) -> Result<(), ApiError> {
        let until = Instant::now() + Duration::from_secs(1);
        while self.cell.waiting.load(Ordering::Relaxed) > 0 || self.is_between_polls()? {
            if Instant::now() >= until {
                let message = format!(
                    "workers are waiting for events from queue {}: stop them before you delete the queue",
                    self.id.name
                );
                return Err(ApiError::new(Reason::GroupInUse, message));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Returns the keys of all the group's rows except the group row itself.
    async fn other_rows(&self) -> Result<Vec<Bytes>, ApiError> {
        let shard = self.coordinator.leader.id;
        until_applied(&self.coordinator.leader).await?;
        let mut keys = Vec::new();
        let id = &self.id;
        for prefix in [id.positions_key(), id.settled_key(), id.jobs_key(), id.letters_key()] {
            let rows = self.manager.rows_behind(prefix, shard).await?;
            keys.extend(rows.into_iter().filter(|row| !row.value.is_empty()).map(|row| row.key));
        }
        Ok(keys)
    }
}

/// Adds a work queue's fields to a group description, overriding those that differ for queues.
fn with_work(group: v1::Group, queue: &Queue, manager: &GroupManager) -> v1::Group {
    let members = queue::members(queue, group.scope() == v1::GroupScope::Global);
    // The requesting node subtracts these settled events from the lag.
    let settled = queue.settled_behind().into_iter().map(|(partition, events)| v1::GroupPartition {
        partition: partition.0,
        lag: Some(v1::GroupLag { events, ..v1::GroupLag::default() }),
        ..v1::GroupPartition::default()
    });
    v1::Group {
        members,
        partitions: settled.collect(),
        cursor: queue.next_offsets().to_bytes().into(),
        queue: Some(queue.settings.to_message()),
        queue_counts: Some(queue.counts(|stream| manager.catalog().state().is_deleted(stream))),
        queue_idle_ms: millis(queue.idle_time(manager.now())),
        ..group
    }
}

/// Global groups use a short interval, so that members learn quickly when another region may be active too.
fn next_within_ms(session: Duration, is_global: bool) -> u64 {
    millis(if is_global { GLOBAL_WAIT.min(session / 3) } else { session / 3 })
}

/// Splits a request into the heartbeat and its long-poll timeout. The service has already validated the durations.
fn sign_of(request: v1::HeartbeatRequest) -> (Sign, Duration) {
    let wait = Duration::from_millis(request.wait_ms);
    let sign = Sign {
        member: request.member.into(),
        instance: request.instance,
        host: request.host,
        session_timeout: Duration::from_millis(request.session_timeout_ms),
        holds: request.holds.iter().map(|held| Partition(held.partition)).collect(),
        knows: request.generation,
        leaves: request.leaves,
    };
    let longest = sign.session_timeout / 3;
    (sign, wait.min(longest))
}
