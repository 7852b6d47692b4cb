//! A Kafka consumer group on its coordinator: its members, their pending requests, and one proxy member in the native
//! group of each stream that they read.
//!
//! Each native heartbeat is sent with the credentials of a member that is allowed to read the stream.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use meridian_coordination::kafka::MEMBER_BYTES;
use meridian_coordination::kafka::assignors::TopicPartition;
use meridian_coordination::kafka::claims::{Claim, Claims, are_connected};
use meridian_coordination::kafka::classic::{Answer, Ask, Classic, Join, Who};
use meridian_coordination::kafka::modern::{Beat, Member, Modern, Told};
use meridian_types::{Clock as _, StreamId, StreamName, SystemClock};
use meridian_wire::{Reason, v1};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;
use v1::stored_kafka_group::Protocol as StoredProtocol;

use super::seat::{Life, Place, Seat};
use super::{BYTES, GroupName};
use crate::bus::Caller;
use crate::refusals;

/// How long the first member waits for the backend to confirm that the group may run in this region.
const ADMIT_WITHIN: Duration = Duration::from_secs(3);
/// How long a client that was told to retry still counts as joining.
const AT_DOOR: Duration = Duration::from_secs(10);
/// Backoff after a transient backend error. Other errors use `REJECTION_BACKOFF`.
const AGAIN: Duration = Duration::from_millis(500);
const AFTER_REFUSAL: Duration = Duration::from_secs(10);
/// Delay after each heartbeat response, because the backend may respond immediately.
const PAUSE: Duration = Duration::from_millis(50);
/// Maximum time between checks for expired members.
const LOOK: Duration = Duration::from_secs(5);
/// Maximum number of member hosts shown in the native group.
const HOSTS: usize = 5;
/// Start of 2025 in Unix seconds. Generations start at the seconds elapsed since then, so they keep increasing when
/// another node takes over a group.
const FIRST: u64 = 1_735_689_600;

/// State that the groups under one ID share.
#[derive(Default)]
pub(super) struct Shared {
    /// Memory used by all groups of the node, in bytes.
    pub taken: Arc<AtomicUsize>,
    /// Increases whenever the stored form of a group may have changed.
    pub revision: AtomicU64,
    /// Cancelled when the groups in memory are no longer authoritative.
    pub unloaded: CancellationToken,
}

impl Shared {
    /// Runs a task until the groups are unloaded.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let unloaded = self.unloaded.clone();
        tokio::spawn(async move { unloaded.run_until_cancelled(task).await });
    }

    fn mark_changed(&self) {
        self.revision.fetch_add(1, Ordering::SeqCst);
    }
}

/// A member's credentials, host and subscriptions, as needed for backend calls.
#[derive(Clone)]
pub(crate) struct Guest<C> {
    /// On its behalf the group does what the member may do. Credentials are not stored, so a restored member has `None` until its next request.
    pub caller: Option<C>,
    pub host: Arc<str>,
    /// Streams that the member reads.
    pub streams: BTreeMap<StreamId, StreamName>,
    pub claims: Claims,
}

impl<C> Guest<C> {
    fn to_stored(&self) -> v1::StoredKafkaClient {
        let streams = self.streams.iter().map(|(id, name)| (id.0, name.to_string())).collect();
        let mut stored = v1::StoredKafkaClient { host: self.host.to_string(), streams, ..Default::default() };
        for claim in &self.claims {
            match claim {
                Claim::Principal(principal) => stored.principal.clone_from(principal),
                Claim::Protocol(protocol) => stored.protocol_type = Some(protocol.to_string()),
                Claim::Stream(_) => {}
            }
        }
        stored
    }

    fn from_stored(stored: v1::StoredKafkaClient) -> Self {
        let stream = |(id, name): (u64, String)| Some((StreamId(id), StreamName::new(name).ok()?));
        let streams: BTreeMap<_, _> = stored.streams.into_iter().filter_map(stream).collect();
        let mut claims: Claims = streams.keys().copied().map(Claim::Stream).collect();
        claims.insert(Claim::Principal(stored.principal));
        claims.extend(stored.protocol_type.map(|protocol| Claim::Protocol(protocol.into())));
        Self { caller: None, host: stored.host.into(), streams, claims }
    }
}

/// A group's membership state under one of Kafka's two group protocols.
pub(crate) enum Members {
    Classic(Classic<oneshot::Sender<Answer>>),
    Modern(Modern),
}

impl Members {
    fn has(&self, id: &Arc<str>) -> bool {
        match self {
            Self::Classic(classic) => classic.members().contains_key(id),
            Self::Modern(modern) => modern.members().contains_key(id),
        }
    }

    pub fn are_none(&self) -> bool {
        match self {
            Self::Classic(classic) => classic.members().is_empty(),
            Self::Modern(modern) => modern.members().is_empty(),
        }
    }

    fn disband(&mut self, why: ResponseError) {
        match self {
            Self::Classic(classic) => tell(classic.disband(why)),
            Self::Modern(modern) => modern.disband(),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Classic(classic) => classic.bytes(),
            Self::Modern(modern) => modern.bytes(),
        }
    }
}

struct State<C> {
    members: Members,
    /// Keyed by member id.
    guests: BTreeMap<Arc<str>, Guest<C>>,
    /// The client that is waiting to become the first member, and the time of its last attempt.
    at_door: Option<(Instant, Guest<C>)>,
    /// When each claim was last made. It covers the time between a client's first request and its becoming a member.
    reserved: BTreeMap<Claim, Instant>,
    /// Proxy members that have joined, or are joining, a native group.
    seats: BTreeMap<StreamId, Arc<Seat>>,
    /// Memory charged for this group, in bytes.
    bytes: usize,
}

impl<C> State<C> {
    /// Returns the members, and any joining client, whose credentials may be used for backend calls.
    fn hosts(&self) -> impl Iterator<Item = &Guest<C>> {
        let at_door = self.at_door.iter().filter(|(at, _)| at.elapsed() < AT_DOOR);
        self.guests.values().chain(at_door.map(|(_, guest)| guest)).filter(|guest| guest.caller.is_some())
    }

    fn expire_reservations(&mut self) {
        self.reserved.retain(|_, at| at.elapsed() < AT_DOOR);
    }

    /// Forces all members to rejoin, which selects their group again.
    fn dissolve(&mut self) {
        self.members.disband(ResponseError::UnknownMemberId);
        self.guests.clear();
        self.reserved.clear();
        self.at_door = None;
    }

    fn wants(&self, stream: StreamId) -> bool {
        self.hosts().any(|guest| guest.streams.contains_key(&stream))
    }
}

/// A Kafka consumer group that this node coordinates.
pub(crate) struct Group<C: Caller> {
    pub name: GroupName,
    state: Mutex<State<C>>,
    /// Notified when the next deadline may have moved earlier.
    pub(super) sooner: Arc<Notify>,
    shared: Arc<Shared>,
}

impl<C: Caller> Drop for Group<C> {
    fn drop(&mut self) {
        self.shared.taken.fetch_sub(self.state.get_mut().bytes, Ordering::Relaxed);
    }
}

fn first_generation() -> i32 {
    i32::try_from((SystemClock.now().0 / 1000).saturating_sub(FIRST)).unwrap_or(0)
}

fn tell(told: Vec<(oneshot::Sender<Answer>, Answer)>) {
    for (waiter, answer) in told {
        // The receiver is gone if the client has disconnected.
        let _ = waiter.send(answer);
    }
}

impl<C: Caller> Group<C> {
    pub(super) fn new(name: GroupName, shared: Arc<Shared>) -> Self {
        let members = Members::Classic(Classic::new(first_generation()));
        let (guests, reserved, seats) = Default::default();
        let state = State { members, guests, at_door: None, reserved, seats, bytes: 0 };
        Self { name, state: Mutex::new(state), sooner: Arc::default(), shared }
    }

    /// The stored form of the group, or `None` if it has no members.
    pub(super) fn to_stored(&self) -> Option<v1::StoredKafkaGroup> {
        let state = self.state.lock();
        let protocol = match &state.members {
            members if members.are_none() => return None,
            Members::Classic(classic) => StoredProtocol::Classic(classic.to_stored()),
            Members::Modern(modern) => StoredProtocol::Modern(modern.to_stored()),
        };
        let clients = state.guests.iter().map(|(id, guest)| (id.to_string(), guest.to_stored())).collect();
        Some(v1::StoredKafkaGroup { protocol: Some(protocol), clients })
    }

    /// Fills a new group with its stored members.
    pub(super) fn restore(self: &Arc<Self>, stored: v1::StoredKafkaGroup) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        state.members = match stored.protocol {
            Some(StoredProtocol::Classic(classic)) => Members::Classic(Classic::from_stored(classic, now)),
            Some(StoredProtocol::Modern(modern)) => Members::Modern(Modern::from_stored(modern, now)),
            None => return,
        };
        let clients = stored.clients.into_iter();
        state.guests = clients.map(|(id, client)| (id.into(), Guest::from_stored(client))).collect();
        self.arrange(&mut state);
        self.sooner.notify_one();
    }

    /// Whether this copy of the group is outdated, so that clients must look up the coordinator again.
    pub fn is_unloaded(&self) -> bool {
        self.shared.unloaded.is_cancelled()
    }

    /// Adds a classic-protocol member and waits for its generation to start.
    pub async fn join(self: &Arc<Self>, guest: Guest<C>, join: Join) -> Answer {
        let id = if join.who.member.is_empty() { &join.new_id } else { &join.who.member };
        if let Err(refused) = self.admit(&guest, id).await {
            return Answer::Refused(refused);
        }
        {
            let mut state = self.state.lock();
            if matches!(&state.members, Members::Modern(modern) if modern.members().is_empty()) {
                state.members = Members::Classic(Classic::new(first_generation()));
            }
            state.guests.insert(id.clone(), guest);
        }
        self.ask(Ask::Join(join)).await
    }

    /// Handles a classic-protocol request and waits for the response.
    pub async fn ask(self: &Arc<Self>, ask: Ask) -> Answer {
        let changes_nothing = matches!(ask, Ask::Beat { .. });
        let (waiter, answer) = oneshot::channel();
        {
            let mut state = self.state.lock();
            let Members::Classic(classic) = &mut state.members else {
                let joins = matches!(ask, Ask::Join(_));
                self.arrange(&mut state);
                return Answer::Refused(if joins {
                    ResponseError::InconsistentGroupProtocol
                } else {
                    ResponseError::UnknownMemberId
                });
            };
            tell(classic.step(ask, waiter, Instant::now()));
            if !changes_nothing {
                self.arrange(&mut state);
                self.sooner.notify_one();
            }
        }
        let answer = self.shared.unloaded.run_until_cancelled(answer).await;
        if !changes_nothing {
            // The step that produced the answer may not have marked its change yet.
            self.shared.mark_changed();
        }
        // The sender is dropped if the listener has shut down.
        answer.and_then(Result::ok).unwrap_or(Answer::Refused(ResponseError::NotCoordinator))
    }

    /// Handles a consumer-protocol heartbeat.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub async fn hear(self: &Arc<Self>, guest: Guest<C>, beat: Beat) -> Result<Told, ResponseError> {
        let joins = beat.epoch == 0;
        if joins {
            self.admit(&guest, &beat.member).await?;
        }
        let mut state = self.state.lock();
        if joins && matches!(&state.members, Members::Classic(classic) if classic.is_unused()) {
            state.members = Members::Modern(Modern::new(first_generation()));
        }
        let Members::Modern(modern) = &mut state.members else {
            let others = if joins { ResponseError::GroupIdNotFound } else { ResponseError::UnknownMemberId };
            return Err(others);
        };
        let id = beat.member.clone();
        let stored = modern.members().get(&id).map(Member::to_stored);
        let told = modern.hear(beat, Instant::now())?;
        // A heartbeat changes other members only if it also changes its own.
        if stored != modern.members().get(&id).map(Member::to_stored) {
            self.shared.mark_changed();
        }
        let is_same = |before: &Guest<C>| before.caller.is_some() && before.claims == guest.claims;
        let reads_as_before = state.guests.get(&id).is_some_and(is_same);
        state.guests.insert(id, guest);
        if !reads_as_before {
            self.arrange(&mut state);
        }
        Ok(told)
    }

    /// Removes a consumer-protocol member.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub fn leave(self: &Arc<Self>, who: &Who, comes_back: bool) -> Result<(), ResponseError> {
        let mut state = self.state.lock();
        let Members::Modern(modern) = &mut state.members else { return Err(ResponseError::UnknownMemberId) };
        modern.leave(&who.member, who.instance.as_ref(), comes_back)?;
        self.arrange(&mut state);
        Ok(())
    }

    /// Checks that a client may commit offsets now.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub fn check_commit(
        &self,
        who: &Who,
        generation: i32,
        partitions: &[TopicPartition],
    ) -> Result<(), ResponseError> {
        match &mut self.state.lock().members {
            Members::Classic(classic) => classic.check_commit(who, generation, Instant::now()),
            Members::Modern(modern) => {
                modern.check_commit(&who.member, generation, partitions, Instant::now())
            }
        }
    }

    /// Calls `inspect` with the members, under the group's lock.
    pub fn look<T>(&self, see: impl FnOnce(&Members) -> T) -> T {
        see(&self.state.lock().members)
    }

    /// Returns whether the group has this member. If the member was restored and `caller` has its principal, the group acts through `caller`
    /// from now on, and takes over the seats of the member's streams.
    pub(super) fn attach(self: &Arc<Self>, member: &str, caller: &C) -> bool {
        let mut state = self.state.lock();
        let Some(guest) = state.guests.get_mut(member) else { return false };
        if guest.caller.is_none() && guest.claims.contains(&Claim::Principal(caller.sight().of)) {
            guest.caller = Some(caller.clone());
            self.arrange(&mut state);
        }
        true
    }

    /// Whether a member, or a client that is joining, has one of these claims.
    pub(super) fn has_any(&self, claims: &Claims) -> bool {
        let mut state = self.state.lock();
        state.expire_reservations();
        claims.iter().any(|claim| state.reserved.contains_key(claim))
            || state.guests.values().any(|guest| !guest.claims.is_disjoint(claims))
    }

    /// Whether any client may reuse the group.
    pub(super) fn is_unclaimed(&self) -> bool {
        let mut state = self.state.lock();
        state.expire_reservations();
        state.reserved.is_empty() && state.guests.is_empty()
    }

    /// Holds the group for a client that is about to join.
    pub(super) fn reserve(&self, claims: &Claims) {
        let now = Instant::now();
        self.state.lock().reserved.extend(claims.iter().map(|claim| (claim.clone(), now)));
    }

    /// Makes all members join again, because they belong to another group under the same id.
    pub(super) fn dissolve(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.dissolve();
        self.arrange(&mut state);
    }

    /// Whether any member reads the stream.
    pub fn reads(&self, stream: StreamId) -> bool {
        self.state.lock().guests.values().any(|guest| guest.streams.contains_key(&stream))
    }

    /// Returns the streams that a member reads, or `None` if the member is unknown.
    pub fn read_by(&self, member: &str) -> Option<BTreeMap<StreamId, StreamName>> {
        self.state.lock().guests.get(member).map(|guest| guest.streams.clone())
    }

    /// Returns the names of the streams that the members read.
    pub fn streams(&self) -> Vec<StreamName> {
        let state = self.state.lock();
        let streams: BTreeMap<_, _> = state.guests.values().flat_map(|guest| &guest.streams).collect();
        streams.into_values().cloned().collect()
    }

    /// Returns the proxy member in a stream's native group, if there is one.
    pub fn seat(&self, stream: StreamId) -> Option<Arc<Seat>> {
        self.state.lock().seats.get(&stream).cloned()
    }

    /// Waits until unneeded proxy members have left their native groups, so that admin tools can modify those groups.
    pub async fn until_left(&self) {
        let seats: Vec<Arc<Seat>> = self.state.lock().seats.values().cloned().collect();
        for seat in seats.into_iter().filter(|seat| !self.state.lock().wants(seat.stream)) {
            seat.until(|place| *place == Place::Free, ADMIT_WITHIN).await;
        }
    }

    /// Processes expired timers. Returns the next deadline, or `None` if there are no members.
    pub(super) fn pass(self: &Arc<Self>) -> Option<Instant> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let next = match &mut state.members {
            Members::Classic(classic) => {
                tell(classic.pass(now));
                classic.due_at(now)
            }
            Members::Modern(modern) => {
                modern.pass(now);
                modern.due_at()
            }
        };
        self.arrange(&mut state);
        next.map(|next| next.min(now + LOOK))
    }

    /// Whether the group has no members or proxy members, and can be dropped.
    pub(super) fn is_unused(&self) -> bool {
        let state = self.state.lock();
        let has_nobody = match &state.members {
            Members::Classic(classic) => classic.is_unused(),
            Members::Modern(modern) => modern.members().is_empty(),
        };
        has_nobody && state.seats.is_empty()
    }

    /// Checks that the group may run here before its first member joins. The native group may be active in another
    /// region.
    async fn admit(self: &Arc<Self>, guest: &Guest<C>, id: &Arc<str>) -> Result<(), ResponseError> {
        let seat = {
            let mut state = self.state.lock();
            if self.shared.taken.load(Ordering::Relaxed) >= BYTES && !state.members.has(id) {
                return Err(ResponseError::GroupMaxSizeReached);
            }
            // Every region decides by the same stream. Otherwise each region could acquire some streams and wait for
            // the rest.
            let Some((&stream, name)) = guest.streams.first_key_value() else { return Ok(()) };
            if !state.members.are_none() {
                return Ok(());
            }
            state.at_door = Some((Instant::now(), guest.clone()));
            self.seat_in(&mut state, stream, name)
        };
        let is_decided = |place: &Place| !matches!(place, Place::Changing | Place::Elsewhere);
        match seat.until(is_decided, ADMIT_WITHIN).await.1 {
            Place::Taken { epochs, partitions } if epochs.len() >= partitions as usize => Ok(()),
            Place::Taken { .. } => {
                // Native members own some partitions, so events would be consumed twice.
                self.state.lock().at_door = None;
                seat.news.notify_one();
                Err(ResponseError::InconsistentGroupProtocol)
            }
            Place::Refused(why) => Err(why),
            Place::Free | Place::Changing | Place::Elsewhere => Err(ResponseError::NotCoordinator),
        }
    }

    fn seat_in(self: &Arc<Self>, state: &mut State<C>, stream: StreamId, name: &StreamName) -> Arc<Seat> {
        if let Some(known) = state.seats.get(&stream) {
            return known.clone();
        }
        let seat = Arc::new(Seat::new(stream, name.clone(), self.name.name.to_string()));
        state.seats.insert(stream, seat.clone());
        self.shared.spawn(sit(Arc::downgrade(self), seat.clone()));
        seat
    }

    /// Keeps exactly one proxy member per subscribed stream, and updates the memory accounting.
    fn arrange(self: &Arc<Self>, state: &mut State<C>) {
        let members = &state.members;
        state.guests.retain(|id, _| members.has(id));
        // The member that connected two teams has left. Only the classic protocol lets one member assign the partitions of others.
        if matches!(members, Members::Classic(_))
            && !are_connected(state.guests.values().map(|guest| &guest.claims))
        {
            state.dissolve();
        }
        if !state.guests.is_empty() {
            state.at_door = None;
        }
        let attached = state.guests.values().filter(|guest| guest.caller.is_some());
        let read: BTreeMap<_, _> = attached.flat_map(|guest| &guest.streams).collect();
        let new = read.into_iter().filter(|(stream, _)| !state.seats.contains_key(stream));
        let new: Vec<(StreamId, StreamName)> = new.map(|(stream, name)| (*stream, name.clone())).collect();
        for (stream, name) in new {
            self.seat_in(state, stream, &name);
        }
        for seat in state.seats.values().filter(|seat| !state.wants(seat.stream)) {
            seat.news.notify_one();
        }
        let before = std::mem::replace(&mut state.bytes, MEMBER_BYTES + state.members.bytes());
        // The wrapping addition subtracts if usage has shrunk.
        self.shared.taken.fetch_add(state.bytes.wrapping_sub(before), Ordering::Relaxed);
        self.shared.mark_changed();
    }

    /// Returns the caller and the host list for a proxy member's next heartbeat, or `None` if no member reads its
    /// stream any more.
    fn host_of(&self, seat: &Seat, turn: usize) -> Option<(C, String)> {
        let state = self.state.lock();
        let guests: Vec<&Guest<C>> =
            state.hosts().filter(|guest| guest.streams.contains_key(&seat.stream)).collect();
        let caller = guests.get(turn % guests.len().max(1))?.caller.clone()?;
        let mut hosts: Vec<&str> = guests.iter().map(|guest| &*guest.host).collect();
        hosts.sort_unstable();
        hosts.dedup();
        let more = if hosts.len() > HOSTS { ", …" } else { "" };
        hosts.truncate(HOSTS);
        Some((caller, format!("{}{more}", hosts.join(", "))))
    }

    /// Removes a proxy member that has left its native group. Returns `false` if it is needed again.
    fn vacate(&self, seat: &Seat, life: &Life) -> bool {
        let mut state = self.state.lock();
        if state.wants(seat.stream) {
            return false;
        }
        state.seats.remove(&seat.stream);
        seat.set(life, Place::Free);
        true
    }

    /// Removes the local members because the group is active in another region. One is kept as a pending join.
    fn stand_by(self: &Arc<Self>, seat: &Seat) {
        let mut state = self.state.lock();
        let decides = state.guests.values().filter_map(|guest| guest.streams.keys().next()).min();
        if decides == Some(&seat.stream) {
            let attached = state.guests.values().find(|guest| guest.caller.is_some()).cloned();
            state.at_door = attached.map(|guest| (Instant::now(), guest));
            state.members.disband(ResponseError::UnknownMemberId);
            self.arrange(&mut state);
        }
    }
}

/// Keeps a proxy member in its native group for as long as a Kafka member reads the stream.
async fn sit<C: Caller>(group: Weak<Group<C>>, seat: Arc<Seat>) {
    let (mut life, mut turn, mut last) = (Life::new(), 0, None);
    seat.set(&life, Place::Changing);
    loop {
        // After the listener shuts down, another node takes over or the native session times out.
        let Some(here) = group.upgrade() else { return };
        let Some((caller, hosts)) = here.host_of(&seat, turn) else {
            // Commits wait until the proxy member has left.
            seat.set(&life, Place::Changing);
            if let Some(caller) = last.take() {
                seat.leave::<C>(&caller, &life).await;
            }
            if here.vacate(&seat, &life) {
                return;
            }
            life = Life::new();
            seat.set(&life, Place::Changing);
            continue;
        };
        drop(here);
        last = Some(caller.clone());
        let heard = tokio::select! {
            heard = seat.beat(&caller, hosts, &mut life) => heard,
            () = seat.news.notified() => continue,
        };
        let Some(here) = group.upgrade() else { return };
        match heard {
            Ok(()) => {
                if seat.place() == Place::Elsewhere {
                    here.stand_by(&seat);
                }
                drop(here);
                tokio::time::sleep(PAUSE).await;
            }
            Err(error) if error.reason == Reason::GroupMemberFenced => {
                // An unwanted seat may have gone to another group under this ID, on this node.
                if here.state.lock().wants(seat.stream) {
                    tracing::debug!(group = %here.name.name, "another node now coordinates this Kafka consumer group");
                    return here.shared.unloaded.cancel();
                }
            }
            Err(error) => {
                drop(here);
                tracing::debug!(stream = %seat.name, %error, "failed to join the underlying group for a Kafka consumer group");
                let why = match error.reason {
                    // The native group of this name is a work queue.
                    Reason::InvalidArgument => ResponseError::InconsistentGroupProtocol,
                    _ => refusals::of_group(&error),
                };
                // A proxy member that has joined keeps its partitions until its session times out.
                if !matches!(seat.place(), Place::Taken { .. }) {
                    seat.set(&life, Place::Refused(why));
                }
                // Try the next member's credentials, because this one may have lost its permission.
                turn += 1;
                let pause = if error.reason.is_passing() { AGAIN } else { AFTER_REFUSAL };
                let _ = tokio::time::timeout(pause, seat.news.notified()).await;
            }
        }
    }
}
