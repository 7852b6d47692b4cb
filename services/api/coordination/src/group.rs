//! The coordinator's state machine for a consumer group: members, partition assignment and committed positions.
//!
//! Changes must be written to the log before members are notified. A partition is never assigned while another member
//! may still commit for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, RegionId, Timestamp};

use super::assignment::targets;
use super::colocation::Colocation;
use super::queue_settings::Settings;

/// Time that a member has to finish its work on a revoked partition.
const GIVE_UP_WITHIN: Duration = Duration::from_secs(300);
/// Time that a region which has stopped serving a group may need to notify its members.
const STOPS_WITHIN: u64 = 1000;

/// The current monotonic and wall-clock time. Sessions are measured with the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub instant: Instant,
    pub time: Timestamp,
}

/// The current time, together with the latest HLC stored in each partition.
#[derive(Clone, Copy)]
pub struct Moment<'a> {
    pub now: Now,
    /// Returns the HLC of a partition's last event. Unlike the wall clock, it never goes back.
    pub last: &'a dyn Fn(Partition) -> Hlc,
}

impl Moment<'_> {
    /// Returns an HLC later than that of every event stored in the partition so far.
    fn border(self, partition: Partition) -> Hlc {
        (self.last)(partition).tick(self.now.time)
    }
}

/// Another region's view of a global group that is active in this region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Says {
    /// No report from the region has arrived.
    Nothing,
    /// The region accepts that the group is active here.
    Agrees,
    /// The region considers the group active elsewhere: in itself or in a third region.
    Denies,
}

/// A heartbeat from a group member.
#[derive(Clone, Debug)]
pub struct Sign {
    pub member: Arc<str>,
    /// Static instance id, or empty if the member has none.
    pub instance: String,
    pub host: String,
    pub session_timeout: Duration,
    /// The partitions that the member still holds.
    pub holds: BTreeSet<Partition>,
    /// The last generation that the member received, or 0 if it has received none.
    pub knows: u64,
    pub leaves: bool,
}

/// The effect of a heartbeat on the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heard {
    /// Whether the group changed. The change must be written to the log before any member is notified.
    pub changed: bool,
    /// Whether the member is new to the group, in which case the partitions that it claims are meaningless.
    pub joined: bool,
}

/// Error for a member that another process with the same instance id has replaced.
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
    /// The generation in which the member's assignment last changed.
    news: u64,
}

/// The assignment state of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owned {
    /// Number of times that the partition has been assigned.
    pub epoch: u64,
    pub by: Option<Arc<str>>,
    /// The member that should own the partition.
    wanted: Option<Arc<str>>,
    /// Time at which the owner was asked to release the partition.
    asked_back: Option<Instant>,
    /// Time at which the revocation was cancelled. The owner may still be releasing the partition.
    withdrawn: Option<Instant>,
    /// Events stored before this HLC may already have been handled by a member that was lost without leaving.
    pub repeated_before: Hlc,
    /// Events stored before this HLC may also be handled in a rival region. Zero while there are no rivals.
    shared_before: Hlc,
}

impl Owned {
    /// Creates the state from its stored fields.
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

/// The committed positions of one partition, by origin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Positions {
    pub next: BTreeMap<Origin, Offset>,
    pub committed: Timestamp,
    /// Opaque metadata that members commit with the positions.
    pub notes: BTreeMap<Origin, String>,
}

/// A member's request to commit positions.
#[derive(Clone, Copy, Debug)]
pub struct Commit<'a> {
    /// The member's partitions, each with the epoch in which it was assigned.
    pub holds: &'a [(Partition, u64)],
    pub cursor: &'a Cursor,
    /// Metadata by lane. A lane of `cursor` without an entry loses its previous note.
    pub notes: &'a BTreeMap<Lane, String>,
    /// Whether positions may decrease. If not, a lower position is ignored, because commits can arrive out of order.
    pub may_go_back: bool,
}

/// The committed position of one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed<'a> {
    pub lane: Lane,
    pub next: Offset,
    /// Time of the last commit to any lane of the partition.
    pub at: Timestamp,
    pub note: &'a str,
}

/// A partition in a member's assignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assigned {
    pub partition: Partition,
    pub epoch: u64,
    pub give_up: bool,
    pub repeated_before: Hlc,
    /// A region whose events may all be redelivered.
    pub repeated_region: Option<RegionId>,
}

/// The state of a consumer group on its coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub term: u64,
    /// Lower bound of [`Group::rank`].
    pub min_term: u64,
    pub is_global: bool,
    /// Whether requests to delete the group or its stream are rejected.
    pub deletion_protection: bool,
    pub created: Timestamp,
    /// Start position for lanes without a commit.
    pub start: Cursor,
    pub generation: u64,
    pub members: BTreeMap<Arc<str>, Member>,
    /// Assignment state, indexed by partition.
    pub owned: Vec<Owned>,
    pub positions: BTreeMap<Partition, Positions>,
    /// Total size of all commit notes.
    pub noted: usize,
    /// The previously active region, until it confirms that it has stopped.
    pub taken_from: Option<RegionId>,
    /// Regions that may also be serving the group, because they are unreachable or disagree. Not stored: each
    /// coordinator queries them again.
    rivals: BTreeSet<RegionId>,
    /// Set if the group is a work queue. A queue has no members, and its coordinator leases the events.
    pub queue: Option<Settings>,
    /// Tracks the partitions that must be assigned to the same member.
    pub colocation: Colocation,
}

impl Group {
    /// Creates a group without members.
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

    /// Adds a member from the stored state.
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

    /// Records the stream's partition increases. Call it before passing a higher partition count to other methods.
    pub fn follow_growth(&mut self, partitions: u32, grown_from: &[u32], now: Timestamp) {
        if self.colocation.oldest_count() == 0 && !self.members.is_empty() {
            // Either this is the stream's first increase, or the group was stored by release 0.2.0, which spread all
            // partitions at once.
            self.colocation = Colocation::since(self.owned.len() as u32);
        }
        self.colocation.follow(partitions, grown_from, now);
    }

    /// Applies a member's heartbeat and rebalances if necessary.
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
        // A delayed heartbeat omits partitions that were assigned since it was sent, and the member may be reading
        // those.
        let knows_all = (news..=before).contains(&knows);
        for (partition, owned) in (0..).map(Partition).zip(&mut self.owned) {
            let is_its = owned.by.as_ref() == Some(&member) && owned.wanted.as_ref() != Some(&member);
            if knows_all && is_its && !holds.contains(&partition) {
                owned.by = None;
            }
        }
        Ok(Heard { changed: self.share(partitions, now, before), joined })
    }

    /// Starts a new generation and rebalances, as after a coordinator change.
    pub fn resume(&mut self, partitions: u32, now: Now) {
        self.generation += 1;
        self.share(partitions, now, self.generation - 1);
    }

    /// Removes members whose session has expired, and reclaims partitions after `REVOKE_TIMEOUT`. Returns whether the
    /// group must be persisted.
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

    /// Activates the group in this region in place of `from`, whose last commits may not have been replicated here.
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

    /// Applies the other regions' votes on a global group. Returns whether the group must be persisted.
    pub fn hear_regions(&mut self, said: &BTreeMap<RegionId, Says>, moment: Moment<'_>) -> bool {
        // Another active region handles events of every origin, while a disconnected region handles only the events
        // that it has.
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

    /// Resets the group to `start` under a new term.
    pub fn begin_at(&mut self, start: Cursor) {
        self.term = self.rank() + 1;
        self.generation += 1;
        self.start = start;
        self.positions.clear();
        self.noted = 0;
        self.colocation = Colocation::default();
        self.owned.iter_mut().for_each(|owned| owned.repeated_before = Hlc::ZERO);
    }

    /// Commits positions. Returns the partitions that the member no longer owns, and those whose positions changed. A
    /// group without members also accepts a commit with an empty `member`.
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

    /// Stores the positions of the accepted partitions without checking ownership. Returns the partitions that changed.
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

    /// Iterates over all committed positions.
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

    /// Returns a member's partitions in ascending order.
    pub fn of(&self, member: &str) -> Vec<Assigned> {
        let others: BTreeSet<RegionId> = self.rivals.iter().copied().chain(self.taken_from).collect();
        // An assignment can name only one region. With several, all events are marked as possibly redelivered.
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

    /// Whether a member's assignment is unchanged since `generation`. A future generation comes from a log whose tail
    /// this region has lost, and is never current.
    pub fn is_known_to(&self, member: &str, generation: u64) -> bool {
        (1..=self.generation).contains(&generation)
            && self.members.get(member).is_some_and(|member| member.news <= generation)
    }

    /// Returns the position from which to resume reading the selected partitions.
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

    /// Returns the time of the last commit, or 0 if there was none.
    pub fn committed(&self) -> Timestamp {
        self.positions.values().map(|positions| positions.committed).max().unwrap_or(Timestamp(0))
    }

    /// Removes a member and frees its partitions. `lost_at` is set if the member timed out instead of leaving.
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

    /// Transfers a member's partitions to a new process with the same instance id. The old process may still be
    /// running.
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

    /// Assigns free partitions to their targets, and revokes those that must move. Returns whether the group has
    /// changed since `old_generation`.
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
            // The members' subscriptions wait until they name the new partition count.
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
    /// One member owns all partitions of the unit, except perhaps newly added ones.
    Held(Arc<str>),
    /// The unit is split between members, or its owner may have stopped reading part of it. All its partitions must be
    /// released before any is reassigned.
    Draining,
}

impl Unit {
    /// Returns the state of the partitions that are congruent to `first` modulo `units`.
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
