//! Moves, restricts and converts streams under load. No publish may fail, and no event may be lost, repeated or reordered.

use std::time::Duration;

use meridian_chaos::{
    ClusterSetup, LoadGenerator, TestCluster, assert_stores_exactly_acked, consume_with_options,
    longest_time_between_acks, print_uncaptured_line, wait_until,
};
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Event, Item, StartFrom};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::residency::{EVENTS_PER_PUBLISH, PUBLIC, SECRET, is_on_disk, publish_markers, run_at};
use crate::zones::{add_node, set_zone, wait_for_finding};

const TIMEOUT: Duration = Duration::from_secs(120);
const EVENTS_PER_SEC: u32 = 25;
const ZONES: [&str; 3] = ["a", "b", "c"];
const RESTRICTED_STREAM: &str = "\
apiVersion: meridian.dev/v1alpha1
kind: MeridianStream
metadata: {name: secret}
spec: {tenant: default, partitions: 2, regions: [us, eu], priority: high}
";

fn start_load(runtime: &Runtime, cluster: &TestCluster, region: &'static str) -> LoadGenerator {
    let events = (0_u64..).map(move |number| {
        let value = format!("{SECRET}-{region} {number}");
        (value.clone(), Event::new(value).with_key(format!("key-{}", number % 32)))
    });
    LoadGenerator::start(runtime, cluster, region, "secret", EVENTS_PER_SEC, events)
}

/// Follows the stream in us with one consumer, and reports each event's partition and offset.
fn start_reader(runtime: &Runtime, cluster: &TestCluster) -> std::sync::mpsc::Receiver<(u32, u64)> {
    let ((sender, receiver), endpoints) = (std::sync::mpsc::channel(), cluster.endpoints("us"));
    runtime.spawn(async move {
        let client = Client::connect(endpoints, ClientOptions::default()).expect("the endpoints are valid");
        let options = ConsumerOptions { from: StartFrom::Start, ..ConsumerOptions::default() };
        let mut consumer = client.consumer("secret", options).expect("the options are valid");
        loop {
            if let Item::Event(event) = consumer.next().await.expect("the consumer never fails")
                && sender.send((event.lane.partition.0, event.offset.0)).is_err()
            {
                return;
            }
        }
    });
    receiver
}

#[test]
fn region_grows_loses_a_zone_and_then_restricts_and_converts_a_busy_stream() {
    let setup = ClusterSetup { regions: &["us", "eu"], wan_rtts: "us-eu=10ms", edit_settings: None };
    let mut cluster = TestCluster::start_with_node_count(setup, 3);
    let runtime = Runtime::new().expect("a runtime");
    for (name, zone) in cluster.nodes_of("us").iter().zip(ZONES) {
        cluster.terminate(name);
        set_zone(&cluster, name, zone);
        cluster.start_node(name);
    }
    cluster.create_stream("secret", 6);
    let (mut load, reader) = (start_load(&runtime, &cluster, "us"), start_reader(&runtime, &cluster));
    let mut change = |cluster: &TestCluster, line: &str| {
        let _ = run_at(cluster, "us-2", line).assert_success();
        load.wait_for_ack(&runtime);
    };
    let describe = |cluster: &TestCluster| -> Value {
        run_at(cluster, "us-2", "stream show secret --json").assert_success().json()
    };
    let is_in_eu =
        |cluster: &TestCluster| cluster.nodes_of("eu").iter().any(|node| is_on_disk(cluster, node, SECRET));

    let added = ZONES.map(|zone| add_node(&mut cluster, zone));
    change(&cluster, "stream move secret --shards 6 --wait --yes");
    wait_for_finding(&cluster, "survives the loss of any one zone (a, b, c)");
    assert!(is_in_eu(&cluster));

    let zone_a = ["us-1", added[0].as_str()];
    zone_a.iter().for_each(|name| cluster.kill_with_sigkill(name));
    change(&cluster, "stream update secret --regions us --yes");
    // Only the deletion of the old copy waits for the lost zone.
    wait_until("the stream has switched", TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(500));
        let stream = describe(&cluster);
        if stream["move"]["state"] == "cleaning-up" { Ok(()) } else { Err(stream.to_string()) }
    });
    change(&cluster, "stream convert secret --to home --home us --yes");
    assert_eq!(describe(&cluster)["home"]["region"], "us");

    zone_a.iter().for_each(|name| cluster.start_node(name));
    change(&cluster, "stream update secret --wait --yes");
    assert!(!is_in_eu(&cluster));

    let acked = load.finish(&runtime);
    print_uncaptured_line(&format!(
        "{} events, longest pause {:?}",
        acked.len(),
        longest_time_between_acks(&acked)
    ));
    assert_stores_exactly_acked(&cluster, "us", "secret", &acked);
    let mut expected: Vec<_> = acked.iter().map(|event| (event.partition, event.offset)).collect();
    let mut received: Vec<_> = acked
        .iter()
        .map(|_| reader.recv_timeout(TIMEOUT).expect("the reader receives every event"))
        .collect();
    expected.sort_by_key(|event| event.0);
    received.sort_by_key(|event| event.0);
    assert_eq!(received, expected);
}

#[test]
fn busy_stream_is_moved_restricted_converted_and_stored_again() {
    let mut cluster = TestCluster::start(ClusterSetup::default());
    cluster.create_stream("secret", 2);
    cluster.create_stream("public", 1);
    publish_markers(&cluster, "ap", "before");
    // A dead-letter stream that the queue did not create must follow the restriction too.
    cluster.create_stream("secret.mails.dead", 1);
    cluster.publish("ap", "secret.mails.dead", &[format!(r#""{SECRET}""#)], &["--codec", "none"]);
    let _ = run_at(&cluster, "us", "queue create secret mails").assert_success();
    assert!(is_on_disk(&cluster, "ap", SECRET));
    let runtime = Runtime::new().expect("a runtime");
    let mut publishers = ["us", "eu"].map(|region| start_load(&runtime, &cluster, region));
    let mut change = |cluster: &TestCluster, line: &str| {
        let _ = run_at(cluster, "us", line).assert_success();
        publishers.iter_mut().for_each(|publisher| _ = publisher.wait_for_ack(&runtime));
    };

    // A move waits for a region that is down, excludes a second move, and can be cancelled.
    cluster.kill_with_sigkill("ap");
    change(&cluster, "stream move secret --shards 2 --yes");
    let stream: Value = run_at(&cluster, "us", "stream show secret --json").assert_success().json();
    assert_eq!(stream["move"]["state"], "copying", "{stream}");
    let _ = run_at(&cluster, "us", "stream move secret --shards 3 --yes")
        .assert_failed_with(&["another move is in progress"]);
    change(&cluster, "stream move secret --cancel --yes");
    cluster.start_node("ap");
    change(&cluster, "stream move secret --cancel --wait --yes");

    let file = cluster.test_file_path("secret.yaml");
    std::fs::write(&file, RESTRICTED_STREAM).expect("the file is written");
    change(&cluster, &format!("apply -f {} --yes", file.display()));
    change(&cluster, "stream update secret --wait --yes");
    assert!(!is_on_disk(&cluster, "ap", SECRET) && is_on_disk(&cluster, "ap", PUBLIC));
    change(&cluster, "stream move secret --shards 3 --wait --yes");
    change(&cluster, "stream convert secret --to ordered --home us --yes");
    assert!(!is_on_disk(&cluster, "ap", SECRET));
    change(&cluster, "stream update secret --all-regions --wait --yes");
    publish_markers(&cluster, "ap", "after");

    let acked = publishers.map(|publisher| publisher.finish(&runtime));
    let count = 2 * EVENTS_PER_PUBLISH + acked.iter().map(Vec::len).sum::<usize>();
    cluster.wait_converged("secret", TIMEOUT);
    for region in cluster.regions() {
        let (mut rows, options) = (Vec::new(), ["--from", "start", "--until-latest"]);
        consume_with_options(&cluster, &region, "secret", &options, TIMEOUT, |row| rows.push(row));
        assert_eq!(rows.len(), count, "{region}");
        for (origin, acked) in ["us", "eu"].iter().zip(&acked) {
            let rows = rows.iter().filter(|row| row.value.starts_with(&format!("{SECRET}-{origin} ")));
            let mut stored: Vec<_> = rows.map(|row| (row.partition, row.offset, &row.value)).collect();
            let mut expected: Vec<_> =
                acked.iter().map(|event| (event.partition, event.offset, &event.value)).collect();
            stored.sort_by_key(|event| event.0);
            expected.sort_by_key(|event| event.0);
            assert_eq!(stored, expected, "the events from {origin} in {region}");
        }
    }
}
