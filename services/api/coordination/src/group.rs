//! A consumer group as its coordinator has it. Pure: time comes in.
//!
//! In: signs of life of members, positions that they commit, how many partitions the stream has, the time. Out: who has which partitions, and
//! what of it the log must keep before anybody is told. Must never give a partition to a member while another one may still commit for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, RegionId, Timestamp};

use super::assignment::targets;
use super::colocation::Colocation;
use super::queue_settings::Settings;

/// Who is asked to give up a partition has this long to finish what it began.
const GIVE_UP_WITHIN: Duration = Duration::from_secs(300);
/// A region that has stopped may take so many milliseconds to tell its members.
const STOPS_WITHIN: u64 = 1000;

/// Both clocks: sessions are measured by the one that never jumps.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub instant: Instant,
    pub time: Timestamp,
}

/// Now, and what is stored by now.
#[derive(Clone, Copy)]
pub struct Moment<'a> {
    pub now: Now,
    /// The hlc of a partition's last event. A clock goes back at times, and that does not.
    pub last: &'a dyn Fn(Partition) -> Hlc,
}

impl Moment<'_> {
    /// What is stored of a partition by now is from before this.
    fn border(self, partition: Partition) -> Hlc {
        (self.last)(partition).tick(self.now.time)
    }
}

/// What another region says of a global group that this one has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Says {
    /// Nothing that comes here.
    Nothing,
    /// It leaves the group to this region.
    Agrees,
    /// Another region has it: itself, or a third one.
    Denies,
}

/// A member's sign of life.
#[derive(Clone, Debug)]
pub struct Sign {
    pub member: Arc<str>,
    /// Empty: none.
    pub instance: String,
    pub host: String,
    pub session_timeout: Duration,
    /// The partitions that it holds still.
    pub holds: BTreeSet<Partition>,
    /// The generation that it was told last; 0: none yet.
    pub knows: u64,
    pub leaves: bool,
}

/// What came of a sign of life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heard {
    /// The log must keep what has changed, before anybody is told.
    pub changed: bool,
    /// The group did not know the member: what it thinks to have says nothing.
    pub joined: bool,
}

/// Another process has the place of this member under its instance id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fenced {
    pub by: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub instance: String,
    pub host: String,
    pub session_timeout: Duration,
    pub heard: Instant,
    /// The generation in which what it has changed last.
    news: u64,
}

/// A partition, and who has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owned {
    /// How often it was given to somebody.
    pub epoch: u64,
    pub by: Option<Arc<str>>,
    /// Who is to have it.
    wanted: Option<Arc<str>>,
    /// Since when it is to be given up.
    asked_back: Option<Instant>,
    /// When the request to give it up was withdrawn. Its member may still be doing so.
    withdrawn: Option<Instant>,
    /// What was stored before may have been handled by somebody who went without a word.
    pub repeated_before: Hlc,
    /// The same of rivals, for as long as there are any.
    shared_before: Hlc,
}

impl Owned {
    /// As it was kept.
    pub fn by(epoch: u64, by: Option<Arc<str>>, repeated_before: Hlc) -> Self {
        let shared_before = Hlc::ZERO;
        Self {
            epoch,
            wanted: by.clone(),
            by,
            asked_back: None,
            withdrawn: None,
            repeated_before,
            shared_before,
        }
    }
}

/// How far a partition is handled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Positions {
    pub next: BTreeMap<Origin, Offset>,
    pub committed: Timestamp,
    /// What members keep beside them, for themselves.
    pub notes: BTreeMap<Origin, String>,
}

/// How far a member says that it is.
#[derive(Clone, Copy, Debug)]
pub struct Commit<'a> {
    /// The partitions that it has, each with the epoch in which it was given.
    pub holds: &'a [(Partition, u64)],
    pub cursor: &'a Cursor,
    /// A lane of `cursor` that has none loses the one that it had.
    pub notes: &'a BTreeMap<Lane, String>,
    /// Otherwise a lower position is left out of account: a commit may come behind a later one.
    pub may_go_back: bool,
}

/// A position that was committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed<'a> {
    pub lane: Lane,
    pub next: Offset,
    /// When something of its partition was committed last.
    pub at: Timestamp,
    pub note: &'a str,
}

/// A partition of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assigned {
    pub partition: Partition,
    pub epoch: u64,
    pub give_up: bool,
    pub repeated_before: Hlc,
    /// Whatever was published there may come again.
    pub repeated_region: Option<RegionId>,
}

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub term: u64,
    /// Lower bound of [`Group::rank`].
    pub min_term: u64,
    pub is_global: bool,
    /// Whether requests to delete the group, or its stream, are refused.
    pub deletion_protection: bool,
    pub created: Timestamp,
    /// Where lanes begin of which nothing is committed.
    pub start: Cursor,
    pub generation: u64,
    pub members: BTreeMap<Arc<str>, Member>,
    /// By partition.
    pub owned: Vec<Owned>,
    pub positions: BTreeMap<Partition, Positions>,
    /// How many bytes all notes have.
    pub noted: usize,
    /// The region that had it before, as long as that has not said that it stopped.
    pub taken_from: Option<RegionId>,
    /// Regions that may work for it, too: they are not heard, or do not leave it to this one. Not kept: each coordinator asks.
    rivals: BTreeSet<RegionId>,
    /// Of a work queue, which has no members: its coordinator hands out the events.
    pub queue: Option<Settings>,
    /// Which partitions must have the same member.
    pub colocation: Colocation,
}

impl Group {
    /// A group without members.
    pub fn new(term: u64, is_global: bool, created: Timestamp, start: Cursor) -> Self {
        let (members, owned, positions) = Default::default();
        let (noted, taken_from, rivals, queue) = Default::default();
        Self {
            term,
            min_term: 0,
            deletion_protection: false,
            is_global,
            created,
            start,
            generation: 1,
            members,
            owned,
            positions,
            noted,
            taken_from,
            rivals,
            queue,
            colocation: Colocation::default(),
        }
    }

    /// The term by which the group's row is compared with the rows of other regions.
    pub fn rank(&self) -> u64 {
        self.term.max(self.min_term)
    }

    /// Makes a regional group global. `highest_term` is the highest term under which another region has stored a group of this name.
    ///
    /// The term stays, because the stored positions and a queue's leases are valid only in their term.
    pub fn make_global(&mut self, highest_term: u64) {
        (self.is_global, self.min_term) = (true, highest_term + 1);
        self.generation += 1;
        self.members.values_mut().for_each(|member| member.news = self.generation);
    }

    /// Adds a member as it was kept.
    pub fn admit(
        &mut self,
        id: Arc<str>,
        (instance, host): (String, String),
        session_timeout: Duration,
        heard: Instant,
    ) {
        let news = self.generation;
        self.members.insert(id, Member { instance, host, session_timeout, heard, news });
    }

    /// Notes how the stream has grown. Call it before the group is given a higher partition count.
    pub fn follow_growth(&mut self, partitions: u32, grown_from: &[u32], now: Timestamp) {
        if self.colocation.oldest_count() == 0 && !self.members.is_empty() {
            // The stream grows for the first time, or the group was stored by release 0.2.0, which spread all partitions at once.
            self.colocation = Colocation::since(self.owned.len() as u32);
        }
        self.colocation.follow(partitions, grown_from, now);
    }

    /// Takes a sign of life.
    pub fn hear(&mut self, sign: Sign, partitions: u32, moment: Moment<'_>) -> Result<Heard, Fenced> {
        let (before, now) = (self.generation, moment.now);
        let Sign { member, instance, host, session_timeout, holds, knows, leaves } = sign;
        if leaves {
            self.remove(&member, None);
            return Ok(Heard { changed: self.share(partitions, now, before), joined: false });
        }
        let joined = !self.members.contains_key(&member);
        if joined {
            let of_instance =
                |(_, known): &(&Arc<str>, &Member)| !instance.is_empty() && known.instance == instance;
            let holder = self.members.iter().find(of_instance).map(|(id, _)| id.clone());
            if let Some(holder) = holder {
                if knows > 0 {
                    return Err(Fenced { by: holder });
                }
                self.replace(&holder, &member, moment);
            }
            self.generation = before + 1;
        }
        let news = self.members.get(&member).map_or(self.generation, |known| known.news);
        let known = Member { instance, host, session_timeout, heard: now.instant, news };
        let changed = self.members.insert(member.clone(), known);
        if changed.is_none_or(|before| before.session_timeout != session_timeout) {
            self.generation = before + 1;
        }
        // One that was long on its way does not name what the member was given since, and may read.
        let knows_all = (news..=before).contains(&knows);
        for (partition, owned) in (0..).map(Partition).zip(&mut self.owned) {
            let is_its = owned.by.as_ref() == Some(&member) && owned.wanted.as_ref() != Some(&member);
            if knows_all && is_its && !holds.contains(&partition) {
                owned.by = None;
            }
        }
        Ok(Heard { changed: self.share(partitions, now, before), joined })
    }

    /// Goes on with what the log has kept, under another coordinator.
    pub fn resume(&mut self, partitions: u32, now: Now) {
        self.generation += 1;
        self.share(partitions, now, self.generation - 1);
    }

    /// Takes the partitions of members that are not heard any more. Whether the log must keep what has changed.
    pub fn pass(&mut self, partitions: u32, moment: Moment<'_>) -> bool {
        let (before, now) = (self.generation, moment.now);
        let is_over =
            |member: &Member| now.instant.saturating_duration_since(member.heard) >= member.session_timeout;
        let silent: Vec<Arc<str>> =
            self.members.iter().filter(|(_, member)| is_over(member)).map(|(id, _)| id.clone()).collect();
        for member in silent {
            self.remove(&member, Some(moment));
        }
        for (partition, owned) in (0..).map(Partition).zip(&mut self.owned) {
            let is_late = |since: Instant| now.instant.saturating_duration_since(since) >= GIVE_UP_WITHIN;
            if !owned.asked_back.is_some_and(is_late) {
                continue;
            }
            self.generation = before + 1;
            if let Some(member) = owned.by.take().and_then(|id| self.members.get_mut(&id)) {
                member.news = self.generation;
            }
            owned.repeated_before = moment.border(partition);
        }
        self.share(partitions, now, before)
    }

    /// Goes on in this region, after the one that had it. What that did last may not have come here.
    pub fn take_over(&mut self, from: RegionId, partitions: u32, moment: Moment<'_>) {
        self.term = self.rank() + 1;
        (self.taken_from, self.rivals) = (Some(from), BTreeSet::from([from]));
        self.members.clear();
        self.owned.resize_with(self.owned.len().max(partitions as usize), Owned::default);
        for (partition, owned) in (0..).map(Partition).zip(&mut self.owned) {
            *owned = Owned::by(owned.epoch, None, moment.border(partition));
        }
        self.resume(partitions, moment.now);
    }

    /// Takes what the other regions say of a global group. Whether the log must keep what has changed.
    pub fn hear_regions(&mut self, said: &BTreeMap<RegionId, Says>, moment: Moment<'_>) -> bool {
        // Whoever else has the group handles what comes from anywhere; whoever is cut off handles what it has.
        let is_denied = said.values().any(|says| *says == Says::Denies);
        let rivals = said.iter().filter(|(_, says)| is_denied || **says == Says::Nothing);
        let rivals: BTreeSet<RegionId> = rivals.map(|(region, _)| *region).collect();
        let has_stopped = self.taken_from.is_some_and(|before| said.get(&before) == Some(&Says::Agrees));
        if rivals == self.rivals && !has_stopped {
            return false;
        }
        let told = Hlc::at(Timestamp(moment.now.time.0 + STOPS_WITHIN));
        for (partition, owned) in (0..).map(Partition).zip(&mut self.owned) {
            let border = moment.border(partition);
            if has_stopped {
                owned.repeated_before = border.max(told);
            }
            owned.shared_before = if rivals.is_empty() { Hlc::ZERO } else { border };
        }
        self.taken_from = self.taken_from.filter(|_| !has_stopped);
        self.rivals = rivals;
        self.generation += 1;
        self.members.values_mut().for_each(|member| member.news = self.generation);
        true
    }

    /// Has it go on from another place, under the next term.
    pub fn begin_at(&mut self, start: Cursor) {
        self.term = self.rank() + 1;
        self.generation += 1;
        self.start = start;
        self.positions.clear();
        self.noted = 0;
        self.colocation = Colocation::default();
        self.owned.iter_mut().for_each(|owned| owned.repeated_before = Hlc::ZERO);
    }

    /// Keeps how far partitions are handled. Those that the member has lost, and those that have changed. In a group without members nobody's
    /// (`member` is empty) counts too.
    pub fn commit(
        &mut self,
        member: &str,
        commit: Commit<'_>,
        partitions: u32,
        now: Timestamp,
    ) -> (Vec<Partition>, Vec<Partition>) {
        let is_nobodys = member.is_empty() && self.members.is_empty();
        let (mut lost, mut kept) = (Vec::new(), BTreeSet::new());
        for &(partition, epoch) in commit.holds {
            let owned = self.owned.get(partition.0 as usize);
            let has = owned.is_some_and(|owned| owned.epoch == epoch && owned.by.as_deref() == Some(member));
            if has || is_nobodys && partition.0 < partitions {
                kept.insert(partition);
            } else {
                lost.push(partition);
            }
        }
        (lost, self.move_to(commit, |partition| kept.contains(&partition), now))
    }

    /// Keeps positions of these partitions, whoever has them. Those that have changed.
    pub fn move_to(
        &mut self,
        commit: Commit<'_>,
        is_kept: impl Fn(Partition) -> bool,
        now: Timestamp,
    ) -> Vec<Partition> {
        let mut changed = BTreeSet::new();
        for (lane, next) in commit.cursor.lanes().filter(|(lane, _)| is_kept(lane.partition)) {
            let Lane { partition, origin, .. } = lane;
            let positions = self.positions.entry(partition).or_default();
            positions.committed = now;
            let known = positions.next.get(&origin).copied();
            let next = match known {
                _ if commit.may_go_back => next,
                Some(known) if next < known => continue,
                Some(_) => next,
                None => next.max(self.start.next(origin, partition)),
            };
            let note = commit.notes.get(&lane).filter(|note| !note.is_empty());
            if known != Some(next) || positions.notes.get(&origin) != note {
                positions.next.insert(origin, next);
                let before = match note {
                    Some(note) => positions.notes.insert(origin, note.clone()),
                    None => positions.notes.remove(&origin),
                };
                self.noted += note.map_or(0, String::len);
                self.noted -= before.map_or(0, |before| before.len());
                changed.insert(partition);
            }
        }
        changed.into_iter().collect()
    }

    /// Each committed position.
    pub fn committed_lanes(&self) -> impl Iterator<Item = Committed<'_>> {
        let stream = self.start.stream;
        self.positions.iter().flat_map(move |(&partition, positions)| {
            positions.next.iter().map(move |(&origin, &next)| Committed {
                lane: Lane { stream, partition, origin },
                next,
                at: positions.committed,
                note: positions.notes.get(&origin).map_or("", String::as_str),
            })
        })
    }

    /// What a member has, in the order of the partitions.
    pub fn of(&self, member: &str) -> Vec<Assigned> {
        let others: BTreeSet<RegionId> = self.rivals.iter().copied().chain(self.taken_from).collect();
        // A member is told of one region. Where there are more, all is marked.
        let (at_least, repeated_region) =
            if others.len() > 1 { (Hlc(u64::MAX), None) } else { (Hlc::ZERO, others.first().copied()) };
        let owned = (0..).map(Partition).zip(&self.owned);
        let its = owned.filter(|(_, owned)| owned.by.as_deref() == Some(member));
        its.map(|(partition, owned)| Assigned {
            partition,
            epoch: owned.epoch,
            give_up: owned.wanted.as_deref() != Some(member),
            repeated_before: owned.repeated_before.max(owned.shared_before).max(at_least),
            repeated_region,
        })
        .collect()
    }

    /// Whether what a member has is as it was in a generation. One that is yet to come was told by a log that this region has lost the end of.
    pub fn is_known_to(&self, member: &str, generation: u64) -> bool {
        (1..=self.generation).contains(&generation)
            && self.members.get(member).is_some_and(|member| member.news <= generation)
    }

    /// Where these partitions are to be read on.
    pub fn cursor(&self, is_wanted: impl Fn(Partition) -> bool) -> Cursor {
        let mut cursor = Cursor::start(self.start.stream);
        for (lane, next) in self.start.lanes().filter(|(lane, _)| is_wanted(lane.partition)) {
            cursor.set(lane.origin, lane.partition, next);
        }
        for (&partition, positions) in self.positions.iter().filter(|(partition, _)| is_wanted(**partition)) {
            positions.next.iter().for_each(|(origin, next)| cursor.set(*origin, partition, *next));
        }
        cursor
    }

    /// When something was last committed; 0: never.
    pub fn committed(&self) -> Timestamp {
        self.positions.values().map(|positions| positions.committed).max().unwrap_or(Timestamp(0))
    }

    /// `lost_at`: it went without a word.
    fn remove(&mut self, member: &Arc<str>, lost_at: Option<Moment<'_>>) {
        if self.members.remove(member).is_none() {
            return;
        }
        self.generation += 1;
        for (partition, owned) in (0..).map(Partition).zip(&mut self.owned) {
            if owned.by.as_ref() == Some(member) {
                owned.by = None;
                owned.repeated_before =
                    lost_at.map_or(owned.repeated_before, |moment| moment.border(partition));
            }
        }
    }

    /// A process takes the place of the one before it, which may run still.
    fn replace(&mut self, old: &Arc<str>, new: &Arc<str>, moment: Moment<'_>) {
        self.members.remove(old);
        for (partition, owned) in (0..).map(Partition).zip(&mut self.owned) {
            if owned.by.as_ref() == Some(old) {
                owned.by = Some(new.clone());
                owned.epoch += 1;
                owned.repeated_before = moment.border(partition);
            }
            if owned.wanted.as_ref() == Some(old) {
                owned.wanted = Some(new.clone());
            }
        }
    }

    /// Gives what is free to whom it belongs, and asks back what belongs to others. Whether anything has changed since a generation.
    fn share(&mut self, partitions: u32, now: Now, before: u64) -> bool {
        let has_grown = (partitions as usize) > self.owned.len();
        if has_grown {
            self.owned.resize_with(partitions as usize, Owned::default);
        }
        let is_free = |owned: &Owned| owned.by.is_none() && !self.members.is_empty();
        let is_unchanged = self.generation == before && !has_grown;
        if is_unchanged && !self.owned.iter().any(is_free) {
            return false;
        }
        let count = self.colocation.units().map_or(usize::MAX, |units| units as usize).min(self.owned.len());
        let units: Vec<Unit> = (0..count).map(|first| Unit::of(&self.owned, first, count, now)).collect();
        let can_move = |(owned, unit): (&Owned, &Unit)| owned.by.is_none() && *unit != Unit::Draining;
        if is_unchanged && !self.owned.iter().zip(units.iter().cycle()).any(can_move) {
            return false;
        }
        self.generation = self.generation.max(before + 1);
        if has_grown {
            // Their subscriptions wait until they name the new partition count.
            self.members.values_mut().for_each(|member| member.news = self.generation);
        }
        let ids: Vec<Arc<str>> = self.members.keys().cloned().collect();
        let number = |id: &Arc<str>| ids.binary_search(id).ok();
        let has: Vec<Option<usize>> = units.iter().map(|unit| unit.holder().and_then(number)).collect();
        let plan = targets(&has, ids.len()).into_iter().zip(&units).cycle();
        for (owned, (target, unit)) in self.owned.iter_mut().zip(plan) {
            let wanted = target.filter(|_| *unit != Unit::Draining).and_then(|at| ids.get(at)).cloned();
            let was = (owned.by.clone(), owned.asked_back.is_some());
            if owned.by.is_none()
                && wanted.is_some()
                && (*unit == Unit::Free || unit.holder() == wanted.as_ref())
            {
                (owned.by, owned.withdrawn) = (wanted.clone(), None);
                owned.epoch += 1;
            }
            let is_asked_back = owned.by.is_some() && owned.by != wanted;
            if was.1 && was.0.is_some() && !is_asked_back {
                owned.withdrawn = Some(now.instant);
            }
            owned.asked_back = is_asked_back.then(|| owned.asked_back.unwrap_or(now.instant));
            owned.wanted = wanted;
            if was != (owned.by.clone(), is_asked_back)
                && let Some(member) = owned.by.as_ref().and_then(|id| self.members.get_mut(id))
            {
                member.news = self.generation;
            }
        }
        true
    }
}

/// The state of partitions that are assigned together. A member must read all of them or none.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Unit {
    Free,
    /// One member has all of its partitions, except perhaps those that were just added.
    Held(Arc<str>),
    /// It is split between members, or its member may have stopped reading a part. All must be given up before any is assigned again.
    Draining,
}

impl Unit {
    /// The unit of the partitions that are congruent to `first` modulo `units`.
    fn of(owned: &[Owned], first: usize, units: usize, now: Now) -> Self {
        let mut partitions = owned.iter().skip(first).step_by(units);
        let Some(holder) = partitions.clone().find_map(|owned| owned.by.as_ref()) else { return Self::Free };
        let is_recent = |at: Instant| now.instant.saturating_duration_since(at) < GIVE_UP_WITHIN;
        let is_read = |owned: &Owned| {
            owned.by.as_ref() == Some(holder)
                && owned.asked_back.is_none()
                && !owned.withdrawn.is_some_and(is_recent)
        };
        let is_new = |owned: &Owned| owned.epoch == 0 && owned.by.is_none();
        if units == owned.len() || partitions.all(|owned| is_read(owned) || is_new(owned)) {
            Self::Held(holder.clone())
        } else {
            Self::Draining
        }
    }

    fn holder(&self) -> Option<&Arc<str>> {
        match self {
            Self::Held(member) => Some(member),
            Self::Free | Self::Draining => None,
        }
    }
}

#[cfg(test)]
#[path = "group_tests.rs"]
mod tests;
