//! Tests `PublishOnce`: a repeat gets the first position, whatever has happened to the stream in between.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use meridian_types::settings::{IdempotencyWindow, Setting as _};
use meridian_wire::v1::event_result::Result as Outcome;
use meridian_wire::{ApiError, Reason, v1};

use crate::add_partitions::{increase_partitions, keyed_event};
use crate::contracts;
use crate::home_conversion::{convert_to, cursor, start};
use crate::homes::{read, subscribe};
use crate::link_controls::{pause, resume};
use crate::mirror_retention::{enable_fast_retention, wait_for_offset_range};
use crate::stream_moves::move_to_shards;
use crate::subscribe::from_earliest;
use crate::support::*;
use crate::survival::survive;
use crate::survival_publish::{move_home, wait_for_home};

const STREAM: &str = "orders";
const SHORT_DEADLINE_MS: u64 = 300;

fn request(events: Vec<(String, v1::Event)>) -> v1::PublishOnceRequest {
    let events = events
        .into_iter()
        .map(|(idempotency_key, event)| v1::IdempotentEvent { idempotency_key, event: Some(event) });
    v1::PublishOnceRequest {
        stream: Some(stream_ref(STREAM)),
        events: events.collect(),
        ..Default::default()
    }
}

/// Returns events with the idempotency keys `numbers`. Their event keys start with `prefix`, and a third have none.
fn orders(prefix: &str, numbers: std::ops::Range<u32>) -> v1::PublishOnceRequest {
    let event = |number: u32| match format!("{prefix}{number}") {
        value if number.is_multiple_of(3) => event_with_value(&value),
        value => keyed_event(&value, &value),
    };
    request(numbers.map(|number| (number.to_string(), event(number))).collect())
}

async fn send(node: &TestNode, request: v1::PublishOnceRequest) -> Result<Vec<v1::EventResult>, ApiError> {
    Ok(Box::pin(node.events().publish_once(request)).await.map_err(api_error)?.into_inner().results)
}

/// An event's lane, offset and HLC.
type StoredPosition = (v1::Lane, u64, u64);

#[track_caller]
fn places(results: &[v1::EventResult], is_duplicate: bool) -> Vec<StoredPosition> {
    assert!(results.iter().all(|result| result.duplicate == is_duplicate), "{results:?}");
    let positions =
        results.iter().map(|result| published_position(result).unwrap_or_else(|| panic!("{result:?}")));
    positions.map(|position| (position.lane.unwrap(), position.offset, position.hlc)).collect()
}

fn error_of(result: &v1::EventResult) -> Option<ApiError> {
    let Some(Outcome::Error(error)) = &result.result else { return None };
    Some(ApiError::from_message(error))
}

fn is_reuse(result: &v1::EventResult) -> bool {
    error_of(result).is_some_and(|error| {
        error.reason == Reason::InvalidArgument && error.metadata["cause"] == "idempotency_key_reused"
    })
}

/// Checks that the keys from 0 on have the `stored` events, and accept no others. Then stores twelve more.
async fn check_and_extend(node: &TestNode, stored: &mut Vec<StoredPosition>) {
    let count = stored.len() as u32;
    if count > 0 {
        let reused = send(node, orders("other", 0..count)).await.unwrap();
        assert!(reused.iter().all(is_reuse), "{reused:?}");
    }
    let results = send(node, orders("order", 0..count + 12)).await.unwrap();
    assert_eq!(places(&results[..stored.len()], true), *stored);
    stored.extend(places(&results[stored.len()..], false));
}

/// Checks that a reader receives each event once.
async fn assert_stream_has(node: &TestNode, count: usize) {
    let values = read(&mut subscribe(node, from_earliest()).await, count).await.concat();
    assert_eq!(values.len(), count);
    assert_eq!(BTreeSet::from_iter(values), (0..count).map(|number| format!("order{number}")).collect());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_survive_restarts_added_partitions_and_moves() {
    simulate!();
    let (mut node, mut stored) = (TestNode::start().await, Vec::new());
    node.create_stream(STREAM, 3).await;
    check_and_extend(&node, &mut stored).await;
    for partitions in [4, 7] {
        increase_partitions(&node, STREAM, partitions).await;
        check_and_extend(&node, &mut stored).await;
    }
    for shards in [2, 0] {
        move_to_shards(&node, STREAM, shards).await;
        check_and_extend(&node, &mut stored).await;
    }
    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    check_and_extend(&node, &mut stored).await;
    assert_stream_has(&node, stored.len()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_copies_the_claims_of_a_partition_without_events() {
    simulate!();
    let node = TestNode::start().await;
    node.create_stream(STREAM, 4).await;
    let in_partition = |partition| {
        let event = v1::Event { partition: Some(partition), ..event_with_value("order") };
        request((0..20).map(|number| (number.to_string(), event.clone())).collect())
    };
    places(&send(&node, in_partition(0)).await.unwrap(), false);
    move_to_shards(&node, STREAM, 2).await;
    assert!(send(&node, in_partition(1)).await.unwrap().iter().all(is_reuse));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_content_wins_among_concurrent_calls() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 4).await;
    let calls = (0..12).map(|call| send(&node, orders(["a", "b", "c"][call % 3], 0..60)));
    let (responses, ()) = tokio::join!(join_all(calls), increase_partitions(&node, STREAM, 6));
    for number in 0..60 {
        let results: Vec<_> =
            responses.iter().map(|response| response.as_ref().unwrap()[number].clone()).collect();
        let (reused, accepted): (Vec<_>, Vec<_>) = results.into_iter().partition(is_reuse);
        assert_eq!(reused.len(), 8, "{accepted:?}");
        let (repeats, firsts): (Vec<_>, Vec<_>) = accepted.into_iter().partition(|result| result.duplicate);
        assert_eq!(places(&repeats, true), [places(&firsts, false)[0]; 3]);
    }
    let ends = join_all((0..6).map(|partition| node.end_offset(STREAM, partition))).await;
    assert_eq!(ends.iter().sum::<u64>(), 60);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_event_fails_alone_and_leaves_its_key_unused() {
    let node = TestNode::start().await;
    contracts::create_orders(&node).await;
    let publish = async |events: &[(&str, &str)]| {
        let events = events.iter().map(|(key, value)| (key.to_string(), keyed_event("customer", value)));
        send(&node, request(events.collect())).await.unwrap()
    };
    let (valid, invalid, long_key) = (r#"{"price":1}"#, r#"{"price":"free"}"#, "k".repeat(257));
    let before_contract = places(&publish(&[("old", invalid)]).await, false);
    contracts::enforce(&node, false).await;
    let results = publish(&[
        ("old", invalid),
        ("new", valid),
        ("new", valid),
        ("new", r#"{"price":2}"#),
        ("unused", invalid),
        ("", valid),
        (&long_key, valid),
    ])
    .await;
    assert_eq!(places(&results[..1], true), before_contract);
    assert_eq!(places(&results[1..2], false), places(&results[2..3], true));
    assert!(is_reuse(&results[3]));
    let errors: Vec<_> = results[4..].iter().filter_map(error_of).collect();
    let reasons: Vec<_> = errors.iter().map(|error| error.reason).collect();
    assert_eq!(reasons, [Reason::BadBatch, Reason::InvalidArgument, Reason::InvalidArgument]);
    assert_eq!(errors[0].metadata["event_index"], "4");
    assert_eq!(places(&publish(&[("unused", valid)]).await, false)[0].1, 2);

    let results =
        publish(&[("new", r#"{"price":2}"#), ("new", valid), ("new", valid), ("new", r#"{"price":3}"#)])
            .await;
    assert!(is_reuse(&results[0]) && is_reuse(&results[3]));
    assert_eq!(
        places(&results[1..3], true)[0].1,
        1,
        "other content earlier in the call does not hide a repeat"
    );

    let misplaced = v1::Event { partition: Some(99), ..event_with_value(valid) };
    let results = send(&node, request(vec![("far".into(), misplaced)])).await.unwrap();
    assert_eq!(error_of(&results[0]).unwrap().reason, Reason::NoSuchPartition);
    assert_eq!(send(&node, request(Vec::new())).await.unwrap_err().reason, Reason::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_outlives_its_event_until_the_window_ends() {
    simulate!();
    let mut nodes = Box::pin(TestNode::start_regions(&["us", "eu"], enable_fast_retention)).await;
    let (node, mut stored) = (nodes.remove(0), Vec::new());
    let mut settings = node.create_stream(STREAM, 1).await.settings.unwrap();
    check_and_extend(&node, &mut stored).await;
    let trim = v1::TrimStreamRequest { stream: Some(stream_ref(STREAM)), before: cursor(&node, 12, 0).await };
    node.streams().trim_stream(trim).await.unwrap();
    wait_for_offset_range(&node, STREAM, 12, 12).await;
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert_eq!(places(&send(&node, orders("order", 0..12)).await.unwrap(), true), stored);

    IdempotencyWindow(Duration::from_secs(1)).set(&mut settings.labels);
    let update = v1::UpdateStreamRequest {
        stream: Some(stream_ref(STREAM)),
        settings: Some(settings),
        ..Default::default()
    };
    Box::pin(node.streams().update_stream(update)).await.unwrap();
    assert_eq!(places(&send(&node, orders("other", 0..12)).await.unwrap(), false)[0].1, 12);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scope_is_the_region_until_the_stream_has_a_home() {
    simulate!();
    let (nodes, mut stored) = (start(&["us", "eu", "ap"]).await, Vec::new());
    check_and_extend(&nodes[0], &mut stored).await;
    let in_eu = places(&send(&nodes[1], orders("order", 100..101)).await.unwrap(), false);
    assert_ne!(places(&send(&nodes[2], orders("order", 100..101)).await.unwrap(), false), in_eu);

    convert_to(&nodes[0], v1::StreamKind::Home, "eu").await.unwrap();
    check_and_extend(&nodes[2], &mut stored).await;
    convert_to(&nodes[0], v1::StreamKind::Ordered, "eu").await.unwrap();
    check_and_extend(&nodes[1], &mut stored).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeat_waits_for_the_requested_regions() {
    simulate!();
    let nodes = start(&["us", "eu"]).await;
    let durability = Some(v1::Durability { level: v1::durability::Level::Regions.into(), regions: 2 });
    let missing_regions = async |deadline_ms| {
        let request = v1::PublishOnceRequest { durability, deadline_ms, ..orders("order", 0..1) };
        published_position(&send(&nodes[0], request).await.unwrap()[0]).unwrap().missing_regions
    };
    pause(&nodes[1]).await;
    assert_eq!([missing_regions(SHORT_DEADLINE_MS).await, missing_regions(SHORT_DEADLINE_MS).await], [1, 1]);
    resume(&nodes[1]).await;
    assert_eq!(missing_regions(0).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_hold_in_every_region_across_failovers() {
    simulate!();
    let (nodes, mut stored) = (TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await, Vec::new());
    let (us, eu, ap) = (&nodes[0], &nodes[1], &nodes[2]);
    survive(&us.config.listen.client.to_string(), "us").await;
    us.create_stream(STREAM, 3).await;
    wait_for_home(&nodes, "us").await;
    // Pause ap first, so that eu has everything that ap has.
    pause(ap).await;
    check_and_extend(ap, &mut stored).await;
    pause(eu).await;
    // These claims and events are past the cut, so their keys can get other content.
    for number in 12..24 {
        let request =
            v1::PublishOnceRequest { deadline_ms: SHORT_DEADLINE_MS, ..orders("lost", number..number + 1) };
        assert_eq!(send(us, request).await.unwrap_err().reason, Reason::DeadlineExceeded);
    }
    move_home(&nodes, "eu", true).await;
    check_and_extend(eu, &mut stored).await;
    resume(eu).await;
    resume(ap).await;
    for home in ["us", "ap", "eu"] {
        move_home(&nodes, home, false).await;
        check_and_extend(ap, &mut stored).await;
    }
}
