//! A Kafka consumer group on its coordinator. Holds the group's members and their pending requests. For each stream
//! that the members read, one proxy member represents them all in that stream's native Meridian group.
//!
//! A proxy member sends each heartbeat with the credentials of a Kafka member that is allowed to read the stream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use meridian_coordination::kafka::MEMBER_OVERHEAD_BYTES;
use meridian_coordination::kafka::assignors::TopicPartition;
use meridian_coordination::kafka::classic::{
    ClassicGroup, GroupRequest, GroupResponse, JoinRequest, MemberIds,
};
use meridian_coordination::kafka::member_attributes::{
    MemberAttribute, MemberAttributes, are_members_connected,
};
use meridian_coordination::kafka::modern::{ConsumerGroup, Heartbeat, HeartbeatResponse, Member};
use meridian_coordination::subscription::OriginFilter;
use meridian_types::{Clock as _, Origin, StreamId, StreamName, SystemClock};
use meridian_wire::{Reason, v1};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;
use v1::stored_kafka_group::Protocol as StoredProtocol;

use super::proxy_member::{MemberSession, ProxyMember, ProxyMemberStatus};
use super::{GROUPS_MEMORY_LIMIT_BYTES, GroupName};
use crate::backend::Caller;
use crate::error_codes;

/// How long a Kafka group's first member waits for the proxy member to join the native group, which may be active in
/// another region. Also limits the wait for a proxy member to leave.
const FIRST_MEMBER_ADMISSION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a client that was told to retry still counts as joining.
const PENDING_JOIN_TTL: Duration = Duration::from_secs(10);
/// Backoff after a transient backend error. Other errors use `PERMANENT_ERROR_BACKOFF`.
const TRANSIENT_ERROR_BACKOFF: Duration = Duration::from_millis(500);
const PERMANENT_ERROR_BACKOFF: Duration = Duration::from_secs(10);
/// Minimum delay between a heartbeat response and the next heartbeat. The delay prevents a busy loop when the backend
/// responds immediately.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time between checks for expired members.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of Kafka members' hosts that are listed in the Meridian group that represents their Kafka group.
const MAX_LISTED_CLIENT_HOSTS: usize = 5;
/// The start of 2025 in Unix seconds. A group's first generation number is the number of seconds since this time, so
/// generation numbers keep increasing when another node takes over the group.
const GENERATION_BASE_UNIX_SECS: u64 = 1_735_689_600;

/// State shared by all groups that use the same Kafka group ID.
#[derive(Default)]
pub(super) struct SharedGroupState {
    /// Memory used by all groups of the node, in bytes.
    pub node_memory_used_bytes: Arc<AtomicUsize>,
    /// Increases whenever the stored form of a group may have changed.
    pub revision: AtomicU64,
    /// Cancelled when the groups are unloaded because their state in memory is no longer authoritative. Stops the
    /// groups' tasks.
    pub unload_token: CancellationToken,
}

impl SharedGroupState {
    /// Spawns a task that is cancelled when the coordinator unloads its groups.
    pub fn spawn_until_unloaded(&self, task: impl Future<Output = ()> + Send + 'static) {
        let unload_token = self.unload_token.clone();
        tokio::spawn(async move { unload_token.run_until_cancelled(task).await });
    }

    fn mark_changed(&self) {
        self.revision.fetch_add(1, Ordering::SeqCst);
    }
}

/// A member's credentials, host and subscriptions, as needed for backend calls.
#[derive(Clone)]
pub(crate) struct MemberContext<C> {
    /// The credentials with which the group calls the backend for this member. They are not stored, so a restored
    /// member has `None` until its next request.
    pub caller: Option<C>,
    pub client_host: Arc<str>,
    /// Streams that the member reads.
    pub streams: BTreeMap<StreamId, StreamName>,
    /// The stream and origin of each subscribed topic. They are not stored, so a restored member has none.
    pub topics: BTreeSet<(StreamId, Origin)>,
    pub attributes: MemberAttributes,
}

impl<C> MemberContext<C> {
    fn to_stored(&self) -> v1::StoredKafkaClient {
        let streams = self.streams.iter().map(|(id, name)| (id.0, name.to_string())).collect();
        let mut stored_client =
            v1::StoredKafkaClient { host: self.client_host.to_string(), streams, ..Default::default() };
        for attribute in &self.attributes {
            match attribute {
                MemberAttribute::Principal(principal) => stored_client.principal.clone_from(principal),
                MemberAttribute::Protocol(protocol) => {
                    stored_client.protocol_type = Some(protocol.to_string())
                }
                MemberAttribute::Stream(_) => {}
            }
        }
        stored_client
    }

    fn from_stored(stored: v1::StoredKafkaClient) -> Self {
        let stream = |(id, name): (u64, String)| Some((StreamId(id), StreamName::new(name).ok()?));
        let streams: BTreeMap<_, _> = stored.streams.into_iter().filter_map(stream).collect();
        let mut attributes: MemberAttributes = streams.keys().copied().map(MemberAttribute::Stream).collect();
        attributes.insert(MemberAttribute::Principal(stored.principal));
        attributes.extend(stored.protocol_type.map(|protocol| MemberAttribute::Protocol(protocol.into())));
        Self { caller: None, client_host: stored.host.into(), streams, topics: BTreeSet::new(), attributes }
    }
}

/// A group's membership state under one of Kafka's two group protocols.
pub(crate) enum ProtocolMembership {
    Classic(ClassicGroup<oneshot::Sender<GroupResponse>>),
    ConsumerProtocol(ConsumerGroup),
}

impl ProtocolMembership {
    fn contains(&self, id: &Arc<str>) -> bool {
        match self {
            Self::Classic(classic) => classic.members().contains_key(id),
            Self::ConsumerProtocol(modern) => modern.members().contains_key(id),
        }
    }

    pub fn is_empty(&self) -> bool {
        match self {
            Self::Classic(classic) => classic.members().is_empty(),
            Self::ConsumerProtocol(modern) => modern.members().is_empty(),
        }
    }

    fn remove_all_members(&mut self, reason: ResponseError) {
        match self {
            Self::Classic(classic) => send_responses(classic.remove_all_members(reason)),
            Self::ConsumerProtocol(modern) => modern.remove_all_members(),
        }
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Self::Classic(classic) => classic.memory_bytes(),
            Self::ConsumerProtocol(modern) => modern.memory_bytes(),
        }
    }
}

struct GroupState<C> {
    members: ProtocolMembership,
    /// Each member's credentials and subscriptions, keyed by member id.
    member_contexts: BTreeMap<Arc<str>, MemberContext<C>>,
    /// The client that is waiting to become the first member, and the time of its last attempt.
    pending_join: Option<(Instant, MemberContext<C>)>,
    /// When a joining client last reserved each attribute (a principal, stream or protocol). The reservation holds the
    /// group for that client until the client becomes a member.
    attributes_reserved_at: BTreeMap<MemberAttribute, Instant>,
    /// For each stream, the single member that represents this Kafka group in the stream's Meridian consumer group.
    /// Includes members that are still joining.
    proxy_members: BTreeMap<StreamId, Arc<ProxyMember>>,
    /// Memory charged for this group, in bytes.
    charged_memory_bytes: usize,
}

impl<C> GroupState<C> {
    /// Returns the contexts whose credentials may be used for backend calls: those of the members, and of any client
    /// that is joining.
    fn contexts_with_credentials(&self) -> impl Iterator<Item = &MemberContext<C>> {
        let pending_join =
            self.pending_join.iter().filter(|(recorded_at, _)| recorded_at.elapsed() < PENDING_JOIN_TTL);
        self.member_contexts
            .values()
            .chain(pending_join.map(|(_, context)| context))
            .filter(|context| context.caller.is_some())
    }

    fn expire_join_reservations(&mut self) {
        self.attributes_reserved_at.retain(|_, recorded_at| recorded_at.elapsed() < PENDING_JOIN_TTL);
    }

    /// Removes all members, so that each must join again and have its group looked up afresh.
    fn remove_all_members(&mut self) {
        self.members.remove_all_members(ResponseError::UnknownMemberId);
        self.member_contexts.clear();
        self.attributes_reserved_at.clear();
        self.pending_join = None;
    }

    /// Returns the origins that the members read in a stream, or none unless those of every member are known.
    fn subscribed_origins(&self, stream: StreamId) -> OriginFilter {
        let mut origins = BTreeSet::new();
        let contexts =
            self.member_contexts.values().chain(self.pending_join.iter().map(|(_, context)| context));
        for context in contexts.filter(|context| context.streams.contains_key(&stream)) {
            if context.topics.is_empty() {
                return OriginFilter::default();
            }
            let topics = context.topics.range((stream, Origin::from_u32(0))..);
            origins.extend(topics.take_while(|(id, _)| *id == stream).map(|(_, origin)| *origin));
        }
        OriginFilter(origins)
    }

    fn is_subscribed(&self, stream: StreamId) -> bool {
        self.contexts_with_credentials().any(|context| context.streams.contains_key(&stream))
    }
}

/// A Kafka consumer group that this node coordinates.
pub(crate) struct Group<C: Caller> {
    pub name: GroupName,
    state: Mutex<GroupState<C>>,
    /// Notified when the next deadline may have moved earlier.
    pub(super) deadline_changed: Arc<Notify>,
    shared_state: Arc<SharedGroupState>,
}

impl<C: Caller> Drop for Group<C> {
    fn drop(&mut self) {
        self.shared_state
            .node_memory_used_bytes
            .fetch_sub(self.state.get_mut().charged_memory_bytes, Ordering::Relaxed);
    }
}

fn initial_group_generation() -> i32 {
    i32::try_from((SystemClock.now().0 / 1000).saturating_sub(GENERATION_BASE_UNIX_SECS)).unwrap_or(0)
}

fn send_responses(responses: Vec<(oneshot::Sender<GroupResponse>, GroupResponse)>) {
    for (waiter, response) in responses {
        // The receiver is gone if the client has disconnected.
        let _ = waiter.send(response);
    }
}

impl<C: Caller> Group<C> {
    pub(super) fn new(name: GroupName, shared_state: Arc<SharedGroupState>) -> Self {
        let members = ProtocolMembership::Classic(ClassicGroup::new(initial_group_generation()));
        let (member_contexts, attributes_reserved_at, proxy_members) = Default::default();
        let state = GroupState {
            members,
            member_contexts,
            pending_join: None,
            attributes_reserved_at,
            proxy_members,
            charged_memory_bytes: 0,
        };
        Self { name, state: Mutex::new(state), deadline_changed: Arc::default(), shared_state }
    }

    /// The stored form of the group, or `None` if it has no members.
    pub(super) fn to_stored(&self) -> Option<v1::StoredKafkaGroup> {
        let state = self.state.lock();
        let protocol = match &state.members {
            members if members.is_empty() => return None,
            ProtocolMembership::Classic(classic) => StoredProtocol::Classic(classic.to_stored()),
            ProtocolMembership::ConsumerProtocol(modern) => StoredProtocol::Modern(modern.to_stored()),
        };
        let clients =
            state.member_contexts.iter().map(|(id, context)| (id.to_string(), context.to_stored())).collect();
        Some(v1::StoredKafkaGroup { protocol: Some(protocol), clients })
    }

    /// Restores the stored members into this newly created group.
    pub(super) fn restore(self: &Arc<Self>, stored: v1::StoredKafkaGroup) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        state.members = match stored.protocol {
            Some(StoredProtocol::Classic(classic)) => {
                ProtocolMembership::Classic(ClassicGroup::from_stored(classic, now))
            }
            Some(StoredProtocol::Modern(modern)) => {
                ProtocolMembership::ConsumerProtocol(ConsumerGroup::from_stored(modern, now))
            }
            None => return,
        };
        let clients = stored.clients.into_iter();
        state.member_contexts =
            clients.map(|(id, client)| (id.into(), MemberContext::from_stored(client))).collect();
        self.reconcile_proxy_members(&mut state);
        self.deadline_changed.notify_one();
    }

    /// Whether this copy of the group is outdated, so that clients must look up the coordinator again.
    pub fn is_unloaded(&self) -> bool {
        self.shared_state.unload_token.is_cancelled()
    }

    /// Adds a classic-protocol member and waits for its generation to start.
    pub async fn join(self: &Arc<Self>, context: MemberContext<C>, join: JoinRequest) -> GroupResponse {
        let id =
            if join.identity.member_id.is_empty() { &join.new_member_id } else { &join.identity.member_id };
        if let Err(error) = self.admit_first_member(&context, id).await {
            return GroupResponse::Rejected(error);
        }
        {
            let mut state = self.state.lock();
            if matches!(&state.members, ProtocolMembership::ConsumerProtocol(modern) if modern.members().is_empty())
            {
                state.members = ProtocolMembership::Classic(ClassicGroup::new(initial_group_generation()));
            }
            state.member_contexts.insert(id.clone(), context);
        }
        self.handle_classic(GroupRequest::JoinRequest(join)).await
    }

    /// Handles a classic-protocol request and waits for the response.
    pub async fn handle_classic(self: &Arc<Self>, request: GroupRequest) -> GroupResponse {
        let is_heartbeat = matches!(request, GroupRequest::Heartbeat { .. });
        let (waiter, response) = oneshot::channel();
        {
            let mut state = self.state.lock();
            let ProtocolMembership::Classic(classic) = &mut state.members else {
                let is_join = matches!(request, GroupRequest::JoinRequest(_));
                self.reconcile_proxy_members(&mut state);
                return GroupResponse::Rejected(if is_join {
                    ResponseError::InconsistentGroupProtocol
                } else {
                    ResponseError::UnknownMemberId
                });
            };
            send_responses(classic.step(request, waiter, Instant::now()));
            if !is_heartbeat {
                self.reconcile_proxy_members(&mut state);
                self.deadline_changed.notify_one();
            }
        }
        let response = self.shared_state.unload_token.run_until_cancelled(response).await;
        if !is_heartbeat {
            // Mark the group as changed here, because the code that produced the response may not have marked it yet.
            self.shared_state.mark_changed();
        }
        // The sender is dropped if the listener has shut down.
        response.and_then(Result::ok).unwrap_or(GroupResponse::Rejected(ResponseError::NotCoordinator))
    }

    /// Handles a consumer-protocol heartbeat.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub async fn handle_heartbeat(
        self: &Arc<Self>,
        context: MemberContext<C>,
        heartbeat: Heartbeat,
    ) -> Result<HeartbeatResponse, ResponseError> {
        let is_join = heartbeat.epoch == 0;
        if is_join {
            self.admit_first_member(&context, &heartbeat.member_id).await?;
        }
        let mut state = self.state.lock();
        if is_join && matches!(&state.members, ProtocolMembership::Classic(classic) if classic.is_empty()) {
            state.members =
                ProtocolMembership::ConsumerProtocol(ConsumerGroup::new(initial_group_generation()));
        }
        let ProtocolMembership::ConsumerProtocol(modern) = &mut state.members else {
            let error = if is_join { ResponseError::GroupIdNotFound } else { ResponseError::UnknownMemberId };
            return Err(error);
        };
        let id = heartbeat.member_id.clone();
        let member_before = modern.members().get(&id).map(Member::to_stored);
        let response = modern.handle_heartbeat(heartbeat, Instant::now())?;
        // To detect a change to the stored group, it is enough to compare the member that sent the heartbeat: a
        // heartbeat never changes other members without also changing its sender.
        if member_before != modern.members().get(&id).map(Member::to_stored) {
            self.shared_state.mark_changed();
        }
        let has_same_attributes = |previous_context: &MemberContext<C>| {
            previous_context.caller.is_some() && previous_context.attributes == context.attributes
        };
        let is_same_subscription = state.member_contexts.get(&id).is_some_and(has_same_attributes);
        state.member_contexts.insert(id, context);
        if !is_same_subscription {
            self.reconcile_proxy_members(&mut state);
        }
        Ok(response)
    }

    /// Removes a member that uses Kafka's new consumer group protocol (KIP-848).
    ///
    /// # Errors
    /// Returns the Kafka error to send to the client.
    pub fn leave(self: &Arc<Self>, identity: &MemberIds, is_temporary: bool) -> Result<(), ResponseError> {
        let mut state = self.state.lock();
        let ProtocolMembership::ConsumerProtocol(modern) = &mut state.members else {
            return Err(ResponseError::UnknownMemberId);
        };
        modern.leave(&identity.member_id, identity.instance_id.as_ref(), is_temporary)?;
        self.reconcile_proxy_members(&mut state);
        Ok(())
    }

    /// Checks that a client may commit offsets now.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub fn check_commit(
        &self,
        identity: &MemberIds,
        generation: i32,
        partitions: &[TopicPartition],
    ) -> Result<(), ResponseError> {
        match &mut self.state.lock().members {
            ProtocolMembership::Classic(classic) => {
                classic.check_commit(identity, generation, Instant::now())
            }
            ProtocolMembership::ConsumerProtocol(modern) => {
                modern.check_commit(&identity.member_id, generation, partitions, Instant::now())
            }
        }
    }

    /// Calls `inspect` with the members, under the group's lock.
    pub fn with_members<T>(&self, inspect: impl FnOnce(&ProtocolMembership) -> T) -> T {
        inspect(&self.state.lock().members)
    }

    /// Returns whether the group has this member.
    ///
    /// If `caller` has the member's principal, it replaces the member's stored caller, which the proxy members use for
    /// backend calls. A restored member has no caller yet, and a reauthenticated member may now belong to different
    /// user groups.
    pub(super) fn refresh_member_caller(self: &Arc<Self>, member: &str, caller: &C) -> bool {
        let mut state = self.state.lock();
        let Some(context) = state.member_contexts.get_mut(member) else { return false };
        if context.attributes.contains(&MemberAttribute::Principal(caller.stream_visibility_key().principal))
            && context.caller.replace(caller.clone()).is_none()
        {
            self.reconcile_proxy_members(&mut state);
        }
        true
    }

    /// Whether a member or a joining client has any of `attributes`. Attributes (principals, streams and
    /// protocols) decide which clients belong to the same group.
    pub(super) fn shares_any_attribute(&self, attributes: &MemberAttributes) -> bool {
        let mut state = self.state.lock();
        state.expire_join_reservations();
        attributes.iter().any(|attribute| state.attributes_reserved_at.contains_key(attribute))
            || state.member_contexts.values().any(|context| !context.attributes.is_disjoint(attributes))
    }

    /// Returns whether the group has no members and no reservations, so that any client may reuse it.
    pub(super) fn has_no_members_or_reservations(&self) -> bool {
        let mut state = self.state.lock();
        state.expire_join_reservations();
        state.attributes_reserved_at.is_empty() && state.member_contexts.is_empty()
    }

    /// Reserves the group for a client that is about to join.
    pub(super) fn reserve_for_join(&self, attributes: &MemberAttributes) {
        let now = Instant::now();
        self.state
            .lock()
            .attributes_reserved_at
            .extend(attributes.iter().map(|attribute| (attribute.clone(), now)));
    }

    /// Makes all members rejoin, so that they merge into an older group that has the same group ID.
    pub fn force_members_to_rejoin(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.remove_all_members();
        self.reconcile_proxy_members(&mut state);
    }

    /// Whether any member reads the stream.
    pub fn reads_stream(&self, stream: StreamId) -> bool {
        self.state.lock().member_contexts.values().any(|context| context.streams.contains_key(&stream))
    }

    /// Whether no member reads any other stream.
    pub fn reads_only(&self, streams: &BTreeSet<StreamId>) -> bool {
        let state = self.state.lock();
        state
            .member_contexts
            .values()
            .flat_map(|context| context.streams.keys())
            .all(|id| streams.contains(id))
    }

    /// Returns the streams that a member reads, or `None` if the member is unknown.
    pub fn member_streams(&self, member: &str) -> Option<BTreeMap<StreamId, StreamName>> {
        self.state.lock().member_contexts.get(member).map(|context| context.streams.clone())
    }

    /// Returns the names of the streams that the members read.
    pub fn streams(&self) -> Vec<StreamName> {
        let state = self.state.lock();
        let streams: BTreeMap<_, _> =
            state.member_contexts.values().flat_map(|context| &context.streams).collect();
        streams.into_values().cloned().collect()
    }

    /// Returns the member that represents this Kafka group in the Meridian consumer group of `stream`, if there is one.
    pub fn proxy_member(&self, stream: StreamId) -> Option<Arc<ProxyMember>> {
        self.state.lock().proxy_members.get(&stream).cloned()
    }

    /// Waits until the proxy member of each stream that no Kafka member subscribes to has left its native (Meridian)
    /// group. Admin tools can then modify those groups.
    pub async fn wait_for_proxy_members_to_leave(&self) {
        let proxies: Vec<Arc<ProxyMember>> = self.state.lock().proxy_members.values().cloned().collect();
        for proxy in proxies.into_iter().filter(|proxy| !self.state.lock().is_subscribed(proxy.stream)) {
            proxy
                .wait_for(
                    |status| *status == ProxyMemberStatus::NoLongerNeeded,
                    FIRST_MEMBER_ADMISSION_TIMEOUT,
                )
                .await;
        }
    }

    /// Processes expired timers. Returns the next deadline, or `None` if there are no members.
    pub(super) fn tick(self: &Arc<Self>) -> Option<Instant> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let next_deadline = match &mut state.members {
            ProtocolMembership::Classic(classic) => {
                send_responses(classic.tick(now));
                classic.next_deadline(now)
            }
            ProtocolMembership::ConsumerProtocol(modern) => {
                modern.tick(now);
                modern.next_deadline()
            }
        };
        self.reconcile_proxy_members(&mut state);
        next_deadline.map(|next_deadline| next_deadline.min(now + EXPIRY_CHECK_INTERVAL))
    }

    /// Whether the group has no members or proxy members, and can be dropped.
    pub(super) fn is_unused(&self) -> bool {
        let state = self.state.lock();
        let is_empty = match &state.members {
            ProtocolMembership::Classic(classic) => classic.is_empty(),
            ProtocolMembership::ConsumerProtocol(modern) => modern.members().is_empty(),
        };
        is_empty && state.proxy_members.is_empty()
    }

    /// Checks, before the Kafka group's first member joins, that the group may run in this region. The underlying
    /// native (Meridian) group may be active in another region.
    async fn admit_first_member(
        self: &Arc<Self>,
        context: &MemberContext<C>,
        id: &Arc<str>,
    ) -> Result<(), ResponseError> {
        let proxy = {
            let mut state = self.state.lock();
            if self.shared_state.node_memory_used_bytes.load(Ordering::Relaxed) >= GROUPS_MEMORY_LIMIT_BYTES
                && !state.members.contains(id)
            {
                return Err(ResponseError::GroupMaxSizeReached);
            }
            // To avoid a deadlock, regions compete only for the group's first stream. If they competed for every
            // stream, each region could acquire some streams and wait forever for the rest.
            let Some((&stream, name)) = context.streams.first_key_value() else { return Ok(()) };
            if !state.members.is_empty() {
                return Ok(());
            }
            state.pending_join = Some((Instant::now(), context.clone()));
            self.ensure_proxy_member(&mut state, stream, name)
        };
        let is_admission_decided = |status: &ProxyMemberStatus| {
            !matches!(status, ProxyMemberStatus::JoiningOrLeaving | ProxyMemberStatus::Standby)
        };
        match proxy.wait_for(is_admission_decided, FIRST_MEMBER_ADMISSION_TIMEOUT).await.1 {
            ProxyMemberStatus::Joined { partition_epochs, partition_count }
                if partition_epochs.len() >= partition_count as usize =>
            {
                Ok(())
            }
            ProxyMemberStatus::Joined { .. } => {
                // Refuse the join: members that use the native API own some of the partitions, so admitting the Kafka
                // member would consume their events twice.
                self.state.lock().pending_join = None;
                proxy.maybe_unneeded_signal.notify_one();
                Err(ResponseError::InconsistentGroupProtocol)
            }
            ProxyMemberStatus::Rejected(reason) => Err(reason),
            ProxyMemberStatus::NoLongerNeeded
            | ProxyMemberStatus::JoiningOrLeaving
            | ProxyMemberStatus::Standby => Err(ResponseError::NotCoordinator),
        }
    }

    fn ensure_proxy_member(
        self: &Arc<Self>,
        state: &mut GroupState<C>,
        stream: StreamId,
        name: &StreamName,
    ) -> Arc<ProxyMember> {
        if let Some(existing) = state.proxy_members.get(&stream) {
            return existing.clone();
        }
        let proxy = Arc::new(ProxyMember::new(stream, name.clone(), self.name.name.to_string()));
        state.proxy_members.insert(stream, proxy.clone());
        self.shared_state.spawn_until_unloaded(run_proxy_member(Arc::downgrade(self), proxy.clone()));
        proxy
    }

    /// Keeps exactly one proxy member per subscribed stream, and updates the memory accounting. A proxy member
    /// represents the Kafka members in the stream's Meridian consumer group.
    fn reconcile_proxy_members(self: &Arc<Self>, state: &mut GroupState<C>) {
        let members = &state.members;
        state.member_contexts.retain(|id, _| members.contains(id));
        // Split the group if the only member that linked two unrelated sets of clients has left. This matters only in
        // the classic protocol, where one member assigns the partitions of others.
        if matches!(members, ProtocolMembership::Classic(_))
            && !are_members_connected(state.member_contexts.values().map(|context| &context.attributes))
        {
            state.remove_all_members();
        }
        if !state.member_contexts.is_empty() {
            state.pending_join = None;
        }
        let contexts_with_caller = state.member_contexts.values().filter(|context| context.caller.is_some());
        let subscribed_streams: BTreeMap<_, _> =
            contexts_with_caller.flat_map(|context| &context.streams).collect();
        let new_streams =
            subscribed_streams.into_iter().filter(|(stream, _)| !state.proxy_members.contains_key(stream));
        let new_streams: Vec<(StreamId, StreamName)> =
            new_streams.map(|(stream, name)| (*stream, name.clone())).collect();
        for (stream, name) in new_streams {
            self.ensure_proxy_member(state, stream, &name);
        }
        for proxy in state.proxy_members.values().filter(|proxy| !state.is_subscribed(proxy.stream)) {
            proxy.maybe_unneeded_signal.notify_one();
        }
        let previous_bytes = std::mem::replace(
            &mut state.charged_memory_bytes,
            MEMBER_OVERHEAD_BYTES + state.members.memory_bytes(),
        );
        // Add the change in memory usage. If usage has shrunk, the difference wraps around, so adding it has the
        // effect of a subtraction.
        self.shared_state
            .node_memory_used_bytes
            .fetch_add(state.charged_memory_bytes.wrapping_sub(previous_bytes), Ordering::Relaxed);
        self.shared_state.mark_changed();
    }

    /// Returns the caller on whose behalf a proxy member sends its next heartbeat, and the hosts of the Kafka members
    /// that read the proxy's stream. Returns `None` if no member reads that stream any more.
    fn heartbeat_caller_and_hosts(&self, proxy: &ProxyMember, attempt: usize) -> Option<(C, String)> {
        let state = self.state.lock();
        let contexts: Vec<&MemberContext<C>> = state
            .contexts_with_credentials()
            .filter(|context| context.streams.contains_key(&proxy.stream))
            .collect();
        let caller = contexts.get(attempt % contexts.len().max(1))?.caller.clone()?;
        let mut hosts: Vec<&str> = contexts.iter().map(|context| &*context.client_host).collect();
        hosts.sort_unstable();
        hosts.dedup();
        let ellipsis = if hosts.len() > MAX_LISTED_CLIENT_HOSTS { ", …" } else { "" };
        hosts.truncate(MAX_LISTED_CLIENT_HOSTS);
        Some((caller, format!("{}{ellipsis}", hosts.join(", "))))
    }

    /// Removes a proxy member that has left its native group. Keeps the proxy member and returns `false` if the Kafka
    /// group has subscribed to the stream again.
    fn remove_proxy_member(&self, proxy: &ProxyMember, session: &MemberSession) -> bool {
        let mut state = self.state.lock();
        if state.is_subscribed(proxy.stream) {
            return false;
        }
        state.proxy_members.remove(&proxy.stream);
        proxy.set_status(session, ProxyMemberStatus::NoLongerNeeded);
        true
    }

    /// Removes this region's members, because the group is active in another region. One member's credentials are kept
    /// in `pending_join`, as a client that is waiting to join. Losing any stream removes them, so that they fetch its
    /// offsets again. Waiting for a stream removes them only if it is their first.
    fn enter_standby(self: &Arc<Self>, proxy: &ProxyMember, was_active: bool) {
        let mut state = self.state.lock();
        let deciding_stream =
            state.member_contexts.values().filter_map(|context| context.streams.keys().next()).min();
        if deciding_stream.is_some_and(|stream| was_active || *stream == proxy.stream) {
            let attached_context =
                state.member_contexts.values().find(|context| context.caller.is_some()).cloned();
            state.pending_join = attached_context.map(|context| (Instant::now(), context));
            state.members.remove_all_members(ResponseError::UnknownMemberId);
            self.reconcile_proxy_members(&mut state);
        }
    }
}

/// Keeps a proxy member joined to the stream's Meridian consumer group for as long as any Kafka member reads the
/// stream.
async fn run_proxy_member<C: Caller>(group: Weak<Group<C>>, proxy: Arc<ProxyMember>) {
    let (mut session, mut attempt, mut last_caller) = (MemberSession::new(), 0, None);
    proxy.set_status(&session, ProxyMemberStatus::JoiningOrLeaving);
    loop {
        // The group is gone if the listener has shut down. Just return: either another node takes over the group, or
        // the proxy member's session times out.
        let Some(live_group) = group.upgrade() else { return };
        let Some((caller, hosts)) = live_group.heartbeat_caller_and_hosts(&proxy, attempt) else {
            // Set the status to `JoiningOrLeaving`, so that offset commits wait until the proxy member has left the group.
            proxy.set_status(&session, ProxyMemberStatus::JoiningOrLeaving);
            if let Some(caller) = last_caller.take() {
                proxy.leave::<C>(&caller, &session).await;
            }
            if live_group.remove_proxy_member(&proxy, &session) {
                return;
            }
            session = MemberSession::new();
            proxy.set_status(&session, ProxyMemberStatus::JoiningOrLeaving);
            continue;
        };
        let origins = live_group.state.lock().subscribed_origins(proxy.stream);
        drop(live_group);
        last_caller = Some(caller.clone());
        let was_active = matches!(proxy.status(), ProxyMemberStatus::Joined { .. });
        let result = tokio::select! {
            result = proxy.heartbeat(&caller, hosts, &origins, &mut session) => result,
            () = proxy.maybe_unneeded_signal.notified() => continue,
        };
        let Some(live_group) = group.upgrade() else { return };
        match result {
            Ok(()) => {
                if proxy.status() == ProxyMemberStatus::Standby {
                    live_group.enter_standby(&proxy, was_active);
                }
                drop(live_group);
                tokio::time::sleep(MIN_HEARTBEAT_INTERVAL).await;
            }
            Err(error) if error.reason == Reason::GroupMemberFenced => {
                // Unload the group only if it still subscribes to the stream. Otherwise, this proxy may have been
                // fenced by another group with the same ID on this node, rather than by another node.
                if live_group.state.lock().is_subscribed(proxy.stream) {
                    tracing::debug!(group = %live_group.name.name, "another node now coordinates this Kafka consumer group");
                    return live_group.shared_state.unload_token.cancel();
                }
            }
            Err(error) => {
                drop(live_group);
                tracing::debug!(stream = %proxy.stream_name, %error, "failed to register a Kafka consumer group with the stream's group coordinator");
                let reason = match error.reason {
                    // `InvalidArgument` means that the native group with this name is a work queue, or has a filter.
                    Reason::InvalidArgument => ResponseError::InconsistentGroupProtocol,
                    _ => error_codes::to_kafka_group_error(&error),
                };
                // Record the rejection only if the proxy has not joined. A joined proxy keeps its partitions until its
                // session times out.
                if !matches!(proxy.status(), ProxyMemberStatus::Joined { .. }) {
                    let status = ProxyMemberStatus::Rejected(reason);
                    if error.reason == Reason::InvalidArgument && proxy.status() != status {
                        tracing::warn!(stream = %proxy.stream_name, "rejected a Kafka consumer: {}", error.message);
                    }
                    proxy.set_status(&session, status);
                }
                // Use the next member's credentials for the retry, because the current member may have lost its
                // permission.
                attempt += 1;
                let backoff =
                    if error.reason.is_passing() { TRANSIENT_ERROR_BACKOFF } else { PERMANENT_ERROR_BACKOFF };
                let _ = tokio::time::timeout(backoff, proxy.maybe_unneeded_signal.notified()).await;
            }
        }
    }
}
