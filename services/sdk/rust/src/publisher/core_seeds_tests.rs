//! Randomised tests of the publisher's invariants, against a server that checks sequences as Kafka does.

use std::collections::{HashMap, VecDeque};

use rand::RngExt as _;

use super::server::FakeServer;
use super::*;

/// A node's index, a request that it received, and its result.
type NodeResponse = (usize, PublishBatchesRequest, Result<(u64, bool), Reason>);

/// Runs thousands of schedules in which connections lose requests and responses, the server is overloaded, and
/// responses are reordered.
#[test]
fn stores_each_event_once_in_order_and_acks_its_offset() {
    for seed in 0..3000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let partitions = rng.random_range(1..4);
        let mut harness = Harness::new(partitions, rng.random_range(1..400));
        let mut server = FakeServer::new(partitions);
        let (mut in_flight, mut late_requests, mut responses) =
            (VecDeque::new(), VecDeque::new(), Vec::new());
        let mut positions: HashMap<u64, (u32, u64)> = HashMap::new();
        let total_events = 120;
        let mut pushed_events: Vec<Vec<u64>> = vec![vec![]; partitions as usize];
        let mut connected = false;
        let mut steps = 0;
        while (positions.len() as u64) < total_events {
            steps += 1;
            assert!(steps < 50_000, "seed {seed}: no end");
            match rng.random_range(0..13) {
                0..3 if harness.next_event < total_events => {
                    let partition = rng.random_range(0..partitions);
                    let event_number = harness.next_event;
                    let value = Some(Bytes::copy_from_slice(&event_number.to_be_bytes()));
                    let event = Event { value, timestamp: Timestamp(1), ..Event::default() };
                    let target_partition = Some(meridian_types::Partition(partition));
                    harness.core.push(harness.now, &event, target_partition, event_number).unwrap();
                    harness.next_event += 1;
                    pushed_events[partition as usize].push(event_number);
                }
                3..6 => in_flight.extend(harness.core.next_request(harness.now, NODE)),
                6..8 => {
                    if let Some(request) = in_flight.pop_front() {
                        responses.push(if rng.random_bool(0.1) {
                            (request, Err(Reason::Overloaded))
                        } else {
                            let result = server.append(&request);
                            (request, result)
                        });
                    }
                }
                8..10 if !responses.is_empty() => {
                    let response_index = rng.random_range(0..responses.len());
                    match responses.remove(response_index) {
                        (request, Ok((offset, duplicate))) => {
                            harness.core.on_response(harness.now, ack_response(&request, offset, duplicate));
                        }
                        (request, Err(reason)) => harness.reject(&request, reason),
                    }
                }
                12 => {
                    if let Some(request) = late_requests.pop_front() {
                        let _ = server.append(&request);
                    }
                }
                10 if connected && rng.random_bool(0.3) => {
                    // Simulate a disconnection. In-flight requests may still reach the server later, but their
                    // responses are always lost.
                    if rng.random_bool(0.5) {
                        late_requests.append(&mut in_flight);
                    }
                    in_flight.clear();
                    responses.clear();
                    harness.core.on_disconnected(NODE, None);
                    connected = false;
                }
                _ => {
                    if !connected {
                        harness.core.on_connected(harness.now, NODE);
                        connected = true;
                    }
                    if harness.core.needs_producer_session() {
                        harness.start_session();
                    }
                    harness.advance(Duration::from_millis(rng.random_range(0..300)));
                }
            }
            for ResolvedBatch { waiters, result } in harness.core.take_outcomes() {
                let target_partition = result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                for (node_index, waiter) in waiters.into_iter().enumerate() {
                    let position = (
                        target_partition.lane.partition.0,
                        target_partition.first_offset.0 + node_index as u64,
                    );
                    assert!(positions.insert(waiter, position).is_none(), "seed {seed}: two outcomes");
                }
            }
        }
        for (partition, expected) in pushed_events.iter().enumerate() {
            let log = server.events(partition as u32);
            assert_eq!(&log, expected, "seed {seed}: partition {partition}");
            for (offset, event_number) in log.iter().enumerate() {
                assert_eq!(positions[event_number], (partition as u32, offset as u64), "seed {seed}");
            }
        }
    }
}

/// Runs random schedules on several nodes, with leader changes, hung nodes, and deposed leaders that are unaware of it.
#[test]
fn stores_each_event_once_in_order_across_leader_changes() {
    for seed in 0..2000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (partitions, nodes) = (rng.random_range(1..4u32), rng.random_range(2..4usize));
        let mut harness = Harness::new(partitions, rng.random_range(1..400));
        let mut server = FakeServer::new(partitions);
        let mut leaders: Vec<usize> = (0..partitions).map(|_| rng.random_range(0..nodes)).collect();
        let mut targets: Vec<NodeIndex> = vec![NODE; partitions as usize];
        harness.core.set_target_nodes(harness.now, &targets, true);
        let mut in_flight: Vec<VecDeque<PublishBatchesRequest>> = vec![VecDeque::new(); nodes];
        let mut responses: Vec<NodeResponse> = Vec::new();
        let mut late_requests: VecDeque<PublishBatchesRequest> = VecDeque::new();
        let mut is_node_connected = vec![false; nodes];
        let mut positions: HashMap<u64, (u32, u64)> = HashMap::new();
        let mut pushed_events: Vec<Vec<u64>> = vec![vec![]; partitions as usize];
        let total_events = 120;
        let mut steps = 0;
        while (positions.len() as u64) < total_events {
            steps += 1;
            assert!(steps < 100_000, "seed {seed}: no end");
            let node = rng.random_range(0..nodes);
            let node_index = NodeIndex(node);
            match rng.random_range(0..16) {
                0..3 if harness.next_event < total_events => {
                    let partition = rng.random_range(0..partitions);
                    let event_number = harness.next_event;
                    let value = Some(Bytes::copy_from_slice(&event_number.to_be_bytes()));
                    let event = Event { value, timestamp: Timestamp(1), ..Event::default() };
                    let target_partition = Some(meridian_types::Partition(partition));
                    harness.core.push(harness.now, &event, target_partition, event_number).unwrap();
                    harness.next_event += 1;
                    pushed_events[partition as usize].push(event_number);
                }
                3..6 => in_flight[node].extend(harness.core.next_request(harness.now, node_index)),
                6..9 => {
                    if let Some(request) = in_flight[node].pop_front() {
                        let is_leader = leaders[request.partition as usize] == node;
                        let result = match rng.random_range(0..20) {
                            0 => Err(Reason::Overloaded),
                            // A deposed leader has stale sequence state.
                            1 if !is_leader => Err(Reason::OutOfSequence),
                            2..8 if !is_leader => Err(Reason::NotLeader),
                            // The leader appends the batch, or the node forwards it to the leader.
                            _ => server.append(&request),
                        };
                        responses.push((node, request, result));
                    }
                }
                9..12 if !responses.is_empty() => {
                    let response_index = rng.random_range(0..responses.len());
                    match responses.remove(response_index) {
                        (_, request, Ok((offset, duplicate))) => {
                            harness.core.on_response(harness.now, ack_response(&request, offset, duplicate));
                        }
                        (_, request, Err(reason)) => harness.reject(&request, reason),
                    }
                }
                12 if is_node_connected[node] && rng.random_bool(0.3) => {
                    if rng.random_bool(0.5) {
                        late_requests.append(&mut in_flight[node]);
                    }
                    in_flight[node].clear();
                    responses.retain(|(sender, ..)| *sender != node);
                    harness.core.on_disconnected(node_index, None);
                    is_node_connected[node] = false;
                }
                13 => {
                    if rng.random_bool(0.2) {
                        leaders[rng.random_range(0..partitions as usize)] = node;
                    }
                    // The client's view of the leaders is delayed and sometimes wrong.
                    if rng.random_bool(0.5) {
                        let partition = rng.random_range(0..partitions as usize);
                        let knows_real_leader = rng.random_bool(0.7);
                        targets[partition] =
                            NodeIndex(if knows_real_leader { leaders[partition] } else { node });
                        harness.core.set_target_nodes(harness.now, &targets, true);
                    }
                }
                14 => {
                    if let Some(request) = late_requests.pop_front() {
                        let _ = server.append(&request);
                    }
                }
                _ => {
                    if !is_node_connected[node] {
                        harness.core.on_connected(harness.now, node_index);
                        is_node_connected[node] = true;
                    }
                    if harness.core.needs_producer_session() {
                        harness.start_session();
                    }
                    harness.advance(Duration::from_millis(rng.random_range(0..200)));
                }
            }
            for ResolvedBatch { waiters, result } in harness.core.take_outcomes() {
                let target_partition = result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                for (node_index, waiter) in waiters.into_iter().enumerate() {
                    let position = (
                        target_partition.lane.partition.0,
                        target_partition.first_offset.0 + node_index as u64,
                    );
                    assert!(positions.insert(waiter, position).is_none(), "seed {seed}: two outcomes");
                }
            }
        }
        for (partition, expected) in pushed_events.iter().enumerate() {
            let log = server.events(partition as u32);
            assert_eq!(&log, expected, "seed {seed}: partition {partition}");
            for (offset, event_number) in log.iter().enumerate() {
                assert_eq!(positions[event_number], (partition as u32, offset as u64), "seed {seed}");
            }
        }
    }
}
