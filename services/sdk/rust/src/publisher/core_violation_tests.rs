//! Tests of events that violate the stream's contract.

use super::*;

fn reject_event(harness: &mut Harness, request: &PublishBatchesRequest, index: usize) {
    let error = ApiError::new(Reason::BadBatch, "invalid").with("event_index", index);
    let result = Some(BatchOutcome::Error(error.into()));
    let response = PublishBatchesResponse { request_id: request.request_id, result, partitions: 0 };
    harness.core.on_response(harness.now, response);
}

/// Responds like a node until no event is pending, and returns the stored events in order.
fn serve(harness: &mut Harness, is_invalid: impl Fn(u64) -> bool) -> Vec<u64> {
    let mut stored = Vec::new();
    let mut next_sequences = std::collections::HashMap::new();
    harness.core.on_connected(harness.now, NODE);
    while harness.core.pending_event_count() > 0 {
        if harness.core.needs_producer_session() {
            harness.start_session();
        }
        let requests = harness.send();
        assert!(!requests.is_empty(), "the publisher is stuck");
        for request in requests {
            let (producer, sequence, events) = decode_request(&request);
            let next_sequence = next_sequences.entry((producer, request.partition)).or_insert(0);
            if let Some(index) = events.iter().position(|event| is_invalid(*event)) {
                reject_event(harness, &request, index);
            } else if sequence == *next_sequence {
                *next_sequence += events.len() as i32;
                harness.ack(&request, stored.len() as u64);
                stored.extend(events);
            } else {
                harness.reject(&request, Reason::OutOfSequence);
            }
        }
    }
    stored
}

#[test]
fn only_invalid_events_fail_and_the_others_keep_their_order() {
    let is_invalid = |event: u64| event.is_multiple_of(7) || event % 11 == 1;
    for batch_bytes in [1, 300, 64 * 1024] {
        let mut harness = Harness::new(1, batch_bytes);
        let (invalid, valid): (Vec<u64>, Vec<u64>) =
            (0..600).map(|_| harness.push_event()).partition(|event| is_invalid(*event));
        assert_eq!(serve(&mut harness, is_invalid), valid);
        let mut failed = Vec::new();
        for (event, error) in harness.take_outcomes() {
            assert!(
                matches!(error, None | Some(PublishError::Refused { stored: Stored::No, .. })),
                "{error:?}"
            );
            failed.extend(error.map(|_| event));
        }
        assert_eq!(failed, invalid);
    }
}

#[test]
fn many_violations_in_a_row_fail_together() {
    let mut harness = Harness::new(1, 1000);
    (0..5000).for_each(|_| _ = harness.push_event());
    assert!(serve(&mut harness, |_| true).is_empty());
    assert_eq!((harness.take_outcomes().len(), harness.session_count), (5000, 101));
    (0..3).for_each(|_| _ = harness.push_event());
    assert_eq!(serve(&mut harness, |event| event == 5001), [5000, 5002]);
}

#[test]
fn batch_that_may_be_stored_is_not_resent() {
    let mut harness = Harness::new(1, 1000);
    harness.start_session();
    (0..2).for_each(|_| _ = harness.push_event());
    harness.core.on_connected(harness.now, NODE);
    harness.send();
    harness.core.on_disconnected(NODE, None);
    harness.core.on_connected(harness.now, NODE);
    let request = harness.send().remove(0);
    reject_event(&mut harness, &request, 1);
    let stored: Vec<_> =
        harness.take_outcomes().into_iter().map(|(_, error)| error.unwrap().stored()).collect();
    assert_eq!(stored, [Stored::Unknown; 2]);
}

#[test]
fn violation_does_not_end_the_wait_for_new_partitions() {
    let mut harness = Harness::new_connected();
    (0..3).for_each(|_| _ = harness.push_event());
    let requests = harness.send();
    harness.core.on_partition_count(harness.now, 2);
    reject_event(&mut harness, &requests[0], 0);
    assert!(!harness.core.needs_producer_session());
    requests[1..].iter().for_each(|request| harness.reject(request, Reason::OutOfSequence));
    assert_eq!(serve(&mut harness, |_| false), [1, 2]);
}
