//! Tests workers that lease from only some lanes, as members of share groups do.

use super::*;

fn take_of(queue: &mut Queue, partitions: &[u32], now: Now) -> Vec<Leased> {
    let lanes = Lanes(partitions.iter().copied().map(lane).collect());
    queue.take(&Wish { lanes, ..wish("w", 10) }, now).0
}

#[test]
fn a_worker_gets_the_lanes_that_it_names_also_of_what_is_tried_again() {
    let (mut queue, now) = (queue(false), at(Instant::now(), 0));
    (0..3).for_each(|partition| arrive(&mut queue, partition, 0, &["", ""]));
    let mut leased = take_of(&mut queue, &[1, 9], now);
    assert_eq!(places(&leased), [(1, 0), (1, 1)]);
    assert_eq!(take_of(&mut queue, &[1], now), []);
    leased.extend(take(&mut queue, 10, now));
    leased.sort_by_key(|leased| (leased.place.offset, leased.place.lane));
    for leased in leased {
        queue.settle(leased.place, leased.number, back(Some(0), false), now).unwrap();
    }
    assert_eq!(places(&take_of(&mut queue, &[1], now)), [(1, 0), (1, 1)]);
    assert_eq!(places(&take(&mut queue, 10, now)), [(0, 0), (2, 0), (0, 1), (2, 1)]);
}

#[test]
fn a_lane_that_nobody_asks_for_makes_room_and_goes_on_when_somebody_does() {
    let (mut queue, begun) = (queue(false), Instant::now());
    arrive(&mut queue, 0, 0, &[""; 2 * AHEAD_EVENTS]);
    assert_eq!(take_of(&mut queue, &[0], at(begun, 0)).len(), 10);
    // The worker of lane 0 may just have been busy, so the lane is not evicted yet.
    assert_eq!(take_of(&mut queue, &[1], at(begun, 60_000)), []);
    assert_eq!(queue.wants(at(begun, 60_000)), Wants::Nothing);
    let later = at(begun, 61_000);
    assert_eq!(take_of(&mut queue, &[1], later), []);
    assert_eq!([queue.wants(later), queue.wants(later)], [Wants::More; 2]);
    arrive(&mut queue, 1, 0, &[""]);
    assert_eq!(places(&take_of(&mut queue, &[1], later)), [(1, 0)]);
    assert_eq!(take_of(&mut queue, &[0], later).len(), 10, "those whose leases are over");
    assert_eq!(queue.wants(later), Wants::Anew);
    assert_eq!(queue.reading().next(lane(0).origin, Partition(0)), Offset(10));
}
