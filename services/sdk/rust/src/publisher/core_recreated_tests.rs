//! Tests a publisher whose stream is deleted and recreated.

use std::collections::{HashMap, VecDeque};

use rand::RngExt as _;

use super::server::FakeServer;
use super::*;

/// Builds the error response which says that the stream was recreated with ID `id`.
fn stream_recreated_response(
    request: &PublishBatchesRequest,
    id: u64,
    partitions: u32,
) -> PublishBatchesResponse {
    let error = ApiError::new(Reason::StreamRecreated, "it was deleted and created again")
        .with("stream_id", id)
        .with("partitions", partitions);
    PublishBatchesResponse {
        request_id: request.request_id,
        result: Some(BatchOutcome::Error(error.into())),
        partitions: 0,
    }
}

#[test]
fn resends_unstored_events_to_new_stream() {
    let mut fixture = Harness::new_connected();
    (0..7).for_each(|_| _ = fixture.push_event());
    let requests = fixture.send();
    assert!(requests.iter().all(|request| request.stream_id == 1));
    fixture.ack(&requests[0], 0);
    for request in &requests[1..4] {
        fixture.core.on_response(fixture.now, stream_recreated_response(request, 9, 1));
        assert!(fixture.send().is_empty(), "what is outstanding is waited for");
    }
    fixture.core.on_response(fixture.now, stream_recreated_response(&requests[4], 9, 1));
    assert_eq!(fixture.core.stream_id(), StreamId(9));
    assert!(fixture.core.needs_producer_session(), "the new stream knows nothing of the producer");
    assert!(fixture.send().is_empty());
    fixture.start_session();
    let resent_requests = fixture.send();
    assert!(resent_requests.iter().all(|request| request.stream_id == 9));
    let decoded_requests: Vec<_> = resent_requests.iter().map(decode_request).collect();
    assert_eq!(decoded_requests[..4], [(1, 0, vec![1]), (1, 1, vec![2]), (1, 2, vec![3]), (1, 3, vec![4])]);
    resent_requests.iter().enumerate().for_each(|(offset, request)| fixture.ack(request, offset as u64));
    let remaining_requests = fixture.send();
    remaining_requests.iter().for_each(|request| fixture.ack(request, 5));
    assert_eq!(fixture.take_acked_events(), [0, 1, 2, 3, 4, 5, 6]);
}

#[test]
fn fails_events_possibly_stored_in_deleted_stream() {
    let mut fixture = Harness::new_connected();
    (0..3).for_each(|_| _ = fixture.push_event());
    fixture.send();
    fixture.core.on_disconnected(NODE, None);
    fixture.core.on_connected(fixture.now, NODE);
    for request in fixture.send() {
        fixture.core.on_response(fixture.now, stream_recreated_response(&request, 9, 1));
    }
    let outcomes = fixture.take_outcomes();
    let Some(PublishError::Refused { error, stored: Stored::Unknown }) = &outcomes[0].1 else {
        panic!("{outcomes:?}")
    };
    assert_eq!(error.reason, Reason::StreamRecreated);
    assert!(error.message.contains("deleted and created again"));
    assert_eq!(outcomes.len(), 3);
    for (_, error) in &outcomes[1..] {
        assert!(matches!(error, Some(PublishError::Abandoned { stored: Stored::Unknown, .. })), "{error:?}");
    }
    // Later events go to the new stream.
    let next_event = fixture.push_event();
    fixture.start_session();
    fixture.advance(Duration::ZERO);
    let request = fixture.send().remove(0);
    assert_eq!((request.stream_id, decode_request(&request)), (9, (1, 0, vec![next_event])));
}

#[test]
fn waits_briefly_for_missing_stream() {
    let mut fixture = Harness::new_connected();
    (0..2).for_each(|_| _ = fixture.push_event());
    fixture.send().iter().for_each(|request| fixture.reject(request, Reason::StreamNotFound));
    assert!(fixture.take_outcomes().is_empty());
    fixture.advance(Duration::from_secs(3));
    for request in fixture.send() {
        fixture.core.on_response(fixture.now, stream_recreated_response(&request, 9, 1));
    }
    fixture.start_session();
    let resent_requests = fixture.send();
    assert!(resent_requests.iter().all(|request| request.stream_id == 9));
    resent_requests.iter().zip(0..).for_each(|(request, offset)| fixture.ack(request, offset));
    assert_eq!(fixture.take_acked_events(), [0, 1]);

    fixture.push_event();
    for _ in 0..3 {
        assert!(fixture.take_outcomes().is_empty());
        fixture.send().iter().for_each(|request| fixture.reject(request, Reason::StreamNotFound));
        fixture.advance(Duration::from_secs(3));
    }
    let outcomes = fixture.take_outcomes();
    assert!(
        matches!(outcomes[..], [(2, Some(PublishError::Refused { stored: Stored::No, .. }))]),
        "{outcomes:?}"
    );
}

#[test]
fn handles_new_stream_with_different_partition_count() {
    for (partitions, lacks_partition) in [(4, false), (1, true)] {
        let mut fixture = Harness::new(2, 1);
        fixture.start_session();
        fixture.core.on_connected(fixture.now, NODE);
        for partition in [0, 1] {
            let value = Some(Bytes::copy_from_slice(&fixture.next_event.to_be_bytes()));
            let event = Event { value, timestamp: Timestamp(1), ..Event::default() };
            let partition = Some(meridian_types::Partition(partition));
            fixture.core.push(fixture.now, &event, partition, fixture.next_event).unwrap();
            fixture.next_event += 1;
        }
        for request in fixture.send() {
            fixture.core.on_response(fixture.now, stream_recreated_response(&request, 9, partitions));
        }
        assert_eq!(fixture.core.partition_count(), partitions);
        fixture.core.set_target_nodes(fixture.now, &vec![NODE; partitions as usize], false);
        fixture.start_session();
        fixture.advance(Duration::ZERO);
        let resent_requests = fixture.send();
        assert!(
            resent_requests.iter().all(|request| request.stream_id == 9 && request.partition < partitions)
        );
        resent_requests.iter().for_each(|request| fixture.ack(request, 0));
        let outcomes = fixture.take_outcomes();
        assert_eq!(outcomes.len(), 2);
        for (event, error) in outcomes {
            let is_rejected = matches!(error, Some(PublishError::Refused { stored: Stored::No, .. }));
            assert_eq!(is_rejected, lacks_partition && event == 1, "{event}: {error:?}");
        }
    }
}

#[test]
fn ignores_late_response_for_removed_partition() {
    let mut fixture = Harness::new(2, 1);
    fixture.start_session();
    fixture.core.set_target_nodes(fixture.now, &[NODE, NODE], true);
    fixture.core.on_connected(fixture.now, NODE);
    for partition in [0, 1] {
        let event =
            Event { value: Some(Bytes::from(vec![0; 8])), timestamp: Timestamp(1), ..Event::default() };
        let target_partition = Some(meridian_types::Partition(partition));
        fixture.core.push(fixture.now, &event, target_partition, partition.into()).unwrap();
    }
    let sent_requests = fixture.send();
    // Partition 1 gets another leader, and the old one does not respond to its request.
    fixture.core.set_target_nodes(fixture.now, &[NODE, OTHER_NODE], true);
    fixture.advance(Duration::from_secs(1));
    fixture.core.on_response(fixture.now, stream_recreated_response(&sent_requests[0], 9, 1));
    assert_eq!(fixture.core.partition_count(), 1);
    fixture.ack(&sent_requests[1], 0);
    let outcomes = fixture.take_outcomes();
    assert!(
        matches!(outcomes[..], [(1, Some(PublishError::Refused { stored: Stored::Unknown, .. }))]),
        "{outcomes:?}"
    );
}

/// Connections break, responses are lost or late, and the stream is recreated at a random point. Checks that no event
/// is stored twice, that every acknowledged event is stored, and that events keep their order.
#[test]
fn random_recreation_never_duplicates_loses_or_reorders() {
    let mut runs_using_new_stream = 0;
    for seed in 0..2000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let partitions = rng.random_range(1..4);
        let mut fixture = Harness::new(partitions, rng.random_range(1..400));
        let (mut old_stream, mut new_stream, mut is_recreated) =
            (FakeServer::new(partitions), FakeServer::new(partitions), false);
        let (mut in_flight_requests, mut orphaned_requests, mut responses) =
            (VecDeque::new(), VecDeque::new(), Vec::new());
        let mut results: HashMap<u64, Option<Stored>> = HashMap::new();
        let (total_events, mut connected, mut steps) = (80, false, 0);
        let events_before_recreation = rng.random_range(1..total_events);
        while (results.len() as u64) < total_events {
            steps += 1;
            assert!(steps < 50_000, "seed {seed}: no end");
            is_recreated |= fixture.next_event > events_before_recreation && rng.random_bool(0.1);
            let mut handle_request = |request: PublishBatchesRequest| {
                let response = match (request.stream_id, is_recreated) {
                    (1, true) => return stream_recreated_response(&request, 2, partitions),
                    (1, false) => old_stream.append(&request),
                    _ => new_stream.append(&request),
                };
                match response {
                    Ok((offset, duplicate)) => ack_response(&request, offset, duplicate),
                    Err(reason) => {
                        let error = BatchOutcome::Error(ApiError::new(reason, "because").into());
                        PublishBatchesResponse {
                            request_id: request.request_id,
                            result: Some(error),
                            partitions: 0,
                        }
                    }
                }
            };
            match rng.random_range(0..13) {
                0..3 if fixture.next_event < total_events => _ = fixture.push_event(),
                3..6 => in_flight_requests.extend(fixture.core.next_request(fixture.now, NODE)),
                6..8 => responses.extend(in_flight_requests.pop_front().map(&mut handle_request)),
                8..10 if !responses.is_empty() => {
                    let delayed_response = responses.remove(rng.random_range(0..responses.len()));
                    fixture.core.on_response(fixture.now, delayed_response);
                }
                10 => drop(orphaned_requests.pop_front().map(&mut handle_request)),
                11 if connected && rng.random_bool(0.1) => {
                    if rng.random_bool(0.5) {
                        orphaned_requests.append(&mut in_flight_requests);
                    }
                    in_flight_requests.clear();
                    responses.clear();
                    fixture.core.on_disconnected(NODE, None);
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
                let stored_status = error.map(|error| {
                    let mentions_recreation = error.to_string().contains("deleted and created again");
                    assert!(mentions_recreation, "seed {seed}: {error}");
                    error.stored()
                });
                assert!(results.insert(event, stored_status).is_none(), "seed {seed}: two outcomes");
            }
        }
        // Count how often each event is stored across both streams.
        let mut store_counts: HashMap<u64, usize> = HashMap::new();
        for partition in 0..partitions {
            let events = [old_stream.events(partition), new_stream.events(partition)].concat();
            assert!(events.is_sorted(), "seed {seed}: {events:?}");
            events.iter().for_each(|event| *store_counts.entry(*event).or_default() += 1);
        }
        for (event, error) in results {
            let times_stored = store_counts.get(&event).copied().unwrap_or_default();
            let is_outcome_consistent = match error {
                None => times_stored == 1,
                Some(Stored::No) => times_stored == 0,
                Some(Stored::Unknown) => times_stored <= 1,
            };
            assert!(
                is_outcome_consistent,
                "seed {seed}: event {event} is stored {times_stored} times after {error:?}"
            );
        }
        runs_using_new_stream += usize::from(!new_stream.stored_events.is_empty());
    }
    assert!(runs_using_new_stream > 1000, "{runs_using_new_stream} publishers went on");
}
