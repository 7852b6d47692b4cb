//! Simulates a consumer group: its coordinator, and members that join, read, commit, hand over partitions, leave, stall
//! and crash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::departed::DepartedMembers;
use meridian_coordination::group::{AssignedPartition, Commit, Group, Heartbeat, LogTime};
use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::stored::{GroupId, decode_group};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Cursor, Hlc, Partition, Timestamp};
use rand::RngExt as _;

use super::environment::{Environment, STREAM, group_id, lanes_of};
use super::log::CoordinatorLog;
use super::network::LossyNetwork;
use crate::check::Invariant;
use crate::check::handled::HandledEvents;
use crate::check::holders::Holders;

const SESSION_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Number of events that a member has read but not yet handled.
const READ_AHEAD: u64 = 2;

type OwnedPartitions = Vec<(Partition, u64)>;

#[derive(Clone)]
enum Message {
    Heartbeat(Heartbeat),
    Commit {
        member: Arc<str>,
        owned: OwnedPartitions,
        cursor: Cursor,
    },
    Assignment {
        member: Arc<str>,
        generation: u64,
        assigned: Vec<AssignedPartition>,
        cursor: Cursor,
    },
    /// Acknowledges an offset commit of `owned_partitions` up to `cursor`.
    Committed {
        member: Arc<str>,
        owned: OwnedPartitions,
        cursor: Cursor,
    },
    Fenced(Arc<str>),
}

/// One session of a group member.
struct Member {
    id: Arc<str>,
    instance: String,
    generation: u64,
    assigned: BTreeMap<Partition, AssignedPartition>,
    /// Last epoch in which the member owned each partition.
    last_epochs: BTreeMap<Partition, u64>,
    handled: Cursor,
    stalled_until: u64,
}

impl Member {
    fn heartbeat(&self, is_leaving: bool) -> Message {
        Message::Heartbeat(Heartbeat {
            member: self.id.clone(),
            instance: self.instance.clone(),
            host: String::new(),
            session_timeout: SESSION_TIMEOUT,
            partitions_held: self.assigned.keys().copied().collect(),
            generation: self.generation,
            is_leaving,
        })
    }

    fn commit(&self, end: &Cursor) -> Message {
        let mut cursor = Cursor::start(STREAM);
        for lane in self.assigned.keys().flat_map(|partition| lanes_of(*partition)) {
            let handled = self.handled.next(lane.origin, lane.partition);
            let read = handled.plus(READ_AHEAD).min(end.next(lane.origin, lane.partition));
            cursor.set(
                lane.origin,
                lane.partition,
                if mutant::is(Mutant::CommitsWhatWasRead) { read } else { handled },
            );
        }
        let owned =
            self.assigned.values().map(|assignment| (assignment.partition, assignment.epoch)).collect();
        Message::Commit { member: self.id.clone(), owned, cursor }
    }

    fn apply_assignment(&mut self, generation: u64, assigned: Vec<AssignedPartition>, cursor: &Cursor) {
        if generation < self.generation {
            return;
        }
        let before = std::mem::take(&mut self.assigned);
        for assignment in assigned {
            let is_new =
                self.last_epochs.insert(assignment.partition, assignment.epoch) != Some(assignment.epoch);
            // Resume from the committed cursor for a new partition, or for one that the member gave up and now gets
            // back.
            if is_new || !assignment.is_revoked && !before.contains_key(&assignment.partition) {
                for lane in lanes_of(assignment.partition) {
                    self.handled.set(lane.origin, lane.partition, cursor.next(lane.origin, lane.partition));
                }
            } else if !before.contains_key(&assignment.partition) {
                continue;
            }
            self.assigned.insert(assignment.partition, assignment);
        }
        self.generation = generation;
    }
}

/// The simulated group: coordinator, members and checkers.
pub struct GroupSim {
    id: GroupId,
    group: Group,
    departed: DepartedMembers,
    log: CoordinatorLog<Message>,
    network: LossyNetwork<Message>,
    members: Vec<Member>,
    session_count: u64,
    holders: Holders,
    handled: HandledEvents,
}

impl GroupSim {
    pub fn new(env: &mut Environment<'_>) -> Self {
        let mut sim = Self {
            id: group_id("billing"),
            group: initial_group(),
            departed: DepartedMembers::default(),
            log: CoordinatorLog::new(env),
            network: LossyNetwork::new(),
            members: Vec::new(),
            session_count: 0,
            holders: Holders::default(),
            handled: HandledEvents::default(),
        };
        sim.log.append(vec![sim.group.row(&sim.id)]);
        for number in 0..env.rng.random_range(1..5) {
            let instance = if env.chance(2) { format!("pod-{number}") } else { String::new() };
            let member = sim.new_member(instance);
            sim.members.push(member);
        }
        sim
    }

    fn new_member(&mut self, instance: String) -> Member {
        self.session_count += 1;
        let (id, handled) = (format!("member-{}", self.session_count).into(), Cursor::start(STREAM));
        Member {
            id,
            instance,
            generation: 0,
            assigned: BTreeMap::new(),
            last_epochs: BTreeMap::new(),
            handled,
            stalled_until: 0,
        }
    }

    fn restart_member(&mut self, index: usize) {
        self.members[index] = self.new_member(self.members[index].instance.clone());
    }

    pub fn step(&mut self, env: &mut Environment<'_>) {
        let index = env.rng.random_range(0..self.members.len());
        if self.members[index].stalled_until <= env.now {
            self.step_member(env, index);
        }
        while let Some(message) = self.network.receive(env.now) {
            self.on_message(env, message);
        }
        if self.group.tick(env.partitions, LogTime { now: env.clocks(), last_hlc: &|_| Hlc::ZERO }) {
            env.coverage.hit("group: changed without a member's word");
            self.log.append(vec![self.group.row(&self.id)]);
        }
        for response in self.log.step(env) {
            self.check_response(env, &response);
            self.network.send(env, response);
        }
    }

    fn step_member(&mut self, env: &mut Environment<'_>, index: usize) {
        let (member, lane) = (&mut self.members[index], env.random_lane());
        let offset = member.handled.next(lane.origin, lane.partition);
        let is_reading =
            member.assigned.get(&lane.partition).is_some_and(|assignment| !assignment.is_revoked);
        if is_reading && offset < env.end.next(lane.origin, lane.partition) {
            self.handled.add(EventPosition { lane, offset });
            member.handled.set(lane.origin, lane.partition, offset.plus(1));
        }
        if env.chance(3) {
            self.network.send(env, member.heartbeat(false));
        }
        if env.chance(6) && !member.assigned.is_empty() {
            let commit = member.commit(&env.end);
            self.network.send(env, commit);
        }
        if env.fault_chance(200) {
            member.stalled_until = env.now + env.rng.random_range(0..4_000);
        } else if env.fault_chance(150) {
            if env.chance(2) {
                self.network.send(env, member.heartbeat(true));
            }
            self.restart_member(index);
        }
    }

    fn on_message(&mut self, env: &mut Environment<'_>, message: Message) {
        let index = |id: &Arc<str>| self.members.iter().position(|member| member.id == *id);
        match message {
            Message::Heartbeat(heartbeat) => self.on_heartbeat(env, heartbeat),
            Message::Commit { member, owned, cursor } => self.on_commit(env, member, owned, &cursor),
            Message::Assignment { member, generation, assigned, cursor } => {
                if let Some(index) = index(&member) {
                    self.members[index].apply_assignment(generation, assigned, &cursor);
                }
            }
            Message::Committed { member, owned, cursor } => {
                let Some(index) = index(&member) else { return };
                let Member { assigned, handled, .. } = &mut self.members[index];
                let is_committed = |partition| {
                    let next = |positions: &Cursor| {
                        lanes_of(partition).map(|lane| positions.next(lane.origin, partition))
                    };
                    next(handled) == next(&cursor)
                };
                let before = assigned.len();
                assigned.retain(|partition, assignment| {
                    !(assignment.is_revoked
                        && owned.contains(&(*partition, assignment.epoch))
                        && is_committed(*partition))
                });
                env.coverage.add("group: a partition is handed over", (before - assigned.len()) as u64);
            }
            Message::Fenced(member) => {
                if let Some(index) = index(&member) {
                    self.restart_member(index);
                }
            }
        }
    }

    fn on_heartbeat(&mut self, env: &mut Environment<'_>, heartbeat: Heartbeat) {
        let (member, now) = (heartbeat.member.clone(), env.clocks());
        if !self.departed.accept_heartbeat(&heartbeat, now.instant) {
            return;
        }
        let Ok(outcome) =
            self.group.on_heartbeat(heartbeat, env.partitions, LogTime { now, last_hlc: &|_| Hlc::ZERO })
        else {
            env.coverage.hit("group: a member is fenced");
            return self.network.send(env, Message::Fenced(member));
        };
        if outcome.changed {
            self.log.append(vec![self.group.row(&self.id)]);
        }
        let (generation, assigned, cursor) =
            (self.group.generation, self.group.assignment(&member), self.group.cursor(|_| true));
        self.log.queue_response(Message::Assignment { member, generation, assigned, cursor });
    }

    fn on_commit(
        &mut self,
        env: &mut Environment<'_>,
        member: Arc<str>,
        mut partitions: OwnedPartitions,
        cursor: &Cursor,
    ) {
        let (mut committer, mut claimed) = (member.clone(), partitions.clone());
        if mutant::is(Mutant::CommitNotFenced)
            && let Some(owned) =
                partitions.first().and_then(|(first, _)| self.group.ownership.get(first.0 as usize))
        {
            (committer, claimed[0].1) = (owned.owner.clone().unwrap_or(committer), owned.epoch);
        }
        let commit = Commit { owned_epochs: &claimed, cursor, notes: &BTreeMap::new(), allow_rewind: false };
        let (lost, changed) = self.group.commit(&committer, commit, env.partitions, env.clocks().time);
        env.coverage.add("group: a commit is refused", lost.len() as u64);
        partitions.retain(|(partition, _)| !lost.contains(partition));
        for (partition, epoch) in &partitions {
            env.record_result(Invariant::OneHolder, self.holders.check_commit(&member, *partition, *epoch));
        }
        self.log.append(
            changed.iter().filter_map(|partition| self.group.positions_row(&self.id, *partition)).collect(),
        );
        let mut accepted = Cursor::start(STREAM);
        for (lane, next) in cursor.lanes().filter(|(lane, _)| !lost.contains(&lane.partition)) {
            accepted.set(lane.origin, lane.partition, next);
        }
        self.log.queue_response(Message::Committed { member, owned: partitions, cursor: accepted });
    }

    /// Checks an assignment or records a commit acknowledgement, at the moment that the coordinator sends it.
    fn check_response(&mut self, env: &mut Environment<'_>, response: &Message) {
        match response {
            Message::Assignment { member, generation, assigned, .. } => {
                env.log(format_args!("{member} has in generation {generation}: {assigned:?}"));
                for assignment in assigned {
                    env.record_result(
                        Invariant::OneHolder,
                        self.holders.check_assignment(member, assignment.partition, assignment.epoch),
                    );
                }
            }
            Message::Committed { member, cursor, .. } => {
                env.log(format_args!("{member} has committed {cursor:?}"));
                self.handled.record_ack(cursor);
            }
            Message::Heartbeat(_) | Message::Commit { .. } | Message::Fenced(_) => {}
        }
    }

    /// Restores the group from the log.
    fn stored_group(&self, env: &Environment<'_>) -> Group {
        let stored = self.log.rows(&self.id.group_key()).pop().and_then(|row| decode_group(&row.value));
        let positions = self.log.rows(&self.id.positions_prefix());
        stored
            .and_then(|stored| Group::from_rows(&stored, &positions, env.clocks().instant))
            .unwrap_or_else(initial_group)
    }

    pub fn change_coordinator(&mut self, env: &mut Environment<'_>) {
        env.log(format_args!("another node coordinates"));
        self.log.change_coordinator(env);
        (self.group, self.departed) = (self.stored_group(env), DepartedMembers::default());
        env.record_result(
            Invariant::CommittedWasHandled,
            self.handled.check_stored_cursor(&self.group.cursor(|_| true)),
        );
        self.group.resume(env.partitions, env.clocks());
        self.log.append(vec![self.group.row(&self.id)]);
    }

    pub fn is_finished(&self, env: &Environment<'_>) -> bool {
        self.stored_group(env).cursor(|_| true).has_reached(&env.end)
    }

    pub fn run_final_checks(&self, env: &mut Environment<'_>) {
        env.record_result(Invariant::NoEventLost, self.handled.check_handled_before(&env.end, |_| false));
        env.record_result(
            Invariant::CommittedWasHandled,
            self.handled.check_stored_cursor(&self.stored_group(env).cursor(|_| true)),
        );
    }
}

fn initial_group() -> Group {
    Group::new(1, false, Timestamp(1), Cursor::start(STREAM))
}
