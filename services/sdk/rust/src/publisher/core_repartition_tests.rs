//! Tests how a running publisher handles an increase in the partition count, both step by step and in seeded runs
//! against a model server.

use std::collections::{HashMap, VecDeque};

use meridian_types::partition_for_key;
use rand::RngExt as _;

use super::server::FakeServer;
use super::*;

/// Builds a publish response from a node that believes the stream has `partitions` partitions.
fn response(
    request: &PublishBatchesRequest,
    result: Result<(u64, bool), Reason>,
    partitions: u32,
) -> PublishBatchesResponse {
    match result {
        Ok((offset, duplicate)) => {
            PublishBatchesResponse { partitions, ..ack_response(request, offset, duplicate) }
        }
        Err(reason) => PublishBatchesResponse {
            request_id: request.request_id,
            result: Some(BatchOutcome::Error(ApiError::new(reason, "because").into())),
            partitions,
        },
    }
}

fn event(event_number: u64, key: Option<u64>) -> Event {
    let key = key.map(|key| Bytes::from(format!("key{key}")));
    let value = Some(Bytes::copy_from_slice(&event_number.to_be_bytes()));
    Event { key, value, timestamp: Timestamp(1), ..Event::default() }
}

fn find_remapped_key(old_partition_count: u32, new_partition_count: u32) -> u64 {
    let partition_of =
        |key: u64, partition_count| partition_for_key(format!("key{key}").as_bytes(), partition_count);
    (0..)
        .find(|key| partition_of(*key, old_partition_count) != partition_of(*key, new_partition_count))
        .expect("some key changes its partition")
}

#[test]
fn remaps_rejected_and_queued_events_in_order() {
    let mut fixture = Harness::new(2, 1);
    let mut server = FakeServer::new(2);
    fixture.start_session();
    fixture.core.on_connected(fixture.now, NODE);
    let key = find_remapped_key(2, 8);
    let push_event = |fixture: &mut Harness| {
        fixture
            .core
            .push(fixture.now, &event(fixture.next_event, Some(key)), None, fixture.next_event)
            .unwrap();
        fixture.next_event += 1;
    };
    (0..4).for_each(|_| push_event(&mut fixture));
    let sent_requests = fixture.send();
    assert!(sent_requests.len() == 4 && sent_requests.iter().all(|request| request.partitions == 2));
    let first_result = server.append(&sent_requests[0]);
    server.partitions = 8;
    let results: Vec<_> = sent_requests[1..].iter().map(|request| server.append(request)).collect();
    assert_eq!(results, [Err(Reason::PartitionsChanged); 3]);
    // The last batch is rejected before the first is acknowledged.
    for (request, result) in sent_requests[1..].iter().zip(results).rev() {
        fixture.core.on_response(fixture.now, response(request, result, 8));
        push_event(&mut fixture);
        assert!(
            fixture.send().is_empty() && !fixture.core.needs_producer_session(),
            "the first is still under way"
        );
    }
    fixture.core.on_response(fixture.now, response(&sent_requests[0], first_result, 2));
    assert_eq!((fixture.take_acked_events(), fixture.core.partition_count()), (vec![0], 8));
    fixture.start_session();
    let sent_requests = fixture.send();
    let key_partition = partition_for_key(format!("key{key}").as_bytes(), 8).0;
    assert!(
        sent_requests.iter().all(|request| (request.partition, request.partitions) == (key_partition, 8))
    );
    for request in &sent_requests {
        let result = server.append(request);
        fixture.core.on_response(fixture.now, response(request, result, 8));
    }
    for request in &fixture.send() {
        let result = server.append(request);
        fixture.core.on_response(fixture.now, response(request, result, 8));
    }
    assert_eq!(fixture.take_acked_events(), [1, 2, 3, 4, 5, 6]);
    assert_eq!(
        server.stored_events.iter().map(|(_, event_number)| *event_number).collect::<Vec<_>>(),
        [0, 1, 2, 3, 4, 5, 6]
    );
}

#[test]
fn partition_increase_keeps_explicit_partitions_and_allows_new_ones() {
    let mut fixture = Harness::new(2, 1);
    fixture.start_session();
    fixture.core.on_connected(fixture.now, NODE);
    let partition = |event_number| Some(meridian_types::Partition(event_number));
    let push_event = |fixture: &mut Harness, index| {
        let event_number = fixture.next_event;
        fixture.next_event += 1;
        fixture
            .core
            .push(fixture.now, &event(event_number, Some(event_number)), partition(index), event_number)
            .map(drop)
    };
    push_event(&mut fixture, 1).unwrap();
    let sent_requests = fixture.send();
    assert_eq!(
        (sent_requests[0].partition, sent_requests[0].partitions),
        (1, 0),
        "it stands, however many there are"
    );
    let no_such_partition_error =
        PublishError::NoSuchPartition { partition: meridian_types::Partition(5), partitions: 2 };
    assert_eq!(push_event(&mut fixture, 5), Err(no_such_partition_error));
    fixture.core.on_partition_count(fixture.now, 8);
    push_event(&mut fixture, 5).unwrap();
    push_event(&mut fixture, 1).unwrap();
    assert!(fixture.send().is_empty(), "one is under way");
    fixture.core.on_response(fixture.now, ack_response(&sent_requests[0], 0, false));
    let sent_requests = fixture.send();
    let positions: Vec<_> =
        sent_requests.iter().map(|request| (request.partition, decode_request(request).2)).collect();
    assert!(positions.contains(&(5, vec![2])) && positions.contains(&(1, vec![3])), "{positions:?}");
    // A lower partition count, reported by a lagging node, is ignored.
    fixture.core.on_partition_count(fixture.now, 4);
    assert_eq!(fixture.core.partition_count(), 8);
}

#[test]
fn resends_later_batch_after_partitions_changed_error() {
    let mut fixture = Harness::new(1, 1);
    fixture.start_session();
    fixture.core.on_connected(fixture.now, NODE);
    for explicit_partition in [None, Some(meridian_types::Partition(0))] {
        fixture
            .core
            .push(fixture.now, &event(fixture.next_event, Some(1)), explicit_partition, fixture.next_event)
            .unwrap();
        fixture.next_event += 1;
    }
    let sent_requests = fixture.send();
    assert_eq!(sent_requests.iter().map(|request| request.partitions).collect::<Vec<_>>(), [1, 0]);
    fixture.core.on_response(fixture.now, response(&sent_requests[1], Err(Reason::ProducerExpired), 2));
    fixture.core.on_response(fixture.now, response(&sent_requests[0], Err(Reason::PartitionsChanged), 2));
    fixture.start_session();
    let sorted_event_numbers = |sent_requests: Vec<PublishBatchesRequest>| {
        let mut event_numbers: Vec<u64> =
            sent_requests.iter().flat_map(|request| decode_request(request).2).collect();
        event_numbers.sort_unstable();
        event_numbers
    };
    assert_eq!(sorted_event_numbers(fixture.send()), [0, 1]);
    assert!(fixture.take_outcomes().is_empty());
}

#[test]
fn abandons_every_batch_in_doubt_before_rebatching() {
    let mut fixture = Harness::new(1, 1);
    fixture.start_session();
    fixture.core.on_connected(fixture.now, NODE);
    for (number, key) in [(0, Some(1)), (1, None)] {
        fixture.core.push(fixture.now, &event(number, key), None, number).unwrap();
    }
    let terms =
        |sent: &[PublishBatchesRequest]| sent.iter().map(|request| request.abandon_term).collect::<Vec<_>>();
    let rejection = |request: &PublishBatchesRequest| response(request, Err(Reason::PartitionsChanged), 2);
    let sent = fixture.send();
    let error = ApiError::new(Reason::PartitionsChanged, "because").with("abandon_term", 3);
    let result = Some(BatchOutcome::Error(error.into()));
    fixture.core.on_response(fixture.now, PublishBatchesResponse { result, ..rejection(&sent[0]) });
    fixture.core.on_response(fixture.now, response(&sent[1], Err(Reason::ProducerExpired), 2));
    // Only the first response on each connection arrives.
    for expected in [&[3, 3][..], &[3]] {
        let sent = fixture.send();
        assert_eq!(terms(&sent), expected);
        fixture.core.on_response(fixture.now, rejection(&sent[0]));
        fixture.core.on_disconnected(NODE, None);
        fixture.core.on_connected(fixture.now, NODE);
    }
    fixture.start_session();
    assert_eq!(terms(&fixture.send()), [0, 0]);
}

/// Partitions are added at random points, while requests and responses are lost, late or rejected.
#[test]
fn random_partition_increase_preserves_key_order_exactly_once() {
    const KEY_COUNT: u64 = 5;
    for seed in 0..3000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let partitions = rng.random_range(1..4);
        let mut fixture = Harness::new(partitions, rng.random_range(1..400));
        let mut server = FakeServer::new(partitions);
        let (mut in_flight_requests, mut orphaned_requests, mut responses) =
            (VecDeque::new(), VecDeque::new(), Vec::new());
        let mut positions: HashMap<u64, (u32, u64)> = HashMap::new();
        // The events that name an explicit partition.
        let mut explicit_partition_by_event: HashMap<u64, u32> = HashMap::new();
        let mut partition_count_at_append: Vec<u32> = Vec::new();
        let total_events = 120;
        let mut is_connected = false;
        let mut steps = 0;
        while (positions.len() as u64) < total_events {
            steps += 1;
            assert!(steps < 100_000, "seed {seed}: no end");
            match rng.random_range(0..14) {
                0..3 if fixture.next_event < total_events => {
                    let event_number = fixture.next_event;
                    let requested_partition =
                        rng.random_bool(0.2).then(|| rng.random_range(0..fixture.core.partition_count()));
                    explicit_partition_by_event.extend(
                        requested_partition.map(|requested_partition| (event_number, requested_partition)),
                    );
                    let event = event(event_number, Some(event_number % KEY_COUNT));
                    let requested_partition = requested_partition.map(meridian_types::Partition);
                    fixture.core.push(fixture.now, &event, requested_partition, event_number).unwrap();
                    fixture.next_event += 1;
                }
                3..6 => in_flight_requests.extend(fixture.core.next_request(fixture.now, NODE)),
                6..8 => {
                    if let Some(request) = in_flight_requests.pop_front() {
                        let result = if rng.random_bool(0.1) {
                            Err(Reason::Overloaded)
                        } else {
                            server.append(&request)
                        };
                        // A rejection for changed partitions always reports the current partition count. Any other
                        // response may report an outdated count.
                        let reported_partitions =
                            if result == Err(Reason::PartitionsChanged) || rng.random_bool(0.5) {
                                server.partitions
                            } else {
                                partitions
                            };
                        responses.push((request, result, reported_partitions));
                    }
                }
                8..10 if !responses.is_empty() => {
                    let (request, result, reported_partitions) =
                        responses.remove(rng.random_range(0..responses.len()));
                    fixture.core.on_response(fixture.now, response(&request, result, reported_partitions));
                }
                10 if is_connected && rng.random_bool(0.3) => {
                    if rng.random_bool(0.5) {
                        orphaned_requests.append(&mut in_flight_requests);
                    }
                    in_flight_requests.clear();
                    responses.clear();
                    fixture.core.on_disconnected(NODE, None);
                    is_connected = false;
                }
                11 if rng.random_bool(0.05) && server.partitions < 12 => {
                    server.partitions += rng.random_range(1..6);
                }
                12 => {
                    if let Some(request) = orphaned_requests.pop_front() {
                        let _ = server.append(&request);
                    }
                }
                _ => {
                    if !is_connected {
                        fixture.core.on_connected(fixture.now, NODE);
                        is_connected = true;
                    }
                    if fixture.core.needs_producer_session() {
                        fixture.start_session();
                    }
                    fixture.advance(Duration::from_millis(rng.random_range(0..300)));
                }
            }
            partition_count_at_append.resize(server.stored_events.len(), server.partitions);
            for ResolvedBatch { waiters, result } in fixture.core.take_outcomes() {
                let requested_partition = result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                for (index, waiter) in waiters.into_iter().enumerate() {
                    let location = (
                        requested_partition.lane.partition.0,
                        requested_partition.first_offset.0 + index as u64,
                    );
                    assert!(positions.insert(waiter, location).is_none(), "seed {seed}: two outcomes");
                }
            }
        }
        assert_eq!(fixture.core.pending_event_count(), 0, "seed {seed}");
        let mut log_ends: HashMap<u32, u64> = HashMap::new();
        let mut last_event_by_key: HashMap<(u64, Option<u32>), u64> = HashMap::new();
        for (&(partition, event_number), &partition_count) in
            server.stored_events.iter().zip(&partition_count_at_append)
        {
            let log_end = log_ends.entry(partition).or_default();
            assert_eq!(
                positions.remove(&event_number),
                Some((partition, *log_end)),
                "seed {seed}: event {event_number}"
            );
            *log_end += 1;
            let (key, requested_partition) =
                (event_number % KEY_COUNT, explicit_partition_by_event.get(&event_number).copied());
            let expected_partition = partition_for_key(format!("key{key}").as_bytes(), partition_count).0;
            assert_eq!(
                partition,
                requested_partition.unwrap_or(expected_partition),
                "seed {seed}: event {event_number} of {partition_count}"
            );
            let previous_event = last_event_by_key.insert((key, requested_partition), event_number);
            assert!(
                previous_event < Some(event_number),
                "seed {seed}: {previous_event:?} is stored before {event_number}"
            );
        }
        assert!(positions.is_empty(), "seed {seed}: not stored: {positions:?}");
    }
}
