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

use super::{MEMBER_BYTES, MEMBERS};
use crate::queue_settings::millis;

/// How long a new group waits for further members, so that instances of a service that start together join one
/// generation.
const SETTLE: Duration = Duration::from_millis(100);
/// Upper bound on the initial delay while members keep arriving.
const SETTLE_IN_ALL: Duration = Duration::from_secs(1);
/// How long a rebalance waits for a client that was given a member ID but has not joined with it yet.
const EXPECTED: Duration = Duration::from_secs(1);

/// The member ID and instance ID in a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Who {
    /// The member ID assigned by the coordinator. Empty if there is none yet.
    pub member: Arc<str>,
    /// The `group.instance.id` of a static member, which survives restarts.
    pub instance: Option<Arc<str>>,
}

/// An assignment protocol that a member supports, with its metadata for the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocol {
    pub name: Arc<str>,
    pub metadata: Bytes,
}

/// The settings that a member reports when it joins.
#[derive(Clone, Debug)]
pub struct Profile {
    /// The client ID.
    pub client: Arc<str>,
    pub host: Arc<str>,
    /// The member is removed after this long without a heartbeat.
    pub session: Duration,
    /// How long a rebalance waits for the member to rejoin.
    pub patience: Duration,
    /// The supported protocols, most preferred first.
    pub protocols: Vec<Protocol>,
}

/// A `JoinGroup` request from a new or existing member.
#[derive(Clone, Debug)]
pub struct Join {
    pub who: Who,
    /// The ID to assign if the member has none.
    pub new_id: Arc<str>,
    /// Whether the client must first receive its ID and then join with it, so that a retry leaves no orphaned member.
    pub needs_id: bool,
    /// Whether the client, as leader, supports being told to skip the assignment.
    pub may_skip: bool,
    /// `consumer`, except for Kafka Connect and similar clients.
    pub protocol_type: Arc<str>,
    pub profile: Profile,
}

/// A request from a group member.
#[derive(Clone, Debug)]
pub enum Ask {
    Join(Join),
    /// Fetches the member's assignment. The leader's request supplies the assignments of all members.
    Share {
        who: Who,
        generation: i32,
        /// The protocol type and protocol name that the member expects, if it sends them.
        protocols: [Option<Arc<str>>; 2],
        shares: Vec<(Arc<str>, Bytes)>,
    },
    /// Keeps the session alive and checks for a rebalance.
    Beat {
        who: Who,
        generation: i32,
    },
    Leave(Who),
}

/// The result of a join, as sent to one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    pub generation: i32,
    pub protocol_type: Arc<str>,
    pub protocol: Arc<str>,
    pub leader: Arc<str>,
    /// The ID of the member that receives this result.
    pub member: Arc<str>,
    /// Whether the leader must keep the existing assignments.
    pub skips: bool,
    /// All members with their protocol metadata. Empty except for the leader.
    pub members: Vec<(Who, Bytes)>,
}

/// The response to a [`GroupRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Joined(Joined),
    /// The client must join again with this member ID.
    Named(Arc<str>),
    Share {
        protocol_type: Arc<str>,
        protocol: Arc<str>,
        share: Bytes,
    },
    Done,
    Refused(ResponseError),
}

impl From<Result<(), ResponseError>> for Answer {
    fn from(result: Result<(), ResponseError>) -> Self {
        result.map_or_else(Self::Refused, |()| Self::Done)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// There are no members.
    Empty,
    /// Waiting for all members to join. The phase does not end before `not_before`.
    Joining { since: Instant, quiet: Instant },
    /// Waiting for the leader's assignment.
    Sharing { since: Instant },
    /// The assignment is final and members can fetch it.
    Stable { since: Instant },
}

#[derive(Clone, Debug)]
pub struct Member<W> {
    pub instance: Option<Arc<str>>,
    pub profile: Profile,
    pub share: Bytes,
    heard: Instant,
    /// The member's pending join request.
    joins: Option<W>,
    /// The member's pending sync request.
    asks: Option<W>,
    /// Whether the member has sent a sync request in this generation.
    has_asked: bool,
}

impl<W> Member<W> {
    fn knows(&self, protocol: &str) -> bool {
        self.profile.protocols.iter().any(|known| *known.name == *protocol)
    }

    /// Returns when the member's session expires, or `None` while it has a pending request.
    fn ends(&self) -> Option<Instant> {
        let waits = self.joins.is_some() || self.asks.is_some();
        (!waits).then(|| self.heard + self.profile.session)
    }

    /// Returns the member's metadata for `protocol`.
    pub fn metadata(&self, protocol: &str) -> Bytes {
        let known = self.profile.protocols.iter().find(|known| *known.name == *protocol);
        known.map(|known| known.metadata.clone()).unwrap_or_default()
    }
}

/// A client that was given a member ID but has not joined with it yet.
#[derive(Clone, Copy, Debug)]
struct Expected {
    since: Instant,
    until: Instant,
}

/// A group that uses the classic protocol. `W` identifies a request that awaits its response.
#[derive(Clone, Debug)]
pub struct Classic<W> {
    phase: Phase,
    generation: i32,
    protocol_type: Arc<str>,
    protocol: Arc<str>,
    leader: Arc<str>,
    members: BTreeMap<Arc<str>, Member<W>>,
    expected: BTreeMap<Arc<str>, Expected>,
    /// Responses not yet returned to the caller.
    due: Vec<(W, Answer)>,
}

impl<W> Classic<W> {
    /// Creates an empty group whose first generation follows `generation`.
    pub fn new(generation: i32) -> Self {
        let (protocol_type, protocol, leader) = Default::default();
        let (members, expected, due) = Default::default();
        Self { phase: Phase::Empty, generation, protocol_type, protocol, leader, members, expected, due }
    }

    /// Handles a request and returns the responses that are now ready, possibly for other members too.
    pub fn step(&mut self, ask: Ask, waiter: W, now: Instant) -> Vec<(W, Answer)> {
        match ask {
            Ask::Join(join) => self.join(join, waiter, now),
            Ask::Share { who, generation, protocols, shares } => {
                match self.check_share(&who, generation, &protocols) {
                    Ok(()) => self.share(&who.member, shares, waiter, now),
                    Err(refused) => self.due.push((waiter, Answer::Refused(refused))),
                }
            }
            Ask::Beat { who, generation } => {
                let answer = self.beat(&who, generation, now);
                self.due.push((waiter, answer.into()));
            }
            Ask::Leave(who) => {
                let answer = self.leave(&who, now);
                self.due.push((waiter, answer.into()));
            }
        }
        self.go_on(now);
        std::mem::take(&mut self.due)
    }

    /// Removes members whose session or sync has timed out, and returns the responses that are now ready.
    pub fn pass(&mut self, now: Instant) -> Vec<(W, Answer)> {
        self.expected.retain(|_, expected| now < expected.until);
        let is_late = match self.phase {
            Phase::Sharing { since } | Phase::Stable { since } => now >= since + self.patience(),
            Phase::Empty | Phase::Joining { .. } => false,
        };
        let is_gone =
            |member: &Member<W>| member.ends().is_some_and(|end| now >= end) || is_late && !member.has_asked;
        let gone: Vec<Arc<str>> =
            self.members.iter().filter(|(_, member)| is_gone(member)).map(|(id, _)| id.clone()).collect();
        for id in gone {
            self.remove(&id, now);
        }
        self.go_on(now);
        std::mem::take(&mut self.due)
    }

    /// Returns when [`ClassicGroup::tick`] must next be called.
    pub fn due_at(&self, now: Instant) -> Option<Instant> {
        let sessions = self.members.values().filter_map(Member::ends);
        let expected =
            self.expected.values().flat_map(|expected| [expected.since + EXPECTED, expected.until]);
        let phase = match self.phase {
            Phase::Empty => None,
            Phase::Joining { since, quiet } => Some([quiet, since + self.patience()]),
            Phase::Sharing { since } | Phase::Stable { since } => Some([since + self.patience(); 2]),
        };
        let all = sessions.chain(expected).chain(phase.into_iter().flatten());
        all.filter(|at| *at > now).min()
    }

    /// Checks that a client may commit offsets now, which also counts as a heartbeat. Non-members may commit while the
    /// group is empty.
    ///
    /// # Errors
    /// Returns the Kafka error code for the client.
    pub fn check_commit(&mut self, who: &Who, generation: i32, now: Instant) -> Result<(), ResponseError> {
        if generation < 0 && self.members.is_empty() {
            return Ok(());
        }
        let (phase, current) = (self.phase, self.generation);
        let member = self.member(who)?;
        if generation != current {
            return Err(ResponseError::IllegalGeneration);
        }
        if matches!(phase, Phase::Sharing { .. }) {
            // The member may be about to lose its partitions.
            return Err(ResponseError::RebalanceInProgress);
        }
        member.heard = now;
        Ok(())
    }

    /// Removes all members and fails their pending requests with `error`.
    pub fn disband(&mut self, why: ResponseError) -> Vec<(W, Answer)> {
        self.expected.clear();
        let members = std::mem::take(&mut self.members).into_values();
        let waiters = members.flat_map(|member| member.joins.into_iter().chain(member.asks));
        let told = waiters.map(|waiter| (waiter, Answer::Refused(why))).collect();
        self.phase = Phase::Empty;
        told
    }

    /// Returns whether the group has no current or pending members.
    pub fn is_unused(&self) -> bool {
        self.members.is_empty() && self.expected.is_empty()
    }

    /// All members, by their ids.
    pub fn members(&self) -> &BTreeMap<Arc<str>, Member<W>> {
        &self.members
    }

    /// Returns the group's protocol type and selected protocol. Each is empty until known.
    pub fn protocols(&self) -> (&Arc<str>, &Arc<str>) {
        (&self.protocol_type, &self.protocol)
    }

    /// Returns Kafka's name for the group's state.
    pub fn state(&self) -> &'static str {
        match self.phase {
            Phase::Empty => "Empty",
            Phase::Joining { .. } => "PreparingRebalance",
            Phase::Sharing { .. } => "CompletingRebalance",
            Phase::Stable { .. } => "Stable",
        }
    }

    /// Estimates the group's memory usage.
    pub fn bytes(&self) -> usize {
        let of = |member: &Member<W>| {
            let protocols = member.profile.protocols.iter();
            MEMBER_BYTES + member.share.len() + protocols.map(|known| known.metadata.len()).sum::<usize>()
        };
        self.members.values().map(of).sum::<usize>() + self.expected.len() * MEMBER_BYTES
    }

    /// Returns the ID of the member that has this instance ID.
    fn holder(&self, instance: &str) -> Option<&Arc<str>> {
        let has = |member: &Member<W>| member.instance.as_deref() == Some(instance);
        self.members.iter().find(|(_, member)| has(member)).map(|(id, _)| id)
    }

    fn member(&mut self, who: &Who) -> Result<&mut Member<W>, ResponseError> {
        if let Some(instance) = &who.instance {
            match self.holder(instance) {
                Some(holder) if *holder != who.member => return Err(ResponseError::FencedInstanceId),
                Some(_) => {}
                None => return Err(ResponseError::UnknownMemberId),
            }
        }
        self.members.get_mut(&who.member).ok_or(ResponseError::UnknownMemberId)
    }

    /// Returns whether the joining member shares a protocol type and a protocol with all other members.
    fn suits(&self, join: &Join, own_id: Option<&Arc<str>>) -> bool {
        let others: Vec<_> =
            self.members.iter().filter(|(id, _)| Some(*id) != own_id).map(|(_, member)| member).collect();
        let protocols = &join.profile.protocols;
        !join.protocol_type.is_empty()
            && (others.is_empty() || join.protocol_type == self.protocol_type)
            && protocols.iter().any(|own| others.iter().all(|other| other.knows(&own.name)))
    }

    fn join(&mut self, join: Join, waiter: W, now: Instant) {
        let holder = join.who.instance.as_deref().and_then(|instance| self.holder(instance)).cloned();
        let id = join.who.member.clone();
        let own_id = if id.is_empty() { holder.clone() } else { Some(id.clone()) };
        if !self.suits(&join, own_id.as_ref()) {
            self.due.push((waiter, Answer::Refused(ResponseError::InconsistentGroupProtocol)));
        } else if holder.is_none() && self.expected.remove(&id).is_some() {
            self.add(id, join, waiter, now);
        } else if !id.is_empty() {
            self.join_again(join, waiter, now);
        } else if let Some(before) = holder {
            self.replace(&before, join, waiter, now);
        } else if self.members.len() + self.expected.len() >= MEMBERS {
            self.due.push((waiter, Answer::Refused(ResponseError::GroupMaxSizeReached)));
        } else if join.needs_id && join.who.instance.is_none() {
            let expected = Expected { since: now, until: now + join.profile.session };
            self.expected.insert(join.new_id.clone(), expected);
            self.due.push((waiter, Answer::Named(join.new_id)));
        } else {
            self.add(join.new_id.clone(), join, waiter, now);
        }
    }

    fn add(&mut self, id: Arc<str>, join: Join, waiter: W, now: Instant) {
        if self.members.is_empty() {
            self.protocol_type = join.protocol_type;
        }
        let member = Member {
            instance: join.who.instance,
            profile: join.profile,
            share: Bytes::new(),
            heard: now,
            joins: Some(waiter),
            asks: None,
            has_asked: false,
        };
        self.members.insert(id, member);
        self.rebalance(now);
        if let Phase::Joining { since, quiet } = &mut self.phase
            && now < *quiet
        {
            *quiet = (now + SETTLE).min(*since + SETTLE_IN_ALL);
        }
    }

    /// Handles a join from an existing member. It causes a rebalance only if something has changed.
    fn join_again(&mut self, join: Join, waiter: W, now: Instant) {
        let (phase, is_leader) = (self.phase, self.leader == join.who.member);
        let member = match self.member(&join.who) {
            Ok(member) => member,
            Err(refused) => return self.due.push((waiter, Answer::Refused(refused))),
        };
        let is_same = member.profile.protocols == join.profile.protocols;
        (member.profile, member.heard) = (join.profile, now);
        let goes_on = match phase {
            Phase::Sharing { .. } => is_same,
            // A leader rejoins when the partitions to assign have changed, so that always causes a rebalance.
            Phase::Stable { .. } => is_same && !is_leader,
            Phase::Empty | Phase::Joining { .. } => false,
        };
        if goes_on {
            let joined = self.joined(&join.who.member);
            return self.due.push((waiter, Answer::Joined(joined)));
        }
        if let Some(before) = member.joins.replace(waiter) {
            self.due.push((before, Answer::Refused(ResponseError::RebalanceInProgress)));
        }
        self.rebalance(now);
    }

    /// Replaces the member that has the same instance ID. In a stable group this needs no rebalance.
    fn replace(&mut self, before: &str, join: Join, waiter: W, now: Instant) {
        let Join { new_id: id, may_skip, profile, .. } = join;
        let leader = self.leader.clone();
        let Some(old) = self.members.remove(before) else {
            return self.due.push((waiter, Answer::Refused(ResponseError::UnknownMemberId)));
        };
        let waiters = old.joins.into_iter().chain(old.asks);
        self.due.extend(waiters.map(|waiter| (waiter, Answer::Refused(ResponseError::FencedInstanceId))));
        self.members.insert(id.clone(), Member { profile, heard: now, joins: None, asks: None, ..old });
        if *leader == *before {
            self.leader = id.clone();
        }
        if matches!(self.phase, Phase::Stable { .. }) && self.common_protocol() == self.protocol {
            let mut joined = self.joined(&id);
            if may_skip {
                joined.skips = self.leader == id;
            } else {
                // Do not tell this client that it leads: it would compute a new assignment that no other member would
                // receive.
                (joined.leader, joined.members) = (leader, Vec::new());
            }
            return self.due.push((waiter, Answer::Joined(joined)));
        }
        if let Some(member) = self.members.get_mut(&id) {
            member.joins = Some(waiter);
        }
        self.rebalance(now);
    }

    fn check_share(
        &mut self,
        who: &Who,
        generation: i32,
        [protocol_type, protocol]: &[Option<Arc<str>>; 2],
    ) -> Result<(), ResponseError> {
        self.member(who)?;
        let differs = |said: &Option<Arc<str>>, is: &Arc<str>| said.as_ref().is_some_and(|said| said != is);
        if generation != self.generation {
            return Err(ResponseError::IllegalGeneration);
        }
        if differs(protocol_type, &self.protocol_type) || differs(protocol, &self.protocol) {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        if matches!(self.phase, Phase::Joining { .. }) {
            return Err(ResponseError::RebalanceInProgress);
        }
        Ok(())
    }

    /// Responds with the member's assignment once the leader has supplied it.
    fn share(&mut self, id: &Arc<str>, shares: Vec<(Arc<str>, Bytes)>, waiter: W, now: Instant) {
        if let Some(member) = self.members.get_mut(id) {
            (member.heard, member.has_asked) = (now, true);
            if let Some(before) = member.asks.replace(waiter) {
                self.due.push((before, Answer::Refused(ResponseError::RebalanceInProgress)));
            }
        }
        if let Phase::Sharing { since } = self.phase
            && self.leader == *id
        {
            for (id, share) in shares {
                if let Some(member) = self.members.get_mut(&id) {
                    member.share = share;
                }
            }
            self.phase = Phase::Stable { since };
        }
        if !matches!(self.phase, Phase::Stable { .. }) {
            return;
        }
        for member in self.members.values_mut() {
            let Some(waiter) = member.asks.take() else { continue };
            member.heard = now;
            let (protocol_type, protocol) = (self.protocol_type.clone(), self.protocol.clone());
            self.due.push((waiter, Answer::Share { protocol_type, protocol, share: member.share.clone() }));
        }
    }

    fn beat(&mut self, who: &Who, generation: i32, now: Instant) -> Result<(), ResponseError> {
        let (phase, current) = (self.phase, self.generation);
        let member = self.member(who)?;
        if generation != current {
            return Err(ResponseError::IllegalGeneration);
        }
        member.heard = now;
        if matches!(phase, Phase::Joining { .. }) { Err(ResponseError::RebalanceInProgress) } else { Ok(()) }
    }

    /// Removes a member. Admin tools identify it by instance ID alone.
    fn leave(&mut self, who: &Who, now: Instant) -> Result<(), ResponseError> {
        if self.expected.remove(&who.member).is_some() {
            return Ok(());
        }
        let id = match &who.instance {
            Some(instance) if who.member.is_empty() => self.holder(instance).cloned(),
            _ => self.member(who).map(|_| Some(who.member.clone()))?,
        };
        let id = id.ok_or(ResponseError::UnknownMemberId)?;
        self.remove(&id, now);
        Ok(())
    }

    fn remove(&mut self, id: &str, now: Instant) {
        let Some(member) = self.members.remove(id) else { return };
        let waiters = member.joins.into_iter().chain(member.asks);
        self.due.extend(waiters.map(|waiter| (waiter, Answer::Refused(ResponseError::UnknownMemberId))));
        self.rebalance(now);
    }

    /// Starts a rebalance, in which all members must rejoin.
    fn rebalance(&mut self, now: Instant) {
        let quiet = match self.phase {
            Phase::Joining { .. } => return,
            Phase::Empty => now + SETTLE,
            Phase::Sharing { .. } | Phase::Stable { .. } => now,
        };
        self.phase = Phase::Joining { since: now, quiet };
        for member in self.members.values_mut() {
            let Some(waiter) = member.asks.take() else { continue };
            member.heard = now;
            self.due.push((waiter, Answer::Refused(ResponseError::RebalanceInProgress)));
        }
    }

    /// Starts the next generation once all members have joined or the rebalance has timed out.
    fn go_on(&mut self, now: Instant) {
        let Phase::Joining { since, quiet } = self.phase else { return };
        let is_expected = |expected: &Expected| now < expected.since + EXPECTED;
        let has_all = self.members.values().all(|member| member.joins.is_some())
            && !self.expected.values().any(is_expected);
        let is_late = now >= since + self.patience();
        if !self.members.is_empty() && (now < quiet || !has_all && !is_late) {
            return;
        }
        // Static members that did not rejoin keep their place until their sessions expire.
        self.members.retain(|_, member| member.joins.is_some() || member.instance.is_some());
        if self.members.is_empty() {
            (self.phase, self.leader, self.protocol) = (Phase::Empty, Arc::default(), Arc::default());
            return;
        }
        let joins = |member: &Member<W>| member.joins.is_some();
        let Some(first) = self.members.iter().find(|(_, member)| joins(member)).map(|(id, _)| id.clone())
        else {
            self.phase = Phase::Joining { since: now, quiet: now };
            return;
        };
        if !self.members.get(&self.leader).is_some_and(joins) {
            self.leader = first;
        }
        self.generation = self.generation.wrapping_add(1).max(1);
        self.protocol = self.common_protocol();
        self.phase = Phase::Sharing { since: now };
        let have_joined = self.members.iter().filter(|(_, member)| joins(member));
        let told: Vec<Joined> = have_joined.map(|(id, _)| self.joined(id)).collect();
        for member in self.members.values_mut() {
            (member.share, member.has_asked) = (Bytes::new(), false);
        }
        for joined in told {
            let Some(member) = self.members.get_mut(&joined.member) else { continue };
            member.heard = now;
            self.due.extend(member.joins.take().map(|waiter| (waiter, Answer::Joined(joined))));
        }
    }

    /// Builds the join result for member `id`.
    fn joined(&self, id: &Arc<str>) -> Joined {
        let seen = |(id, member): (&Arc<str>, &Member<W>)| {
            let who = Who { member: id.clone(), instance: member.instance.clone() };
            (who, member.metadata(&self.protocol))
        };
        let is_leader = self.leader == *id;
        Joined {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            member: id.clone(),
            skips: false,
            members: if is_leader { self.members.iter().map(seen).collect() } else { Vec::new() },
        }
    }

    /// Selects the protocol that most members prefer among those that all support.
    fn common_protocol(&self) -> Arc<str> {
        let first = self.members.values().next().into_iter().flat_map(|member| &member.profile.protocols);
        let common: BTreeSet<&Arc<str>> = first
            .map(|protocol| &protocol.name)
            .filter(|name| self.members.values().all(|member| member.knows(name)))
            .collect();
        let mut votes: BTreeMap<&Arc<str>, usize> = BTreeMap::new();
        for member in self.members.values() {
            let mut names = member.profile.protocols.iter().map(|protocol| &protocol.name);
            if let Some(best) = names.find(|name| common.contains(name)) {
                *votes.entry(best).or_default() += 1;
            }
        }
        let best = votes.into_iter().max_by_key(|(_, votes)| *votes);
        best.map(|(name, _)| name.clone()).unwrap_or_default()
    }

    /// Returns the longest rebalance timeout of any member.
    fn patience(&self) -> Duration {
        self.members.values().map(|member| member.profile.patience).max().unwrap_or_default()
    }
}

impl<W> Classic<W> {
    /// The state that another coordinator needs to continue the current generation.
    pub fn to_stored(&self) -> v1::StoredClassicGroup {
        let protocol = |protocol: &Protocol| v1::StoredClassicProtocol {
            name: protocol.name.to_string(),
            metadata: protocol.metadata.clone(),
        };
        let member = |member: &Member<W>| v1::StoredClassicMember {
            instance: member.instance.as_deref().map(str::to_owned),
            client_id: member.profile.client.to_string(),
            host: member.profile.host.to_string(),
            session_timeout_ms: millis(member.profile.session),
            rebalance_timeout_ms: millis(member.profile.patience),
            protocols: member.profile.protocols.iter().map(protocol).collect(),
            assignment: member.share.clone(),
        };
        let phase = match self.phase {
            Phase::Empty | Phase::Joining { .. } => StoredPhase::Joining,
            Phase::Sharing { .. } => StoredPhase::Syncing,
            Phase::Stable { .. } => StoredPhase::Stable,
        };
        v1::StoredClassicGroup {
            phase: phase.into(),
            generation: self.generation,
            protocol_type: self.protocol_type.to_string(),
            protocol: self.protocol.to_string(),
            leader: self.leader.to_string(),
            members: self.members.iter().map(|(id, one)| (id.to_string(), member(one))).collect(),
        }
    }

    /// Restores a group. All timeouts start again at `now`.
    pub fn from_stored(stored: v1::StoredClassicGroup, now: Instant) -> Self {
        let phase = match stored.phase() {
            StoredPhase::Unspecified | StoredPhase::Joining => Phase::Joining { since: now, quiet: now },
            StoredPhase::Syncing => Phase::Sharing { since: now },
            StoredPhase::Stable => Phase::Stable { since: now },
        };
        // Bytes are copied, so that a member does not keep the whole row in memory.
        let protocol = |protocol: v1::StoredClassicProtocol| Protocol {
            name: protocol.name.into(),
            metadata: Bytes::copy_from_slice(&protocol.metadata),
        };
        let member = |member: v1::StoredClassicMember| Member {
            instance: member.instance.map(Arc::from),
            profile: Profile {
                client: member.client_id.into(),
                host: member.host.into(),
                session: Duration::from_millis(member.session_timeout_ms),
                patience: Duration::from_millis(member.rebalance_timeout_ms),
                protocols: member.protocols.into_iter().map(protocol).collect(),
            },
            share: Bytes::copy_from_slice(&member.assignment),
            heard: now,
            joins: None,
            asks: None,
            // The members of a stable group do not send SyncGroup again.
            has_asked: matches!(phase, Phase::Stable { .. }),
        };
        Self {
            phase,
            protocol_type: stored.protocol_type.into(),
            protocol: stored.protocol.into(),
            leader: stored.leader.into(),
            members: stored.members.into_iter().map(|(id, one)| (id.into(), member(one))).collect(),
            ..Self::new(stored.generation)
        }
    }
}

#[cfg(test)]
#[path = "classic_tests.rs"]
mod tests;
