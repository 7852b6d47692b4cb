//! Tests of a stream that is deleted and recreated while clients publish to it or read it.

use meridian_sdk::{
    Client, ClientOptions, ConsumeError, ConsumerOptions, Event, Item, PublisherOptions, StartFrom,
};
use meridian_types::{Cursor, StreamId};
use meridian_wire::Reason::*;
use meridian_wire::v1;
use meridian_wire::v1::subscribe_start::From;

use crate::support::*;

async fn delete(node: &TestNode, stream: &str) -> v1::DeleteStreamResponse {
    let request = v1::DeleteStreamRequest { stream: Some(stream_ref(stream)), timeout_ms: 0, stream_id: 0 };
    node.streams().delete_stream(request).await.unwrap().into_inner()
}

fn client(node: &TestNode) -> Client {
    Client::connect(vec![node.config.listen.client.to_string()], ClientOptions::default()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_stream_id_reports_recreation() {
    let node = TestNode::start().await;
    let old = node.create_stream("a", 2).await.id;
    let producer = node.init_producer().await;
    let batch = |sequence| batch_request("a", 1, batch_of(&["x"], Some((producer, 0, sequence))));
    node.publish_batch(batch(0)).await.unwrap();
    assert_eq!(delete(&node, "a").await.unheard, []);
    let stale = v1::PublishRequest { stream_id: old, ..publish_request("a", vec![value_event("x")]) };
    assert_reason(node.publish(stale.clone()).await, StreamNotFound, "deleted, and not created again");
    let new = node.create_stream("a", 2).await.id;

    let error = assert_reason(node.publish(stale.clone()).await, StreamRecreated, "publish");
    assert_eq!(
        (error.metadata["stream_id"].as_str(), error.metadata["partitions"].as_str()),
        (&*new.to_string(), "2")
    );
    assert!(error.message.contains("deleted and created again"), "{error}");
    let stale_batch = v1::PublishBatchesRequest { stream_id: old, ..batch(1) };
    assert_reason(node.publish_batch(stale_batch).await, StreamRecreated, "a batch");
    // A client that sends no stream id gets `ProducerExpired`, with a message that explains the recreation.
    let error = assert_reason(
        node.publish_batch(batch(1)).await,
        ProducerExpired,
        "a batch of a producer that began before",
    );
    assert!(error.message.contains("deleted and created again"), "{error}");
    assert_eq!(node.end_offset("a", 1).await, 0, "none of it is stored");
    let current = v1::PublishRequest { stream_id: new, ..stale };
    node.publish(current.clone()).await.unwrap();
    let unknown = v1::PublishRequest { stream_id: new + 1, ..current };
    assert_reason(node.publish(unknown).await, StreamNotFound, "an unknown stream");

    let subscribe = async |stream_id| {
        let from = Some(From::Cursor(Cursor::start(StreamId(old)).to_bytes().into()));
        let start = v1::SubscribeStart {
            stream: Some(stream_ref("a")),
            from,
            credit_bytes: 1,
            stream_id,
            ..Default::default()
        };
        let start = v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start)) };
        node.events().subscribe(tokio_stream::once(start)).await.map(|_| ()).map_err(api_error)
    };
    let error = assert_reason(subscribe(0).await, BadCursor, "a cursor of the deleted one");
    assert!(error.message.contains("deleted and created again"), "{error}");
    assert_reason(subscribe(old).await, StreamRecreated, "and its id");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_continues_and_consumer_gets_error() {
    let node = TestNode::start().await;
    let old = StreamId(node.create_stream("a", 2).await.id);
    let client = client(&node);
    let publisher = client.publisher("a", PublisherOptions::default()).await.unwrap();
    let mut consumer = client.consumer("a", ConsumerOptions::default()).unwrap();
    let send = async |value: &str| {
        publisher.send(Event::new(value.to_owned()).with_key("k")).await.unwrap().await.unwrap()
    };
    assert_eq!(send("before").await.lane.stream, old);
    while !matches!(consumer.next().await.unwrap(), Item::Event(_)) {}

    delete(&node, "a").await;
    let new = StreamId(node.create_stream("a", 2).await.id);
    let acks = [send("after").await, send("later").await];
    assert_eq!(acks.map(|ack| (ack.lane.stream, ack.offset.0)), [(new, 0), (new, 1)]);

    let error = loop {
        if let Err(error) = consumer.next().await {
            break error;
        }
    };
    assert_eq!(error, ConsumeError::OtherStream { expected: old, found: new });
    let from = StartFrom::Cursor(Cursor::start(old));
    let mut late = client.consumer("a", ConsumerOptions { from, ..ConsumerOptions::default() }).unwrap();
    assert_eq!(late.next().await, Err(ConsumeError::OtherStream { expected: old, found: new }));
}
