//! Tests the conversion of ordinary and ordered streams to home streams, as Meridian clients see it.

use std::cell::Cell;
use std::time::Duration;

use meridian_sdk::{Event, GroupOptions, PublisherOptions};
use meridian_types::{Cursor, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::{Format, From};
use meridian_wire::{ApiError, v1};

use crate::add_partitions::increase_partitions;
use crate::homes::{client, complete_jobs, get_stream, next_group_value, origin_and_offset, read, subscribe};
use crate::kafka_client::add_kafka_listener;
use crate::link_controls::{pause, resume};
use crate::subscribe::from_earliest;
use crate::support::*;
use crate::survival::survive;

pub const STREAM: &str = "orders";
const US: Origin = Origin::first(RegionId(1));
const EU: Origin = Origin::first(RegionId(2));

/// Starts regions with an ordinary stream that has one partition.
pub async fn start(regions: &[&str]) -> Vec<TestNode> {
    let nodes = Box::pin(TestNode::start_regions(regions, add_kafka_listener)).await;
    nodes[0].create_stream(STREAM, 1).await;
    nodes
}

pub async fn convert_to(node: &TestNode, kind: v1::StreamKind, home: &str) -> Result<(), ApiError> {
    let request =
        v1::ConvertStreamRequest { stream: Some(stream_ref(STREAM)), kind: kind.into(), home: home.into() };
    node.topology().convert_stream(request).await.map(drop).map_err(api_error)
}

pub async fn convert(node: &TestNode, home: &str) -> Result<(), ApiError> {
    convert_to(node, v1::StreamKind::Home, home).await
}

pub async fn cursor(node: &TestNode, us: u64, eu: u64) -> bytes::Bytes {
    let mut cursor = Cursor::start(StreamId(get_stream(node).await.unwrap().id));
    cursor.set(US, Partition(0), Offset(us));
    cursor.set(EU, Partition(0), Offset(eu));
    cursor.to_bytes().into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cursors_and_retries_survive() {
    simulate!();
    let nodes = start(&["us", "eu"]).await;
    let (us, eu, id) = (&nodes[0], &nodes[1], nodes[0].init_producer().await);
    let publish = async |sequence: i32| {
        let batch = batch_of(&[format!("us{sequence}").as_str()], Some((id, 0, sequence)));
        let published = us.publish_batch(batch_request(STREAM, 0, batch)).await.unwrap();
        (origin_and_offset(&published.first.unwrap()), published.duplicate)
    };
    assert_eq!([publish(0).await, publish(1).await], [((US, 0), false), ((US, 1), false)]);
    eu.publish_values(STREAM, 0, &["eu0", "eu1"]).await;
    convert(us, "eu").await.unwrap();
    assert_eq!([publish(1).await, publish(2).await], [((US, 1), true), ((EU, 2), false)]);
    for node in &nodes {
        let mut reader = subscribe(node, from_earliest()).await;
        assert_eq!(read(&mut reader, 5).await, [["eu0", "eu1", "us0", "us1", "us2"]]);
        // This cursor is not a prefix of the new order.
        let mut reader = subscribe(node, From::Cursor(cursor(node, 1, 1).await)).await;
        assert_eq!(read(&mut reader, 3).await, [["eu1", "us1", "us2"]]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_reader_waits_for_the_history_that_its_region_lacks() {
    simulate!();
    let nodes = start(&["us", "eu", "ap"]).await;
    let mut reader = subscribe(&nodes[2], from_earliest()).await;
    pause(&nodes[2]).await;
    nodes[0].publish_values(STREAM, 0, &["before"]).await;
    convert(&nodes[0], "eu").await.unwrap();
    nodes[0].publish_values(STREAM, 0, &["after"]).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    resume(&nodes[2]).await;
    assert_eq!(read(&mut reader, 2).await, [["before", "after"]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_and_reader_continue_through_all_kinds_and_into_a_failover_domain() {
    simulate!();
    let nodes = start(&["us", "eu", "ap"]).await;
    let mut reader = subscribe(&nodes[2], from_earliest()).await;
    let publisher = client(&nodes[0]).publisher(STREAM, PublisherOptions::default()).await.unwrap();
    let (acknowledged, is_finished) = (Cell::new(0_usize), Cell::new(false));
    let publish = async {
        while !is_finished.get() {
            publisher.send(Event::new(acknowledged.get().to_string())).await.unwrap().await.unwrap();
            acknowledged.set(acknowledged.get() + 1);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let wait_for_progress = async || {
        let goal = acknowledged.get() + 3;
        wait_until("the publisher continues", async || acknowledged.get() >= goal).await;
    };
    let change = async {
        for kind in [v1::StreamKind::Home, v1::StreamKind::Ordered, v1::StreamKind::Home] {
            wait_for_progress().await;
            convert_to(&nodes[0], kind, "eu").await.unwrap();
        }
        for home in ["eu", "ap"] {
            survive(&nodes[0].config.listen.client.to_string(), home).await;
            wait_for_progress().await;
        }
        is_finished.set(true);
    };
    tokio::join!(Box::pin(publish), Box::pin(change));
    let values: Vec<String> = (0..acknowledged.get()).map(|number| number.to_string()).collect();
    assert_eq!(read(&mut reader, values.len()).await[0], values);
    assert_eq!(read(&mut subscribe(&nodes[1], from_earliest()).await, values.len()).await[0], values);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_and_queue_continue() {
    simulate!();
    let nodes = start(&["us", "eu"]).await;
    let (us, eu, us_client) = (&nodes[0], &nodes[1], client(&nodes[0]));
    let join = async || us_client.group_consumer(STREAM, "billing", GroupOptions::default()).await.unwrap();
    let mut member = join().await;
    us.publish_values(STREAM, 0, &["a"]).await;
    assert_eq!(next_group_value(&mut member).await, "a");
    assert_eq!(Vec::from_iter(complete_jobs(us, 1).await), ["a"]);
    member.commit().await.unwrap();
    member.close().await.unwrap();

    eu.publish_values(STREAM, 0, &["b"]).await;
    increase_partitions(us, STREAM, 2).await;
    us.publish_values(STREAM, 1, &["c"]).await;
    convert(us, "eu").await.unwrap();
    us.publish_values(STREAM, 0, &["d"]).await;
    let mut member = join().await;
    for value in ["b", "c", "d"] {
        assert_eq!(next_group_value(&mut member).await, value);
    }
    assert_eq!(Vec::from_iter(complete_jobs(us, 3).await), ["b", "c", "d"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latest_by_key_keeps_its_winners() {
    simulate!();
    let nodes = start(&["us", "eu"]).await;
    let publish = async |region: usize, key: &'static str, value: Option<&'static str>| {
        let event = v1::Event { key: Some(key.into()), value: value.map(Into::into), ..Default::default() };
        let results = nodes[region].publish(publish_request(STREAM, vec![event])).await.unwrap();
        assert!(published_position(&results[0]).is_some());
        // The next event gets a later time.
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    for key in ["deleted", "replaced", "replaced later"] {
        publish(1, key, Some("old")).await;
    }
    publish(0, "deleted", None).await;
    publish(0, "replaced", Some("new")).await;
    convert(&nodes[0], "us").await.unwrap();
    publish(1, "replaced later", Some("newest")).await;

    let (stream, format) = (Some(stream_ref(STREAM)), Format::Events.into());
    let request = v1::SubscribeStart { stream, format, latest_by_key: true, ..Default::default() };
    let (mut responses, mut values) =
        (nodes[0].events().read(request).await.unwrap().into_inner(), Vec::new());
    loop {
        match responses.message().await.unwrap().unwrap().response.unwrap() {
            Response::Events(events) => {
                values.extend(events.events.into_iter().map(|event| event.value.unwrap()))
            }
            Response::Mark(mark) if mark.caught_up => break,
            _ => {}
        }
    }
    assert_eq!(values, ["new", "newest"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_link_leaves_the_stream_ordinary() {
    simulate!();
    let nodes = start(&["us", "eu"]).await;
    pause(&nodes[1]).await;
    let error = convert(&nodes[0], "eu").await.unwrap_err();
    assert!(error.message.contains("paused"), "{error}");
    assert_eq!(get_stream(&nodes[0]).await.unwrap().home, None);
}
