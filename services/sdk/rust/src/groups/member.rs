//! The sans-IO state machine of a group member: its partitions, heartbeats and commits.
//!
//! No event is delivered from a partition that another member may own. Only processed events are committed. A revoked
//! partition is retained until the application has finished with it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::Reason;

use super::GroupError;
use crate::SdkError;

/// Minimum time between a response and the next heartbeat, which bounds the cost of a constantly changing group.
const PAUSE: Duration = Duration::from_millis(100);
/// Delay before retrying a failed heartbeat or commit.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// The wake-up interval when nothing is due.
const IDLE: Duration = Duration::from_secs(3600);

/// A member's timing settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// How long the group waits for a heartbeat.
    pub(super) session: Duration,
    /// Maximum time between the application's requests for events.
    pub(super) max_handling: Duration,
    /// Interval of automatic commits. `None` if the application commits manually.
    pub(super) commit_every: Option<Duration>,
}

/// An input to [`Member::step`].
#[derive(Debug)]
pub(super) enum Input {
    /// Time passed, or the application did something.
    Look,
    /// A heartbeat got a response.
    Answered {
        beat: u64,
        /// When the successful attempt was sent.
        sent: Instant,
        answer: Assignment,
    },
    /// A heartbeat was rejected or got no response.
    Failed { beat: u64, error: SdkError },
    /// The requested commit has finished.
    CommitEnded(CommitEnd),
}

/// The result of an automatic commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommitEnd {
    Kept,
    /// No node could serve the commit. A retry may succeed.
    Failed,
    /// The commit was rejected, and retrying cannot help.
    Refused,
}

/// An action that a [`Member`] asks its session to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// Send this heartbeat and abandon the previous one.
    Heartbeat(Beat),
    /// Commit the processed positions.
    Commit,
    /// Wake the application, which has notifications pending.
    Tell,
}

/// The member's part of a heartbeat request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Beat {
    pub(super) number: u64,
    pub(super) generation: u64,
    pub(super) holds: Vec<(Partition, u64)>,
    /// How long the server may delay its response while waiting for a change.
    pub(super) wait: Duration,
    pub(super) leaves: bool,
}

/// A member's partitions according to the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) generation: u64,
    pub(super) partitions: Vec<Assigned>,
    /// The committed positions, which also identify the stream.
    pub(super) cursor: Cursor,
    /// The group's active region if that is another one, and otherwise empty.
    pub(super) active_region: String,
    /// The stream's partition count that the assignment was made for.
    pub(super) stream_partitions: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Assigned {
    pub(super) partition: Partition,
    pub(super) epoch: u64,
    pub(super) give_up: bool,
    pub(super) repeated_before: Hlc,
    /// Any event published in this region may be a redelivery.
    pub(super) repeated_region: Option<RegionId>,
}

/// A membership change for the application. Notifications are delivered in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum News {
    Assigned(Vec<Partition>),
    /// The application must confirm these partitions with [`Member::finish`].
    Revoked(Vec<Partition>),
    Lost(Vec<Partition>),
    /// The member has left the group until the application requests an event again.
    Ended(GroupError),
}

/// The partitions to read and their start positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) from: Cursor,
    /// Never empty.
    pub(super) partitions: Vec<Partition>,
    /// See [`Assignment::stream_partitions`].
    pub(super) stream_partitions: u32,
}

/// Details of an event that may be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Given {
    pub(super) epoch: u64,
    pub(super) may_be_repeated: bool,
}

/// Processed positions that are not committed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Handled {
    pub(super) holds: Vec<(Partition, u64)>,
    pub(super) cursor: Cursor,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    Member,
    /// The member rejoins when the application requests an event.
    Away,
    /// The member has left permanently.
    Over(GroupError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Reads,
    /// The partition is being reassigned, and the application has not finished with it.
    Revoked,
    /// The application has finished with the partition, which is released once committed.
    Finished,
}

#[derive(Debug)]
struct Held {
    epoch: u64,
    repeated_before: Hlc,
    repeated_region: Option<RegionId>,
    state: State,
    places: BTreeMap<Origin, Place>,
}

/// The next offsets of a lane, with `committed` ≤ `processed` ≤ `delivered`.
#[derive(Clone, Copy, Debug, Default)]
struct Place {
    given: Offset,
    handled: Offset,
    committed: Offset,
}

impl Held {
    fn is_committed(&self) -> bool {
        self.places.values().all(|place| place.handled <= place.committed)
    }
}

/// The state of one group member.
#[derive(Debug)]
pub(super) struct Member {
    rules: Rules,
    stage: Stage,
    stream: StreamId,
    stream_partitions: u32,
    generation: u64,
    held: BTreeMap<Partition, Held>,
    paused: BTreeSet<Partition>,
    active_region: String,
    /// When the last successful heartbeat was sent. `None` if the member has not joined.
    heard: Option<Instant>,
    /// The ID of the latest heartbeat.
    beat: u64,
    is_beating: bool,
    next_beat: Instant,
    is_committing: bool,
    next_commit: Instant,
    /// The earliest time to retry after a failed commit.
    commit_again: Instant,
    /// Since when the application has been busy. `None` while it waits for an event.
    busy_since: Option<Instant>,
    last_given: Option<Lane>,
    news: VecDeque<News>,
    /// Incremented whenever the read plan changes.
    changes: u64,
}

impl Member {
    pub(super) fn new(rules: Rules, now: Instant) -> Self {
        Self {
            rules,
            stage: Stage::Member,
            stream: StreamId(0),
            stream_partitions: 0,
            generation: 0,
            held: BTreeMap::new(),
            paused: BTreeSet::new(),
            active_region: String::new(),
            heard: None,
            beat: 0,
            is_beating: false,
            next_beat: now,
            is_committing: false,
            next_commit: now + rules.commit_every.unwrap_or(IDLE),
            commit_again: now,
            busy_since: Some(now),
            last_given: None,
            news: VecDeque::new(),
            changes: 0,
        }
    }

    /// Handles one input and returns the resulting effects.
    pub(super) fn step(&mut self, input: Input, now: Instant) -> Vec<Effect> {
        match input {
            Input::Look => {}
            Input::Answered { beat, sent, answer } if self.awaits(beat) => {
                self.is_beating = false;
                self.heard = Some(sent);
                self.next_beat = now + PAUSE;
                self.take(answer);
            }
            Input::Failed { beat, error } if self.awaits(beat) => self.failed(error, now),
            // Ignore late results of a superseded heartbeat or an ended membership.
            Input::Answered { .. } | Input::Failed { .. } => {}
            Input::CommitEnded(end) => self.commit_ended(end, now),
        }
        self.end_silent_session(now);
        let mut effects = Vec::new();
        if self.stage == Stage::Member {
            if self.busy_since.is_some_and(|since| now >= since + self.rules.max_handling) {
                // Leave without a request, so that the current work stays uncommitted and is redelivered as possibly
                // repeated.
                self.go_away(GroupError::HandledTooLong { allowed: self.rules.max_handling });
            } else {
                self.release(now);
                if self.is_commit_due(now) {
                    self.is_committing = true;
                    effects.push(Effect::Commit);
                }
                if !self.is_beating && now >= self.next_beat {
                    effects.push(Effect::Heartbeat(self.heartbeat(false)));
                }
            }
        }
        if !self.news.is_empty() {
            effects.push(Effect::Tell);
        }
        effects
    }

    /// Returns when `step` must next be called if no input arrives.
    pub(super) fn look_at(&self, now: Instant) -> Instant {
        if self.stage != Stage::Member {
            return now + IDLE;
        }
        let beat = (!self.is_beating).then_some(self.next_beat);
        let session = self.heard.map(|heard| heard + self.rules.session);
        // A waiting application may receive an event immediately.
        let handling = Some(self.busy_since.unwrap_or(now) + self.rules.max_handling);
        let commits = self.rules.commit_every.is_some() && !self.is_committing;
        let commit = commits.then_some(self.next_commit.max(self.commit_again));
        let finish = (self.has_finished() && !self.is_committing).then_some(self.commit_again);
        [beat, session, handling, commit, finish].into_iter().flatten().min().unwrap_or(now + IDLE)
    }

    fn awaits(&self, beat: u64) -> bool {
        self.stage == Stage::Member && self.is_beating && beat == self.beat
    }

    fn heartbeat(&mut self, leaves: bool) -> Beat {
        self.beat += 1;
        self.is_beating = true;
        let wait = if self.heard.is_none() { Duration::ZERO } else { self.rules.session / 3 };
        Beat { number: self.beat, generation: self.generation, holds: self.holds(), wait, leaves }
    }

    fn holds(&self) -> Vec<(Partition, u64)> {
        self.held.iter().map(|(partition, held)| (*partition, held.epoch)).collect()
    }

    fn take(&mut self, answer: Assignment) {
        if answer.cursor.stream != self.stream {
            // The stream was recreated, so the owned partitions no longer exist.
            self.lose_all();
            self.stream = answer.cursor.stream;
        }
        self.generation = answer.generation;
        self.active_region = answer.active_region;
        let still: BTreeSet<(Partition, u64)> =
            answer.partitions.iter().map(|row| (row.partition, row.epoch)).collect();
        self.lose(|partition, held| !still.contains(&(partition, held.epoch)));
        let (mut assigned, mut revoked) = (Vec::new(), Vec::new());
        for row in answer.partitions {
            if let Some(held) = self.held.get_mut(&row.partition) {
                (held.repeated_before, held.repeated_region) = (row.repeated_before, row.repeated_region);
                if row.give_up && held.state == State::Reads {
                    held.state = State::Revoked;
                    revoked.push(row.partition);
                }
            } else if !row.give_up {
                // A revoked partition that is not owned was already released before the group learnt of it.
                self.held.insert(row.partition, Held::new(&row, &answer.cursor));
                assigned.push(row.partition);
            }
        }
        // After a partition increase, the old subscription gets no more events.
        let has_grown = self.stream_partitions != answer.stream_partitions;
        self.stream_partitions = answer.stream_partitions;
        if has_grown || !assigned.is_empty() || !revoked.is_empty() {
            self.changes += 1;
        }
        if !revoked.is_empty() {
            self.news.push_back(News::Revoked(revoked));
        }
        if !assigned.is_empty() {
            self.news.push_back(News::Assigned(assigned));
        }
    }

    fn failed(&mut self, error: SdkError, now: Instant) {
        self.is_beating = false;
        self.next_beat = now + AGAIN_AFTER.min(self.rules.session / 6);
        match error {
            SdkError::Refused(error) if error.reason == Reason::GroupMemberFenced => {
                let error = GroupError::Fenced(error);
                self.go_away(error.clone());
                self.stage = Stage::Over(error);
            }
            // Retry until the session expires, since the stream may be recreated or an old node upgraded.
            error if self.heard.is_some() => {
                tracing::debug!(%error, "heartbeat failed, retrying");
            }
            error => self.go_away(error.into()),
        }
    }

    /// Drops all partitions and rejoins if the session has expired, because other members may own them by now.
    fn end_silent_session(&mut self, now: Instant) {
        if self.heard.is_some_and(|heard| now >= heard + self.rules.session) {
            self.lose_all();
            self.join_anew(now);
        }
    }

    /// Rejoins with the last known generation, by which the group distinguishes this member from a new process with its
    /// instance ID.
    fn join_anew(&mut self, now: Instant) {
        self.heard = None;
        // Ignore the response to any heartbeat in flight.
        (self.is_beating, self.next_beat) = (false, now);
    }

    fn go_away(&mut self, why: GroupError) {
        self.lose_all();
        self.heard = None;
        self.stage = Stage::Away;
        self.news.push_back(News::Ended(why));
    }

    fn lose_all(&mut self) {
        self.lose(|_, _| true);
    }

    /// Drops the matching partitions together with their uncommitted progress.
    fn lose(&mut self, is_lost: impl Fn(Partition, &Held) -> bool) {
        let mut lost = Vec::new();
        self.held.retain(|partition, held| {
            let goes = is_lost(*partition, held);
            if goes {
                lost.push(*partition);
            }
            !goes
        });
        if !lost.is_empty() {
            self.paused.retain(|partition| !lost.contains(partition));
            self.changes += 1;
            self.news.push_back(News::Lost(lost));
        }
    }

    fn has_finished(&self) -> bool {
        self.held.values().any(|held| held.state == State::Finished)
    }

    /// Releases the finished and committed partitions, and makes a heartbeat due immediately.
    fn release(&mut self, now: Instant) {
        let before = self.held.len();
        self.held.retain(|_, held| held.state != State::Finished || !held.is_committed());
        if self.held.len() < before {
            (self.is_beating, self.next_beat) = (false, now);
        }
    }

    fn is_commit_due(&mut self, now: Instant) -> bool {
        let mut is_due = self.has_finished();
        if let Some(every) = self.rules.commit_every
            && now >= self.next_commit
        {
            is_due = true;
            self.next_commit = now + every;
        }
        let is_possible = !self.is_committing && now >= self.commit_again;
        is_due && is_possible && self.held.values().any(|held| !held.is_committed())
    }

    fn commit_ended(&mut self, end: CommitEnd, now: Instant) {
        self.is_committing = false;
        if end != CommitEnd::Kept {
            self.commit_again = now + AGAIN_AFTER;
        }
        if end == CommitEnd::Refused {
            // Release the partitions anyway. Their new owners reprocess the uncommitted events.
            let finished = self.held.values_mut().filter(|held| held.state == State::Finished);
            finished.flat_map(|held| held.places.values_mut()).for_each(|place| {
                place.committed = place.handled;
            });
        }
    }
}

impl Held {
    fn new(row: &Assigned, cursor: &Cursor) -> Self {
        let lanes = cursor.lanes().filter(|(lane, _)| lane.partition == row.partition);
        let place = |next| Place { given: next, handled: next, committed: next };
        Self {
            epoch: row.epoch,
            repeated_before: row.repeated_before,
            repeated_region: row.repeated_region,
            state: State::Reads,
            places: lanes.map(|(lane, next)| (lane.origin, place(next))).collect(),
        }
    }
}

/// Calls made on behalf of the application.
impl Member {
    /// Records that the application requests an event, and so has processed the previous one. Returns true if the
    /// member must rejoin now.
    pub(super) fn asks(&mut self, now: Instant) -> bool {
        self.end_silent_session(now);
        self.busy_since = None;
        if self.rules.commit_every.is_some() {
            self.handled_last();
        }
        let joins = self.stage == Stage::Away && self.news.is_empty();
        if joins {
            self.stage = Stage::Member;
            self.join_anew(now);
        }
        joins
    }

    /// Records that the application has stopped waiting for an event.
    pub(super) fn went_busy(&mut self, now: Instant) {
        self.busy_since = Some(now);
    }

    fn handled_last(&mut self) {
        let Some(lane) = self.last_given.take() else { return };
        let held = self.held.get_mut(&lane.partition);
        if let Some(place) = held.and_then(|held| held.places.get_mut(&lane.origin)) {
            place.handled = place.given;
        }
    }

    /// Takes the next notification. A terminated member keeps returning its error.
    pub(super) fn news(&mut self) -> Option<News> {
        let news = self.news.pop_front();
        match (&self.stage, news) {
            (Stage::Over(error), None) => Some(News::Ended(error.clone())),
            (_, news) => news,
        }
    }

    /// A counter that increases whenever the read plan changes.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the partitions to read, or `None` if there are none.
    pub(super) fn reading(&self) -> Option<Reading> {
        let mut from = Cursor::start(self.stream);
        let mut partitions = Vec::new();
        for (&partition, held) in &self.held {
            if held.state == State::Reads && !self.paused.contains(&partition) {
                partitions.push(partition);
                for (&origin, place) in &held.places {
                    from.set(origin, partition, place.given);
                }
            }
        }
        (!partitions.is_empty()).then_some(Reading {
            from,
            partitions,
            stream_partitions: self.stream_partitions,
        })
    }

    /// Records the delivery of a lane up to `next`, read under plan `version`. Returns `None` if the plan is outdated
    /// or the partition is not owned.
    pub(super) fn give(
        &mut self,
        (lane, next, hlc): (Lane, Offset, Hlc),
        changes: u64,
        now: Instant,
    ) -> Option<Given> {
        self.end_silent_session(now);
        if changes != self.changes {
            return None;
        }
        let held = self.held.get_mut(&lane.partition)?;
        held.places.entry(lane.origin).or_default().given = next;
        self.last_given = Some(lane);
        let may_be_repeated = hlc < held.repeated_before || held.repeated_region == Some(lane.origin.region);
        Some(Given { epoch: held.epoch, may_be_repeated })
    }

    /// Records that the application has finished with revoked partitions.
    pub(super) fn finish(&mut self, partitions: &[Partition]) {
        for partition in partitions {
            if let Some(held) = self.held.get_mut(partition).filter(|held| held.state == State::Revoked) {
                held.state = State::Finished;
            }
        }
    }

    /// Marks all delivered events as processed.
    pub(super) fn handled_all(&mut self) {
        self.held.values_mut().flat_map(|held| held.places.values_mut()).for_each(|place| {
            place.handled = place.given;
        });
    }

    /// Marks a lane as processed up to `next`. Returns false if its partition is no longer owned in `epoch`.
    pub(super) fn handled(&mut self, lane: Lane, epoch: u64, next: Offset) -> bool {
        let held = self.held.get_mut(&lane.partition).filter(|held| held.epoch == epoch);
        let Some(held) = held.filter(|_| lane.stream == self.stream) else { return false };
        let place = held.places.entry(lane.origin).or_default();
        place.handled = place.handled.max(next);
        true
    }

    /// Pauses or resumes delivery from partitions.
    pub(super) fn pause(&mut self, partitions: &[Partition], is_paused: bool) {
        for partition in partitions.iter().filter(|partition| self.held.contains_key(*partition)) {
            let is_new =
                if is_paused { self.paused.insert(*partition) } else { self.paused.remove(partition) };
            self.changes += u64::from(is_new);
        }
    }

    /// Returns the owned partitions that are not revoked.
    pub(super) fn partitions(&self) -> Vec<Partition> {
        let reads = self.held.iter().filter(|(_, held)| held.state == State::Reads);
        reads.map(|(partition, _)| *partition).collect()
    }

    /// Returns the group's active region if that is another one.
    pub(super) fn active_region(&self) -> Option<&str> {
        (!self.active_region.is_empty()).then_some(self.active_region.as_str())
    }

    /// Returns the processed but uncommitted positions, if any.
    pub(super) fn to_commit(&self) -> Option<Handled> {
        let mut cursor = Cursor::start(self.stream);
        let mut holds = Vec::new();
        for (&partition, held) in self.held.iter().filter(|(_, held)| !held.is_committed()) {
            holds.push((partition, held.epoch));
            for (&origin, place) in held.places.iter().filter(|(_, place)| place.handled > place.committed) {
                cursor.set(origin, partition, place.handled);
            }
        }
        (!holds.is_empty()).then_some(Handled { holds, cursor })
    }

    /// Records a successful commit, and drops the `lost` partitions.
    pub(super) fn committed(&mut self, commit: &Handled, lost: &[Partition]) {
        if commit.cursor.stream != self.stream {
            return;
        }
        self.lose(|partition, held| {
            lost.contains(&partition) && commit.holds.contains(&(partition, held.epoch))
        });
        for (lane, next) in commit.cursor.lanes() {
            let Some(held) = self.held.get_mut(&lane.partition) else { continue };
            if !commit.holds.contains(&(lane.partition, held.epoch)) {
                continue;
            }
            if let Some(place) = held.places.get_mut(&lane.origin) {
                place.committed = next;
            }
        }
    }

    /// Builds the last heartbeat, or `None` if no longer a member. Without `leaves`, the partitions stay assigned until
    /// the session expires.
    pub(super) fn last_beat(&mut self, leaves: bool) -> Option<Beat> {
        let is_member = self.stage == Stage::Member;
        is_member.then(|| Beat { wait: Duration::ZERO, ..self.heartbeat(leaves) })
    }
}
