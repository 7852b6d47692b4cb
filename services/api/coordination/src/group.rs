//! The coordinator's state machine for a consumer group: members, partition assignment and committed positions.
//!
//! Changes must be written to the log before members are notified. A partition is never assigned to a new member while
//! its previous owner may still commit a position for it.

mod rebalance;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_types::mutant::NodeMutant;
use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, RegionId, Timestamp};

use super::colocation::PartitionColocation;
use super::group_filter::GroupFilter;
use super::kafka::stored::PROXY_MEMBER_INSTANCE_ID;
use super::queue_settings::QueueSettings;
use super::subscription::OriginFilter;

/// Time that a member has to finish its work on a revoked partition.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(300);
/// Time allowed for a region to notify a global group's members after the region stops serving the group.
const TIME_TO_NOTIFY_MEMBERS_MS: u64 = 1000;

/// The current monotonic and wall-clock time. Sessions are measured with the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct CurrentTime {
    pub instant: Instant,
    pub wall_time: Timestamp,
}

/// The current time, together with the latest HLC stored in each partition.
#[derive(Clone, Copy)]
pub struct TimeAndPartitionHlcs<'a> {
    pub now: CurrentTime,
    /// Returns the HLC (hybrid logical clock time) of a partition's last event. Unlike the wall clock, an HLC never
    /// goes back.
    pub last_hlc: &'a dyn Fn(Partition) -> Hlc,
}

impl TimeAndPartitionHlcs<'_> {
    /// Returns an HLC later than that of every event stored in the partition so far.
    fn hlc_upper_bound(self, partition: Partition) -> Hlc {
        (self.last_hlc)(partition).tick(self.now.wall_time)
    }
}

/// Whether another region agrees that a global group is active in this region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteOnActiveRegion {
    /// No report from the region has arrived.
    Unreachable,
    /// The voting region accepts that the group is active in the local region.
    Agrees,
    /// The other region considers the group to be active there or in a third region.
    Disagrees,
}

/// A heartbeat from a group member.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    pub member_id: Arc<str>,
    /// Static instance id, or empty if the member has none.
    pub instance_name: String,
    pub client_host: String,
    pub session_timeout: Duration,
    /// The partitions that the member is still consuming or has not yet released.
    pub partitions_held: BTreeSet<Partition>,
    /// The partitions of which the application has received events that are not committed.
    pub uncommitted_partitions: BTreeSet<Partition>,
    /// The last generation that the member received, or 0 if it has received none.
    pub generation: u64,
    pub is_leaving: bool,
}

/// The effect of a heartbeat on the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatOutcome {
    /// Whether the group changed. The change must be written to the log before any member is notified.
    pub has_group_changed: bool,
    /// Whether the member is new to the group. If so, the member's own report of which partitions it owns is not valid.
    pub is_new_member: bool,
}

/// Error for a member that was replaced by another process with the same instance id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberFenced {
    pub replaced_by: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub instance_name: String,
    pub client_host: String,
    pub session_timeout: Duration,
    pub last_heartbeat: Instant,
    /// The generation in which the member's assignment last changed.
    assignment_generation: u64,
}

/// The assignment state of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionOwnership {
    /// Number of times that the partition has been assigned.
    pub epoch: u64,
    pub owner: Option<Arc<str>>,
    /// The member that should own the partition.
    target_owner: Option<Arc<str>>,
    /// Time at which the owner was asked to release the partition.
    pub(crate) revoked_at: Option<Instant>,
    /// Time at which the revocation was cancelled. The owner may still be releasing the partition.
    pub(crate) revoke_cancelled_at: Option<Instant>,
    /// Events stored before this HLC may be redeliveries, because a previous owner disappeared, or released the
    /// partition with uncommitted events.
    pub possible_redelivery_before: Hlc,
    /// Events stored before this HLC may be handled twice, because another region may also be serving the group. Zero
    /// if no other region can be serving the group.
    duplicates_possible_before_hlc: Hlc,
}

impl PartitionOwnership {
    /// Rebuilds a partition's ownership state from the fields that are stored in the log.
    pub fn from_stored(epoch: u64, owner: Option<Arc<str>>, possible_redelivery_before: Hlc) -> Self {
        let duplicates_possible_before_hlc = Hlc::ZERO;
        Self {
            epoch,
            target_owner: owner.clone(),
            owner,
            revoked_at: None,
            revoke_cancelled_at: None,
            possible_redelivery_before,
            duplicates_possible_before_hlc,
        }
    }

    /// Marks all events that the partition has so far as possible redeliveries.
    fn flag_stored_events(&mut self, partition: Partition, log_time: TimeAndPartitionHlcs<'_>) {
        self.possible_redelivery_before =
            self.possible_redelivery_before.max(log_time.hlc_upper_bound(partition));
    }
}

/// The committed positions of one partition, by origin.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PartitionPositions {
    pub next_offsets: BTreeMap<Origin, Offset>,
    pub committed_at: Timestamp,
    /// Opaque metadata that members commit with the positions.
    pub offset_metadata: BTreeMap<Origin, String>,
    pub history: Option<meridian_wire::v1::PositionHistory>,
}

// The message contains no floating-point numbers.
impl Eq for PartitionPositions {}

impl PartitionPositions {
    /// Returns the length of the metadata that it replaces.
    pub(crate) fn set(&mut self, origin: Origin, next: Offset, metadata: &str) -> usize {
        self.next_offsets.insert(origin, next);
        let replaced = match metadata {
            "" => self.offset_metadata.remove(&origin),
            _ => self.offset_metadata.insert(origin, metadata.to_owned()),
        };
        replaced.map_or(0, |replaced| replaced.len())
    }

    /// Records that the positions no longer depend on the outcome of a transaction.
    pub(crate) fn end_transactional_commits(&mut self) {
        if let Some(history) = &mut self.history {
            (history.base_number, history.base) = (history.last.unwrap_or_default().number, Vec::new());
        }
    }
}

/// A member's request to commit positions.
#[derive(Clone, Copy, Debug)]
pub struct CommitRequest<'a> {
    /// The member's partitions, each with the epoch in which it was assigned.
    pub owned_partition_epochs: &'a [(Partition, u64)],
    pub cursor: &'a Cursor,
    /// Opaque metadata to store with each lane's committed offset, as in Kafka. If a lane is in `cursor` but not in
    /// this map, its previous metadata is cleared.
    pub offset_metadata: &'a BTreeMap<Lane, String>,
    /// Whether positions may decrease. If not, a lower position is ignored, because commits can arrive out of order.
    pub allow_rewind: bool,
}

/// The committed position of one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommittedPosition<'a> {
    pub lane: Lane,
    pub next_offset: Offset,
    /// Time of the last commit to any lane of the partition.
    pub committed_at: Timestamp,
    pub offset_metadata: &'a str,
}

/// A partition in a member's assignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignedPartition {
    pub partition: Partition,
    pub epoch: u64,
    pub is_revoked: bool,
    pub possible_redelivery_before: Hlc,
    /// Another region that may also have served the group. Any event published in that region may be a redelivery.
    pub other_serving_region: Option<RegionId>,
}

/// The state of a consumer group on its coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub term: u64,
    /// A lower bound for [`Group::effective_term`], set when a regional group becomes global. The term is the ownership
    /// generation, which decides which region's copy of the group is newest. For a regional group, this is the term in
    /// which a global group of its name was deleted.
    pub min_term: u64,
    /// The term of the stream's home when this global group became active in its region, or 0 if unknown.
    pub home_term: u32,
    /// Fences the replaced transaction coordinators of a failover domain's current term.
    pub transaction_leader_epoch: u32,
    pub is_global: bool,
    /// Whether the group was created while another region may have had a global group of this name.
    pub is_provisional: bool,
    /// Whether the positions have moved back, and the stream requires a confirmation of all regions that is still missing.
    pub has_unconfirmed_rewind: bool,
    /// Whether requests to delete the group or its stream are rejected.
    pub deletion_protection: bool,
    /// Whether a region needs a majority's lease to serve this global group.
    pub majority_lease: bool,
    pub filter: GroupFilter,
    pub created_at: Timestamp,
    /// Start position for lanes without a commit.
    pub start_cursor: Cursor,
    /// For a group that starts at the earliest event, the first retained offsets when it was created or reset. Unlike
    /// `start_cursor`, these do not count as positions, so Kafka consumers still apply `auto.offset.reset`.
    pub first_retained: Option<Cursor>,
    /// For a work queue, the generation of the stream's compaction horizon when the queue was created or reset.
    pub start_compaction_generation: u64,
    pub generation: u64,
    pub members: BTreeMap<Arc<str>, Member>,
    /// Assignment state, indexed by partition.
    pub partition_ownership: Vec<PartitionOwnership>,
    pub committed_positions: BTreeMap<Partition, PartitionPositions>,
    /// Total size of the metadata stored with the committed offsets.
    pub offset_metadata_bytes: usize,
    /// The region that served the group before this region took over. Cleared when that region confirms that it has
    /// stopped.
    pub previous_active_region: Option<RegionId>,
    /// Other regions that may also be serving the group: those that are unreachable, and those that do not consider
    /// this region the active one. Not persisted, because each new coordinator queries the regions again.
    possibly_active_regions: BTreeSet<RegionId>,
    /// Set if the group is a work queue. A queue has no members, and its coordinator leases the events.
    pub queue_settings: Option<QueueSettings>,
    /// Tracks the partitions that must be assigned to the same member.
    pub partition_colocation: PartitionColocation,
    /// The origins that the group reads. `None` until a Kafka client uses the group.
    pub subscription: Option<OriginFilter>,
}

impl Group {
    /// Creates a group without members.
    pub fn new(term: u64, is_global: bool, created_at: Timestamp, start_cursor: Cursor) -> Self {
        let (members, partition_ownership, committed_positions) = Default::default();
        let (offset_metadata_bytes, previous_active_region, possibly_active_regions, queue_settings) =
            Default::default();
        Self {
            term,
            min_term: 0,
            home_term: 0,
            transaction_leader_epoch: 0,
            deletion_protection: false,
            majority_lease: false,
            filter: GroupFilter::default(),
            is_global,
            is_provisional: false,
            has_unconfirmed_rewind: false,
            created_at,
            start_cursor,
            first_retained: None,
            start_compaction_generation: 0,
            generation: 1,
            members,
            partition_ownership,
            committed_positions,
            offset_metadata_bytes,
            previous_active_region,
            possibly_active_regions,
            queue_settings,
            partition_colocation: PartitionColocation::default(),
            subscription: None,
        }
    }

    /// Returns the term (ownership generation) that decides which region's stored copy of the group is newest.
    pub fn effective_term(&self) -> u64 {
        self.term.max(self.min_term)
    }

    /// Makes a regional group global. `highest_term` is the highest term (ownership generation) under which another
    /// region has stored a group of this name.
    ///
    /// Raises `min_term` instead of `term`, because stored positions and leases are valid only in the term that wrote
    /// them.
    pub fn make_global(&mut self, highest_term: u64) {
        (self.is_global, self.min_term) = (true, highest_term + 1);
        self.generation += 1;
        self.members.values_mut().for_each(|member| member.assignment_generation = self.generation);
    }

    /// Adds a member from the stored state.
    pub fn restore_member(
        &mut self,
        id: Arc<str>,
        (instance_name, client_host): (String, String),
        session_timeout: Duration,
        last_heartbeat: Instant,
    ) {
        let assignment_generation = self.generation;
        self.members.insert(
            id,
            Member { instance_name, client_host, session_timeout, last_heartbeat, assignment_generation },
        );
    }

    /// Records the stream's partition increases. Call it before passing a higher partition count to other methods.
    pub fn record_partition_increase(&mut self, partitions: u32, previous_counts: &[u32], now: Timestamp) {
        if self.partition_colocation.partition_count_before_increases() == 0 && !self.members.is_empty() {
            // The group has members but no recorded partition count. Either this is the stream's first partition
            // increase, or the group was stored by release 0.2.0, which assigned new partitions to any member
            // immediately.
            self.partition_colocation =
                PartitionColocation::starting_at(self.partition_ownership.len() as u32);
        }
        self.partition_colocation.record_partition_increases(partitions, previous_counts, now);
    }

    /// Applies a member's heartbeat and rebalances if necessary.
    pub fn on_heartbeat(
        &mut self,
        heartbeat: Heartbeat,
        partitions: u32,
        log_time: TimeAndPartitionHlcs<'_>,
    ) -> Result<HeartbeatOutcome, MemberFenced> {
        let (old_generation, now) = (self.generation, log_time.now);
        let Heartbeat {
            member_id,
            instance_name,
            client_host,
            session_timeout,
            partitions_held,
            uncommitted_partitions,
            generation,
            is_leaving,
        } = heartbeat;
        if is_leaving {
            // Kafka consumers do not report which events they have received.
            let is_kafka_proxy = instance_name == PROXY_MEMBER_INSTANCE_ID;
            self.remove_member(&member_id, |partition, ownership| {
                if is_kafka_proxy || uncommitted_partitions.contains(&partition) {
                    ownership.flag_stored_events(partition, log_time);
                }
            });
            return Ok(HeartbeatOutcome {
                has_group_changed: self.rebalance(partitions, now, old_generation),
                is_new_member: false,
            });
        }
        let is_new_member = !self.members.contains_key(&member_id);
        if is_new_member {
            let has_same_instance = |(_, member_entry): &(&Arc<str>, &Member)| {
                !instance_name.is_empty() && member_entry.instance_name == instance_name
            };
            let instance_owner = self.members.iter().find(has_same_instance).map(|(id, _)| id.clone());
            if let Some(instance_owner) = instance_owner {
                if generation > 0 {
                    return Err(MemberFenced { replaced_by: instance_owner });
                }
                self.replace_static_member(&instance_owner, &member_id, log_time);
            }
            self.generation = old_generation + 1;
        }
        let assignment_generation = self
            .members
            .get(&member_id)
            .map_or(self.generation, |member_entry| member_entry.assignment_generation);
        let member_entry = Member {
            instance_name,
            client_host,
            session_timeout,
            last_heartbeat: now.instant,
            assignment_generation,
        };
        let previous_member = self.members.insert(member_id.clone(), member_entry);
        if previous_member.is_none_or(|previous| previous.session_timeout != session_timeout) {
            self.generation = old_generation + 1;
        }
        // Release a revoked partition only if an up-to-date heartbeat omits it. A delayed heartbeat also omits
        // partitions that were assigned to the member later, which the member may be reading.
        let is_up_to_date = (assignment_generation..=old_generation).contains(&generation);
        for (partition, ownership) in (0..).map(Partition).zip(&mut self.partition_ownership) {
            let is_revoked = ownership.owner.as_ref() == Some(&member_id)
                && ownership.target_owner.as_ref() != Some(&member_id);
            if is_up_to_date && is_revoked && !partitions_held.contains(&partition) {
                ownership.owner = None;
                if uncommitted_partitions.contains(&partition) {
                    ownership.flag_stored_events(partition, log_time);
                    // Store the flag even if the partition cannot move yet, because the member stops reporting it.
                    self.generation = old_generation + 1;
                }
            }
        }
        Ok(HeartbeatOutcome {
            has_group_changed: self.rebalance(partitions, now, old_generation),
            is_new_member,
        })
    }

    /// Starts a new generation and rebalances, as after a coordinator change.
    pub fn start_new_generation(&mut self, partitions: u32, now: CurrentTime) {
        self.generation += 1;
        self.rebalance(partitions, now, self.generation - 1);
    }

    /// Removes members whose session has expired, and reclaims partitions after `REVOKE_TIMEOUT`. Returns whether the
    /// group must be persisted.
    pub fn tick(&mut self, partitions: u32, log_time: TimeAndPartitionHlcs<'_>) -> bool {
        let (old_generation, now) = (self.generation, log_time.now);
        let is_expired = |member: &Member| {
            now.instant.saturating_duration_since(member.last_heartbeat) >= member.session_timeout
        };
        let expired_members: Vec<Arc<str>> =
            self.members.iter().filter(|(_, member)| is_expired(member)).map(|(id, _)| id.clone()).collect();
        for member in expired_members {
            self.remove_member(&member, |partition, ownership| {
                ownership.flag_stored_events(partition, log_time)
            });
        }
        for (partition, ownership) in (0..).map(Partition).zip(&mut self.partition_ownership) {
            let is_revoke_overdue =
                |since: Instant| now.instant.saturating_duration_since(since) >= REVOKE_TIMEOUT;
            if !ownership.revoked_at.is_some_and(is_revoke_overdue) {
                continue;
            }
            self.generation = old_generation + 1;
            if let Some(member) = ownership.owner.take().and_then(|id| self.members.get_mut(&id)) {
                member.assignment_generation = self.generation;
            }
            ownership.flag_stored_events(partition, log_time);
        }
        self.rebalance(partitions, now, old_generation)
    }

    /// Activates the group in this region in place of `previous_region`, whose last commits may not have been
    /// replicated here.
    pub fn take_over(
        &mut self,
        previous_region: RegionId,
        partitions: u32,
        log_time: TimeAndPartitionHlcs<'_>,
    ) {
        self.term = self.effective_term() + 1;
        (self.previous_active_region, self.possibly_active_regions) =
            (Some(previous_region), BTreeSet::from([previous_region]));
        self.members.clear();
        self.partition_ownership.resize_with(
            self.partition_ownership.len().max(partitions as usize),
            PartitionOwnership::default,
        );
        for (partition, ownership) in (0..).map(Partition).zip(&mut self.partition_ownership) {
            *ownership =
                PartitionOwnership::from_stored(ownership.epoch, None, ownership.possible_redelivery_before);
            ownership.flag_stored_events(partition, log_time);
        }
        self.start_new_generation(partitions, log_time.now);
    }

    /// Marks all events that the stream has so far as possible redeliveries.
    pub fn flag_stored_events(&mut self, partitions: u32, log_time: TimeAndPartitionHlcs<'_>) {
        self.start_new_generation(partitions, log_time.now);
        for (partition, ownership) in (0..).map(Partition).zip(&mut self.partition_ownership) {
            ownership.flag_stored_events(partition, log_time);
        }
        self.members.values_mut().for_each(|member| member.assignment_generation = self.generation);
    }

    /// Applies the other regions' votes on a global group. Returns whether the group must be persisted.
    pub fn on_region_votes(
        &mut self,
        votes: &BTreeMap<RegionId, VoteOnActiveRegion>,
        log_time: TimeAndPartitionHlcs<'_>,
    ) -> bool {
        // Find the regions that may also be handling the group's events. If any region considers the group active
        // elsewhere, all voting regions count, because events of every origin may be handled twice. Otherwise only
        // unreachable regions count, and each can handle only the events that it already has.
        let is_denied = votes.values().any(|vote| *vote == VoteOnActiveRegion::Disagrees);
        let rival_regions =
            votes.iter().filter(|(_, vote)| is_denied || **vote == VoteOnActiveRegion::Unreachable);
        let rival_regions: BTreeSet<RegionId> = rival_regions.map(|(region, _)| *region).collect();
        let previous_region_stopped = self
            .previous_active_region
            .is_some_and(|previous_region| votes.get(&previous_region) == Some(&VoteOnActiveRegion::Agrees));
        if rival_regions == self.possibly_active_regions && !previous_region_stopped {
            return false;
        }
        let stop_deadline = Hlc::at(Timestamp(log_time.now.wall_time.0 + TIME_TO_NOTIFY_MEMBERS_MS));
        for (partition, ownership) in (0..).map(Partition).zip(&mut self.partition_ownership) {
            let hlc_bound = log_time.hlc_upper_bound(partition);
            if previous_region_stopped {
                ownership.possible_redelivery_before =
                    ownership.possible_redelivery_before.max(hlc_bound).max(stop_deadline);
            }
            ownership.duplicates_possible_before_hlc =
                if rival_regions.is_empty() { Hlc::ZERO } else { hlc_bound };
        }
        self.previous_active_region = self.previous_active_region.filter(|_| !previous_region_stopped);
        self.possibly_active_regions = rival_regions;
        self.generation += 1;
        self.members.values_mut().for_each(|member| member.assignment_generation = self.generation);
        true
    }

    /// Discards the committed positions and restarts the group at `start`, under a new term (ownership generation).
    pub fn reset_to(&mut self, start: Cursor) {
        self.term = self.effective_term() + 1;
        self.generation += 1;
        (self.start_cursor, self.first_retained) = (start, None);
        self.committed_positions.clear();
        // Nothing else removes a topic from a share group's subscription.
        self.subscription.take_if(|_| self.queue_settings.is_some());
        self.offset_metadata_bytes = 0;
        self.partition_colocation = PartitionColocation::default();
        self.partition_ownership
            .iter_mut()
            .for_each(|ownership| ownership.possible_redelivery_before = Hlc::ZERO);
    }

    /// Commits a member's positions. If the group has no members, `member` may be empty.
    ///
    /// Returns two lists: the partitions that the member no longer owns, and the partitions whose positions changed.
    pub fn commit(
        &mut self,
        member: &str,
        commit: CommitRequest<'_>,
        partitions: u32,
        now: Timestamp,
    ) -> (Vec<Partition>, Vec<Partition>) {
        let is_standalone_commit = member.is_empty() && self.members.is_empty();
        let (mut lost_partitions, mut accepted_partitions) = (Vec::new(), BTreeSet::new());
        for &(partition, epoch) in commit.owned_partition_epochs {
            let ownership = self.partition_ownership.get(partition.0 as usize);
            let is_owner = ownership.is_some_and(|ownership| {
                ownership.epoch == epoch && ownership.owner.as_deref() == Some(member)
                    || NodeMutant::CommitNotFenced.is_enabled()
            });
            if is_owner || is_standalone_commit && partition.0 < partitions {
                accepted_partitions.insert(partition);
            } else {
                lost_partitions.push(partition);
            }
        }
        let changed = self.store_positions(commit, |partition| accepted_partitions.contains(&partition), now);
        for partition in &changed {
            self.committed_positions.entry(*partition).or_default().end_transactional_commits();
        }
        (lost_partitions, changed)
    }

    /// Stores the committed positions of the partitions that pass `is_accepted`, without checking ownership. Returns
    /// the partitions that changed.
    pub fn store_positions(
        &mut self,
        commit: CommitRequest<'_>,
        is_accepted: impl Fn(Partition) -> bool,
        now: Timestamp,
    ) -> Vec<Partition> {
        let mut changed_partitions = BTreeSet::new();
        for (lane, next_offset) in commit.cursor.lanes().filter(|(lane, _)| is_accepted(lane.partition)) {
            let Lane { partition, origin, .. } = lane;
            let positions = self.committed_positions.entry(partition).or_default();
            positions.committed_at = now;
            let current_offset = positions.next_offsets.get(&origin).copied();
            let next_offset = match current_offset {
                _ if commit.allow_rewind => next_offset,
                Some(current_offset) if next_offset < current_offset => continue,
                Some(_) => next_offset,
                None => next_offset.max(self.start_cursor.next(origin, partition)),
            };
            let offset_metadata =
                commit.offset_metadata.get(&lane).filter(|offset_metadata| !offset_metadata.is_empty());
            if current_offset != Some(next_offset)
                || positions.offset_metadata.get(&origin) != offset_metadata
            {
                let offset_metadata = offset_metadata.map_or("", String::as_str);
                self.offset_metadata_bytes += offset_metadata.len();
                self.offset_metadata_bytes -= positions.set(origin, next_offset, offset_metadata);
                changed_partitions.insert(partition);
            }
        }
        changed_partitions.into_iter().collect()
    }

    /// Iterates over all committed positions.
    pub fn committed_lane_positions(&self) -> impl Iterator<Item = CommittedPosition<'_>> {
        let stream = self.start_cursor.stream;
        self.committed_positions.iter().flat_map(move |(&partition, positions)| {
            positions.next_offsets.iter().map(move |(&origin, &next_offset)| CommittedPosition {
                lane: Lane { stream, partition, origin },
                next_offset,
                committed_at: positions.committed_at,
                offset_metadata: positions.offset_metadata.get(&origin).map_or("", String::as_str),
            })
        })
    }

    /// Returns a member's partitions in ascending order.
    pub fn assignment(&self, member: &str) -> Vec<AssignedPartition> {
        let other_regions: BTreeSet<RegionId> =
            self.possibly_active_regions.iter().copied().chain(self.previous_active_region).collect();
        // An assignment has room to name only one other region that may be serving the group. If there are several
        // such regions, mark all events as possibly redelivered instead.
        let (min_redelivery_hlc, other_serving_region) = if other_regions.len() > 1 {
            (Hlc(u64::MAX), None)
        } else {
            (Hlc::ZERO, other_regions.first().copied())
        };
        let ownership = (0..).map(Partition).zip(&self.partition_ownership);
        let assigned_partitions =
            ownership.filter(|(_, ownership)| ownership.owner.as_deref() == Some(member));
        assigned_partitions
            .map(|(partition, ownership)| AssignedPartition {
                partition,
                epoch: ownership.epoch,
                is_revoked: ownership.target_owner.as_deref() != Some(member),
                possible_redelivery_before: ownership
                    .possible_redelivery_before
                    .max(ownership.duplicates_possible_before_hlc)
                    .max(min_redelivery_hlc),
                other_serving_region,
            })
            .collect()
    }

    /// Whether a member's assignment is unchanged since `generation`. Returns `false` for a generation newer than the
    /// group's, which can occur if this region lost the end of its log.
    pub fn is_assignment_current(&self, member: &str, generation: u64) -> bool {
        (1..=self.generation).contains(&generation)
            && self.members.get(member).is_some_and(|member| member.assignment_generation <= generation)
    }

    /// Returns the position from which to resume reading the selected partitions.
    pub fn resume_cursor(&self, is_selected: impl Fn(Partition) -> bool) -> Cursor {
        let mut cursor = Cursor::start(self.start_cursor.stream);
        for (lane, next) in self.start_cursor.lanes().filter(|(lane, _)| is_selected(lane.partition)) {
            cursor.set(lane.origin, lane.partition, next);
        }
        for (&partition, positions) in
            self.committed_positions.iter().filter(|(partition, _)| is_selected(**partition))
        {
            positions.next_offsets.iter().for_each(|(origin, next)| cursor.set(*origin, partition, *next));
        }
        cursor
    }

    /// Returns the position from which a member reads the selected partitions. Events that were deleted before the
    /// group started are left out, so that the member does not report them as gaps.
    pub fn member_cursor(&self, is_selected: impl Fn(Partition) -> bool) -> Cursor {
        let mut cursor = self.resume_cursor(&is_selected);
        for (lane, first_offset) in self.first_retained.iter().flat_map(Cursor::lanes) {
            if is_selected(lane.partition) && !cursor.has(lane.origin, lane.partition) {
                cursor.set(lane.origin, lane.partition, first_offset);
            }
        }
        cursor
    }

    /// Whether a partition is waiting for its owner to release it, so that it can move to another member.
    pub fn is_rebalancing(&self) -> bool {
        self.partition_ownership.iter().any(|ownership| ownership.owner != ownership.target_owner)
    }

    /// Returns the time of the last commit, or 0 if there was none.
    pub fn last_commit_time(&self) -> Timestamp {
        self.committed_positions
            .values()
            .map(|positions| positions.committed_at)
            .max()
            .unwrap_or(Timestamp(0))
    }

    /// Removes a member and frees its partitions. Calls `on_release` for each of them.
    fn remove_member(&mut self, member: &Arc<str>, on_release: impl Fn(Partition, &mut PartitionOwnership)) {
        if self.members.remove(member).is_none() {
            return;
        }
        self.generation += 1;
        for (partition, ownership) in (0..).map(Partition).zip(&mut self.partition_ownership) {
            if ownership.owner.as_ref() == Some(member) {
                ownership.owner = None;
                on_release(partition, ownership);
            }
        }
    }

    /// Transfers a member's partitions to a new process with the same instance id. The old process may still be
    /// running.
    fn replace_static_member(
        &mut self,
        old_member: &Arc<str>,
        new_member: &Arc<str>,
        log_time: TimeAndPartitionHlcs<'_>,
    ) {
        self.members.remove(old_member);
        for (partition, ownership) in (0..).map(Partition).zip(&mut self.partition_ownership) {
            if ownership.owner.as_ref() == Some(old_member) {
                ownership.owner = Some(new_member.clone());
                ownership.epoch += 1;
                ownership.flag_stored_events(partition, log_time);
            }
            if ownership.target_owner.as_ref() == Some(old_member) {
                ownership.target_owner = Some(new_member.clone());
            }
        }
    }

    /// Returns the number of units that are assigned. Partitions that are equal modulo this number may share keys.
    pub fn assignment_unit_count(&self) -> usize {
        let (colocation, assigned_count) = (&self.partition_colocation, self.partition_ownership.len());
        if colocation.lacks_increase_to(assigned_count) {
            return 1;
        }
        colocation.assignment_unit_count().map_or(usize::MAX, |count| count as usize).min(assigned_count)
    }
}

#[cfg(test)]
#[path = "group_tests.rs"]
mod tests;
