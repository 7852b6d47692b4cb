//! A group whose members agree among themselves, by Kafka's classic protocol: all join, one of them, the leader, says who gets what, and each
//! fetches its share. Whoever comes or goes has all begin a new generation. Pure: ids and time come in.
//!
//! In: what members ask, each with whoever waits for the answer (`W`), and the time. Out: who is answered what. Must never let members of two
//! generations commit at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use meridian_wire::v1;
use v1::stored_classic_group::Phase as StoredPhase;

use super::{MEMBER_BYTES, MEMBERS};
use crate::queue_settings::millis;

/// A new group waits so long for more than the first, so that copies of a service that start together begin together.
const SETTLE: Duration = Duration::from_millis(100);
/// The same in all, while more and more come.
const SETTLE_IN_ALL: Duration = Duration::from_secs(1);
/// So long a generation waits for somebody who was given an id and has not joined by it yet.
const EXPECTED: Duration = Duration::from_secs(1);

/// Who asks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Who {
    /// The id that it was given. Empty: none yet.
    pub member: Arc<str>,
    /// The name that it has whenever it is started, if it has one.
    pub instance: Option<Arc<str>>,
}

/// A way to share the work that a member knows, and what it tells the leader for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocol {
    pub name: Arc<str>,
    pub metadata: Bytes,
}

/// What a member says of itself.
#[derive(Clone, Debug)]
pub struct Profile {
    /// What its client calls itself, and where that is.
    pub client: Arc<str>,
    pub host: Arc<str>,
    /// Who is not heard for so long is gone.
    pub session: Duration,
    /// So long a new generation waits for it.
    pub patience: Duration,
    /// The one that it likes best first.
    pub protocols: Vec<Protocol>,
}

/// A member comes, or comes again.
#[derive(Clone, Debug)]
pub struct Join {
    pub who: Who,
    /// Its id from now on, where it has none.
    pub new_id: Arc<str>,
    /// It hears its id first, and joins by that: nobody is left behind where its client tries again.
    pub needs_id: bool,
    /// It understands that it is the leader and has nothing to decide.
    pub may_skip: bool,
    /// What the group is for. `consumer`, but for Kafka Connect and the like.
    pub protocol_type: Arc<str>,
    pub profile: Profile,
}

/// What members ask for.
#[derive(Clone, Debug)]
pub enum Ask {
    Join(Join),
    /// Its share. The leader says with it who gets what.
    Share {
        who: Who,
        generation: i32,
        /// What it takes the group's type and protocol to be, if it says so.
        protocols: [Option<Arc<str>>; 2],
        shares: Vec<(Arc<str>, Bytes)>,
    },
    /// Whether all is as it was.
    Beat {
        who: Who,
        generation: i32,
    },
    Leave(Who),
}

/// A generation, as one of its members hears of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    pub generation: i32,
    pub protocol_type: Arc<str>,
    pub protocol: Arc<str>,
    pub leader: Arc<str>,
    /// The one that hears it.
    pub member: Arc<str>,
    /// The leader has nothing to decide: all shares stay.
    pub skips: bool,
    /// For the leader: all of them, with what they say for the protocol.
    pub members: Vec<(Who, Bytes)>,
}

/// What is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Joined(Joined),
    /// It is to join by this id.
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
    /// All are to join. Not before `quiet` is over.
    Joining { since: Instant, quiet: Instant },
    /// The leader is to say who gets what.
    Sharing { since: Instant },
    /// All work, once they have fetched their shares.
    Stable { since: Instant },
}

#[derive(Clone, Debug)]
pub struct Member<W> {
    pub instance: Option<Arc<str>>,
    pub profile: Profile,
    pub share: Bytes,
    heard: Instant,
    /// Waits for the generation to begin.
    joins: Option<W>,
    /// Waits for its share.
    asks: Option<W>,
    /// It has asked for its share in this generation.
    has_asked: bool,
}

impl<W> Member<W> {
    fn knows(&self, protocol: &str) -> bool {
        self.profile.protocols.iter().any(|known| *known.name == *protocol)
    }

    /// When it is gone if it is not heard; none: it waits for the group.
    fn ends(&self) -> Option<Instant> {
        let waits = self.joins.is_some() || self.asks.is_some();
        (!waits).then(|| self.heard + self.profile.session)
    }

    /// What it tells the leader.
    pub fn metadata(&self, protocol: &str) -> Bytes {
        let known = self.profile.protocols.iter().find(|known| *known.name == *protocol);
        known.map(|known| known.metadata.clone()).unwrap_or_default()
    }
}

/// Somebody who was given an id.
#[derive(Clone, Copy, Debug)]
struct Expected {
    since: Instant,
    until: Instant,
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Classic<W> {
    phase: Phase,
    generation: i32,
    protocol_type: Arc<str>,
    protocol: Arc<str>,
    leader: Arc<str>,
    members: BTreeMap<Arc<str>, Member<W>>,
    expected: BTreeMap<Arc<str>, Expected>,
    /// Answers that are not given yet.
    due: Vec<(W, Answer)>,
}

impl<W> Classic<W> {
    /// A group without members. Its first generation follows this one.
    pub fn new(generation: i32) -> Self {
        let (protocol_type, protocol, leader) = Default::default();
        let (members, expected, due) = Default::default();
        Self { phase: Phase::Empty, generation, protocol_type, protocol, leader, members, expected, due }
    }

    /// Takes what a member asks for. Who is answered now, which may be others.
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

    /// Does what time brings: who is silent or late is gone.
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

    /// When time brings something next, after [`Classic::pass`].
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

    /// Whether somebody may commit now. It is heard by that. Who is no member may as long as there are none.
    ///
    /// # Errors
    /// What its client is to be told.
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
            // It may not have its share any more.
            return Err(ResponseError::RebalanceInProgress);
        }
        member.heard = now;
        Ok(())
    }

    /// Has no members any more. Who waits is told why.
    pub fn disband(&mut self, why: ResponseError) -> Vec<(W, Answer)> {
        self.expected.clear();
        let members = std::mem::take(&mut self.members).into_values();
        let waiters = members.flat_map(|member| member.joins.into_iter().chain(member.asks));
        let told = waiters.map(|waiter| (waiter, Answer::Refused(why))).collect();
        self.phase = Phase::Empty;
        told
    }

    /// Whether nobody is here, or expected.
    pub fn is_unused(&self) -> bool {
        self.members.is_empty() && self.expected.is_empty()
    }

    /// All members, by their ids.
    pub fn members(&self) -> &BTreeMap<Arc<str>, Member<W>> {
        &self.members
    }

    /// What the group is for, and the protocol that its members have agreed on. Empty: none yet.
    pub fn protocols(&self) -> (&Arc<str>, &Arc<str>) {
        (&self.protocol_type, &self.protocol)
    }

    /// Kafka's word for how it is.
    pub fn state(&self) -> &'static str {
        match self.phase {
            Phase::Empty => "Empty",
            Phase::Joining { .. } => "PreparingRebalance",
            Phase::Sharing { .. } => "CompletingRebalance",
            Phase::Stable { .. } => "Stable",
        }
    }

    /// About how much memory it takes.
    pub fn bytes(&self) -> usize {
        let of = |member: &Member<W>| {
            let protocols = member.profile.protocols.iter();
            MEMBER_BYTES + member.share.len() + protocols.map(|known| known.metadata.len()).sum::<usize>()
        };
        self.members.values().map(of).sum::<usize>() + self.expected.len() * MEMBER_BYTES
    }

    /// The member that has an instance id.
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

    /// Whether a member can work with all others.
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

    /// A member comes again. Only where that changes something all others have to.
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
            // The leader does so where what there is to share has changed.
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

    /// A process takes the place of the one that had its instance id. Nobody else notices, if all work.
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
                // Whoever is told that it leads would decide anew, and nobody would hear of that.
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

    /// Gives a member its share, once the leader has said what that is.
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

    /// Tools name the instance alone.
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

    /// Has all join again.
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

    /// Begins the next generation, once all have joined or it is too late for the others.
    fn go_on(&mut self, now: Instant) {
        let Phase::Joining { since, quiet } = self.phase else { return };
        let is_expected = |expected: &Expected| now < expected.since + EXPECTED;
        let has_all = self.members.values().all(|member| member.joins.is_some())
            && !self.expected.values().any(is_expected);
        let is_late = now >= since + self.patience();
        if !self.members.is_empty() && (now < quiet || !has_all && !is_late) {
            return;
        }
        // The shares of those whose names stay wait for them until their sessions are over.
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

    /// The generation as one of its members hears of it.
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

    /// Of the protocols that all know the one that most like best.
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

    /// How long a new generation waits for all.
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
