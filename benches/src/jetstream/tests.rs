//! Tests against real NATS servers, skipped if the binary has not been built.

use std::io::Write as _;

use bytes::Bytes;

use super::*;
use crate::latency::Latencies;
use crate::pace::{EventGenerator, ValueHeader};
use crate::plan::BenchTimings;
use crate::round::QueueDeliveryTracker;

const MESSAGE_COUNT: u64 = 2_000;
const MAX_IN_FLIGHT_MESSAGES: usize = 256;

/// Returns the nats-server that `fetch.sh` built, of any version.
fn find_nats_server() -> Option<PathBuf> {
    let build_dir = std::env::var_os("MERIDIAN_BUILD").map(PathBuf::from)?;
    let peer_dirs = std::fs::read_dir(build_dir.join("peers")).ok()?.flatten().map(|entry| entry.path());
    peer_dirs
        .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("jetstream-")))
        .map(|path| path.join("nats-server"))
        .find(|path| path.is_file())
}

pub fn binary_or_skip(test: &str) -> Option<PathBuf> {
    let binary = find_nats_server();
    if binary.is_none() {
        let reason = "there is no nats-server; build it by benches/peers/jetstream/fetch.sh";
        writeln!(std::io::stderr(), "SKIPPED: {test}: {reason}").ok();
    }
    binary
}

async fn publish(jetstream: &JetStreamDeployment, stream: &str, mode: AckMode) {
    let tracker = Arc::new(AckTracker::new(BenchTimings::QUICK, Some(MAX_IN_FLIGHT_MESSAGES)));
    let mut publisher = jetstream.connect_publisher(stream, mode, Arc::clone(&tracker)).await.unwrap();
    let events = EventGenerator::new(1024);
    for index in 0..MESSAGE_COUNT {
        tracker.acquire_in_flight_permit().await;
        let scheduled_send_time = tracker.clock().now();
        publisher
            .send(events.value(ValueHeader { index, scheduled_send_time }), scheduled_send_time)
            .await
            .unwrap();
    }
    publisher.finish().await.unwrap();
    let publish_stats = tracker.finish(Latencies::new(), Duration::ZERO).unwrap();
    assert_eq!(publish_stats.total_ack_count, MESSAGE_COUNT);
}

async fn assert_reads_all(jetstream: &JetStreamDeployment, region: usize, stream: &str) {
    let mut reader = jetstream.connect_reader(region, stream).await.unwrap();
    for index in 0..MESSAGE_COUNT {
        let value = reader.next().await.unwrap();
        assert_eq!(ValueHeader::parse(&value).unwrap().index, index);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mirrors_and_reads_in_both_regions() {
    let Some(binary) = binary_or_skip("mirrors_and_reads_in_both_regions") else {
        return;
    };
    let sites = [RegionSite::on_loopback("us"), RegionSite::on_loopback("eu")];
    for sync_mode in [JetStreamSyncMode::Periodic, JetStreamSyncMode::Always] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("jetstream");
        let jetstream =
            JetStreamDeployment::start(&binary, JetStreamOptions { sync_mode }, &sites, dir.clone())
                .await
                .unwrap();
        assert_eq!(
            jetstream.node_processes().iter().map(|node| node.name.as_str()).collect::<Vec<_>>(),
            ["us", "eu"]
        );

        // One mirror follows from the start, and the other has to catch up.
        jetstream.create_stream("live").await.unwrap();
        jetstream.create_mirror("live").await.unwrap();
        publish(&jetstream, "live", AckMode::PerMessage).await;
        jetstream.create_stream("backlog").await.unwrap();
        publish(&jetstream, "backlog", AckMode::Batched).await;
        assert_eq!(jetstream.stream_state(0, "backlog").await.unwrap().message_count, MESSAGE_COUNT);
        jetstream.create_mirror("backlog").await.unwrap();

        for stream in ["live", "backlog"] {
            jetstream.verify_event_count(stream, MESSAGE_COUNT).await.unwrap();
            assert_reads_all(&jetstream, 0, stream).await;
            assert_reads_all(&jetstream, 1, stream).await;
        }
        let pids: Vec<u32> = jetstream.node_processes().iter().map(|node| node.pid).collect();
        jetstream.shutdown().await.unwrap();
        assert!(!dir.exists() && pids.iter().all(|pid| !Path::new(&format!("/proc/{pid}")).exists()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn detects_messages_discarded_before_mirroring() {
    let Some(binary) = binary_or_skip("detects_messages_discarded_before_mirroring") else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let (options, sites) = (
        JetStreamOptions { sync_mode: JetStreamSyncMode::Periodic },
        [RegionSite::on_loopback("us"), RegionSite::on_loopback("eu")],
    );
    let dir = dir.path().join("jetstream");
    let mut jetstream = JetStreamDeployment::start(&binary, options, &sites, dir).await.unwrap();
    // Retain about a quarter of the messages.
    jetstream.set_retention_bytes(MESSAGE_COUNT * 1024 / 4);
    jetstream.create_stream("live").await.unwrap();
    jetstream.create_mirror("live").await.unwrap();
    publish(&jetstream, "live", AckMode::Batched).await;
    jetstream.verify_event_count("live", MESSAGE_COUNT).await.unwrap();
    assert_eq!(jetstream.mirrored_event_count("live").await.unwrap(), MESSAGE_COUNT);
    assert!(jetstream.stream_state(1, "live").await.unwrap().message_count < MESSAGE_COUNT / 2);

    jetstream.create_stream("late").await.unwrap();
    publish(&jetstream, "late", AckMode::PerMessage).await;
    // An empty stream stands in for a mirror that has not started.
    jetstream.server(1).unwrap().management_client.create_stream("late", "limits", 1, None).await.unwrap();
    assert!(jetstream.mirrored_event_count("late").await.is_err());
    jetstream.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_stores_batches_in_three_replicas() {
    let Some(binary) = binary_or_skip("cluster_stores_batches_in_three_replicas") else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let (options, site) =
        (JetStreamOptions { sync_mode: JetStreamSyncMode::Always }, RegionSite::on_loopback("us"));
    let jetstream =
        JetStreamDeployment::start_replicated(&binary, options, &site, None, dir.path().join("jetstream"))
            .await
            .unwrap();
    jetstream.create_stream("replicated").await.unwrap();
    publish(&jetstream, "replicated", AckMode::Batched).await;
    jetstream.verify_event_count("replicated", MESSAGE_COUNT).await.unwrap();
    assert_eq!(jetstream.node_processes().len(), 3);
}

#[tokio::test]
async fn single_region_works_and_rejects_unknown_stream() {
    let Some(binary) = binary_or_skip("single_region_works_and_rejects_unknown_stream") else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let (options, sites) =
        (JetStreamOptions { sync_mode: JetStreamSyncMode::Periodic }, [RegionSite::on_loopback("us")]);
    let jetstream =
        JetStreamDeployment::start(&binary, options, &sites, dir.path().join("jetstream")).await.unwrap();
    assert!(jetstream.stream_state(0, "nosuch").await.is_err());
    assert!(jetstream.connect_reader(0, "nosuch").await.is_err());
    assert!(jetstream.create_mirror("nosuch").await.is_err());
    // Publishing to a subject without a stream must fail instead of hanging.
    let tracker = Arc::new(AckTracker::new(BenchTimings::QUICK, Some(1)));
    let mut publisher =
        jetstream.connect_publisher("nosuch", AckMode::PerMessage, Arc::clone(&tracker)).await.unwrap();
    publisher.send(Bytes::from_static(b"x"), Duration::ZERO).await.unwrap();
    publisher.finish().await.unwrap();
    assert!(tracker.has_failed());
    jetstream.create_stream("empty").await.unwrap();
    jetstream.verify_event_count("empty", 0).await.unwrap();
    jetstream.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_drain_queue_exactly_once() {
    let Some(binary) = binary_or_skip("workers_drain_queue_exactly_once") else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let (options, sites) =
        (JetStreamOptions { sync_mode: JetStreamSyncMode::Periodic }, [RegionSite::on_loopback("us")]);
    let jetstream =
        JetStreamDeployment::start(&binary, options, &sites, dir.path().join("jetstream")).await.unwrap();
    let workers = jetstream.connect_workers("jobs", "workers", 2).await.unwrap();
    publish(&jetstream, "jobs", AckMode::PerMessage).await;
    let round = Arc::new(QueueDeliveryTracker::new(MESSAGE_COUNT));
    let tasks = workers.into_iter().map(|worker| worker.run(Arc::clone(&round)));
    futures::future::try_join_all(tasks).await.unwrap();
    assert!(!round.has_unacked_events().unwrap());
    assert_eq!(jetstream.stream_state(0, "jobs").await.unwrap().message_count, 0);
    jetstream.shutdown().await.unwrap();
}
