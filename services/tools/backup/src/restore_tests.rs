//! Tests of the decisions and advice of a restore.

use super::*;

#[test]
fn restores_into_emptied_stream_only_if_named() {
    assert_eq!(StreamRestoreState::Empty.downgrade_if_unrestorable(false, None), StreamRestoreState::Empty);
    assert!(
        matches!(StreamRestoreState::Empty.downgrade_if_unrestorable(true, None), StreamRestoreState::Conflict(reason) if reason.contains("--stream"))
    );
    assert_eq!(
        StreamRestoreState::FullyRestored.downgrade_if_unrestorable(true, Some("a file".to_owned())),
        StreamRestoreState::FullyRestored
    );
    assert_eq!(
        StreamRestoreState::Missing.downgrade_if_unrestorable(false, Some("a file".to_owned())),
        StreamRestoreState::Damaged("a file".to_owned())
    );
}

#[test]
fn suggests_resuming_in_region_of_interrupted_restore() {
    assert!(other_region_conflict_message(false, &["eu"].into()).contains("--region eu"));
    for (has_local, others) in [(true, vec!["eu"]), (false, vec!["ap", "eu"]), (false, vec![])] {
        assert!(
            !other_region_conflict_message(has_local, &others.into_iter().collect()).contains("--region")
        );
    }
}
