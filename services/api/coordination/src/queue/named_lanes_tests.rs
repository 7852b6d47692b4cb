//! Tests workers that lease from only some lanes, as members of share groups do.

use super::*;

fn lease_from(queue: &mut Queue, partitions: &[u32], now: CurrentTime) -> Vec<LeasedEvent> {
    let lanes = LaneFilter(partitions.iter().copied().map(lane).collect());
    queue.lease_events(&LeaseRequest { lanes, ..lease_request("w", 10) }, now).0
}

#[test]
fn lane_filter_applies_to_new_events_and_retries() {
    let (mut queue, now) = (queue(false), time_at(Instant::now(), 0));
    (0..3).for_each(|partition| feed_events(&mut queue, partition, 0, &["", ""]));
    let mut leased_events = lease_from(&mut queue, &[1, 9], now);
    assert_eq!(leased_positions(&leased_events), [(1, 0), (1, 1)]);
    assert_eq!(lease_from(&mut queue, &[1], now), []);
    leased_events.extend(lease_events(&mut queue, 10, now));
    leased_events.sort_by_key(|leased| (leased.position.offset, leased.position.lane));
    for leased in leased_events {
        queue.settle(leased.position, leased.lease_id, retry_outcome(Some(0), false), now).unwrap();
    }
    assert_eq!(leased_positions(&lease_from(&mut queue, &[1], now)), [(1, 0), (1, 1)]);
    assert_eq!(leased_positions(&lease_events(&mut queue, 10, now)), [(0, 0), (2, 0), (0, 1), (2, 1)]);
}

#[test]
fn evicts_unrequested_lane_and_resumes_on_request() {
    let (mut queue, start) = (queue(false), Instant::now());
    feed_events(&mut queue, 0, 0, &[""; 2 * MAX_READ_AHEAD_EVENTS]);
    assert_eq!(lease_from(&mut queue, &[0], time_at(start, 0)).len(), 10);
    // The worker of lane 0 may just have been busy, so the lane is not evicted yet.
    assert_eq!(lease_from(&mut queue, &[1], time_at(start, 60_000)), []);
    assert_eq!(queue.next_read_action(time_at(start, 60_000)), StreamReaderAction::Pause);
    let later = time_at(start, 61_000);
    assert_eq!(lease_from(&mut queue, &[1], later), []);
    assert_eq!(
        [queue.next_read_action(later), queue.next_read_action(later)],
        [StreamReaderAction::Continue; 2]
    );
    feed_events(&mut queue, 1, 0, &[""]);
    assert_eq!(leased_positions(&lease_from(&mut queue, &[1], later)), [(1, 0)]);
    assert_eq!(lease_from(&mut queue, &[0], later).len(), 10, "those whose leases are over");
    assert_eq!(queue.next_read_action(later), StreamReaderAction::Restart);
    assert_eq!(queue.read_cursor().next(lane(0).origin, Partition(0)), Offset(10));
}
