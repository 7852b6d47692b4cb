//! Tests when `LaneMerge` holds a lane back for another lane.

use bytes::Bytes;
use meridian_types::{Incarnation, Offset};

use super::*;

const STREAM: StreamId = StreamId(1);
const US: Origin = Origin { region: RegionId(1), incarnation: Incarnation(1) };
const RESTORED_US: Origin = Origin { region: RegionId(1), incarnation: Incarnation(2) };
const EU: Origin = Origin { region: RegionId(2), incarnation: Incarnation(1) };

fn lane(origin: Origin, partition: u32) -> Lane {
    Lane { stream: STREAM, partition: Partition(partition), origin }
}

fn merge(origins: &[Origin], partitions: u32, grown_from: &[u32]) -> LaneMerge {
    let mut merge = LaneMerge::default();
    merge.follow(STREAM, origins, partitions, grown_from);
    merge
}

fn at(ms: u64) -> Hlc {
    Hlc::at(Timestamp(ms))
}

/// Batches of one byte, stored at these times.
fn batches(times: &[u64]) -> Vec<LaneBatch> {
    let batch = |ms: &u64| LaneBatch {
        events: 1,
        hlc: at(*ms).0,
        batch: Bytes::from_static(b"x"),
        ..LaneBatch::none_before(Offset::ZERO)
    };
    times.iter().map(batch).collect()
}

/// Offers batches of a lane while the lanes `unread` have undelivered events.
fn release(merge: &mut LaneMerge, lane: Lane, times: &[u64], unread: &[Lane]) -> usize {
    merge.release(lane, &batches(times), usize::MAX, |other| unread.contains(&other).then_some(Hlc::ZERO))
}

#[test]
fn a_stream_that_never_grew_is_not_tracked() {
    let mut merge = merge(&[US, EU], 4, &[]);
    assert!(merge.families.is_empty());
    assert_eq!(release(&mut merge, lane(US, 0), &[5], &[lane(US, 1), lane(EU, 0)]), 1);
}

#[test]
fn old_partitions_are_merged_too_because_keys_move_between_them() {
    let (mut merge, a, b) = (merge(&[US], 3, &[2]), lane(US, 0), lane(US, 1));
    assert_eq!(release(&mut merge, a, &[1, 3, 4], &[b]), 0, "the other lane was not read yet");
    assert_eq!(release(&mut merge, b, &[2, 3], &[a]), 0);
    assert_eq!(merge.first_held(b), Some(a));
    assert!(merge.must_wait(b, |other| (other == a).then_some(Hlc::ZERO)));
    assert_eq!(release(&mut merge, a, &[1, 3, 4], &[b]), 1);
    assert_eq!(release(&mut merge, b, &[2, 3], &[a]), 1);
    assert_eq!(release(&mut merge, a, &[3, 4], &[b]), 1, "the lower partition wins a tie");
    assert_eq!(release(&mut merge, b, &[3], &[a]), 1);
    assert_eq!(release(&mut merge, a, &[4], &[]), 1, "an idle lane holds nothing back");
    assert_eq!(merge.held().count(), 0);
}

#[test]
fn only_lanes_that_can_share_a_key_are_waited_for() {
    let mut merge = merge(&[US, EU], 4, &[2]);
    assert_eq!(release(&mut merge, lane(US, 2), &[5], &[lane(US, 1), lane(US, 3), lane(EU, 0)]), 1);
    assert_eq!(release(&mut merge, lane(US, 2), &[6], &[lane(US, 0)]), 0);
}

#[test]
fn a_past_incarnation_goes_first_whatever_the_clocks_say() {
    let (mut merge, old, new) = (merge(&[US, RESTORED_US], 2, &[]), lane(US, 0), lane(RESTORED_US, 0));
    assert_eq!(release(&mut merge, old, &[9], &[new]), 1);
    assert_eq!(release(&mut merge, new, &[1], &[old]), 0);
    assert_eq!(release(&mut merge, new, &[1], &[lane(US, 1)]), 1);
}

#[test]
fn merging_ends_after_the_growth_and_resumes_with_the_next() {
    let (mut merge, old, added) = (merge(&[US], 2, &[1]), lane(US, 0), lane(US, 1));
    let late = 2 * STALE_PUBLISHER_MS;
    assert_eq!(release(&mut merge, added, &[5, late + 9], &[old]), 0);
    assert_eq!(release(&mut merge, old, &[1, late], &[added]), 1);
    assert_eq!(release(&mut merge, added, &[5, late + 9], &[old]), 2);
    merge.follow(STREAM, &[US], 3, &[1, 2]);
    assert_eq!(release(&mut merge, added, &[late + 10], &[old]), 0);
}

#[test]
fn an_open_transaction_holds_back_only_later_batches() {
    let (mut merge, old, added) = (merge(&[US], 2, &[1]), lane(US, 0), lane(US, 1));
    assert_eq!(
        merge.release(added, &batches(&[1, 9]), usize::MAX, |other| (other == old).then_some(at(5))),
        1
    );
}

#[test]
fn a_mirrored_lane_is_waited_for_until_its_origin_has_confirmed_it_past_the_horizon() {
    let (mut merge, added) = (merge(&[US], 2, &[1]), lane(US, 1));
    let late = 2 * STALE_PUBLISHER_MS;
    let mut offer =
        |times: &[u64], confirmed| merge.release(added, &batches(times), usize::MAX, |_| Some(at(confirmed)));
    assert_eq!(offer(&[5, 9], 0), 0);
    assert_eq!(offer(&[5, 9], 7), 1);
    assert_eq!(offer(&[9, late], 10), 1);
    assert_eq!(offer(&[late, 2 * late], late), 2);
}

#[test]
fn gaps_pass_and_the_byte_limit_never_stops_the_first_batch() {
    let (mut merge, added) = (merge(&[US], 2, &[1]), lane(US, 1));
    assert_eq!(merge.release(added, &[LaneBatch::none_before(Offset(7))], 0, |_| Some(Hlc::ZERO)), 1);
    assert_eq!(merge.release(added, &batches(&[1, 2]), 0, |_| None), 1);
    assert!(merge.held_at(added).is_some() && !merge.must_wait(added, |_| None));
}
