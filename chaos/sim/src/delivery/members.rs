//! Simulates a consumer group: its coordinator, and members that join, read, commit, hand over partitions, leave, stall
//! and crash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::departed::DepartedMembers;
use meridian_coordination::group::{
    AssignedPartition, CommitRequest, Group, Heartbeat, TimeAndPartitionHlcs,
};
use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::stored::{GroupId, decode_group};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Cursor, Hlc, Partition, Timestamp};
use rand::RngExt as _;

use super::environment::{DeliverySimEnvironment, STREAM, group_id, lanes_of};
use super::log::CoordinatorLog;
use super::network::LossyNetwork;
use crate::check::Invariant;
use crate::check::handled::HandledEventChecker;
use crate::check::holders::LeaseAndPartitionOwnerChecker;

const SESSION_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum number of events that a member reads ahead of those it has handled.
const MAX_READ_AHEAD_EVENTS: u64 = 2;

type OwnedPartitionEpochs = Vec<(Partition, u64)>;

#[derive(Clone)]
enum GroupMessage {
    Heartbeat(Heartbeat),
    CommitRequest {
        member: Arc<str>,
        owned_partitions: OwnedPartitionEpochs,
        cursor: Cursor,
    },
    Assignment {
        member: Arc<str>,
        generation: u64,
        assigned_partitions: Vec<AssignedPartition>,
        cursor: Cursor,
    },
    /// Acknowledges an offset commit of `owned_partitions` up to `cursor`.
    CommitResponse {
        member: Arc<str>,
        owned_partitions: OwnedPartitionEpochs,
        cursor: Cursor,
    },
    MemberFenced(Arc<str>),
}

/// One session of a group member.
struct Member {
    id: Arc<str>,
    instance_id: String,
    generation: u64,
    assigned_partitions: BTreeMap<Partition, AssignedPartition>,
    /// Last epoch in which the member owned each partition.
    last_ownership_epochs: BTreeMap<Partition, u64>,
    handled_events_cursor: Cursor,
    stalled_until_ms: u64,
}

impl Member {
    fn heartbeat_message(&self, is_leaving: bool) -> GroupMessage {
        GroupMessage::Heartbeat(Heartbeat {
            member_id: self.id.clone(),
            instance_name: self.instance_id.clone(),
            client_host: String::new(),
            session_timeout: SESSION_TIMEOUT,
            partitions_held: self.assigned_partitions.keys().copied().collect(),
            generation: self.generation,
            is_leaving,
        })
    }

    fn commit_message(&self, end: &Cursor) -> GroupMessage {
        let mut cursor = Cursor::start(STREAM);
        for lane in self.assigned_partitions.keys().flat_map(|partition| lanes_of(*partition)) {
            let handled_offset = self.handled_events_cursor.next(lane.origin, lane.partition);
            let read_offset =
                handled_offset.plus(MAX_READ_AHEAD_EVENTS).min(end.next(lane.origin, lane.partition));
            cursor.set(
                lane.origin,
                lane.partition,
                if mutant::is(Mutant::CommitsWhatWasRead) { read_offset } else { handled_offset },
            );
        }
        let owned_partitions = self
            .assigned_partitions
            .values()
            .map(|assignment| (assignment.partition, assignment.epoch))
            .collect();
        GroupMessage::CommitRequest { member: self.id.clone(), owned_partitions, cursor }
    }

    fn apply_assignment(&mut self, generation: u64, assigned: Vec<AssignedPartition>, cursor: &Cursor) {
        if generation < self.generation {
            return;
        }
        let old_assignment = std::mem::take(&mut self.assigned_partitions);
        for assignment in assigned {
            let is_new_epoch = self.last_ownership_epochs.insert(assignment.partition, assignment.epoch)
                != Some(assignment.epoch);
            // Resume from the committed cursor for a new partition, or for one that the member gave up and now gets
            // back.
            if is_new_epoch || !assignment.is_revoked && !old_assignment.contains_key(&assignment.partition) {
                for lane in lanes_of(assignment.partition) {
                    self.handled_events_cursor.set(
                        lane.origin,
                        lane.partition,
                        cursor.next(lane.origin, lane.partition),
                    );
                }
            } else if !old_assignment.contains_key(&assignment.partition) {
                continue;
            }
            self.assigned_partitions.insert(assignment.partition, assignment);
        }
        self.generation = generation;
    }
}

/// The simulated group: coordinator, members and checkers.
pub struct GroupSim {
    id: GroupId,
    group: Group,
    departed_members: DepartedMembers,
    log: CoordinatorLog<GroupMessage>,
    network: LossyNetwork<GroupMessage>,
    members: Vec<Member>,
    started_session_count: u64,
    ownership_checker: LeaseAndPartitionOwnerChecker,
    handled_event_checker: HandledEventChecker,
}

impl GroupSim {
    pub fn new(env: &mut DeliverySimEnvironment<'_>) -> Self {
        let mut sim = Self {
            id: group_id("billing"),
            group: initial_group(),
            departed_members: DepartedMembers::default(),
            log: CoordinatorLog::new(env),
            network: LossyNetwork::new(),
            members: Vec::new(),
            started_session_count: 0,
            ownership_checker: LeaseAndPartitionOwnerChecker::default(),
            handled_event_checker: HandledEventChecker::default(),
        };
        sim.log.append(vec![sim.group.encode_row(&sim.id)]);
        for number in 0..env.rng.random_range(1..5) {
            let instance_id = if env.one_in_chance(2) { format!("pod-{number}") } else { String::new() };
            let member = sim.new_member(instance_id);
            sim.members.push(member);
        }
        sim
    }

    fn new_member(&mut self, instance_id: String) -> Member {
        self.started_session_count += 1;
        let (id, handled_events_cursor) =
            (format!("member-{}", self.started_session_count).into(), Cursor::start(STREAM));
        Member {
            id,
            instance_id,
            generation: 0,
            assigned_partitions: BTreeMap::new(),
            last_ownership_epochs: BTreeMap::new(),
            handled_events_cursor,
            stalled_until_ms: 0,
        }
    }

    fn restart_member(&mut self, index: usize) {
        self.members[index] = self.new_member(self.members[index].instance_id.clone());
    }

    pub fn step(&mut self, env: &mut DeliverySimEnvironment<'_>) {
        let index = env.rng.random_range(0..self.members.len());
        if self.members[index].stalled_until_ms <= env.now_ms {
            self.step_member(env, index);
        }
        while let Some(message) = self.network.receive(env.now_ms) {
            self.on_message(env, message);
        }
        if self.group.tick(
            env.partition_count,
            TimeAndPartitionHlcs { now: env.current_times(), last_hlc: &|_| Hlc::ZERO },
        ) {
            env.coverage.record_hit("group: changed without a member's word");
            self.log.append(vec![self.group.encode_row(&self.id)]);
        }
        for response in self.log.step(env) {
            self.check_response(env, &response);
            self.network.send(env, response);
        }
    }

    fn step_member(&mut self, env: &mut DeliverySimEnvironment<'_>, index: usize) {
        let (member, lane) = (&mut self.members[index], env.random_lane());
        let offset = member.handled_events_cursor.next(lane.origin, lane.partition);
        let is_reading =
            member.assigned_partitions.get(&lane.partition).is_some_and(|assignment| !assignment.is_revoked);
        if is_reading && offset < env.stream_end.next(lane.origin, lane.partition) {
            self.handled_event_checker.record_handled(EventPosition { lane, offset });
            member.handled_events_cursor.set(lane.origin, lane.partition, offset.plus(1));
        }
        if env.one_in_chance(3) {
            self.network.send(env, member.heartbeat_message(false));
        }
        if env.one_in_chance(6) && !member.assigned_partitions.is_empty() {
            let commit = member.commit_message(&env.stream_end);
            self.network.send(env, commit);
        }
        if env.should_inject_fault(200) {
            member.stalled_until_ms = env.now_ms + env.rng.random_range(0..4_000);
        } else if env.should_inject_fault(150) {
            if env.one_in_chance(2) {
                self.network.send(env, member.heartbeat_message(true));
            }
            self.restart_member(index);
        }
    }

    fn on_message(&mut self, env: &mut DeliverySimEnvironment<'_>, message: GroupMessage) {
        let index_of = |id: &Arc<str>| self.members.iter().position(|member| member.id == *id);
        match message {
            GroupMessage::Heartbeat(heartbeat) => self.on_heartbeat(env, heartbeat),
            GroupMessage::CommitRequest { member, owned_partitions, cursor } => {
                self.on_commit(env, member, owned_partitions, &cursor)
            }
            GroupMessage::Assignment { member, generation, assigned_partitions, cursor } => {
                if let Some(index) = index_of(&member) {
                    self.members[index].apply_assignment(generation, assigned_partitions, &cursor);
                }
            }
            GroupMessage::CommitResponse { member, owned_partitions, cursor } => {
                let Some(index) = index_of(&member) else { return };
                let Member { assigned_partitions, handled_events_cursor, .. } = &mut self.members[index];
                let is_committed = |partition| {
                    let next_offsets = |positions: &Cursor| {
                        lanes_of(partition).map(|lane| positions.next(lane.origin, partition))
                    };
                    next_offsets(handled_events_cursor) == next_offsets(&cursor)
                };
                let assigned_count_before = assigned_partitions.len();
                assigned_partitions.retain(|partition, assignment| {
                    !(assignment.is_revoked
                        && owned_partitions.contains(&(*partition, assignment.epoch))
                        && is_committed(*partition))
                });
                env.coverage.add(
                    "group: a partition is handed over",
                    (assigned_count_before - assigned_partitions.len()) as u64,
                );
            }
            GroupMessage::MemberFenced(member) => {
                if let Some(index) = index_of(&member) {
                    self.restart_member(index);
                }
            }
        }
    }

    fn on_heartbeat(&mut self, env: &mut DeliverySimEnvironment<'_>, heartbeat: Heartbeat) {
        let (member, now) = (heartbeat.member_id.clone(), env.current_times());
        if !self.departed_members.accept_heartbeat(&heartbeat, now.instant) {
            return;
        }
        let Ok(outcome) = self.group.on_heartbeat(
            heartbeat,
            env.partition_count,
            TimeAndPartitionHlcs { now, last_hlc: &|_| Hlc::ZERO },
        ) else {
            env.coverage.record_hit("group: a member is fenced");
            return self.network.send(env, GroupMessage::MemberFenced(member));
        };
        if outcome.has_group_changed {
            self.log.append(vec![self.group.encode_row(&self.id)]);
        }
        let (generation, assigned_partitions, cursor) =
            (self.group.generation, self.group.assignment(&member), self.group.resume_cursor(|_| true));
        self.log.queue_response(GroupMessage::Assignment { member, generation, assigned_partitions, cursor });
    }

    fn on_commit(
        &mut self,
        env: &mut DeliverySimEnvironment<'_>,
        member: Arc<str>,
        mut partitions: OwnedPartitionEpochs,
        cursor: &Cursor,
    ) {
        let (mut committer, mut claimed_epochs) = (member.clone(), partitions.clone());
        if mutant::is(Mutant::CommitNotFenced)
            && let Some(owned) =
                partitions.first().and_then(|(first, _)| self.group.partition_ownership.get(first.0 as usize))
        {
            (committer, claimed_epochs[0].1) = (owned.owner.clone().unwrap_or(committer), owned.epoch);
        }
        let commit = CommitRequest {
            owned_partition_epochs: &claimed_epochs,
            cursor,
            offset_metadata: &BTreeMap::new(),
            allow_rewind: false,
        };
        let (lost_partitions, changed_partitions) =
            self.group.commit(&committer, commit, env.partition_count, env.current_times().wall_time);
        env.coverage.add("group: a commit is refused", lost_partitions.len() as u64);
        partitions.retain(|(partition, _)| !lost_partitions.contains(partition));
        for (partition, epoch) in &partitions {
            env.record_result(
                Invariant::OneOwnerAtATime,
                self.ownership_checker.check_commit(&member, *partition, *epoch),
            );
        }
        self.log.append(
            changed_partitions
                .iter()
                .filter_map(|partition| self.group.positions_row(&self.id, *partition))
                .collect(),
        );
        let mut accepted_cursor = Cursor::start(STREAM);
        for (lane, next_offset) in
            cursor.lanes().filter(|(lane, _)| !lost_partitions.contains(&lane.partition))
        {
            accepted_cursor.set(lane.origin, lane.partition, next_offset);
        }
        self.log.queue_response(GroupMessage::CommitResponse {
            member,
            owned_partitions: partitions,
            cursor: accepted_cursor,
        });
    }

    /// Inspects a response at the moment that the coordinator sends it. For an assignment, checks that each partition
    /// has only one owner. For a commit acknowledgement, records the cursor.
    fn check_response(&mut self, env: &mut DeliverySimEnvironment<'_>, response: &GroupMessage) {
        match response {
            GroupMessage::Assignment { member, generation, assigned_partitions, .. } => {
                env.log(format_args!("{member} has in generation {generation}: {assigned_partitions:?}"));
                for assignment in assigned_partitions {
                    env.record_result(
                        Invariant::OneOwnerAtATime,
                        self.ownership_checker.check_assignment(
                            member,
                            assignment.partition,
                            assignment.epoch,
                        ),
                    );
                }
            }
            GroupMessage::CommitResponse { member, cursor, .. } => {
                env.log(format_args!("{member} has committed {cursor:?}"));
                self.handled_event_checker.record_commit_ack(cursor);
            }
            GroupMessage::Heartbeat(_)
            | GroupMessage::CommitRequest { .. }
            | GroupMessage::MemberFenced(_) => {}
        }
    }

    /// Restores the group from the log.
    fn load_group(&self, env: &DeliverySimEnvironment<'_>) -> Group {
        let stored_row =
            self.log.rows_with_prefix(&self.id.group_key()).pop().and_then(|row| decode_group(&row.value));
        let positions = self.log.rows_with_prefix(&self.id.positions_key_prefix());
        stored_row
            .and_then(|stored_row| Group::from_rows(&stored_row, &positions, env.current_times().instant))
            .unwrap_or_else(initial_group)
    }

    pub fn change_coordinator(&mut self, env: &mut DeliverySimEnvironment<'_>) {
        env.log(format_args!("another node coordinates"));
        self.log.change_coordinator(env);
        (self.group, self.departed_members) = (self.load_group(env), DepartedMembers::default());
        env.record_result(
            Invariant::CommittedEventsWereHandled,
            self.handled_event_checker.check_stored_cursor(&self.group.resume_cursor(|_| true)),
        );
        self.group.start_new_generation(env.partition_count, env.current_times());
        self.log.append(vec![self.group.encode_row(&self.id)]);
    }

    pub fn is_finished(&self, env: &DeliverySimEnvironment<'_>) -> bool {
        self.load_group(env).resume_cursor(|_| true).has_reached(&env.stream_end)
    }

    pub fn run_final_checks(&self, env: &mut DeliverySimEnvironment<'_>) {
        env.record_result(
            Invariant::NoEventLost,
            self.handled_event_checker.check_handled_before_cursor(&env.stream_end, |_| false),
        );
        env.record_result(
            Invariant::CommittedEventsWereHandled,
            self.handled_event_checker.check_stored_cursor(&self.load_group(env).resume_cursor(|_| true)),
        );
    }
}

fn initial_group() -> Group {
    Group::new(1, false, Timestamp(1), Cursor::start(STREAM))
}
