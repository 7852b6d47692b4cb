//! Tests that each invariant detects its violation and accepts a valid history.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_sdk::verify::Report;

use super::*;
use crate::record::{FinalState, StoredEvent};

fn stored_event(offset: u64, number: u64) -> StoredEvent {
    StoredEvent { offset, id: format!("us/0/{number}"), key: "k".to_owned(), hlc: 100 + offset }
}

fn verdict_with(change: impl FnOnce(&mut Vec<HistoryEntry>, &mut Vec<StoredEvent>)) -> ScenarioVerdict {
    valid_evidence_changed_by(change).evaluate()
}

fn valid_evidence_changed_by(
    change: impl FnOnce(&mut Vec<HistoryEntry>, &mut Vec<StoredEvent>),
) -> ScenarioEvidence {
    let mut history = Vec::new();
    for number in 0..4 {
        let event_id = format!("us/0/{number}");
        let call_time = number * 1000;
        history.push(HistoryEntry {
            elapsed_micros: call_time,
            kind: HistoryEntryKind::PublishRequested { event_id: event_id.clone(), key: "k".to_owned() },
        });
        let lane = "0@r1.1".to_owned();
        let ack = HistoryEntryKind::PublishAcked {
            event_id: event_id.clone(),
            lane: lane.clone(),
            offset: number,
            hlc: 0,
            duplicate: false,
        };
        history.push(HistoryEntry { elapsed_micros: call_time + 10, kind: ack });
        history.push(HistoryEntry {
            elapsed_micros: call_time + 20,
            kind: HistoryEntryKind::EventConsumed {
                consumer: "eu".to_owned(),
                lane,
                offset: number,
                event_id,
            },
        });
    }
    let mut events: Vec<StoredEvent> = (0..4).map(|number| stored_event(number, number)).collect();
    let intact_events = events.clone();
    change(&mut history, &mut events);
    let lanes = |events: Vec<StoredEvent>| BTreeMap::from([("0@r1.1".to_owned(), events)]);
    let events_by_region_and_lane =
        BTreeMap::from([("eu".to_owned(), lanes(events)), ("us".to_owned(), lanes(intact_events))]);
    let verify_report =
        Report { agree: true, events: 4, stream: String::new(), regions: Vec::new(), lanes: Vec::new() };
    ScenarioEvidence {
        history,
        final_state: FinalState { events_by_region_and_lane, verify_report },
        publish_errors_allowed: false,
        accepted_losses: Vec::new(),
    }
}

fn assert_violation(verdict: &ScenarioVerdict, needle: &str) {
    assert!(verdict.violations.iter().any(|violation| violation.contains(needle)), "{needle}: {verdict:#?}");
}

#[test]
fn valid_run_has_no_violations() {
    let verdict = verdict_with(|_, _| {});
    assert_eq!(
        (verdict.acked_event_count, verdict.violations.len(), verdict.longest_ack_gap_ms),
        (4, 0, 0),
        "{verdict:#?}"
    );
}

#[test]
fn reports_lost_event_with_its_region() {
    let verdict = verdict_with(|_, events| drop(events.pop()));
    assert_eq!(verdict.lost_event_count, 1);
    assert_violation(&verdict, "is not there in [\"eu\"]");
    assert_violation(&verdict, "and eu does not hold it there");
    assert_violation(&verdict, "eu (3)");
}

#[test]
fn detects_duplicate_unknown_event_gap_and_time_reversal() {
    let duplicate_verdict = verdict_with(|_, events| events.push(stored_event(4, 1)));
    assert_eq!(duplicate_verdict.duplicate_event_count, 1);
    assert_violation(&duplicate_verdict, "order: us/0/1 at 4");
    assert_violation(&verdict_with(|_, events| events.push(stored_event(4, 9))), "never published");
    assert_violation(
        &verdict_with(|_, events| events.push(stored_event(5, 9))),
        "continues at 5, expected 4",
    );
    assert_violation(&verdict_with(|_, events| events[2].hlc = 7), "time: ");
}

#[test]
fn reports_publish_error_and_gaps_in_consumption_and_acks() {
    let verdict = verdict_with(|entries, _| {
        let event_id = "us/0/4".to_owned();
        entries.push(HistoryEntry {
            elapsed_micros: 4000,
            kind: HistoryEntryKind::PublishRequested { event_id: event_id.clone(), key: String::new() },
        });
        entries.push(HistoryEntry {
            elapsed_micros: 904_000,
            kind: HistoryEntryKind::PublishFailed { event_id, error: "no".to_owned() },
        });
        let missing_entry_kind =
            HistoryEntryKind::ConsumerGapOrError { consumer: "eu".to_owned(), reason: "gap".to_owned() };
        entries.push(HistoryEntry { elapsed_micros: 905_000, kind: missing_entry_kind });
        entries.push(HistoryEntry {
            elapsed_micros: 905_000,
            kind: HistoryEntryKind::FaultOrScenarioStep { description: String::new(), counts_as_fault: true },
        });
    });
    assert_violation(&verdict, "error: us/0/4");
    assert_violation(&verdict, "consumer eu: gap");
    assert_eq!((verdict.longest_ack_gap_ms, verdict.injected_fault_count), (900, 1));
}

#[test]
fn measures_ack_gap_per_lane() {
    let call_entry = |at, id: &str| HistoryEntry {
        elapsed_micros: at,
        kind: HistoryEntryKind::PublishRequested { event_id: id.to_owned(), key: String::new() },
    };
    let ack_entry = |at, id: &str, lane: &str| {
        let (id, lane) = (id.to_owned(), lane.to_owned());
        HistoryEntry {
            elapsed_micros: at,
            kind: HistoryEntryKind::PublishAcked { event_id: id, lane, offset: 0, hlc: 0, duplicate: false },
        }
    };
    let entries = [
        call_entry(100, "us/0/0"),
        call_entry(110, "us/0/1"),
        call_entry(120, "us/1-7/0"),
        ack_entry(200, "us/0/0", "a"),
        call_entry(210, "us/0/2"),
        ack_entry(300, "us/0/2", "a"),
        ack_entry(700, "us/0/1", "b"),
        ack_entry(9000, "us/1-7/0", "a"),
    ];
    assert_eq!(longest_ack_gap(&entries).as_micros(), 590, "us/1-7 is none of the SDK's");
}

#[test]
fn measures_stall_per_lane() {
    let build_ack_entry = |elapsed_micros, lane: &str| {
        let event_id = format!("us/0/{elapsed_micros}");
        HistoryEntry {
            elapsed_micros,
            kind: HistoryEntryKind::PublishAcked {
                event_id,
                lane: lane.to_owned(),
                offset: 0,
                hlc: 0,
                duplicate: false,
            },
        }
    };
    let entries = [
        build_ack_entry(100, "a"),
        build_ack_entry(110, "b"),
        build_ack_entry(200, "a"),
        build_ack_entry(300, "a"),
        build_ack_entry(910, "b"),
        build_ack_entry(920, "a"),
    ];
    let measure_stall_us = |since, now| {
        longest_publisher_stall(&entries, "us/0", Duration::from_micros(since), Duration::from_micros(now))
            .as_micros()
    };
    assert_eq!(
        (measure_stall_us(150, 950), measure_stall_us(915, 950), measure_stall_us(915, 3000)),
        (800, 620, 2090)
    );
}

#[test]
fn detects_stale_read() {
    let verdict_for_read = |request_index: usize, node: &str, region, end| {
        verdict_with(|entries, _| {
            let end_offsets_by_lane = BTreeMap::from([("0@r1.1".to_owned(), end)]);
            entries.push(HistoryEntry {
                elapsed_micros: 4000,
                kind: HistoryEntryKind::LinearizableReadResponse {
                    node: node.to_owned(),
                    region,
                    lane_end_offsets: end_offsets_by_lane,
                },
            });
            let (elapsed_micros, node) = (entries[request_index].elapsed_micros, "us-1".to_owned());
            entries.insert(
                request_index,
                HistoryEntry { elapsed_micros, kind: HistoryEntryKind::LinearizableReadRequest { node } },
            );
        })
    };
    // The history has three entries per event (publish, ack, delivery), so the entry at index 4 is the second ack.
    let stale_read_verdict = verdict_for_read(5, "us-1", 1, 1);
    assert_violation(
        &stale_read_verdict,
        "us-1 reported at 0.004 s that 0@r1.1 ends at 1, and 1 was acknowledged",
    );
    for valid in [
        verdict_for_read(5, "us-1", 1, 2),
        verdict_for_read(4, "us-1", 1, 1),
        verdict_for_read(5, "us-1", 2, 0),
        verdict_for_read(5, "us-2", 1, 0),
    ] {
        assert_eq!((&valid.violations[..], valid.linearizable_read_count), (&[][..], 1));
    }
}

/// Evaluates a history whose last event is lost everywhere. The last two events existed only in the region that lost
/// its disks.
fn verdict_after_restore(
    surviving_events: usize,
    change: impl FnOnce(&mut ScenarioEvidence),
) -> ScenarioVerdict {
    let mut evidence = valid_evidence_changed_by(|_, _| ());
    for lanes in evidence.final_state.events_by_region_and_lane.values_mut() {
        lanes.values_mut().for_each(|events| events.truncate(3));
    }
    for entry in &mut evidence.history {
        if let HistoryEntryKind::EventConsumed { consumer, .. } = &mut entry.kind {
            "us".clone_into(consumer);
        }
    }
    let surviving_events = BTreeMap::from([(
        "0@r1.1".to_owned(),
        (0..surviving_events as u64).map(|n| stored_event(n, n)).collect(),
    )]);
    let (origin, region) = ("r1.1".to_owned(), "us".to_owned());
    evidence.accepted_losses.push(AcceptedLoss {
        origin,
        region,
        surviving_events,
        incarnation_ended_at_micros: 4000,
    });
    change(&mut evidence);
    evidence.evaluate()
}

#[test]
fn accepts_loss_only_of_events_no_survivor_had() {
    let accepted_verdict = verdict_after_restore(2, |_| ());
    assert_eq!(
        (
            accepted_verdict.lost_event_count,
            accepted_verdict.accepted_loss_count,
            &accepted_verdict.violations[..]
        ),
        (0, 1, &[][..])
    );
    let survivor_had_event_verdict = verdict_after_restore(4, |_| ());
    assert_eq!(
        (survivor_had_event_verdict.lost_event_count, survivor_had_event_verdict.accepted_loss_count),
        (1, 0)
    );
    assert_violation(&survivor_had_event_verdict, "does not hold what was left of 0@r1.1");
    let other_incarnation_verdict =
        verdict_after_restore(2, |evidence| "r1.2".clone_into(&mut evidence.accepted_losses[0].origin));
    assert_eq!(other_incarnation_verdict.lost_event_count, 1, "another incarnation's");
    let replaced_event_verdict = verdict_after_restore(2, |evidence| {
        for lanes in evidence.final_state.events_by_region_and_lane.values_mut() {
            lanes.values_mut().for_each(|events| events.push(stored_event(3, 9)));
        }
    });
    assert_eq!(replaced_event_verdict.lost_event_count, 1, "something else stands in its place");
    assert_violation(
        &verdict_after_restore(2, |evidence| "eu".clone_into(&mut evidence.accepted_losses[0].region)),
        "consumer us was given",
    );
}

#[test]
fn detects_ack_from_ended_incarnation() {
    let verdict_with_ack = |duplicate| {
        verdict_after_restore(2, |evidence| {
            let (event_id, lane) = ("us/0/1".to_owned(), "0@r1.1".to_owned());
            evidence.history.push(HistoryEntry {
                elapsed_micros: 5000,
                kind: HistoryEntryKind::PublishAcked { event_id, lane, offset: 1, hlc: 0, duplicate },
            });
        })
    };
    assert_violation(&verdict_with_ack(false), "after its incarnation ended");
    assert_eq!(verdict_with_ack(true).violations, [""; 0], "a retry is acked with the original position");
}
