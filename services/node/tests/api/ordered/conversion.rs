//! Tests the conversion of ordinary streams and home streams to ordered streams.

use std::time::Duration;

use kafka_protocol::messages::MetadataRequest;
use meridian_sdk::GroupOptions;
use meridian_types::home::HOLE_LENGTH;
use meridian_wire::v1::StreamKind;

use super::*;
use crate::add_partitions::increase_partitions;
use crate::home_conversion::{convert_to, cursor};
use crate::homes::{client, complete_jobs, get_stream, next_group_value, origin_and_offset};

const LATEST: i64 = -1;

/// Starts us, eu and ap, with a home stream in us.
async fn start_home_stream() -> Vec<TestNode> {
    let nodes = Box::pin(TestNode::start_regions(&["us", "eu", "ap"], add_kafka_listener)).await;
    let home = Some(v1::HomeSettings { region: "us".into(), ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: PARTITIONS, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref(STREAM)), settings, timeout_ms: 0 };
    nodes[0].streams().create_stream(request).await.unwrap();
    wait_for_home(&nodes, |region| region == "us").await;
    nodes
}

async fn convert(nodes: &[TestNode], kind: StreamKind) {
    convert_to(&nodes[1], kind, "").await.unwrap();
    wait_for_home(nodes, |_| true).await;
}

async fn move_home(nodes: &[TestNode], to: &str, force: bool) {
    let request = v1::MoveHomeRequest {
        stream: Some(stream_ref(STREAM)),
        region: to.into(),
        force,
        ..Default::default()
    };
    nodes[1].topology().move_home(request).await.unwrap();
    wait_for_home(nodes, |region| region == to).await;
}

async fn leader_epoch(kafka: &mut KafkaClient) -> i32 {
    let topics = kafka.call(12, MetadataRequest::default().with_topics(None)).await.topics;
    let topic = topics.iter().find(|topic| topic.name.as_ref().is_some_and(|name| name.as_str() == STREAM));
    topic.unwrap().partitions[0].leader_epoch
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_continue_through_repeated_conversions_and_moves() {
    simulate!();
    let nodes = start_home_stream().await;
    let (mut readers, mut history, mut epochs) = (Vec::new(), Sequences::new(), Vec::new());
    for node in &nodes {
        readers.push(subscribe(node, from_earliest()).await);
    }
    let mut kafka = KafkaClient::connect(&nodes[2]).await;
    // The first two conversions find no events.
    convert(&nodes, StreamKind::Ordered).await;
    convert(&nodes, StreamKind::Home).await;
    for (home, kind) in [("eu", StreamKind::Ordered), ("ap", StreamKind::Home), ("us", StreamKind::Ordered)] {
        let mut published = publish_everywhere(&nodes, &format!("before {home}")).await;
        move_home(&nodes, home, false).await;
        published.extend(publish_everywhere(&nodes, &format!("in {home}")).await);
        epochs.push(leader_epoch(&mut kafka).await);
        convert(&nodes, kind).await;
        epochs.push(leader_epoch(&mut kafka).await);
        published.extend(publish_everywhere(&nodes, &format!("converted in {home}")).await);
        read_one_order(&mut readers, &published, &mut history).await;
        assert_eq!(kafka.offset_at(STREAM, LATEST).await as usize, history[&0].len());
    }
    assert!(epochs.is_sorted(), "{epochs:?}");
    let event_count: usize = history.values().map(Vec::len).sum();
    for node in &nodes {
        assert_eq!(read(&mut subscribe(node, from_earliest()).await, event_count).await, history);
    }
    for (offset, _) in &history[&0] {
        assert_eq!(kafka.fetch(STREAM, offset.cast_signed()).await.unwrap().first(), Some(offset));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_survives_the_loss_of_the_home_just_after_the_conversion() {
    simulate!();
    let mut nodes = start_home_stream().await;
    let mut published = publish_everywhere(&nodes, "home").await;
    let before = read(&mut subscribe(&nodes[0], from_earliest()).await, published.len()).await;
    convert(&nodes, StreamKind::Ordered).await;
    let mut us = nodes.remove(0);
    us.request_stop();
    us.wait_stopped().await;
    published.extend(publish_everywhere(&nodes, "ordered").await);
    wait_for_home(&nodes, |region| region != "us").await;
    let mut readers =
        [subscribe(&nodes[0], from_earliest()).await, subscribe(&nodes[1], from_earliest()).await];
    let mut history = Sequences::new();
    read_one_order(&mut readers, &published, &mut history).await;
    assert!(before.iter().all(|(partition, events)| history[partition].starts_with(events)), "{history:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_batch_is_not_stored_again_by_a_local_retry() {
    simulate!();
    let nodes = start_home_stream().await;
    let ([us, eu], id) =
        ([1, 2].map(|region| Origin::first(RegionId(region))), nodes[1].init_producer().await);
    let publish = async |sequence: i32| {
        let batch = batch_of(&["event"], Some((id, 0, sequence)));
        let published = nodes[1].publish_batch(batch_request(STREAM, 0, batch)).await.unwrap();
        (origin_and_offset(&published.first.unwrap()), published.duplicate)
    };
    let mut last = publish(0).await.0;
    let steps = [(StreamKind::Ordered, (eu, 0)), (StreamKind::Home, (us, 1)), (StreamKind::Ordered, (eu, 1))];
    for ((kind, next), sequence) in steps.into_iter().zip(0..) {
        convert(&nodes, kind).await;
        assert_eq!([publish(sequence).await, publish(sequence + 1).await], [(last, true), (next, false)]);
        last = next;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_and_queue_of_an_ordinary_stream_continue() {
    simulate!();
    let nodes = crate::home_conversion::start(&["us", "eu", "ap"]).await;
    let (us, eu, us_client) = (&nodes[0], &nodes[1], client(&nodes[0]));
    let mut member = us_client.group_consumer(STREAM, "billing", GroupOptions::default()).await.unwrap();
    us.publish_values(STREAM, 0, &["a"]).await;
    assert_eq!(next_group_value(&mut member).await, "a");
    assert_eq!(Vec::from_iter(complete_jobs(us, 1).await), ["a"]);
    eu.publish_values(STREAM, 0, &["b"]).await;
    convert_to(us, StreamKind::Ordered, "eu").await.unwrap();
    us.publish_values(STREAM, 0, &["c"]).await;
    assert_eq!([next_group_value(&mut member).await, next_group_value(&mut member).await], ["b", "c"]);
    assert_eq!(Vec::from_iter(complete_jobs(us, 2).await), ["b", "c"]);
    let mut reader = subscribe(&nodes[2], from_earliest()).await;
    assert_eq!(crate::homes::read(&mut reader, 3).await, [["b", "a", "c"]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_cut_keeps_the_order_across_added_partitions() {
    simulate!();
    let nodes = start_home_stream().await;
    nodes[0].publish_values(STREAM, 1, &["old count"]).await;
    increase_partitions(&nodes[0], STREAM, 3).await;
    nodes[0].publish_values(STREAM, 0, &["new count"]).await;
    convert(&nodes, StreamKind::Ordered).await;
    nodes[1].publish_values(STREAM, 2, &["ordered"]).await;
    let mut reader = subscribe(&nodes[2], from_earliest()).await;
    for value in ["old count", "new count", "ordered"] {
        assert_eq!(crate::homes::read(&mut reader, 1).await, [[value]]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_events_must_be_trimmed_and_holes_stay() {
    simulate!();
    let nodes = start_home_stream().await;
    let (us, eu, ap) = (&nodes[0], &nodes[1], &nodes[2]);
    pause(eu).await;
    pause(ap).await;
    us.publish_values(STREAM, 0, &["late"]).await;
    move_home(&nodes, "eu", true).await;
    resume(eu).await;
    resume(ap).await;
    wait_until("the late event is appended", async || get_stream(eu).await.unwrap().home.unwrap().term == 3)
        .await;
    eu.publish_values(STREAM, 0, &["home"]).await;
    let error = convert_to(eu, StreamKind::Ordered, "").await.unwrap_err();
    assert!(error.message.contains("region us stored late events in partition 0"), "{error}");

    let trim = v1::TrimStreamRequest { stream: Some(stream_ref(STREAM)), before: cursor(eu, 1, 0).await };
    eu.streams().trim_stream(trim).await.unwrap();
    convert(&nodes, StreamKind::Ordered).await;
    ap.publish_values(STREAM, 0, &["ordered"]).await;
    ap.publish_values(STREAM, 1, &["first"]).await;
    let events = read(&mut subscribe(ap, from_earliest()).await, 3).await;
    let offsets = Vec::from_iter(events.values().flatten().map(|(offset, _)| *offset));
    assert_eq!(offsets, [2 * HOLE_LENGTH + 1, 2 * HOLE_LENGTH + 2, HOLE_LENGTH]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_move_at_any_point_of_a_conversion_changes_no_offset() {
    simulate!();
    let nodes = start_home_stream().await;
    let (mut reader, mut history) = (subscribe(&nodes[2], from_earliest()).await, Sequences::new());
    for (delay_ms, home) in [1, 4, 10, 20, 40, 80].into_iter().zip(["eu", "us"].into_iter().cycle()) {
        let published = publish_everywhere(&nodes, &format!("{delay_ms} ms")).await;
        for (partition, events) in read(&mut reader, published.len()).await {
            history.entry(partition).or_default().extend(events);
        }
        let interrupt = async {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            move_home(&nodes, home, true).await;
        };
        let (result, ()) =
            tokio::join!(Box::pin(convert_to(&nodes[0], StreamKind::Ordered, "")), Box::pin(interrupt));
        assert!(result.as_ref().err().is_none_or(|error| error.message.contains("home")), "{result:?}");
        convert(&nodes, StreamKind::Ordered).await;
        convert(&nodes, StreamKind::Home).await;
    }
    let event_count: usize = history.values().map(Vec::len).sum();
    assert_eq!(read(&mut subscribe(&nodes[1], from_earliest()).await, event_count).await, history);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_partition_keeps_its_hole_through_repeated_conversions() {
    simulate!();
    let nodes = start_home_stream().await;
    let mut reader = subscribe(&nodes[1], from_earliest()).await;
    nodes[0].publish_values(STREAM, 0, &["before"]).await;
    read(&mut reader, 1).await;
    move_home(&nodes, "eu", true).await;
    for _ in 0..2 {
        convert(&nodes, StreamKind::Ordered).await;
        nodes[1].publish_values(STREAM, 1, &["busy"]).await;
        convert(&nodes, StreamKind::Home).await;
    }
    nodes[1].publish_values(STREAM, 0, &["after"]).await;
    let events = read(&mut reader, 3).await;
    let offsets = Vec::from_iter(events.values().flatten().map(|(offset, _)| *offset));
    assert_eq!(offsets, [HOLE_LENGTH + 1, HOLE_LENGTH, HOLE_LENGTH + 1]);
    // This consumer had read past the cut.
    assert_eq!(KafkaClient::connect(&nodes[1]).await.fetch(STREAM, 3).await, Ok(vec![HOLE_LENGTH + 1]));
}
