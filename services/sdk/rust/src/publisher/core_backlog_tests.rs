//! Tests of events with idempotency keys or delivery times in the publisher's state machine.

use std::time::Duration;

use meridian_batch::{DELIVER_AT_HEADER, Event, Header};
use meridian_types::{Lane, Origin, RegionId, StreamId};
use meridian_wire::fault::CallFailure;
use meridian_wire::v1::event_result::Result as Outcome;
use meridian_wire::{ApiError, Reason, v1};

use super::{Harness, NODE};
use crate::client::PublishOnceFailure;
use crate::publisher::error::Stored;
use crate::publisher::event::PreparedEvent;

fn stored() -> Outcome {
    let lane = Lane { stream: StreamId(1), origin: Origin::first(RegionId(1)), ..Lane::default() };
    Outcome::Position(v1::Position { lane: Some(lane.into()), ..Default::default() })
}

fn failed(error: &ApiError) -> Outcome {
    Outcome::Error(error.clone().into())
}

/// Queues an event. If it has an idempotency key, that is its number.
fn push(harness: &mut Harness, has_key: bool, value_bytes: usize) {
    let number = harness.next_event;
    harness.next_event += 1;
    let event = Event { value: Some(vec![0; value_bytes].into()), ..Event::default() };
    let event =
        PreparedEvent { event, partition: None, idempotency_key: has_key.then(|| number.to_string()) };
    harness.core.push_to_backlog(harness.now, event, number).unwrap();
}

/// Starts the next call, and returns the numbers of its events.
fn call(harness: &mut Harness) -> Vec<u64> {
    let events = harness.core.next_idempotent_call().into_iter().flat_map(|(request, _)| request.events);
    events.map(|event| event.idempotency_key.parse().unwrap()).collect()
}

fn respond(harness: &mut Harness, outcomes: Vec<Outcome>) -> Duration {
    let results =
        outcomes.into_iter().map(|outcome| v1::EventResult { result: Some(outcome), duplicate: false });
    harness.core.on_idempotent_result(
        harness.now,
        NODE,
        Ok(v1::PublishResponse { results: results.collect() }),
    )
}

/// Takes the resolved events, each with whether it may be stored if it has failed.
fn resolved(harness: &mut Harness) -> Vec<(u64, Option<Stored>)> {
    let outcomes = harness.core.take_outcomes().into_iter();
    outcomes.map(|outcome| (outcome.waiters[0], outcome.result.err().map(|error| error.stored()))).collect()
}

#[test]
fn switch_between_kinds_of_events_waits_for_the_earlier_ones() {
    let mut harness = Harness::new_connected();
    harness.push_event();
    for has_key in [true, true, false, true] {
        push(&mut harness, has_key, size_of::<u64>());
    }
    for (offset, expected_call) in [(0, vec![1, 2]), (3, vec![4])] {
        let requests = harness.send();
        assert_eq!((requests.len(), call(&mut harness)), (1, vec![]));
        harness.ack(&requests[0], offset);
        assert_eq!(call(&mut harness), expected_call);
        assert_eq!((harness.send(), call(&mut harness)), (vec![], vec![]));
        respond(&mut harness, vec![stored(); expected_call.len()]);
    }
    assert_eq!(resolved(&mut harness), [0, 1, 2, 3, 4].map(|number| (number, None)));
    assert_eq!(harness.core.pending_event_count(), 0);
}

#[test]
fn calls_are_limited_by_size_and_count() {
    let mut harness = Harness::new_connected();
    for value_bytes in [1 << 20; 4].into_iter().chain([1; 10_001]) {
        push(&mut harness, true, value_bytes);
    }
    for event_count in [3, 10_000, 2] {
        assert_eq!(call(&mut harness).len(), event_count);
        respond(&mut harness, vec![stored(); event_count]);
    }
}

#[test]
fn only_unresolved_events_are_repeated() {
    let mut harness = Harness::new_connected();
    (0..4).for_each(|_| push(&mut harness, true, 1));
    call(&mut harness);
    let overloaded = ApiError::new(Reason::Overloaded, "").retry_after(Duration::from_secs(5));
    let delay =
        respond(&mut harness, vec![stored(), failed(&overloaded), failed(&overloaded), failed(&overloaded)]);
    assert_eq!((delay, call(&mut harness)), (Duration::from_secs(5), vec![1, 2, 3]));
    let reused = ApiError::new(Reason::InvalidArgument, "").with("cause", "idempotency_key_reused");
    let violation = ApiError::new(Reason::BadBatch, "").with("event_index", 2);
    let delay = respond(&mut harness, vec![failed(&reused), failed(&violation), failed(&violation)]);
    assert_eq!((delay, call(&mut harness)), (Duration::ZERO, vec![2]));
    assert_eq!(resolved(&mut harness), [(0, None), (1, Some(Stored::No)), (3, Some(Stored::Unknown))]);
}

#[test]
fn stall_reports_which_events_were_sent() {
    let mut harness = Harness::new_connected();
    push(&mut harness, true, 1);
    call(&mut harness);
    push(&mut harness, true, 1);
    let failure = PublishOnceFailure::Interrupted(CallFailure::from_transport_failure("reset"));
    harness.core.on_idempotent_result(harness.now, NODE, Err(failure));
    assert_eq!(call(&mut harness), [0]);
    harness.advance(Duration::from_secs(120));
    respond(&mut harness, vec![stored()]);
    assert_eq!(resolved(&mut harness), [(0, Some(Stored::Unknown)), (1, Some(Stored::No))]);
}

#[test]
fn failover_repeats_a_sent_event_only_if_that_is_safe_or_allowed() {
    for (deduplicates, allow_duplicates) in [(true, false), (false, true), (false, false)] {
        let mut harness = Harness::new_connected();
        push(&mut harness, true, 1);
        call(&mut harness);
        push(&mut harness, true, 1);
        match deduplicates {
            true => harness.core.switch_region_keeping_sessions(harness.now),
            false => harness.core.switch_region(harness.now, allow_duplicates),
        }
        let expected = match deduplicates || allow_duplicates {
            true => (vec![], vec![0]),
            false => (vec![(0, Some(Stored::Unknown))], vec![1]),
        };
        assert_eq!((resolved(&mut harness), call(&mut harness)), expected);
    }
}

#[test]
fn batch_with_a_delivery_time_uses_the_field_that_old_nodes_ignore() {
    let mut harness = Harness::new_connected();
    let headers = vec![Header { key: DELIVER_AT_HEADER.into(), value: Some("0".into()) }];
    harness.core.push(harness.now, &Event { headers, ..Event::default() }, None, 9).unwrap();
    harness.push_event();
    let requests = harness.send();
    let fields = requests
        .iter()
        .map(|request| [&request.batch, &request.batch_with_delivery_times].map(|bytes| bytes.is_empty()));
    assert_eq!(Vec::from_iter(fields), [[true, false], [false, true]]);
    harness.reject(&requests[0], Reason::BadBatch);
    let error = harness.core.take_outcomes().pop_front().unwrap().result.unwrap_err();
    assert!(error.to_string().contains("older than 0.4.0"), "{error}");
}
