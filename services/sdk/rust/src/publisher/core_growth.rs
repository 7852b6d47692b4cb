//! Tests partition increases under a running publisher, step by step and with seeded runs against a model server.

use std::collections::{HashMap, VecDeque};

use meridian_types::partition_for_key;
use rand::RngExt as _;

use super::server::Server;
use super::*;

/// Builds the response of a node that knows of `partitions` partitions.
fn answer(
    request: &PublishBatchesRequest,
    result: Result<(u64, bool), Reason>,
    partitions: u32,
) -> PublishBatchesResponse {
    match result {
        Ok((offset, duplicate)) => {
            PublishBatchesResponse { partitions, ..published(request, offset, duplicate) }
        }
        Err(reason) => PublishBatchesResponse {
            request_id: request.request_id,
            result: Some(Answer::Error(ApiError::new(reason, "because").into())),
            partitions,
        },
    }
}

fn event(number: u64, key: Option<u64>) -> Event {
    let key = key.map(|key| Bytes::from(format!("key{key}")));
    let value = Some(Bytes::copy_from_slice(&number.to_be_bytes()));
    Event { key, value, timestamp: Timestamp(1), ..Event::default() }
}

fn key_that_moves(from: u32, to: u32) -> u64 {
    let of = |key: u64, among| partition_for_key(format!("key{key}").as_bytes(), among);
    (0..).find(|key| of(*key, from) != of(*key, to)).expect("some key changes its partition")
}

#[test]
fn what_was_refused_and_what_waited_goes_where_its_key_belongs_now_and_in_order() {
    let mut bench = Bench::new(2, 1);
    let mut server = Server::new(2);
    bench.session();
    bench.core.on_connected(bench.now, NODE);
    let key = key_that_moves(2, 8);
    let push = |bench: &mut Bench| {
        bench.core.push(bench.now, &event(bench.next, Some(key)), None, bench.next).unwrap();
        bench.next += 1;
    };
    (0..4).for_each(|_| push(&mut bench));
    let sent = bench.send();
    assert!(sent.len() == 4 && sent.iter().all(|request| request.partitions == 2));
    let first = server.append(&sent[0]);
    server.partitions = 8;
    let results: Vec<_> = sent[1..].iter().map(|request| server.append(request)).collect();
    assert_eq!(results, [Err(Reason::PartitionsChanged); 3]);
    // The last batch is rejected before the first is acknowledged.
    for (request, result) in sent[1..].iter().zip(results).rev() {
        bench.core.on_answer(bench.now, answer(request, result, 8));
        push(&mut bench);
        assert!(bench.send().is_empty() && !bench.core.wants_session(), "the first is still under way");
    }
    bench.core.on_answer(bench.now, answer(&sent[0], first, 2));
    assert_eq!((bench.acked(), bench.core.partitions()), (vec![0], 8));
    bench.session();
    let sent = bench.send();
    let of_key = partition_for_key(format!("key{key}").as_bytes(), 8).0;
    assert!(sent.iter().all(|request| (request.partition, request.partitions) == (of_key, 8)));
    for request in &sent {
        let result = server.append(request);
        bench.core.on_answer(bench.now, answer(request, result, 8));
    }
    for request in &bench.send() {
        let result = server.append(request);
        bench.core.on_answer(bench.now, answer(request, result, 8));
    }
    assert_eq!(bench.acked(), [1, 2, 3, 4, 5, 6]);
    assert_eq!(server.log.iter().map(|(_, number)| *number).collect::<Vec<_>>(), [0, 1, 2, 3, 4, 5, 6]);
}

#[test]
fn a_named_partition_is_kept_and_a_new_one_can_be_named_at_once() {
    let mut bench = Bench::new(2, 1);
    bench.session();
    bench.core.on_connected(bench.now, NODE);
    let partition = |number| Some(meridian_types::Partition(number));
    let push = |bench: &mut Bench, place| {
        let number = bench.next;
        bench.next += 1;
        bench.core.push(bench.now, &event(number, Some(number)), partition(place), number).map(drop)
    };
    push(&mut bench, 1).unwrap();
    let sent = bench.send();
    assert_eq!((sent[0].partition, sent[0].partitions), (1, 0), "it stands, however many there are");
    let missing = PublishError::NoSuchPartition { partition: meridian_types::Partition(5), partitions: 2 };
    assert_eq!(push(&mut bench, 5), Err(missing));
    bench.core.on_partitions(bench.now, 8);
    push(&mut bench, 5).unwrap();
    push(&mut bench, 1).unwrap();
    assert!(bench.send().is_empty(), "one is under way");
    bench.core.on_answer(bench.now, published(&sent[0], 0, false));
    let sent = bench.send();
    let places: Vec<_> = sent.iter().map(|request| (request.partition, content(request).2)).collect();
    assert!(places.contains(&(5, vec![2])) && places.contains(&(1, vec![3])), "{places:?}");
    // A lagging node cannot reduce the count.
    bench.core.on_partitions(bench.now, 4);
    assert_eq!(bench.core.partitions(), 8);
}

#[test]
fn what_is_refused_behind_a_returned_batch_was_never_stored() {
    let mut bench = Bench::new(1, 1);
    bench.session();
    bench.core.on_connected(bench.now, NODE);
    for named in [None, Some(meridian_types::Partition(0))] {
        bench.core.push(bench.now, &event(bench.next, Some(1)), named, bench.next).unwrap();
        bench.next += 1;
    }
    let sent = bench.send();
    assert_eq!(sent.iter().map(|request| request.partitions).collect::<Vec<_>>(), [1, 0]);
    bench.core.on_answer(bench.now, answer(&sent[1], Err(Reason::ProducerExpired), 2));
    bench.core.on_answer(bench.now, answer(&sent[0], Err(Reason::PartitionsChanged), 2));
    bench.session();
    let numbers = |sent: Vec<PublishBatchesRequest>| {
        let mut all: Vec<u64> = sent.iter().flat_map(|request| content(request).2).collect();
        all.sort_unstable();
        all
    };
    assert_eq!(numbers(bench.send()), [0, 1]);
    assert!(bench.outcomes().is_empty());
}

/// Partitions are added at random points, while requests and responses are lost, late or rejected.
#[test]
fn over_seeds_a_key_keeps_its_order_while_its_stream_grows_and_nothing_is_lost_or_stored_twice() {
    const KEYS: u64 = 5;
    for seed in 0..3000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let partitions = rng.random_range(1..4);
        let mut bench = Bench::new(partitions, rng.random_range(1..400));
        let mut server = Server::new(partitions);
        let (mut wire, mut ghosts, mut answers) = (VecDeque::new(), VecDeque::new(), Vec::new());
        let mut places: HashMap<u64, (u32, u64)> = HashMap::new();
        // The events that name an explicit partition.
        let mut named: HashMap<u64, u32> = HashMap::new();
        let mut stored_among: Vec<u32> = Vec::new();
        let total = 120;
        let mut connected = false;
        let mut steps = 0;
        while (places.len() as u64) < total {
            steps += 1;
            assert!(steps < 100_000, "seed {seed}: no end");
            match rng.random_range(0..14) {
                0..3 if bench.next < total => {
                    let number = bench.next;
                    let place = rng.random_bool(0.2).then(|| rng.random_range(0..bench.core.partitions()));
                    named.extend(place.map(|place| (number, place)));
                    let event = event(number, Some(number % KEYS));
                    let place = place.map(meridian_types::Partition);
                    bench.core.push(bench.now, &event, place, number).unwrap();
                    bench.next += 1;
                }
                3..6 => wire.extend(bench.core.next_request(bench.now, NODE)),
                6..8 => {
                    if let Some(request) = wire.pop_front() {
                        let result = if rng.random_bool(0.1) {
                            Err(Reason::Overloaded)
                        } else {
                            server.append(&request)
                        };
                        // The responding node may not know of all partitions, but rejections always report them.
                        let heard = if result == Err(Reason::PartitionsChanged) || rng.random_bool(0.5) {
                            server.partitions
                        } else {
                            partitions
                        };
                        answers.push((request, result, heard));
                    }
                }
                8..10 if !answers.is_empty() => {
                    let (request, result, heard) = answers.remove(rng.random_range(0..answers.len()));
                    bench.core.on_answer(bench.now, answer(&request, result, heard));
                }
                10 if connected && rng.random_bool(0.3) => {
                    if rng.random_bool(0.5) {
                        ghosts.append(&mut wire);
                    }
                    wire.clear();
                    answers.clear();
                    bench.core.on_disconnected(NODE, None);
                    connected = false;
                }
                11 if rng.random_bool(0.05) && server.partitions < 12 => {
                    server.partitions += rng.random_range(1..6);
                }
                12 => {
                    if let Some(request) = ghosts.pop_front() {
                        let _ = server.append(&request);
                    }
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
            stored_among.resize(server.log.len(), server.partitions);
            for Outcome { waiters, result } in bench.core.take_outcomes() {
                let place = result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                for (index, waiter) in waiters.into_iter().enumerate() {
                    let at = (place.lane.partition.0, place.first.0 + index as u64);
                    assert!(places.insert(waiter, at).is_none(), "seed {seed}: two outcomes");
                }
            }
        }
        assert_eq!(bench.core.open(), 0, "seed {seed}");
        let mut ends: HashMap<u32, u64> = HashMap::new();
        let mut last: HashMap<(u64, Option<u32>), u64> = HashMap::new();
        for (&(partition, number), &among) in server.log.iter().zip(&stored_among) {
            let end = ends.entry(partition).or_default();
            assert_eq!(places.remove(&number), Some((partition, *end)), "seed {seed}: event {number}");
            *end += 1;
            let (key, place) = (number % KEYS, named.get(&number).copied());
            let belongs = partition_for_key(format!("key{key}").as_bytes(), among).0;
            assert_eq!(partition, place.unwrap_or(belongs), "seed {seed}: event {number} of {among}");
            let before = last.insert((key, place), number);
            assert!(before < Some(number), "seed {seed}: {before:?} is stored before {number}");
        }
        assert!(places.is_empty(), "seed {seed}: not stored: {places:?}");
    }
}
