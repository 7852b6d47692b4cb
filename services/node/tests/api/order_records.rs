//! Tests that tiering and log compaction remove an ordered stream's order records, and change no stream offset.

use std::ops::Range;
use std::time::Duration;

use meridian_batch::{BatchBuilder, Codec, Event};
use meridian_sdk::{Client, ClientOptions};
use meridian_wire::v1;
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::From;
use tokio::time::sleep;

use crate::kafka_client::KafkaClient;
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest, values_by_partition};
use crate::support::*;
use crate::tiering::{bucket_dir, enable_tiering, verify_regions};
use crate::transaction_cuts::read_with_kafka;

const STREAM: &str = "orders";
/// More than the size of an event's batch, and less than that of the batch and its cut.
const BYTES_PER_EVENT: u64 = 110;

async fn start(regions: &[&str], settings: v1::StreamSettings) -> Vec<TestNode> {
    let nodes = TestNode::start_regions(regions, enable_tiering).await;
    let home = Some(v1::HomeSettings { region: "us".into(), global_order: true, ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..settings });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref(STREAM)), settings, timeout_ms: 0 };
    nodes[0].streams().create_stream(request).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    nodes
}

fn tiered() -> v1::StreamSettings {
    v1::StreamSettings { local_retention_ms: Some(1), ..Default::default() }
}

/// Publishes each stream offset as a value with a cut of its own, in alternating regions. Only multiples of ten have
/// their own keys.
async fn publish(nodes: &[TestNode], offsets: Range<u64>) {
    for offset in offsets {
        let node = &nodes[offset as usize % nodes.len()];
        let key = if offset.is_multiple_of(10) { offset.to_string() } else { "other".to_owned() };
        let mut batch = BatchBuilder::new(Codec::None);
        batch.push(&Event { key: Some(key.into()), ..event(offset.to_string()) }).unwrap();
        node.publish_batch(batch_request(STREAM, 0, batch.build().unwrap())).await.unwrap();
        let mut kafka = KafkaClient::connect(node).await;
        wait_until("the event is ordered", async || kafka.offset_at(STREAM, -1).await > offset.cast_signed())
            .await;
    }
}

/// Checks each event's stream offset. Returns those offsets, and the final cursor.
async fn read(node: &TestNode, from: From) -> (Vec<u64>, Vec<u8>) {
    let start = v1::SubscribeStart {
        stream: Some(stream_ref(STREAM)),
        from: Some(from),
        credit_bytes: AMPLE_CREDIT_BYTES,
        // A reader without this limit counts as an old client, which receives holes as gaps.
        max_message_bytes: 4 << 20,
        ..Default::default()
    };
    let (mut reader, mut offsets) = (SubscriptionReader::start(node, start).await, Vec::new());
    loop {
        match reader.next().await.unwrap() {
            Response::Batch(batch) => {
                let offset = batch.base_offset + batch.stream_offset_delta.unwrap();
                assert_eq!(values_by_partition(&[batch])[&0], [offset.to_string()]);
                offsets.push(offset);
            }
            Response::Mark(mark) if mark.caught_up => return (offsets, mark.cursor.to_vec()),
            Response::Mark(_) | Response::Skipped(_) => {}
            other => panic!("{other:?}"),
        }
    }
}

async fn assert_reads(node: &TestNode, expected: &[u64]) {
    let values = read_with_kafka(node, STREAM, &expected.last().unwrap().to_string()).await;
    assert_eq!(Vec::from_iter(values.into_iter().map(i64::cast_unsigned)), expected);
    assert_eq!(read(node, from_earliest()).await.0, expected);
}

async fn stop(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
}

async fn empty_caches(node: &mut TestNode) {
    stop(node).await;
    node.restart().await;
}

/// Waits until a counter of removed bytes exceeds what the events could account for.
async fn wait_until_removed(nodes: &[TestNode], metric: &str, event_count: u64) {
    let bytes = event_count * BYTES_PER_EVENT * nodes.len() as u64;
    for node in nodes {
        wait_until("order records leave the disk", async || node.read_metric(metric).await > bytes).await;
    }
    sleep(Duration::from_secs(2)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_needs_no_bucket_and_evicted_cuts_keep_their_order() {
    simulate!();
    let mut nodes = Box::pin(start(&["us", "eu", "sa"], tiered())).await;
    publish(&nodes, 0..12).await;
    let (_, cursor) = read(&nodes[2], from_earliest()).await;
    wait_until_removed(&nodes, "meridian_tier_evicted_bytes_total", 12).await;
    let hidden = |node: &TestNode| bucket_dir(&node.config).with_extension("hidden");
    for node in &mut nodes[1..] {
        std::fs::rename(bucket_dir(&node.config), hidden(node)).unwrap();
        empty_caches(node).await;
    }
    stop(&mut nodes[0]).await;
    publish(&nodes[1..], 12..16).await;
    assert_eq!(read(&nodes[2], From::Cursor(cursor.into())).await.0, [12, 13, 14, 15]);

    nodes[0].restart().await;
    for node in &mut nodes[1..] {
        std::fs::rename(hidden(node), bucket_dir(&node.config)).unwrap();
        empty_caches(node).await;
    }
    for node in &nodes {
        assert_reads(node, &Vec::from_iter(0..16)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tiered_cuts_expire_with_their_events() {
    simulate!();
    let mut nodes = Box::pin(start(&["us"], tiered())).await;
    publish(&nodes, 0..60).await;
    let (_, cursor) = read(&nodes[0], from_earliest()).await;
    publish(&nodes, 60..64).await;
    wait_until_removed(&nodes, "meridian_tier_evicted_bytes_total", 64).await;
    let node = &mut nodes[0];
    let stored_bytes = async |node: &TestNode| node.read_metric("meridian_tier_stored_bytes").await;
    let before = stored_bytes(node).await;
    let trim = v1::TrimStreamRequest { stream: Some(stream_ref(STREAM)), before: cursor.into() };
    node.streams().trim_stream(trim).await.unwrap();
    empty_caches(node).await;
    wait_until("the cuts leave the bucket", async || (1..before / 4).contains(&stored_bytes(node).await))
        .await;
    empty_caches(node).await;
    assert_eq!(read(node, from_earliest()).await.0, [60, 61, 62, 63]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_region_copies_the_evicted_cuts() {
    simulate!();
    let mut nodes = Box::pin(start(&["us"], tiered())).await;
    publish(&nodes, 0..12).await;
    wait_until_removed(&nodes, "meridian_tier_evicted_bytes_total", 12).await;
    empty_caches(&mut nodes[0]).await;
    // The new node inherits this configuration, and needs a bucket of its own.
    let bucket = bucket_dir(&nodes[0].config).with_extension("eu");
    std::fs::create_dir(&bucket).unwrap();
    nodes[0].config.tiering.url = Some(bucket.display().to_string());
    let eu = Box::pin(nodes[0].add_region("eu")).await;
    let filled_bytes = async || eu.read_metric("meridian_tier_filled_bytes_total").await;
    wait_until("the cuts are copied", async || filled_bytes().await > 12 * BYTES_PER_EVENT).await;
    sleep(Duration::from_secs(2)).await;
    stop(&mut nodes[0]).await;
    assert_reads(&eu, &Vec::from_iter(0..12)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacted_cuts_keep_the_offsets_of_the_survivors() {
    simulate!();
    let settings = v1::StreamSettings {
        cleanup_policy: v1::CleanupPolicy::CompactDelete.into(),
        delete_retention_ms: Some(1000),
        max_compaction_lag_ms: Some(100),
        ..Default::default()
    };
    let mut nodes = Box::pin(start(&["us", "eu", "ap"], settings)).await;
    publish(&nodes, 0..15).await;
    let (stream, region) = (Some(stream_ref(STREAM)), "eu".into());
    nodes[0]
        .topology()
        .move_home(v1::MoveHomeRequest { stream, region, ..Default::default() })
        .await
        .unwrap();
    publish(&nodes, 15..26).await;
    let (_, cursor) = read(&nodes[1], from_earliest()).await;
    publish(&nodes, 26..38).await;
    // Order records are removed only by later purges.
    for offset in 38..40 {
        sleep(Duration::from_secs(4)).await;
        publish(&nodes, offset..offset + 1).await;
    }
    wait_until_removed(&nodes, "meridian_log_compaction_removed_bytes_total", 40).await;
    assert_reads(&nodes[0], &[0, 10, 20, 30, 39]).await;
    // With added partitions, subscriptions read one cut at a time.
    let address = format!("http://{}", nodes[0].config.listen.client);
    let admin = Client::connect(vec![address], ClientOptions::default()).unwrap().admin();
    let stream = Box::pin(admin.get_stream(STREAM)).await.unwrap();
    let settings = v1::StreamSettings { partitions: 2, ..stream.settings.unwrap() };
    Box::pin(admin.update_stream(STREAM, settings, stream.version)).await.unwrap();
    for node in &mut nodes {
        empty_caches(node).await;
        assert_reads(node, &[0, 10, 20, 30, 39]).await;
        assert_eq!(read(node, From::Cursor(cursor.clone().into())).await.0, [30, 39]);
        let mut kafka = KafkaClient::connect(node).await;
        for offset in 0..=30_u64 {
            let fetched = kafka.fetch(STREAM, offset.cast_signed()).await.unwrap();
            assert_eq!(fetched.first(), Some(&offset.next_multiple_of(10)), "from {offset}");
        }
    }
    let report = verify_regions(&nodes, STREAM).await;
    assert!(report.agree, "{report:?}");

    let trim = v1::TrimStreamRequest { stream: Some(stream_ref(STREAM)), before: cursor.into() };
    nodes[0].streams().trim_stream(trim).await.unwrap();
    let mut kafka = KafkaClient::connect(&nodes[0]).await;
    let earliest = kafka.offset_at(STREAM, -2).await;
    assert_eq!(earliest, 23, "without their cuts, offsets 21 to 29 start with the two trimmed ones of us");
    for offset in earliest..=30 {
        assert_eq!(kafka.fetch(STREAM, offset).await.unwrap().first(), Some(&30), "from {offset}");
    }
}
