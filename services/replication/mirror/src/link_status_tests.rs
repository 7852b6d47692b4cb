//! Tests of the lag and round-trip time that `LinkCore` reports.

use super::*;

#[test]
fn reports_backlog_relative_to_source_position() {
    let (shard_log, log_b) = (build_log(test_shard_id(0), 1, 20, 10), build_log(test_shard_id(1), 1, 9, 10));
    let mut fixture = Fixture::new_connected(&[(&shard_log, 10), (&log_b, 5)]);
    fixture.now_ms = 50_000;
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(18)));
    fixture.step(LinkInput::PositionReported(test_shard_id(1), source_position(5)));
    let status = fixture.status();
    assert_eq!((status.lag_events, status.lag_bytes), (80, 800));
    // The age of the oldest missing frame (frame 11) is measured from HLC 18: the timestamp of the first source
    // position that included the frame. The mirror knows no other timestamp for that frame.
    assert_eq!(status.oldest_missing_event_age, Some(Duration::from_millis(50_000 - 18)));
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(20)));
    assert_eq!(
        fixture.status().oldest_missing_event_age,
        Some(Duration::from_millis(50_000 - 18)),
        "what was missing then is missing still"
    );
    fixture.receive_frames(&shard_log[10..20]);
    fixture.report_mirror_progress(&shard_log, 20, 19);
    assert_eq!(
        (fixture.status().lag_events, fixture.status().lag_bytes),
        (10, 100),
        "appended is not durable"
    );
    assert_eq!(
        fixture.status().oldest_missing_event_age,
        Some(Duration::ZERO),
        "frame 20 was not there a moment ago"
    );
    fixture.step(LinkInput::Disconnected);
    assert_eq!(fixture.status().lag_events, 10, "what is known stays known");
    fixture.report_mirror_progress(&shard_log, 20, 20);
    let status = fixture.status();
    assert_eq!(
        (status.lag_events, status.lag_bytes, status.oldest_missing_event_age),
        (0, 0, Some(Duration::ZERO))
    );
}

#[test]
fn measures_round_trip_time() {
    let mut fixture = Fixture::new_connected(&[]);
    let effects = fixture.advance_clock(1_000, false);
    assert!(effects.iter().any(|effect| matches!(effect, LinkEffect::Ping)));
    assert_eq!(fixture.status().round_trip, None);
    fixture.step(LinkInput::Pong(Duration::from_micros(930)));
    assert_eq!(fixture.status().round_trip, Some(Duration::from_micros(930)));
}

#[test]
fn lag_is_known_only_while_source_has_caught_up_with_origin() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 5)]);
    let lag_status = |fixture: &Fixture| (fixture.status().is_lag_known, fixture.status().lag_events);
    assert_eq!(lag_status(&fixture), (false, 0), "the source has sent nothing yet");
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(7)));
    assert_eq!(lag_status(&fixture), (true, 20));
    fixture.report_mirror_progress(&shard_log, 7, 7);
    assert_eq!(lag_status(&fixture), (true, 0));
    // Simulate an incomplete position report, as sent by a lagging relay or by a node that is cut off from its peers.
    fixture.step(LinkInput::PositionReported(
        test_shard_id(0),
        SourcePosition { is_up_to_date: false, ..source_position(7) },
    ));
    assert_eq!(lag_status(&fixture), (false, 0));
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(7)));
    fixture.advance_clock(2_900, false);
    assert_eq!(lag_status(&fixture), (true, 0));
    fixture.advance_clock(100, false);
    assert_eq!(lag_status(&fixture), (false, 0), "it is silent");
    fixture.step(LinkInput::Pong(Duration::from_millis(1)));
    assert_eq!(lag_status(&fixture), (true, 0));
    fixture.reject(test_shard_id(0), FetchRejectReason::SourceBehindMirror);
    assert_eq!(lag_status(&fixture), (false, 0), "it has lost some");
    fixture.step(LinkInput::Disconnected);
    fixture.step(LinkInput::Connected);
    assert_eq!(lag_status(&fixture), (false, 0), "it may have more by now");
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(9)));
    assert_eq!(lag_status(&fixture), (true, 20));
    // A faulted shard is no longer fetched, so the source stops reporting its position.
    fixture.reject(test_shard_id(0), FetchRejectReason::ChainHashMismatch);
    assert_eq!(lag_status(&fixture), (false, 20));
}

#[test]
fn lag_age_is_independent_of_origin_clock() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    for origin_time_ms in [0, 5_000_000] {
        let mut fixture = Fixture::new_connected(&[(&shard_log, 5)]);
        fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(5)));
        fixture.advance_clock(1_000, true);
        fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(5)));
        assert_eq!(fixture.status().oldest_missing_event_age, Some(Duration::ZERO), "nothing is missing");
        fixture.advance_clock(100, true);
        fixture.step(LinkInput::PositionReported(
            test_shard_id(0),
            SourcePosition { last_frame_hlc: Hlc(origin_time_ms << 16), ..source_position(6) },
        ));
        fixture.advance_clock(2_000, true);
        let oldest_age = fixture.status().oldest_missing_event_age.expect("the frame's arrival was observed");
        assert!((2_000..=2_100).contains(&oldest_age.as_millis()), "{oldest_age:?}");
    }
    // For a frame written before the link connected, the age comes from the frame's own timestamp. The age is unknown
    // if that timestamp is in the future.
    for (written_at_ms, expected_age_ms) in [(400_000, Some(602_000)), (5_000_000, None)] {
        let mut fixture = Fixture::new_connected(&[(&shard_log, 5)]);
        fixture.step(LinkInput::PositionReported(
            test_shard_id(0),
            SourcePosition { last_frame_hlc: Hlc(written_at_ms << 16), ..source_position(6) },
        ));
        fixture.advance_clock(2_000, true);
        assert_eq!(
            fixture.status().oldest_missing_event_age.map(|oldest_age| oldest_age.as_millis()),
            expected_age_ms
        );
    }
}
