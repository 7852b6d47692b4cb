//! Tests when `KeyOrderMerge` holds a lane back for another lane.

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

fn new_lane_merge(origins: &[Origin], partitions: u32, grown_from: &[u32]) -> KeyOrderMerge {
    let mut merge = KeyOrderMerge::default();
    merge.update_lanes(STREAM, origins, partitions, grown_from);
    merge
}

fn hlc_at(ms: u64) -> Hlc {
    Hlc::at(Timestamp(ms))
}

/// Batches of one byte, stored at these times.
fn batches(times: &[u64]) -> Vec<LaneBatch> {
    let batch = |ms: &u64| LaneBatch {
        event_count: 1,
        hlc: hlc_at(*ms).0,
        batch: Bytes::from_static(b"x"),
        ..LaneBatch::gap_before(Offset::ZERO)
    };
    times.iter().map(batch).collect()
}

/// Offers the merge one batch of `lane` per entry in `times`, while the lanes in `unread` still have undelivered
/// events. Returns the number of batches that the merge releases.
fn release_batches(merge: &mut KeyOrderMerge, lane: Lane, times: &[u64], unread: &[Lane]) -> usize {
    merge.release_deliverable_batches(lane, &batches(times), usize::MAX, |other| {
        unread.contains(&other).then_some(Hlc::ZERO)
    })
}

#[test]
fn ignores_stream_without_partition_increase() {
    let mut merge = new_lane_merge(&[US, EU], 4, &[]);
    assert!(merge.lanes_sharing_keys.is_empty());
    assert_eq!(release_batches(&mut merge, lane(US, 0), &[5], &[lane(US, 1), lane(EU, 0)]), 1);
}

#[test]
fn also_merges_partitions_that_predate_the_increase() {
    let (mut merge, a, b) = (new_lane_merge(&[US], 3, &[2]), lane(US, 0), lane(US, 1));
    assert_eq!(release_batches(&mut merge, a, &[1, 3, 4], &[b]), 0, "the other lane was not read yet");
    assert_eq!(release_batches(&mut merge, b, &[2, 3], &[a]), 0);
    assert_eq!(merge.first_held_back_lane(b), Some(a));
    assert!(merge.must_wait(b, |other| (other == a).then_some(Hlc::ZERO)));
    assert_eq!(release_batches(&mut merge, a, &[1, 3, 4], &[b]), 1);
    assert_eq!(release_batches(&mut merge, b, &[2, 3], &[a]), 1);
    assert_eq!(release_batches(&mut merge, a, &[3, 4], &[b]), 1, "the lower partition wins a tie");
    assert_eq!(release_batches(&mut merge, b, &[3], &[a]), 1);
    assert_eq!(release_batches(&mut merge, a, &[4], &[]), 1, "an idle lane holds nothing back");
    assert_eq!(merge.held_back_lanes().count(), 0);
}

#[test]
fn withheld_lane_blocks_only_later_batches() {
    let (mut merge, a, b) = (new_lane_merge(&[US], 3, &[2]), lane(US, 0), lane(US, 1));
    merge.withhold(a, hlc_at(5));
    assert_eq!(release_batches(&mut merge, b, &[4, 6], &[a]), 1);
}

#[test]
fn released_batch_may_overtake_only_a_shard_that_is_behind_it() {
    let (mut merge, a) = (new_lane_merge(&[US], 3, &[2]), lane(US, 0));
    assert_eq!(release_batches(&mut merge, a, &[5], &[]), 1);
    assert_eq!([4, 6].map(|ms| merge.may_overtake(a, hlc_at(5), |_| Some(hlc_at(ms)))), [true, false]);
}

#[test]
fn waits_only_for_lanes_that_share_keys() {
    let mut merge = new_lane_merge(&[US, EU], 4, &[2]);
    assert_eq!(release_batches(&mut merge, lane(US, 2), &[5], &[lane(US, 1), lane(US, 3), lane(EU, 0)]), 1);
    assert_eq!(release_batches(&mut merge, lane(US, 2), &[6], &[lane(US, 0)]), 0);
}

#[test]
fn delivers_older_incarnation_first_regardless_of_hlc() {
    let (mut merge, old_lane, restored_lane) =
        (new_lane_merge(&[US, RESTORED_US], 2, &[]), lane(US, 0), lane(RESTORED_US, 0));
    assert_eq!(release_batches(&mut merge, old_lane, &[9], &[restored_lane]), 1);
    assert_eq!(release_batches(&mut merge, restored_lane, &[1], &[old_lane]), 0);
    assert_eq!(release_batches(&mut merge, restored_lane, &[1], &[lane(US, 1)]), 1);
}

#[test]
fn merging_stops_after_staleness_period_and_resumes_on_next_increase() {
    let (mut merge, old_lane, added_lane) = (new_lane_merge(&[US], 2, &[1]), lane(US, 0), lane(US, 1));
    let after_staleness_ms = 2 * MAX_PUBLISHER_METADATA_AGE_MS;
    assert_eq!(release_batches(&mut merge, added_lane, &[5, after_staleness_ms + 9], &[old_lane]), 0);
    assert_eq!(release_batches(&mut merge, old_lane, &[1, after_staleness_ms], &[added_lane]), 1);
    assert_eq!(release_batches(&mut merge, added_lane, &[5, after_staleness_ms + 9], &[old_lane]), 2);
    merge.update_lanes(STREAM, &[US], 3, &[1, 2]);
    assert_eq!(release_batches(&mut merge, added_lane, &[after_staleness_ms + 10], &[old_lane]), 0);
}

#[test]
fn open_transaction_holds_back_only_later_batches() {
    let (mut merge, old_lane, added_lane) = (new_lane_merge(&[US], 2, &[1]), lane(US, 0), lane(US, 1));
    assert_eq!(
        merge.release_deliverable_batches(added_lane, &batches(&[1, 9]), usize::MAX, |other| (other
            == old_lane)
            .then_some(hlc_at(5))),
        1
    );
}

#[test]
fn waits_for_mirrored_lane_until_confirmed_past_staleness_period() {
    let (mut merge, added_lane) = (new_lane_merge(&[US], 2, &[1]), lane(US, 1));
    let after_staleness_ms = 2 * MAX_PUBLISHER_METADATA_AGE_MS;
    let mut release_batches = |times: &[u64], confirmed| {
        merge
            .release_deliverable_batches(added_lane, &batches(times), usize::MAX, |_| Some(hlc_at(confirmed)))
    };
    assert_eq!(release_batches(&[5, 9], 0), 0);
    assert_eq!(release_batches(&[5, 9], 7), 1);
    assert_eq!(release_batches(&[9, after_staleness_ms], 10), 1);
    assert_eq!(release_batches(&[after_staleness_ms, 2 * after_staleness_ms], after_staleness_ms), 2);
}

#[test]
fn releases_gaps_and_first_batch_despite_byte_limit() {
    let (mut merge, added_lane) = (new_lane_merge(&[US], 2, &[1]), lane(US, 1));
    assert_eq!(
        merge.release_deliverable_batches(added_lane, &[LaneBatch::gap_before(Offset(7))], 0, |_| Some(
            Hlc::ZERO
        )),
        1
    );
    assert_eq!(merge.release_deliverable_batches(added_lane, &batches(&[1, 2]), 0, |_| None), 1);
    assert!(merge.held_back_hlc(added_lane).is_some() && !merge.must_wait(added_lane, |_| None));
}

#[test]
fn marker_without_a_time_does_not_end_the_merge() {
    let mut merge = new_lane_merge(&[US], 2, &[1]);
    merge.record_batch(lane(US, 1), Hlc(2));
    assert!(!merge.is_merge_end_hlc_known(US));
}
