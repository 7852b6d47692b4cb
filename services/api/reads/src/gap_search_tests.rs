//! Tests of gap detection, and of the search in other regions.

use meridian_storage::index::TransactionStatus::{Aborted, Committed, Open, Unknown};
use meridian_types::NodeId;

use super::*;

const LANE_END: Offset = Offset(150);
const MODES: [ReadMode; 3] = [ReadMode::Uncommitted, ReadMode::Committed, ReadMode::Subscription];

/// Builds batches of five events from their base offsets and outcomes.
fn batches(stored_batches: &[(u64, TransactionStatus)]) -> Vec<LaneBatch> {
    let batch = |&(base, transaction_status): &(u64, TransactionStatus)| LaneBatch {
        event_count: 5,
        transaction_status,
        ..LaneBatch::gap_before(Offset(base))
    };
    stored_batches.iter().map(batch).collect()
}

fn gap(end_offset: u64, has_unknown_transaction_outcome: bool) -> LocalGap {
    LocalGap { end_offset: Offset(end_offset), lane_end_offset: LANE_END, has_unknown_transaction_outcome }
}

/// Runs `split_at_gap` on `stored_batches`, reading from offset `from`. Returns the number of batches that remain, and
/// the gap that was found, if any.
fn split(
    stored_batches: &[(u64, TransactionStatus)],
    from: u64,
    read_mode: ReadMode,
) -> (usize, Option<LocalGap>) {
    let mut read_batches = batches(stored_batches);
    let found_gap = split_at_gap(&mut read_batches, Offset(from), LANE_END, read_mode);
    (read_batches.len(), found_gap)
}

fn remote_range(start: u64, end: u64) -> RemoteOffsetRange {
    let region = RegionName::new("us".to_owned()).unwrap();
    RemoteOffsetRange {
        region,
        node: NodeId(1),
        start_offset: Offset(start),
        end_offset: Offset(end),
        gaps: Vec::new(),
    }
}

/// Starts a search for the offsets from 10 to 100.
fn start_search(read_mode: ReadMode, is_undecided: bool) -> GapSearch {
    GapSearch::new(Offset(10), gap(100, is_undecided), read_mode)
}

fn count_accepted_batches(search: &mut GapSearch, stored_batches: &[(u64, TransactionStatus)]) -> usize {
    let mut fetched_batches = batches(stored_batches);
    if search.accept_batches(&mut fetched_batches) { fetched_batches.len() } else { 0 }
}

#[test]
fn read_ends_before_a_gap_and_the_next_read_finds_it() {
    for read_mode in MODES {
        assert_eq!(split(&[(0, Committed), (5, Committed), (20, Committed)], 3, read_mode), (2, None));
        assert_eq!(split(&[(20, Committed)], 10, read_mode), (1, Some(gap(20, false))));
        assert_eq!(split(&[], 150, read_mode), (0, None));
        let mut gap_only_batches = vec![LaneBatch::gap_before(LANE_END)];
        assert_eq!(
            split_at_gap(&mut gap_only_batches, Offset(25), LANE_END, read_mode),
            Some(gap(150, false))
        );
    }
}

#[test]
fn unknown_outcomes_are_a_gap_only_for_readers_of_committed_events() {
    let stored_batches = [(0, Committed), (5, Unknown), (10, Unknown), (15, Aborted), (20, Unknown)];
    assert_eq!(split(&stored_batches, 0, ReadMode::Uncommitted), (5, None));
    for read_mode in [ReadMode::Committed, ReadMode::Subscription] {
        assert_eq!(split(&stored_batches, 0, read_mode), (1, None));
        assert_eq!(split(&stored_batches, 5, read_mode), (3, Some(gap(15, true))));
    }
    assert_eq!(split(&[(20, Unknown)], 10, ReadMode::Committed).1, Some(gap(20, false)));
    assert_eq!(split(&[(20, Unknown)], 10, ReadMode::Subscription).1, Some(gap(25, true)));
}

#[test]
fn skips_to_the_first_offset_that_any_region_has() {
    for read_mode in MODES {
        let mut search = start_search(read_mode, false);
        for (start, end) in [(50, 150), (20, 30), (100, 150), (0, 10)] {
            assert!(!search.should_fetch(&remote_range(start, end), Offset::ZERO));
        }
        assert!(search.should_fetch(&remote_range(0, 150), Offset::ZERO));
        assert_eq!(count_accepted_batches(&mut search, &[(40, Committed)]), 0, "that region has a gap too");
        assert_eq!(search.finish(), GapFallback::SkipTo(Offset(20)));
    }
}

#[test]
fn does_not_fetch_trimmed_offsets() {
    let mut search = start_search(ReadMode::Subscription, false);
    assert!(!search.should_fetch(&remote_range(0, 30), Offset(40)));
    assert!(!search.should_fetch(&remote_range(0, 150), Offset(40)));
    assert_eq!(search.finish(), GapFallback::SkipTo(Offset(40)));
}

#[test]
fn fetch_ends_where_this_region_has_the_lane_again() {
    let mut search = GapSearch::new(Offset(10), gap(20, false), ReadMode::Uncommitted);
    assert_eq!(count_accepted_batches(&mut search, &[(10, Unknown), (15, Open), (20, Committed)]), 2);
}

#[test]
fn accepts_only_decided_batches_when_the_outcome_is_needed() {
    for (read_mode, is_undecided) in [(ReadMode::Committed, true), (ReadMode::Subscription, false)] {
        let mut search = start_search(read_mode, is_undecided);
        assert_eq!(count_accepted_batches(&mut search, &[(10, Aborted), (15, Committed), (20, Open)]), 2);
        assert_eq!(count_accepted_batches(&mut search, &[(10, Committed), (15, Unknown)]), 1);
        assert_eq!(count_accepted_batches(&mut search, &[(10, Open)]), 0);
        assert_eq!(count_accepted_batches(&mut search, &[(10, Unknown), (15, Committed)]), 0);
        let expected =
            if is_undecided { GapFallback::ReadLocalBatches } else { GapFallback::SkipTo(Offset(15)) };
        assert_eq!(search.finish(), expected);
    }
}

#[test]
fn kafka_retries_a_failed_fetch_and_a_subscription_continues_locally() {
    let fallback_after_failure = |read_mode| {
        let mut search = start_search(read_mode, false);
        search.record_failure(&remote_range(0, 150));
        search.finish()
    };
    assert_eq!(
        fallback_after_failure(ReadMode::Committed),
        GapFallback::RetryFetchFrom(remote_range(0, 150).region)
    );
    assert_eq!(fallback_after_failure(ReadMode::Subscription), GapFallback::ReadLocalBatches);
    assert_eq!(start_search(ReadMode::Committed, false).finish(), GapFallback::SkipTo(Offset(100)));
}
