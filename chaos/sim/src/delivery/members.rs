//! Simulates a consumer group: its coordinator, and members that join, read, commit, hand over partitions, leave, stall
//! and crash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::departed::Departed;
use meridian_coordination::group::{Assigned, Commit, Group, Moment, Sign};
use meridian_coordination::queue::jobs::Place;
use meridian_coordination::stored::{GroupId, read_group};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Cursor, Hlc, Partition, Timestamp};
use rand::RngExt as _;

use super::log::Log;
use super::post::Post;
use super::scene::{STREAM, Scene, group_id, lanes_of};
use crate::check::Law;
use crate::check::handled::Handled;
use crate::check::holders::Holders;

const SESSION: Duration = Duration::from_millis(1_500);
/// Number of events that a member has read but not yet handled.
const READ_AHEAD: u64 = 2;

type Holds = Vec<(Partition, u64)>;

#[derive(Clone)]
enum Message {
    Sign(Sign),
    Commit {
        member: Arc<str>,
        holds: Holds,
        cursor: Cursor,
    },
    Told {
        member: Arc<str>,
        generation: u64,
        has: Vec<Assigned>,
        cursor: Cursor,
    },
    /// Acknowledges a commit of these partitions up to `cursor`.
    Committed {
        member: Arc<str>,
        holds: Holds,
        cursor: Cursor,
    },
    Fenced(Arc<str>),
}

/// One session of a group member.
struct Member {
    id: Arc<str>,
    instance: String,
    knows: u64,
    has: BTreeMap<Partition, Assigned>,
    /// Last epoch in which the member owned each partition.
    had: BTreeMap<Partition, u64>,
    handled: Cursor,
    stands_until: u64,
}

impl Member {
    fn sign(&self, leaves: bool) -> Message {
        Message::Sign(Sign {
            member: self.id.clone(),
            instance: self.instance.clone(),
            host: String::new(),
            session_timeout: SESSION,
            holds: self.has.keys().copied().collect(),
            knows: self.knows,
            leaves,
        })
    }

    fn commit(&self, end: &Cursor) -> Message {
        let mut cursor = Cursor::start(STREAM);
        for lane in self.has.keys().flat_map(|partition| lanes_of(*partition)) {
            let handled = self.handled.next(lane.origin, lane.partition);
            let read = handled.plus(READ_AHEAD).min(end.next(lane.origin, lane.partition));
            cursor.set(
                lane.origin,
                lane.partition,
                if mutant::is(Mutant::CommitsWhatWasRead) { read } else { handled },
            );
        }
        let holds = self.has.values().map(|its| (its.partition, its.epoch)).collect();
        Message::Commit { member: self.id.clone(), holds, cursor }
    }

    fn hear(&mut self, generation: u64, has: Vec<Assigned>, cursor: &Cursor) {
        if generation < self.knows {
            return;
        }
        let before = std::mem::take(&mut self.has);
        for its in has {
            let is_new = self.had.insert(its.partition, its.epoch) != Some(its.epoch);
            // A partition that the member gave up returns to it if no other member needs it any more.
            if is_new || !its.give_up && !before.contains_key(&its.partition) {
                for lane in lanes_of(its.partition) {
                    self.handled.set(lane.origin, lane.partition, cursor.next(lane.origin, lane.partition));
                }
            } else if !before.contains_key(&its.partition) {
                continue;
            }
            self.has.insert(its.partition, its);
        }
        self.knows = generation;
    }
}

/// The simulated group: coordinator, members and checkers.
pub struct Members {
    id: GroupId,
    group: Group,
    departed: Departed,
    log: Log<Message>,
    post: Post<Message>,
    members: Vec<Member>,
    lives: u64,
    holders: Holders,
    handled: Handled,
}

impl Members {
    pub fn new(scene: &mut Scene<'_>) -> Self {
        let mut all = Self {
            id: group_id("billing"),
            group: first_group(),
            departed: Departed::default(),
            log: Log::new(scene),
            post: Post::new(),
            members: Vec::new(),
            lives: 0,
            holders: Holders::default(),
            handled: Handled::default(),
        };
        all.log.keep(vec![all.group.row(&all.id)]);
        for number in 0..scene.rng.random_range(1..5) {
            let instance = if scene.chance(2) { format!("pod-{number}") } else { String::new() };
            let member = all.born(instance);
            all.members.push(member);
        }
        all
    }

    fn born(&mut self, instance: String) -> Member {
        self.lives += 1;
        let (id, handled) = (format!("member-{}", self.lives).into(), Cursor::start(STREAM));
        Member {
            id,
            instance,
            knows: 0,
            has: BTreeMap::new(),
            had: BTreeMap::new(),
            handled,
            stands_until: 0,
        }
    }

    fn begin_anew(&mut self, at: usize) {
        self.members[at] = self.born(self.members[at].instance.clone());
    }

    pub fn step(&mut self, scene: &mut Scene<'_>) {
        let at = scene.rng.random_range(0..self.members.len());
        if self.members[at].stands_until <= scene.now {
            self.act(scene, at);
        }
        while let Some(message) = self.post.arrived(scene.now) {
            self.take(scene, message);
        }
        if self.group.pass(scene.partitions, Moment { now: scene.clocks(), last: &|_| Hlc::ZERO }) {
            scene.met.met("group: changed without a member's word");
            self.log.keep(vec![self.group.row(&self.id)]);
        }
        for answer in self.log.step(scene) {
            self.leaves(scene, &answer);
            self.post.send(scene, answer);
        }
    }

    fn act(&mut self, scene: &mut Scene<'_>, at: usize) {
        let (member, lane) = (&mut self.members[at], scene.some_lane());
        let offset = member.handled.next(lane.origin, lane.partition);
        let reads = member.has.get(&lane.partition).is_some_and(|its| !its.give_up);
        if reads && offset < scene.end.next(lane.origin, lane.partition) {
            self.handled.add(Place { lane, offset });
            member.handled.set(lane.origin, lane.partition, offset.plus(1));
        }
        if scene.chance(3) {
            self.post.send(scene, member.sign(false));
        }
        if scene.chance(6) && !member.has.is_empty() {
            let commit = member.commit(&scene.end);
            self.post.send(scene, commit);
        }
        if scene.fault(200) {
            member.stands_until = scene.now + scene.rng.random_range(0..4_000);
        } else if scene.fault(150) {
            if scene.chance(2) {
                self.post.send(scene, member.sign(true));
            }
            self.begin_anew(at);
        }
    }

    fn take(&mut self, scene: &mut Scene<'_>, message: Message) {
        let at = |id: &Arc<str>| self.members.iter().position(|member| member.id == *id);
        match message {
            Message::Sign(sign) => self.hear(scene, sign),
            Message::Commit { member, holds, cursor } => self.commit(scene, member, holds, &cursor),
            Message::Told { member, generation, has, cursor } => {
                if let Some(at) = at(&member) {
                    self.members[at].hear(generation, has, &cursor);
                }
            }
            Message::Committed { member, holds, cursor } => {
                let Some(at) = at(&member) else { return };
                let Member { has, handled, .. } = &mut self.members[at];
                let is_committed = |partition| {
                    let next = |of: &Cursor| lanes_of(partition).map(|lane| of.next(lane.origin, partition));
                    next(handled) == next(&cursor)
                };
                let before = has.len();
                has.retain(|partition, its| {
                    !(its.give_up && holds.contains(&(*partition, its.epoch)) && is_committed(*partition))
                });
                scene.met.add("group: a partition is handed over", (before - has.len()) as u64);
            }
            Message::Fenced(member) => {
                if let Some(at) = at(&member) {
                    self.begin_anew(at);
                }
            }
        }
    }

    fn hear(&mut self, scene: &mut Scene<'_>, sign: Sign) {
        let (member, now) = (sign.member.clone(), scene.clocks());
        if !self.departed.hear(&sign, now.instant) {
            return;
        }
        let Ok(heard) = self.group.hear(sign, scene.partitions, Moment { now, last: &|_| Hlc::ZERO }) else {
            scene.met.met("group: a member is fenced");
            return self.post.send(scene, Message::Fenced(member));
        };
        if heard.changed {
            self.log.keep(vec![self.group.row(&self.id)]);
        }
        let (generation, has, cursor) =
            (self.group.generation, self.group.of(&member), self.group.cursor(|_| true));
        self.log.answer(Message::Told { member, generation, has, cursor });
    }

    fn commit(&mut self, scene: &mut Scene<'_>, member: Arc<str>, mut holds: Holds, cursor: &Cursor) {
        let (mut by, mut shown) = (member.clone(), holds.clone());
        if mutant::is(Mutant::CommitNotFenced)
            && let Some(owned) = holds.first().and_then(|(first, _)| self.group.owned.get(first.0 as usize))
        {
            (by, shown[0].1) = (owned.by.clone().unwrap_or(by), owned.epoch);
        }
        let commit = Commit { holds: &shown, cursor, notes: &BTreeMap::new(), may_go_back: false };
        let (lost, changed) = self.group.commit(&by, commit, scene.partitions, scene.clocks().time);
        scene.met.add("group: a commit is refused", lost.len() as u64);
        holds.retain(|(partition, _)| !lost.contains(partition));
        for (partition, epoch) in &holds {
            scene.judge(Law::OneHolder, self.holders.committed(&member, *partition, *epoch));
        }
        self.log.keep(
            changed.iter().filter_map(|partition| self.group.positions_row(&self.id, *partition)).collect(),
        );
        let mut kept = Cursor::start(STREAM);
        for (lane, next) in cursor.lanes().filter(|(lane, _)| !lost.contains(&lane.partition)) {
            kept.set(lane.origin, lane.partition, next);
        }
        self.log.answer(Message::Committed { member, holds, cursor: kept });
    }

    /// Checks a response at the moment that the coordinator sends it.
    fn leaves(&mut self, scene: &mut Scene<'_>, answer: &Message) {
        match answer {
            Message::Told { member, generation, has, .. } => {
                scene.say(format_args!("{member} has in generation {generation}: {has:?}"));
                for its in has {
                    scene.judge(Law::OneHolder, self.holders.assigned(member, its.partition, its.epoch));
                }
            }
            Message::Committed { member, cursor, .. } => {
                scene.say(format_args!("{member} has committed {cursor:?}"));
                self.handled.acknowledged(cursor);
            }
            Message::Sign(_) | Message::Commit { .. } | Message::Fenced(_) => {}
        }
    }

    /// Restores the group from the log.
    fn kept(&self, scene: &Scene<'_>) -> Group {
        let stored = self.log.rows(&self.id.group_key()).pop().and_then(|row| read_group(&row.value));
        let positions = self.log.rows(&self.id.positions_key());
        stored
            .and_then(|stored| Group::of_rows(&stored, &positions, scene.clocks().instant))
            .unwrap_or_else(first_group)
    }

    pub fn change_coordinator(&mut self, scene: &mut Scene<'_>) {
        scene.say(format_args!("another node coordinates"));
        self.log.change_coordinator(scene);
        (self.group, self.departed) = (self.kept(scene), Departed::default());
        scene.judge(Law::CommittedWasHandled, self.handled.kept(&self.group.cursor(|_| true)));
        self.group.resume(scene.partitions, scene.clocks());
        self.log.keep(vec![self.group.row(&self.id)]);
    }

    pub fn is_through(&self, scene: &Scene<'_>) -> bool {
        self.kept(scene).cursor(|_| true).has_reached(&scene.end)
    }

    pub fn last_checks(&self, scene: &mut Scene<'_>) {
        scene.judge(Law::NoEventLost, self.handled.all_before(&scene.end, |_| false));
        scene.judge(Law::CommittedWasHandled, self.handled.kept(&self.kept(scene).cursor(|_| true)));
    }
}

fn first_group() -> Group {
    Group::new(1, false, Timestamp(1), Cursor::start(STREAM))
}
