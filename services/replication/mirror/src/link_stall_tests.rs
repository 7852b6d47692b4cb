//! Tests of when `LinkCore` detects a stall and reconnects.

use super::*;

#[test]
fn backlog_without_progress_is_a_stall() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 5)]);
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(5)));
    assert_eq!(count_reconnects(&fixture.advance_clock(60_000, true)), 0, "nothing to read");
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(6)));
    assert_eq!(count_reconnects(&fixture.advance_clock(9_900, true)), 0);
    assert_eq!(
        count_reconnects(&fixture.advance_clock(100, true)),
        1,
        "within ten seconds of when there was something to read"
    );
    assert_eq!((fixture.status().stall_count, fixture.status().state), (1, LinkState::Stalled));
    fixture.step(LinkInput::Disconnected);
    assert_eq!(fixture.status().reconnect_count, 1);
    assert_eq!(
        fetch_requests(&fixture.step(LinkInput::Connected)),
        [(test_shard_id(0), 6, chain_hash_at(&shard_log, 5))]
    );
    fixture.advance_clock(5_000, true);
    fixture.receive_frames(&shard_log[5..6]);
    fixture.report_mirror_progress(&shard_log, 6, 6);
    assert_eq!(count_reconnects(&fixture.advance_clock(60_000, true)), 0);
    assert_eq!(fixture.status().state, LinkState::Live);
}

#[test]
fn unresponsive_peer_is_a_stall() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 5)]);
    // The peer never sent a mark, so it is unknown whether there is anything to read.
    assert_eq!(count_reconnects(&fixture.advance_clock(9_900, false)), 0);
    assert_eq!(count_reconnects(&fixture.advance_clock(100, false)), 1);
}

#[test]
fn unanswered_fetch_is_a_stall() {
    let (shard_log, log_b) = (build_log(test_shard_id(0), 1, 9, 10), build_log(test_shard_id(1), 1, 200, 10));
    let mut fixture = Fixture::new_connected(&[(&shard_log, 9), (&log_b, 0)]);
    fixture.step(LinkInput::PositionReported(test_shard_id(1), source_position(200)));
    // Shard 1 keeps making progress, while the fetch of shard 0, which may have nothing to read, is never answered.
    let mut reconnect_count = 0;
    for i in 0..99 {
        fixture.receive_frames(&log_b[i..i + 1]);
        reconnect_count += count_reconnects(&fixture.advance_clock(100, true));
    }
    assert_eq!(reconnect_count, 0);
    assert_eq!(count_reconnects(&fixture.advance_clock(100, true)), 1);
    fixture.report_mirror_progress(&log_b, 99, 99);
    fixture.step(LinkInput::Disconnected);
    fixture.step(LinkInput::Connected);
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(9)));
    fixture.step(LinkInput::PositionReported(test_shard_id(1), source_position(99)));
    assert_eq!(count_reconnects(&fixture.advance_clock(60_000, true)), 0, "the source has sent its marks");
}

#[test]
fn doubles_stall_timeout_after_each_stall() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 5)]);
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(9)));
    for timeout_ms in [10_000, 20_000, 40_000, 80_000, 160_000, 160_000] {
        assert_eq!(count_reconnects(&fixture.advance_clock(timeout_ms - 100, true)), 0);
        assert_eq!(count_reconnects(&fixture.advance_clock(100, true)), 1);
        fixture.step(LinkInput::Disconnected);
        fixture.step(LinkInput::Connected);
    }
    fixture.receive_frames(&shard_log[5..9]);
    fixture.report_mirror_progress(&shard_log, 9, 9);
    fixture.advance_clock(100, true);
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(12)));
    assert_eq!(count_reconnects(&fixture.advance_clock(9_900, true)), 0);
    assert_eq!(
        count_reconnects(&fixture.advance_clock(100, true)),
        1,
        "once nothing is left to read it is watchful again"
    );
}

/// A link does not reconnect when its source is behind on a shard of a past incarnation. Such a shard is fetched from
/// every region, so it is normal for a source to be behind.
#[test]
fn keeps_lagging_source_for_shard_of_past_incarnation() {
    for is_past_incarnation in [true, false] {
        let shard_log = build_log(test_shard_id(0), 1, 5, 10);
        let mut fixture = Fixture::new();
        fixture.step(LinkInput::MirrorChanged(
            test_shard_id(0),
            MirrorState { is_past_incarnation, ..mirror_state(&shard_log, 5, 5) },
        ));
        fixture.step(LinkInput::Connected);
        fixture.reject(test_shard_id(0), FetchRejectReason::SourceBehindMirror);
        let (mut fetch_count, mut reconnect_count) = (0, 0);
        for _ in 0..300 {
            for effect in fixture.advance_clock(100, true) {
                match effect {
                    LinkEffect::Fetch { .. } => {
                        fetch_count += 1;
                        fixture.reject(test_shard_id(0), FetchRejectReason::SourceBehindMirror);
                    }
                    LinkEffect::Reconnect => reconnect_count += 1,
                    _ => {}
                }
            }
        }
        if is_past_incarnation {
            assert!(
                reconnect_count == 0 && (2..=4).contains(&fetch_count),
                "{reconnect_count} reconnects, {fetch_count} fetches"
            );
            assert_eq!(fixture.status().state, LinkState::Live);
        } else {
            assert!(reconnect_count > 0, "one that only lags is turned away from");
        }
    }
}

#[test]
fn supplementary_shard_is_retried_promptly_and_leaves_the_status_alone() {
    let (shard, mut fixture) = (test_shard_id(0), Fixture::new_connected(&[]));
    let state = mirror_state(&build_log(shard, 1, 5, 10), 5, 5);
    fixture.step(LinkInput::MirrorChanged(shard, MirrorState { link_role: LinkRole::Takeover, ..state }));
    assert_eq!(fixture.status().state, LinkState::Live);
    for _ in 0..15 {
        fixture.reject(shard, FetchRejectReason::SourceBehindMirror);
        let effects = fixture.advance_clock(LINK_CONFIG.fetch_retry_delay_ms, true);
        assert_eq!((fetch_requests(&effects).len(), count_reconnects(&effects)), (1, 0));
    }
    fixture.step(LinkInput::PositionReported(shard, source_position(9)));
    assert_eq!((fixture.status().lag_events, fixture.status().is_lag_known), (0, true));
}

#[test]
fn frames_that_another_link_has_stored_hold_no_credit() {
    let shard_log = build_log(test_shard_id(0), 1, 5, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 0)]);
    fixture.report_mirror_progress(&shard_log, 5, 5);
    fixture.receive_frames(&shard_log);
    fixture.step(LinkInput::Disconnected);
    assert_eq!(fetch_requests(&fixture.step(LinkInput::Connected)).len(), 1);
    assert_eq!(fixture.granted_bytes, LINK_CONFIG.credit_bytes);
}
