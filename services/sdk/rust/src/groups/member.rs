//! The sans-IO state machine of a group member: its partitions, heartbeats and commits.
//!
//! No event is delivered from a partition that another member may own. Only processed events are committed. A revoked
//! partition is retained until the application has finished with it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::Reason;

use super::GroupError;
use super::member_io::{
    AssignedPartition, Assignment, CommitOutcome, DeliveryInfo, Effect, Heartbeat, Input,
    MembershipNotification, PartitionReadPlan, PendingCommit,
};
use super::received::ReceivedEvents;
use crate::SdkError;

/// Minimum time between a heartbeat response and the next heartbeat. This limits the heartbeat rate when the group
/// changes constantly.
const MIN_HEARTBEAT_DELAY: Duration = Duration::from_millis(100);
/// Delay before retrying a failed heartbeat or commit.
const HEARTBEAT_AND_COMMIT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a member that commits manually commits the offsets that its group's filter has skipped.
const SKIPPED_OFFSETS_COMMIT_INTERVAL: Duration = Duration::from_secs(5);
/// The wake-up interval when nothing is due.
const IDLE_WAKEUP_INTERVAL: Duration = Duration::from_secs(3600);

/// A member's timing settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberConfig {
    /// How long this member's session lasts without a heartbeat.
    pub(super) session_timeout: Duration,
    /// Maximum time between the application's requests for events.
    pub(super) max_poll_interval: Duration,
    /// Interval of automatic commits. `None` if the application commits manually.
    pub(super) commit_interval: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Membership {
    Active,
    /// The member is out of the group, and rejoins when the application requests an event.
    Inactive,
    /// The member has left permanently.
    Terminated(GroupError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartitionState {
    Reading,
    /// The partition is being reassigned, and the application has not finished with it.
    Revoked,
    /// The application has finished with the partition, which is released once committed.
    AwaitingRelease,
}

#[derive(Debug)]
struct OwnedPartition {
    epoch: u64,
    may_be_redelivered_before: Hlc,
    possibly_redelivered_region: Option<RegionId>,
    state: PartitionState,
    offsets: BTreeMap<Origin, LaneOffsets>,
}

/// The next offsets of a lane, with `committed_end_offset` ≤ `processed_end_offset` ≤ `delivered_end_offset`.
#[derive(Clone, Copy, Debug, Default)]
struct LaneOffsets {
    delivered_end_offset: Offset,
    processed_end_offset: Offset,
    committed_end_offset: Offset,
    /// The end of the last delivered event or gap. Only skipped offsets lie between it and `delivered_end_offset`.
    item_end_offset: Offset,
}

impl LaneOffsets {
    /// Marks the offsets before `next_offset` as processed, and also the skipped offsets that follow the last item.
    fn mark_processed(&mut self, next_offset: Offset) {
        self.processed_end_offset = self.processed_end_offset.max(next_offset);
        if self.processed_end_offset >= self.item_end_offset {
            self.processed_end_offset = self.processed_end_offset.max(self.delivered_end_offset);
        }
    }
}

impl OwnedPartition {
    fn committed_offset(&self, origin: Origin) -> Offset {
        self.offsets.get(&origin).map_or(Offset(0), |offsets| offsets.committed_end_offset)
    }

    fn is_committed(&self) -> bool {
        self.offsets.values().all(|offsets| offsets.processed_end_offset <= offsets.committed_end_offset)
    }
}

/// The state of one group member.
#[derive(Debug)]
pub(super) struct Member {
    config: MemberConfig,
    membership: Membership,
    stream: StreamId,
    stream_partition_count: u32,
    generation: u64,
    owned_partitions: BTreeMap<Partition, OwnedPartition>,
    received_events: ReceivedEvents,
    /// Partitions that were lost with uncommitted events, and whose loss the application has not learnt of.
    unreported_losses: BTreeSet<Partition>,
    paused_partitions: BTreeSet<Partition>,
    /// Paused partitions that also hold back the partitions that may share their keys. A lost partition stays here
    /// until the next assignment, because a commit can report its loss before that of the others.
    paused_in_key_order: BTreeSet<Partition>,
    /// See [`Assignment::unit_count`]. Never 0.
    unit_count: u32,
    active_region: String,
    filter: String,
    /// When the last successful heartbeat was sent. `None` if the member has not joined.
    session_renewed_at: Option<Instant>,
    /// The ID of the latest heartbeat.
    latest_heartbeat_id: u64,
    heartbeat_in_flight: bool,
    next_heartbeat_at: Instant,
    is_committing: bool,
    next_commit_at: Instant,
    /// The earliest time to retry after a failed commit.
    commit_retry_at: Instant,
    /// Since when the application has been busy. `None` while it waits for an event.
    application_busy_since: Option<Instant>,
    last_delivered_lane: Option<Lane>,
    notifications: VecDeque<MembershipNotification>,
    /// Incremented whenever the read plan changes.
    read_plan_version: u64,
}

impl Member {
    pub(super) fn new(config: MemberConfig, now: Instant) -> Self {
        Self {
            config,
            membership: Membership::Active,
            stream: StreamId(0),
            stream_partition_count: 0,
            generation: 0,
            owned_partitions: BTreeMap::new(),
            received_events: ReceivedEvents::default(),
            unreported_losses: BTreeSet::new(),
            paused_partitions: BTreeSet::new(),
            paused_in_key_order: BTreeSet::new(),
            unit_count: 1,
            active_region: String::new(),
            filter: String::new(),
            session_renewed_at: None,
            latest_heartbeat_id: 0,
            heartbeat_in_flight: false,
            next_heartbeat_at: now,
            is_committing: false,
            next_commit_at: now + config.commit_interval.unwrap_or(SKIPPED_OFFSETS_COMMIT_INTERVAL),
            commit_retry_at: now,
            application_busy_since: Some(now),
            last_delivered_lane: None,
            notifications: VecDeque::new(),
            read_plan_version: 0,
        }
    }

    /// Handles one input and returns the resulting effects.
    pub(super) fn step(&mut self, input: Input, now: Instant) -> Vec<Effect> {
        match input {
            Input::Tick => {}
            Input::HeartbeatAcked { heartbeat_id, sent_at, assignment }
                if self.is_awaiting_heartbeat(heartbeat_id) =>
            {
                self.heartbeat_in_flight = false;
                self.session_renewed_at = Some(sent_at);
                self.next_heartbeat_at = now + MIN_HEARTBEAT_DELAY;
                self.apply_assignment(assignment);
            }
            Input::HeartbeatFailed { heartbeat_id, error } if self.is_awaiting_heartbeat(heartbeat_id) => {
                self.on_heartbeat_failed(error, now)
            }
            // Ignore late results of a superseded heartbeat or an ended membership.
            Input::HeartbeatAcked { .. } | Input::HeartbeatFailed { .. } => {}
            Input::CommitEnded(outcome) => self.on_commit_ended(outcome, now),
        }
        self.expire_session(now);
        let mut effects = Vec::new();
        if self.membership == Membership::Active {
            if self.application_busy_since.is_some_and(|since| now >= since + self.config.max_poll_interval) {
                // Stop without notifying the group, so that the events being processed stay uncommitted and are flagged
                // as possible redeliveries.
                self.deactivate(GroupError::HandledTooLong { allowed: self.config.max_poll_interval });
            } else {
                self.release_finished_partitions(now);
                if self.is_commit_due(now) {
                    self.is_committing = true;
                    effects.push(Effect::Commit);
                }
                if !self.heartbeat_in_flight && now >= self.next_heartbeat_at {
                    effects.push(Effect::Heartbeat(self.start_heartbeat(false)));
                }
            }
        }
        if !self.notifications.is_empty() {
            effects.push(Effect::NotifyApplication);
        }
        effects
    }

    /// Returns when `step` must next be called if no input arrives.
    pub(super) fn next_deadline(&self, now: Instant) -> Instant {
        if self.membership != Membership::Active {
            return now + IDLE_WAKEUP_INTERVAL;
        }
        let heartbeat_deadline = (!self.heartbeat_in_flight).then_some(self.next_heartbeat_at);
        let session_deadline =
            self.session_renewed_at.map(|renewed_at| renewed_at + self.config.session_timeout);
        // If the application is waiting for an event, measure the poll interval from now, because an event may arrive
        // immediately.
        let poll_deadline = Some(self.application_busy_since.unwrap_or(now) + self.config.max_poll_interval);
        let can_auto_commit = self.periodic_commit_interval().is_some() && !self.is_committing;
        let commit_deadline = can_auto_commit.then_some(self.next_commit_at.max(self.commit_retry_at));
        let partition_release_deadline =
            (self.has_partitions_awaiting_release() && !self.is_committing).then_some(self.commit_retry_at);
        [heartbeat_deadline, session_deadline, poll_deadline, commit_deadline, partition_release_deadline]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(now + IDLE_WAKEUP_INTERVAL)
    }

    fn is_awaiting_heartbeat(&self, heartbeat_id: u64) -> bool {
        self.membership == Membership::Active
            && self.heartbeat_in_flight
            && heartbeat_id == self.latest_heartbeat_id
    }

    fn start_heartbeat(&mut self, is_leaving: bool) -> Heartbeat {
        self.latest_heartbeat_id += 1;
        self.heartbeat_in_flight = true;
        let long_poll_timeout =
            if self.session_renewed_at.is_none() { Duration::ZERO } else { self.config.session_timeout / 3 };
        let is_released_uncommitted = |(partition, owned): &(&Partition, &OwnedPartition)| {
            is_leaving
                && self.received_events.has_uncommitted(**partition, |origin| owned.committed_offset(origin))
        };
        let released_now =
            self.owned_partitions.iter().filter(is_released_uncommitted).map(|(partition, _)| *partition);
        Heartbeat {
            id: self.latest_heartbeat_id,
            uncommitted_partitions: self.received_events.unconfirmed_releases().chain(released_now).collect(),
            received_hlc: self.received_events.highest_hlc,
            generation: self.generation,
            owned_partition_epochs: self.owned_partition_epochs(),
            long_poll_timeout,
            is_leaving,
        }
    }

    fn owned_partition_epochs(&self) -> Vec<(Partition, u64)> {
        self.owned_partitions.iter().map(|(partition, owned)| (*partition, owned.epoch)).collect()
    }

    fn apply_assignment(&mut self, assignment: Assignment) {
        if assignment.cursor.stream != self.stream {
            // The stream was recreated, so the owned partitions no longer exist.
            self.lose_all_partitions();
            self.received_events = ReceivedEvents::default();
            self.stream = assignment.cursor.stream;
        }
        self.generation = assignment.generation;
        self.active_region = assignment.active_region;
        self.read_plan_version += u64::from(self.filter != assignment.filter);
        self.filter = assignment.filter;
        let still_assigned: BTreeSet<(Partition, u64)> =
            assignment.partitions.iter().map(|assigned| (assigned.partition, assigned.epoch)).collect();
        self.lose_partitions_where(|partition, owned| !still_assigned.contains(&(partition, owned.epoch)));
        self.received_events.retain_releases(|partition| {
            assignment
                .partitions
                .iter()
                .any(|assigned| assigned.partition == partition && assigned.is_revoked)
        });
        let previously_held_back = self.held_back_partitions();
        self.paused_in_key_order.retain(|partition| self.owned_partitions.contains_key(partition));
        self.unit_count = assignment.unit_count.max(1);
        self.read_plan_version += u64::from(self.held_back_partitions() != previously_held_back);
        let (mut newly_assigned, mut newly_revoked) = (Vec::new(), Vec::new());
        for assigned in assignment.partitions {
            if let Some(owned) = self.owned_partitions.get_mut(&assigned.partition) {
                (owned.may_be_redelivered_before, owned.possibly_redelivered_region) =
                    (assigned.may_be_redelivered_before, assigned.possibly_redelivered_region);
                if assigned.is_revoked && owned.state == PartitionState::Reading {
                    owned.state = PartitionState::Revoked;
                    newly_revoked.push(assigned.partition);
                }
            } else if !assigned.is_revoked {
                // Take ownership of the partition only if it is not revoked. An assignment can still list a revoked
                // partition that this member has released, until the coordinator learns of the release.
                self.owned_partitions
                    .insert(assigned.partition, OwnedPartition::new(&assigned, &assignment.cursor));
                newly_assigned.push(assigned.partition);
            }
        }
        // A change in the partition count needs a new read plan, because the old subscription gets no more events.
        let partition_count_changed = self.stream_partition_count != assignment.stream_partition_count;
        self.stream_partition_count = assignment.stream_partition_count;
        if partition_count_changed || !newly_assigned.is_empty() || !newly_revoked.is_empty() {
            self.read_plan_version += 1;
        }
        if !newly_revoked.is_empty() {
            self.notifications.push_back(MembershipNotification::Revoked(newly_revoked));
        }
        if !newly_assigned.is_empty() {
            self.notifications.push_back(MembershipNotification::Assigned(newly_assigned));
        }
    }

    fn on_heartbeat_failed(&mut self, error: SdkError, now: Instant) {
        self.heartbeat_in_flight = false;
        self.next_heartbeat_at = now + HEARTBEAT_AND_COMMIT_RETRY_DELAY.min(self.config.session_timeout / 6);
        match error {
            SdkError::Refused(error) if error.reason == Reason::GroupMemberFenced => {
                let error = GroupError::Fenced(error);
                self.deactivate(error.clone());
                self.membership = Membership::Terminated(error);
            }
            // Retry until the session expires, because the cause may be temporary: a deleted stream may be recreated,
            // or an old node may be upgraded.
            error if self.session_renewed_at.is_some() => {
                tracing::debug!(%error, "heartbeat failed, retrying");
            }
            error => self.deactivate(error.into()),
        }
    }

    /// Drops all partitions and rejoins if the session has expired, because other members may own them by now.
    fn expire_session(&mut self, now: Instant) {
        if self.session_renewed_at.is_some_and(|renewed_at| now >= renewed_at + self.config.session_timeout) {
            self.lose_all_partitions();
            self.rejoin(now);
        }
    }

    /// Rejoins the group with the last known generation, so that the group can tell this member from a new process with
    /// the same instance ID.
    fn rejoin(&mut self, now: Instant) {
        self.session_renewed_at = None;
        // Ignore the response to any heartbeat in flight.
        (self.heartbeat_in_flight, self.next_heartbeat_at) = (false, now);
    }

    fn deactivate(&mut self, error: GroupError) {
        self.lose_all_partitions();
        self.session_renewed_at = None;
        self.membership = Membership::Inactive;
        self.notifications.push_back(MembershipNotification::MembershipEnded(error));
    }

    fn lose_all_partitions(&mut self) {
        self.lose_partitions_where(|_, _| true);
    }

    /// Drops the matching partitions together with their uncommitted progress.
    fn lose_partitions_where(&mut self, is_lost: impl Fn(Partition, &OwnedPartition) -> bool) {
        let mut lost_partitions = Vec::new();
        self.owned_partitions.retain(|partition, owned| {
            let should_remove = is_lost(*partition, owned);
            if should_remove {
                lost_partitions.push(*partition);
                if self.received_events.on_released(*partition, |origin| owned.committed_offset(origin)) {
                    self.unreported_losses.insert(*partition);
                }
            }
            !should_remove
        });
        if !lost_partitions.is_empty() {
            self.paused_partitions.retain(|partition| !lost_partitions.contains(partition));
            self.read_plan_version += 1;
            self.notifications.push_back(MembershipNotification::Lost(lost_partitions));
        }
    }

    fn has_partitions_awaiting_release(&self) -> bool {
        self.owned_partitions.values().any(|owned| owned.state == PartitionState::AwaitingRelease)
    }

    /// Releases the revoked partitions that the application has finished with and that are committed. If there are any,
    /// makes a heartbeat due immediately.
    fn release_finished_partitions(&mut self, now: Instant) {
        let previous_owned_count = self.owned_partitions.len();
        self.owned_partitions.retain(|partition, owned| {
            let is_finished = owned.state == PartitionState::AwaitingRelease && owned.is_committed();
            if is_finished {
                self.received_events.on_released(*partition, |origin| owned.committed_offset(origin));
            }
            !is_finished
        });
        if self.owned_partitions.len() < previous_owned_count {
            (self.heartbeat_in_flight, self.next_heartbeat_at) = (false, now);
        }
    }

    /// An application that commits manually gets no item for filtered offsets, so it would never commit them. They count
    /// as processed only once it has committed every event before them.
    fn periodic_commit_interval(&self) -> Option<Duration> {
        self.config.commit_interval.or((!self.filter.is_empty()).then_some(SKIPPED_OFFSETS_COMMIT_INTERVAL))
    }

    fn is_commit_due(&mut self, now: Instant) -> bool {
        let mut is_commit_wanted = self.has_partitions_awaiting_release();
        if let Some(interval) = self.periodic_commit_interval()
            && now >= self.next_commit_at
        {
            is_commit_wanted = true;
            self.next_commit_at = now + interval;
        }
        let can_commit = !self.is_committing && now >= self.commit_retry_at;
        is_commit_wanted && can_commit && self.owned_partitions.values().any(|owned| !owned.is_committed())
    }

    fn on_commit_ended(&mut self, outcome: CommitOutcome, now: Instant) {
        self.is_committing = false;
        if outcome != CommitOutcome::Committed {
            self.commit_retry_at = now + HEARTBEAT_AND_COMMIT_RETRY_DELAY;
        }
        if outcome == CommitOutcome::Rejected {
            // The commit was rejected, but release the revoked partitions anyway. Their new owners reprocess the
            // uncommitted events.
            for (partition, owned) in &mut self.owned_partitions {
                if owned.state == PartitionState::AwaitingRelease && !owned.is_committed() {
                    self.unreported_losses.insert(*partition);
                    for offsets in owned.offsets.values_mut() {
                        offsets.processed_end_offset = offsets.committed_end_offset;
                    }
                }
            }
        }
    }
}

impl OwnedPartition {
    fn new(row: &AssignedPartition, cursor: &Cursor) -> Self {
        let lanes = cursor.lanes().filter(|(lane, _)| lane.partition == row.partition);
        let lane_offsets_at = |next_offset| LaneOffsets {
            delivered_end_offset: next_offset,
            processed_end_offset: next_offset,
            committed_end_offset: next_offset,
            item_end_offset: next_offset,
        };
        Self {
            epoch: row.epoch,
            may_be_redelivered_before: row.may_be_redelivered_before,
            possibly_redelivered_region: row.possibly_redelivered_region,
            state: PartitionState::Reading,
            offsets: lanes.map(|(lane, next_offset)| (lane.origin, lane_offsets_at(next_offset))).collect(),
        }
    }
}

/// Methods that record what the application does, such as requesting an event.
impl Member {
    /// Records that the application requests an event, and so has processed the previous one. Returns true if the
    /// member must rejoin now.
    pub(super) fn on_poll(&mut self, now: Instant) -> bool {
        self.expire_session(now);
        self.application_busy_since = None;
        self.finish_last_item();
        let should_rejoin = self.membership == Membership::Inactive && self.notifications.is_empty();
        if should_rejoin {
            self.membership = Membership::Active;
            self.rejoin(now);
        }
        should_rejoin
    }

    /// Records that the application is busy from `now` on, that is, no longer waiting for its next event.
    pub(super) fn mark_application_busy(&mut self, now: Instant) {
        self.application_busy_since = Some(now);
    }

    /// Marks the last delivered event or gap as processed, unless the application commits manually.
    pub(super) fn finish_last_item(&mut self) {
        if self.config.commit_interval.is_none() {
            return;
        }
        let Some(lane) = self.last_delivered_lane.take() else { return };
        let owned_partition = self.owned_partitions.get_mut(&lane.partition);
        if let Some(offsets) = owned_partition.and_then(|partition| partition.offsets.get_mut(&lane.origin)) {
            offsets.processed_end_offset = offsets.delivered_end_offset;
        }
    }

    /// Takes the next notification. A terminated member keeps returning its error.
    pub(super) fn next_notification(&mut self) -> Option<MembershipNotification> {
        let notification = self.notifications.pop_front();
        if let Some(MembershipNotification::Lost(partitions)) = &notification {
            self.unreported_losses.retain(|partition| !partitions.contains(partition));
        }
        match (&self.membership, notification) {
            (Membership::Terminated(error), None) => {
                Some(MembershipNotification::MembershipEnded(error.clone()))
            }
            (_, notification) => notification,
        }
    }

    /// Returns the partitions that the application's commit must report as lost.
    pub(super) fn take_unreported_losses(&mut self) -> BTreeSet<Partition> {
        std::mem::take(&mut self.unreported_losses)
    }

    /// Returns a counter that increases whenever the set of partitions to read (`read_plan`) changes.
    pub(super) fn read_plan_version(&self) -> u64 {
        self.read_plan_version
    }

    /// Returns the partitions to read, or `None` if there are none.
    pub(super) fn read_plan(&self) -> Option<PartitionReadPlan> {
        let mut start_cursor = Cursor::start(self.stream);
        let mut partitions = Vec::new();
        let held_back = self.held_back_partitions();
        for (&partition, owned) in &self.owned_partitions {
            if owned.state == PartitionState::Reading && !held_back.contains(&partition) {
                partitions.push(partition);
                for (&origin, offsets) in &owned.offsets {
                    start_cursor.set(origin, partition, offsets.delivered_end_offset);
                }
            }
        }
        (!partitions.is_empty()).then_some(PartitionReadPlan {
            start_cursor,
            partitions,
            stream_partition_count: self.stream_partition_count,
            filter: self.filter.clone(),
        })
    }

    /// Records the delivery of the event before `next_offset`, read under plan `version`. Returns `None` if the plan is
    /// outdated or the partition is not owned.
    pub(super) fn record_delivery(
        &mut self,
        (lane, next_offset, hlc): (Lane, Offset, Hlc),
        version: u64,
        now: Instant,
    ) -> Option<DeliveryInfo> {
        let owned_partition = self.advance_delivery((lane, next_offset), version, now)?;
        let assignment_epoch = owned_partition.epoch;
        let is_flagged = hlc < owned_partition.may_be_redelivered_before
            || owned_partition.possibly_redelivered_region == Some(lane.origin.region);
        let is_repeated = self.received_events.record(lane, next_offset, hlc);
        Some(DeliveryInfo { assignment_epoch, may_be_redelivery: is_flagged || is_repeated })
    }

    /// Like [`Member::record_delivery`], for a gap that ends at `end`. Returns whether the gap may be delivered.
    pub(super) fn record_gap(&mut self, end: (Lane, Offset), version: u64, now: Instant) -> bool {
        self.advance_delivery(end, version, now).is_some()
    }

    /// Passes offsets that have no events, such as transaction markers. Commits must include them, or the group would
    /// see a gap once retention deletes them.
    pub(super) fn record_skip(&mut self, (lane, next_offset): (Lane, Offset), version: u64) {
        let is_current = version == self.read_plan_version;
        if let Some(owned) = self.owned_partitions.get_mut(&lane.partition).filter(|_| is_current) {
            let offsets = owned.offsets.entry(lane.origin).or_default();
            offsets.delivered_end_offset = next_offset;
            offsets.mark_processed(offsets.processed_end_offset);
        }
    }

    fn advance_delivery(
        &mut self,
        (lane, next_offset): (Lane, Offset),
        version: u64,
        now: Instant,
    ) -> Option<&OwnedPartition> {
        self.expire_session(now);
        if version != self.read_plan_version {
            return None;
        }
        let owned_partition = self.owned_partitions.get_mut(&lane.partition)?;
        let offsets = owned_partition.offsets.entry(lane.origin).or_default();
        (offsets.delivered_end_offset, offsets.item_end_offset) = (next_offset, next_offset);
        self.last_delivered_lane = Some(lane);
        Some(owned_partition)
    }

    /// Records that the application has finished with revoked partitions.
    pub(super) fn mark_revoked_partitions_finished(&mut self, partitions: &[Partition]) {
        for partition in partitions {
            if let Some(owned) = self
                .owned_partitions
                .get_mut(partition)
                .filter(|owned| owned.state == PartitionState::Revoked)
            {
                owned.state = PartitionState::AwaitingRelease;
            }
        }
    }

    /// Marks all delivered events as processed.
    pub(super) fn mark_all_processed(&mut self) {
        self.owned_partitions.values_mut().flat_map(|owned| owned.offsets.values_mut()).for_each(|offsets| {
            offsets.processed_end_offset = offsets.delivered_end_offset;
        });
    }

    /// Marks a lane as processed up to `next_offset`. Returns false if its partition is no longer owned in `epoch`.
    pub(super) fn mark_processed(&mut self, lane: Lane, epoch: u64, next_offset: Offset) -> bool {
        let owned_partition = self
            .owned_partitions
            .get_mut(&lane.partition)
            .filter(|owned_partition| owned_partition.epoch == epoch);
        let Some(owned_partition) = owned_partition.filter(|_| lane.stream == self.stream) else {
            self.unreported_losses.remove(&lane.partition);
            return false;
        };
        owned_partition.offsets.entry(lane.origin).or_default().mark_processed(next_offset);
        true
    }

    /// Pauses or resumes delivery from partitions.
    pub(super) fn set_paused(&mut self, partitions: &[Partition], is_paused: bool) {
        for partition in partitions.iter().filter(|partition| self.owned_partitions.contains_key(*partition))
        {
            let has_changed = if is_paused {
                self.paused_partitions.insert(*partition)
            } else {
                self.paused_partitions.remove(partition) | self.paused_in_key_order.remove(partition)
            };
            self.read_plan_version += u64::from(has_changed);
        }
    }

    /// Pauses partitions, and holds back those that may share their keys.
    pub(super) fn pause_in_key_order(&mut self, partitions: &[Partition]) {
        for partition in partitions {
            if self.owned_partitions.contains_key(partition) && self.paused_in_key_order.insert(*partition) {
                self.read_plan_version += 1;
            }
        }
    }

    /// Returns the owned partitions that a pause of either kind stops.
    fn held_back_partitions(&self) -> BTreeSet<Partition> {
        let unit_of = |partition: &Partition| partition.0 % self.unit_count;
        let paused_units: BTreeSet<u32> = self.paused_in_key_order.iter().map(unit_of).collect();
        let is_held_back = |partition: &Partition| {
            self.paused_partitions.contains(partition) || paused_units.contains(&unit_of(partition))
        };
        self.owned_partitions.keys().copied().filter(is_held_back).collect()
    }

    /// Returns the owned partitions that are not revoked.
    pub(super) fn partitions(&self) -> Vec<Partition> {
        let active_partitions =
            self.owned_partitions.iter().filter(|(_, owned)| owned.state == PartitionState::Reading);
        active_partitions.map(|(partition, _)| *partition).collect()
    }

    /// Returns the group's active region if it is not the member's region.
    pub(super) fn active_region(&self) -> Option<&str> {
        (!self.active_region.is_empty()).then_some(self.active_region.as_str())
    }

    /// Returns the processed but uncommitted positions, if any.
    pub(super) fn pending_commit(&self) -> Option<PendingCommit> {
        let mut cursor = Cursor::start(self.stream);
        let mut owned_partition_epochs = Vec::new();
        for (&partition, owned) in self.owned_partitions.iter().filter(|(_, owned)| !owned.is_committed()) {
            owned_partition_epochs.push((partition, owned.epoch));
            for (&origin, offsets) in owned
                .offsets
                .iter()
                .filter(|(_, offsets)| offsets.processed_end_offset > offsets.committed_end_offset)
            {
                cursor.set(origin, partition, offsets.processed_end_offset);
            }
        }
        (!owned_partition_epochs.is_empty()).then_some(PendingCommit { owned_partition_epochs, cursor })
    }

    /// Records a successful commit, and drops the `lost` partitions.
    pub(super) fn on_committed(&mut self, commit: &PendingCommit, lost: &[Partition]) {
        if commit.cursor.stream != self.stream {
            return;
        }
        self.lose_partitions_where(|partition, owned| {
            lost.contains(&partition) && commit.owned_partition_epochs.contains(&(partition, owned.epoch))
        });
        for (lane, next_offset) in commit.cursor.lanes() {
            let Some(owned) = self.owned_partitions.get_mut(&lane.partition) else { continue };
            if !commit.owned_partition_epochs.contains(&(lane.partition, owned.epoch)) {
                continue;
            }
            if let Some(offsets) = owned.offsets.get_mut(&lane.origin) {
                offsets.committed_end_offset = next_offset;
            }
        }
    }

    /// Builds the member's final heartbeat, or returns `None` if the member is no longer in the group. If `leaves` is
    /// false, the member's partitions stay assigned to it until its session expires.
    pub(super) fn final_heartbeat(&mut self, leaves: bool) -> Option<Heartbeat> {
        let is_member = self.membership == Membership::Active;
        is_member.then(|| Heartbeat { long_poll_timeout: Duration::ZERO, ..self.start_heartbeat(leaves) })
    }
}
