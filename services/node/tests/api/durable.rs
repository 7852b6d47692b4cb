//! Tests that an event is acknowledged once it is stored in as many regions as the publisher or the stream requires.

use meridian_wire::Reason::*;
use meridian_wire::{ApiError, v1};

use crate::support::*;

const SHORTLY: u64 = 300;
const IN_TIME: u64 = 60_000;

fn in_two() -> Option<v1::Durability> {
    Some(v1::Durability { level: v1::durability::Level::Regions.into(), regions: 2 })
}

fn one(stream: &str, deadline_ms: u64) -> v1::PublishRequest {
    v1::PublishRequest { durability: in_two(), deadline_ms, ..publish_of(stream, vec![value_event("x")]) }
}

fn of(results: &[v1::EventResult]) -> v1::Position {
    position(&results[0]).expect("the event is stored").clone()
}

/// The regions that have stored the event, and the number still missing.
fn there(position: &v1::Position) -> (Vec<&str>, u32) {
    (position.regions.iter().map(String::as_str).collect(), position.missing_regions)
}

async fn wait_on(
    node: &TestNode,
    position: &v1::Position,
    deadline_ms: u64,
) -> Result<v1::Position, ApiError> {
    let request = v1::AwaitDurableRequest {
        stream: Some(named("a")),
        position: Some(position.clone()),
        regions: 2,
        deadline_ms,
    };
    let answer = node.events().await_durable(request).await.map_err(refusal)?;
    Ok(answer.into_inner().position.expect("a position"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_waits_for_as_many_regions_as_it_is_to_be_in() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    us.create("a", 1).await;
    let both = of(&us.publish(one("a", IN_TIME)).await.unwrap());
    assert_eq!(there(&both), (vec!["us", "eu"], 0));
    let batch = |deadline_ms| v1::PublishBatchesRequest {
        durability: in_two(),
        deadline_ms,
        ..batch_request("a", 0, batch_of(&["y"], None))
    };
    assert_eq!(there(&us.batch(batch(IN_TIME)).await.unwrap().first.unwrap()), (vec!["us", "eu"], 0));

    let plain = of(&us.publish(publish_of("a", vec![value_event("z")])).await.unwrap());
    let now = wait_on(&us, &plain, IN_TIME).await.unwrap();
    assert_eq!((there(&now), now.offset, now.hlc), ((vec!["us", "eu"], 0), plain.offset, plain.hlc));
    let elsewhere = wait_on(&eu, &plain, IN_TIME).await.unwrap_err();
    assert!(elsewhere.reason == InvalidArgument && elsewhere.message.contains("in region us"), "{elsewhere}");
    let none = wait_on(&us, &v1::Position { offset: 99, ..plain }, SHORTLY).await.unwrap_err();
    assert_eq!(none.reason, InvalidArgument, "{none}");

    eu.tell_to_stop();
    eu.stopped().await;
    let late = of(&us.publish(one("a", SHORTLY)).await.unwrap());
    assert_eq!((there(&late), late.offset), ((vec!["us"], 1), 3), "stored, and never taken back");
    let published = us.batch(batch(SHORTLY)).await.unwrap();
    assert_eq!((there(&published.first.unwrap()), published.duplicate), ((vec!["us"], 1), false));
    assert_eq!(there(&wait_on(&us, &late, SHORTLY).await.unwrap()), (vec!["us"], 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_may_ask_for_more_than_its_publishers() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let settings = v1::StreamSettings { partitions: 1, min_regions: 2, ..v1::StreamSettings::default() };
    let create = |name, settings: &v1::StreamSettings| v1::CreateStreamRequest {
        stream: Some(named(name)),
        settings: Some(settings.clone()),
        timeout_ms: 0,
    };
    nodes[0].streams().create_stream(create("a", &settings)).await.unwrap();
    let plain = nodes[0].publish(publish_of("a", vec![value_event("x")])).await.unwrap();
    assert_eq!(there(&of(&plain)), (vec!["us", "eu"], 0));
    let more = v1::StreamSettings { min_regions: 3, ..settings };
    let refused = refusal(nodes[0].streams().create_stream(create("b", &more)).await.unwrap_err());
    assert!(refused.message.contains("number of regions (us, eu)"), "{refused}");
}
