//! Tests of the decisions and advice of a restore.

use super::*;

#[test]
fn the_first_advice_costs_nothing_that_is_there() {
    let said = refusal(&["default/inv: the stream already contains other events".to_owned()], true);
    assert!(said.contains("--missing-only") && !said.to_lowercase().contains("delete"), "{said}");
    assert!(refusal(&[], false).contains("--as"));
}

#[test]
fn old_events_come_back_into_an_emptied_stream_only_if_it_is_named() {
    assert_eq!(State::Empty.judged(false, None), State::Empty);
    assert!(matches!(State::Empty.judged(true, None), State::InTheWay(why) if why.contains("--stream")));
    assert_eq!(State::Whole.judged(true, Some("a file".to_owned())), State::Whole);
    assert_eq!(State::New.judged(false, Some("a file".to_owned())), State::Damaged("a file".to_owned()));
}

#[test]
fn a_restore_that_was_interrupted_elsewhere_goes_on_there() {
    assert!(written_by(false, &["eu"].into()).contains("--region eu"));
    for (own, others) in [(true, vec!["eu"]), (false, vec!["ap", "eu"]), (false, vec![])] {
        assert!(!written_by(own, &others.into_iter().collect()).contains("--region"));
    }
}
