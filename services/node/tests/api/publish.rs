//! Tests of publish responses.

use bytes::Bytes;
use meridian_types::{Partition, partition_for_key};
use meridian_wire::v1;

use crate::support::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returns_position_for_every_event() {
    let node = TestNode::start().await;
    let stream = node.create_stream("a", 4).await;
    let events: Vec<v1::Event> = (0..40)
        .map(|n| match n % 3 {
            0 => v1::Event {
                key: Some(Bytes::from(format!("k{}", n % 7))),
                ..event_with_value(&n.to_string())
            },
            1 => v1::Event { partition: Some(n % 4), ..event_with_value(&n.to_string()) },
            _ => event_with_value(&n.to_string()),
        })
        .collect();
    let mut end_offsets = [0u64; 4];
    let mut last_hlc = [0u64; 4];
    for _ in 0..3 {
        let results = node.publish(publish_request("a", events.clone())).await.unwrap();
        assert_eq!(results.len(), events.len(), "one result for each event, in their order");
        let mut keyless_partition = None;
        for (event, result) in events.iter().zip(&results) {
            let position = published_position(result).unwrap();
            let lane = position.lane.unwrap();
            assert_eq!(
                (lane.stream_id, lane.origin),
                (stream.id, Some(v1::Origin { region: 1, incarnation: 1 }))
            );
            match (event.partition, &event.key) {
                (Some(partition), _) => assert_eq!(lane.partition, partition),
                (None, Some(key)) => assert_eq!(Partition(lane.partition), partition_for_key(key, 4)),
                (None, None) => assert_eq!(*keyless_partition.get_or_insert(lane.partition), lane.partition),
            }
            let partition = lane.partition as usize;
            assert_eq!(position.offset, end_offsets[partition], "offsets without a gap");
            end_offsets[partition] += 1;
            assert!(position.hlc >= last_hlc[partition] && position.hlc > 0);
            last_hlc[partition] = position.hlc;
            assert_eq!(position.regions, ["us"]);
        }
    }
    for (partition, end) in (0..).zip(end_offsets) {
        assert_eq!(node.end_offset("a", partition).await, end);
    }
}

/// An error in one partition does not affect the others, because each event has its own result.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_failure_is_reported_per_event() {
    let node = TestNode::start().await;
    node.create_stream("a", 2).await;
    let event_for_partition = |partition| v1::Event { partition: Some(partition), ..event_with_value("x") };
    let results = node
        .publish(publish_request(
            "a",
            vec![
                event_for_partition(0),
                event_for_partition(9),
                event_for_partition(1),
                event_for_partition(9),
            ],
        ))
        .await
        .unwrap();
    assert_eq!(results.len(), 4);
    for (index, result) in results.into_iter().enumerate() {
        match result.result.unwrap() {
            v1::event_result::Result::Position(position) => {
                assert!(index % 2 == 0);
                assert_eq!((position.lane.unwrap().partition, position.offset), (index as u32 / 2, 0));
            }
            v1::event_result::Result::Error(error) => {
                assert!(index % 2 == 1);
                assert_eq!((error.reason.as_str(), error.code), ("NO_SUCH_PARTITION", 11));
            }
        }
    }
}

/// Responses are matched by request id, and batches keep their order within each lane.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_batches_keep_their_order() {
    let node = TestNode::start().await;
    node.create_stream("a", 3).await;
    let requests: Vec<_> = (0..600u64)
        .map(|id| v1::PublishBatchesRequest {
            request_id: id,
            ..batch_request("a", (id % 3) as u32, batch_of(&[&id.to_string(), "second"], None))
        })
        .collect();
    let mut responses =
        node.events().publish_batches(tokio_stream::iter(requests)).await.unwrap().into_inner();
    let mut acked_offsets = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        let Some(v1::publish_batches_response::Result::Published(published)) = response.result else {
            panic!("{response:?}")
        };
        assert_eq!((published.events, published.duplicate), (2, false));
        let first_position = published.first.unwrap();
        assert_eq!(u64::from(first_position.lane.unwrap().partition), response.request_id % 3);
        acked_offsets.push((response.request_id, first_position.offset));
    }
    acked_offsets.sort_unstable();
    let expected_offsets: Vec<_> = (0..600).map(|id| (id, id / 3 * 2)).collect();
    assert_eq!(acked_offsets, expected_offsets);
}

/// A call releases all of its publish memory budget, however many messages it sends and however long the stream name
/// is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_batch_stream_releases_its_budget() {
    let node = TestNode::start_with(|config| {
        config.limits.publish_bytes_in_flight = meridian_node::config::ByteSize::from_mib(16);
    })
    .await;
    let name = "n".repeat(249);
    node.create_stream(&name, 1).await;
    let (requests, request_stream) = tokio::sync::mpsc::channel(64);
    let request_stream = tokio_stream::wrappers::ReceiverStream::new(request_stream);
    let mut responses = node.events().publish_batches(request_stream).await.unwrap().into_inner();
    let batch = batch_of(&["x"], None);
    let sender_task = tokio::spawn({
        let name = name.clone();
        async move {
            for id in 0..5000 {
                let request =
                    v1::PublishBatchesRequest { request_id: id, ..batch_request(&name, 0, batch.clone()) };
                requests.send(request).await.unwrap();
            }
            requests
        }
    });
    for _ in 0..5000 {
        responses.message().await.unwrap().unwrap();
    }
    let _open_request_stream = sender_task.await.unwrap();
    wait_until("no bytes stay behind", async || {
        node.read_metric("meridian_request_bytes_in_hand").await == 0
    })
    .await;
}
