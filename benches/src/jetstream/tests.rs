//! Tests against real NATS servers, skipped if the binary has not been built.

use std::io::Write as _;

use bytes::Bytes;

use super::*;
use crate::latency::Latencies;
use crate::pace::{EventGenerator, Stamp};
use crate::plan::Timings;
use crate::round::QueueRound;

const MESSAGES: u64 = 2_000;
const WINDOW: usize = 256;

/// Returns the nats-server that `fetch.sh` built, of any version.
fn binary() -> Option<PathBuf> {
    let build = std::env::var_os("MERIDIAN_BUILD").map(PathBuf::from)?;
    let built = std::fs::read_dir(build.join("peers")).ok()?.flatten().map(|entry| entry.path());
    built
        .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("jetstream-")))
        .map(|path| path.join("nats-server"))
        .find(|path| path.is_file())
}

fn binary_or_skip(test: &str) -> Option<PathBuf> {
    let binary = binary();
    if binary.is_none() {
        let reason = "there is no nats-server; build it by benches/peers/jetstream/fetch.sh";
        writeln!(std::io::stderr(), "SKIPPED: {test}: {reason}").ok();
    }
    binary
}

async fn publish(jetstream: &JetStream, stream: &str, mode: Mode) {
    let tracker = Arc::new(AckTracker::new(Timings::QUICK, Some(WINDOW)));
    let mut publisher = jetstream.publisher(stream, mode, Arc::clone(&tracker)).await.unwrap();
    let events = EventGenerator::new(1024);
    for index in 0..MESSAGES {
        tracker.acquire_slot().await;
        let due = tracker.clock().now();
        publisher.send(events.value(Stamp { index, due }), due).await.unwrap();
    }
    publisher.finish().await.unwrap();
    let published = tracker.finish(Latencies::new(), Duration::ZERO).unwrap();
    assert_eq!(published.total, MESSAGES);
}

async fn read(jetstream: &JetStream, region: usize, stream: &str) {
    let mut reader = jetstream.reader(region, stream).await.unwrap();
    for index in 0..MESSAGES {
        let value = reader.next().await.unwrap();
        assert_eq!(Stamp::parse(&value).unwrap().index, index);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mirrors_and_reads_in_both_regions() {
    let Some(binary) = binary_or_skip("mirrors_and_reads_in_both_regions") else {
        return;
    };
    let sites = [Site::loopback("us"), Site::loopback("eu")];
    for sync in [Sync::Lazy, Sync::Always] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("jetstream");
        let jetstream = JetStream::start(&binary, Options { sync }, &sites, dir.clone()).await.unwrap();
        assert_eq!(jetstream.nodes().iter().map(|node| node.name.as_str()).collect::<Vec<_>>(), ["us", "eu"]);

        // One mirror follows from the start, and the other has to catch up.
        jetstream.create("live").await.unwrap();
        jetstream.mirror("live").await.unwrap();
        publish(&jetstream, "live", Mode::Single).await;
        jetstream.create("backlog").await.unwrap();
        publish(&jetstream, "backlog", Mode::Batched).await;
        assert_eq!(jetstream.state(0, "backlog").await.unwrap().messages, MESSAGES);
        jetstream.mirror("backlog").await.unwrap();

        for stream in ["live", "backlog"] {
            jetstream.verify(stream, MESSAGES).await.unwrap();
            read(&jetstream, 0, stream).await;
            read(&jetstream, 1, stream).await;
        }
        let pids: Vec<u32> = jetstream.nodes().iter().map(|node| node.pid).collect();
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
    let (options, sites) = (Options { sync: Sync::Lazy }, [Site::loopback("us"), Site::loopback("eu")]);
    let dir = dir.path().join("jetstream");
    let mut jetstream = JetStream::start(&binary, options, &sites, dir).await.unwrap();
    // Retain about a quarter of the messages.
    jetstream.set_retention_bytes(MESSAGES * 1024 / 4);
    jetstream.create("live").await.unwrap();
    jetstream.mirror("live").await.unwrap();
    publish(&jetstream, "live", Mode::Batched).await;
    jetstream.verify("live", MESSAGES).await.unwrap();
    assert_eq!(jetstream.mirrored_count("live").await.unwrap(), MESSAGES);
    assert!(jetstream.state(1, "live").await.unwrap().messages < MESSAGES / 2);

    jetstream.create("late").await.unwrap();
    publish(&jetstream, "late", Mode::Single).await;
    // An empty stream stands in for a mirror that has not started.
    jetstream.server(1).unwrap().api.create_stream("late", "limits", None).await.unwrap();
    assert!(jetstream.mirrored_count("late").await.is_err());
    jetstream.shutdown().await.unwrap();
}

#[tokio::test]
async fn single_region_works_and_rejects_unknown_stream() {
    let Some(binary) = binary_or_skip("single_region_works_and_rejects_unknown_stream") else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let (options, sites) = (Options { sync: Sync::Lazy }, [Site::loopback("us")]);
    let jetstream = JetStream::start(&binary, options, &sites, dir.path().join("jetstream")).await.unwrap();
    assert!(jetstream.state(0, "nosuch").await.is_err());
    assert!(jetstream.reader(0, "nosuch").await.is_err());
    assert!(jetstream.mirror("nosuch").await.is_err());
    // Publishing to a subject without a stream must fail instead of hanging.
    let tracker = Arc::new(AckTracker::new(Timings::QUICK, Some(1)));
    let mut publisher = jetstream.publisher("nosuch", Mode::Single, Arc::clone(&tracker)).await.unwrap();
    publisher.send(Bytes::from_static(b"x"), Duration::ZERO).await.unwrap();
    publisher.finish().await.unwrap();
    assert!(tracker.has_failed());
    jetstream.create("empty").await.unwrap();
    jetstream.verify("empty", 0).await.unwrap();
    jetstream.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_drain_queue_exactly_once() {
    let Some(binary) = binary_or_skip("workers_drain_queue_exactly_once") else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let (options, sites) = (Options { sync: Sync::Lazy }, [Site::loopback("us")]);
    let jetstream = JetStream::start(&binary, options, &sites, dir.path().join("jetstream")).await.unwrap();
    let workers = jetstream.workers("jobs", "workers", 2).await.unwrap();
    publish(&jetstream, "jobs", Mode::Single).await;
    let round = Arc::new(QueueRound::new(MESSAGES));
    let tasks = workers.into_iter().map(|worker| worker.run(Arc::clone(&round)));
    futures::future::try_join_all(tasks).await.unwrap();
    assert!(!round.is_running().unwrap());
    assert_eq!(jetstream.state(0, "jobs").await.unwrap().messages, 0);
    jetstream.shutdown().await.unwrap();
}
