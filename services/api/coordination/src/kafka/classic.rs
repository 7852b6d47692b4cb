//! The state machine of Kafka's classic group protocol: all members join, the leader computes the assignment, and each
//! member syncs to fetch its part. Any membership change starts a new generation.
//!
//! Performs no I/O: IDs and time are passed in. Each request comes with a waiter `W`, which is returned with its
//! response. Members of two generations can never commit at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use meridian_wire::v1;
use v1::stored_classic_group::Phase as StoredPhase;

use super::{MAX_MEMBERS_PER_GROUP, MEMBER_OVERHEAD_BYTES};
use crate::queue_settings::saturating_millis;

/// How long a new group waits for further members, so that instances of a service that start together join one
/// generation.
const INITIAL_REBALANCE_DELAY: Duration = Duration::from_millis(100);
/// Maximum delay of a group's first rebalance, however long new members keep arriving.
const MAX_INITIAL_REBALANCE_DELAY: Duration = Duration::from_secs(1);
/// How long a rebalance waits for a client that was given a member ID but has not joined with it yet.
const PENDING_MEMBER_JOIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The member ID and instance ID in a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberIds {
    /// The member ID assigned by the coordinator. Empty if there is none yet.
    pub member_id: Arc<str>,
    /// The `group.instance.id` of a static member, which survives restarts.
    pub instance_id: Option<Arc<str>>,
}

/// An assignment protocol that a member supports, with its metadata for the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocol {
    pub name: Arc<str>,
    pub metadata: Bytes,
}

/// The settings that a member reports when it joins.
#[derive(Clone, Debug)]
pub struct MemberJoinSettings {
    /// The client ID.
    pub client_id: Arc<str>,
    pub client_host: Arc<str>,
    /// The member is removed after this long without a heartbeat.
    pub session_timeout: Duration,
    /// How long a rebalance waits for the member to rejoin.
    pub rebalance_timeout: Duration,
    /// The supported protocols, most preferred first.
    pub protocols: Vec<Protocol>,
}

/// A `JoinGroup` request from a new or existing member.
#[derive(Clone, Debug)]
pub struct JoinRequest {
    pub identity: MemberIds,
    /// The ID to assign if the member has none.
    pub new_member_id: Arc<str>,
    /// Whether the client must first receive its ID and then join with it, so that a retry leaves no orphaned member.
    pub requires_member_id: bool,
    /// Whether the client, if it is the group leader, understands a response that tells it not to compute a new
    /// assignment.
    pub can_skip_assignment: bool,
    /// The group's Kafka protocol type: `consumer` for consumers, or another value for clients such as Kafka Connect.
    pub protocol_type: Arc<str>,
    pub join_settings: MemberJoinSettings,
}

/// A request from a group member.
#[derive(Clone, Debug)]
pub enum GroupRequest {
    JoinRequest(JoinRequest),
    /// Fetches the member's assignment. The leader's request supplies the assignments of all members.
    Sync {
        identity: MemberIds,
        generation: i32,
        /// The protocol type and protocol name that the member expects, if it sends them.
        protocol_type_and_name: [Option<Arc<str>>; 2],
        assignments: Vec<(Arc<str>, Bytes)>,
    },
    /// Keeps the session alive and checks for a rebalance.
    Heartbeat {
        identity: MemberIds,
        generation: i32,
    },
    Leave(MemberIds),
}

/// The result of a join, as sent to one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinResult {
    pub generation: i32,
    pub protocol_type: Arc<str>,
    pub protocol: Arc<str>,
    pub leader: Arc<str>,
    /// The ID of the member that receives this result.
    pub member_id: Arc<str>,
    /// Whether the leader must keep the existing assignments.
    pub skip_assignment: bool,
    /// All members with their protocol metadata. Empty unless this result is for the group's leader.
    pub members: Vec<(MemberIds, Bytes)>,
}

/// The response to a [`GroupRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupResponse {
    JoinResult(JoinResult),
    /// The client must join again with this member ID.
    MemberIdRequired(Arc<str>),
    Synced {
        protocol_type: Arc<str>,
        protocol: Arc<str>,
        assignment: Bytes,
    },
    Succeeded,
    Rejected(ResponseError),
}

impl From<Result<(), ResponseError>> for GroupResponse {
    fn from(result: Result<(), ResponseError>) -> Self {
        result.map_or_else(Self::Rejected, |()| Self::Succeeded)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClassicGroupPhase {
    /// There are no members.
    Empty,
    /// Waiting for all members to join. The phase does not end before `earliest_end_at`.
    Joining { started_at: Instant, earliest_end_at: Instant },
    /// Waiting for the leader's assignment.
    Syncing { started_at: Instant },
    /// The assignment is final and members can fetch it.
    Stable { started_at: Instant },
}

#[derive(Clone, Debug)]
pub struct Member<W> {
    pub instance_id: Option<Arc<str>>,
    pub join_settings: MemberJoinSettings,
    pub assignment: Bytes,
    last_seen: Instant,
    /// The member's pending join request.
    join_waiter: Option<W>,
    /// The member's pending sync request.
    sync_waiter: Option<W>,
    /// Whether the member has sent a sync request in this generation.
    has_synced: bool,
}

impl<W> Member<W> {
    fn supports_protocol(&self, protocol: &str) -> bool {
        self.join_settings.protocols.iter().any(|supported| *supported.name == *protocol)
    }

    /// Returns when the member's session expires, or `None` while it has a pending request.
    fn session_deadline(&self) -> Option<Instant> {
        let is_waiting = self.join_waiter.is_some() || self.sync_waiter.is_some();
        (!is_waiting).then(|| self.last_seen + self.join_settings.session_timeout)
    }

    /// Returns the member's metadata for `protocol`.
    pub fn protocol_metadata(&self, protocol: &str) -> Bytes {
        let supported_protocol = self
            .join_settings
            .protocols
            .iter()
            .find(|supported_protocol| *supported_protocol.name == *protocol);
        supported_protocol.map(|supported_protocol| supported_protocol.metadata.clone()).unwrap_or_default()
    }
}

/// A client that was given a member ID but has not joined with it yet.
#[derive(Clone, Copy, Debug)]
struct PendingMember {
    pending_since: Instant,
    expires_at: Instant,
}

/// A group that uses the classic protocol. `W` identifies a request that awaits its response.
#[derive(Clone, Debug)]
pub struct ClassicGroup<W> {
    phase: ClassicGroupPhase,
    generation: i32,
    protocol_type: Arc<str>,
    protocol: Arc<str>,
    leader: Arc<str>,
    members: BTreeMap<Arc<str>, Member<W>>,
    pending_members: BTreeMap<Arc<str>, PendingMember>,
    /// Responses not yet returned to the caller.
    pending_responses: Vec<(W, GroupResponse)>,
}

impl<W> ClassicGroup<W> {
    /// Creates an empty group whose first generation follows `generation`.
    pub fn new(generation: i32) -> Self {
        let (protocol_type, protocol, leader) = Default::default();
        let (members, pending_members, pending_responses) = Default::default();
        Self {
            phase: ClassicGroupPhase::Empty,
            generation,
            protocol_type,
            protocol,
            leader,
            members,
            pending_members,
            pending_responses,
        }
    }

    /// Handles a request and returns the responses that are now ready, possibly for other members too.
    pub fn step(&mut self, request: GroupRequest, waiter: W, now: Instant) -> Vec<(W, GroupResponse)> {
        match request {
            GroupRequest::JoinRequest(join) => self.join(join, waiter, now),
            GroupRequest::Sync { identity, generation, protocol_type_and_name, assignments } => {
                match self.check_sync_request(&identity, generation, &protocol_type_and_name) {
                    Ok(()) => self.handle_sync_group(&identity.member_id, assignments, waiter, now),
                    Err(error) => self.pending_responses.push((waiter, GroupResponse::Rejected(error))),
                }
            }
            GroupRequest::Heartbeat { identity, generation } => {
                let result = self.heartbeat(&identity, generation, now);
                self.pending_responses.push((waiter, result.into()));
            }
            GroupRequest::Leave(identity) => {
                let result = self.leave(&identity, now);
                self.pending_responses.push((waiter, result.into()));
            }
        }
        self.try_complete_join(now);
        std::mem::take(&mut self.pending_responses)
    }

    /// Removes members whose session or sync has timed out, and returns the responses that are now ready.
    pub fn tick(&mut self, now: Instant) -> Vec<(W, GroupResponse)> {
        self.pending_members.retain(|_, pending| now < pending.expires_at);
        let is_rebalance_overdue = match self.phase {
            ClassicGroupPhase::Syncing { started_at } | ClassicGroupPhase::Stable { started_at } => {
                now >= started_at + self.max_rebalance_timeout()
            }
            ClassicGroupPhase::Empty | ClassicGroupPhase::Joining { .. } => false,
        };
        let is_expired = |member: &Member<W>| {
            member.session_deadline().is_some_and(|end| now >= end)
                || is_rebalance_overdue && !member.has_synced
        };
        let expired_members: Vec<Arc<str>> =
            self.members.iter().filter(|(_, member)| is_expired(member)).map(|(id, _)| id.clone()).collect();
        for id in expired_members {
            self.remove_member(&id, now);
        }
        self.try_complete_join(now);
        std::mem::take(&mut self.pending_responses)
    }

    /// Returns when [`ClassicGroup::tick`] must next be called.
    pub fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let session_deadlines = self.members.values().filter_map(Member::session_deadline);
        let pending_member_deadlines = self
            .pending_members
            .values()
            .flat_map(|pending| [pending.pending_since + PENDING_MEMBER_JOIN_TIMEOUT, pending.expires_at]);
        let phase = match self.phase {
            ClassicGroupPhase::Empty => None,
            ClassicGroupPhase::Joining { started_at, earliest_end_at } => {
                Some([earliest_end_at, started_at + self.max_rebalance_timeout()])
            }
            ClassicGroupPhase::Syncing { started_at } | ClassicGroupPhase::Stable { started_at } => {
                Some([started_at + self.max_rebalance_timeout(); 2])
            }
        };
        let deadlines = session_deadlines.chain(pending_member_deadlines).chain(phase.into_iter().flatten());
        deadlines.filter(|at| *at > now).min()
    }

    /// Checks that a client may commit offsets now, which also counts as a heartbeat. Non-members may commit while the
    /// group is empty.
    ///
    /// # Errors
    /// Returns the Kafka error code for the client.
    pub fn check_commit(
        &mut self,
        identity: &MemberIds,
        generation: i32,
        now: Instant,
    ) -> Result<(), ResponseError> {
        if generation < 0 && self.members.is_empty() {
            return Ok(());
        }
        let (phase, current_generation) = (self.phase, self.generation);
        let member = self.member(identity)?;
        if generation != current_generation {
            return Err(ResponseError::IllegalGeneration);
        }
        if matches!(phase, ClassicGroupPhase::Syncing { .. }) {
            // Reject commits until the new assignment is known, because the member may be about to lose its
            // partitions.
            return Err(ResponseError::RebalanceInProgress);
        }
        member.last_seen = now;
        Ok(())
    }

    /// Removes all members and fails their pending requests with `error`.
    pub fn remove_all_members(&mut self, error: ResponseError) -> Vec<(W, GroupResponse)> {
        self.pending_members.clear();
        let members = std::mem::take(&mut self.members).into_values();
        let waiters = members.flat_map(|member| member.join_waiter.into_iter().chain(member.sync_waiter));
        let responses = waiters.map(|waiter| (waiter, GroupResponse::Rejected(error))).collect();
        self.phase = ClassicGroupPhase::Empty;
        responses
    }

    /// Returns whether the group has no current or pending members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty() && self.pending_members.is_empty()
    }

    pub fn members(&self) -> &BTreeMap<Arc<str>, Member<W>> {
        &self.members
    }

    /// Returns the group's protocol type and selected protocol. Each is empty until known.
    pub fn protocol_type_and_name(&self) -> (&Arc<str>, &Arc<str>) {
        (&self.protocol_type, &self.protocol)
    }

    /// Returns Kafka's name for the group's state.
    pub fn state(&self) -> &'static str {
        match self.phase {
            ClassicGroupPhase::Empty => "Empty",
            ClassicGroupPhase::Joining { .. } => "PreparingRebalance",
            ClassicGroupPhase::Syncing { .. } => "CompletingRebalance",
            ClassicGroupPhase::Stable { .. } => "Stable",
        }
    }

    /// Estimates the group's memory usage.
    pub fn memory_bytes(&self) -> usize {
        let member_memory_bytes = |member: &Member<W>| {
            let protocols = member.join_settings.protocols.iter();
            MEMBER_OVERHEAD_BYTES
                + member.assignment.len()
                + protocols.map(|supported| supported.metadata.len()).sum::<usize>()
        };
        self.members.values().map(member_memory_bytes).sum::<usize>()
            + self.pending_members.len() * MEMBER_OVERHEAD_BYTES
    }

    /// Returns the ID of the member that has this instance ID.
    fn static_member_id(&self, instance: &str) -> Option<&Arc<str>> {
        let has_instance = |member: &Member<W>| member.instance_id.as_deref() == Some(instance);
        self.members.iter().find(|(_, member)| has_instance(member)).map(|(id, _)| id)
    }

    fn member(&mut self, identity: &MemberIds) -> Result<&mut Member<W>, ResponseError> {
        if let Some(instance) = &identity.instance_id {
            match self.static_member_id(instance) {
                Some(static_id) if *static_id != identity.member_id => {
                    return Err(ResponseError::FencedInstanceId);
                }
                Some(_) => {}
                None => return Err(ResponseError::UnknownMemberId),
            }
        }
        self.members.get_mut(&identity.member_id).ok_or(ResponseError::UnknownMemberId)
    }

    /// Returns whether the joining member shares a protocol type and a protocol with all other members.
    fn has_compatible_protocols(&self, join: &JoinRequest, member_id: Option<&Arc<str>>) -> bool {
        let other_members: Vec<_> =
            self.members.iter().filter(|(id, _)| Some(*id) != member_id).map(|(_, member)| member).collect();
        let protocols = &join.join_settings.protocols;
        !join.protocol_type.is_empty()
            && (other_members.is_empty() || join.protocol_type == self.protocol_type)
            && protocols
                .iter()
                .any(|offered| other_members.iter().all(|other| other.supports_protocol(&offered.name)))
    }

    fn join(&mut self, join: JoinRequest, waiter: W, now: Instant) {
        let static_member_id = join
            .identity
            .instance_id
            .as_deref()
            .and_then(|instance| self.static_member_id(instance))
            .cloned();
        let id = join.identity.member_id.clone();
        let member_id = if id.is_empty() { static_member_id.clone() } else { Some(id.clone()) };
        if !self.has_compatible_protocols(&join, member_id.as_ref()) {
            self.pending_responses
                .push((waiter, GroupResponse::Rejected(ResponseError::InconsistentGroupProtocol)));
        } else if static_member_id.is_none() && self.pending_members.remove(&id).is_some() {
            self.add_member(id, join, waiter, now);
        } else if !id.is_empty() {
            self.rejoin(join, waiter, now);
        } else if let Some(old_id) = static_member_id {
            self.replace_static_member(&old_id, join, waiter, now);
        } else if self.members.len() + self.pending_members.len() >= MAX_MEMBERS_PER_GROUP {
            self.pending_responses
                .push((waiter, GroupResponse::Rejected(ResponseError::GroupMaxSizeReached)));
        } else if join.requires_member_id && join.identity.instance_id.is_none() {
            let pending =
                PendingMember { pending_since: now, expires_at: now + join.join_settings.session_timeout };
            self.pending_members.insert(join.new_member_id.clone(), pending);
            self.pending_responses.push((waiter, GroupResponse::MemberIdRequired(join.new_member_id)));
        } else {
            self.add_member(join.new_member_id.clone(), join, waiter, now);
        }
    }

    fn add_member(&mut self, id: Arc<str>, join: JoinRequest, waiter: W, now: Instant) {
        if self.members.is_empty() {
            self.protocol_type = join.protocol_type;
        }
        let member = Member {
            instance_id: join.identity.instance_id,
            join_settings: join.join_settings,
            assignment: Bytes::new(),
            last_seen: now,
            join_waiter: Some(waiter),
            sync_waiter: None,
            has_synced: false,
        };
        self.members.insert(id, member);
        self.rebalance(now);
        if let ClassicGroupPhase::Joining { started_at, earliest_end_at } = &mut self.phase
            && now < *earliest_end_at
        {
            *earliest_end_at = (now + INITIAL_REBALANCE_DELAY).min(*started_at + MAX_INITIAL_REBALANCE_DELAY);
        }
    }

    /// Handles a join from an existing member. The join causes a rebalance only if something has changed, such as the
    /// member's protocols.
    fn rejoin(&mut self, join: JoinRequest, waiter: W, now: Instant) {
        let (phase, is_leader) = (self.phase, self.leader == join.identity.member_id);
        let member = match self.member(&join.identity) {
            Ok(member) => member,
            Err(error) => return self.pending_responses.push((waiter, GroupResponse::Rejected(error))),
        };
        let has_same_protocols = member.join_settings.protocols == join.join_settings.protocols;
        (member.join_settings, member.last_seen) = (join.join_settings, now);
        let keeps_generation = match phase {
            ClassicGroupPhase::Syncing { .. } => has_same_protocols,
            // A rejoin by the group's leader always causes a rebalance, because the leader rejoins when the partitions
            // to assign have changed.
            ClassicGroupPhase::Stable { .. } => has_same_protocols && !is_leader,
            ClassicGroupPhase::Empty | ClassicGroupPhase::Joining { .. } => false,
        };
        if keeps_generation {
            let join_result = self.join_result(&join.identity.member_id);
            return self.pending_responses.push((waiter, GroupResponse::JoinResult(join_result)));
        }
        if let Some(old_waiter) = member.join_waiter.replace(waiter) {
            self.pending_responses
                .push((old_waiter, GroupResponse::Rejected(ResponseError::RebalanceInProgress)));
        }
        self.rebalance(now);
    }

    /// Replaces the member that has the same instance ID. In a stable group this needs no rebalance.
    fn replace_static_member(&mut self, old_id: &str, join: JoinRequest, waiter: W, now: Instant) {
        let JoinRequest { new_member_id: id, can_skip_assignment, join_settings, .. } = join;
        let leader = self.leader.clone();
        let Some(old_member) = self.members.remove(old_id) else {
            return self
                .pending_responses
                .push((waiter, GroupResponse::Rejected(ResponseError::UnknownMemberId)));
        };
        let waiters = old_member.join_waiter.into_iter().chain(old_member.sync_waiter);
        self.pending_responses
            .extend(waiters.map(|waiter| (waiter, GroupResponse::Rejected(ResponseError::FencedInstanceId))));
        self.members.insert(
            id.clone(),
            Member { join_settings, last_seen: now, join_waiter: None, sync_waiter: None, ..old_member },
        );
        if *leader == *old_id {
            self.leader = id.clone();
        }
        if matches!(self.phase, ClassicGroupPhase::Stable { .. }) && self.select_protocol() == self.protocol {
            let mut join_result = self.join_result(&id);
            if can_skip_assignment {
                join_result.skip_assignment = self.leader == id;
            } else {
                // This client does not support `skip_assignment`, so do not tell the client that it is the leader. As
                // leader, it would compute an assignment that no other member receives.
                (join_result.leader, join_result.members) = (leader, Vec::new());
            }
            return self.pending_responses.push((waiter, GroupResponse::JoinResult(join_result)));
        }
        if let Some(member) = self.members.get_mut(&id) {
            member.join_waiter = Some(waiter);
        }
        self.rebalance(now);
    }

    fn check_sync_request(
        &mut self,
        identity: &MemberIds,
        generation: i32,
        [protocol_type, protocol]: &[Option<Arc<str>>; 2],
    ) -> Result<(), ResponseError> {
        self.member(identity)?;
        let is_mismatch = |claimed: &Option<Arc<str>>, actual: &Arc<str>| {
            claimed.as_ref().is_some_and(|claimed| claimed != actual)
        };
        if generation != self.generation {
            return Err(ResponseError::IllegalGeneration);
        }
        if is_mismatch(protocol_type, &self.protocol_type) || is_mismatch(protocol, &self.protocol) {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        if matches!(self.phase, ClassicGroupPhase::Joining { .. }) {
            return Err(ResponseError::RebalanceInProgress);
        }
        Ok(())
    }

    /// Handles a SyncGroup request. Responds with the member's assignment once the group leader has supplied the
    /// assignments.
    fn handle_sync_group(
        &mut self,
        id: &Arc<str>,
        assignments: Vec<(Arc<str>, Bytes)>,
        waiter: W,
        now: Instant,
    ) {
        if let Some(member) = self.members.get_mut(id) {
            (member.last_seen, member.has_synced) = (now, true);
            if let Some(old_waiter) = member.sync_waiter.replace(waiter) {
                self.pending_responses
                    .push((old_waiter, GroupResponse::Rejected(ResponseError::RebalanceInProgress)));
            }
        }
        if let ClassicGroupPhase::Syncing { started_at } = self.phase
            && self.leader == *id
        {
            for (id, assignment) in assignments {
                if let Some(member) = self.members.get_mut(&id) {
                    member.assignment = assignment;
                }
            }
            self.phase = ClassicGroupPhase::Stable { started_at };
        }
        if !matches!(self.phase, ClassicGroupPhase::Stable { .. }) {
            return;
        }
        for member in self.members.values_mut() {
            let Some(waiter) = member.sync_waiter.take() else { continue };
            member.last_seen = now;
            let (protocol_type, protocol) = (self.protocol_type.clone(), self.protocol.clone());
            self.pending_responses.push((
                waiter,
                GroupResponse::Synced { protocol_type, protocol, assignment: member.assignment.clone() },
            ));
        }
    }

    fn heartbeat(
        &mut self,
        identity: &MemberIds,
        generation: i32,
        now: Instant,
    ) -> Result<(), ResponseError> {
        let (phase, current_generation) = (self.phase, self.generation);
        let member = self.member(identity)?;
        if generation != current_generation {
            return Err(ResponseError::IllegalGeneration);
        }
        member.last_seen = now;
        if matches!(phase, ClassicGroupPhase::Joining { .. }) {
            Err(ResponseError::RebalanceInProgress)
        } else {
            Ok(())
        }
    }

    /// Removes a member. An empty member ID is accepted if an instance ID is given, because admin tools send only the
    /// instance ID.
    fn leave(&mut self, identity: &MemberIds, now: Instant) -> Result<(), ResponseError> {
        if self.pending_members.remove(&identity.member_id).is_some() {
            return Ok(());
        }
        let id = match &identity.instance_id {
            Some(instance) if identity.member_id.is_empty() => self.static_member_id(instance).cloned(),
            _ => self.member(identity).map(|_| Some(identity.member_id.clone()))?,
        };
        let id = id.ok_or(ResponseError::UnknownMemberId)?;
        self.remove_member(&id, now);
        Ok(())
    }

    fn remove_member(&mut self, id: &str, now: Instant) {
        let Some(member) = self.members.remove(id) else { return };
        let waiters = member.join_waiter.into_iter().chain(member.sync_waiter);
        self.pending_responses
            .extend(waiters.map(|waiter| (waiter, GroupResponse::Rejected(ResponseError::UnknownMemberId))));
        self.rebalance(now);
    }

    /// Starts a rebalance, in which all members must rejoin.
    fn rebalance(&mut self, now: Instant) {
        let earliest_end_at = match self.phase {
            ClassicGroupPhase::Joining { .. } => return,
            ClassicGroupPhase::Empty => now + INITIAL_REBALANCE_DELAY,
            ClassicGroupPhase::Syncing { .. } | ClassicGroupPhase::Stable { .. } => now,
        };
        self.phase = ClassicGroupPhase::Joining { started_at: now, earliest_end_at };
        for member in self.members.values_mut() {
            let Some(waiter) = member.sync_waiter.take() else { continue };
            member.last_seen = now;
            self.pending_responses
                .push((waiter, GroupResponse::Rejected(ResponseError::RebalanceInProgress)));
        }
    }

    /// Starts the next generation once all members have joined or the rebalance has timed out.
    fn try_complete_join(&mut self, now: Instant) {
        let ClassicGroupPhase::Joining { started_at, earliest_end_at } = self.phase else { return };
        let is_still_awaited =
            |pending: &PendingMember| now < pending.pending_since + PENDING_MEMBER_JOIN_TIMEOUT;
        let all_joined = self.members.values().all(|member| member.join_waiter.is_some())
            && !self.pending_members.values().any(is_still_awaited);
        let is_rebalance_overdue = now >= started_at + self.max_rebalance_timeout();
        if !self.members.is_empty() && (now < earliest_end_at || !all_joined && !is_rebalance_overdue) {
            return;
        }
        // Drop members that did not rejoin, except static members, which remain until their sessions expire.
        self.members.retain(|_, member| member.join_waiter.is_some() || member.instance_id.is_some());
        if self.members.is_empty() {
            (self.phase, self.leader, self.protocol) =
                (ClassicGroupPhase::Empty, Arc::default(), Arc::default());
            return;
        }
        let has_joined = |member: &Member<W>| member.join_waiter.is_some();
        let Some(first_joined_member) =
            self.members.iter().find(|(_, member)| has_joined(member)).map(|(id, _)| id.clone())
        else {
            self.phase = ClassicGroupPhase::Joining { started_at: now, earliest_end_at: now };
            return;
        };
        if !self.members.get(&self.leader).is_some_and(has_joined) {
            self.leader = first_joined_member;
        }
        self.generation = self.generation.wrapping_add(1).max(1);
        self.protocol = self.select_protocol();
        self.phase = ClassicGroupPhase::Syncing { started_at: now };
        let joined_members = self.members.iter().filter(|(_, member)| has_joined(member));
        let results: Vec<JoinResult> = joined_members.map(|(id, _)| self.join_result(id)).collect();
        for member in self.members.values_mut() {
            (member.assignment, member.has_synced) = (Bytes::new(), false);
        }
        for join_result in results {
            let Some(member) = self.members.get_mut(&join_result.member_id) else { continue };
            member.last_seen = now;
            self.pending_responses.extend(
                member.join_waiter.take().map(|waiter| (waiter, GroupResponse::JoinResult(join_result))),
            );
        }
    }

    /// Builds the join result for member `id`.
    fn join_result(&self, id: &Arc<str>) -> JoinResult {
        let to_ids_and_metadata = |(id, member): (&Arc<str>, &Member<W>)| {
            let identity = MemberIds { member_id: id.clone(), instance_id: member.instance_id.clone() };
            (identity, member.protocol_metadata(&self.protocol))
        };
        let is_leader = self.leader == *id;
        JoinResult {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            member_id: id.clone(),
            skip_assignment: false,
            members: if is_leader {
                self.members.iter().map(to_ids_and_metadata).collect()
            } else {
                Vec::new()
            },
        }
    }

    /// Selects the protocol that most members prefer among those that all support.
    fn select_protocol(&self) -> Arc<str> {
        let first_member_protocols =
            self.members.values().next().into_iter().flat_map(|member| &member.join_settings.protocols);
        let common_protocols: BTreeSet<&Arc<str>> = first_member_protocols
            .map(|protocol| &protocol.name)
            .filter(|name| self.members.values().all(|member| member.supports_protocol(name)))
            .collect();
        let mut votes: BTreeMap<&Arc<str>, usize> = BTreeMap::new();
        for member in self.members.values() {
            let mut protocol_names = member.join_settings.protocols.iter().map(|protocol| &protocol.name);
            if let Some(preferred_protocol) = protocol_names.find(|name| common_protocols.contains(name)) {
                *votes.entry(preferred_protocol).or_default() += 1;
            }
        }
        let preferred_protocol = votes.into_iter().max_by_key(|(_, votes)| *votes);
        preferred_protocol.map(|(name, _)| name.clone()).unwrap_or_default()
    }

    /// Returns the longest rebalance timeout of any member.
    fn max_rebalance_timeout(&self) -> Duration {
        self.members.values().map(|member| member.join_settings.rebalance_timeout).max().unwrap_or_default()
    }
}

impl<W> ClassicGroup<W> {
    /// The state that another coordinator needs to continue the current generation.
    pub fn to_stored(&self) -> v1::StoredClassicGroup {
        let encode_protocol = |protocol: &Protocol| v1::StoredClassicProtocol {
            name: protocol.name.to_string(),
            metadata: protocol.metadata.clone(),
        };
        let encode_member = |member: &Member<W>| v1::StoredClassicMember {
            instance: member.instance_id.as_deref().map(str::to_owned),
            client_id: member.join_settings.client_id.to_string(),
            host: member.join_settings.client_host.to_string(),
            session_timeout_ms: saturating_millis(member.join_settings.session_timeout),
            rebalance_timeout_ms: saturating_millis(member.join_settings.rebalance_timeout),
            protocols: member.join_settings.protocols.iter().map(encode_protocol).collect(),
            assignment: member.assignment.clone(),
        };
        let phase = match self.phase {
            ClassicGroupPhase::Empty | ClassicGroupPhase::Joining { .. } => StoredPhase::Joining,
            ClassicGroupPhase::Syncing { .. } => StoredPhase::Syncing,
            ClassicGroupPhase::Stable { .. } => StoredPhase::Stable,
        };
        v1::StoredClassicGroup {
            phase: phase.into(),
            generation: self.generation,
            protocol_type: self.protocol_type.to_string(),
            protocol: self.protocol.to_string(),
            leader: self.leader.to_string(),
            members: self.members.iter().map(|(id, entry)| (id.to_string(), encode_member(entry))).collect(),
        }
    }

    /// Restores a group. All timeouts start again at `now`.
    pub fn from_stored(stored: v1::StoredClassicGroup, now: Instant) -> Self {
        let phase = match stored.phase() {
            StoredPhase::Unspecified | StoredPhase::Joining => {
                ClassicGroupPhase::Joining { started_at: now, earliest_end_at: now }
            }
            StoredPhase::Syncing => ClassicGroupPhase::Syncing { started_at: now },
            StoredPhase::Stable => ClassicGroupPhase::Stable { started_at: now },
        };
        // Copy the metadata, so that a member does not keep the group's whole stored record in memory.
        let decode_protocol = |protocol: v1::StoredClassicProtocol| Protocol {
            name: protocol.name.into(),
            metadata: Bytes::copy_from_slice(&protocol.metadata),
        };
        let decode_member = |member: v1::StoredClassicMember| Member {
            instance_id: member.instance.map(Arc::from),
            join_settings: MemberJoinSettings {
                client_id: member.client_id.into(),
                client_host: member.host.into(),
                session_timeout: Duration::from_millis(member.session_timeout_ms),
                rebalance_timeout: Duration::from_millis(member.rebalance_timeout_ms),
                protocols: member.protocols.into_iter().map(decode_protocol).collect(),
            },
            assignment: Bytes::copy_from_slice(&member.assignment),
            last_seen: now,
            join_waiter: None,
            sync_waiter: None,
            // The members of a stable group do not send SyncGroup again.
            has_synced: matches!(phase, ClassicGroupPhase::Stable { .. }),
        };
        Self {
            phase,
            protocol_type: stored.protocol_type.into(),
            protocol: stored.protocol.into(),
            leader: stored.leader.into(),
            members: stored
                .members
                .into_iter()
                .map(|(id, stored_member)| (id.into(), decode_member(stored_member)))
                .collect(),
            ..Self::new(stored.generation)
        }
    }
}

#[cfg(test)]
#[path = "classic_tests.rs"]
mod tests;
