//! Tests of the decisions and advice of a restore.

use super::*;

#[test]
fn conflict_advice_deletes_no_data() {
    let message =
        conflict_message(&["default/inv: the stream already contains other events".to_owned()], true);
    assert!(message.contains("--missing-only") && !message.to_lowercase().contains("delete"), "{message}");
    assert!(conflict_message(&[], false).contains("--as"));
}

#[test]
fn restores_into_emptied_stream_only_if_named() {
    assert_eq!(StreamState::Empty.apply_restore_obstacles(false, None), StreamState::Empty);
    assert!(
        matches!(StreamState::Empty.apply_restore_obstacles(true, None), StreamState::Conflict(reason) if reason.contains("--stream"))
    );
    assert_eq!(
        StreamState::Complete.apply_restore_obstacles(true, Some("a file".to_owned())),
        StreamState::Complete
    );
    assert_eq!(
        StreamState::New.apply_restore_obstacles(false, Some("a file".to_owned())),
        StreamState::Damaged("a file".to_owned())
    );
}

#[test]
fn suggests_resuming_in_region_of_interrupted_restore() {
    assert!(foreign_events_message(false, &["eu"].into()).contains("--region eu"));
    for (has_local, others) in [(true, vec!["eu"]), (false, vec!["ap", "eu"]), (false, vec![])] {
        assert!(!foreign_events_message(has_local, &others.into_iter().collect()).contains("--region"));
    }
}
