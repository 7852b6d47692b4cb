//! Tests of a stream that is deleted and recreated while clients publish to it or read it.

use meridian_sdk::{
    Client, ClientOptions, ConsumeError, ConsumerOptions, Event, Item, PublisherOptions, StartFrom,
};
use meridian_types::{Cursor, StreamId};
use meridian_wire::Reason::*;
use meridian_wire::v1;
use meridian_wire::v1::subscribe_start::From;

use crate::support::*;

async fn delete_stream(node: &TestNode, stream: &str) -> v1::DeleteStreamResponse {
    let request = v1::DeleteStreamRequest { stream: Some(stream_ref(stream)), timeout_ms: 0, stream_id: 0 };
    node.streams().delete_stream(request).await.unwrap().into_inner()
}

fn client(node: &TestNode) -> Client {
    Client::connect(vec![node.config.listen.client.to_string()], ClientOptions::default()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_stream_id_reports_recreation() {
    let node = TestNode::start().await;
    let old_stream_id = node.create_stream("a", 2).await.id;
    let producer = node.init_producer().await;
    let batch = |sequence| batch_request("a", 1, batch_of(&["x"], Some((producer, 0, sequence))));
    node.publish_batch(batch(0)).await.unwrap();
    assert_eq!(delete_stream(&node, "a").await.unheard, []);
    let stale_request =
        v1::PublishRequest { stream_id: old_stream_id, ..publish_request("a", vec![event_with_value("x")]) };
    assert_reason(
        node.publish(stale_request.clone()).await,
        StreamNotFound,
        "deleted, and not created again",
    );
    let new_stream_id = node.create_stream("a", 2).await.id;

    let error = assert_reason(node.publish(stale_request.clone()).await, StreamRecreated, "publish");
    assert_eq!(
        (error.metadata["stream_id"].as_str(), error.metadata["partitions"].as_str()),
        (&*new_stream_id.to_string(), "2")
    );
    assert!(error.message.contains("deleted and created again"), "{error}");
    let stale_batch = v1::PublishBatchesRequest { stream_id: old_stream_id, ..batch(1) };
    assert_reason(node.publish_batch(stale_batch).await, StreamRecreated, "a batch");
    // A client that sends no stream id gets `ProducerExpired`, with a message that explains the recreation.
    let error = assert_reason(
        node.publish_batch(batch(1)).await,
        ProducerExpired,
        "a batch of a producer that began before",
    );
    assert!(error.message.contains("deleted and created again"), "{error}");
    assert_eq!(node.end_offset("a", 1).await, 0, "none of it is stored");
    let current_request = v1::PublishRequest { stream_id: new_stream_id, ..stale_request };
    node.publish(current_request.clone()).await.unwrap();
    let unknown_id_request = v1::PublishRequest { stream_id: new_stream_id + 1, ..current_request };
    assert_reason(node.publish(unknown_id_request).await, StreamNotFound, "an unknown stream");

    let subscribe_with_id = async |stream_id| {
        let from = Some(From::Cursor(Cursor::start(StreamId(old_stream_id)).to_bytes().into()));
        let start_request = v1::SubscribeStart {
            stream: Some(stream_ref("a")),
            from,
            credit_bytes: 1,
            stream_id,
            ..Default::default()
        };
        let start_request =
            v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start_request)) };
        node.events().subscribe(tokio_stream::once(start_request)).await.map(|_| ()).map_err(api_error)
    };
    let error = assert_reason(subscribe_with_id(0).await, BadCursor, "a cursor of the deleted one");
    assert!(error.message.contains("deleted and created again"), "{error}");
    assert_reason(subscribe_with_id(old_stream_id).await, StreamRecreated, "and its id");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreation_fails_consumer_but_not_publisher() {
    let node = TestNode::start().await;
    let old_stream_id = StreamId(node.create_stream("a", 2).await.id);
    let client = client(&node);
    let publisher = client.publisher("a", PublisherOptions::default()).await.unwrap();
    let mut consumer = client.consumer("a", ConsumerOptions::default()).unwrap();
    let publish_value = async |value: &str| {
        publisher.send(Event::new(value.to_owned()).with_key("k")).await.unwrap().await.unwrap()
    };
    assert_eq!(publish_value("before").await.lane.stream, old_stream_id);
    while !matches!(consumer.next().await.unwrap(), Item::Event(_)) {}

    delete_stream(&node, "a").await;
    let new_stream_id = StreamId(node.create_stream("a", 2).await.id);
    let acks = [publish_value("after").await, publish_value("later").await];
    assert_eq!(acks.map(|ack| (ack.lane.stream, ack.offset.0)), [(new_stream_id, 0), (new_stream_id, 1)]);

    let error = loop {
        if let Err(error) = consumer.next().await {
            break error;
        }
    };
    assert_eq!(error, ConsumeError::OtherStream { expected: old_stream_id, found: new_stream_id });
    let from = StartFrom::Cursor(Cursor::start(old_stream_id));
    let mut late_consumer =
        client.consumer("a", ConsumerOptions { from, ..ConsumerOptions::default() }).unwrap();
    assert_eq!(
        late_consumer.next().await,
        Err(ConsumeError::OtherStream { expected: old_stream_id, found: new_stream_id })
    );
}
