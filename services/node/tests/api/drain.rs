//! Tests that a stopping node completes in-flight requests, rejects new ones, and keeps everything that it
//! acknowledged.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use meridian_wire::Reason::NotReady;
use meridian_wire::{ApiError, v1};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::*;

const PUBLISHER_COUNT: u32 = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_completes_in_flight_and_rejects_new_requests() {
    let mut node = TestNode::start().await;
    node.create_stream("a", 2).await;
    let health_request = HealthCheckRequest { service: String::new() };
    let mut health = HealthClient::new(node.connect()).watch(health_request).await.unwrap().into_inner();
    assert_eq!(health.message().await.unwrap().unwrap().status(), ServingStatus::Serving);

    // Publish single events in a loop over several connections.
    let is_stopping = Arc::new(AtomicBool::new(false));
    let active_publishers = Arc::new(AtomicUsize::new(0));
    let mut publishers = Vec::new();
    for number in 0..PUBLISHER_COUNT {
        let (channel, is_stopping, active_publishers) =
            (node.connect(), is_stopping.clone(), active_publishers.clone());
        publishers.push(tokio::spawn(async move {
            let mut acked_positions = Vec::new();
            let mut client = events(channel);
            loop {
                let event = v1::Event { partition: Some(number % 2), ..event_with_value("x") };
                match client.publish(publish_request("a", vec![event])).await {
                    Ok(response) => {
                        if acked_positions.is_empty() {
                            active_publishers.fetch_add(1, Ordering::SeqCst);
                        }
                        let results = response.into_inner().results;
                        acked_positions
                            .push((number % 2, published_position(&results[0]).expect("a position").offset));
                    }
                    Err(status) => {
                        assert!(is_stopping.load(Ordering::SeqCst), "refused before it stops: {status:?}");
                        // The request was rejected by the node, or by HTTP/2 before the node saw it. The checks below
                        // show that every accepted event was acknowledged.
                        let reason = ApiError::from_status(&status).map(|error| error.reason);
                        assert!(matches!(reason, None | Some(NotReady)), "{status:?}");
                        return acked_positions;
                    }
                }
            }
        }));
    }
    // Also publish on a streaming call that the client never closes.
    let (requests, request_stream) = tokio::sync::mpsc::channel(64);
    let request_stream = tokio_stream::wrappers::ReceiverStream::new(request_stream);
    let mut responses = events(node.connect()).publish_batches(request_stream).await.unwrap().into_inner();
    let batch_sender_task = tokio::spawn(async move {
        let mut sent_batches = 0u64;
        loop {
            let batch = batch_request("a", (sent_batches % 2) as u32, batch_of(&["y"], None));
            if requests.send(v1::PublishBatchesRequest { request_id: sent_batches, ..batch }).await.is_err() {
                return;
            }
            sent_batches += 1;
        }
    });
    let published = Arc::new(AtomicUsize::new(0));
    let published_count = published.clone();
    let batch_ack_task = tokio::spawn(async move {
        let mut acked_positions = Vec::new();
        loop {
            match responses.message().await {
                Ok(Some(response)) => match response.result.unwrap() {
                    v1::publish_batches_response::Result::Published(published) => {
                        published_count.fetch_add(1, Ordering::SeqCst);
                        let first_position = published.first.unwrap();
                        acked_positions.push((first_position.lane.unwrap().partition, first_position.offset));
                    }
                    v1::publish_batches_response::Result::Error(error) => {
                        assert_eq!(error.reason, "NOT_READY");
                    }
                },
                Ok(None) => panic!("the stream ended without an error"),
                Err(status) => return (acked_positions, api_error(status)),
            }
        }
    });
    // Also keep a subscription open.
    let subscribe_start =
        v1::SubscribeStart { stream: Some(stream_ref("a")), credit_bytes: 1 << 30, ..Default::default() };
    let subscribe_start =
        v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(subscribe_start)) };
    let request_stream = tokio_stream::StreamExt::chain(
        tokio_stream::once(subscribe_start),
        tokio_stream::pending::<v1::SubscribeRequest>(),
    );
    let mut subscription = events(node.connect()).subscribe(request_stream).await.unwrap().into_inner();
    let subscription_task = tokio::spawn(async move {
        loop {
            match subscription.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the subscription ended without an error"),
                Err(status) => return api_error(status),
            }
        }
    });

    wait_until("every publisher is under way", async || {
        active_publishers.load(Ordering::SeqCst) == PUBLISHER_COUNT as usize
            && published.load(Ordering::SeqCst) > 10
    })
    .await;
    is_stopping.store(true, Ordering::SeqCst);
    let stop_requested_at = std::time::Instant::now();
    node.request_stop();
    assert_eq!(health.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    drop(health);
    let (mut acked_positions, end_offset) = batch_ack_task.await.unwrap();
    assert_eq!(end_offset.reason, NotReady, "{end_offset}");
    assert!(acked_positions.len() > 10, "{}", acked_positions.len());
    assert_eq!(subscription_task.await.unwrap().reason, NotReady);
    for publisher in publishers {
        let offsets = publisher.await.unwrap();
        assert!(!offsets.is_empty());
        acked_positions.extend(offsets);
    }
    node.wait_stopped().await;
    assert!(
        stop_requested_at.elapsed() < Duration::from_secs(30),
        "nobody held it up: {:?}",
        stop_requested_at.elapsed()
    );
    batch_sender_task.abort();

    let distinct_positions: BTreeSet<_> = acked_positions.iter().collect();
    assert_eq!(distinct_positions.len(), acked_positions.len(), "no offset is given twice");
    node.restart().await;
    let stored_events = node.end_offset("a", 0).await + node.end_offset("a", 1).await;
    assert_eq!(stored_events, acked_positions.len() as u64, "what was taken was answered");
    for partition in 0..2 {
        let end_offset = node.end_offset("a", partition).await;
        let last_acked_offset =
            acked_positions.iter().filter(|(p, _)| *p == partition).map(|(_, offset)| *offset).max();
        assert!(
            end_offset > last_acked_offset.unwrap(),
            "partition {partition} ends at {end_offset}, {last_acked_offset:?} was acknowledged"
        );
        let request = v1::ListLanesRequest { stream: Some(stream_ref("a")), this_node_only: false };
        let lanes = node.cluster().list_lanes(request).await.unwrap().into_inner().lanes;
        let lane = lanes.iter().find(|lane| lane.lane.unwrap().partition == partition).unwrap();
        let digest_request = v1::DigestLaneRequest {
            stream: Some(stream_ref("a")),
            lane: lane.lane,
            start: 0,
            end: end_offset,
        };
        let digest = node.cluster().digest_lane(digest_request).await.unwrap().into_inner();
        assert_eq!((digest.events, digest.damaged_at), (end_offset, None), "every one reads back");
    }
    node.publish_values("a", 0, &["after"]).await;
}
