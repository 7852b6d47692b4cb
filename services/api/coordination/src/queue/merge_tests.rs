//! Tests the order in which a queue leases events that share a key but are stored in different lanes.

use super::*;

/// Each lane's batches: their storage time, and their number of events.
type BatchesByLane = Vec<Vec<(u64, u64)>>;

/// Simulates the queue's reader and one worker. Returns the time at which each event was stored, in the order of
/// leasing, and the peak number of buffered events.
fn lease_all_events(lanes: &BatchesByLane, batches_per_read: usize) -> (Vec<u64>, usize) {
    let (mut queue, now) = (queue(true), time_at(Instant::now(), 0));
    let end_offset_of = |batches: &Vec<(u64, u64)>| Offset(batches.iter().map(|(_, events)| events).sum());
    queue.set_end_offsets((0..).map(lane).zip(lanes.iter().map(end_offset_of)), true);
    let (mut cursor, mut lease_order, mut peak_buffered_events) = (queue.read_cursor(), Vec::new(), 0);
    for partition in (0..lanes.len()).cycle().take(2_000) {
        match queue.next_read_action(now) {
            StreamReaderAction::Restart => cursor = queue.read_cursor(),
            StreamReaderAction::Pause => {}
            StreamReaderAction::Continue => {
                let (lane, mut base, mut batches_left) = (lane(partition as u32), 0, batches_per_read);
                for &(time, events) in &lanes[partition] {
                    let first_offset = cursor.next(lane.origin, lane.partition).0.max(base);
                    base += events;
                    if first_offset < base && batches_left > 0 {
                        batches_left -= 1;
                        queue.on_events(
                            lane,
                            Hlc(time),
                            (first_offset..base).map(|at| event(at, "k")).collect(),
                            now,
                        );
                        cursor.set(lane.origin, lane.partition, Offset(base));
                    }
                }
            }
        }
        peak_buffered_events = peak_buffered_events.max(queue.buffer_usage.event_count);
        while let Some(leased) = lease_events(&mut queue, 1, now).pop() {
            lease_order.push(leased.content.unwrap().hlc.0);
            queue.settle(leased.position, leased.lease_id, JobOutcome::Done, now).unwrap();
        }
    }
    (lease_order, peak_buffered_events)
}

#[test]
fn merges_large_backlog_by_storage_time() {
    let interleaved_batches: BatchesByLane =
        (0..6).map(|lane| (0..200).map(|at| (at * 6 + lane + 1, 10)).collect()).collect();
    let oldest_in_last_lane: BatchesByLane =
        (0..6).map(|lane| vec![(20 - lane, 1_500), (40 - lane, 500)]).collect();
    for (lanes, batches_per_read) in [(interleaved_batches, 150), (oldest_in_last_lane, 1)] {
        let (lease_order, peak_buffered_events) = lease_all_events(&lanes, batches_per_read);
        assert!(lease_order.is_sorted());
        assert_eq!(lease_order.len(), 12_000);
        assert!(peak_buffered_events < 2 * MAX_READ_AHEAD_EVENTS, "{peak_buffered_events}");
    }
}

#[test]
fn event_waits_until_earlier_lanes_are_read_or_lost() {
    let (mut queue, now) = (queue(true), time_at(Instant::now(), 0));
    queue.set_end_offsets([(lane(0), Offset(5))], false);
    queue.on_events(lane(1), Hlc(9), vec![event(0, "k")], now);
    assert_eq!(lease_events(&mut queue, 1, now), []);
    queue.on_gap(lane(0), Offset(5));
    assert_eq!(leased_positions(&lease_events(&mut queue, 1, now)), [(1, 0)]);
}

#[test]
fn stream_order_decides_before_the_clock() {
    let (mut queue, now) = (queue(true), time_at(Instant::now(), 0));
    queue.set_end_offsets([(lane(1), Offset(2))], true);
    queue.on_events(lane(0), Rank { stage: 2, hlc: Hlc(1) }, vec![event(0, "")], now);
    for (offset, expected) in [(0, vec![(1, 0)]), (1, vec![(1, 1), (0, 0)])] {
        queue.on_events(lane(1), Rank { stage: 1, hlc: Hlc(9) }, vec![event(offset, "")], now);
        assert_eq!(leased_positions(&lease_events(&mut queue, 9, now)), expected);
    }
}

#[test]
fn stalled_lane_blocks_only_lanes_that_may_share_keys() {
    let other_origin_lane = Lane { origin: Origin::first(RegionId(2)), ..lane(0) };
    for (has_added_partitions, expected) in [(false, vec![(1, 0)]), (true, vec![])] {
        let (mut queue, now) = (queue(true), time_at(Instant::now(), 0));
        queue.set_end_offsets([], has_added_partitions);
        for (time, lane) in (1..).zip([lane(0), other_origin_lane, lane(1)]) {
            queue.on_events(lane, Hlc(time), vec![event(0, "")], now);
        }
        let lanes = LaneFilter([other_origin_lane, lane(1)].into());
        assert_eq!(
            leased_positions(&queue.lease_events(&LeaseRequest { lanes, ..lease_request("w", 9) }, now).0),
            expected
        );
    }
}

#[test]
fn unrequested_origin_blocks_nothing() {
    let (mut queue, start) = (queue(true), Instant::now());
    let other_region_lane = Lane { origin: Origin::first(RegionId(2)), ..lane(0) };
    queue.set_end_offsets([], true);
    for (time, lane) in (1..).zip([other_region_lane, lane(0), lane(1)]) {
        queue.on_events(lane, Hlc(time), vec![event(0, "")], time_at(start, 0));
    }
    let local_request =
        LeaseRequest { lanes: LaneFilter([lane(0), lane(1)].into()), ..lease_request("w", 9) };
    assert_eq!(
        queue.lease_events(&local_request, time_at(start, 0)).0,
        [],
        "another worker may be about to ask for it"
    );
    assert_eq!(
        leased_positions(&queue.lease_events(&local_request, time_at(start, 1_000)).0),
        [(0, 0), (1, 0)]
    );
    let remaining_events = lease_events(&mut queue, 9, time_at(start, 1_000));
    assert_eq!(
        remaining_events.iter().map(|leased| leased.position.lane).collect::<Vec<_>>(),
        [other_region_lane]
    );
}

fn open_transaction(blocks_only_own_origin: bool) -> Vec<BlockingTransaction> {
    vec![BlockingTransaction {
        lane: lane(0),
        first_offset: Offset::ZERO,
        rank: Hlc(5).into(),
        blocks_only_own_origin,
    }]
}

#[test]
fn later_event_waits_for_an_open_transaction() {
    let (mut queue, now) = (queue(true), time_at(Instant::now(), 0));
    queue.set_end_offsets([], true);
    queue.set_blocking_transactions(open_transaction(false));
    queue.on_events(lane(1), Hlc(4), vec![event(0, "a")], now);
    queue.on_events(lane(1), Hlc(6), vec![event(1, "k")], now);
    assert_eq!(leased_positions(&lease_events(&mut queue, 9, now)), [(1, 0)]);
    queue.set_end_offsets([(lane(0), Offset(1))], true);
    queue.set_blocking_transactions(Vec::new());
    assert_eq!(lease_events(&mut queue, 9, now), []);
    queue.on_events(lane(0), Hlc(5), vec![event(0, "k")], now);
    assert_eq!(leased_positions(&lease_events(&mut queue, 9, now)), [(0, 0)]);
}

#[test]
fn open_transaction_blocks_other_origins_unless_its_own_is_unreachable() {
    let other_origin_lane = Lane { origin: Origin::first(RegionId(2)), ..lane(0) };
    for (is_unreachable, expected) in [(false, vec![(1, 0)]), (true, vec![(0, 0), (1, 0)])] {
        let (mut queue, now) = (queue(true), time_at(Instant::now(), 0));
        queue.set_blocking_transactions(open_transaction(is_unreachable));
        queue.on_events(other_origin_lane, Hlc(6), vec![event(0, "a")], now);
        queue.on_events(lane(1), Hlc(7), vec![event(0, "b")], now);
        assert_eq!(leased_positions(&lease_events(&mut queue, 9, now)), expected);
    }
}
