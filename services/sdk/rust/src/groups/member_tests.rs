//! Tests `Member` without a server, against lost, late and changing responses.

use std::time::{Duration, Instant};

use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::{ApiError, Reason};

use super::GroupError;
use super::member::{Assigned, Assignment, Beat, CommitEnd, Effect, Input, Member, News, Rules};
use crate::SdkError;

const STREAM: StreamId = StreamId(9);
const SESSION: Duration = Duration::from_secs(9);
const SECOND: Duration = Duration::from_secs(1);

fn lane(partition: u32) -> Lane {
    Lane { stream: STREAM, partition: Partition(partition), origin: Origin::first(RegionId(1)) }
}

fn has(partition: u32, epoch: u64) -> Assigned {
    Assigned {
        partition: Partition(partition),
        epoch,
        give_up: false,
        repeated_before: Hlc(5),
        repeated_region: None,
    }
}

fn gives_up(partition: u32, epoch: u64) -> Assigned {
    Assigned { give_up: true, ..has(partition, epoch) }
}

fn unreachable() -> SdkError {
    SdkError::Unreachable { endpoints: "a:1".into(), waited: SECOND, last: "no answer".into() }
}

/// A member and its clock.
struct Life {
    member: Member,
    now: Instant,
}

impl Life {
    fn new(commit_every: Option<Duration>) -> Self {
        let now = Instant::now();
        let rules = Rules { session: SESSION, max_handling: 6 * SECOND, commit_every };
        Self { member: Member::new(rules, now), now }
    }

    /// Creates a member that has joined and owns these partitions, each from offset 10.
    fn with(partitions: &[u32]) -> Self {
        let mut life = Self::new(Some(5 * SECOND));
        let beat = life.beat();
        assert_eq!((beat.generation, beat.wait), (0, Duration::ZERO), "the first is answered at once");
        let rows: Vec<Assigned> = partitions.iter().map(|partition| has(*partition, 1)).collect();
        life.answer(beat.number, 1, &rows);
        let given = partitions.iter().copied().map(Partition).collect();
        assert_eq!(life.news(), [News::Assigned(given)]);
        life.member.asks(life.now);
        life
    }

    fn step(&mut self, input: Input) -> Vec<Effect> {
        let effects = self.member.step(input, self.now);
        assert!(self.member.look_at(self.now) > self.now, "it would look again and again");
        effects
    }

    /// Returns the heartbeat that is due now.
    fn beat(&mut self) -> Beat {
        let effects = self.step(Input::Look);
        let beat = effects.into_iter().find_map(|effect| match effect {
            Effect::Heartbeat(beat) => Some(beat),
            _ => None,
        });
        beat.expect("a heartbeat is due")
    }

    fn passes(&mut self, time: Duration) {
        self.now += time;
    }

    fn answer(&mut self, beat: u64, generation: u64, partitions: &[Assigned]) -> Vec<Effect> {
        self.answer_of(STREAM, beat, generation, partitions)
    }

    fn answer_of(&mut self, stream: StreamId, beat: u64, generation: u64, rows: &[Assigned]) -> Vec<Effect> {
        let mut cursor = Cursor::start(stream);
        for row in rows {
            cursor.set(lane(0).origin, row.partition, Offset(10));
        }
        let partitions = rows.to_vec();
        let answer =
            Assignment { generation, partitions, cursor, active_region: String::new(), stream_partitions: 0 };
        self.step(Input::Answered { beat, sent: self.now, answer })
    }

    fn news(&mut self) -> Vec<News> {
        std::iter::from_fn(|| self.member.news()).collect()
    }

    /// Tries to deliver the event before `next`, and returns whether that was allowed.
    fn gives(&mut self, partition: u32, next: u64) -> bool {
        let changes = self.member.changes();
        self.member.give((lane(partition), Offset(next), Hlc(7)), changes, self.now).is_some()
    }

    fn reads(&self) -> Vec<(u32, u64)> {
        let Some(reading) = self.member.reading() else { return vec![] };
        let place = |partition: &Partition| (partition.0, reading.from.next(lane(0).origin, *partition).0);
        reading.partitions.iter().map(place).collect()
    }

    fn to_commit(&self) -> Vec<(u32, u64)> {
        let Some(handled) = self.member.to_commit() else { return vec![] };
        handled.cursor.lanes().map(|(lane, next)| (lane.partition.0, next.0)).collect()
    }

    fn commits(&mut self, lost: &[Partition]) {
        let handled = self.member.to_commit().unwrap();
        self.member.committed(&handled, lost);
    }
}

#[test]
fn one_heartbeat_follows_the_other_and_says_what_is_held() {
    let mut life = Life::with(&[0, 2]);
    assert!(life.step(Input::Look).is_empty(), "not at once, whatever the group does");
    life.passes(SECOND);
    let beat = life.beat();
    assert_eq!((beat.generation, beat.wait, beat.leaves), (1, SESSION / 3, false));
    assert_eq!(beat.holds, [(Partition(0), 1), (Partition(2), 1)]);
    life.passes(SECOND);
    assert!(life.step(Input::Look).is_empty(), "one at a time");
}

#[test]
fn new_partitions_come_from_the_group_and_others_go_on_where_they_are() {
    let mut life = Life::with(&[0]);
    assert!(life.gives(0, 14));
    life.passes(SECOND);
    let beat = life.beat();
    let before = life.member.changes();
    life.answer(beat.number, 2, &[has(0, 1), has(1, 1)]);
    assert_eq!(life.news(), [News::Assigned(vec![Partition(1)])]);
    assert_eq!(life.reads(), [(0, 14), (1, 10)]);
    let late = life.member.give((lane(0), Offset(15), Hlc(7)), before, life.now);
    assert_eq!(late, None, "the subscription from before is over: it comes again on the new one");
}

#[test]
fn events_from_before_somebody_vanished_may_be_repeated() {
    let mut life = Life::with(&[0]);
    let changes = life.member.changes();
    let is_marked = [3, 4, 5, 6].map(|hlc| {
        let given = life.member.give((lane(0), Offset(10 + hlc), Hlc(hlc)), changes, life.now);
        given.unwrap().may_be_repeated
    });
    assert_eq!(is_marked, [true, true, false, false]);
}

#[test]
fn lost_answers_cost_nothing_while_the_session_lasts() {
    let mut life = Life::with(&[0]);
    for _ in 0..3 {
        life.passes(2 * SECOND);
        let beat = life.beat();
        assert_eq!(beat.holds, [(Partition(0), 1)]);
        life.step(Input::Failed { beat: beat.number, error: unreachable() });
    }
    assert_eq!((life.news(), life.reads()), (vec![], vec![(0, 10)]));
    life.passes(2 * SECOND);
    let beat = life.beat();
    life.answer(beat.number, 1, &[has(0, 1)]);
    life.passes(SESSION - SECOND);
    assert!(life.gives(0, 11), "its time begins with the heartbeat that was answered");
}

#[test]
fn by_its_own_clock_a_session_ends_and_nothing_more_is_given() {
    let mut life = Life::with(&[0]);
    assert!(life.gives(0, 11));
    life.member.asks(life.now);
    life.passes(SECOND);
    let silent = life.beat();
    life.passes(SESSION - SECOND);
    assert!(!life.gives(0, 12), "before the task has looked");
    assert_eq!(life.news(), [News::Lost(vec![Partition(0)])]);
    assert!(life.to_commit().is_empty(), "others may have it");
    let beat = life.beat();
    assert!(beat.generation > 0, "by that it is told from a new process that takes its place");
    assert!(beat.holds.is_empty() && beat.wait == Duration::ZERO, "it joins anew");
    life.answer(silent.number, 1, &[has(0, 1)]);
    assert!(life.reads().is_empty(), "that answer is too late");
    life.answer(beat.number, 3, &[has(0, 1)]);
    assert_eq!(life.reads(), [(0, 10)], "from what was committed");
}

#[test]
fn an_answer_to_an_older_heartbeat_changes_nothing() {
    let mut life = Life::with(&[0, 1]);
    life.passes(SECOND);
    let older = life.beat();
    life.answer(older.number, 2, &[has(0, 1), gives_up(1, 1)]);
    life.news();
    life.passes(SECOND);
    let waiting = life.beat();
    life.member.finish(&[Partition(1)]);
    let newer = life.beat();
    assert_eq!(newer.holds, [(Partition(0), 1)]);
    for stale in [older, waiting] {
        life.answer(stale.number, 9, &[has(5, 1)]);
    }
    assert_eq!((life.news(), life.reads()), (vec![], vec![(0, 10)]));
    // This response predates the group learning of the release.
    life.answer(newer.number, 2, &[has(0, 1), gives_up(1, 1)]);
    assert_eq!((life.news(), life.reads()), (vec![], vec![(0, 10)]));
}

#[test]
fn what_is_to_go_is_held_until_the_application_is_done_and_that_is_committed() {
    let mut life = Life::with(&[0, 1]);
    assert!(life.gives(1, 11));
    life.passes(SECOND);
    let beat = life.beat();
    life.answer(beat.number, 2, &[has(0, 1), gives_up(1, 1)]);
    assert_eq!(life.news(), [News::Revoked(vec![Partition(1)])]);
    assert_eq!(life.reads(), [(0, 10)]);
    life.passes(SECOND);
    assert_eq!(life.beat().holds.len(), 2, "it is handled still");
    // The application requests the next event.
    life.member.asks(life.now);
    life.member.finish(&[Partition(1)]);
    assert_eq!(life.step(Input::Look), [Effect::Commit]);
    assert_eq!(life.to_commit(), [(1, 11)]);
    life.step(Input::CommitEnded(CommitEnd::Failed));
    life.passes(SECOND);
    assert_eq!(life.step(Input::Look), [Effect::Commit], "it is tried again, and held all the while");
    life.commits(&[]);
    let effects = life.step(Input::CommitEnded(CommitEnd::Kept));
    let [Effect::Heartbeat(beat)] = effects.as_slice() else { panic!("{effects:?}") };
    assert_eq!(beat.holds, [(Partition(0), 1)], "the others hear it at once");
}

#[test]
fn what_was_to_go_may_be_lost_before() {
    let mut life = Life::with(&[0, 1]);
    assert!(life.gives(1, 11));
    life.passes(SECOND);
    let beat = life.beat();
    life.answer(beat.number, 2, &[has(0, 1), gives_up(1, 1)]);
    life.passes(SECOND);
    let beat = life.beat();
    life.answer(beat.number, 3, &[has(0, 1)]);
    assert_eq!(life.news(), [News::Revoked(vec![Partition(1)]), News::Lost(vec![Partition(1)])]);
    life.member.asks(life.now);
    life.member.finish(&[Partition(1)]);
    assert_eq!((life.to_commit(), life.step(Input::Look)), (vec![], vec![]));
    assert!(!life.member.handled(lane(1), 1, Offset(11)));
}

#[test]
fn a_partition_that_was_away_is_another() {
    let mut life = Life::with(&[0]);
    assert!(life.gives(0, 15));
    life.passes(SECOND);
    let beat = life.beat();
    life.answer(beat.number, 4, &[has(0, 3)]);
    assert_eq!(life.news(), [News::Lost(vec![Partition(0)]), News::Assigned(vec![Partition(0)])]);
    assert_eq!(life.reads(), [(0, 10)]);
    assert!(!life.member.handled(lane(0), 1, Offset(15)), "that event was of the time before");
    life.member.asks(life.now);
    assert!(life.to_commit().is_empty());
}

#[test]
fn a_stream_that_was_made_again_begins_where_the_group_says() {
    let mut life = Life::with(&[0]);
    assert!(life.gives(0, 15));
    life.passes(SECOND);
    let beat = life.beat();
    life.answer_of(StreamId(10), beat.number, 2, &[has(0, 1)]);
    assert_eq!(life.news(), [News::Lost(vec![Partition(0)]), News::Assigned(vec![Partition(0)])]);
    assert_eq!(life.reads(), [(0, 10)]);
    assert_eq!(life.member.reading().unwrap().from.stream, StreamId(10));
    assert!(!life.member.handled(lane(0), 1, Offset(15)), "an event of the old stream");
}

#[test]
fn an_event_is_committed_once_the_next_is_asked_for() {
    let mut life = Life::with(&[0]);
    assert!(life.gives(0, 11));
    life.passes(5 * SECOND);
    let effects = life.step(Input::Look);
    assert!(!effects.contains(&Effect::Commit), "it is handled just now");
    life.member.asks(life.now);
    assert!(life.gives(0, 12));
    life.member.went_busy(life.now);
    life.passes(4 * SECOND);
    // Renew the session, which would otherwise expire.
    life.answer(2, 1, &[has(0, 1)]);
    life.passes(SECOND);
    assert!(life.step(Input::Look).contains(&Effect::Commit));
    assert_eq!(life.to_commit(), [(0, 11)]);
    life.commits(&[Partition(0)]);
    assert_eq!(life.news(), [News::Lost(vec![Partition(0)])], "a commit says so, too");
}

#[test]
fn who_commits_by_hand_is_not_helped() {
    let mut life = Life::new(None);
    let beat = life.beat();
    life.answer(beat.number, 1, &[has(0, 1)]);
    life.news();
    assert!(life.gives(0, 11) && life.gives(0, 12));
    life.member.asks(life.now);
    assert!(life.to_commit().is_empty());
    assert!(life.member.handled(lane(0), 1, Offset(11)));
    assert_eq!(life.to_commit(), [(0, 11)]);
    life.member.handled_all();
    assert_eq!(life.to_commit(), [(0, 12)]);
    assert!(life.member.handled(lane(0), 1, Offset(11)));
    assert_eq!(life.to_commit(), [(0, 12)], "nothing goes back");
}

#[test]
fn paused_partitions_stay_and_go_on_where_they_were() {
    let mut life = Life::with(&[0, 1]);
    assert!(life.gives(0, 13));
    life.member.pause(&[Partition(0), Partition(7)], true);
    assert_eq!((life.reads(), life.member.partitions().len()), (vec![(1, 10)], 2));
    life.member.pause(&[Partition(0)], false);
    assert_eq!(life.reads(), [(0, 13), (1, 10)]);
}

#[test]
fn an_application_that_is_stuck_loses_its_partitions_and_may_come_back() {
    let mut life = Life::with(&[0]);
    assert!(life.gives(0, 11));
    life.member.went_busy(life.now);
    life.passes(SECOND);
    let beat = life.beat();
    life.answer(beat.number, 1, &[has(0, 1)]);
    life.passes(5 * SECOND);
    let effects = life.step(Input::Look);
    assert_eq!(effects, [Effect::Tell], "it goes without a word: what it does now may come again elsewhere");
    let error = GroupError::HandledTooLong { allowed: 6 * SECOND };
    assert_eq!(life.news(), [News::Lost(vec![Partition(0)]), News::Ended(error)]);
    life.passes(SECOND);
    assert!(life.step(Input::Look).is_empty(), "it is away");
    assert!(life.member.asks(life.now));
    assert!(life.beat().holds.is_empty());
}

#[test]
fn a_fenced_member_stays_out() {
    let mut life = Life::with(&[0]);
    life.passes(SECOND);
    let beat = life.beat();
    let fenced = ApiError::new(Reason::GroupMemberFenced, "another one came");
    life.step(Input::Failed { beat: beat.number, error: fenced.clone().into() });
    let ended = Some(News::Ended(GroupError::Fenced(fenced)));
    assert_eq!(life.member.news(), Some(News::Lost(vec![Partition(0)])));
    for _ in 0..3 {
        assert_eq!(life.member.news(), ended);
        assert!(!life.member.asks(life.now));
        assert!(life.step(Input::Look).is_empty());
    }
}

#[test]
fn who_cannot_join_says_why_and_tries_again_when_asked() {
    let mut life = Life::new(None);
    let beat = life.beat();
    life.step(Input::Failed { beat: beat.number, error: unreachable() });
    assert_eq!(life.news(), [News::Ended(GroupError::Client(unreachable()))]);
    assert!(life.member.asks(life.now));
    life.beat();
}
