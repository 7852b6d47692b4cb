//! Tests that an event is acknowledged once it is stored in as many regions as the publisher or the stream requires.

use meridian_types::{Clock as _, SystemClock};
use meridian_wire::Reason::*;
use meridian_wire::{ApiError, v1};

use crate::support::*;

const SHORT_DEADLINE_MS: u64 = 300;
const LONG_DEADLINE_MS: u64 = 60_000;

fn two_region_durability() -> Option<v1::Durability> {
    Some(v1::Durability { level: v1::durability::Level::Regions.into(), regions: 2 })
}

fn two_region_publish_request(stream: &str, deadline_ms: u64) -> v1::PublishRequest {
    v1::PublishRequest {
        durability: two_region_durability(),
        deadline_ms,
        ..publish_request(stream, vec![event_with_value("x")])
    }
}

fn first_position(results: &[v1::EventResult]) -> v1::Position {
    published_position(&results[0]).expect("the event is stored").clone()
}

/// The regions that have stored the event, and the number still missing.
fn stored_and_missing_regions(position: &v1::Position) -> (Vec<&str>, u32) {
    (position.regions.iter().map(String::as_str).collect(), position.missing_regions)
}

async fn await_durable(
    node: &TestNode,
    position: &v1::Position,
    deadline_ms: u64,
) -> Result<v1::Position, ApiError> {
    let request = v1::AwaitDurableRequest {
        stream: Some(stream_ref("a")),
        position: Some(position.clone()),
        regions: 2,
        deadline_ms,
    };
    let response = node.events().await_durable(request).await.map_err(api_error)?;
    Ok(response.into_inner().position.expect("a position"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_waits_for_requested_regions() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    us.create_stream("a", 1).await;
    let two_region_position =
        first_position(&us.publish(two_region_publish_request("a", LONG_DEADLINE_MS)).await.unwrap());
    assert_eq!(stored_and_missing_regions(&two_region_position), (vec!["us", "eu"], 0));
    let batch = |deadline_ms| v1::PublishBatchesRequest {
        durability: two_region_durability(),
        deadline_ms,
        ..batch_request("a", 0, batch_of(&["y"], None))
    };
    assert_eq!(
        stored_and_missing_regions(&us.publish_batch(batch(LONG_DEADLINE_MS)).await.unwrap().first.unwrap()),
        (vec!["us", "eu"], 0)
    );

    let default_publish_position =
        first_position(&us.publish(publish_request("a", vec![event_with_value("z")])).await.unwrap());
    let durable_position = await_durable(&us, &default_publish_position, LONG_DEADLINE_MS).await.unwrap();
    assert_eq!(
        (stored_and_missing_regions(&durable_position), durable_position.offset, durable_position.hlc),
        ((vec!["us", "eu"], 0), default_publish_position.offset, default_publish_position.hlc)
    );
    let wrong_region_error =
        await_durable(&eu, &default_publish_position, LONG_DEADLINE_MS).await.unwrap_err();
    assert!(
        wrong_region_error.reason == InvalidArgument && wrong_region_error.message.contains("in region us"),
        "{wrong_region_error}"
    );
    let unknown_offset_error =
        await_durable(&us, &v1::Position { offset: 99, ..default_publish_position }, SHORT_DEADLINE_MS)
            .await
            .unwrap_err();
    assert_eq!(unknown_offset_error.reason, InvalidArgument, "{unknown_offset_error}");

    eu.request_stop();
    eu.wait_stopped().await;
    let position_after_timeout =
        first_position(&us.publish(two_region_publish_request("a", SHORT_DEADLINE_MS)).await.unwrap());
    assert_eq!(
        (stored_and_missing_regions(&position_after_timeout), position_after_timeout.offset),
        ((vec!["us"], 1), 3),
        "stored, and never taken back"
    );
    let publish_response = us.publish_batch(batch(SHORT_DEADLINE_MS)).await.unwrap();
    assert_eq!(
        (stored_and_missing_regions(&publish_response.first.unwrap()), publish_response.duplicate),
        ((vec!["us"], 1), false)
    );
    assert_eq!(
        stored_and_missing_regions(
            &await_durable(&us, &position_after_timeout, SHORT_DEADLINE_MS).await.unwrap()
        ),
        (vec!["us"], 1)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_min_regions_overrides_publisher() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let settings = v1::StreamSettings { partitions: 1, min_regions: 2, ..v1::StreamSettings::default() };
    let create_request = |name, settings: &v1::StreamSettings| v1::CreateStreamRequest {
        stream: Some(stream_ref(name)),
        settings: Some(settings.clone()),
        timeout_ms: 0,
    };
    nodes[0].streams().create_stream(create_request("a", &settings)).await.unwrap();
    let default_publish_response =
        nodes[0].publish(publish_request("a", vec![event_with_value("x")])).await.unwrap();
    assert_eq!(stored_and_missing_regions(&first_position(&default_publish_response)), (vec!["us", "eu"], 0));
    let three_region_settings = v1::StreamSettings { min_regions: 3, ..settings };
    let error = api_error(
        nodes[0].streams().create_stream(create_request("b", &three_region_settings)).await.unwrap_err(),
    );
    assert!(error.message.contains("number of regions in the cluster (us, eu)"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_can_fail_publishes_that_lack_regions() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let create_request = |on_timeout: &str| v1::CreateStreamRequest {
        stream: Some(stream_ref("a")),
        settings: Some(v1::StreamSettings {
            partitions: 1,
            labels: [("meridian.on-regions-timeout".to_owned(), on_timeout.to_owned())].into(),
            ..v1::StreamSettings::default()
        }),
        timeout_ms: 0,
    };
    let error = api_error(us.streams().create_stream(create_request("error")).await.unwrap_err());
    assert!(error.message.contains("expected fail or acknowledge"), "{error}");
    us.streams().create_stream(create_request("fail")).await.unwrap();
    let producer = us.init_producer().await;
    let batch = |deadline_ms| v1::PublishBatchesRequest {
        durability: two_region_durability(),
        deadline_ms,
        ..batch_request("a", 0, batch_of(&["y"], Some((producer, 0, 0))))
    };
    us.publish(two_region_publish_request("a", LONG_DEADLINE_MS)).await.unwrap();

    eu.request_stop();
    eu.wait_stopped().await;
    let errors = [
        us.publish_batch(batch(SHORT_DEADLINE_MS)).await.unwrap_err(),
        us.publish(two_region_publish_request("a", SHORT_DEADLINE_MS)).await.unwrap_err(),
    ];
    for error in errors {
        assert!(error.reason == DeadlineExceeded && error.message.contains("too few regions"), "{error}");
    }

    eu.restart().await;
    let retry = us.publish_batch(batch(LONG_DEADLINE_MS)).await.unwrap();
    let position = retry.first.unwrap();
    assert_eq!(
        (retry.duplicate, position.offset, stored_and_missing_regions(&position)),
        (true, 1, (vec!["us", "eu"], 0))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_is_no_copy_of_the_events_that_it_skipped() {
    let us = TestNode::start().await;
    us.create_stream("a", 1).await;
    let one_event = || publish_request("a", vec![event_with_value("x")]);
    let producer = Some(v1::Producer { id: us.init_producer().await, epoch: 0, sequence: 0 });
    let skipped = first_position(&us.publish(v1::PublishRequest { producer, ..one_event() }).await.unwrap());
    let history_from_ms = SystemClock.now().0 + 1;
    wait_until("the history starts", async || SystemClock.now().0 >= history_from_ms).await;
    let copied = first_position(&us.publish(one_event()).await.unwrap());
    let request = v1::AddRegionRequest { name: "eu".into(), history_from_ms, ..Default::default() };
    let _eu = us.add_region_with(request).await;
    us.wait_for_region_state("eu", v1::RegionState::Active).await;

    let position = await_durable(&us, &copied, LONG_DEADLINE_MS).await.unwrap();
    assert_eq!(stored_and_missing_regions(&position), (vec!["us", "eu"], 0));
    let position = await_durable(&us, &skipped, SHORT_DEADLINE_MS).await.unwrap();
    assert_eq!(stored_and_missing_regions(&position), (vec!["us"], 1));
    let retry = v1::PublishRequest { producer, ..two_region_publish_request("a", SHORT_DEADLINE_MS) };
    let position = first_position(&us.publish(retry).await.unwrap());
    assert_eq!((position.offset, stored_and_missing_regions(&position)), (0, (vec!["us"], 1)));

    wait_until("only the skipped event is at risk", async || {
        let lag = us.cluster().get_lag(v1::GetLagRequest::default()).await.unwrap().into_inner();
        lag.at_risk.is_some_and(|risk| (risk.events, risk.skipped_events, risk.unknown_shards) == (1, 1, 0))
            && lag
                .at_risk
                .and_then(|risk| risk.sole_copies)
                .is_some_and(|sole| (sole.events, sole.unknown_shards) == (0, 0))
    })
    .await;
    wait_until("a forced removal of us would lose it", async || {
        let request = v1::GetRegionRemovalRequest { name: "us".into(), preview_force: true };
        let preview = us.topology().get_region_removal(request).await.unwrap().into_inner();
        let lanes = preview.losses.unwrap_or_default().lanes.into_iter().filter(|lane| lane.stream == "a");
        lanes.map(|lane| (lane.first_offset, lane.end_offset, lane.events)).eq([(0, Some(1), 1)])
    })
    .await;
    let removal = v1::RemoveRegionRequest { name: "us".into(), ..Default::default() };
    let error = api_error(us.topology().remove_region(removal).await.unwrap_err());
    assert!(error.message.contains("--discard-history"), "{error}");
}
