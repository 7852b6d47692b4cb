//! State machine of a group that uses Kafka's consumer protocol (KIP-848), in which the coordinator assigns partitions.
//! It does no I/O; the caller passes in the time.
//!
//! Each heartbeat response can carry the member's assignment. A revoked partition is reassigned only after its owner
//! reports that it no longer owns it, or leaves. Commits for a partition are never accepted from two members.
//!
//! The protocol's report does not distinguish "released" from "not acquired yet". A member that omits a partition,
//! misses the response and then acts on its earlier assignment reads the partition alongside the next owner, as in
//! Kafka. Its commits are rejected, and its next heartbeat is fenced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use meridian_wire::v1;
use uuid::Uuid;

use super::assignors::{Assignor, Reader, TopicPartition};
use super::{MEMBER_BYTES, MEMBERS};
use crate::queue_settings::millis;

/// A member is removed after this long without a heartbeat.
const SESSION: Duration = Duration::from_secs(45);
/// Heartbeat interval, as in Kafka. librdkafka also uses it as the heartbeat's timeout, and then closes the connection. If that cancels an
/// OffsetFetch during a revocation, the client hangs until its rebalance timeout.
const STEADY: Duration = Duration::from_secs(5);
/// Heartbeat interval of a member that waits for its first partition, and so has no other request in flight.
const SOON: Duration = Duration::from_secs(1);
/// The epoch that a static member sends to leave temporarily.
pub const AWAY: i32 = -2;
/// Highest epoch; the next one is 1. librdkafka reads a member id up to the next zero byte, so the epoch's first byte
/// must be zero.
const LAST: i32 = 0xff_ffff;

/// A member's subscription pattern and the topics that it matched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Matched {
    pub pattern: Arc<str>,
    /// The catalog revision at which `names` was looked up.
    pub revision: u64,
    pub names: Arc<[Arc<str>]>,
}

impl Matched {
    /// Returns the approximate memory usage.
    pub fn bytes(&self) -> usize {
        const NAME: usize = 32;
        self.pattern.len() + self.names.iter().map(|name| NAME + name.len()).sum::<usize>()
    }
}

/// A member's heartbeat. Fields that are `None` are unchanged.
#[derive(Clone, Debug)]
pub struct Beat {
    pub member: Arc<str>,
    /// Epoch from the last response, or 0 if the member is joining and owns nothing.
    pub epoch: i32,
    pub instance: Option<Arc<str>>,
    pub rack: Option<Arc<str>>,
    /// Kafka client id.
    pub client: Arc<str>,
    pub host: Arc<str>,
    /// Time that the member may take to release revoked partitions.
    pub patience: Option<Duration>,
    /// Topics subscribed to by name.
    pub names: Option<Vec<Arc<str>>>,
    /// Topics subscribed to by pattern. `None` if the member has no pattern.
    pub matched: Option<Matched>,
    /// Partition count of each subscribed topic that exists.
    pub topics: BTreeMap<Uuid, i32>,
    pub assignor: Option<Assignor>,
    /// Partitions that the member reports as owned.
    pub owns: Option<BTreeSet<TopicPartition>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Told {
    pub epoch: i32,
    /// The member's full assignment. `None` once the member has acknowledged it.
    pub has: Option<BTreeSet<TopicPartition>>,
    /// Time until the next heartbeat is due.
    pub next: Duration,
}

#[derive(Clone, Debug)]
pub struct Member {
    pub instance: Option<Arc<str>>,
    pub rack: Option<Arc<str>>,
    pub client: Arc<str>,
    pub host: Arc<str>,
    pub names: Vec<Arc<str>>,
    pub matched: Option<Matched>,
    pub epoch: i32,
    /// Target assignment.
    pub target: BTreeSet<TopicPartition>,
    /// Assigned partitions, each with the epoch in which it was assigned.
    has: BTreeMap<TopicPartition, i32>,
    /// Revoked partitions that the member may not have released yet.
    gives_up: BTreeMap<TopicPartition, i32>,
    /// Start of the pending revocation.
    asked_back: Option<Instant>,
    /// Partitions that the member last reported as owned.
    reported: BTreeSet<TopicPartition>,
    topics: BTreeMap<Uuid, i32>,
    assignor: Option<Assignor>,
    patience: Duration,
    heard: Instant,
    /// Still accepted, because the member may have missed the last response.
    before: i32,
}

impl Member {
    /// Returns the partitions assigned to the member.
    pub fn has(&self) -> impl Iterator<Item = &TopicPartition> {
        self.has.keys()
    }

    fn is_settled(&self) -> bool {
        self.gives_up.is_empty() && self.has.len() == self.target.len()
    }

    /// Whether the member has reported its current assignment. A response can be lost, and the epoch does not change
    /// with every assignment.
    fn has_acknowledged(&self) -> bool {
        self.reported.iter().eq(self.has.keys())
    }

    /// Whether the member owned the partition in `epoch` and still does.
    fn has_since(&self, partition: &TopicPartition, epoch: i32) -> bool {
        let since = self.has.get(partition).or_else(|| self.gives_up.get(partition));
        since.is_some_and(|since| *since <= epoch)
    }

    /// Returns the session deadline or the revocation deadline, whichever is earlier.
    fn ends(&self) -> Instant {
        let silent = self.heard + SESSION;
        self.asked_back.map_or(silent, |since| silent.min(since + self.patience))
    }

    /// The member's state without its timers. A heartbeat that leaves this unchanged needs no write.
    pub fn to_stored(&self) -> v1::StoredModernMember {
        let strings = |names: &[Arc<str>]| -> Vec<String> { names.iter().map(ToString::to_string).collect() };
        v1::StoredModernMember {
            instance: self.instance.as_deref().map(str::to_owned),
            rack: self.rack.as_deref().map(str::to_owned),
            client_id: self.client.to_string(),
            host: self.host.to_string(),
            epoch: self.epoch,
            previous_epoch: self.before,
            rebalance_timeout_ms: millis(self.patience),
            assignor: self.assignor.map_or("", Assignor::name).to_owned(),
            topic_names: strings(&self.names),
            pattern: self.matched.as_ref().map(|matched| matched.pattern.to_string()),
            matched_names: self.matched.as_ref().map(|matched| strings(&matched.names)).unwrap_or_default(),
            partition_counts: self.topics.iter().map(|(topic, count)| (topic.to_string(), *count)).collect(),
            target: encode_partitions(self.target.iter().map(|partition| (partition, &0))),
            assigned: encode_partitions(self.has.iter()),
            revoking: encode_partitions(self.gives_up.iter()),
            reported: encode_partitions(self.reported.iter().map(|partition| (partition, &0))),
        }
    }

    fn from_stored(stored: v1::StoredModernMember, now: Instant) -> Self {
        let names: Arc<[Arc<str>]> = stored.matched_names.into_iter().map(Arc::<str>::from).collect();
        let topic = |(topic, count): (String, i32)| Some((Uuid::parse_str(&topic).ok()?, count));
        Self {
            instance: stored.instance.map(Arc::from),
            rack: stored.rack.map(Arc::from),
            client: stored.client_id.into(),
            host: stored.host.into(),
            names: stored.topic_names.into_iter().map(Arc::from).collect(),
            // Revision 0 makes the next heartbeat match the pattern again.
            matched: stored.pattern.map(|pattern| Matched { pattern: pattern.into(), revision: 0, names }),
            epoch: stored.epoch,
            target: decode_partitions(&stored.target).into_keys().collect(),
            has: decode_partitions(&stored.assigned),
            gives_up: decode_partitions(&stored.revoking),
            asked_back: (!stored.revoking.is_empty()).then_some(now),
            reported: decode_partitions(&stored.reported).into_keys().collect(),
            topics: stored.partition_counts.into_iter().filter_map(topic).collect(),
            assignor: Assignor::of(&stored.assignor),
            patience: Duration::from_millis(stored.rebalance_timeout_ms),
            heard: now,
            before: stored.previous_epoch,
        }
    }
}

/// Groups partitions by topic and by the epoch of their assignment.
fn encode_partitions<'a>(
    partitions: impl Iterator<Item = (&'a TopicPartition, &'a i32)>,
) -> Vec<v1::StoredKafkaPartitions> {
    let mut lists: BTreeMap<(Uuid, i32), Vec<i32>> = BTreeMap::new();
    for (partition, epoch) in partitions {
        lists.entry((partition.topic, *epoch)).or_default().push(partition.partition);
    }
    let lists = lists.into_iter().map(|((topic, epoch), partitions)| v1::StoredKafkaPartitions {
        topic_id: topic.as_bytes().to_vec().into(),
        epoch,
        partitions,
    });
    lists.collect()
}

/// Each partition with the epoch of its assignment.
fn decode_partitions(lists: &[v1::StoredKafkaPartitions]) -> BTreeMap<TopicPartition, i32> {
    let mut epochs = BTreeMap::new();
    for list in lists {
        let Ok(topic) = Uuid::from_slice(&list.topic_id) else { continue };
        for &partition in &list.partitions {
            epochs.insert(TopicPartition { topic, partition }, list.epoch);
        }
    }
    epochs
}

fn following(epoch: i32) -> i32 {
    epoch % LAST + 1
}

/// A group that uses the consumer protocol (KIP-848).
#[derive(Clone, Debug)]
pub struct Modern {
    /// Group epoch, incremented whenever the target assignment is recomputed.
    epoch: i32,
    assignor: Assignor,
    members: BTreeMap<Arc<str>, Member>,
}

impl Modern {
    /// Creates an empty group whose first epoch follows `epoch`.
    pub fn new(epoch: i32) -> Self {
        Self { epoch, assignor: Assignor::default(), members: BTreeMap::new() }
    }

    /// The state that another coordinator needs to continue with the same epochs and assignments.
    pub fn to_stored(&self) -> v1::StoredModernGroup {
        v1::StoredModernGroup {
            epoch: self.epoch,
            assignor: self.assignor.name().to_owned(),
            members: self.members.iter().map(|(id, member)| (id.to_string(), member.to_stored())).collect(),
        }
    }

    /// Restores a group. All timeouts start again at `now`.
    pub fn from_stored(stored: v1::StoredModernGroup, now: Instant) -> Self {
        let members = stored.members.into_iter();
        Self {
            epoch: stored.epoch,
            assignor: Assignor::of(&stored.assignor).unwrap_or_default(),
            members: members.map(|(id, member)| (id.into(), Member::from_stored(member, now))).collect(),
        }
    }

    /// Applies a member's heartbeat and returns the response.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub fn hear(&mut self, beat: Beat, now: Instant) -> Result<Told, ResponseError> {
        let comes = beat.epoch == 0;
        let is_new = if comes { self.admit(&beat, now)? } else { false };
        self.check(&beat)?;
        let says_what = beat.names.is_some() || beat.matched.is_some();
        let is_whole = comes || beat.patience.is_some() && says_what && beat.owns.is_some();
        let member = self.members.get_mut(&beat.member).ok_or(ResponseError::UnknownMemberId)?;
        let is_whole = is_whole || beat.epoch != member.epoch;
        let reads_as_before = member.topics == beat.topics;
        let assignor = beat.assignor.or(member.assignor);
        let has_changed = is_new || !reads_as_before || assignor != member.assignor;
        (member.topics, member.assignor, member.heard) = (beat.topics, assignor, now);
        (member.client, member.host, member.matched) = (beat.client, beat.host, beat.matched);
        member.rack = beat.rack.or(member.rack.take());
        member.names = beat.names.unwrap_or_else(|| std::mem::take(&mut member.names));
        member.patience = beat.patience.unwrap_or(member.patience);
        if has_changed {
            self.assign();
        }
        let has_news = self.settle(&beat.member, beat.owns.as_ref(), now);
        let member = self.members.get_mut(&beat.member).ok_or(ResponseError::UnknownMemberId)?;
        if let Some(owns) = beat.owns {
            member.reported = owns;
        }
        let is_settled = member.is_settled() && member.has_acknowledged();
        let is_waiting = !is_settled && member.has.is_empty() && member.gives_up.is_empty();
        Ok(Told {
            epoch: member.epoch,
            has: (is_whole || has_news || !is_settled).then(|| member.has.keys().copied().collect()),
            next: if is_waiting { SOON } else { STEADY },
        })
    }

    /// Removes a member. A static member that leaves temporarily keeps its assignment.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub fn leave(
        &mut self,
        id: &Arc<str>,
        instance: Option<&Arc<str>>,
        comes_back: bool,
    ) -> Result<(), ResponseError> {
        // Admin tools identify a member by its instance id only.
        let is_named =
            |member: &Member| id.is_empty() && instance.is_some() && member.instance.as_ref() == instance;
        let id = &self.members.iter().find(|(_, member)| is_named(member)).map_or(id, |(id, _)| id).clone();
        self.check_instance(id, instance)?;
        let member = self.members.get_mut(id).ok_or(ResponseError::UnknownMemberId)?;
        if comes_back && member.instance.is_some() {
            (member.epoch, member.before, member.asked_back) = (AWAY, AWAY, None);
            member.gives_up.clear();
        } else {
            self.members.remove(id);
            self.assign();
        }
        Ok(())
    }

    /// Removes members whose session timeout or rebalance timeout has expired.
    pub fn pass(&mut self, now: Instant) {
        let before = self.members.len();
        self.members.retain(|_, member| now < member.ends());
        if self.members.len() < before {
            self.assign();
        }
    }

    /// Removes all members.
    pub fn disband(&mut self) {
        self.members.clear();
    }

    /// Returns when `tick` must be called next.
    pub fn due_at(&self) -> Option<Instant> {
        self.members.values().map(Member::ends).min()
    }

    /// Checks that a member may commit these partitions, and refreshes its session. Non-members may commit only while
    /// the group is empty.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub fn check_commit(
        &mut self,
        id: &str,
        epoch: i32,
        partitions: &[TopicPartition],
        now: Instant,
    ) -> Result<(), ResponseError> {
        if epoch < 0 && self.members.is_empty() {
            return Ok(());
        }
        let member = self.members.get_mut(id).ok_or(ResponseError::UnknownMemberId)?;
        // The commit may have been in flight while the member's epoch changed.
        let had = |partition| epoch < member.epoch && member.has_since(partition, epoch);
        if epoch != member.epoch && !partitions.iter().all(had) {
            return Err(ResponseError::StaleMemberEpoch);
        }
        member.heard = now;
        Ok(())
    }

    /// Checks that a member may fetch committed offsets.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub fn check_fetch(&self, id: &str, epoch: i32) -> Result<(), ResponseError> {
        let member = self.members.get(id).ok_or(ResponseError::UnknownMemberId)?;
        if member.epoch == epoch { Ok(()) } else { Err(ResponseError::StaleMemberEpoch) }
    }

    /// Returns all members, keyed by id.
    pub fn members(&self) -> &BTreeMap<Arc<str>, Member> {
        &self.members
    }

    pub fn epoch(&self) -> i32 {
        self.epoch
    }

    pub fn assignor(&self) -> Assignor {
        self.assignor
    }

    /// Returns Kafka's name for the group state.
    pub fn state(&self) -> &'static str {
        let is_current = |member: &Member| member.epoch == self.epoch && member.has_acknowledged();
        let is_done = |member: &Member| member.is_settled() && (member.epoch == AWAY || is_current(member));
        if self.members.is_empty() {
            "Empty"
        } else if self.members.values().all(is_done) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    /// Returns the approximate memory usage.
    pub fn bytes(&self) -> usize {
        const PARTITION: usize = 64;
        let of = |member: &Member| {
            let names: usize = member.names.iter().map(|name| name.len()).sum();
            MEMBER_BYTES
                + names
                + member.matched.as_ref().map_or(0, Matched::bytes)
                + PARTITION
                    * (member.has.len() + member.gives_up.len() + member.target.len() + member.reported.len())
        };
        self.members.values().map(of).sum()
    }

    /// Adds a joining member, or resets a rejoining one. Returns whether the member is new, which requires a new
    /// assignment.
    fn admit(&mut self, beat: &Beat, now: Instant) -> Result<bool, ResponseError> {
        let holder = beat.instance.as_deref().and_then(|instance| self.holder(instance)).cloned();
        let mut is_new = false;
        if let Some(holder) = holder.filter(|holder| *holder != beat.member) {
            if self.members.get(&holder).is_some_and(|holder| holder.epoch != AWAY) {
                return Err(ResponseError::UnreleasedInstanceId);
            }
            let before = self.members.remove(&holder);
            self.members.extend(before.map(|before| (beat.member.clone(), before)));
        } else if !self.members.contains_key(&beat.member) {
            if self.members.len() >= MEMBERS {
                return Err(ResponseError::GroupMaxSizeReached);
            }
            is_new = true;
            let member = Member {
                instance: beat.instance.clone(),
                rack: None,
                client: beat.client.clone(),
                host: beat.host.clone(),
                names: Vec::new(),
                matched: None,
                epoch: 0,
                target: BTreeSet::new(),
                has: BTreeMap::new(),
                gives_up: BTreeMap::new(),
                asked_back: None,
                reported: BTreeSet::new(),
                topics: BTreeMap::new(),
                assignor: None,
                patience: SESSION,
                heard: now,
                before: 0,
            };
            self.members.insert(beat.member.clone(), member);
        }
        if let Some(member) = self.members.get_mut(&beat.member) {
            (member.epoch, member.before, member.asked_back) = (0, 0, None);
            member.has.clear();
            member.gives_up.clear();
        }
        Ok(is_new)
    }

    /// Returns the id of the member with this instance id.
    fn holder(&self, instance: &str) -> Option<&Arc<str>> {
        let has = |member: &Member| member.instance.as_deref() == Some(instance);
        self.members.iter().find(|(_, member)| has(member)).map(|(id, _)| id)
    }

    fn check_instance(&self, id: &Arc<str>, instance: Option<&Arc<str>>) -> Result<(), ResponseError> {
        let Some(instance) = instance else { return Ok(()) };
        match self.holder(instance) {
            Some(holder) if holder != id => Err(ResponseError::FencedInstanceId),
            Some(_) => Ok(()),
            None => Err(ResponseError::UnknownMemberId),
        }
    }

    fn check(&self, beat: &Beat) -> Result<(), ResponseError> {
        self.check_instance(&beat.member, beat.instance.as_ref())?;
        let member = self.members.get(&beat.member).ok_or(ResponseError::UnknownMemberId)?;
        // The last response may have been lost.
        let owns = |owns: &BTreeSet<TopicPartition>| owns.iter().all(|own| member.has.contains_key(own));
        let missed_one = beat.epoch == member.before && beat.owns.as_ref().is_some_and(owns);
        if beat.epoch == member.epoch || missed_one { Ok(()) } else { Err(ResponseError::FencedMemberEpoch) }
    }

    /// Increments the group epoch and recomputes the target assignment.
    fn assign(&mut self) {
        self.epoch = following(self.epoch);
        let mut votes: BTreeMap<Assignor, usize> = BTreeMap::new();
        for assignor in self.members.values().filter_map(|member| member.assignor) {
            *votes.entry(assignor).or_default() += 1;
        }
        let best = votes.into_iter().max_by_key(|(_, votes)| *votes);
        self.assignor = best.map(|(assignor, _)| assignor).unwrap_or_default();
        let mut members: Vec<(&Arc<str>, &mut Member)> = self.members.iter_mut().collect();
        // Sort by instance id where there is one, so that ranges are stable across restarts.
        members.sort_by_cached_key(|(id, member)| member.instance.clone().unwrap_or_else(|| (*id).clone()));
        let readers =
            members.iter().map(|(_, member)| Reader { topics: &member.topics, had: &member.target });
        let targets = self.assignor.share(&readers.collect::<Vec<_>>());
        for ((_, member), target) in members.into_iter().zip(targets) {
            member.target = target;
        }
    }

    /// Moves a member towards its target assignment. Returns whether its assignment changed.
    fn settle(&mut self, id: &Arc<str>, owns: Option<&BTreeSet<TopicPartition>>, now: Instant) -> bool {
        let has = |member: &Member, wanted: &TopicPartition| {
            member.has.contains_key(wanted) || member.gives_up.contains_key(wanted)
        };
        let is_free = |wanted: &TopicPartition| {
            !self.members.iter().any(|(other, member)| other != id && has(member, wanted))
        };
        let Some(member) = self.members.get(id) else { return false };
        let wanted = member.target.iter().filter(|wanted| !member.has.contains_key(*wanted));
        let free: Vec<TopicPartition> = wanted.filter(|wanted| is_free(wanted)).copied().collect();
        let Some(member) = self.members.get_mut(id) else { return false };
        let told = member.epoch;
        let has_given_up =
            |owns: &BTreeSet<TopicPartition>| !member.gives_up.keys().any(|one| owns.contains(one));
        if !member.gives_up.is_empty() && owns.is_some_and(has_given_up) {
            member.gives_up.clear();
            // The released partitions go to other members now, so commits with the old epoch must be rejected.
            (member.epoch, member.asked_back) = (following(told), None);
        }
        let target = &member.target;
        let lost: Vec<_> = member.has.extract_if(.., |one, _| !target.contains(one)).collect();
        let found: Vec<_> = member.gives_up.extract_if(.., |one, _| target.contains(one)).collect();
        let mut has_news = !lost.is_empty() || !found.is_empty();
        member.gives_up.extend(lost);
        member.has.extend(found);
        if member.gives_up.is_empty() {
            (member.epoch, member.asked_back) = (self.epoch, None);
            for partition in free {
                has_news |= !member.has.contains_key(&partition);
                member.has.entry(partition).or_insert(self.epoch);
            }
        } else {
            // The member must release its revoked partitions before it gets new ones.
            member.asked_back.get_or_insert(now);
        }
        if member.epoch != told {
            member.before = told;
        }
        has_news
    }
}

#[cfg(test)]
#[path = "modern_tests.rs"]
mod tests;
