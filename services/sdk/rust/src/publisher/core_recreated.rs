//! Tests a publisher whose stream is deleted and recreated.

use std::collections::{HashMap, VecDeque};

use rand::RngExt as _;

use super::server::Server;
use super::*;

/// Builds the response saying that the name now belongs to stream `id`.
fn is_another(request: &PublishBatchesRequest, id: u64, partitions: u32) -> PublishBatchesResponse {
    let error = ApiError::new(Reason::StreamRecreated, "it was deleted and created again")
        .with("stream_id", id)
        .with("partitions", partitions);
    PublishBatchesResponse {
        request_id: request.request_id,
        result: Some(Answer::Error(error.into())),
        partitions: 0,
    }
}

#[test]
fn what_no_try_can_have_stored_goes_on_into_the_new_stream() {
    let mut bench = Bench::ready();
    (0..7).for_each(|_| _ = bench.push());
    let requests = bench.send();
    assert!(requests.iter().all(|request| request.stream_id == 1));
    bench.ok(&requests[0], 0);
    for request in &requests[1..4] {
        bench.core.on_answer(bench.now, is_another(request, 9, 1));
        assert!(bench.send().is_empty(), "what is outstanding is waited for");
    }
    bench.core.on_answer(bench.now, is_another(&requests[4], 9, 1));
    assert_eq!(bench.core.stream(), StreamId(9));
    assert!(bench.core.wants_session(), "the new stream knows nothing of the producer");
    assert!(bench.send().is_empty());
    bench.session();
    let again = bench.send();
    assert!(again.iter().all(|request| request.stream_id == 9));
    let first: Vec<_> = again.iter().map(content).collect();
    assert_eq!(first[..4], [(1, 0, vec![1]), (1, 1, vec![2]), (1, 2, vec![3]), (1, 3, vec![4])]);
    again.iter().enumerate().for_each(|(offset, request)| bench.ok(request, offset as u64));
    let rest = bench.send();
    rest.iter().for_each(|request| bench.ok(request, 5));
    assert_eq!(bench.acked(), [0, 1, 2, 3, 4, 5, 6]);
}

#[test]
fn what_may_be_in_the_deleted_stream_is_not_stored_in_the_new_one_too() {
    let mut bench = Bench::ready();
    (0..3).for_each(|_| _ = bench.push());
    bench.send();
    bench.core.on_disconnected(NODE, None);
    bench.core.on_connected(bench.now, NODE);
    for request in bench.send() {
        bench.core.on_answer(bench.now, is_another(&request, 9, 1));
    }
    let outcomes = bench.outcomes();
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
    let next = bench.push();
    bench.session();
    bench.pass(Duration::ZERO);
    let request = bench.send().remove(0);
    assert_eq!((request.stream_id, content(&request)), (9, (1, 0, vec![next])));
}

#[test]
fn a_stream_that_is_not_there_for_a_moment_is_waited_for() {
    let mut bench = Bench::ready();
    (0..2).for_each(|_| _ = bench.push());
    bench.send().iter().for_each(|request| bench.refuse(request, Reason::StreamNotFound));
    assert!(bench.outcomes().is_empty());
    bench.pass(Duration::from_secs(3));
    for request in bench.send() {
        bench.core.on_answer(bench.now, is_another(&request, 9, 1));
    }
    bench.session();
    let again = bench.send();
    assert!(again.iter().all(|request| request.stream_id == 9));
    again.iter().zip(0..).for_each(|(request, offset)| bench.ok(request, offset));
    assert_eq!(bench.acked(), [0, 1]);

    bench.push();
    for _ in 0..3 {
        assert!(bench.outcomes().is_empty());
        bench.send().iter().for_each(|request| bench.refuse(request, Reason::StreamNotFound));
        bench.pass(Duration::from_secs(3));
    }
    let outcomes = bench.outcomes();
    assert!(
        matches!(outcomes[..], [(2, Some(PublishError::Refused { stored: Stored::No, .. }))]),
        "{outcomes:?}"
    );
}

#[test]
fn a_new_stream_may_have_more_partitions_or_fewer() {
    for (partitions, lacks) in [(4, false), (1, true)] {
        let mut bench = Bench::new(2, 1);
        bench.session();
        bench.core.on_connected(bench.now, NODE);
        for partition in [0, 1] {
            let value = Some(Bytes::copy_from_slice(&bench.next.to_be_bytes()));
            let event = Event { value, timestamp: Timestamp(1), ..Event::default() };
            let partition = Some(meridian_types::Partition(partition));
            bench.core.push(bench.now, &event, partition, bench.next).unwrap();
            bench.next += 1;
        }
        for request in bench.send() {
            bench.core.on_answer(bench.now, is_another(&request, 9, partitions));
        }
        assert_eq!(bench.core.partitions(), partitions);
        bench.core.set_targets(bench.now, &vec![NODE; partitions as usize], false);
        bench.session();
        bench.pass(Duration::ZERO);
        let again = bench.send();
        assert!(again.iter().all(|request| request.stream_id == 9 && request.partition < partitions));
        again.iter().for_each(|request| bench.ok(request, 0));
        let outcomes = bench.outcomes();
        assert_eq!(outcomes.len(), 2);
        for (event, error) in outcomes {
            let is_refused = matches!(error, Some(PublishError::Refused { stored: Stored::No, .. }));
            assert_eq!(is_refused, lacks && event == 1, "{event}: {error:?}");
        }
    }
}

#[test]
fn a_late_answer_of_a_partition_that_the_new_stream_lacks_says_nothing() {
    let mut bench = Bench::new(2, 1);
    bench.session();
    bench.core.set_targets(bench.now, &[NODE, NODE], true);
    bench.core.on_connected(bench.now, NODE);
    for partition in [0, 1] {
        let event =
            Event { value: Some(Bytes::from(vec![0; 8])), timestamp: Timestamp(1), ..Event::default() };
        let place = Some(meridian_types::Partition(partition));
        bench.core.push(bench.now, &event, place, partition.into()).unwrap();
    }
    let sent = bench.send();
    // Partition 1 gets another leader, and the old one does not respond to its request.
    bench.core.set_targets(bench.now, &[NODE, OTHER], true);
    bench.pass(Duration::from_secs(1));
    bench.core.on_answer(bench.now, is_another(&sent[0], 9, 1));
    assert_eq!(bench.core.partitions(), 1);
    bench.ok(&sent[1], 0);
    let outcomes = bench.outcomes();
    assert!(
        matches!(outcomes[..], [(1, Some(PublishError::Refused { stored: Stored::Unknown, .. }))]),
        "{outcomes:?}"
    );
}

/// Connections break, responses are lost or late, and the stream is recreated at a random point. Each event is stored
/// at most once, acknowledged ones exactly once, and in order.
#[test]
fn over_seeds_nothing_is_doubled_lost_or_out_of_order() {
    let mut gone_on = 0;
    for seed in 0..2000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let partitions = rng.random_range(1..4);
        let mut bench = Bench::new(partitions, rng.random_range(1..400));
        let (mut old, mut new, mut is_new) = (Server::new(partitions), Server::new(partitions), false);
        let (mut wire, mut ghosts, mut answers) = (VecDeque::new(), VecDeque::new(), Vec::new());
        let mut ends: HashMap<u64, Option<Stored>> = HashMap::new();
        let (total, mut connected, mut steps) = (80, false, 0);
        let recreated_after = rng.random_range(1..total);
        while (ends.len() as u64) < total {
            steps += 1;
            assert!(steps < 50_000, "seed {seed}: no end");
            is_new |= bench.next > recreated_after && rng.random_bool(0.1);
            let mut take = |request: PublishBatchesRequest| {
                let response = match (request.stream_id, is_new) {
                    (1, true) => return is_another(&request, 2, partitions),
                    (1, false) => old.append(&request),
                    _ => new.append(&request),
                };
                match response {
                    Ok((offset, duplicate)) => published(&request, offset, duplicate),
                    Err(reason) => {
                        let error = Answer::Error(ApiError::new(reason, "because").into());
                        PublishBatchesResponse {
                            request_id: request.request_id,
                            result: Some(error),
                            partitions: 0,
                        }
                    }
                }
            };
            match rng.random_range(0..13) {
                0..3 if bench.next < total => _ = bench.push(),
                3..6 => wire.extend(bench.core.next_request(bench.now, NODE)),
                6..8 => answers.extend(wire.pop_front().map(&mut take)),
                8..10 if !answers.is_empty() => {
                    let answer = answers.remove(rng.random_range(0..answers.len()));
                    bench.core.on_answer(bench.now, answer);
                }
                10 => drop(ghosts.pop_front().map(&mut take)),
                11 if connected && rng.random_bool(0.1) => {
                    if rng.random_bool(0.5) {
                        ghosts.append(&mut wire);
                    }
                    wire.clear();
                    answers.clear();
                    bench.core.on_disconnected(NODE, None);
                    connected = false;
                }
                _ => {
                    if !connected {
                        bench.core.on_connected(bench.now, NODE);
                        connected = true;
                    }
                    if bench.core.wants_session() {
                        bench.session();
                    }
                    bench.pass(Duration::from_millis(rng.random_range(0..300)));
                }
            }
            for (event, error) in bench.outcomes() {
                let stored = error.map(|error| {
                    let is_told = error.to_string().contains("deleted and created again");
                    assert!(is_told, "seed {seed}: {error}");
                    error.stored()
                });
                assert!(ends.insert(event, stored).is_none(), "seed {seed}: two outcomes");
            }
        }
        // Count how often each event is stored across both streams.
        let mut places: HashMap<u64, usize> = HashMap::new();
        for partition in 0..partitions {
            let all = [old.events(partition), new.events(partition)].concat();
            assert!(all.is_sorted(), "seed {seed}: {all:?}");
            all.iter().for_each(|event| *places.entry(*event).or_default() += 1);
        }
        for (event, error) in ends {
            let times = places.get(&event).copied().unwrap_or_default();
            let is_right = match error {
                None => times == 1,
                Some(Stored::No) => times == 0,
                Some(Stored::Unknown) => times <= 1,
            };
            assert!(is_right, "seed {seed}: event {event} is stored {times} times after {error:?}");
        }
        gone_on += usize::from(!new.log.is_empty());
    }
    assert!(gone_on > 1000, "{gone_on} publishers went on");
}
