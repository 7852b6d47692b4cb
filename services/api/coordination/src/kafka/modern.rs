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

use super::assignors::{Assignor, Subscriber, TopicPartition};
use super::{MAX_MEMBERS_PER_GROUP, MEMBER_OVERHEAD_BYTES};
use crate::queue_settings::saturating_millis;

/// A member is removed after this long without a heartbeat.
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
/// The heartbeat interval, the same as Kafka's. A shorter one is unsafe, because librdkafka also uses the interval as
/// the heartbeat's timeout, and closes the connection on a timeout. If the close cancels an `OffsetFetch` during a
/// revocation, the client hangs until its rebalance timeout.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Short heartbeat interval for a member that is waiting for its first partition. Such a member has no other request in
/// flight.
const HEARTBEAT_INTERVAL_WHILE_UNASSIGNED: Duration = Duration::from_secs(1);
/// The epoch that a static member sends to leave temporarily.
pub const STATIC_LEAVE_EPOCH: i32 = -2;
/// Highest epoch, after which the epoch wraps to 1. The epoch's first byte on the wire must be zero, because librdkafka
/// reads the member id up to the next zero byte.
const MAX_EPOCH: i32 = 0xff_ffff;

/// A member's subscription pattern and the topics that it matched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicPatternMatch {
    pub pattern: Arc<str>,
    /// The catalog revision at which `topic_names` was looked up.
    pub catalog_revision: u64,
    pub topic_names: Arc<[Arc<str>]>,
}

impl TopicPatternMatch {
    /// Returns the approximate memory usage.
    pub fn memory_bytes(&self) -> usize {
        const NAME_OVERHEAD_BYTES: usize = 32;
        self.pattern.len()
            + self.topic_names.iter().map(|name| NAME_OVERHEAD_BYTES + name.len()).sum::<usize>()
    }
}

/// A member's heartbeat. Fields that are `None` are unchanged.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    pub member_id: Arc<str>,
    /// Epoch from the last response, or 0 if the member is joining and owns nothing.
    pub epoch: i32,
    pub instance_id: Option<Arc<str>>,
    pub rack: Option<Arc<str>>,
    /// Kafka client id.
    pub client_id: Arc<str>,
    pub client_host: Arc<str>,
    /// Time that the member may take to release revoked partitions.
    pub rebalance_timeout: Option<Duration>,
    /// Topics subscribed to by name.
    pub topic_names: Option<Vec<Arc<str>>>,
    /// Topics subscribed to by pattern. `None` if the member has no pattern.
    pub pattern_match: Option<TopicPatternMatch>,
    /// Partition count of each subscribed topic that exists.
    pub partition_count_by_topic: BTreeMap<Uuid, i32>,
    pub assignor: Option<Assignor>,
    /// Partitions that the member reports as owned.
    pub owned_partitions: Option<BTreeSet<TopicPartition>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeartbeatResponse {
    pub epoch: i32,
    /// The member's full assignment. `None` once the member has acknowledged it.
    pub assignment: Option<BTreeSet<TopicPartition>>,
    /// Time until the next heartbeat is due.
    pub heartbeat_interval: Duration,
}

#[derive(Clone, Debug)]
pub struct Member {
    pub instance_id: Option<Arc<str>>,
    pub rack: Option<Arc<str>>,
    pub client_id: Arc<str>,
    pub client_host: Arc<str>,
    pub topic_names: Vec<Arc<str>>,
    pub pattern_match: Option<TopicPatternMatch>,
    pub epoch: i32,
    /// The partitions that the member should own once the rebalance completes.
    pub target_assignment: BTreeSet<TopicPartition>,
    /// Assigned partitions, each with the epoch in which it was assigned.
    assigned_partitions: BTreeMap<TopicPartition, i32>,
    /// Revoked partitions that the member may not have released yet.
    revoking_partitions: BTreeMap<TopicPartition, i32>,
    /// Start of the pending revocation.
    revoking_since: Option<Instant>,
    /// Partitions that the member last reported as owned.
    reported_owned_partitions: BTreeSet<TopicPartition>,
    partition_count_by_topic: BTreeMap<Uuid, i32>,
    assignor: Option<Assignor>,
    rebalance_timeout: Duration,
    last_heartbeat: Instant,
    /// The member's epoch before its last change. Still accepted, because the member may have missed the last response.
    previous_epoch: i32,
}

impl Member {
    /// Returns the partitions assigned to the member.
    pub fn assignment(&self) -> impl Iterator<Item = &TopicPartition> {
        self.assigned_partitions.keys()
    }

    fn is_reconciled(&self) -> bool {
        self.revoking_partitions.is_empty() && self.assigned_partitions.len() == self.target_assignment.len()
    }

    /// Whether the member has reported owning exactly its assigned partitions. Its epoch does not show this, because an
    /// assignment can change within an epoch.
    fn has_acknowledged_assignment(&self) -> bool {
        self.reported_owned_partitions.iter().eq(self.assigned_partitions.keys())
    }

    /// Whether the member owned the partition in `epoch` and still does.
    fn has_owned_since(&self, partition: &TopicPartition, epoch: i32) -> bool {
        let assigned_epoch =
            self.assigned_partitions.get(partition).or_else(|| self.revoking_partitions.get(partition));
        assigned_epoch.is_some_and(|assigned_epoch| *assigned_epoch <= epoch)
    }

    /// Returns the session deadline or the revocation deadline, whichever is earlier.
    fn expires_at(&self) -> Instant {
        let session_deadline = self.last_heartbeat + SESSION_TIMEOUT;
        self.revoking_since
            .map_or(session_deadline, |since| session_deadline.min(since + self.rebalance_timeout))
    }

    /// The member's state without its timers. A heartbeat that leaves this unchanged needs no write.
    pub fn to_stored(&self) -> v1::StoredModernMember {
        let to_strings = |topic_name_bytes: &[Arc<str>]| -> Vec<String> {
            topic_name_bytes.iter().map(ToString::to_string).collect()
        };
        v1::StoredModernMember {
            instance: self.instance_id.as_deref().map(str::to_owned),
            rack: self.rack.as_deref().map(str::to_owned),
            client_id: self.client_id.to_string(),
            host: self.client_host.to_string(),
            epoch: self.epoch,
            previous_epoch: self.previous_epoch,
            rebalance_timeout_ms: saturating_millis(self.rebalance_timeout),
            assignor: self.assignor.map_or("", Assignor::name).to_owned(),
            topic_names: to_strings(&self.topic_names),
            pattern: self.pattern_match.as_ref().map(|matched| matched.pattern.to_string()),
            matched_names: self
                .pattern_match
                .as_ref()
                .map(|matched| to_strings(&matched.topic_names))
                .unwrap_or_default(),
            partition_counts: self
                .partition_count_by_topic
                .iter()
                .map(|(topic, count)| (topic.to_string(), *count))
                .collect(),
            target: encode_partitions(self.target_assignment.iter().map(|partition| (partition, &0))),
            assigned: encode_partitions(self.assigned_partitions.iter()),
            revoking: encode_partitions(self.revoking_partitions.iter()),
            reported: encode_partitions(
                self.reported_owned_partitions.iter().map(|partition| (partition, &0)),
            ),
        }
    }

    fn from_stored(stored: v1::StoredModernMember, now: Instant) -> Self {
        let topic_names: Arc<[Arc<str>]> = stored.matched_names.into_iter().map(Arc::<str>::from).collect();
        let decode_topic = |(topic, count): (String, i32)| Some((Uuid::parse_str(&topic).ok()?, count));
        Self {
            instance_id: stored.instance.map(Arc::from),
            rack: stored.rack.map(Arc::from),
            client_id: stored.client_id.into(),
            client_host: stored.host.into(),
            topic_names: stored.topic_names.into_iter().map(Arc::from).collect(),
            // Set the revision to 0, so that the next heartbeat re-evaluates which topics match the pattern.
            pattern_match: stored.pattern.map(|pattern| TopicPatternMatch {
                pattern: pattern.into(),
                catalog_revision: 0,
                topic_names,
            }),
            epoch: stored.epoch,
            target_assignment: decode_partition_epochs(&stored.target).into_keys().collect(),
            assigned_partitions: decode_partition_epochs(&stored.assigned),
            revoking_partitions: decode_partition_epochs(&stored.revoking),
            revoking_since: (!stored.revoking.is_empty()).then_some(now),
            reported_owned_partitions: decode_partition_epochs(&stored.reported).into_keys().collect(),
            partition_count_by_topic: stored.partition_counts.into_iter().filter_map(decode_topic).collect(),
            assignor: Assignor::from_name(&stored.assignor),
            rebalance_timeout: Duration::from_millis(stored.rebalance_timeout_ms),
            last_heartbeat: now,
            previous_epoch: stored.previous_epoch,
        }
    }
}

/// Converts partitions and their assignment epochs to the stored form: one list for each topic and epoch.
fn encode_partitions<'a>(
    partitions: impl Iterator<Item = (&'a TopicPartition, &'a i32)>,
) -> Vec<v1::StoredKafkaPartitions> {
    let mut partition_lists: BTreeMap<(Uuid, i32), Vec<i32>> = BTreeMap::new();
    for (partition, epoch) in partitions {
        partition_lists.entry((partition.topic, *epoch)).or_default().push(partition.partition);
    }
    let partition_lists = partition_lists.into_iter().map(|((topic, epoch), partitions)| {
        v1::StoredKafkaPartitions { topic_id: topic.as_bytes().to_vec().into(), epoch, partitions }
    });
    partition_lists.collect()
}

/// Decodes stored partition lists into a map from each partition to the epoch in which it was assigned.
fn decode_partition_epochs(lists: &[v1::StoredKafkaPartitions]) -> BTreeMap<TopicPartition, i32> {
    let mut epochs = BTreeMap::new();
    for list in lists {
        let Ok(topic) = Uuid::from_slice(&list.topic_id) else { continue };
        for &partition in &list.partitions {
            epochs.insert(TopicPartition { topic, partition }, list.epoch);
        }
    }
    epochs
}

fn next_epoch_wrapping(epoch: i32) -> i32 {
    epoch % MAX_EPOCH + 1
}

/// A group that uses the consumer protocol (KIP-848).
#[derive(Clone, Debug)]
pub struct ConsumerGroup {
    /// Group epoch, incremented whenever the target assignment is recomputed.
    epoch: i32,
    assignor: Assignor,
    members: BTreeMap<Arc<str>, Member>,
}

impl ConsumerGroup {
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
            assignor: Assignor::from_name(&stored.assignor).unwrap_or_default(),
            members: members.map(|(id, member)| (id.into(), Member::from_stored(member, now))).collect(),
        }
    }

    /// Applies a member's heartbeat and returns the response.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub fn handle_heartbeat(
        &mut self,
        heartbeat: Heartbeat,
        now: Instant,
    ) -> Result<HeartbeatResponse, ResponseError> {
        let is_join = heartbeat.epoch == 0;
        let is_new_member = if is_join { self.admit_member(&heartbeat, now)? } else { false };
        self.check_heartbeat(&heartbeat)?;
        let has_subscription = heartbeat.topic_names.is_some() || heartbeat.pattern_match.is_some();
        let needs_full_response = is_join
            || heartbeat.rebalance_timeout.is_some()
                && has_subscription
                && heartbeat.owned_partitions.is_some();
        let member = self.members.get_mut(&heartbeat.member_id).ok_or(ResponseError::UnknownMemberId)?;
        let needs_full_response = needs_full_response || heartbeat.epoch != member.epoch;
        let is_same_subscription = member.partition_count_by_topic == heartbeat.partition_count_by_topic;
        let assignor = heartbeat.assignor.or(member.assignor);
        let has_changed = is_new_member || !is_same_subscription || assignor != member.assignor;
        (member.partition_count_by_topic, member.assignor, member.last_heartbeat) =
            (heartbeat.partition_count_by_topic, assignor, now);
        (member.client_id, member.client_host, member.pattern_match) =
            (heartbeat.client_id, heartbeat.client_host, heartbeat.pattern_match);
        member.rack = heartbeat.rack.or(member.rack.take());
        member.topic_names = heartbeat.topic_names.unwrap_or_else(|| std::mem::take(&mut member.topic_names));
        member.rebalance_timeout = heartbeat.rebalance_timeout.unwrap_or(member.rebalance_timeout);
        if has_changed {
            self.recompute_assignment();
        }
        let assignment_changed =
            self.reconcile(&heartbeat.member_id, heartbeat.owned_partitions.as_ref(), now);
        let member = self.members.get_mut(&heartbeat.member_id).ok_or(ResponseError::UnknownMemberId)?;
        if let Some(owned) = heartbeat.owned_partitions {
            member.reported_owned_partitions = owned;
        }
        let is_reconciled = member.is_reconciled() && member.has_acknowledged_assignment();
        let is_waiting =
            !is_reconciled && member.assigned_partitions.is_empty() && member.revoking_partitions.is_empty();
        Ok(HeartbeatResponse {
            epoch: member.epoch,
            assignment: (needs_full_response || assignment_changed || !is_reconciled)
                .then(|| member.assigned_partitions.keys().copied().collect()),
            heartbeat_interval: if is_waiting {
                HEARTBEAT_INTERVAL_WHILE_UNASSIGNED
            } else {
                HEARTBEAT_INTERVAL
            },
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
        is_temporary: bool,
    ) -> Result<(), ResponseError> {
        // Admin tools identify a member by its instance id only.
        let matches_instance =
            |member: &Member| id.is_empty() && instance.is_some() && member.instance_id.as_ref() == instance;
        let id = &self
            .members
            .iter()
            .find(|(_, member)| matches_instance(member))
            .map_or(id, |(id, _)| id)
            .clone();
        self.check_instance_id(id, instance)?;
        let member = self.members.get_mut(id).ok_or(ResponseError::UnknownMemberId)?;
        if is_temporary && member.instance_id.is_some() {
            (member.epoch, member.previous_epoch, member.revoking_since) =
                (STATIC_LEAVE_EPOCH, STATIC_LEAVE_EPOCH, None);
            member.revoking_partitions.clear();
        } else {
            self.members.remove(id);
            self.recompute_assignment();
        }
        Ok(())
    }

    /// Removes members whose session timeout or rebalance timeout has expired.
    pub fn tick(&mut self, now: Instant) {
        let previous_member_count = self.members.len();
        self.members.retain(|_, member| now < member.expires_at());
        if self.members.len() < previous_member_count {
            self.recompute_assignment();
        }
    }

    /// Removes all members.
    pub fn remove_all_members(&mut self) {
        self.members.clear();
    }

    /// Returns when `tick` must be called next.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.members.values().map(Member::expires_at).min()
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
        // Accept an older epoch for partitions that the member still owns, because the commit may have been in flight
        // when the epoch changed.
        let has_owned_since_epoch =
            |partition| epoch < member.epoch && member.has_owned_since(partition, epoch);
        if epoch != member.epoch && !partitions.iter().all(has_owned_since_epoch) {
            return Err(ResponseError::StaleMemberEpoch);
        }
        member.last_heartbeat = now;
        Ok(())
    }

    /// Checks that a member may fetch committed offsets.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub fn check_offset_fetch(&self, id: &str, epoch: i32) -> Result<(), ResponseError> {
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
        let has_acknowledged_current_epoch =
            |member: &Member| member.epoch == self.epoch && member.has_acknowledged_assignment();
        let is_stable = |member: &Member| {
            member.is_reconciled()
                && (member.epoch == STATIC_LEAVE_EPOCH || has_acknowledged_current_epoch(member))
        };
        if self.members.is_empty() {
            "Empty"
        } else if self.members.values().all(is_stable) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    /// Returns the approximate memory usage.
    pub fn memory_bytes(&self) -> usize {
        const ESTIMATED_BYTES_PER_PARTITION: usize = 64;
        let estimate_member_bytes = |member: &Member| {
            let topic_name_bytes: usize = member.topic_names.iter().map(|name| name.len()).sum();
            MEMBER_OVERHEAD_BYTES
                + topic_name_bytes
                + member.pattern_match.as_ref().map_or(0, TopicPatternMatch::memory_bytes)
                + ESTIMATED_BYTES_PER_PARTITION
                    * (member.assigned_partitions.len()
                        + member.revoking_partitions.len()
                        + member.target_assignment.len()
                        + member.reported_owned_partitions.len())
        };
        self.members.values().map(estimate_member_bytes).sum()
    }

    /// Adds a joining member, or resets the state of a rejoining one. Returns `true` if the member is new, in which
    /// case the group's assignment must be recomputed.
    fn admit_member(&mut self, heartbeat: &Heartbeat, now: Instant) -> Result<bool, ResponseError> {
        let static_member_id =
            heartbeat.instance_id.as_deref().and_then(|instance| self.find_static_member(instance)).cloned();
        let mut is_new_member = false;
        if let Some(static_member_id) =
            static_member_id.filter(|static_member_id| *static_member_id != heartbeat.member_id)
        {
            if self.members.get(&static_member_id).is_some_and(|member| member.epoch != STATIC_LEAVE_EPOCH) {
                return Err(ResponseError::UnreleasedInstanceId);
            }
            let previous_member = self.members.remove(&static_member_id);
            self.members.extend(
                previous_member.map(|previous_member| (heartbeat.member_id.clone(), previous_member)),
            );
        } else if !self.members.contains_key(&heartbeat.member_id) {
            if self.members.len() >= MAX_MEMBERS_PER_GROUP {
                return Err(ResponseError::GroupMaxSizeReached);
            }
            is_new_member = true;
            let member = Member {
                instance_id: heartbeat.instance_id.clone(),
                rack: None,
                client_id: heartbeat.client_id.clone(),
                client_host: heartbeat.client_host.clone(),
                topic_names: Vec::new(),
                pattern_match: None,
                epoch: 0,
                target_assignment: BTreeSet::new(),
                assigned_partitions: BTreeMap::new(),
                revoking_partitions: BTreeMap::new(),
                revoking_since: None,
                reported_owned_partitions: BTreeSet::new(),
                partition_count_by_topic: BTreeMap::new(),
                assignor: None,
                rebalance_timeout: SESSION_TIMEOUT,
                last_heartbeat: now,
                previous_epoch: 0,
            };
            self.members.insert(heartbeat.member_id.clone(), member);
        }
        if let Some(member) = self.members.get_mut(&heartbeat.member_id) {
            (member.epoch, member.previous_epoch, member.revoking_since) = (0, 0, None);
            member.assigned_partitions.clear();
            member.revoking_partitions.clear();
        }
        Ok(is_new_member)
    }

    /// Returns the id of the member with this instance id.
    fn find_static_member(&self, instance: &str) -> Option<&Arc<str>> {
        let has_instance = |member: &Member| member.instance_id.as_deref() == Some(instance);
        self.members.iter().find(|(_, member)| has_instance(member)).map(|(id, _)| id)
    }

    fn check_instance_id(&self, id: &Arc<str>, instance: Option<&Arc<str>>) -> Result<(), ResponseError> {
        let Some(instance) = instance else { return Ok(()) };
        match self.find_static_member(instance) {
            Some(static_member_id) if static_member_id != id => Err(ResponseError::FencedInstanceId),
            Some(_) => Ok(()),
            None => Err(ResponseError::UnknownMemberId),
        }
    }

    fn check_heartbeat(&self, heartbeat: &Heartbeat) -> Result<(), ResponseError> {
        self.check_instance_id(&heartbeat.member_id, heartbeat.instance_id.as_ref())?;
        let member = self.members.get(&heartbeat.member_id).ok_or(ResponseError::UnknownMemberId)?;
        // The member may have missed the last response. Accept its previous epoch if every partition that the member
        // claims to own is still assigned to it.
        let owns_only_assigned = |owned: &BTreeSet<TopicPartition>| {
            owned.iter().all(|partition| member.assigned_partitions.contains_key(partition))
        };
        let missed_response = heartbeat.epoch == member.previous_epoch
            && heartbeat.owned_partitions.as_ref().is_some_and(owns_only_assigned);
        if heartbeat.epoch == member.epoch || missed_response {
            Ok(())
        } else {
            Err(ResponseError::FencedMemberEpoch)
        }
    }

    /// Increments the group epoch and recomputes the target assignment.
    fn recompute_assignment(&mut self) {
        self.epoch = next_epoch_wrapping(self.epoch);
        let mut assignor_votes: BTreeMap<Assignor, usize> = BTreeMap::new();
        for assignor in self.members.values().filter_map(|member| member.assignor) {
            *assignor_votes.entry(assignor).or_default() += 1;
        }
        let preferred_assignor = assignor_votes.into_iter().max_by_key(|(_, votes)| *votes);
        self.assignor = preferred_assignor.map(|(assignor, _)| assignor).unwrap_or_default();
        let mut members: Vec<(&Arc<str>, &mut Member)> = self.members.iter_mut().collect();
        // Sort by instance id where there is one, so that ranges are stable across restarts.
        members
            .sort_by_cached_key(|(id, member)| member.instance_id.clone().unwrap_or_else(|| (*id).clone()));
        let subscribers = members.iter().map(|(_, member)| Subscriber {
            partition_count_by_topic: &member.partition_count_by_topic,
            previous_assignment: &member.target_assignment,
        });
        let target_assignments = self.assignor.assign(&subscribers.collect::<Vec<_>>());
        for ((_, member), target) in members.into_iter().zip(target_assignments) {
            member.target_assignment = target;
        }
    }

    /// Moves a member towards its target assignment. Returns whether its assignment changed.
    fn reconcile(&mut self, id: &Arc<str>, owned: Option<&BTreeSet<TopicPartition>>, now: Instant) -> bool {
        let owns_partition = |member: &Member, candidate: &TopicPartition| {
            member.assigned_partitions.contains_key(candidate)
                || member.revoking_partitions.contains_key(candidate)
        };
        let is_unowned_by_others = |candidate: &TopicPartition| {
            !self.members.iter().any(|(other, member)| other != id && owns_partition(member, candidate))
        };
        let Some(member) = self.members.get(id) else { return false };
        let candidate = member
            .target_assignment
            .iter()
            .filter(|candidate| !member.assigned_partitions.contains_key(*candidate));
        let free_partitions: Vec<TopicPartition> =
            candidate.filter(|candidate| is_unowned_by_others(candidate)).copied().collect();
        let Some(member) = self.members.get_mut(id) else { return false };
        let old_epoch = member.epoch;
        let has_released_revoked_partitions = |owned: &BTreeSet<TopicPartition>| {
            !member.revoking_partitions.keys().any(|topic_partition| owned.contains(topic_partition))
        };
        if !member.revoking_partitions.is_empty() && owned.is_some_and(has_released_revoked_partitions) {
            member.revoking_partitions.clear();
            // Advance the member's epoch, so that its late commits for the released partitions are rejected.
            (member.epoch, member.revoking_since) = (next_epoch_wrapping(old_epoch), None);
        }
        let target_partitions = &member.target_assignment;
        let revoked_partitions: Vec<_> = member
            .assigned_partitions
            .extract_if(.., |topic_partition, _| !target_partitions.contains(topic_partition))
            .collect();
        let unrevoked_partitions: Vec<_> = member
            .revoking_partitions
            .extract_if(.., |topic_partition, _| target_partitions.contains(topic_partition))
            .collect();
        let mut assignment_changed = !revoked_partitions.is_empty() || !unrevoked_partitions.is_empty();
        member.revoking_partitions.extend(revoked_partitions);
        member.assigned_partitions.extend(unrevoked_partitions);
        if member.revoking_partitions.is_empty() {
            (member.epoch, member.revoking_since) = (self.epoch, None);
            for partition in free_partitions {
                assignment_changed |= !member.assigned_partitions.contains_key(&partition);
                member.assigned_partitions.entry(partition).or_insert(self.epoch);
            }
        } else {
            // The member must release its revoked partitions before it gets new ones.
            member.revoking_since.get_or_insert(now);
        }
        if member.epoch != old_epoch {
            member.previous_epoch = old_epoch;
        }
        assignment_changed
    }
}

#[cfg(test)]
#[path = "modern_tests.rs"]
mod tests;
