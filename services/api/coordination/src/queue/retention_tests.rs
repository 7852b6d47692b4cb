//! Tests events that the stream deletes before a queue handles them, and dead letters that a reset makes obsolete.

use super::*;

fn states(queue: &Queue, end: u64) -> Vec<State> {
    (0..end).map(|offset| queue.look_up(place(0, offset)).state()).collect()
}

#[test]
fn a_gap_loses_only_unhandled_events_and_counts_them_once() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    arrive(&mut queue, 0, 0, &[""; 2]);
    let leased = take(&mut queue, 2, now);
    queue.settle(leased[1].place, leased[1].number, Outcome::Done, now).unwrap();
    let mut log = BTreeMap::new();
    let mut restart = |queue: &mut Queue| {
        log.extend(queue.take_rows(&id()).into_iter().map(|row| (row.key.clone(), row)));
        *queue = restored(queue, &log.values().cloned().collect::<Vec<KeptRow>>(), now);
    };
    for _ in 0..2 {
        restart(&mut queue);
        queue.lose(lane(0), Offset(4));
        assert_eq!(counts(&queue).dropped, 2);
        assert_eq!(states(&queue, 5), [State::Leased, State::Done, State::Lost, State::Lost, State::Waiting]);
    }
    queue.give_up(leased[0].place, leased[0].number);
    restart(&mut queue);
    queue.lose(lane(0), Offset(4));
    assert_eq!(counts(&queue).dropped, 3);
    assert_eq!(states(&queue, 4), [State::Lost, State::Done, State::Lost, State::Lost]);
}

#[test]
fn losses_show_before_any_worker_reads_the_gap() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    arrive(&mut queue, 0, 0, &[""; 2]);
    take(&mut queue, 1, now);
    queue.set_retained(lane(0), Offset(3), Offset(0));
    assert_eq!(states(&queue, 4), [State::Leased, State::Waiting, State::Lost, State::Waiting]);
    assert_eq!(counts(&queue).dropped, 1, "the buffered event is still delivered");
    queue.set_retained(lane(0), Offset(3), Offset(3));
    assert_eq!(counts(&queue).dropped, 2, "unless it was trimmed");
    queue.set_retained(lane(0), Offset(0), Offset(0));
    assert_eq!(counts(&queue).dropped, 0, "a region that has the events is back");
}

#[test]
fn the_next_offset_is_the_first_event_that_can_still_be_handled() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    let next = |queue: &Queue| queue.next_offsets().next(lane(0).origin, Partition(0)).0;
    arrive(&mut queue, 0, 0, &[""; 2]);
    let leased = take(&mut queue, 1, now).remove(0);
    queue.set_retained(lane(0), Offset(5), Offset(0));
    assert_eq!(next(&queue), 0, "the leased event");
    queue.settle(leased.place, leased.number, Outcome::Done, now).unwrap();
    assert_eq!(next(&queue), 1, "the buffered event");
    queue.set_retained(lane(0), Offset(5), Offset(5));
    assert_eq!(next(&queue), 5);
}

#[test]
fn a_dead_job_that_cannot_be_redriven_is_lost() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    arrive(&mut queue, 0, 0, &[""]);
    reject(&mut queue, now);
    bury(&mut queue, DEAD, 2);
    // After a takeover, one job can have two dead letters.
    let mut letters = part(DEAD, 0, &[Some(place(0, 0)); 2]);
    for (_, letter) in &mut letters.letters {
        letter.as_mut().unwrap().is_gone = true;
    }
    queue.drive(letters, 9, &Bytes::from("call")).unwrap();
    let rows = queue.take_rows(&id());
    let queue = restored(&queue, &rows, now);
    assert_eq!((states(&queue, 1), counts(&queue).dropped), (vec![State::Lost], 1));
}

#[test]
fn hidden_offsets_are_skipped_only_at_the_read_position() {
    let mut queue = queue(false);
    queue.skip_hidden(lane(0), Offset(0), Offset(2));
    queue.skip_hidden(lane(0), Offset(3), Offset(4));
    queue.set_retained(lane(0), Offset(4), Offset(4));
    assert_eq!(states(&queue, 3), [State::Done, State::Done, State::Lost]);
}

#[test]
fn a_transaction_marker_is_no_loss() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    queue.pass_over(lane(0), Offset(1));
    let rows = queue.take_rows(&id());
    let mut queue = restored(&queue, &rows, now);
    queue.lose(lane(0), Offset(1));
    assert_eq!(counts(&queue).dropped, 0);
}

#[test]
fn a_reset_makes_the_letters_of_replayed_events_obsolete() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    arrive(&mut queue, 0, 0, &[""; 3]);
    (0..3).for_each(|_| reject(&mut queue, now));
    bury(&mut queue, DEAD, 3);
    let cursor = |offset| {
        let mut cursor = Cursor::start(STREAM);
        cursor.set(lane(0).origin, Partition(0), Offset(offset));
        cursor
    };
    let letter = |offset| Place { lane: Lane { stream: DEAD, ..lane(0) }, offset: Offset(offset) };
    let obsolete =
        |queue: &Queue| [0, 1, 2].map(|at| queue.grave(DEAD).is_obsolete(letter(at), place(0, at)));
    let mut queue = queue.begin_at(1, cursor(1));
    assert_eq!(obsolete(&queue), [false, true, true]);
    assert!(
        !queue.grave(DEAD).is_obsolete(letter(3), place(0, 1)),
        "a later letter of the same event counts"
    );

    arrive(&mut queue, 0, 1, &[""]);
    let leased = take(&mut queue, 1, now).remove(0);
    queue.settle(leased.place, leased.number, Outcome::Done, now).unwrap();
    let mut queue = queue.begin_at(1, cursor(3));
    let rows = queue.take_rows(&id());
    let queue = restored(&queue, &rows, now);
    assert_eq!(obsolete(&queue), [false, true, false], "the second reset skipped the last event");
}
