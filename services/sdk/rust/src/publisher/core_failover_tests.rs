//! Tests a publisher's failover to another region.

use std::collections::{HashMap, VecDeque};

use rand::RngExt as _;

use super::server::FakeServer;
use super::*;

impl Harness {
    /// Switches to another region, connects and obtains a session there.
    fn fail_over(&mut self, allow_duplicates: bool) {
        self.core.switch_region(self.now, allow_duplicates);
        self.core.on_connected(self.now, NODE);
        if self.core.needs_producer_session() {
            assert!(self.send().is_empty(), "nobody there knows the old session");
            self.start_session();
        }
    }
}

fn decode_requests(requests: &[PublishBatchesRequest]) -> Vec<(i64, i32, Vec<u64>)> {
    requests.iter().map(decode_request).collect()
}

#[test]
fn failover_fails_in_doubt_events_and_resends_rest() {
    let mut fixture = Harness::new_connected();
    (0..7).for_each(|_| _ = fixture.push_event());
    let sent_requests = fixture.send();
    fixture.ack(&sent_requests[0], 0);
    fixture.advance(Duration::from_secs(10));
    fixture.fail_over(false);
    let outcomes = fixture.take_outcomes();
    assert_eq!((outcomes.len(), &outcomes[0]), (5, &(0, None)));
    for (event, error) in &outcomes[1..] {
        let Some(PublishError::Stalled { events: 6, sent: 4, stored: Stored::Unknown, .. }) = error else {
            panic!("{event}: {error:?}")
        };
        let error_message = error.as_ref().map(ToString::to_string).unwrap_or_default();
        assert!(error_message.contains("it is unknown whether this event is stored"), "{error_message}");
    }
    let resent_requests = fixture.send();
    assert_eq!(decode_requests(&resent_requests), [(1, 0, vec![5]), (1, 1, vec![6])]);
    resent_requests.iter().zip(0..).for_each(|(request, offset)| fixture.ack(request, offset));
    assert_eq!((fixture.take_acked_events(), fixture.core.pending_event_count()), (vec![5, 6], 0));
}

#[test]
fn failover_that_keeps_sessions_resends_batches_unchanged() {
    let mut fixture = Harness::new_connected();
    (0..3).for_each(|_| _ = fixture.push_event());
    let sent_requests = fixture.send();
    fixture.ack(&sent_requests[0], 0);
    fixture.core.switch_region_keeping_sessions(fixture.now);
    fixture.core.on_connected(fixture.now, NODE);
    let resent_requests = fixture.send();
    assert_eq!(decode_requests(&resent_requests), decode_requests(&sent_requests[1..]));
    resent_requests.iter().zip(1..).for_each(|(request, offset)| fixture.ack(request, offset));
    assert_eq!(fixture.take_acked_events(), [0, 1, 2]);
}

#[test]
fn leaves_closed_region_without_errors_once_every_batch_is_answered() {
    let mut fixture = Harness::new_connected();
    (0..3).for_each(|_| _ = fixture.push_event());
    let sent_requests = fixture.send();
    fixture.ack(&sent_requests[0], 0);
    for request in &sent_requests[1..] {
        assert!(!fixture.core.can_fail_over_immediately());
        let error =
            BatchOutcome::Error(ApiError::new(Reason::NotReady, "closed").with("closed", true).into());
        let response =
            PublishBatchesResponse { request_id: request.request_id, result: Some(error), partitions: 0 };
        fixture.core.on_response(fixture.now, response);
    }
    assert!(fixture.core.can_fail_over_immediately());
    assert_eq!(fixture.take_acked_events(), [0]);
    fixture.fail_over(false);
    assert!(fixture.take_outcomes().is_empty());
    assert_eq!(decode_requests(&fixture.send()), [(1, 0, vec![1]), (1, 1, vec![2])]);
}

#[test]
fn failover_resends_in_doubt_events_if_duplicates_allowed() {
    let mut fixture = Harness::new_connected();
    (0..6).for_each(|_| _ = fixture.push_event());
    let sent_requests = fixture.send();
    // Even a permanently rejected batch is resent, because the other region may accept it.
    fixture.reject(&sent_requests[1], Reason::BadBatch);
    fixture.fail_over(true);
    assert!(fixture.take_outcomes().is_empty());
    let resent_requests = fixture.send();
    let expected_requests: Vec<(i64, i32, Vec<u64>)> =
        (0..5).map(|number| (1, number as i32, vec![number])).collect();
    assert_eq!(decode_requests(&resent_requests), expected_requests);
    resent_requests.iter().zip(0..).for_each(|(request, offset)| fixture.ack(request, offset));
    fixture.send().iter().for_each(|request| fixture.ack(request, 5));
    assert_eq!(fixture.take_acked_events(), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn quota_rejection_leaves_outcome_unknown_only_after_earlier_attempt() {
    let quota_fault = CallFailure::Retryable {
        retry_after: None,
        reason: Some(Reason::QuotaExceeded),
        description: String::new(),
    };
    for (first_fault, expected_failures) in
        [(&quota_fault, 0), (&CallFailure::from_transport_failure("connection reset"), 1)]
    {
        let mut fixture = Harness::new_connected();
        _ = fixture.push_event();
        for (fault, was_established) in [(first_fault, true), (&quota_fault, false)] {
            assert_eq!(fixture.send().len(), 1);
            if !was_established {
                fixture.core.mark_requests_never_sent(NODE);
            }
            fixture.core.on_disconnected(NODE, Some(fault));
            fixture.core.on_connected(fixture.now, NODE);
        }
        fixture.fail_over(false);
        assert_eq!(fixture.take_outcomes().len(), expected_failures);
    }
}

#[test]
fn batches_queued_for_failed_connection_count_as_never_sent() {
    let mut fixture = Harness::new_connected();
    (0..2).for_each(|_| _ = fixture.push_event());
    for _ in 0..3 {
        assert_eq!(fixture.send().len(), 2);
        fixture.core.mark_requests_never_sent(NODE);
        fixture.core.on_disconnected(NODE, Some(&CallFailure::from_transport_failure("connection refused")));
        fixture.core.on_connected(fixture.now, NODE);
    }
    fixture.fail_over(false);
    assert!(fixture.take_outcomes().is_empty());
    assert_eq!(decode_requests(&fixture.send()), [(1, 0, vec![0]), (1, 1, vec![1])]);
}

#[test]
fn region_is_healthy_while_it_processes_batches() {
    let mut fixture = Harness::new_connected();
    fixture.advance(Duration::from_secs(50));
    assert_eq!(fixture.core.waiting_for_region_since(), None, "no request is pending");
    let start = fixture.now;
    (0..4).for_each(|_| _ = fixture.push_event());
    let sent_requests = fixture.send();
    fixture.advance(Duration::from_secs(5));
    assert_eq!(
        (fixture.core.waiting_for_region_since(), fixture.core.is_region_unavailable()),
        (Some(start), false)
    );
    fixture.reject(&sent_requests[0], Reason::NotLeader);
    assert_eq!(
        (fixture.core.waiting_for_region_since(), fixture.core.is_region_unavailable()),
        (Some(start), true)
    );
    // An overloaded region is still up.
    fixture.reject(&sent_requests[1], Reason::Overloaded);
    assert_eq!(
        (fixture.core.waiting_for_region_since(), fixture.core.is_region_unavailable()),
        (Some(fixture.now), false)
    );
    fixture.advance(Duration::from_secs(5));
    // Simulate a successful health check of the region.
    fixture.core.reset_failover_timer(fixture.now);
    assert_eq!(fixture.core.waiting_for_region_since(), Some(fixture.now));
}

/// The offset of an appended batch, and whether it was a duplicate.
type AppendResult = Result<(u64, bool), Reason>;

/// Simulates broken connections, lost or late responses, and a failover to another region at a random point.
#[test]
fn random_failover_loses_nothing_and_duplicates_only_if_allowed() {
    let (mut duplicates, mut unknown_outcomes) = (0, 0);
    for seed in 0..2000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (partitions, allow_duplicates) = (rng.random_range(1..4), seed % 2 == 0);
        let mut fixture = Harness::new(partitions, rng.random_range(1..400));
        let (mut regions, mut current_region) =
            ([FakeServer::new(partitions), FakeServer::new(partitions)], 0);
        let mut in_flight_requests: VecDeque<PublishBatchesRequest> = VecDeque::new();
        // Requests that are still in flight to the region that the publisher has left. Their responses will never
        // arrive.
        let mut orphaned_requests: VecDeque<(usize, PublishBatchesRequest)> = VecDeque::new();
        let mut responses: Vec<(PublishBatchesRequest, AppendResult)> = Vec::new();
        let mut results: HashMap<u64, Option<PublishError>> = HashMap::new();
        let (total_events, mut connected, mut steps) = (80, false, 0);
        let events_before_failover = rng.random_range(1..total_events);
        while (results.len() as u64) < total_events {
            steps += 1;
            assert!(steps < 50_000, "seed {seed}: no end");
            let should_fail_over = current_region == 0 && fixture.next_event > events_before_failover;
            match rng.random_range(0..14) {
                0..3 if fixture.next_event < total_events => _ = fixture.push_event(),
                3..6 => in_flight_requests.extend(fixture.core.next_request(fixture.now, NODE)),
                6..8 => {
                    if let Some(request) = in_flight_requests.pop_front() {
                        let result = regions[current_region].append(&request);
                        responses.push((request, result));
                    }
                }
                8..10 if !responses.is_empty() => {
                    match responses.remove(rng.random_range(0..responses.len())) {
                        (request, Ok((offset, duplicate))) => {
                            fixture.core.on_response(fixture.now, ack_response(&request, offset, duplicate));
                        }
                        (request, Err(reason)) => fixture.reject(&request, reason),
                    }
                }
                10 => {
                    if let Some((region, request)) = orphaned_requests.pop_front() {
                        let _ = regions[region].append(&request);
                    }
                }
                roll @ 11..13 if connected && rng.random_bool(0.1) => {
                    orphaned_requests
                        .extend(in_flight_requests.drain(..).map(|request| (current_region, request)));
                    responses.clear();
                    if roll == 11 && should_fail_over {
                        fixture.core.switch_region(fixture.now, allow_duplicates);
                        current_region = 1;
                    } else {
                        fixture.core.on_disconnected(NODE, None);
                    }
                    connected = false;
                }
                _ => {
                    if !connected {
                        fixture.core.on_connected(fixture.now, NODE);
                        connected = true;
                    }
                    if fixture.core.needs_producer_session() {
                        fixture.start_session();
                    }
                    fixture.advance(Duration::from_millis(rng.random_range(0..300)));
                }
            }
            for (event, error) in fixture.take_outcomes() {
                assert!(results.insert(event, error).is_none(), "seed {seed}: two outcomes");
            }
        }
        let mut store_counts: HashMap<u64, usize> = HashMap::new();
        for region in &regions {
            for events in (0..partitions).map(|partition| region.events(partition)) {
                assert!(events.is_sorted(), "seed {seed}: {events:?}");
                events.into_iter().for_each(|event| *store_counts.entry(event).or_default() += 1);
            }
        }
        for (event, error) in results {
            let times_stored = store_counts.get(&event).copied().unwrap_or_default();
            let is_outcome_consistent = match &error {
                None => times_stored == 1 || allow_duplicates && times_stored == 2,
                Some(PublishError::Stalled { stored: Stored::Unknown, .. }) => {
                    !allow_duplicates && times_stored <= 1
                }
                Some(_) => false,
            };
            assert!(
                is_outcome_consistent,
                "seed {seed}: event {event} is stored {times_stored} times after {error:?}"
            );
            duplicates += usize::from(times_stored == 2);
            unknown_outcomes += usize::from(error.is_some());
        }
    }
    assert!(
        duplicates > 0 && unknown_outcomes > 0,
        "{duplicates} came twice, and of {unknown_outcomes} nobody knows"
    );
}

#[test]
fn call_that_ends_with_not_ready_marks_region_unavailable() {
    for (reason, is_unavailable) in [(Reason::QuotaExceeded, false), (Reason::NotReady, true)] {
        let mut fixture = Harness::new_connected();
        let fault = meridian_wire::fault::classify_status(&ApiError::new(reason, "ended").into());
        fixture.core.on_disconnected(NODE, Some(&fault));
        assert_eq!(fixture.core.is_region_unavailable(), is_unavailable);
    }
}
