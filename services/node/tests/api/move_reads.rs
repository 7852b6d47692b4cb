//! Tests that clients without retries notice nothing when their stream switches to other shards.

use std::cell::Cell;
use std::time::Duration;

use futures::future::join_all;
use meridian_types::{Cursor, Origin, Partition, RegionId, StreamId};
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::search_events_response::Response;
use meridian_wire::v1::search_service_client::SearchServiceClient;
use meridian_wire::{Reason, v1};
use tokio::time::sleep;

use crate::home_conversion::{STREAM, convert_to};
use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::peer_reads::{read_client, valid_read_call};
use crate::stream_moves::move_to_shards;
use crate::support::*;

/// Repeats `step`, with its number, while the stream moves there and back. Returns the number of steps.
async fn repeat_during_moves(node: &TestNode, mut step: impl AsyncFnMut(u64)) -> u64 {
    let (has_moved, mut count) = (Cell::new(false), 0);
    let moves = async {
        for shards in [2, 0] {
            move_to_shards(node, STREAM, shards).await;
        }
        has_moved.set(true);
    };
    let steps = async {
        while !has_moved.get() {
            step(count).await;
            count += 1;
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::join!(Box::pin(moves), Box::pin(steps));
    count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_without_idempotence_are_stored_once_and_in_order() {
    simulate!();
    let nodes = Box::pin(TestNode::start_regions(&["us", "eu"], add_kafka_listener)).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    us.create_stream(STREAM, 2).await;
    // The home learns of each switch before the region that forwards to it, or after.
    Box::pin(convert_to(us, v1::StreamKind::Home, "us")).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let mut kafka = KafkaClient::connect(eu).await;
    let step = async |number: u64| {
        for _ in 0..2 {
            kafka.send_produce(STREAM, batch_of(&["x"], None), -1, 30_000).await;
        }
        join_all(nodes.iter().map(|node| node.publish_values(STREAM, 1, &["x"]))).await;
        for offset in [2 * number, 2 * number + 1] {
            assert_eq!(kafka.receive_produce_response().await, Ok(offset.cast_signed()));
        }
    };
    let count = Box::pin(repeat_during_moves(us, step)).await;
    wait_until("each event is stored once", async || us.end_offset(STREAM, 1).await == 2 * count).await;
}

async fn count_by_search(node: &TestNode) -> usize {
    let request = v1::SearchEventsRequest { stream: Some(stream_ref(STREAM)), ..Default::default() };
    let mut responses =
        SearchServiceClient::new(node.channel.clone()).search_events(request).await.unwrap().into_inner();
    let mut count = 0;
    while let Some(message) = responses.message().await.unwrap() {
        if let Some(Response::Matches(matches)) = message.response {
            count += matches.events.len();
        }
    }
    count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lookups_and_searches_always_see_all_events() {
    simulate!();
    let node = Box::pin(TestNode::start_with(add_kafka_listener)).await;
    node.create_stream(STREAM, 2).await;
    node.publish_values(STREAM, 0, &["a", "b", "c"]).await;
    let mut kafka = KafkaClient::connect(&node).await;
    let step = async |_: u64| {
        let request = v1::LatestRequest { stream: Some(stream_ref(STREAM)) };
        let latest =
            Cursor::from_bytes(&node.events().latest(request).await.unwrap().into_inner().cursor).unwrap();
        assert_eq!(latest.next(Origin::first(RegionId(1)), Partition(0)).0, 3);
        let ends =
            tokio::join!(kafka.offset_at(STREAM, -1), node.end_offset(STREAM, 0), count_by_search(&node));
        assert_eq!(ends, (3, 3, 3));
    };
    Box::pin(repeat_during_moves(&node, step)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_delivers_each_event_once() {
    simulate!();
    let node = Box::pin(TestNode::start()).await;
    node.create_stream(STREAM, 1).await;
    let mut queues = QueueServiceClient::new(node.channel.clone());
    let step = async |number: u64| {
        node.publish_values(STREAM, 0, &["x"]).await;
        let (stream, group) = (Some(stream_ref(STREAM)), "jobs".to_owned());
        let receive = v1::ReceiveRequest {
            stream: stream.clone(),
            group: group.clone(),
            worker: "a".into(),
            max_events: 10,
            wait_ms: 20_000,
            ..Default::default()
        };
        let mut jobs = queues.receive(receive).await.unwrap().into_inner().events;
        assert_eq!(Vec::from_iter(jobs.iter().map(|job| job.event.as_ref().unwrap().offset)), [number]);
        let outcome = Some(v1::settlement::Outcome::Done(true));
        let settlements = vec![v1::Settlement { lease: jobs.remove(0).lease, outcome }];
        queues.settle(v1::SettleRequest { stream, group, settlements, ..Default::default() }).await.unwrap();
    };
    Box::pin(repeat_during_moves(&node, step)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_refuses_a_peer_that_has_another_generation() {
    simulate!();
    let node = Box::pin(TestNode::start()).await;
    let stream = StreamId(node.create_stream(STREAM, 1).await.id);
    node.publish_values(STREAM, 0, &["a"]).await;
    move_to_shards(&node, STREAM, 2).await;
    let lane = Some(
        meridian_types::Lane { stream, partition: Partition(0), origin: Origin::first(RegionId(1)) }.into(),
    );
    for (generation, expected) in [(0, Err(Reason::NotLeader)), (1, Ok(())), (2, Err(Reason::NotLeader))] {
        let call = Some(v1::ReadCall {
            generations: [(stream.0, generation)].into(),
            ..valid_read_call(&node).await
        });
        let request = v1::ReadLaneRequest { call, lane, max_bytes: 1024, ..Default::default() };
        let response = read_client(&node).read_lane(request).await;
        assert_eq!(response.map(drop).map_err(|status| api_error(status).reason), expected);
    }
}
