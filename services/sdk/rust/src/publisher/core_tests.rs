//! Step-by-step tests of the publisher's state machine. The randomised tests are in `seeds`.

#[path = "core_backlog_tests.rs"]
mod backlog;
#[path = "core_failover_tests.rs"]
mod failover;
#[path = "core_recreated_tests.rs"]
mod recreated;
#[path = "core_repartition_tests.rs"]
mod repartition;
#[path = "core_seeds_tests.rs"]
mod seeds;
#[path = "core_server_tests.rs"]
mod server;
#[path = "core_violation_tests.rs"]
mod violation;

use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_batch::{BatchLimits, Codec, Event, decode_batch};
use meridian_types::{ProducerEpoch, ProducerId, StreamId, Timestamp};
use meridian_wire::fault::CallFailure;
use meridian_wire::v1::publish_batches_response::Result as BatchOutcome;
use meridian_wire::v1::{self, PublishBatchesRequest, PublishBatchesResponse};
use meridian_wire::{ApiError, Reason};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::core::{PublisherCore, PublisherSettings, ResolvedBatch};
use super::error::{PublishError, Stored};
use super::receipt::BatchWaiters;
use crate::client::NodeIndex;

/// The node used in single-node tests.
const NODE: NodeIndex = NodeIndex(0);
const OTHER_NODE: NodeIndex = NodeIndex(1);

fn settings(partition_count: u32, max_batch_bytes: usize) -> PublisherSettings {
    PublisherSettings {
        can_fail_over: false,
        stream: v1::StreamRef { tenant: "default".into(), stream: "s".into() },
        stream_id: StreamId(1),
        partition_count,
        codec: Codec::None,
        max_batch_bytes,
        max_event_bytes: meridian_types::limits::EVENT_BYTES,
        progress_timeout: Duration::from_secs(120),
        response_timeout: Duration::from_secs(40),
        session_idle_timeout: Duration::from_secs(1800),
        min_backoff: Duration::from_millis(50),
        max_backoff: Duration::from_secs(2),
    }
}

impl BatchWaiters for Vec<u64> {
    type EventEntry = u64;
    type ResultHandle = ();

    fn add(&mut self, number: u64) {
        self.push(number);
    }

    fn to_entries(&self, _: Instant) -> Vec<u64> {
        self.clone()
    }

    fn redirect_to_new_batches(self, to: Vec<()>) {
        assert_eq!(to.len(), self.len());
    }
}

/// A publisher core with a manual clock. Each event's waiter, which would receive the publish result, is just the
/// event's number.
struct Harness {
    core: PublisherCore<Vec<u64>>,
    now: Instant,
    next_event: u64,
    session_count: i64,
}

impl Harness {
    fn new(partitions: u32, batch_bytes: usize) -> Self {
        let now = Instant::now();
        let core = PublisherCore::new(settings(partitions, batch_bytes), now, StdRng::seed_from_u64(1));
        Self { core, now, next_event: 0, session_count: 0 }
    }

    /// Creates a connected harness with a session, in which every event is a batch of its own.
    fn new_connected() -> Self {
        let mut harness = Self::new(1, 1);
        harness.start_session();
        harness.core.on_connected(harness.now, NODE);
        harness
    }

    fn start_session(&mut self) {
        self.core.on_producer_session_opened(ProducerId(self.session_count), ProducerEpoch(0));
        self.session_count += 1;
    }

    fn push_event(&mut self) -> u64 {
        let event_number = self.next_event;
        self.next_event += 1;
        let value = Some(Bytes::copy_from_slice(&event_number.to_be_bytes()));
        let event = Event { value, timestamp: Timestamp(1), ..Event::default() };
        self.core.push(self.now, &event, None, event_number).unwrap();
        event_number
    }

    fn send(&mut self) -> Vec<PublishBatchesRequest> {
        std::iter::from_fn(|| self.core.next_request(self.now, NODE)).collect()
    }

    fn ack(&mut self, request: &PublishBatchesRequest, offset: u64) {
        let response = ack_response(request, offset, false);
        self.core.on_response(self.now, response);
    }

    fn reject(&mut self, request: &PublishBatchesRequest, reason: Reason) {
        let error = BatchOutcome::Error(ApiError::new(reason, "because").into());
        let response =
            PublishBatchesResponse { request_id: request.request_id, result: Some(error), partitions: 0 };
        self.core.on_response(self.now, response);
    }

    fn advance(&mut self, time: Duration) {
        self.now += time;
        self.core.on_tick(self.now);
    }

    /// Takes the outcomes as (event, error), in the order in which they were decided.
    fn take_outcomes(&mut self) -> Vec<(u64, Option<PublishError>)> {
        let outcomes = self.core.take_outcomes();
        let to_event_outcomes = |outcome: ResolvedBatch<Vec<u64>>| {
            let error = outcome.result.err();
            outcome.waiters.into_iter().map(move |waiter| (waiter, error.clone())).collect::<Vec<_>>()
        };
        outcomes.into_iter().flat_map(to_event_outcomes).collect()
    }

    fn take_acked_events(&mut self) -> Vec<u64> {
        self.take_outcomes()
            .into_iter()
            .filter(|(_, error)| error.is_none())
            .map(|(event, _)| event)
            .collect()
    }
}

/// Returns the producer id, sequence and event numbers of a request.
fn decode_request(request: &PublishBatchesRequest) -> (i64, i32, Vec<u64>) {
    let records = decode_batch(request.batch.clone(), &BatchLimits::DEFAULT).unwrap();
    let producer = records.info().producer.unwrap();
    let event_numbers = records
        .map(|record| u64::from_be_bytes(record.event.value.unwrap().as_ref().try_into().unwrap()))
        .collect();
    (producer.id.0, producer.base_sequence.get(), event_numbers)
}

fn ack_response(request: &PublishBatchesRequest, offset: u64, duplicate: bool) -> PublishBatchesResponse {
    let lane = v1::Lane {
        stream_id: 1,
        partition: request.partition,
        origin: Some(v1::Origin { region: 1, incarnation: 1 }),
    };
    let first_position = v1::Position {
        lane: Some(lane),
        offset,
        hlc: 1,
        regions: vec!["us".into()],
        ..v1::Position::default()
    };
    let events = decode_request(request).2.len() as u32;
    let published_batch = v1::PublishedBatch { first: Some(first_position), events, duplicate };
    PublishBatchesResponse {
        request_id: request.request_id,
        result: Some(BatchOutcome::Published(published_batch)),
        partitions: 0,
    }
}

#[test]
fn sends_immediately_until_in_flight_limit_then_batches() {
    let mut harness = Harness::new(1, 64 * 1024);
    harness.start_session();
    harness.core.on_connected(harness.now, NODE);
    for _ in 0..5 {
        harness.push_event();
        assert_eq!(harness.send().len(), 1);
    }
    for _ in 0..7 {
        harness.push_event();
    }
    assert!(harness.send().is_empty(), "five batches are in flight");
    let first_request = PublishBatchesRequest { request_id: 1, ..PublishBatchesRequest::default() };
    // The first response frees a slot, and all queued events are sent as one batch.
    let mut response = single_event_ack(&first_request);
    response.request_id = 1;
    harness.core.on_response(harness.now, response);
    let next_requests = harness.send();
    assert_eq!(next_requests.len(), 1);
    assert_eq!(decode_request(&next_requests[0]), (0, 5, vec![5, 6, 7, 8, 9, 10, 11]));
}

fn single_event_ack(request: &PublishBatchesRequest) -> PublishBatchesResponse {
    let lane =
        v1::Lane { stream_id: 1, partition: 0, origin: Some(v1::Origin { region: 1, incarnation: 1 }) };
    let first_position = v1::Position { lane: Some(lane), offset: 0, hlc: 1, ..v1::Position::default() };
    let published_batch = v1::PublishedBatch { first: Some(first_position), events: 1, duplicate: false };
    PublishBatchesResponse {
        request_id: request.request_id,
        result: Some(BatchOutcome::Published(published_batch)),
        partitions: 0,
    }
}

#[test]
fn closes_full_batches_and_spreads_keyless_events_round_robin() {
    let mut harness = Harness::new(3, 200);
    harness.start_session();
    harness.core.on_connected(harness.now, NODE);
    for _ in 0..30 {
        harness.push_event();
    }
    let requests = harness.send();
    assert!(requests.iter().all(|request| request.batch.len() <= 200));
    let mut partitions: Vec<u32> = requests.iter().map(|request| request.partition).collect();
    partitions.sort_unstable();
    partitions.dedup();
    assert_eq!(partitions, [0, 1, 2]);
    let mut events: Vec<u64> = requests.iter().flat_map(|request| decode_request(request).2).collect();
    events.sort_unstable();
    assert_eq!(events, (0..30).collect::<Vec<_>>());
}

#[test]
fn resends_identical_batches_in_order_after_disconnect() {
    let mut harness = Harness::new_connected();
    (0..3).for_each(|_| _ = harness.push_event());
    let original_requests = harness.send();
    harness.core.on_disconnected(NODE, None);
    harness.push_event();
    assert!(harness.send().is_empty(), "nobody to send to");
    harness.core.on_connected(harness.now, NODE);
    let resent_requests = harness.send();
    assert_eq!(resent_requests.len(), 4);
    for (original, resent) in original_requests.iter().zip(&resent_requests) {
        assert_eq!(original.batch, resent.batch);
        assert_ne!(original.request_id, resent.request_id);
    }
    for (offset, request) in resent_requests.iter().enumerate() {
        harness.ack(request, offset as u64);
    }
    assert_eq!(harness.take_acked_events(), [0, 1, 2, 3]);
}

#[test]
fn in_flight_limit_counts_from_oldest_unacked_batch() {
    let mut harness = Harness::new_connected();
    (0..10).for_each(|_| _ = harness.push_event());
    let first_requests = harness.send();
    assert_eq!(first_requests.len(), 5);
    // Acknowledge all but the oldest batch. The server deduplicates only the last five batches, so sending more now
    // would make a retry of the oldest unsafe.
    for (offset, request) in first_requests.iter().enumerate().skip(1) {
        harness.ack(request, offset as u64);
    }
    assert!(harness.send().is_empty());
    harness.ack(&first_requests[0], 0);
    assert_eq!(harness.send().len(), 5);
}

#[test]
fn transient_error_resends_batch_and_its_successors() {
    let mut harness = Harness::new_connected();
    (0..3).for_each(|_| _ = harness.push_event());
    let requests = harness.send();
    harness.reject(&requests[0], Reason::Overloaded);
    harness.advance(Duration::from_secs(3));
    assert!(harness.send().is_empty(), "two answers are still to come");
    harness.reject(&requests[1], Reason::OutOfSequence);
    harness.reject(&requests[2], Reason::OutOfSequence);
    harness.advance(Duration::from_secs(3));
    let resent_requests = harness.send();
    assert_eq!(resent_requests.iter().map(|r| decode_request(r).1).collect::<Vec<_>>(), [0, 1, 2]);
    resent_requests.iter().enumerate().for_each(|(offset, request)| harness.ack(request, offset as u64));
    assert_eq!(harness.take_acked_events(), [0, 1, 2]);
}

#[test]
fn transient_error_on_first_batch_does_not_expire_session() {
    let mut harness = Harness::new_connected();
    (0..2).for_each(|_| _ = harness.push_event());
    let requests = harness.send();
    harness.reject(&requests[0], Reason::Overloaded);
    // The server does not know the producer, and sees a non-zero sequence.
    harness.reject(&requests[1], Reason::ProducerExpired);
    harness.advance(Duration::from_secs(3));
    let resent_requests = harness.send();
    resent_requests.iter().enumerate().for_each(|(offset, request)| harness.ack(request, offset as u64));
    assert_eq!(harness.take_acked_events(), [0, 1]);
}

#[test]
fn honours_retry_after() {
    let mut harness = Harness::new_connected();
    harness.push_event();
    let request = harness.send().remove(0);
    let error = ApiError::new(Reason::Overloaded, "later").retry_after(Duration::from_secs(9));
    let result = Some(BatchOutcome::Error(error.into()));
    harness.core.on_response(
        harness.now,
        PublishBatchesResponse { request_id: request.request_id, result, partitions: 0 },
    );
    harness.advance(Duration::from_millis(8900));
    assert!(harness.send().is_empty());
    assert!(harness.core.next_deadline().is_some_and(|at| at > harness.now));
    harness.advance(Duration::from_millis(200));
    assert_eq!(harness.send().len(), 1);
}

#[test]
fn failed_batch_fails_later_batches_only() {
    let mut harness = Harness::new_connected();
    (0..7).for_each(|_| _ = harness.push_event());
    let requests = harness.send();
    // The second batch is rejected before the first has a response, so there is no outcome yet.
    harness.reject(&requests[1], Reason::BadBatch);
    assert!(harness.take_outcomes().is_empty());
    harness.reject(&requests[2], Reason::OutOfSequence);
    harness.ack(&requests[0], 0);
    let outcomes = harness.take_outcomes();
    assert_eq!(outcomes[0], (0, None));
    assert!(matches!(&outcomes[1], (1, Some(PublishError::Refused { stored: Stored::No, .. }))));
    assert_eq!(outcomes.len(), 7);
    for (event, outcome) in outcomes.iter().enumerate().skip(2) {
        let (number, Some(PublishError::Abandoned { stored: Stored::No, .. })) = outcome else {
            panic!("{outcome:?}")
        };
        assert_eq!(*number, event as u64);
    }
    // Later events use a new session, and are sent once the old responses have arrived.
    harness.push_event();
    assert!(harness.core.needs_producer_session());
    harness.start_session();
    assert!(harness.send().is_empty(), "batches 4 and 5 are still out");
    harness.reject(&requests[3], Reason::OutOfSequence);
    harness.reject(&requests[4], Reason::OutOfSequence);
    harness.advance(Duration::ZERO);
    let next_requests = harness.send();
    assert_eq!(decode_request(&next_requests[0]), (1, 0, vec![7]));
}

#[test]
fn expired_session_reports_whether_batch_may_be_stored() {
    for (disconnects, stored) in [(false, Stored::No), (true, Stored::Unknown)] {
        let mut harness = Harness::new_connected();
        harness.push_event();
        let mut request = harness.send().remove(0);
        if disconnects {
            harness.core.on_disconnected(NODE, None);
            harness.core.on_connected(harness.now, NODE);
            request = harness.send().remove(0);
        }
        harness.reject(&request, Reason::ProducerExpired);
        let outcomes = harness.take_outcomes();
        assert!(
            matches!(&outcomes[0].1, Some(PublishError::ProducerExpired { stored: s, .. }) if *s == stored),
            "{outcomes:?}"
        );
    }
}

#[test]
fn out_of_sequence_on_oldest_batch_is_not_retried() {
    let mut harness = Harness::new_connected();
    harness.push_event();
    let request = harness.send().remove(0);
    harness.reject(&request, Reason::OutOfSequence);
    assert!(matches!(harness.take_outcomes()[0].1, Some(PublishError::OutOfSequence { .. })));
}

#[test]
fn fenced_producer_stops() {
    let mut harness = Harness::new_connected();
    harness.push_event();
    harness.push_event();
    let requests = harness.send();
    harness.reject(&requests[0], Reason::ProducerFenced);
    let outcomes = harness.take_outcomes();
    assert_eq!(outcomes.len(), 2);
    assert!(matches!(outcomes[1].1, Some(PublishError::ProducerFenced { .. })));
    let event = Event { value: Some(Bytes::new()), timestamp: Timestamp(1), ..Event::default() };
    let result = harness.core.push(harness.now, &event, None, 9);
    assert!(matches!(result, Err(PublishError::ProducerFenced { .. })));
}

#[test]
fn progress_timeout_stops_publisher_and_reports_unacked_events() {
    let mut harness = Harness::new_connected();
    harness.advance(Duration::from_secs(500));
    (0..7).for_each(|_| _ = harness.push_event());
    let requests = harness.send();
    harness.advance(Duration::from_secs(100));
    harness.ack(&requests[0], 0);
    harness.advance(Duration::from_secs(119));
    assert!(harness.core.fatal_error().is_none(), "progress was made 119 s ago");
    harness.core.on_transient_error(NODE, &CallFailure::from_transport_failure("connection refused"));
    harness.advance(Duration::from_secs(1));
    let outcomes = harness.take_outcomes();
    let Some(PublishError::Stalled { events, sent: sent_records, last, stored, .. }) = &outcomes[1].1 else {
        panic!("{outcomes:?}")
    };
    assert_eq!(
        (*events, *sent_records, last.as_str(), *stored),
        (6, 4, "connection refused", Stored::Unknown)
    );
    assert!(matches!(outcomes[6].1, Some(PublishError::Stalled { stored: Stored::No, .. })));
}

#[test]
fn detects_unresponsive_connection() {
    let mut harness = Harness::new_connected();
    harness.advance(Duration::from_secs(100));
    assert!(!harness.core.is_timed_out(harness.now, NODE), "no request was sent");
    harness.push_event();
    harness.send();
    harness.advance(Duration::from_secs(39));
    assert!(!harness.core.is_timed_out(harness.now, NODE));
    harness.advance(Duration::from_secs(1));
    assert!(harness.core.is_timed_out(harness.now, NODE));
}

#[test]
fn idle_partition_starts_new_session() {
    let mut harness = Harness::new_connected();
    harness.push_event();
    let request = harness.send().remove(0);
    harness.ack(&request, 0);
    harness.advance(Duration::from_secs(1799));
    harness.push_event();
    let request = harness.send().remove(0);
    assert_eq!(decode_request(&request), (0, 1, vec![1]));
    harness.ack(&request, 1);
    harness.advance(Duration::from_secs(1800));
    harness.push_event();
    assert!(harness.send().is_empty());
    assert!(harness.core.needs_producer_session());
    harness.start_session();
    assert_eq!(decode_request(&harness.send()[0]), (1, 0, vec![2]));
}

#[test]
fn rejects_only_the_event_that_exceeds_a_limit() {
    let mut harness = Harness::new_connected();
    let oversized_value = Bytes::from(vec![0; meridian_types::limits::EVENT_BYTES + 1]);
    let event = Event { value: Some(oversized_value), timestamp: Timestamp(1), ..Event::default() };
    let result = harness.core.push(harness.now, &event, None, 9);
    assert!(matches!(result, Err(PublishError::Event(_))), "{result:?}");
    let small_event = Event { value: None, timestamp: Timestamp(1), ..Event::default() };
    let missing_partition_result =
        harness.core.push(harness.now, &small_event, Some(meridian_types::Partition(1)), 9);
    assert!(matches!(missing_partition_result, Err(PublishError::NoSuchPartition { partitions: 1, .. })));
    assert_eq!(harness.core.pending_event_count(), 0);
    assert!(!harness.core.can_send(harness.now, NODE), "nothing is to be sent");
    let event_number = harness.push_event();
    assert_eq!(decode_request(&harness.send()[0]).2, [event_number]);
}

#[test]
fn accepts_events_up_to_stream_size_limit() {
    let mut harness = Harness::new_connected();
    let settings = PublisherSettings { max_event_bytes: 5 << 20, ..settings(1, 1) };
    harness.core = PublisherCore::new(settings, harness.now, StdRng::seed_from_u64(1));
    harness.start_session();
    harness.core.on_connected(harness.now, NODE);
    let event_of_size = |bytes: usize| Event { value: Some(Bytes::from(vec![0; bytes])), ..Event::default() };
    let result = harness.core.push(harness.now, &event_of_size((5 << 20) + 1), None, 0);
    assert!(matches!(result, Err(PublishError::Event(_))), "{result:?}");
    harness.core.push(harness.now, &event_of_size(5 << 20), None, 1).unwrap();
    let sent_records =
        decode_batch(harness.send()[0].batch.clone(), &BatchLimits::FOR_STORED_BATCHES).unwrap();
    assert_eq!(sent_records.map(|record| record.event.payload_bytes()).collect::<Vec<_>>(), [5 << 20]);
}

/// Creates a ready harness that is also connected to a second node.
fn two_node_harness() -> Harness {
    let mut harness = Harness::new_connected();
    harness.core.on_connected(harness.now, OTHER_NODE);
    harness.core.set_target_nodes(harness.now, &[NODE], true);
    harness
}

impl Harness {
    fn send_to(&mut self, node: NodeIndex) -> Vec<PublishBatchesRequest> {
        std::iter::from_fn(|| self.core.next_request(self.now, node)).collect()
    }

    fn set_leader(&mut self, node: NodeIndex) {
        self.core.set_target_nodes(self.now, &[node], true);
    }
}

fn sequences(requests: &[PublishBatchesRequest]) -> Vec<i32> {
    requests.iter().map(|request| decode_request(request).1).collect()
}

#[test]
fn switches_leader_after_in_flight_requests_complete() {
    let mut harness = two_node_harness();
    (0..3).for_each(|_| _ = harness.push_event());
    let old_leader_requests = harness.send_to(NODE);
    harness.set_leader(OTHER_NODE);
    harness.push_event();
    assert!(harness.send_to(OTHER_NODE).is_empty(), "three are still at the old leader");
    assert!(harness.send_to(NODE).is_empty(), "nothing new goes to it");
    harness.ack(&old_leader_requests[0], 0);
    harness.reject(&old_leader_requests[1], Reason::NotLeader);
    assert!(harness.core.take_leader_refresh_flag());
    harness.advance(Duration::from_millis(100));
    assert!(harness.send_to(OTHER_NODE).is_empty(), "one is still there");
    harness.reject(&old_leader_requests[2], Reason::OutOfSequence);
    harness.advance(Duration::from_millis(100));
    let new_leader_requests = harness.send_to(OTHER_NODE);
    assert_eq!(sequences(&new_leader_requests), [1, 2, 3]);
    assert_eq!(
        (&new_leader_requests[0].batch, &new_leader_requests[1].batch),
        (&old_leader_requests[1].batch, &old_leader_requests[2].batch)
    );
    assert!(harness.core.is_connection_unneeded(NODE));
    new_leader_requests.iter().zip(1..).for_each(|(request, offset)| harness.ack(request, offset));
    assert_eq!(harness.take_acked_events(), [0, 1, 2, 3]);
}

#[test]
fn abandons_hung_leader_and_ignores_its_late_responses() {
    let mut harness = two_node_harness();
    (0..2).for_each(|_| _ = harness.push_event());
    let old_leader_requests = harness.send_to(NODE);
    assert!(!harness.core.take_leader_refresh_flag());
    harness.advance(Duration::from_millis(300));
    assert!(harness.core.take_leader_refresh_flag(), "the leaders need a refresh");
    harness.advance(Duration::from_millis(200));
    assert!(!harness.core.take_leader_refresh_flag(), "the leaders were just refreshed");
    harness.set_leader(OTHER_NODE);
    harness.advance(Duration::ZERO);
    let new_leader_requests = harness.send_to(OTHER_NODE);
    assert_eq!(sequences(&new_leader_requests), [0, 1]);
    assert!(
        harness.core.is_connection_unneeded(NODE),
        "what was left there would be in the way of what goes there next"
    );
    // Whether the old leader stored the batches or not, its responses do not apply to the resent requests.
    harness.ack(&old_leader_requests[0], 70);
    harness.reject(&old_leader_requests[1], Reason::NotLeader);
    assert!(harness.take_outcomes().is_empty());
    new_leader_requests.iter().zip(0..).for_each(|(request, offset)| harness.ack(request, offset));
    assert_eq!(harness.take_acked_events(), [0, 1]);
}

#[test]
fn waits_briefly_for_responsive_deposed_leader() {
    let mut harness = two_node_harness();
    (0..2).for_each(|_| _ = harness.push_event());
    let old_leader_requests = harness.send_to(NODE);
    harness.ack(&old_leader_requests[0], 0);
    harness.set_leader(OTHER_NODE);
    harness.advance(Duration::from_millis(299));
    assert!(harness.send_to(OTHER_NODE).is_empty(), "its answer may be on the way");
    harness.advance(Duration::from_millis(1));
    assert_eq!(sequences(&harness.send_to(OTHER_NODE)), [1], "it has become silent");
}

#[test]
fn abandons_old_leader_even_if_it_serves_other_partitions() {
    let mut harness = Harness::new(2, 1);
    harness.start_session();
    harness.core.set_target_nodes(harness.now, &[NODE, NODE], true);
    harness.core.on_connected(harness.now, NODE);
    harness.core.on_connected(harness.now, OTHER_NODE);
    (0..2).for_each(|_| _ = harness.push_event());
    let old_leader_requests = harness.send_to(NODE);
    harness.core.set_target_nodes(harness.now, &[OTHER_NODE, NODE], true);
    harness.advance(Duration::from_millis(290));
    harness.ack(&old_leader_requests[1], 0);
    harness.push_event();
    harness.push_event();
    let later_requests = harness.send_to(NODE);
    harness.advance(Duration::from_millis(209));
    assert!(!later_requests.is_empty() && harness.send_to(OTHER_NODE).is_empty());
    harness.advance(Duration::from_millis(1));
    assert_eq!(decode_request(&harness.send_to(OTHER_NODE)[0]).2, decode_request(&old_leader_requests[0]).2);
}

#[test]
fn disconnect_affects_only_that_nodes_partitions() {
    let mut harness = Harness::new(2, 1);
    harness.start_session();
    harness.core.set_target_nodes(harness.now, &[NODE, OTHER_NODE], true);
    harness.core.on_connected(harness.now, NODE);
    harness.core.on_connected(harness.now, OTHER_NODE);
    (0..2).for_each(|_| _ = harness.push_event());
    let (first_requests, other_requests) = (harness.send_to(NODE), harness.send_to(OTHER_NODE));
    assert_eq!((first_requests[0].partition, other_requests[0].partition), (0, 1));
    harness.core.on_disconnected(NODE, None);
    assert_eq!(harness.core.nodes_to_connect(harness.now), [NODE]);
    harness.core.set_target_nodes(harness.now, &[OTHER_NODE, OTHER_NODE], true);
    assert!(harness.core.nodes_to_connect(harness.now).is_empty());
    let resent_requests = harness.send_to(OTHER_NODE);
    assert_eq!((resent_requests.len(), &resent_requests[0].batch), (1, &first_requests[0].batch));
    harness.ack(&other_requests[0], 0);
    harness.ack(&resent_requests[0], 0);
    assert_eq!(harness.take_acked_events(), [1, 0]);
}

#[test]
fn retries_sequence_errors_from_possibly_deposed_leader() {
    for (reason, recovers) in [(Reason::OutOfSequence, true), (Reason::ProducerExpired, false)] {
        let mut harness = two_node_harness();
        harness.push_event();
        let first_requests = harness.send_to(NODE);
        harness.ack(&first_requests[0], 0);
        harness.take_acked_events();
        harness.push_event();
        for attempt in 0.. {
            let Some(request) = harness.send_to(NODE).pop() else { panic!("try {attempt}") };
            assert_eq!(decode_request(&request).1, 1);
            if recovers && attempt == 3 {
                harness.ack(&request, 1);
                assert_eq!(harness.take_acked_events(), [1]);
                break;
            }
            harness.reject(&request, reason);
            if !recovers && let Some((event, error)) = harness.take_outcomes().pop() {
                assert!(matches!(error, Some(PublishError::ProducerExpired { .. })), "{error:?}");
                assert!(event == 1 && attempt > 2);
                break;
            }
            assert!(harness.core.take_leader_refresh_flag(), "is it the leader at all?");
            harness.advance(Duration::from_secs(2));
        }
    }
}
