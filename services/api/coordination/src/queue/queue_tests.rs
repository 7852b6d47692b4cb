//! Tests the guarantees of a work queue, with examples and with random schedules of workers, timeouts, crashes and
//! restores.

use meridian_batch::Sequence;
use meridian_storage::KeptRow;
use meridian_types::{Origin, Partition, ProducerId, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::Message as _;
use meridian_wire::v1::get_queued_event_response::State;
use proptest::prelude::*;

use super::jobs::EVENTS;
use super::letters::{LetterBatch, Redriven};
use super::progress::{CHUNK, CHUNKS};
use super::redrive::{Driven, Next, Part};
use super::rows::Restoring;
use super::*;
use crate::queue_settings::millis;
use crate::stored::GroupId;

#[path = "isolation_tests.rs"]
mod crashes;
#[path = "retention_tests.rs"]
mod dropped_events;
#[path = "merge_tests.rs"]
mod key_order;
#[path = "named_lanes_tests.rs"]
mod named_lanes;

const STREAM: StreamId = StreamId(7);
const DEAD: StreamId = StreamId(8);

fn id() -> GroupId {
    GroupId { tenant: TenantId(1), name: "billing".into(), stream: STREAM }
}

fn lane(partition: u32) -> Lane {
    Lane { stream: STREAM, partition: Partition(partition), origin: Origin::first(RegionId(1)) }
}

fn place(partition: u32, offset: u64) -> Place {
    Place { lane: lane(partition), offset: Offset(offset) }
}

fn settings(ordered_by_key: bool) -> Settings {
    Settings {
        lease: Duration::from_secs(10),
        max_tries: 3,
        dead_letters: "dead".into(),
        ordered_by_key,
        retry_after: Duration::from_secs(1),
        delay: Duration::ZERO,
    }
}

fn queue(ordered_by_key: bool) -> Queue {
    Queue::new(settings(ordered_by_key), 1, Cursor::start(STREAM))
}

/// Returns the time `millis` after `start`. The test events are stored at time 0.
fn at(begun: Instant, millis: u64) -> Now {
    Now { instant: begun + Duration::from_millis(millis), time: Timestamp(millis) }
}

fn event(offset: u64, key: &str) -> v1::StoredEvent {
    let key = Some(Bytes::copy_from_slice(key.as_bytes())).filter(|key| !key.is_empty());
    v1::StoredEvent { offset, key, ..v1::StoredEvent::default() }
}

/// Feeds events that arrived long ago, so that no delivery delay applies.
fn arrive(queue: &mut Queue, partition: u32, first: u64, keys: &[&str]) {
    let events = (first..).zip(keys).map(|(offset, key)| event(offset, key)).collect();
    let before = Instant::now().checked_sub(Duration::from_secs(3_600)).unwrap();
    queue.arrive(lane(partition), Hlc::ZERO, events, at(before, 0));
}

/// Feeds events to partition 0 that were stored at `stored_ms` by their region's clock.
fn arrive_at(queue: &mut Queue, first: u64, count: usize, stored_ms: u64, now: Now) {
    let events = (first..).take(count).map(|offset| event(offset, "")).collect();
    queue.arrive(lane(0), Hlc::at(Timestamp(stored_ms)), events, now);
}

fn wish(worker: &str, events: usize) -> Wish {
    Wish { worker: worker.into(), events, bytes: 1 << 20, lease: None, lanes: Lanes::default() }
}

fn take(queue: &mut Queue, events: usize, now: Now) -> Vec<Leased> {
    queue.take(&wish("w", events), now).0
}

fn places(leased: &[Leased]) -> Vec<(u32, u64)> {
    leased.iter().map(|leased| (leased.place.lane.partition.0, leased.place.offset.0)).collect()
}

fn counts(queue: &Queue) -> v1::QueueCounts {
    queue.counts(|_| false)
}

/// Dead-letters the failed jobs as one batch in the only lane of `stream`.
fn bury(queue: &mut Queue, stream: StreamId, end: u64) {
    let (dying, None) = queue.dying(10).unwrap() else { panic!("the failed jobs must not be in a batch yet") };
    let letters = dying.iter().map(|dying| (dying.place, dying.number)).collect();
    let batch = LetterBatch { stream, producer: ProducerId(5), sequence: Sequence::ZERO, letters };
    queue.bury(Some(batch.clone()));
    queue.buried(&batch, (Lane { stream, ..lane(0) }, Offset(end)));
}

/// Builds a redrive batch of consecutive dead letters in the only lane of `stream`.
fn part(stream: StreamId, from: u64, letters: &[Option<Place>]) -> Part {
    let driven = |place: &Option<Place>| place.map(|place| Driven { place, key: None, is_gone: false });
    let letters = (from + 1..).map(Offset).zip(letters.iter().map(driven)).collect();
    Part { lane: Lane { stream, ..lane(0) }, from: Offset(from), letters }
}

fn reject(queue: &mut Queue, now: Now) {
    let leased = take(queue, 1, now);
    queue.settle(leased[0].place, leased[0].number, Outcome::Reject("never".into()), now).unwrap();
}

fn restored(queue: &Queue, rows: &[KeptRow], now: Now) -> Queue {
    let begins = (queue.settings.clone(), 1, Cursor::start(STREAM));
    let mut restoring = Restoring::new(begins, &id(), now);
    rows.iter().for_each(|row| restoring.take(row));
    restoring.finish()
}

fn back(delay: Option<u64>, untried: bool) -> Outcome {
    Outcome::GiveBack { delay: delay.map(Duration::from_millis), reason: "busy".into(), untried }
}

#[test]
fn events_go_to_workers_one_by_one_and_lanes_take_turns() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    // Each partition's events arrive as one batch, which must not affect the order.
    (0..3).for_each(|partition| arrive(&mut queue, partition, 0, &[""; 40]));
    let six: Vec<_> = (0..6).flat_map(|_| places(&take(&mut queue, 1, now))).collect();
    assert_eq!(six, [(0, 0), (1, 0), (2, 0), (0, 1), (1, 1), (2, 1)]);
    assert_eq!(take(&mut queue, 1_000, now).len(), 114);
    assert_eq!((take(&mut queue, 1, now).len(), counts(&queue).leased), (0, 120));
}

#[test]
fn who_says_nothing_loses_its_event_to_the_next() {
    let (mut queue, begun) = (queue(false), Instant::now());
    arrive(&mut queue, 0, 0, &["", ""]);
    let first = take(&mut queue, 2, at(begun, 0));
    let (none, next_at) = queue.take(&wish("v", 1), at(begun, 9_999));
    assert_eq!((none, next_at), (vec![], Some(at(begun, 10_000).instant)));
    let extended = queue.settle(
        first[1].place,
        first[1].number,
        Outcome::Extend(Duration::from_secs(60)),
        at(begun, 9_999),
    );
    assert_eq!(extended, Ok(()));
    let second = take(&mut queue, 2, at(begun, 10_000));
    assert_eq!((places(&second), second[0].tries), (vec![(0, 0)], 2));
    let late = at(begun, 10_001);
    assert_eq!(queue.settle(first[0].place, first[0].number, Outcome::Done, late), Err(LeaseLost));
    assert_eq!(queue.settle(second[0].place, second[0].number, Outcome::Done, late), Ok(()));
    assert_eq!(queue.settle(second[0].place, second[0].number, Outcome::Done, late), Err(LeaseLost));
    assert_eq!(queue.cursor().next(lane(0).origin, Partition(0)), Offset(1));
    // This lease has expired too, but the event was not leased again, so the late result is accepted.
    let much_later = at(begun, 80_000);
    assert_eq!(queue.settle(first[1].place, first[1].number, Outcome::Done, much_later), Ok(()));
    assert!(take(&mut queue, 2, much_later).is_empty() && queue.is_idle());
}

#[test]
fn a_retry_holds_back_its_own_key_alone() {
    let (mut queue, begun) = (queue(true), Instant::now());
    arrive(&mut queue, 0, 0, &["a", "a", "b", "a", "", ""]);
    let now = at(begun, 0);
    let first = take(&mut queue, 10, now);
    assert_eq!(places(&first), [(0, 0), (0, 2), (0, 4), (0, 5)]);
    let behind = queue.look_up(place(0, 3));
    assert_eq!((behind.state(), behind.behind), (State::BehindKey, Some(0)));
    assert_eq!(counts(&queue).behind_keys, 2);
    queue.settle(first[0].place, first[0].number, back(None, false), now).unwrap();
    arrive(&mut queue, 0, 6, &["b", "c", "a"]);
    assert_eq!(places(&take(&mut queue, 10, now)), [(0, 7)]);
    queue.settle(first[1].place, first[1].number, Outcome::Done, now).unwrap();
    assert_eq!(places(&take(&mut queue, 10, now)), [(0, 6)]);
    let again = take(&mut queue, 10, at(begun, 1_000));
    assert_eq!(places(&again), [(0, 0)]);
    queue.settle(again[0].place, again[0].number, Outcome::Done, at(begun, 1_000)).unwrap();
    let next = take(&mut queue, 10, at(begun, 1_000));
    assert_eq!((places(&next), next[0].content.is_some()), (vec![(0, 1)], true));
}

#[test]
fn what_fails_too_often_goes_to_the_dead_letters_once_and_can_be_driven_again() {
    let (mut queue, begun) = (queue(false), Instant::now());
    arrive(&mut queue, 0, 0, &["a", "b"]);
    let mut time = 0;
    for tries in 1..=3 {
        let leased = take(&mut queue, 1, at(begun, time));
        assert_eq!((places(&leased), leased[0].tries), (vec![(0, 0)], tries));
        queue.settle(leased[0].place, leased[0].number, back(Some(5), false), at(begun, time)).unwrap();
        time += 5;
    }
    let rejected = take(&mut queue, 2, at(begun, time));
    assert_eq!(places(&rejected), [(0, 1)]);
    let no = Outcome::Reject("no such customer".into());
    queue.settle(rejected[0].place, rejected[0].number, no, at(begun, time)).unwrap();
    assert_eq!((counts(&queue).dead, queue.look_up(place(0, 0)).state()), (2, State::Dead));

    let (dying, None) = queue.dying(10).unwrap() else { panic!("the failed jobs must not be in a batch yet") };
    let said: Vec<_> = dying.iter().map(|dying| (dying.tries, dying.reason.as_str())).collect();
    assert_eq!(said, [(3, "busy"), (1, "no such customer")]);
    let letters = dying.iter().map(|dying| (dying.place, dying.number)).collect();
    let batch = LetterBatch { stream: DEAD, producer: ProducerId(5), sequence: Sequence::ZERO, letters };
    queue.bury(Some(batch.clone()));
    assert_eq!(
        queue.dying(1),
        Some((dying, Some(batch.clone()))),
        "the same batch until it is known to be stored"
    );
    let end = (Lane { stream: DEAD, ..lane(0) }, Offset(3));
    queue.buried(&batch, end);
    queue.buried(&batch, end);
    assert_eq!((queue.dying(10), queue.dead(), queue.is_idle()), (None, 2, true));
    assert_eq!(queue.cursor().next(lane(0).origin, Partition(0)), Offset(2));

    let mut part = part(DEAD, 0, &[Some(place(0, 0)), None, Some(place(0, 1))]);
    part.letters[2].1.as_mut().unwrap().is_gone = true;
    let (one, other) = (Bytes::from("one"), Bytes::from("other"));
    assert_eq!(queue.drive(part.clone(), 1, &one), Some(Next::Over));
    assert_eq!(queue.answer(&one), Redriven { redriven: 1, gone: 0 });
    assert_eq!(queue.drive(part.clone(), 1, &other), None, "no letter is driven twice");
    let rest = Part { from: Offset(2), letters: part.letters[2..].to_vec(), ..part };
    assert_eq!(queue.drive(rest, 9, &other), Some(Next::More));
    assert_eq!((queue.answer(&other), queue.dead()), (Redriven { redriven: 0, gone: 1 }, 0));
    let again = take(&mut queue, 9, at(begun, time));
    assert_eq!((places(&again), again[0].tries), (vec![(0, 0)], 1));
    queue.settle(again[0].place, again[0].number, Outcome::Done, at(begun, time)).unwrap();
    assert!(queue.is_idle() && take(&mut queue, 9, at(begun, time + 99_999)).is_empty());
}

#[test]
fn a_letter_is_not_passed_over_before_it_is_known_to_be_stored() {
    let (mut queue, now, call) = (queue(false), at(Instant::now(), 0), Bytes::from("call"));
    arrive(&mut queue, 0, 0, &["a"]);
    reject(&mut queue, now);
    let letters = part(DEAD, 0, &[None, Some(place(0, 0))]);
    assert_eq!(queue.drive(letters, 9, &call), Some(Next::Early));
    let driven = queue.driven(DEAD).next(lane(0).origin, Partition(0));
    assert_eq!((driven, counts(&queue).dead), (Offset(1), 1));
    bury(&mut queue, DEAD, 2);
    assert_eq!(queue.drive(part(DEAD, 1, &[Some(place(0, 0))]), 9, &call), Some(Next::More));
    assert_eq!(queue.answer(&call), Redriven { redriven: 1, gone: 0 }, "of all its parts");
    assert_eq!(places(&take(&mut queue, 9, now)), [(0, 0)]);
}

#[test]
fn letters_stay_in_sight_when_others_go_elsewhere_and_not_when_their_stream_is_gone() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    let (elsewhere, call) = (StreamId(9), Bytes::from("call"));
    arrive(&mut queue, 0, 0, &["", "", ""]);
    reject(&mut queue, now);
    reject(&mut queue, now);
    bury(&mut queue, DEAD, 2);
    queue.set(Settings { dead_letters: "elsewhere".into(), ..settings(false) });
    reject(&mut queue, now);
    bury(&mut queue, elsewhere, 1);
    assert_eq!((queue.graves(), queue.dead()), (vec![DEAD, elsewhere], 3));
    let without = |gone: StreamId| queue.counts(|stream| stream == gone);
    assert_eq!((without(elsewhere).dead, without(elsewhere).lost), (2, 1));
    assert_eq!((without(DEAD).dead, without(DEAD).lost), (1, 2));

    // Retention has deleted a dead letter from the first stream, which is not reported individually.
    let mut left = part(DEAD, 1, &[Some(place(0, 1))]);
    left.from = Offset(0);
    assert_eq!(queue.drive(left, 9, &call), Some(Next::More));
    assert_eq!((queue.answer(&call).redriven, queue.dead()), (1, 1));
    queue.forget_graves(|stream| stream == elsewhere);
    assert_eq!((queue.graves(), queue.dead()), (vec![DEAD], 0));
}

#[test]
fn letters_that_their_stream_has_dropped_do_not_count() {
    let (mut queue, now, call) = (queue(false), at(Instant::now(), 0), Bytes::from("call"));
    arrive(&mut queue, 0, 0, &["", "", ""]);
    for end in 1..=3 {
        reject(&mut queue, now);
        bury(&mut queue, DEAD, end);
    }
    let begins = |first: u64| BTreeMap::from([(Lane { stream: DEAD, ..lane(0) }, Offset(first))]);
    queue.begins(DEAD, &begins(1));
    assert_eq!((queue.dead(), counts(&queue).dead), (2, 2));
    assert_eq!(queue.drive(part(DEAD, 1, &[Some(place(0, 1))]), 9, &call), Some(Next::More));
    assert_eq!(queue.dead(), 1, "what was driven is not dropped as well");
    queue.begins(DEAD, &begins(3));
    assert_eq!(queue.dead(), 0);
    queue.begins(DEAD, &begins(0));
    assert_eq!(queue.dead(), 1, "a replica that has more answers again");
}

#[test]
fn a_call_is_answered_the_same_also_by_the_next_coordinator() {
    let (mut queue, now, call) = (queue(false), at(Instant::now(), 0), Bytes::from("call"));
    arrive(&mut queue, 0, 0, &["", ""]);
    reject(&mut queue, now);
    reject(&mut queue, now);
    bury(&mut queue, DEAD, 2);
    assert_eq!(queue.drive(part(DEAD, 0, &[Some(place(0, 0))]), 9, &call), Some(Next::More));
    let rows = queue.take_rows(&id());
    let mut next = restored(&queue, &rows, now);
    assert_eq!(next.dead(), 1);
    assert_eq!(next.drive(part(DEAD, 1, &[Some(place(0, 1))]), 9, &call), Some(Next::More));
    let told = next.answer(&call);
    assert_eq!(told, Redriven { redriven: 2, gone: 0 });
    let rows = next.take_rows(&id());
    let mut after = restored(&next, &rows, now);
    assert_eq!(after.drive(part(DEAD, 2, &[None]), 9, &call), Some(Next::Over), "it does no more");
    assert_eq!(after.answer(&call), told);
}

#[test]
fn letters_of_rows_that_name_no_streams_are_counted_still() {
    let (queue, now) = (queue(false), at(Instant::now(), 0));
    let mut driven = Cursor::start(DEAD);
    driven.set(lane(0).origin, Partition(0), Offset(4));
    let stored = v1::StoredLetters {
        term: 1,
        dead: 3,
        driven: vec![driven.to_bytes().into()],
        ..v1::StoredLetters::default()
    };
    let row = KeptRow { key: id().letters_key().into(), value: stored.encode_to_vec().into() };
    let restored = restored(&queue, &[row], now);
    assert_eq!((restored.dead(), restored.driven(DEAD)), (3, driven));
}

#[test]
fn a_queue_without_room_for_more_goes_on_with_what_it_has() {
    let (mut queue, begun) = (queue(true), Instant::now());
    arrive(&mut queue, 0, 0, &["a", "a"]);
    let first = take(&mut queue, 9, at(begun, 0));
    assert_eq!(places(&first), [(0, 0)]);
    let others = (0..EVENTS as u64 - 1).map(|offset| place(1, offset));
    others.for_each(|place| assert!(queue.jobs.add(place, Job::new(None))));
    assert!(!queue.jobs.has_room());

    // The key's next event is unblocked, but the job table is full.
    queue.settle(first[0].place, first[0].number, Outcome::Reject("never".into()), at(begun, 0)).unwrap();
    assert!(take(&mut queue, 9, at(begun, 0)).is_empty());
    bury(&mut queue, DEAD, 1);
    assert_eq!(places(&take(&mut queue, 9, at(begun, 0))), [(0, 1)]);

    let again = take(&mut queue, 9, at(begun, 10_000));
    assert_eq!((places(&again), again[0].tries), (vec![(0, 1)], 2));
}

#[test]
fn a_million_events_under_way_take_a_quarter_of_a_gibibyte_at_most() {
    let (mut queue, begun) = (queue(true), Instant::now());
    for offset in 0..EVENTS as u64 {
        let (place, key) = (place(offset as u32 % 4, offset / 4), KeyHash::new(offset));
        assert!(queue.jobs.add(place, Job::new(Some(key))) && queue.keys.enter(key, place));
    }
    let each = queue.memory() / EVENTS;
    assert!(each <= 230, "{each} bytes each: docs/develop/queues.md says 230");
    // A mass expiry is spread over several ticks, so that other work can run in between.
    queue.put_in_order();
    let many = Wish { bytes: usize::MAX, ..wish("w", 5_000) };
    assert_eq!(queue.take(&many, at(begun, 0)).0.len(), 5_000);
    assert!(queue.pass(at(begun, 10_000)));
    assert_eq!(counts(&queue).leased, 4_000);
    while queue.pass(at(begun, 10_000)) {}
    assert_eq!(counts(&queue).leased, 0);
}

#[test]
fn what_nobody_keeps_is_given_up_unless_it_is_dying() {
    let (mut queue, begun) = (queue(false), Instant::now());
    queue.set(Settings { max_tries: 1, ..settings(false) });
    arrive(&mut queue, 0, 0, &["", ""]);
    let leased = take(&mut queue, 2, at(begun, 0));
    queue.give_up(leased[0].place, leased[0].number);
    queue.pass(at(begun, 10_000));
    queue.give_up(leased[1].place, leased[1].number);
    assert!(queue.has_dying());
    bury(&mut queue, DEAD, 1);
    assert!(!queue.has_dying() && queue.is_idle());
    assert_eq!(queue.cursor().next(lane(0).origin, Partition(0)), Offset(2));
}

#[test]
fn an_event_waits_from_when_it_was_stored() {
    let (mut queue, begun) = (queue(false), Instant::now());
    queue.set(Settings { delay: Duration::from_secs(5), ..settings(false) });
    arrive_at(&mut queue, 0, 1, 0, at(begun, 1_000));
    assert_eq!(queue.take(&wish("w", 1), at(begun, 2_000)), (vec![], Some(at(begun, 5_000).instant)));
    assert_eq!(take(&mut queue, 1, at(begun, 5_000)).len(), 1);
}

#[test]
fn a_delay_is_as_long_as_was_asked_for_whatever_clocks_do() {
    let (mut queue, begun) = (queue(false), Instant::now());
    queue.set(Settings { delay: Duration::from_secs(5), ..settings(false) });
    let hour = 3_600_000;
    // The origin region's clock is or was ahead, so its HLC times stand still.
    arrive_at(&mut queue, 0, 1, hour, at(begun, 0));
    arrive_at(&mut queue, 1, 1, hour, at(begun, 1_000));
    let until =
        |queue: &Queue, offset, now| queue.delayed_until(place(0, offset), Hlc::at(Timestamp(hour)), now);
    assert_eq!(until(&queue, 0, at(begun, 2_000)), Some(Timestamp(5_000)));
    assert_eq!(queue.take(&wish("w", 9), at(begun, 4_999)), (vec![], Some(at(begun, 5_000).instant)));
    assert_eq!(until(&queue, 0, at(begun, 5_000)), None);
    assert_eq!(places(&take(&mut queue, 9, at(begun, 5_000))), [(0, 0)]);
    // Now this node's clock jumps, too.
    let later = |millis| Now { time: Timestamp(9 * hour), ..at(begun, millis) };
    assert_eq!(queue.take(&wish("w", 9), later(5_999)).1, Some(at(begun, 6_000).instant));
    assert_eq!(places(&take(&mut queue, 9, later(6_000))), [(0, 1)]);
}

#[test]
fn an_event_that_is_read_again_waits_since_it_was_first_seen() {
    let (mut queue, begun) = (queue(false), Instant::now());
    let (delay, lease) = (Duration::from_secs(60), Duration::from_secs(600));
    queue.set(Settings { delay, lease, ..settings(false) });
    let (hour, many) = (3_600_000, AHEAD_EVENTS as u64);
    arrive_at(&mut queue, 0, AHEAD_EVENTS, hour, at(begun, 0));
    assert_eq!(queue.wants(at(begun, 0)), Wants::More, "others have their turn");
    arrive_at(&mut queue, many, 1, hour, at(begun, 10_000));
    assert_eq!(queue.wants(at(begun, 58_000)), Wants::Anew);
    arrive_at(&mut queue, 0, AHEAD_EVENTS, hour, at(begun, 58_000));
    assert_eq!(take(&mut queue, AHEAD_EVENTS, at(begun, 59_999)), []);
    assert_eq!(take(&mut queue, AHEAD_EVENTS, at(begun, 60_000)).len(), AHEAD_EVENTS);
    arrive_at(&mut queue, many, 1, hour, at(begun, 60_000));
    assert_eq!(take(&mut queue, 1, at(begun, 69_999)), []);
    assert_eq!(places(&take(&mut queue, 1, at(begun, 70_000))), [(0, many)]);
}

#[test]
fn a_queue_that_is_made_again_knows_no_lease_of_the_one_before() {
    // The clock stands still, so only the term distinguishes the lease ids.
    let now = at(Instant::now(), 0);
    let leased = |term| {
        let mut queue = Queue::new(settings(false), term, Cursor::start(STREAM));
        arrive(&mut queue, 0, 0, &[""]);
        let leased = take(&mut queue, 1, now).remove(0);
        (queue, leased)
    };
    let ((_, old), (mut queue, new)) = (leased(1), leased(2));
    assert_eq!(queue.settle(old.place, old.number, Outcome::Done, now), Err(LeaseLost));
    assert_eq!(queue.settle(new.place, new.number, Outcome::Done, now), Ok(()));
}

#[test]
fn a_wait_that_was_kept_is_no_longer_than_any_may_be() {
    let (mut queue, begun) = (queue(false), Instant::now());
    arrive(&mut queue, 0, 0, &[""]);
    let hour = 3_600_000;
    let leased = take(&mut queue, 1, at(begun, hour));
    queue.settle(leased[0].place, leased[0].number, back(Some(5), false), at(begun, hour)).unwrap();
    let rows = queue.take_rows(&id());
    // The next coordinator's clock is an hour behind.
    let mut next = restored(&queue, &rows, at(begun, 0));
    assert_eq!(take(&mut next, 1, at(begun, 899_999)), []);
    assert_eq!(take(&mut next, 1, at(begun, 900_000)).len(), 1);
}

#[test]
fn a_try_that_was_none_does_not_count() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    arrive(&mut queue, 0, 0, &[""]);
    for _ in 0..9 {
        let leased = take(&mut queue, 1, now);
        assert_eq!(leased[0].tries, 1);
        queue.settle(leased[0].place, leased[0].number, back(None, true), now).unwrap();
    }
}

#[test]
fn a_lane_that_cannot_go_on_is_not_in_the_way_of_others() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    let window = CHUNK * CHUNKS;
    arrive(&mut queue, 0, 0, &[""]);
    let oldest = take(&mut queue, 1, now);
    queue.pass_over(lane(0), Offset(window));
    arrive(&mut queue, 0, window, &[""; AHEAD_EVENTS]);
    assert!(take(&mut queue, 1, now).is_empty(), "it is too far ahead of the oldest");
    assert_eq!(queue.wants(now), Wants::More);
    arrive(&mut queue, 0, window + AHEAD_EVENTS as u64, &[""]);
    arrive(&mut queue, 1, 0, &[""]);
    assert_eq!(places(&take(&mut queue, 9, now)), [(1, 0)]);
    queue.settle(oldest[0].place, oldest[0].number, Outcome::Done, now).unwrap();
    assert_eq!(queue.wants(now), Wants::Anew);
    assert_eq!(queue.reading().next(lane(0).origin, Partition(0)), Offset(window), "nothing was lost");
    assert_eq!(queue.wants(now), Wants::More);
}

#[test]
fn events_that_wait_are_not_in_the_way_of_others() {
    let (mut queue, begun) = (queue(false), Instant::now());
    queue.set(Settings { delay: Duration::from_secs(60), ..settings(false) });
    arrive_at(&mut queue, 0, AHEAD_EVENTS, 0, at(begun, 0));
    assert_eq!(queue.wants(at(begun, 1_000)), Wants::More);
    arrive_at(&mut queue, AHEAD_EVENTS as u64, 1, 0, at(begun, 1_000));
    assert_eq!(queue.wants(at(begun, 57_000)), Wants::More);
    assert_eq!(queue.wants(at(begun, 58_000)), Wants::Anew);
    assert_eq!(queue.reading().next(lane(0).origin, Partition(0)), Offset(0), "nothing was lost");
    arrive_at(&mut queue, 0, AHEAD_EVENTS, 0, at(begun, 58_000));
    assert_eq!(queue.wants(at(begun, 58_000)), Wants::Nothing, "their time is near");
    assert_eq!(places(&take(&mut queue, 1, at(begun, 60_000))), [(0, 0)]);
}

#[test]
fn what_is_read_ahead_has_an_end() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    arrive(&mut queue, 0, 0, &[""; AHEAD_EVENTS]);
    assert_eq!(queue.wants(now), Wants::Nothing);
    take(&mut queue, 1, now);
    assert_eq!(queue.wants(now), Wants::More);
}

/// A lease as its worker knows it.
#[derive(Clone, Copy, Debug)]
struct Held {
    number: u64,
    until: u64,
}

/// A simulated queue with its log, stream, workers and dead letters.
struct World {
    queue: Queue,
    ordered: bool,
    log: BTreeMap<Bytes, Bytes>,
    begun: Instant,
    time: u64,
    /// The keys of each lane's events.
    lanes: [Vec<String>; 2],
    /// All leases that workers have received, including old ones.
    told: Vec<(Place, u64)>,
    held: BTreeMap<Place, Held>,
    /// Events that a worker reported as done. `confirmed_done` holds those whose report was persisted.
    said: BTreeSet<Place>,
    done: BTreeSet<Place>,
    /// Dead letters by producer. Publishing again with the same producer has no effect.
    dead: BTreeMap<i64, Vec<Place>>,
}

impl World {
    fn new(ordered: bool, keys: &[(bool, u8)]) -> Self {
        let of = |lane: bool| {
            let keys = keys.iter().filter(|(other, _)| *other == lane);
            keys.map(|(_, key)| if *key == 0 { String::new() } else { format!("k{key}") }).collect()
        };
        let (log, told, held, said) = Default::default();
        let (done, dead) = Default::default();
        let (queue, lanes) = (queue(ordered), [of(false), of(true)]);
        Self { queue, ordered, log, begun: Instant::now(), time: 0, lanes, told, held, said, done, dead }
    }

    fn now(&self) -> Now {
        at(self.begun, self.time)
    }

    fn key(&self, place: Place) -> &str {
        &self.lanes[place.lane.partition.0 as usize][place.offset.0 as usize]
    }

    /// Writes the changed rows to the log, or crashes after `crash_after` rows. Returns `false` after a crash, when no
    /// worker gets a response.
    fn keep(&mut self, dies_after: Option<usize>) -> bool {
        let rows: BTreeMap<Bytes, Bytes> =
            self.queue.take_rows(&id()).into_iter().map(|row| (row.key, row.value)).collect();
        self.log.extend(rows.into_iter().take(dies_after.unwrap_or(usize::MAX)));
        if dies_after.is_some() {
            self.restart();
        }
        dies_after.is_none()
    }

    fn restart(&mut self) {
        let row = |(key, value): (&Bytes, &Bytes)| KeptRow { key: key.clone(), value: value.clone() };
        let rows: Vec<_> = self.log.iter().map(row).collect();
        self.queue = restored(&self.queue, &rows, self.now());
    }

    fn feed(&mut self, most: usize) {
        for partition in 0..2 {
            let keys = self.lanes[partition as usize].clone();
            let next = self.queue.reading().next(lane(partition).origin, Partition(partition)).0;
            let keys: Vec<&str> = keys.iter().skip(next as usize).take(most).map(String::as_str).collect();
            arrive(&mut self.queue, partition, next, &keys);
        }
    }

    fn take(&mut self, events: usize, dies_after: Option<usize>) {
        let now = self.now();
        let leased = take(&mut self.queue, events, now);
        if !self.keep(dies_after) {
            return;
        }
        for Leased { place, number, .. } in leased {
            assert!(!self.done.contains(&place), "{place:?} comes again after it was done");
            assert!(!self.letters().contains(&place), "{place:?} is dead");
            let is_held = |held: &Held| held.until > self.time;
            assert!(!self.held.get(&place).is_some_and(is_held), "{place:?} has two workers");
            self.held.remove(&place);
            if self.ordered && !self.key(place).is_empty() {
                let key = self.key(place);
                let of_key = |other: &Place| self.key(*other) == key;
                let beside = self.held.iter().find(|(other, held)| of_key(other) && is_held(held));
                assert!(beside.is_none(), "{place:?} and {beside:?} have the same key");
                for offset in 0..place.offset.0 {
                    let before = Place { offset: Offset(offset), ..place };
                    let is_dying = self.queue.jobs.get(&before).is_some_and(|job| job.stand == Stand::Dying);
                    let is_over = self.said.contains(&before)
                        || is_dying
                        || self.dead.values().flatten().any(|dead| *dead == before);
                    assert!(!of_key(&before) || is_over, "{place:?} comes before {before:?}");
                }
            }
            self.told.push((place, number));
            self.held.insert(place, Held { number, until: self.time + 10_000 });
        }
    }

    fn settle(&mut self, which: usize, outcome: Outcome, dies_after: Option<usize>) {
        let Some(&(place, number)) = self.told.get(which % self.told.len().max(1)) else { return };
        let now = self.now();
        if self.queue.settle(place, number, outcome.clone(), now).is_err() {
            return;
        }
        assert!(!self.done.contains(&place), "{place:?} was done");
        let is_its = |held: &Held| held.number == number;
        assert!(self.held.get(&place).is_none_or(is_its), "{place:?} is another worker's");
        if outcome == Outcome::Done {
            self.said.insert(place);
        }
        let is_kept = self.keep(dies_after);
        match outcome {
            Outcome::Extend(time) if is_kept => {
                self.held.insert(place, Held { number, until: self.time + millis(time) });
            }
            // The lease lasts at least until its previous deadline.
            Outcome::Extend(_) => {}
            Outcome::Done if is_kept => {
                self.done.insert(place);
                self.held.remove(&place);
            }
            // If the outcome was not persisted, either this worker or another one may hold the lease.
            _ => {
                self.held.remove(&place);
            }
        }
    }

    fn bury(&mut self, dies_after: Option<usize>) {
        let Some((dying, before)) = self.queue.dying(3) else { return };
        let letters: Vec<(Place, u64)> = dying.iter().map(|dying| (dying.place, dying.number)).collect();
        let producer = ProducerId(self.dead.len() as i64 * 1_000 + self.time as i64 % 1_000 + 1);
        let batch = before.clone().unwrap_or(LetterBatch {
            stream: DEAD,
            producer,
            sequence: Sequence::ZERO,
            letters,
        });
        if before.is_none() {
            self.queue.bury(Some(batch.clone()));
            if !self.keep(dies_after.filter(|after| after % 2 == 0)) {
                return;
            }
        }
        let places = || batch.letters.iter().map(|(place, _)| *place).collect();
        self.dead.entry(batch.producer.0).or_insert_with(places);
        let end = self.dead.values().map(Vec::len).sum::<usize>() as u64;
        self.queue.buried(&batch, (Lane { stream: DEAD, ..lane(0) }, Offset(end)));
        self.keep(dies_after);
    }

    /// Returns the dead letters that have not been redriven.
    fn letters(&self) -> Vec<Place> {
        let driven = self.queue.driven(DEAD).next(lane(0).origin, Partition(0));
        self.dead.values().flatten().copied().skip(driven.0 as usize).collect()
    }

    fn redrive(&mut self, most: u32, dies: bool) {
        let lane = Lane { stream: DEAD, ..lane(0) };
        let from = self.queue.driven(DEAD).next(lane.origin, lane.partition);
        let driven = |place: Place| {
            let key = hash_of(event(0, self.key(place)).key.as_ref());
            Some(Driven { place, key, is_gone: false })
        };
        let letters = (from.0 + 1..).map(Offset).zip(self.letters().into_iter().map(driven)).collect();
        let call = Bytes::from(format!("{} {from}", self.time));
        assert!(self.queue.drive(Part { lane, from, letters }, most, &call).is_some());
        // A redrive is written in one frame, so a crash loses all of it or none.
        self.keep(dies.then_some(0));
    }

    /// Asserts that the incremental counts match a scan of all events.
    fn check(&self) {
        let queue = &self.queue;
        queue.jobs.check();
        let jobs = queue.jobs.iter().filter(|(_, job)| job.stand != Stand::Dying);
        let keys = jobs.filter_map(|(place, job)| Some((place, job.key?)));
        let keys = keys.chain(queue.behind.iter().map(|(place, behind)| (*place, behind.key)));
        let waits = |(place, key): &(Place, KeyHash)| self.ordered && queue.keys.first(*key) != Some(*place);
        assert_eq!(counts(queue).behind_keys, keys.filter(waits).count() as u64);
        let settled: usize = queue.lanes.values().map(|reading| reading.progress.memory()).sum();
        let ahead: usize = queue.lanes.values().flat_map(|reading| &reading.ahead).map(Content::bytes).sum();
        let behind: usize =
            queue.behind.values().filter_map(|behind| behind.content.as_deref()).map(Content::bytes).sum();
        let counted = (queue.settled_bytes, queue.load.bytes, queue.behind_bytes);
        assert_eq!(counted, (settled, ahead, behind));
    }

    /// Handles all remaining events, and asserts that none is lost.
    fn finish(&mut self) {
        for _ in 0..1_000 {
            self.time += 1_000_000;
            self.feed(1_000);
            self.take(1_000, None);
            for which in (0..self.told.len()).rev() {
                self.settle(which, Outcome::Done, None);
            }
            self.bury(None);
            let ends = (0..2).map(|partition| (partition, self.lanes[partition as usize].len() as u64));
            let cursor = self.queue.cursor();
            let is_at_end = |(partition, end): (u32, u64)| {
                cursor.next(lane(partition).origin, Partition(partition)) == Offset(end)
            };
            if ends.into_iter().all(is_at_end) && self.queue.is_idle() {
                break;
            }
        }
        let mut dead = self.letters();
        let count = dead.len();
        dead.sort_unstable();
        dead.dedup();
        assert_eq!(dead.len(), count, "a dead letter is there twice");
        for partition in 0..2 {
            for offset in 0..self.lanes[partition as usize].len() as u64 {
                let place = place(partition, offset);
                assert!(self.said.contains(&place) || dead.contains(&place), "{place:?} is lost");
            }
        }
        assert!(self.done.iter().all(|done| !dead.contains(done)), "what is done is not dead");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn no_event_is_lost_shared_or_repeated(
        ordered in any::<bool>(),
        keys in prop::collection::vec((any::<bool>(), 0_u8..4), 1..40),
        steps in prop::collection::vec((0_u8..11, any::<u8>(), 0_usize..40), 1..150),
    ) {
        let mut world = World::new(ordered, &keys);
        for (step, number, dies) in steps {
            let (which, dies_after) = (usize::from(number), (dies < 4).then_some(dies));
            match step {
                0 => world.feed(which % 10),
                1 | 2 => world.take(which % 5 + 1, dies_after),
                3 => world.settle(which, Outcome::Done, dies_after),
                4 => world.settle(which, back(None, number % 2 == 0), dies_after),
                5 => world.settle(which, Outcome::Extend(Duration::from_secs(20)), dies_after),
                6 => world.settle(which, Outcome::Reject("never".into()), dies_after),
                7 => world.time += u64::from(number) * 60,
                8 => world.bury(dies_after),
                9 => world.redrive(u32::from(number) % 4 + 1, dies_after.is_some()),
                _ => world.queue.rest(),
            }
            world.check();
        }
        world.finish();
        assert_eq!(world.queue.jobs.memory(), 0);
    }
}
